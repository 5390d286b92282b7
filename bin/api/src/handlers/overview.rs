//! `/shoal/v1/overview`: the dashboard's cluster overview as JSON, for `shoal top`.

use std::collections::BTreeMap;

use shoal_agent::metrics::Sample;
use shoal_agent::metrics_cache::MetricsCache;
use shoal_api_types::v1;
use shoal_api_types::v1::operations::GetOverview;
use shoal_model::problems::{Object, Problem, Severity};
use shoal_model::{Metric, Node, NodeId, NodeState, Service, Slot};
use shoal_state::store::State;

use crate::clock;
use crate::context::Context;
use crate::http::reply::{Handled, Reply};
use crate::status::{
    count, gauges, is_present, node_name, node_status_label, role_label, shown_problems, task_status,
    update_status,
};

pub(crate) async fn show(context: &Context, _: GetOverview) -> Handled<v1::Overview> {
    // Read the local state, so that the overview also works when there is no leader.
    let state = context.api.state()?;
    let (leader, cache) = (context.api.leader(), context.api.node_metrics());
    let found = context.api.problems(&state, clock::now());
    let shown = shown_problems(&found);
    let mut placed = slots(&state);
    let pending_tasks = placed.remove(&None).unwrap_or_default();
    let mut nodes: Vec<_> = state.nodes().collect();
    nodes.sort_by_key(|node| (node.status.state == NodeState::Ready, node_name(node)));
    let nodes = nodes.into_iter().map(|node| {
        let tasks = placed.remove(&Some(node.id)).unwrap_or_default();
        node_json(&state, node, leader == Some(node.id), &cache, tasks)
    });
    let nodes = nodes.collect();
    let used = cache.services(&state, clock::now());
    let mut services: Vec<_> = state.regular_services().collect();
    services.sort_by(|a, b| a.spec.name.cmp(&b.spec.name));
    let services =
        services.into_iter().map(|service| service_json(&state, service, used.get(&service.id), &found));
    let overview = v1::Overview {
        leader: leader.and_then(|id| state.node(id)).map(|node| node_name(node)),
        problems: shown.iter().copied().map(problem_json).collect(),
        omitted_problems: found.len() - shown.len(),
        pending_tasks,
        nodes,
        services: services.collect(),
    };
    Ok(Reply::json(&overview))
}

fn slots(state: &State) -> BTreeMap<Option<NodeId>, v1::TaskSlots> {
    let mut placed: BTreeMap<Option<NodeId>, v1::TaskSlots> = BTreeMap::new();
    for task in state.tasks().filter(|task| is_present(state, task)) {
        let number = match task.slot {
            Slot::Replica(number) => number,
            Slot::Node(_) => 0,
        };
        let of_service =
            placed.entry(task.node_id).or_default().0.entry(task.service_name.to_string()).or_default();
        of_service.entry(task_status(state, task).to_owned()).or_default().push(number);
    }
    let lists = placed.values_mut().flat_map(|slots| slots.0.values_mut()).flat_map(BTreeMap::values_mut);
    lists.for_each(|slots| slots.sort_unstable());
    placed
}

fn problem_json(problem: &Problem) -> v1::Problem {
    let object = problem.subject.object();
    v1::Problem {
        severity: problem.severity.as_str().to_owned(),
        kind: object.kind().to_owned(),
        name: object.name().to_owned(),
        message: problem.message(),
        problem_kind: problem.kind.name().to_owned(),
        remedy: problem.remedy(),
    }
}

fn node_json(
    state: &State,
    node: &Node,
    is_leader: bool,
    cache: &MetricsCache,
    tasks: v1::TaskSlots,
) -> v1::NodeOverview {
    let gauges = gauges(state, node, cache).into_iter();
    let gauges = gauges.map(|gauge| v1::Gauge { name: gauge.name.to_owned(), percent: gauge.percent });
    let mut containers = BTreeMap::new();
    for container in state.containers_of_node(node.id) {
        *containers.entry(state.container_status(container).to_owned()).or_default() += 1;
    }
    v1::NodeOverview {
        name: node_name(node),
        state: node_status_label(node).to_owned(),
        role: role_label(node, is_leader).to_owned(),
        gauges: gauges.collect(),
        tasks,
        containers,
    }
}

fn service_json(
    state: &State,
    service: &Service,
    used: Option<&Sample>,
    problems: &[Problem],
) -> v1::ServiceOverview {
    let (replicas, lacks_tasks) = count(state, service);
    let mut critical = problems.iter().filter(|problem| problem.severity == Severity::Critical);
    let degraded =
        lacks_tasks || critical.any(|it| it.subject.object() == Object::Service(&service.spec.name));

    let used = |metric| used.and_then(|sample| sample.get(metric)).map(f64::from);
    v1::ServiceOverview {
        name: service.spec.name.clone(),
        replicas,
        degraded,
        cpu: used(Metric::Cpu),
        memory: used(Metric::Memory),
        status: update_status(service),
    }
}
