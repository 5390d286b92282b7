//! Problems of the ingress: its nodes, routes and certificates.

use shoal_agent::metrics_cache::MetricsCache;
use shoal_model::Timestamp;
use shoal_model::ingress::PART_OF_TRAEFIK;
use shoal_model::problems::{Problem, ProblemKind, Severity, Subject};
use shoal_state::ingress::{self, HttpRoute};
use shoal_state::store::State;

use super::node_subject;
use crate::traffic::route_health;

pub(super) fn problems(state: &State, cache: &MetricsCache, now: Timestamp) -> Vec<Problem> {
    let Some(settings) = state.ingress().enabled() else { return Vec::new() };
    let routes = ingress::routes(state);
    let mut found = ingress::certificate_problems(state, &routes, now);

    let nodes: Vec<_> = state.nodes().filter(|node| settings.runs_on(node)).collect();
    if nodes.is_empty() {
        found.push(Problem::new(ProblemKind::NoIngressNode, Subject::Cluster, "no node serves the ingress"));
    }

    for node in nodes {
        let Some((_, Some(error))) = cache.ingress_status(node.id) else { continue };
        let cause = format!("cannot serve the ingress on port {}: {}", error.port, error.cause);
        found.push(Problem::new(ProblemKind::IngressPortUnavailable, node_subject(node), cause));
    }

    for route in &routes {
        let Err(error) = &route.action else { continue };
        let subject = subject(state, route);
        let cause = format!("rejects the requests of route {}: {error}", route.name);
        let mut problem = Problem::new(ProblemKind::RouteInvalid, subject, cause).with_instance(&route.name);

        // These labels stay for the way back to Traefik, and serve no application.
        if error.ends_with(PART_OF_TRAEFIK) {
            let remedy = "Remove the router's labels once you no longer need Traefik";
            problem = problem.with_severity(Severity::Notice).with_remedy(remedy);
        }
        found.push(problem);
    }

    found.extend(routes.iter().filter_map(|route| failing_route(state, cache, route, now)));
    found
}

fn subject(state: &State, route: &HttpRoute) -> Subject {
    let service = route.service.and_then(|id| state.service(id));
    service.map_or(Subject::Cluster, |service| Subject::service(service))
}

fn failing_route(state: &State, cache: &MetricsCache, route: &HttpRoute, now: Timestamp) -> Option<Problem> {
    let fault = route_health(state, cache, route, now)?.fault?;

    let tasks = route.target().into_iter().flat_map(|id| state.tasks_of_service(id));
    let running = tasks.filter(|task| state.is_running(task));
    let newest = running.max_by_key(|task| task.meta.created_at).map(|task| task.id);
    let lacks_tasks = route.target().is_some() && newest.is_none();
    let reason = if lacks_tasks { ", because no task is running" } else { "" };

    let cause = format!("route {} is failing: {fault}{reason}", route.name);
    let problem = Problem::new(ProblemKind::RouteFailing, subject(state, route), cause);
    Some(Problem { task: fault.task().or(newest), ..problem.with_instance(&route.name) })
}
