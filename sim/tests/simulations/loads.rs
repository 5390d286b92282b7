//! Tests autoscaling with node failures and missing or false metrics. Run more seeds with `sim
//! loads --seeds N`.

use std::time::Duration;

use shoal_sim::hooks;
use shoal_sim::runner::loads;

#[test]
#[ignore = "long simulation"]
fn autoscaling_follows_load_without_flapping() {
    let (seed, duration) = (1, Duration::from_mins(50));
    let result = hooks::pinned(seed, move || hooks::in_virtual_time(loads::run(seed, duration)));
    let metrics = result.unwrap_or_else(|panic| std::panic::resume_unwind(panic)).unwrap();
    assert!(
        metrics.found.is_empty(),
        "{:?}; to reproduce: sim loads --seed {seed} --time 50m",
        metrics.found
    );
    assert!(metrics.scalings > 0);
}
