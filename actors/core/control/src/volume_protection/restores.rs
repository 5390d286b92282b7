//! Replaces the volumes of a group with a backup, or with their set-aside copies.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_model::{Node, NodeId, NodeState, RestoreId, Timestamp, VolumeId};
use shoal_state::plan::Step;
use shoal_state::protection::{
    Group, Restore, RestoreRequest, RestoreResult, RestoreWrite, TakeoverError, WorkStatus,
    check_replaceable, replace,
};
use shoal_state::releases::data_restored;
use shoal_state::storage::{Replacement, SetAside, copy_identity, node_names};
use shoal_state::store::{State, Write};

use super::{
    Doubt, Inventory, Job, Planner, PreflightPlan, SelectionError, Snapshot, Volumes, Wanted, plan_preflight,
    select_backup,
};

/// The number of attempts that may fail because a node or the destination does not respond.
const ATTEMPTS_MAX: u32 = 3;
/// Time for which the node of a restore may be unavailable, as during a reboot.
const NODE_DELAY_MAX: Duration = Duration::from_secs(120);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    #[error(transparent)]
    Selection(#[from] SelectionError),
    #[error(transparent)]
    Takeover(#[from] TakeoverError),
    #[error("{0}: {remedy}, or pass --force to use it", remedy = .0.remedy())]
    Doubt(Doubt),
    #[error(
        "the restored data lacks volume {volume}, which would stay on another node: first run `shoal volume \
         move {volume} {node}`, or pin it to {node} if its node is lost"
    )]
    LeavesVolume { volume: String, node: String },
    #[error("volume {0} is already being restored: wait for that, or run `shoal volume cancel {0}`")]
    Busy(String),
    #[error("too many restores are in progress: wait until one has ended")]
    TooMany,
    #[error("volume {0} was moved or replaced after the restore was requested: request it again")]
    Changed(String),
    #[error(
        "volume {volume} has no set-aside copy {copy}: see `shoal volume inspect {volume}`. A node that was \
         down during a failover sets its data aside when it returns"
    )]
    UnknownCopy { volume: String, copy: String },
    #[error("copy {0} may have only some files of its volume: read them with `shoal volume export {0}`")]
    PartialCopy(String),
    #[error(
        "copy {copy} is not on the node of its volume, but on {nodes}: pass --node to move the services there"
    )]
    DistantCopy { copy: String, nodes: String },
    #[error("node {0} has returned with the volume's latest data")]
    SourceReturned(String),
}

/// Volumes on one node that take the place of those of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Swap {
    pub node: NodeId,
    /// The name of the new data, for each volume.
    pub sources: BTreeMap<String, String>,
    /// The time of the new data, if it is known.
    pub data_at: Option<Timestamp>,
}

impl Swap {
    /// Plans the return of a volume to its set-aside `copy`, and of its group to the copies that were
    /// set aside with that.
    ///
    /// # Errors
    /// Fails unless `node` has the copy, and can run the services. It defaults to the volume's own node,
    /// because any worker can report a volume with such a name.
    pub fn to_copy(
        state: &State,
        volume: &str,
        copy: &str,
        node: Option<NodeId>,
    ) -> Result<Self, RestoreError> {
        let unknown = || RestoreError::UnknownCopy { volume: volume.to_owned(), copy: copy.to_owned() };
        let named = SetAside::of(state, copy).filter(|it| it.volume == volume).ok_or_else(unknown)?;
        if !named.cause.is_complete() {
            return Err(RestoreError::PartialCopy(copy.to_owned()));
        }

        let group = Group::of(state, volume).ok_or_else(|| TakeoverError::NotPinned(volume.to_owned()))?;
        let holders =
            |name: &str| state.volume(name).map(|it| BTreeSet::from_iter(it.copies.keys().copied()));

        let nodes = holders(copy).unwrap_or_default();
        let node = match node {
            Some(node) if nodes.contains(&node) => node,
            Some(_) => return Err(unknown()),
            None if nodes.contains(&group.source) => group.source,
            None => {
                return Err(RestoreError::DistantCopy {
                    copy: copy.to_owned(),
                    nodes: node_names(state, &nodes),
                });
            }
        };

        let mut sources: BTreeMap<_, _> =
            group.volumes.iter().map(|it| (it.clone(), named.sibling(it))).collect();
        sources.retain(|_, name| {
            SetAside::of(state, name).is_some() && holders(name).is_some_and(|nodes| nodes.contains(&node))
        });

        let swap = Self { node, sources, data_at: named.at };
        check_replacement(state, &swap.volumes(), node)?;
        Ok(swap)
    }

