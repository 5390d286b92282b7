//! Tests the timing of task replacement on unreachable or drained nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use shoal_tests::cluster::{Cluster, Peer, containers};
use shoal_tests::instances::InstanceWatcher;
use shoal_tests::lab::Lab;
use shoal_tests::runner::Scenario;
use shoal_tests::web::{self, lost};

use super::{START_MAX, ensure_contains, eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("full_cluster_restart_waits_for_nodes_before_replacing_tasks", cold_start).light().long(),
    ours("task_is_replaced_only_after_long_outage_and_reports_why", short_and_long_outage).light().long(),
    ours("at_most_one_task_runs_during_partition", at_most_one).light().core(),
    ours("start_first_drain_keeps_old_task_until_replacement_or_deadline", start_first_drain).long(),
    ours("drain_moves_one_replica_at_a_time", gradual_drain).light().long(),
    ours("start_first_update_keeps_tasks_spread_across_nodes", start_first_update).light().long(),
];

const START_FIRST: [&str; 2] = ["--update-order", "start-first"];

fn ensure_task_count(cluster: &Cluster<'_>, service: &str, count: usize) -> Result<()> {
    let tasks = cluster.tasks(1, service)?;
    ensure!(tasks.len() == count, "expected {count} tasks of {service}: {}", cluster.why(service));
    Ok(())
}

/// Kills all nodes and starts them again, except that h2 starts late and h3 stays down.
fn cold_start(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::form(lab, peer, 1, 2)?;
    cluster.create(1, "web", 3, &[])?;
    cluster.await_tasks("web", 3)?;
    let before = containers(&cluster)?;
    (1..=3).try_for_each(|host| cluster.kill(host))?;
    cluster.restart(1)?;
    cluster.await_state(1, 2, "down", START_MAX)?;
    // Wait several times as long as the replacement delay that applies without a cold start.
    thread::sleep(Duration::from_secs(6));
    ensure_task_count(&cluster, "web", 3)?;
    cluster.restart(2)?;
    cluster.await_ready(1, 2)?;
    cluster.await_running("web", 3, &[3], START_MAX * 2)?;
    ensure_task_count(&cluster, "web", 4)?;
    ensure!(containers(&cluster)?[&2].contains(&before[&2][0]), "the task on h2 was restarted");
    Ok(())
}

fn short_and_long_outage(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    let global = ["service", "create", "--init", "--detach", "--mode", "global", "--name", "agent"];
    cluster.docker(1, &[&global[..], &["--no-resolve-image", "busybox:latest", "sleep", "1d"]].concat())?;
    cluster.await_tasks("agent", 2)?;
    let agent = containers(&cluster)?[&2].clone();
    cluster.place_on(2, &["web"], || cluster.create(1, "web", 1, &[]))?;

    cluster.lab.cut(2)?;
    cluster.await_state(1, 2, "down", START_MAX)?;
    cluster.lab.heal(2)?;
    cluster.await_ready(1, 2)?;
    ensure_task_count(&cluster, "web", 1)?;

    cluster.lab.cut(2)?;
    cluster.await_replaced("web", 1, 2)?;
    let reason = "node h2 is down";
    ensure_contains(&cluster.docker(1, &["service", "ps", "--no-trunc", "web"])?, reason)?;
    ensure_contains(&cluster.shoal(1, &["service", "ps", "--no-trunc", "web"])?, reason)?;
    eventually("the replacement reason in the events", || {
        ensure_contains(&cluster.docker(1, &["events", "--since", "5m", "--until", "0s"])?, reason)
    })?;
    eventually("the replacement reason in the history", || {
        ensure_contains(&cluster.shoal(1, &["history", "web"])?, reason)
    })?;

    cluster.lab.heal(2)?;
    cluster.await_none_on("web", 2, START_MAX)?;
    ensure_task_count(&cluster, "agent", 2)?;
    ensure!(containers(&cluster)?[&2] == agent, "the global task was restarted");
    Ok(())
}

