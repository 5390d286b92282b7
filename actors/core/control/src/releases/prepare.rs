//! Decides what the nodes must fetch before a release may stop any task.
//!
//! A release that replaces or removes a service begins no step until all of its [`preparations`] have
//! succeeded. Their results are not stored: a new leader repeats them, and nodes have the images then.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_model::labels::stack_of;
use shoal_model::one_off::{Purpose, derive};
use shoal_model::release::{FailureCause, Release, ReleaseFailure, ReleasePhase, ReleaseService};
use shoal_model::version::ShoalVersion;
use shoal_model::{Mount, Node, NodeId, NodeState, Role, Service, Slot, Task, TaskId};
use shoal_state::storage::{CheckoutCheck, TaskImage, image_of, requirement};
use shoal_state::store::State;

use super::change::{Definition, future_spec, replaces_tasks};
use super::pass::job_id;
use crate::orchestrator::is_eligible;

/// Older managers do not send a node the image of a task that does not exist.
const SINCE: ShoalVersion = ShoalVersion::new(0, 5);

/// The image and the project files that one node fetches for a future task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Preparation {
    /// The service's name in the cluster.
    pub service: String,
    pub node: NodeId,
    /// Its task ID belongs to no task. The node presents it to a manager to get the image.
    pub image: Arc<TaskImage>,
}

impl Preparation {
    #[must_use]
    pub fn key(&self) -> PreparationKey {
        (self.image.task, self.node)
    }
}

pub type PreparationKey = (TaskId, NodeId);

/// The preparations that have ended. An error has the text for the user.
pub type PreparationResults = BTreeMap<PreparationKey, Result<(), String>>;

/// Returns the preparations for which `release` waits. It is empty once a step has begun.
#[must_use]
pub fn preparations(state: &State, release: &Release) -> Vec<Preparation> {
    let status = &release.status;
    let is_ending = status.failure.is_some() || status.canceled_by.is_some();
    if state.needs() < SINCE || status.phase != ReleasePhase::Running || !status.steps.is_empty() || is_ending
    {
        return Vec::new();
    }

    // A volume outlasts its services, and the node has to learn what to do about conflicts.
    let updates_volume = |wanted: &ReleaseService| {
        let mut mounts = wanted.spec.task.container.mounts.iter();
        mounts.any(|mount| follows_project(mount) && state.volume(&mount.source).is_some())
    };
    // An earlier release can have set the spec, and then failed because of a conflict.
    let decides = |wanted: &ReleaseService| release.on_conflict.is_some() && updates_volume(wanted);

    let definition = Definition::of(state, release);
    let mut changed = definition.services.clone();
    changed.retain(|wanted| !definition.skips(wanted) && (replaces_tasks(state, wanted) || decides(wanted)));

    let exists = |wanted: &&ReleaseService| state.service_named(&wanted.spec.name).is_some();
    let prunes = release.prune && !definition.omitted().is_empty();
    if !prunes && !changed.iter().any(|wanted| exists(wanted) || updates_volume(wanted)) {
        return Vec::new();
    }

    let services = changed.iter().map(|wanted| (*wanted, future_service(state, wanted), u32::MAX));
    let migrating = definition.services.iter().filter(|wanted| definition.runs_pre_start(wanted));
    let commands = migrating.flat_map(|wanted| commands_with_images(state, release, wanted));

    let mut planned = Vec::new();
    for (wanted, service, position) in services.chain(commands) {
        if service.spec.mode.slots() != Some(0) || updates_volume(wanted) {
            let id = TaskId::from_u128(job_id(release, wanted, position).as_u128());
            planned.push((wanted, id, known_nodes(state, &service), service));
        }
    }

    let mut busy: BTreeSet<NodeId> = planned.iter().flat_map(|(_, _, nodes, _)| nodes).copied().collect();
    if busy.is_empty() {
        busy = nodes_of_stack(state, &release.stack);
    }

    let mut found = Vec::new();
    for (wanted, id, mut nodes, service) in planned {
        if nodes.is_empty() {
            nodes.extend(any_node(state, &service, &busy));
        }

        let image = Arc::new(image_and_mounts(id, &service, release));
        let on = |node| Preparation { service: wanted.spec.name.clone(), node, image: Arc::clone(&image) };
        found.extend(nodes.into_iter().map(on));
    }
    found
}

/// Returns the image that `node` may request under the ID `task`, in order to prepare a release.
#[must_use]
pub fn prepared_image(state: &State, node: NodeId, task: TaskId) -> Option<Arc<TaskImage>> {
    let mut all = state.releases().unfinished().flat_map(|release| preparations(state, release));
    all.find(|it| it.key() == (task, node)).map(|it| it.image)
}

