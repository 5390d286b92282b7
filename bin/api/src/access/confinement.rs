//! Reports and rejects services that [`shoal_control::admission::confinement`] has not restricted
//! yet.

use std::sync::Arc;

use shoal_control::admission::confinement::{is_granted, restrict};
use shoal_model::labels::stack_of;
use shoal_model::{Service, ServiceSpec};
use shoal_state::auth::Permission;
use shoal_state::store::{State, Write};

use crate::context::Context;
use crate::http::error::HttpError;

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
        if is_allowed && restrict(state, context.allows(Permission::Administer), old, &mut spec.clone()) {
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
