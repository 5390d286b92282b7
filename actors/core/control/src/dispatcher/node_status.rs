//! Marks nodes as down or disconnected based on the failure detector.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_model::{NodeId, NodeState, NodeStatus, Timestamp};
use shoal_state::store::State;

use super::{Dispatcher, Message};
use crate::liveness::{Probe, ReplacementQueue, Verdict, VerdictReason};

/// A node that was newly declared down or disconnected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeclaredNode {
    pub node: NodeId,
    /// The node's new state.
    pub state: NodeState,
    pub reason: VerdictReason,
}

impl Dispatcher {
    /// Records that a node's daemon is stopping while its containers keep running. The node gets a
    /// grace period to return.
    pub fn stops(&mut self, node: NodeId) {
        self.detector.stops(node);
    }

    /// Records that a node has asked for a session, and that no quorum has confirmed the leader in
    /// time. The silence that follows is not the node's fault.
    pub fn keep_waiting_for(&mut self, node: NodeId, now: Timestamp) {
        self.detector.keep_waiting_for(node, now);
    }

    /// Names the leader's own node, and its predecessor. That one is probed at once, because its
    /// silence has probably caused the election.
    pub fn set_leaders(&mut self, own: Option<NodeId>, former: Option<NodeId>) {
        self.detector.set_leader(own);
        former.into_iter().for_each(|node| self.detector.suspect(node));
    }

    /// Runs periodic failure detection and returns the nodes newly declared down or disconnected.
    ///
    /// `late` is how overdue this tick is. `has_quorum_contact` must return whether the leader is
    /// in contact with a majority of the managers. Its argument returns whether a node's session is
    /// responsive.
    pub fn tick(
        &mut self,
        state: &State,
        now: Timestamp,
        late: Duration,
        has_quorum_contact: impl FnOnce(&dyn Fn(NodeId) -> bool) -> bool,
    ) -> Vec<DeclaredNode> {
        self.detector.on_tick(now, late);
        self.probe(state, now);
        self.check_reachability(state, now);
        self.reject_withheld(state, now);
        for node in self.renewals.due(state, |node| self.sessions.contains_key(&node), now) {
            self.send(node, Message::Renew);
        }
        let majority = has_quorum_contact(&|node| self.detector.is_responsive(node, now));
        self.detector.set_majority(majority);
        if majority {
            self.mark_missing(state, now);
        }
        let (mut declared, mut replacements) = (Vec::new(), None);
        for (node, verdict, reason) in self.detector.decide(now) {
            let Some(known) = state.node(node) else { continue };
            let wanted = match verdict {
                Verdict::Up => continue,
                Verdict::Unreachable => NodeState::Disconnected,
                Verdict::Down => NodeState::Down,
            };
            if wanted == NodeState::Down {
                self.end(node);
            }
            let conditions = self.status(state, node).map(|it| it.conditions.clone()).unwrap_or_default();
            let mut status = if wanted == NodeState::Down && self.cold_start.missing.contains(&node) {
                NodeStatus::missing_after_cold_start(&conditions, now)
            } else {
                NodeStatus { conditions, ..NodeStatus::new(wanted, reason.to_string(), now) }
            };
            if wanted == NodeState::Down && self.status(state, node).is_some_and(|it| it.state != wanted) {
                let queue = replacements.get_or_insert_with(|| self.replacement_queue(state, now));
                status.replacement_wait = queue.push();
            }
            let is_new = self.set_status(state, node, status);
            if is_new && known.status.state != wanted {
                declared.push(DeclaredNode { node, state: wanted, reason });
            }
        }
        declared
    }

    fn replacement_queue(&self, state: &State, now: Timestamp) -> ReplacementQueue {
        let status = |id| Some((self.status(state, id)?, self.detector.is_responsive(id, now)));
        ReplacementQueue::new(state.nodes().filter_map(|node| status(node.id)), now)
    }

    /// Returns the nodes that have a session and are not overdue.
    pub(super) fn responsive_nodes(&self, now: Timestamp) -> BTreeSet<NodeId> {
        self.sessions.keys().copied().filter(|node| self.detector.is_responsive(*node, now)).collect()
    }

    /// Asks peers to probe suspected nodes and passes their results to the failure detector.
    fn probe(&mut self, state: &State, now: Timestamp) {
        let address = |node| Some(&state.node(node)?.description.as_ref()?.addr);
        let suspected: BTreeSet<_> =
            self.detector.suspected(now).filter(|it| address(*it).is_some()).collect();
        let peers = if suspected.is_empty() { BTreeSet::new() } else { self.responsive_nodes(now) };
        let (within, every) = self.detector.probe_timing();
        for Probe { number, node, ask } in self.probes.ask(&suspected, &peers, every, now) {
            for peer in ask {
                let addr = address(node).cloned().unwrap_or_default();
                self.send(peer, Message::Probe { number, node, addr, within });
            }
        }
        for node in suspected {
            self.detector.peer_report(node, self.probes.report(node));
        }
    }
}
