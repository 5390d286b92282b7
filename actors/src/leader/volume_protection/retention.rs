//! Removes the snapshots that new backups have made obsolete.
//!
//! A backup does this itself if nothing else uses the repository, and otherwise leaves it to
//! [`Job::Expire`]. A leader's unfinished work is covered by the next backup of the same data.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_control::volume_protection::retention::{
    NewBackup, Series, cluster_retention, expired, expired_before_takeover, remains,
};
use shoal_control::volume_protection::{Job, JobVersion, Owner, PlannedJob, Pool, Volumes, images};
use shoal_model::Timestamp;
use shoal_state::protection::{Work, WorkChange};
use shoal_state::storage::VolumeError;
use shoal_state::store::State;
use tokio::time::timeout;

use super::jobs::{Attempt, JobResult, changed, group_of};
use crate::repository::{Removal, WritePermit};
use crate::volumes::unavailable;

/// All backups wait for a removal, and restic would repeat a rejected one for much longer.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(120);

/// What an upload backs up.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    Cluster,
    Group(Volumes),
}

impl Subject {
    fn overlaps(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Group(own), Self::Group(other)) => !own.is_disjoint(other),
            _ => self == other,
        }
    }
}

/// The last upload of a group or of the cluster.
#[derive(Clone)]
pub(super) struct Uploaded {
    /// The start of the ID of one of its snapshots, or `None` if the upload has failed.
    pub(super) id: Option<String>,
    pub(super) series: Vec<Series>,
}

impl Uploaded {
    /// Uses the present retention, which a user may have extended since the upload.
    fn obsolete(&self, state: &State, subject: &Subject, permit: &WritePermit) -> Option<BTreeSet<String>> {
        let own = permit.snapshots();
        let Some(id) = &self.id else { return Some(remains(own, &self.series)) };
        let retention = match subject {
            Subject::Cluster => cluster_retention(),
            Subject::Group(volumes) => group_of(state, volumes).ok()?.policy.backup?.retention,
        };

        let new = NewBackup { id, series: &self.series, retention: &retention };
        let mut ids = expired(own, new);
        ids.extend(expired_before_takeover(permit.former_snapshots(), own, new));

        if *subject == Subject::Cluster {
            let kept: Vec<_> = permit.all_snapshots().filter(|it| !ids.contains(&it.id)).collect();
            ids.extend(images::unused(permit.images(), &kept, id));
        }
        Some(ids)
    }
}

/// The uploads whose retention has yet to be applied.
#[derive(Default)]
pub(super) struct PendingRetention {
    uploads: BTreeMap<Subject, Uploaded>,
    has_failed: bool,
}

impl PendingRetention {
    /// Forgets the earlier uploads of the same data. If the clock was set back, their retention
    /// would select the new backup.
    pub(super) fn begin(&mut self, subject: &Subject) {
        self.uploads.retain(|other, _| !other.overlaps(subject));
    }

    /// Records the result of an upload that still has its slot.
    pub(super) fn end(&mut self, subject: Subject, upload: Uploaded) {
        self.uploads.insert(subject, upload);
    }

    pub(super) fn job(&self, state: &State, now: Timestamp) -> Option<PlannedJob> {
        Some(PlannedJob {
            job: Job::Expire { destination: state.protection().offsite.as_ref()?.changed_at },
            due_at: (!self.uploads.is_empty()).then_some(now),
            version: JobVersion::default(),
        })
    }
}

impl Attempt<'_> {
    pub(super) async fn expire(&self) -> JobResult {
        let _slot = self.slot_for(Pool::Deletion, Owner::Cluster).await?;
        self.apply_retention().await.map(|()| Vec::new())
    }

    /// Applies the retention if that needs no wait. After a failure, only a requested backup does
    /// so ahead of the job's backoff.
    pub(super) async fn try_expire(&self, is_requested: bool) {
        if self.term.retention.lock().has_failed && !is_requested {
            return;
        }

        let slot = self.term.slots.request(Pool::Deletion, Owner::Cluster);
        if slot.is_granted()
            && let Err(error) = self.apply_retention().await
        {
            tracing::debug!(%error, "failed to apply the retention; leaving it to its job");
        }
    }

    /// Needs the slot for deletions, during which no upload is added.
    async fn apply_retention(&self) -> Result<(), VolumeError> {
        let uploads = self.term.retention.lock().uploads.clone();
        if uploads.is_empty() {
            return Ok(());
        }

        let result = timeout(REMOVAL_TIMEOUT, Box::pin(self.remove_obsolete(&uploads))).await;
        let result =
            result.unwrap_or_else(|_| Err(unavailable("failed to remove expired backups: timed out")));
        self.term.retention.lock().has_failed = result.is_err();
        result?;

        self.term.retention.lock().uploads.clear();
        self.commit_status(&[Work::Retention], WorkChange::Succeeded { at: self.now(), request: None }).await;
        Ok(())
    }

    async fn remove_obsolete(&self, uploads: &BTreeMap<Subject, Uploaded>) -> Result<(), VolumeError> {
        let repository = self.offsite()?.repository()?;
        let permit = self.permit(&*repository).await?;

        let state = self.state();
        let mut ids = BTreeSet::new();
        for (subject, upload) in uploads {
            ids.extend(upload.obsolete(&state, subject, &permit).unwrap_or_default());
        }

        // A later leader can have stored a newer backup with an earlier time.
        if !self.is_leading().await {
            return Err(changed());
        }
        Ok(repository.forget(&permit, ids, Removal::Expired).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upload_cancels_only_the_pending_retention_of_its_own_data() {
        let group = |names: [&str; 2]| Subject::Group(names.map(str::to_owned).into());
        let mut pending = PendingRetention::default();
        for subject in [Subject::Cluster, group(["a", "b"]), group(["c", "d"])] {
            pending.end(subject, Uploaded { id: None, series: Vec::new() });
        }

        pending.begin(&group(["b", "e"]));
        assert_eq!(pending.uploads.len(), 2);
        pending.begin(&Subject::Cluster);
        assert_eq!(Vec::from_iter(pending.uploads.into_keys()), [group(["c", "d"])]);
    }
}
