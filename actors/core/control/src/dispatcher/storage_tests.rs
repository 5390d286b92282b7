//! Tests of volume reports, leases and cold starts.

use std::time::Duration;

use shoal_agent::task::EngineHealth;
use shoal_model::VolumeScope::{self, Local, Shared};
use shoal_model::time_scale::TimeScale;
use shoal_model::{Node, NodeId, NodeState, NodeStatus, Timestamp};
use shoal_state::store::{Command, Event, State, Write};
use shoal_state::testkit::{Cluster, Observer, create_node};

use super::*;

const NODE: NodeId = NodeId::from_u128(1);
const OTHER: NodeId = NodeId::from_u128(2);

impl Observer for Dispatcher {
    fn follow(&mut self, state: &State, events: &[Event], now: Timestamp) {
        self.observe(state, Change::Events(events), now);
    }
}

/// Returns the leader of two ready nodes, of which `NODE` has a session.
fn new_leader() -> Cluster<Dispatcher> {
    let dispatcher = |state: &State, now| Dispatcher::new(state, 1, now, TimeScale::DEFAULT);
    let mut leader = Cluster::at(Timestamp(1_000)).observed_by(dispatcher);
    for id in [NODE, OTHER] {
        let status = NodeStatus { state: NodeState::Ready, ..NodeStatus::default() };
        leader.write(create_node(Node { id, status, ..Node::default() }));
    }
    leader.begin_term(false);
    leader
}

/// Steps of the dispatcher and of the session of `NODE`.
trait Leader {
    fn begin_term(&mut self, is_cold: bool);
    fn open(&mut self, node: NodeId, session: u64);
    fn receive(&mut self, incoming: Incoming);
    /// Commits the next batch and returns its writes.
    fn commit(&mut self) -> Vec<Write>;
    /// Fails the next batch and returns its commands.
    fn fail(&mut self) -> Vec<Command>;
    fn tick(&mut self, seconds: u64);
    fn report_volumes(&mut self, volumes: &[(&str, VolumeScope)]);
    fn volumes(&self) -> Vec<(&str, VolumeScope)>;
    fn check_lease(&mut self, number: u64, is_leader: bool);
    fn grants(&mut self) -> Vec<u64>;
    fn queue_down(&mut self);
    fn other(&self) -> &NodeStatus;
}

impl Leader for Cluster<Dispatcher> {
    fn begin_term(&mut self, is_cold: bool) {
        self.observer = Dispatcher::new(&self.state, 1, self.now, TimeScale::DEFAULT);
        if is_cold {
            self.observer.start_cold_start_grace(&self.state, self.now);
        }
        self.open(NODE, 1);
        self.commit();
    }

    fn open(&mut self, node: NodeId, session: u64) {
        self.observer.open(&self.state, node, SessionId(session), Hello::default(), self.now).unwrap();
    }

    fn receive(&mut self, incoming: Incoming) {
        self.observer.receive(&self.state, NODE, incoming, self.now).unwrap();
    }

    fn commit(&mut self) -> Vec<Write> {
        let Some(batch) = self.observer.next_batch(&self.state, self.now) else { return Vec::new() };
        for command in &batch.commands {
            self.apply(command.clone()).unwrap();
        }
        self.observer.committed(&self.state, &batch, true);
        batch.commands.into_iter().flat_map(|command| command.writes).collect()
    }

    fn fail(&mut self) -> Vec<Command> {
        let batch = self.observer.next_batch(&self.state, self.now).unwrap();
        self.observer.committed(&self.state, &batch, false);
        batch.commands
    }

    fn tick(&mut self, seconds: u64) {
        self.pass(Duration::from_secs(seconds));
        self.receive(Incoming::Heartbeat);
        self.observer.tick(&self.state, self.now, Duration::ZERO, |_| true);
    }

    fn report_volumes(&mut self, volumes: &[(&str, VolumeScope)]) {
        self.receive(Incoming::Volumes(
            volumes.iter().map(|(name, scope)| ((*name).into(), (*scope).into())).collect(),
        ));
    }

    fn volumes(&self) -> Vec<(&str, VolumeScope)> {
        self.state.volumes().map(|(name, volume)| (name, volume.copies[&NODE].scope)).collect()
    }

    fn check_lease(&mut self, number: u64, is_leader: bool) {
        self.pass(Duration::from_millis(100));
        self.receive(Incoming::RenewLease(number));
        assert!(self.observer.begin_lease_check(self.now));
        self.observer.end_lease_check(&self.state, is_leader);
    }

    fn grants(&mut self) -> Vec<u64> {
        let grant = |output| match output {
            Output::Send(NODE, Message::LeaseGranted(number)) => Some(number),
            _ => None,
        };
        self.observer.outputs().into_iter().filter_map(grant).collect()
    }

