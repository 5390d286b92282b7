//! `/shoal/v1/containers`: the cluster containers, as recorded in the cluster state.

use shoal_api_types::v1;
use shoal_api_types::v1::operations::ListContainers;

use super::nodes;
use crate::context::Context;
use crate::http::reply::{Handled, Reply};
use crate::status::describe_container;

/// Lists the containers of all nodes, or only of `node`.
pub(crate) async fn list(
    context: &Context,
    ListContainers { node }: ListContainers,
) -> Handled<Vec<v1::Container>> {
    let snapshot = context.read().await?;
    let state = &snapshot.state;
    let mut found: Vec<_> = match &node {
        Some(node) => state.containers_of_node(nodes::resolve(context, state, node)?.id).cloned().collect(),
        None => state.containers().cloned().collect(),
    };
    found.sort_by(|a, b| a.name.cmp(&b.name));
    let state = state.clone();
    Ok(snapshot.mark(Reply::list(found.into_iter().map(move |it| describe_container(&state, &it)))))
}
