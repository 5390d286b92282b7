//! Plans volume moves and decides their next step. See [`MovePhase`] for the sequence.
//!
//! Two rules exclude a second writer, and `State::apply` enforces both. While the move holds the
//! tasks, none is assigned to the source. The source is sealed only if no task on it may still run.

use std::collections::BTreeSet;
use std::sync::Arc;

use rand::Rng;
use shoal_model::labels::Storage;
use shoal_model::{
    MoveId, MovePhase, MoveWrite, Node, NodeId, NodeState, Slot, StopRecord, TaskState, Timestamp,
    VolumeMove, VolumePin, VolumeScope, sanitize_text,
};
use shoal_state::plan::Step;
use shoal_state::protection::unprotected_mounts_of;
use shoal_state::storage::{
    DataFault, MOVES_MAX, PinError, PinRequest, Uncovered, VolumeError, awaited_node, data_fault, follows,
    group, is_pinned_by, is_pinned_to, is_queued, mounts, moving_group, network_partners, node_names,
    overlaps, pin, pinned_services, scope_on, services_of, tasks_on, users,
};
use shoal_state::store::{State, Write};

use crate::scheduler::{Filter, NodeVerdict, Scheduler};

/// The volumes that a user wants to move.
#[derive(Debug, Clone, Copy)]
pub struct MoveRequest<'a> {
    /// A volume or, if no volume has this name, a service. `None` selects the volumes of all
    /// services.
    pub name: Option<&'a str>,
    /// Selects only the volumes that are pinned to this node.
    pub source: Option<NodeId>,
    /// `None` selects a suitable node that has a replica, or else the one with the fewest tasks.
    pub target: Option<NodeId>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MoveError {
    #[error("no volume or service is named {0}")]
    NotFound(String),
    #[error(
        "no pinned volume matches {0}: check `shoal volume ls`, or copy the data with `shoal volume \
         export` and `shoal volume import`"
    )]
    NotPinned(String),
    #[error("{name} is not pinned to node {node}: check --from against `shoal volume ls`")]
    NotOnSource { name: String, node: String },
    #[error("volume {volume} is pinned to several nodes ({nodes}): select one with --from")]
    SeveralNodes { volume: String, nodes: String },
    #[error("{name} is already on node {node}")]
    AlreadyThere { name: String, node: String },
    #[error("volume {0} is already being moved: see `shoal volume moves`")]
    InProgress(String),
    #[error("too many volume moves: at most {MOVES_MAX} can be unfinished")]
    TooMany,
    #[error("node {0} is down or was removed")]
    NodeDown(String),
    #[error("node {node} has no local volume {volume}")]
    NoCopy { volume: String, node: String },
    #[error(
        "volume {volume} already exists on node {node}: export that copy if you need its data, and remove it \
         with `shoal volume rm {volume} --node {node}`"
    )]
    Exists { volume: String, node: String },
    #[error(
        "node {node} already has the directory of volume {volume} from an earlier move: move {path} away on \
         that node, and try again in a minute"
    )]
    DirectoryExists { volume: String, node: String, path: String },
    #[error("{0} cannot move: {reason}", reason = Uncovered::Linked)]
    Linked(String),
    #[error("volume {volume} is also used by {user}, which cannot move with it")]
    InUse { volume: String, user: String },
    #[error("node {node} cannot take volume {volume}: {why}")]
    Unsuitable { volume: String, node: String, why: String },
    #[error("no other node can take volume {0}: `shoal volume move {0} NODE` shows the reason for a node")]
    NoTarget(String),
    #[error("service {0} is held after a restore: see `shoal cluster backup status`")]
    Held(String),
    #[error("the pins or mounts of the volumes changed during the move")]
    Changed,
    #[error("{0} has no move that can be cancelled: see `shoal volume moves`")]
    NotMoving(String),
    #[error("the move only waits for node {0} to hand over the data: pass --force to cancel it anyway")]
    HandingOver(String),
    #[error("{0}")]
    Data(DataFault),
    #[error(transparent)]
    Pin(#[from] PinError),
}

