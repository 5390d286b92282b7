//! `/shoal/v1/explain`: the scheduler's evaluation of each node for a service's tasks.

use std::collections::BTreeMap;

use shoal_api_types::v1;
use shoal_control::orchestrator::hold_reason;
use shoal_control::scheduler::{BranchTasks, Explanation, Exposure, Filter, NodeVerdict, Score};
use shoal_model::{Service, TaskId};
use shoal_state::storage::pinned_volumes;
use shoal_state::store::State;

use super::services;
use crate::context::Context;
use crate::http::error::HttpError;
use crate::http::reply::{Handled, Reply};
use crate::{clock, scheduler};

/// For each group of equivalent pending tasks, lists every node with its rejection reasons or its
/// score. If no task is pending, evaluates a hypothetical new task.
pub(crate) async fn service(context: &Context, name: Option<&str>) -> Handled<v1::Explanation> {
    let name = name.ok_or_else(|| {
        HttpError::field("service", "missing required parameter: expected a service name or ID")
    })?;
    let snapshot = context.read().await?;
    let state = &snapshot.state;
    let service = services::resolve(state, name)?;
    let (mut scheduler, now) = (scheduler::build(context, state).await?, clock::now());
    let mut explained = scheduler.explain_waiting(state, &service, now);
    if explained.is_empty() {
        explained.push(Explanation { tasks: Vec::new(), nodes: scheduler.explain(state, &service, now) });
    }
    let found = v1::Explanation {
        id: service.id.to_string(),
        name: service.spec.name.clone(),
        bound_tasks: bound_tasks(state, &service),
        placements: explained.iter().map(|one| explanation(state, one)).collect(),
    };
    Ok(snapshot.mark(Reply::json(&found)))
}

/// Returns the scheduled tasks that cannot move: those that a volume pins to their node, and those
/// that the cluster deliberately leaves on a node that is down or drained.
fn bound_tasks(state: &State, service: &Service) -> Vec<v1::BoundTask> {
    let mut tasks: Vec<_> = state.tasks_of_service(service.id).filter(|task| task.is_live()).collect();
    tasks.sort_by_key(|task| task.slot);
    let bound = tasks.into_iter().filter_map(|task| {
        let node = state.node(task.node_id?)?;
        let (volumes, hold) = (pinned_volumes(state, service, task), hold_reason(state, task));
        (!volumes.is_empty() || hold.is_some()).then(|| v1::BoundTask {
            id: task.id.to_string(),
            name: task.slot_name(),
            node: node.name().to_owned(),
            volumes,
            hold_reason: hold.unwrap_or_default(),
        })
    });
    bound.collect()
}

pub(crate) fn explanation(state: &State, explained: &Explanation) -> v1::Placement {
    let task = |id: &TaskId| {
        let task = state.task(*id)?;
        Some(v1::PendingTask {
            id: task.id.to_string(),
            name: task.slot_name(),
            message: task.status.message.clone(),
        })
    };
    // Count each node under the first filter that rejects it, as task status messages do.
    let mut rejected: BTreeMap<Filter, u32> = BTreeMap::new();
    for rejection in explained.nodes.iter().filter_map(|node| node.rejections.first()) {
        *rejected.entry(rejection.filter).or_default() += 1;
    }
    let rejected = rejected.into_iter().map(|(filter, nodes)| filter.rejection(nodes));
    v1::Placement {
        pending_tasks: explained.tasks.iter().filter_map(task).collect(),
        eligible_nodes: explained.nodes.iter().filter(|node| node.fits()).count(),
        rejections: rejected.collect(),
        nodes: explained.nodes.iter().map(node).collect(),
    }
}

fn node(verdict: &NodeVerdict) -> v1::NodeEvaluation {
    v1::NodeEvaluation {
        id: verdict.node.to_string(),
        name: verdict.name.clone(),
        fits: verdict.fits(),
        reasons: verdict.rejections.iter().map(|rejection| rejection.why.clone()).collect(),
        preempted_tasks: verdict.preempts.clone(),
        score: verdict.score.as_ref().map(|it| score(it, verdict.exposure)),
        service_tasks: verdict.service_tasks,
        tasks: verdict.tasks,
    }
}

fn score(score: &Score, exposure: Option<Exposure>) -> v1::Score {
    let group = |branch: &BranchTasks| v1::SpreadGroup {
        attribute: branch.attribute.clone(),
        value: branch.value.clone(),
        service_tasks: branch.tasks,
    };
    let percent = |share: u32| f64::from(share) / 100.0;
    v1::Score {
        rank: score.rank,
        spread: score.branches.iter().map(group).collect(),
        avoided_as: exposure.map(|exposure| exposure.to_string()),
        keeps_failing: score.is_failing,
        service_tasks: score.service_tasks,
        tasks: score.tasks,
        strategy: score.strategy.map(|strategy| strategy.to_string()),
        reserved_cpu_percent: score.cpu_share.map(percent),
        reserved_memory_percent: score.memory_share.map(percent),
    }
}
