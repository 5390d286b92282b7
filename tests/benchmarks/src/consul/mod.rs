//! Compares Shoal's key-value store and catalog with Consul and etcd. Each system runs alone on the
//! same hosts, with three servers that sync their logs to disk.
//!
//! Run `tests/get-clients --benchmarks`, then `bench consul` as root.

mod client;
mod failures;
mod load;
mod systems;

use std::time::Duration;

use anyhow::{Result, bail};
use shoal_net::limits::open_files;
use shoal_tests::lab::Lab;
use shoal_tests::stats::percentile;
use shoal_tests::{consul, requirements};

use self::load::Operation;
use self::systems::{Kind, REMOTE, SERVERS, System};
use crate::results::{Better, Results};

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The systems to measure.
    #[arg(long, value_delimiter = ',', default_value = "shoal,consul,etcd")]
    systems: Vec<Kind>,
    /// Duration of each throughput measurement.
    #[arg(long, default_value_t = 3)]
    seconds: u64,
    /// Number of runs. Each starts and measures all systems in turn.
    #[arg(long, default_value_t = 5)]
    runs: usize,
    /// Do not measure memory use and failures.
    #[arg(long)]
    only_load: bool,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    if consul::program().is_err() || requirements::client("etcd/bin/etcd").is_err() {
        bail!("this benchmark needs Consul and etcd (run tests/get-clients --benchmarks)");
    }
    // The servers inherit the limit, and each watcher needs a connection.
    open_files::raise_limit();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (mut lab, mut results) = (Lab::up(REMOTE)?, Results::default());
    for &kind in (0..options.runs).flat_map(|_| &options.systems) {
        let mut record = |metric: &str, better, value| results.record(metric, better, kind.name(), value);
        let mut system = System::start(kind, &mut lab)?;
        if !options.only_load {
            record(
                "Idle private memory of the leader (MB)",
                Better::Lower,
                system.idle_memory()? as f64 / 1e6,
            );
        }
        runtime.block_on(measure_load(&mut system, Duration::from_secs(options.seconds), &mut record))?;
        if !options.only_load {
            runtime.block_on(measure_failures(&mut system, &mut record))?;
        }
        drop(system);
        lab.reset()?;
    }
    results.print()
}

async fn measure_load(
    system: &mut System<'_>,
    duration: Duration,
    record: &mut impl FnMut(&str, Better, f64),
) -> Result<()> {
    let (kind, leader) = (system.kind, [system.leader()?]);
    for (place, hosts) in [("the leader", &leader[..]), ("all servers", &SERVERS)] {
        for (name, operation) in [
            ("Writes/s", Operation::Write),
            ("Reads/s", Operation::Read("")),
            ("Reads/s with `consistent`", Operation::Read("?consistent")),
        ] {
            if kind == Kind::Etcd && matches!(operation, Operation::Read("?consistent")) {
                continue;
            }
            let rate = load::throughput(system, hosts, operation, duration).await?;
            record(&format!("{name} on {place}"), Better::Higher, rate);
        }
    }
    if kind != Kind::Etcd {
        let p99 = percentile(&load::watches(system, leader[0]).await?, 99).unwrap_or_default();
        record("1,000 watchers notified, p99 (ms)", Better::Lower, p99.as_secs_f64() * 1e3);
    }
    Ok(())
}

async fn measure_failures(system: &mut System<'_>, record: &mut impl FnMut(&str, Better, f64)) -> Result<()> {
    let mut record = |metric, time: Duration| record(metric, Better::Lower, time.as_secs_f64() * 1e3);
    if system.kind != Kind::Etcd {
        let path = system.add_datacenter()?;
        let (unlisted, failed_over) = failures::worker_cut(system, &path)?;
        record("A failed worker's instances stop passing (ms)", unlisted);
        record("Failover to a peer datacenter (ms)", failed_over);
        record("A failed leader's instances stop passing (ms)", failures::leader_cut(system)?);
    }
    record("Leader killed until a write is accepted (ms)", failures::leader_kill(system).await?);
    Ok(())
}
