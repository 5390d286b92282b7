//! Raft tests under simulator conditions: virtual time, one thread and in-memory disks.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::cluster::{id, marker};
use super::disks::MemDisk;
use shoal_net::runtime::task_scope::Scope;

use crate::log::replay::COMMITTED;
use crate::{MemoryNetwork, ProposeError, RaftConfig, RaftHandle};

struct Simulated {
    network: MemoryNetwork,
    disks: BTreeMap<u64, MemDisk>,
    nodes: BTreeMap<u64, (RaftHandle, Scope)>,
}

impl Simulated {
    async fn start(&mut self, n: u64, seed: u64) {
        let group = Scope::new();
        let mut config =
            RaftConfig::new(id(n), format!("node-{n}"), "unused".into(), self.network.transport(id(n)));
        config.disk = Some(Arc::new(self.disks.entry(n).or_default().clone()));
        config.tasks = group.clone();
        config.seed = Some(seed * 100 + n);
        let handle = RaftHandle::start(config).await.unwrap();
        self.network.join(id(n), handle.clone());
        self.nodes.insert(n, (handle, group));
    }

    /// Stops manager `n` abruptly, like `kill -9`.
    fn kill(&mut self, n: u64) {
        let (_, group) = self.nodes.remove(&n).unwrap();
        self.network.part(id(n));
        group.abort();
    }

    async fn leader(&self) -> u64 {
        loop {
            if let Some((n, _)) =
                self.nodes.iter().find(|(_, (handle, _))| handle.leadership().borrow().is_me)
            {
                return *n;
            }
            sleep(Duration::from_millis(1)).await;
        }
    }
}

/// Starts a cluster of `count` managers.
async fn managers(count: u64, seed: u64) -> Simulated {
    let mut cluster =
        Simulated { network: MemoryNetwork::default(), disks: BTreeMap::new(), nodes: BTreeMap::new() };
    cluster.network.set_latency(Duration::from_millis(2));
    cluster.start(1, seed).await;
    cluster.nodes[&1].0.bootstrap().await.unwrap();
    for n in 2..=count {
        cluster.start(n, seed).await;
        cluster.nodes[&1].0.add_voter(id(n), format!("node-{n}")).await.unwrap();
    }
    cluster
}

/// Kills the leader five times and returns a transcript with virtual timestamps.
async fn scenario(seed: u64) -> String {
    let mut cluster = managers(3, seed).await;
    let started_at = Instant::now();
    let mut scenario = String::new();
    for round in 0..5 {
        let leader = cluster.leader().await;
        cluster.nodes[&leader].0.propose(marker(round)).await.unwrap();
        cluster.kill(leader);
        let lost = Instant::now();
        let (other, _) = cluster.nodes.values().next().unwrap();
        other.propose(marker(100 + round)).await.unwrap();
        let took = lost.elapsed();
        assert!(took < Duration::from_secs(1), "{took:?}");
        writeln!(scenario, "{:?}: killed leader {leader}, next write after {took:?}", started_at.elapsed())
            .unwrap();
        cluster.start(leader, seed).await;
        sleep(Duration::from_secs(2)).await;
        let applied: Vec<_> = cluster.nodes.values().map(|(handle, _)| *handle.applied().borrow()).collect();
        writeln!(scenario, "{applied:?}").unwrap();
        assert!(applied.windows(2).all(|pair| pair[0] == pair[1]), "{scenario}");
    }
    scenario
}

fn on_virtual_time<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build();
    runtime.unwrap().block_on(future)
}

#[test]
fn same_seed_produces_same_run() {
    let run = |seed| on_virtual_time(scenario(seed));
    let transcripts: Vec<_> = (0..4).map(run).collect();
    for (seed, scenario) in (0..4).zip(&transcripts) {
        assert_eq!(run(seed), *scenario);
    }
    assert!(transcripts.windows(2).any(|pair| pair[0] != pair[1]), "all seeds produced the same run");
}

