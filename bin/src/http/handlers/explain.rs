//! `/shoal/v1/explain`: what the scheduler thinks of each node for the tasks of a service that wait, or for one more.

use std::collections::BTreeMap;

use hyper::StatusCode;
use serde_json::{Value, json};
use shoal_core::model::{Service, TaskId};
use shoal_core::orchestrator::hold_reason;
use shoal_core::scheduler::{Explanation, Filter, NodeVerdict, Scheduler, Score};
use shoal_core::storage::pinned_volumes;
use shoal_core::store::State;

use super::super::body::{self, Answer};
use super::super::clock;
use super::super::context::Context;
use super::super::error::HttpError;
use super::super::query::Query;
use super::services;

/// `GET /shoal/v1/explain?service`: the tasks that wait for a node, those that are alike together, each with every node: all that speaks against it,
/// or how it compares with the others that fit. Where none waits, the same for one more task.
pub(in crate::http) async fn service(context: &Context, query: &Query) -> Result<Answer, HttpError> {
    let name = query
        .get("service")
        .ok_or_else(|| HttpError::field("service", "it is missing: a service is wanted"))?;
    let snapshot = context.read().await?;
    let state = &snapshot.state;
    let service = services::resolve(state, name)?;
    let (mut scheduler, now) = (Scheduler::new(state), clock::now());
    let mut explained = scheduler.explain_waiting(state, &service, now);
    if explained.is_empty() {
        explained.push(Explanation { tasks: Vec::new(), nodes: scheduler.explain(state, &service, now) });
    }
    let found = json!({
        "ID": service.id.to_string(),
        "Name": service.spec.name,
        "Bound": bound_tasks(state, &service),
        "Explained": explained.iter().map(|one| explanation(state, one)).collect::<Vec<_>>(),
    });
    Ok(snapshot.mark(body::json(StatusCode::OK, &found)))
}

/// The placed tasks that are pinned by a volume, or stay on a node that is down or drained.
fn bound_tasks(state: &State, service: &Service) -> Vec<Value> {
    let mut tasks: Vec<_> = state.tasks_of_service(service.id).filter(|task| task.is_live()).collect();
    tasks.sort_by_key(|task| task.slot);
    let bound = tasks.into_iter().filter_map(|task| {
        let node = state.node(task.node_id?)?;
        let (volumes, hold) = (pinned_volumes(state, service, task), hold_reason(state, task));
        (!volumes.is_empty() || hold.is_some()).then(|| {
            json!({
                "ID": task.id.to_string(),
                "Name": task.slot_name(),
                "Node": node.name(),
                "Volumes": volumes,
                "HoldReason": hold.unwrap_or_default(),
            })
        })
    });
    bound.collect()
}

fn explanation(state: &State, explained: &Explanation) -> Value {
    let task = |id: &TaskId| {
        let task = state.task(*id)?;
        Some(json!({"ID": task.id.to_string(), "Name": task.slot_name(), "Message": task.status.message}))
    };
    // A node counts at the first filter that refuses it, as in the tasks' messages.
    let mut refused: BTreeMap<Filter, u32> = BTreeMap::new();
    for refusal in explained.nodes.iter().filter_map(|node| node.refusals.first()) {
        *refused.entry(refusal.filter).or_default() += 1;
    }
    let refused = refused.into_iter().map(|(filter, nodes)| filter.refusal(nodes));
    json!({
        "Waiting": explained.tasks.iter().filter_map(task).collect::<Vec<_>>(),
        "Fitting": explained.nodes.iter().filter(|node| node.fits()).count(),
        "Refused": refused.collect::<Vec<_>>(),
        "Nodes": explained.nodes.iter().map(node).collect::<Vec<_>>(),
    })
}

fn node(verdict: &NodeVerdict) -> Value {
    json!({
        "ID": verdict.node.to_string(),
        "Name": verdict.name,
        "Fits": verdict.fits(),
        "Reasons": verdict.refusals.iter().map(|refusal| refusal.why.as_str()).collect::<Vec<_>>(),
        "MakesRoom": verdict.makes_room,
        "Score": verdict.score.as_ref().map(score),
        "ServiceTasks": verdict.service_tasks,
        "Tasks": verdict.tasks,
    })
}

/// The numbers by which the scheduler chooses, in the order in which they count.
fn score(score: &Score) -> Value {
    let branch = |branch: &shoal_core::scheduler::BranchTasks| json!({"Attribute": branch.attribute, "Value": branch.value, "ServiceTasks": branch.tasks});
    json!({
        "Rank": score.rank,
        "Spread": score.branches.iter().map(branch).collect::<Vec<_>>(),
        "KeepsFailing": score.is_failing,
        "ServiceTasks": score.service_tasks,
        "Tasks": score.tasks,
    })
}
