//! The start page: a summary of the cluster, its problems, and its services and nodes.

use shoal_api::status::node_name;
use shoal_model::{Metric, Node, NodeState};

use super::services::long_running;
use super::{bytes_text, counted, nodes, problems, services};
use crate::ui::{Card, Page, Tone, alert};
use crate::visit::Visit;

/// Number of rows per page in the tables of services and nodes.
const ROWS: usize = 10;

pub(crate) fn show(visit: &Visit) -> Page {
    let (api, state) = (&visit.context.api, &visit.state);
    let ready: Vec<&Node> =
        state.nodes().map(AsRef::as_ref).filter(|node| node.status.state == NodeState::Ready).collect();
    let running = state.tasks().filter(|task| task.is_live() && state.is_running(task)).count();
    let leader = api.leader().and_then(|id| state.node(id));
    let mut page = Page::new("Overview");
    page.subtitle(format!(
        "{} of {} nodes ready, {}, {}{}",
        ready.len(),
        state.nodes().len(),
        counted(long_running(visit).count(), "service"),
        counted(running, "running task"),
        leader.map(|node| format!(", leader: {}", node_name(node))).unwrap_or_default(),
    ));
    page.cards(
        [nodes_card(visit, ready.len()), services_card(visit)].into_iter().chain(usage_cards(visit, &ready)),
    );
    if visit.problems().all.is_empty() {
        page.block("problems", alert(Tone::Good, "No problems found."));
    }
    problems::add_panel(&mut page, &visit.problems().all);
    page.table(visit, services::table(visit, long_running(visit)).title("Services").page_rows(ROWS));
    page.table(visit, nodes::table(visit).title("Nodes").page_rows(ROWS));
    page
}

fn nodes_card(visit: &Visit, ready: usize) -> Card {
    let total = visit.state.nodes().len();
    let card = Card::new("Nodes", total.to_string()).link("/ui/nodes");
    match total - ready {
        0 => card.note("All ready").tone(Tone::Good),
        missing => card.note(format!("{missing} not ready")).tone(Tone::Bad),
    }
}

fn services_card(visit: &Visit) -> Card {
    let all = || long_running(visit);
    let card = Card::new("Services", all().count().to_string()).link("/ui/services");
    let troubled = all().filter(|it| !visit.problems().of_service(&it.spec.name).is_empty()).count();
    match all().filter(|service| shoal_api::status::count(&visit.state, service).1).count() {
        0 if all().next().is_none() => card.note("None deployed"),
        0 if troubled > 0 => card.note(format!("{troubled} with problems")).tone(Tone::Warning),
        0 => card.note("All tasks running").tone(Tone::Good),
        degraded => card.note(format!("{degraded} degraded")).tone(Tone::Warning),
    }
}

/// Returns the CPU and memory usage of the nodes that report metrics.
fn usage_cards(visit: &Visit, nodes: &[&Node]) -> [Card; 2] {
    let cache = visit.context.api.node_metrics();
    let (mut cpu, mut cores, mut memory, mut capacity) = (0.0, 0.0, 0.0, 0.0);
    for node in nodes {
        let Some((used, description)) = cache.node(node.id).zip(node.description.as_ref()) else { continue };
        cpu += f64::from(used.get(Metric::Cpu).unwrap_or_default());
        memory += f64::from(used.get(Metric::Memory).unwrap_or_default());
        cores += description.resources.nano_cpus as f64 / 1e9;
        capacity += description.resources.memory_bytes as f64;
    }
    let card = |name, used: f64, total: f64, note: String| {
        if total > 0.0 {
            Card::new(name, format!("{:.0}%", used / total * 100.0)).note(note)
        } else {
            Card::new(name, "–").note("No metrics yet")
        }
    };
    [
        card("CPU", cpu, cores, format!("{cpu:.1} of {cores:.0} cores")),
        card(
            "Memory",
            memory,
            capacity,
            format!("{} of {}", bytes_text(memory as u64), bytes_text(capacity as u64)),
        ),
    ]
}
