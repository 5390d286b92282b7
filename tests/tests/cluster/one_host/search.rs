//! Tests filters, strategies and rescheduling with a sample search application on three managers
//! and the worker h4.

use anyhow::{Context, Result, ensure};
use serde_json::json;
use shoal_tests::cluster::{Cluster, Peer, Role};
use shoal_tests::lab::Lab;
use shoal_tests::requirements;

use super::{
    CURRENT_COMPOSE, Client, await_empty, compose_command, ensure_contains, ensure_on, eventually,
    host_memory, hosts_of, placed,
};

const REMOVE_ALL: &str = "docker rm -f $(docker ps -aq)";

pub(super) fn run(lab: &mut Lab, peer: Peer) -> Result<()> {
    let compose = compose_command(&requirements::client(CURRENT_COMPOSE)?, "../app");
    std::fs::create_dir_all(lab.dir().join("app"))?;
    std::fs::write(lab.dir().join("app/compose.yml"), include_str!("search.yml"))?;
    let mut cluster = Cluster::form(lab, peer, 3, 0)?;
    cluster.lab.host_mut(4).start_node(&["--label", "storage=ssd"])?;
    cluster.join(4, Role::Worker, 1)?;
    cluster.await_ready(1, 4)?;
    filters_select_nodes(&cluster)?;
    binpack_fills_nodes(&cluster)?;

    let up = format!("{compose} up -d --scale search=3");
    Client::on(&cluster, 1).run(&up)?;
    ensure_on(cluster.lab, "search", &[1, 2, 3])?;
    ensure_on(cluster.lab, "front", &[4])?;
    ensure_on(cluster.lab, "helper", &[4])?;
    await_searches(Client::on(&cluster, 1), cluster.lab)?;
    let leader = cluster.leader(1)?;
    container_leaves_failed_node(&cluster, leader)?;
    pinned_container_waits(&cluster, leader, &up)?;

    let leader = cluster.leader(1)?;
    cluster.lab.host_mut(leader).stop_node()?;
    let client = Client::on(&cluster, leader % 3 + 1);
    eventually("a command to succeed without the old leader", || client.run("docker run --rm busybox true"))?;
    cluster.restart(leader)?;
    let client = Client::on(&cluster, leader % 3 + 1);
    eventually("the project's removal", || client.run(&format!("{compose} down -v")))?;
    await_empty(client, cluster.lab)
}

fn filters_select_nodes(cluster: &Cluster) -> Result<()> {
    let client = Client::on(cluster, 2);
    client
        .run("for n in 1 2; do docker create --name disk$n -e constraint:storage==ssd busybox true; done")?;
    ensure_on(cluster.lab, "disk", &[4, 4])?;
    client.run("for n in {1..4}; do docker run -d --name web$n -p 80:80 busybox httpd -f -h /www; done")?;
    ensure_on(cluster.lab, "web", &[1, 2, 3, 4])?;
    eventually("the published port", || client.prints("busybox wget -qO- http://10.77.0.4/", "hello"))?;
    client.fails("docker run -d -p 80:80 busybox true", "port")?;
    client.run(REMOVE_ALL).map(drop)
}

/// Checks that binpack fills one node before it uses the next. Memory requests are scaled as if
/// each node had 2 GiB.
fn binpack_fills_nodes(cluster: &Cluster) -> Result<()> {
    let (client, memory) = (Client::on(cluster, 3), host_memory(cluster.lab)?);
    for (mebibytes, overcommit, fitting) in [(512, "0.05", 4), (560, "0.05", 3), (560, "0.10", 4)] {
        set_placement(cluster, "binpack", overcommit)?;
        let create = format!("docker create -P --expose 80 -m {}", memory / 2048 * mebibytes);
        client.run(&format!("for n in {{1..{fitting}}}; do {create} --name packed$n busybox true; done"))?;
        let first = *hosts_of(cluster.lab, "packed")?.first().context("no container was created")?;
        ensure_on(cluster.lab, "packed", &vec![first; fitting])?;
        client.run(&format!("{create} --name next busybox true"))?;
        ensure!(
            hosts_of(cluster.lab, "next")? != [first],
            "expected only {fitting} containers of {mebibytes} MiB per node at overcommit {overcommit}"
        );
        client.run(REMOVE_ALL)?;
    }
    set_placement(cluster, "spread", "0.05")
}

fn set_placement(cluster: &Cluster, strategy: &str, overcommit: &str) -> Result<()> {
    eventually("the cluster update", || {
        let mut swarm = cluster.api(3).get("/swarm")?;
        swarm["Spec"]["Labels"] =
            json!({"shoal.placement.strategy": strategy, "shoal.placement.overcommit": overcommit});
        let path = format!("/swarm/update?version={}", swarm["Version"]["Index"]);
        cluster.api(3).post(&path, &swarm["Spec"]).map(drop)
    })
}

/// Waits until the front end reaches each search container by name, and the service name has three
/// addresses.
fn await_searches(client: Client, lab: &Lab) -> Result<()> {
    let script = "docker exec app-front-1 sh -ec '
        for n in 1 2 3; do timeout 3 wget -qO /dev/null http://app-search-$n/; done
        nslookup -type=a search. | grep -c \"^Address: \"'";
    eventually("the front end to reach three search containers", || client.prints(script, "3"))
        .with_context(|| format!("containers: {:?}", placed(lab, "")))
}

fn container_leaves_failed_node(cluster: &Cluster, leader: usize) -> Result<()> {
    let (client, lab, failed) = (Client::on(cluster, leader), &*cluster.lab, leader % 3 + 1);
    let (_, name) = placed(lab, "search")?.swap_remove(failed - 1);
    lab.cut(failed)?;
    eventually("the container to run on another node", || {
        let state =
            client.run(&format!("docker inspect -f '{{{{.Node.Name}}}} {{{{.State.Status}}}}' {name}"))?;
        ensure!(state.ends_with(" running") && state != format!("h{failed} running"), "{state}");
        Ok(())
    })?;
    await_searches(client, lab)?;
    client.prints("docker ps -aq --filter name=search | wc -l", "3")?;

    lab.heal(failed)?;
    eventually("the returning node to remove its obsolete copy", || {
        let hosts = hosts_of(lab, &name)?;
        ensure!(hosts.len() == 1 && hosts != [failed], "copies on hosts {hosts:?}");
        Ok(())
    })?;
    cluster.await_ready(leader, 4).map(drop)
}

fn pinned_container_waits(cluster: &Cluster, manager: usize, up: &str) -> Result<()> {
    let (client, lab) = (Client::on(cluster, manager), &*cluster.lab);
    let before = placed(lab, "")?;
    lab.cut(4)?;
    eventually("the front end to report why it waits", || {
        let records = client.api().get("/shoal/v1/containers")?;
        let front = records.as_array().into_iter().flatten().find(|it| it["Name"] == "app-front-1");
        ensure_contains(&front.context("the front end is not listed")?["Message"].to_string(), "h4")
    })?;
    // Compose may report the unreachable containers as an error, but must not replace them.
    client.try_run(up)?;

    lab.heal(4)?;
    await_searches(client, lab)?;
    let after = placed(lab, "")?;
    ensure!(after == before, "expected the containers {before:?}, got {after:?}");
    Ok(())
}