#[test]
fn restarted_leader_must_be_reelected() {
    on_virtual_time(async {
        let mut cluster = managers(3, 1).await;
        let leader = cluster.leader().await;
        let before = cluster.nodes[&leader].0.leadership().borrow().term;
        let mut written = 0;
        for n in 0..8 {
            written = cluster.nodes[&leader].0.propose(marker(n)).await.unwrap();
        }
        // The commit hint is not durable: after a power loss it may be missing or outdated.
        cluster.kill(leader);
        assert!(cluster.disks[&leader].files.lock().remove(COMMITTED).is_some());
        cluster.start(leader, 2).await;
        let (restarted, _) = &cluster.nodes[&leader];
        let read = loop {
            match restarted.read_index().await {
                Ok(read) => break read,
                Err(error) => assert!(matches!(error, ProposeError::NoLeader(_)), "{error}"),
            }
        };
        assert!(read >= written, "{read} is older than {written}");
        assert!(restarted.leadership().borrow().term > before);
    });
}

#[test]
fn leader_crash_during_self_removal_does_not_block_cluster() {
    on_virtual_time(async {
        let mut cluster = managers(2, 1).await;
        let (leader, _) = cluster.nodes[&1].clone();
        let leaving = tokio::spawn(async move { leader.remove_voter(id(1)).await });
        // Manager 2 receives the joint configuration but not the final one.
        while cluster.nodes[&2].0.voter_groups().len() < 2 {
            sleep(Duration::from_micros(100)).await;
        }
        cluster.network.cut(id(1), id(2));
        while cluster.nodes[&1].0.voters().contains_key(&id(1)) {
            sleep(Duration::from_micros(100)).await;
        }
        cluster.kill(1);
        leaving.abort();
        cluster.network.heal();
        sleep(Duration::from_secs(2)).await;
        cluster.start(1, 2).await;
        while cluster.nodes[&1].0.voters().is_empty() {
            sleep(Duration::from_millis(1)).await;
        }
        assert_eq!(
            cluster.nodes[&1].0.voter_groups(),
            [[id(2)].into()],
            "manager 1 must keep the final membership entry after its restart"
        );
        assert_eq!(cluster.nodes[&2].0.voter_groups().len(), 2, "manager 2 must still be in joint consensus");
        let leads = tokio::time::timeout(Duration::from_secs(5), cluster.leader()).await;
        assert_eq!(leads, Ok(2));
        cluster.nodes[&2].0.propose(marker(1)).await.unwrap();
        cluster.nodes[&2].0.remove_voter(id(1)).await.unwrap();
        assert_eq!(cluster.nodes[&2].0.voters().keys().collect::<Vec<_>>(), [&id(2)]);
        cluster.nodes[&2].0.propose(marker(2)).await.unwrap();
    });
}

#[test]
fn deposed_leader_does_not_regain_its_quorum_from_rejections() {
    on_virtual_time(async {
        let cluster = managers(3, 1).await;
        let deposed = &cluster.nodes[&1].0;
        let term = deposed.leads().unwrap();
        cluster.network.isolate(id(1));
        sleep(Duration::from_secs(5)).await;
        let successor = cluster.leader().await;
        assert_ne!(successor, 1);

        // Only the follower responds, and so late that openraft no longer waits for it.
        cluster.network.set_latency(Duration::from_millis(100));
        cluster.network.heal();
        cluster.network.cut(id(successor), id(1));
        for _ in 0..3_000 {
            sleep(Duration::from_millis(1)).await;
            assert_eq!(deposed.leads(), None);
            assert!(!deposed.has_quorum_contact(|_| false));
        }
        assert_eq!(deposed.metrics().term, term, "openraft should have missed the rejections");

        cluster.network.set_latency(Duration::from_millis(2));
        cluster.network.heal();
        sleep(Duration::from_secs(5)).await;
        assert_eq!(deposed.leadership().borrow().leader, Some(id(successor)));
    });
}

#[test]
fn leader_resumes_its_term_once_a_quorum_accepts_it() {
    on_virtual_time(async {
        let cluster = managers(2, 1).await;
        let leader = &cluster.nodes[&1].0;
        let term = leader.leads().unwrap();

        cluster.network.cut(id(2), id(1));
        sleep(Duration::from_secs(5)).await;
        assert_eq!(leader.leads(), None);

        cluster.network.heal();
        sleep(Duration::from_secs(5)).await;
        assert_eq!(leader.leads(), Some(term));
    });
}
