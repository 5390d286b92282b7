//! Removes two defaults from the stacks of deployers, with which a task could receive the traffic of
//! other stacks:
//!
//! - The capability `NET_RAW`, which allows forging ARP messages. Nodes also give tasks that drop it
//!   by name random NAT ports, so dropping `ALL` is not enough.
//! - A service's short name in shared networks. `stack deploy` adds it as an alias in every network,
//!   and many stacks have a `web` or an `api`.

use std::sync::Arc;

use shoal_core::auth::Permission;
use shoal_core::auth::stacks::assigned_stacks;
use shoal_core::labels::stack_of;
use shoal_core::model::{ContainerSpec, Service, ServiceSpec, TaskSpec, capability_name};
use shoal_core::store::{State, Write};

use super::specs::has_process_nodes;
use crate::context::Context;
use crate::http::error::HttpError;

/// Removes these defaults from a new or changed service whose stack has a deployer, and returns
/// whether it dropped `NET_RAW`. This also applies to an administrator's requests, because the
/// deployer controls the tasks.
///
/// Scaling changes nothing, and `NET_RAW` is dropped only if the tasks are replaced anyway.
pub(crate) fn restrict(
    context: &Context,
    state: &State,
    old: Option<&ServiceSpec>,
    spec: &mut ServiceSpec,
) -> bool {
    let Some(stack) = stack_of(&spec.labels) else { return false };
    // The state may no longer have the user who sent the request.
    let has_deployer =
        !context.allows(Permission::Administer) || assigned_stacks(state).any(|it| it == stack);
    let is_unchanged = old.is_some_and(|old| {
        let has_same_tasks = old.task == spec.task && old.endpoint.host_ports() == spec.endpoint.host_ports();
        has_same_tasks && stack_of(&old.labels) == Some(stack)
    });
    let only_scales = old.is_some_and(|old| ServiceSpec { mode: spec.mode.clone(), ..old.clone() } == *spec);
    if !has_deployer || only_scales {
        return false;
    }
    let before = Arc::clone(&spec.task);
    remove_short_name(state, spec);
    let applies = (!is_unchanged || before != spec.task) && is_granted(state, &spec.task);
    if applies {
        drop_default(&mut spec.task);
    }
    applies
}

/// Removes the alias `web` of the service `shop_web` from the networks outside the stack `shop`.
pub(super) fn remove_short_name(state: &State, spec: &mut ServiceSpec) {
    let Some(stack) = stack_of(&spec.labels) else { return };
    let Some(short) = spec.name.strip_prefix(stack).and_then(|rest| rest.strip_prefix('_')) else { return };
    let is_shared = |id| state.network(id).is_some_and(|it| stack_of(&it.spec.labels) != Some(stack));
    let mut networks = spec.task.networks.clone();
    for attachment in networks.iter_mut().filter(|it| is_shared(it.network)) {
        attachment.aliases.retain(|alias| alias != short);
    }
    if networks != spec.task.networks {
        Arc::make_mut(&mut spec.task).networks = networks;
    }
}

/// Returns a warning if [`restrict`] has removed the only aliases that a service had in `requested`.
pub(crate) fn short_name_warning(requested: &TaskSpec, spec: &ServiceSpec) -> Option<String> {
    let has_alias = |task: &TaskSpec| task.networks.iter().any(|it| !it.aliases.is_empty());
    (has_alias(requested) && !has_alias(&spec.task)).then(|| {
        format!(
            "the short name of {0} does not resolve in shared networks, because the stack has a deployer: \
             connect to {0}, or add a network of the stack",
            spec.name
        )
    })
}

/// Requires that [`restrict`] would not drop `NET_RAW` from the services of a saved plan.
///
/// # Errors
/// 409 if a stack has got its first deployer since the plan was made.
pub(crate) fn check_plan(context: &Context, state: &State, writes: &[Write]) -> Result<(), HttpError> {
    for write in writes {
        let (old, spec) = match write {
            Write::ServiceCreate(service) => (None, &service.spec),
            Write::ServiceSpec(id, spec) => (state.service(*id).map(|old| &old.spec), spec),
            _ => continue,
        };
        // Authorization denies the others.
        let is_allowed = context.allows(Permission::Deploy(stack_of(&spec.labels)));
        if is_allowed && restrict(context, state, old, &mut spec.clone()) {
            return Err(HttpError::conflict(format!(
                "failed to apply the plan: service {} would not drop NET_RAW by name, but its stack now \
                 has a deployer: create a new plan",
                spec.name
            )));
        }
    }
    Ok(())
}

/// Returns a warning for each service in `stacks` whose spec or tasks do not drop `NET_RAW` yet.
pub(crate) fn warnings(state: &State, stacks: &[String]) -> Vec<String> {
    let warning = |service: &Arc<Service>| {
        let ServiceSpec { name, labels, task, .. } = &service.spec;
        stack_of(labels).filter(|stack| stacks.iter().any(|it| it == stack))?;
        let mut live = state.tasks_of_service(service.id).filter(|it| it.is_live());
        let remedy = if is_granted(state, task) {
            format!("run `shoal service update --force {name}`, and promote any canary,")
        } else if live.any(|it| is_granted(state, &it.spec)) {
            "finish its update".to_owned()
        } else {
            return None;
        };
        Some(format!(
            "tasks of service {name} do not drop the capability NET_RAW by name, so a deployer could \
             intercept other stacks' traffic: {remedy} to drop it"
        ))
    };
    state.services().filter_map(warning).collect()
}

/// Returns whether a task neither drops `NET_RAW` by name nor has asked for it.
pub(super) fn is_granted(state: &State, task: &TaskSpec) -> bool {
    has_default(&task.container) && !has_process_nodes(state)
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

pub(crate) fn has_default(container: &ContainerSpec) -> bool {
    let mut added = container.cap_add.iter().map(|it| capability_name(it));
    !container.drops_net_raw() && !added.any(|name| name == "NET_RAW" || name == "ALL")
}
