//! The map: nodes as boxes, with their tasks in them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use askama::Template;
use shoal_core::model::{Node, NodeId, Role, Slot, Task};
use shoal_core::store::State;

use super::super::error::HttpError;
use super::parts::{List, Part};
use super::problems::node_name;
use super::rows::{is_present, node_link, node_word, service_link, slot_text, word};
use super::view::{Page, render};

/// Up to so many tasks each is an element, which moves with its task.
const SQUARES_MAX: usize = 3_000;
/// Up to so many tasks each shows its name.
const NAMES_MAX: usize = 150;
/// Colours in which services are told apart.
const COLOURS: u64 = 12;

#[derive(Template)]
#[template(path = "map.html")]
struct MapPage<'a> {
    /// Whether each task shows its name.
    has_names: bool,
    boxes: &'a List,
}

/// Show all nodes; what waits for one comes first.
pub(super) fn show(state: &State, leader: Option<NodeId>) -> Result<Page, HttpError> {
    let mut of_node: BTreeMap<Option<NodeId>, Vec<&Arc<Task>>> = BTreeMap::new();
    let mut newest: BTreeMap<(&str, Slot), &Arc<Task>> = BTreeMap::new();
    for task in state.tasks().filter(|task| is_present(state, task)) {
        of_node.entry(task.node_id).or_default().push(task);
        let known = newest.entry((&task.service_name, task.slot)).or_insert(task);
        if (known.meta.created_at, known.id) < (task.meta.created_at, task.id) {
            *known = task;
        }
    }
    let colours = colours(state);
    let present: usize = of_node.values().map(Vec::len).sum();
    let has_elements = present <= SQUARES_MAX;
    let draw = |node: Option<(&Node, bool)>, mut tasks: Vec<&Arc<Task>>| {
        tasks.sort_by(|a, b| (&a.service_name, a.slot, a.id).cmp(&(&b.service_name, b.slot, b.id)));
        let is_newest =
            |task: &Task| newest.get(&(&*task.service_name, task.slot)).is_some_and(|new| new.id == task.id);
        let drawn = |task: &Arc<Task>| {
            Square::new(state, task, is_newest(task), colours.get(&*task.service_name).copied())
        };
        let tasks: Vec<Square> = tasks.into_iter().map(drawn).collect();
        map_box(node, tasks, has_elements)
    };
    let mut nodes: Vec<&Arc<Node>> = state.nodes().collect();
    nodes.sort_by_key(|node| node_name(node));
    let mut boxes = Vec::new();
    if let Some(waiting) = of_node.remove(&None) {
        boxes.push(draw(None, waiting));
    }
    for node in nodes {
        let tasks = of_node.remove(&Some(node.id)).unwrap_or_default();
        boxes.push(draw(Some((node, leader == Some(node.id))), tasks));
    }
    let boxes = List::new("boxes", boxes);
    let body = render(&MapPage { has_names: present <= NAMES_MAX, boxes: &boxes })?;
    Ok(Page::new("Map", body, vec![boxes]))
}

/// A task on the map.
struct Square {
    id: String,
    word: &'static str,
    /// Whether its service has a newer release.
    is_old: bool,
    colour: u64,
    slot: String,
    link: String,
}

/// Colours by the names of services. Whoever came first keeps its colour, and nobody shares one while there are others.
fn colours(state: &State) -> BTreeMap<&str, u64> {
    let mut services: Vec<_> = state.services().collect();
    services.sort_by_key(|service| (service.meta.created_at, service.id));
    let (mut taken, mut colours) = (BTreeSet::new(), BTreeMap::new());
    for service in services {
        let name = service.spec.name.as_str();
        let wanted = name.bytes().fold(7u64, |sum, byte| sum.wrapping_mul(31).wrapping_add(u64::from(byte)));
        if taken.len() as u64 == COLOURS {
            taken.clear();
        }
        let free =
            (0..COLOURS).map(|next| wanted.wrapping_add(next) % COLOURS).find(|colour| taken.insert(*colour));
        colours.insert(name, free.unwrap_or_default());
    }
    colours
}

impl Square {
    /// `is_newest` says that it is the newest of its slot: it takes the slot's name, so that it is seen to move there.
    fn new(state: &State, task: &Task, is_newest: bool, colour: Option<u64>) -> Self {
        Self {
            id: if is_newest { format!("q-{}", task.slot_name()) } else { format!("q-{}", task.id) },
            word: word(state, task),
            is_old: state.service(task.service_id).is_some_and(|service| service.spec.task != task.spec),
            // Of services that are gone the last tasks are still to end.
            colour: colour.unwrap_or_default(),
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
    word: &'static str,
    role: &'static str,
    squares: Vec<Square>,
    /// Where there are too many to be elements of their own: for each colour the outline of its squares, and how wide all are.
    outlines: Vec<(u64, String)>,
    count: usize,
}

/// Squares in a row, where there are many.
const SQUARES_PER_ROW: usize = 10;

/// A node with its tasks as squares; without a node those that wait for one.
fn map_box(node: Option<(&Node, bool)>, tasks: Vec<Square>, has_elements: bool) -> Part {
    let (id, name) = match node {
        Some((node, _)) => (format!("m-{}", node.id), node_name(node)),
        None => ("m-none".to_owned(), "waiting for a node".to_owned()),
    };
    let mut outlines = BTreeMap::<u64, String>::new();
    if !has_elements {
        for (at, task) in tasks.iter().enumerate() {
            let (x, y) = (at % SQUARES_PER_ROW * 5, at / SQUARES_PER_ROW * 5);
            *outlines.entry(task.colour).or_default() += &format!("M{x} {y}h4v4h-4z");
        }
    }
    let count = tasks.len();
    let view = MapBox {
        id: &id,
        name: &name,
        link: node.map_or_else(|| "/ui/".to_owned(), |(node, _)| node_link(node.id)),
        word: node.map_or("", |(node, _)| node_word(node)),
        role: match node {
            Some((_, true)) => "leader",
            Some((node, _)) if node.role == Role::Manager => "manager",
            _ => "",
        },
        squares: if has_elements { tasks } else { Vec::new() },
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
