//! Promotes replicas automatically, and completes or reverts promotions and restores.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_model::labels::written_volumes;
use shoal_model::units::format_duration;
use shoal_model::{AuditRecord, Node, NodeId, ObjectId};
use shoal_state::failure_policy::{COLD_START_GRACE, fence_time};
use shoal_state::protection::{
    Group, Promotion, ProtectionChange, Takeover, TakeoverData, VolumeProtection, Work, check_replaceable,
    has_inconsistent_replica, joint_takeovers, lost_time, promote, revert,
};
use shoal_state::storage::mounts;
use shoal_state::store::{Expect, Write};

use super::{Job, Planner};

/// Time for which a source must be unreachable before a promotion, even if no task runs on it.
const PROMOTE_DELAY_MIN: Duration = Duration::from_secs(15);
/// Time for which the node of a takeover may be unavailable before the takeover is reverted.
const REVERT_DELAY: Duration = Duration::from_secs(30);

impl Planner<'_> {
    /// Plans the work that follows a change of a volume's pins.
    pub(super) fn finish_takeover(&mut self, name: &str, record: &VolumeProtection) {
        let state = self.state;
        let Some(known) = state.volume(name).filter(|known| !known.pins.is_empty()) else {
            // A user has removed or unpinned the volume. Neither deletes other copies.
            for &node in record.replicas.keys() {
                if self.is_ready(node) {
                    self.run_now(Job::RemoveReplica { volume: name.to_owned(), node, keeps_data: true });
                }
            }
            return;
        };

        if record.takeover.is_some() {
            let takeovers = joint_takeovers(state, name);
            if takeovers.keys().next().is_some_and(|first| first == name) {
                self.take_over(&takeovers);
            }
            return;
        }

        let Some(current) = Group::of(state, name).and_then(|group| group.stamp_of(name)) else { return };
        for &node in record.superseded.keys() {
            if !self.is_ready(node) {
                continue;
            }

            let is_pinned = known.pins.values().any(|pin| pin.node == node);
            let stamp = known.found_on(node).stamp();
            let is_older = stamp.is_some_and(|it| it.id == current.id && it.generation < current.generation);
            if is_pinned || !is_older {
                self.commit([ProtectionChange::Superseded(node).of(name)]);
            } else if !self.has_stopping_user(node, name) {
                self.run_now(Job::Supersede { volume: name.to_owned(), node });
            }
        }
    }

    /// Carries out the takeovers of one group. They end together, or are reverted together.
    fn take_over(&mut self, takeovers: &BTreeMap<String, &Takeover>) {
        let state = self.state;
        let mut unfinished = takeovers.clone();
        unfinished
            .retain(|name, it| state.volume(name).is_none_or(|known| known.fault_on(it.node).is_some()));
        if unfinished.is_empty() {
            self.end_takeovers(takeovers);
            return;
        }

        if let Some(cause) = unfinished.iter().find_map(|(name, it)| self.failure_of(name, it.node)) {
            self.revert_takeovers(takeovers, &cause);
        }
        for (volume, &Takeover { node, stamp, .. }) in unfinished {
            if self.is_ready(node) && !self.has_stopping_user(node, &volume) {
                self.run_now(Job::TakeOver { volume, node, generation: stamp.generation });
            }
        }
    }

    fn end_takeovers(&mut self, takeovers: &BTreeMap<String, &Takeover>) {
        let mut writes = Vec::new();
        for (name, takeover) in takeovers {
            if matches!(takeover.data, TakeoverData::Replica(_)) {
                writes.push(ProtectionChange::RemoveReplica(takeover.node).of(name));
            }
            writes.push(ProtectionChange::TakenOver(takeover.stamp).of(name));
        }
        self.commit(writes);
    }

    /// Returns why `node` cannot complete the takeover of a volume.
    fn failure_of(&mut self, volume: &str, node: NodeId) -> Option<String> {
        let state = self.state;
        let status = state.protection().status(&Work::Takeover(volume.to_owned()))?;
        if self.is_ready(node) {
            return Some(status.failure.as_ref()?.message.clone());
        }

        // A state from a backup can show a takeover that has long ended.
        let is_outdated = state.recovery().is_some() && status.requested_at < Some(self.leading_since);
        let node = state.node(node).filter(|_| !is_outdated)?;
        self.has_waited(node.status.since, REVERT_DELAY).then(|| format!("node {} is not ready", node.name()))
    }

    fn revert_takeovers(&mut self, takeovers: &BTreeMap<String, &Takeover>, cause: &str) {
        let state = self.state;
        if !takeovers.values().all(|it| it.previous.is_some_and(|previous| self.is_ready(previous.node))) {
            return;
        }
        let writes = takeovers.keys().map(|name| revert(state, name, cause, self.now));
        let Some(mut writes) = writes.collect::<Option<Vec<_>>>() else { return };

        if let Some(group) = takeovers.keys().find_map(|name| Group::of(state, name)) {
            let text = format!("returned volume {} to its previous data: {cause}", group.name());
            let audit = |id| Write::audit(ObjectId::Service(id), AuditRecord::by_cluster(text.clone()));
            writes.extend(group.services.iter().map(|service| audit(service.id)));
        }
        self.commit(writes);
    }

    /// Only tasks that are stopping are awaited. The node reports any other user as a failure.
    fn has_stopping_user(&self, node: NodeId, volume: &str) -> bool {
        let mut tasks = self.state.tasks_of_node(node);
        tasks.any(|task| task.occupies_node() && !task.is_live() && mounts(self.state, task, volume))
    }

    /// Promotes the newest replica once the tasks on an unreachable source have certainly stopped.
    pub(super) fn promote_if_lost(&mut self, group: &Group<'_>) {
        let state = self.state;
        let Some(max_age) = group.policy.promote_max_age else { return };
        // Even if the recorded point is consistent, its node can have a later one that is not.
        if group.policy.skips_pause() {
            return;
        }
        if !self.waits_for_lost_source(group) || !self.has_fenced_source(group) {
            return;
        }

        let can_run = |node: &Node| {
            group.suits(node)
                && !has_inconsistent_replica(state, group, node.id)
                && group.volumes.iter().all(|it| check_replaceable(state, it, node).is_ok())
        };
        let nodes = group.holders().into_iter().filter_map(|id| state.node(id)).filter(|it| can_run(it));
        let points = nodes.filter_map(|node| Some((group.current_point_on(node.id)?.at, node)));
        let Some((at, node)) = points.max_by_key(|(at, _)| *at) else { return };
        let lost = lost_time(state, group.source, at, self.now);
        if lost > max_age {
            return;
        }

        let mut step = promote(state, &Promotion { group: group.clone(), node, at }, self.now);
        // A source that reconnects before the commit gets a new lease, and has newer data.
        if let Some(source) = state.node(group.source) {
            step.expects.push(Expect::Revision(ObjectId::Node(source.id), source.meta.revision));
        }

        let text = format!(
            "promoted the replica of volume {} on {}, which lacks the writes of up to {}",
            group.name(),
            node.name(),
            format_duration(lost)
        );
        for service in &group.services {
            step.writes
                .push(Write::audit(ObjectId::Service(service.id), AuditRecord::by_cluster(text.clone())));
        }
        self.plan.steps.push(step);
    }

    /// Returns whether the source is unreachable, and a task needs its volumes.
    fn waits_for_lost_source(&self, group: &Group<'_>) -> bool {
        let state = self.state;
        let is_held = group.services.iter().any(|service| state.is_held(service.id));
        let is_connected = state.node(group.source).is_some_and(|it| it.status.is_connected());
        // A source in maintenance returns with the writes that a promotion would lose.
        let will_return = state.node(group.source).is_some_and(|it| it.in_maintenance());
        if is_held || is_connected || will_return || state.is_suspended(group.source) {
            return false;
        }

        let mut tasks = group.services.iter().flat_map(|service| state.tasks_of_service(service.id));
        tasks.any(|task| task.is_live() && group.volumes.iter().any(|it| mounts(state, task, it)))
    }

    /// Returns whether the leases of all writers on an unreachable source have expired.
    fn has_fenced_source(&mut self, group: &Group<'_>) -> bool {
        let state = self.state;
        let source = state.node(group.source);
        let is_cold_start = source.is_some_and(|it| it.status.is_missing_after_cold_start());

        let mut delay = if is_cold_start { COLD_START_GRACE } else { PROMOTE_DELAY_MIN };
        for task in group.tasks_on(group.source) {
            if !written_volumes(task).is_disjoint(&group.volumes) {
                let Some(fence) = fence_time(task) else { return false };
                delay = delay.max(fence);
            }
        }

        let since = source.map(|it| it.status.since).or_else(|| state.removed_at(group.source));
        self.has_waited(since.unwrap_or_default(), delay)
    }
}
