//! Nodes that join, leave, change their address or are removed.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use shoal_tests::cluster::{Cluster, Peer, Role, containers};
use shoal_tests::lab::Lab;
use shoal_tests::runner::Scenario;
use shoal_tests::{stats, wait};

use super::{START_MAX, STOP_MAX, eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("repeated_joins_and_leaves_leave_no_stale_nodes", fifty_joins_and_leaves).long(),
    ours("removed_node_is_rejected_immediately", forced_removal).core(),
    ours("node_reconnects_after_address_change", address_change).long(),
    ours("brief_node_stop_replaces_no_tasks", brief_stop).long(),
    ours("promoted_workers_survive_loss_of_first_manager", promotion).long(),
];

/// Two hosts concurrently join and leave 25 times each.
fn fifty_joins_and_leaves(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::form(lab, peer, 3, 0)?;
    [4, 5].into_iter().try_for_each(|host| cluster.start(host))?;
    let cluster = cluster;
    let times = thread::scope(|scope| -> Result<Vec<Duration>> {
        let rounds =
            |host| (0..25).map(|round| join_and_leave(&cluster, host, round)).collect::<Result<Vec<_>>>();
        let hosts = [4, 5].map(|host| scope.spawn(move || rounds(host)));
        let mut times = Vec::new();
        for host in hosts {
            times.extend(host.join().map_err(|_| anyhow!("a join thread panicked"))??);
        }
        Ok(times)
    })?;
    println!("join: p50 {:?}, p99 {:?}", stats::percentile(&times, 50), stats::percentile(&times, 99));
    let nodes = cluster.nodes(3)?;
    ensure!(nodes.len() == 3, "expected only the three managers to remain: {nodes:?}");
    ensure!(nodes.iter().all(|node| node.reachability.is_some()), "expected three managers: {nodes:?}");
    cluster.create(1, "web", 4, &[])?;
    cluster.await_running("web", 4, &[4, 5], START_MAX).map(drop)
}

/// Joins a host, then leaves and removes it. Every fifth round joins as a manager, which must be
/// demoted first. Returns the duration of the join.
fn join_and_leave(cluster: &Cluster<'_>, host: usize, round: usize) -> Result<Duration> {
    let role = if round % 5 == 4 { Role::Manager } else { Role::Worker };
    let took = cluster.join(host, role, round % 3 + 1)?;
    cluster.await_state(1, host, "ready", START_MAX)?;
    if role == Role::Manager {
        cluster.docker(1, &["node", "demote", &format!("h{host}")])?;
        wait::until("the node to become a worker", START_MAX, Duration::from_millis(50), || {
            wait::seen(cluster.nodes(host).is_err(), || format!("h{host} responds as a manager"))
        })?;
    }
    cluster.docker(host, &["swarm", "leave"])?;
    cluster.await_state(1, host, "down", START_MAX)?;
    cluster.docker(2, &["node", "rm", &cluster.node(1, host)?.id])?;
    Ok(took)
}

fn forced_removal(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 3, 2)?;
    cluster.create(1, "web", 10, &[])?;
    cluster.await_running("web", 10, &[], START_MAX)?;
    cluster.docker(1, &["node", "rm", "--force", "h5"])?;
    let started = Instant::now();
    let local = || -> Result<String> {
        let info = cluster.api(5).get("/info")?;
        Ok(info["Swarm"]["LocalNodeState"].as_str().unwrap_or_default().to_owned())
    };
    wait::until("h5 to detect its removal", wait::TIMEOUT_MIN, Duration::from_millis(20), || {
        let state = local()?;
        wait::seen(state != "active", || state.clone())
    })?;
    println!("rejected after {:?}", started.elapsed());
    cluster.await_running("web", 10, &[5], START_MAX)?;
    // The removed node must not rejoin by restarting with its old credentials.
    let mut cluster = cluster;
    cluster.lab.host_mut(5).stop_node()?;
    cluster.restart(5)?;
    thread::sleep(Duration::from_secs(3));
    ensure!(cluster.node(1, 5).is_err(), "the removed node h5 is listed again: {:?}", cluster.nodes(1)?);
    // The removed node can rejoin after it explicitly leaves the cluster.
    cluster.docker(5, &["swarm", "leave", "--force"])?;
    cluster.join(5, Role::Worker, 1)?;
    cluster.await_ready(1, 5)?;
    cluster.await_running("web", 10, &[], STOP_MAX).map(drop)
}

