//! Selects the checks that precede a promotion or a restore.

use std::sync::Arc;

use shoal_model::{Node, NodeId, Task, Timestamp};
use shoal_state::protection::{Group, TakeoverError, unprotected_mounts};
use shoal_state::storage::{Preflight, Replacement, TaskImage, described, image_of};
use shoal_state::store::State;

use super::job::Volumes;
use crate::scheduler::{Filter, Scheduler};

/// The work that must succeed on a node before any task is stopped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PreflightPlan {
    pub node: NodeId,
    pub checks: Preflight,
    /// The images to fetch.
    pub images: Vec<TaskImage>,
}

/// Plans the checks for replacing the volumes of a group with data on `node`.
///
/// The start of the tasks is checked only if they run on another node now. A service that is already
/// down gets its data back even if, for example, its image is missing.
///
/// # Errors
/// Returns an error if the scheduler would not place a running service on `node`.
pub fn plan_preflight(
    state: &State,
    node: &Node,
    replacements: Vec<Replacement>,
    now: Timestamp,
) -> Result<PreflightPlan, TakeoverError> {
    let group = replacements.first().and_then(|first| Group::of(state, &first.volume));
    let group = group.filter(|group| {
        group.source != node.id && state.node(group.source).is_some_and(|it| it.status.is_connected())
    });
    let tasks = group.iter().flat_map(|group| group.tasks_on(group.source));
    let tasks: Vec<&Task> =
        tasks.map(Arc::as_ref).filter(|it| it.is_live() && state.is_running(it)).collect();
    for task in &tasks {
        check_placement(state, task, node, now)?;
    }

    // Only the node of a replica may fetch an image from other nodes before it has the task.
    let is_standby = group.as_ref().is_some_and(|group| group.holders().contains(&node.id));
    let fetched = tasks.iter().filter(|task| is_standby || task.spec.container.resolved_image.is_none());
    let images = fetched.map(|task| image_of(task)).collect();

    let volumes: Volumes = replacements.iter().map(|it| it.volume.clone()).collect();
    let checks = Preflight { replacements, ..Preflight::new(state, &volumes, tasks.into_iter()) };
    Ok(PreflightPlan { node: node.id, checks, images })
}

/// Names the data of a group's services that a takeover of the volumes `replaced` leaves out.
#[must_use]
pub fn takeover_warnings(state: &State, group: &Group<'_>, replaced: &Volumes) -> Vec<String> {
    let unchanged = group.volumes.difference(replaced).map(|volume| {
        format!("the backup lacks volume {}, which keeps its present data", described(state, volume))
    });
    let unprotected = group.services.iter().flat_map(|service| unprotected_mounts(state, service));
    unchanged.chain(unprotected.map(|mount| mount.to_string())).collect()
}

fn check_placement(state: &State, task: &Task, node: &Node, now: Timestamp) -> Result<(), TakeoverError> {
    let Some(service) = state.service(task.service_id) else { return Ok(()) };
    let verdicts = Scheduler::new(state).explain(state, service, now);
    let mut rejections = verdicts.iter().filter(|it| it.node == node.id).flat_map(|it| &it.rejections);

    // `check_replaceable` decides whether the node accepts pinned tasks.
    match rejections.find(|it| !matches!(it.filter, Filter::Volume | Filter::Ready)) {
        Some(rejection) => Err(TakeoverError::Unschedulable {
            node: node.name().to_owned(),
            service: service.spec.name.clone(),
            why: rejection.why.clone(),
        }),
        None => Ok(()),
    }
}
