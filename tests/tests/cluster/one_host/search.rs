//! Tests filters, strategies and rescheduling with a sample search application on three managers
//! and the worker h4.

use anyhow::{Context, Result, ensure};
use serde_json::json;
use shoal_tests::cluster::{Cluster, Peer, Role};
use shoal_tests::lab::Lab;
use shoal_tests::prometheus::Page;
use shoal_tests::{consul, requirements};

use super::{
    CURRENT_COMPOSE, Client, await_empty, catalog, compose_command, ensure_contains, ensure_on, eventually,
    host_memory, hosts_of, placed,
};

const REMOVE_ALL: &str = "docker rm -f $(docker ps -aq)";
/// An address in the subnet of the application's network.
const STATIC_ADDRESS: &str = "10.88.0.200";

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
    catalog::use_consul_container(cluster.lab)?;
    Client::on(&cluster, 1).run(&up)?;
    catalog::await_discovery(Client::on(&cluster, 1), cluster.lab)?;
    Client::on(&cluster, 1).run(&format!("{compose} down"))?;

    consul::enable(&cluster)?;
    catalog::use_builtin_catalog(cluster.lab)?;
    Client::on(&cluster, 1).run(&up)?;
    ensure_on(cluster.lab, "search", &[1, 2, 3])?;
    ensure_on(cluster.lab, "front", &[4])?;
    ensure_on(cluster.lab, "helper", &[4])?;
    await_searches(Client::on(&cluster, 1), cluster.lab)?;
    let leader = cluster.leader(1)?;
    container_leaves_failed_node(&cluster, leader)?;
    pinned_container_waits(&cluster, leader, &up)?;

    let leader = cluster.leader(1)?;
    allocated_ports_work_without_quorum(&mut cluster, leader)?;
    let client = Client::on(&cluster, leader % 3 + 1);
    eventually("a command to succeed without the old leader", || client.run("docker run --rm busybox true"))?;
    cluster.restart(leader)?;
    let client = Client::on(&cluster, leader % 3 + 1);
    eventually("the other containers' removal", || {
        client.run("docker ps -aq --filter name=port | xargs -r docker rm -f")
    })?;
    eventually("the project's removal", || client.run(&format!("{compose} down -v")))?;
    catalog::await_no_entries(client, 4)?;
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

/// Waits until the front end reaches each search container by name, the service name has three
/// addresses, and the catalog lists the same three.
fn await_searches(client: Client, lab: &Lab) -> Result<()> {
    let script = "docker exec app-front-1 sh -ec '
        for n in 1 2 3; do timeout 3 wget -qO /dev/null http://app-search-$n/; done
        nslookup -type=a search. | grep -c \"^Address: \"'";
    eventually("the front end to reach three search containers", || client.prints(script, "3"))
        .with_context(|| format!("containers: {:?}", placed(lab, "")))?;
    catalog::await_discovery(client, lab)
}

fn container_leaves_failed_node(cluster: &Cluster, leader: usize) -> Result<()> {
    let (client, lab, failed) = (Client::on(cluster, leader), &*cluster.lab, leader % 3 + 1);
    let (_, name) = placed(lab, "search")?.swap_remove(failed - 1);
    client.run(&format!(
        "docker run -d --name fixed --network app_back --ip {STATIC_ADDRESS} -p 80 \
         --label shoal.failure.delay=1s -e reschedule:on-node-failure -e constraint:node==~h{failed} \
         busybox httpd -f -h /www"
    ))?;
    ensure_on(lab, "fixed", &[failed])?;
    let port = allocated_port(client, "fixed")?;
    await_fixed(client, &port)?;
    lab.cut(failed)?;
    eventually("the container to run on another node", || {
        let state =
            client.run(&format!("docker inspect -f '{{{{.Node.Name}}}} {{{{.State.Status}}}}' {name}"))?;
        ensure!(state.ends_with(" running") && state != format!("h{failed} running"), "{state}");
        Ok(())
    })?;
    await_searches(client, lab)?;
    client.prints("docker ps -aq --filter name=search | wc -l", "3")?;
    await_fixed(client, &port)?;

    lab.heal(failed)?;
    eventually("the returning node to remove its obsolete copies", || {
        for name in [&name, "fixed"] {
            let hosts = hosts_of(lab, name)?;
            ensure!(hosts.len() == 1 && hosts != [failed], "copies of {name} on hosts {hosts:?}");
        }
        Ok(())
    })?;
    cluster.await_ready(leader, 4)?;
    // The removal of the obsolete copy must not release the address or the port.
    await_fixed(client, &port)?;
    client.run("docker rm -f fixed").map(drop)
}

fn allocated_port(client: Client, container: &str) -> Result<String> {
    client.run(&format!("docker port {container} 80 | sed -n '1s/.*://p'"))
}

/// Waits until the container `fixed` responds at its static address, its name and its allocated
/// `port`.
fn await_fixed(client: Client, port: &str) -> Result<()> {
    let script = format!(
        "docker exec app-front-1 timeout 3 wget -qO- http://{STATIC_ADDRESS}/ http://fixed/
         timeout 3 busybox wget -qO- http://10.77.0.4:{port}/"
    );
    eventually("the static address and the allocated port", || client.prints(&script, "hello\nhello\nhello"))
}

/// Stops the leader and a second manager, and restores the quorum without the leader.
fn allocated_ports_work_without_quorum(cluster: &mut Cluster, leader: usize) -> Result<()> {
    let (survivor, follower) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let (client, mut requests) = (Client::on(cluster, survivor), Vec::new());
    for host in [survivor, 4] {
        let flags = format!("--name port{host} -P --expose 80 -e constraint:node==h{host}");
        client.run(&format!("docker run -d {flags} busybox httpd -f -h /www"))?;
        let port = allocated_port(client, &format!("port{host}"))?;
        requests.extend(
            [survivor, 4].map(|at| format!("timeout 3 busybox wget -qO- http://10.77.0.{at}:{port}/")),
        );
    }
    let (script, pages) = (requests.join("\n"), ["hello"; 4].join("\n"));
    eventually("the allocated ports", || client.prints(&script, &pages))?;

    cluster.kill(follower)?;
    cluster.lab.host_mut(leader).stop_node()?;
    // The old leader has a search container, so the nodes probe it once they route on their own.
    for host in [survivor, 4] {
        eventually("routing without a leader", || {
            let metrics = Page::parse(&cluster.lab.host(host).metrics()?.text());
            ensure!(metrics.sum("shoal_gossip_unreachable_peers") >= Some(1.0), "h{host} reaches all peers");
            Ok(())
        })?;
    }
    eventually("the ports without a quorum", || Client::on(cluster, survivor).prints(&script, &pages))?;
    cluster.kill(4)?;
    cluster.restart(4)?;
    eventually("the ports after a restart", || Client::on(cluster, survivor).prints(&script, &pages))?;
    cluster.restart(follower)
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
