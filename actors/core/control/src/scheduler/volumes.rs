//! Places tasks that have storage, one at a time: each may need or prefer a different node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use shoal_model::labels::{Storage, has_one_writer, unconverted_mounts};
use shoal_model::{
    Availability, EngineNetwork, NodeId, NodeState, PinCause, PinChange, Service, Slot, Task, TaskId,
    TaskState, Timestamp, has_latest_spec,
};
use shoal_state::storage::{
    VolumeConflict, bond, home, is_single_host, keeps_volumes, pin_change, requirement, storage_of,
    unavailable_message,
};
use shoal_state::store::{State, Write};

use super::Scheduler;
use super::decide::{ASSIGNED, Outcome, PlacementPass};
use super::demand::{Demand, VolumeNodes};
use super::filter::Filter;
use super::wait_reason::WaitReason;

/// Delay before a new service first uses a volume. It allows time for the other services of its
/// stack to be created, and for a just-created volume to be reported.
const NEW_SERVICE_DELAY: Duration = Duration::from_secs(1);
/// Maximum time for which a task waits for nodes that have not reported their volumes yet.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

impl Scheduler {
    /// Restricts the demand to the nodes that have the task's volumes, and prepares their pins.
    pub(super) fn require_volumes(
        state: &State,
        pass: &mut PlacementPass<'_>,
        id: TaskId,
        outcome: &Outcome,
    ) -> Result<(), VolumeConflict> {
        (pass.demand.volume, pass.demand.is_tied, pass.pins) = (None, false, Vec::new());
        let state = outcome.with_pins.as_ref().unwrap_or(state);
        let (Some(service), Some(task)) = (state.service(pass.demand.service), state.task(id)) else {
            return Ok(());
        };
        let found = requirement(state, service, task)?;
        pass.demand.volume = VolumeNodes::of(&Ok(found.clone()));
        pass.demand.is_tied = found.pins.iter().any(|(_, is_new)| !is_new);
        pass.pins = found.pins;
        Ok(())
    }

    /// Places or defers the tasks whose storage makes them need or prefer certain nodes. Returns
    /// the remaining tasks.
    pub(super) fn place_with_storage(
        &mut self,
        state: &State,
        pass: &mut PlacementPass<'_>,
        mut tasks: Vec<TaskId>,
        outcome: &mut Outcome,
    ) -> Vec<TaskId> {
        let service = state.service(pass.demand.service);
        let has_mounts = !pass.group.spec.container.mounts.is_empty();
        let is_restricted = |it: &Service| {
            let shares_host = it.spec.task.engine_network == Some(EngineNetwork::Host);

            has_mounts
                || shares_host && is_single_host(state, &it.spec)
                || keeps_volumes(state, it)
                || bond(state, it).is_some()
                || home(state, it).is_some()
        };
        let Some(service) = service.filter(|it| is_restricted(it)) else {
            return tasks;
        };
        let previous = previous_tasks(state, service);
        // Place slots that have run before first, so that new slots do not take their volumes.
        tasks.sort_by_key(|id| state.task(*id).map(|task| (!previous.contains_key(&task.slot), task.slot)));
        tasks.retain(|id| {
            let Some(task) = state.task(*id) else { return true };
            let storage = storage_of(state, service, task);
            let previous = previous.get(&task.slot).copied();
            if let Err(conflict) = Self::require_volumes(state, pass, *id, outcome) {
                pass.wait(&[*id], &WaitReason::Volume(conflict.to_string()), outcome);
            } else if let Some(at) = first_use_time(state, service, task, &storage, pass) {
                outcome.wake(at);
            } else if pass.pins.is_empty()
                && let Some(node) = node_of_unconverted_files(state, service, task, previous)
            {
                self.place_only_on(state, pass, *id, node, outcome);
            } else if (previous.is_none() || !pass.pins.is_empty())
                && let Some(slot) =
                    self.place_at_home(outcome.with_pins.as_ref().unwrap_or(state), service, pass)
            {
                self.assign(state, pass, *id, slot, ASSIGNED, outcome);
            } else if pass.demand.volume.is_some() || !pass.pins.is_empty() {
                self.place_pinned(state, pass, *id, outcome);
            } else if storage.is_writable
                && let Some(node) = previous.and_then(|it| returning_node(state, it))
            {
                self.place_only_on(state, pass, *id, node, outcome);
            } else {
                let previous =
                    previous.filter(|it| storage != Storage::default() || !is_moving(state, service, it));
                return !self.place_preferred(state, pass, task, &storage, previous, outcome);
            }
            false
        });
        (pass.demand.volume, pass.demand.is_tied, pass.pins) = (None, false, Vec::new());
        tasks
    }

