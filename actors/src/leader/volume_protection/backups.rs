//! The jobs that use the destination of backups.

use std::sync::atomic::Ordering;

use shoal_control::volume_protection::retention::Series;
use shoal_control::volume_protection::{
    BackupPlan, Owner, Pool, StoredBackup, Upload, Volumes, Writer, plan_backup, release_times,
};
use shoal_model::NodeId;
use shoal_state::protection::{ProtectionChange, ProtectionWrite, Work, WorkChange, record_read_only};
use shoal_state::storage::VolumeError;

use super::fallback::BackupError;
use super::jobs::{Attempt, JobResult, changed, first_of, group_of};
use super::retention::{Subject, Uploaded};
use crate::backup::offsite::OffsiteBackups;
use crate::backup::verification::Origin;
use crate::repository::{DataSubset, Repository, RepositoryError, WritePermit};
use crate::volumes::unavailable;

/// Number of periodic verifications in which all data at the destination is read once.
const VERIFIED_PARTS: u64 = 30;

impl Attempt<'_> {
    pub(super) fn offsite(&self) -> Result<&OffsiteBackups, VolumeError> {
        self.protector.offsite.as_deref().ok_or_else(|| unavailable("the leader cannot run restic"))
    }

    /// Asks the repository whether this cluster is its writer, and records the answer.
    pub(super) async fn permit(&self, repository: &dyn Repository) -> Result<WritePermit, RepositoryError> {
        let writer = Writer::of(&self.state());
        let result = WritePermit::acquire(repository, &writer).await;

        if matches!(result, Ok(_) | Err(RepositoryError::ReadOnly)) {
            let write = record_read_only(&self.state(), result.is_err());
            self.commit(Vec::from_iter(write)).await;
        }
        result
    }

    pub(super) async fn back_up(&self, volumes: &Volumes) -> JobResult {
        // A request that arrives later needs a newer recovery point, and therefore stays pending.
        let before = self.state().protection().clone();
        let request_of = |volume: &String| before.of(volume).backups.requested_at;
        let is_requested = volumes.iter().any(|volume| request_of(volume).is_some());

        // An unusable destination must not cause a pause on every retry.
        if volumes.iter().any(|volume| before.of(volume).backups.failure.is_some()) {
            let _slot = self.slot(Pool::Listings, first_of(volumes)).await?;
            let repository = self.offsite()?.repository()?;
            self.permit(&*repository).await?;
        }

        let stored = self.store_any_copy(volumes, is_requested).await?;
        self.try_expire(is_requested).await;

        let mut writes = Vec::new();
        for (volume, StoredBackup { snapshot, at }) in volumes.iter().zip(stored) {
            let request = request_of(volume);
            writes.push(ProtectionChange::BackedUp(snapshot).of(volume));
            writes.push(Work::Backup(volume.clone()).write(WorkChange::Succeeded { at, request }));
            // A first or requested backup is of little use without the service that it belongs to.
            if request.is_some() {
                writes.push(Work::Upload.write(WorkChange::Requested));
            }
        }
        Ok(writes)
    }

    /// Returns whether the replicas on `node` are damaged, or cannot be verified without a round.
    pub(super) async fn lacks_digests(&self, volumes: &Volumes, node: NodeId) -> Result<bool, VolumeError> {
        let source = group_of(&self.state(), volumes)?.source;
        let digests = self.offsite()?.source_digests(Origin { source, node }, volumes).await?;
        Ok(digests.values().any(Option::is_none))
    }

    /// Updates the replica on `node` for a backup, unless its own schedule has just done so.
    pub(super) async fn refresh(&self, volumes: &Volumes, node: NodeId) -> Result<(), VolumeError> {
        // The first round may only find that the earlier point is lost.
        for _ in 0..2 {
            if group_of(&self.state(), volumes)?.is_fresh_for_backup(node, self.now())
                && !self.lacks_digests(volumes, node).await?
            {
                return Ok(());
            }

            let writes = self.replicate(volumes, node).await?;
            if !self.commit(writes).await {
                break;
            }

            if group_of(&self.state(), volumes)?.current_point_on(node).is_some() {
                return Ok(());
            }
        }
        Err(changed())
    }

    /// Uploads the replicas on `node`, unless the last backup has their content.
    pub(super) async fn store(
        &self,
        volumes: &Volumes,
        node: NodeId,
        is_requested: bool,
    ) -> Result<Vec<StoredBackup>, BackupError> {
        let _slot = self.slot(Pool::Transfers, first_of(volumes)).await?;
        let repository = self.offsite()?.repository()?;
        let permit = self.permit(&*repository).await.map_err(VolumeError::from)?;

        // The state is read first, so that the digests are at least as new as its points.
        let state = self.state();
        let origin = Origin { source: group_of(&state, volumes)?.source, node };
        let digests = self.offsite()?.source_digests(origin, volumes).await?;
        let group = group_of(&state, volumes)?;
        let plan = plan_backup(state.protection(), &group, node, permit.snapshots(), &digests, is_requested);
        drop(state);
        let Upload { snapshots, series } = match plan.ok_or_else(changed)? {
            BackupPlan::Unchanged(stored) => return Ok(stored),
            BackupPlan::Upload(upload) => upload,
        };

        self.bytes.store(0, Ordering::Relaxed);
        let subject = Subject::Group(volumes.clone());
        self.term.retention.lock().begin(&subject);
        let stored = self
            .offsite()?
            .store_volumes(&*repository, &permit, origin, snapshots, self.now(), &self.bytes)
            .await;

        let id = stored.iter().flatten().next().map(|first| first.snapshot.id.clone());
        self.term.retention.lock().end(subject, Uploaded { id, series });
        Ok(stored?)
    }

    /// Uploads a backup of the cluster. A new backup key is first added to the repository, and a
    /// backup that it has encrypted is requested instead.
    pub(super) async fn upload(&self) -> JobResult {
        let slot = self.slot_for(Pool::Transfers, Owner::Cluster).await?;
        let state = self.state();
        let offsite = state.protection().offsite.as_ref().ok_or_else(changed)?;
        let request = offsite.uploads.requested_at;
        let now = self.now();
        let not_before = release_times(&state).filter(|at| *at <= now).max().max(request);
        let new_key = state.backup_key().filter(|key| **key != offsite.key).cloned();
        drop(state);

        let repository = self.offsite()?.repository()?;
        let permit = self.permit(&*repository).await?;
        if let Some(key) = new_key {
            repository.add_key(&permit, &key).await?;
            return Ok(vec![
                ProtectionWrite::KeyAdded(key).into(),
                Work::Upload.write(WorkChange::Requested),
            ]);
        }

        self.term.retention.lock().begin(&Subject::Cluster);
        let stored = self.offsite()?.store_cluster(&*repository, &permit, not_before).await?;
        let upload = Uploaded { id: Some(stored.id), series: vec![Series::of_cluster()] };
        self.term.retention.lock().end(Subject::Cluster, upload);
        drop(slot);

        self.try_expire(false).await;
        if let Some(missing) = stored.missing {
            return Err(unavailable(missing));
        }
        Ok(vec![Work::Upload.write(WorkChange::Succeeded { at: stored.at, request })])
    }

    /// Reads the next part of the data, or all of it on request.
    pub(super) async fn verify(&self) -> JobResult {
        let slot = self.slot_for(Pool::Transfers, Owner::Cluster).await?;
        let offsite = self.state().protection().offsite.clone().ok_or_else(changed)?;
        let request = offsite.verification.requested_at;

        let turn = self.now().0 / 1000 / offsite.verify_interval.as_secs().max(1);
        let subset = match request {
            Some(_) => DataSubset::ALL,
            None => DataSubset { number: turn % VERIFIED_PARTS + 1, count: VERIFIED_PARTS },
        };
        let repository = self.offsite()?.repository()?;
        let permit = self.permit(&*repository).await?;
        repository.verify(&permit, subset).await?;
        drop(slot);

        // Nothing is deleted from a damaged repository.
        let _slot = self.slot_for(Pool::Deletion, Owner::Cluster).await?;
        let permit = self.permit(&*repository).await?;
        repository.prune(&permit).await?;

        Ok(vec![Work::Verification.write(WorkChange::Succeeded { at: self.now(), request })])
    }
}
