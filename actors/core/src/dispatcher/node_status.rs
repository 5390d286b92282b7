//! The leader's verdicts on nodes: which are down or disconnected.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{Dispatcher, Message};
use crate::liveness::{DetectorConfig, Probe, Verdict, VerdictReason};
use crate::model::{NodeId, NodeState, NodeStatus, Timestamp};
use crate::store::State;

/// A node that was found down or disconnected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Declared {
    pub node: NodeId,
    /// Its state from now on.
    pub state: NodeState,
    pub reason: VerdictReason,
}

impl Dispatcher {
    /// A node stops, and its containers run on: it has some time to be back.
    pub fn stops(&mut self, node: NodeId) {
        self.detector.stops(node);
    }

    /// Judge which nodes are up, `late` after that should have been done. `hears_majority` tells whether raft, or the
    /// function that it is given, hears a majority of the managers.
    pub fn tick(
        &mut self,
        state: &State,
        now: Timestamp,
        late: Duration,
        hears_majority: impl FnOnce(&dyn Fn(NodeId) -> bool) -> bool,
    ) -> Vec<Declared> {
        self.detector.on_tick(now, late);
        self.probe(state, now);
        self.check_reachability(state, now);
        for node in self.renewals.due(state, |node| self.sessions.contains_key(&node), now) {
            self.send(node, Message::Renew);
        }
        let majority = hears_majority(&|node| self.detector.hears(node, now));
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
            let conditions = self.status(state, node).map(NodeStatus::conditions).unwrap_or_default();
            let status = if wanted == NodeState::Down && self.cold_start.missing.contains(&node) {
                NodeStatus::missing_after_cold_start(&conditions, now)
            } else {
                NodeStatus::with_conditions(wanted, &reason.to_string(), &conditions, now)
            };
            let is_new = self.set_status(state, node, status);
            if is_new && known.status.state != wanted {
                declared.push(Declared { node, state: wanted, reason });
            }
        }
        declared
    }

    /// Have others look for the nodes that this leader does not hear, and give the detector what they found.
    fn probe(&mut self, state: &State, now: Timestamp) {
        let in_doubt: BTreeSet<NodeId> = self.detector.in_doubt(now).collect();
        self.probes.keep(&in_doubt);
        if in_doubt.is_empty() {
            return;
        }
        let is_heard = |node: &&NodeId| self.detector.hears(**node, now);
        let peers: BTreeSet<NodeId> = self.sessions.keys().filter(is_heard).copied().collect();
        let DetectorConfig { silence, answer, .. } = *self.detector.config();
        for node in in_doubt {
            let addr = state.node(node).and_then(|node| Some(node.description.as_ref()?.addr.clone()));
            if let Some(addr) = addr
                && let Some(Probe { number, node, ask }) = self.probes.ask(node, &peers, silence, now)
            {
                for peer in ask {
                    self.send(peer, Message::Probe { number, node, addr: addr.clone(), within: answer });
                }
            }
            self.detector.peer_report(node, self.probes.report(node));
        }
    }
}
