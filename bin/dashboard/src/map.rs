//! The dashboard's cluster map: one box per node, containing its tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use askama::Template;
use shoal_api::extension::HttpError;
use shoal_api::status::{is_present, node_name, node_status_label, task_status};
use shoal_core::model::{Node, NodeId, Role, Slot, Task};
use shoal_core::orchestrator::has_outdated_spec;
use shoal_core::store::State;

use super::parts::{List, Part};
use super::rows::{node_link, service_link, slot_text};
use super::view::{Page, render};

/// Up to this many tasks, each task is an animated DOM element. With more, each node's tasks are
/// drawn as one SVG image.
const SQUARES_MAX: usize = 3_000;
/// Task names are shown only if the map has at most this many tasks.
const NAMES_MAX: usize = 150;
/// Number of colors available for services.
const COLORS: u64 = 12;

#[derive(Template)]
#[template(path = "map.html")]
struct MapPage<'a> {
    /// Whether each task shows its name.
    has_names: bool,
    boxes: &'a List,
}

/// Renders the map. Unassigned tasks come first, followed by all nodes.
pub(super) fn show(state: &State, leader: Option<NodeId>) -> Result<Page, HttpError> {
    let mut tasks_by_node: BTreeMap<Option<NodeId>, Vec<&Arc<Task>>> = BTreeMap::new();
    let mut newest: BTreeMap<(&str, Slot), &Arc<Task>> = BTreeMap::new();
    for task in state.tasks().filter(|task| is_present(state, task)) {
        tasks_by_node.entry(task.node_id).or_default().push(task);
        let known = newest.entry((&task.service_name, task.slot)).or_insert(task);
        if (known.meta.created_at, known.id) < (task.meta.created_at, task.id) {
            *known = task;
        }
    }
    let colors = colors(state);
    let task_count: usize = tasks_by_node.values().map(Vec::len).sum();
    let use_dom_elements = task_count <= SQUARES_MAX;
    let draw = |node: Option<(&Node, bool)>, mut tasks: Vec<&Arc<Task>>| {
        tasks.sort_by(|a, b| (&a.service_name, a.slot, a.id).cmp(&(&b.service_name, b.slot, b.id)));
        let is_newest =
            |task: &Task| newest.get(&(&*task.service_name, task.slot)).is_some_and(|new| new.id == task.id);
        let drawn = |task: &Arc<Task>| {
            Square::new(state, task, is_newest(task), colors.get(&*task.service_name).copied())
        };
        let tasks: Vec<Square> = tasks.into_iter().map(drawn).collect();
        map_box(node, tasks, use_dom_elements)
    };
    let mut nodes: Vec<&Arc<Node>> = state.nodes().collect();
    nodes.sort_by_key(|node| node_name(node));
    let mut boxes = Vec::new();
    if let Some(waiting) = tasks_by_node.remove(&None) {
        boxes.push(draw(None, waiting));
    }
    for node in nodes {
        let tasks = tasks_by_node.remove(&Some(node.id)).unwrap_or_default();
        boxes.push(draw(Some((node, leader == Some(node.id))), tasks));
    }
    let boxes = List::new("boxes", boxes);
    let body = render(&MapPage { has_names: task_count <= NAMES_MAX, boxes: &boxes })?;
    Ok(Page::new("Map", body, vec![boxes]))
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

impl Square {
    /// The newest task of a slot (`is_newest`) uses the slot name, such as `web.1`, as its element
    /// ID. When a task is replaced, the browser therefore animates its square moving to the new
    /// node.
    fn new(state: &State, task: &Task, is_newest: bool, color: Option<u64>) -> Self {
        Self {
            id: if is_newest { format!("q-{}", task.slot_name()) } else { format!("q-{}", task.id) },
            status: task_status(state, task),
            is_old: state
                .service(task.service_id)
                .is_some_and(|service| has_outdated_spec(state, service, task)),
            // Tasks of a removed service have no color but may still be shutting down.
            color: color.unwrap_or_default(),
            slot: slot_text(task),
            link: service_link(&task.service_name),
        }
    }
}

#[derive(Template)]
#[template(path = "map_box.html")]
struct MapBox<'a> {
    id: &'a str,
    name: &'a str,
    link: String,
    status: &'static str,
    role: &'static str,
    squares: Vec<Square>,
    /// One SVG path per color. Used instead of `squares` when there are too many tasks.
    outlines: Vec<(u64, String)>,
    count: usize,
}

/// Number of squares per row in the SVG rendering.
const SQUARES_PER_ROW: usize = 10;

/// Renders a node's box with its tasks, or the box of unassigned tasks if `node` is `None`.
fn map_box(node: Option<(&Node, bool)>, tasks: Vec<Square>, use_dom_elements: bool) -> Part {
    let (id, name) = match node {
        Some((node, _)) => (format!("m-{}", node.id), node_name(node)),
        None => ("m-none".to_owned(), "waiting for a node".to_owned()),
    };
    let mut outlines = BTreeMap::<u64, String>::new();
    if !use_dom_elements {
        for (at, task) in tasks.iter().enumerate() {
            let (x, y) = (at % SQUARES_PER_ROW * 5, at / SQUARES_PER_ROW * 5);
            *outlines.entry(task.color).or_default() += &format!("M{x} {y}h4v4h-4z");
        }
    }
    let count = tasks.len();
    let view = MapBox {
        id: &id,
        name: &name,
        link: node.map_or_else(|| "/ui/".to_owned(), |(node, _)| node_link(node.id)),
        status: node.map_or("", |(node, _)| node_status_label(node)),
        role: match node {
            Some((_, true)) => "leader",
            Some((node, _)) if node.role == Role::Manager => "manager",
            _ => "",
        },
        squares: if use_dom_elements { tasks } else { Vec::new() },
        outlines: outlines.into_iter().collect(),
        count,
    };
    Part::new(id.clone(), &view)
}

impl MapBox<'_> {
    fn height(&self) -> usize {
        self.count.div_ceil(SQUARES_PER_ROW) * 5
    }
}
