//! What one element of the page shows: values that the templates write out.

use askama::Template;
use shoal_core::autoscale::ScaleOptions;
use shoal_core::figures::{Board, Figure, Sample};
use shoal_core::model::{
    Availability, Node, NodeId, NodeState, PortConfig, PortMode, Protocol, Role, Service, ServiceMode, Slot,
    Task, TaskState,
};
use shoal_core::store::State;
use shoal_core::trends::readable;

use super::super::clock;
use super::super::handlers::services::status;
use super::super::query::escape;
use super::parts::Part;
use super::problems::{About, Problem, node_name, why};

/// Tasks that are drawn one by one beside a service; of more the numbers say enough.
const DOTS_MAX: usize = 24;
/// Characters of an image's name.
const IMAGE_CHARS_MAX: usize = 48;

pub(super) fn service_link(name: &str) -> String {
    format!("/ui/services/{}", escape(name))
}

/// By its id: a host that has left and joined again is there twice by its name.
pub(super) fn node_link(id: NodeId) -> String {
    format!("/ui/nodes/{id}")
}

/// One word for people: `running`, `starting`, `waiting`, `failed`, `ended`; where it is stopped, `stopping`.
pub(in crate::http) fn word(state: &State, task: &Task) -> &'static str {
    match task.status.state {
        _ if is_lost(state, task) => "lost",
        _ if task.is_live() && state.is_on_down_node(task) => "unreachable",
        TaskState::Running if task.is_unhealthy() => "unhealthy",
        TaskState::Running if task.desired > TaskState::Running => "stopping",
        TaskState::Running => "running",
        TaskState::Complete => "done",
        TaskState::Failed | TaskState::Rejected => "failed",
        state if state.is_terminal() => "ended",
        _ if task.node_id.is_none() => "waiting",
        _ => "starting",
    }
}

fn dot(state: &State, task: &Task) -> char {
    match word(state, task) {
        "unreachable" => '?',
        "running" => '●',
        "failed" | "unhealthy" => '✕',
        "done" => '✓',
        "stopping" | "ended" => '◌',
        _ => '○',
    }
}

#[derive(Template)]
#[template(path = "problem.html")]
struct ProblemItem<'a> {
    id: &'a str,
    problem: &'a Problem,
    word: &'static str,
    link: String,
    name: &'a str,
}

pub(super) fn problem(problem: &Problem) -> Part {
    let id = format!("x-{}", problem.key);
    let (link, name) = match &problem.about {
        About::Cluster => ("/ui/".to_owned(), "The cluster"),
        About::Node(name, id) => (node_link(*id), name.as_str()),
        About::Service(name) => (service_link(name), name.as_str()),
    };
    let item = ProblemItem { id: &id, problem, word: problem.severity.word(), link, name };
    Part::new(id.clone(), &item)
}

#[derive(Template)]
#[template(path = "service_row.html")]
struct ServiceRow<'a> {
    id: &'a str,
    name: &'a str,
    link: String,
    count: String,
    dots: String,
    load: String,
    image: String,
    ports: String,
    is_short: bool,
    note: String,
}

/// `5/5`, `3/5`, `2 done`.
pub(in crate::http) fn count(state: &State, service: &Service) -> (String, bool) {
    let status = status(state, service);
    let [running, desired, done] =
        [status.running_tasks, status.desired_tasks, status.completed_tasks].map(Option::unwrap_or_default);
    match service.spec.mode {
        ServiceMode::ReplicatedJob { completions, .. } => (format!("{done}/{completions} done"), false),
        ServiceMode::GlobalJob => (format!("{done} done"), false),
        _ => (format!("{running}/{desired}"), running < desired),
    }
}

/// Without what a registry adds to tell its versions apart.
pub(super) fn image_name(image: &str) -> String {
    let name = image.split_once('@').map_or(image, |(name, _)| name);
    if name.chars().count() <= IMAGE_CHARS_MAX {
        return name.to_owned();
    }
    let skipped = name.chars().count() - IMAGE_CHARS_MAX;
    format!("…{}", name.chars().skip(skipped + 1).collect::<String>())
}

