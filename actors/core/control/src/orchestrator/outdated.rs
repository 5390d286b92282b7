//! Decides whether a task is outdated relative to its service's spec.

use shoal_faults::{Bug, is_injected};
use shoal_model::{PortConfig, Service, Task, has_latest_spec, needs_new_containers};
use shoal_state::store::State;

use super::placement::unmet_placement;

/// Returns whether the task must be replaced, because the spec changed or self-healing has created
/// a replacement for it.
///
/// A change to the restart policy replaces no task. A placement change replaces only tasks that are
/// pending or whose node no longer qualifies.
#[must_use]
pub fn outdated(state: &State, service: &Service, task: &Task) -> bool {
    state.replacement_task(task.id).is_some() || has_outdated_spec(state, service, task)
}

/// Returns whether a change to the service's spec requires replacing the task.
#[must_use]
pub fn has_outdated_spec(state: &State, service: &Service, task: &Task) -> bool {
    if has_latest_spec(service, task) {
        return false;
    }
    if is_injected(Bug::EveryChangeRestartsTasks) {
        return true;
    }
    let wanted = &service.spec.task;
    is_other_revision(service, task)
        || (wanted.placement != task.spec.placement
            && task
                .node_id
                .and_then(|id| state.node(id))
                .is_some_and(|node| unmet_placement(node, &wanted.placement).is_some()))
        // A pending task is scheduled by its own constraints, so it needs the new ones.
        || (wanted.placement != task.spec.placement && task.status.state < shoal_model::TaskState::Assigned)
}

/// Returns whether the task runs a different revision than the service specifies, ignoring
/// placement.
pub(super) fn is_other_revision(service: &Service, task: &Task) -> bool {
    !has_latest_spec(service, task)
        && (needs_new_containers(&service.spec.task, &task.spec) || ports_differ(service, task))
}

fn ports_differ(service: &Service, task: &Task) -> bool {
    let wanted = service.spec.endpoint.host_ports();
    let is = |want: &PortConfig, have: &PortConfig| {
        want.protocol == have.protocol
            && want.target_port == have.target_port
            && want.at == have.at
            && (want.published_port == 0 || want.published_port == have.published_port)
    };
    wanted.len() != task.ports.len()
        || !wanted.iter().all(|want| task.ports.iter().any(|have| is(want, have)))
}
