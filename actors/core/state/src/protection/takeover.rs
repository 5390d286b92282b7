//! Promotes replicas, and replaces volumes with restored backups.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_model::labels::Labels;
use shoal_model::{
    FoundCopy, MovePhase, MoveWrite, Node, NodeId, NodeState, Timestamp, VolumeId, VolumeStamp,
};

use super::consistency::{INCONSISTENT, is_inconsistent};
use super::group::Group;
use super::revert::previous_data;
use crate::plan::Step;
use crate::storage::{CopyCause, Replacement, mounts, node_names, stop_tasks, takeover, users};
use crate::store::{State, Write};
use crate::tables::protection::{ProtectionChange, Takeover, TakeoverData, Work, WorkChange};
use crate::tenancy::meets_constraints;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TakeoverError {
    #[error("volume {0} not found")]
    NotFound(String),
    #[error("volume {0} is not pinned to exactly one node: see `shoal volume ls`")]
    NotPinned(String),
    #[error("volume {0} has no complete replica on a ready node: see `shoal volume replicas {0}`")]
    NoReplica(String),
    #[error("node {node} has no complete replica of volume {volume}: see `shoal volume replicas`")]
    NoReplicaOn { volume: String, node: String },
    #[error("node {0} accepts no tasks: activate it, or choose another node")]
    NotReady(String),
    #[error(
        "node {node} does not satisfy the constraints of service {service}: change them, or choose another node"
    )]
    Constrained { node: String, service: String },
    #[error("node {node} cannot run service {service} ({why}): choose another node")]
    Unschedulable { node: String, service: String, why: String },
    #[error("volume {volume} cannot be copied, and would stay behind: first pin it to node {node}")]
    LeavesVolume { volume: String, node: String },
    #[error("service {service} also mounts volume {volume} on node {node}: stop it, or choose another node")]
    InUse { service: String, volume: String, node: String },
    #[error("volume {0} is being moved: wait for the move, or run `shoal volume cancel {0}`")]
    Moving(String),
    #[error(
        "node {node} still has the current data of volume {volume}: use `shoal volume move`, which loses \
         nothing, or pass --force"
    )]
    SourceWorks { volume: String, node: String },
    #[error("the replica of volume {volume} on node {node} {INCONSISTENT}: pass --force to start on it")]
    InconsistentReplica { volume: String, node: String },
}

/// A replica that can take over.
#[derive(Debug, Clone)]
pub struct Promotion<'a> {
    pub group: Group<'a>,
    pub node: &'a Node,
    /// The time of the replica's recovery point.
    pub at: Timestamp,
}

impl Promotion<'_> {
    /// Returns whether this promotion has been committed before, and has not ended. Its node may
    /// already have turned the replica into the volume.
    #[must_use]
    pub fn is_under_way(&self, state: &State) -> bool {
        self.group.volumes.iter().all(|volume| {
            let takeover = state.protection().takeover(volume);
            takeover.is_some_and(|it| it.node == self.node.id && matches!(it.data, TakeoverData::Replica(_)))
        })
    }

    /// Returns the replica that replaces each volume, for the preflight of the node.
    #[must_use]
    pub fn replacements(&self, state: &State, accepts_inconsistent: bool) -> Vec<Replacement> {
        let replacement = |volume: &String| Replacement {
            volume: volume.clone(),
            replica: state.protection().replica(volume, self.node.id).and_then(|it| Some(it.point?.stamp)),
            accepts_inconsistent,
        };
        self.group.volumes.iter().map(replacement).collect()
    }
}

/// Returns whether the replica of any of a group's volumes on `node` is inconsistent.
#[must_use]
pub fn has_inconsistent_replica(state: &State, group: &Group<'_>, node: NodeId) -> bool {
    group.volumes.iter().any(|volume| {
        let point = state.protection().replica(volume, node).and_then(|replica| replica.point);
        point.is_some_and(|point| is_inconsistent(state, volume, point.consistency))
    })
}

/// Returns the time of writes that a copy from `at` lacks. Writes are assumed to have ended when
/// the leader lost contact with the source.
#[must_use]
pub fn lost_time(state: &State, source: NodeId, at: Timestamp, now: Timestamp) -> Duration {
    let status = state.node(source).map(|node| &node.status);
    let lost_at =
        status.filter(|it| !it.is_connected()).map(|it| it.since).or_else(|| state.removed_at(source));
    lost_at.unwrap_or(now).since(at)
}

