//! Places, updates and removes the replicas of a group.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use shoal_model::{FoundCopy, Node, NodeId, Timestamp};
use shoal_state::protection::{Failure, Group, ProtectionChange, WorkStatus, copy_age_max, groups};
use shoal_state::storage::{CopyCause, set_aside_copies};
use shoal_state::store::{State, Write};

use super::{Job, JobVersion, PlannedJob, Planner, Volumes, is_ready, spec_version};
use crate::scheduler::{Filter, NodeVerdict, Scheduler};

/// Time for which a replica's node may be unavailable before another node gets a replica.
pub const REPLACE_DELAY: Duration = Duration::from_secs(600);
/// Maximum number of replicas beyond the requested ones, while some are being replaced.
const SPARE_REPLICAS_MAX: usize = 3;

/// Returns the failures of the last update of a group's replicas on `node`.
pub(super) fn update_failures<'a>(
    state: &'a State,
    group: &'a Group<'_>,
    node: NodeId,
) -> impl Iterator<Item = &'a Failure> {
    let replicas = group.volumes.iter().filter_map(move |volume| state.protection().replica(volume, node));
    replicas.filter_map(|replica| replica.updates.failure.as_ref())
}

/// Returns the writes that record an empty replica on `node` for each volume that has none there.
#[must_use]
pub fn add_replicas(state: &State, volumes: &Volumes, node: NodeId) -> Vec<Write> {
    let missing = volumes.iter().filter(|volume| state.protection().replica(volume, node).is_none());
    missing.map(|volume| ProtectionChange::ResetReplica(node).of(volume)).collect()
}

/// Returns the points of a volume that `node` no longer needs once it has kept `newest`.
///
/// The one before stays too, because the damage of an update can be noticed after the next one. The
/// volume has continued the data of all of them, so none has writes of its own.
#[must_use]
pub fn outdated_points(state: &State, volume: &str, node: NodeId, newest: &str) -> Vec<String> {
    let mut points = set_aside_copies(state, volume);
    points.retain(|it| {
        it.cause == CopyCause::ImageUpdate
            && it.name < newest
            && state.volume(it.name).is_some_and(|known| known.found_on(node) == FoundCopy::Unstamped)
    });

    points.pop();
    points.into_iter().map(|it| it.name.to_owned()).collect()
}

impl Planner<'_> {
    /// Returns the nodes whose replicas count toward the requested number, the best first.
    pub(super) fn usable_replicas(&mut self, group: &Group<'_>) -> Vec<NodeId> {
        let state = self.state;
        let mut usable = Vec::new();
        for node in group.holders().into_iter().filter_map(|id| state.node(id)) {
            let is_full = update_failures(state, group, node.id).any(|failure| failure.is_disk_fault);
            let is_gone = !self.is_ready(node.id) && self.has_waited(node.status.since, REPLACE_DELAY);
            if group.suits(node) && !is_full && !is_gone {
                usable.push(node.id);
            }
        }

        usable.sort_by_key(|node| {
            let at = group.current_point_on(*node).map(|point| point.at);
            (at.is_none(), !self.is_ready(*node), Reverse(at))
        });
        usable.truncate(group.policy.replicas);
        usable
    }

    /// Plans the rounds of a group whose source has its data.
    pub(super) fn update_replicas(&mut self, group: &Group<'_>, replicas: &[NodeId]) {
        let protection = self.state.protection();
        let volumes = &group.volumes;
        let version = JobVersion { spec_version: spec_version(group), requested_at: None };

        for target in self.place(group, replicas) {
            if target == group.source || !self.is_ready(target) {
                continue;
            }

            let updates = |volume: &String| Some(&protection.replica(volume, target)?.updates);
            let Some(updates) = volumes.iter().map(updates).collect::<Option<Vec<_>>>() else {
                self.commit(add_replicas(self.state, volumes, target));
                continue;
            };

            let due_at = match group.current_point_on(target) {
                Some(_) => updates.into_iter().map(|it| self.due_at(it, group.policy.replica_interval)).min(),
                None => Some(self.now),
            };
            let job = Job::Replicate { volumes: volumes.clone(), source: group.source, target };
            self.plan.jobs.push(PlannedJob { job, due_at, version });

            let job = Job::FetchImages { volumes: volumes.clone(), node: target };
            self.plan.jobs.push(PlannedJob { job, due_at: Some(self.now), version });
        }
    }

    /// Plans the requested copy of the newest recovery point. A failed one needs a new request.
    pub(super) fn keep_point(&mut self, group: &Group<'_>) {
        let is_requested = |volume: &String| {
            let status = &self.state.protection().of(volume).kept_point;
            status.requested_at.is_some() && status.failure.is_none()
        };
        if !group.volumes.iter().any(is_requested) {
            return;
        }

        let points = group.holders().into_iter().filter_map(|it| Some((group.current_point_on(it)?.at, it)));
        if let Some((_, node)) = points.max().filter(|(_, node)| self.is_ready(*node)) {
            self.run_now(Job::KeepPoint { volumes: group.volumes.clone(), node });
        }
    }

    /// Has the nodes look for their replicas, while no round can show that they exist.
    pub(super) fn check_replicas(&mut self, group: &Group<'_>) {
        for node in group.holders() {
            for volume in &group.volumes {
                if self.is_ready(node) && self.state.protection().replica(volume, node).is_some() {
                    self.run_now(Job::CheckReplica { volume: volume.clone(), node });
                }
            }
        }
    }

    /// Adds a missing replica, and removes those that are no longer needed. Returns the nodes whose
    /// replicas stay.
    fn place(&mut self, group: &Group<'_>, replicas: &[NodeId]) -> BTreeSet<NodeId> {
        let holders = group.holders();
        let requested = group.policy.replicas;
        if replicas.len() < requested
            && holders.len() < requested + SPARE_REPLICAS_MAX
            && let Some(node) = choose_node(self.state, group, &holders, self.now)
        {
            self.commit(add_replicas(self.state, &group.volumes, node));
        }

        let mut kept = BTreeSet::new();
        for node in holders {
            if self.is_needed(group, replicas, node) {
                kept.insert(node);
            } else if self.is_ready(node) {
                self.remove_replica(group, node);
            }
        }
        kept
    }

    /// Returns whether the replica on `node` has to stay. It does until enough ready nodes have
    /// data that is at least as new.
    fn is_needed(&self, group: &Group<'_>, replicas: &[NodeId], node: NodeId) -> bool {
        let time_on = |node: NodeId| group.current_point_on(node).map(|point| point.at);
        let replaces = |other: NodeId| time_on(other).is_some_and(|at| Some(at) >= time_on(node));
        let newer = replicas.iter().filter(|other| self.is_ready(**other) && replaces(**other)).count();

        if node == group.source {
            // A backup that is due may have fallen back to this copy.
            self.next_backup_at(group).is_some_and(|at| newer == 0 || at <= self.now)
        } else {
            replicas.contains(&node) || newer < group.policy.replicas
        }
    }

    fn remove_replica(&mut self, group: &Group<'_>, node: NodeId) {
        for volume in &group.volumes {
            let record = self.state.protection().of(volume);
            let Some(replica) = record.replicas.get(&node) else { continue };

            let stamps = replica.point.map(|point| point.stamp).zip(group.stamp_of(volume));
            let is_other_data =
                stamps.is_some_and(|(own, current)| !record.lineage_of(current).contains(own));
            let newest = record.replicas.values().filter_map(|it| it.point).max_by_key(|point| point.at);
            let has_last_files = replica.point.is_some_and(|point| point.has_files)
                && newest.is_some_and(|point| !point.has_files && point.kept_at.is_none());

            let keeps_data = is_other_data || has_last_files;
            if replica.point.is_some() && !keeps_data {
                // No later plan may rely on files that are being deleted.
                self.commit([ProtectionChange::ResetReplica(node).of(volume)]);
            } else {
                self.run_now(Job::RemoveReplica { volume: volume.clone(), node, keeps_data });
            }
        }
    }
}

