//! Runs the leader's [`JobQueue`].

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use shoal_core::containers::{Job, JobKind, JobQueue};
use shoal_core::model::ClusterContainer;
use shoal_core::store::{ApplyError, ContainerChange};
use shoal_core::task::CreateFailure;
use shoal_raft::RaftHandle;
use tokio::time::{Instant, sleep, sleep_until};

use super::unavailable;
use crate::api::ApiError;
use crate::node::Member;

/// Delay between a commit and the next search for jobs, so that one search covers many commits.
const BATCH_DELAY: Duration = Duration::from_millis(50);

fn unknown(error: &ApiError) -> CreateFailure {
    CreateFailure::Unknown(error.to_string())
}

impl Member {
    /// Creates rescheduled containers and removes obsolete copies while this manager is the leader.
    pub(in crate::node) async fn run_container_jobs(member: Weak<Self>, raft: RaftHandle) {
        let mut leadership = raft.leadership();
        loop {
            let Ok(term) = leadership.wait_for(|now| now.is_me).await.map(|now| now.term) else { return };
            tokio::select! {
                biased;
                _ = leadership.wait_for(|now| !now.is_me || now.term != term) => {}
                () = Self::run_jobs_of_term(&member, &raft, term) => return,
            }
        }
    }

    async fn run_jobs_of_term(member: &Weak<Self>, raft: &RaftHandle, term: u64) {
        let (mut queue, mut running) = (JobQueue::default(), FuturesUnordered::new());
        let (mut applied, started) = (raft.applied(), Instant::now());
        loop {
            applied.borrow_and_update();
            let (jobs, wake_at) = queue.due(&raft.state(), started.elapsed());
            for job in jobs {
                let Some(member) = member.upgrade() else { return };
                running.push(async move { (member.run_job(raft, term, &job).await, job) });
            }
            let committed = async {
                applied.changed().await.ok()?;
                sleep(BATCH_DELAY).await;
                Some(())
            };
            tokio::select! {
                biased;
                Some((result, job)) = running.next() => {
                    if let Err(error) = &result {
                        let (container, node) = (&job.container.name, job.container.node);
                        tracing::info!(container, ?node, job = ?job.kind, %error, "container job failed");
                    }
                    queue.finish(&job, result, started.elapsed());
                }
                () = sleep_until(started + wake_at.unwrap_or_default()), if wake_at.is_some() => {}
                committed = committed => if committed.is_none() {
                    return;
                }
            }
        }
    }

    async fn run_job(self: &Arc<Self>, raft: &RaftHandle, term: u64, job: &Job) -> Result<(), CreateFailure> {
        let change = match &job.kind {
            JobKind::Restore => {
                let result = self.restore(raft, term, &job.container).await;
                self.node.0.metrics.containers.restored(result.is_ok());
                return result;
            }
            JobKind::GiveUp(why) => {
                ContainerChange::Reschedule(format!("failed to create the container: {why}"))
            }
            JobKind::Clear => {
                self.remove_on_node(&job.container).await.map_err(|error| unknown(&error))?;
                ContainerChange::Cleared
            }
        };
        self.commit(raft, Some(term), vec![change.to(&job.container)]).await.map_err(|error| unknown(&error))
    }

    async fn restore(
        self: &Arc<Self>,
        raft: &RaftHandle,
        term: u64,
        container: &Arc<ClusterContainer>,
    ) -> Result<(), CreateFailure> {
        // Confirm that this manager is still the leader. A former leader with an outdated cluster
        // state could otherwise start a copy that has already been replaced.
        if !raft.confirm_leadership(term).await {
            return Err(CreateFailure::Unknown("failed to confirm the leadership".into()));
        }
        let request = container.spec.reschedule_request.clone();
        let request = request.ok_or_else(|| unavailable("the original create request is not stored"))?;
        let created = self.create_on_node(raft, container, request).await?;
        match self.confirm(raft, Some(term), container, created.engine_id).await {
            Ok(_) => Ok(()),
            Err(error @ ApiError::Rejected(ApplyError::InvalidContainerId)) => Err(unavailable(error)),
            Err(error) => Err(unknown(&error)),
        }
    }
}
