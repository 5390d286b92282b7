//! Carries out one job of the plan, and commits its progress and its result.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use shoal_control::volume_protection::{Job, Owner, Pool, Volumes};
use shoal_model::{NodeId, Timestamp, sanitize_text};
use shoal_state::plan::Step;
use shoal_state::protection::{Failure, Group, Wait, Work, WorkChange};
use shoal_state::storage::VolumeError;
use shoal_state::store::{State, Write};
use shoal_wire::v1::{VolumeCall, VolumeOutcome};
use tokio::time::{sleep, timeout};

use super::queue::Slot;
use super::{Term, VolumeProtector};
use crate::volumes::{CallData, unavailable};

/// Interval at which the number of copied bytes is committed.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);
/// The bytes in one such interval that only keep a stream alive.
const IDLE_BYTES_MAX: u64 = 256;
/// The limit for any job, so that no node can occupy the leader forever.
const JOB_TIMEOUT: Duration = Duration::from_secs(48 * 3600);

/// The writes that record the success of a job, or the cause of its failure.
pub(super) type JobResult = Result<Vec<Write>, VolumeError>;

/// One run of a job.
pub(super) struct Attempt<'a> {
    pub(super) protector: &'a VolumeProtector,
    pub(super) term: &'a Term,
    /// The reason why the job copies nothing.
    wait: Mutex<Option<Wait>>,
    /// The bytes that the job has copied.
    pub(super) bytes: Arc<AtomicU64>,
}

/// Returns the error of a job that no longer matches the state.
pub(super) fn changed() -> VolumeError {
    unavailable("the volumes or their nodes have changed")
}

/// Returns the group that has exactly these volumes.
pub(super) fn group_of<'a>(state: &'a State, volumes: &Volumes) -> Result<Group<'a>, VolumeError> {
    let group = volumes.first().and_then(|volume| Group::of(state, volume));
    group.filter(|group| group.volumes == *volumes).ok_or_else(changed)
}

/// Returns the volume whose owner is charged for the work of a group.
pub(super) fn first_of(volumes: &Volumes) -> &str {
    volumes.first().map_or("", String::as_str)
}

/// Returns the statuses that show the progress and the failures of a job.
fn work_of(job: &Job) -> Vec<Work> {
    let each = |volumes: &Volumes, work: &dyn Fn(String) -> Work| volumes.iter().cloned().map(work).collect();
    match job {
        Job::TakeOver { volume, .. } => vec![Work::Takeover(volume.clone())],
        Job::Replicate { volumes, target, .. } => each(volumes, &|volume| Work::Replica(volume, *target)),
        Job::Drill { volumes, .. } => each(volumes, &Work::Drill),
        Job::FetchImages { volumes, node } => each(volumes, &|volume| Work::Images(volume, *node)),
        Job::BackUp { volumes, .. } => each(volumes, &Work::Backup),
        Job::Restore(id) => vec![Work::Restore(*id)],
        Job::KeepPoint { volumes, .. } => each(volumes, &Work::KeptPoint),
        Job::Upload { .. } => vec![Work::Upload],
        Job::Expire { .. } => vec![Work::Retention],
        Job::Verify { .. } => vec![Work::Verification],
        Job::Supersede { .. }
        | Job::RemoveReplica { .. }
        | Job::Measure { .. }
        | Job::DeleteCopy { .. }
        | Job::CheckReplica { .. } => Vec::new(),
    }
}

impl<'a> Attempt<'a> {
    pub(super) fn new(protector: &'a VolumeProtector, term: &'a Term) -> Self {
        Self { protector, term, wait: Mutex::default(), bytes: Arc::default() }
    }