/// Work that a node does for a move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MoveJob {
    /// The target fetches the images and copies the volumes while the tasks run.
    Copy,
    /// The target copies the remaining changes, verifies the copies and publishes them.
    Sync,
    /// The source marks its copies as moved.
    Seal,
    /// The source renames its copies.
    Retire,
    /// The target deletes its staged copies, and renames those that it has published.
    Discard,
}

/// What the leader has to do next for a move.
#[derive(Debug, Clone, PartialEq)]
pub enum MoveAction {
    /// Nothing, until the state changes.
    Wait,
    Commit(Vec<Write>),
    /// Run the job and pass its result to [`finish_job`]. Cancel it if the action changes.
    Run(MoveJob),
}

/// Returns the moves for a request, one for each group of volumes that must stay together.
///
/// # Errors
/// Returns an error if any selected volume cannot be moved.
pub fn plan_moves(
    state: &State,
    request: MoveRequest<'_>,
    now: Timestamp,
    rng: &mut dyn Rng,
) -> Result<Vec<VolumeMove>, MoveError> {
    let mut scheduler = Scheduler::new(state);
    let mut moves: Vec<VolumeMove> = Vec::new();
    for (volume, source) in select(state, request)? {
        if moves.iter().any(|it| it.source == source && it.volumes.contains(&volume)) {
            continue;
        }
        let target = request.target.map_or(Target::AnyExcept(&[]), Target::Node);
        let planned = plan_move(state, &mut scheduler, &volume, source, target, &moves, now)?;
        moves.push(VolumeMove { id: MoveId::random(rng), ..planned });
    }
    Ok(moves)
}

/// The nodes that may receive a volume.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Target<'a> {
    Node(NodeId),
    AnyExcept(&'a [NodeId]),
}

/// Returns the move of a volume's group, without an ID. The `earlier` moves start with it.
pub(crate) fn plan_move(
    state: &State,
    scheduler: &mut Scheduler,
    volume: &str,
    source: NodeId,
    target: Target<'_>,
    earlier: &[VolumeMove],
    now: Timestamp,
) -> Result<VolumeMove, MoveError> {
    let mut planned = VolumeMove {
        id: MoveId::default(),
        volumes: moving_group(state, source, volume),
        source,
        target: source,
        phase: MovePhase::Copying,
        message: String::new(),
        copied_bytes: 0,
        index: 0,
        created_at: now,
        source_stamps: Default::default(),
    };
    check_source(state, &planned)?;

    let others = || state.volume_moves().map(Arc::as_ref).chain(earlier);
    let verdicts = verdicts(state, scheduler, &planned, now);
    let is_suitable = |node: &NodeId| check_target(state, &planned, *node, &verdicts).is_ok();
    let load = |node: &NodeId| {
        let of_node = verdicts.iter().map(|(_, it)| it).filter(|it| it.node == *node);
        let (replicas, tasks) = of_node.fold((0, 0), |(sum, _), it| (sum + it.service_tasks, it.tasks));
        let incoming = others().filter(|it| it.phase.is_undecided() && it.target == *node).count();
        let point = |volume: &String| state.protection().replica(volume, *node)?.point;
        (planned.volumes.iter().filter(|it| point(it).is_none()).count(), replicas as usize + incoming, tasks)
    };
    planned.target = match target {
        Target::Node(node) => node,
        Target::AnyExcept(excluded) => {
            let nodes = state.nodes().map(|node| node.id).filter(|node| !excluded.contains(node));
            nodes
                .filter(is_suitable)
                .min_by_key(load)
                .ok_or_else(|| MoveError::NoTarget(volume.to_owned()))?
        }
    };

    if others().any(|other| overlaps(other, &planned)) {
        return Err(MoveError::InProgress(volume.to_owned()));
    }
    check_target(state, &planned, planned.target, &verdicts)?;
    if others().filter(|it| !it.phase.is_finished()).count() >= MOVES_MAX {
        return Err(MoveError::TooMany);
    }
    Ok(planned)
}

