//! `sim loads`: runs autoscaling simulations.

use std::process::ExitCode;

use shoal_sim::hooks;
use shoal_sim::runner::loads;

use super::cli::Loads;
use super::one::log;

/// Exit code for an invariant violation, the same as for other runs.
pub(crate) const EXIT_VIOLATION: u8 = 3;

pub(crate) fn run(args: &Loads) -> anyhow::Result<ExitCode> {
    log()?;
    shoal_faults::set(args.bug)?;
    for seed in args.seed..args.seed.saturating_add(args.seeds) {
        let duration = args.time;
        let result = hooks::pinned(seed, move || hooks::in_virtual_time(loads::run(seed, duration)));
        let metrics = result.map_err(|_| anyhow::anyhow!("seed {seed} crashed"))??;
        if !metrics.found.is_empty() {
            println!("seed {seed}: {}", metrics.found.join("; "));
            println!("to reproduce: sim loads --seed {seed} --time {}s", duration.as_secs());
            return Ok(ExitCode::from(EXIT_VIOLATION));
        }
        println!("seed {seed}: passed, replica count changed {} times", metrics.scalings);
    }
    Ok(ExitCode::SUCCESS)
}
