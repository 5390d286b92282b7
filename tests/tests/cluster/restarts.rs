//! Stopping, killing and restarting node daemons.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use shoal_tests::clients::Clients;
use shoal_tests::cluster::{Cluster, Peer, containers};
use shoal_tests::http::Api;
use shoal_tests::lab::{Lab, Systemd};
use shoal_tests::observer::Observer;
use shoal_tests::runner::Scenario;
use shoal_tests::{engine, wait};

use super::{START_MAX, STOP_MAX, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("restarted_node_adopts_its_containers", container_adoption),
    ours("full_cluster_restart_keeps_containers", full_cluster_restart).long(),
    ours("killing_each_node_in_turn_loses_no_writes", killed_in_turn).long(),
    ours("drain_during_scaling_loses_no_writes", drain_during_scaling).long(),
    ours("systemd_keeps_restarting_a_crashing_node", systemd_restarts).light().long(),
];

fn container_adoption(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::form(lab, peer, 1, 2)?;
    cluster.create(1, "web", 6, &["--label", "shoal.failure.delay=10m"])?;
    cluster.await_running("web", 6, &[], START_MAX)?;
    let before = containers(&cluster)?;
    println!("a clean stop took {:?}", cluster.lab.host_mut(2).stop_node()?);
    ensure!(containers(&cluster)? == before, "stopping the node changed its containers");
    cluster.restart(2)?;
    cluster.await_ready(1, 3)?;
    // Only the container that dies while its node is down is replaced. Kill its process directly,
    // because going through the engine could take longer than failure detection.
    let victim = before[&3].first().cloned().unwrap_or_default();
    let process = cluster.lab.docker(3, &["inspect", "--format", "{{.State.Pid}}", &victim])?.text();
    cluster.kill(3)?;
    cluster.lab.host(3).inside().run(&["kill", "-KILL", process.trim()])?;
    cluster.restart(3)?;
    cluster.await_ready(1, 3)?;
    wait::until(
        "one new container in addition to the existing ones",
        START_MAX,
        Duration::from_millis(200),
        || {
            let after = containers(&cluster)?;
            let (kept, all): (usize, usize) =
                before.values().zip(after.values()).fold((0, 0), |(kept, all), (old, new)| {
                    (kept + old.iter().filter(|id| new.contains(id)).count(), all + new.len())
                });
            wait::seen((kept, all) == (5, 6), || {
                format!("{kept} of 5 were kept, {all} of 6 are running: {after:?}, before {before:?}")
            })
        },
    )
    .map(drop)
}

fn full_cluster_restart(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::form(lab, peer, 3, 2)?;
    cluster.create(1, "web", 15, &[])?;
    cluster.await_running("web", 15, &[], START_MAX)?;
    cluster.docker(1, &["config", "create", "page", "/etc/hostname"])?;
    let before = containers(&cluster)?;
    for host in 1..=5 {
        if host % 2 == 0 { cluster.kill(host)? } else { cluster.lab.host_mut(host).stop_node().map(drop)? }
    }
    ensure!(containers(&cluster)? == before, "stopping the nodes changed their containers");
    for host in 1..=5 {
        cluster.restart(host)?;
    }
    println!("all ready {:?} after the last start", cluster.await_ready(2, 5)?);
    thread::sleep(Duration::from_secs(5));
    ensure!(
        containers(&cluster)? == before,
        "tasks were replaced: now {:?}, previously {before:?}",
        containers(&cluster)?
    );
    let configs = cluster.docker(2, &["config", "ls", "--format", "{{.Name}}"])?;
    ensure!(configs.trim() == "page", "expected the config `page` to survive the restart, found: {configs}");
    cluster.docker(3, &["service", "scale", "--detach", "web=16"])?;
    cluster.await_running("web", 16, &[], START_MAX).map(drop)
}

