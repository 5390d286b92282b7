//! Network partitions, stalled leaders and engine failures.

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use shoal_tests::clients::{empty_service, services};
use shoal_tests::cluster::{Cluster, Peer, containers};
use shoal_tests::lab::Lab;
use shoal_tests::measure;
use shoal_tests::observer::Observer;
use shoal_tests::runner::Scenario;
use shoal_tests::wait;

use super::{START_MAX, STOP_MAX, both, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    both("tasks_of_isolated_worker_are_replaced", worker_cut).long(),
    both("isolated_leader_is_replaced", leader_cut).core(),
    ours("node_stays_up_if_only_its_link_to_leader_is_cut", cut_from_leader_only).long(),
    both("cluster_recovers_from_partition", partition).long(),
    ours("briefly_frozen_leader_marks_no_node_down", leader_starved).long(),
    ours("tasks_recover_after_engine_is_killed", engine_killed).long(),
    ours("short_engine_hang_keeps_node_and_tasks", engine_hangs).long(),
];

/// Timeout for a failover. Swarm needs about 20 s to replace the tasks of a lost node.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts all `count` tasks of a service on `host`, while allowing them to move to any other host
/// later.
fn start_all_on(cluster: &Cluster<'_>, host: usize, service: &str, count: usize) -> Result<()> {
    cluster.docker(1, &["node", "update", "--label-add", "home=yes", &format!("h{host}")])?;
    cluster.create(1, service, count, &["--constraint", "node.labels.home==yes"])?;
    cluster.await_running(service, count, &[], START_MAX)?;
    for other in (1..=cluster.lab.size()).filter(|&other| other != host) {
        cluster.docker(1, &["node", "update", "--label-add", "home=yes", &format!("h{other}")])?;
    }
    ensure!(
        cluster.running(service)? == BTreeMap::from([(host, count)]),
        "expected all tasks of {service} on h{host}: {:?}",
        cluster.running(service)?
    );
    Ok(())
}

fn worker_cut(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 3, 2)?;
    start_all_on(&cluster, 4, "web", 20)?;
    let observer = Observer::start(cluster.lab);
    observer.expect("web", 20);
    observer.mute(4);
    let (elsewhere, down) = thread::scope(|scope| {
        let watch = scope.spawn(|| cluster.await_state(1, 4, "down", FAILOVER_TIMEOUT));
        let elsewhere = measure::worker_cut(&cluster, 4, "web", 20, FAILOVER_TIMEOUT);
        (elsewhere, watch.join().unwrap_or_else(|_| Err(anyhow!("the watcher panicked"))))
    });
    let (elsewhere, down) = (elsewhere?, down?);
    println!("20 tasks rescheduled after {elsewhere:?}, node down after {down:?}");

    // The disconnected host keeps running its containers until it reconnects.
    ensure!(cluster.running("web")?.get(&4) == Some(&20), "h4 stopped tasks while isolated");
    cluster.await_replaced("web", 20, 4)?;
    cluster.lab.heal(4)?;
    let healed = Instant::now();
    observer.unmute(4);
    cluster.await_state(1, 4, "ready", FAILOVER_TIMEOUT)?;
    cluster.await_running("web", 20, &[], FAILOVER_TIMEOUT)?;
    println!("outdated containers removed {:?} after the partition healed", healed.elapsed());
    ensure!(
        !cluster.running("web")?.contains_key(&4),
        "the replacements were removed instead of the outdated containers"
    );
    println!("maximum excess over the replica count: {:?}", observer.finish(STOP_MAX)?);
    // The node must accept new tasks again.
    cluster.create(1, "next", 2, &["--constraint", "node.hostname==h4"])?;
    cluster.await_running("next", 2, &[], START_MAX).map(drop)
}

