//! Dashboard page for a service: its tasks, scheduling problems, traffic and actions.

use std::sync::Arc;

use askama::Template;
use shoal_api::extension::{self, Context, HttpError, escape, resolve_service};
use shoal_api::time_text;
use shoal_core::metrics::format;
use shoal_core::model::{Service, ServiceMode, Task};
use shoal_core::orchestrator::has_latest_spec;
use shoal_core::scheduler::{NodeVerdict, Scheduler};
use shoal_core::store::{ObjectId, State};
use shoal_net::mesh::PortStats;

use super::changes;
use super::parts::{List, Part};
use super::rows::{self, bytes_text};
use super::view::{Page, STACK_LABEL, render, single_item, tasks};

/// Maximum number of nodes in the list that explains why pending tasks cannot be scheduled.
const REASONS_MAX: usize = 20;

#[derive(Template)]
#[template(path = "service.html")]
struct ServicePage<'a> {
    /// URL of the service's charts.
    charts_url: String,
    name: &'a str,
    replicas: Option<u64>,
    image: &'a str,
    has_previous: bool,
    head: &'a List,
    tasks: &'a List,
    reasons: &'a List,
    traffic: &'a List,
    changes: &'a List,
}

#[derive(Template)]
#[template(path = "service_head.html")]
struct ServiceHead<'a> {
    mode: String,
    image: &'a str,
    ports: String,
    stack: Option<(String, &'a str)>,
    update: Option<String>,
    /// Time and description of the last autoscaling step.
    scaled: Option<(String, String)>,
    waits_for_promotion: bool,
    is_under_way: bool,
    updated_tasks: usize,
    total_tasks: usize,
    previous_image: Option<&'a str>,
    /// Whether `previous_image` belongs to a revision that was rolled back.
    is_rolled_back: bool,
    /// The service's `shoal.*` labels.
    shoal_labels: Vec<(&'a String, &'a String)>,
}

#[derive(Template)]
#[template(path = "reason.html")]
struct Reason<'a> {
    id: &'a str,
    name: &'a str,
    link: String,
    text: String,
}

#[derive(Template)]
#[template(path = "traffic_row.html")]
struct TrafficRow<'a> {
    id: &'a str,
    port: &'a PortStats,
    received: String,
    sent: String,
    first_byte: Option<String>,
}

/// Renders the service page.
///
/// # Errors
/// 404 if the service does not exist.
pub(super) fn show(context: &Context, state: &State, name: &str) -> Result<Page, HttpError> {
    let service = resolve_service(state, name)?;
    let head = single_item("head", "head-now", &service_head(state, &service));
    let tasks = tasks(state, state.tasks_of_service(service.id));
    let reasons = List::new("reasons", reasons(state, &service));
    let stats = context.api.mesh();
    let ports = stats.ports.iter().filter(|port| port.service == service.spec.name);
    let traffic = List::new("traffic", ports.map(traffic_row));
    let changes = changes::list(state, ObjectId::Service(service.id));
    let body = render(&ServicePage {
        charts_url: format!("/ui/charts?service={}", escape(&service.spec.name)),
        name: &service.spec.name,
        replicas: match service.spec.mode {
            ServiceMode::Replicated { replicas } => Some(replicas),
            _ => None,
        },
        image: &service.spec.task.container.image,
        has_previous: service.previous_spec.is_some(),
        head: &head,
        tasks: &tasks,
        reasons: &reasons,
        traffic: &traffic,
        changes: &changes,
    })?;
    Ok(Page::new(&service.spec.name, body, vec![head, tasks, reasons, traffic, changes]))
}

fn service_head<'a>(state: &State, service: &'a Service) -> ServiceHead<'a> {
    let live = || state.tasks_of_service(service.id).filter(|task| task.is_live());
    let is_updated = |task: &&Arc<Task>| has_latest_spec(service, task) && state.is_running(task);
    let stack = service.spec.labels.get(STACK_LABEL);
    let update = service.update.as_ref();
    ServiceHead {
        mode: match service.spec.mode {
            ServiceMode::Replicated { replicas: 1 } => "1 replica".to_owned(),
            ServiceMode::Replicated { replicas } => format!("{replicas} replicas"),
            ServiceMode::Global => "Global service".to_owned(),
            ServiceMode::ReplicatedJob { completions, concurrent } => {
                format!("Replicated job ({completions} tasks, {concurrent} at a time)")
            }
            ServiceMode::GlobalJob => "Global job".to_owned(),
        },
        image: &service.spec.task.container.image,
        ports: rows::ports_text(&service.spec.endpoint.ports),
        stack: stack.map(|name| (format!("/ui/?stack={}", escape(name)), name.as_str())),
        update: update.map(ToString::to_string),
        scaled: state.scale(service.id).map(|scale| {
            (time_text(scale.at), format!("{} to {} tasks: {}", scale.from, scale.to, scale.why))
        }),
        waits_for_promotion: update.is_some_and(|update| update.state.awaits_promotion()),
        is_under_way: update.is_some_and(|update| update.state.is_under_way()),
        updated_tasks: live().filter(is_updated).count(),
        total_tasks: live().count(),
        is_rolled_back: update.is_some_and(|update| update.state.is_rollback()),
        // Omit labels with a URL, which may contain a token.
        shoal_labels: service
            .spec
            .labels
            .iter()
            .filter(|(label, text)| label.starts_with("shoal.") && !text.contains("://"))
            .collect(),
        previous_image: service.previous_spec.as_ref().map(|spec| spec.task.container.image.as_str()),
    }
}

/// Renders, for each ineligible node, why it cannot run the service's pending tasks.
fn reasons(state: &State, service: &Service) -> Vec<Part> {
    let is_pending = |task: &Arc<Task>| task.is_live() && task.node_id.is_none();
    if !state.tasks_of_service(service.id).any(is_pending) {
        return Vec::new();
    }
    let explained = Scheduler::new(state).explain_waiting(state, service, extension::now());
    let nodes = explained.iter().flat_map(|one| &one.nodes).filter(|node| !node.fits()).take(REASONS_MAX);
    let reason = |(at, node): (usize, &NodeVerdict)| {
        let id = format!("r-{at}");
        let causes: Vec<&str> = node.rejections.iter().map(|rejection| rejection.why.as_str()).collect();
        let item =
            Reason { id: &id, name: &node.name, link: rows::node_link(node.node), text: causes.join("; ") };
        Part::new(id.clone(), &item)
    };
    nodes.enumerate().map(reason).collect()
}

fn traffic_row(port: &PortStats) -> Part {
    let id = format!("p-{}-{:?}", port.published, port.protocol).to_lowercase();
    let responses = port.first_byte.count();
    let row = TrafficRow {
        id: &id,
        port,
        received: bytes_text(port.bytes_in),
        sent: bytes_text(port.bytes_out),
        first_byte: (responses > 0)
            .then(|| format::text("latency", port.first_byte.sum_us as f64 / responses as f64 / 1e6)),
    };
    Part::new(id.clone(), &row)
}

impl ServiceHead<'_> {
    fn percent(&self) -> usize {
        (self.updated_tasks * 100).checked_div(self.total_tasks).unwrap_or_default()
    }
}
