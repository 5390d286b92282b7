//! Benchmarks the release of a stack against `docker stack deploy --detach=false` on Docker Swarm,
//! and `shoal run` against `docker run`. Both systems have their default settings, and take turns on
//! the same hosts.

use std::time::Duration;

use anyhow::{Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{self, Lab, binary};
use shoal_tests::sh;
use shoal_tests::wait::START_MAX;

use crate::options::within;
use crate::table::{Row, Table, spread};

const HOSTS: usize = 3;
const DEPLOY_MAX: Duration = Duration::from_secs(900);
/// The deployments of a round: the name, the version of the application and Shoal's target.
const DEPLOYMENTS: [(&str, u32, &str); 3] =
    [("Create", 1, "≤ Swarm"), ("Update", 2, "≤ Swarm"), ("Repeat unchanged", 2, "≤ 1 s")];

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
    let mut lab = Lab::up(HOSTS)?;
    let mut table = Table { rows: vec![one_off_commands(&mut lab, options.runs)?] };

    let mut results = [Peer::Shoal, Peer::Swarm].map(|peer| (peer, Vec::new()));
    for _ in 0..options.rounds {
        for (peer, rounds) in &mut results {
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
    let service = "{image: 'busybox:latest', command: sleep 1d, init: true, environment: [VERSION]}";
    let services: Vec<_> = (0..services).map(|number| format!("  s{number}: {service}\n")).collect();
    std::fs::write(&file, format!("version: '3.8'\nservices:\n{}", services.concat()))?;

    let cluster = Cluster::form(lab, peer, HOSTS, 0)?;
    let deploy = |version: u32| {
        let mut command = sh::command(if peer == Peer::Shoal { binary("shoal")? } else { "docker".into() });
        command.arg("--host").arg(format!("unix://{}", cluster.socket(1).display()));
        command.args(["stack", "deploy", "--compose-file"]).arg(&file);
        command.args((peer == Peer::Swarm).then_some("--detach=false")).arg("app");

        duration(sh::run(command.env("VERSION", version.to_string()), DEPLOY_MAX)?)
    };
    DEPLOYMENTS.into_iter().map(|(_, version, _)| deploy(version)).collect()
}

/// Alternates between both commands. The service's task and the container use the same engine.
fn one_off_commands(lab: &mut Lab, runs: usize) -> Result<Row> {
    let cluster = Cluster::form(lab, Peer::Shoal, HOSTS, 0)?;
    cluster.create(1, "web", 0, &["--constraint", "node.hostname==h2"])?;

    let (mut shoal, mut docker) = (Vec::new(), Vec::new());
    for _ in 0..runs {
        shoal.push(duration(cluster.try_shoal(1, &["run", "web", "true"])?)?);

        let mut command = lab::docker(&cluster.lab.host(2).engine_socket());
        docker.push(duration(sh::run(command.args(["run", "--rm", "busybox:latest", "true"]), START_MAX)?)?);
    }

    let row = Row::new("Run a one-off command", "≤ `docker run` + 0.5 s");
    Ok(Row { shoal: Some(spread(&shoal)), bare: Some(spread(&docker)), ..row })
}

fn duration(output: sh::Output) -> Result<Duration> {
    ensure!(output.ok(), "the command failed: {}", output.text());
    Ok(output.took)
}
