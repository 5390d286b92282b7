//! Compares the states before and after a simulated change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_model::{
    ClusterContainer, NodeState, ObjectId, Service, ServiceId, Slot, Task, TaskState, UpdateState,
};
use shoal_state::storage::pinned_volumes;
use shoal_state::store::State;

use super::effects::{ObjectChange, ServicePrediction, TaskChange, Wave};
use super::world::World;
use crate::orchestrator::{hold_reason, outdated};

fn object_change<T>(
    before: Option<&T>,
    after: Option<&T>,
    is_same: impl FnOnce(&T, &T) -> bool,
) -> ObjectChange {
    match (before, after) {
        (None, Some(_)) => ObjectChange::Created,
        (Some(_), None) => ObjectChange::Removed,
        (Some(before), Some(after)) if !is_same(before, after) => ObjectChange::Changed,
        _ => ObjectChange::Unchanged,
    }
}

/// Returns the user-visible outcome for each object that the change writes.
pub(super) fn objects(
    before: &State,
    planned: &State,
    objects: BTreeSet<ObjectId>,
) -> BTreeMap<ObjectId, ObjectChange> {
    let change_of = |object: ObjectId| match object {
        ObjectId::Cluster => object_change(before.cluster(), planned.cluster(), |a, b| a.spec == b.spec),
        ObjectId::Node(id) => object_change(before.node(id), planned.node(id), |a, b| {
            a.spec == b.spec && a.status.state == b.status.state
        }),
        ObjectId::Service(id) => service_change(before, planned, id),
        ObjectId::Task(id) => object_change(before.task(id), planned.task(id), |a, b| a.desired == b.desired),
        ObjectId::Network(id) => {
            object_change(before.network(id), planned.network(id), |a, b| a.spec == b.spec)
        }
        ObjectId::Attachment(id) => {
            object_change(before.attachment(id), planned.attachment(id), |a, b| a.networks == b.networks)
        }
        ObjectId::Container(id) => object_change(before.container(id), planned.container(id), |a, b| {
            a.node == b.node && a.spec == b.spec
        }),
        ObjectId::Release(id) => {
            object_change(before.releases().get(id), planned.releases().get(id), |a, b| a.status == b.status)
        }
        ObjectId::Content(id) => {
            object_change(before.content(id), planned.content(id), |a, b| a.spec == b.spec)
        }
    };
    objects.into_iter().map(|object| (object, change_of(object))).collect()
}

fn service_change(before: &State, planned: &State, id: ServiceId) -> ObjectChange {
    // An unchanged job that runs again has the same spec.
    object_change(before.service(id), planned.service(id), |a, b| {
        a.spec == b.spec && a.task_spec_version == b.task_spec_version
    })
}

/// Returns the predictions for all affected services, sorted by name.
pub(super) fn services(before: &State, planned: &State, world: &World) -> Vec<ServicePrediction> {
    let mut ids: BTreeSet<ServiceId> = world.histories.keys().copied().collect();
    // `histories` covers only services with task activity, so add those that changed without any.
    ids.extend(before.services().chain(planned.services()).map(|service| service.id).filter(|id| {
        let (old, new) = (before.service(*id), planned.service(*id));
        !old.zip(new).is_some_and(|(old, new)| Arc::ptr_eq(old, new))
    }));
    let mut services: Vec<ServicePrediction> =
        ids.into_iter().filter_map(|id| service(before, planned, world, id)).collect();
    services.sort_by(|a, b| (&a.name, a.id).cmp(&(&b.name, b.id)));
    services
}

fn service(before: &State, planned: &State, world: &World, id: ServiceId) -> Option<ServicePrediction> {
    let after = world.state();
    let name = planned.service(id).or_else(|| before.service(id)).map(|service| service.spec.name.clone());
    // Skip leftover tasks of a service that was removed earlier.
    let name = name?;
    let history = world.histories.get(&id).cloned().unwrap_or_default();
    let wave = |(at, slots)| Wave { after: world.since_start(at), slots };
    let tasks = tasks(before, planned, after, id);
    let prediction = ServicePrediction {
        id,
        name,
        object_change: service_change(before, planned, id),
        volumes: after.service(id).map(|service| volumes(after, service, &tasks)).unwrap_or_default(),
        tasks,
        waves: history.waves.into_iter().map(wave).collect(),
        running: history.running,
        update_problem: after
            .service(id)
            .and_then(|after| update_problem(before.service(id).map(Arc::as_ref), after)),
        remaining_tasks: after.service(id).map_or(0, |service| remaining_tasks(after, service)),
    };
    let is_affected = prediction.object_change != ObjectChange::Unchanged
        || !prediction.tasks.is_empty()
        || prediction.update_problem.is_some();
    is_affected.then_some(prediction)
}

/// Returns the update state if the update has newly paused, failed or started to await promotion.
fn update_problem(before: Option<&Service>, after: &Service) -> Option<UpdateState> {
    let state_of = |service: &Service| service.update.as_ref().map(|update| update.state.clone());
    let state = state_of(after)
        .filter(|state| state.is_paused() || state.failure().is_some() || state.awaits_promotion())?;
    (before.and_then(state_of).as_ref() != Some(&state)).then_some(state)
}

fn remaining_tasks(after: &State, service: &Service) -> usize {
    let is_under_way = service.update.as_ref().is_some_and(|update| update.state.is_under_way());
    let is_old = |task: &&Arc<Task>| task.is_live() && outdated(after, service, task);
    if is_under_way { after.tasks_of_service(service.id).filter(is_old).count() } else { 0 }
}

