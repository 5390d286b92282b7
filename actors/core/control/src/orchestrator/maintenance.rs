//! Maintenance windows: their expiry, and their effect on the tasks of the node.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use shoal_model::{AuditRecord, Node, NodeId, ObjectId, Service, StopCause, Task, Timestamp};
use shoal_state::plan::{Plan, Step};
use shoal_state::store::{Expect, State, Write};

use super::mobility::{Obstacle, destination, may_overlap, node_of, obstacle};
use super::slot::SlotTasks;
use crate::scheduler::{NodeVerdict, Scheduler};

/// The age from which a task is believed to have stopped with its host. It limits how often a worker
/// can have a task replaced without a restart delay.
const SHUTDOWN_AGE_MIN: Duration = Duration::from_secs(1);

/// How a task leaves a node in maintenance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Departure {
    StartFirst,
    StopFirst,
    Stopping,
}

impl fmt::Display for Departure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::StartFirst => "it stops once its replacement is healthy",
            Self::StopFirst => "it must stop before its replacement starts",
            Self::Stopping => "it is stopping",
        })
    }
}

/// The effect of a maintenance window on one task.
#[derive(Debug, Clone)]
pub struct Evacuee<'a> {
    pub task: &'a Task,
    pub departure: Result<Departure, Obstacle>,
    /// Whether the service has no running task during the move, or while the node is down.
    pub interrupts: bool,
}

/// Returns the effect of a current or future window on each task that is still on the node.
///
/// Each task is evaluated alone, so tasks that compete for capacity can turn out to stay.
#[must_use]
pub fn evacuation<'a>(
    state: &'a State,
    scheduler: &mut Scheduler,
    node: NodeId,
    now: Timestamp,
) -> Vec<Evacuee<'a>> {
    let mut by_service = BTreeMap::new();
    let mut evacuees = Vec::new();

    for task in state.tasks_of_node(node).filter(|task| task.occupies_node()) {
        let Some(service) = state.service(task.service_id) else { continue };
        let verdicts = by_service.entry(service.id).or_insert_with(|| scheduler.explain(state, service, now));
        let departure = departure(state, service, task, verdicts);

        let mut running =
            state.tasks_of_service(service.id).filter(|it| it.is_live() && it.is_running_healthy());
        let interrupts = match departure {
            Ok(Departure::StartFirst | Departure::Stopping) => false,
            Ok(Departure::StopFirst) => running.all(|other| other.id == task.id),
            Err(_) => running.all(|other| other.node_id == task.node_id),
        };
        evacuees.push(Evacuee { task, departure, interrupts });
    }

    evacuees.sort_by_cached_key(|evacuee| evacuee.task.slot_name());
    evacuees
}

fn departure(
    state: &State,
    service: &Service,
    task: &Task,
    verdicts: &[NodeVerdict],
) -> Result<Departure, Obstacle> {
    if !task.is_live() && node_of(state, task).is_some_and(|node| node.status.is_connected()) {
        return Ok(Departure::Stopping);
    }
    obstacle(state, service, task).map_or(Ok(()), Err)?;

    // The task's own replacement may have taken the last capacity.
    let mut slot = state.tasks_of_service(service.id).filter(|other| other.slot == task.slot);
    if !slot.any(|other| other.id != task.id && other.is_live() && other.occupies_node()) {
        destination(verdicts, task)?;
    }
    Ok(if may_overlap(service) { Departure::StartFirst } else { Departure::StopFirst })
}

/// Returns whether the maintenance of its node is taken to have ended a task or made it unhealthy.
///
/// Unless it has stopped with its host, the task must be older than the window or than the node's
/// last change of state, so a task that keeps exiting is still subject to its restart policy.
pub(super) fn is_interrupted(state: &State, task: &Task) -> bool {
    let is_ending = task.status.state.is_terminal() || task.is_unhealthy();
    let Some(node) = node_of(state, task).filter(|_| is_ending) else { return false };

    let (created_at, ended_at) = (task.meta.created_at, task.meta.updated_at);
    let is_shutdown = task.status.has_stopped_with_host() && ended_at >= created_at.plus(SHUTDOWN_AGE_MIN);
    node.maintenance.is_some_and(|window| {
        ended_at >= window.started_at
            && (is_shutdown || created_at < window.started_at.max(node.status.since))
    })
}

pub(super) fn was_stopped_for_maintenance(state: &State, task: &Task) -> bool {
    state.stop_record(task.id).is_some_and(|record| record.cause() == StopCause::Maintenance)
}

/// Returns the slot's tasks whose exits can count as restart attempts.
pub(super) fn own_history<'a>(state: &State, slot: &SlotTasks<'a>) -> Vec<&'a Arc<Task>> {
    slot.tasks.iter().copied().filter(|task| !was_stopped_for_maintenance(state, task)).collect()
}

/// Ends the node's window at its deadline, because the client that has started it may be gone.
pub(super) fn expire(node: &Node, now: Timestamp, plan: &mut Plan) {
    let Some(window) = node.maintenance else { return };
    if window.until > now {
        return plan.wake(window.until);
    }

    let (object, description) = (ObjectId::Node(node.id), "the maintenance window has expired");
    plan.reasons.push(format!("node {}: {description}", node.name()));
    plan.steps.push(Step {
        expects: vec![Expect::SpecVersion(object, node.meta.spec_version)],
        writes: vec![
            Write::NodeMaintenance(node.id, None),
            Write::audit(object, AuditRecord::by_cluster(description)),
        ],
    });
}
