//! `/shoal/v1/stacks`. [`shoal_control::release_admission`] has the rules for accepting a release.

mod commit;
mod draft;
mod error;
mod images;
pub(crate) mod submit;

use std::collections::BTreeMap;

use shoal_api_types::v1::operations::{
    CancelRelease, GetReleaseSource, InspectRelease, ListReleases, ListStacks, RemoveReleases, RollBackStack,
};
use shoal_api_types::{Empty, v1};
use shoal_model::Quoted;
use shoal_model::labels::stack_of;
use shoal_model::release::Release;
use shoal_state::releases::ReleaseWrite;
use shoal_state::store::State;

use self::error::SubmitError;
use super::plans;
use crate::access::redact::audience;
use crate::context::Context;
use crate::convert::release::release_json;
use crate::http::error::HttpError;
use crate::http::reply::{Handled, Reply};
use crate::status::describe_stack;

pub(crate) async fn list_stacks(context: &Context, _: ListStacks) -> Handled<Vec<v1::StackSummary>> {
    let snapshot = context.read().await?;
    let state = &snapshot.state;

    let summary = |(name, services): (&str, u64)| describe_stack(state, name, services);
    Ok(snapshot.mark(Reply::json(&service_counts(state).into_iter().map(summary).collect())))
}

pub(crate) async fn list(
    context: &Context,
    ListReleases { name }: ListReleases,
) -> Handled<Vec<v1::Release>> {
    let snapshot = context.read().await?;
    let state = &snapshot.state;
    require_stack(state, &name)?;

    let releases = state.releases().of_stack(&name).rev();
    Ok(snapshot.mark(Reply::json(&releases.map(|it| release_json(state, it, audience(context))).collect())))
}

pub(crate) async fn inspect(context: &Context, call: InspectRelease) -> Handled<v1::Release> {
    let snapshot = context.read().await?;
    let release = resolve(&snapshot.state, &call.name, &call.number)?;

    Ok(snapshot.mark(Reply::json(&release_json(&snapshot.state, release, audience(context)))))
}

pub(crate) async fn source(context: &Context, call: GetReleaseSource) -> Handled<v1::ReleaseSource> {
    let snapshot = context.read().await?;
    let release = resolve(&snapshot.state, &call.name, &call.number)?;

    let text = release.source.as_deref().ok_or_else(|| {
        HttpError::not_found(format!("release {} was submitted without its stack file", release.number))
    })?;
    Ok(snapshot.mark(Reply::json(&v1::ReleaseSource { text: text.to_owned() })))
}

pub(crate) async fn cancel(context: &Context, CancelRelease { name }: CancelRelease) -> Handled<v1::Release> {
    let state = context.read_fresh().await?;
    require_stack(&state, &name)?;

    let unfinished = || state.releases().of_stack(&name).filter(|it| !it.status.phase.is_finished());
    let first = unfinished().next().ok_or_else(|| {
        HttpError::conflict(format!(
            "stack {name} has no release in progress: to undo the last one, run `shoal stack rollback {name}`"
        ))
    })?;

    let by = context.client().await.author();
    let writes = unfinished().map(|it| ReleaseWrite::Cancel { id: it.id, by: by.clone() }.into()).collect();
    context.propose(Vec::new(), writes).await?;

    let after = context.read().await?.state;
    let release = after.releases().get(first.id).unwrap_or(first);
    Ok(Reply::json(&release_json(&after, release, audience(context))))
}

pub(crate) async fn remove(context: &Context, RemoveReleases { name }: RemoveReleases) -> Handled<Empty> {
    let state = context.read_fresh().await?;
    resolve(&state, &name, "latest")?;

    if state.sources().of_stack(&name).is_some() {
        return Err(HttpError::conflict(format!(
            "failed to remove stack {name}: its Git source would deploy it again; run `shoal source rm \
             {name}` first"
        )));
    }

    context.propose(Vec::new(), vec![ReleaseWrite::RemoveAll { stack: name }.into()]).await?;
    Ok(Reply::empty_object())
}

pub(crate) async fn roll_back(context: &Context, call: RollBackStack) -> Handled<v1::ReleaseAccepted> {
    let _turn = plans::deployer_turn(context, Some(0)).await;
    let state = context.read_fresh().await?;
    require_stack(&state, &call.name)?;

    submit::roll_back(context, &state, &call).await.or_else(SubmitError::into_reply)
}

/// Returns the number of services of each stack that has services or releases.
fn service_counts(state: &State) -> BTreeMap<&str, u64> {
    let mut counts: BTreeMap<_, _> = state.releases().stacks().map(|stack| (stack, 0)).collect();
    for stack in state.regular_services().filter_map(|service| stack_of(&service.spec.labels)) {
        *counts.entry(stack).or_default() += 1;
    }
    counts
}

fn require_stack(state: &State, stack: &str) -> Result<(), HttpError> {
    if state.releases().latest(stack).is_some() || service_counts(state).contains_key(stack) {
        return Ok(());
    }
    Err(HttpError::not_found(format!("stack {stack} not found")))
}

fn resolve<'a>(state: &'a State, stack: &str, number: &str) -> Result<&'a Release, HttpError> {
    require_stack(state, stack)?;

    let found = match number.parse() {
        Ok(number) => state.releases().numbered(stack, number),
        Err(_) if number == "latest" => state.releases().latest(stack),
        Err(_) => {
            let problem = format!("invalid release {}: expected a number or latest", Quoted(number));
            return Err(HttpError::invalid(problem));
        }
    };
    Ok(found.ok_or_else(|| HttpError::not_found(format!("release {number} of stack {stack} not found")))?)
}