/// Returns the step that takes back the moves of a volume or a service, and their number. If the
/// pins have already changed, it pins the volumes to the source again.
///
/// # Errors
/// Returns an error if there is no such move, or if a task has used the target's copy and `force`
/// is not set.
pub fn cancel_moves(
    state: &State,
    name: &str,
    force: bool,
    now: Timestamp,
) -> Result<(Step, usize), MoveError> {
    let is_volume = state.volume(name).is_some();
    let matches =
        |volume: &String| if is_volume { volume == name } else { state.volume_pin(volume, name).is_some() };
    let (mut step, mut count) = (Step::default(), 0);
    for moving in state.volume_moves().filter(|it| it.volumes.iter().any(matches)) {
        match moving.phase {
            MovePhase::Sealing if !force => {
                return Err(MoveError::HandingOver(name_of(state, moving.source)));
            }
            MovePhase::Copying | MovePhase::Syncing | MovePhase::Sealing => {
                step.writes.push(advance(moving, MovePhase::Aborting, "cancelled by a user"));
            }
            MovePhase::Starting => {
                let back = pin_to_source(state, moving, force, now)?;
                step.expects.extend(back.expects);
                step.writes.extend(back.writes);
            }
            _ => continue,
        }
        count += 1;
    }
    if count == 0 { Err(MoveError::NotMoving(name.to_owned())) } else { Ok((step, count)) }
}

fn pin_to_source(state: &State, moving: &VolumeMove, force: bool, now: Timestamp) -> Result<Step, MoveError> {
    let node = state.node(moving.source).ok_or_else(|| MoveError::NodeDown(name_of(state, moving.source)))?;

    let mut step = Step::default();
    for volume in &moving.volumes {
        for service in pinned_services(state, volume, moving.target) {
            let request = PinRequest { volume, node, service: Some(service), allow_empty: false, force };
            let back = pin(state, request, now)?;
            step.expects.extend(back.expects);
            step.writes.extend(back.writes);
        }
    }
    Ok(step)
}

/// Returns the writes that take a move back because the target has rejected a task. `State::apply`
/// refuses them if any task may have used the target's copy.
fn revert_if_rejected(state: &State, moving: &VolumeMove, now: Timestamp) -> Option<Vec<Write>> {
    state.node(moving.source).filter(|source| source.accepts_tied_tasks())?;
    let rejected = state.tasks_of_node(moving.target).find(|task| {
        task.status.state == TaskState::Rejected
            && task.meta.created_at >= moving.created_at
            && moving.volumes.iter().any(|volume| mounts(state, task, volume))
    })?;

    let message =
        format!("task {} cannot start on the target: {}", rejected.slot_name(), rejected.status.error);
    let mut writes = pin_to_source(state, moving, false, now).ok()?.writes;
    writes.push(advance(moving, MovePhase::Aborting, &message));
    Some(writes)
}