fn address_change(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::form(lab, peer, 3, 1)?;
    cluster.create(1, "web", 4, &[])?;
    cluster.await_running("web", 4, &[], START_MAX)?;
    let before = containers(&cluster)?;
    // Change the address of a worker, then of a manager.
    for (host, to) in [(4, "10.77.0.104"), (3, "10.77.0.103")] {
        cluster.lab.host_mut(host).stop_node()?;
        cluster.lab.host_mut(host).readdress(to)?;
        cluster.restart(host)?;
        cluster.await_state(1, host, "ready", START_MAX)?;
        eventually("the node's new address", || {
            let node = cluster.api(1).get(&format!("/nodes/{}", cluster.node(1, host)?.id))?;
            wait::seen(node["Status"]["Addr"] == to, || node["Status"].to_string())
        })?;
    }
    ensure!(containers(&cluster)? == before, "expected no task to be replaced");
    // With h2 down, a quorum requires the manager that moved. The leader has usually not committed
    // its new Raft address yet, and must learn it from gossip, which can outlast a single request.
    cluster.kill(2)?;
    let took = shoal_tests::measure::next_write(&cluster, &[3], "after", START_MAX)?;
    println!("write accepted {took:?} after the quorum came to depend on the moved manager");
    eventually("the manager's new Raft address", || {
        let status = cluster.api(1).get("/nodes/h3")?["ManagerStatus"].take();
        wait::seen(status["Addr"] == cluster.lab.host(3).address_with(2377), || status.to_string())
    })?;
    eventually("the moved manager to become reachable", || {
        let node = cluster.node(1, 3)?;
        wait::seen(node.reachability.as_deref() == Some("reachable"), || format!("{node:?}"))
    })?;
    cluster.docker(3, &["service", "scale", "--detach", "web=6"])?;
    // Exclude h2, whose engine keeps running its old containers.
    cluster.await_running("web", 6, &[2], START_MAX).map(drop)
}

/// Stops nodes for longer than failure detection takes, as a binary upgrade would. No task may be
/// replaced.
fn brief_stop(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::form(lab, peer, 3, 1)?;
    cluster.create(1, "web", 8, &[])?;
    cluster.await_running("web", 8, &[], START_MAX)?;
    let before = containers(&cluster)?;
    // Stop a worker, then the leader.
    for host in [4, 1] {
        cluster.lab.host_mut(host).stop_node()?;
        thread::sleep(Duration::from_secs(3));
        cluster.restart(host)?;
        cluster.await_state(2, host, "ready", START_MAX)?;
    }
    ensure!(containers(&cluster)? == before, "expected no task to be replaced");
    Ok(())
}

fn promotion(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::form(lab, peer, 1, 4)?;
    cluster.create(1, "web", 5, &["--constraint", "node.hostname!=h1"])?;
    cluster.await_running("web", 5, &[], START_MAX)?;
    let before = containers(&cluster)?;
    cluster.docker(1, &["node", "promote", "h2", "h3"])?;
    for host in [2, 3] {
        wait::until("the promoted nodes to become managers", START_MAX, Duration::from_millis(50), || {
            let node = cluster.node(host, host)?;
            wait::seen(node.reachability.as_deref() == Some("reachable"), || format!("{node:?}"))
        })?;
    }
    cluster.kill(1)?;
    let took = shoal_tests::measure::next_write(&cluster, &[2, 3], "after", START_MAX)?;
    println!("write accepted {took:?} after the first manager was killed");
    ensure!(containers(&cluster)? == before, "the promotion changed running tasks");
    cluster.docker(2, &["service", "scale", "--detach", "web=8"])?;
    cluster.await_running("web", 8, &[], START_MAX).map(drop)
}
