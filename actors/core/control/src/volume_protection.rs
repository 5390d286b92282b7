//! Decides where volumes have replicas, when they are updated, backed up and promoted, and when
//! they are removed. See [`shoal_state::protection`] for the terms.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use shoal_model::labels::written_volumes;
use shoal_model::units::format_duration;
use shoal_model::{AuditRecord, MovePhase, Node, NodeId, NodeState, ObjectId, Timestamp};
use shoal_state::failure_policy::{COLD_START_GRACE, fence_time};
use shoal_state::plan::Step;
use shoal_state::protection::{
    Group, Offsite, Promotion, ProtectionChange, TakeoverData, VolumeProtection, Work, WorkChange,
    WorkStatus, check_replaceable, groups, lost_time, promote,
};
use shoal_state::storage::mounts;
use shoal_state::store::{Expect, State, Write};

use crate::scheduler::{Filter, NodeVerdict, Scheduler};

/// Time for which a replica's node may be unavailable before another node gets a replica.
pub const REPLACE_DELAY: Duration = Duration::from_secs(600);
/// Time for which a source must be unreachable before a promotion, even if no task runs on it.
const PROMOTE_DELAY_MIN: Duration = Duration::from_secs(15);
/// Age of a service at which an earlier backup is repeated. That backup can have a half-initialized
/// database, and would be the only one for a whole interval.
const SETUP_TIME: Duration = Duration::from_secs(600);
/// Maximum number of replicas beyond the requested ones, while some are being replaced.
const SPARE_REPLICAS_MAX: usize = 3;

/// The names of a group's volumes.
pub type Volumes = BTreeSet<String>;

/// Work that the leader has nodes or restic do.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Job {
    /// Carries out the takeover that starts this generation.
    TakeOver {
        volume: String,
        node: NodeId,
        generation: u64,
    },
    /// Runs a round.
    Replicate {
        volumes: Volumes,
        source: NodeId,
        target: NodeId,
    },
    FetchImages {
        volumes: Volumes,
        node: NodeId,
    },
    /// Renames the copy of a former source.
    Supersede {
        volume: String,
        node: NodeId,
    },
    RemoveReplica {
        volume: String,
        node: NodeId,
        keeps_data: bool,
    },
    /// Checks that a replica still exists, while no round can show it.
    CheckReplica {
        volume: String,
        node: NodeId,
    },
    Measure {
        volume: String,
        node: NodeId,
    },
    /// Uploads the replica on `node` to the destination that was set at `destination`, after a
    /// round if the replica is not recent enough.
    BackUp {
        volumes: Volumes,
        node: NodeId,
        destination: Timestamp,
    },
    /// Uploads a backup of the cluster.
    Upload {
        destination: Timestamp,
    },
    /// Deletes unused data at the destination, and verifies the rest.
    Verify {
        destination: Timestamp,
    },
}

/// A job that may run. One that is no longer planned has to be cancelled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedJob {
    pub job: Job,
    /// When the job should start next, or `None` if it may only continue.
    pub due_at: Option<Timestamp>,
    /// Changes when a user has done something that justifies a retry without delay.
    pub version: (u64, Option<Timestamp>),
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct ProtectionPlan {
    /// Independent steps, to be committed now.
    pub steps: Vec<Step>,
    pub jobs: Vec<PlannedJob>,
    /// The time at which to plan again, even if the state has not changed.
    pub wake_at: Option<Timestamp>,
}

/// The inputs of [`plan`] that are not in the state.
#[derive(Debug, Clone, Copy)]
pub struct Circumstances {
    pub now: Timestamp,
    /// When this manager became the leader.
    pub leading_since: Timestamp,
    /// The time of this manager's newest backup of the cluster.
    pub cluster_backup_at: Option<Timestamp>,
}

