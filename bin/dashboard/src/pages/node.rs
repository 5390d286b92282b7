//! The page of a node: its status, resources, tasks and containers.

use shoal_api::extension::{HttpError, Permission, resolve_node};
use shoal_api::status::{Gauge, gauges, node_name, node_status_label, role_label};
use shoal_model::{Availability, Node, NodeState, ObjectId};

use super::{bytes_text, containers, counted, events, nodes, tasks};
use crate::pages::Outcome;
use crate::ui::{
    Button, Card, Details, Html, Page, Tone, alert, badge, capitalized, code, meter, status, time,
};
use crate::visit::Visit;
use crate::{charts, links};

pub(crate) fn show(visit: &Visit, name: &str) -> Result<Page, HttpError> {
    let (context, state) = (&visit.context, &visit.state);
    let node = resolve_node(context, state, name)?;
    let mut page = Page::new(node_name(&node));
    page.crumb("Nodes", "/ui/nodes").badge(status(node_status_label(&node)));
    page.badge(badge(Tone::Neutral, role_label(&node, context.api.leader() == Some(node.id))));
    if let Some(description) = &node.description {
        page.subtitle(format!("{}, engine {}", description.addr, description.engine.version));
    }
    if context.allows(Permission::Administer) {
        add_buttons(&mut page, &node);
    }
    if (node.status.state != NodeState::Ready || !node.status.conditions.is_empty())
        && !node.status.message().is_empty()
    {
        page.block("message", alert(Tone::Bad, capitalized(&node.status.message())));
    }
    let containers = counted(state.containers_of_node(node.id).count(), "cluster container");
    let load = Card::new("Tasks", nodes::task_count(state, &node).to_string()).note(containers);
    let usage = gauges(state, &node, &context.api.node_metrics()).into_iter().map(gauge_card);
    page.cards([load].into_iter().chain(usage));
    match page.tabs(visit, &links::node(node.id), &["Tasks", "Containers", "Metrics", "Details", "Changes"]) {
        "Containers" => page.table(visit, containers::table(state, state.containers_of_node(node.id))),
        "Metrics" => page.block("metrics", charts::placeholder("node", &node.id.to_string())),
        "Details" => page.panel("details", "Details", details(&node)),
        "Changes" => page.table(visit, events::history(state, ObjectId::Node(node.id))),
        _ => page.table(visit, tasks::table(visit, state.tasks_of_node(node.id))),
    };
    Ok(page)
}

fn gauge_card(gauge: Gauge) -> Card {
    let amounts = if gauge.text.ends_with('%') { "" } else { &gauge.text };
    let note = meter(gauge.name, gauge.percent, amounts);
    Card::new(&capitalized(gauge.name), format!("{}%", gauge.percent)).note(note)
}

fn add_buttons(page: &mut Page, node: &Node) {
    let drain = Button::new("Drain", "drain").danger().confirm(
        format!("Drain {}?", node_name(node)),
        "This moves the node's tasks to other nodes. Tasks pinned by a volume keep running here.",
    );
    for (availability, button) in [
        (Availability::Active, Button::new("Activate", "active").primary()),
        (Availability::Pause, Button::new("Pause scheduling", "pause")),
        (Availability::Drain, drain),
    ] {
        if node.spec.availability != availability {
            page.action(button.html());
        }
    }
}

fn details(node: &Node) -> Html {
    let mut details = Details::default().row("ID", code(&node.id.to_string()));
    if let Some(description) = &node.description {
        let (platform, resources) = (&description.platform, &description.resources);
        details = details
            .row("Hostname", &description.hostname)
            .row("Address", &description.addr)
            .row("Platform", format!("{}/{}", platform.os, platform.architecture))
            .row("Engine", &description.engine.version)
            .row("CPU cores", (resources.nano_cpus as f64 / 1e9).to_string())
            .row("Memory", bytes_text(resources.memory_bytes));
    }
    let labels = node.spec.labels.iter().map(|(name, value)| code(&format!("{name}={value}")));
    details.row("Joined", time(node.meta.created_at)).row("Labels", Html::join(labels, " ")).html()
}

pub(crate) async fn perform(visit: &Visit, name: &str) -> Result<Outcome, HttpError> {
    let node = resolve_node(&visit.context, &visit.state, name)?;
    let availability @ ("active" | "pause" | "drain") = visit.action() else {
        return Err(visit.unknown_action());
    };
    visit.context.update_node(&node, |spec| spec["Availability"] = availability.into()).await?;
    Ok(Outcome::Reload)
}
