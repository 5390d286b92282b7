//! `/shoal/v1/containers`: the cluster containers, as recorded in the cluster state.

use hyper::StatusCode;

use super::nodes;
use crate::context::Context;
use crate::http::body::{self, HttpResponse};
use crate::http::error::HttpError;
use crate::http::query::Query;
use crate::status::describe_containers;

/// `GET /shoal/v1/containers?node`: lists the containers of all nodes, or only of `node`.
pub(crate) async fn list(context: &Context, query: &Query) -> Result<HttpResponse, HttpError> {
    let snapshot = context.read().await?;
    let state = &snapshot.state;
    let found = match query.get("node") {
        Some(node) => {
            describe_containers(state, state.containers_of_node(nodes::resolve(context, state, node)?.id))
        }
        None => describe_containers(state, state.containers()),
    };
    Ok(snapshot.mark(body::json(StatusCode::OK, &found)))
}