pub(super) fn ports_text(service: &Service) -> String {
    let port = |port: &PortConfig| {
        let protocol = if port.protocol == Protocol::Udp { "/udp" } else { "" };
        let host = if port.mode == PortMode::Host { "host:" } else { "" };
        format!("{host}{}→{}{protocol}", port.published_port, port.target_port)
    };
    service.spec.endpoint.ports.iter().map(port).collect::<Vec<_>>().join(" ")
}

/// How far an update is that is not done with, or that the service sleeps.
pub(in crate::http) fn note(service: &Service) -> Option<String> {
    let under_way = service.update.as_ref().filter(|update| !update.state.is_completed());
    under_way.map(|update| update.state.to_string()).or_else(|| sleeps(service))
}

/// What is said of a service that sleeps until it is needed.
fn sleeps(service: &Service) -> Option<String> {
    let options = ScaleOptions::of_labels(&service.spec.labels).ok()??;
    let is_asleep = options.min == 0 && matches!(service.spec.mode, ServiceMode::Replicated { replicas: 0 });
    is_asleep.then(|| "asleep: a client wakes it".to_owned())
}

/// Whether a task was given up with its node, which alone could tell that it has ended.
fn is_lost(state: &State, task: &Task) -> bool {
    task.desired > TaskState::Running && !task.status.state.is_terminal() && state.is_on_down_node(task)
}

/// Whether a task is of the present: what has ended or is lost is of the past, unless it shall run and cannot.
pub(in crate::http) fn is_present(state: &State, task: &Task) -> bool {
    !task.status.state.is_terminal() && !is_lost(state, task) || task.desired <= TaskState::Running
}

pub(super) fn service_row(state: &State, service: &Service, used: Option<&Sample>) -> Part {
    let name = &service.spec.name;
    let live = || state.tasks_of_service(service.id).filter(|task| task.desired <= TaskState::Running);
    let dots = if live().nth(DOTS_MAX).is_some() {
        String::new()
    } else {
        live().map(|task| dot(state, task)).collect()
    };
    let (count, is_short) = count(state, service);
    let id = format!("s-{}", service.id);
    let row = ServiceRow {
        id: &id,
        name,
        link: service_link(name),
        count,
        dots,
        load: used.map(load_text).unwrap_or_default(),
        image: image_name(&service.spec.task.container.image),
        ports: ports_text(service),
        is_short,
        note: note(service).unwrap_or_default(),
    };
    Part::new(id.clone(), &row)
}

/// A part of a whole, for people: what is taken of what there is.
#[derive(Debug, Clone)]
pub(in crate::http) struct Gauge {
    pub(in crate::http) name: &'static str,
    /// 0 to 100.
    pub(in crate::http) percent: u64,
    pub(super) text: String,
}

fn gauge(name: &'static str, taken: u64, all: u64, show: impl Fn(u64) -> String) -> Option<Gauge> {
    (all > 0).then(|| Gauge {
        name,
        percent: (u128::from(taken) * 100 / u128::from(all)).min(100) as u64,
        text: format!("{} of {}", show(taken), show(all)),
    })
}

pub(super) fn bytes_text(bytes: u64) -> String {
    readable::size(bytes as f64)
}

/// `0.50 cpu, 120 MB`
fn load_text(used: &Sample) -> String {
    let cpu = used.get(Figure::Cpu).map(|cpu| format!("{cpu:.2} cpu"));
    let memory = used.get(Figure::Memory).map(|bytes| readable::size(f64::from(bytes)));
    cpu.into_iter().chain(memory).collect::<Vec<_>>().join(", ")
}

fn processors(nanos: u64) -> String {
    let tenths = nanos / 100_000_000;
    if tenths.is_multiple_of(10) {
        (tenths / 10).to_string()
    } else {
        format!("{}.{}", tenths / 10, tenths % 10)
    }
}

