//! Tests of volume reports, leases and cold starts.

use std::time::Duration;

use super::*;
use crate::model::VolumeScope::{Local, Shared};
use crate::model::{Node, NodeId, NodeState, NodeStatus, Timestamp, VolumeScope};
use crate::store::{Command, State, Write};
use crate::time_scale::TimeScale;

const NODE: NodeId = NodeId::from_u128(1);
const OTHER: NodeId = NodeId::from_u128(2);

/// The leader of two ready nodes, of which `NODE` has a session.
struct Leader {
    state: State,
    dispatcher: Dispatcher,
    now: Timestamp,
}

impl Leader {
    fn new() -> Self {
        let (state, now) = (State::default(), Timestamp(1_000));
        let mut leader = Self { dispatcher: Dispatcher::new(&state, 1, now, TimeScale::DEFAULT), state, now };
        for id in [NODE, OTHER] {
            let status = NodeStatus { state: NodeState::Ready, ..NodeStatus::default() };
            leader.write(Write::NodeCreate(Box::new(Node { id, status, ..Node::default() })));
        }
        leader.begin_term(false);
        leader
    }

    fn begin_term(&mut self, is_cold: bool) {
        self.dispatcher = Dispatcher::new(&self.state, 1, self.now, TimeScale::DEFAULT);
        if is_cold {
            self.dispatcher.start_cold_start_grace(&self.state, self.now);
        }
        self.open(NODE, 1);
        self.commit();
    }

    fn open(&mut self, node: NodeId, session: u64) {
        self.dispatcher.open(&self.state, node, SessionId(session), Hello::default(), self.now).unwrap();
    }

    fn write(&mut self, write: Write) {
        self.apply(Command { writes: vec![write], ..Command::default() });
    }

    fn apply(&mut self, command: Command) {
        let applied = self.state.apply(self.state.applied() + 1, 1, command).unwrap();
        self.dispatcher.observe(&self.state, Change::Events(&applied.events), self.now);
    }

    fn receive(&mut self, incoming: Incoming) {
        self.dispatcher.receive(&self.state, NODE, incoming, self.now).unwrap();
    }

    /// Commits the next batch and returns its writes.
    fn commit(&mut self) -> Vec<Write> {
        let Some(batch) = self.dispatcher.next_batch(&self.state, self.now) else { return Vec::new() };
        batch.commands.iter().for_each(|command| self.apply(command.clone()));
        self.dispatcher.committed(&self.state, &batch, true);
        batch.commands.into_iter().flat_map(|command| command.writes).collect()
    }

    /// Fails the next batch and returns its commands.
    fn fail(&mut self) -> Vec<Command> {
        let batch = self.dispatcher.next_batch(&self.state, self.now).unwrap();
        self.dispatcher.committed(&self.state, &batch, false);
        batch.commands
    }

    fn tick(&mut self, seconds: u64) {
        self.now = self.now.plus(Duration::from_secs(seconds));
        self.receive(Incoming::Heartbeat(1));
        self.dispatcher.tick(&self.state, self.now, Duration::ZERO, |_| true);
    }

    fn report(&mut self, volumes: &[(&str, VolumeScope)]) {
        self.receive(Incoming::Volumes(
            volumes.iter().map(|(name, scope)| ((*name).into(), *scope)).collect(),
        ));
    }

    fn volumes(&self) -> Vec<(&str, VolumeScope)> {
        self.state.volumes().map(|(name, volume)| (name, volume.copies[&NODE].scope)).collect()
    }

    fn check_lease(&mut self, number: u64, is_leader: bool) {
        self.now = self.now.plus(Duration::from_millis(100));
        self.receive(Incoming::RenewLease(number));
        assert!(self.dispatcher.begin_lease_check(self.now));
        self.dispatcher.end_lease_check(&self.state, is_leader);
    }

    fn grants(&mut self) -> Vec<u64> {
        let grant = |output| match output {
            Output::Send(NODE, Message::LeaseGranted(number)) => Some(number),
            _ => None,
        };
        self.dispatcher.outputs().into_iter().filter_map(grant).collect()
    }

    fn queue_down(&mut self) {
        self.dispatcher.set_status(&self.state, NODE, down(self.now));
    }

    fn other(&self) -> &NodeStatus {
        &self.state.node(OTHER).unwrap().status
    }
}

fn down(since: Timestamp) -> NodeStatus {
    NodeStatus { state: NodeState::Down, since, ..NodeStatus::default() }
}

#[test]
fn volume_report_writes_only_changed_volumes() {
    let mut leader = Leader::new();
    leader.report(&[]);
    assert_eq!(leader.commit(), [Write::NodeVolumes { node: NODE, added: vec![], removed: vec![] }]);
    leader.report(&[("a", Local), ("b", Local), ("c", Local)]);
    leader.commit();
    leader.report(&[("a", Local), ("b", Shared)]);
    let writes = leader.commit();
    let [Write::NodeVolumes { added, removed, .. }] = &writes[..] else { panic!("{writes:?}") };
    assert_eq!((added.len(), &removed[..]), (1, &["c".to_owned()][..]));
    assert_eq!(leader.volumes(), [("a", Local), ("b", Shared)]);
    leader.report(&[("a", Local), ("b", Shared)]);
    assert_eq!(leader.commit(), []);
}

