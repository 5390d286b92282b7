//! `/shoal/v1/sources`. The daemon only manages their services, and never reads a repository.

mod placement;
mod service;
mod setup;

use shoal_api_types::v1::operations::{
    InspectSource, ListSources, PutSource, RemoveSource, ReportSource, ResumeSource, SetSourceImage,
};
use shoal_api_types::{Empty, v1};
use shoal_model::ObjectId;
use shoal_state::sources::{Source, SourceWrite, removal};
use shoal_state::store::{State, Write};

use self::setup::Setup;
use super::nodes;
use super::uploads::denied;
use crate::access::redact::audience;
use crate::context::Context;
use crate::convert::source::{self as convert, source_json};
use crate::http::error::HttpError;
use crate::http::reply::{Handled, Reply};

pub(crate) async fn list(context: &Context, _: ListSources) -> Handled<Vec<v1::GitSource>> {
    let snapshot = context.read().await?;
    let state = &snapshot.state;

    let all: Vec<_> = state.sources().iter().map(|it| source_json(state, it, audience(context))).collect();
    Ok(snapshot.mark(Reply::json(&all)))
}

pub(crate) async fn inspect(
    context: &Context,
    InspectSource { name }: InspectSource,
) -> Handled<v1::GitSource> {
    let snapshot = context.read().await?;
    Ok(snapshot.mark(Reply::json(&describe(context, &snapshot.state, &name)?)))
}

pub(crate) async fn put(
    context: &Context,
    PutSource { name, mut request }: PutSource,
) -> Handled<v1::SourceAccepted> {
    let mut source = convert::source(&request)?;
    if name != source.name() {
        return Err(HttpError::field("name", format!("invalid name: expected {}", source.name())));
    }

    let state = context.read_fresh().await?;
    if let Some(node) = &request.build_node {
        source.build_node = Some(nodes::resolve(context, &state, node)?.id);
    }

    let real = Source { is_check: false, ..source.clone() };
    if request.image.is_none() {
        request.image = service::current_image(&state, &real);
    }

    let description =
        format!("added source {name} for branch {} of {}{}", source.branch, source.url, trust(&source));
    let mut setup = Box::pin(Setup::plan(context, &state, real, &request)).await?;
    if source.is_check {
        let check = Source { is_administrator: false, webhook_host: None, ..source };
        setup = Box::pin(Setup::plan(context, &state, check, &request)).await?;
    }
    context.propose_described_if(Vec::new(), setup.writes, ObjectId::Cluster, description).await?;

    let source = describe(context, &context.read().await?.state, &name)?;
    Ok(Reply::json(&v1::SourceAccepted { source, warnings: setup.warnings }))
}

/// Describes a repository's rights beyond those of a deployer, for the audit log.
fn trust(source: &Source) -> String {
    match source.build_node {
        _ if source.is_check => String::new(),
        _ if source.is_administrator => ", as an administrator".to_owned(),
        Some(node) => format!(", with the engine of node {node}"),
        None => String::new(),
    }
}

pub(crate) async fn remove(context: &Context, RemoveSource { name }: RemoveSource) -> Handled<Empty> {
    let state = context.read_fresh().await?;
    let source = find(&state, &name)?;

    let mut writes = removal(&state, source);
    writes.extend(state.network_named(&service::network_name(source)).map(|it| Write::NetworkRemove(it.id)));

    context
        .propose_described_if(Vec::new(), writes, ObjectId::Cluster, format!("removed source {name}"))
        .await?;
    Ok(Reply::empty_object())
}

pub(crate) async fn resume(context: &Context, ResumeSource { name }: ResumeSource) -> Handled<v1::GitSource> {
    find(&context.read_fresh().await?, &name)?;

    let write = SourceWrite::Resume { name: name.clone() };
    context.propose_described(write.into(), ObjectId::Cluster, format!("resumed source {name}")).await?;

    let state = context.read().await?.state;
    Ok(Reply::json(&describe(context, &state, &name)?))
}

pub(crate) async fn report(
    context: &Context,
    ReportSource { name, request }: ReportSource,
) -> Handled<Empty> {
    let state = context.read_fresh().await?;
    let source = find(&state, &name)?;

    let Some(user) = context.user().filter(|user| user.token == source.token) else {
        return Err(denied(context, format!("only source {name} may report its polls")));
    };
    if !context.server.authenticator.allows_report(user) {
        return Err(HttpError::too_many("too many reports: try again in a minute"));
    }

    let generation = source.status.generation;
    let branches = request.branches.map(convert::branches).transpose()?;
    let branches =
        branches.filter(|it| request.generation == Some(generation) && *it != source.status.branches);
    let error = request.error.as_deref().map(convert::error_text);

    context
        .commit(Vec::new(), vec![SourceWrite::Report { name, generation, error, branches }.into()])
        .await??;
    Ok(Reply::empty_object())
}

pub(crate) async fn set_image(
    context: &Context,
    SetSourceImage { name, request }: SetSourceImage,
) -> Handled<Empty> {
    let state = context.read_fresh().await?;
    let source = find(&state, &name)?;

    Box::pin(service::update_image(context, source, &request)).await?;
    Ok(Reply::empty_object())
}

fn find<'a>(state: &'a State, name: &str) -> Result<&'a Source, HttpError> {
    let found = state.sources().get(name).map(AsRef::as_ref);
    found.ok_or_else(|| HttpError::not_found(format!("source {name} not found")))
}

fn describe(context: &Context, state: &State, name: &str) -> Result<v1::GitSource, HttpError> {
    Ok(source_json(state, find(state, name)?, audience(context)))
}
