//! The volumes that share their recovery points.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_model::labels::{PointCommands, ProtectionPolicy};
use shoal_model::{
    Availability, Node, NodeId, NodeState, Service, Task, TaskId, Timestamp, VolumeScope, VolumeStamp,
};

use super::commands::commands_of;
use crate::storage::{Round, RoundVolume, VolumeError, group, mounts, scope_on, services_of};
use crate::store::State;
use crate::tables::protection::RecoveryPoint;
use crate::tenancy::meets_constraints;

/// The volumes on one node that tasks mount together.
#[derive(Debug, Clone)]
pub struct Group<'a> {
    state: &'a State,
    pub source: NodeId,
    pub volumes: BTreeSet<String>,
    /// The other volumes of these tasks, which cannot be copied.
    pub unsupported: BTreeSet<String>,
    /// The existing services that are pinned by the volumes.
    pub services: Vec<&'a Service>,
    pub policy: ProtectionPolicy,
}

/// Returns the groups that should have replicas or backups, or that still have replicas.
#[must_use]
pub fn groups(state: &State) -> Vec<Group<'_>> {
    let requesting = state.services().filter(|it| ProtectionPolicy::of(&it.spec.labels).is_some());
    let requesting: BTreeSet<&str> = requesting.map(|service| service.spec.name.as_str()).collect();

    let mut groups = Vec::new();
    let mut seen = BTreeSet::new();
    for (name, volume) in state.volumes() {
        let has_replicas = state.protection().volumes.get(name).is_some_and(|it| !it.replicas.is_empty());
        let is_requested = volume.pins.keys().any(|service| requesting.contains(service.as_str()));
        if (has_replicas || is_requested)
            && !seen.contains(name)
            && let Some(group) = Group::of(state, name)
        {
            seen.extend(group.volumes.iter().cloned());
            groups.push(group);
        }
    }
    groups
}

/// Returns the node that a local volume is pinned to, if there is exactly one.
fn home(state: &State, volume: &str) -> Option<NodeId> {
    let mut nodes = state.volume(volume)?.pins.values().map(|pin| pin.node);
    let first = nodes.next().filter(|node| scope_on(state, volume, *node) != Some(VolumeScope::Shared))?;
    nodes.all(|node| node == first).then_some(first)
}

/// Returns whether a volume was created with driver options, so that its node cannot read it. The
/// engine ignores them for a volume that already exists, which then has a stamp.
fn has_driver_options(state: &State, services: &[&Service], node: NodeId, volume: &str) -> bool {
    let all = services.iter().flat_map(|service| &service.spec.task.container.mounts);
    let mut drivers = all.filter(|it| it.source == volume).filter_map(|it| it.volume_driver.as_ref());
    drivers.any(|(_, options)| !options.is_empty())
        && state.volume(volume).is_some_and(|it| it.claim_on(node).stamp.is_none())
}

impl<'a> Group<'a> {
    /// Returns the group of a volume, or `None` unless all of it is pinned to exactly one node. A
    /// volume that cannot be copied has no group.
    #[must_use]
    pub fn of(state: &'a State, volume: &str) -> Option<Self> {
        let source = home(state, volume)?;
        let volumes = group(state, source, volume);
        if volumes.iter().any(|volume| home(state, volume).is_none()) {
            return None;
        }

        let services: Vec<_> = services_of(state, &volumes, source).into_values().collect();
        let policies = services.iter().filter_map(|service| ProtectionPolicy::of(&service.spec.labels));
        let policy = policies.reduce(ProtectionPolicy::merge).unwrap_or_default();

        let (unsupported, volumes): (BTreeSet<String>, BTreeSet<String>) =
            volumes.into_iter().partition(|name| has_driver_options(state, &services, source, name));
        (!unsupported.contains(volume)).then_some(Self {
            state,
            source,
            volumes,
            unsupported,
            services,
            policy,
        })
    }

    /// Returns the names of the volumes, for messages.
    #[must_use]
    pub fn name(&self) -> String {
        Vec::from_iter(self.volumes.iter().map(String::as_str)).join(", ")
    }

    /// Returns the nodes that have a replica of any of the volumes, complete or not.
    #[must_use]
    pub fn holders(&self) -> BTreeSet<NodeId> {
        let records = self.volumes.iter().filter_map(|volume| self.state.protection().volumes.get(volume));
        records.flat_map(|record| record.replicas.keys().copied()).collect()
    }

