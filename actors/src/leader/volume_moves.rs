//! Drives the volume moves on the leader.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use shoal_control::volume_moves::{MoveAction, MoveJob, finish_job, next_action};
use shoal_control::volume_protection::PreflightPlan;
use shoal_model::{Backoff, ContainerSpec, ImageUser, MoveId, MoveWrite, NodeId, VolumeMove};
use shoal_raft::RaftHandle;
use shoal_state::storage::{CopyPass, Preflight, VolumeError, images_of_move, tasks_on};
use shoal_state::store::{Command, Write};
use shoal_wire::v1::{VolumeCall, VolumeTicket};
use tokio::time::{Instant, sleep, timeout};

use super::commits::next_batch;
use super::term::while_leading;
use crate::clock::Clock;
use crate::volumes::{CallData, VolumeCaller, unavailable};

/// Delay between a commit and the next decision, so that one decision covers many commits.
const BATCH_DELAY: Duration = Duration::from_millis(10);
const COMMIT_RETRY_DELAY: Duration = Duration::from_millis(200);
const JOB_RETRY_DELAY: Duration = Duration::from_secs(3);
/// Interval at which the number of copied bytes is committed.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of passes while the tasks run. Each copies the changes made during the last one.
const LIVE_PASSES_MAX: usize = 4;
/// A pass that is this short leaves so few changes that the tasks can be stopped.
const SHORT_PASS: Duration = Duration::from_secs(2);
/// Delay before a live pass is repeated because a node or its engine did not respond.
const PASS_RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));
/// Number of such repetitions, which take about 8 minutes. A node that is not ready pauses the move
/// instead, and the count then starts over.
const RETRIES_MAX: usize = 20;
/// Maximum number of final passes that one leader starts. Each stops the tasks.
const FINAL_PASSES_MAX: usize = 5;
/// Maximum duration of the final pass, during which the tasks are stopped.
const SYNC_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// Drives all unfinished moves while this manager is the leader.
pub(crate) struct VolumeMover {
    pub(crate) raft: RaftHandle,
    pub(crate) clock: Clock,
    pub(crate) caller: Arc<VolumeCaller>,
}

impl VolumeMover {
    pub(crate) async fn run(self) {
        while_leading(&self.raft, |term| run_term(&self, term)).await;
    }
}

async fn run_term(mover: &VolumeMover, term: u64) {
    let raft = &mover.raft;
    let (mut applied, mut driven, mut drivers) = (raft.applied(), BTreeSet::new(), FuturesUnordered::new());
    loop {
        applied.borrow_and_update();
        let state = raft.state();
        let unfinished = state.volume_moves().filter(|it| !it.phase.is_finished());
        for id in unfinished.map(|it| it.id).collect::<Vec<_>>() {
            if driven.insert(id) {
                let driver = Driver { mover, raft, term, id, bytes: Arc::default() };
                drivers.push(Box::pin(async move {
                    driver.run().await;
                    id
                }));
            }
        }
        drop(state);
        tokio::select! {
            biased;
            Some(id) = drivers.next() => drop(driven.remove(&id)),
            committed = next_batch(&mut applied, BATCH_DELAY) => if committed.is_none() {
                return;
            }
        }
    }
}

/// Drives one move.
struct Driver<'a> {
    mover: &'a VolumeMover,
    raft: &'a RaftHandle,
    term: u64,
    id: MoveId,
    /// Copied bytes that have not been committed yet.
    bytes: Arc<AtomicU64>,
}

