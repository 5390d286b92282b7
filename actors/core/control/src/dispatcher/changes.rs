//! Determines which nodes and routes a commit affects.

use std::collections::{BTreeMap, BTreeSet};

use shoal_agent::mesh::{DirtyRoutes, RouteTable};
use shoal_model::{NodeId, ObjectId, TaskId};
use shoal_state::dirty_set::DirtySet;
use shoal_state::store::{Event, EventKind, State};

/// A committed change to the state.
#[derive(Debug, Clone, Copy)]
pub enum Change<'a> {
    Events(&'a [Event]),
    /// A snapshot was installed, so anything may have changed.
    Unknown,
}

/// The parts of the state that a commit may have changed.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// Changed tasks, by their current or former node.
    pub(super) tasks: BTreeMap<NodeId, DirtySet>,
    /// Nodes whose role or address may have changed.
    pub(super) nodes: BTreeSet<NodeId>,
    /// Changed routes and their changed tasks.
    pub(super) routes: DirtyRoutes,
    pub(super) joined: Vec<NodeId>,
    /// Nodes whose status changed.
    pub(super) states: Vec<NodeId>,
    /// Whether a node joined or was removed.
    pub(super) members: bool,
    /// Whether the list of managers or removed nodes may have changed.
    pub(super) cluster: bool,
    /// Whether the cluster spec changed.
    pub(super) settings: bool,
    /// Whether a network was removed.
    pub(super) networks: bool,
}

impl Changes {
    /// Marks everything as changed for the nodes in `sessions`.
    pub(super) fn all(state: &State, routes: &RouteTable, sessions: impl Iterator<Item = NodeId>) -> Self {
        let nodes: BTreeSet<NodeId> = sessions.collect();
        Self {
            tasks: nodes.iter().map(|node| (*node, DirtySet::All)).collect(),
            nodes,
            routes: routes.all(state),
            joined: Vec::new(),
            states: state.nodes().map(|node| node.id).collect(),
            members: true,
            cluster: true,
            settings: true,
            networks: true,
        }
    }

    /// Collects the changes caused by `events`. `holders` maps each task to the node that it was
    /// sent to, because a deleted task is no longer in `state`.
    pub(super) fn of(
        state: &State,
        events: &[Event],
        routes: &RouteTable,
        holders: &BTreeMap<TaskId, NodeId>,
    ) -> Self {
        let mut changes = Self::default();
        for event in events {
            routes.touch(state, event.object, event.kind, &mut changes.routes);
            match event.object {
                ObjectId::Task(id) => {
                    let current_node = state.task(id).and_then(|task| task.node_id);
                    for node in holders.get(&id).copied().into_iter().chain(current_node) {
                        changes.tasks.entry(node).or_default().add(id);
                    }
                }
                ObjectId::Node(id) => changes.node(id, event.kind),
                ObjectId::Cluster => changes.settings = true,
                ObjectId::Network(_) => changes.networks |= event.kind == EventKind::Removed,
                ObjectId::Service(_)
                | ObjectId::Attachment(_)
                | ObjectId::Release(_)
                | ObjectId::Content(_)
                | ObjectId::Container(_) => {}
            }
        }
        changes
    }

    fn node(&mut self, node: NodeId, kind: EventKind) {
        self.cluster = true;
        self.members |= matches!(kind, EventKind::Created | EventKind::Removed);
        match kind {
            EventKind::StatusChanged => {
                self.states.push(node);
                return;
            }
            EventKind::Created => self.joined.push(node),
            _ => {}
        }
        self.nodes.insert(node);
    }
}
