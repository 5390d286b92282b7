//! Runs the plan for the replicas and backups of volumes on the leader.

mod jobs;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{AbortHandle, Either, abortable};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use shoal_control::volume_protection::{Circumstances, Job, PlannedJob, plan};
use shoal_model::{Backoff, Timestamp};
use shoal_raft::RaftHandle;
use shoal_state::plan::Step;
use shoal_state::store::Command;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use self::jobs::Attempt;
use super::term::while_leading;
use crate::backup::offsite::OffsiteBackups;
use crate::clock::Clock;
use crate::volumes::VolumeCaller;

/// Delay between a commit and the next plan, so that one plan covers many commits.
const BATCH_DELAY: Duration = Duration::from_millis(200);
/// Maximum time between two plans. A new backup of the cluster does not change the state.
const PLAN_INTERVAL: Duration = Duration::from_secs(60);
/// Minimum time between two runs of a job, during which its result reaches the state.
const JOB_GAP: Duration = Duration::from_secs(1);
const JOB_RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(300));
/// A verification downloads data, for which storage providers charge.
const VERIFY_RETRY: Backoff = Backoff::new(Duration::from_secs(60), Duration::from_secs(6 * 3600));
/// The time between two runs of a job that has no schedule, because the state does not show its
/// need.
const POLL: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(900));
/// Maximum number of jobs of one kind on one node.
const JOBS_PER_NODE_MAX: usize = 4;

/// Keeps replicas and backups up to date while this manager is the leader.
pub(crate) struct VolumeProtector {
    pub(crate) raft: RaftHandle,
    pub(crate) clock: Clock,
    pub(crate) caller: Arc<VolumeCaller>,
    /// `None` if this node cannot run restic.
    pub(crate) offsite: Option<Arc<OffsiteBackups>>,
    /// Held while a job runs restic, whose maintenance locks the repository. Rounds run without it,
    /// so that a slow one delays no other backup.
    pub(crate) restic: Mutex<()>,
}

/// The leader's memory of a planned job.
struct Tracked {
    version: (u64, Option<Timestamp>),
    running: Option<AbortHandle>,
    backoff: Backoff,
    not_before: Instant,
}

fn is_polled(job: &Job) -> bool {
    matches!(job, Job::Measure { .. } | Job::FetchImages { .. } | Job::CheckReplica { .. })
}

fn backoff_of(job: &Job) -> Backoff {
    match job {
        Job::Verify { .. } => VERIFY_RETRY,
        _ if is_polled(job) => POLL,
        _ => JOB_RETRY,
    }
}

/// Returns whether `job` has to wait for some of the `running` ones.
fn must_wait<'a>(job: &Job, running: impl Iterator<Item = &'a Job>) -> bool {
    let competes = |other: &&Job| match (job, other) {
        (
            Job::Replicate { source, target, .. },
            Job::Replicate { source: other_source, target: other_target, .. },
        ) => (source, target) == (other_source, other_target),
        (Job::Measure { node, .. }, Job::Measure { node: other, .. })
        | (Job::CheckReplica { node, .. }, Job::CheckReplica { node: other, .. })
        | (Job::BackUp { node, .. }, Job::BackUp { node: other, .. })
        | (Job::FetchImages { node, .. }, Job::FetchImages { node: other, .. }) => node == other,
        _ => false,
    };
    running.filter(competes).count() >= JOBS_PER_NODE_MAX
}

impl VolumeProtector {
    pub(crate) async fn run(self) {
        while_leading(&self.raft, |term| self.run_term(term)).await;
    }

    async fn run_term(&self, term: u64) {
        let (mut applied, leading_since) = (self.raft.applied(), (self.clock)());
        let (mut tracked, mut work) = (BTreeMap::<Job, Tracked>::new(), FuturesUnordered::new());
        let mut is_committing = false;
        loop {
            applied.borrow_and_update();
            let (now, newest) =
                ((self.clock)(), self.offsite.as_ref().and_then(|it| it.backups.backups.last().success));
            let cluster_backup_at = newest.map(|file| file.name.created_at);
            let plan = plan(&self.raft.state(), Circumstances { now, leading_since, cluster_backup_at });
            if !is_committing && !plan.steps.is_empty() {
                is_committing = true;
                work.push(Either::Left(Box::pin(self.commit_all(term, plan.steps)).map(|()| None)));
            }
            let (due, wait) = due_jobs(&mut tracked, plan.jobs, now);
            for job in due {
                let running = tracked.iter().filter(|(_, it)| it.running.is_some()).map(|(job, _)| job);
                if !must_wait(&job, running)
                    && let Some(entry) = tracked.get_mut(&job)
                {
                    let (attempt, handle) = abortable(Box::pin(Attempt::new(self, term).run(job.clone())));
                    entry.running = Some(handle);
                    work.push(Either::Right(attempt.map(|result| Some((job, result.ok())))));
                }
            }
            let changed = async {
                let wait = plan.wake_at.map_or(wait, |at| at.since(now).min(wait));
                if let Ok(changed) = timeout(wait, applied.changed()).await {
                    changed.ok()?;
                    sleep(BATCH_DELAY).await;
                }
                Some(())
            };
            tokio::select! {
                biased;
                Some(ended) = work.next() => match ended {
                    None => is_committing = false,
                    Some((job, Some(is_success))) => tracked.get_mut(&job).into_iter().for_each(|it| it.end(&job, is_success)),
                    Some((_, None)) => {}
                },
                changed = changed => if changed.is_none() {
                    return;
                }
            }
        }
    }

    async fn commit_all(&self, term: u64, steps: Vec<Step>) {
        for step in steps {
            if !self.commit(term, step).await {
                sleep(BATCH_DELAY).await;
            }
        }
    }

    async fn commit(&self, term: u64, Step { expects, writes }: Step) -> bool {
        let result =
            self.raft.propose(Command { term: Some(term), at: (self.clock)(), expects, writes }).await;
        result
            .inspect_err(|error| tracing::debug!(%error, "failed to commit a change of replicas or backups"))
            .is_ok()
    }
}

impl Tracked {
    fn end(&mut self, job: &Job, is_success: bool) {
        let delay = if is_success && !is_polled(job) {
            self.backoff.reset();
            JOB_GAP
        } else {
            self.backoff.next_delay()
        };
        (self.running, self.not_before) = (None, Instant::now() + delay);
    }
}

/// Cancels the jobs that are no longer planned. Returns those that are due, the longest waiting
/// first, and the time until the next one is.
fn due_jobs(
    tracked: &mut BTreeMap<Job, Tracked>,
    planned: Vec<PlannedJob>,
    now: Timestamp,
) -> (Vec<Job>, Duration) {
    let (mut old, mut due, mut wait, instant) =
        (std::mem::take(tracked), Vec::new(), PLAN_INTERVAL, Instant::now());
    for PlannedJob { job, due_at, version } in planned {
        let new = Tracked { version, running: None, backoff: backoff_of(&job), not_before: instant };
        let entry =
            old.remove(&job).filter(|it| it.version == version || it.running.is_some()).unwrap_or(new);
        let delay = due_at.map(|at| at.since(now).max(entry.not_before.saturating_duration_since(instant)));
        match delay.filter(|_| entry.running.is_none()) {
            Some(Duration::ZERO) => due.push((entry.not_before, job.clone())),
            Some(delay) => wait = wait.min(delay),
            None => {}
        }
        tracked.insert(job, entry);
    }
    old.into_values().filter_map(|entry| entry.running).for_each(|handle| handle.abort());
    due.sort();
    (due.into_iter().map(|(_, job)| job).collect(), wait)
}
