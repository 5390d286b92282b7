//! Tests for building, installing and loading snapshots.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, id, marker};
use crate::RaftHandle;

async fn compacted(n: u64, cluster: &Cluster) {
    let started_at = Instant::now();
    loop {
        let stats = cluster.nodes[&n].metrics();
        if stats.snapshot_index > 100 && stats.log_entries < 150 {
            return;
        }
        assert!(started_at.elapsed() < Duration::from_secs(20), "{stats:?}");
        sleep(Duration::from_millis(20)).await;
    }
}

async fn small(count: u64) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.snapshot_interval = 50;
    cluster.log_keep = 10;
    cluster.form(count).await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_manager_installs_snapshot_then_follows_log() {
    let mut cluster = small(1).await;
    for n in 0..300 {
        cluster.write_at(1, n).await;
    }
    compacted(1, &cluster).await;
    cluster.start(2).await;
    let mut events = cluster.nodes[&2].events();
    cluster.nodes[&1].add_voter(id(2), "node-2".into()).await.unwrap();
    cluster.wait_for_markers(2, 0..300).await;
    assert_eq!(cluster.nodes[&2].metrics().snapshots_installed, 1);
    // The first event batch is empty, which signals a full reload.
    assert!(events.recv().await.unwrap().is_empty());
    cluster.write_at(2, 300).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_manager_catches_up_from_snapshot() {
    let mut cluster = small(3).await;
    let leader = cluster.leader().await;
    let lagging = cluster.followers(leader)[0];
    cluster.write_at(leader, 0).await;
    cluster.kill(lagging).await;
    for n in 1..300 {
        cluster.write_at(leader, n).await;
    }
    compacted(leader, &cluster).await;
    cluster.start(lagging).await;
    cluster.wait_for_markers(lagging, 0..300).await;
    // On a slow machine a newer snapshot may follow the first.
    assert!(cluster.nodes[&lagging].metrics().snapshots_installed >= 1);
    // The installed snapshot survives a restart.
    cluster.kill(lagging).await;
    cluster.start(lagging).await;
    cluster.wait_for_markers(lagging, 0..300).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_restarts_from_snapshots_and_logs() {
    let mut cluster = small(3).await;
    for n in 0..400 {
        cluster.write_at(1 + n % 3, n).await;
    }
    for n in 1..=3 {
        compacted(n, &cluster).await;
    }
    for n in 1..=3 {
        cluster.kill(n).await;
    }
    for n in 1..=3 {
        cluster.start(n).await;
    }
    for n in 1..=3 {
        cluster.wait_for_markers(n, 0..400).await;
    }
    cluster.write_at(2, 400).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_or_missing_snapshot_fails_startup() {
    let mut cluster = small(1).await;
    for n in 0..300 {
        cluster.write_at(1, n).await;
    }
    compacted(1, &cluster).await;
    cluster.kill(1).await;
    let file = cluster.dir.path().join("1/snapshot");
    let good = std::fs::read(&file).unwrap();
    let mut bad = good.clone();
    let at = bad.len() / 2;
    bad[at] ^= 1;
    std::fs::write(&file, bad).unwrap();
    let config = cluster.config(1);
    let error = RaftHandle::start(config).await.err().unwrap();
    assert!(error.to_string().contains("raft/snapshot is corrupt"), "{error}");
    std::fs::remove_file(&file).unwrap();
    let config = cluster.config(1);
    let error = RaftHandle::start(config).await.err().unwrap();
    assert!(error.to_string().contains("raft/snapshot"), "{error}");
    std::fs::write(&file, good).unwrap();
    cluster.start(1).await;
    cluster.wait_for_markers(1, 0..300).await;
    cluster.nodes[&1].propose(marker(300)).await.unwrap();
    cluster.stop().await;
}
