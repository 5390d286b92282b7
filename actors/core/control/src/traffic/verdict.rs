//! Decides whether the new tasks of a release serve their routes.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_agent::metrics_cache::MetricsCache;
use shoal_agent::traffic::{Responses, RouteResponses};
use shoal_model::units::format_duration;
use shoal_model::{Node, PortConfig, PortMode, Role, Service, Task, Timestamp};
use shoal_state::ingress::{HttpRoute, Upstream};
use shoal_state::store::State;

use super::comparison::{Sample, Trust, Verdict, compare, judge_rejections};
use super::evidence::{Evidence, Refusal, START_GRACE, time_to_listen};
use super::published::tcp_ports;
use crate::orchestrator::has_outdated_spec;

/// Time to wait for a node's first check of a port.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that a task gets to open its port, if it listens there on the loopback interface.
const LOOPBACK_GRACE: Duration = Duration::from_secs(15);
/// The same if it serves another port. A program may open its port for metrics first.
const WRONG_PORT_GRACE: Duration = Duration::from_secs(45);
/// Maximum time for which errors delay the verdict.
const OBSERVATION_MAX: Duration = Duration::from_secs(60);

/// Describes the check of a service's routes, for the progress of a release.
pub(crate) fn describe_check(
    service: &Service,
    routes: &[HttpRoute],
    served: &BTreeSet<u16>,
) -> Option<String> {
    let port = |route: &HttpRoute| {
        let Upstream::Service(_, backend) = &route.action.as_ref().ok()?.upstream else { return None };
        Some(backend.port)
    };
    let published = tcp_ports(service).filter(|it| served.contains(&it.published_port));
    let ports = BTreeSet::from_iter(routes.iter().filter_map(port).chain(published.map(|it| it.target_port)));

    let list = Vec::from_iter(ports.iter().map(|port| format!("port {port}"))).join(", ");
    let limit = format_duration(time_to_listen(service, START_GRACE));
    (!ports.is_empty())
        .then(|| format!("checking that the tasks listen on {list} within {limit} and serve requests"))
}

/// Judges a service that a release has written.
#[derive(Clone, Copy)]
pub struct TrafficCheck<'a> {
    pub state: &'a State,
    pub cache: &'a MetricsCache,
    /// When the release wrote the service.
    pub since: Timestamp,
    pub now: Timestamp,
    /// Whether the new tasks may answer requests with 4xx that the old ones have served.
    pub allows_rejections: bool,
}

impl<'a> TrafficCheck<'a> {
    /// Judges the routes to the service. It passes if there are none, or if no node reports on routes.
    #[must_use]
    pub fn routes(&self, routes: &[HttpRoute]) -> Verdict {
        let evidence =
            routes.iter().filter_map(|route| Evidence::of(self.state, self.cache, route, self.now));
        self.judge(evidence, |check| check.verdict())
    }

    /// Requires that the tasks listen on the published ports in `served`. For any other port, it only
    /// waits for the nodes' first checks.
    #[must_use]
    pub fn published_ports(&self, service: &'a Service, served: &BTreeSet<u16>) -> Verdict {
        let (required, others): (Vec<_>, Vec<_>) =
            tcp_ports(service).partition(|port| served.contains(&port.published_port));
        let evidence =
            |port: &PortConfig| Evidence::of_port(self.state, self.cache, service, port.target_port);

        let others = others.into_iter().filter(|port| port.mode == PortMode::Ingress);
        let checked = self.judge(others.map(evidence), |check| Verdict::pending_if(check.awaits_check()));
        self.judge(required.into_iter().map(evidence), |check| check.verdict()).and(checked)
    }

    fn judge(
        &self,
        all: impl Iterator<Item = Evidence<'a>>,
        verdict: fn(&RouteCheck<'_>) -> Verdict,
    ) -> Verdict {
        if self.cache.route_reports().next().is_none() {
            return Verdict::Passed;
        }

        let Self { state, since, now, allows_rejections, .. } = *self;
        all.map(|evidence| verdict(&RouteCheck { state, evidence, since, now, allows_rejections }))
            .fold(Verdict::Passed, Verdict::and)
    }
}

struct RouteCheck<'a> {
    state: &'a State,
    evidence: Evidence<'a>,
    since: Timestamp,
    now: Timestamp,
    allows_rejections: bool,
}

