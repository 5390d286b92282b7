//! Selects the reports about a route that their senders are entitled to make.

use std::time::Duration;

use shoal_agent::metrics_cache::MetricsCache;
use shoal_agent::traffic::{ClosedPort, RouteResponses};
use shoal_model::labels::PROGRESS_DEADLINE;
use shoal_model::{Node, Role, Service, ServiceId, Task, Timestamp};
use shoal_state::ingress::{HttpRoute, Upstream};
use shoal_state::store::State;

use super::fault::TrafficFault;

/// Age at which a node's responses are ignored, because the ages in them are too far off.
const REPORT_AGE_MAX: Duration = Duration::from_secs(15);

/// Time that a running task gets to open its first port. A task with a health check only counts as
/// running once it is healthy.
pub(super) const START_GRACE: Duration = Duration::from_mins(3);

/// Returns the time that a task gets to listen. A service that starts slowly sets its own.
pub(super) fn time_to_listen(service: &Service, default: Duration) -> Duration {
    let spec = &service.spec;
    if PROGRESS_DEADLINE.is_set(&spec.labels) { spec.settings().progress_deadline() } else { default }
}

/// Returns the responses that each ingress node has counted, or `None` if the ingress is off.
pub(super) fn reports<'a>(
    state: &'a State,
    cache: &'a MetricsCache,
    route: &HttpRoute,
    now: Timestamp,
) -> Option<Vec<(&'a Node, &'a RouteResponses)>> {
    let settings = state.ingress().enabled()?;
    let nodes = cache.route_reports().filter_map(|(id, report)| {
        let responses = report.route(route.service.unwrap_or_default(), &route.name)?;
        let node = state.node(id).filter(|node| settings.runs_on(node) && !node.is_down())?;
        let (reported_at, _) = cache.ingress_status(id)?;
        (now.since(reported_at) < REPORT_AGE_MAX).then_some((&**node, responses))
    });

    Some(nodes.collect())
}

/// What the nodes report about a route to a service.
pub(super) struct Evidence<'a> {
    state: &'a State,
    cache: &'a MetricsCache,
    /// The service that gets the requests.
    pub(super) service: &'a Service,
    port: u16,
    /// The responses that each ingress node has counted.
    pub(super) nodes: Vec<(&'a Node, &'a RouteResponses)>,
}

/// A running task that does not listen on the route's port.
pub(super) struct Refusal<'a> {
    pub(super) task: &'a Task,
    port: u16,
    pub(super) closed: &'a ClosedPort,
}

impl<'a> Evidence<'a> {
    /// Returns `None` if the route sends no requests to a service.
    pub(super) fn of(
        state: &'a State,
        cache: &'a MetricsCache,
        route: &HttpRoute,
        now: Timestamp,
    ) -> Option<Self> {
        let Upstream::Service(target, backend) = &route.action.as_ref().ok()?.upstream else { return None };
        Self::of_target(state, cache, route, (*target, backend.port), now)
    }

    /// Returns the reports about one of [`HttpRoute::targets`].
    pub(super) fn of_target(
        state: &'a State,
        cache: &'a MetricsCache,
        route: &HttpRoute,
        (target, port): (ServiceId, u16),
        now: Timestamp,
    ) -> Option<Self> {
        let service = state.service(target)?;
        Some(Self { state, cache, service, port, nodes: reports(state, cache, route, now)? })
    }

    /// Returns the reports about a port in the containers of a service, whichever way clients reach it.
    pub(super) fn of_port(
        state: &'a State,
        cache: &'a MetricsCache,
        service: &'a Service,
        port: u16,
    ) -> Self {
        Self { state, cache, service, port, nodes: Vec::new() }
    }

    /// Returns whether the node of a running task has checked the port, and has not found it closed.
    pub(super) fn is_open(&self) -> bool {
        let check = |task: &Task| self.cache.route_report(task.node_id?)?.port(task.id, self.port);
        self.running_tasks().filter_map(check).any(|check| check.closed.is_none())
    }

    pub(super) fn running_tasks(&self) -> impl Iterator<Item = &'a Task> {
        let tasks = self.state.tasks_of_service(self.service.id).map(|task| &**task);
        tasks.filter(|task| task.is_live() && self.state.is_running(task))
    }

    /// Returns whether the task's node has yet to check its port. A node whose metrics have no
    /// report about routes never will.
    pub(super) fn awaits_check(&self, task: &Task) -> bool {
        task.node_id.is_some_and(|node| match self.cache.route_report(node) {
            Some(report) => report.port(task.id, self.port).is_none(),
            None => self.cache.node(node).is_none(),
        })
    }

    pub(super) fn refusals(&self) -> Vec<Refusal<'a>> {
        self.running_tasks().filter_map(|task| self.refusal(task)).collect()
    }

    fn refusal(&self, task: &'a Task) -> Option<Refusal<'a>> {
        let closed = self.cache.route_report(task.node_id?)?.port(task.id, self.port)?.closed.as_ref()?;

        // A task can serve a port without a socket on it, for example through NAT.
        (!self.has_responded(task, closed.duration)).then_some(Refusal { task, port: self.port, closed })
    }

    /// Returns whether the task has served a request within `time`. One worker cannot overrule the
    /// task's node, unless all visitors depend on that worker anyway.
    fn has_responded(&self, task: &Task, time: Duration) -> bool {
        let has_success = |route: &RouteResponses| {
            route.tasks.iter().any(|(id, it)| *id == task.id && it.success_age.is_some_and(|age| age < time))
        };
        let is_ingress = |node: &Node| self.state.ingress().enabled().is_some_and(|it| it.runs_on(node));

        let mut reporters = self.nodes.iter().filter(|(_, route)| has_success(route));
        let Some((first, _)) = reporters.next() else { return false };

        first.role == Role::Manager
            || task.node_id == Some(first.id)
            || reporters.next().is_some()
            || self.state.nodes().all(|node| node.id == first.id || !is_ingress(node))
    }
}

impl Refusal<'_> {
    /// Returns whether the task has had `time` to start, and more than one check has failed.
    pub(super) fn has_outlasted(&self, time: Duration, now: Timestamp) -> bool {
        let closed_for = self.closed.duration;
        !closed_for.is_zero() && closed_for.max(now.since(self.task.meta.updated_at)) >= time
    }

    /// Returns whether the task listens on the right port, but only on the loopback interface.
    pub(super) fn is_on_loopback(&self) -> bool {
        self.closed.listeners.iter().any(|addr| addr.port() == self.port)
    }

    pub(super) fn fault(&self) -> TrafficFault {
        TrafficFault::NotListening {
            task: self.task.id,
            task_name: self.task.slot_name(),
            port: self.port,
            listeners: self.closed.listeners.clone(),
        }
    }
}
