//! Tests of node conditions and duplicate detection.

use std::time::Duration;

use shoal_agent::task::EngineHealth;
use shoal_model::NodeState::{self, Disconnected, Ready};
use shoal_model::time_scale::TimeScale;
use shoal_model::{ManagerStatus, Node, NodeCondition, NodeId, NodeStatus, Timestamp};
use shoal_state::store::Write;
use shoal_state::testkit::{Cluster, create_node};

use super::*;

const WORKER: u8 = 4;
const OTHER_WORKER: u8 = 5;

fn id(host: u8) -> NodeId {
    NodeId::from_u128(host.into())
}

/// The leader of a cluster with three managers (hosts 1 to 3) and two workers.
struct Leader {
    cluster: Cluster,
    dispatcher: Dispatcher,
    /// Managers that cannot connect to `WORKER`.
    blocked: Vec<NodeId>,
    /// Whether `WORKER` sends packets but no session messages.
    is_silent: bool,
    /// Every state written for `WORKER`.
    history: Vec<NodeState>,
}

impl Leader {
    fn new(blocked: &[u8]) -> Self {
        let node = |host| Node {
            id: id(host),
            manager: (host < WORKER).then(ManagerStatus::default),
            ..Node::default()
        };
        let mut cluster = Cluster::at(Timestamp(1_000));
        cluster.write_all((1..=5).map(|host| create_node(node(host))).collect());
        let dispatcher = Dispatcher::new(&cluster.state, 1, cluster.now, TimeScale::DEFAULT);
        let blocked = blocked.iter().copied().map(id).collect();
        let mut leader = Self { cluster, dispatcher, blocked, is_silent: false, history: Vec::new() };
        leader.change_leader();
        leader
    }

    fn change_leader(&mut self) {
        self.dispatcher = Dispatcher::new(&self.cluster.state, 1, self.cluster.now, TimeScale::DEFAULT);
        (1..=5).for_each(|host| self.open(host, host, 1).unwrap());
        self.run(5);
    }

    fn open(&mut self, host: u8, source: u8, incarnation: u64) -> Result<(), SessionError> {
        let source = Some(([10, 0, 0, source], 2377).into());
        let mut hello = Hello { incarnation, source, ..Hello::default() };
        hello.description.engine.version = "1".into();
        self.dispatcher.open(&self.cluster.state, id(host), SessionId(incarnation), hello, self.cluster.now)
    }

    fn receive(&mut self, from: NodeId, incoming: Incoming) {
        self.dispatcher.receive(&self.cluster.state, from, incoming, self.cluster.now).unwrap();
    }

    fn run(&mut self, seconds: u32) {
        for _ in 0..seconds * 10 {
            self.cluster.pass(Duration::from_millis(100));
            for host in 1..=5 {
                self.dispatcher.record_packets(
                    &self.cluster.state,
                    id(host),
                    self.cluster.now,
                    self.cluster.now,
                );
                if host != WORKER || !self.is_silent {
                    self.receive(id(host), Incoming::Heartbeat);
                }
            }
            self.dispatcher.tick(&self.cluster.state, self.cluster.now, Duration::ZERO, |_| true);
            for output in self.dispatcher.outputs() {
                let Output::Send(prober, Message::Probe { number, node, .. }) = output else { continue };
                let is_reachable = node != id(WORKER) || !self.blocked.contains(&prober);
                // A compromised worker claims that every probe fails.
                self.receive(id(OTHER_WORKER), Incoming::Probed { number, node, is_reachable: false });
                self.receive(prober, Incoming::Probed { number, node, is_reachable });
            }
            self.commit();
        }
    }

    fn commit(&mut self) {
        let Some(batch) = self.dispatcher.next_batch(&self.cluster.state, self.cluster.now) else { return };
        for command in &batch.commands {
            self.history.extend(command.writes.iter().filter_map(|write| match write {
                Write::NodeStatus(node, status) if *node == id(WORKER) => Some(status.state),
                _ => None,
            }));
            self.cluster.apply(command.clone()).unwrap();
        }
        self.dispatcher.committed(&self.cluster.state, &batch, true);
    }

    fn status(&self) -> &NodeStatus {
        &self.cluster.state.node(id(WORKER)).unwrap().status
    }
}

#[test]
fn hung_engine_condition_is_kept_after_leader_change() {
    let mut leader = Leader::new(&[]);
    leader.receive(id(WORKER), Incoming::Engine(EngineHealth::Hung));
    leader.run(1);
    leader.change_leader();
    assert_eq!(leader.status().conditions, [NodeCondition::EngineHung].into());
    leader.receive(id(WORKER), Incoming::Engine(EngineHealth::Healthy));
    leader.run(1);
    assert_eq!(leader.history, [Ready, Disconnected, Ready]);
}

#[test]
fn node_with_a_full_disk_stays_ready_but_gets_no_tasks() {
    let mut leader = Leader::new(&[]);
    for (health, is_schedulable) in [(EngineHealth::DiskFull, false), (EngineHealth::Healthy, true)] {
        leader.receive(id(WORKER), Incoming::Engine(health));
        leader.run(2);
        leader.change_leader();
        assert_eq!(leader.cluster.state.node(id(WORKER)).unwrap().is_schedulable(), is_schedulable);
    }
    assert_eq!(leader.history, [Ready; 3]);
}

#[test]
fn flapping_engine_reports_are_rate_limited() {
    let mut leader = Leader::new(&[]);
    for health in [EngineHealth::Down, EngineHealth::Healthy].repeat(100) {
        leader.receive(id(WORKER), Incoming::Engine(health));
        leader.commit();
    }
    leader.run(2);
    assert_eq!(leader.history, [Ready, Disconnected, Ready]);
}

#[test]
fn node_behind_nat_is_not_ready_until_it_is_reachable() {
    let mut leader = Leader::new(&[1, 2, 3]);
    leader.change_leader();
    assert_eq!(leader.status().conditions, [NodeCondition::Unreachable].into());
    leader.blocked.clear();
    leader.run(11);
    assert_eq!(leader.history, [Disconnected, Ready]);
}

#[test]
fn node_is_disconnected_only_if_most_managers_cannot_reach_it() {
    let mut leader = Leader::new(&[1]);
    leader.run(60);
    assert_eq!(leader.history, [Ready]);
    leader.blocked.push(id(2));
    leader.run(15);
    assert_eq!(leader.history, [Ready, Disconnected]);
}

#[test]
fn cloned_node_is_rejected_and_original_keeps_its_session() {
    let mut leader = Leader::new(&[]);
    for _ in 0..3 {
        assert_eq!(leader.open(WORKER, 9, 2), Err(SessionError::Contested(id(WORKER))));
        leader.run(2);
    }
    assert!(matches!(leader.open(WORKER, 9, 2), Err(SessionError::Duplicate { .. })));
    assert!(leader.dispatcher.is_open(id(WORKER), SessionId(1)));
}

#[test]
fn restarted_node_is_accepted_once_its_old_session_is_silent() {
    let mut leader = Leader::new(&[]);
    leader.open(WORKER, WORKER, 2).unwrap();
    leader.is_silent = true;
    for _ in 0..6 {
        assert_eq!(leader.open(WORKER, 9, 3), Err(SessionError::Contested(id(WORKER))));
        leader.run(1);
    }
    leader.open(WORKER, 9, 3).unwrap();
    assert_eq!(leader.history, [Ready]);
}
