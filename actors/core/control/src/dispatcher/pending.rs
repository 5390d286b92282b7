//! Buffers node reports until they are committed.

use std::collections::{BTreeMap, BTreeSet};

use shoal_model::{NetworkId, NodeDescription, NodeId, Timestamp};
use shoal_state::store::{Command, State, Write};

use super::{Reports, SessionId};

/// Maximum number of writes per command.
const COMMAND_WRITES_MAX: usize = 1_000;
/// Queue length at which a new acknowledgement replaces its node's earlier ones.
const ACKNOWLEDGEMENTS_MAX: usize = 1_024;

/// An acknowledgement to send once a session's reports are committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Acknowledgement {
    pub(super) node: NodeId,
    pub(super) session: SessionId,
    pub(super) number: u64,
}

/// Commands to propose together, and the follow-up work for when they complete.
#[derive(Debug, Clone)]
pub struct Batch {
    pub commands: Vec<Command>,
    pub(super) acknowledgements: Vec<Acknowledgement>,
    pub(super) cleared: BTreeSet<NodeId>,
    /// Nodes whose volumes this batch writes.
    pub(super) volumes: Vec<NodeId>,
    pub(super) has_statuses: bool,
    /// Recorded separately because the caller may take `commands` out of the batch.
    pub(super) has_commands: bool,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Pending {
    pub(super) reports: Reports,
    pub(super) acknowledgements: Vec<Acknowledgement>,
    pub(super) states: BTreeMap<NodeId, Vec<Write>>,
    pub(super) descriptions: Vec<(NodeId, NodeDescription)>,
    /// Removed networks that each node has cleaned up.
    pub(super) cleared: BTreeMap<NodeId, BTreeSet<NetworkId>>,
    pub(super) volumes: Vec<(NodeId, Write)>,
    /// Whether the next batch must contain a command, even an empty one. Once it is committed, no
    /// earlier batch that seemed to fail can still take effect.
    pub(super) needs_barrier: bool,
}

impl Pending {
    /// Queues an acknowledgement. It also covers all earlier messages of its session.
    pub(super) fn acknowledge(&mut self, acknowledgement: Acknowledgement) {
        if self.acknowledgements.len() >= ACKNOWLEDGEMENTS_MAX {
            self.acknowledgements.retain(|earlier| earlier.node != acknowledgement.node);
        }
        self.acknowledgements.push(acknowledgement);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.reports.is_empty()
            && self.acknowledgements.is_empty()
            && self.states.is_empty()
            && self.descriptions.is_empty()
            && self.cleared.is_empty()
            && self.volumes.is_empty()
            && !self.needs_barrier
    }

    /// Moves the buffered writes into commands of bounded size, in this order: volumes, nodes,
    /// cleared networks, tasks.
    pub(super) fn commands(&mut self, state: &State, term: u64, at: Timestamp) -> Vec<Command> {
        let command = |writes| Command { term: Some(term), at, expects: Vec::new(), writes };
        let mut of_nodes = std::mem::take(&mut self.states);
        for (node, description) in std::mem::take(&mut self.descriptions) {
            of_nodes.entry(node).or_default().push(Write::NodeDescription(node, description));
        }
        let known = of_nodes.into_iter().filter(|(node, _)| state.node(*node).is_some());
        // Volumes come first, so that they are known when their node becomes ready.
        let volumes = std::mem::take(&mut self.volumes).into_iter().map(|(_, write)| vec![write]);
        let barrier = self.needs_barrier.then(Vec::new);
        let writes = volumes.chain(known.map(|(_, writes)| writes)).chain(barrier);
        let mut commands: Vec<Command> = writes.map(command).collect();
        let cleared = self.cleared.iter().flat_map(|(node, networks)| {
            networks.iter().map(|network| Write::NetworkCleared { network: *network, node: *node })
        });
        let cleared: Vec<Write> = cleared.collect();
        commands.extend(cleared.chunks(COMMAND_WRITES_MAX).map(|writes| command(writes.to_vec())));
        loop {
            let writes = self.reports.drain(state, COMMAND_WRITES_MAX);
            if writes.is_empty() {
                return commands;
            }
            commands.push(command(writes));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_of_reports_queues_a_bounded_number_of_acknowledgements() {
        let of =
            |node, number| Acknowledgement { node: NodeId::from_u128(node), session: SessionId(1), number };
        let mut pending = Pending::default();
        pending.acknowledge(of(1, 7));
        (0..=10_000).for_each(|number| pending.acknowledge(of(2, number)));
        let queued = &pending.acknowledgements;
        assert!(queued.len() <= ACKNOWLEDGEMENTS_MAX);
        assert_eq!((queued.first(), queued.last()), (Some(&of(1, 7)), Some(&of(2, 10_000))));
    }
}