    /// Places a task that has no data yet with the other data of its stack, if all that has to follow it
    /// fits there too. Returns the node's index.
    fn place_at_home(
        &mut self,
        state: &State,
        service: &Service,
        pass: &mut PlacementPass<'_>,
    ) -> Option<u32> {
        if pass.demand.is_tied {
            return None;
        }
        let mut home = home(state, service)?;

        let whole = Demand {
            nano_cpus: home.reservations.nano_cpus,
            memory_bytes: home.reservations.memory_bytes,
            ..pass.demand.clone()
        };
        let failing = self.table.failures.failing(whole.service, whole.version, pass.now);
        home.nodes.retain(|id| {
            let found = self.table.slot(*id).and_then(|slot| Some((slot, self.table.node(slot)?)));
            found.is_some_and(|(slot, node)| {
                !failing.contains(&slot) && self.table.rejections(slot, node, &whole).is_empty()
            })
        });

        // With this restriction, the assignment becomes visible to the next ones in the plan.
        pass.demand.volume = Some(VolumeNodes { nodes: home.nodes, ..VolumeNodes::default() });
        let slot = self.table.place(&pass.demand, 1, pass.now).slots.first().copied();
        if slot.is_none() {
            pass.demand.volume = whole.volume;
        }
        slot
    }

    fn place_pinned(
        &mut self,
        state: &State,
        pass: &mut PlacementPass<'_>,
        id: TaskId,
        outcome: &mut Outcome,
    ) {
        let placed = self.table.place_with_fallback(&mut pass.demand, 1, pass.now);
        if let Some(slot) = placed.slots.first() {
            return self.assign(state, pass, id, *slot, ASSIGNED, outcome);
        }
        if self.free_capacity(state, pass, id, None, outcome) {
            return;
        }
        let only =
            pass.demand.volume.as_ref().and_then(|volume| volume.name.as_ref().zip(volume.only_node()));
        let reason = match only {
            Some((volume, node)) => self.why_not_on(state, pass, volume, node),
            None => WaitReason::NoNode(placed.rejections),
        };
        pass.wait(&[id], &reason, outcome);
    }

    /// Places a task on `node`, or lets it wait for that node.
    fn place_only_on(
        &mut self,
        state: &State,
        pass: &mut PlacementPass<'_>,
        id: TaskId,
        node: NodeId,
        outcome: &mut Outcome,
    ) {
        pass.demand.volume = Some(VolumeNodes { nodes: BTreeSet::from([node]), ..VolumeNodes::default() });
        let placed = self.table.place_with_fallback(&mut pass.demand, 1, pass.now);
        pass.demand.volume = None;

        match placed.slots.first() {
            Some(slot) => self.assign(state, pass, id, *slot, ASSIGNED, outcome),
            None => pass.wait(&[id], &WaitReason::NoNode(placed.rejections), outcome),
        }
    }

