//! Dry runs: predicts the effects of a change.
//!
//! The change is applied to a copy of the state, and the real orchestrator and scheduler run on it
//! in simulated time. Simulated nodes always succeed: images are present, and containers start
//! instantly and keep running. Because this is the code that the leader runs, the prediction
//! matches its behavior except for randomness and host failures.
//!
//! The leader's reconciler for cluster containers runs too, so the containers of a failed or removed
//! node are rescheduled and compete with tasks for the remaining capacity.
//!
//! Which of several identical tasks goes to which node depends on their random IDs. The number of
//! tasks per node does not, unless the service uses the random strategy.

mod compare;
mod effects;
mod history;
mod preconditions;
#[cfg(test)]
mod tests;
mod world;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::Rng;

pub use effects::{ObjectChange, Prediction, RunningCounts, ServicePrediction, TaskChange, Wave};
pub use preconditions::object_of;

use shoal_model::{NodeId, NodeState, NodeStatus, ObjectId, Role, ServiceId, Timestamp};
use shoal_state::store::{ApplyError, State, Write};
use shoal_state::voters::keeps_quorum;

use crate::liveness::ReplacementQueue;
use crate::releases::target_state;
use world::World;

/// Returns the writes that simulate the simultaneous loss of the nodes `lost`.
#[must_use]
pub fn lose_nodes(state: &State, lost: &BTreeSet<NodeId>, now: Timestamp) -> Vec<Write> {
    let nodes = state.nodes().map(|node| (&node.status, !node.is_down() && !lost.contains(&node.id)));
    let mut queue = ReplacementQueue::new(nodes, now);
    let down = NodeStatus::new(NodeState::Down, "simulated node failure", now);
    let status =
        |node| Write::NodeStatus(node, NodeStatus { replacement_wait: queue.push(), ..down.clone() });
    lost.iter().copied().map(status).collect()
}

/// Predicts the effects of committing `writes` atomically at `now`.
///
/// # Errors
/// Returns an error if the writes cannot be applied to `state`.
pub fn prediction(
    state: &State,
    writes: Vec<Write>,
    now: Timestamp,
    rng: &mut dyn Rng,
) -> Result<Prediction, ApplyError> {
    let mut world = World::new(state.clone(), now);
    world.run(rng);
    let mut baseline: BTreeMap<ServiceId, ServicePrediction> = BTreeMap::new();
    let mut container_baseline = BTreeMap::new();
    if !world.is_untouched() {
        // Record the activity that would occur without the change, to exclude it from the result.
        baseline = compare::services(state, state, &world).into_iter().map(|it| (it.id, it)).collect();
        container_baseline = compare::containers(state, world.state());
        world = World::new(state.clone(), now);
    }
    let mut objects = world.change(writes)?;
    let planned = with_releases(state, world.state(), &mut objects, now);
    if let Some(minority) = minority(&planned) {
        let objects = compare::objects(state, &planned, objects);
        let (services, duration) = (Vec::new(), Duration::ZERO);
        return Ok(Prediction {
            objects,
            services,
            containers: BTreeMap::new(),
            duration,
            is_complete: true,
            minority: Some(minority),
            planned,
        });
    }
    let is_complete = world.run(rng);
    let mut services = compare::services(state, &planned, &world);
    // A release also removes the `pre_start` jobs of its predecessor.
    services.retain(|service| planned.service(service.id).is_none_or(|it| it.one_off.is_none()));
    services.retain(|service| {
        service.object_change != ObjectChange::Unchanged
            || !baseline.get(&service.id).is_some_and(|other| other.has_same_task_changes(service))
    });
    let mut containers = compare::containers(state, world.state());
    containers.retain(|name, change| container_baseline.get(name) != Some(&*change));
    let duration = world.duration_of(services.iter().map(|service| service.id), containers.keys());
    let objects = compare::objects(state, &planned, objects);
    Ok(Prediction { objects, services, containers, duration, is_complete, minority: None, planned })
}

/// Returns the state in which the cluster settles after `writes`, unless they are rejected or it is too
/// large to find out.
pub(crate) fn settled(state: &State, writes: Vec<Write>, now: Timestamp, rng: &mut dyn Rng) -> Option<State> {
    let mut world = World::new(state.clone(), now);
    world.change(writes).ok()?;

    world.run(rng).then(|| world.state().clone())
}

/// Adds the services of newly submitted releases to the state `after` a change, and to its `objects`.
fn with_releases(before: &State, after: &State, objects: &mut BTreeSet<ObjectId>, now: Timestamp) -> State {
    let mut planned = after.clone();

    for release in after.releases().unfinished().filter(|it| before.releases().get(it.id).is_none()) {
        planned = target_state(&planned, release, now);

        let deployed = release.services.iter().filter_map(|it| planned.service_named(&it.spec.name));
        let pruned = after.regular_services().filter(|it| planned.service(it.id).is_none());
        objects.extend(deployed.chain(pruned).map(|service| ObjectId::Service(service.id)));
    }
    planned
}

/// Returns the number of live managers and of all managers if there is no quorum. The cluster then
/// has no leader, and tasks stay as they are.
fn minority(state: &State) -> Option<(usize, usize)> {
    let managers = || state.nodes().filter(|node| node.role == Role::Manager);
    let up = managers().filter(|node| node.status.state != NodeState::Down).count();
    let all = managers().count();
    (all > 0 && !keeps_quorum(all, up)).then_some((up, all))
}