/// Returns the next action of a move.
#[must_use]
pub fn next_action(state: &State, moving: &VolumeMove, now: Timestamp) -> MoveAction {
    let commit = |to, message: &str| MoveAction::Commit(vec![advance(moving, to, message)]);
    let on_node = |id, job, end| match state.node(id) {
        None => commit(end, ""),
        Some(node) if node.status.state == NodeState::Ready => MoveAction::Run(job),
        Some(_) => MoveAction::Wait,
    };
    let removed = [moving.target, moving.source].into_iter().find(|id| state.node(*id).is_none());
    // The target has all the data by then.
    let removed = removed.filter(|id| moving.phase != MovePhase::Sealing || *id == moving.target);
    if let Some(node) = removed.filter(|_| moving.phase.is_undecided()) {
        return commit(MovePhase::Aborting, &MoveError::NodeDown(name_of(state, node)).to_string());
    }
    let mut faults = moving.volumes.iter().filter_map(|volume| data_fault(state, volume, moving.source));
    if moving.phase.is_undecided()
        && let Some(fault) = faults.next()
    {
        return commit(MovePhase::Aborting, &fault.to_string());
    }
    // After a restore, a checkpoint can show that the data had already left the source.
    let has_pins = |volume: &String| state.volume(volume).is_some_and(|it| !it.pins.is_empty());
    if moving.phase == MovePhase::Copying
        && state.recovery().is_some()
        && moving.volumes.iter().any(has_pins)
        && !is_pinned_to(state, moving, moving.source)
    {
        return commit(MovePhase::Aborting, "the volumes were pinned to another node");
    }
    let is_paused = awaited_node(state, moving).is_some();
    match moving.phase {
        MovePhase::Copying if is_paused || is_queued(state, moving) => MoveAction::Wait,
        MovePhase::Syncing if is_paused => commit(MovePhase::Copying, ""),
        MovePhase::Copying => MoveAction::Run(MoveJob::Copy),
        MovePhase::Syncing => stop_tasks(state, moving, now),
        MovePhase::Sealing => on_node(moving.source, MoveJob::Seal, MovePhase::Starting),
        MovePhase::Starting if is_pinned_to(state, moving, moving.source) => {
            if is_pinned_to(state, moving, moving.target) {
                commit(MovePhase::Failed, "some pins name the source again, so both nodes keep their copies")
            } else {
                commit(MovePhase::Aborting, "the volumes were pinned to the source again")
            }
        }
        MovePhase::Starting if !has_arrived(state, moving) && !is_pinned_to(state, moving, moving.target) => {
            commit(MovePhase::Failed, "the volumes were pinned to another node")
        }
        // Keep the source's copy under its name until then, so that `volume pin` can go back to it.
        MovePhase::Starting if has_arrived(state, moving) && have_started(state, moving) => {
            commit(MovePhase::Retiring, "")
        }
        MovePhase::Retiring => on_node(moving.source, MoveJob::Retire, MovePhase::Completed),
        MovePhase::Aborting if is_stopping_on_target(state, moving) => MoveAction::Wait,
        MovePhase::Aborting => on_node(moving.target, MoveJob::Discard, MovePhase::Failed),
        MovePhase::Starting => {
            revert_if_rejected(state, moving, now).map_or(MoveAction::Wait, MoveAction::Commit)
        }
        MovePhase::Completed | MovePhase::Failed => MoveAction::Wait,
    }
}

/// Returns the write that follows a job, or `None` if the job has to be repeated. `moving` is the
/// move as it was when the job started, so the write is rejected if its phase has changed since.
#[must_use]
pub fn finish_job(
    state: &State,
    moving: &VolumeMove,
    job: MoveJob,
    result: Result<(), VolumeError>,
    now: Timestamp,
) -> Option<Write> {
    let (next, problem) = match (job, result) {
        (MoveJob::Copy | MoveJob::Sync, _) if awaited_node(state, moving).is_some() => return None,
        (MoveJob::Sync, Err(VolumeError::Unavailable(_))) => (MovePhase::Copying, Ok(())),
        (MoveJob::Copy, Ok(())) => {
            // The copy may have taken hours. Do not stop tasks that could not start on the target.
            let verdicts = verdicts(state, &mut Scheduler::new(state), moving, now);
            (
                MovePhase::Syncing,
                check_source(state, moving)
                    .and_then(|()| check_target(state, moving, moving.target, &verdicts)),
            )
        }
        (MoveJob::Sync, Ok(())) => (MovePhase::Sealing, check_source(state, moving)),
        (MoveJob::Seal, Ok(())) => (MovePhase::Starting, Ok(())),
        (MoveJob::Retire, Ok(())) => (MovePhase::Completed, Ok(())),
        (MoveJob::Discard, Ok(())) => (MovePhase::Failed, Ok(())),
        (MoveJob::Seal | MoveJob::Retire | MoveJob::Discard, Err(VolumeError::Unavailable(_))) => {
            return None;
        }
        (_, Err(error)) => {
            let (next, context) = match job {
                MoveJob::Copy | MoveJob::Sync | MoveJob::Seal => (MovePhase::Aborting, ""),
                MoveJob::Retire => (MovePhase::Completed, "the source still has its outdated copy: "),
                MoveJob::Discard => (MovePhase::Failed, "the target still has a copy: "),
            };
            return Some(advance(moving, next, &format!("{context}{error}")));
        }
    };
    Some(match problem {
        Ok(()) => advance(moving, next, ""),
        Err(error) => advance(moving, MovePhase::Aborting, &error.to_string()),
    })
}

