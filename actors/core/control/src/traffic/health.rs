//! Decides whether a route fails its visitors.

use std::time::Duration;

use shoal_agent::metrics_cache::MetricsCache;
use shoal_agent::traffic::{Counts, Responses};
use shoal_faults::{Bug, is_injected};
use shoal_model::ingress::{Middleware, PageServer};
use shoal_model::{Service, Timestamp};
use shoal_state::ingress::{HttpRoute, Upstream};
use shoal_state::store::State;

use super::evidence::{Evidence, Refusal, START_GRACE, reports, time_to_listen};
use super::fault::TrafficFault;
use super::rules::{ErrorLimit, error_percent, fails_steadily, has_errors_of_several_clients};

/// Time for which every request must have failed.
const OUTAGE_MIN: Duration = Duration::from_secs(30);
/// Time for which an outage is reported after its last request. Monitors poll more often.
const OUTAGE_RELEVANCE: Duration = Duration::from_mins(10);
/// Time for which a node's counts are used after its last response.
const COUNTS_RELEVANCE: Duration = Duration::from_secs(60);
/// Time without errors after which a route has recovered.
const RECOVERY_TIME: Duration = Duration::from_secs(30);
/// Minimum number of errors of a route that also has successes.
const ERRORS_MIN: u32 = 15;
/// Time that a task gets to open the route's port, if it listens elsewhere.
const WRONG_PORT_GRACE: Duration = Duration::from_secs(15);

/// What visitors get from a route.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RouteHealth {
    /// The recent responses on all ingress nodes.
    pub counts: Counts,
    pub fault: Option<TrafficFault>,
    /// Why the route is not known to work. Only requests show the state of an outside server.
    pub doubt: Option<&'static str>,
}

/// Returns the health of a route, or `None` if it sends no requests to a service or server.
#[must_use]
pub fn route_health(
    state: &State,
    cache: &MetricsCache,
    route: &HttpRoute,
    now: Timestamp,
) -> Option<RouteHealth> {
    let evidence = Evidence::of(state, cache, route, now);
    let is_outside = matches!(route.action.as_ref().ok()?.upstream, Upstream::External(_));
    let reported = match &evidence {
        Some(evidence) => evidence.nodes.clone(),
        None if is_outside => reports(state, cache, route, now)?,
        None => return None,
    };
    let all = Responses::merged(reported.iter().map(|(_, route)| &route.all));

    let is_recent =
        |it: &&Responses| it.success_age.iter().chain(&it.error_age).any(|age| *age < COUNTS_RELEVANCE);
    let nodes = Vec::from_iter(reported.iter().map(|(_, route)| &route.all).filter(is_recent));
    let recent = Responses::merged(nodes.iter().copied());

    // Each node is also judged alone, so that forged successes cannot hide the errors of the others.
    let symptom = outage(&all, evidence.as_ref().map(|it| it.service), now)
        .or_else(|| [&recent].into_iter().chain(nodes).find_map(mostly_errors));
    let fault = evidence.and_then(|it| closed_port(&it, symptom.is_some(), now)).or(symptom);

    Some(RouteHealth { counts: recent.total(), fault, doubt: doubt(&all).filter(|_| is_outside) })
}

fn doubt(all: &Responses) -> Option<&'static str> {
    if all.last_failure_age().is_some() {
        return Some("the last request failed: check the server's scheme, address, port and certificate");
    }
    all.success_age
        .is_none_or(|age| age >= COUNTS_RELEVANCE)
        .then_some("the server has had no recent request")
}

fn outage(all: &Responses, service: Option<&Service>, now: Timestamp) -> Option<TrafficFault> {
    let age = all.last_failure_age()?;

    // Without visitors, no success would show that an update has repaired the service.
    let updated_at = service.and_then(|service| service.update.as_ref()?.completed_at);
    let is_obsolete = age >= RECOVERY_TIME && updated_at.is_some_and(|at| now.since(at) < age);

    let is_current = age < OUTAGE_RELEVANCE && !is_obsolete && !is_injected(Bug::RouteOutageIgnored);
    (is_current && fails_steadily(all, OUTAGE_MIN)).then_some(TrafficFault::NoSuccess)
}

fn mostly_errors(responses: &Responses) -> Option<TrafficFault> {
    let total = responses.total();
    let has_many = total.errors >= ERRORS_MIN && ErrorLimit::HALF.affects_several_clients(responses);
    let has_only_errors = total.successes == 0
        && fails_steadily(responses, OUTAGE_MIN)
        && has_errors_of_several_clients(responses);
    let is_failing = responses.error_age? < RECOVERY_TIME && (has_many || has_only_errors);

    error_percent(total).filter(|_| is_failing).map(|percent| TrafficFault::MostlyErrors { percent })
}

/// Returns a fault if no task listens on the port from which a route gets its error pages.
#[must_use]
pub fn page_fault(
    state: &State,
    cache: &MetricsCache,
    route: &HttpRoute,
    now: Timestamp,
) -> Option<TrafficFault> {
    route.action.as_ref().ok()?.middlewares.iter().find_map(|middleware| {
        let Middleware::Errors(pages) = middleware else { return None };
        let PageServer::Service(id, backend) = &pages.server else { return None };
        closed_port(&Evidence::of_target(state, cache, route, (*id, backend.port), now)?, false, now)
    })
}

/// Returns a fault if no task listens on the route's port. While one does, it gets all requests.
fn closed_port(evidence: &Evidence<'_>, do_requests_fail: bool, now: Timestamp) -> Option<TrafficFault> {
    let refusals = evidence.refusals();
    if refusals.len() < evidence.running_tasks().count() {
        return None;
    }

    let is_overdue = |refusal: &Refusal<'_>| {
        let has_started = refusal.is_on_loopback() || refusal.closed.serves_other_port();
        let grace =
            if has_started { WRONG_PORT_GRACE } else { time_to_listen(evidence.service, START_GRACE) };
        refusal.has_outlasted(grace, now)
    };
    refusals.iter().find(|refusal| do_requests_fail || is_overdue(refusal)).map(Refusal::fault)
}
