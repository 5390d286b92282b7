//! The dashboard's start page: problems, nodes and services.

use std::sync::Arc;

use askama::Template;
use shoal_api::extension::{self, Context, HttpError};
use shoal_api::status::{PROBLEMS_MAX, node_name, problems};
use shoal_core::model::{Node, NodeId, NodeState, Service};
use shoal_core::store::State;

use super::parts::List;
use super::rows;
use super::view::{Page, STACK_LABEL, render};

/// Maximum number of node cards. The map shows all nodes.
const CARDS_MAX: usize = 48;
/// Maximum number of listed services. Others can be found by searching.
const SERVICES_MAX: usize = 200;

#[derive(Template)]
#[template(path = "overview.html")]
struct OverviewPage<'a> {
    search: &'a str,
    stack: &'a str,
    problems: &'a List,
    nodes: &'a List,
    services: &'a List,
}

/// Renders the overview, listing only the services that match `search` and `stack`.
pub(super) fn show(
    context: &Context,
    state: &State,
    leader: Option<NodeId>,
    search: &str,
    stack: &str,
) -> Result<Page, HttpError> {
    let cache = context.api.node_metrics();
    let usage = cache.services(state, extension::now());
    let found = problems(state, leader, &cache, context.api.local().node_id);
    let problems = List::new("problems", found.iter().take(PROBLEMS_MAX).map(rows::problem));
    let mut all: Vec<&Arc<Node>> = state.nodes().collect();
    all.sort_by_key(|node| (node.status.state == NodeState::Ready, node_name(node)));
    let cards =
        all.iter().take(CARDS_MAX).map(|node| rows::node_card(state, node, leader == Some(node.id), &cache));
    let nodes = List::new("nodes", cards);
    let matches_filter = |service: &&Arc<Service>| {
        let is_in_stack = service.spec.labels.get(STACK_LABEL).is_some_and(|name| name == stack);
        (stack.is_empty() || is_in_stack) && service.spec.name.contains(search)
    };
    let mut all: Vec<&Arc<Service>> = state.services().filter(matches_filter).collect();
    all.sort_by(|a, b| a.spec.name.cmp(&b.spec.name));
    let shown = all
        .iter()
        .take(SERVICES_MAX)
        .map(|service| rows::service_row(state, service, usage.get(&service.id)));
    let services = List::new("services", shown);
    let body =
        render(&OverviewPage { search, stack, problems: &problems, nodes: &nodes, services: &services })?;
    let title = if stack.is_empty() { "Cluster" } else { stack };
    Ok(Page::new(title, body, vec![problems, nodes, services]))
}
