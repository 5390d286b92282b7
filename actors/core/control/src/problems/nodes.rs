//! Problems of nodes: those that the managers observe, and those that the nodes report.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_agent::metrics_cache::{MetricsCache, is_silenced};
use shoal_model::host::disk_severity;
use shoal_model::problems::{Problem, ProblemKind, Source};
use shoal_model::units::format_duration;
use shoal_model::{Metric, Node, NodeState, Role, Timestamp};
use shoal_state::store::State;

use super::node_subject;
use crate::heal::is_paused_for_disk;
use crate::task_text::has_failed;

/// Time for which a failed task counts against its node.
const FAILURE_WINDOW: Duration = Duration::from_mins(15);
/// Number of recently failed tasks that is still normal for a node.
const FAILED_TASKS_MAX: usize = 10;
/// The failures of fewer services are more likely their own fault than that of the node.
const FAILED_SERVICES_MIN: usize = 5;

pub(super) fn problems(state: &State, cache: &MetricsCache, now: Timestamp) -> Vec<Problem> {
    let mut found = Vec::new();

    for node in state.nodes() {
        found.extend(of_status(state, node));
        // Any worker can claim the name or address of a lost node, so this must not replace the loss.
        found.extend(stale_entry(node, state.nodes().map(AsRef::as_ref)));
        // A full disk is a common cause of engine failure, so it is shown in addition.
        found.extend(of_disk(node, cache));
        found.extend(of_tasks(state, node, now));

        if let Some(cause) = cache.log_error(node.id) {
            found.push(Problem::new(ProblemKind::LogsFailed, node_subject(node), cause));
        }

        let reported = cache.problems(node.id).unwrap_or_default().iter();
        let own = reported.filter(|problem| problem.kind.declaration().source == Source::Node);
        found.extend(own.map(|problem| Problem { subject: node_subject(node), ..problem.clone() }));
    }

    found
}

fn of_status(state: &State, node: &Node) -> Option<Problem> {
    let status = &node.status;
    let (kind, cause) = match status.state {
        NodeState::Ready if status.conditions.is_empty() => return None,
        NodeState::Ready => {
            (ProblemKind::NodeNotReady, format!("accepts no new tasks: {}", status.message()))
        }
        _ if status.is_degraded() => {
            (ProblemKind::NodeNotReady, format!("is not ready: {}", status.message()))
        }
        NodeState::Unknown => (ProblemKind::NodeUnknown, "has not reported its status yet".to_owned()),
        NodeState::Disconnected => (
            ProblemKind::NodeDisconnected,
            "is unreachable from the leader but reachable from other nodes: its tasks are not rescheduled"
                .to_owned(),
        ),
        NodeState::Down => (ProblemKind::NodeDown, describe_loss(state, node)),
    };

    // The cluster tolerates the loss of a worker, but an operator has to repair it.
    let is_critical = node.role == Role::Manager || status.is_degraded() || node.is_down();
    Some(Problem::new(kind, node_subject(node), cause).critical_if(is_critical))
}

fn describe_loss(state: &State, node: &Node) -> String {
    if node.role != Role::Manager {
        return match state.tasks_of_node(node.id).filter(|task| task.is_live()).count() {
            0 => "is down".to_owned(),
            1 => "is down: 1 task has not been replaced".to_owned(),
            tasks => format!("is down: {tasks} tasks have not been replaced"),
        };
    }

    let managers = || state.nodes().filter(|node| node.manager.is_some());
    let all = managers().count();
    let up = managers().filter(|node| !node.is_down()).count();

    let rest = match up.saturating_sub(all / 2 + 1) {
        0 => "the cluster cannot tolerate another manager failure".to_owned(),
        spare => format!("the cluster can tolerate losing {spare} more of them"),
    };
    format!("is down: {up} of {all} managers remain, and {rest}")
}