/// Returns the next writes and all jobs.
#[must_use]
pub fn plan(state: &State, circumstances: Circumstances) -> ProtectionPlan {
    let Circumstances { now, leading_since, cluster_backup_at } = circumstances;
    let mut planner = Planner { state, now, leading_since, plan: ProtectionPlan::default() };
    if state.is_collecting_reports() {
        return planner.plan;
    }
    for (volume, record) in &state.protection().volumes {
        planner.finish_takeover(volume, record);
    }
    for group in groups(state).iter().filter(|group| !group.services.is_empty()) {
        planner.protect(group);
    }
    if let Some(offsite) = &state.protection().offsite {
        planner.maintain(offsite, cluster_backup_at);
    }
    for (name, volume) in state.volumes() {
        let Some(node) = volume.pins.values().next().map(|pin| pin.node) else { continue };
        if planner.is_ready(node) && volume.found_on(node).stamp().is_some() {
            planner.run_now(Job::Measure { volume: name.to_owned(), node });
        }
    }
    planner.plan
}

struct Planner<'a> {
    state: &'a State,
    now: Timestamp,
    leading_since: Timestamp,
    plan: ProtectionPlan,
}

impl Planner<'_> {
    fn is_ready(&self, node: NodeId) -> bool {
        self.state.node(node).is_some_and(|it| it.status.state == NodeState::Ready)
            && !self.state.is_suspended(node)
    }

    fn commit(&mut self, writes: impl IntoIterator<Item = Write>) {
        let writes = Vec::from_iter(writes);
        self.plan.steps.extend((!writes.is_empty()).then(|| Step { expects: Vec::new(), writes }));
    }

    fn run_now(&mut self, job: Job) {
        self.plan.jobs.push(PlannedJob { job, due_at: Some(self.now), version: (0, None) });
    }

    /// Returns whether `delay` has passed since `start`, and since this leader can observe it.
    fn has_waited(&mut self, start: Timestamp, delay: Duration) -> bool {
        let until = start.max(self.leading_since).pending_until(delay, self.now);
        self.plan.wake_at = self.plan.wake_at.into_iter().chain(until).min();
        until.is_none()
    }

    fn due_at(&self, status: &WorkStatus, interval: Duration) -> Timestamp {
        let last = status.succeeded_at.filter(|_| status.requested_at.is_none());
        last.and_then(|at| at.pending_until(interval, self.now)).unwrap_or(self.now)
    }

    fn maintain(&mut self, offsite: &Offsite, cluster_backup_at: Option<Timestamp>) {
        let Offsite { changed_at: destination, uploads, verification, .. } = offsite;
        let is_due = uploads.requested_at.is_some()
            || cluster_backup_at > uploads.succeeded_at
            || self.state.backup_key() != Some(&offsite.key);
        let (job, due_at) = (Job::Upload { destination: *destination }, is_due.then_some(self.now));
        self.plan.jobs.push(PlannedJob { job, due_at, version: (0, uploads.requested_at) });
        let last = WorkStatus {
            succeeded_at: verification.succeeded_at.or(Some(*destination)),
            ..verification.clone()
        };
        let (job, due_at) =
            (Job::Verify { destination: *destination }, self.due_at(&last, offsite.verify_interval));
        self.plan.jobs.push(PlannedJob {
            job,
            due_at: Some(due_at),
            version: (0, verification.requested_at),
        });
    }

    /// Plans the work that follows a change of a volume's pins.
    fn finish_takeover(&mut self, name: &str, record: &VolumeProtection) {
        let (state, volume) = (self.state, name.to_owned());
        let Some(known) = state.volume(name).filter(|known| !known.pins.is_empty()) else {
            // A user has removed or unpinned the volume. Neither deletes other copies.
            for &node in record.replicas.keys() {
                if self.is_ready(node) {
                    self.run_now(Job::RemoveReplica { volume: volume.clone(), node, keeps_data: true });
                }
            }
            return;
        };
        // Only tasks that are stopping are awaited. The node reports any other user as a failure.
        let is_in_use = |node| {
            state.tasks_of_node(node).any(|it| it.occupies_node() && !it.is_live() && mounts(state, it, name))
        };
        if let Some((takeover, _)) = &record.takeover {
            let (node, generation) = (takeover.node, takeover.stamp.generation);
            if known.fault_on(node).is_none() {
                let is_promotion = matches!(takeover.data, TakeoverData::Replica(_));
                let used_up = is_promotion.then(|| ProtectionChange::RemoveReplica(node).of(name));
                self.commit(
                    used_up.into_iter().chain([ProtectionChange::TakenOver(takeover.stamp).of(name)]),
                );
            } else if self.is_ready(node) && !is_in_use(node) {
                self.run_now(Job::TakeOver { volume, node, generation });
            }
            return;
        }
        let current = Group::of(state, name).and_then(|group| group.stamp_of(name));
        for &node in record.superseded.keys() {
            let Some(current) = current.filter(|_| self.is_ready(node)) else { continue };
            let stamp =
                known.found_on(node).stamp().filter(|_| known.pins.values().all(|pin| pin.node != node));
            if !stamp.is_some_and(|it| it.id == current.id && it.generation < current.generation) {
                self.commit([ProtectionChange::Superseded(node).of(name)]);
            } else if !is_in_use(node) {
                self.run_now(Job::Supersede { volume: volume.clone(), node });
            }
        }
    }

    fn protect(&mut self, group: &Group<'_>) {
        let (state, volumes, source) = (self.state, &group.volumes, group.source);
        if volumes.iter().any(|volume| state.protection().takeover(volume).is_some()) {
            return;
        }
        let is_handed_over = state.volume_moves().any(|it| {
            (it.phase.holds_tasks() || it.phase == MovePhase::Starting) && !it.volumes.is_disjoint(volumes)
        });
        let has_source = group.round(source).is_some() && !is_handed_over;
        let replicas = self.usable_replicas(group);
        let version = group.services.iter().map(|it| it.meta.spec_version).max().unwrap_or_default();
        self.back_up(group, &replicas, has_source, version);
        if !has_source {
            for node in group.holders().into_iter().filter(|_| !is_handed_over) {
                for volume in volumes.iter().filter(|it| state.protection().replica(it, node).is_some()) {
                    if self.is_ready(node) {
                        self.run_now(Job::CheckReplica { volume: volume.clone(), node });
                    }
                }
            }
            return self.promote_if_lost(group);
        }
        for target in self.place(group, &replicas) {
            if target == source || !self.is_ready(target) {
                continue;
            }
            let updates = |volume: &String| Some(&state.protection().replica(volume, target)?.updates);
            let Some(updates) = volumes.iter().map(updates).collect::<Option<Vec<_>>>() else {
                self.add_replica(group, target);
                continue;
            };
            let due_at = updates.into_iter().map(|it| self.due_at(it, group.policy.replica_interval)).min();
            let due_at = group.current_point_on(target).map_or(Some(self.now), |_| due_at);
            let job = Job::Replicate { volumes: volumes.clone(), source, target };
            self.plan.jobs.push(PlannedJob { job, due_at, version: (version, None) });
            let job = Job::FetchImages { volumes: volumes.clone(), node: target };
            self.plan.jobs.push(PlannedJob { job, due_at: Some(self.now), version: (version, None) });
        }
    }

    /// Returns the nodes whose replicas count toward the requested number, the best first.
    fn usable_replicas(&mut self, group: &Group<'_>) -> Vec<NodeId> {
        let (state, mut usable) = (self.state, Vec::new());
        for node in group.holders().into_iter().filter_map(|id| state.node(id)) {
            let failure =
                |volume: &String| state.protection().replica(volume, node.id)?.updates.failure.as_ref();
            let is_full = group.volumes.iter().filter_map(failure).any(|failure| failure.is_disk_fault);
            let is_gone = !self.is_ready(node.id) && self.has_waited(node.status.since, REPLACE_DELAY);
            usable.extend((group.suits(node) && !is_full && !is_gone).then_some(node.id));
        }
        usable.sort_by_key(|node| {
            let at = group.current_point_on(*node).map(|point| point.at);
            (at.is_none(), !self.is_ready(*node), Reverse(at))
        });
        usable.truncate(group.policy.replicas);
        usable
    }

    fn add_replica(&mut self, group: &Group<'_>, node: NodeId) {
        let state = self.state;
        let missing =
            group.volumes.iter().filter(|volume| state.protection().replica(volume, node).is_none());
        self.commit(missing.map(|volume| ProtectionChange::ResetReplica(node).of(volume)));
    }

    /// Adds a missing replica. Removes another only once enough ready nodes have data that is at
    /// least as new. Returns the nodes whose replicas stay.
    fn place(&mut self, group: &Group<'_>, replicas: &[NodeId]) -> BTreeSet<NodeId> {
        let (mut holders, wanted) = (group.holders(), group.policy.replicas);
        if replicas.len() < wanted && holders.len() < wanted + SPARE_REPLICAS_MAX {
            self.choose_node(group, &holders).into_iter().for_each(|node| self.add_replica(group, node));
        }
        let time_on = |node: NodeId| group.current_point_on(node).map(|point| point.at);
        holders.retain(|&node| {
            let replaces = |other: NodeId| time_on(other).is_some_and(|at| Some(at) >= time_on(node));
            let newer = replicas.iter().filter(|it| self.is_ready(**it) && replaces(**it)).count();
            let is_needed = match node == group.source {
                true => group.policy.backup.is_some() && newer == 0,
                false => replicas.contains(&node) || newer < wanted,
            };
            if !is_needed && self.is_ready(node) {
                self.remove_replica(group, node);
            }
            is_needed
        });
        holders
    }

    fn remove_replica(&mut self, group: &Group<'_>, node: NodeId) {
        for volume in &group.volumes {
            let record = self.state.protection().of(volume);
            let Some(replica) = record.replicas.get(&node) else { continue };
            let stamps = replica.point.map(|point| point.stamp).zip(group.stamp_of(volume));
            let keeps_data = stamps.is_some_and(|(own, current)| !record.lineage_of(current).contains(own));
            if replica.point.is_some() && !keeps_data {
                // No later plan may rely on files that are being deleted.
                self.commit([ProtectionChange::ResetReplica(node).of(volume)]);
            } else {
                self.run_now(Job::RemoveReplica { volume: volume.clone(), node, keeps_data });
            }
        }
    }

    /// Returns the suitable node with the fewest replicas.
    fn choose_node(&self, group: &Group<'_>, holders: &BTreeSet<NodeId>) -> Option<NodeId> {
        let state = self.state;
        let is_free = |node: &Node| node.is_schedulable() && group.suits(node) && !holders.contains(&node.id);
        let mut nodes: BTreeSet<NodeId> = state.nodes().filter(|it| is_free(it)).map(|it| it.id).collect();
        nodes.retain(|node| state.has_reported_volumes(*node) && self.is_ready(*node));
        nodes.first()?;
        let mut scheduler = Scheduler::new(state);
        let mut verdicts: Vec<NodeVerdict> = Vec::new();
        group
            .services
            .iter()
            .for_each(|service| verdicts.extend(scheduler.explain(state, service, self.now)));
        for verdict in verdicts.iter().filter(|it| it.rejections.iter().any(|it| it.filter != Filter::Volume))
        {
            nodes.remove(&verdict.node);
        }
        let load = |node: &NodeId| {
            let replicas = state.protection().volumes.values().filter(|it| it.replicas.contains_key(node));
            (replicas.count(), verdicts.iter().find(|it| it.node == *node).map(|it| it.tasks))
        };
        nodes.into_iter().min_by_key(load)
    }

    fn back_up(&mut self, group: &Group<'_>, replicas: &[NodeId], has_source: bool, version: u64) {
        let (protection, volumes) = (self.state.protection(), &group.volumes);
        let (Some((interval, _)), Some(offsite)) = (&group.policy.backup, &protection.offsite) else {
            return;
        };
        let statuses: Vec<_> = volumes.iter().map(|volume| protection.of(volume).backups.clone()).collect();
        let is_new = |it: &WorkStatus| it.succeeded_at.is_none() && it.requested_at.is_none();
        if statuses.iter().any(is_new) {
            let requests =
                volumes.iter().map(|volume| Work::Backup(volume.clone()).write(WorkChange::Requested));
            return self.commit(requests.filter(|_| has_source));
        }
        // Unless a replica is about to be complete, the source's own node keeps a copy for backups.
        let is_failing = |node: NodeId| {
            let failure = |volume: &String| protection.replica(volume, node)?.updates.failure.as_ref();
            group.current_point_on(node).is_none() && volumes.iter().any(|volume| failure(volume).is_some())
        };
        let node = replicas.iter().copied().find(|node| !is_failing(*node)).unwrap_or(group.source);
        if node == group.source && has_source {
            self.add_replica(group, node);
        }
        let can_start = match node == group.source {
            true => volumes.iter().all(|volume| protection.replica(volume, node).is_some()),
            false => group.current_point_on(node).is_some(),
        };
        if can_start && self.is_ready(node) {
            let set_up_at = group.services.iter().map(|it| it.meta.created_at.plus(SETUP_TIME)).max();
            let due_at = |status: &WorkStatus| {
                let repeat_at = set_up_at.filter(|at| status.succeeded_at < Some(*at));
                let regular = self.due_at(status, *interval);
                repeat_at.map_or(regular, |at| at.min(regular))
            };
            let due_at = statuses.iter().map(due_at).min().filter(|_| has_source);
            let job = Job::BackUp { volumes: volumes.clone(), node, destination: offsite.changed_at };
            let requested_at = statuses.iter().filter_map(|status| status.requested_at).max();
            self.plan.jobs.push(PlannedJob { job, due_at, version: (version, requested_at) });
        }
    }

    /// Promotes the newest replica once the tasks on an unreachable source have certainly stopped.
    fn promote_if_lost(&mut self, group: &Group<'_>) {
        let (state, now) = (self.state, self.now);
        let Some(max_age) = group.policy.promote_max_age else { return };
        let source = state.node(group.source);
        let is_held = group.services.iter().any(|service| state.is_held(service.id));
        if is_held || state.is_suspended(group.source) || source.is_some_and(|it| it.status.is_connected()) {
            return;
        }
        let mut tasks = group.services.iter().flat_map(|service| state.tasks_of_service(service.id));
        if !tasks.any(|task| task.is_live() && group.volumes.iter().any(|it| mounts(state, task, it))) {
            return;
        }
        let writers =
            group.tasks_on(group.source).filter(|it| !written_volumes(it).is_disjoint(&group.volumes));
        let Some(fences) = writers.map(|task| fence_time(task)).collect::<Option<Vec<_>>>() else { return };
        let is_cold_start = source.is_some_and(|it| it.status.is_missing_after_cold_start());
        let least = if is_cold_start { COLD_START_GRACE } else { PROMOTE_DELAY_MIN };
        let since = source.map(|it| it.status.since).or_else(|| state.removed_at(group.source));
        if !self.has_waited(since.unwrap_or_default(), fences.into_iter().fold(least, Duration::max)) {
            return;
        }
        let can_run = |node: &Node| {
            group.suits(node) && group.volumes.iter().all(|it| check_replaceable(state, it, node).is_ok())
        };
        let nodes = group.holders().into_iter().filter_map(|id| state.node(id)).filter(|it| can_run(it));
        let points = nodes.filter_map(|node| Some((group.current_point_on(node.id)?.at, node)));
        let Some((at, node)) = points.max_by_key(|(at, _)| *at) else { return };
        let lost = lost_time(state, group.source, at, now);
        if lost > max_age {
            return;
        }
        let mut step = promote(state, &Promotion { group: group.clone(), node, at }, now);
        // A source that reconnects before the commit gets a new lease, and has newer data.
        step.expects.extend(source.map(|it| Expect::Revision(ObjectId::Node(it.id), it.meta.revision)));
        let text = format!(
            "promoted the replica of volume {} on {}, which lacks the writes of up to {}",
            group.name(),
            node.name(),
            format_duration(lost)
        );
        let audit = |id| Write::audit(ObjectId::Service(id), AuditRecord::by_cluster(text.clone()));
        step.writes.extend(group.services.iter().map(|service| audit(service.id)));
        self.plan.steps.push(step);
    }
}