fn advance(moving: &VolumeMove, to: MovePhase, message: &str) -> Write {
    let write = MoveWrite::Advance { id: moving.id, from: moving.phase, to, message: sanitize_text(message) };
    Write::VolumeMove(Box::new(write))
}

/// Returns a node's name, or its ID if the node is unknown.
#[must_use]
pub fn name_of(state: &State, node: NodeId) -> String {
    node_names(state, &BTreeSet::from([node]))
}

/// Returns the selected volumes, each with the node that it is pinned to.
fn select(state: &State, request: MoveRequest<'_>) -> Result<BTreeSet<(String, NodeId)>, MoveError> {
    let is_volume = request.name.is_some_and(|name| state.volume(name).is_some());
    let is_selected = |volume: &str, service: &str, pin: &VolumePin| match request.name {
        Some(name) if is_volume => name == volume,
        Some(name) => name == service && !is_stale(state, volume, service, pin),
        None => state.service_named(service).is_some() && !is_stale(state, volume, service, pin),
    };
    let mut selected = BTreeSet::new();
    for (volume, known) in state.volumes() {
        let pins = known.pins.iter().filter(|(_, pin)| request.source.is_none_or(|it| it == pin.node));
        let pins = pins.filter(|(service, pin)| is_selected(volume, service, pin));
        selected.extend(pins.map(|(_, pin)| (volume.to_owned(), pin.node)));
    }
    let Some(name) = request.name.map(str::to_owned) else { return Ok(selected) };
    if selected.is_empty() {
        let exists = is_volume || state.service_named(&name).is_some();
        return Err(match request.source {
            _ if !exists => MoveError::NotFound(name),
            Some(source) => MoveError::NotOnSource { name, node: name_of(state, source) },
            None => MoveError::NotPinned(name),
        });
    }
    if is_volume && selected.len() > 1 {
        let nodes = node_names(state, &selected.iter().map(|(_, node)| *node).collect());
        return Err(MoveError::SeveralNodes { volume: name, nodes });
    }
    selected.retain(|(_, node)| Some(*node) != request.target);
    match request.target.filter(|_| selected.is_empty()) {
        Some(target) => Err(MoveError::AlreadyThere { name, node: name_of(state, target) }),
        None => Ok(selected),
    }
}

/// Returns whether a pin has outlived the volume's local data, or the service's use of the volume.
fn is_stale(state: &State, volume: &str, service: &str, pin: &VolumePin) -> bool {
    let is_being_created =
        || state.tasks_of_node(pin.node).any(|task| task.is_live() && mounts(state, task, volume));
    let has_data = match scope_on(state, volume, pin.node) {
        Some(scope) => scope == VolumeScope::Local,
        None => data_fault(state, volume, pin.node).is_none() && is_being_created(),
    };
    !has_data || state.service_named(service).is_some_and(|service| !follows(state, service, volume))
}

fn is_stopping_on_target(state: &State, moving: &VolumeMove) -> bool {
    state.node(moving.target).is_some() && tasks_on(state, moving, moving.target).any(|task| !task.is_live())
}