    fn queue_down(&mut self) {
        self.observer.set_status(&self.state, NODE, down(self.now));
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
    let mut leader = new_leader();
    leader.report_volumes(&[]);
    assert_eq!(leader.commit(), [Write::NodeVolumes { node: NODE, added: vec![], removed: vec![] }]);
    leader.report_volumes(&[("a", Local), ("b", Local), ("c", Local)]);
    leader.commit();
    leader.report_volumes(&[("a", Local), ("b", Shared)]);
    let writes = leader.commit();
    let [Write::NodeVolumes { added, removed, .. }] = &writes[..] else { panic!("{writes:?}") };
    assert_eq!((added.len(), &removed[..]), (1, &["c".to_owned()][..]));
    assert_eq!(leader.volumes(), [("a", Local), ("b", Shared)]);
    leader.report_volumes(&[("a", Local), ("b", Shared)]);
    assert_eq!(leader.commit(), []);
}

#[test]
fn stored_volumes_match_latest_report_despite_failed_or_late_commits() {
    let mut leader = new_leader();
    leader.report_volumes(&[("a", Local)]);
    let late = leader.fail();
    assert_eq!(leader.commit(), [], "expected no immediate retry after a failed commit");
    leader.pass(Duration::from_secs(5));
    leader.commit();
    assert_eq!(leader.volumes(), [("a", Local)]);
    leader.report_volumes(&[]);
    leader.commit();
    for command in late {
        leader.apply(command).unwrap();
    }
    leader.commit();
    assert_eq!(leader.volumes(), []);
}

#[test]
fn volume_report_drops_invalid_names_and_is_truncated() {
    let mut leader = new_leader();
    leader.report_volumes(&[
        ("", Local),
        ("a b", Local),
        ("\u{1b}[2J", Local),
        (&"x".repeat(256), Local),
        ("a", Local),
    ]);
    leader.commit();
    assert_eq!(leader.volumes(), [("a", Local)]);
    leader.receive(Incoming::Volumes((0..5_000).map(|n| (format!("{n:0112}"), Local.into())).collect()));
    leader.commit();
    assert_eq!(leader.volumes().len(), 1_024);
}

#[test]
fn large_volume_reports_are_written_less_often_than_small_ones() {
    let writes_in_ten_seconds = |names: u32| {
        let mut leader = new_leader();
        let mut writes = 0;
        for round in 0..200 {
            leader.pass(Duration::from_millis(50));
            leader.receive(Incoming::Volumes(
                (0..names).map(|n| (format!("{round}-{n:0200}"), Local.into())).collect(),
            ));
            writes += leader.commit().len();
        }
        leader.pass(Duration::from_secs(10));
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
    let mut leader = new_leader();
    leader.check_lease(1, false);
    leader.tick(1);
    leader.receive(Incoming::RenewLease(2));
    assert!(leader.observer.begin_lease_check(leader.now));
    leader.receive(Incoming::RenewLease(3));
    assert_eq!(leader.grants(), []);
    leader.observer.end_lease_check(&leader.state, true);
    assert_eq!(leader.grants(), [2]);
    assert!(
        !leader.observer.begin_lease_check(leader.now),
        "expected the rate limit to prevent another lease check"
    );
    leader.tick(1);
    assert!(leader.observer.begin_lease_check(leader.now));
    leader.observer.end_lease_check(&leader.state, true);
    assert_eq!(leader.grants(), [3]);
}

#[test]
fn lease_is_not_granted_until_node_is_recorded_as_connected() {
    let mut leader = new_leader();
    leader.receive(Incoming::Engine(EngineHealth::Healthy));
    leader.queue_down();
    leader.check_lease(1, true);
    leader.commit();
    leader.check_lease(2, true);
    leader.receive(Incoming::Heartbeat);
    assert_eq!(leader.grants(), []);
    leader.commit();
    assert_eq!(leader.grants(), [2]);
}

#[test]
fn lease_is_not_granted_while_node_down_write_may_still_commit() {
    let mut leader = new_leader();
    leader.queue_down();
    leader.fail();
    leader.check_lease(1, true);
    assert_eq!(leader.grants(), []);
    assert_eq!(leader.commit(), []);
    assert_eq!(leader.grants(), [1]);
}

#[test]
fn lease_requested_in_a_replaced_session_is_not_granted() {
    let mut leader = new_leader();
    leader.receive(Incoming::RenewLease(1));
    assert!(leader.observer.begin_lease_check(leader.now));
    leader.open(NODE, 2);
    leader.observer.end_lease_check(&leader.state, true);
    assert_eq!(leader.grants(), []);
}

#[test]
fn node_is_marked_missing_only_if_it_never_reconnects_after_cluster_restart() {
    for (is_cold, connects) in [(true, false), (true, true), (false, false)] {
        let mut leader = new_leader();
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

/// Performs a cold start after which the other node does not reconnect.
fn restart_cluster(leader: &mut Cluster<Dispatcher>) {
    leader.tick(100);
    leader.begin_term(true);
    leader.tick(0);
    leader.fail();
    leader.tick(0);
    leader.commit();
}

#[test]
fn each_cluster_restart_resets_grace_period_of_down_node() {
    let mut leader = new_leader();
    leader.write(Write::NodeStatus(OTHER, down(Timestamp(1))));
    for _ in 0..2 {
        restart_cluster(&mut leader);
        assert!(leader.other().is_missing_after_cold_start());
        assert_eq!(leader.other().since, leader.now);
    }
}

#[test]
fn cluster_restart_keeps_the_pacing_of_replacements() {
    let mut leader = new_leader();
    let (replacement_wait, failed_at) = (Duration::from_hours(1), leader.now);
    leader.write(Write::NodeStatus(OTHER, NodeStatus { replacement_wait, ..down(failed_at) }));
    restart_cluster(&mut leader);
    let status = leader.other();
    assert!(status.is_missing_after_cold_start());
    assert_eq!(status.since.plus(status.replacement_wait), failed_at.plus(replacement_wait));
}

#[test]
fn truncated_volume_report_keeps_pinned_volumes() {
    let mut leader = new_leader();
    let mut volumes = VolumeList::from([("zz".to_owned(), Local.into())]);
    leader.receive(Incoming::Volumes(volumes.clone()));
    leader.commit();
    let pin = shoal_state::storage::pin_change(&leader.state, "removed", "zz", NODE);
    leader.write(Write::VolumePin(Box::new(pin)));
    volumes.extend((0..600).map(|number| (format!("{number:0250}"), Local.into())));
    leader.receive(Incoming::Volumes(volumes));
    assert!(!leader.commit().is_empty());
    assert!(leader.state.volume_pin("zz", "removed").is_some());
}
