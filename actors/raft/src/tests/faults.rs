//! Tests for full and slow disks, wrong keys, and oversized or invalid requests.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use openraft::raft::VoteRequest;
use shoal_model::NodeStatus;
use shoal_model::version::ShoalVersion;
use shoal_state::store::{Command, Write};
use shoal_wire::{Kind, Payload, codec};
use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, id, marker};
use crate::message::VoteMessage;
use crate::types::Vote;
use crate::{ProposeError, RaftHandle};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_with_full_disk_is_replaced_and_recovers() {
    let cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let other = cluster.followers(leader)[0];
    cluster.write_at(leader, 1).await;
    cluster.disks[&leader].full.store(true, SeqCst);
    let error = cluster.nodes[&leader].propose(marker(2)).await.unwrap_err();
    assert!(error.to_string().contains("disk is full"), "{error}");
    assert!(cluster.nodes[&leader].metrics().disk_full.is_some());
    cluster.write_at(other, 3).await;
    cluster.disks[&leader].full.store(false, SeqCst);
    cluster.wait_for_markers(leader, [1, 3]).await;
    cluster.write_at(leader, 4).await;
    assert!(cluster.nodes[&leader].metrics().disk_full.is_none());
    for n in 1..=3 {
        cluster.wait_for_markers(n, [1, 3, 4]).await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disks_reject_writes_without_losing_data() {
    let mut cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    for n in 0..20 {
        cluster.write_at(leader, n).await;
    }
    for disk in cluster.disks.values() {
        disk.full.store(true, SeqCst);
    }
    let started_at = Instant::now();
    for n in 1..=3 {
        cluster.nodes[&n].propose(marker(100 + n)).await.unwrap_err();
    }
    assert!(started_at.elapsed() < Duration::from_secs(15));
    for disk in cluster.disks.values() {
        disk.full.store(false, SeqCst);
    }
    cluster.write_at(leader, 20).await;
    for n in 1..=3 {
        cluster.kill(n).await;
        cluster.start(n).await;
    }
    for n in 1..=3 {
        cluster.wait_for_markers(n, 0..=20).await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_fsync_does_not_trigger_election() {
    let cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let term = cluster.nodes[&leader].leadership().borrow().term;
    for slow in 1..=3 {
        cluster.disks[&slow].slow_ms.store(1_500, SeqCst);
        cluster.write_at(leader, slow).await;
        cluster.disks[&slow].slow_ms.store(0, SeqCst);
        sleep(Duration::from_secs(2)).await;
        cluster.write_at(leader, 10 + slow).await;
        let now = cluster.nodes[&leader].leadership().borrow().clone();
        assert_eq!((now.term, now.is_me), (term, true), "while the disk of {slow} was slow");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_or_missing_data_key_fails_startup() {
    let mut cluster = Cluster::of(1).await;
    cluster.write_at(1, 1).await;
    cluster.kill(1).await;
    let key = cluster.dir.path().join("1/key");
    let mode = std::os::unix::fs::PermissionsExt::mode(&std::fs::metadata(&key).unwrap().permissions());
    assert_eq!(mode & 0o777, 0o600);
    let good = std::fs::read(&key).unwrap();
    std::fs::write(&key, [0; 32]).unwrap();
    let config = cluster.config(1);
    let error = RaftHandle::start(config).await.err().unwrap();
    assert!(error.to_string().contains("a key that is not in raft/key"), "{error}");
    std::fs::remove_file(&key).unwrap();
    let config = cluster.config(1);
    let error = RaftHandle::start(config).await.err().unwrap();
    assert!(error.to_string().contains("key is missing"), "{error}");
    std::fs::write(&key, good).unwrap();
    cluster.start(1).await;
    cluster.wait_for_markers(1, [1]).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_proposal_is_rejected() {
    let cluster = Cluster::of(1).await;
    let status = NodeStatus { reason: "x".repeat(2 << 20).into(), ..NodeStatus::default() };
    let command = Command { writes: vec![Write::NodeStatus(id(1), status)], ..Command::default() };
    let error = cluster.nodes[&1].propose(command).await.unwrap_err();
    assert!(matches!(error, ProposeError::TooLarge { limit: 1_048_576, .. }), "{error}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_changes_reach_all_managers() {
    let cluster = Cluster::of(3).await;
    for n in 0..20 {
        let mut command = marker(n);
        let status = NodeStatus { reason: "x".repeat(900_000).into(), ..NodeStatus::default() };
        let Write::NodeCreate(node) = &command.writes[0] else { panic!() };
        let status = Write::NodeStatus(node.id, status);
        command.writes.push(status);
        cluster.nodes[&1].propose(command).await.unwrap();
    }
    for n in 1..=3 {
        cluster.wait_for_markers(n, 0..20).await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proposals_over_queue_limit_are_rejected() {
    let cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    cluster.network.isolate(id(leader));
    let mut waiting = Vec::new();
    for n in 0..5000 {
        let handle = cluster.nodes[&leader].clone();
        waiting.push(tokio::spawn(async move { handle.propose(marker(n)).await }));
    }
    let mut rejected = 0;
    for task in waiting {
        rejected += u32::from(matches!(task.await.unwrap(), Err(ProposeError::Overloaded(4096))));
    }
    assert!((900..1000).contains(&rejected), "{rejected}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spoofed_votes_and_malformed_requests_are_rejected() {
    let cluster = Cluster::of(3).await;
    let vote = VoteMessage::V1(VoteRequest::new(Vote::new(99, id(2)), None));
    let version = ShoalVersion::CURRENT;
    let body = Payload { bytes: codec::encode(&vote, version).unwrap(), version };
    let error = cluster.nodes[&1].handle(id(3), Kind::RaftVote, body).await.unwrap_err();
    assert!(error.contains("on behalf of"), "{error}");
    for kind in Kind::ALL {
        assert!(
            cluster.nodes[&1].handle(id(3), *kind, Payload { bytes: vec![255; 40], version }).await.is_err()
                || *kind == Kind::ReadIndex
        );
    }
    cluster.write_at(1, 1).await;
    cluster.stop().await;
}
