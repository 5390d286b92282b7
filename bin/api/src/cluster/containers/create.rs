//! Creates cluster containers, and explains their placement.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use hyper::{Method, StatusCode};
use serde_json::{Value, json};
use shoal_actors::api::{ApiError, CreateError, CreatedContainer};
use shoal_api_types::v1;
use shoal_api_types::v1::operations::{ExplainContainer, ExplainScheduling};
use shoal_control::scheduler::{Explanation, Scheduler};
use shoal_model::{AuditKind, ClusterContainer, NodeId, ObjectId, RestrictionCause, is_engine_id};
use shoal_state::store::{ApplyError, Command, ContainerChange, State};

use super::draft::{Draft, no_such_image};
use super::find::find;
use super::{addresses, detached, node_name, sync};
use crate::cluster::images;
use crate::context::Context;
use crate::context::extract::Call;
use crate::engine::{engines, remote};
use crate::handlers::containers::name_warnings;
use crate::handlers::explain;
use crate::http::body::{self, HttpResponse};
use crate::http::error::HttpError;
use crate::http::input::Deferred;
use crate::http::reply::{Handled, Reply};
use crate::{names, scheduler};

/// Number of generated names to try. Later attempts append a random number to the name.
const NAME_ATTEMPTS: u32 = 5;
/// Maximum number of nodes that may fail during one create.
const FAILED_NODES_MAX: usize = 3;
/// Maximum number of nodes that are asked for a fresh container report before a create fails.
const SYNCED_NODES_MAX: usize = 8;
/// Maximum number of JSON values in the description of a container whose name is taken.
const CONTAINER_VALUES_MAX: usize = 20_000;

/// `POST /containers/create?name&platform`
pub(super) async fn create(call: Call) -> Result<HttpResponse, HttpError> {
    let state = call.context.read().await?.state;
    let mut draft = Draft::new(&call.context, &state, call.path.version(), &call.query, &call.body).await?;
    if draft.image_holders().is_some_and(BTreeSet::is_empty) {
        return Err(no_such_image(&draft.spec.image));
    }
    detached(async move {
        let context = &call.context;
        addresses::take_over(context, &state, &draft.spec).await?;
        let CreatedContainer { container, mut warnings } = Box::pin(place(&call, &mut draft)).await?;
        warnings.extend(draft.warnings);
        warnings.extend(name_warnings(context, container.id.as_attachment()).await);
        let node = container.node.map(|node| node_name(&state, node)).unwrap_or_default();
        let socket = container.spec.is_cluster_client().then_some("cluster socket");
        let access = container.spec.permissions.iter().map(String::as_str).chain(socket);
        let access: String = access.flat_map(|name| [", ", name]).collect();
        let (name, image) = (&container.name, &container.spec.image);
        let description = format!("created container {name} on {node} (image {image}{access})");
        context.spawn_record(AuditKind::Change, Some(ObjectId::Container(container.id)), description);
        Ok(body::json(StatusCode::CREATED, &json!({"Id": container.engine_id, "Warnings": warnings})))
    })
    .await
}

