//! Schedules the jobs that use the destination of backups.

use std::time::Duration;

use shoal_model::{NodeId, Timestamp};
use shoal_state::protection::{Group, Offsite, Work, WorkChange, WorkStatus};
use shoal_state::store::State;

use super::replicas::update_failures;
use super::{Job, JobVersion, PlannedJob, Planner, backup_standbys, is_in_future, spec_version};

/// Age of a service at which an earlier backup is repeated. That backup can have a half-initialized
/// database, and would be the only one for a whole interval.
const SETUP_TIME: Duration = Duration::from_secs(600);

/// Covers the time between the end of a release and its commit, in which a backup still lacks it.
const COMMIT_TIME: Duration = Duration::from_secs(5);
/// The releases that end within this time share one backup.
const RELEASE_DELAY: Duration = Duration::from_secs(55);

/// Returns, for each finished release, the time from which backups of the cluster include it.
pub fn release_times(state: &State) -> impl Iterator<Item = Timestamp> {
    state.releases().iter().filter_map(|release| Some(release.status.ended_at?.plus(COMMIT_TIME)))
}

/// Returns when to back up the releases that the last upload lacks. Later ones do not postpone it.
fn release_backup_at(
    releases: impl Iterator<Item = Timestamp>,
    uploaded_at: Option<Timestamp>,
) -> Option<Timestamp> {
    releases.filter(|at| Some(*at) > uploaded_at).min().map(|at| at.plus(RELEASE_DELAY))
}

impl Planner<'_> {
    pub(super) fn upload(&mut self, offsite: &Offsite, cluster_backup_at: Option<Timestamp>) {
        let requested_at = offsite.uploads.requested_at;
        // An upload with a wrong time must not suspend the later ones.
        let valid = |at: Option<Timestamp>| at.filter(|at| !is_in_future(*at, self.now));
        let is_due = requested_at.is_some()
            || valid(cluster_backup_at) > valid(offsite.uploads.succeeded_at)
            || self.state.backup_key() != Some(&offsite.key);
        let for_release = release_backup_at(release_times(self.state), valid(offsite.uploads.succeeded_at));

        self.plan.jobs.push(PlannedJob {
            job: Job::Upload { destination: offsite.changed_at },
            due_at: is_due.then_some(self.now).or(for_release),
            version: JobVersion { requested_at, ..JobVersion::default() },
        });
    }

    pub(super) fn verify(&mut self, offsite: &Offsite) {
        // A requested verification still runs, so that its user gets the error.
        if offsite.is_read_only && offsite.verification.requested_at.is_none() {
            return;
        }

        let mut status = offsite.verification.clone();
        status.succeeded_at.get_or_insert(offsite.changed_at);
        let due_at = self.due_at(&status, offsite.verify_interval);

        self.plan.jobs.push(PlannedJob {
            job: Job::Verify { destination: offsite.changed_at },
            due_at: Some(due_at),
            version: JobVersion { requested_at: status.requested_at, ..JobVersion::default() },
        });
    }

    pub(super) fn back_up(&mut self, group: &Group<'_>, replicas: &[NodeId], has_source: bool) {
        let protection = self.state.protection();
        let volumes = &group.volumes;
        let Some(offsite) = &protection.offsite else { return };
        let Some(due_at) = self.next_backup_at(group) else { return };

        let statuses: Vec<_> = volumes.iter().map(|volume| protection.of(volume).backups.clone()).collect();
        if volumes.iter().any(|volume| self.needs_first_backup(group, volume)) {
            if has_source {
                self.commit(volumes.iter().map(|it| Work::Backup(it.clone()).write(WorkChange::Requested)));
            }
            return;
        }

        let can_start = has_source && !self.awaits_first_replica(group, replicas);
        let requested_at = statuses.iter().filter_map(|status| status.requested_at).max();
        self.plan.jobs.push(PlannedJob {
            job: Job::BackUp { volumes: volumes.clone(), destination: offsite.changed_at },
            due_at: can_start.then_some(due_at),
            version: JobVersion { spec_version: spec_version(group), requested_at },
        });
    }

    /// Returns whether the only replicas are about to be complete. Waiting for them saves a second
    /// copy on the source.
    fn awaits_first_replica(&self, group: &Group<'_>, replicas: &[NodeId]) -> bool {
        let works = |node: &NodeId| {
            self.is_ready(*node) && update_failures(self.state, group, *node).next().is_none()
        };
        backup_standbys(self.state, group).is_empty() && replicas.iter().any(works)
    }

    /// Returns when the next backup of a group is due, if it has backups.
    pub(super) fn next_backup_at(&self, group: &Group<'_>) -> Option<Timestamp> {
        let interval = group.policy.backup.as_ref()?.interval;
        let records = group.volumes.iter().map(|volume| self.state.protection().of(volume));
        records.map(|record| self.backup_due_at(group, &record.backups, interval)).min()
    }

    /// Returns whether the data in use has no backup and no request for one. The earlier backups do
    /// not count if a user has pinned other data.
    fn needs_first_backup(&self, group: &Group<'_>, volume: &str) -> bool {
        let record = self.state.protection().of(volume);
        let is_other_data =
            group.stamp_of(volume).is_some_and(|stamp| record.lineage.is_some_and(|it| !it.contains(stamp)));
        record.backups.requested_at.is_none() && (record.backups.succeeded_at.is_none() || is_other_data)
    }

    fn backup_due_at(&self, group: &Group<'_>, status: &WorkStatus, interval: Duration) -> Timestamp {
        let regular = self.due_at(status, interval);
        match group.services.iter().map(|service| service.meta.created_at.plus(SETUP_TIME)).max() {
            Some(set_up_at) if status.succeeded_at < Some(set_up_at) => regular.min(set_up_at),
            _ => regular,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_release_after_an_upload_sets_the_time_of_the_next() {
        let next = |uploaded_at| {
            release_backup_at([30, 10, 20].map(Timestamp).into_iter(), Some(Timestamp(uploaded_at)))
        };

        assert_eq!(next(15), Some(Timestamp(20).plus(RELEASE_DELAY)));
        assert_eq!(next(30), None);
    }
}
