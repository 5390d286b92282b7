//! Decides whether the new tasks of a release serve their routes.

use std::time::Duration;

use shoal_agent::metrics_cache::MetricsCache;
use shoal_agent::traffic::{Counts, Responses};
use shoal_model::{NodeId, ObjectId, Role, Service, Task, TaskId, Timestamp};
use shoal_state::ingress::{self, HttpRoute};
use shoal_state::store::State;

use super::evidence::{Evidence, Refusal};
use super::fault::TrafficFault;
use super::rules::{ErrorLimit, error_percent, fails_steadily};
use crate::orchestrator::has_outdated_spec;

/// Time to wait for a node's first check of a port.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that a task gets to open its port, if it listens there on the loopback interface.
const LOOPBACK_GRACE: Duration = Duration::from_secs(15);
/// The same if it serves another port. A program may open its port for metrics first.
const WRONG_PORT_GRACE: Duration = Duration::from_secs(45);
/// Time for which every request to the new tasks must have failed.
const OUTAGE_MIN: Duration = Duration::from_secs(15);
/// Time for which an error delays the verdict, if more of them would fail it.
const SUSPICION_TIME: Duration = Duration::from_secs(12);
/// Maximum time for which errors delay the verdict.
const OBSERVATION_MAX: Duration = Duration::from_secs(60);
/// Factor by which the error rate must rise.
const ERROR_FACTOR: f64 = 3.0;
/// A rise of the error rate that is always enough, because a high rate cannot triple.
const RISE_MAX: f64 = 0.4;
/// Added to the counts of the old tasks, so that a small sample does not pass for a low error rate.
/// Without any sample, half of the responses must be errors.
const PRIOR: Counts = Counts { successes: 15, errors: 3 };

/// The result of a release's traffic check for one service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// Nothing speaks against the new tasks that run so far.
    Passed,
    /// More reports are needed. Once a new task runs, this lasts for a limited time.
    Pending,
    Failed(TrafficFault),
}

impl Verdict {
    const fn pending_if(is_pending: bool) -> Self {
        if is_pending { Self::Pending } else { Self::Passed }
    }

    /// Returns the worse of two verdicts.
    fn and(self, other: Self) -> Self {
        match (&self, &other) {
            (Self::Failed(_), _) | (_, Self::Passed) => self,
            _ => other,
        }
    }
}

/// Returns whether the ingress sends the requests of one of the service's routes to its tasks.
#[must_use]
pub fn is_routed(state: &State, service: &Service) -> bool {
    !routes_to(state, service).is_empty()
}

fn routes_to(state: &State, service: &Service) -> Vec<HttpRoute> {
    if state.ingress().enabled().is_none() || service.spec.mode.is_job() {
        return Vec::new();
    }

    let owner = state.tenants().owner(ObjectId::Service(service.id));
    let mut routes = ingress::routes_of(state, owner, service);
    routes.retain(|route| route.target() == Some(service.id));
    routes
}

/// Judges a service that a release has written at `since`. It passes if it has no routes, or if no
/// node reports on routes.
#[must_use]
pub fn verdict(
    state: &State,
    cache: &MetricsCache,
    service: &Service,
    since: Timestamp,
    now: Timestamp,
) -> Verdict {
    if cache.route_reports().next().is_none() {
        return Verdict::Passed;
    }

    routes_to(state, service)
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
            self.evidence.service.spec.settings().progress_deadline()
        } else if outdated.iter().any(|old| old.closed.listeners == refusal.closed.listeners) {
            // The route has changed and the program has not, so no task serves the visitors.
            Duration::ZERO
        } else {
            WRONG_PORT_GRACE
        }
    }

    fn errors(&self) -> Verdict {
        // A new service has nothing to be compared with. Its errors are reported as a problem.
        if self.evidence.service.meta.created_at >= self.since {
            return Verdict::Passed;
        }

        // No single worker can fail a release whose requests also pass through other nodes.
        let workers = self.evidence.nodes.iter().filter(|(node, _)| node.role != Role::Manager);
        let mut without_one = workers.filter_map(|(worker, _)| self.compare(Some(worker.id)));
        match self.compare(None) {
            Some(Verdict::Failed(_)) if without_one.any(|it| !matches!(it, Verdict::Failed(_))) => {
                Verdict::Pending
            }
            verdict => verdict.unwrap_or(Verdict::Passed),
        }
    }

    /// Compares the responses of the new and the old tasks on all nodes but `excluded`. Returns
    /// `None` if those nodes have sent no request to a new task.
    fn compare(&self, excluded: Option<NodeId>) -> Option<Verdict> {
        let is_new = |id: TaskId| {
            self.state.task(id).is_some_and(|task| {
                let is_own = task.service_id == self.evidence.service.id;
                is_own && task.meta.created_at >= self.since && self.is_current(task)
            })
        };
        let nodes = self.evidence.nodes.iter().filter(|(node, _)| Some(node.id) != excluded);
        let tasks = nodes.flat_map(|(_, route)| &route.tasks);

        // The tasks of an earlier, failed release must not raise the baseline.
        let was_serving = |id: TaskId| {
            self.state.task(id).is_none_or(|task| task.is_live() || task.meta.updated_at >= self.since)
        };
        let (mut new, mut old) = (Vec::new(), Vec::new());
        for (id, responses) in tasks {
            if is_new(*id) {
                new.push(responses);
            } else if was_serving(*id) {
                old.push(responses);
            }
        }

        (!new.is_empty()).then(|| compare_responses(&Responses::merged(old), &Responses::merged(new)))
    }
}

fn compare_responses(old: &Responses, new: &Responses) -> Verdict {
    let (before, since) = (old.total(), new.total());
    // A release must be able to replace tasks that already fail, even if it does not repair them.
    if fails_steadily(old, Duration::ZERO) || before.successes == 0 && before.errors > 0 {
        return Verdict::Passed;
    }

    let errors = f64::from(before.errors) + f64::from(PRIOR.errors);
    let baseline = errors / (before.responses() + PRIOR.responses()) as f64;
    let limit = ErrorLimit::relative_to(baseline, ERROR_FACTOR).at_most(baseline + RISE_MAX);

    let is_worse = limit.affects_several_clients(new);
    if is_worse && limit.is_exceeded(since.errors.into(), since.responses() as f64) {
        let percent = error_percent(since).unwrap_or_default();
        return Verdict::Failed(TrafficFault::MoreErrors { percent, percent_before: error_percent(before) });
    }

    // If most requests failed before, the rare successes may just not have reached a new task yet.
    let expects_success = before.errors <= before.successes;
    if expects_success && fails_steadily(new, OUTAGE_MIN) {
        return Verdict::Failed(TrafficFault::MoreErrors {
            percent: 100,
            percent_before: error_percent(before),
        });
    }

    let is_fresh = |age: Option<Duration>| age.is_some_and(|age| age < SUSPICION_TIME);
    let has_only_failed = expects_success && since.successes == 0 && is_fresh(new.last_failure_age());
    Verdict::pending_if(has_only_failed || is_worse && is_fresh(new.error_age))
}
