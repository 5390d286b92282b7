//! `/shoal/v1/overview`: a cluster as it is now, in the words of its page, for `shoal top`.

use std::collections::BTreeMap;

use hyper::StatusCode;
use serde_json::{Value, json};
use shoal_core::figures::{Board, Figure, Sample};
use shoal_core::model::{Node, NodeId, NodeState, Service, Slot};
use shoal_core::store::State;

use super::super::body::{self, Answer};
use super::super::clock;
use super::super::context::Context;
use super::super::error::HttpError;
use super::super::page::problems::{About, PROBLEMS_MAX, Problem, node_name, problems};
use super::super::page::rows::{count, gauges, is_present, node_word, note, role_word, word};

/// Numbers of tasks, by their services and what they do: 20,000 tasks are asked for every second. The copy on a node of a global service has 0.
type Slots<'a> = BTreeMap<&'a str, BTreeMap<&'static str, Vec<u64>>>;

/// `GET /shoal/v1/overview`
pub(in crate::http) fn show(context: &Context) -> Result<Answer, HttpError> {
    // Without asking the leader: who looks while there is none wants to see that.
    let state = context.api.state()?;
    let (leader, board) = (context.api.leader(), context.api.figures());
    let found = problems(&state, leader, &board, context.api.local().node_id);
    let mut placed = slots(&state);
    let waiting = placed.remove(&None).unwrap_or_default();
    let mut nodes: Vec<_> = state.nodes().collect();
    nodes.sort_by_key(|node| (node.status.state == NodeState::Ready, node_name(node)));
    let nodes = nodes.into_iter().map(|node| {
        let tasks = placed.remove(&Some(node.id)).unwrap_or_default();
        node_json(&state, node, leader == Some(node.id), &board, &tasks)
    });
    let nodes: Vec<Value> = nodes.collect();
    let used = board.services(&state, clock::now());
    let mut services: Vec<_> = state.services().collect();
    services.sort_by(|a, b| a.spec.name.cmp(&b.spec.name));
    let services = services.into_iter().map(|service| service_json(&state, service, used.get(&service.id)));
    let overview = json!({
        "Leader": leader.and_then(|id| state.node(id)).map(|node| node_name(node)),
        "Problems": found.iter().take(PROBLEMS_MAX).map(problem_json).collect::<Vec<_>>(),
        "ProblemsLeft": found.len().saturating_sub(PROBLEMS_MAX),
        "Waiting": waiting,
        "Nodes": nodes,
        "Services": services.collect::<Vec<_>>(),
    });
    Ok(body::json(StatusCode::OK, &overview))
}

fn slots(state: &State) -> BTreeMap<Option<NodeId>, Slots<'_>> {
    let mut placed: BTreeMap<Option<NodeId>, Slots<'_>> = BTreeMap::new();
    for task in state.tasks().filter(|task| is_present(state, task)) {
        let number = match task.slot {
            Slot::Replica(number) => number,
            Slot::Node(_) => 0,
        };
        let of_service = placed.entry(task.node_id).or_default().entry(&task.service_name).or_default();
        of_service.entry(word(state, task)).or_default().push(number);
    }
    let lists = placed.values_mut().flat_map(BTreeMap::values_mut).flat_map(BTreeMap::values_mut);
    lists.for_each(|slots| slots.sort_unstable());
    placed
}

fn problem_json(problem: &Problem) -> Value {
    let (kind, name) = match &problem.about {
        About::Cluster => ("cluster", ""),
        About::Node(name, _) => ("node", name.as_str()),
        About::Service(name) => ("service", name.as_str()),
    };
    json!({ "Severity": problem.severity.word(), "Kind": kind, "Name": name, "Text": problem.text })
}

fn node_json(state: &State, node: &Node, is_leader: bool, board: &Board, tasks: &Slots<'_>) -> Value {
    let gauges = gauges(state, node, board).into_iter();
    let gauges = gauges.map(|gauge| json!({ "Name": gauge.name, "Percent": gauge.percent }));
    json!({
        "Name": node_name(node),
        "State": node_word(node),
        "Role": role_word(node, is_leader),
        "Gauges": gauges.collect::<Vec<_>>(),
        "Tasks": tasks,
    })
}

fn service_json(state: &State, service: &Service, used: Option<&Sample>) -> Value {
    let (count, is_short) = count(state, service);
    let used = |figure| used.and_then(|sample| sample.get(figure));
    json!({
        "Name": service.spec.name,
        "Count": count,
        "IsShort": is_short,
        "Cpu": used(Figure::Cpu),
        "Memory": used(Figure::Memory),
        "Note": note(service),
    })
}
