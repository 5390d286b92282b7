//! Carries out one job of the plan, and commits its progress and its result.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use shoal_control::volume_protection::{Job, Volumes};
use shoal_model::{NodeId, Timestamp, sanitize_text};
use shoal_state::plan::Step;
use shoal_state::protection::{
    Failure, Group, ProtectionChange, ProtectionWrite, RecoveryPoint, Work, WorkChange, volume_labels,
};
use shoal_state::storage::{Round, VolumeError, image_of};
use shoal_state::store::{State, Write};
use shoal_wire::v1::{VolumeCall, VolumeOutcome, VolumeTicket};
use tokio::time::{sleep, timeout};

use super::VolumeProtector;
use crate::backup::offsite::{OffsiteBackups, expire};
use crate::repository::Snapshot;
use crate::volumes::{CallData, unavailable};

/// Interval at which the number of copied bytes is committed.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);
/// The limit for any job, so that no node can occupy the leader forever.
const JOB_TIMEOUT: Duration = Duration::from_secs(48 * 3600);
/// Number of periodic verifications in which all data at the destination is read once.
const VERIFIED_PARTS: u64 = 30;
/// A measured size is recorded if it differs by more than this fraction.
const SIZE_PRECISION: u64 = 100;

pub(super) struct Attempt<'a> {
    protector: &'a VolumeProtector,
    term: u64,
    bytes: Arc<AtomicU64>,
}

fn changed() -> VolumeError {
    unavailable("the volumes or their nodes have changed")
}

fn group_of<'a>(state: &'a State, volumes: &Volumes) -> Result<Group<'a>, VolumeError> {
    let group = volumes.first().and_then(|volume| Group::of(state, volume));
    group.filter(|group| group.volumes == *volumes).ok_or_else(changed)
}

/// Returns the statuses that show the progress and the failures of a job.
fn work_of(job: &Job) -> Vec<Work> {
    let each = |volumes: &Volumes, work: &dyn Fn(String) -> Work| volumes.iter().cloned().map(work).collect();
    match job {
        Job::TakeOver { volume, .. } => vec![Work::Takeover(volume.clone())],
        Job::Replicate { volumes, target, .. } => each(volumes, &|volume| Work::Replica(volume, *target)),
        Job::FetchImages { volumes, node } => each(volumes, &|volume| Work::Images(volume, *node)),
        Job::BackUp { volumes, .. } => each(volumes, &Work::Backup),
        Job::Upload { .. } => vec![Work::Upload],
        Job::Verify { .. } => vec![Work::Verification],
        Job::Supersede { .. }
        | Job::RemoveReplica { .. }
        | Job::Measure { .. }
        | Job::CheckReplica { .. } => Vec::new(),
    }
}

impl<'a> Attempt<'a> {
    pub(super) fn new(protector: &'a VolumeProtector, term: u64) -> Self {
        Self { protector, term, bytes: Arc::default() }
    }

    /// Returns whether the job has succeeded.
    pub(super) async fn run(self, job: Job) -> bool {
        // A former leader with an outdated state must not act on the nodes or the destination.
        if !matches!(job, Job::Measure { .. }) && !self.protector.raft.confirm_leadership(self.term).await {
            return false;
        }
        let work = work_of(&job);
        let result = tokio::select! {
            biased;
            result = timeout(JOB_TIMEOUT, Box::pin(self.perform(&job))) => result,
            () = self.report_progress(&work) => return false,
        };
        let error = match result.unwrap_or_else(|_| Err(unavailable("timed out"))) {
            Ok(writes) => return self.commit(writes).await,
            Err(error) => error,
        };
        let failure = Failure {
            message: sanitize_text(&error.to_string()),
            is_disk_fault: matches!(error, VolumeError::Disk(_)),
        };
        if !matches!(job, Job::Measure { .. }) {
            tracing::warn!(?job, error = failure.message, "failed to protect volumes; retrying");
        }
        self.commit(work.into_iter().map(|work| work.write(WorkChange::Failed(failure.clone()))).collect())
            .await;
        false
    }

