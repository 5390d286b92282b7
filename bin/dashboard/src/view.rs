//! The dashboard's views and their shared rendering helpers.

use std::sync::Arc;
use std::time::Duration;

use askama::Template;
use hyper::StatusCode;
use shoal_api::extension::{Context, HttpError, Query, RequestPath};
use shoal_api::status::node_name;
use shoal_core::model::{NodeId, NodeState, Task, TaskState};
use shoal_core::store::State;

use super::parts::{List, Part};
use super::{containers, events, map, networks, node, overview, rows, service, task};

/// Service label that holds the name of the service's stack.
pub(super) const STACK_LABEL: &str = "com.docker.stack.namespace";
/// Maximum number of listed tasks that should be running.
const TASKS_MAX: usize = 200;
/// Maximum number of listed stopped tasks.
const ENDED_MAX: usize = 20;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum View {
    Overview {
        search: String,
        stack: String,
    },
    Map,
    Service(String),
    Node(String),
    /// A task, by ID.
    Task(String),
    /// The cluster containers whose name contains this text.
    Containers(String),
    Networks,
    Events,
}

/// A rendered page.
pub(super) struct Page {
    pub(super) title: String,
    pub(super) body: String,
    /// The elements that receive live updates.
    pub(super) lists: Vec<List>,
}

impl Page {
    pub(super) fn new(title: impl Into<String>, body: String, lists: Vec<List>) -> Self {
        Self { title: title.into(), body, lists }
    }
}

pub(super) fn render(template: &impl Template) -> Result<String, HttpError> {
    template.render().map_err(|error| HttpError::internal(error.to_string()))
}

#[derive(Template)]
#[template(path = "summary.html")]
struct Summary {
    ready: usize,
    nodes: usize,
    services: usize,
    running: usize,
    leader: Option<String>,
}

/// Creates a list with a single child that is replaced as a whole.
pub(super) fn single_item(id: &'static str, child: &str, template: &impl Template) -> List {
    List::new(id, [Part::new(child.to_owned(), template)])
}

impl View {
    /// Returns the view for a path under `/ui/`.
    pub(super) fn at(path: &RequestPath, query: &Query) -> Option<Self> {
        let text = |name| query.get(name).unwrap_or_default().to_owned();
        match path.segments().get(1..).unwrap_or_default() {
            [] | [""] => Some(Self::Overview { search: text("q"), stack: text("stack") }),
            ["map"] => Some(Self::Map),
            ["services", name] => Some(Self::Service((*name).to_owned())),
            ["nodes", name] => Some(Self::Node((*name).to_owned())),
            ["tasks", id] => Some(Self::Task((*id).to_owned())),
            ["containers"] => Some(Self::Containers(text("q"))),
            ["networks"] => Some(Self::Networks),
            ["events"] => Some(Self::Events),
            _ => None,
        }
    }

    /// Returns the interval for refreshing data that changes without a Raft commit, such as traffic
    /// statistics. The refresh also keeps browsers and proxies from closing an idle stream.
    pub(super) const fn refresh_interval(&self) -> Duration {
        match self {
            Self::Service(_) | Self::Networks => Duration::from_secs(2),
            _ => Duration::from_secs(10),
        }
    }

    /// Renders the view from `state`.
    ///
    /// # Errors
    /// 404 if the displayed object does not exist.
    pub(super) fn render(&self, context: &Context, state: &State) -> Result<Page, HttpError> {
        let leader = context.api.leader();
        let mut page = match self {
            Self::Overview { search, stack } => overview::show(context, state, leader, search, stack),
            Self::Map => map::show(state, leader),
            Self::Service(name) => service::show(context, state, name),
            Self::Node(name) => node::show(context, state, name),
            Self::Task(id) => task::show(state, id),
            Self::Containers(search) => containers::show(state, search),
            Self::Networks => networks::show(context, state),
            Self::Events => events::show(context, state),
        }?;
        page.lists.push(summary(state, leader));
        Ok(page)
    }
}

fn summary(state: &State, leader: Option<NodeId>) -> List {
    let is_running = |task: &&Arc<Task>| task.is_live() && state.is_running(task);
    let summary = Summary {
        ready: state.nodes().filter(|node| node.status.state == NodeState::Ready).count(),
        nodes: state.nodes().len(),
        services: state.services().len(),
        running: state.tasks().filter(is_running).count(),
        leader: leader.and_then(|id| state.node(id)).map(|node| node_name(node)),
    };
    single_item("summary", "summary-now", &summary)
}

/// Renders task rows: tasks that should be running, sorted by slot, followed by the most recently
/// stopped ones.
pub(super) fn tasks<'a>(state: &State, tasks: impl Iterator<Item = &'a Arc<Task>>) -> List {
    let (mut live, mut ended): (Vec<_>, Vec<_>) = tasks.partition(|task| task.desired <= TaskState::Running);
    live.sort_by(|a, b| (&a.service_name, a.slot, a.id).cmp(&(&b.service_name, b.slot, b.id)));
    ended.sort_by_key(|task| std::cmp::Reverse((task.meta.updated_at, task.id)));
    let shown = live.into_iter().take(TASKS_MAX).chain(ended.into_iter().take(ENDED_MAX));
    List::new("tasks", shown.map(|task| rows::task_row(state, task)))
}

/// Returns whether `error` means that the displayed object no longer exists.
pub(super) fn is_not_found(error: &HttpError) -> bool {
    error.status == StatusCode::NOT_FOUND
}
