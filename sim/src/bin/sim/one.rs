//! Runs a single simulation in the current process.

use std::io::{BufWriter, Write as _};
use std::panic;
use std::path::Path;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use shoal_sim::hooks;
use shoal_sim::report::event::Event;
use shoal_sim::report::timeline::{self, Window};
use shoal_sim::report::trace::Trace;
use shoal_sim::runner::plan::Plan;
use shoal_sim::runner::run;
use shoal_sim::runner::run::{Report, Verdict};
use tracing_subscriber::Layer as _;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::cli;
use crate::outcome::{EXIT_CRASHED, EXIT_NOT_RECOVERED, EXIT_VIOLATION, Outcome};

static PANICKED: AtomicBool = AtomicBool::new(false);

struct RunResult {
    report: anyhow::Result<Report>,
    hash: String,
    count: u64,
    virtual_time: Duration,
    events: Vec<Event>,
}

/// Enables node logging to stderr if `RUST_LOG` is set.
pub(crate) fn log() -> anyhow::Result<()> {
    if let Ok(filter) = std::env::var("RUST_LOG") {
        let layer = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).with_ansi(false);
        let _ = tracing_subscriber::registry().with(layer.with_filter(filter.parse::<Targets>()?)).try_init();
    }
    Ok(())
}

/// Runs a plan. If `keep` is set, also returns its events, which uses more memory.
pub(crate) fn live(plan: &Plan, keep: bool) -> anyhow::Result<(Outcome, Vec<Event>)> {
    log()?;
    let default_hook = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        PANICKED.store(true, Ordering::SeqCst);
        default_hook(info);
    }));
    let seed = plan.options.seed;
    let started_at = hooks::real_elapsed();
    let plan = plan.clone();
    let result = hooks::pinned(seed, move || simulate(&plan, keep));
    let wall_s = (hooks::real_elapsed() - started_at).as_secs_f64();
    let Ok(result) = result else {
        return Ok((Outcome { seed, code: EXIT_CRASHED, wall_s, ..Outcome::default() }, Vec::new()));
    };
    let result = result?;
    let (code, found) = match (&result.report, PANICKED.load(Ordering::SeqCst)) {
        (_, true) => (EXIT_CRASHED, vec!["a simulated component panicked".to_owned()]),
        (Err(error), _) => (EXIT_NOT_RECOVERED, vec![format!("{error:#}")]),
        (Ok(Report { verdict: Verdict::NotRecovered(violation), .. }), _) => {
            (EXIT_NOT_RECOVERED, vec![violation.clone()])
        }
        (Ok(Report { verdict: Verdict::Violated(found), .. }), _) => (EXIT_VIOLATION, found.clone()),
        (Ok(_), _) => (0, Vec::new()),
    };
    let figures = result.report.map(|report| report.figures).unwrap_or_default();
    let outcome = Outcome {
        seed,
        code,
        found,
        hash: result.hash,
        events: result.count,
        figures: figures.into_iter().map(|(name, value)| (name.to_owned(), value)).collect(),
        virtual_s: result.virtual_time.as_secs_f64(),
        wall_s,
    };
    Ok((outcome, result.events))
}

fn simulate(plan: &Plan, keep: bool) -> anyhow::Result<RunResult> {
    hooks::in_virtual_time(async {
        let started_at = tokio::time::Instant::now();
        let trace = Trace::new(keep);
        let report = run::run(plan, &trace).await;
        let (hash, count) = trace.digest();
        Ok(RunResult { report, hash, count, virtual_time: started_at.elapsed(), events: trace.events() })
    })
}

fn write_events(file: &Path, events: &[Event]) -> anyhow::Result<()> {
    let name = || format!("failed to write event file {}", file.display());
    let mut out = BufWriter::new(std::fs::File::create(file).with_context(name)?);
    for event in events {
        serde_json::to_writer(&mut out, event).with_context(name)?;
        out.write_all(b"\n").with_context(name)?;
    }
    out.flush().with_context(name)
}

/// Runs a plan and prints its outcome.
pub(crate) fn run(plan: &Plan, events: Option<&Path>, json: bool, again: &str) -> anyhow::Result<ExitCode> {
    if !json {
        println!("{}", serde_json::to_string(&plan.options)?);
    }
    let (outcome, kept) = live(plan, events.is_some())?;
    if let Some(file) = events {
        write_events(file, &kept)?;
    }
    if json {
        println!("{}", serde_json::to_string(&outcome)?);
    } else {
        for violation in &outcome.found {
            println!(
                "{}: {violation}",
                if outcome.code == EXIT_NOT_RECOVERED { "not healed" } else { "violation" }
            );
        }
        println!("{}", outcome.line());
        if outcome.code != 0 {
            println!("to reproduce: {again}");
        }
    }
    Ok(ExitCode::from(outcome.code))
}

/// Runs `sim replay`.
pub(crate) fn replay(args: &cli::Replay) -> anyhow::Result<ExitCode> {
    shoal_faults::set(args.bug)?;
    let plan = Plan::read(&args.file)?;
    run(&plan, args.events.as_deref(), args.json, &format!("sim replay {}", args.file.display()))
}

/// Runs `sim plan`.
pub(crate) fn plan(args: &cli::PlanArgs) -> anyhow::Result<ExitCode> {
    let plan = Plan::generated(args.kind.options(args.seed));
    match &args.output {
        Some(file) => plan.write(file)?,
        None => println!("{}", serde_json::to_string_pretty(&plan)?),
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs `sim show`.
pub(crate) fn show(args: &cli::Show) -> anyhow::Result<ExitCode> {
    shoal_faults::set(args.source.kind.bug)?;
    let plan = args.source.plan()?;
    let (outcome, events) = live(&plan, true)?;
    let (before, after) = (Duration::from_secs(args.before), Duration::from_secs(args.after));
    // A run that failed to recover has no violation event, so show the end of the run.
    let violation_at = match outcome.code {
        EXIT_NOT_RECOVERED => Some(events.last().map_or(0, |event| event.at_us)),
        _ => None,
    };
    let window = args.from.map_or_else(
        || Window::around(&events, violation_at, before, after),
        |from| Window { from_us: from * 1_000_000, to_us: (from + args.before + args.after) * 1_000_000 },
    );
    let mut options = serde_json::to_value(&plan.options)?;
    if let Some(options) = options.as_object_mut() {
        options.insert("command".into(), args.source.again().into());
    }
    let title = format!("seed {}: {}", outcome.seed, outcome.status());
    std::fs::write(&args.output, timeline::render(&title, &options, plan.options.hosts, &events, window))
        .with_context(|| format!("failed to write HTML file {}", args.output.display()))?;
    println!("{}", outcome.line());
    outcome.found.iter().take(5).for_each(|violation| println!("  {violation}"));
    println!("wrote {}", args.output.display());
    Ok(ExitCode::SUCCESS)
}