    fn state(&self) -> State {
        self.protector.raft.state()
    }

    fn now(&self) -> Timestamp {
        (self.protector.clock)()
    }

    fn offsite(&self) -> Result<&OffsiteBackups, VolumeError> {
        self.protector.offsite.as_deref().ok_or_else(|| unavailable("the leader cannot run restic"))
    }

    async fn commit(&self, writes: Vec<Write>) -> bool {
        writes.is_empty() || self.protector.commit(self.term, Step { expects: Vec::new(), writes }).await
    }

    async fn call(&self, node: NodeId, call: VolumeCall) -> Result<VolumeOutcome, VolumeError> {
        self.protector.caller.call(node, call, CallData::counting(&self.bytes)).await
    }

    /// Never returns.
    async fn report_progress(&self, work: &[Work]) {
        let mut reported = 0;
        loop {
            sleep(PROGRESS_INTERVAL).await;
            let bytes = self.bytes.load(Ordering::Relaxed);
            if std::mem::replace(&mut reported, bytes) != bytes {
                self.commit(work.iter().map(|it| it.clone().write(WorkChange::Copied(bytes))).collect())
                    .await;
            }
        }
    }

    /// Returns the writes that record the job's success.
    async fn perform(&self, job: &Job) -> Result<Vec<Write>, VolumeError> {
        let _restic = match job {
            Job::Upload { .. } | Job::Verify { .. } => Some(self.protector.restic.lock().await),
            _ => None,
        };
        let state = self.state();
        let request = |work: &Work| state.protection().status(work).and_then(|status| status.requested_at);
        Ok(match job.clone() {
            Job::Replicate { volumes, source, target } => {
                let round = group_of(&state, &volumes)?.round(target).ok_or_else(changed)?;
                drop(state);
                self.replicate(source, round).await?
            }
            Job::BackUp { volumes, node, .. } => {
                drop(state);
                self.back_up(&volumes, node).await?
            }
            Job::TakeOver { volume, node, .. } => {
                let takeover = state.protection().takeover(&volume).ok_or_else(changed)?.clone();
                let labels = volume_labels(&state, &volume);
                self.call(node, VolumeCall::TakeOver { volume, takeover, labels }).await?;
                Vec::new()
            }
            Job::FetchImages { volumes, node } => {
                let group = group_of(&state, &volumes)?;
                let images: Vec<_> =
                    group.tasks_on(group.source).filter(|it| it.is_live()).map(|it| image_of(it)).collect();
                for (task, image) in images {
                    self.call(node, VolumeCall::FetchImage { task, container: Box::new(image) }).await?;
                }
                let has_failed =
                    |work: &Work| state.protection().status(work).is_some_and(|it| it.failure.is_some());
                let success = WorkChange::Succeeded { at: self.now(), request: None };
                work_of(job).into_iter().filter(has_failed).map(|work| work.write(success.clone())).collect()
            }
            Job::Supersede { volume, node } => {
                let current =
                    Group::of(&state, &volume).and_then(|it| it.stamp_of(&volume)).ok_or_else(changed)?;
                let new_name =
                    state.protection().of(&volume).superseded.get(&node).cloned().ok_or_else(changed)?;
                self.call(node, VolumeCall::Supersede { volume, current, new_name }).await?;
                Vec::new()
            }
            Job::RemoveReplica { volume, node, keeps_data } => {
                let write = ProtectionChange::RemoveReplica(node).of(&volume);
                self.call(node, VolumeCall::RemoveReplica { volume, keeps_data }).await?;
                vec![write]
            }
            Job::CheckReplica { volume, node } => {
                let replica = state.protection().replica(&volume, node).ok_or_else(changed)?;
                let outcome = self.call(node, VolumeCall::CheckReplica { volume: volume.clone() }).await?;
                let is_found = matches!(outcome, VolumeOutcome::Done);
                let outdated = if is_found { replica.missing_point } else { replica.point };
                Vec::from_iter(outdated.map(|_| ProtectionChange::Checked { node, is_found }.of(&volume)))
            }
            Job::Measure { volume, node } => {
                let known = state.protection().of(&volume).bytes;
                match self.call(node, VolumeCall::Measure { volume: volume.clone() }).await? {
                    VolumeOutcome::Size(bytes) if bytes.abs_diff(known) > known / SIZE_PRECISION => {
                        vec![ProtectionChange::Measured(bytes).of(&volume)]
                    }
                    _ => Vec::new(),
                }
            }
            Job::Upload { .. } => {
                let request = request(&Work::Upload);
                if let Some(writes) = self.add_key(&state).await? {
                    return Ok(writes);
                }
                drop(state);
                let at = self.offsite()?.store_cluster(request).await.map_err(unavailable)?;
                vec![Work::Upload.write(WorkChange::Succeeded { at, request })]
            }
            Job::Verify { .. } => {
                let interval = state.protection().offsite.as_ref().ok_or_else(changed)?.verify_interval;
                let request = request(&Work::Verification);
                drop(state);
                let turn = self.now().0 / 1000 / interval.as_secs().max(1);
                let part =
                    if request.is_some() { (1, 1) } else { (turn % VERIFIED_PARTS + 1, VERIFIED_PARTS) };
                self.offsite()?.repository().map_err(unavailable)?.verify(part).await.map_err(unavailable)?;
                vec![Work::Verification.write(WorkChange::Succeeded { at: self.now(), request })]
            }
        })
    }

