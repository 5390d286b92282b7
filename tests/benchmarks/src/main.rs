//! Benchmarks that run Shoal and other systems on the same lab hosts. Each is a subcommand.
//!
//! They need root and take minutes, so `cargo bench` does not run them. Build them with the
//! settings of a release: `cargo build --profile dist --workspace`.

mod access;
mod all;
mod cluster;
mod connections;
mod consul;
mod containers;
mod dashboard;
mod deploy;
mod entry;
mod hosts;
mod ingress;
mod jobs;
mod large_volumes;
mod logs;
mod mesh;
mod migrate;
mod options;
mod overlay;
mod project;
mod propagation;
mod recovery;
mod releases;
mod replicas;
mod restarts;
mod results;
mod rollouts;
mod table;
mod volumes;
mod worker;

use anyhow::{Result, bail};
use clap::Parser;
use shoal_tests::requirements;
// Cargo would report it as unused, but it selects the features of other dependencies.
#[cfg(test)]
use shoal_workspace_hack as _;

use self::propagation::fake_workers;

/// Runs one of Shoal's benchmarks. It needs root.
#[derive(Parser)]
#[command(name = "bench")]
enum Command {
    #[command(flatten)]
    Benchmark(Benchmark),
    /// Run the fake workers of `propagation`
    #[command(name = fake_workers::SUBCOMMAND, hide = true)]
    FakeWorkers { args: Vec<String> },
    /// Run the server of `restarts`
    #[command(hide = true)]
    Serve { port: u16 },
}

#[derive(clap::Subcommand)]
enum Benchmark {
    /// Run Shoal and its peers side by side, and update docs/internals/benchmarks.md
    All(all::Options),
    /// The time that authorization adds to a request
    Access,
    /// Control plane operations and failover, compared with Docker Swarm
    Cluster(cluster::Options),
    /// The time until the map of 100 services with 10,000 connections appears
    Connections,
    /// The key-value store and the catalog, compared with Consul and etcd
    Consul(consul::Options),
    /// Running and listing containers through the cluster endpoint
    Containers(containers::Options),
    /// Dashboard latency and resource use
    Dashboard(dashboard::Options),
    /// `shoal deploy`, compared with Docker Compose and with Docker Swarm and a registry
    Deploy(deploy::Options),
    /// A reboot of all hosts, compared with Docker Swarm, and the replacement of a dead host
    Hosts,
    /// What real clients get after an ingress node has died
    Entry(entry::Options),
    /// The HTTP ingress, compared with Traefik, Caddy and HAProxy
    Ingress,
    /// Job throughput and the start delay of cron jobs
    Jobs(jobs::Options),
    /// The cost of retaining and searching logs
    Logs,
    /// Published ports, compared with HAProxy and nginx
    Mesh(mesh::Options),
    /// Downtime of a stack during `shoal import-swarm`
    Migrate(migrate::Options),
    /// Overlay network throughput and latency
    Overlay(overlay::Options),
    /// The release of a Django project, compared with Docker Compose
    Project(project::Options),
    /// The time until a route change reaches all nodes
    Propagation(propagation::Options),
    /// The restore of three managers, and the cost of the volume identity check
    Recovery,
    /// Stack releases and one-off commands, compared with Docker Swarm and `docker run`
    Releases(releases::Options),
    /// Pauses, memory use and failover of a replicated database
    Replicas(replicas::Options),
    /// Pauses, rounds and backups of a large database and of many files
    LargeVolumes(large_volumes::Options),
    /// Broken connections while the daemons are upgraded and killed
    Restarts(restarts::Options),
    /// Requests lost during rolling updates
    Rollouts(rollouts::Options),
    /// Downtime and memory use of a volume move, compared with rsync
    Volumes(volumes::Options),
    /// Memory and CPU use of a worker
    Worker,
}

fn main() -> Result<()> {
    match Command::parse() {
        Command::Benchmark(benchmark) => run(benchmark),
        Command::FakeWorkers { args } => fake_workers::run(&args),
        Command::Serve { port } => restarts::serve(port),
    }
}

fn run(benchmark: Benchmark) -> Result<()> {
    if let Some(missing) = requirements::missing() {
        bail!("the benchmarks need {missing}");
    }

    match benchmark {
        Benchmark::All(options) => all::run(&options),
        Benchmark::Access => access::run(),
        Benchmark::Cluster(options) => cluster::run(&options),
        Benchmark::Connections => connections::run(),
        Benchmark::Consul(options) => consul::run(&options),
        Benchmark::Containers(options) => containers::run(&options),
        Benchmark::Dashboard(options) => dashboard::run(&options),
        Benchmark::Deploy(options) => deploy::run(&options),
        Benchmark::Hosts => hosts::run(),
        Benchmark::Entry(options) => entry::run(&options),
        Benchmark::Ingress => ingress::run(),
        Benchmark::Jobs(options) => jobs::run(&options),
        Benchmark::Logs => logs::run(),
        Benchmark::Mesh(options) => mesh::run(&options),
        Benchmark::Migrate(options) => migrate::run(&options),
        Benchmark::Overlay(options) => overlay::run(&options),
        Benchmark::Project(options) => project::run(&options),
        Benchmark::Propagation(options) => propagation::run(&options),
        Benchmark::Recovery => recovery::run(),
        Benchmark::Releases(options) => releases::run(&options),
        Benchmark::Replicas(options) => replicas::run(&options),
        Benchmark::LargeVolumes(options) => large_volumes::run(&options),
        Benchmark::Restarts(options) => restarts::run(&options),
        Benchmark::Rollouts(options) => rollouts::run(&options),
        Benchmark::Volumes(options) => volumes::run(&options),
        Benchmark::Worker => worker::run(),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn every_benchmark_accepts_its_defaults() {
        Command::command().debug_assert();

        for benchmark in Command::command().get_subcommands().filter(|it| !it.is_hide_set()) {
            let parsed = Command::try_parse_from(["bench", benchmark.get_name()]);
            assert!(parsed.is_ok(), "invalid defaults of {}", benchmark.get_name());
        }
    }
}