    #[must_use]
    pub fn volumes(&self) -> Volumes {
        self.sources.keys().cloned().collect()
    }

    /// Returns the step that starts the takeover. `new_id` must be random.
    ///
    /// # Errors
    /// Fails if the node can no longer take over the volumes.
    pub fn step(&self, state: &State, new_id: VolumeId, now: Timestamp) -> Result<Step, RestoreError> {
        check_replacement(state, &self.volumes(), self.node)?;

        let mut step = replace(state, self.sources.clone(), self.node, new_id, now);
        step.writes.extend(self.sources.keys().filter_map(|name| data_restored(state, name, self.data_at?)));
        Ok(step)
    }
}

/// The backups that a request selects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestorePlan {
    /// Starts with the backup of the requested volume.
    pub parts: Vec<RestorePart>,
    /// The other volumes of the backup that no service uses anymore. They are not restored.
    pub dropped: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestorePart {
    pub snapshot: Snapshot,
    /// The volume that the snapshot becomes.
    pub volume: String,
}

impl RestorePlan {
    /// Selects the backups, and checks the node.
    ///
    /// # Errors
    /// Returns the reason why the request cannot be carried out in this state.
    pub fn new(
        state: &State,
        inventory: &Inventory,
        request: &RestoreRequest,
        now: Timestamp,
    ) -> Result<Self, RestoreError> {
        let RestoreRequest { volume, backup, node, new_name, is_forced } = request;
        let wanted = Wanted { volume, id: backup.as_deref(), whole_group: new_name.is_none() };
        let selected = select_backup(inventory, state, wanted, now)?;

        if let Some(name) = new_name {
            let node = node_of(state, *node)?;
            if !can_hold_volumes(node) {
                return Err(TakeoverError::NotReady(node.name().to_owned()).into());
            }
            let parts = selected.into_iter().map(|snapshot| RestorePart { snapshot, volume: name.clone() });
            return Ok(Self { parts: parts.collect(), dropped: Vec::new() });
        }

        let is_pinned = |name: &String| state.volume(name).is_some_and(|it| !it.pins.is_empty());
        if !is_pinned(volume) {
            return Err(TakeoverError::NotPinned(volume.clone()).into());
        }
        let (used, dropped): (Vec<_>, Vec<_>) =
            selected.into_iter().partition(|it| it.volume.as_ref().is_some_and(is_pinned));

        if !is_forced && let Some(doubt) = Doubt::about_replacement(state, &used, &inventory.snapshots) {
            return Err(RestoreError::Doubt(doubt));
        }

        let part = |snapshot: Snapshot| Some(RestorePart { volume: snapshot.volume.clone()?, snapshot });
        let plan = Self {
            parts: used.into_iter().filter_map(part).collect(),
            dropped: dropped.into_iter().filter_map(|it| it.volume).collect(),
        };
        check_replacement(state, &plan.volumes(), *node)?;
        Ok(plan)
    }

    #[must_use]
    pub fn volumes(&self) -> Volumes {
        self.parts.iter().map(|part| part.volume.clone()).collect()
    }
}

/// Returns whether a node can create volumes now.
#[must_use]
pub fn can_hold_volumes(node: &Node) -> bool {
    node.status.state == NodeState::Ready && !node.runs_processes()
}

fn node_of(state: &State, id: NodeId) -> Result<&Node, TakeoverError> {
    state.node(id).map(|node| &**node).ok_or_else(|| TakeoverError::NotReady(id.to_string()))
}

/// Requires that `node` can take over `volumes`, without separating them from their groups.
fn check_replacement(state: &State, volumes: &Volumes, node: NodeId) -> Result<(), RestoreError> {
    let node = node_of(state, node)?;

    for volume in volumes {
        check_replaceable(state, volume, node)?;

        let group = Group::of(state, volume).filter(|group| group.source != node.id);
        if let Some(left) = group.and_then(|group| group.volumes.difference(volumes).next().cloned()) {
            return Err(RestoreError::LeavesVolume { volume: left, node: node.name().to_owned() });
        }
    }
    Ok(())
}