    /// Lets a new backup key open the repository. If there is one, returns the writes that record
    /// it and request a backup that it has encrypted.
    async fn add_key(&self, state: &State) -> Result<Option<Vec<Write>>, VolumeError> {
        let offsite = state.protection().offsite.as_ref().ok_or_else(changed)?;
        let Some(key) = state.backup_key().filter(|key| **key != offsite.key) else { return Ok(None) };
        self.offsite()?.repository().map_err(unavailable)?.add_key(key).await.map_err(unavailable)?;
        Ok(Some(vec![
            ProtectionWrite::KeyAdded(key.clone()).into(),
            Work::Upload.write(WorkChange::Requested),
        ]))
    }

    /// Runs a round, and returns the writes that record its result.
    async fn replicate(&self, source: NodeId, round: Round) -> Result<Vec<Write>, VolumeError> {
        let (caller, target, started_at) = (&self.protector.caller, round.target, self.now());
        let (ticket, addr) = (VolumeTicket(caller.random()), caller.addr_of(source)?.to_string());
        let received = Round { commands: Default::default(), ..round.clone() };
        self.call(source, VolumeCall::AllowRound { round: round.clone(), ticket }).await?;
        let volumes = round.volumes.iter().map(|volume| &volume.name);
        match self.call(target, VolumeCall::ReceiveRound { round: received, source, addr, ticket }).await? {
            VolumeOutcome::PointLost if round.volumes.iter().any(|volume| volume.has_point) => {
                Ok(volumes.map(|volume| ProtectionChange::ResetReplica(target).of(volume)).collect())
            }
            VolumeOutcome::Points(points) if points.len() == round.volumes.len() => {
                // The time comes from the source's clock.
                let at = points.first().map_or(started_at, |point| point.at.min(self.now()).max(started_at));
                let write = |(volume, point): (&String, RecoveryPoint)| {
                    ProtectionChange::Replicated { source, target, point: RecoveryPoint { at, ..point } }
                        .of(volume)
                };
                Ok(volumes.zip(points).map(write).collect())
            }
            _ => Err(VolumeError::Invalid("the node sent an invalid result of a round".into())),
        }
    }

