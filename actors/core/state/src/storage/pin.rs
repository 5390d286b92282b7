//! Lets a user choose the node of a volume.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_model::labels::{Storage, files_volumes};
use shoal_model::{
    FoundCopy, Node, NodeId, ObjectId, PinCause, PinChange, Service, Slot, StopRecord, Task, TaskState,
    Timestamp, VolumePin, VolumeStamp,
};

use super::claims::{lost_writes, mounts};
use super::location::{node_names, pin_change, pinned_volumes, pinning_mounts};
use super::moves::{is_being_renamed, is_moving};
use crate::plan::Step;
use crate::store::{Expect, State, Write};

#[derive(Debug, Clone, Copy)]
pub struct PinRequest<'a> {
    pub volume: &'a str,
    pub node: &'a Node,
    /// If set, only this service's pin is changed.
    pub service: Option<&'a str>,
    /// Whether to accept a node that does not have the volume.
    pub allow_empty: bool,
    /// Whether to accept a copy that lacks some writes.
    pub force: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PinError {
    #[error("volume {0} not found")]
    NotFound(String),
    #[error(
        "node {node} has no volume {volume}: use `shoal volume move` to copy the data there, or pass \
         --allow-empty to start with an empty volume"
    )]
    NoCopy { volume: String, node: String },
    #[error(
        "{path} on node {node} is not known to have the data: use `shoal volume move` to copy it there, or \
         pass --force to use the directory as it is"
    )]
    UnknownDirectory { path: String, node: String },
    #[error("volume {volume} is pinned to several nodes ({nodes}): select a service with --service")]
    SeveralNodes { volume: String, nodes: String },
    #[error("service {service} is not pinned by volume {volume}")]
    NotPinned { volume: String, service: String },
    #[error("volume {volume} is in use by service {service}: use `shoal volume pin` to change its node")]
    InUse { volume: String, service: String },
    #[error("volume {0} is being moved: wait for the move, or run `shoal volume cancel {0}`")]
    Moving(String),
    #[error("node {node} has only an outdated copy of volume {volume}: see `shoal volume moves`")]
    Outdated { volume: String, node: String },
    #[error("{0}: pass --force to accept the loss")]
    LosesWrites(String),
    #[error(
        "volume {volume} would continue from a copy that may be older ({nodes}): choose it with \
         `shoal volume pin {volume} NODE`, or export it before you remove it"
    )]
    OtherCopies { volume: String, nodes: String },
}

