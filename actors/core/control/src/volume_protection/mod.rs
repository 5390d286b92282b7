//! Decides where volumes have replicas, when they are updated, backed up and promoted, and when
//! they are removed. See [`shoal_state::protection`] for the terms.
//!
//! - [`plan`] returns the next writes and jobs. Its parts are in `replicas`, `schedule`,
//!   `takeovers` and `copies`.
//! - [`plan_backup`] selects the content of one backup.
//! - [`images`] selects the images that accompany a backup of the cluster.
//! - [`Slots`] decides which jobs run at the same time.
//! - [`plan_preflight`] selects the checks before a promotion or a restore.
//! - [`retention`] selects the snapshots to delete from the destination.
//! - [`select_backup`] selects the snapshots to restore, and [`RestorePlan`] judges them as a group.
//! - [`Inventory::access`] decides which cluster may write to the destination.

mod backup;
pub(crate) mod copies;
mod doubt;
mod drills;
pub mod images;
mod job;
mod preflight;
mod replicas;
mod restores;
pub mod retention;
mod schedule;
mod selection;
mod slots;
mod snapshot;
mod takeovers;
mod writer;

use std::time::Duration;

use shoal_model::{MovePhase, NodeId, NodeState, Timestamp};
use shoal_state::plan::Step;
use shoal_state::protection::{Group, WorkStatus, groups};
use shoal_state::store::{State, Write};

pub use self::backup::{
    BackupPlan, SourceDigests, StoredBackup, Upload, backup_standbys, content_mark, plan_backup,
};
pub use self::doubt::Doubt;
pub use self::drills::{BackupCommand, BackupRun, BackupRunError, CheckError, plan_check, scratch_names};
pub use self::job::{Job, JobVersion, PlannedJob, Volumes};
pub use self::preflight::{PreflightPlan, plan_preflight, takeover_warnings};
pub use self::replicas::{PendingReplica, REPLACE_DELAY, add_replicas, outdated_points, pending_replicas};
pub use self::restores::{
    RestoreError, RestorePart, RestorePlan, Swap, can_hold_volumes, check_unchanged, fail_restore,
    new_restore, plan_restore_preflight,
};
pub use self::schedule::release_times;
pub use self::selection::{SelectionError, Wanted, is_in_future, select_backup, select_cluster_backup};
pub use self::slots::{Owner, Pool, SlotId, Slots};
pub use self::snapshot::{ImageSnapshot, Position, Snapshot, SnapshotGroup};
pub use self::writer::{Access, Claim, Inventory, Writer};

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
    for restore in state.protection().unfinished_restores() {
        planner.restore(restore);
    }
    for group in groups(state).iter().filter(|group| !group.services.is_empty()) {
        planner.protect(group);
        planner.keep_point(group);
        planner.drill(group);
    }
    if let Some(offsite) = &state.protection().offsite {
        planner.upload(offsite, cluster_backup_at);
        planner.verify(offsite);
    }
    planner.measure_volumes();
    planner.limit_copies();

    planner.plan
}

struct Planner<'a> {
    state: &'a State,
    now: Timestamp,
    leading_since: Timestamp,
    plan: ProtectionPlan,
}

impl Planner<'_> {
    fn protect(&mut self, group: &Group<'_>) {
        let state = self.state;
        if group.volumes.iter().any(|volume| state.protection().takeover(volume).is_some()) {
            return;
        }

        let is_handed_over = state.volume_moves().any(|it| {
            (it.phase.holds_tasks() || it.phase == MovePhase::Starting)
                && !it.volumes.is_disjoint(&group.volumes)
        });
        let has_source = group.round(group.source).is_some() && !is_handed_over;
        let replicas = self.usable_replicas(group);
        self.back_up(group, &replicas, has_source);

        if has_source {
            self.update_replicas(group, &replicas);
            return;
        }
        if !is_handed_over {
            self.check_replicas(group);
        }
        self.promote_if_lost(group);
    }

    fn measure_volumes(&mut self) {
        let state = self.state;
        for (name, volume) in state.volumes() {
            let Some(node) = volume.pins.values().next().map(|pin| pin.node) else { continue };
            if self.is_ready(node) && volume.found_on(node).stamp().is_some() {
                self.run_now(Job::Measure { volume: name.to_owned(), node });
            }
        }
    }

    fn is_ready(&self, node: NodeId) -> bool {
        is_ready(self.state, node)
    }

    fn commit(&mut self, writes: impl IntoIterator<Item = Write>) {
        let writes = Vec::from_iter(writes);
        if !writes.is_empty() {
            self.plan.steps.push(Step { expects: Vec::new(), writes });
        }
    }

    fn run_now(&mut self, job: Job) {
        self.plan.jobs.push(PlannedJob { job, due_at: Some(self.now), version: JobVersion::default() });
    }

    /// Returns whether `delay` has passed since `start`, and since this leader can observe it.
    fn has_waited(&mut self, start: Timestamp, delay: Duration) -> bool {
        let until = Timestamp::any_pending_until([start, self.leading_since], delay, self.now);
        self.plan.wake_at = self.plan.wake_at.into_iter().chain(until).min();
        until.is_none()
    }

    fn due_at(&self, status: &WorkStatus, interval: Duration) -> Timestamp {
        let last = status.succeeded_at.filter(|_| status.requested_at.is_none());
        last.and_then(|at| at.pending_until(interval, self.now)).unwrap_or(self.now)
    }
}

pub(crate) fn is_ready(state: &State, node: NodeId) -> bool {
    state.node(node).is_some_and(|it| it.status.state == NodeState::Ready) && !state.is_suspended(node)
}

/// Returns the highest spec version among the services of a group.
fn spec_version(group: &Group<'_>) -> u64 {
    group.services.iter().map(|service| service.meta.spec_version).max().unwrap_or_default()
}
