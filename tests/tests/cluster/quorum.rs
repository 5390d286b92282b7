//! Loss and recovery of the manager quorum.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use shoal_tests::clients::{empty_service, services};
use shoal_tests::cluster::{Cluster, Peer, Role, containers};
use shoal_tests::lab::{Lab, address};
use shoal_tests::measure;
use shoal_tests::prometheus::Page;
use shoal_tests::runner::Scenario;
use shoal_tests::wait;

use super::{START_MAX, ensure_contains, eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("quorum_loss_gives_stale_reads_and_failed_writes", quorum_lost_and_restored).alone().long(),
    ours("force_new_cluster_recovers_from_quorum_loss", force_new_cluster),
    ours("full_follower_disk_loses_no_writes", follower_full).alone().long(),
    ours("full_leader_disk_loses_no_writes", leader_full).alone().long(),
];

fn quorum_lost_and_restored(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::form(lab, peer, 3, 2)?;
    cluster.create(1, "web", 5, &[])?;
    cluster.await_running("web", 5, &[], START_MAX)?;
    let before = containers(&cluster)?;
    cluster.kill(1)?;
    cluster.kill(2)?;
    let started = Instant::now();
    let response = cluster.api(3).call("POST", "/services/create", Some(&empty_service("late")))?;
    println!("a write without a quorum returned after {:?}", started.elapsed());
    ensure!(
        response.status >= 500,
        "expected a server error for a write without a quorum, got {}: {}",
        response.status,
        response.text()
    );
    ensure_contains(&response.text(), "leader")?;
    let started = Instant::now();
    let read = cluster.api(3).call("GET", "/services", None)?;
    ensure!(
        read.status == 200,
        "expected status 200 for a read without a quorum, got {}: {}",
        read.status,
        read.text()
    );
    println!("a read without a quorum returned after {:?}", started.elapsed());
    ensure_contains(&read.text(), "\"web\"")?;
    let warned = read.header("warning").is_some_and(|warning| warning.contains("stale"));
    ensure!(warned, "the response is not marked as stale: {:?}", read.head);
    let removal = cluster.try_shoal(3, &["node", "rm", "--force", "h1"])?;
    ensure_contains(&removal.stderr, "recover the quorum")?;
    ensure!(containers(&cluster)? == before, "expected the running tasks to stay unchanged without a quorum");
    cluster.restart(1)?;
    let took = measure::next_write(&cluster, &[1, 3], "again", START_MAX)?;
    println!("write accepted {took:?} after quorum was restored");
    cluster.restart(2)?;
    cluster.await_ready(1, 5)?;
    ensure!(
        containers(&cluster)? == before,
        "tasks were replaced: now {:?}, previously {before:?}",
        containers(&cluster)?
    );
    eventually("a response that is not marked as stale", || {
        let fresh = cluster.api(3).call("GET", "/services", None)?;
        wait::seen(fresh.header("warning").is_none(), || format!("{:?}", fresh.head))
    })
}

fn force_new_cluster(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::form(lab, peer, 3, 2)?;
    cluster.create(
        1,
        "web",
        4,
        &["--constraint", "node.role==worker", "--label", "shoal.failure.delay=10m"],
    )?;
    cluster.await_running("web", 4, &[], START_MAX)?;
    let before = containers(&cluster)?;
    cluster.kill(1)?;
    cluster.kill(2)?;
    cluster.docker(3, &["swarm", "init", "--force-new-cluster", "--advertise-addr", &address(3)])?;
    let took = measure::next_write(&cluster, &[3], "forced", START_MAX)?;
    println!("write accepted {took:?} after --force-new-cluster");
    ensure!(services(&cluster.api(3))?.contains("web"), "service web was lost");
    for worker in [4, 5] {
        cluster.await_state(3, worker, "ready", START_MAX)?;
    }
    cluster.await_running("web", 4, &[], START_MAX)?;
    ensure!(
        containers(&cluster)? == before,
        "tasks were replaced: now {:?}, previously {before:?}",
        containers(&cluster)?
    );
    // The recovered cluster accepts a new manager.
    cluster.lab.host_mut(1).start_node(&[])?;
    cluster.docker(1, &["swarm", "leave", "--force"])?;
    cluster.join(1, Role::Manager, 3)?;
    cluster.await_state(3, 1, "ready", START_MAX)?;
    ensure!(services(&cluster.api(1))?.contains("web"), "h1 does not list service web");
    Ok(())
}

fn follower_full(lab: &mut Lab, peer: Peer) -> Result<()> {
    disk_full(lab, peer, 2)
}

