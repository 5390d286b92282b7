//! The list of nodes.

use std::rc::Rc;
use std::sync::Arc;

use shoal_api::status::{gauges, node_name, node_status_label, role_label};
use shoal_model::labels::SSH_LABEL;
use shoal_model::{Node, NodeState};
use shoal_state::store::State;

use crate::links;
use crate::ui::{Cell, Page, Table, meter, natural_order};
use crate::visit::Visit;

pub(crate) fn show(visit: &Visit) -> Page {
    let labels = |node: &&Arc<Node>| {
        // Every node that was installed over SSH has this label, which would crowd out the others.
        Cell::code(labels_text(node.spec.labels.iter().filter(|(name, _)| *name != SSH_LABEL)))
    };
    let mut page = Page::new("Nodes");
    page.subtitle("The hosts of the cluster. Nodes that are not ready come first.");
    page.table(visit, table(visit).column("Labels", labels).wide_only());
    page
}

pub(super) fn labels_text<'a>(labels: impl Iterator<Item = (&'a String, &'a String)>) -> String {
    labels.map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
}

pub(super) fn task_count(state: &State, node: &Node) -> usize {
    state.tasks_of_node(node.id).filter(|task| task.occupies_node() && !state.is_on_down_node(task)).count()
}

/// Returns a table of all nodes, sorted by name with those that are not ready first.
pub(super) fn table(visit: &Visit) -> Table<'_, &Arc<Node>> {
    let (state, leader) = (&visit.state, visit.context.api.leader());
    let mut nodes: Vec<_> = state.nodes().collect();
    nodes.sort_by_cached_key(|node| (node.status.state == NodeState::Ready, natural_order(&node_name(node))));
    let cache = Rc::new(visit.context.api.node_metrics());
    let usage = |name: &'static str| {
        let cache = Rc::clone(&cache);
        move |node: &&Arc<Node>| {
            let found = gauges(state, node, &cache).into_iter().find(|gauge| gauge.name.starts_with(name));
            let Some(gauge) = found else { return Cell::default() };
            // Without metrics, a gauge such as `CPU reserved` shows the reservations instead.
            let text = format!("{}{}", gauge.text, &gauge.name[name.len()..]);
            Cell::html(meter(gauge.name, gauge.percent, &text)).sorted_by(gauge.percent)
        }
    };
    Table::new("nodes", nodes, |node| node.id.to_string())
        .column("Name", |node| Cell::link(node_name(node), links::node(node.id)))
        .column("Status", |node| Cell::status(node_status_label(node)))
        .column("Role", move |node| Cell::text(role_label(node, leader == Some(node.id))))
        .column("Tasks", |node| Cell::number(task_count(state, node) as u64))
        .column("CPU", usage("CPU"))
        .wide_only()
        .column("Memory", usage("memory"))
        .wide_only()
        .column("Disk", usage("disk"))
        .wide_only()
}
