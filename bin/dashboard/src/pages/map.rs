//! The dashboard's cluster map: one box per node, containing its tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use askama::Template;
use shoal_api::status::{is_present, node_name, node_status_label, role_label};
use shoal_control::orchestrator::has_outdated_spec;
use shoal_model::{Node, NodeId, Slot, Task};
use shoal_state::store::State;

use super::tasks;
use crate::links;
use crate::ui::{Html, List, Page, Part, link, markup, natural_order, status};
use crate::visit::Visit;

/// Up to this many tasks, each task is an animated DOM element. With more, each node's tasks are
/// drawn as one SVG image.
const SQUARES_MAX: usize = 3_000;
/// Task names are shown only if the map has at most this many tasks.
const NAMES_MAX: usize = 150;
/// Number of colors available for services.
const COLORS: u64 = 12;

/// Number of squares per row in the SVG rendering.
const SQUARES_PER_ROW: usize = 10;
/// The legend as (classes, meaning).
const LEGEND: [(&str, &str); 5] = [
    ("running", "Running"),
    ("running old", "Old revision"),
    ("starting", "Starting"),
    ("stopping", "Stopping"),
    ("failed", "Failed or restarting"),
];

/// Renders the map. Unassigned tasks come first, followed by all nodes.
pub(crate) fn show(visit: &Visit) -> Page {
    let (state, leader) = (&visit.state, visit.context.api.leader());
    let mut tasks_by_node: BTreeMap<Option<NodeId>, Vec<&Arc<Task>>> = BTreeMap::new();
    for task in state.tasks().filter(|task| is_present(state, task)) {
        tasks_by_node.entry(task.node_id).or_default().push(task);
    }
    let task_count: usize = tasks_by_node.values().map(Vec::len).sum();
    let newest = (task_count <= SQUARES_MAX).then(|| newest_tasks(tasks_by_node.values().flatten().copied()));
    let map = Map { state, colors: colors(state), newest };
    let unassigned = tasks_by_node.remove(&None).unwrap_or_default();
    let (restarting, waiting): (Vec<_>, Vec<_>) =
        unassigned.into_iter().partition(|task| tasks::health(state, task) == "restarting");
    let mut boxes = Vec::new();
    for (id, title, tasks) in
        [("restarting", "Restarting", restarting), ("none", "Waiting for a node", waiting)]
    {
        boxes.extend((!tasks.is_empty()).then(|| map.draw(id, title.into(), "", tasks)));
    }
    let mut nodes: Vec<&Arc<Node>> = state.nodes().collect();
    nodes.sort_by_cached_key(|node| natural_order(&node_name(node)));
    for node in nodes {
        let (name, health) = (link(node_name(node), &links::node(node.id)), node_status_label(node));
        let role = role_label(node, leader == Some(node.id));
        let title = markup!("{} <small>{}</small> {}", name, role, status(health));
        let tasks = tasks_by_node.remove(&Some(node.id)).unwrap_or_default();
        boxes.push(map.draw(&node.id.to_string(), title, health, tasks));
    }
    let key =
        |(class, text): (&str, &str)| markup!(r#"<span><i class="q c0 {}"></i> {}</span>"#, class, text);
    let mut page = Page::new("Map");
    page.subtitle("Where each task runs. Colors identify services.");
    page.block("legend", markup!(r#"<p class="key">{}</p>"#, Html::from_iter(LEGEND.map(key))));
    page.list(if task_count <= NAMES_MAX { "map named" } else { "map" }, List::new("boxes", boxes));
    page
}

/// The newest task of each slot, by service name and slot.
type Newest<'a> = BTreeMap<(&'a str, Slot), &'a Task>;

fn newest_tasks<'a>(tasks: impl Iterator<Item = &'a Arc<Task>>) -> Newest<'a> {
    let mut newest = Newest::new();
    for task in tasks {
        let known = newest.entry((&task.service_name, task.slot)).or_insert(task);
        if (known.meta.created_at, known.id) < (task.meta.created_at, task.id) {
            *known = task;
        }
    }
    newest
}

