//! The progress of a cluster that was restored from a backup.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::BackupKey;
use super::checkpoint::Record;
use crate::model::{NodeId, Service, ServiceId, ServiceMode, Slot, Task, TaskId, TaskState, Timestamp};
use crate::orchestrator::has_latest_spec;
use crate::storage::{Storage, pinned_volumes};
use crate::store::{ObjectId, State};

/// Returns the first Raft and discovery index of a cluster that is restored at `now`.
///
/// Nobody knows how far the lost cluster has counted, so the index is the time in microseconds. No
/// cluster commits a million changes per second, which also puts it above the indexes of earlier
/// restores. It stays below 2^53, the limit of exact numbers in many JSON clients, until 2255.
#[must_use]
pub fn epoch(backup: &State, now: Timestamp) -> u64 {
    now.0.saturating_mul(1000).max(backup.applied().max(backup.discovery_index()).saturating_add(1))
}

/// The reason that a node gets no session from a restored cluster. Its containers keep running.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Awaited {
    /// The node has not responded yet.
    Report,
    /// The node runs this many containers that belong to no known task. A session would remove them.
    Confirmation(usize),
}

/// The most recent restore. It is kept after all nodes and services have recovered.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// See [`epoch`].
    pub epoch: u64,
    /// The Raft index of the backup.
    pub backup_index: u64,
    pub backup_at: Timestamp,
    pub restored_at: Timestamp,
    /// Whether the leader is still waiting for the first reports. Until then, it manages no tasks.
    pub is_collecting: bool,
    /// The other managers of the backup, which are presumably lost.
    pub former_managers: BTreeSet<NodeId>,
    pub(crate) awaited: BTreeMap<NodeId, Awaited>,
    /// The nodes that an earlier restore still awaited when the backup was taken. The backup may
    /// lack their tasks, although its index is higher than that of their checkpoints.
    pub(crate) never_recovered: BTreeSet<NodeId>,
    /// The services whose tasks are neither created nor stopped.
    pub(crate) held: BTreeSet<ServiceId>,
    /// Tasks that are running according to the state, but not according to their node.
    pub(crate) exited: BTreeSet<TaskId>,
    /// For each restored or merged node, network and service: its new spec version, and the index of
    /// its last change in the lost cluster.
    pub(crate) versions: BTreeMap<ObjectId, (u64, u64)>,
    /// The index as of which the pins of each volume are known, if it is later than the backup.
    pub(crate) pins: BTreeMap<String, u64>,
}

impl Recovery {
    /// Returns what a node is awaited for, if anything.
    #[must_use]
    pub fn awaited(&self, node: NodeId) -> Option<Awaited> {
        self.awaited.get(&node).copied()
    }
}

/// The tasks of a node, as sent to a restored cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub node: NodeId,
    /// The tasks whose containers are running.
    pub running: BTreeSet<TaskId>,
    /// The unfinished tasks in the node's checkpoint.
    pub assigned: BTreeSet<TaskId>,
    /// The tasks that the lost cluster wanted to stop.
    pub obsolete: BTreeSet<TaskId>,
}

/// A change to the backup key or to the [`Recovery`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupWrite {
    /// Sets the key. Ignored if there is one, unless `replaces` is set.
    Key {
        key: BackupKey,
        replaces: bool,
    },
    /// Merges a record from a checkpoint with this index. Where objects conflict, the newer one wins.
    Merge {
        index: u64,
        record: Record,
    },
    /// Ends the wait for a node whose checkpoint has been merged.
    Reported(Report),
    /// Ends the wait for the first reports.
    Collected,
    Release(ServiceId),
    /// Gives a session to a node that waits for [`Awaited::Confirmation`].
    Confirm(NodeId),
}

impl State {
    /// Returns the backup key, or `None` if backups have not been set up.
    #[must_use]
    pub fn backup_key(&self) -> Option<&BackupKey> {
        self.backups().0
    }

    /// Returns the most recent restore, if there was one.
    #[must_use]
    pub fn recovery(&self) -> Option<&Recovery> {
        self.backups().1
    }

    /// See [`Recovery::is_collecting`].
    #[must_use]
    pub fn is_collecting_reports(&self) -> bool {
        self.recovery().is_some_and(|recovery| recovery.is_collecting)
    }

