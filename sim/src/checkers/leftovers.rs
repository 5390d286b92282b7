//! Checks a recovered cluster for leaks, such as orphaned containers, subnets of removed networks
//! and excess task history.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_agent::attach::StandaloneContainer;
use shoal_model::{Node, Role, TaskId, TaskState, UnlockKey, is_assigned_to_node};
use shoal_raft::encryption_key_id;
use shoal_raft::inspect::{KEY, data_keys};
use shoal_state::store::State;

use crate::storage::disk::Files;
use crate::world::host::Host;

pub(super) fn node_on<'a>(host: &Host, state: &'a State) -> Option<&'a Arc<Node>> {
    let name = format!("h{}", host.number);
    state.nodes().find(|node| node.hostname() == name)
}

/// Reports a host that still holds secrets or configs of a finished task.
#[must_use]
pub(super) fn files(hosts: &[Host], state: &State) -> Option<String> {
    hosts.iter().find_map(|host| {
        let is_alive = |id: &TaskId| state.task(*id).is_some_and(|task| !task.status.state.is_terminal());
        let id = host.engine.given().into_iter().find(|id| !is_alive(id))?;
        Some(format!("h{} still has the secrets of terminated task {id}", host.number))
    })
}

/// Reports a container that does not belong to a task assigned to its host.
#[must_use]
pub(super) fn containers(hosts: &[Host], state: &State) -> Option<String> {
    hosts.iter().find_map(|host| {
        let node = node_on(host, state)?;
        let id = host.engine.all().into_iter().find(|id| {
            let task = state.task(*id);
            // A finished task's container may be kept for its logs, but must not be running.
            task.is_none_or(|task| {
                !is_assigned_to_node(task, node.id)
                    || task.status.state.is_terminal() && host.engine.is_serving(*id)
            })
        })?;
        Some(format!("h{} has a container of task {id}, which is no longer assigned to it", host.number))
    })
}

/// Reports a removed network whose subnet is still reserved or whose bridge still exists on a host.
#[must_use]
pub(super) fn bridges(hosts: &[Host], state: &State) -> Option<String> {
    if let Some(network) = state.retired_networks().next() {
        return Some(format!("network {:?} was removed, but its subnet is still reserved", network.name));
    }
    hosts.iter().find_map(|host| {
        let gone = host.engine.bridges().into_iter().find(|network| state.network(network.id).is_none())?;
        Some(format!("h{} has a bridge of removed network {:?}", host.number, gone.name))
    })
}

/// Reports a standalone container attachment that has no container, or an attachment that was
/// granted but is missing from the cluster state.
#[must_use]
pub(super) fn attachments(hosts: &[Host], state: &State) -> Option<String> {
    if let Some(orphan) = state.attachments().find(|attachment| state.node(attachment.node).is_none()) {
        return Some(format!("attachment {} belongs to a removed node", orphan.id));
    }
    hosts.iter().find_map(|host| {
        let (node, standalone) = (node_on(host, state)?.id, &host.engine.standalone);
        let wrong =
            state.attachments_of_node(node).find_map(|attachment| standalone.matches(attachment).err());
        let lost = || {
            standalone
                .acknowledged_containers(node)
                .into_iter()
                .find(|container| !is_attached(container, state))
        };
        let why = wrong.or_else(|| {
            lost().map(|lost| format!("container {} lost its attachments to {:?}", lost.id, lost.networks))
        })?;
        Some(format!("h{}: {why}", host.number))
    })
}

/// Returns whether the state records an attachment for each of the container's networks.
fn is_attached(container: &StandaloneContainer, state: &State) -> bool {
    let known = container.attachment.and_then(|id| state.attachment(id));
    let names =
        known.map_or(&[][..], |known| &known.networks).iter().map(|membership| &*membership.network.name);
    let names: BTreeSet<&str> = names.collect();
    container.networks.iter().all(|name| names.contains(&**name))
}

/// Path of a node's private key file.
const OWN_KEY: &str = "identity/node.key";

