//! Benchmarks the release of a stack against `docker stack deploy --detach=false` on Docker Swarm,
//! and `shoal run` against `docker run`. Both systems deploy the same file, and take turns on the
//! same hosts.
//!
//! A round takes several minutes, because the Docker CLI verifies each service for 5 s in turn.

use std::time::Duration;

use anyhow::{Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{Lab, binary};
use shoal_tests::sh;
use shoal_tests::stats::seconds;
use shoal_tests::wait::START_MAX;

use crate::options::within;
use crate::table::{Row, Table, spread};

const HOSTS: usize = 3;
const DEPLOY_MAX: Duration = Duration::from_secs(900);
/// The deployments of a round: the name, the version of the application and Shoal's target.
const DEPLOYMENTS: [(&str, u32, &str); 3] =
    [("Create", 1, "≤ Swarm"), ("Update", 2, "≤ Swarm"), ("Repeat unchanged", 2, "≤ 1 s")];
/// Swarm needs IPVS for a virtual IP, which not every kernel has.
const SERVICE: &str = "{image: 'busybox:latest', command: sleep 1d, init: true, environment: [VERSION], \
    deploy: {endpoint_mode: dnsrr}}";
/// The services of the one-off commands: the name, the number of replicas and further flags. Only a
/// running task keeps an overlay network on its node between two commands.
const PARENTS: [(&str, usize, &[&str]); 3] = [
    ("no-overlay", 0, &[]),
    ("used-overlay", 1, &["--network", "used"]),
    ("unused-overlay", 0, &["--network", "unused"]),
];

#[derive(Clone, clap::Args)]
pub(crate) struct Options {
    /// Number of services in the stack.
    #[arg(long, default_value_t = 20, value_parser = within::<usize>(1..=100))]
    services: usize,
    /// Number of rounds of deployments with each system.
    #[arg(long, default_value_t = 3, value_parser = within::<usize>(1..=20))]
    rounds: usize,
    /// Number of one-off commands.
    #[arg(long, default_value_t = 20, value_parser = within::<usize>(1..=100))]
    runs: usize,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    eprintln!("starting {HOSTS} hosts");
    let mut lab = Lab::up(HOSTS)?;
    let mut table = Table { rows: one_off_commands(&mut lab, options.runs)? };

    let mut results = [Peer::Shoal, Peer::Swarm].map(|peer| (peer, Vec::new()));
    for number in 1..=options.rounds {
        for (peer, rounds) in &mut results {
            eprintln!("{peer:?}: starting round {number} of {}", options.rounds);
            lab.reset()?;
            rounds.push(round(&mut lab, *peer, options.services)?);
        }
    }

    for (index, (name, _, target)) in DEPLOYMENTS.into_iter().enumerate() {
        let mut row = Row::new(&format!("{name}, {} services", options.services), target);
        for (peer, rounds) in &results {
            *row.of(*peer) = Some(spread(&rounds.iter().map(|times| times[index]).collect::<Vec<_>>()));
        }
        table.rows.push(row);
    }
    println!("{}", table.markdown());
    Ok(())
}

/// Returns the duration of each of the [`DEPLOYMENTS`] in a new cluster.
fn round(lab: &mut Lab, peer: Peer, services: usize) -> Result<Vec<Duration>> {
    let file = lab.dir().join("stack.yml");
    let services: Vec<_> = (0..services).map(|number| format!("  s{number}: {SERVICE}\n")).collect();
    std::fs::write(&file, format!("version: '3.8'\nservices:\n{}", services.concat()))?;

    let cluster = Cluster::form(lab, peer, HOSTS, 0)?;
    let deploy = |name: &str, version: u32| {
        let mut command = sh::command(if peer == Peer::Shoal { binary("shoal")? } else { "docker".into() });
        command.arg("--host").arg(format!("unix://{}", cluster.socket(1).display()));
        command.args(["stack", "deploy", "--compose-file"]).arg(&file);
        command.args((peer == Peer::Swarm).then_some("--detach=false")).arg("app");

        let output = sh::run(command.env("VERSION", version.to_string()), DEPLOY_MAX)?;
        report(&format!("{peer:?}: {name}"), &output)
    };
    DEPLOYMENTS.into_iter().map(|(name, version, _)| deploy(name, version)).collect()
}

fn one_off_commands(lab: &mut Lab, runs: usize) -> Result<Vec<Row>> {
    let cluster = Cluster::form(lab, Peer::Shoal, HOSTS, 0)?;
    for network in ["used", "unused"] {
        cluster.docker(1, &["network", "create", "--driver", "overlay", network])?;
    }

    let mut rows = Vec::new();
    for (service, replicas, flags) in PARENTS {
        cluster.create(1, service, replicas, &[flags, &["--constraint", "node.hostname==h2"]].concat())?;
        cluster.await_running(service, replicas, &[], START_MAX)?;
        rows.push(compare_commands(&cluster, service, runs)?);
    }
    Ok(rows)
}

/// Alternates between both commands. The service's task and the container use the same engine.
fn compare_commands(cluster: &Cluster<'_>, service: &str, runs: usize) -> Result<Row> {
    let name = format!("shoal run {service}");

    let (mut shoal, mut docker) = (Vec::new(), Vec::new());
    for _ in 0..runs {
        shoal.push(report(&name, &cluster.try_shoal(1, &["run", service, "true"])?)?);

        let output = cluster.lab.docker(2, &["run", "--rm", "--init", "busybox:latest", "true"])?;
        docker.push(report("docker run", &output)?);
    }

    let row = Row::new(&name, "≤ `docker run` + 0.5 s");
    Ok(Row { shoal: Some(spread(&shoal)), bare: Some(spread(&docker)), ..row })
}

/// Prints and returns the duration of a command, which must have succeeded.
fn report(name: &str, output: &sh::Output) -> Result<Duration> {
    ensure!(output.ok(), "{name} failed: {}", output.text());
    eprintln!("{name}: {}", seconds(output.took));
    Ok(output.took)
}
