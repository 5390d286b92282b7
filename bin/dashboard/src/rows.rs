//! View models and formatting helpers for the dashboard's rows and cards.

use askama::Template;
use shoal_api::extension::escape;
use shoal_api::status::{
    About, Gauge, Problem, count, gauges, node_name, node_status_label, role_label, task_message,
    task_status, update_status,
};
use shoal_api::time_text;
use shoal_core::metrics::{Metric, MetricsCache, Sample};
use shoal_core::model::{Node, NodeId, PortConfig, PortMode, Protocol, Service, Slot, Task, TaskState};
use shoal_core::store::State;
use shoal_core::units;

use super::parts::Part;

/// A service row shows one status dot per task only if the service has at most this many tasks.
const DOTS_MAX: usize = 24;
/// Maximum displayed length of an image name.
const IMAGE_CHARS_MAX: usize = 48;

pub(super) fn service_link(name: &str) -> String {
    format!("/ui/services/{}", escape(name))
}

/// Returns the URL of a node's page. Uses the ID, because a host that left and rejoined appears
/// twice under the same name.
pub(super) fn node_link(id: NodeId) -> String {
    format!("/ui/nodes/{id}")
}

fn dot(state: &State, task: &Task) -> char {
    match task_status(state, task) {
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
    severity: &'static str,
    link: String,
    name: &'a str,
}

pub(super) fn problem(problem: &Problem) -> Part {
    let id = format!("x-{}", problem.key);
    let (link, name) = match &problem.about {
        About::Cluster => ("/ui/".to_owned(), "The cluster"),
        About::Node(name, id) => (node_link(*id), name.as_str()),
        About::Service(name) => (service_link(name), name.as_str()),
        About::Container(name) => (super::containers::link(name), name.as_str()),
    };
    let item = ProblemItem { id: &id, problem, severity: problem.severity.as_str(), link, name };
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
    usage: String,
    image: String,
    ports: String,
    is_degraded: bool,
    update_status: String,
}

/// Returns the image name without its digest. Long names are truncated from the left.
pub(super) fn image_name(image: &str) -> String {
    let name = image.split_once('@').map_or(image, |(name, _)| name);
    if name.chars().count() <= IMAGE_CHARS_MAX {
        return name.to_owned();
    }
    let skipped = name.chars().count() - IMAGE_CHARS_MAX;
    format!("…{}", name.chars().skip(skipped + 1).collect::<String>())
}

pub(super) fn ports_text(ports: &[PortConfig]) -> String {
    let port = |port: &PortConfig| {
        let protocol = if port.protocol == Protocol::Udp { "/udp" } else { "" };
        let host = if port.mode == PortMode::Host { "host:" } else { "" };
        format!("{host}{}→{}{protocol}", port.published_port, port.target_port)
    };
    ports.iter().map(port).collect::<Vec<_>>().join(" ")
}

pub(super) fn service_row(state: &State, service: &Service, used: Option<&Sample>) -> Part {
    let name = &service.spec.name;
    let live = || state.tasks_of_service(service.id).filter(|task| task.desired <= TaskState::Running);
    let dots = if live().nth(DOTS_MAX).is_some() {
        String::new()
    } else {
        live().map(|task| dot(state, task)).collect()
    };
    let (count, is_degraded) = count(state, service);
    let id = format!("s-{}", service.id);
    let row = ServiceRow {
        id: &id,
        name,
        link: service_link(name),
        count,
        dots,
        usage: used.map(usage_text).unwrap_or_default(),
        image: image_name(&service.spec.task.container.image),
        ports: ports_text(&service.spec.endpoint.ports),
        is_degraded,
        update_status: update_status(service).unwrap_or_default(),
    };
    Part::new(id.clone(), &row)
}

pub(super) fn bytes_text(bytes: u64) -> String {
    units::format_size(bytes as f64)
}

/// Formats resource usage, for example `0.50 CPU, 120 MB`.
fn usage_text(used: &Sample) -> String {
    let cpu = used.get(Metric::Cpu).map(|cpu| format!("{cpu:.2} CPU"));
    let memory = used.get(Metric::Memory).map(|bytes| units::format_size(f64::from(bytes)));
    cpu.into_iter().chain(memory).collect::<Vec<_>>().join(", ")
}

#[derive(Template)]
#[template(path = "node_card.html")]
struct NodeCard<'a> {
    id: &'a str,
    name: &'a str,
    link: String,
    status: &'static str,
    role: &'static str,
    tasks: usize,
    containers: usize,
    gauges: Vec<Gauge>,
}

pub(super) fn node_card(state: &State, node: &Node, is_leader: bool, cache: &MetricsCache) -> Part {
    let (id, name) = (format!("n-{}", node.id), node_name(node));
    let card = NodeCard {
        id: &id,
        name: &name,
        link: node_link(node.id),
        status: node_status_label(node),
        role: role_label(node, is_leader),
        tasks: state
            .tasks_of_node(node.id)
            .filter(|task| task.occupies_node() && !state.is_on_down_node(task))
            .count(),
        containers: state.containers_of_node(node.id).count(),
        gauges: gauges(state, node, cache),
    };
    Part::new(id.clone(), &card)
}

#[derive(Template)]
#[template(path = "task_row.html")]
struct TaskRow<'a> {
    id: &'a str,
    slot: String,
    service: String,
    status: &'static str,
    node: Option<(String, String)>,
    image: String,
    updated_at: String,
    message: String,
    /// URL and label of the link to the task's page.
    link: Option<(String, &'static str)>,
}

/// Returns a slot name such as `web.1`. For a global service, returns only the service name, since
/// the node is shown separately.
pub(super) fn slot_text(task: &Task) -> String {
    match task.slot {
        Slot::Replica(number) => format!("{}.{number}", task.service_name),
        Slot::Node(_) => task.service_name.to_string(),
    }
}

pub(super) fn task_row(state: &State, task: &Task) -> Part {
    let id = format!("t-{}", task.id);
    let node = task.node_id.and_then(|node| state.node(node));
    let is_running = state.is_running(task);
    let row = TaskRow {
        id: &id,
        slot: slot_text(task),
        service: service_link(&task.service_name),
        status: task_status(state, task),
        node: node.map(|node| (node_link(node.id), node_name(node))),
        image: image_name(&task.spec.container.image),
        updated_at: time_text(task.meta.updated_at),
        message: task_message(state, task),
        link: (task.status.state >= TaskState::Running)
            .then(|| (format!("/ui/tasks/{}", task.id), if is_running { "Shell" } else { "History" })),
    };
    Part::new(id.clone(), &row)
}