/// Selects the replica of a volume on `node`, or else the newest one that can run its services.
///
/// # Errors
/// Returns an error if there is none. Without `force`, also if the source works or the replica is
/// inconsistent.
pub fn promotion<'a>(
    state: &'a State,
    volume: &str,
    node: Option<&'a Node>,
    force: bool,
) -> Result<Promotion<'a>, TakeoverError> {
    state.volume(volume).ok_or_else(|| TakeoverError::NotFound(volume.to_owned()))?;
    let group = Group::of(state, volume).ok_or_else(|| TakeoverError::NotPinned(volume.to_owned()))?;

    let ready = group.holders().into_iter().filter_map(|id| state.node(id));
    let ready = ready.filter(|it| it.status.state == NodeState::Ready && group.point_on(it.id).is_some());
    let rank = |it: &&Node| {
        (check_replaceable(state, volume, it).is_ok(), group.point_on(it.id).map(|point| point.at))
    };
    let node = node.or_else(|| ready.map(AsRef::as_ref).max_by_key(rank));
    let node = node.ok_or_else(|| TakeoverError::NoReplica(volume.to_owned()))?;

    let missing = || TakeoverError::NoReplicaOn { volume: group.name(), node: node.name().to_owned() };
    let at = group.point_on(node.id).ok_or_else(missing)?.at;
    for volume in &group.volumes {
        check_replaceable(state, volume, node)?;
    }

    if !force && group.volumes.iter().all(|volume| group.stamp_of(volume).is_some()) {
        let node = node_names(state, &BTreeSet::from([group.source]));
        return Err(TakeoverError::SourceWorks { volume: group.name(), node });
    }
    if !force && has_inconsistent_replica(state, &group, node.id) {
        return Err(TakeoverError::InconsistentReplica {
            volume: group.name(),
            node: node.name().to_owned(),
        });
    }
    Ok(Promotion { group, node, at })
}

/// Requires that `node` can take over a volume and run its services.
///
/// # Errors
/// Returns the obstacle.
pub fn check_replaceable(state: &State, volume: &str, node: &Node) -> Result<(), TakeoverError> {
    let group = Group::of(state, volume).ok_or_else(|| TakeoverError::NotPinned(volume.to_owned()))?;

    // From these phases on, both nodes of a move have newer data than any replica.
    let mut late =
        state.volume_moves().filter(|it| matches!(it.phase, MovePhase::Sealing | MovePhase::Starting));
    if late.any(|it| it.volumes.contains(volume)) {
        return Err(TakeoverError::Moving(volume.to_owned()));
    }
    if !node.accepts_tied_tasks() {
        return Err(TakeoverError::NotReady(node.name().to_owned()));
    }

    if let Some(other) = group.unsupported.first().filter(|_| node.id != group.source) {
        return Err(TakeoverError::LeavesVolume { volume: other.clone(), node: node.name().to_owned() });
    }

    // Only the tasks of pinned services are stopped.
    let directory = state.volume(volume).and_then(|it| it.directory()).map(|path| format!("{path}/"));
    let is_inside = |source: &str| directory.as_ref().is_some_and(|it| format!("{source}/").starts_with(it));
    let mut live = state.tasks_of_node(node.id).filter(|task| {
        task.is_live()
            && task.occupies_node()
            && (mounts(state, task, volume) || task.status.mounts().iter().any(|it| is_inside(&it.source)))
    });
    if let Some(task) = live.find(|task| state.volume_pin(volume, &task.service_name).is_none()) {
        return Err(TakeoverError::InUse {
            service: task.service_name.to_string(),
            volume: volume.to_owned(),
            node: node.name().to_owned(),
        });
    }

    match group.services.iter().find(|service| !meets_constraints(state, service, node)) {
        Some(service) => Err(TakeoverError::Constrained {
            node: node.name().to_owned(),
            service: service.spec.name.clone(),
        }),
        None => Ok(()),
    }
}