    /// Returns whether a restore keeps the tasks of a service from being created or stopped.
    #[must_use]
    pub fn is_held(&self, service: ServiceId) -> bool {
        self.recovery().is_some_and(|recovery| recovery.held.contains(&service))
    }

    pub fn held_services(&self) -> impl Iterator<Item = &Service> {
        let held = self.recovery().into_iter().flat_map(|recovery| &recovery.held);
        held.filter_map(|id| self.service(*id)).map(AsRef::as_ref)
    }

    /// Returns the members that have not recovered from a restore.
    pub fn awaited_nodes(&self) -> impl Iterator<Item = (NodeId, Awaited)> {
        let awaited = self.recovery().into_iter().flat_map(|recovery| &recovery.awaited);
        awaited.filter(|(id, _)| self.node(**id).is_some()).map(|(id, awaited)| (*id, *awaited))
    }

    /// Returns whether this state may be older than what a node runs, so that the node must not act
    /// on it.
    #[must_use]
    pub fn is_suspended(&self, node: NodeId) -> bool {
        self.recovery().is_some_and(|it| it.is_collecting || it.awaited.contains_key(&node))
    }
}

/// Returns why a held service is not released automatically, or `None` if it can be.
#[must_use]
pub fn obstacle(state: &State, service: &Service) -> Option<String> {
    let recovery = state.recovery()?;
    if recovery.is_collecting {
        return Some("waiting for the nodes to report their tasks".into());
    }
    let spec = &service.spec;
    let mut grants = spec.task.container.options.grants.iter();
    if let Some(grant) = grants.find(|grant| state.content(grant.content).is_none()) {
        return Some(format!(
            "{kind} {name} is newer than the backup: create it again, and update the service with \
             --{kind}-rm {name} --{kind}-add {name}",
            kind = grant.kind,
            name = grant.name
        ));
    }
    let writes = Storage::of_slot(service.id, spec, Slot::Replica(1)).is_writable;
    let runs_once = spec.mode.is_job() && !spec.is_scheduled();
    // The data of a global service never moves to another node.
    if !runs_once && (!writes || spec.mode == ServiceMode::Global) {
        return None;
    }
    if spec.is_scheduled() {
        return Some("the job writes to storage that may have moved after the backup".into());
    }
    let is_found = |task: &Task| {
        let Some(node) = task.node_id.filter(|node| state.node(*node).is_some()) else { return false };
        let is_at_home =
            |volume: &String| state.volume_pin(volume, &spec.name).is_none_or(|pin| pin.node == node);
        task.is_live()
            && task.status.has_started()
            && !recovery.awaited.contains_key(&node)
            && !recovery.exited.contains(&task.id)
            && pinned_volumes(state, service, task).iter().all(is_at_home)
    };
    let is_done =
        |task: &Task| runs_once && task.status.state == TaskState::Complete && has_latest_spec(service, task);
    let tasks = state.tasks_of_service(service.id).filter(|task| is_found(task) || is_done(task));
    let found = tasks.map(|task| task.slot).collect::<BTreeSet<_>>().len() as u64;
    let wanted = spec.mode.slots().unwrap_or_else(|| {
        let slots = state.tasks_of_service(service.id).map(|task| task.slot);
        slots.collect::<BTreeSet<_>>().len().max(1) as u64
    });
    (found < wanted).then(|| match runs_once {
        true => format!("{found} of {wanted} tasks were found: the others may have run after the backup"),
        false => format!("{found} of {wanted} tasks were found: the data may have moved after the backup"),
    })
}

/// Returns a volume that is pinned to a node which no longer has it. The service would start with
/// an empty one.
#[must_use]
pub fn missing_volume<'a>(state: &'a State, service: &Service) -> Option<&'a str> {
    let is_missing =
        |name: &&str| state.volume_pin(name, &service.spec.name).is_some_and(|pin| pin.is_deleted);
    state.volumes().map(|(name, _)| name).find(is_missing)
}

/// Returns the writes that release all held services without an [`obstacle`].
#[must_use]
pub fn releases(state: &State) -> Vec<BackupWrite> {
    let free = state.held_services().filter(|service| obstacle(state, service).is_none());
    free.map(|service| BackupWrite::Release(service.id)).collect()
}
