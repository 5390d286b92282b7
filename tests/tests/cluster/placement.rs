//! Task placement, and the reasons reported for pending tasks.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{Lab, address};
use shoal_tests::runner::Scenario;
use shoal_tests::wait;

use super::{START_MAX, STOP_MAX, both, ensure_contains};

pub(crate) const SCENARIOS: &[Scenario] = &[
    both("global_service_runs_once_on_every_node", global).long(),
    both("constraints_restrict_placement", constraints).long(),
    both("spread_preference_balances_across_label_values", spread).long(),
    both("unsatisfiable_reservation_is_pending_with_reason", reservations).long(),
    both("max_replicas_per_node_is_enforced", max_per_node).long(),
    both("host_port_allows_one_task_per_node", host_ports).long(),
    both("drain_moves_tasks_and_pause_blocks_new_ones", availability),
];

fn global(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::form(lab, peer, 3, 1)?;
    let args = [
        "service",
        "create",
        "--init",
        "--detach",
        "--no-resolve-image",
        "--mode",
        "global",
        "--name",
        "agent",
    ];
    cluster
        .docker(1, &[&args[..], &["--stop-grace-period", "1s", "busybox:latest", "sleep", "1d"]].concat())?;
    cluster.await_running("agent", 4, &[], START_MAX)?;
    wait::until("`service ls` to show 4/4 replicas", START_MAX, Duration::from_millis(50), || {
        ensure_contains(&cluster.docker(1, &["service", "ls"])?, "4/4")
    })?;
    // A new node gets a task. A drained node loses its task and gets one again when reactivated.
    cluster.start(5)?;
    cluster.join(5, shoal_tests::cluster::Role::Worker, 1)?;
    cluster.await_running("agent", 5, &[], START_MAX)?;
    cluster.docker(1, &["node", "update", "--availability", "drain", "h4"])?;
    cluster.await_running("agent", 4, &[], STOP_MAX)?;
    ensure!(!cluster.running("agent")?.contains_key(&4), "the drained node h4 still runs its task");
    cluster.docker(1, &["node", "update", "--availability", "active", "h4"])?;
    cluster.await_running("agent", 5, &[], START_MAX)?;
    let running = cluster.running("agent")?;
    ensure!(running.values().all(|&count| count == 1), "expected one task per node: {running:?}");
    Ok(())
}

fn constraints(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 3, 2)?;
    cluster.docker(1, &["node", "update", "--label-add", "disk=ssd", "h2"])?;
    cluster.docker(1, &["node", "update", "--label-add", "disk=ssd", "h5"])?;
    let id = cluster.node(1, 3)?.id;
    let by_id = format!("node.id=={id}");
    let by_ip = format!("node.ip=={}", address(4));
    let cases: [(&str, &[&str], &[usize]); 7] = [
        ("label", &["node.labels.disk==ssd"], &[2, 5]),
        ("notlabel", &["node.labels.disk!=ssd"], &[1, 3, 4]),
        ("role", &["node.role==worker"], &[4, 5]),
        ("name", &["node.hostname==h3"], &[3]),
        ("id", &[&by_id], &[3]),
        ("ip", &[&by_ip], &[4]),
        ("and", &["node.role!=manager", "node.labels.disk == ssd", "node.platform.os==linux"], &[5]),
    ];
    for (name, constraints, hosts) in cases {
        let flags: Vec<_> = constraints.iter().flat_map(|&constraint| ["--constraint", constraint]).collect();
        cluster.create(1, name, 3, &flags)?;
        cluster.await_running(name, 3, &[], START_MAX)?;
        let running = cluster.running(name)?;
        ensure!(
            running.keys().all(|host| hosts.contains(host)),
            "{name} runs on {running:?}, expected only {hosts:?}"
        );
    }
    cluster.create(1, "nowhere", 1, &["--constraint", "node.labels.disk==tape"])?;
    waits(&cluster, "nowhere", "scheduling constraints not satisfied on 5 nodes")?;
    // The pending task is scheduled as soon as a node matches.
    cluster.docker(1, &["node", "update", "--label-add", "disk=tape", "h4"])?;
    cluster.await_running("nowhere", 1, &[1, 2, 3, 5], START_MAX).map(drop)
}

fn spread(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 3, 2)?;
    for (host, zone) in [(1, "a"), (2, "b"), (3, "b"), (4, "b"), (5, "b")] {
        cluster
            .docker(1, &["node", "update", "--label-add", &format!("zone={zone}"), &format!("h{host}")])?;
    }
    cluster.create(1, "web", 8, &["--placement-pref", "spread=node.labels.zone"])?;
    cluster.await_running("web", 8, &[], START_MAX)?;
    let running = cluster.running("web")?;
    let expected = BTreeMap::from([(1, 4), (2, 1), (3, 1), (4, 1), (5, 1)]);
    ensure!(running == expected, "tasks are spread as {running:?}, expected {expected:?}");
    Ok(())
}