    /// Updates the replica on `node` for a backup, unless its own schedule has just done so.
    async fn refresh(&self, volumes: &Volumes, node: NodeId) -> Result<(), VolumeError> {
        // The first round may only find that the earlier point is lost.
        for _ in 0..2 {
            let state = self.state();
            let group = group_of(&state, volumes)?;
            if group.is_fresh_for_backup(node, self.now()) {
                return Ok(());
            }
            let (source, round) = (group.source, group.round(node).ok_or_else(changed)?);
            drop(state);
            if !self.commit(self.replicate(source, round).await?).await {
                break;
            }
            if group_of(&self.state(), volumes)?.current_point_on(node).is_some() {
                return Ok(());
            }
        }
        Err(changed())
    }

    async fn back_up(&self, volumes: &Volumes, node: NodeId) -> Result<Vec<Write>, VolumeError> {
        let (offsite, before) = (self.offsite()?, self.state().protection().clone());
        let repository = offsite.repository().map_err(unavailable)?;
        // An unreachable destination must not cause a pause on every retry.
        let restic = self.protector.restic.lock().await;
        let existing = repository.snapshots().await.map_err(unavailable)?;
        drop(restic);
        self.refresh(volumes, node).await?;
        let _restic = self.protector.restic.lock().await;
        let state = self.state();
        let (group, mut snapshots, mut unchanged) = (group_of(&state, volumes)?, Vec::new(), Vec::new());
        let at = group.current_point_on(node).ok_or_else(changed)?.at;
        for volume in volumes {
            let record = state.protection().of(volume);
            let point = record.replicas.get(&node).and_then(|replica| replica.point).ok_or_else(changed)?;
            // A requested backup also uploads the data that a repair of the repository has removed.
            let is_requested = before.of(volume).backups.requested_at.is_some();
            let last = record.last_snapshot.clone().filter(|it| it.content == point.content && !is_requested);
            unchanged.extend(
                last.filter(|last| existing.iter().any(|it| it.id.starts_with(&last.id))).map(|it| (it, at)),
            );
            let lineage = record.lineage_of(point.stamp);
            snapshots.push(Snapshot {
                volume: Some(volume.clone()),
                at,
                lineage: format!("{:.12}-{}", lineage.id.to_string(), lineage.first),
                group: (volumes.first().cloned().unwrap_or_default(), volumes.len()),
                ..Snapshot::default()
            });
        }
        let retention = group.policy.backup.ok_or_else(changed)?.retention;
        drop(state);
        let stored = if unchanged.len() == volumes.len() {
            unchanged
        } else {
            // The remains of failed attempts must not displace complete backups from the retention.
            let is_remainder = |it: &&Snapshot| {
                let own = it.volume.as_ref().filter(|volume| volumes.contains(*volume));
                let parts = existing.iter().filter(|other| (other.at, &other.group) == (it.at, &it.group));
                own.and_then(|volume| before.of(volume).backups.succeeded_at).is_some_and(|at| at < it.at)
                    && parts.count() < it.group.1
            };
            let remains = existing.iter().filter(is_remainder).map(|it| it.id.clone()).collect();
            repository.forget(remains).await.map_err(unavailable)?;
            self.bytes.store(0, Ordering::Relaxed);
            let stored =
                offsite.store_volumes(node, snapshots, self.now(), &self.bytes).await.map_err(unavailable)?;
            for volume in volumes {
                expire(&*repository, Some(volume), &retention).await;
            }
            stored
        };
        let mut writes = Vec::new();
        for (volume, (snapshot, at)) in volumes.iter().zip(stored) {
            let request = before.of(volume).backups.requested_at;
            writes.push(ProtectionChange::BackedUp(snapshot).of(volume));
            writes.push(Work::Backup(volume.clone()).write(WorkChange::Succeeded { at, request }));
            // A first or requested backup is of little use without the service that it belongs to.
            writes.extend(request.map(|_| Work::Upload.write(WorkChange::Requested)));
        }
        Ok(writes)
    }
}