fn at_most_one(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    let watcher = InstanceWatcher::start(cluster.lab, "busybox");
    let labels = ["--label", "shoal.failure.at-most-one=true", "--label", "shoal.failure.delay=3s"];
    cluster.place_on(2, &["single"], || cluster.create(1, "single", 1, &labels))?;
    // Wait longer than the lease, to check that a connected node keeps renewing it.
    thread::sleep(Duration::from_secs(10));
    ensure_task_count(&cluster, "single", 1)?;

    cluster.lab.block(1, 2)?;
    cluster.await_replaced("single", 1, 2)?;
    cluster.lab.heal_all()?;
    cluster.await_ready(1, 2)?;
    eventually("the watcher to see both hosts", || {
        let hosts = watcher.ensure_no_overlap()?;
        ensure!(hosts == BTreeSet::from([1, 2]), "the task ran on hosts {hosts:?}, expected 1 and 2");
        Ok(())
    })?;

    // Start a second instance, to verify that the watcher can detect an overlap.
    cluster.create(1, "second", 1, &[])?;
    eventually("the watcher to see an overlap", || {
        ensure!(watcher.ensure_no_overlap().is_err(), "expected the watcher to detect the second instance");
        Ok(())
    })
}

fn start_first_drain(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    let health = ["--health-cmd", "/traffic ask http://127.0.0.1:80/", "--health-interval", "500ms"];
    let web = [&START_FIRST[..], &health, &["--health-start-period", "1m", "--publish", "8080:80"]].concat();
    cluster.place_on(2, &["web", "stuck"], || {
        cluster.create(
            1,
            "stuck",
            1,
            &[&START_FIRST[..], &["--constraint", "node.hostname==h2"]].concat(),
        )?;
        web::create(&cluster, "web", 1, &web)
    })?;
    let mut clients = Vec::new();
    for host in [1, 2] {
        web::await_response(&cluster, 3, host, 8080)?;
        clients.push(web::request(&cluster, 3, &web::at(host, 8080), &["clients=2", "pause=10", "each"])?);
    }
    cluster.set_availability(2, "drain")?;
    cluster.await_replaced("web", 1, 2)?;
    cluster.await_none_on("web", 2, START_MAX)?;
    for client in clients {
        let result = client.end()?;
        ensure!(
            lost(&result) == 0 && result["answered"].as_u64() > Some(0),
            "expected some responses and no lost requests: {result}"
        );
    }

    // No node can run a replacement for `stuck`, so only a drain deadline stops the original task.
    ensure!(
        cluster.running("stuck")?.contains_key(&2),
        "`stuck` was stopped without a replacement or a drain deadline: {}",
        cluster.why("stuck")
    );
    cluster.shoal(1, &["node", "update", "--availability", "drain", "--drain-deadline", "2s", "h2"])?;
    cluster.await_none_on("stuck", 2, START_MAX).map(drop)
}

fn gradual_drain(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    cluster.place_on(2, &["web"], || cluster.create(1, "web", 3, &[]))?;
    cluster.await_tasks("web", 3)?;
    let node = cluster.node(1, 2)?.id;
    cluster.set_availability(2, "drain")?;
    let mut fewest = usize::MAX;
    eventually("the end of the drain", || {
        let running = cluster.running_tasks("web")?;
        fewest = fewest.min(running.len());
        ensure!(
            running.len() == 3 && running.iter().all(|task| task["NodeID"] != node),
            "expected three running tasks, none on h2: {running:?}"
        );
        Ok(())
    })?;
    ensure!(
        fewest >= 2,
        "only {fewest} of 3 replicas ran during the drain, expected at least 2: {}",
        cluster.why("web")
    );
    Ok(())
}

fn start_first_update(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 2)?;
    cluster.create(1, "web", 3, &[&START_FIRST[..], &["--update-monitor", "500ms"]].concat())?;
    cluster.await_tasks("web", 3)?;
    for revision in ["REVISION=2", "REVISION=3"] {
        cluster.update(1, "web", &["--env-add", revision])?;
        cluster.await_running("web", 3, &[], START_MAX)?;
        let running = cluster.running("web")?;
        ensure!(
            running == BTreeMap::from([(1, 1), (2, 1), (3, 1)]),
            "expected one task per host after {revision}: {running:?}"
        );
    }
    Ok(())
}
