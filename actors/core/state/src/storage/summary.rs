//! Summarizes the volumes of the cluster for users and metrics.

use std::collections::{BTreeMap, BTreeSet};

use shoal_model::labels::Storage;
use shoal_model::{
    Availability, CopyFault, FoundCopy, MountKind, NodeId, NodeState, Service, Task, TaskState, VolumeClaim,
    VolumePin, VolumeScope,
};

use super::claims::data_fault;
use super::location::{VolumeConflict, pinned_volumes, requirement};
use crate::store::State;

/// Status of a volume, in increasing order of severity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum VolumeStatus {
    Unpinned,
    Pinned,
    NodeDrained,
    NodeDown,
    NodeRemoved,
    /// A task waits for the user to choose a node.
    Conflict,
    /// The pinned node has another or an older copy.
    Outdated,
    /// The pinned node does not have the volume.
    Missing,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeSummary {
    /// `Shared` if all copies are shared.
    pub scope: VolumeScope,
    pub status: VolumeStatus,
    /// The names of the services that mount the volume or have a pin on it.
    pub services: BTreeSet<String>,
    /// Pins by service name, including those implied by assigned tasks but not yet recorded.
    pub pins: BTreeMap<String, VolumePin>,
    pub conflict: Option<VolumeConflict>,
}

impl Default for VolumeSummary {
    fn default() -> Self {
        Self {
            scope: VolumeScope::Local,
            status: VolumeStatus::Unpinned,
            services: BTreeSet::new(),
            pins: BTreeMap::new(),
            conflict: None,
        }
    }
}

type Summaries = BTreeMap<String, VolumeSummary>;

/// Returns all volumes that a node has reported or that pin a task, by name.
#[must_use]
pub fn summaries(state: &State) -> BTreeMap<String, VolumeSummary> {
    let mut all = Summaries::new();
    for (name, volume) in state.volumes() {
        let summary = all.entry(name.to_owned()).or_default();
        let mut scopes = volume.copies.values().map(|copy| copy.scope);
        if !volume.copies.is_empty() && scopes.all(|scope| scope == VolumeScope::Shared) {
            summary.scope = VolumeScope::Shared;
        }
        summary.pins.clone_from(&volume.pins);
        summary.services.extend(volume.pins.keys().filter(|it| state.service_named(it).is_some()).cloned());
    }
    for service in state.regular_services().filter(|service| !service.spec.task.container.mounts.is_empty()) {
        add_service(state, service, &mut all);
    }
    for (name, summary) in &mut all {
        let fault = summary.pins.values().find_map(|pin| data_fault(state, name, pin.node));
        summary.conflict = fault.map(VolumeConflict::Data).or_else(|| summary.conflict.take());
        let of_pins = summary.pins.values().map(|pin| pin_status(state, pin));
        let conflict = summary.conflict.as_ref().map(|conflict| match conflict {
            VolumeConflict::Data(it) if it.fault == CopyFault::Missing => VolumeStatus::Missing,
            VolumeConflict::Data(_) => VolumeStatus::Outdated,
            _ => VolumeStatus::Conflict,
        });
        summary.status = of_pins.chain(conflict).max().unwrap_or(VolumeStatus::Unpinned);
    }
    all
}

fn add_service(state: &State, service: &Service, all: &mut Summaries) {
    let mounts = service.spec.task.container.mounts.iter().filter(|mount| mount.kind == MountKind::Volume);
    let mut mounted: BTreeSet<String> = mounts.map(|mount| mount.source.clone()).collect();
    for task in state.tasks_of_service(service.id).filter(|task| task.is_live()) {
        mounted.extend(Storage::of(task, &service.spec.labels).volumes.into_iter().map(|it| it.name));
        if let Some(node) = task.node_id.and_then(|id| state.node(id)) {
            for name in pinned_volumes(state, service, task) {
                let pin = VolumePin {
                    node: node.id,
                    hostname: node.hostname().to_owned(),
                    is_provisional: true,
                    claim: VolumeClaim::to(FoundCopy::Missing),
                    implicit: None,
                };
                all.entry(name).or_default().pins.entry(service.spec.name.clone()).or_insert(pin);
            }
        } else if let Err(conflict) = requirement(state, service, task) {
            let names = match &conflict {
                VolumeConflict::Ambiguous { volume, .. } | VolumeConflict::Unlisted { volume, .. } => {
                    vec![volume]
                }
                VolumeConflict::Data(fault) => vec![&fault.volume],
                VolumeConflict::Split { first, second, .. } => vec![first, second],
                VolumeConflict::Moving { .. } | VolumeConflict::TakingOver { .. } => Vec::new(),
            };
            for name in names {
                all.entry(name.clone()).or_default().conflict = Some(conflict.clone());
            }
        }
    }
    for name in mounted {
        if let Some(summary) = all.get_mut(&name) {
            summary.services.insert(service.spec.name.clone());
        }
    }
}

fn pin_status(state: &State, pin: &VolumePin) -> VolumeStatus {
    let Some(node) = state.node(pin.node) else { return VolumeStatus::NodeRemoved };
    if node.status.state == NodeState::Down {
        VolumeStatus::NodeDown
    } else if node.spec.availability == Availability::Drain {
        VolumeStatus::NodeDrained
    } else {
        VolumeStatus::Pinned
    }
}

/// Returns whether a task is blocked because its volume's node is unavailable, lacks the data or
/// must be chosen by the user.
#[must_use]
pub fn waits_for_volume(state: &State, task: &Task) -> bool {
    let Some(service) = state.service(task.service_id).filter(|_| task.is_live()) else { return false };
    if task.status.state >= TaskState::Assigned {
        let has_fault =
            |name: &String| task.node_id.is_some_and(|node| data_fault(state, name, node).is_some());
        return state.is_on_down_node(task) && !pinned_volumes(state, service, task).is_empty()
            || task.status.state < TaskState::Running && task.volumes.keys().any(has_fault);
    }
    let is_available = |id: &NodeId| state.node(*id).is_some_and(|node| node.is_schedulable());
    match requirement(state, service, task) {
        Ok(found) => found.nodes.is_some_and(|nodes| !nodes.iter().any(is_available)),
        Err(conflict) => {
            !matches!(conflict, VolumeConflict::Moving { .. } | VolumeConflict::TakingOver { .. })
        }
    }
}