/// Plans the checks that `node` must pass before restored data replaces `volumes`.
///
/// # Errors
/// Fails if the node is gone, or cannot run the services.
pub fn plan_restore_preflight(
    state: &State,
    volumes: Volumes,
    node: NodeId,
    now: Timestamp,
) -> Result<PreflightPlan, TakeoverError> {
    let replacement = |volume| Replacement { volume, replica: None, accepts_inconsistent: false };
    plan_preflight(state, node_of(state, node)?, volumes.into_iter().map(replacement).collect(), now)
}

/// Returns the record of a new restore that may create or replace `volumes`.
///
/// # Errors
/// Fails if one of them is already being restored.
pub fn new_restore(
    state: &State,
    id: RestoreId,
    request: RestoreRequest,
    volumes: Volumes,
) -> Result<Restore, RestoreError> {
    let protection = state.protection();
    if let Some(busy) = volumes.iter().find(|volume| protection.restore_of(volume).is_some()) {
        return Err(RestoreError::Busy(busy.clone()));
    }
    if protection.unfinished_restores().count() >= Restore::COUNT_MAX {
        return Err(RestoreError::TooMany);
    }

    let claim = |name: &str| state.volume(name)?.pins.values().find_map(|pin| pin.claim.stamp);
    Ok(Restore {
        id,
        request,
        volumes: volumes.into_iter().map(|name| (name.clone(), claim(&name))).collect(),
        epoch: state.recovery().map(|recovery| recovery.epoch),
        lost_node: None,
        status: WorkStatus::default(),
        failed_attempts: 0,
        result: None,
    })
}

/// Requires that `volumes` still have the data whose replacement was confirmed.
///
/// # Errors
/// Returns the first volume that has other data, or that the request did not cover, or the lost node
/// that has returned.
pub fn check_unchanged(state: &State, restore: &Restore, volumes: &Volumes) -> Result<(), RestoreError> {
    if let Some((id, down_since)) = restore.lost_node
        && let Some(node) =
            state.node(id).filter(|it| it.status.since != down_since || it.status.is_connected())
    {
        return Err(RestoreError::SourceReturned(node.name().to_owned()));
    }

    let is_unchanged = |name: &&String| {
        let mut pins = state.volume(name).into_iter().flat_map(|it| it.pins.values());
        restore.volumes.get(*name).is_some_and(|confirmed| {
            confirmed.is_none() || pins.all(|pin| copy_identity(pin.claim.stamp) == copy_identity(*confirmed))
        })
    };

    match volumes.iter().find(|name| !is_unchanged(name)) {
        Some(changed) => Err(RestoreError::Changed(changed.clone())),
        None => Ok(()),
    }
}

/// Returns the write that ends a restore without a change.
#[must_use]
pub fn fail_restore(id: RestoreId, cause: impl Into<String>) -> Write {
    RestoreWrite::End(id, RestoreResult::Failed(cause.into())).into()
}

impl Planner<'_> {
    pub(super) fn restore(&mut self, restore: &Restore) {
        match self.failure_of_restore(restore) {
            Some(cause) => self.commit([fail_restore(restore.id, cause)]),
            None if self.is_ready(restore.request.node) => self.run_now(Job::Restore(restore.id)),
            None => {}
        }
    }

    fn failure_of_restore(&mut self, restore: &Restore) -> Option<String> {
        let state = self.state;
        if restore.epoch != state.recovery().map(|recovery| recovery.epoch) {
            return Some("the cluster itself was restored after the request".to_owned());
        }
        if let Err(error) = check_unchanged(state, restore, &restore.volumes.keys().cloned().collect()) {
            return Some(error.to_string());
        }
        if restore.failed_attempts >= ATTEMPTS_MAX {
            return Some(restore.status.failure.clone().map(|it| it.message).unwrap_or_default());
        }

        let Some(node) = state.node(restore.request.node) else {
            return Some("its node was removed".to_owned());
        };
        let is_lost = !self.is_ready(node.id) && self.has_waited(node.status.since, NODE_DELAY_MAX);
        is_lost.then(|| format!("node {} is not ready", node.name()))
    }
}