async fn place(call: &Call, draft: &mut Draft) -> Result<CreatedContainer, HttpError> {
    let context: &Context = &call.context;
    let (mut attempt, mut is_synced, mut is_pulled) = (0, false, false);
    let mut failures: Vec<(NodeId, String)> = Vec::new();
    loop {
        let state = context.api.state()?;
        let name =
            draft.name.clone().unwrap_or_else(|| context.with_rng(|rng| names::generate(rng, attempt)));
        let container = draft.container(context, name);
        let created =
            context.api.create_container(container.clone(), draft.volumes.clone(), draft.request.clone());
        let error = match created.await {
            Ok(created) => return Ok(created),
            Err(error) => error,
        };
        if let CreateError::NodeFailed { node, message, .. } = &error {
            let name = node_name(&state, *node);
            failures.push((*node, format!("failed to create the container on node {name}: {message}")));
            // The record keeps the name and ports if the cluster could not remove it.
            if failures.len() < FAILED_NODES_MAX && context.api.state()?.container(container.id).is_none() {
                draft.avoid(&state, *node);
                continue;
            }
        }
        let is_name_taken = matches!(
            error,
            CreateError::Api(ApiError::Rejected(ApplyError::ContainerNameTaken { .. }))
                | CreateError::Engine { status: 409, .. }
        );
        attempt += 1;
        if is_name_taken && draft.name.is_none() && attempt < NAME_ATTEMPTS {
            continue;
        }
        // A container that was just removed by `--rm` keeps its name, ports and resources until its
        // node reports the removal.
        let suspects = match &error {
            CreateError::Unplaceable(_) => nodes_in_the_way(&state, &container),
            _ if is_name_taken => {
                state.container_named(&container.name).and_then(|it| it.node).into_iter().collect()
            }
            _ => Vec::new(),
        };
        if !std::mem::replace(&mut is_synced, true) && frees_anything(context, &state, suspects).await? {
            continue;
        }
        if matches!(error, CreateError::Unplaceable(_))
            && !is_pulled
            && lacks_only_image(&call.context, &state, &container).await?
        {
            *draft = Box::pin(pull(call, &state, draft)).await?;
            failures.iter().for_each(|(node, _)| draft.avoid(&state, *node));
            is_pulled = true;
            continue;
        }
        let failed = || {
            let messages: Vec<_> = failures.iter().map(|(_, message)| message.as_str()).collect();
            HttpError::unavailable(messages.join("; "))
        };
        return Err(match error {
            CreateError::NodeFailed { .. } => failed(),
            CreateError::Unplaceable(_) if !failures.is_empty() => failed(),
            CreateError::Api(ApiError::Rejected(error)) => rejection(error),
            CreateError::Api(error) => error.into(),
            CreateError::Engine { status, message } => {
                HttpError { status: StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY), message }
            }
            CreateError::Unplaceable(message) => HttpError::internal(message),
        });
    }
}

/// Returns whether a container that fits nowhere would fit if a manager had its image.
async fn lacks_only_image(
    context: &Context,
    state: &State,
    container: &ClusterContainer,
) -> Result<bool, HttpError> {
    let mut pulled = container.clone();
    Arc::make_mut(&mut pulled.spec).restrictions.retain(|it| it.cause != RestrictionCause::Image);
    Ok(pulled.spec != container.spec
        && scheduler::build(context, state).await?.choose_node(state, &pulled).is_ok())
}

/// Pulls an image that only unsuitable nodes have. Returns the draft that uses the pulled image.
///
/// # Errors
/// 404 if that fails, so that a client with credentials for the registry pulls it.
async fn pull(call: &Call, state: &State, draft: &Draft) -> Result<Draft, HttpError> {
    let (context, image) = (&call.context, &draft.spec.image);
    let holder = draft.image_holders().and_then(BTreeSet::first).ok_or_else(|| no_such_image(image))?;
    let node = node_name(state, *holder);
    if let Err(cause) = images::pull::replace_copy(context, *holder, image, &draft.request.platform).await {
        return Err(HttpError::not_found(format!(
            "{}: node {node} has it but cannot run this container, and {cause}; pull or build it through \
             this endpoint, or accept that node's copy with `docker tag {holder}/{image} {image}`",
            no_such_image(image).message
        )));
    }
    let mut pulled = Draft::new(context, state, call.path.version(), &call.query, &call.body).await?;
    pulled.warnings.push(format!("pulled image {image}, because node {node} cannot run this container"));
    Ok(pulled)
}

/// Converts the store's rejection of a container. Unlike errors of the swarm API, it has no gRPC
/// prefix. It is never a 404, which would make the client pull the image.
fn rejection(error: ApplyError) -> HttpError {
    let message = error.to_string();
    match HttpError::from(error) {
        error if matches!(error.status, StatusCode::BAD_REQUEST | StatusCode::NOT_FOUND) => {
            HttpError::invalid(message)
        }
        error => error,
    }
}

/// Returns the nodes whose containers may prevent `wanted` from being placed. Nodes that use one of
/// its ports come first.
fn nodes_in_the_way(state: &State, wanted: &ClusterContainer) -> Vec<NodeId> {
    let numbers: BTreeSet<u16> = wanted.ports.iter().map(|port| port.published_port).collect();
    let has_port = |other: &&Arc<ClusterContainer>| {
        other.ports.iter().any(|port| numbers.contains(&port.published_port))
    };
    let nodes = state.containers().filter(has_port).chain(state.containers()).filter_map(|other| other.node);
    let mut seen = BTreeSet::new();
    nodes.filter(|node| seen.insert(*node)).take(SYNCED_NODES_MAX).collect()
}

