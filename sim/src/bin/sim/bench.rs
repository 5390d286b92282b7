//! `sim bench`: measures the simulator's performance on this machine.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use shoal_model::time_scale::TimeScale;
use shoal_raft::Timing;
use shoal_sim::hooks;
use shoal_sim::options::{Options, Profile};
use shoal_sim::runner::plan::Plan;
use shoal_sim::runner::rotation;
use shoal_sim::runner::scale_test::{self, Measurements, Size};
use shoal_sim::transport::fabric::Depth;

use crate::{cli, jobs};

/// Time scales to benchmark at fast depth: the default, the scale that matches Swarm's 1 s leader
/// heartbeat, and a slower scale.
const FAST: [u32; 3] = [1, 20, 50];
const FULL: [u32; 3] = [1, 5, 10];
/// Intervals between client changes. The first models a cluster that is being set up, and the
/// second a cluster in steady use.
const CHANGES: [Duration; 2] = [Duration::from_secs(60), Duration::from_secs(300)];

const YEAR_S: f64 = 365.25 * 24.0 * 3_600.0;

/// Runs `sim bench`.
pub(crate) fn run(args: &cli::Bench) -> anyhow::Result<ExitCode> {
    for changes in CHANGES.into_iter().filter(|_| args.seconds > 0) {
        println!("Five hosts (three managers), one client change every {} s:", changes.as_secs());
        for (depth, name, time_scales) in [(Depth::Fast, "fast", &FAST[..]), (Depth::Full, "full", &FULL[..])]
        {
            for time_scale in time_scales.iter().copied().filter_map(TimeScale::slower) {
                speed(depth, name, time_scale, args.seconds, changes)?;
            }
        }
    }
    if args.rotated > 0 {
        rotation(args.rotated.into())?;
    }
    if args.nodes > 0 {
        let figures = scale_test(args.nodes, args.tasks)?;
        print(&figures)?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Measures simulation speed with one process per CPU, each running its own seed.
fn speed(
    depth: Depth,
    name: &str,
    time_scale: TimeScale,
    seconds: u64,
    changes: Duration,
) -> anyhow::Result<()> {
    let seconds = seconds * u64::from(time_scale.times());
    let dir = tempfile::tempdir().context("failed to create a directory for the plans")?;
    let mut open = Vec::new();
    for seed in 1..=jobs::count(None) as u64 {
        let plan = Plan::generated(options(seed, depth, time_scale, seconds, changes));
        let args = jobs::replay_args(&plan, &dir.path().join(format!("{seed}.json")))?;
        open.push(jobs::start(seed, &args)?);
    }
    let (mut processes, mut speed, mut faults, mut minutes) = (0, 0.0, 0, 0.0);
    while let Some(ended) = jobs::any(&mut open)? {
        let outcome = ended.outcome;
        if outcome.code != 0 {
            jobs::stop(&mut open);
            anyhow::bail!("seed {} failed at {name} depth: {:?}", ended.tag, outcome.found);
        }
        processes += 1;
        speed += outcome.virtual_s / outcome.wall_s.max(0.001);
        faults += outcome.figures.get("faults").copied().unwrap_or(0);
        minutes += outcome.virtual_s / 60.0;
    }
    println!(
        "  {name} depth, Raft heartbeat every {} ms: {:.0} virtual s per second in each of \
         {processes} processes, {speed:.0} in total, {:.1} faults per virtual minute; a virtual year takes {:.1} h",
        Timing::at(time_scale).heartbeat.as_millis(),
        speed / f64::from(processes),
        faults as f64 / minutes,
        YEAR_S / speed / 3_600.0,
    );
    Ok(())
}

fn options(seed: u64, depth: Depth, time_scale: TimeScale, seconds: u64, changes: Duration) -> Options {
    let generated =
        Options::generated(seed, Profile::Everything, depth, Duration::from_secs(seconds)).at(time_scale);
    Options {
        hosts: 5,
        managers: 3,
        // Inject faults slightly more often than once a minute.
        fault_every: Duration::from_secs(50),
        change_every: changes,
        ..generated
    }
}

fn rotation(nodes: usize) -> anyhow::Result<()> {
    for (depth, name) in [(Depth::Fast, "fast"), (Depth::Full, "full")] {
        let took = hooks::pinned(1, move || hooks::in_virtual_time(rotation::run(nodes, depth)));
        let (virtual_time, real_time) =
            took.map_err(|_| anyhow::anyhow!("the CA rotation simulation crashed"))??;
        println!(
            "{nodes} nodes in one process, {name} depth: CA rotation completed after {:.1} virtual s, {:.1} real s",
            virtual_time.as_secs_f64(),
            real_time.as_secs_f64(),
        );
    }
    Ok(())
}

fn scale_test(nodes: usize, tasks: usize) -> anyhow::Result<Measurements> {
    let figures =
        hooks::pinned(1, move || hooks::in_virtual_time(scale_test::run(Size::usual(nodes, tasks))));
    figures.map_err(|_| anyhow::anyhow!("the large cluster simulation crashed"))?
}

fn print(figures: &Measurements) -> anyhow::Result<()> {
    let per_second = |count: usize, time: Duration| count as f64 / time.as_secs_f64().max(0.001);
    let (created, converged) = (figures.created, figures.converged);
    println!("{} stub nodes, {} tasks, three managers, one process:", figures.nodes, figures.tasks);
    println!(
        "  created and running after {:.1} virtual s, {:.1} real s: {:.0} placements/s, {:.0} task writes/s",
        created.0.as_secs_f64(),
        created.1.as_secs_f64(),
        per_second(figures.tasks, created.1),
        // Each task takes three writes: creation, assignment and a status report.
        per_second(figures.tasks * 3, created.1),
    );
    println!(
        "  10% of the nodes lost: {} tasks rescheduled after {:.1} virtual s, {:.1} real s",
        figures.moved,
        converged.0.as_secs_f64(),
        converged.1.as_secs_f64(),
    );
    println!(
        "  reading all tasks of a service: p50 {:.2} ms, p99 {:.2} ms; {} log entries",
        figures.reads.0.as_secs_f64() * 1_000.0,
        figures.reads.1.as_secs_f64() * 1_000.0,
        figures.entries,
    );
    println!("  peak memory: {:.2} GiB", peak_kib()? / f64::from(1 << 20));
    Ok(())
}

/// Returns this process's peak resident memory in KiB.
fn peak_kib() -> anyhow::Result<f64> {
    let status = std::fs::read_to_string("/proc/self/status").context("failed to read /proc/self/status")?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))
        .context("missing VmHWM in /proc/self/status")?;
    line.trim().trim_end_matches("kB").trim().parse().context("invalid VmHWM in /proc/self/status")
}
