//! Creates cluster containers, and explains their placement.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::join_all;
use hyper::StatusCode;
use serde_json::json;
use shoal_actors::api::{ApiError, CreateError, CreatedContainer};
use shoal_api_types::v1;
use shoal_core::model::{ClusterContainer, NodeId};
use shoal_core::scheduler::{Explanation, Scheduler};
use shoal_core::store::{ApplyError, ObjectId, State};

use super::draft::{Draft, no_such_image};
use super::find::find;
use super::{detached, node_name, sync};
use crate::body::{self, HttpResponse};
use crate::context::Context;
use crate::error::HttpError;
use crate::handlers::{explain, forward};
use crate::names;
use crate::route::Call;

/// Number of generated names to try. The last ones end with a random number.
const NAME_ATTEMPTS: u32 = 5;
/// Maximum number of nodes that must report their containers before a failure is final.
const SYNCED_NODES_MAX: usize = 8;

/// `POST /containers/create?name&platform`
pub(super) async fn create(call: Call) -> Result<HttpResponse, HttpError> {
    let state = call.context.read().await?.state;
    let draft = Draft::new(&call.context, &state, call.path.version(), &call.query, &call.body).await?;
    if draft.image_holders().is_some_and(BTreeSet::is_empty) {
        return Err(no_such_image(&draft.spec.image));
    }
    let context = call.context;
    detached(async move {
        let CreatedContainer { container, warnings } = place(&context, draft).await?;
        let node = container.node.map(|node| node_name(&state, node)).unwrap_or_default();
        let access = container.spec.permissions.iter().map(|name| format!(", {name}")).collect::<String>();
        let (name, image) = (&container.name, &container.spec.image);
        let description = format!("created container {name} on {node} (image {image}{access})");
        forward::audit(&context, ObjectId::Container(container.id), description);
        Ok(body::json(StatusCode::CREATED, &json!({"Id": container.engine_id, "Warnings": warnings})))
    })
    .await
}

async fn place(context: &Context, mut draft: Draft) -> Result<CreatedContainer, HttpError> {
    let (mut attempt, mut is_synced) = (0, false);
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
        let is_name_taken = matches!(
            error,
            CreateError::Api(ApiError::Rejected(ApplyError::ContainerNameTaken { .. }))
                | CreateError::Engine { status: 409, .. }
        );
        attempt += 1;
        if is_name_taken && draft.name.is_none() && attempt < NAME_ATTEMPTS {
            continue;
        }
        // A container that has just removed itself keeps its name, ports and resources until its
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
        return Err(match error {
            CreateError::Api(error) => error.into(),
            CreateError::Engine { status, message } => {
                HttpError { status: StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY), message }
            }
            CreateError::Unplaceable(message) if draft.image_holders().is_some() => {
                draft.assume_pulled();
                match Scheduler::new(&state).choose_node(&state, &draft.container(context, container.name)) {
                    Ok(_) => no_such_image(&draft.spec.image),
                    Err(_) => HttpError::internal(message),
                }
            }
            CreateError::Unplaceable(message) => HttpError::internal(message),
        });
    }
}

/// Returns nodes whose containers may keep `wanted` from being placed, those with its ports first.
fn nodes_in_the_way(state: &State, wanted: &ClusterContainer) -> Vec<NodeId> {
    let numbers: BTreeSet<u16> = wanted.ports.iter().map(|port| port.published_port).collect();
    let has_port = |other: &&Arc<ClusterContainer>| {
        other.ports.iter().any(|port| numbers.contains(&port.published_port))
    };
    let nodes = state.containers().filter(has_port).chain(state.containers()).filter_map(|other| other.node);
    let mut seen = BTreeSet::new();
    nodes.filter(|node| seen.insert(*node)).take(SYNCED_NODES_MAX).collect()
}

/// Makes `nodes` report. Returns whether a container that they had in `before` is gone.
async fn frees_anything(context: &Context, before: &State, nodes: Vec<NodeId>) -> Result<bool, HttpError> {
    join_all(nodes.iter().map(|node| sync(context, *node)).collect::<Vec<_>>()).await;
    let after = context.api.state()?;
    Ok(nodes
        .iter()
        .flat_map(|node| before.containers_of_node(*node))
        .any(|it| after.container(it.id).is_none()))
}

/// `POST /shoal/v1/explain/container?name`: evaluates a create request without creating anything.
pub(crate) async fn explain_request(call: Call) -> Result<HttpResponse, HttpError> {
    let snapshot = call.context.read().await?;
    let state = &snapshot.state;
    let mut draft = Draft::new(&call.context, state, None, &call.query, &call.body).await?;
    let name = draft.name.clone().unwrap_or_default();
    if let Some(owner) = state.container_named(&name) {
        return Err(ApplyError::ContainerNameTaken { name, owner: owner.public_id() }.into());
    }
    let mut explained = explanation(state, &draft.container(&call.context, name.clone()));
    if explained.node.is_empty() && draft.image_holders().is_some() {
        draft.assume_pulled();
        explained = explanation(state, &draft.container(&call.context, name));
    }
    Ok(snapshot.mark(body::json(StatusCode::OK, &explained)))
}

/// `GET /shoal/v1/explain?container`
pub(crate) async fn explain_existing(context: &Context, wanted: &str) -> Result<HttpResponse, HttpError> {
    let snapshot = context.read().await?;
    let record = find(context, wanted).await?.record.ok_or_else(|| {
        HttpError::invalid(format!("container {wanted} was not created through the cluster endpoint"))
    })?;
    Ok(snapshot.mark(body::json(StatusCode::OK, &explanation(&snapshot.state, &record))))
}

fn explanation(state: &State, container: &ClusterContainer) -> v1::ContainerExplanation {
    let mut scheduler = Scheduler::new(state);
    let nodes = scheduler.explain_container(state, container);
    let (node, message) = match container.node.map_or_else(|| scheduler.choose_node(state, container), Ok) {
        Ok(node) => (node_name(state, node), container.message.clone()),
        Err(message) => (String::new(), message),
    };
    let placement = explain::explanation(state, &Explanation { tasks: Vec::new(), nodes });
    v1::ContainerExplanation { name: container.name.clone(), node, message, placement }
}