fn leader_full(lab: &mut Lab, peer: Peer) -> Result<()> {
    // h1 initializes the cluster, so it is the leader.
    disk_full(lab, peer, 1)
}

fn disk_full(lab: &mut Lab, peer: Peer, victim: usize) -> Result<()> {
    const FREE_BYTES: u64 = 48 * 1024 * 1024;
    const WRITES: usize = 300;
    lab.host(victim).limit_node_data(FREE_BYTES)?;
    let mut cluster = Cluster::form(lab, peer, 3, 1)?;
    cluster.create(1, "web", 4, &[])?;
    cluster.await_running("web", 4, &[], START_MAX)?;
    let before = containers(&cluster)?;
    fill(&cluster, victim)?;
    // Write enough data to exhaust the space that the full-disk node has preallocated for its log.
    let others: Vec<_> = (1..=3).filter(|&manager| manager != victim).collect();
    let mut acknowledged = write_many(&cluster, &others, WRITES);
    let took = measure::next_write(&cluster, &others, "while-full", START_MAX)?;
    println!("{} of {WRITES} writes were accepted, and one more after {took:?}", acknowledged.len());
    let metrics =
        Page::parse(&cluster.lab.host(victim).metrics().map(|page| page.text()).unwrap_or_default());
    println!(
        "the disk of h{victim} was full, h{} is leader, disk_full {:?}",
        cluster.leader(others[0])?,
        metrics.sum("shoal_raft_disk_full")
    );
    // The node with the full disk may reject a write, but must not lose one that it acknowledged.
    acknowledged.extend(write_many(&cluster, &[victim], 1));
    for &manager in &others {
        await_services(&cluster, manager, &acknowledged)?;
    }
    let free = cluster
        .lab
        .host(victim)
        .inside()
        .script(&format!("df --output=avail -B1 {}", data_dir(&cluster, victim)))?;
    cluster.lab.host(victim).inside().script(&format!("rm -f {}/filler", data_dir(&cluster, victim)))?;
    match cluster.kill(victim) {
        Ok(()) => {
            println!(
                "the node with the full disk kept running, free space: {}",
                free.trim().replace('\n', " ")
            )
        }
        Err(ended) => println!("{ended}, free space: {}", free.trim().replace('\n', " ")),
    }
    cluster.restart(victim)?;
    for manager in 1..=3 {
        await_services(&cluster, manager, &acknowledged)?;
    }
    cluster.await_ready(others[0], 4)?;
    ensure!(
        containers(&cluster)? == before,
        "tasks were replaced: now {:?}, previously {before:?}",
        containers(&cluster)?
    );
    Ok(())
}

fn data_dir(cluster: &Cluster<'_>, host: usize) -> String {
    cluster.lab.host(host).node_data().display().to_string()
}

/// Fills all free space in the node's data directory.
pub(crate) fn fill(cluster: &Cluster<'_>, host: usize) -> Result<()> {
    let dir = data_dir(cluster, host);
    let script = format!("dd if=/dev/zero of={dir}/filler bs=4k 2>&1 || true");
    ensure_contains(&cluster.lab.host(host).inside().script(&script)?, "No space left on device")
}

/// Creates `count` services through `managers` in rotation. Returns the names of those
/// acknowledged.
fn write_many(cluster: &Cluster<'_>, managers: &[usize], count: usize) -> Vec<String> {
    let name = |number: usize| format!("full-{}-{number}", managers[0]);
    (0..count)
        .filter(|number| {
            let api = cluster.api_with_timeout(managers[number % managers.len()], Duration::from_secs(6));
            let mut service = empty_service(&name(*number));
            // Large enough to exceed any preallocated space.
            service["Labels"] = serde_json::json!({"ballast": "x".repeat(64 * 1024)});
            api.post("/services/create", &service).is_ok()
        })
        .map(name)
        .collect()
}

/// Waits until a manager has all the services in `names`. Fetches them one by one, because listing
/// all the large specs would stall the manager long enough to miss heartbeats.
fn await_services(cluster: &Cluster<'_>, manager: usize, names: &[String]) -> Result<()> {
    let api = cluster.api(manager);
    wait::until("all acknowledged writes", START_MAX, Duration::from_millis(200), || {
        let missing: Vec<_> =
            names.iter().filter(|name| api.get(&format!("/services/{name}")).is_err()).collect();
        wait::seen(missing.is_empty(), || format!("h{manager} lacks {missing:?}"))
    })
    .map(drop)
}
