//! What nodes reported, until it is committed.

use std::collections::{BTreeMap, BTreeSet};

use super::{Reports, SessionId};
use crate::model::{NetworkId, NodeDescription, NodeId, Timestamp};
use crate::store::{Command, State, Write};

/// Status writes in one command.
const COMMAND_WRITES_MAX: usize = 1_000;

/// Reports of a session that are acknowledged once they are committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Acknowledgement {
    pub(super) node: NodeId,
    pub(super) session: SessionId,
    pub(super) number: u64,
}

/// Commands to be proposed together, and what follows from their end.
#[derive(Debug, Clone)]
pub struct Batch {
    pub commands: Vec<Command>,
    pub(super) acknowledgements: Vec<Acknowledgement>,
    pub(super) cleared: BTreeSet<NodeId>,
    /// The nodes whose volumes it writes.
    pub(super) volumes: Vec<NodeId>,
    pub(super) has_statuses: bool,
    /// The caller may take `commands` out of the batch.
    pub(super) has_commands: bool,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Pending {
    pub(super) reports: Reports,
    pub(super) acknowledgements: Vec<Acknowledgement>,
    pub(super) states: BTreeMap<NodeId, Vec<Write>>,
    pub(super) descriptions: Vec<(NodeId, NodeDescription)>,
    /// Removed networks of which these nodes have nothing any more.
    pub(super) cleared: BTreeMap<NodeId, BTreeSet<NetworkId>>,
    pub(super) volumes: Vec<(NodeId, Write)>,
    /// The batch must have a command, even if it is empty.
    pub(super) needs_barrier: bool,
}

impl Pending {
    pub(super) fn is_empty(&self) -> bool {
        self.reports.is_empty()
            && self.acknowledgements.is_empty()
            && self.states.is_empty()
            && self.descriptions.is_empty()
            && self.cleared.is_empty()
            && self.volumes.is_empty()
            && !self.needs_barrier
    }

    /// All of it as commands of bounded size: volumes, nodes, cleared networks, then tasks.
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