/// Reports the entry of a host that has joined again as one of the nodes in `all`.
pub fn stale_entry<'a>(node: &Node, mut all: impl Iterator<Item = &'a Node>) -> Option<Problem> {
    let old = node.description.as_ref().filter(|_| node.is_down())?;
    let is_successor = |other: &&Node| {
        let Some(new) = &other.description else { return false };
        // Different hosts can have the same name, but then they usually were members at the same
        // time.
        let is_same_host = !old.addr.is_empty() && new.addr == old.addr
            || new.hostname == old.hostname && other.meta.created_at >= node.status.since;
        is_same_host && other.meta.created_at > node.meta.created_at
    };
    let successor = all.find(is_successor)?.id;

    let id = node.id;
    let cause = format!("the entry {id} is stale, because its host has joined again as node {successor}");
    let demote =
        if node.spec.role == Role::Manager { format!("shoal node demote {id} && ") } else { String::new() };
    let remedy = format!("Run `{demote}shoal node rm {id}`");
    Some(Problem::new(ProblemKind::NodeStale, node_subject(node), cause).with_remedy(remedy))
}

fn of_disk(node: &Node, cache: &MetricsCache) -> Option<Problem> {
    // Round up, as `df` and the node's own check do.
    let percent = (cache.node(node.id)?.get(Metric::Disk)? * 100.0).ceil() as u8;

    if is_paused_for_disk(node) {
        let cause = format!("accepts no new tasks: its disk is {percent}% full");
        let problem = Problem::new(ProblemKind::NodePaused, node_subject(node), cause);
        let severity = disk_severity(percent).unwrap_or(problem.severity);
        return Some(problem.with_severity(severity));
    }

    let severity = disk_severity(percent).filter(|_| !is_silenced(&node.spec.labels, Metric::Disk))?;
    let cause = format!("is low on disk space: {percent}% full");
    Some(Problem::new(ProblemKind::DiskFull, node_subject(node), cause).with_severity(severity))
}

/// Finds a node on which the tasks of many services fail, although each service recovers elsewhere.
fn of_tasks(state: &State, node: &Node, now: Timestamp) -> Option<Problem> {
    let failed: Vec<_> = state
        .tasks_of_node(node.id)
        .filter(|task| has_failed(task) && now.since(task.meta.updated_at) < FAILURE_WINDOW)
        .collect();
    let services: BTreeSet<_> = failed.iter().map(|task| task.service_id).collect();
    if failed.len() <= FAILED_TASKS_MAX || services.len() < FAILED_SERVICES_MIN {
        return None;
    }

    let window = format_duration(FAILURE_WINDOW);
    let cause = format!("{} tasks of {} services have failed in {window}", failed.len(), services.len());
    Some(Problem::new(ProblemKind::TasksFailing, node_subject(node), cause))
}

#[cfg(test)]
mod tests {
    use shoal_model::{NodeDescription, NodeId};

    use super::*;

    #[test]
    fn entry_is_stale_only_if_it_is_down_and_its_host_has_joined_again() {
        let node = |joined_at: u64, hostname: &str, addr: &str| {
            let description =
                NodeDescription { hostname: hostname.into(), addr: addr.into(), ..Default::default() };
            let id = NodeId::from_u128(joined_at.into());
            let mut node = Node { id, description: Some(description), ..Node::default() };
            node.meta.created_at = Timestamp(joined_at);
            node
        };
        let remedy = |old: &Node, new: &Node| stale_entry(old, [old, new].into_iter())?.specific_remedy;
        let mut old = node(10, "h2", "10.0.0.2:2377");
        let again = node(30, "h2", "10.0.0.2:2377");
        assert_eq!(remedy(&old, &again), None);
        (old.status.state, old.status.since) = (NodeState::Down, Timestamp(20));
        for (new, is_stale) in [
            (node(15, "renamed", "10.0.0.2:2377"), true),
            (node(30, "h2", "10.0.0.9:2377"), true),
            (node(15, "h2", "10.0.0.9:2377"), false),
            (node(30, "h3", "10.0.0.3:2377"), false),
            (node(5, "h2", "10.0.0.2:2377"), false),
        ] {
            assert_eq!(
                remedy(&old, &new),
                is_stale.then(|| format!("Run `shoal node rm {}`", old.id)),
                "{new:?}"
            );
        }
        old.spec.role = Role::Manager;
        assert!(remedy(&old, &again).unwrap().contains("shoal node demote"));
    }
}
