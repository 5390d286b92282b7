//! Dashboard page for a node: its status, resources, tasks and containers.

use askama::Template;
use shoal_api::extension::{Context, HttpError, resolve_node};
use shoal_api::status::{self, Gauge, node_name};
use shoal_core::model::{Node, NodeState};
use shoal_core::store::{ObjectId, State};

use super::parts::List;
use super::view::{Page, render, single_item, tasks};
use super::{changes, containers};

#[derive(Template)]
#[template(path = "node.html")]
struct NodePage<'a> {
    /// URL of the node's charts.
    charts_url: String,
    name: &'a str,
    head: &'a List,
    tasks: &'a List,
    containers: &'a List,
    changes: &'a List,
}

#[derive(Template)]
#[template(path = "node_head.html")]
struct NodeHead<'a> {
    status: &'static str,
    role: &'static str,
    /// The reason the node is not ready, or empty if it is.
    message: &'a str,
    node: &'a Node,
    engine: &'a str,
    addr: &'a str,
    gauges: Vec<Gauge>,
}

/// Renders the node page.
///
/// # Errors
/// 404 if the node does not exist.
pub(super) fn show(context: &Context, state: &State, name: &str) -> Result<Page, HttpError> {
    let node = resolve_node(context, state, name)?;
    let description = node.description.as_ref();
    let head = NodeHead {
        status: status::node_status_label(&node),
        message: if node.status.state == NodeState::Ready { "" } else { &node.status.message },
        role: status::role_label(&node, context.api.leader() == Some(node.id)),
        node: &node,
        engine: description.map_or("", |description| description.engine.version.as_str()),
        addr: description.map_or("", |description| description.addr.as_str()),
        gauges: status::gauges(state, &node, &context.api.node_metrics()),
    };
    let head = single_item("head", "head-now", &head);
    let tasks = tasks(state, state.tasks_of_node(node.id));
    let containers = containers::list(state, state.containers_of_node(node.id));
    let changes = changes::list(state, ObjectId::Node(node.id));
    let name = node_name(&node);
    let body = render(&NodePage {
        charts_url: format!("/ui/charts?node={}", node.id),
        name: &name,
        head: &head,
        tasks: &tasks,
        containers: &containers,
        changes: &changes,
    })?;
    Ok(Page::new(name, body, vec![head, tasks, containers, changes]))
}