fn volumes(
    after: &State,
    service: &Service,
    tasks: &BTreeMap<Slot, TaskChange>,
) -> BTreeMap<Slot, Vec<String>> {
    let changed = holders(after, service.id).into_iter().filter(|(slot, _)| tasks.contains_key(slot));
    // A task can mount several parts of one volume.
    let distinct = |names: Vec<String>| Vec::from_iter(BTreeSet::from_iter(names));
    let volumes = changed.map(|(slot, task)| (slot, distinct(pinned_volumes(after, service, task))));
    volumes.filter(|(_, names)| !names.is_empty()).collect()
}

/// Returns the representative task of each slot. Prefers a running task, then one whose node is not
/// down, then the newest.
fn holders(state: &State, id: ServiceId) -> BTreeMap<Slot, &Arc<Task>> {
    let mut holders: BTreeMap<Slot, &Arc<Task>> = BTreeMap::new();
    let order =
        |task: &Task| (state.is_running(task), !state.is_on_down_node(task), task.meta.created_at, task.id);
    for task in state.tasks_of_service(id).filter(|task| task.desired <= TaskState::Running) {
        let holder = holders.entry(task.slot).or_insert(task);
        if order(task) > order(holder) {
            *holder = task;
        }
    }
    holders
}

fn tasks(before: &State, planned: &State, after: &State, id: ServiceId) -> BTreeMap<Slot, TaskChange> {
    let (mut old, new) = (holders(before, id), holders(after, id));
    let mut slots: BTreeSet<Slot> = old.keys().chain(new.keys()).copied().collect();
    if planned.service(id).is_some_and(|service| service.spec.is_scheduled()) {
        old.retain(|_, task| task.is_live());
        let forced = |state: &State| state.service(id).map_or(0, |service| service.spec.task.force_update);
        if forced(planned) <= forced(before) {
            // Omit runs that the schedule starts by itself.
            slots.retain(|slot| old.contains_key(slot));
        }
    }
    // Canary and blue-green tasks start alongside the old tasks instead of replacing them.
    let is_kept = |task: &Arc<Task>| {
        after.task(task.id).is_some_and(|task| task.is_live() && !after.is_on_down_node(task))
    };
    let change = |slot: Slot| {
        let (old, new) = (old.get(&slot).copied(), new.get(&slot).copied());
        let is_other = old.zip(new).is_some_and(|(old, new)| old.id != new.id);
        let change = change(old.filter(|old| !(is_other && is_kept(old))), new);
        Some((slot, change.or_else(|| held(before, after, old?, new?))?))
    };
    slots.into_iter().filter_map(change).collect()
}

/// Returns `Stay` if the task must remain on a drained or down node, and the change either causes
/// this or makes the task outdated.
fn held(before: &State, after: &State, old: &Task, new: &Task) -> Option<TaskChange> {
    let why = hold_reason(after, new)?;
    let is_outdated =
        |state: &State, task| state.service(new.service_id).is_some_and(|it| outdated(state, it, task));
    let is_new = hold_reason(before, old).as_ref() != Some(&why)
        || is_outdated(after, new) && !is_outdated(before, old);
    is_new.then_some(TaskChange::Stay { on: new.node_id?, why })
}

fn change(old: Option<&Arc<Task>>, new: Option<&Arc<Task>>) -> Option<TaskChange> {
    let is_placed = |task: &&Arc<Task>| task.status.state >= TaskState::Assigned;
    let from = old.filter(is_placed).and_then(|task| task.node_id);
    let Some(new) = new else { return old.map(|_| TaskChange::Stop { on: from }) };
    let to = Some(new).filter(is_placed).and_then(|task| task.node_id);
    let is_same = old.is_some_and(|old| old.id == new.id);
    match (from, to) {
        (_, Some(_)) if is_same && from == to => None,
        (None, Some(on)) => Some(TaskChange::Start { on }),
        (Some(from), Some(to)) if from == to => Some(TaskChange::Replace { on: to }),
        (Some(from), Some(to)) => Some(TaskChange::Move { from, to }),
        (None, None) if old.is_some() => None,
        (from, None) => {
            let status = &new.status;
            let why = if status.error.is_empty() { &status.message } else { &status.error };
            Some(TaskChange::Wait { from, why: why.clone() })
        }
    }
}

/// Returns the changes to cluster containers by name. Omits the containers that a client is still
/// creating.
pub(super) fn containers(before: &State, after: &State) -> BTreeMap<String, TaskChange> {
    let created = before.containers().filter(|old| old.state.exists() || old.generation > 0);
    created.filter_map(|old| container_change(before, after, old).map(|it| (old.name.clone(), it))).collect()
}

fn container_change(before: &State, after: &State, old: &ClusterContainer) -> Option<TaskChange> {
    let Some(new) = after.container(old.id) else { return Some(TaskChange::Stop { on: old.node }) };
    match (old.node, new.node) {
        (None, None) => None,
        (None, Some(on)) => Some(TaskChange::Start { on }),
        (from, None) => Some(TaskChange::Wait { from, why: new.message.clone() }),
        (Some(from), Some(to)) if from != to => Some(TaskChange::Move { from, to }),
        (_, Some(on)) => {
            let node = after.node(on).filter(|node| node.status.state == NodeState::Down)?;
            before.node(on).filter(|node| node.status.state != NodeState::Down)?;
            let why = if new.message.is_empty() {
                format!("node {} is down: the container has no reschedule policy", node.name())
            } else {
                new.message.clone()
            };
            Some(TaskChange::Stay { on, why })
        }
    }
}
