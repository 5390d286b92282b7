//! Finds the stacks and tasks that deployers control.

use std::collections::BTreeSet;

use shoal_model::labels::{Labels, stack_of};
use shoal_model::{ServiceSpec, Task, TaskState};

use super::Role;
use crate::store::State;

/// Returns whether `name` starts with the name of `stack` and `_`.
#[must_use]
pub fn is_in(name: &str, stack: &str) -> bool {
    name.strip_prefix(stack).is_some_and(|rest| rest.starts_with('_'))
}

/// Returns whether `other` is a different stack whose names could pass as those of `stack`, such as
/// `shop_pay` or `Shop` for `shop`. DNS and the catalog ignore case.
#[must_use]
pub fn is_nested(other: &str, stack: &str) -> bool {
    other != stack && has_prefix(&format!("{other}_"), stack)
}

/// Like [`is_in`], but ignores case.
#[must_use]
pub fn has_prefix(name: &str, stack: &str) -> bool {
    name.split_at_checked(stack.len())
        .is_some_and(|(start, rest)| start.eq_ignore_ascii_case(stack) && rest.starts_with('_'))
}

/// Returns the stacks that are [nested](is_nested) in `stack`, and have a service or a deployer. The
/// names with their prefixes are not available to a deployer of `stack`.
pub fn nested_stacks<'a>(state: &'a State, stack: &str) -> impl Iterator<Item = &'a str> {
    let deployed = state.services().filter_map(|service| stack_of(&service.spec.labels));
    deployed.chain(assigned_stacks(state)).filter(move |other| is_nested(other, stack))
}

/// Returns whether a container with this task's settings runs, or can start without another role
/// check. That includes a stopping task, whose grace period a deployer chooses, and a failed task
/// that a rollout replaces with a copy.
#[must_use]
pub fn may_run(state: &State, task: &Task) -> bool {
    let is_copied = || {
        task.desired <= TaskState::Running
            && state.rollout(task.service_id).is_some_and(|rollout| rollout.is_old(task))
    };
    task.is_live() || task.occupies_node() || is_copied()
}

/// Returns the stacks that have a deployer.
pub fn assigned_stacks(state: &State) -> impl Iterator<Item = &str> {
    state.tokens().users().flat_map(|user| match &user.role {
        Role::Deployer { stacks, .. } => stacks.iter().map(String::as_str).collect(),
        Role::Viewer | Role::Administrator => Vec::new(),
    })
}

/// Returns the stack in an object's labels if it has a deployer.
#[must_use]
pub fn assigned_stack<'a>(state: &State, labels: &'a Labels) -> Option<&'a str> {
    stack_of(labels).filter(|stack| assigned_stacks(state).any(|it| it == *stack))
}

/// Returns the stacks that have a deployer, except for the stack of `spec`.
#[must_use]
pub fn other_assigned_stacks<'a>(state: &'a State, spec: &ServiceSpec) -> BTreeSet<&'a str> {
    assigned_stacks(state).filter(|stack| stack_of(&spec.labels) != Some(stack)).collect()
}

/// Returns the stack of a task if it is one of `stacks`, even if its service has been removed.
#[must_use]
pub fn stack_among<'a>(state: &'a State, task: &'a Task, stacks: &BTreeSet<&'a str>) -> Option<&'a str> {
    let stack = match state.service(task.service_id) {
        Some(service) => stack_of(&service.spec.labels),
        // A deployer can omit the container's label, but cannot set it to another stack.
        None => stack_of(&task.spec.container.labels)
            .or_else(|| stacks.iter().copied().find(|stack| is_in(&task.service_name, stack))),
    };
    stack.filter(|stack| stacks.contains(stack))
}