fn killed_in_turn(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::form(lab, peer, 3, 2)?;
    let observer = Observer::start(cluster.lab);
    observer.expect("web", 10);
    cluster.create(1, "web", 10, &["--label", "shoal.failure.delay=0s"])?;
    cluster.await_running("web", 10, &[], START_MAX)?;
    let apis: Vec<_> =
        (1..=3).map(|manager| cluster.api_with_timeout(manager, Duration::from_secs(6))).collect();
    let clients = Clients::start(&apis);
    for round in 0..2 {
        for host in 1..=5 {
            thread::sleep(Duration::from_millis(300));
            cluster.kill(host)?;
            // In the first round, the node restarts before it is marked down. In the second round,
            // it restarts afterwards.
            thread::sleep(Duration::from_millis(if round == 0 { 200 } else { 3500 }));
            cluster.restart(host)?;
            // Wait for recovery, so that two managers are never down at once.
            cluster.await_ready(if host == 1 { 2 } else { 1 }, 5)?;
            // Wait for surplus containers to stop, so that they do not accumulate across kills.
            wait::until("replaced containers to stop", STOP_MAX, Duration::from_millis(200), || {
                let running = running_tasks(&cluster)?;
                wait::seen(running.len() <= 10, || format!("{} containers: {running:?}", running.len()))
            })
            .with_context(|| format!("after killing h{host} in round {round}; {}", cluster.why("web")))?;
        }
    }
    let started = Instant::now();
    cluster.await_running("web", 10, &[], START_MAX)?;
    println!("ten tasks running again after {:?}; {:?}", started.elapsed(), clients.finish(&apis)?);
    println!("maximum excess over the replica count: {:?}", observer.finish(STOP_MAX)?);
    Ok(())
}

/// Returns the task and the host of each running container, such as `web.1.TASK on h2`.
fn running_tasks(cluster: &Cluster<'_>) -> Result<Vec<String>> {
    let mut tasks = Vec::new();
    for host in cluster.lab.hosts() {
        let running = engine::running(&host.engine())?;
        tasks.extend(running.iter().map(|it| format!("{}.{} on h{}", it.slot, it.task, host.number())));
    }
    tasks.sort_unstable();
    Ok(tasks)
}

fn drain_during_scaling(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 3, 2)?;
    let observer = Observer::start(cluster.lab);
    observer.expect("web", 10);
    cluster.create(1, "web", 10, &[])?;
    cluster.await_running("web", 10, &[], START_MAX)?;
    let apis: Vec<_> =
        (1..=3).map(|manager| cluster.api_with_timeout(manager, Duration::from_secs(6))).collect();
    let clients = Clients::start(&apis);
    for host in [4, 5, 2] {
        let name = format!("h{host}");
        cluster.docker(1, &["node", "update", "--availability", "drain", &name])?;
        cluster.docker(3, &["service", "scale", "--detach", "web=8"])?;
        cluster.await_running("web", 8, &[host], START_MAX)?;
        cluster.await_none_on("web", host, STOP_MAX)?;
        cluster.docker(1, &["service", "scale", "--detach", "web=10"])?;
        cluster.docker(3, &["node", "update", "--availability", "active", &name])?;
        cluster.await_running("web", 10, &[], START_MAX)?;
    }
    println!("client requests during the changes: {:?}", clients.finish(&apis)?);
    println!("maximum excess over the replica count: {:?}", observer.finish(STOP_MAX)?);
    Ok(())
}

/// Checks that the packaged unit overrides systemd's start limit, which by default gives up after
/// five starts regardless of `Restart=`.
fn systemd_restarts(lab: &mut Lab, _: Peer) -> Result<()> {
    let host = lab.host(1);
    let systemd = Systemd::start(host)?;
    let started = Instant::now();
    let mut killed = 0;
    for ends in 0..=7 {
        let what = format!("the node to start after {ends} crashes");
        let (pid, _) =
            wait::until(&what, START_MAX, Duration::from_millis(50), || match systemd.node()? {
                Ok(pid) if pid != killed => Ok(pid),
                other => bail!("expected systemd to start a new node process, got {other:?}"),
            })?;
        if ends < 7 {
            systemd.kill_node(pid)?;
            killed = pid;
        }
    }
    println!("the node was killed seven times in {:?}", started.elapsed());
    let api = Api::new(&host.node_socket(), Duration::from_secs(5));
    wait::until("the node to respond", START_MAX, Duration::from_millis(50), || api.get("/info")).map(drop)
}