/// Pins a volume to a node, and stops the pinned tasks on other nodes so that they are replaced on
/// the chosen one. No data is copied.
///
/// # Errors
/// Returns an error if the volume is unknown, the node does not have it and `allow_empty` is not
/// set, the request does not identify one pin, or writes would be lost and `force` is not set.
pub fn pin(state: &State, request: PinRequest<'_>, now: Timestamp) -> Result<Step, PinError> {
    let PinRequest { volume, node, service, allow_empty, force } = request;
    let tasks: Vec<&Arc<Task>> = pinned_tasks(state, volume).collect();
    let known = state.volume(volume);
    if known.is_none() && tasks.is_empty() {
        return Err(PinError::NotFound(volume.to_owned()));
    }
    if state.volume_moves().any(|it| it.phase.is_undecided() && it.volumes.contains(volume)) {
        return Err(PinError::Moving(volume.to_owned()));
    }
    if is_being_renamed(state, volume, node.id) {
        return Err(PinError::Outdated { volume: volume.to_owned(), node: node.name().to_owned() });
    }
    if !allow_empty && !known.is_some_and(|known| known.copies.contains_key(&node.id)) {
        let (volume, node) = (volume.to_owned(), node.name().to_owned());
        // A node reports a host directory only once a task has used it there.
        match known.and_then(|known| known.directory()) {
            Some(_) if force => {}
            Some(path) => return Err(PinError::UnknownDirectory { path: path.to_owned(), node }),
            None => return Err(PinError::NoCopy { volume, node }),
        }
    }
    let pins = || known.into_iter().flat_map(|known| &known.pins);
    let service_name = |task: &Task| state.service(task.service_id).map(|it| it.workload_name());
    let mut services: BTreeSet<&str> = pins().map(|(name, _)| name.as_str()).collect();
    let replicas = users(state, volume).filter(|task| matches!(task.slot, Slot::Replica(_)));
    services.extend(replicas.filter_map(|task| service_name(task)));
    // Ignore pins on removed nodes. Their data is no longer reachable, so overwriting them is safe.
    let nodes = pins().map(|(_, pin)| pin.node).filter(|node| state.node(*node).is_some());
    let nodes: BTreeSet<NodeId> = nodes.collect();
    match service {
        Some(service) if services.contains(service) => services = BTreeSet::from([service]),
        Some(service) => {
            return Err(PinError::NotPinned { volume: volume.to_owned(), service: service.to_owned() });
        }
        None if nodes.len() > 1 => {
            return Err(PinError::SeveralNodes {
                volume: volume.to_owned(),
                nodes: node_names(state, &nodes),
            });
        }
        None if services.is_empty() => drop(services.insert("")),
        None => {}
    }
    // An empty volume discards nothing if the data is already gone.
    let is_gone = known.is_none_or(|known| {
        known.copies.iter().all(|(id, copy)| *id != node.id && copy.stamp.is_none() && !nodes.contains(id))
    });
    let is_forced = force || allow_empty && is_gone;
    let lost = || services.iter().find_map(|service| lost_writes(state, volume, service, node.id));
    if !is_forced && let Some(lost) = lost() {
        return Err(PinError::LosesWrites(lost));
    }
    let change = |service: &&str| {
        let change = pin_change(state, service, volume, node.id);
        Write::VolumePin(Box::new(PinChange { cause: PinCause::User { is_forced }, ..change }))
    };
    let mut step = Step { expects: Vec::new(), writes: services.iter().map(change).collect() };
    let reason = format!("volume {volume} was pinned to node {}", node.name());
    let tasks = tasks.iter().filter(|task| service_name(task).is_some_and(|name| services.contains(name)));
    stop_tasks(&mut step, tasks.copied().filter(|task| task.node_id != Some(node.id)), &reason, now);
    Ok(step)
}

/// Adds the writes that stop `tasks`, so that they are replaced according to the pins.
pub(crate) fn stop_tasks<'a>(
    step: &mut Step,
    tasks: impl Iterator<Item = &'a Arc<Task>>,
    reason: &str,
    now: Timestamp,
) {
    for task in tasks {
        if task.node_id.is_none() {
            // Reject the step if the scheduler assigns this task first, because the task would then
            // have to be stopped too.
            step.expects.push(Expect::SpecVersion(ObjectId::Task(task.id), task.meta.spec_version));
        } else if task.is_live() {
            let record = StopRecord::new(now, reason.to_owned());
            step.writes.push(Write::TaskDesired(task.id, TaskState::Shutdown));
            step.writes.push(Write::TaskStopped(task.id, Box::new(record)));
        }
    }
}

/// Removes all pins of a volume that no task uses, for example after its node was permanently lost.
///
/// # Errors
/// Returns an error if the volume is unknown, moving or still pins a task, or if the next task
/// would then use another copy than the pinned one.
pub fn unpin(state: &State, volume: &str) -> Result<Step, PinError> {
    if let Some(task) = pinned_tasks(state, volume).next() {
        return Err(PinError::InUse { volume: volume.to_owned(), service: task.service_name.to_string() });
    }
    if is_moving(state, volume) {
        return Err(PinError::Moving(volume.to_owned()));
    }
    let known = state.volume(volume).ok_or_else(|| PinError::NotFound(volume.to_owned()))?;
    let is_lost = |pin: &VolumePin| pin.claim.stamp.is_some() && known.fault_on(pin.node).is_some();
    if !known.copies.is_empty() && known.pins.values().any(is_lost) {
        let nodes = node_names(state, &known.copies.keys().copied().collect());
        return Err(PinError::OtherCopies { volume: volume.to_owned(), nodes });
    }
    let writes = known.pins.iter().map(|(service, pin)| removal(volume, service, pin));
    Ok(Step { expects: Vec::new(), writes: writes.collect() })
}

