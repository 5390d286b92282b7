//! Finds the data whose last current copy is on certain nodes, and the best way to save it.

mod images;
mod pinned;
mod repository;
mod unpinned;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_model::{Node, NodeId, Timestamp};
use shoal_state::storage::{described, services_of};
use shoal_state::store::State;

use crate::volume_moves::name_of;

/// Data that would be lost with a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeData {
    pub node: NodeId,
    /// A text such as `volume data on h2`.
    pub name: String,
    /// The volumes that are saved together. Empty for other data.
    pub volumes: BTreeSet<String>,
    /// The services that these volumes pin to the node.
    pub services: Vec<String>,
    pub rescue: Rescue,
}

/// The way to save data. Each text gives the cause, and the remedy if there is one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Rescue {
    /// A move to a node that has a replica.
    Switch {
        target: NodeId,
        /// The copies from earlier moves that are no longer needed, and their nodes.
        retired: BTreeMap<String, NodeId>,
    },
    Move {
        target: NodeId,
    },
    /// Loses the writes during `lost`.
    Promote {
        target: NodeId,
        lost: Duration,
    },
    /// Loses the writes during `lost`. Without a target, it needs a new node.
    Restore {
        target: Option<NodeId>,
        lost: Duration,
    },
    /// The cluster is already saving it.
    InProgress(String),
    /// No remaining node can take it, but a new one might.
    NeedsNode(String),
    /// Only a user can save it, if anyone can.
    Impossible(String),
    /// The data is normally redundant, but the cluster cannot verify that.
    Optional(String),
}

/// Returns the data that only `nodes` have. No rescue has one of them as its target.
#[must_use]
pub fn node_data(state: &State, nodes: &[NodeId], now: Timestamp) -> Vec<NodeData> {
    let leaving = Leaving { state, nodes, now };

    let mut found = Vec::new();
    for node in state.nodes().filter(|node| nodes.contains(&node.id)) {
        found.extend(leaving.pinned_volumes(node));
        found.extend(leaving.unpinned_volumes(node));
        found.extend(leaving.last_replicas(node));
        found.extend(leaving.mounts(node));
        found.extend(leaving.containers(node));
        found.extend(leaving.built_images(node));
        found.extend(leaving.repository(node));
    }
    found.extend(leaving.uploads());
    found
}

/// A cluster that is about to lose `nodes`.
struct Leaving<'a> {
    state: &'a State,
    nodes: &'a [NodeId],
    now: Timestamp,
}

impl Leaving<'_> {
    fn stays(&self, node: NodeId) -> bool {
        !self.nodes.contains(&node)
    }

    fn remaining(&self) -> impl Iterator<Item = &Node> {
        self.state.nodes().map(|node| &**node).filter(move |node| self.stays(node.id))
    }

    /// Nodes do not report the anonymous volumes of cluster containers, nor the files in them.
    fn containers(&self, node: &Node) -> Option<NodeData> {
        let names = BTreeSet::from_iter(self.state.containers_of_node(node.id).map(|it| it.name.as_str()));
        let cause =
            "their own files and anonymous volumes are not moved: copy what you need with `docker cp`";

        let what = format!("data of the containers {}", crate::lists::listed(&names, 10));
        (!names.is_empty()).then(|| self.data(node.id, &what, Rescue::Optional(cause.to_owned())))
    }

    fn data(&self, node: NodeId, what: &str, rescue: Rescue) -> NodeData {
        let name = format!("{what} on {}", name_of(self.state, node));
        NodeData { node, name, volumes: BTreeSet::new(), services: Vec::new(), rescue }
    }

    fn volume_data(&self, node: NodeId, volumes: BTreeSet<String>, rescue: Rescue) -> NodeData {
        let names: Vec<_> = volumes.iter().map(|volume| described(self.state, volume)).collect();
        let services = services_of(self.state, &volumes, node).into_keys().map(str::to_owned).collect();
        NodeData { volumes, services, ..self.data(node, &format!("volume {}", names.join(", ")), rescue) }
    }
}