fn check_nodes(state: &State, moving: &VolumeMove) -> Result<(), MoveError> {
    let is_down = |id: &NodeId| state.node(*id).is_none_or(|node| node.status.state == NodeState::Down);
    match [moving.source, moving.target].into_iter().find(is_down) {
        Some(node) => Err(MoveError::NodeDown(name_of(state, node))),
        None => Ok(()),
    }
}

/// Checks that the source has the volumes, and that everything that uses them follows their pins.
fn check_source(state: &State, moving: &VolumeMove) -> Result<(), MoveError> {
    check_nodes(state, moving)?;
    // The pins of a held service come from a backup, and may name an outdated copy.
    let mut services = services_of(state, &moving.volumes, moving.source).into_values();
    if let Some(held) = services.find(|service| state.is_held(service.id)) {
        return Err(MoveError::Held(held.spec.name.clone()));
    }
    // The target would reject the task, after the service has been stopped.
    let mut unprotected =
        tasks_on(state, moving, moving.source).flat_map(|task| unprotected_mounts_of(state, task));
    if let Some(linked) = unprotected.find(|it| it.reason == Uncovered::Linked) {
        return Err(MoveError::Linked(linked.name()));
    }
    for volume in &moving.volumes {
        let is_pinned = pinned_services(state, volume, moving.source).next().is_some();
        if !is_pinned || !group(state, moving.source, volume).is_subset(&moving.volumes) {
            return Err(MoveError::Changed);
        }
        if state.protection().takeover(volume).is_some() {
            return Err(MoveError::Changed);
        }
        if let Some(fault) = data_fault(state, volume, moving.source) {
            return Err(MoveError::Data(fault));
        }
        if scope_on(state, volume, moving.source) != Some(VolumeScope::Local) {
            return Err(MoveError::NoCopy { volume: volume.clone(), node: name_of(state, moving.source) });
        }
        let task = users(state, volume).find(|task| task.is_live() && !is_pinned_by(state, task, volume));
        let of_container = state.cluster_volume(volume).filter(|it| it.node == Some(moving.source));
        let user = task.map(|task| format!("task {}", task.slot_name()));
        if let Some(user) = user.or_else(|| of_container.map(|_| "cluster containers".to_owned())) {
            return Err(MoveError::InUse { volume: volume.clone(), user });
        }
    }
    Ok(())
}

/// Evaluates every node for each service that moves.
fn verdicts(
    state: &State,
    scheduler: &mut Scheduler,
    moving: &VolumeMove,
    now: Timestamp,
) -> Vec<(String, NodeVerdict)> {
    let mut all = Vec::new();
    let mut services = services_of(state, &moving.volumes, moving.source);
    let partners = Vec::from_iter(services.values().flat_map(|service| network_partners(state, service)));
    services.extend(partners.into_iter().map(|partner| (partner.spec.name.as_str(), partner)));

    for (name, service) in services {
        all.extend(scheduler.explain(state, service, now).into_iter().map(|it| (name.to_owned(), it)));
    }
    all
}