fn leader_cut(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 3, 2)?;
    cluster.create(1, "web", 5, &[])?;
    cluster.await_running("web", 5, &[], START_MAX)?;
    let (cut, took) = measure::leader_cut(&cluster, &[1, 2, 3], "after", FAILOVER_TIMEOUT)?;
    println!("write accepted {took:?} after leader h{cut} was disconnected");

    let other = cut % 3 + 1;
    ensure!(cluster.leader(other)? != cut, "h{other} still reports h{cut} as leader");
    cluster.await_running("web", 5, &[cut], FAILOVER_TIMEOUT)?;
    let known = services(&cluster.api(other))?;
    cluster.lab.heal(cut)?;
    wait::until("the old leader to catch up", FAILOVER_TIMEOUT, Duration::from_millis(100), || {
        let seen = services(&cluster.api(cut))?;
        wait::seen(seen.is_superset(&known), || {
            format!("it lists {} of {} services", seen.len(), known.len())
        })
    })?;
    cluster.await_ready(other, 5)?;
    cluster.await_running("web", 5, &[], FAILOVER_TIMEOUT)?;
    let leaders = cluster.nodes(cut)?.iter().filter(|node| node.leader).count();
    ensure!(leaders == 1, "h{cut} lists {leaders} leaders, expected one");
    Ok(())
}

fn cut_from_leader_only(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 3, 2)?;
    cluster.create(1, "web", 5, &[])?;
    cluster.await_running("web", 5, &[], START_MAX)?;
    let before = containers(&cluster)?;
    let leader = cluster.leader(1)?;
    let other = leader % 3 + 1;
    cluster.lab.block(leader, 5)?;
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(15) {
        let node = cluster.node(other, 5)?;
        ensure!(
            node.state != "down",
            "h5 was marked down after {:?} although other nodes can reach it",
            started.elapsed()
        );
        thread::sleep(Duration::from_millis(100));
    }
    ensure!(
        containers(&cluster)? == before,
        "tasks were moved: now {:?}, previously {before:?}",
        containers(&cluster)?
    );
    cluster.lab.heal_all()?;
    cluster.await_ready(other, 5).map(drop)
}

fn leader_starved(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 3, 2)?;
    cluster.create(1, "web", 6, &["--constraint", "node.role==worker"])?;
    cluster.await_running("web", 6, &[], START_MAX)?;
    let before = containers(&cluster)?;
    // Both pauses are long enough for the leader to miss every node's heartbeat. The leader stays
    // in office after the short pause. The long pause causes an election.
    for starved in [700, 3500] {
        let leader = cluster.leader(1)?;
        cluster.lab.host(leader).freeze_node(true)?;
        thread::sleep(Duration::from_millis(starved));
        cluster.lab.host(leader).freeze_node(false)?;
        let started = Instant::now();
        while started.elapsed() < Duration::from_secs(6) {
            // Ignore errors: right after the pause, a manager may not know the leader.
            for node in cluster.nodes(leader % 3 + 1).unwrap_or_default() {
                let dead = node.state == "down" && node.host != leader;
                ensure!(!dead, "h{} was marked down after a {starved} ms leader pause", node.host);
            }
            thread::sleep(Duration::from_millis(50));
        }
        ensure!(
            containers(&cluster)? == before,
            "tasks were moved: now {:?}, previously {before:?}",
            containers(&cluster)?
        );
        cluster.await_ready(leader % 3 + 1, 5)?;
    }
    Ok(())
}

fn engine_hangs(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 3, 1)?;
    cluster.create(1, "web", 8, &[])?;
    cluster.await_running("web", 8, &[], START_MAX)?;
    let before = containers(&cluster)?;
    cluster.lab.host(4).hang_engine(true)?;
    thread::sleep(Duration::from_secs(8));
    let node = cluster.node(1, 4);
    let responded = cluster.api(4).call("GET", "/_ping", None);
    cluster.lab.host(4).hang_engine(false)?;
    ensure!(node?.state == "ready", "a node was marked down because its engine hung for 8 s");
    ensure!(responded.is_ok(), "a node with a hung engine does not respond: {responded:?}");
    ensure!(
        containers(&cluster)? == before,
        "tasks were moved: now {:?}, previously {before:?}",
        containers(&cluster)?
    );
    cluster.create(1, "next", 2, &["--constraint", "node.hostname==h4"])?;
    cluster.await_running("next", 2, &[], START_MAX).map(drop)
}