    /// Returns whether the job has succeeded.
    pub(super) async fn run(self, job: Job) -> bool {
        // A former leader with an outdated state must not act on the nodes or the destination.
        let is_measurement = matches!(job, Job::Measure { .. });
        if !is_measurement && !self.is_leading().await {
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
        if !is_measurement {
            tracing::warn!(?job, error = failure.summary(), "failed to protect volumes; retrying");
        }
        self.commit_status(&work, WorkChange::Failed(failure)).await;
        false
    }

    async fn perform(&self, job: &Job) -> JobResult {
        match job {
            Job::Replicate { volumes, target, .. } => self.replicate(volumes, *target).await,
            Job::TakeOver { volume, node, .. } => self.take_over(volume, *node).await,
            Job::FetchImages { volumes, node } => self.fetch_images(volumes, *node).await,
            Job::Drill { volumes, node, .. } => Box::pin(self.drill(volumes, *node)).await,
            Job::Supersede { volume, node } => self.supersede(volume, *node).await,
            Job::RemoveReplica { volume, node, keeps_data } => {
                self.remove_replica(volume, *node, *keeps_data).await
            }
            Job::CheckReplica { volume, node } => self.check_replica(volume, *node).await,
            Job::Measure { volume, node } => self.measure(volume, *node).await,
            Job::DeleteCopy { volume, node } => self.delete_copy(volume, *node).await,
            Job::BackUp { volumes, .. } => self.back_up(volumes).await,
            Job::Restore(id) => self.restore(*id).await,
            Job::KeepPoint { volumes, node } => Box::pin(self.keep_point(volumes, *node)).await,
            Job::Upload { .. } => self.upload().await,
            Job::Expire { .. } => self.expire().await,
            Job::Verify { .. } => self.verify().await,
        }
    }

    /// Waits for a slot from the share of a volume's owner.
    pub(super) async fn slot(&self, pool: Pool, volume: &str) -> Result<Slot<'a>, VolumeError> {
        let owner = Owner::of(&self.state(), volume);
        self.slot_for(pool, owner).await
    }

    /// Waits for a slot. Fails if the leadership has ended in the meantime.
    pub(super) async fn slot_for(&self, pool: Pool, owner: Owner) -> Result<Slot<'a>, VolumeError> {
        let slot = self.term.slots.request(pool, owner);
        let has_to_wait = !slot.is_granted();
        slot.granted(|wait| *self.wait.lock() = Some(wait)).await;
        *self.wait.lock() = matches!(pool, Pool::RoundsWithCommands { .. }).then_some(Wait::Commands);

        if has_to_wait && !self.is_leading().await {
            return Err(changed());
        }
        Ok(slot)
    }

    /// Never returns.
    async fn report_progress(&self, work: &[Work]) {
        let mut reported = 0;
        loop {
            sleep(PROGRESS_INTERVAL).await;

            let bytes = self.bytes.load(Ordering::Relaxed);
            let wait = self.wait.lock().filter(|_| bytes.abs_diff(reported) <= IDLE_BYTES_MAX);
            if bytes != reported {
                reported = bytes;
                self.commit_status(work, WorkChange::Copied(bytes)).await;
            }

            let differs =
                |work: &Work| self.state().protection().status(work).is_some_and(|it| it.waits_for != wait);
            if work.iter().any(differs) {
                self.commit_status(work, WorkChange::Waits(wait)).await;
            }
        }
    }

    /// Omits a status that would prevent a downgrade.
    pub(super) async fn commit_status(&self, work: &[Work], change: WorkChange) {
        let mut writes: Vec<_> = work.iter().map(|work| work.clone().write(change.clone())).collect();
        writes.retain(|write| !write.is_newer_than(&self.state()));
        self.commit(writes).await;
    }

    /// Returns whether the writes were committed.
    pub(super) async fn commit(&self, writes: Vec<Write>) -> bool {
        writes.is_empty()
            || self.protector.commit(self.term.number, Step { expects: Vec::new(), writes }).await
    }

    /// Returns whether a quorum confirms that the term of this attempt has not ended.
    pub(super) async fn is_leading(&self) -> bool {
        self.protector.raft.confirm_leadership(self.term.number).await
    }

    pub(super) fn state(&self) -> State {
        self.protector.raft.state()
    }

    pub(super) fn now(&self) -> Timestamp {
        (self.protector.clock)()
    }

    pub(super) async fn call(&self, node: NodeId, call: VolumeCall) -> Result<VolumeOutcome, VolumeError> {
        self.protector.caller.call(node, call, CallData::counting(&self.bytes)).await
    }
}