impl Driver<'_> {
    async fn run(&self) {
        let mut final_passes = 0;
        while let Some((moving, action)) = self.next() {
            match &action {
                MoveAction::Wait => self.until_changed(&action).await,
                MoveAction::Commit(writes) => self.commit(writes.clone()).await,
                MoveAction::Run(job) => {
                    final_passes += usize::from(*job == MoveJob::Sync);
                    let mut result = tokio::select! {
                        biased;
                        () = self.until_changed(&action) => continue,
                        result = Box::pin(self.run_job(&moving, *job)) => result,
                        () = self.report_progress() => continue,
                    };
                    if let (MoveJob::Sync, Err(VolumeError::Unavailable(cause))) = (job, &result)
                        && final_passes >= FINAL_PASSES_MAX
                    {
                        result = Err(VolumeError::Conflict(format!("the last pass keeps failing: {cause}")));
                    }
                    let error = result.as_ref().err().map(ToString::to_string);
                    tracing::info!(id = %self.id, volumes = ?moving.volumes, ?job, error, "volume move job ended");
                    let now = (self.mover.clock)();
                    let write = finish_job(&self.raft.state(), &moving, *job, result, now);
                    match write {
                        Some(write) => {
                            self.commit(self.progress().into_iter().chain([write]).collect()).await
                        }
                        None => sleep(JOB_RETRY_DELAY).await,
                    }
                }
            }
        }
    }

    /// Returns the move and its next action, or `None` if it has finished.
    fn next(&self) -> Option<(Arc<VolumeMove>, MoveAction)> {
        let state = self.raft.state();
        let moving = state.volume_move(self.id).filter(|it| !it.phase.is_finished())?;
        Some((Arc::clone(moving), next_action(&state, moving, (self.mover.clock)())))
    }

    async fn until_changed(&self, action: &MoveAction) {
        let mut applied = self.raft.applied();
        loop {
            applied.borrow_and_update();
            if self.next().is_none_or(|(_, next)| next != *action) {
                return;
            }
            if next_batch(&mut applied, BATCH_DELAY).await.is_none() {
                std::future::pending::<()>().await;
            }
        }
    }

    async fn commit(&self, writes: Vec<Write>) {
        let at = (self.mover.clock)();
        let command = Command { term: Some(self.term), at, expects: Vec::new(), writes };
        if let Err(error) = self.raft.propose(command).await {
            tracing::debug!(id = %self.id, %error, "failed to commit a step of a volume move");
            sleep(COMMIT_RETRY_DELAY).await;
        }
    }

    fn progress(&self) -> Option<Write> {
        let bytes = self.bytes.swap(0, Ordering::Relaxed);
        (bytes > 0).then(|| Write::VolumeMove(Box::new(MoveWrite::Copied { id: self.id, bytes })))
    }

    /// Never returns.
    async fn report_progress(&self) {
        loop {
            sleep(PROGRESS_INTERVAL).await;
            if let Some(write) = self.progress() {
                self.commit(vec![write]).await;
            }
        }
    }

    async fn run_job(&self, moving: &VolumeMove, job: MoveJob) -> Result<(), VolumeError> {
        // A former leader with an outdated state must not act on the nodes.
        if !self.raft.confirm_leadership(self.term).await {
            return Err(unavailable("the managers have lost their quorum"));
        }
        match job {
            MoveJob::Copy => return self.copy_live(moving).await,
            MoveJob::Sync => {
                let late = |_| VolumeError::Conflict("timed out copying the last changes".into());
                timeout(SYNC_TIMEOUT, self.copy(moving, true)).await.map_err(late)??;
            }
            MoveJob::Seal | MoveJob::Retire | MoveJob::Discard => {}
        }
        let mut result = Ok(());
        for volume in moving.volumes.iter().cloned() {
            let (node, call) = match job {
                MoveJob::Retire => {
                    (moving.source, VolumeCall::Retire { new_name: moving.retired_name(&volume), volume })
                }
                MoveJob::Seal => (moving.source, VolumeCall::Seal { volume }),
                MoveJob::Discard => {
                    let pinned =
                        self.raft.state().volume(&volume).and_then(|it| it.claim_on(moving.source).stamp);
                    (moving.target, VolumeCall::Discard { id: self.id, volume, pinned })
                }
                MoveJob::Copy | MoveJob::Sync => (moving.target, VolumeCall::Publish { id: self.id, volume }),
            };
            match self.call(node, call).await {
                // An earlier error must not hide this one, which makes the leader repeat the job.
                Err(error @ VolumeError::Unavailable(_)) => return Err(error),
                Err(error) if job == MoveJob::Sync => return Err(error),
                other => result = result.and(other),
            }
        }
        result
    }

    async fn copy_live(&self, moving: &VolumeMove) -> Result<(), VolumeError> {
        for volume in moving.volumes.iter().cloned() {
            let has_replica = self
                .raft
                .state()
                .protection()
                .replica(&volume, moving.target)
                .is_some_and(|it| it.point.is_some());
            // Without the replica, the passes send everything.
            if has_replica
                && let Err(error) = self.call(moving.target, VolumeCall::Seed { id: self.id, volume }).await
            {
                tracing::warn!(id = %self.id, %error, "failed to start a volume move from a replica");
            }
        }
        let (mut passes, mut retries, mut fetched, mut backoff) = (0, 0, Vec::new(), PASS_RETRY);
        while passes < LIVE_PASSES_MAX {
            let started_at = Instant::now();
            let pass = async {
                self.preflight(moving).await?;
                self.fetch_images(moving, &mut fetched).await?;
                self.copy(moving, false).await
            };
            match pass.await {
                Ok(()) if started_at.elapsed() < SHORT_PASS => break,
                Ok(()) => passes += 1,
                Err(VolumeError::Unavailable(_)) if retries < RETRIES_MAX => {
                    retries += 1;
                    sleep(backoff.next_delay()).await;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    async fn preflight(&self, moving: &VolumeMove) -> Result<(), VolumeError> {
        let state = self.raft.state();
        let checks =
            Preflight::new(&state, &moving.volumes, tasks_on(&state, moving, moving.source).map(Arc::as_ref));
        drop(state);

        self.mover.caller.preflight(PreflightPlan { node: moving.target, checks, images: Vec::new() }).await
    }

    /// Has the target fetch the images that are not in `fetched`, so that the tasks are stopped only
    /// once it can start them. A service can be updated between two passes.
    async fn fetch_images(
        &self,
        moving: &VolumeMove,
        fetched: &mut Vec<(ContainerSpec, ImageUser)>,
    ) -> Result<(), VolumeError> {
        let images = images_of_move(&self.raft.state(), moving);
        for image in images {
            let key = (image.container.clone(), image.user.clone());
            if !fetched.contains(&key) {
                self.call(moving.target, image.into()).await?;
                fetched.push(key);
            }
        }
        Ok(())
    }

    /// Runs one pass of each volume.
    async fn copy(&self, moving: &VolumeMove, is_final: bool) -> Result<(), VolumeError> {
        let VolumeMove { id, source, target, .. } = *moving;
        for volume in &moving.volumes {
            let pass = CopyPass { id, volume: volume.clone(), is_final };
            let caller = &self.mover.caller;
            let (ticket, addr) = (VolumeTicket(caller.random()), caller.addr_of(source)?.to_string());
            self.call(source, VolumeCall::Allow { pass: pass.clone(), target, ticket }).await?;
            self.call(target, VolumeCall::Receive { pass, source, addr, ticket }).await?;
        }
        Ok(())
    }

    async fn call(&self, node: NodeId, call: VolumeCall) -> Result<(), VolumeError> {
        self.mover.caller.call(node, call, CallData::counting(&self.bytes)).await.map(drop)
    }
}
