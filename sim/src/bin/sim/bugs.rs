//! `sim bugs`: injects known bugs one at a time and measures how many seeds it takes to detect
//! each.

use std::process::ExitCode;
use std::time::Instant;

use shoal_faults::Bug;

use crate::cli::{self, Kind};
use crate::outcome::Outcome;
use crate::{jobs, many};

/// Returns the first seed that detects `bug`, and that run's outcome.
fn find(bug: Bug, args: &cli::Bugs) -> anyhow::Result<Option<(u64, Outcome)>> {
    let kind = Kind { bug: Some(bug), ..args.kind.clone() };
    let (mut open, mut next) = (Vec::new(), args.first);
    let last = args.first.saturating_add(args.seeds);
    let mut found: Option<(u64, Outcome)> = None;
    loop {
        if found.is_none() && next < last && open.len() < jobs::count(args.jobs) {
            open.push(jobs::start(next, &many::run_args(next, &kind))?);
            next += 1;
            continue;
        }
        let Some(ended) = jobs::any(&mut open)? else { return Ok(found) };
        let sooner = found.as_ref().is_none_or(|(seed, _)| ended.tag < *seed);
        if ended.outcome.code != 0 && sooner {
            found = Some((ended.tag, ended.outcome));
        }
    }
}

/// Returns an error if `seed` also fails without a bug, because its failure then detects nothing.
fn ensure_passes(seed: u64, args: &cli::Bugs) -> anyhow::Result<()> {
    let kind = Kind { bug: None, ..args.kind.clone() };
    let ended = jobs::any(&mut vec![jobs::start(seed, &many::run_args(seed, &kind))?])?;
    let has_passed = ended.is_some_and(|ended| ended.outcome.code == 0);
    anyhow::ensure!(has_passed, "seed {seed} also fails without an injected bug: fix that failure first");
    Ok(())
}

/// Formats one row of the Markdown results table.
fn table_row(bug: Bug, args: &cli::Bugs, found: Option<&(u64, Outcome)>) -> String {
    let Some((seed, outcome)) = found else {
        return format!("| `{}` | not found | {} |", bug.name(), args.seeds);
    };
    let (_, checker) = outcome.kind();
    let by = if checker.is_empty() { outcome.status().to_lowercase() } else { format!("`{checker}`") };
    format!("| `{}` | {by} | {} |", bug.name(), seed - args.first + 1)
}

/// Runs `sim bugs`.
pub(crate) fn run(args: &cli::Bugs) -> anyhow::Result<ExitCode> {
    let mut bugs = if args.bugs.is_empty() { Bug::ALL.to_vec() } else { args.bugs.clone() };
    bugs.retain(|bug| !args.skip.contains(bug));
    println!("| Bug | Found by | Seeds needed |\n|---|---|---|");
    let (mut count, started_at) = (0, Instant::now());
    for bug in &bugs {
        let found = find(*bug, args)?;
        if let Some((seed, _)) = &found {
            ensure_passes(*seed, args)?;
        }
        count += usize::from(found.is_some());
        println!("{}", table_row(*bug, args, found.as_ref()));
    }
    println!(
        "\n{count} of {} bugs were found ({:.1} %) in {:.0} s",
        bugs.len(),
        count as f64 * 100.0 / bugs.len().max(1) as f64,
        started_at.elapsed().as_secs_f64()
    );
    Ok(if count == bugs.len() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