/// Returns the writes that remove the pins to a copy which a user has removed from `node`. The next
/// task then starts with a new volume. Removing any other than the claimed copy changes nothing,
/// and neither does a removal during a move.
#[must_use]
pub fn forget(state: &State, volume: &str, node: NodeId, removed: FoundCopy) -> Vec<Write> {
    let Some(known) = state.volume(volume).filter(|_| !is_moving(state, volume)) else { return Vec::new() };
    let is_outdated = |(_, it): (_, VolumeStamp)| {
        removed.stamp().is_some_and(|removed| removed.id == it.id && removed.version() > it.version())
    };
    let has_outdated = known.unpinned_copies().any(is_outdated);
    let claimed = known.pins.iter().filter(|(_, pin)| pin.node == node && pin.claim.check(removed).is_ok());
    let change = |(service, pin): (&String, _)| match has_outdated {
        true => {
            let change = PinChange { cause: PinCause::Removal, ..pin_change(state, service, volume, node) };
            Write::VolumePin(Box::new(change))
        }
        false => removal(volume, service, pin),
    };
    claimed.map(change).collect()
}

/// Returns the writes that remove the pins to a ready node on which their volumes were never created.
/// Their services could otherwise not start once that node is removed.
#[must_use]
pub fn unpin_unused(state: &State, node: NodeId) -> Vec<Write> {
    let mut writes = Vec::new();
    if !state.has_reported_volumes(node) {
        return writes;
    }

    for (name, volume) in state.volumes().filter(|(_, volume)| !volume.copies.contains_key(&node)) {
        let unused = volume.pins.iter().filter(|(_, pin)| pin.node == node && pin.is_provisional);
        writes.extend(unused.map(|(service, pin)| removal(name, service, pin)));
    }
    writes
}

pub(super) fn removal(volume: &str, service: &str, pin: &VolumePin) -> Write {
    let (volume, service) = (volume.to_owned(), service.to_owned());
    Write::VolumePin(Box::new(PinChange {
        volume,
        service,
        from: Some(pin.node),
        to: None,
        cause: PinCause::Placement,
    }))
}

/// Returns the tasks that are meant to run and mount the volume, whether or not it pins them.
pub fn users<'a>(state: &'a State, volume: &'a str) -> impl Iterator<Item = &'a Arc<Task>> {
    state.tasks().filter(move |task| task.desired <= TaskState::Running && mounts(state, task, volume))
}

fn pinned_tasks<'a>(state: &'a State, volume: &'a str) -> impl Iterator<Item = &'a Arc<Task>> {
    users(state, volume).filter(move |task| {
        let is_pinned =
            |it: &Arc<Service>| pinning_mounts(state, it, task).iter().any(|it| it.name == volume);
        state.service(task.service_id).is_some_and(is_pinned)
    })
}

/// Returns [`shoal_model::VolumeCopy::created_by`] for volumes that have just appeared on a node,
/// by volume name.
#[must_use]
pub fn creators(state: &State, node: NodeId) -> BTreeMap<String, String> {
    let (mut creators, mut pinned) = (BTreeMap::new(), Vec::new());
    for task in state.tasks_of_node(node).filter(|_| state.has_reported_volumes(node)) {
        let Some(service) = state.service(task.service_id) else { continue };
        let volumes = Storage::of(task, &service.spec.labels).volumes;
        let names = volumes.into_iter().map(|mount| mount.name).chain(files_volumes(task).map(str::to_owned));
        creators.extend(names.map(|name| (name, service.workload_name().to_owned())));
        pinned.extend(pinned_volumes(state, service, task));
    }
    for name in pinned {
        creators.remove(&name);
    }
    creators
}