fn partition(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 3, 2)?;
    cluster.create(1, "web", 10, &[])?;
    cluster.await_running("web", 10, &[], START_MAX)?;
    // The minority side has the leader and one worker.
    let leader = cluster.leader(1)?;
    let (small, large) = ([leader, 4], [leader % 3 + 1, (leader + 1) % 3 + 1, 5]);
    let observer = Observer::start(cluster.lab);
    observer.expect("web", 10);
    small.iter().for_each(|&host| observer.mute(host));
    cluster.lab.split(&[&small, &large])?;
    let took = measure::next_write(&cluster, &large[..2], "large", FAILOVER_TIMEOUT)?;
    println!("write accepted by the majority after {took:?}");
    cluster.await_running("web", 10, &small, FAILOVER_TIMEOUT)?;
    let started = Instant::now();
    let rejected = cluster.api(leader).call("POST", "/services/create", Some(&empty_service("small")));
    ensure!(!matches!(&rejected, Ok(response) if response.status < 300), "the minority accepted a write");
    ensure!(peer == Peer::Swarm || rejected.is_ok(), "the minority did not respond: {rejected:?}");
    println!("write rejected by the minority after {:?}", started.elapsed());
    cluster.lab.heal_all()?;
    small.iter().for_each(|&host| observer.unmute(host));
    cluster.await_ready(large[0], 5)?;
    cluster.await_running("web", 10, &[], FAILOVER_TIMEOUT)?;
    wait::until("both sides to converge", FAILOVER_TIMEOUT, Duration::from_millis(100), || {
        let (left, right) = (services(&cluster.api(leader))?, services(&cluster.api(large[0]))?);
        wait::seen(left == right && !left.contains("small"), || format!("{left:?}, {right:?}"))
    })?;
    // Swarm takes almost a minute to remove the excess tasks, which is not under test here.
    let allowed = if peer == Peer::Shoal { STOP_MAX } else { FAILOVER_TIMEOUT * 2 };
    println!("maximum excess over the replica count: {:?}", observer.finish(allowed)?);
    Ok(())
}

fn engine_killed(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 3, 2)?;
    cluster.create(1, "web", 10, &[])?;
    cluster.await_running("web", 10, &[], START_MAX)?;
    let observer = Observer::start(cluster.lab);
    observer.expect("web", 10);
    cluster.lab.kill_engine(4)?;
    cluster.await_state(1, 4, "disconnected", START_MAX)?;
    // The node keeps serving its API and reports the engine failure.
    ensure!(cluster.lab.host(4).has_node(), "the node on h4 exited when its engine was killed");
    let ping = cluster.api(4).call("GET", "/info", None);
    ensure!(ping.is_ok(), "the node without an engine does not respond: {ping:?}");
    await_engine_reported(&cluster, true)?;
    cluster.lab.start_engine(4)?;
    await_engine_reported(&cluster, false)?;
    cluster.await_ready(1, 5)?;
    cluster.await_running("web", 10, &[], START_MAX)?;
    cluster.create(1, "next", 2, &["--constraint", "node.hostname==h4"])?;
    cluster.await_running("next", 2, &[], START_MAX)?;
    println!("maximum excess over the replica count: {:?}", observer.finish(STOP_MAX)?);
    Ok(())
}

/// Waits until `shoal top` reports h4 as not ready. If `is_reported` is false, waits until that
/// report disappears instead.
fn await_engine_reported(cluster: &Cluster<'_>, is_reported: bool) -> Result<()> {
    let poll = || {
        let top = cluster.shoal(1, &["top", "--once"])?;
        wait::seen(top.contains("h4 is not ready") == is_reported, || top)
    };
    wait::until("the engine's status in shoal top", START_MAX, Duration::from_secs(1), poll).map(drop)
}
