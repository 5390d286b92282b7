//! Marks nodes as down or disconnected based on the failure detector.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_model::{NodeId, NodeState, NodeStatus, Timestamp};
use shoal_state::store::State;

use super::{Dispatcher, Message};
use crate::liveness::{DetectorConfig, Probe, Verdict, VerdictReason};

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
        for node in self.renewals.due(state, |node| self.sessions.contains_key(&node), now) {
            self.send(node, Message::Renew);
        }
        let majority = has_quorum_contact(&|node| self.detector.is_responsive(node, now));
        self.detector.set_majority(majority);
        if majority {
            self.mark_missing(state, now);
        }
        let mut declared = Vec::new();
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
            let status = if wanted == NodeState::Down && self.cold_start.missing.contains(&node) {
                NodeStatus::missing_after_cold_start(&conditions, now)
            } else {
                NodeStatus { conditions, ..NodeStatus::new(wanted, reason.to_string(), now) }
            };
            let is_new = self.set_status(state, node, status);
            if is_new && known.status.state != wanted {
                declared.push(DeclaredNode { node, state: wanted, reason });
            }
        }
        declared
    }

    /// Asks peers to probe suspected nodes and passes their results to the failure detector.
    fn probe(&mut self, state: &State, now: Timestamp) {
        let suspected: BTreeSet<NodeId> = self.detector.suspected(now).collect();
        self.probes.keep(&suspected);
        if suspected.is_empty() {
            return;
        }
        let is_in_contact = |node: &&NodeId| self.detector.is_responsive(**node, now);
        let peers: BTreeSet<NodeId> = self.sessions.keys().filter(is_in_contact).copied().collect();
        let DetectorConfig { silence, probe_timeout, .. } = *self.detector.config();
        for node in suspected {
            let addr = state.node(node).and_then(|node| Some(node.description.as_ref()?.addr.clone()));
            if let Some(addr) = addr
                && let Some(Probe { number, node, ask }) = self.probes.ask(node, &peers, silence, now)
            {
                for peer in ask {
                    self.send(
                        peer,
                        Message::Probe { number, node, addr: addr.clone(), within: probe_timeout },
                    );
                }
            }
            self.detector.peer_report(node, self.probes.report(node));
        }
    }
}