fn reservations(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 3, 0)?;
    cluster.create(1, "huge", 1, &["--reserve-memory", "900g"])?;
    waits(&cluster, "huge", "insufficient resources on 3 nodes")?;
    // Every host reports all of the machine's CPUs, so one such task fills a host.
    let cpu_count = std::thread::available_parallelism()?.get().to_string();
    cluster.create(1, "whole", 4, &["--reserve-cpu", &cpu_count])?;
    cluster.await_running("whole", 3, &[], START_MAX)?;
    waits(&cluster, "whole", "insufficient resources on 3 nodes")?;
    let running = cluster.running("whole")?;
    ensure!(running.values().all(|&count| count == 1), "expected one task per host: {running:?}");
    cluster.docker(1, &["service", "scale", "--detach", "whole=3"])?;
    Ok(())
}

fn max_per_node(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 3, 0)?;
    cluster.create(1, "web", 7, &["--replicas-max-per-node", "2"])?;
    cluster.await_running("web", 6, &[], START_MAX)?;
    waits(&cluster, "web", "max replicas per node limit exceed")?;
    let running = cluster.running("web")?;
    ensure!(running.values().all(|&count| count == 2), "expected two tasks per host: {running:?}");
    Ok(())
}

fn host_ports(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 3, 0)?;
    let args =
        ["service", "create", "--init", "--detach", "--no-resolve-image", "--name", "web", "--replicas", "4"];
    let port = ["--publish", "published=8080,target=80,mode=host", "--stop-grace-period", "1s"];
    let command = ["busybox:latest", "httpd", "-f", "-p", "80", "-h", "/www"];
    cluster.docker(1, &[&args[..], &port, &command].concat())?;
    cluster.await_running("web", 3, &[], START_MAX)?;
    waits(&cluster, "web", "host-mode port already in use on 3 nodes")?;
    for host in 1..=3 {
        let (page, _) =
            wait::until("a response from the host-mode port", START_MAX, Duration::from_millis(100), || {
                cluster.lab.host(host % 3 + 1).http(&format!("{}:8080", address(host)), "/index.html")
            })?;
        ensure_contains(&page.text(), "hello")?;
    }
    cluster.docker(1, &["service", "rm", "web"])?;
    cluster.await_running("web", 0, &[], STOP_MAX).map(drop)
}

fn availability(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 2)?;
    cluster.create(1, "web", 6, &[])?;
    cluster.await_running("web", 6, &[], START_MAX)?;
    cluster.docker(1, &["node", "update", "--availability", "pause", "h2"])?;
    cluster.docker(1, &["node", "update", "--availability", "drain", "h3"])?;
    cluster.await_running("web", 6, &[3], START_MAX)?;
    cluster.await_none_on("web", 3, STOP_MAX)?;
    let running = cluster.running("web")?;
    ensure!(
        running == BTreeMap::from([(1, 4), (2, 2)]),
        "expected paused h2 to keep two tasks and get no new ones: {running:?}"
    );
    ensure_contains(&cluster.docker(1, &["node", "ls"])?, "Drain")?;
    // Reactivating the nodes does not rebalance existing tasks. Only new tasks are placed on them.
    cluster.docker(1, &["node", "update", "--availability", "active", "h3"])?;
    cluster.docker(1, &["node", "update", "--availability", "active", "h2"])?;
    std::thread::sleep(Duration::from_secs(2));
    ensure!(
        cluster.running("web")? == running,
        "reactivating the nodes moved tasks: {:?}",
        cluster.running("web")?
    );
    cluster.docker(1, &["service", "scale", "--detach", "web=9"])?;
    cluster.await_running("web", 9, &[], START_MAX)?;
    let running = cluster.running("web")?;
    ensure!(
        running.get(&3).is_some_and(|&count| count >= 2),
        "expected at least two new tasks on h3: {running:?}"
    );
    Ok(())
}

/// Waits until a task of the service is pending with the reason `why`.
pub(crate) fn waits(cluster: &Cluster<'_>, service: &str, why: &str) -> Result<()> {
    wait::until(
        &format!("a task of {service} to be pending with {why:?}"),
        START_MAX,
        Duration::from_millis(100),
        || {
            let tasks = cluster.tasks(1, service)?;
            let waiting: Vec<_> = tasks.iter().filter(|task| task["Status"]["State"] == "pending").collect();
            let has_reason = |task: &&serde_json::Value| task["Status"].to_string().contains(why);
            wait::seen(waiting.iter().any(has_reason), || format!("{waiting:?}"))
        },
    )?;
    Ok(())
}
