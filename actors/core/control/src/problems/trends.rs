//! Problems that the nodes find in the history of their metrics.

use shoal_agent::alerts::Alert;
use shoal_agent::metrics::Subject as Measured;
use shoal_agent::metrics_cache::MetricsCache;
use shoal_model::problems::{Problem, ProblemKind, Subject};
use shoal_model::{AlertKind, NodeId};
use shoal_state::store::State;

use super::node_subject;

pub(super) fn problems(state: &State, cache: &MetricsCache, own: Option<NodeId>) -> Vec<Problem> {
    cache.alerts(state, own).iter().filter_map(|alert| of_alert(state, alert)).collect()
}

fn of_alert(state: &State, alert: &Alert) -> Option<Problem> {
    let kind = match alert.id.kind {
        AlertKind::Memory => ProblemKind::MemoryGrowing,
        AlertKind::Disk => ProblemKind::DiskFilling,
        AlertKind::Restarts => ProblemKind::RestartLoop,
        AlertKind::Refused => ProblemKind::ConnectionsRefused,
    };
    let revision = alert.revision(state).map(|revision| format!(", since revision {revision}"));
    let problem = |subject| Problem::new(kind, subject, format!("{alert}{}", revision.unwrap_or_default()));

    Some(match alert.id.subject {
        Measured::Node(id) => problem(node_subject(state.node(id)?)),
        Measured::Service(id) => problem(Subject::service(state.service(id)?)),
        Measured::Task(id) => {
            let service = state.service(state.task(id)?.service_id)?;
            problem(Subject::service(service)).with_instance(id.to_string())
        }
    })
}