/// Returns whether all preparations have succeeded.
///
/// # Errors
/// Returns the first failure, even if others have not ended.
pub(super) fn is_prepared(
    state: &State,
    release: &Release,
    results: &PreparationResults,
) -> Result<bool, ReleaseFailure> {
    let mut is_done = true;
    for preparation in preparations(state, release) {
        match results.get(&preparation.key()) {
            None => is_done = false,
            Some(Ok(())) => {}
            Some(Err(why)) => {
                let cause = FailureCause::Preparation(why.clone());
                return Err(ReleaseFailure { service: preparation.service, cause, task: None });
            }
        }
    }
    Ok(is_done)
}

/// A release that version 0.4 has stored can also return a volume to its files.
fn follows_project(mount: &Mount) -> bool {
    mount.checkout.is_some() || mount.has_unconverted_files()
}

fn future_service(state: &State, wanted: &ReleaseService) -> Service {
    let spec = future_spec(state, wanted);
    match state.service_named(&spec.name) {
        Some(service) => Service { spec, ..Service::clone(service) },
        None => Service::new(wanted.id, spec),
    }
}

/// Returns the jobs of the `pre_start` commands that have their own image, with their positions.
fn commands_with_images<'a>(
    state: &State,
    release: &Release,
    wanted: &'a ReleaseService,
) -> Vec<(&'a ReleaseService, Service, u32)> {
    let parent = future_spec(state, wanted);
    let commands = (0..).zip(&wanted.pre_start).filter(|(_, command)| !command.image.is_empty());

    let job =
        |position, command| derive(job_id(release, wanted, position), &parent, Purpose::PreStart, command);
    commands.map(|(position, command)| (wanted, job(position, command), position)).collect()
}

/// Omits the variables, secrets and other settings, because the node may never get the task.
fn image_and_mounts(id: TaskId, service: &Service, release: &Release) -> TaskImage {
    let mut image = image_of(&Task { id, ..Task::sample(service.id, &service.spec, Slot::Replica(1)) });
    image.container.mounts.clone_from(&service.spec.task.container.mounts);

    if image.container.mounts.iter().any(follows_project) {
        let confinement = service.spec.task.confinement.clone();
        image.check = Some(CheckoutCheck { confinement, on_conflict: release.on_conflict });
    }
    image
}

/// Returns the nodes on which the new tasks will start, as far as they are known and ready. The
/// scheduler keeps a slot on its node during a release.
fn known_nodes(state: &State, service: &Service) -> BTreeSet<NodeId> {
    let takes_task = |node: &Node| node.accepts_tied_tasks() && is_eligible(state, service, node);
    if service.spec.mode.is_global() {
        return state.nodes().filter(|node| takes_task(node)).map(|node| node.id).collect();
    }

    let live = state.tasks_of_service(service.id).filter(|task| task.is_live());
    let mut slots: BTreeMap<Slot, Option<NodeId>> = live.map(|task| (task.slot, task.node_id)).collect();
    slots.entry(Slot::Replica(1)).or_default();

    let node_of = |(slot, current): (Slot, Option<NodeId>)| match pinned_node(state, service, slot) {
        Some(pinned) => state.node(pinned).filter(|node| node.status.state == NodeState::Ready),
        None => state.node(current?).filter(|node| takes_task(node)),
    };
    slots.into_iter().filter_map(node_of).map(|node| node.id).collect()
}

fn pinned_node(state: &State, service: &Service, slot: Slot) -> Option<NodeId> {
    let nodes = requirement(state, service, &Task::sample(service.id, &service.spec, slot)).ok()?.nodes?;
    nodes.first().copied().filter(|_| nodes.len() == 1)
}

fn nodes_of_stack(state: &State, stack: &str) -> BTreeSet<NodeId> {
    let services = state.regular_services().filter(|it| stack_of(&it.spec.labels) == Some(stack));
    let tasks = services.flat_map(|service| state.tasks_of_service(service.id));
    tasks.filter(|task| task.is_live()).filter_map(|task| task.node_id).collect()
}

/// Chooses a node that shows whether an image can be fetched at all. It prefers one that the stack
/// depends on anyway, and then a manager, because a worker can fail the release.
fn any_node(state: &State, service: &Service, preferred: &BTreeSet<NodeId>) -> Option<NodeId> {
    let eligible =
        state.nodes().filter(|node| node.accepts_tied_tasks() && is_eligible(state, service, node));
    eligible
        .min_by_key(|node| (!preferred.contains(&node.id), node.role != Role::Manager))
        .map(|node| node.id)
}
