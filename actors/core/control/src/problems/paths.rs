//! Problems of the paths between nodes that are ready.

use std::time::Duration;

use shoal_agent::metrics_cache::MetricsCache;
use shoal_model::problems::{Problem, ProblemKind};
use shoal_model::{NodeId, Timestamp};
use shoal_state::store::State;

use super::node_subject;
use crate::lists::listed;

/// Time in which the other nodes notice and report that a node is back.
const RETURN_TIME: Duration = Duration::from_secs(30);
const NAMES_MAX: usize = 5;

pub(super) fn problems(state: &State, cache: &MetricsCache, now: Timestamp) -> Vec<Problem> {
    // The status of any other node already explains its silence.
    let ready = |id: NodeId| {
        state.node(id).filter(|node| {
            node.status.is_connected()
                && !node.in_maintenance()
                && now.since(node.status.since) >= RETURN_TIME
        })
    };
    let mut found = Vec::new();

    for (reporter, report) in cache.route_reports().filter(|(_, it)| !it.blocked_paths.is_empty()) {
        let Some(reporter) = ready(reporter) else { continue };
        let blocked =
            Vec::from_iter(report.blocked_paths.iter().filter_map(|it| Some((ready(it.node)?, it))));
        if blocked.is_empty() {
            continue;
        }

        let has_traffic = blocked.iter().any(|(_, path)| path.has_traffic);
        let effect = if has_traffic { ", so the traffic between their tasks fails" } else { "" };
        let cause =
            format!("cannot reach {}{effect}", listed(blocked.iter().map(|(it, _)| it.name()), NAMES_MAX));
        found.push(
            Problem::new(ProblemKind::PathBlocked, node_subject(reporter), cause).critical_if(has_traffic),
        );
    }
    found
}
