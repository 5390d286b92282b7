//! `sim run` and `sim check`: run a range of seeds in child processes.

use std::collections::BTreeSet;
use std::io::{IsTerminal as _, Write as _};
use std::ops::Range;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use serde::{Deserialize, Serialize};
use shoal_sim::runner::plan::Plan;

use crate::cli::{self, Kind};
use crate::jobs::{self, Ended};
use crate::one;
use crate::outcome::EXIT_NONDETERMINISTIC;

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

#[derive(Serialize, Deserialize)]
struct Failure {
    seed: u64,
    verdict: String,
    found: Vec<String>,
    again: String,
}

#[derive(Serialize, Deserialize, Default, Clone, Copy)]
struct Totals {
    seeds: u64,
    failed: u64,
    virtual_s: f64,
    wall_s: f64,
    events: u64,
    faults: u64,
}

#[derive(Serialize, Deserialize, Default)]
struct Summary {
    /// The arguments that select the kind of run.
    kind: Vec<String>,
    /// The first seed that has not been started.
    next: u64,
    /// The seeds that have been started and have no result. A resumed search repeats them first.
    #[serde(default)]
    unfinished: BTreeSet<u64>,
    /// The totals of this search, including those that it has resumed.
    totals: Totals,
    /// The virtual seconds of the seeds that have passed since the last failure.
    passing_virtual_s: f64,
    failures: Vec<Failure>,
    /// The highest exit code of all seeds.
    #[serde(default)]
    code: u8,
}

impl Summary {
    fn open(run: &cli::Run) -> anyhow::Result<Self> {
        let kind = run.kind.args();
        let Some(file) = run.summary.as_ref().filter(|file| run.resume && file.exists()) else {
            return Ok(Self { kind, next: run.seed, ..Self::default() });
        };

        let name = || format!("failed to read summary file {}", file.display());
        let invalid = || format!("invalid summary file {}: delete it to start again", file.display());
        let summary: Self =
            serde_json::from_slice(&std::fs::read(file).with_context(name)?).with_context(invalid)?;
        if summary.kind != kind {
            bail!(
                "failed to resume {}: its search has the options {}",
                file.display(),
                summary.kind.join(" ")
            );
        }
        Ok(summary)
    }

    fn save(&self, file: &Path) -> anyhow::Result<()> {
        // The search may be killed at any time.
        let temporary = file.with_added_extension("tmp");
        std::fs::write(&temporary, serde_json::to_string_pretty(self)? + "\n")
            .and_then(|()| std::fs::rename(&temporary, file))
            .with_context(|| format!("failed to write summary file {}", file.display()))
    }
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

    fn show(&mut self, totals: &Totals, share: f64, last: bool) {
        let every = if self.terminal { PROGRESS_INTERVAL } else { PROGRESS_INTERVAL * 150 };
        if !last && self.shown.elapsed() < every {
            return;
        }
        self.shown = Instant::now();
        let took = self.started_at.elapsed().as_secs_f64();
        let full = ((share.clamp(0.0, 1.0) * BAR as f64) as usize).min(BAR);
        let rest = if share > 0.0 { took / share - took } else { 0.0 };
        let line = format!(
            "[{}{}] {} seeds, {} virtual, {} failed, {} remaining",
            "#".repeat(full),
            ".".repeat(BAR - full),
            totals.seeds,
            span(totals.virtual_s),
            totals.failed,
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
    let kind = &args.kind;
    if args.seeds == 1 && args.time.is_none() && args.summary.is_none() {
        shoal_faults::set(kind.bug)?;
        let plan = Plan::generated(kind.options(args.seed));
        return one::run(&plan, args.events.as_deref(), args.json, &again(args.seed, kind));
    }
    if args.events.is_some() || args.json {
        bail!("--events and --json require a single seed; use --summary for several");
    }

    let Summary { totals, passing_virtual_s, code, .. } = many(args)?;
    println!(
        "{} seeds of {}: {} passed, {} failed; {} virtual in {}; {:.2} failures per virtual hour, none in the last {}",
        totals.seeds,
        kind.profile.name(),
        totals.seeds - totals.failed,
        totals.failed,
        span(totals.virtual_s),
        span(totals.wall_s),
        totals.failed as f64 * 3_600.0 / totals.virtual_s.max(1.0),
        span(passing_virtual_s),
    );
    Ok(ExitCode::from(code))
}

fn many(run: &cli::Run) -> anyhow::Result<Summary> {
    let mut summary = Summary::open(run)?;
    let (earlier, processes) = (summary.totals, jobs::count(run.jobs));
    let mut seeds = seeds(summary.next, run.seeds)?;
    if run.time.is_some() {
        seeds.end = u64::MAX;
    }

    let mut interrupted = summary.unfinished.clone();
    let mut progress = Progress::new();
    let (mut open, mut stop) = (Vec::new(), false);
    loop {
        let over = stop || run.time.is_some_and(|time| progress.started_at.elapsed() >= time);
        if !over
            && open.len() < processes
            && let Some(seed) = interrupted.pop_first().or_else(|| seeds.next())
        {
            open.push(jobs::start(seed, &run_args(seed, &run.kind))?);
            summary.next = seeds.start;
            summary.unfinished.insert(seed);
            continue;
        }

        let Some(ended) = jobs::any(&mut open)? else { break };
        stop |= take(&mut summary, ended, &run.kind, &progress) && run.fail_fast;
        let elapsed = progress.started_at.elapsed().as_secs_f64();
        summary.totals.wall_s = earlier.wall_s + elapsed;
        run.summary.iter().try_for_each(|file| summary.save(file))?;

        let finished = (summary.totals.seeds - earlier.seeds) as f64;
        let share =
            run.time.map_or(finished / run.seeds as f64, |time| elapsed / time.as_secs_f64().max(0.001));
        progress.show(&summary.totals, share, false);
    }

    if summary.totals.seeds == earlier.seeds {
        bail!("--time expired before the first seed started");
    }
    progress.show(&summary.totals, 1.0, true);
    Ok(summary)
}

/// Adds a finished run to `summary` and prints any failure. Returns whether the run failed.
fn take(summary: &mut Summary, ended: Ended<u64>, kind: &Kind, progress: &Progress) -> bool {
    let Ended { tag: seed, outcome, stderr } = ended;
    summary.unfinished.remove(&seed);

    let totals = &mut summary.totals;
    totals.seeds += 1;
    totals.virtual_s += outcome.virtual_s;
    totals.events += outcome.events;
    totals.faults += outcome.figures.get("faults").copied().unwrap_or(0);
    if outcome.code == 0 {
        summary.passing_virtual_s += outcome.virtual_s;
        return false;
    }

    totals.failed += 1;
    summary.passing_virtual_s = 0.0;
    summary.code = summary.code.max(outcome.code);

    progress.clear();
    let again = again(seed, kind);
    println!("seed {seed}: {}", outcome.status());
    outcome.found.iter().take(5).for_each(|violation| println!("  {violation}"));
    if outcome.code == crate::outcome::EXIT_CRASHED {
        stderr.lines().take(20).for_each(|line| println!("  {line}"));
    }
    println!("  to reproduce: {again}");
    summary.failures.push(Failure {
        seed,
        verdict: outcome.status().to_owned(),
        found: outcome.found,
        again,
    });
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
