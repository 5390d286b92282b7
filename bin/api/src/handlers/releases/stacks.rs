//! `/shoal/v1/stacks/{name}`: the settings and variables that a stack stores.

use std::sync::Arc;

use shoal_api_types::v1::operations::{
    GetReleaseInput, GetVariables, InspectRollback, InspectStack, ListRemovedStacks, PutVariables,
    RemoveStack,
};
use shoal_api_types::{Empty, v1};
use shoal_control::release_admission::{differing_variables, rollback_target};
use shoal_model::variables::{self, Key};
use shoal_state::stacks::{self, StackWrite};
use shoal_state::store::State;

use super::lookup::{require_stack, resolve, service_counts};
use crate::access::redact::audience;
use crate::context::Context;
use crate::convert::release::{project_json, release_json};
use crate::convert::release_request::check_word;
use crate::convert::spec_json;
use crate::convert::stack::{self as convert, input_json, variables_json};
use crate::http::error::HttpError;
use crate::http::reply::{Handled, Reply};

pub(crate) async fn inspect(
    context: &Context,
    InspectStack { name }: InspectStack,
) -> Handled<v1::StoredStack> {
    let snapshot = context.read().await?;
    Ok(snapshot.mark(Reply::json(&stack_json(context, &snapshot.state, &name))))
}

pub(crate) async fn list_removed(context: &Context, _: ListRemovedStacks) -> Handled<Vec<v1::StoredStack>> {
    let snapshot = context.read().await?;
    let state = &snapshot.state;

    let deployed = service_counts(state);
    let is_for_previews = |name: &str| state.tenants().of_stack(name).is_some_and(|it| it.previews.is_some());
    let names = state.stacks().iter().map(|record| record.name.as_str());
    let removed = names.filter(|name| !deployed.contains_key(name) && !is_for_previews(name));

    Ok(snapshot.mark(Reply::json(&removed.map(|name| stack_json(context, state, name)).collect())))
}

fn stack_json(context: &Context, state: &State, name: &str) -> v1::StoredStack {
    let record = stacks::record(state, name);
    let settings = stacks::settings(state, name);
    let pending = stacks::pending_variables(state, name);

    let kind = match &settings {
        None => "",
        Some(_) if stacks::is_preview(state, name) => "preview",
        Some(settings) if settings.is_copy => "copy",
        Some(_) => "original",
    };
    let variable =
        |key: Key| v1::VariableName { is_pending: pending.contains(&key), name: key.name, path: key.path };

    v1::StoredStack {
        name: name.to_owned(),
        is_stored: state.stacks().get(name).is_some(),
        kind: kind.to_owned(),
        settings: settings.as_deref().map(project_json),
        variables: record.variables.iter().map(|(key, _)| variable(key)).collect(),
        pending: variables::names(&pending),
        ignores_files: record.variables.is_only_source(),
        awaits_upgrade: !context.can_store_stacks(state),
        latest_release: state.releases().latest(name).map_or(0, |release| release.number),
        live_release: stacks::live_release(state, name).map(|it| release_json(state, it, audience(context))),
    }
}

pub(crate) async fn remove(context: &Context, RemoveStack { name }: RemoveStack) -> Handled<Empty> {
    if context.read_fresh().await?.stacks().get(&name).is_none() {
        return Err(HttpError::not_found(format!("stack {name} has no stored settings or variables")));
    }

    context.propose(Vec::new(), vec![StackWrite::Remove { stack: name }.into()]).await?;
    Ok(Reply::empty_object())
}

/// A stale response would make a deployment ask about values that are no longer stored.
pub(crate) async fn variables(context: &Context, call: GetVariables) -> Handled<v1::StackVariables> {
    let record = stacks::record(&context.read_fresh().await?, &call.name);
    Ok(Reply::json(&variables_json(&record.variables, record.version)))
}

pub(crate) async fn put_variables(
    context: &Context,
    PutVariables { name, request }: PutVariables,
) -> Handled<Empty> {
    check_word("name", &name)?;
    let variables = Arc::new(convert::variables("Sets", &request)?);

    if !context.can_store_stacks(&context.read_fresh().await?) {
        return Err(HttpError::conflict(
            "failed to store the variables: a node still runs Shoal 0.4. Finish the upgrade first",
        ));
    }

    let write = StackWrite::Variables { stack: name, version: request.version, variables, release: None };
    context.propose(Vec::new(), vec![write.into()]).await?;
    Ok(Reply::empty_object())
}

pub(crate) async fn input(context: &Context, call: GetReleaseInput) -> Handled<v1::RenderedRelease> {
    let snapshot = context.read().await?;
    let release = resolve(&snapshot.state, &call.name, &call.number)?;

    let input = release.input.as_deref().ok_or_else(|| {
        HttpError::not_found(format!("release {} was submitted without its Compose files", release.number))
    })?;
    let specs = release.services.iter().map(|service| (service.key.clone(), spec_json(&service.spec)));

    Ok(snapshot.mark(Reply::json(&v1::RenderedRelease { input: input_json(input), specs: specs.collect() })))
}

pub(crate) async fn inspect_rollback(
    context: &Context,
    call: InspectRollback,
) -> Handled<v1::RollbackTarget> {
    let state = context.read_fresh().await?;
    require_stack(&state, &call.name)?;

    let to = call.to.map(|number| number.parse()).transpose();
    let to = to.map_err(|_| HttpError::field("to", "invalid release: expected a number"))?;
    let target = context
        .with_rng(|rng| rollback_target(&state, &call.name, to, rng))
        .map_err(|error| HttpError::conflict(error.to_string()))?;

    Ok(Reply::json(&v1::RollbackTarget {
        to: target.number,
        variables: differing_variables(&state, target),
        has_input: target.input.as_ref().is_some_and(|input| input.files.is_some()),
    }))
}
