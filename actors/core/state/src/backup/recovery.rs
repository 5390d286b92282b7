//! The progress of a cluster that was restored from a backup.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_model::{
    MountKind, Node, NodeId, Role, Service, ServiceMode, Slot, Task, TaskState, Timestamp, has_latest_spec,
};

use super::{Awaited, BackupWrite};
use crate::storage::{pinned_volumes, storage_of_slot};
use crate::store::State;

/// Returns the first Raft and discovery index of a cluster that is restored at `now`.
///
/// The last index of the lost cluster is unknown, so the index is the time in microseconds. No
/// cluster commits a million changes per second, which also puts it above the indexes of earlier
/// restores. It stays below 2^53, the limit of exact numbers in many JSON clients, until 2255.
#[must_use]
pub fn epoch(backup: &State, now: Timestamp) -> u64 {
    now.0.saturating_mul(1000).max(backup.applied().max(backup.discovery_index()).saturating_add(1))
}

/// Returns why a held service is not released automatically, or `None` if it can be.
#[must_use]
pub fn obstacle(state: &State, service: &Service) -> Option<String> {
    let recovery = state.recovery()?;
    if recovery.is_collecting {
        return Some("waiting for the nodes to report their tasks".into());
    }
    let spec = &service.spec;
    let mut grants = spec.task.container.grants.iter();
    if let Some(grant) = grants.find(|grant| state.content(grant.content).is_none()) {
        return Some(format!(
            "{kind} {name} is newer than the backup: create it again, and update the service with \
             --{kind}-rm {name} --{kind}-add {name}",
            kind = grant.kind,
            name = grant.name
        ));
    }
    let writes = storage_of_slot(state, service, Slot::Replica(1)).is_writable;
    let runs_once = spec.mode.is_job() && !spec.is_scheduled();
    // The data of a global service never moves to another node.
    if !runs_once && (!writes || spec.mode == ServiceMode::Global || has_verified_data(state, service)) {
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

/// Returns whether all the data that a service writes is in stamped volumes, whose nodes have all
/// reported. Its tasks then start only on the current copies.
fn has_verified_data(state: &State, service: &Service) -> bool {
    let spec = &service.spec;
    let mounts = spec.task.container.mounts.iter().filter(|it| it.files.is_none());
    let written = mounts.filter(|it| !it.read_only && matches!(it.kind, MountKind::Bind | MountKind::Volume));
    let volumes = storage_of_slot(state, service, Slot::Replica(1)).volumes;
    let is_stamped =
        |name: &str| state.volume_pin(name, &spec.name).is_some_and(|it| it.claim.stamp.is_some());
    // The volumes of the image are not in the spec.
    let pins = volumes.iter().filter_map(|it| state.volume_pin(&it.name, &spec.name)?.implicit.as_ref());
    let of_image =
        pins.filter(|it| it.directory().is_none() && spec.task.container.mount_at(&it.target).is_none());
    written.count() + of_image.count()
        == volumes.iter().filter(|it| it.is_writable && is_stamped(&it.name)).count()
        && state.unlisted_nodes().next().is_none()
}

/// Returns the writes that release all held services without an [`obstacle`], and that promote the
/// former managers which have returned.
#[must_use]
pub fn releases(state: &State) -> Vec<BackupWrite> {
    let free = state.held_services().filter(|service| obstacle(state, service).is_none());
    // Any node may have the checkpoint that shows a demotion, and whoever has the CA key can forge
    // one.
    let is_certain =
        state.awaited_nodes().all(|(_, it)| it != Awaited::Report) && state.root_key_exposed().is_none();
    let former = state.recovery().filter(|_| is_certain).into_iter().flat_map(|it| &it.former_managers);
    // Until it has a worker's certificate, the node would start Raft with that of the old cluster.
    let is_back = |node: &&Arc<Node>| {
        !state.is_suspended(node.id) && node.role == Role::Worker && node.status.is_connected()
    };
    let returned =
        former.filter_map(|id| state.node(*id)).filter(is_back).map(|it| BackupWrite::Reinstate(it.id));
    free.map(|service| BackupWrite::Release(service.id)).chain(returned).collect()
}

/// Returns whether a host without a certificate may take over the identity of `node`.
#[must_use]
pub fn may_rejoin(state: &State, node: &Node) -> bool {
    node.manager.is_none() && state.recovery().and_then(|it| it.awaited(node.id)) == Some(Awaited::Report)
}

/// Returns the awaited node that a joining host was before it lost its data directory.
///
/// The name alone could be that of another host, which would never be fenced when it returns. One
/// that has lost its address to this host detects the duplicate ID by itself.
#[must_use]
pub fn former_identity(state: &State, hostname: &str, addr: &str) -> Option<NodeId> {
    let is_same = |node: &&Arc<Node>| {
        node.description.as_ref().is_some_and(|it| it.hostname == hostname && it.addr == addr)
    };
    let candidates = state.nodes().filter(|node| may_rejoin(state, node)).filter(is_same);
    candidates.max_by_key(|node| node.meta.created_at).map(|node| node.id)
}
