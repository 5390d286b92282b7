//! `sim run` and `sim check`: run a range of seeds in child processes.

use std::collections::BTreeMap;
use std::io::{IsTerminal as _, Write as _};
use std::ops::Range;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use serde::Serialize;
use shoal_sim::runner::plan::Plan;

use crate::cli::{self, Kind};
use crate::jobs::{self, Ended};
use crate::one;
use crate::outcome::{EXIT_NONDETERMINISTIC, Outcome};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
const BAR: usize = 24;

/// Returns the arguments for a child process that runs one seed.
pub(crate) fn run_args(seed: u64, kind: &Kind) -> Vec<String> {
    let mut args: Vec<String> = ["run", "--json", "--seed", &seed.to_string()].map(str::to_owned).to_vec();
    args.extend(kind.args());
    args
}

fn again(seed: u64, kind: &Kind) -> String {
    format!("sim run --seed {seed} {}", kind.args().join(" "))
}

#[derive(Serialize)]
struct Failure {
    seed: u64,
    verdict: &'static str,
    found: Vec<String>,
    again: String,
}

#[derive(Serialize, Default)]
struct Summary {
    profile: String,
    first: u64,
    seeds: u64,
    passed: u64,
    failed: u64,
    by_verdict: BTreeMap<&'static str, u64>,
    virtual_s: f64,
    wall_s: f64,
    processes: usize,
    events: u64,
    faults: u64,
    failures: Vec<Failure>,
}

/// A progress line, updated in place on a terminal.
struct Progress {
    started_at: Instant,
    shown: Instant,
    terminal: bool,
}

impl Progress {
    fn new() -> Self {
        let now = Instant::now();
        Self { started_at: now, shown: now, terminal: std::io::stderr().is_terminal() }
    }

    fn show(&mut self, summary: &Summary, share: f64, last: bool) {
        let every = if self.terminal { PROGRESS_INTERVAL } else { PROGRESS_INTERVAL * 150 };
        if !last && self.shown.elapsed() < every {
            return;
        }
        self.shown = Instant::now();
        let took = self.started_at.elapsed().as_secs_f64();
        let full = ((share.clamp(0.0, 1.0) * BAR as f64) as usize).min(BAR);
        let rest = if share > 0.0 { took / share - took } else { 0.0 };
        let line = format!(
            "[{}{}] {} seeds, {:.1}/s, {} virtual, {} failed, {} remaining",
            "#".repeat(full),
            ".".repeat(BAR - full),
            summary.seeds,
            summary.seeds as f64 / took.max(0.001),
            span(summary.virtual_s),
            summary.failed,
            span(rest),
        );
        let mut err = std::io::stderr();
        let _ = if self.terminal { write!(err, "\r\x1b[K{line}") } else { writeln!(err, "{line}") };
        if last && self.terminal {
            let _ = writeln!(err);
        }
    }

    fn clear(&self) {
        if self.terminal {
            let _ = write!(std::io::stderr(), "\r\x1b[K");
        }
    }
}

fn span(seconds: f64) -> String {
    match seconds {
        s if s < 120.0 => format!("{s:.0} s"),
        s if s < 7_200.0 => format!("{:.0} min", s / 60.0),
        s if s < 172_800.0 => format!("{:.1} h", s / 3_600.0),
        s => format!("{:.1} days", s / 86_400.0),
    }
}

/// Returns the range of seeds. An empty range is an error, because it would pass without testing
/// anything.
fn seeds(first: u64, count: u64) -> anyhow::Result<Range<u64>> {
    if count == 0 {
        bail!("invalid --seeds: expected at least 1");
    }
    let last = first.checked_add(count);
    Ok(first..last.with_context(|| {
        format!("invalid --seeds: {count} seeds starting at {first} exceed the maximum seed")
    })?)
}

/// Runs `sim run`.
pub(crate) fn run(args: &cli::Run) -> anyhow::Result<ExitCode> {
    let (kind, seeds) = (&args.kind, seeds(args.seed, args.seeds)?);
    if args.seeds == 1 && args.time.is_none() {
        shoal_faults::set(kind.bug)?;
        let plan = Plan::generated(kind.options(args.seed));
        return one::run(&plan, args.events.as_deref(), args.json, &again(args.seed, kind));
    }
    if args.events.is_some() || args.json {
        bail!("--events and --json require a single seed; use --summary for several");
    }
    let summary = many(args, seeds)?;
    if summary.seeds == 0 {
        bail!("--time expired before the first seed started");
    }
    if let Some(file) = &args.summary {
        std::fs::write(file, serde_json::to_string_pretty(&summary)? + "\n")
            .with_context(|| format!("failed to write summary file {}", file.display()))?;
    }
    println!(
        "{} seeds of {}: {} passed, {} failed; {} virtual in {}, {:.1} seeds/s, {:.0} virtual s per second per process",
        summary.seeds,
        summary.profile,
        summary.passed,
        summary.failed,
        span(summary.virtual_s),
        span(summary.wall_s),
        summary.seeds as f64 / summary.wall_s.max(0.001),
        summary.virtual_s / summary.wall_s.max(0.001) / summary.processes as f64,
    );
    let worst = summary.by_verdict.keys().map(|verdict| code(verdict)).max().unwrap_or(0);
    Ok(ExitCode::from(worst))
}