/// What is used of a node, or where that is not known, what its tasks have reserved. Nothing of one that is down.
pub(in crate::http) fn gauges(state: &State, node: &Node, board: &Board) -> Vec<Gauge> {
    let known = node.description.as_ref().filter(|_| node.status.state != NodeState::Down);
    let Some(has) = known.map(|description| &description.resources) else {
        return Vec::new();
    };
    if let Some(used) = board.node(node.id) {
        let get = |figure| f64::from(used.get(figure).unwrap_or_default());
        let cpus = gauge("processors", (get(Figure::Cpu) * 1e9) as u64, has.nano_cpus, processors);
        let memory = gauge("memory", get(Figure::Memory) as u64, has.memory_bytes, bytes_text);
        let disk = (get(Figure::Disk) * 100.0) as u64;
        let disk = Gauge { name: "disk", percent: disk, text: format!("{disk} %") };
        return cpus.into_iter().chain(memory).chain([disk]).collect();
    }
    let (mut cpus, mut memory) = (0u64, 0u64);
    for task in state.tasks_of_node(node.id).filter(|task| task.occupies_node()) {
        let reserved = &task.spec.resources.reservations;
        cpus = cpus.saturating_add(reserved.nano_cpus);
        memory = memory.saturating_add(reserved.memory_bytes);
    }
    let cpus = gauge("processors reserved", cpus, has.nano_cpus, processors);
    cpus.into_iter().chain(gauge("memory reserved", memory, has.memory_bytes, bytes_text)).collect()
}

/// What a node does, in a word: `ready`, `drained`, `paused`, `down`.
pub(in crate::http) fn node_word(node: &Node) -> &'static str {
    match (node.status.state, node.spec.availability) {
        (NodeState::Down, _) => "down",
        (NodeState::Unknown, _) => "unknown",
        (NodeState::Disconnected, _) => "disconnected",
        (NodeState::Ready, Availability::Active) => "ready",
        (NodeState::Ready, Availability::Pause) => "paused",
        (NodeState::Ready, Availability::Drain) => "drained",
    }
}

/// Its place among the managers: `leader`, `manager`, `worker`.
pub(in crate::http) fn role_word(node: &Node, is_leader: bool) -> &'static str {
    match node.role {
        _ if is_leader => "leader",
        Role::Manager => "manager",
        Role::Worker => "worker",
    }
}

#[derive(Template)]
#[template(path = "node_card.html")]
struct NodeCard<'a> {
    id: &'a str,
    name: &'a str,
    link: String,
    word: &'static str,
    role: &'static str,
    tasks: usize,
    gauges: Vec<Gauge>,
}

pub(super) fn node_card(state: &State, node: &Node, is_leader: bool, board: &Board) -> Part {
    let (id, name) = (format!("n-{}", node.id), node_name(node));
    let card = NodeCard {
        id: &id,
        name: &name,
        link: node_link(node.id),
        word: node_word(node),
        role: role_word(node, is_leader),
        tasks: state
            .tasks_of_node(node.id)
            .filter(|task| task.occupies_node() && !state.is_on_down_node(task))
            .count(),
        gauges: gauges(state, node, board),
    };
    Part::new(id.clone(), &card)
}

#[derive(Template)]
#[template(path = "task_row.html")]
struct TaskRow<'a> {
    id: &'a str,
    slot: String,
    service: String,
    word: &'static str,
    node: Option<(String, String)>,
    image: String,
    since: String,
    why: String,
    /// Where it is shown with its curves and a shell, and what the link says.
    link: Option<(String, &'static str)>,
}

/// `web.1`; of a global service its name alone, as its node stands beside it.
pub(super) fn slot_text(task: &Task) -> String {
    match task.slot {
        Slot::Replica(number) => format!("{}.{number}", task.service_name),
        Slot::Node(_) => task.service_name.to_string(),
    }
}

pub(super) fn task_row(state: &State, task: &Task) -> Part {
    let id = format!("t-{}", task.id);
    let node = task.node_id.and_then(|node| state.node(node));
    let runs = state.is_running(task);
    let row = TaskRow {
        id: &id,
        slot: slot_text(task),
        service: service_link(&task.service_name),
        word: word(state, task),
        node: node.map(|node| (node_link(node.id), node_name(node))),
        image: image_name(&task.spec.container.image),
        since: clock::text(task.meta.updated_at),
        why: why(state, task),
        link: (task.status.state >= TaskState::Running)
            .then(|| (format!("/ui/tasks/{}", task.id), if runs { "Shell" } else { "Past" })),
    };
    Part::new(id.clone(), &row)
}
