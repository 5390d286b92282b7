//! Which managers answered, led or got a vote, and when.

use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_core::model::NodeId;
use shoal_core::time_scale::TimeScale;
use tokio::time::Instant;

/// A manager that answered within this time can be reached.
pub(in crate::raft) const REACHABLE_WITHIN: Duration = Duration::from_millis(1_500);

struct ReachabilityState {
    time_scale: TimeScale,
    answered: BTreeMap<NodeId, Instant>,
    leader: Option<NodeId>,
    leader_at: Instant,
    /// When it last sent a message, which packets alone do not replace for long.
    led_at: Instant,
    /// For whom this node voted last, and when.
    voted: Option<(NodeId, Instant)>,
}

/// For whom this node voted before.
pub(in crate::raft) struct LastVote(Option<(NodeId, Instant)>);

/// When the other managers last answered or led, and whom this node voted for.
pub(in crate::raft) struct PeerReachability(Mutex<ReachabilityState>);

impl PeerReachability {
    pub(in crate::raft) fn new(time_scale: TimeScale) -> Self {
        // A leader gets the usual time for its first message.
        Self(Mutex::new(ReachabilityState {
            time_scale,
            answered: BTreeMap::new(),
            leader: None,
            leader_at: Instant::now(),
            led_at: Instant::now(),
            voted: None,
        }))
    }

    fn inner(&self) -> MutexGuard<'_, ReachabilityState> {
        self.0.lock()
    }

    /// A node answered a call that was made then.
    pub(in crate::raft) fn answered(&self, node: NodeId, called_at: Instant) {
        let mut inner = self.inner();
        let at = inner.answered.entry(node).or_insert(called_at);
        *at = called_at.max(*at);
    }

    /// A message came from the leader.
    pub(in crate::raft) fn led_by(&self, leader: NodeId) {
        let mut inner = self.inner();
        inner.leader = Some(leader);
        inner.leader_at = Instant::now();
        inner.led_at = inner.leader_at;
    }

    pub(in crate::raft) fn has_been_led(&self) -> bool {
        self.inner().leader.is_some()
    }

    /// Packets of the leader came, if `last_packet` says when. They count as long as it also sends messages: a process may live that
    /// leads no more.
    pub(in crate::raft) fn look_for_leader(
        &self,
        last_packet: impl FnOnce(NodeId) -> Option<Instant>,
        within: Duration,
    ) {
        let leader = self.inner().leader;
        if let Some(at) = leader.and_then(last_packet) {
            let mut inner = self.inner();
            if inner.leader == leader && inner.led_at.elapsed() < within {
                inner.leader_at = inner.leader_at.max(at);
            }
        }
    }

    /// This node votes for that one. Returns what [`PeerReachability::restore_vote`] wants should it not do so after all.
    pub(in crate::raft) fn voted_for(&self, candidate: NodeId) -> LastVote {
        LastVote(self.inner().voted.replace((candidate, Instant::now())))
    }

    /// The vote was not given: the one before counts again.
    pub(in crate::raft) fn restore_vote(&self, LastVote(before): LastVote) {
        self.inner().voted = before;
    }

    /// Whether this node voted for another one within this time: that one should be given the chance.
    pub(in crate::raft) fn voted_for_other_than(&self, node: NodeId, within: Duration) -> bool {
        self.inner().voted.is_some_and(|(candidate, at)| candidate != node && at.elapsed() < within)
    }

    /// Time since a leader's last message, or since the start.
    pub(in crate::raft) fn leader_silence(&self) -> Duration {
        self.inner().leader_at.elapsed()
    }

    /// When the newest answered call of this node to `node` was made.
    pub(in crate::raft) fn last_answer(&self, node: NodeId) -> Option<Instant> {
        self.inner().answered.get(&node).copied()
    }

    /// All who answered, or led us, lately.
    pub(in crate::raft) fn reachable(&self) -> BTreeSet<NodeId> {
        let inner = self.inner();
        let within = inner.time_scale.of(REACHABLE_WITHIN);
        let answered = inner.answered.iter().filter(|(_, at)| at.elapsed() < within);
        let leader = inner.leader.filter(|_| inner.leader_at.elapsed() < within);
        answered.map(|(node, _)| *node).chain(leader).collect()
    }
}

/// Whether `in_favour` holds for more than half of each group.
pub(in crate::raft) fn majority(groups: &[BTreeSet<NodeId>], in_favour: impl Fn(NodeId) -> bool) -> bool {
    groups.iter().all(|group| group.iter().filter(|node| in_favour(**node)).count() * 2 > group.len())
}
