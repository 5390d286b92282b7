//! Ranks the nodes for previews by what their branch would gain if it escaped from its container.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use shoal_model::{NodeId, Role};
use shoal_state::store::State;

/// Why previews avoid a node. Later variants are avoided more.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Exposure {
    PreviewBuildNode = 1,
    BuildNode = 2,
    Manager = 3,
}

impl Exposure {
    /// Returns the nodes that previews avoid.
    pub(super) fn of_nodes(state: &State) -> BTreeMap<NodeId, Self> {
        let managers = state.nodes().filter(|node| node.role == Role::Manager || node.manager.is_some());
        let mut nodes: BTreeMap<_, _> = managers.map(|node| (node.id, Self::Manager)).collect();

        for source in state.sources().iter() {
            let Some(node) = source.build_node else { continue };
            let exposure = if source.is_previews { Self::PreviewBuildNode } else { Self::BuildNode };
            let known = nodes.entry(node).or_insert(exposure);
            *known = exposure.max(*known);
        }
        nodes
    }
}

impl fmt::Display for Exposure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::PreviewBuildNode => "preview build node",
            Self::BuildNode => "build node",
            Self::Manager => "manager",
        })
    }
}
