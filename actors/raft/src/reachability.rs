//! Tracks when other managers last responded, when the leader was last in contact, and this node's
//! last vote.

use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_model::NodeId;
use shoal_model::time_scale::TimeScale;
use tokio::time::Instant;

/// A manager that responded within this time counts as reachable.
pub(crate) const REACHABLE_WITHIN: Duration = Duration::from_millis(1_500);

struct ReachabilityState {
    time_scale: TimeScale,
    responded: BTreeMap<NodeId, Instant>,
    leader: Option<NodeId>,
    leader_at: Instant,
    /// Time of the leader's last Raft message. Transport packets advance `leader_at` only while
    /// this is recent.
    last_message_at: Instant,
    /// The last candidate that this node voted for, and when.
    voted: Option<(NodeId, Instant)>,
}

/// The vote that [`PeerReachability::voted_for`] replaced. It is restored if the new vote is not
/// granted after all.
pub(crate) struct LastVote(Option<(NodeId, Instant)>);

/// Contact times of other managers and the leader, and this node's last vote.
pub(crate) struct PeerReachability(Mutex<ReachabilityState>);

impl PeerReachability {
    pub(crate) fn new(time_scale: TimeScale) -> Self {
        // Start the leader timers now, so that a leader gets a full timeout for its first message.
        Self(Mutex::new(ReachabilityState {
            time_scale,
            responded: BTreeMap::new(),
            leader: None,
            leader_at: Instant::now(),
            last_message_at: Instant::now(),
            voted: None,
        }))
    }

    fn inner(&self) -> MutexGuard<'_, ReachabilityState> {
        self.0.lock()
    }

    /// Records that a node responded to a call sent at `called_at`.
    pub(crate) fn responded(&self, node: NodeId, called_at: Instant) {
        let mut inner = self.inner();
        let at = inner.responded.entry(node).or_insert(called_at);
        *at = called_at.max(*at);
    }

    /// Records a message from the leader.
    pub(crate) fn record_leader_message(&self, leader: NodeId) {
        let mut inner = self.inner();
        inner.leader = Some(leader);
        inner.leader_at = Instant::now();
        inner.last_message_at = inner.leader_at;
    }

    pub(crate) fn last_leader(&self) -> Option<NodeId> {
        self.inner().leader
    }

    /// Counts the leader's last transport packet as contact with the leader, but only if its last
    /// Raft message is more recent than `within`. Packets alone show that its process is alive, not
    /// that it is still the leader.
    pub(crate) fn record_leader_packet(
        &self,
        last_packet: impl FnOnce(NodeId) -> Option<Instant>,
        within: Duration,
    ) {
        let leader = self.inner().leader;
        if let Some(at) = leader.and_then(last_packet) {
            let mut inner = self.inner();
            if inner.leader == leader && inner.last_message_at.elapsed() < within {
                inner.leader_at = inner.leader_at.max(at);
            }
        }
    }

    /// Records a vote for `candidate`. Pass the result to [`PeerReachability::restore_vote`] if the
    /// vote is not granted after all.
    pub(crate) fn voted_for(&self, candidate: NodeId) -> LastVote {
        LastVote(self.inner().voted.replace((candidate, Instant::now())))
    }

    /// Restores the previous vote after a vote was not granted.
    pub(crate) fn restore_vote(&self, LastVote(before): LastVote) {
        self.inner().voted = before;
    }

    /// Returns whether this node voted for a candidate other than `node` within `within`. That
    /// candidate should get time to win.
    pub(crate) fn voted_for_other_than(&self, node: NodeId, within: Duration) -> bool {
        self.inner().voted.is_some_and(|(candidate, at)| candidate != node && at.elapsed() < within)
    }

    /// Returns the time since the last contact with a leader, or since startup.
    pub(crate) fn leader_silence(&self) -> Duration {
        self.inner().leader_at.elapsed()
    }

    /// Returns the send time of the latest call that `node` responded to.
    pub(crate) fn last_response(&self, node: NodeId) -> Option<Instant> {
        self.inner().responded.get(&node).copied()
    }

    /// Returns the managers that recently responded to this node, and the leader if it was recently
    /// in contact.
    pub(crate) fn reachable(&self) -> BTreeSet<NodeId> {
        let inner = self.inner();
        let within = inner.time_scale.of(REACHABLE_WITHIN);
        let responded = inner.responded.iter().filter(|(_, at)| at.elapsed() < within);
        let leader = inner.leader.filter(|_| inner.leader_at.elapsed() < within);
        responded.map(|(node, _)| *node).chain(leader).collect()
    }
}

/// Returns whether `predicate` holds for more than half of each voter set. There are two sets
/// during joint consensus.
pub(crate) fn majority(groups: &[BTreeSet<NodeId>], predicate: impl Fn(NodeId) -> bool) -> bool {
    groups.iter().all(|group| group.iter().filter(|node| predicate(**node)).count() * 2 > group.len())
}
