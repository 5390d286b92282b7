//! Tests for leader failover, partitions and restarts.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use shoal_state::auth::Principal;
use shoal_state::kv::{KvWrite, Op, Value, Verb};
use shoal_state::store::{Command, Write};
use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, id, marker};
use crate::ProposeError;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_on_any_manager_is_applied_before_returning() {
    let cluster = Cluster::of(3).await;
    for n in 1..=3 {
        let index = cluster.nodes[&n].propose(marker(n)).await.unwrap();
        assert!(cluster.markers(n).contains(&n));
        assert!(*cluster.nodes[&n].applied().borrow() >= index);
        let read = cluster.nodes[&(n % 3 + 1)].read_index().await.unwrap();
        assert!(read >= index, "{read} {index}");
        assert!(cluster.markers(n % 3 + 1).contains(&n));
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_proposer_receives_the_results_of_its_transaction() {
    let cluster = Cluster::of(3).await;
    let transactions = (0..12).map(async |flags: u64| {
        let verbs = [Verb::Set(Value { bytes: Default::default(), flags }), Verb::Get, Verb::Delete];
        let ops = verbs.map(|verb| Op { key: "key".into(), verb }).into();
        let writes = vec![Write::Kv(KvWrite::Transaction { ops, owner: Principal::Administrator })];
        let command = Command { writes, ..Command::default() };
        let results = cluster.nodes[&(flags % 3 + 1)].propose_with_output(command).await.unwrap();
        assert_eq!(results.into_entries()[1].value.flags, flags);
    });
    futures_util::future::join_all(transactions).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_leader_with_quorum_confirms_leadership() {
    let cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let (raft, follower) = (&cluster.nodes[&leader], &cluster.nodes[&cluster.followers(leader)[0]]);
    let term = raft.metrics().term;
    assert!(raft.confirm_leadership(term).await);
    assert!(!raft.confirm_leadership(term + 1).await);
    assert!(!follower.confirm_leadership(term).await && follower.followed_leader().is_some());
    cluster.network.isolate(id(leader));
    assert!(!raft.confirm_leadership(term).await);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_resume_quickly_after_leader_loss() {
    let mut cluster = Cluster::of(3).await;
    let mut times = Vec::new();
    for round in 0..6 {
        let leader = cluster.leader().await;
        let other = cluster.followers(leader)[0];
        cluster.write_at(other, 1000 + round).await;
        if round % 2 == 0 {
            cluster.kill(leader).await;
        } else {
            cluster.network.isolate(id(leader));
        }
        let took = cluster.write_at(other, 2000 + round).await;
        times.push(took);
        if round % 2 == 0 {
            cluster.start(leader).await;
        } else {
            cluster.network.heal();
        }
        cluster.wait_for_markers(leader, (1000..=1000 + round).chain(2000..=2000 + round)).await;
    }
    times.sort();
    // The target is that every failover takes under a second. The limits are looser here because
    // other tests load the machine.
    assert!(times[3] < Duration::from_secs(1) && times[5] < Duration::from_secs(3), "{times:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_flight_proposals_apply_once_across_failover() {
    let cluster = Cluster::of(3).await;
    for round in 0..3 {
        let leader = cluster.leader().await;
        let follower = cluster.followers(leader)[0];
        let clients: Vec<_> = (0..64)
            .map(|client| {
                let handle = cluster.nodes[&follower].clone();
                tokio::spawn(async move {
                    for n in 0..12 {
                        // Applying it twice would fail, because the node would already exist.
                        handle.propose(marker(round * 10_000 + client * 100 + n)).await.unwrap();
                    }
                })
            })
            .collect();
        sleep(Duration::from_millis(30)).await;
        cluster.network.isolate(id(leader));
        for client in clients {
            client.await.unwrap();
        }
        cluster.network.heal();
        cluster.wait_for_markers(leader, (0..64).map(|client| round * 10_000 + client * 100 + 11)).await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_is_not_repeated_after_the_deduplication_table_has_dropped_it() {
    let set = |flags| {
        let ops = vec![Op { key: "key".into(), verb: Verb::Set(Value { bytes: Default::default(), flags }) }];
        let writes = vec![Write::Kv(KvWrite::Transaction { ops, owner: Principal::Administrator })];
        Command { writes, ..Command::default() }
    };
    let cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let followers = cluster.followers(leader);
    let (proposer, other) = (&cluster.nodes[&followers[0]], &cluster.nodes[&followers[1]]);
    cluster.network.cut(id(leader), id(followers[0]));
    let overwrite = async {
        let mut applied = other.applied();
        let is_written = applied.wait_for(|_| other.state().kv().entry("key").is_some());
        tokio::time::timeout(Duration::from_secs(30), is_written).await.map(drop).unwrap();
        cluster.wait_for_markers(followers[1], [7]).await;
        let writes = other.state().nodes().map(|node| Write::NodeRemove(node.id)).collect();
        cluster.nodes[&leader].propose(Command { writes, ..Command::default() }).await.unwrap();
        for _ in 0..17 {
            futures_util::future::join_all((0..1024).map(|_| cluster.nodes[&leader].propose(set(2)))).await;
        }
        cluster.network.isolate(id(leader));
    };
    let proposals = futures_util::future::join(proposer.propose(set(1)), proposer.propose(marker(7)));
    let (_unknown_outcomes, ()) = futures_util::future::join(proposals, overwrite).await;
    cluster.network.heal();
    cluster.write_at(followers[1], 1).await;
    assert_eq!(other.state().kv().entry("key").unwrap().value.flags, 2);
    assert!(!cluster.markers(followers[1]).contains(&7));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn isolated_leader_keeps_local_state_but_rejects_writes() {
    let cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    cluster.write_at(leader, 1).await;
    cluster.network.isolate(id(leader));
    let started_at = Instant::now();
    let error = cluster.nodes[&leader].propose(marker(2)).await.unwrap_err();
    assert!(matches!(error, ProposeError::Unavailable(_) | ProposeError::NoLeader(_)), "{error}");
    assert!(started_at.elapsed() < Duration::from_secs(5), "{:?}", started_at.elapsed());
    assert!(error.to_string().contains("1 of 3"), "{error}");
    let started_at = Instant::now();
    cluster.nodes[&leader].read_index().await.unwrap_err();
    assert!(started_at.elapsed() < Duration::from_secs(2));
    assert!(cluster.markers(leader).contains(&1));
    // The leader has stepped down by now.
    assert_eq!(cluster.nodes[&leader].leadership().borrow().leader, None);
    cluster.network.heal();
    cluster.write_at(leader, 3).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejoining_follower_does_not_trigger_election() {
    let cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let term = cluster.nodes[&leader].leadership().borrow().term;
    let other = cluster.followers(leader)[0];
    cluster.network.isolate(id(other));
    // Wait for several election timeouts.
    sleep(Duration::from_secs(4)).await;
    cluster.network.heal();
    cluster.write_at(other, 1).await;
    sleep(Duration::from_secs(1)).await;
    let now = cluster.nodes[&leader].leadership().borrow().clone();
    assert_eq!((now.term, now.is_me), (term, true));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_kills_under_load() {
    let mut cluster = Cluster::of(3).await;
    let acknowledged = Arc::new(parking_lot::Mutex::new(Vec::new()));
    let next = Arc::new(AtomicU64::new(0));

    // Twice as many as there are clients, so that some start after the call.
    let more_writes = async || {
        let (wanted, started_at) = (acknowledged.lock().len() + 48, Instant::now());
        while acknowledged.lock().len() < wanted {
            assert!(started_at.elapsed() < Duration::from_secs(60), "the writes should continue");
            sleep(Duration::from_millis(5)).await;
        }
    };

    for victim in [1, 2, 3, 1, 2, 3] {
        let mut clients = Vec::new();
        for handle in cluster.nodes.values() {
            for _ in 0..8 {
                let (handle, next, acknowledged) =
                    (handle.clone(), Arc::clone(&next), Arc::clone(&acknowledged));
                clients.push(tokio::spawn(async move {
                    loop {
                        let n = next.fetch_add(1, Ordering::Relaxed);
                        match handle.propose(marker(n)).await {
                            Ok(_) => acknowledged.lock().push(n),
                            Err(_) => sleep(Duration::from_millis(10)).await,
                        }
                    }
                }));
            }
        }

        more_writes().await;
        cluster.kill(victim).await;
        more_writes().await;

        for client in clients {
            client.abort();
            let _ = client.await;
        }
        cluster.start(victim).await;
    }
    // Also kill all managers at once.
    for n in 1..=3 {
        cluster.kill(n).await;
    }
    for n in 1..=3 {
        cluster.start(n).await;
    }
    let acknowledged = acknowledged.lock().clone();
    for n in 1..=3 {
        cluster.wait_for_markers(n, acknowledged.iter().copied()).await;
    }
    // The markers may have been applied from the disk, before any leader was elected.
    cluster.leader().await;
    let states: Vec<_> = {
        for n in 1..=3 {
            cluster.nodes[&n].read_index().await.unwrap();
        }
        (1..=3).map(|n| cluster.markers(n)).collect()
    };
    assert!(states.windows(2).all(|pair| pair[0] == pair[1]));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_manager_resumes_leading_after_restart() {
    let mut cluster = Cluster::of(1).await;
    for n in 0..50 {
        cluster.write_at(1, n).await;
    }
    cluster.kill(1).await;
    cluster.start(1).await;
    let started_at = Instant::now();
    assert_eq!(cluster.leader().await, 1);
    assert!(started_at.elapsed() < Duration::from_secs(1));
    assert_eq!(cluster.markers(1).len(), 50);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_manager_serves_committed_state_without_quorum() {
    let mut cluster = Cluster::of(3).await;
    for n in 0..20 {
        cluster.write_at(1, n).await;
    }
    cluster.wait_for_markers(3, 0..20).await;
    for n in 1..=3 {
        cluster.kill(n).await;
    }
    cluster.start(3).await;
    cluster.wait_for_markers(3, 0..19).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_retryable_proposals_enter_dedup_table() {
    let cluster = Cluster::of(1).await;
    let (leader, before) = (&cluster.nodes[&1], cluster.nodes[&1].dedup_digest());
    let term = leader.leadership().borrow().term;
    leader.propose(Command { term: Some(term), ..marker(1) }).await.unwrap();
    assert_eq!(leader.dedup_digest(), before);
    leader.propose(marker(2)).await.unwrap();
    assert_ne!(leader.dedup_digest(), before);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_with_term_is_accepted_only_by_leader_of_that_term() {
    let cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let term = cluster.nodes[&leader].leadership().borrow().term;
    let fenced = |n, term| Command { term: Some(term), ..marker(n) };
    let follower = cluster.followers(leader)[0];
    let error = cluster.nodes[&follower].propose(fenced(1, term)).await.unwrap_err();
    assert!(matches!(error, ProposeError::NotLeader(_)), "{error}");
    let error = cluster.nodes[&leader].propose(fenced(2, term - 1)).await.unwrap_err();
    assert!(matches!(error, ProposeError::Rejected(_)), "{error}");
    cluster.nodes[&leader].propose(fenced(3, term)).await.unwrap();
    assert_eq!(cluster.markers(leader), [3].into());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flapping_links_do_not_trigger_election() {
    // Each link is restored well within the election timeout.
    let cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let term = cluster.nodes[&leader].leadership().borrow().term;
    for round in 0..30u64 {
        let other = cluster.followers(leader)[usize::try_from(round % 2).unwrap()];
        cluster.network.cut(id(leader), id(other));
        sleep(Duration::from_millis(80)).await;
        cluster.network.heal();
        sleep(Duration::from_millis(80)).await;
    }
    cluster.write_at(leader, 1).await;
    assert_eq!(cluster.nodes[&leader].leadership().borrow().term, term);
    cluster.stop().await;
}
