//! `sim overload`: runs failures in a cluster of slow hosts.

use std::process::ExitCode;

use shoal_sim::hooks;
use shoal_sim::runner::overload::{self, Size};

use super::cli::Overload;
use super::loads::EXIT_VIOLATION;
use super::one::log;

pub(crate) fn run(args: &Overload) -> anyhow::Result<ExitCode> {
    log()?;
    shoal_faults::set(args.bug)?;
    let size = Size { hosts: args.hosts.into(), cpu: f64::from(args.cpu_percent) / 100.0 };
    for seed in args.seed..args.seed.saturating_add(args.seeds) {
        let result = hooks::pinned(seed, move || hooks::in_virtual_time(overload::run(seed, size)));
        let results = result.map_err(|_| anyhow::anyhow!("seed {seed} crashed"))??;
        if !results.found.is_empty() {
            println!("seed {seed}: {}", Vec::from_iter(results.found).join("; "));
            return Ok(ExitCode::from(EXIT_VIOLATION));
        }
        println!("seed {seed}: passed, idle load {:.3}% of a core", results.idle_load * 100.0);
        for (lost, time) in ["leader", "workers"].iter().zip(results.detection) {
            println!("  loss of the {lost} detected after {time:.1?}");
        }
    }
    Ok(ExitCode::SUCCESS)
}
