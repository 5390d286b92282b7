//! `sim recovery`, `sim backups` and `sim departures`: run a simulation that needs only a seed.

use std::process::ExitCode;

use shoal_sim::hooks;

use super::cli::Seeds;
use super::one::log;

/// Exit code for an invariant violation, the same as for other runs.
const EXIT_VIOLATION: u8 = 3;

pub(crate) fn run<F>(command: &str, simulate: fn(u64) -> F, args: &Seeds) -> anyhow::Result<ExitCode>
where
    F: Future<Output = anyhow::Result<()>> + 'static,
{
    log()?;
    shoal_faults::set(args.bug)?;
    let mut failures = 0;
    for seed in args.seed..args.seed.saturating_add(args.seeds) {
        let result = hooks::pinned(seed, move || hooks::in_virtual_time(simulate(seed)));
        if let Err(error) = result.unwrap_or_else(|_| Err(anyhow::anyhow!("crashed"))) {
            println!("seed {seed}: {error}\nto reproduce: sim {command} --seed {seed}");
            failures += 1;
        }
    }
    println!("{} of {} seeds passed", args.seeds - failures, args.seeds);
    Ok(if failures == 0 { ExitCode::SUCCESS } else { ExitCode::from(EXIT_VIOLATION) })
}