    /// Explains why the node of a volume rejects a task.
    fn why_not_on(&self, state: &State, pass: &PlacementPass<'_>, volume: &str, node: NodeId) -> WaitReason {
        let Some((rejections, found)) = self.rejections_of(node, pass).zip(state.node(node)) else {
            return WaitReason::Volume(unavailable_message(
                state,
                volume,
                node,
                "was removed from the cluster",
            ));
        };
        let is_stopping = |task: &Arc<Task>| {
            task.service_id == pass.demand.service && !task.is_live() && task.occupies_node()
        };
        let ends_with_task =
            |(filter, _): &(Filter, String)| matches!(filter, Filter::HostPort | Filter::MaxReplicas);
        if rejections.iter().all(ends_with_task) && state.tasks_of_node(node).any(is_stopping) {
            return WaitReason::OldTask { node: found.name().to_owned() };
        }
        let problem = |(filter, why): (Filter, String)| match filter {
            Filter::HostPort => format!("reports that {why}"),
            _ => why,
        };
        let problems: Vec<String> = rejections.into_iter().map(problem).collect();
        WaitReason::Volume(unavailable_message(state, volume, node, &problems.join(", ")))
    }

    /// Tries the slot's previous node, then nodes with an unused copy of the task's volumes.
    /// Returns whether the task was placed or should wait for its previous node.
    fn place_preferred(
        &mut self,
        state: &State,
        pass: &mut PlacementPass<'_>,
        task: &Task,
        storage: &Storage,
        previous: Option<&Task>,
        outcome: &mut Outcome,
    ) -> bool {
        let writes_files = task.spec.container.mounts.iter().any(|it| it.has_unconverted_files());
        if let Some(previous) =
            previous.filter(|_| writes_files || storage.is_writable || !storage.volumes.is_empty())
            && self.place_after(state, pass, task, previous, outcome)
        {
            return true;
        }
        let copies = storage.volumes.iter().filter_map(|mount| state.volume(&mount.name));
        let is_unused = |node: &NodeId| {
            self.table.slot(*node).is_some_and(|slot| self.table.tasks_of(task.service_id, slot) == 0)
        };
        let nodes = copies.flat_map(|volume| volume.copies.keys().copied()).filter(is_unused).collect();
        self.place_on_one_of(state, pass, task.id, nodes, outcome)
    }

    /// Tries the node of `previous`. Returns whether the task was placed or should wait for that node.
    pub(super) fn place_after(
        &mut self,
        state: &State,
        pass: &mut PlacementPass<'_>,
        task: &Task,
        previous: &Task,
        outcome: &mut Outcome,
    ) -> bool {
        let Some(node) = previous.node_id else { return false };
        if self.place_on_one_of(state, pass, task.id, BTreeSet::from([node]), outcome) {
            return true;
        }

        // If the previous task is still stopping and its node lacks only ports or resources,
        // keep waiting for that node. The previous task releases them once it has stopped.
        let is_stopping = previous.occupies_node() && !previous.is_live();
        let rejections = self.rejections_of(node, pass).unwrap_or_default();
        let lacks_capacity =
            !rejections.is_empty() && rejections.iter().all(|(filter, _)| filter.is_fixable_by_preemption());
        task.desired == TaskState::Ready && is_stopping && lacks_capacity
    }

    /// Places the task on one of `nodes`, skipping those on which the service keeps failing.
    fn place_on_one_of(
        &mut self,
        state: &State,
        pass: &mut PlacementPass<'_>,
        id: TaskId,
        mut nodes: BTreeSet<NodeId>,
        outcome: &mut Outcome,
    ) -> bool {
        let failing = self.table.failures.failing(pass.demand.service, pass.demand.version, pass.now);
        nodes.retain(|node| self.table.slot(*node).is_some_and(|slot| !failing.contains(&slot)));
        if nodes.is_empty() {
            return false;
        }
        pass.demand.volume = Some(VolumeNodes { nodes, ..VolumeNodes::default() });
        let placed = self.table.place(&pass.demand, 1, pass.now);
        pass.demand.volume = None;
        placed.slots.iter().for_each(|slot| self.assign(state, pass, id, *slot, ASSIGNED, outcome));
        !placed.slots.is_empty()
    }

    /// Returns the reasons a node rejects the task, or `None` if the node does not exist.
    fn rejections_of(&self, node: NodeId, pass: &PlacementPass<'_>) -> Option<Vec<(Filter, String)>> {
        let slot = self.table.slot(node)?;
        let rejections = self.table.rejections(slot, self.table.node(slot)?, &pass.demand);
        Some(rejections.into_iter().map(|rejection| (rejection.filter, rejection.why)).collect())
    }
}

