//! Selects the services and the node that test the backup of a group.

use std::time::Duration;

use shoal_model::labels::{VOLUME_BACKUP, VOLUME_DRILL, VOLUME_DRILL_COMMAND, VOLUME_DRILL_TIMEOUT};
use shoal_model::problems::{Problem, ProblemKind, Subject};
use shoal_model::units::format_duration;
use shoal_model::{Availability, Node, NodeId, NodeState, Service, Task, Timestamp};

use super::commands::command_timeout;
use super::group::Group;
use crate::storage::{follows, mounts};
use crate::store::{State, Write};
use crate::tables::protection::{DrillRequest, Drills, ProtectionChange};
use crate::tenancy::meets_constraints;

/// Added to twice the interval, to get the time after which a drill is overdue.
const SLACK: Duration = Duration::from_secs(600);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DrillError {
    #[error("volume {0} not found")]
    NotFound(String),
    #[error(
        "volume {0} has no backups to test: expected it on only one node, in a service with the label {label}",
        label = VOLUME_BACKUP
    )]
    NotBackedUp(String),
    #[error(
        "volume {0} has no check command: pass --command, or add the label {label} to its service",
        label = VOLUME_DRILL_COMMAND
    )]
    NoCommand(String),
    #[error("no suitable node is ready for a drill of volume {0}: choose a ready one with --node")]
    NoNode(String),
}

/// A user's overrides of the labels and the placement.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DrillOptions {
    pub command: Option<String>,
    pub timeout: Option<Duration>,
    pub node: Option<NodeId>,
}

/// A command that must succeed in the container of a service.
#[derive(Debug, Clone)]
pub struct ServiceCheck<'a> {
    pub service: &'a Service,
    pub command: String,
    pub timeout: Duration,
}

/// Returns the writes that request a drill of a volume's group. It replaces an unfinished one.
///
/// # Errors
/// Returns the requirement that the volume lacks.
pub fn request_drill(state: &State, volume: &str, options: DrillOptions) -> Result<Vec<Write>, DrillError> {
    state.volume(volume).ok_or_else(|| DrillError::NotFound(volume.to_owned()))?;
    let not_backed_up = || DrillError::NotBackedUp(volume.to_owned());
    let group = Group::of(state, volume).filter(|it| it.policy.backup.is_some()).ok_or_else(not_backed_up)?;

    let users = group.services.iter().filter(|service| follows(state, service, volume));
    let service = users.max_by_key(|it| {
        (VOLUME_DRILL_COMMAND.is_set(&it.spec.labels), VOLUME_BACKUP.is_set(&it.spec.labels))
    });
    let DrillOptions { command, timeout, node } = options;
    let request = DrillRequest { service: service.ok_or_else(not_backed_up)?.id, command, timeout, node };

    if drill_checks(&group, Some(&request)).is_empty() {
        return Err(DrillError::NoCommand(volume.to_owned()));
    }
    drill_node(state, &group, Some(&request)).ok_or_else(|| DrillError::NoNode(volume.to_owned()))?;

    Ok(group.volumes.iter().map(|it| ProtectionChange::DrillRequested(request.clone()).of(it)).collect())
}

/// Returns the drills of a group. Its volumes have the same record, unless one has joined it later.
#[must_use]
pub fn drills_of(state: &State, group: &Group<'_>) -> Drills {
    let all = group.volumes.iter().map(|volume| state.protection().of(volume).drills.clone());
    all.max_by_key(|it| (it.status.requested_at, it.status.succeeded_at)).unwrap_or_default()
}

/// Returns the shortest time between two drills that a service of the group requests.
#[must_use]
pub fn drill_interval(group: &Group<'_>) -> Option<Duration> {
    group.services.iter().filter_map(|service| VOLUME_DRILL.stored(&service.spec.labels)).min()
}

/// Returns one check for each service of the group that has a command.
#[must_use]
pub fn drill_checks<'a>(group: &Group<'a>, request: Option<&DrillRequest>) -> Vec<ServiceCheck<'a>> {
    let check = |service: &'a Service| {
        let labels = &service.spec.labels;
        let command = request.filter(|it| it.service == service.id).and_then(|it| it.command.clone());
        let timeout = request
            .and_then(|it| it.timeout)
            .unwrap_or_else(|| VOLUME_DRILL_TIMEOUT.stored_or_default(labels));
        Some(ServiceCheck {
            service,
            command: command.or_else(|| VOLUME_DRILL_COMMAND.stored(labels))?,
            timeout: command_timeout(&service.spec, timeout),
        })
    };
    group.services.iter().copied().filter_map(check).collect()
}

/// Returns the node for a drill. It gets the data and the secrets, so unless a user has chosen it,
/// it is one that already has access to the data: the source, a standby or a manager.
#[must_use]
pub fn drill_node(state: &State, group: &Group<'_>, request: Option<&DrillRequest>) -> Option<NodeId> {
    let is_ready = |node: &&Node| {
        node.status.state == NodeState::Ready && !state.is_suspended(node.id) && !node.runs_processes()
    };
    let mut ready = state.nodes().map(|node| &**node).filter(is_ready);
    if let Some(chosen) = request.and_then(|it| it.node) {
        return ready.find(|node| node.id == chosen).map(|node| node.id);
    }

    let holders = group.holders();
    let suits = |node: &&Node| {
        (node.id == group.source || holders.contains(&node.id) || node.manager.is_some())
            && node.spec.availability != Availability::Drain
            && group.services.iter().all(|service| meets_constraints(state, service, node))
    };
    ready.filter(suits).map(|node| node.id).max_by_key(|id| (*id == group.source, holders.contains(id)))
}

/// Returns whether a user has requested a drill on `node` that needs the image of `task`.
#[must_use]
pub fn is_drilled_on(state: &State, task: &Task, node: NodeId) -> bool {
    state.protection().volumes.iter().any(|(volume, record)| {
        record.drills.request.as_ref().is_some_and(|request| {
            mounts(state, task, volume)
                && Group::of(state, volume).and_then(|it| drill_node(state, &it, Some(request))) == Some(node)
        })
    })
}

/// Returns the problem of a group whose drill has failed, cannot run or is overdue.
pub(super) fn problem(state: &State, group: &Group<'_>, now: Timestamp) -> Option<Problem> {
    let service = group.services.iter().find(|it| VOLUME_BACKUP.is_set(&it.spec.labels))?;
    let Drills { status, request, last } = drills_of(state, group);
    let interval = drill_interval(group);
    let failed_check = last.and_then(|last| Some((last.failure?, last.backup)));

    let cause = if let Some((failure, backup)) = &failed_check {
        format!("has failed for backup {backup:.8}: {}", failure.summary())
    } else if let Some(failure) = status.failure.filter(|_| request.is_some() || interval.is_some()) {
        format!("cannot run: {}", failure.summary())
    } else if interval.is_some() && state.needs() < Drills::SINCE {
        "is not scheduled until the upgrade of the cluster is finalized".to_owned()
    } else {
        let waited = now.since(status.succeeded_at.unwrap_or(service.meta.updated_at));
        if waited <= interval?.saturating_mul(2).saturating_add(SLACK) {
            return None;
        }
        format!("is overdue: none has completed for {}", format_duration(waited))
    };

    let cause = format!("the drill of volume {} {cause}", group.name());
    let subject = Subject::Volumes { names: group.volumes.clone(), service: Some(service.spec.name.clone()) };
    Some(Problem::new(ProblemKind::DrillFailing, subject, cause).critical_if(failed_check.is_some()))
}
