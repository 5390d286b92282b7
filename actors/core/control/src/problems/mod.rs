//! Detects the cluster's current problems. This list is the only source of `shoal top`, the
//! dashboard, notifications and the metric `shoal_problems`, and `shoal doctor` adds its probes to
//! it.
//!
//! The kinds are declared in [`shoal_model::problems`]. Every manager gets the metrics and the
//! reports of all nodes, so all managers find the same problems, also right after an election.

mod cluster;
mod copies;
mod departures;
mod images;
mod ingress;
mod jobs;
mod maintenance;
mod memory;
mod nodes;
mod outliers;
mod paths;
mod previews;
mod public_names;
mod redundancy;
mod releases;
mod services;
mod sources;
#[cfg(test)]
mod task_tests;
#[cfg(test)]
mod tests;
mod trends;
mod uploads;

use std::collections::BTreeSet;

use shoal_agent::metrics_cache::MetricsCache;
use shoal_model::problems::{Problem, ProblemKind, Source, Subject};
use shoal_model::{Node, NodeId, Role, Timestamp};
use shoal_state::protection;
use shoal_state::store::State;

pub use self::jobs::failed_job_task;
pub use self::maintenance::is_leader_loss_planned;
pub use self::nodes::stale_entry;
pub use crate::task_text::{join_reasons, node_name, task_failure, task_message, update_failure};

/// Maximum number of problems in an overview.
const SHOWN_MAX: usize = 30;
/// The part of an overview that is reserved for the cluster and its nodes.
const RESERVED: usize = 10;

/// Returns all problems, most severe first. `leader` is the leader as known to the manager `own`.
pub fn problems(
    state: &State,
    leader: Option<NodeId>,
    cache: &MetricsCache,
    own: Option<NodeId>,
    now: Timestamp,
) -> Vec<Problem> {
    let mut found = cluster::problems(state, leader, now);
    found.extend(cluster::reported_by_all_managers(state, cache));
    found.extend(nodes::problems(state, cache, now));
    found.extend(paths::problems(state, cache, now));
    found.extend(departures::problems(state, now));
    found.extend(copies::problems(state));
    found.extend(previews::problems(state));
    found.extend(services::problems(state, cache, now));
    found.extend(outliers::problems(state, cache));
    found.extend(images::problems(state));
    found.extend(memory::problems(state, cache, now));
    found.extend(releases::problems(state, now));
    found.extend(sources::problems(state, now));
    found.extend(uploads::problems(state));
    found.extend(trends::problems(state, cache, own));
    found.extend(ingress::problems(state, cache, now));
    found.extend(public_names::problems(state, cache.public_names()));
    found.extend(protection::problems(state, now));

    maintenance::mark_planned(state, &mut found, now);
    drop_symptoms(&mut found);
    found.sort();

    #[cfg(test)]
    tests::assert_objects_are_named(&found);
    found
}

/// Returns the problems that [only `shoal doctor`](Source::Doctor) shows.
#[must_use]
pub fn advice(state: &State, cache: &MetricsCache) -> Vec<Problem> {
    let mut found = public_names::advice(state, cache.public_names());
    found.extend(redundancy::problems(state, cache.public_names()));
    found.extend(services::ambiguous_names(state));

    #[cfg(test)]
    tests::assert_objects_are_named(&found);
    found
}

/// Removes the problems that another problem of the same service explains: a service that is down has
/// failing routes, and a failing route has tasks that do not serve.
fn drop_symptoms(found: &mut Vec<Problem>) {
    use ProblemKind::{RouteFailing, ServiceDown, TaskNotServing, VolumeUnavailable};

    let subjects = |kinds: &[ProblemKind]| -> BTreeSet<Subject> {
        found.iter().filter(|it| kinds.contains(&it.kind)).map(|it| it.subject.clone()).collect()
    };
    let (down, failing) = (subjects(&[ServiceDown, VolumeUnavailable]), subjects(&[RouteFailing]));

    found.retain(|problem| match problem.kind {
        RouteFailing => !down.contains(&problem.subject),
        TaskNotServing => !down.contains(&problem.subject) && !failing.contains(&problem.subject),
        _ => true,
    });
}

/// Returns the part of the sorted `problems` that an overview shows, in the same order. These are the
/// most severe ones, but a flood of services leaves room for the cluster and its nodes.
#[must_use]
pub fn shown_problems(problems: &[Problem]) -> Vec<&Problem> {
    let is_infrastructure =
        |index: &usize| matches!(problems[*index].subject, Subject::Cluster | Subject::Node { .. });
    let mut shown: BTreeSet<usize> = (0..problems.len()).filter(is_infrastructure).take(RESERVED).collect();

    for index in 0..problems.len() {
        if shown.len() == SHOWN_MAX {
            break;
        }
        shown.insert(index);
    }

    shown.into_iter().map(|index| &problems[index]).collect()
}

/// Returns the [keys](Problem::key) of the problems that can be neither found nor ruled out,
/// because their node has sent nothing recently, or only an incomplete report. A node that falls
/// silent has not repaired its backups.
#[must_use]
pub fn undecided_keys(state: &State, cache: &MetricsCache) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();

    for node in state.nodes() {
        let has_complete_report = cache
            .problems(node.id)
            .is_some_and(|reported| reported.iter().all(|it| it.kind != ProblemKind::HostUnchecked));

        let is_undecided = |kind: &&ProblemKind| match kind.declaration().source {
            Source::Metrics => cache.node(node.id).is_none(),
            Source::Node => !has_complete_report,
            Source::State | Source::AllManagers | Source::Doctor => false,
        };
        let kinds = ProblemKind::ALL.iter().filter(is_undecided);
        keys.extend(kinds.map(|kind| Problem::new(*kind, node_subject(node), "").key()));
    }

    // A manager that has just started may have no report of any manager, not even its own.
    if !state.nodes().any(|node| node.role == Role::Manager && cache.problems(node.id).is_some()) {
        let problem = |kind| Problem::new(kind, Subject::Cluster, "");
        keys.insert(problem(ProblemKind::CaExpiring).key());
        let peers =
            state.peers().iter().map(|peer| problem(ProblemKind::PeerUnreachable).with_instance(&peer.name));
        keys.extend(peers.map(|problem| problem.key()));
    }

    keys
}

fn node_subject(node: &Node) -> Subject {
    Subject::Node { name: node_name(node), id: node.id }
}
