//! Runs the leader's [`JobQueue`].

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use shoal_agent::task::CreateFailure;
use shoal_control::containers::{Job, JobKind, JobQueue};
use shoal_model::ClusterContainer;
use shoal_state::store::{ApplyError, ContainerChange};
use tokio::time::{Instant, sleep_until};

use super::commits::next_batch;
use super::term::while_leading;
use crate::containers::{ClusterContainers, unavailable};
use crate::error::ApiError;

/// Delay between a commit and the next search for jobs, so that one search covers many commits.
const BATCH_DELAY: Duration = Duration::from_millis(50);

fn unknown(error: &ApiError) -> CreateFailure {
    CreateFailure::Unknown(error.to_string())
}

/// Creates rescheduled containers and removes obsolete copies while this manager is the leader.
pub(crate) async fn run(containers: Arc<ClusterContainers>) {
    while_leading(&containers.raft, |term| run_term(&containers, term)).await;
}

async fn run_term(containers: &ClusterContainers, term: u64) {
    let raft = &containers.raft;
    let (mut queue, mut running) = (JobQueue::default(), FuturesUnordered::new());
    let (mut applied, started) = (raft.applied(), Instant::now());
    loop {
        applied.borrow_and_update();
        let (jobs, wake_at) = queue.due(&raft.state(), started.elapsed());
        for job in jobs {
            running.push(async move { (run_job(containers, term, &job).await, job) });
        }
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
            committed = next_batch(&mut applied, BATCH_DELAY) => if committed.is_none() {
                return;
            }
        }
    }
}

async fn run_job(containers: &ClusterContainers, term: u64, job: &Job) -> Result<(), CreateFailure> {
    let change = match &job.kind {
        JobKind::Restore => {
            let result = restore(containers, term, &job.container).await;
            containers.metrics.restored(result.is_ok());
            return result;
        }
        JobKind::GiveUp(why) => ContainerChange::Reschedule(format!("failed to create the container: {why}")),
        JobKind::Clear => {
            containers.remove_on_node(&job.container).await.map_err(|error| unknown(&error))?;
            ContainerChange::Cleared
        }
    };
    containers.commit(Some(term), vec![change.to(&job.container)]).await.map_err(|error| unknown(&error))
}

async fn restore(
    containers: &ClusterContainers,
    term: u64,
    container: &Arc<ClusterContainer>,
) -> Result<(), CreateFailure> {
    // Confirm that this manager is still the leader. A former leader with an outdated cluster
    // state could otherwise start a copy that has already been replaced.
    if !containers.raft.confirm_leadership(term).await {
        return Err(CreateFailure::Unknown("failed to confirm the leadership".into()));
    }
    let request = container.spec.reschedule_request.clone();
    let request = request.ok_or_else(|| unavailable("the original create request is not stored"))?;
    let created = containers.create_on_node(container, request).await?;
    match containers.confirm(Some(term), container, created.engine_id).await {
        Ok(_) => Ok(()),
        Err(error @ ApiError::Rejected(ApplyError::InvalidContainerId)) => Err(unavailable(error)),
        Err(error) => Err(unknown(&error)),
    }
}