fn check_target(
    state: &State,
    moving: &VolumeMove,
    target: NodeId,
    verdicts: &[(String, NodeVerdict)],
) -> Result<(), MoveError> {
    let has_copy = |volume: &&String| state.volume(volume).is_some_and(|it| it.copies.contains_key(&target));
    if let Some(volume) = moving.volumes.iter().find(has_copy) {
        let directory = state.volume(volume).and_then(|it| it.directory()).map(str::to_owned);
        let (volume, node) = (volume.clone(), name_of(state, target));
        return Err(match directory {
            Some(path) => MoveError::DirectoryExists { volume, node, path },
            None => MoveError::Exists { volume, node },
        });
    }
    let rejection = verdicts.iter().filter(|(_, it)| it.node == target).find_map(|(service, verdict)| {
        // The owner of a network namespace follows the volumes.
        let follows = |filter| matches!(filter, Filter::Volume | Filter::Dependency);
        let rejection = verdict.rejections.iter().find(|it| !follows(it.filter))?;
        Some(format!("the scheduler rejects it for service {service} ({})", rejection.why))
    });
    let rejection = rejection.or_else(|| {
        missing_shared_volume(state, moving, target).map(|name| format!("it has no volume {name}"))
    });
    let is_schedulable = state.node(target).map(Arc::as_ref).is_some_and(Node::is_schedulable);
    match rejection.or_else(|| (!is_schedulable).then(|| "it is not ready and active".to_owned())) {
        Some(why) => {
            let volume = moving.volumes.first().cloned().unwrap_or_default();
            Err(MoveError::Unsuitable { volume, node: name_of(state, target), why })
        }
        None => Ok(()),
    }
}

/// Returns a volume on shared storage that a moving task mounts, and that `target` does not have.
fn missing_shared_volume(state: &State, moving: &VolumeMove, target: NodeId) -> Option<String> {
    let services = services_of(state, &moving.volumes, moving.source).into_values();
    let mut mounted = services.flat_map(|it| Storage::of_slot(it.id, &it.spec, Slot::Replica(1)).volumes);
    let missing = mounted.find(|mount| {
        let is_shared_on = |node| scope_on(state, &mount.name, node) == Some(VolumeScope::Shared);
        is_shared_on(moving.source) && !is_shared_on(target)
    });
    missing.map(|mount| mount.name)
}

/// Stops the tasks on the source. The orchestrator replaces them, and the replacements stay pending
/// until the phase ends.
fn stop_tasks(state: &State, moving: &VolumeMove, now: Timestamp) -> MoveAction {
    let (mut writes, mut is_in_use) = (Vec::new(), false);
    for task in tasks_on(state, moving, moving.source) {
        is_in_use = true;
        let volume = moving.volumes.iter().find(|volume| mounts(state, task, volume));
        let Some(volume) = volume.filter(|_| task.is_live()) else { continue };
        if !is_pinned_by(state, task, volume) {
            let error =
                MoveError::InUse { volume: volume.clone(), user: format!("task {}", task.slot_name()) };
            return MoveAction::Commit(vec![advance(moving, MovePhase::Aborting, &error.to_string())]);
        }
        let reason = format!("volume {volume} is being moved to node {}", name_of(state, moving.target));
        writes.push(Write::TaskDesired(task.id, TaskState::Shutdown));
        writes.push(Write::TaskStopped(
            task.id,
            Box::new(StopRecord { is_routine: true, ..StopRecord::new(now, reason) }),
        ));
    }
    match (is_in_use, writes.is_empty()) {
        (false, _) => MoveAction::Run(MoveJob::Sync),
        (true, true) => MoveAction::Wait,
        (true, false) => MoveAction::Commit(writes),
    }
}

/// Returns whether the target has reported that it has the data of all volumes.
fn has_arrived(state: &State, moving: &VolumeMove) -> bool {
    moving.volumes.iter().all(|volume| data_fault(state, volume, moving.target).is_none())
}

/// Returns whether the container of every task that moved has started.
fn have_started(state: &State, moving: &VolumeMove) -> bool {
    let services = services_of(state, &moving.volumes, moving.target).into_values();
    let mut waiting = services.flat_map(|service| {
        let tasks = state.tasks_of_service(service.id).filter(|task| task.desired <= TaskState::Running);
        tasks.filter(move |task| match task.status.state {
            // A job's failed task is a result. It may never be replaced.
            TaskState::Failed | TaskState::Rejected => {
                task.node_id == Some(moving.target) && !service.spec.mode.is_job()
            }
            other => other < TaskState::Running,
        })
    });
    !waiting.any(|task| moving.volumes.iter().any(|volume| mounts(state, task, volume)))
}