/// Returns the step that pins the volumes to a replica, and restarts their tasks there. If that is
/// already under way, the step only requests another attempt, because a replica can be promoted once.
#[must_use]
pub fn promote(state: &State, promotion: &Promotion<'_>, now: Timestamp) -> Step {
    let Promotion { group, node, at } = promotion;
    if promotion.is_under_way(state) {
        let retry = |volume: &String| Work::Takeover(volume.clone()).write(WorkChange::Requested);
        return Step { writes: group.volumes.iter().map(retry).collect(), ..Step::default() };
    }

    let mut new_data = BTreeMap::new();
    for volume in &group.volumes {
        if let Some(point) = state.protection().replica(volume, node.id).and_then(|replica| replica.point) {
            let data = TakeoverData::Replica(point.stamp);
            new_data.insert(volume.clone(), NewData { data, stamp: point.stamp });
        }
    }

    // A newer replica or backup has writes that the promoted one lacks, so it must not be displaced.
    let mut others = group.holders().into_iter().filter_map(|other| group.point_on(other));
    let continues = group.current_point_on(node.id).is_some()
        && others.all(|other| other.at <= *at)
        && group.volumes.iter().all(|it| state.protection().of(it).backups.succeeded_at <= Some(*at));

    let reason = format!("the replica of volume {} on node {} was promoted", group.name(), node.name());
    take_over(state, &new_data, node.id, continues, &reason, now)
}

/// Returns the step that replaces each volume in `restored` with another volume on `node`, and
/// restarts their tasks there. `new_id` must be random. It identifies data that had no stamp.
#[must_use]
pub fn replace(
    state: &State,
    restored: BTreeMap<String, String>,
    node: NodeId,
    new_id: VolumeId,
    now: Timestamp,
) -> Step {
    let reason = format!("volume {} was restored", Vec::from_iter(restored.keys().cloned()).join(", "));

    let mut new_data = BTreeMap::new();
    for (volume, from) in restored {
        let data = TakeoverData::Restored(from);
        new_data.insert(volume, NewData { data, stamp: VolumeStamp::new(new_id) });
    }
    take_over(state, &new_data, node, false, &reason, now)
}

/// Returns the labels with which a task of the pinned services would create a volume.
#[must_use]
pub fn volume_labels(state: &State, volume: &str) -> Labels {
    let services = Group::of(state, volume).map(|group| group.services).unwrap_or_default();
    let mut mounts = services.into_iter().flat_map(|service| &service.spec.task.container.mounts);
    let mount = mounts.find(|mount| match mount.source.split_once("{{") {
        Some((prefix, _)) => volume.starts_with(prefix),
        None => mount.source == volume,
    });
    mount.map(|mount| mount.volume_labels.clone()).unwrap_or_default()
}

/// The data that takes the place of a volume.
struct NewData {
    data: TakeoverData,
    /// The stamp that the data has before the takeover.
    stamp: VolumeStamp,
}

fn take_over(
    state: &State,
    volumes: &BTreeMap<String, NewData>,
    node: NodeId,
    continues: bool,
    reason: &str,
    now: Timestamp,
) -> Step {
    let mut step = Step::default();
    for moving in state.volume_moves() {
        let is_early = matches!(moving.phase, MovePhase::Copying | MovePhase::Syncing);
        if is_early && moving.volumes.iter().any(|volume| volumes.contains_key(volume)) {
            let abort = MoveWrite::Advance {
                id: moving.id,
                from: moving.phase,
                to: MovePhase::Aborting,
                message: reason.to_owned(),
            };
            step.writes.push(Write::VolumeMove(Box::new(abort)));
        }
    }

    let tasks: BTreeMap<_, _> =
        volumes.keys().flat_map(|volume| users(state, volume)).map(|task| (task.id, task)).collect();
    let is_pinned = |service: &str| volumes.keys().any(|volume| state.volume_pin(volume, service).is_some());
    stop_tasks(&mut step, tasks.into_values().filter(|task| is_pinned(&task.service_name)), reason, now);

    let directory = |name: &String| {
        let path = state.volume(name)?.directory().filter(|path| !path.contains("{{"))?;
        Some((name.clone(), path.to_owned()))
    };
    let directories: BTreeMap<_, _> = volumes.keys().filter_map(directory).collect();

    for (name, NewData { data, stamp }) in volumes {
        let claim = state.volume(name).and_then(|volume| {
            takeover(volume, volume.pins.keys().next()?, FoundCopy::Stamped(*stamp)).stamp
        });
        let stamp = VolumeStamp { used_at: stamp.used_at, ..claim.unwrap_or(*stamp) };
        let takeover = Takeover {
            node,
            data: data.clone(),
            stamp,
            replaced_name: CopyCause::Replaced.name(name, now),
            previous: previous_data(state, name),
            reverts: None,
            directories: directories.clone(),
        };
        step.writes.push(ProtectionChange::TakeOver { takeover, continues }.of(name));

        // The last backup has the replaced data, and must not remain the default.
        if Group::of(state, name).is_some_and(|group| group.policy.backup.is_some()) {
            step.writes.push(Work::Backup(name.clone()).write(WorkChange::Requested));
        }
    }
    step
}
