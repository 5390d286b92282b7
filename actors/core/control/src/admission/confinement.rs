//! Removes two defaults from the stacks of deployers, with which a task could receive the traffic
//! of other stacks:
//!
//! - The capability `NET_RAW`, which allows forging ARP messages. Nodes also give tasks that drop
//!   it by name random NAT ports, so dropping `ALL` is not enough.
//! - A service's short name in shared networks. `stack deploy` adds it as an alias in every
//!   network, and many stacks have a `web` or an `api`.

use std::sync::Arc;

use shoal_model::labels::stack_of;
use shoal_model::{ContainerSpec, ServiceSpec, TaskSpec, capability_name};
use shoal_state::auth::stacks::assigned_stacks;
use shoal_state::store::State;

/// Removes these defaults from a new or changed service whose stack has a deployer, and returns
/// whether it dropped `NET_RAW`. This also applies to an administrator's requests, because the
/// deployer controls the tasks.
///
/// Scaling changes nothing, and `NET_RAW` is dropped only if the tasks are replaced anyway.
pub fn restrict(
    state: &State,
    is_administrator: bool,
    old: Option<&ServiceSpec>,
    spec: &mut ServiceSpec,
) -> bool {
    let Some(stack) = stack_of(&spec.labels) else { return false };
    // The state may no longer have the user who sent the request.
    let has_deployer = !is_administrator || assigned_stacks(state).any(|it| it == stack);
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
pub fn remove_short_name(state: &State, spec: &mut ServiceSpec) {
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

/// Returns whether a task neither drops `NET_RAW` by name nor has asked for it.
#[must_use]
pub fn is_granted(state: &State, task: &TaskSpec) -> bool {
    has_default(&task.container) && !has_process_nodes(state)
}

/// Drops `NET_RAW`, unless the task already adds or drops it.
pub fn drop_default(task: &mut Arc<TaskSpec>) {
    if has_default(&task.container) {
        let dropped = &mut Arc::make_mut(task).container.cap_drop;
        dropped.push("CAP_NET_RAW".to_owned());
        // Clients sort the list, and another order would count as a change.
        dropped.sort();
    }
}

pub(super) fn has_default(container: &ContainerSpec) -> bool {
    let mut added = container.cap_add.iter().map(|it| capability_name(it));
    !container.drops_net_raw() && !added.any(|name| name == "NET_RAW" || name == "ALL")
}

/// Returns whether any node uses the `process` engine, which has no capabilities or networks.
#[must_use]
pub fn has_process_nodes(state: &State) -> bool {
    state.nodes().any(|node| node.runs_processes())
}