#[test]
fn stored_volumes_match_latest_report_despite_failed_or_late_commits() {
    let mut leader = Leader::new();
    leader.report(&[("a", Local)]);
    let late = leader.fail();
    assert_eq!(leader.commit(), [], "expected no immediate retry after a failed commit");
    leader.now = leader.now.plus(Duration::from_secs(5));
    leader.commit();
    assert_eq!(leader.volumes(), [("a", Local)]);
    leader.report(&[]);
    leader.commit();
    late.into_iter().for_each(|command| leader.apply(command));
    leader.commit();
    assert_eq!(leader.volumes(), []);
}

#[test]
fn volume_report_drops_invalid_names_and_is_truncated() {
    let mut leader = Leader::new();
    leader.report(&[
        ("", Local),
        ("a b", Local),
        ("\u{1b}[2J", Local),
        (&"x".repeat(256), Local),
        ("a", Local),
    ]);
    leader.commit();
    assert_eq!(leader.volumes(), [("a", Local)]);
    leader.receive(Incoming::Volumes((0..5_000).map(|n| (format!("{n:0112}"), Local)).collect()));
    leader.commit();
    assert_eq!(leader.volumes().len(), 1_024);
}

#[test]
fn large_volume_reports_are_written_less_often_than_small_ones() {
    let writes_in_ten_seconds = |names: u32| {
        let mut leader = Leader::new();
        let mut writes = 0;
        for round in 0..200 {
            leader.now = leader.now.plus(Duration::from_millis(50));
            leader.receive(Incoming::Volumes(
                (0..names).map(|n| (format!("{round}-{n:0200}"), Local)).collect(),
            ));
            writes += leader.commit().len();
        }
        leader.now = leader.now.plus(Duration::from_secs(10));
        leader.commit();
        assert!(
            leader.volumes().iter().all(|(name, _)| name.starts_with("199-")),
            "only volumes from the last report should remain"
        );
        writes
    };
    assert!((90..=110).contains(&writes_in_ten_seconds(1)));
    assert!((2..=5).contains(&writes_in_ten_seconds(250)));
}

#[test]
fn lease_is_granted_only_after_leader_reconfirms_its_leadership() {
    let mut leader = Leader::new();
    leader.check_lease(1, false);
    leader.tick(1);
    leader.receive(Incoming::RenewLease(2));
    assert!(leader.dispatcher.begin_lease_check(leader.now));
    leader.receive(Incoming::RenewLease(3));
    assert_eq!(leader.grants(), []);
    leader.dispatcher.end_lease_check(&leader.state, true);
    assert_eq!(leader.grants(), [2]);
    assert!(
        !leader.dispatcher.begin_lease_check(leader.now),
        "expected the rate limit to prevent another lease check"
    );
    leader.tick(1);
    assert!(leader.dispatcher.begin_lease_check(leader.now));
    leader.dispatcher.end_lease_check(&leader.state, true);
    assert_eq!(leader.grants(), [3]);
}

#[test]
fn lease_is_not_granted_until_node_is_recorded_as_connected() {
    let mut leader = Leader::new();
    leader.queue_down();
    leader.check_lease(1, true);
    leader.commit();
    leader.check_lease(2, true);
    leader.receive(Incoming::Heartbeat(1));
    assert_eq!(leader.grants(), []);
    leader.commit();
    assert_eq!(leader.grants(), [2]);
}

#[test]
fn lease_is_not_granted_while_node_down_write_may_still_commit() {
    let mut leader = Leader::new();
    leader.queue_down();
    leader.fail();
    leader.check_lease(1, true);
    assert_eq!(leader.grants(), []);
    assert_eq!(leader.commit(), []);
    assert_eq!(leader.grants(), [1]);
}

#[test]
fn lease_requested_in_a_replaced_session_is_not_granted() {
    let mut leader = Leader::new();
    leader.receive(Incoming::RenewLease(1));
    assert!(leader.dispatcher.begin_lease_check(leader.now));
    leader.open(NODE, 2);
    leader.dispatcher.end_lease_check(&leader.state, true);
    assert_eq!(leader.grants(), []);
}

#[test]
fn node_is_marked_missing_only_if_it_never_reconnects_after_cluster_restart() {
    for (is_cold, connects) in [(true, false), (true, true), (false, false)] {
        let mut leader = Leader::new();
        leader.begin_term(is_cold);
        if connects {
            leader.open(OTHER, 2);
        }
        leader.tick(5);
        leader.commit();
        assert_eq!(leader.other().state, NodeState::Down);
        assert_eq!(leader.other().is_missing_after_cold_start(), is_cold && !connects);
        leader.tick(5);
        assert_eq!(leader.commit(), []);
    }
}

#[test]
fn each_cluster_restart_resets_grace_period_of_down_node() {
    let mut leader = Leader::new();
    leader.write(Write::NodeStatus(OTHER, down(Timestamp(1))));
    for _ in 0..2 {
        leader.tick(100);
        leader.begin_term(true);
        leader.tick(0);
        leader.fail();
        leader.tick(0);
        leader.commit();
        assert!(leader.other().is_missing_after_cold_start());
        assert_eq!(leader.other().since, leader.now);
    }
}

#[test]
fn truncated_volume_report_keeps_pinned_volumes() {
    let mut leader = Leader::new();
    let mut volumes = VolumeList::from([("zz".to_owned(), Local)]);
    leader.receive(Incoming::Volumes(volumes.clone()));
    leader.commit();
    let pin = crate::storage::pin_change(&leader.state, "removed", "zz", NODE);
    leader.write(Write::VolumePin(Box::new(pin)));
    volumes.extend((0..600).map(|number| (format!("{number:0250}"), Local)));
    leader.receive(Incoming::Volumes(volumes));
    assert!(!leader.commit().is_empty());
    assert!(leader.state.volume_pin("zz", "removed").is_some());
}