impl RouteCheck<'_> {
    fn current_tasks(&self) -> impl Iterator<Item = &Task> {
        self.evidence.running_tasks().filter(|task| self.is_current(task))
    }

    fn age(&self, task: &Task) -> Duration {
        self.now.since(task.meta.updated_at.max(self.since))
    }

    fn awaits_check(&self) -> bool {
        self.current_tasks().any(|task| self.age(task) < CHECK_TIMEOUT && self.evidence.awaits_check(task))
    }

    fn verdict(&self) -> Verdict {
        let Some(youngest) = self.current_tasks().map(|task| self.age(task)).min() else {
            let mut all = self.state.tasks_of_service(self.evidence.service.id);
            return Verdict::pending_if(all.any(|task| task.is_live()));
        };

        let errors = match self.errors() {
            Verdict::Pending if youngest >= OBSERVATION_MAX => Verdict::Passed,
            verdict => verdict,
        };
        self.ports().and(errors).and(Verdict::pending_if(self.awaits_check()))
    }

    fn is_current(&self, task: &Task) -> bool {
        !has_outdated_spec(self.state, self.evidence.service, task)
    }

    fn ports(&self) -> Verdict {
        let (current, outdated): (Vec<_>, Vec<_>) =
            self.evidence.refusals().into_iter().partition(|refusal| self.is_current(refusal.task));

        let overdue = current.iter().find(|it| it.has_outlasted(self.grace(it, &outdated), self.now));
        match overdue {
            Some(refusal) => Verdict::Failed(refusal.fault()),
            None => Verdict::pending_if(!current.is_empty()),
        }
    }

    /// Returns the time that a task gets to open the route's port.
    fn grace(&self, refusal: &Refusal<'_>, outdated: &[Refusal<'_>]) -> Duration {
        if refusal.is_on_loopback() {
            LOOPBACK_GRACE
        } else if !refusal.closed.serves_other_port() {
            time_to_listen(self.evidence.service, START_GRACE)
        } else if self.all_old_tasks_match(refusal, outdated) {
            // The route has changed and the program has not, so no task serves the visitors.
            Duration::ZERO
        } else {
            time_to_listen(self.evidence.service, WRONG_PORT_GRACE)
        }
    }

    /// Returns whether there are old tasks, and each listens where the new one does.
    fn all_old_tasks_match(&self, new: &Refusal<'_>, outdated: &[Refusal<'_>]) -> bool {
        let matching = outdated.iter().filter(|old| old.closed.listeners == new.closed.listeners).count();
        matching > 0
            && matching == self.evidence.running_tasks().filter(|task| !self.is_current(task)).count()
    }

    fn errors(&self) -> Verdict {
        // A new service has nothing to be compared with. Its errors are reported as a problem.
        if self.evidence.service.meta.created_at >= self.since {
            return Verdict::Passed;
        }

        let samples =
            Vec::from_iter(self.evidence.nodes.iter().map(|(node, route)| self.sample(node, route)));
        compare(&samples).and(if self.allows_rejections {
            Verdict::Passed
        } else {
            judge_rejections(&samples)
        })
    }

    fn is_new(&self, task: &Task) -> bool {
        task.service_id == self.evidence.service.id
            && task.meta.created_at >= self.since
            && self.is_current(task)
    }

    fn sample(&self, node: &Node, route: &RouteResponses) -> Sample {
        let (mut new, mut old) = (Vec::new(), Vec::new());
        for (id, responses) in &route.tasks {
            match self.state.task(*id) {
                Some(task) if self.is_new(task) => new.push(responses),
                // The tasks of an earlier, failed release must not raise the baseline.
                Some(task) if !task.is_live() && task.meta.updated_at < self.since => {}
                // An old task may have left the history. An invented one changes only this sample.
                _ => old.push(responses),
            }
        }

        let trust = if node.role == Role::Manager {
            Trust::Manager
        } else if self.state.tasks_of_node(node.id).any(|task| task.is_live() && self.is_new(task)) {
            Trust::Host
        } else {
            Trust::Worker
        };
        Sample { trust, old: Responses::merged(old), new: Responses::merged(new) }
    }
}
