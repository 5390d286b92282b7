//! Decides whether the new tasks of a release serve their routes.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_agent::metrics_cache::MetricsCache;
use shoal_agent::traffic::{Responses, RouteResponses};
use shoal_model::units::format_duration;
use shoal_model::{Node, Role, Service, Task, Timestamp};
use shoal_state::ingress::{HttpRoute, Upstream};
use shoal_state::store::State;

use super::comparison::{Sample, Trust, Verdict, compare};
use super::evidence::{Evidence, Refusal, START_GRACE, time_to_listen};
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
pub(crate) fn describe_check(service: &Service, routes: &[HttpRoute]) -> Option<String> {
    let port = |route: &HttpRoute| {
        let Upstream::Service(_, backend) = &route.action.as_ref().ok()?.upstream else { return None };
        Some(backend.port)
    };
    let ports = BTreeSet::from_iter(routes.iter().filter_map(port));

    let list = Vec::from_iter(ports.iter().map(|port| format!("port {port}"))).join(", ");
    let limit = format_duration(time_to_listen(service, START_GRACE));
    (!ports.is_empty())
        .then(|| format!("checking that the tasks listen on {list} within {limit} and serve requests"))
}

/// Judges the routes to a service that a release has written at `since`. It passes if there are
/// none, or if no node reports on routes.
#[must_use]
pub fn verdict(
    state: &State,
    cache: &MetricsCache,
    routes: &[HttpRoute],
    since: Timestamp,
    now: Timestamp,
) -> Verdict {
    if cache.route_reports().next().is_none() {
        return Verdict::Passed;
    }

    routes
        .iter()
        .filter_map(|route| Evidence::of(state, cache, route, now))
        .map(|evidence| RouteCheck { state, evidence, since, now }.verdict())
        .fold(Verdict::Passed, Verdict::and)
}

struct RouteCheck<'a> {
    state: &'a State,
    evidence: Evidence<'a>,
    since: Timestamp,
    now: Timestamp,
}

impl RouteCheck<'_> {
    fn verdict(&self) -> Verdict {
        let tasks = Vec::from_iter(self.evidence.running_tasks().filter(|task| self.is_current(task)));
        let age = |task: &&Task| self.now.since(task.meta.updated_at.max(self.since));
        let Some(youngest) = tasks.iter().map(age).min() else {
            let mut all = self.state.tasks_of_service(self.evidence.service.id);
            return Verdict::pending_if(all.any(|task| task.is_live()));
        };

        let awaits_check =
            tasks.iter().any(|task| age(task) < CHECK_TIMEOUT && self.evidence.awaits_check(task));
        let errors = match self.errors() {
            Verdict::Pending if youngest >= OBSERVATION_MAX => Verdict::Passed,
            verdict => verdict,
        };
        self.ports().and(errors).and(Verdict::pending_if(awaits_check))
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

        compare(&Vec::from_iter(self.evidence.nodes.iter().map(|(node, route)| self.sample(node, route))))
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
