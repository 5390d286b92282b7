//! Problems of the ingress: its nodes, routes and certificates.

use shoal_agent::metrics_cache::MetricsCache;
use shoal_model::Timestamp;
use shoal_model::problems::{Problem, ProblemKind, Subject};
use shoal_state::ingress;
use shoal_state::store::State;

use super::node_subject;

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
        let service = route.service.and_then(|id| state.service(id));
        let subject = service.map_or(Subject::Cluster, |service| Subject::service(service));
        let cause = format!("rejects the requests of route {}: {error}", route.name);
        found.push(Problem::new(ProblemKind::RouteInvalid, subject, cause).with_instance(&route.name));
    }

    found
}
