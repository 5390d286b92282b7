//! Problems of the tasks that nodes have found to fail their traffic.

use std::collections::BTreeMap;

use shoal_agent::metrics_cache::MetricsCache;
use shoal_agent::traffic::{Outlier, ProbeFailure};
use shoal_model::problems::{Problem, ProblemKind, Subject};
use shoal_model::{NodeId, ServiceId};
use shoal_state::store::State;

/// Returns one problem per service, for its worst outlier.
pub(super) fn problems(state: &State, cache: &MetricsCache) -> Vec<Problem> {
    let mut worst: BTreeMap<ServiceId, (NodeId, &Outlier)> = BTreeMap::new();

    for (reporter, report) in cache.route_reports() {
        for outlier in &report.outliers {
            // The problems of its node or its service already explain any other task.
            let task = state.task(outlier.task).filter(|task| task.is_live() && state.is_running(task));
            let Some(task) = task.filter(|task| !state.is_on_down_node(task)) else { continue };

            let known = worst.entry(task.service_id).or_insert((reporter, outlier));
            if urgency(outlier) > urgency(known.1) {
                *known = (reporter, outlier);
            }
        }
    }

    worst.into_values().filter_map(|(reporter, outlier)| problem(state, reporter, outlier)).collect()
}

/// A task that refuses connections may still be starting, and a blocked path has a problem of its own.
/// Nothing but an operator repairs the other faults.
fn is_critical(outlier: &Outlier) -> bool {
    !outlier.is_ejected || matches!(outlier.failure, ProbeFailure::TimedOut | ProbeFailure::ServerError)
}

fn urgency(outlier: &Outlier) -> (bool, bool) {
    (is_critical(outlier), !outlier.is_ejected)
}

fn problem(state: &State, reporter: NodeId, outlier: &Outlier) -> Option<Problem> {
    let task = state.task(outlier.task)?;
    let service = state.service(task.service_id)?;
    let (host, reporter) = (state.node(task.node_id?)?.name(), state.node(reporter)?.name());

    let fault = match outlier.failure {
        ProbeFailure::TimedOut => "does not respond",
        ProbeFailure::Failed => "refuses or drops its connections",
        ProbeFailure::ServerError => "responds with server errors",
        ProbeFailure::Unreachable => "cannot be reached",
    };
    let effect = if outlier.is_ejected {
        format!("{reporter} sends its traffic to the other tasks")
    } else {
        format!("the clients of {reporter} fail")
    };

    let cause = format!("its task on {host} {fault} on port {}, so {effect}", outlier.port);
    let mut problem = Problem::new(ProblemKind::TaskNotServing, Subject::service(service), cause);
    if outlier.failure == ProbeFailure::Unreachable {
        problem = problem
            .with_remedy(format!("Run `shoal doctor`, and check the network from {reporter} to {host}"));
    }
    Some(Problem { task: Some(task.id), ..problem.critical_if(is_critical(outlier)) })
}