/// A task on the map.
struct Square {
    id: String,
    status: &'static str,
    /// Whether the task belongs to an outdated revision of its service.
    is_old: bool,
    color: u64,
    slot: String,
    link: String,
}

/// Assigns a color to each service name. Older services keep their color, and a color is only
/// reused once all are taken.
fn colors(state: &State) -> BTreeMap<&str, u64> {
    let mut services: Vec<_> = state.services().collect();
    services.sort_by_key(|service| (service.meta.created_at, service.id));
    let (mut taken, mut colors) = (BTreeSet::new(), BTreeMap::new());
    for service in services {
        let name = service.spec.name.as_str();
        let preferred =
            name.bytes().fold(7u64, |sum, byte| sum.wrapping_mul(31).wrapping_add(u64::from(byte)));
        if taken.len() as u64 == COLORS {
            taken.clear();
        }
        let free =
            (0..COLORS).map(|next| preferred.wrapping_add(next) % COLORS).find(|color| taken.insert(*color));
        colors.insert(name, free.unwrap_or_default());
    }
    colors
}

#[derive(Template)]
#[template(path = "map_box.html")]
struct MapBox<'a> {
    id: &'a str,
    title: Html,
    class: &'a str,
    squares: Vec<Square>,
    /// One SVG path per color. Used instead of `squares` when there are too many tasks.
    outlines: BTreeMap<u64, String>,
    count: usize,
    height: usize,
}

struct Map<'a> {
    state: &'a State,
    colors: BTreeMap<&'a str, u64>,
    /// `None` if there are too many tasks to draw them as elements.
    newest: Option<Newest<'a>>,
}

impl Map<'_> {
    /// Tasks of a removed service have no color of their own but may still be shutting down.
    fn color(&self, task: &Task) -> u64 {
        self.colors.get(&*task.service_name).copied().unwrap_or_default()
    }

    /// The newest task of a slot uses the slot name, such as `web.1`, as its element ID. When a task
    /// is replaced, the browser therefore animates its square moving to the new node.
    fn square(&self, task: &Task, newest: &Newest<'_>) -> Square {
        let is_newest = newest.get(&(&*task.service_name, task.slot)).is_some_and(|new| new.id == task.id);
        let service = self.state.service(task.service_id);
        Square {
            id: if is_newest { format!("q-{}", task.slot_name()) } else { format!("q-{}", task.id) },
            status: tasks::health(self.state, task),
            is_old: service.is_some_and(|service| has_outdated_spec(self.state, service, task)),
            color: self.color(task),
            slot: tasks::name(task),
            link: links::task(task.id),
        }
    }

    fn draw(&self, id: &str, title: Html, class: &str, mut tasks: Vec<&Arc<Task>>) -> Part {
        let (mut squares, mut outlines) = (Vec::new(), BTreeMap::<u64, String>::new());
        if let Some(newest) = &self.newest {
            tasks.sort_by(|a, b| (&a.service_name, a.slot, a.id).cmp(&(&b.service_name, b.slot, b.id)));
            squares.extend(tasks.iter().map(|task| self.square(task, newest)));
        } else {
            let mut colors: Vec<u64> = tasks.iter().map(|task| self.color(task)).collect();
            colors.sort_unstable();
            for (at, color) in colors.into_iter().enumerate() {
                let (x, y) = (at % SQUARES_PER_ROW * 5, at / SQUARES_PER_ROW * 5);
                *outlines.entry(color).or_default() += &format!("M{x} {y}h4v4h-4z");
            }
        }
        let (id, count) = (format!("m-{id}"), tasks.len());
        let height = count.div_ceil(SQUARES_PER_ROW) * 5;
        let html = Html::of(&MapBox { id: &id, title, class, squares, outlines, count, height });
        Part::new(id, html)
    }
}
