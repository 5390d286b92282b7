//! Tests for building, installing and loading snapshots.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use openraft::LeaderId;
use shoal_model::{Content, ContentId, ContentKind, ContentSpec, Meta, Secret};
use shoal_state::store::{Command, State, Write};
use shoal_wire::codec::MESSAGE_BYTES_MAX;
use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, id, marker};
use super::disks::MemDisk;
use crate::RaftHandle;
use crate::disk::{Disk, FileDisk};
use crate::log::image::Replicated;
use crate::log::key::DataKey;
use crate::log::key_ring::KeyRing;
use crate::log::snapshot::{SnapshotData, SnapshotStore};
use crate::types::{LogId, SnapshotMeta};

/// Creates a config of 1 MB, which is many times the size of a frame.
fn large_config(n: u128) -> Command {
    let spec = ContentSpec {
        kind: ContentKind::Config,
        name: format!("config-{n}"),
        labels: [("text".into(), format!("{n:10}").repeat(100_000))].into(),
        is_template: false,
        data: Secret(vec![1]),
    };
    let content = Content { meta: Meta::default(), id: ContentId::from_u128(n), spec };
    Command { writes: vec![Write::ContentCreate(Box::new(content))], ..Command::default() }
}

async fn store(disk: Arc<dyn Disk>) -> (SnapshotStore, Option<(SnapshotMeta, Replicated)>) {
    let keys = KeyRing::of(Arc::clone(&disk), DataKey::new([7; 32]));
    SnapshotStore::open(disk, keys, Arc::default(), Arc::default()).await.unwrap()
}

/// Returns a snapshot with `index` large configs.
fn snapshot(index: u64) -> (SnapshotMeta, Replicated) {
    let mut replicated = Replicated::default();
    for n in 1..=index {
        replicated.state.apply(n, 1, large_config(n.into())).unwrap();
        replicated.dedup.insert(n.into(), (n, Ok(())));
    }
    let last_log_id = Some(LogId::new(LeaderId::new(1, id(1)), index));
    (SnapshotMeta { last_log_id, ..SnapshotMeta::default() }, replicated)
}

#[tokio::test(start_paused = true)]
async fn snapshot_that_cannot_be_read_back_does_not_replace_the_previous_one() {
    let (disk, old, new) = (MemDisk::default(), snapshot(1), snapshot(2));
    let (snapshots, _) = store(Arc::new(disk.clone())).await;
    snapshots.build(old.0.clone(), &old.1).await.unwrap();
    disk.corrupts.store(true, SeqCst);
    assert_eq!(snapshots.build(new.0.clone(), &new.1).await.unwrap(), old.0);
    assert!(snapshots.install(&new.0, &new.1).await.is_err());
    assert_eq!(snapshots.newest(), old.0.last_log_id);
    assert_eq!(disk.list().await.unwrap(), ["snapshot"]);
    let (meta, loaded) = store(Arc::new(disk)).await.1.unwrap();
    assert!(meta == old.0 && loaded.state == old.1.state && loaded.dedup.digest() == old.1.dedup.digest());
}

#[tokio::test]
async fn open_snapshot_stays_readable_after_it_is_replaced() {
    let (dir, old, new) = (tempfile::tempdir().unwrap(), snapshot(3), snapshot(4));
    let (snapshots, _) = store(Arc::new(FileDisk::open(dir.path()).unwrap())).await;
    snapshots.build(old.0.clone(), &old.1).await.unwrap();
    let (meta, reader) = snapshots.read().await.unwrap().unwrap();
    snapshots.build(new.0, &new.1).await.unwrap();
    let loaded = SnapshotData::Stored(reader.into()).decode(State::default()).await.unwrap();
    assert!(meta == old.0 && loaded.state == old.1.state);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn state_larger_than_any_frame_or_message_is_sent_and_loaded() {
    let mut cluster = small(1).await;
    for n in 0..20 {
        cluster.nodes[&1].propose(large_config(n)).await.unwrap();
    }
    for n in 0..200 {
        cluster.write_at(1, n).await;
    }
    compacted(1, &cluster).await;
    cluster.start(2).await;
    cluster.nodes[&1].add_voter(id(2), "node-2".into()).await.unwrap();
    assert!(cluster.nodes[&2].metrics().snapshots_installed >= 1);
    let before = cluster.nodes[&1].state();
    for n in 1..=2 {
        cluster.kill(n).await;
        let size = std::fs::metadata(cluster.dir.path().join(format!("{n}/snapshot"))).unwrap().len();
        assert!(size > MESSAGE_BYTES_MAX as u64, "{size}");
        cluster.start(n).await;
        cluster.wait_for_markers(n, 0..200).await;
        assert!(
            cluster.nodes[&n].state().contents(ContentKind::Config).eq(before.contents(ContentKind::Config))
        );
    }
    cluster.stop().await;
}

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
async fn saved_state_survives_the_loss_of_the_commit_index() {
    let mut cluster = small(3).await;
    let index = cluster.nodes[&1].propose(marker(0)).await.unwrap();
    assert!(cluster.nodes[&2].save_state(index, Duration::from_secs(60)).await);
    assert!(!cluster.nodes[&3].save_state(index + 1_000, Duration::from_millis(10)).await);

    for n in 1..=3 {
        cluster.kill(n).await;
        std::fs::remove_file(cluster.dir.path().join(format!("{n}/committed"))).unwrap();
    }

    for (n, is_saved) in [(2, true), (3, false)] {
        cluster.start(n).await;
        assert_eq!(cluster.nodes[&n].state().applied() >= index, is_saved, "manager {n}");
        cluster.kill(n).await;
    }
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