/// Reports a data directory whose keys are not locked as the cluster's autolock setting requires.
#[must_use]
pub(super) fn locks(hosts: &[Host], state: &State) -> Option<String> {
    hosts.iter().find_map(|host| {
        let manages = node_on(host, state)?.spec.role == Role::Manager;
        let wanted = state.unlock_key().filter(|_| manages);
        // No disk version equals `u64::MAX`, so the files are always read.
        let (_, ring) = host.disk.inspect_at(u64::MAX, |files| is_locked(files, wanted))?;
        let sealed = |files: &Files| files.get(OWN_KEY).map(|bytes| encryption_key_id(bytes).is_some());
        let (_, own) = host.files.inspect_at(u64::MAX, sealed)?;
        let wanted = Some(wanted.is_some());
        let is_consistent = (!manages || ring == wanted) && own == wanted;
        (!is_consistent).then(|| {
            let number = host.number;
            format!("h{number}: data keys locked: {ring:?}, node key locked: {own:?}, expected {wanted:?}")
        })
    })
}

/// Returns whether the data keys are locked, or `None` if they are missing or locked with a key
/// other than `wanted`.
fn is_locked(files: &Files, wanted: Option<&UnlockKey>) -> Option<bool> {
    let bytes = files.get(KEY)?;
    let keys: Vec<UnlockKey> = wanted.cloned().into_iter().collect();
    data_keys(bytes, &keys).map(|_| encryption_key_id(bytes).is_some())
}

/// Reports a slot with more finished tasks than the history limit allows.
#[must_use]
pub(super) fn history(state: &State) -> Option<String> {
    let limit = state.cluster().map_or(5, |cluster| cluster.spec.task_history_limit);
    state.services().find_map(|service| {
        let mut ended: BTreeMap<_, u64> = BTreeMap::new();
        for task in state.tasks_of_service(service.id) {
            if task.desired == TaskState::Shutdown && task.status.state.is_terminal() {
                *ended.entry(task.slot).or_default() += 1;
            }
        }
        // The limit also allows for the tasks that the restart policy counts and for the task from
        // before an update.
        let most = limit + service.spec.task.restart.max_attempts + 1;
        let (slot, count) = ended.into_iter().find(|(_, count)| *count > most)?;
        Some(format!(
            "slot {slot:?} of service {:?} retains {count} terminated tasks, but the limit is {most}",
            service.spec.name
        ))
    })
}

#[cfg(test)]
mod tests {
    use shoal_model::{
        EndpointSpec, Service, ServiceId, ServiceMode, ServiceSpec, Slot, Task, TaskId, TaskStatus,
    };
    use shoal_state::store::{Command, Write};

    use super::*;

    #[test]
    fn task_history_above_limit_is_reported() {
        let id = ServiceId::from_u128(1);
        let spec = ServiceSpec {
            name: "s".into(),
            labels: BTreeMap::new(),
            mode: ServiceMode::Replicated { replicas: 1 },
            task: Arc::default(),
            update: None,
            rollback: None,
            endpoint: EndpointSpec::default(),
        };
        let service = Service::new(id, spec);
        let task = |number| {
            Write::TaskCreate(
                Task {
                    spec_version: 0,
                    desired: TaskState::Shutdown,
                    status: TaskStatus { state: TaskState::Failed, ..TaskStatus::default() },
                    ..Task::new(TaskId::from_u128(number), id, "s", Slot::Replica(1), Arc::default())
                }
                .into(),
            )
        };
        let mut state = State::default();
        let mut writes = vec![Write::ServiceCreate(Box::new(service))];
        writes.extend((1..=6).map(task));
        state.apply(1, 1, Command { writes, ..Command::default() }).expect("the command should apply");
        assert_eq!(history(&state), None);
        state
            .apply(2, 1, Command { writes: vec![task(7)], ..Command::default() })
            .expect("the command should apply");
        assert!(history(&state).is_some());
    }
}
