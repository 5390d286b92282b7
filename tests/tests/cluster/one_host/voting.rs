//! The voting example of the documentation, with Compose on one manager and three workers.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::Lab;
use shoal_tests::markdown::repository;
use shoal_tests::{consul, requirements};

use super::{
    CURRENT_COMPOSE, Client, await_empty, catalog, compose_command, ensure_contains, eventually, hosts_of,
    placed,
};

pub(super) fn with_compose_1(lab: &mut Lab, peer: Peer) -> Result<()> {
    run(lab, peer, &requirements::command("docker-compose", "docker-compose")?, "classic")
}

pub(super) fn with_current_compose(lab: &mut Lab, peer: Peer) -> Result<()> {
    run(lab, peer, &requirements::client(CURRENT_COMPOSE)?, "current")
}

fn run(lab: &mut Lab, peer: Peer, program: &Path, project: &str) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 3)?;
    let token = consul::enable(&cluster)?;
    let (client, lab) = (Client::on(&cluster, 1), &*cluster.lab);
    client.run(&format!("cp -r '{}/docs/examples/voting-app' {project}", repository().display()))?;
    let compose = compose_command(program, project);

    client.run(&format!("{compose} up -d"))?;
    let mut hosts = hosts_of(lab, project)?;
    hosts.dedup();
    ensure!(hosts.len() > 1, "expected containers on several nodes: {:?}", placed(lab, project)?);
    let published = client.run(&format!("{compose} port result 80"))?;
    let (_, port) = published.rsplit_once(':').context("expected the published address of result")?;
    eventually("a vote", || client.run("busybox wget -qO- 'http://127.0.0.1:5000/?vote=cats'"))?;
    eventually("the vote on the result page of every node", || {
        let pages = format!("for n in {{1..4}}; do busybox wget -qO- http://10.77.0.$n:{port}/; done");
        client.prints(&pages, &["cats: 1\ndogs: 0"; 4].join("\n"))
    })?;
    eventually("the log", || ensure_contains(&client.run(&format!("{compose} logs"))?, "a vote for cats"))?;
    client.prints(&format!("{compose} exec -T worker wget -qO- http://tally/"), "cats: 1\ndogs: 0")?;
    catalog::voting_ports_are_registered(client, lab, &token, &compose, port)?;

    // A repeated `up` adds the missing containers and keeps the others.
    let before = client.run("docker ps -q")?;
    let up = format!("{compose} up -d --scale worker=3");
    client.run(&up)?;
    let after = client.run("docker ps -q")?;
    before.lines().try_for_each(|id| ensure_contains(&after, id))?;
    let workers = hosts_of(lab, "worker")?;
    ensure!(workers.len() == 3 && workers[0] != workers[2], "expected three spread workers: {workers:?}");

    unreachable_node_causes_no_duplicates(client, lab, workers[2], &up)?;
    cluster.await_ready(1, 4)?;
    eventually("the project's removal", || client.run(&format!("{compose} down -v --rmi local")))?;
    catalog::await_no_entries(client, 4)?;
    await_empty(client, lab)
}

fn unreachable_node_causes_no_duplicates(client: Client, lab: &Lab, host: usize, up: &str) -> Result<()> {
    let names = client.names()?;
    lab.cut(host)?;
    // The cluster has not detected the failure yet, so this list request times out on the node and
    // must still include its containers.
    client.prints("docker ps -aq | wc -l", &names.len().to_string())?;
    // Compose may report the unreachable containers as an error, but must not replace them.
    client.try_run(up)?;
    let listed = client.names()?;
    ensure!(listed == names, "expected the containers {names:?}, got {listed:?}");
    lab.heal(host)
}
