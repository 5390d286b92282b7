//! Checks that the cluster has recovered after the last fault.

use std::collections::{BTreeMap, BTreeSet};

use shoal_actors::api::NodeApi as _;
use shoal_agent::mesh::{LocalRoutes, RouteTable};
use shoal_model::{NodeState, Role, TaskState};
use shoal_raft::RaftHandle;
use shoal_state::store::State;
use shoal_state::testkit::check::converged;

use super::{containers, leftovers, releases, trust};
use crate::world::host::Host;

/// Returns the first remaining problem, or `None` if the cluster has recovered.
#[must_use]
pub fn healed(hosts: &[Host]) -> Option<String> {
    let rafts: Vec<(usize, RaftHandle)> =
        hosts.iter().filter_map(|host| Some((host.number, host.node()?.raft()?))).collect();
    let states: Vec<State> = rafts.iter().map(|(_, raft)| raft.state()).collect();
    let Some(state) = states.iter().max_by_key(|state| state.applied()) else {
        return Some("no manager is serving".into());
    };
    let managers: BTreeSet<String> = state
        .nodes()
        .filter(|node| node.spec.role == Role::Manager)
        .map(|node| node.hostname().to_owned())
        .collect();
    let serving: BTreeSet<String> = rafts.iter().map(|(number, _)| format!("h{number}")).collect();
    if managers != serving {
        let local_states = hosts.iter().filter_map(|host| {
            let local = host.node()?.local();
            Some(format!("h{}: {:?} {}", host.number, local.state, local.error))
        });
        let local_states: Vec<_> = local_states.collect();
        return Some(format!(
            "the managers are {managers:?}, but the serving managers are {serving:?}; {}",
            local_states.join(", ")
        ));
    }
    if !rafts.iter().any(|(_, raft)| raft.leadership().borrow().is_me) {
        return Some("the cluster has no leader".into());
    }
    if let Some(other) = states.iter().find(|other| other.applied() != state.applied()) {
        return Some(format!(
            "managers are at different indexes: {} and {}",
            state.applied(),
            other.applied()
        ));
    }
    if state.nodes().len() != hosts.len() {
        return Some(format!("the cluster has {} nodes, expected {}", state.nodes().len(), hosts.len()));
    }
    if let Some(node) = state.nodes().find(|node| node.status.state != NodeState::Ready) {
        return Some(format!("{} is {:?}: {}", node.hostname(), node.status.state, node.status.message()));
    }
    if let Some(problem) = trust::unsettled(hosts, state).or_else(|| releases::unsettled(state)) {
        return Some(problem);
    }
    let missing = converged(state);
    if let Some(first) = missing.first() {
        return Some(format!("{first}, and {} more", missing.len() - 1));
    }
    let copies: Vec<_> = hosts.iter().flat_map(|host| host.engine.copies()).collect();
    hosts
        .iter()
        .find_map(|host| leftover(host, state))
        .or_else(|| leftovers::containers(hosts, state))
        .or_else(|| containers::unsettled(&copies, state))
        .or_else(|| leftovers::files(hosts, state))
        .or_else(|| leftovers::attachments(hosts, state))
        .or_else(|| leftovers::bridges(hosts, state))
        .or_else(|| leftovers::history(state))
        .or_else(|| leftovers::locks(hosts, state))
        .or_else(|| hosts.iter().find_map(|host| stale_routes(host, state)))
}

/// Reports a host whose routes differ from those in the cluster state. It may omit the backends that
/// the state marks as impaired, but no others.
fn stale_routes(host: &Host, state: &State) -> Option<String> {
    let known = host.mesh.get()?.routes();
    let (mut local, mut wanted) = (LocalRoutes::default(), BTreeMap::new());
    for routes in RouteTable::new(state).complete() {
        local.update(routes).apply_to(&mut wanted);
    }
    let differs = !known.iter().eq(wanted.values());
    differs.then(|| format!("h{} has routes {known:?}, expected {:?}", host.number, wanted.values()))
}

/// Reports a task that runs on the host but should not, or should run but does not.
fn leftover(host: &Host, state: &State) -> Option<String> {
    let name = format!("h{}", host.number);
    let node = leftovers::node_on(host, state)?;
    let wanted: BTreeSet<_> = state
        .tasks_of_node(node.id)
        .filter(|task| task.desired == TaskState::Running && task.status.state == TaskState::Running)
        .map(|task| task.id)
        .collect();
    let running: BTreeSet<_> = host.engine.running().into_iter().collect();
    if let Some(task) = running.difference(&wanted).next() {
        return Some(format!("{name} still runs task {task}"));
    }
    wanted.difference(&running).next().map(|task| format!("{name} does not run task {task}"))
}
