//! Queries about the volume moves that are in progress.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use shoal_model::{
    Confinement, ConflictChoice, ContainerSpec, ImageUser, MovePhase, Node, NodeId, NodeState, Task, TaskId,
    VolumeMove,
};

use super::claims::mounts;
use super::location::pinned_volumes;
use crate::store::State;

/// Maximum number of unfinished moves. The same number of finished moves is kept.
pub const MOVES_MAX: usize = 128;

/// An image that a node fetches before it has the task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskImage {
    /// A task that runs the image, or the ID of a release's preparation.
    pub task: TaskId,
    /// Has only the fields that identify the image, and for a release also the mounts.
    pub container: ContainerSpec,
    pub user: ImageUser,
    /// Set for a release whose mounts have a checkout.
    pub check: Option<CheckoutCheck>,
}

/// Has a node look for the files that both a release and an application have changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckoutCheck {
    /// The future task's restrictions, which say whose volumes it may examine.
    pub confinement: Option<Arc<Confinement>>,
    pub on_conflict: Option<ConflictChoice>,
}

/// Returns whether a move waits for an earlier one. A node takes part in one copy at a time, which
/// bounds its load and keeps the replicas of a service from stopping together.
#[must_use]
pub fn is_queued(state: &State, moving: &VolumeMove) -> bool {
    let shares_node = |other: &VolumeMove| {
        [other.source, other.target].iter().any(|node| [moving.source, moving.target].contains(node))
    };
    let mut earlier = state.volume_moves().filter(|it| (it.index, it.id) < (moving.index, moving.id));
    moving.phase == MovePhase::Copying && earlier.any(|it| it.phase.is_undecided() && shares_node(it))
}

/// Returns the source or the target if the move has to wait for that node.
#[must_use]
pub fn awaited_node<'a>(state: &'a State, moving: &VolumeMove) -> Option<&'a Arc<Node>> {
    let nodes = [moving.source, moving.target].into_iter().filter_map(|id| state.node(id));
    let is_needed = |node: &&Arc<Node>| match moving.phase {
        MovePhase::Sealing => node.id == moving.source,
        other => other.is_undecided(),
    };
    nodes.filter(is_needed).find(|node| node.status.state != NodeState::Ready)
}

/// Returns a task's ID, and a spec with only the fields for fetching its image.
#[must_use]
pub fn image_of(task: &Task) -> TaskImage {
    let own = &task.spec.container;
    let container = ContainerSpec {
        image: own.image.clone(),
        resolved_image: own.resolved_image,
        uploaded_image: own.uploaded_image.clone(),
        registry_auth: own.registry_auth.clone(),
        ..ContainerSpec::default()
    };
    TaskImage { task: task.id, container, user: ImageUser::of(&task.spec), check: None }
}

/// Returns the images that the target needs.
#[must_use]
pub fn images_of_move(state: &State, moving: &VolumeMove) -> Vec<TaskImage> {
    let tasks = tasks_on(state, moving, moving.source).filter(|task| moves_with(state, moving, task));
    tasks.map(|task| image_of(task)).collect()
}

/// Returns whether `node` is the target of a move that is about to replace `task`.
#[must_use]
pub fn is_moving_to(state: &State, task: &Task, node: NodeId) -> bool {
    let mut moves = state.volume_moves().filter(|it| it.phase == MovePhase::Copying && it.target == node);
    moves.any(|it| task.node_id == Some(it.source) && moves_with(state, it, task))
}

/// Returns whether `new` must not start because of `other`.
pub fn overlaps(other: &VolumeMove, new: &VolumeMove) -> bool {
    let is_in_the_way = match other.phase {
        MovePhase::Copying | MovePhase::Syncing | MovePhase::Sealing => {
            other.source == new.source || other.target == new.target
        }
        MovePhase::Starting | MovePhase::Retiring => other.source == new.target,
        MovePhase::Completed | MovePhase::Aborting | MovePhase::Failed => false,
    };
    is_in_the_way && !other.volumes.is_disjoint(&new.volumes)
}

/// Returns the tasks on `node` that mount one of the volumes and are not known to have stopped.
pub fn tasks_on<'a>(
    state: &'a State,
    moving: &'a VolumeMove,
    node: NodeId,
) -> impl Iterator<Item = &'a Arc<Task>> {
    let uses = move |task: &Task| moving.volumes.iter().any(|volume| mounts(state, task, volume));
    state.tasks_of_node(node).filter(move |task| task.occupies_node() && uses(task))
}

/// Returns whether a move forbids assigning `task` to `node`.
pub fn is_task_held(state: &State, task: &Task, node: NodeId) -> bool {
    let Some(service) = state.service(task.service_id) else { return false };
    state.volume_moves().any(|it| it.phase.holds_tasks() && it.source == node)
        && pinned_volumes(state, service, task).iter().any(|volume| state.is_volume_held(volume, node))
}

pub fn is_pinned_to(state: &State, moving: &VolumeMove, node: NodeId) -> bool {
    moving.volumes.iter().any(|volume| pinned_services(state, volume, node).next().is_some())
}

/// Returns whether a move still relies on the pins of `volume`.
pub(super) fn is_moving(state: &State, volume: &str) -> bool {
    let mut moves = state.volume_moves().filter(|it| it.volumes.contains(volume));
    moves.any(|it| it.phase.is_undecided() || it.phase == MovePhase::Starting)
}

/// Returns whether a move is about to rename the copy of `volume` on `node`, if there is one.
pub fn is_being_renamed(state: &State, volume: &str, node: NodeId) -> bool {
    state.volume_moves().filter(|it| it.volumes.contains(volume)).any(|it| {
        it.phase == MovePhase::Retiring && it.source == node
            || it.phase == MovePhase::Aborting && it.target == node
    })
}

/// Returns the names of the services, existing or not, whose pin on `volume` names `node`.
pub fn pinned_services<'a>(
    state: &'a State,
    volume: &str,
    node: NodeId,
) -> impl Iterator<Item = &'a str> + use<'a> {
    let pins = state.volume(volume).into_iter().flat_map(|volume| &volume.pins);
    pins.filter(move |(_, pin)| pin.node == node).map(|(service, _)| service.as_str())
}

pub fn is_pinned_by(state: &State, task: &Task, volume: &str) -> bool {
    let service = state.service(task.service_id);
    service.is_some_and(|service| pinned_volumes(state, service, task).iter().any(|it| it == volume))
}

pub(crate) fn moves_with(state: &State, moving: &VolumeMove, task: &Task) -> bool {
    task.is_live() && moving.volumes.iter().any(|volume| is_pinned_by(state, task, volume))
}
