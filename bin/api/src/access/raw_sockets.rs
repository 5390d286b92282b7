//! Removes the capability `NET_RAW` from the stacks of deployers. With it, a container could forge
//! ARP messages and receive the traffic of other stacks on the same bridge.

use std::sync::Arc;

use shoal_core::auth::{Permission, stack_of};
use shoal_core::model::{ContainerSpec, ServiceSpec, TaskSpec};
use shoal_core::store::State;

use super::specs::{assigned_stacks, capability_name};
use crate::context::Context;
use crate::status::runs_processes;

/// Drops `NET_RAW` from a new or changed service whose stack has a deployer. This also applies to an
/// administrator's requests, because the deployer can run commands in the tasks.
///
/// A task spec that is unchanged from `old` stays as it is, so that scaling does not restart tasks.
pub(crate) fn restrict(context: &Context, state: &State, old: Option<&ServiceSpec>, spec: &mut ServiceSpec) {
    let Some(stack) = stack_of(&spec.labels) else { return };
    // The state may no longer have the user who sent the request.
    let has_deployer =
        !context.allows(Permission::Administer) || assigned_stacks(state).any(|it| it == stack);
    let is_unchanged = old.is_some_and(|old| old.task == spec.task && stack_of(&old.labels) == Some(stack));
    if has_deployer && !is_unchanged && has_capabilities(state) {
        drop_default(&mut spec.task);
    }
}

/// Returns a warning for each service in `stacks` whose tasks have `NET_RAW` by default.
pub(crate) fn warnings(state: &State, stacks: &[String]) -> Vec<String> {
    let is_affected = |spec: &&ServiceSpec| {
        stack_of(&spec.labels).is_some_and(|stack| stacks.iter().any(|it| it == stack))
            && has_default(&spec.task.container)
            && has_capabilities(state)
    };
    let warning = |ServiceSpec { name, .. }: &ServiceSpec| {
        format!(
            "the tasks of service {name} have the capability NET_RAW, with which a deployer can intercept \
             other stacks' traffic: run `shoal service update --force {name}` to drop it"
        )
    };
    state.services().map(|service| &service.spec).filter(is_affected).map(warning).collect()
}

/// Returns whether a rollback to `target` would grant `NET_RAW`, which none of `running` has.
pub(super) fn would_restore<'a>(
    state: &State,
    target: &TaskSpec,
    mut running: impl Iterator<Item = &'a TaskSpec>,
) -> bool {
    has_default(&target.container)
        && !running.any(|task| has_default(&task.container))
        && has_capabilities(state)
}

/// Drops `NET_RAW`, unless the task already adds or drops it.
pub(super) fn drop_default(task: &mut Arc<TaskSpec>) {
    if has_default(&task.container) {
        let dropped = &mut Arc::make_mut(task).container.cap_drop;
        dropped.push("CAP_NET_RAW".to_owned());
        // Clients sort the list, and another order would count as a change.
        dropped.sort();
    }
}

fn has_default(container: &ContainerSpec) -> bool {
    let mut names = container.cap_add.iter().chain(&container.cap_drop).map(|it| capability_name(it));
    !names.any(|name| name == "NET_RAW" || name == "ALL")
}

/// The `process` engine rejects tasks that set capabilities.
fn has_capabilities(state: &State) -> bool {
    !state.nodes().any(|node| runs_processes(node))
}