/// Returns the suitable node with the fewest replicas.
fn choose_node(
    state: &State,
    group: &Group<'_>,
    holders: &BTreeSet<NodeId>,
    now: Timestamp,
) -> Option<NodeId> {
    let is_free = |node: &Node| node.is_schedulable() && group.suits(node) && !holders.contains(&node.id);
    let mut nodes: BTreeSet<NodeId> = state.nodes().filter(|it| is_free(it)).map(|it| it.id).collect();
    nodes.retain(|node| state.has_reported_volumes(*node) && is_ready(state, *node));
    if nodes.is_empty() {
        return None;
    }

    let mut scheduler = Scheduler::new(state);
    let mut verdicts: Vec<NodeVerdict> = Vec::new();
    for service in &group.services {
        verdicts.extend(scheduler.explain(state, service, now));
    }
    for verdict in &verdicts {
        if verdict.rejections.iter().any(|rejection| rejection.filter != Filter::Volume) {
            nodes.remove(&verdict.node);
        }
    }

    let load = |node: &NodeId| {
        let replicas = state.protection().volumes.values().filter(|it| it.replicas.contains_key(node));
        (replicas.count(), verdicts.iter().find(|it| it.node == *node).map(|it| it.tasks))
    };
    nodes.into_iter().min_by_key(load)
}

/// A replica that a group needs, and that has yet to be created or brought up to date.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingReplica {
    pub volumes: Volumes,
    pub node: NodeId,
    pub updates: WorkStatus,
}

/// Returns the next replica of each group that has too few fresh ones. It omits those that cannot
/// be made now, so that a caller can wait until none is left.
#[must_use]
pub fn pending_replicas(state: &State, now: Timestamp) -> Vec<PendingReplica> {
    let all = groups(state);
    let working = all.iter().filter(|group| group.round(group.source).is_some());
    working.filter_map(|group| pending_replica(state, group, now)).collect()
}

fn pending_replica(state: &State, group: &Group<'_>, now: Timestamp) -> Option<PendingReplica> {
    let age_max = copy_age_max(group.policy.replica_interval);
    let is_usable = |id: &NodeId| is_ready(state, *id) && state.node(*id).is_some_and(|it| group.suits(it));
    let is_fresh = |id: &NodeId| {
        group.current_point_on(*id).is_some_and(|point| now.since(point.at) <= age_max)
            && update_failures(state, group, *id).next().is_none()
    };

    let holders = group.holders();
    let (fresh, late): (Vec<_>, Vec<_>) = holders.iter().copied().filter(is_usable).partition(is_fresh);
    if fresh.len() >= group.policy.replicas {
        return None;
    }

    let node = late.into_iter().min_by_key(|node| update_failures(state, group, *node).count());
    let node = node.or_else(|| choose_node(state, group, &holders, now))?;
    let replica = state.protection().replica(group.volumes.first()?, node);
    let updates = replica.map(|it| it.updates.clone()).unwrap_or_default();
    Some(PendingReplica { volumes: group.volumes.clone(), node, updates })
}
