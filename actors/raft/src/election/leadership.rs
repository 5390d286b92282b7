//! Publishes the current leadership to the rest of the node.

use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use shoal_faults::{Bug, is_injected};
use shoal_model::NodeId;
use shoal_model::cluster_size::PerNode;
use tokio::time::Instant;

use crate::consensus::{Consensus, Leadership};
use crate::reachability::REACHABLE_WITHIN;

/// Polling interval when nothing changes.
const TICK: Duration = Duration::from_millis(260);
/// Time that is added to the timeouts of elections. Every node reconnects after an election, so the
/// larger the cluster, the more a needless one costs.
const ALLOWANCE: PerNode = PerNode { step: Duration::from_millis(10), max: Duration::from_secs(3) };

/// State of this node's current term as leader.
#[derive(Default)]
struct LeaderTerm {
    term: u64,
    started_at: Option<Instant>,
    /// Whether the quorum was lost at the last check.
    interrupted: bool,
    /// The log index that must be applied before this node acts as leader.
    barrier: u64,
}

impl LeaderTerm {
    /// Records that this node is the leader of `term`, has a quorum, and that its log ends at index
    /// `last`. If the quorum had been lost, `barrier` moves to `last`: proposals from that period
    /// may commit only now, and must be applied before the node acts as leader again.
    fn observe(&mut self, term: u64, last: u64) {
        if self.term != term || self.started_at.is_none() {
            *self = Self { term, started_at: Some(Instant::now()), interrupted: false, barrier: last };
        } else if std::mem::take(&mut self.interrupted) {
            self.barrier = last;
        }
    }
}

/// Publishes leadership changes until Raft stops.
pub(crate) async fn follow(consensus: Arc<Consensus>) {
    let mut leader_term = LeaderTerm::default();
    let mut server = consensus.raft.server_metrics();
    let mut applied = consensus.view.applied.subscribe();
    loop {
        let nodes = consensus.view.state().active_nodes(ALLOWANCE.nodes_max());
        *consensus.net.allowance.lock() = consensus.timing.time_scale.of(ALLOWANCE.at(nodes));
        let now = consensus.current_leadership(&mut leader_term);
        let waiting = now.leader == Some(consensus.me) && !now.is_me;
        consensus.leadership.send_if_modified(|known| {
            let changed = *known != now;
            if changed {
                tracing::info!(node = %consensus.me, term = now.term, leader = ?now.leader, is_me = now.is_me, "leadership");
                *known = now;
            }
            changed
        });
        tokio::select! {
            biased;
            stopping = consensus.health.pause(consensus.timing.time_scale.of(TICK)) => if stopping { break },
            changed = server.changed() => if changed.is_err() { break },
            _ = applied.changed(), if waiting => {}
        }
        if consensus.raft.metrics().borrow().running_state.is_err() {
            break;
        }
    }
    consensus
        .leadership
        .send_modify(|known| *known = Leadership { term: known.term, ..Leadership::default() });
}

impl Consensus {
    /// Returns the [`ALLOWANCE`] for the current size of the cluster.
    pub(crate) fn allowance(&self) -> Duration {
        *self.net.allowance.lock()
    }

    /// Returns whether a majority of the voters responded to a call sent within `within`.
    pub(crate) fn has_quorum_contact(&self, within: Duration) -> bool {
        self.is_majority(|node| self.is_responsive(node, within))
    }

    /// Returns whether `predicate` holds for a majority of the voters.
    pub(crate) fn is_majority(&self, predicate: impl Fn(NodeId) -> bool) -> bool {
        let membership = Arc::clone(&self.raft.metrics().borrow().membership_config);
        crate::reachability::majority(membership.membership().get_joint_config(), predicate)
    }

    /// Returns whether a manager responded to a call sent within `within`. Incoming messages do not
    /// count, because they may have been queued while this process was suspended.
    pub(crate) fn is_responsive(&self, node: NodeId, within: Duration) -> bool {
        node == self.me || self.reachability.last_response(node).is_some_and(|at| at.elapsed() < within)
    }

    fn current_leadership(&self, leader_term: &mut LeaderTerm) -> Leadership {
        let (state, term, leader, last) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow();
            (metrics.state, metrics.current_term, metrics.current_leader, metrics.last_log_index.unwrap_or(0))
        };
        if state != ServerState::Leader {
            *leader_term = LeaderTerm::default();
            let is_recent = self.reachability.leader_silence()
                < self.timing.time_scale.of(REACHABLE_WITHIN) + self.allowance();
            return Leadership {
                term,
                leader: leader.filter(|id| *id != self.me && is_recent),
                is_me: false,
            };
        }
        let quorum_lost = self.timing.quorum_lost + self.allowance();
        let young = leader_term.term != term
            || leader_term.started_at.is_none_or(|started_at| started_at.elapsed() < quorum_lost);
        let deaf = is_injected(Bug::LeadsWithoutMajority);
        if !young && !deaf && !self.has_quorum_contact(quorum_lost) {
            leader_term.interrupted = true;
            return Leadership { term, leader: None, is_me: false };
        }
        leader_term.observe(term, last);
        let ours = self.view.last().is_some_and(|last| {
            last.index >= leader_term.barrier
                && last.leader_id.term == term
                && last.leader_id.node_id == self.me
        });
        Leadership { term, leader: Some(self.me), is_me: ours || is_injected(Bug::LeadsBeforeCaughtUp) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn barrier_moves_to_end_of_log_after_quorum_is_regained() {
        let mut leader_term = LeaderTerm::default();
        let mut barrier = |term, last, interrupted| {
            leader_term.interrupted |= interrupted;
            leader_term.observe(term, last);
            leader_term.barrier
        };
        assert_eq!([barrier(3, 10, false), barrier(3, 15, false)], [10, 10]);
        assert_eq!([barrier(3, 20, true), barrier(3, 25, false)], [20, 20]);
        assert_eq!([barrier(4, 30, false), barrier(4, 35, false)], [30, 30]);
    }
}
