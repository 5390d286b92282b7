//! Tests for locking and rotating data keys while Raft is running.

use std::time::Duration;

use shoal_model::UnlockKey;
use tokio::time::{Instant, sleep};

use super::cluster::Cluster;
use crate::error::{KeyError, OpenError, StartError};
use crate::log::frame::Scan;
use crate::log::key::DataKey;
use crate::{RaftHandle, encryption_key_id};

/// Returns the names of manager `n`'s files that `keys` can decrypt.
fn opened(cluster: &Cluster, n: u64, keys: &[DataKey]) -> Vec<String> {
    let files = std::fs::read_dir(cluster.dir.path().join(n.to_string())).unwrap();
    let files = files.filter_map(|file| {
        let file = file.unwrap();
        // The file may have been removed concurrently.
        let bytes = std::fs::read(file.path()).ok()?;
        let name = file.file_name().into_string().unwrap();
        (encryption_key_id(&bytes).is_some() && Scan::new(&name, &bytes, keys).is_ok()).then_some(name)
    });
    files.collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_rotation_reencrypts_all_files_and_keeps_log() {
    let mut cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let key = |byte| UnlockKey::new([byte; 32]);
    for round in 1..=2 {
        cluster.write_at(leader, round).await;
        let raft = cluster.nodes[&leader].clone();
        let (keys, former) = (raft.keys(), raft.keys().all());
        assert!(!opened(&cluster, leader, &former).is_empty());
        keys.lock(Some(key(u8::try_from(round).unwrap()))).await.unwrap();
        let started_at = Instant::now();
        while !raft.uses_newest_key() || !opened(&cluster, leader, &former).is_empty() {
            let left = opened(&cluster, leader, &former);
            assert!(started_at.elapsed() < Duration::from_secs(20), "{left:?}");
            sleep(Duration::from_millis(20)).await;
        }
        keys.drop_old_keys().await.unwrap();
    }
    cluster.write_at(leader, 3).await;
    cluster.kill(leader).await;
    for (unlock_key, wrong) in [(None, false), (Some(key(1)), true)] {
        let mut config = cluster.config(leader);
        config.unlock_key = unlock_key;
        match RaftHandle::start(config).await.err().unwrap() {
            StartError::Open(OpenError::Key(KeyError::Locked)) if !wrong => {}
            StartError::Open(OpenError::Key(KeyError::WrongUnlockKey)) if wrong => {}
            error => panic!("{error}"),
        }
    }
    let mut config = cluster.config(leader);
    config.unlock_key = Some(key(2));
    cluster.start_with(leader, config).await;
    cluster.wait_for_markers(leader, 1..=3).await;
    cluster.stop().await;
}
