//! `/shoal/v1/stacks`. [`shoal_control::release_admission`] has the rules for accepting a release.

mod commit;
mod draft;
mod error;
mod images;
mod lookup;
pub(crate) mod stacks;
pub(crate) mod submit;

use shoal_api_types::v1::operations::{
    CancelRelease, GetReleaseSource, InspectRelease, ListReleases, ListStacks, RemoveReleases, RollBackStack,
};
use shoal_api_types::{Empty, v1};
use shoal_state::releases::ReleaseWrite;

use self::error::SubmitError;
use self::lookup::{require_stack, resolve, service_counts};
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

    let has_settings = !shoal_state::stacks::record(&state, &name).is_empty();
    let mut writes = Vec::from_iter(context.conversion(&state, &name).filter(|_| has_settings));
    writes.push(ReleaseWrite::RemoveAll { stack: name }.into());

    context.propose(Vec::new(), writes).await?;
    Ok(Reply::empty_object())
}

pub(crate) async fn roll_back(context: &Context, call: RollBackStack) -> Handled<v1::ReleaseAccepted> {
    let _turn = plans::deployer_turn(context, Some(0)).await;
    let state = context.read_fresh().await?;
    require_stack(&state, &call.name)?;

    submit::roll_back(context, &state, &call).await.or_else(SubmitError::into_reply)
}
