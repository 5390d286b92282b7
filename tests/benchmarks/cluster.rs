//! Benchmarks Shoal against Docker Swarm, using the same test hosts for both.
//!
//! Run `bench_cluster [--runs N] [--only NAME]… [--peer shoal|swarm]` as root. Both systems use
//! fsync, the same engines and the same API calls. Build with the release settings: `cargo build
//! --profile dist -p shoal -p shoal-tests`.

use std::process::ExitCode;

use anyhow::{Result, bail, ensure};
use shoal_tests::bench::{BENCHMARKS, FAILURES, Settings, Table};
use shoal_tests::lab::Lab;
use shoal_tests::requirements;

const HOSTS: usize = 5;
const USAGE: &str = "bench_cluster [--runs N] [--only failures|create|fairness|network|reroute|worker-cut|leader-cut|engine|engine-busy|join|memory|stack|lists|exec|logs|events]... [--peer shoal|swarm]";

fn main() -> ExitCode {
    match bench() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench_cluster: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn bench() -> Result<()> {
    let Some((settings, only)) = parse(std::env::args().skip(1))? else {
        println!("{USAGE}");
        return Ok(());
    };
    if let Some(missing) = requirements::missing() {
        bail!("this benchmark needs {missing}");
    }
    let settings = settings.validate()?;
    let mut lab = Lab::up(HOSTS)?;
    let mut table = Table::default();
    let mut failed = Vec::new();
    for metric in
        BENCHMARKS.iter().filter(|metric| only.is_empty() || only.iter().any(|name| name == metric.name))
    {
        // Continue with the remaining benchmarks if one fails.
        match (metric.take)(&mut lab, settings) {
            Ok(rows) => table.rows.extend(rows),
            Err(error) => {
                eprintln!("{}: {error:#}", metric.name);
                failed.push(metric.name);
                lab.reset()?;
            }
        }
    }
    println!("{}", table.markdown());
    ensure!(failed.is_empty(), "these benchmarks failed: {}", failed.join(", "));
    Ok(())
}

fn parse(mut args: impl Iterator<Item = String>) -> Result<Option<(Settings, Vec<String>)>> {
    let mut settings = Settings { runs: 5, shoal: true, swarm: true };
    let mut only = Vec::new();
    while let Some(arg) = args.next() {
        match (arg.as_str(), args.next()) {
            ("--help" | "-h", _) => return Ok(None),
            ("--runs", Some(runs)) => settings.runs = runs.parse()?,
            ("--only", Some(name)) if name == "failures" => only.extend(FAILURES.map(str::to_owned)),
            ("--only", Some(name)) => {
                ensure!(
                    BENCHMARKS.iter().any(|metric| metric.name == name),
                    "unknown benchmark {name:?} for --only; usage: {USAGE}"
                );
                only.push(name);
            }
            ("--peer", Some(peer)) => match peer.as_str() {
                "shoal" => settings.swarm = false,
                "swarm" => settings.shoal = false,
                other => bail!("invalid --peer {other:?}: expected shoal or swarm"),
            },
            _ => bail!("unknown or incomplete argument {arg:?}; usage: {USAGE}"),
        }
    }
    Ok(Some((settings, only)))
}