impl Outcome {
    /// Adds a task's pins to the same commit as its assignment, and makes them visible to later
    /// placements in this plan.
    pub(super) fn pin(&mut self, state: &State, pass: &PlacementPass<'_>, node: NodeId, assignment: &Write) {
        let (Write::TaskAssign { id, .. }, Some(service)) = (assignment, state.service(pass.demand.service))
        else {
            return;
        };
        let planned = self.with_pins.get_or_insert_with(|| state.clone());
        let pin = |(volume, is_new_volume): &(String, bool)| {
            let change = pin_change(planned, service.workload_name(), volume, node);
            let cause = if *is_new_volume { PinCause::NewVolume } else { PinCause::Placement };
            Write::VolumePin(Box::new(PinChange { cause, ..change }))
        };
        let pins: Vec<Write> = pass.pins.iter().map(pin).collect();
        *planned = planned.assuming(pins.iter().chain([assignment]).cloned().collect(), pass.now);
        if !pins.is_empty() {
            self.pins.insert(*id, pins);
        }
    }
}

/// Returns the node that has what a spec from version 0.4 has written to its project files. After a
/// rollback, that can be in a volume. Several replicas that each have a copy stay free to move.
fn node_of_unconverted_files(
    state: &State,
    service: &Service,
    task: &Task,
    previous: Option<&Task>,
) -> Option<NodeId> {
    let mounts: Vec<_> = unconverted_mounts(task, &service.spec.labels).collect();
    if mounts.is_empty() || service.spec.mode.is_global() {
        return None;
    }

    let volumes = mounts.iter().filter_map(|mount| state.volume(&mount.source));
    let pinned = volumes.flat_map(|volume| volume.pins.values()).map(|pin| pin.node);
    let earlier = previous.and_then(|it| it.node_id).filter(|_| has_one_writer(&service.spec.mode));
    pinned.chain(earlier).find(|node| state.node(*node).is_some())
}

/// Returns the task's node if it is in maintenance, and will therefore return with the task's data.
fn returning_node(state: &State, task: &Task) -> Option<NodeId> {
    let node = state.node(task.node_id?)?;
    (node.in_maintenance() && node.spec.availability == Availability::Active).then_some(node.id)
}

/// Returns whether a task that has a replacement is replaced only in order to leave its node.
fn is_moving(state: &State, service: &Service, task: &Task) -> bool {
    let is_updating = service.update.as_ref().is_some_and(|update| !update.state.is_completed());
    task.is_live()
        && (has_latest_spec(service, task) || !is_updating)
        && state.replacement_task(task.id).is_none()
}

/// Returns the newest task of each slot whose container may have started.
pub(super) fn previous_tasks<'a>(state: &'a State, service: &Service) -> BTreeMap<Slot, &'a Task> {
    let mut tasks: Vec<&Task> =
        state.tasks_of_service(service.id).map(Arc::as_ref).filter(|task| task.may_have_run()).collect();
    tasks.sort_by_key(|task| (task.spec_version, task.meta.created_at));
    tasks.into_iter().map(|task| (task.slot, task)).collect()
}

/// Returns the time until which a task must wait before using volumes that are not pinned for its
/// service, or `None` if it can proceed.
fn first_use_time(
    state: &State,
    service: &Service,
    task: &Task,
    storage: &Storage,
    pass: &PlacementPass<'_>,
) -> Option<Timestamp> {
    storage.volumes.iter().find(|mount| state.volume_pin(&mount.name, service.workload_name()).is_none())?;
    let is_report_missing = !pass.pins.is_empty()
        && state.nodes().any(|it| it.status.state != NodeState::Down && !state.has_reported_volumes(it.id));
    let reports = task.meta.created_at.pending_until(REPORT_TIMEOUT, pass.now).filter(|_| is_report_missing);
    let deployed = state.service_named(service.workload_name()).map_or(service, Arc::as_ref);
    deployed.meta.created_at.pending_until(NEW_SERVICE_DELAY, pass.now).or(reports)
}