/// Asks `nodes` to report their containers. Returns whether any container that was on these nodes
/// in `before` has since been removed.
async fn frees_anything(context: &Context, before: &State, nodes: Vec<NodeId>) -> Result<bool, HttpError> {
    join_all(nodes.iter().map(|node| sync(context, *node)).collect::<Vec<_>>()).await;
    let after = context.api.state()?;
    Ok(nodes
        .iter()
        .flat_map(|node| before.containers_of_node(*node))
        .any(|it| after.container(it.id).is_none()))
}

/// Evaluates a create request without creating anything.
pub(crate) async fn explain_request(
    context: &Context,
    mut call: Deferred<ExplainContainer>,
) -> Handled<v1::ContainerExplanation> {
    // The query and the body are decoded like those of `POST /containers/create`.
    let query = call.query().clone();
    let bytes = body::read(call.take_body()).await?;

    let snapshot = context.read().await?;
    let state = &snapshot.state;
    let mut draft = Draft::new(context, state, None, &query, &bytes).await?;
    let name = draft.name.clone().unwrap_or_default();
    let mut container = draft.container(context, name.clone());
    let writes = vec![ContainerChange::Create(Box::new(container.clone())).to(&container)];
    state
        .clone()
        .apply(state.applied() + 1, 0, Command { writes, ..Command::default() })
        .map_err(rejection)?;

    let (mut scheduler, mut warnings) =
        (scheduler::build(context, state).await?, std::mem::take(&mut draft.warnings));
    if let Some(holders) = draft.image_holders()
        && scheduler.choose_node(state, &container).is_err()
    {
        let nodes = if holders.is_empty() { "no node" } else { "no suitable node" };
        warnings.push(format!("{nodes} has the image {}, so it must be pulled first", draft.spec.image));
        draft.assume_pulled();
        container = draft.container(context, name);
    }
    if let (Some(name), Ok(node)) = (&draft.name, scheduler.choose_node(state, &container)) {
        check_name_on_engine(context, node, name).await?;
    }
    let explained = v1::ContainerExplanation { warnings, ..explanation(state, &mut scheduler, &container) };
    Ok(snapshot.mark(Reply::json(&explained)))
}

/// Fails if the engine of `node` has a container named `name`, which the cluster may not know.
async fn check_name_on_engine(context: &Context, node: NodeId, name: &str) -> Result<(), HttpError> {
    let target = format!("/containers/{name}/json");
    let reply = engines::fetch(context, node, Method::GET, &target, Bytes::new()).await;
    let Ok((StatusCode::OK, bytes)) = reply else { return Ok(()) };
    let found: Value = remote::parse(&bytes, CONTAINER_VALUES_MAX)?;
    // The engine also matches ID prefixes.
    match found["Id"].as_str().filter(|id| is_engine_id(id) && found["Name"] == format!("/{name}")) {
        Some(id) => {
            Err(ApplyError::ContainerNameTaken { name: name.to_owned(), owner: id.to_owned() }.into())
        }
        None => Ok(()),
    }
}

/// Explains the placement of a cluster container, or else of a service.
pub(crate) async fn explain_scheduling(
    context: &Context,
    ExplainScheduling { service, container }: ExplainScheduling,
) -> Handled<v1::OneOf<v1::Explanation, v1::ContainerExplanation>> {
    match container {
        Some(container) => Ok(explain_existing(context, &container).await?.into_second()),
        None => Ok(explain::service(context, service.as_deref()).await?.into_first()),
    }
}

async fn explain_existing(context: &Context, wanted: &str) -> Handled<v1::ContainerExplanation> {
    let snapshot = context.read().await?;
    let record = find(context, wanted).await?.record.ok_or_else(|| {
        HttpError::invalid(format!("container {wanted} was not created through the cluster endpoint"))
    })?;
    let mut scheduler = scheduler::build(context, &snapshot.state).await?;
    let explained = explanation(&snapshot.state, &mut scheduler, &record);
    Ok(snapshot.mark(Reply::json(&explained)))
}

fn explanation(
    state: &State,
    scheduler: &mut Scheduler,
    container: &ClusterContainer,
) -> v1::ContainerExplanation {
    let nodes = scheduler.explain_container(state, container);
    let (node, message) = match container.node.map_or_else(|| scheduler.choose_node(state, container), Ok) {
        Ok(node) => (node_name(state, node), container.message.clone()),
        Err(message) => (String::new(), message),
    };
    let placement = explain::explanation(state, &Explanation { tasks: Vec::new(), nodes });
    v1::ContainerExplanation { name: container.name.clone(), node, message, placement, warnings: Vec::new() }
}
