//! Tests for adding and removing managers.

use std::time::Duration;

use super::cluster::{Cluster, id, marker};
use crate::{MembershipError, RaftHandle, StartError, forget, retain_vote};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn eighth_manager_is_rejected() {
    let mut cluster = Cluster::of(7).await;
    assert_eq!(cluster.nodes[&1].voters().len(), 7);
    cluster.start(8).await;
    let error = cluster.nodes[&1].add_voter(id(8), "node-8".into()).await.unwrap_err();
    assert_eq!(error, MembershipError::TooMany(7));
    // A forwarded request returns the leader's error.
    let error = cluster.nodes[&2].add_voter(id(8), "node-8".into()).await.unwrap_err();
    assert_eq!(error.to_string(), MembershipError::TooMany(7).to_string());
    cluster.write_at(7, 1).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn demotion_that_would_lose_quorum_is_rejected() {
    let mut cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let others = cluster.followers(leader);
    cluster.kill(others[0]).await;
    // Try twice: before and after the failure has been detected.
    for _ in 0..2 {
        let error = cluster.nodes[&leader].remove_voter(id(others[1])).await.unwrap_err();
        assert_eq!(error, MembershipError::QuorumLoss { remaining: 2, reachable: 1, majority: 2 });
    }
    // The failed manager can be removed.
    cluster.nodes[&leader].remove_voter(id(others[0])).await.unwrap();
    cluster.nodes[&leader].remove_voter(id(others[1])).await.unwrap();
    let error = cluster.nodes[&leader].remove_voter(id(leader)).await.unwrap_err();
    assert_eq!(error, MembershipError::LastManager);
    cluster.write_at(leader, 1).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_leader_steps_down_and_cluster_continues() {
    let cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let other = cluster.followers(leader)[0];
    cluster.write_at(leader, 1).await;
    cluster.nodes[&other].remove_voter(id(leader)).await.unwrap();
    // The leader steps down once the others have the new membership, without waiting for a new
    // leader.
    let mut leadership = cluster.nodes[&leader].leadership();
    let stepped_down = leadership.wait_for(|now| !now.is_me);
    tokio::time::timeout(Duration::from_secs(5), stepped_down)
        .await
        .expect("the node is still the leader")
        .unwrap();
    cluster.write_at(other, 2).await;
    assert_eq!(cluster.nodes[&other].voters().len(), 2);
    assert!(!cluster.nodes[&other].voters().contains_key(&id(leader)));
    assert_ne!(cluster.leader().await, leader);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn voter_can_be_removed_and_readded_repeatedly() {
    let mut cluster = Cluster::of(3).await;
    for round in 0..10 {
        let leader = cluster.leader().await;
        let n = cluster.followers(leader)[0];
        cluster.nodes[&leader].remove_voter(id(n)).await.unwrap();
        cluster.kill(n).await;
        if round % 2 == 0 {
            // Rejoin with an empty disk, like a new node.
            std::fs::remove_dir_all(cluster.dir.path().join(n.to_string())).unwrap();
        }
        cluster.start(n).await;
        cluster.nodes[&leader].add_voter(id(n), format!("node-{n}")).await.unwrap();
        cluster.write_at(n, round).await;
    }
    for n in 1..=3 {
        cluster.wait_for_markers(n, 0..10).await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn voter_address_can_be_updated() {
    let cluster = Cluster::of(3).await;
    cluster.nodes[&2].add_voter(id(2), "elsewhere".into()).await.unwrap();
    cluster.write_at(3, 1).await;
    assert_eq!(cluster.nodes[&3].voters()[&id(2)], "elsewhere");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_node_is_not_added_as_voter() {
    let cluster = Cluster::of(3).await;
    let error = cluster.nodes[&1].add_voter(id(9), "nowhere".into()).await.unwrap_err();
    assert!(
        matches!(error, MembershipError::NotCaughtUp { .. } | MembershipError::Unavailable(_)),
        "{error}"
    );
    assert_eq!(cluster.nodes[&1].voters().len(), 3);
    cluster.write_at(1, 1).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn force_new_cluster_keeps_state_of_one_manager() {
    let mut cluster = Cluster::of(3).await;
    for n in 0..20 {
        cluster.write_at(1, n).await;
    }
    cluster.wait_for_markers(2, 0..20).await;
    for n in 1..=3 {
        cluster.kill(n).await;
    }
    let mut config = cluster.config(2);
    config.force_new_cluster = true;
    cluster.start_with(2, config).await;
    assert_eq!(cluster.leader().await, 2);
    assert_eq!(cluster.nodes[&2].voters().len(), 1);
    cluster.wait_for_markers(2, 0..20).await;
    cluster.write_at(2, 20).await;
    // The new cluster accepts new managers.
    cluster.start(4).await;
    cluster.nodes[&2].add_voter(id(4), "node-4".into()).await.unwrap();
    cluster.wait_for_markers(4, 0..=20).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn force_new_cluster_without_state_and_second_bootstrap_fail() {
    let mut cluster = Cluster::new();
    let mut config = cluster.config(1);
    config.force_new_cluster = true;
    let error = RaftHandle::start(config).await.err().unwrap();
    assert!(matches!(error, StartError::NoState), "{error}");
    cluster.form(1).await;
    let error = cluster.nodes[&1].bootstrap().await.unwrap_err();
    assert!(matches!(error, StartError::AlreadyMember), "{error}");
    cluster.nodes[&1].propose(marker(1)).await.unwrap();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retained_vote_prevents_election_of_stale_manager() {
    let mut cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let [forgetful, stale] = cluster.followers(leader)[..] else { panic!("expected two followers") };
    cluster.write_at(leader, 1).await;
    cluster.wait_for_markers(stale, [1]).await;
    cluster.kill(stale).await;
    cluster.start(4).await;
    cluster.nodes[&leader].add_voter(id(4), "node-4".into()).await.unwrap();
    // Wait until `stale` is detected as unreachable before removing another voter.
    tokio::time::sleep(Duration::from_secs(2)).await;
    cluster.nodes[&leader].remove_voter(id(forgetful)).await.unwrap();
    cluster.write_at(leader, 2).await;
    cluster.kill(forgetful).await;
    let dir = cluster.dir.path().join(forgetful.to_string());
    retain_vote(&dir, None, id(forgetful), None).await.unwrap();
    forget(&dir, None).await.unwrap();
    let left: Vec<_> = std::fs::read_dir(&dir).unwrap().map(|file| file.unwrap().file_name()).collect();
    assert_eq!(left, ["former"]);
    // `forgetful` returns with an empty log and can only reach `stale`. According to the outdated
    // membership of `stale`, the two of them are a majority.
    for (one, other) in [(leader, forgetful), (leader, stale), (4, forgetful), (4, stale)] {
        cluster.network.cut(id(one), id(other));
        cluster.network.cut(id(other), id(one));
    }
    cluster.start(forgetful).await;
    cluster.start(stale).await;
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert!(
        !cluster.nodes[&stale].leadership().borrow().is_me,
        "the stale manager was elected by a voter that had deleted its log"
    );
    // After the partition heals, `stale` catches up and `forgetful` can be added again.
    cluster.network.heal();
    cluster.wait_for_markers(stale, [1, 2]).await;
    let leader = cluster.leader().await;
    cluster.nodes[&leader].add_voter(id(forgetful), format!("node-{forgetful}")).await.unwrap();
    cluster.write_at(forgetful, 3).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manager_that_has_lost_its_directory_does_not_elect_a_stale_one() {
    let mut cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let [emptied, stale] = cluster.followers(leader)[..] else { panic!("expected two followers") };
    cluster.write_at(leader, 1).await;
    cluster.wait_for_markers(stale, [1]).await;

    cluster.kill(stale).await;
    cluster.write_at(leader, 2).await;
    cluster.kill(leader).await;
    cluster.kill(emptied).await;
    std::fs::remove_dir_all(cluster.dir.path().join(emptied.to_string())).unwrap();

    cluster.start(emptied).await;
    cluster.start(stale).await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(!cluster.nodes[&stale].leadership().borrow().is_me);

    cluster.start(leader).await;
    cluster.wait_for_markers(stale, [1, 2]).await;
    cluster.wait_for_markers(emptied, [1, 2]).await;
    cluster.stop().await;
}
