//! `/shoal/v1/containers`: the cluster containers, as recorded in the cluster state.

use super::nodes;
use crate::context::Context;
use crate::http::body::{self, HttpResponse};
use crate::http::error::HttpError;
use crate::http::query::Query;
use crate::status::describe_container;

/// `GET /shoal/v1/containers?node`: lists the containers of all nodes, or only of `node`.
pub(crate) async fn list(context: &Context, query: &Query) -> Result<HttpResponse, HttpError> {
    let snapshot = context.read().await?;
    let state = &snapshot.state;
    let mut found: Vec<_> = match query.get("node") {
        Some(node) => state.containers_of_node(nodes::resolve(context, state, node)?.id).cloned().collect(),
        None => state.containers().cloned().collect(),
    };
    found.sort_by(|a, b| a.name.cmp(&b.name));
    let state = state.clone();
    Ok(snapshot.mark(body::list(found.into_iter().map(move |it| describe_container(&state, &it)))))
}
