//! Node conditions, address changes and cloned nodes.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use shoal_tests::cluster::{Cluster, Peer, Role, containers};
use shoal_tests::lab::Lab;
use shoal_tests::runner::Scenario;
use shoal_tests::wait;

use super::{START_MAX, ensure_contains, eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("engine_crash_replaces_only_tasks_whose_containers_exited", dead_engine),
    ours("unreachable_node_is_not_ready", unreachable_node).long(),
    ours("cluster_recovers_after_all_managers_change_address", managers_move).long(),
    ours("cloned_manager_is_rejected", cloned_manager),
];

fn dead_engine(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    cluster.create(1, "web", 4, &["--restart-delay", "0s"])?;
    eventually("four running tasks", || ensure_contains(&cluster.docker(1, &["service", "ls"])?, "4/4"))?;
    let node = cluster.node(1, 2)?.id;
    let mut tasks = cluster.tasks(1, "web")?.into_iter().filter(|task| task["NodeID"] == node);
    let (victim, survivor) = tasks.next().zip(tasks.next()).context("expected two tasks on h2")?;

    cluster.lab.kill_engine(2)?;
    cluster.await_state(1, 2, "disconnected", START_MAX)?;
    let output = cluster.try_shoal(1, &["node", "ls"])?;
    ensure!(output.ok(), "failed to list the nodes: {output:?}");
    let list = output.text();
    ensure_contains(&list, "disconnected (EngineDown)")?;
    ensure_contains(&list, "systemctl start docker")?;
    ensure_contains(&cluster.docker(1, &["node", "inspect", "--pretty", "h2"])?, "systemctl start docker")?;
    eventually("an event for the engine failure", || {
        ensure_contains(
            &cluster.docker(1, &["events", "--since", "5m", "--until", "0s"])?,
            "conditions.new=EngineDown",
        )
    })?;

    // The node must also find exited containers if it starts without an engine.
    cluster.lab.host_mut(2).stop_node()?;
    cluster
        .lab
        .host(2)
        .inside()
        .script(&format!("kill -9 {}", victim["Status"]["ContainerStatus"]["PID"]))?;
    cluster.lab.host_mut(2).start_node(&[])?;
    cluster.await_running("web", 3, &[2], START_MAX)?;
    eventually("the killed task to be failed and the other one running", || {
        let tasks = cluster.tasks(1, "web")?;
        let is = |task: &Value, state: &str| {
            tasks.iter().any(|it| it["ID"] == task["ID"] && it["Status"]["State"] == state)
        };
        ensure!(
            is(&victim, "failed") && is(&survivor, "running"),
            "expected one failed and one running task on h2: {tasks:?}"
        );
        Ok(())
    })?;

    cluster.lab.start_engine(2)?;
    cluster.await_ready(1, 2).map(drop)
}

fn unreachable_node(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::form(lab, peer, 1, 0)?;
    let closed_port = cluster.lab.host(2).address_with(9);
    cluster.lab.host_mut(2).start_node(&["--advertise", &closed_port])?;

    let token = cluster.token(1, Role::Worker)?;
    let join = |via: &str| cluster.try_docker(2, &["swarm", "join", "--token", &token, via]);
    ensure_contains(&join(&cluster.lab.host(1).address_with(9))?.text(), "UDP port 9 is blocked")?;
    let inbound = "incoming traffic to UDP port 9 is blocked";
    ensure_contains(&join(cluster.lab.host(1).address())?.text(), inbound)?;
    ensure_contains(&cluster.try_shoal(2, &["doctor", "--format", "json"])?.stdout, inbound)?;

    cluster.create(1, "web", 2, &[])?;
    cluster.await_running("web", 2, &[2], START_MAX)?;
    eventually("the Unreachable condition in `node ls`", || {
        ensure_contains(&cluster.shoal(1, &["node", "ls"])?, "(Unreachable)")
    })?;
    cluster.lab.host_mut(2).stop_node()?;
    cluster.restart(2)?;
    cluster.await_ready(1, 2).map(drop)
}

fn managers_move(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 2, 1)?;
    let moves = [(1, "10.77.0.101"), (2, "10.77.0.102"), (3, "10.77.0.103")];
    // Remove all old addresses first, so that no node can announce its new address over an existing
    // connection.
    for (host, _) in moves {
        cluster.lab.host(host).inside().script("ip -4 addr flush dev eth0")?;
    }
    for (host, to) in moves {
        cluster.lab.host_mut(host).readdress(to)?;
    }
    for (host, to) in moves {
        eventually("the node to detect its new address", || {
            ensure_contains(&cluster.api(host).get("/info")?["Swarm"]["NodeAddr"].to_string(), to)
        })?;
    }
    ensure!(
        !cluster.try_shoal(1, &["swarm", "set-managers", moves[2].1])?.ok(),
        "`swarm set-managers` accepted the address of a worker"
    );
    for (host, _) in moves {
        cluster.shoal(host, &["swarm", "set-managers", moves[0].1, moves[1].1])?;
    }
    for (host, to) in moves {
        eventually("the new address in the cluster state", || {
            let node = cluster.api(1).get(&format!("/nodes/h{host}"))?;
            wait::seen(node["Status"]["Addr"] == to && node["Status"]["State"] == "ready", || {
                node.to_string()
            })
        })?;
    }
    cluster.create(1, "web", 1, &["--constraint", "node.hostname==h3"])?;
    cluster.await_running("web", 1, &[], START_MAX).map(drop)
}

fn cloned_manager(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::form(lab, peer, 2, 0)?;
    cluster.create(1, "web", 2, &[])?;
    cluster.await_running("web", 2, &[], START_MAX)?;
    let before = containers(&cluster)?;
    let (from, to) = (cluster.lab.host(2).node_data(), cluster.lab.host(3).node_data());
    for reaches_original in [true, false] {
        if !reaches_original {
            cluster.lab.block(2, 3)?;
        }
        cluster.lab.host(3).inside().script(&format!(
            "rm -rf {1}; cp -a {0} {1}",
            from.display(),
            to.display()
        ))?;
        cluster.start(3)?;
        eventually("the cloned node to be rejected", || {
            ensure_contains(&cluster.api(3).get("/info")?["Swarm"].to_string(), "duplicate node ID")
        })?;
        cluster.docker(3, &["swarm", "leave", "--force"])?;
        cluster.lab.host_mut(3).stop_node()?;
        // With two managers, this write succeeds only if the original h2 still acknowledges it.
        cluster.docker(1, &["node", "update", "--label-add", &format!("direct={reaches_original}"), "h2"])?;
        let node = cluster.api(1).get("/nodes/h2")?;
        ensure!(
            node["ManagerStatus"]["Addr"] == cluster.lab.host(2).address_with(2377),
            "the clone changed the manager address of h2: {node}"
        );
        ensure!(containers(&cluster)? == before, "the clone changed the running tasks");
    }
    Ok(())
}
