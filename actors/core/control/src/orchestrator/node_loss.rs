//! Applies the failure policy: when a task on an unreachable node counts as lost.

use std::time::Duration;

use shoal_faults::{Bug, is_injected};
use shoal_model::labels::Storage;
use shoal_model::{Availability, Node, NodeState, Service, Task, Timestamp};
use shoal_state::failure_policy::{FailurePolicy, fence_time, replacement_delay};
use shoal_state::storage::{bond, followed_volume, pinned_volumes, unavailable_message};
use shoal_state::store::State;

use super::outdated::outdated;
use super::pass::{ReconcilePass, StopWait};

/// Returns whether the node is down.
pub(super) fn is_lost(node: &Node) -> bool {
    let unreachable = node.status.state == NodeState::Disconnected;
    node.status.state == NodeState::Down || unreachable && is_injected(Bug::UnreachableCountsAsDown)
}

/// Returns whether the failure policy applies to the task. Normally the node must be down. For an
/// at-most-one task, a lost connection to the leader is enough, because the node then cannot renew
/// the task's lease.
pub(super) fn is_unreachable(node: &Node, task: &Task) -> bool {
    is_lost(node) || task.spec.lease.is_some() && !node.status.is_connected()
}

/// Returns how long the node must be unreachable before the task is replaced. An at-most-one task
/// must also have certainly stopped.
fn total_delay(node: &Node, task: &Task, delay: Duration) -> Duration {
    replacement_delay(node, delay).max(fence_time(task).unwrap_or_default())
}

impl ReconcilePass<'_> {
    /// Returns when a task on an unreachable node is replaced, or `None` if never.
    pub(super) fn replacement_time(&self, service: &Service, task: &Task, node: &Node) -> Option<Timestamp> {
        let FailurePolicy::ReplaceAfter(delay) = FailurePolicy::of(self.state, service, task, node) else {
            return None;
        };
        Some(self.wait_start(node.status.since).plus(total_delay(node, task, delay)))
    }

    pub(super) fn stop_wait(&self, task: &Task) -> StopWait {
        let Some(id) = task.node_id.filter(|_| task.occupies_node()) else { return StopWait::None };
        let until = |at| if at > self.now { StopWait::Until(at) } else { StopWait::None };
        match (self.state.node(id), fence_time(task)) {
            (None, None) => StopWait::None,
            (None, Some(fence)) => {
                until(self.wait_start(self.state.removed_at(id).unwrap_or_default()).plus(fence))
            }
            (Some(node), Some(_)) if node.status.is_connected() => StopWait::Unlimited,
            (Some(node), Some(fence)) => until(self.wait_start(node.status.since).plus(fence)),
            (Some(node), None) if !is_lost(node) => StopWait::Limited,
            // An update that coincides with a node failure must not shorten the failure delay of a
            // task that writes to storage.
            (Some(node), None) => {
                let service = self.state.service(task.service_id);
                let writer = service.filter(|service| Storage::of(task, &service.spec.labels).is_writable);
                let Some(service) = writer.filter(|service| !service.spec.mode.is_global()) else {
                    return StopWait::None;
                };
                match FailurePolicy::of(self.state, service, task, node) {
                    FailurePolicy::Keep => StopWait::Unlimited,
                    // A task that is pinned by a volume has no replacement time and needs no wait:
                    // its replacement runs on the same node, unless the user has moved the pin.
                    _ => self.replacement_time(service, task, node).map_or(StopWait::None, until),
                }
            }
        }
    }

    /// Returns whether `task` may still be running, so that its replacement has to wait.
    pub(super) fn may_run(&self, task: &Task) -> bool {
        self.stop_wait(task) != StopWait::None
    }
}

/// Returns a user-facing explanation of why a task stays on an unreachable or drained node, or why
/// its update is waiting for the node. Returns `None` if neither applies.
#[must_use]
pub fn hold_reason(state: &State, task: &Task) -> Option<String> {
    let node = state.node(task.node_id.filter(|_| task.is_live() && task.occupies_node())?)?;
    let service = state.service(task.service_id)?;
    if state.is_held(service.id) {
        return Some("the service is held after a restore: run `shoal cluster backup status`".into());
    }
    let name = node.name();
    if is_unreachable(node, task) {
        let problem = if node.status.state == NodeState::Down { "is down" } else { "is disconnected" };
        return Some(match FailurePolicy::of(state, service, task, node) {
            FailurePolicy::Pinned(volume) => unavailable_message(state, &volume, node.id, problem),
            FailurePolicy::Keep => format!("node {name} {problem}: the task is kept until it returns"),
            FailurePolicy::ReplaceAfter(delay) => {
                let seconds = total_delay(node, task, delay).as_secs();
                let is_paced = !node.status.replacement_wait.is_zero();
                let cause = if is_paced { " of its failure, because many nodes failed at once" } else { "" };
                format!(
                    "node {name} {problem}: the task is replaced unless it returns within {seconds}s{cause}"
                )
            }
        });
    }
    if node.spec.availability != Availability::Drain {
        let is_held = !node.is_schedulable() && outdated(state, service, task);
        let volume = is_held.then(|| pinned_volumes(state, service, task))?.into_iter().next()?;
        return Some(unavailable_message(
            state,
            &volume,
            node.id,
            "accepts no new tasks, so the update is waiting",
        ));
    }

    let followed = bond(state, service).and_then(|_| followed_volume(state, service, task));
    let followed = followed.filter(|(_, home)| *home == node.id).map(|(volume, _)| volume);
    Some(match pinned_volumes(state, service, task).into_iter().next().or(followed) {
        Some(volume) => unavailable_message(state, &volume, node.id, "is drained, so the task stays there"),
        None => format!("node {name} is draining: the task waits for a replacement to become healthy"),
    })
}
