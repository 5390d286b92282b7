//! Scaling by load, through lost managers and figures that are missing or wrong. `sim loads --seeds N` runs more.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use shoal_sim::runner::{hooks, loads};

#[test]
fn services_follow_their_loads_without_swinging_whatever_breaks() {
    let (seed, lasts) = (1, Duration::from_mins(50));
    let lived = hooks::pinned(seed, move || hooks::in_virtual_time(loads::run(seed, lasts)));
    let figures = lived.unwrap_or_else(|panic| std::panic::resume_unwind(panic)).unwrap();
    assert!(figures.found.is_empty(), "{:?}: again: sim loads --seed {seed} --time 50m", figures.found);
    assert!(figures.scalings > 0);
}