fn code(verdict: &str) -> u8 {
    (2..=EXIT_NONDETERMINISTIC)
        .find(|code| Outcome { code: *code, ..Outcome::default() }.status() == verdict)
        .unwrap_or(0)
}

fn many(run: &cli::Run, mut seeds: Range<u64>) -> anyhow::Result<Summary> {
    let kind = &run.kind;
    let mut summary = Summary {
        profile: kind.profile.name().to_owned(),
        first: run.seed,
        processes: jobs::count(run.jobs),
        ..Summary::default()
    };
    let mut progress = Progress::new();
    if run.time.is_some() {
        seeds.end = u64::MAX;
    }
    let (mut open, mut stop) = (Vec::new(), false);
    loop {
        let over = stop || run.time.is_some_and(|time| progress.started_at.elapsed() >= time);
        if !over
            && open.len() < summary.processes
            && let Some(seed) = seeds.next()
        {
            open.push(jobs::start(seed, &run_args(seed, kind))?);
            continue;
        }
        let Some(ended) = jobs::any(&mut open)? else { break };
        stop |= take(&mut summary, ended, kind, &progress) && run.fail_fast;
        let share = run.time.map_or(summary.seeds as f64 / run.seeds as f64, |time| {
            progress.started_at.elapsed().as_secs_f64() / time.as_secs_f64().max(0.001)
        });
        progress.show(&summary, share, false);
    }
    summary.wall_s = progress.started_at.elapsed().as_secs_f64();
    progress.show(&summary, 1.0, true);
    Ok(summary)
}

/// Adds a finished run to `summary` and prints any failure. Returns whether the run failed.
fn take(summary: &mut Summary, ended: Ended<u64>, kind: &Kind, progress: &Progress) -> bool {
    let Ended { tag: seed, outcome, stderr } = ended;
    summary.seeds += 1;
    summary.virtual_s += outcome.virtual_s;
    summary.events += outcome.events;
    summary.faults += outcome.figures.get("faults").copied().unwrap_or(0);
    if outcome.code == 0 {
        summary.passed += 1;
        return false;
    }
    summary.failed += 1;
    *summary.by_verdict.entry(outcome.status()).or_default() += 1;
    progress.clear();
    let again = again(seed, kind);
    println!("seed {seed}: {}", outcome.status());
    outcome.found.iter().take(5).for_each(|violation| println!("  {violation}"));
    if outcome.code == crate::outcome::EXIT_CRASHED {
        stderr.lines().take(20).for_each(|line| println!("  {line}"));
    }
    println!("  to reproduce: {again}");
    summary.failures.push(Failure { seed, verdict: outcome.status(), found: outcome.found, again });
    true
}

/// Runs `sim check`.
pub(crate) fn check(check: &cli::Check) -> anyhow::Result<ExitCode> {
    let seeds = seeds(check.first, check.seeds)?;
    let started_at = Instant::now();
    let (mut passed, mut failed, mut worst) = (0, 0, 0);
    for seed in seeds {
        let args = run_args(seed, &check.kind);
        let mut both = vec![jobs::start(0, &args)?, jobs::start(1, &args)?];
        let mut ended = Vec::new();
        while let Some(one) = jobs::any(&mut both)? {
            ended.push(one);
        }
        ended.sort_by_key(|one| one.tag);
        let [one, two] = &ended[..] else { bail!("a run produced no result") };
        let differs = one.outcome.fingerprint() != two.outcome.fingerprint();
        // Nondeterminism takes precedence over other outcomes, because such a run cannot be
        // reproduced.
        let code = if differs { EXIT_NONDETERMINISTIC } else { one.outcome.code };
        println!("test seed {seed} ... {} {}", if code == 0 { "ok" } else { "FAILED" }, one.outcome.line());
        if code == 0 {
            passed += 1;
            continue;
        }
        failed += 1;
        worst = worst.max(code);
        one.outcome.found.iter().for_each(|violation| println!("  {violation}"));
        if code == EXIT_NONDETERMINISTIC {
            println!("  the two runs differ; the other result was: {}", two.outcome.line());
            println!(
                "  to find the first differing event: sim differ --seed {seed} {}",
                check.kind.args().join(" ")
            );
        } else {
            print!("{}", one.stderr);
            println!("  to reproduce: {}", again(seed, &check.kind));
        }
    }
    println!(
        "\ntest result: {}. {passed} passed; {failed} failed; 0 ignored; 0 measured; 0 filtered out; finished in {:.1}s",
        if failed == 0 { "ok" } else { "FAILED" },
        started_at.elapsed().as_secs_f64()
    );
    Ok(ExitCode::from(worst))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_or_overflowing_seed_range_is_rejected() {
        assert_eq!(seeds(7, 3).expect("a range of three seeds should be valid"), 7..10);
        let rejected =
            |first, count| seeds(first, count).expect_err("the seed range should be rejected").to_string();
        assert!(rejected(7, 0).contains("--seeds: expected at least 1"));
        assert!(rejected(u64::MAX - 1, 3).contains("3 seeds starting at"));
    }
}
