//! A node: what it is and has, and its tasks.

use askama::Template;
use shoal_core::model::{Node, NodeState};
use shoal_core::store::{ObjectId, State};

use super::super::context::Context;
use super::super::error::HttpError;
use super::super::handlers::nodes;
use super::changes;
use super::parts::List;
use super::problems::node_name;
use super::rows::{self, Gauge};
use super::view::{Page, render, tasks, whole};

#[derive(Template)]
#[template(path = "node.html")]
struct NodePage<'a> {
    /// Where its curves are.
    plots: String,
    name: &'a str,
    head: &'a List,
    tasks: &'a List,
    changes: &'a List,
}

#[derive(Template)]
#[template(path = "node_head.html")]
struct NodeHead<'a> {
    word: &'static str,
    role: &'static str,
    /// What is wrong with it.
    why: &'a str,
    node: &'a Node,
    engine: &'a str,
    addr: &'a str,
    gauges: Vec<Gauge>,
}

/// Show it.
///
/// # Errors
/// 404 if there is none of that name.
pub(super) fn show(context: &Context, state: &State, name: &str) -> Result<Page, HttpError> {
    let node = nodes::resolve(context, state, name)?;
    let description = node.description.as_ref();
    let head = NodeHead {
        word: rows::node_word(&node),
        why: if node.status.state == NodeState::Ready { "" } else { &node.status.message },
        role: rows::role_word(&node, context.api.leader() == Some(node.id)),
        node: &node,
        engine: description.map_or("", |description| description.engine.version.as_str()),
        addr: description.map_or("", |description| description.addr.as_str()),
        gauges: rows::gauges(state, &node, &context.api.figures()),
    };
    let head = whole("head", "head-now", &head);
    let tasks = tasks(state, state.tasks_of_node(node.id));
    let changes = changes::list(state, ObjectId::Node(node.id));
    let name = node_name(&node);
    let body = render(&NodePage {
        plots: format!("/ui/plots?node={}", node.id),
        name: &name,
        head: &head,
        tasks: &tasks,
        changes: &changes,
    })?;
    Ok(Page::new(name, body, vec![head, tasks, changes]))
}
