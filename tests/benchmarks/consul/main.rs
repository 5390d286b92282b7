//! Compares Shoal's key-value store and catalog with Consul and etcd. Each system runs alone on the
//! same hosts, with three servers that sync their logs to disk.
//!
//! Run `tests/get-clients --benchmarks`, then `bench_consul` as root. Build with the release
//! settings: `cargo build --profile dist -p shoal -p shoal-tests`.

mod client;
mod failures;
mod load;
mod systems;

use std::time::Duration;

use anyhow::{Result, bail};
use clap::Parser;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use shoal_tests::lab::Lab;
use shoal_tests::stats::percentile;
use shoal_tests::{consul, requirements};

use self::load::Operation;
use self::systems::{Kind, REMOTE, SERVERS, System, WORKER};

#[derive(Parser)]
#[command(about = "Compares Shoal's key-value store and catalog with Consul and etcd")]
struct Flags {
    /// The systems to measure.
    #[arg(long, value_delimiter = ',', default_value = "shoal,consul,etcd")]
    systems: Vec<Kind>,
    /// Duration of each throughput measurement.
    #[arg(long, default_value_t = 3)]
    seconds: u64,
    /// Number of times that each failure is injected. The table has the median.
    #[arg(long, default_value_t = 1)]
    runs: usize,
}

/// Rows of the results, as the metric, the cells by [`Kind`], and Shoal's target.
#[derive(Default)]
struct Table(Vec<(String, [Option<String>; 3], &'static str)>);

impl Table {
    fn record(&mut self, kind: Kind, metric: &str, target: &'static str, value: String) {
        eprintln!("{kind:?}: {metric}: {value}");
        let at = self.0.iter().position(|row| row.0 == metric).unwrap_or(self.0.len());
        if at == self.0.len() {
            self.0.push((metric.to_owned(), Default::default(), target));
        }
        self.0[at].1[kind as usize] = Some(value);
    }

    fn print(&self) {
        println!("| Metric | Shoal | Consul | etcd | Target |\n|---|---|---|---|---|");
        for (metric, cells, target) in &self.0 {
            let cells = cells.each_ref().map(|cell| cell.as_deref().unwrap_or("–"));
            println!("| {metric} | {} | {target} |", cells.join(" | "));
        }
    }
}

fn main() -> Result<()> {
    let flags = Flags::parse();
    if let Some(missing) = requirements::missing() {
        bail!("this benchmark needs {missing}");
    }
    if consul::program().is_err() || requirements::client("etcd/bin/etcd").is_err() {
        bail!("this benchmark needs Consul and etcd (run tests/get-clients --benchmarks)");
    }
    // The servers inherit the limit, and each watcher needs a connection.
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (mut lab, mut table) = (Lab::up(REMOTE)?, Table::default());
    for &kind in &flags.systems {
        let mut system = System::start(kind, &mut lab)?;
        measure_memory(&mut system, &mut table)?;
        runtime.block_on(measure_load(&mut system, &flags, &mut table))?;
        runtime.block_on(measure_failures(&mut system, &flags, &mut table))?;
    }
    table.print();
    Ok(())
}

fn measure_memory(system: &mut System<'_>, table: &mut Table) -> Result<()> {
    let kind = system.kind;
    let hosts = [system.leader()?, WORKER];
    let hosts = &hosts[..if kind == Kind::Etcd { 1 } else { 2 }];
    let before = system.idle_memory(hosts)?;
    let mut after = before.clone();
    if kind == Kind::Shoal {
        system.enable_consul_api()?;
        after = system.idle_memory(hosts)?;
    }
    for ((role, before), after) in ["leader", "worker"].into_iter().zip(before).zip(after) {
        let [before, after] = [before, after].map(|bytes| bytes as f64 / 1e6);
        table.record(kind, &format!("Idle private memory of the {role}"), "", format!("{after:.1} MB"));
        if kind == Kind::Shoal {
            let metric = format!("Added to the {role} by turning the API on");
            table.record(kind, &metric, "≤ 2 MB", format!("{:.1} MB", after - before));
        }
    }
    Ok(())
}

async fn measure_load(system: &mut System<'_>, flags: &Flags, table: &mut Table) -> Result<()> {
    let (kind, leader) = (system.kind, [system.leader()?]);
    for (place, hosts) in [("the leader", &leader[..]), ("all servers", &SERVERS)] {
        for (name, operation, target) in [
            ("Writes/s", Operation::Write, "≥ 5 × Consul, ≥ 1 × etcd"),
            ("Reads/s", Operation::Read(""), "≥ 2 × Consul"),
            ("Reads/s with `consistent`", Operation::Read("?consistent"), "≥ 2 × Consul"),
        ] {
            if kind == Kind::Etcd && matches!(operation, Operation::Read("?consistent")) {
                continue;
            }
            let duration = Duration::from_secs(flags.seconds);
            let (rate, latencies) = load::throughput(system, hosts, operation, duration).await?;
            let value = format!("{rate:.0} (p99 {})", millis(&latencies, 99));
            table.record(kind, &format!("{name} on {place}"), target, value);
        }
    }
    if kind != Kind::Etcd {
        let latencies = load::watches(system, leader[0]).await?;
        table.record(kind, "Write sent → 1,000 watchers notified, p99", "≤ 50 ms", millis(&latencies, 99));
    }
    Ok(())
}

async fn measure_failures(system: &mut System<'_>, flags: &Flags, table: &mut Table) -> Result<()> {
    let kind = system.kind;
    if kind != Kind::Etcd {
        let path = system.add_datacenter()?;
        let runs = (0..flags.runs).map(|_| failures::worker_cut(system, &path));
        let (unlisted, failed_over): (Vec<_>, Vec<_>) = runs.collect::<Result<_>>()?;
        table.record(kind, "Node cut off → its instances stop passing", "≤ 1,000 ms", millis(&unlisted, 50));
        table.record(kind, "Node cut off → failover to a peer", "≤ 2,000 ms", millis(&failed_over, 50));
        let times = (0..flags.runs).map(|_| failures::leader_cut(system)).collect::<Result<Vec<_>>>()?;
        table.record(kind, "Leader cut off → its instances stop passing", "≤ 1,000 ms", millis(&times, 50));
    }
    let mut times = Vec::new();
    for _ in 0..flags.runs {
        times.push(failures::leader_kill(system).await?);
    }
    table.record(kind, "Leader killed → write accepted", "≤ 600 ms", millis(&times, 50));
    Ok(())
}

fn millis(times: &[Duration], percent: usize) -> String {
    percentile(times, percent)
        .map_or_else(|| "–".to_owned(), |it| format!("{:.1} ms", it.as_secs_f64() * 1e3))
}