    /// Returns the oldest point on `node`, if it has one for each volume.
    #[must_use]
    pub fn point_on(&self, node: NodeId) -> Option<RecoveryPoint> {
        let points = self.volumes.iter().map(|volume| self.state.protection().replica(volume, node)?.point);
        points.collect::<Option<Vec<_>>>()?.into_iter().min_by_key(|point| point.at)
    }

    /// Like [`Self::point_on`], but only if the volumes still continue the data of those points.
    #[must_use]
    pub fn current_point_on(&self, node: NodeId) -> Option<RecoveryPoint> {
        let is_continued = |volume: &String| {
            let record = self.state.protection().of(volume);
            let claimed = self.state.volume(volume)?.claim_on(self.source).stamp?;
            let point = record.replicas.get(&node)?.point?;
            Some(record.lineage_of(claimed).contains(point.stamp))
        };
        self.point_on(node).filter(|_| self.volumes.iter().all(|volume| is_continued(volume) == Some(true)))
    }

    /// Returns whether a scheduled backup can use the present point on `node`, without another
    /// pause.
    #[must_use]
    pub fn is_fresh_for_backup(&self, node: NodeId, now: Timestamp) -> bool {
        let Some(point) = self.current_point_on(node) else { return false };
        let Some(backup) = &self.policy.backup else { return false };

        let is_scheduled = |volume: &String| {
            let status = &self.state.protection().of(volume).backups;
            status.requested_at.is_none() && status.succeeded_at < Some(point.at)
        };
        let age_max = self.policy.replica_interval.saturating_mul(2).min(backup.interval / 2);
        node != self.source && self.volumes.iter().all(is_scheduled) && now.since(point.at) <= age_max
    }

    /// Returns whether the services could run on another node, apart from its current load. A node
    /// that has its own volume with one of the names is not suitable.
    #[must_use]
    pub fn suits(&self, node: &Node) -> bool {
        node.id != self.source
            && node.spec.availability != Availability::Drain
            && !node.runs_processes()
            && self.services.iter().all(|service| meets_constraints(self.state, service, node))
            && self.volumes.iter().all(|volume| scope_on(self.state, volume, node.id).is_none())
    }

    /// Returns the tasks on `node` that mount one of the volumes and are not known to have stopped.
    pub fn tasks_on(&self, node: NodeId) -> impl Iterator<Item = &'a Arc<Task>> {
        let uses = |task: &Task| self.volumes.iter().any(|volume| mounts(self.state, task, volume));
        self.state.tasks_of_node(node).filter(move |task| task.occupies_node() && uses(task))
    }

    /// Returns the stamp of a volume if the source is ready and has its current data.
    #[must_use]
    pub fn stamp_of(&self, name: &str) -> Option<VolumeStamp> {
        let is_ready = self.state.node(self.source)?.status.state == NodeState::Ready
            && !self.state.is_suspended(self.source)
            && !self.services.iter().any(|service| self.state.is_held(service.id));
        let volume = self.state.volume(name).filter(|it| is_ready && it.fault_on(self.source).is_none())?;
        volume.found_on(self.source).stamp().filter(|stamp| !stamp.is_sealed)
    }

    /// Returns the round that updates the replicas on `target`, or `None` if the source cannot
    /// provide the data now. It lacks the [commands](Self::commands), which only the source gets.
    #[must_use]
    pub fn round(&self, target: NodeId) -> Option<Round> {
        let volumes =
            self.volumes.iter().map(|name| self.round_volume(name, target)).collect::<Option<_>>()?;

        Some(Round {
            target,
            volumes,
            pause: self.policy.pause,
            commands: BTreeMap::new(),
            min_version: Some(self.state.needs()),
        })
    }

    /// Returns the commands that the source has to run in a round.
    ///
    /// # Errors
    /// Fails if one of them is not allowed. Skipping it could leave an old dump in the copy.
    pub fn commands(&self) -> Result<BTreeMap<TaskId, PointCommands>, VolumeError> {
        let mut commands = BTreeMap::new();
        for task in self.tasks_on(self.source) {
            commands.extend(commands_of(self.state, task)?.map(|own| (task.id, own)));
        }
        Ok(commands)
    }

    fn round_volume(&self, name: &str, target: NodeId) -> Option<RoundVolume> {
        let stamp = self.stamp_of(name)?;
        let record = self.state.protection().of(name);
        let lineage = record.lineage_of(stamp);

        let has_point = record.replicas.get(&target).is_some_and(|replica| replica.point.is_some());
        let mut points = record.replicas.values().filter_map(|replica| replica.point);
        let has_files = points.any(|point| point.has_files && lineage.contains(point.stamp));
        Some(RoundVolume { name: name.to_owned(), stamp, lineage, has_point, has_files })
    }
}
