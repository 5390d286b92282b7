//! Reports of container states. A node compares the records of its cluster containers with the
//! containers in its engine, and reports the differences. A manager validates and commits them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use shoal_model::{ClusterContainer, ContainerHealth, ContainerId, ContainerState, NodeId};
use shoal_state::store::{ContainerChange, State, Write};

use crate::attach::StandaloneContainer;

/// Maximum number of reports in one request.
pub const REPORTS_MAX: usize = 256;

/// What a node needs to know about one copy of a cluster container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerCopy {
    pub id: ContainerId,
    pub generation: u32,
    pub name: String,
    /// Empty if the creation has not been confirmed.
    pub engine_id: String,
    pub state: ContainerState,
    pub health: ContainerHealth,
}

impl From<&ClusterContainer> for ContainerCopy {
    fn from(container: &ClusterContainer) -> Self {
        let ClusterContainer { id, generation, state, health, .. } = *container;
        let (name, engine_id) = (container.name.clone(), container.engine_id.clone());
        Self { id, generation, name, engine_id, state, health }
    }
}

impl ContainerCopy {
    /// Returns whether an engine's container is this copy. The labels alone are not enough, because
    /// `docker commit` copies them. The engine ID alone is not enough either, because it was
    /// reported by an untrusted worker.
    #[must_use]
    pub fn matches(&self, listed: &StandaloneContainer) -> bool {
        let is_same =
            if self.engine_id.is_empty() { listed.name == self.name } else { listed.id == self.engine_id };
        is_same && listed.owner == Some((self.id, self.generation))
    }
}

/// A node's observation of one of its containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerReport {
    pub id: ContainerId,
    pub generation: u32,
    /// `None` if the container was removed.
    pub status: Option<(ContainerState, ContainerHealth)>,
}

/// Returns the differences between a node's records and its engine's containers.
///
/// `records` must be read *before* `listed`. Otherwise a container created in between would be
/// reported as removed.
#[must_use]
pub fn differences(records: &[ContainerCopy], listed: &[StandaloneContainer]) -> Vec<ContainerReport> {
    let statuses: BTreeMap<&str, _> =
        listed.iter().map(|found| (&*found.id, (found.state, found.health))).collect();
    let difference = |record: &ContainerCopy| {
        let status = statuses.get(&*record.engine_id).copied();
        let report = ContainerReport { id: record.id, generation: record.generation, status };
        (record.state.exists() && status != Some((record.state, record.health))).then_some(report)
    };
    records.iter().filter_map(difference).collect()
}

/// Returns the writes for the first [`REPORTS_MAX`] reports from `node`, at most one per container.
/// Skips a report if it changes nothing, or if it concerns another node's container, another
/// generation or a container that is still being created.
#[must_use]
pub fn accept_reports(state: &State, node: NodeId, reports: &[ContainerReport]) -> Vec<Write> {
    let mut seen = BTreeSet::new();
    let accept = |report: &ContainerReport| {
        let known = state.container(report.id).filter(|known| {
            known.node == Some(node) && known.generation == report.generation && known.state.exists()
        })?;
        let change = match report.status {
            None => ContainerChange::Remove,
            Some((state, health)) => {
                let health = if state == ContainerState::Running { health } else { ContainerHealth::None };
                let is_change = state.exists() && (state, health) != (known.state, known.health);
                is_change.then_some(ContainerChange::Report(state, health))?
            }
        };
        seen.insert(report.id).then(|| change.to(known))
    };
    reports.iter().take(REPORTS_MAX).filter_map(accept).collect()
}
