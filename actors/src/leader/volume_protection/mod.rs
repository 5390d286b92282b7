//! Runs the plan for the replicas and backups of volumes on the leader.
//!
//! `tracker` selects the jobs to start, and `jobs` runs one. `replicas`, `backups` and `retention`
//! have the steps of each kind of job, which wait for their slots in `queue`.

mod backups;
mod drills;
mod fallback;
mod jobs;
mod queue;
mod replicas;
mod restores;
mod retention;
mod tracker;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, abortable};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use shoal_control::volume_protection::{Circumstances, Job, plan};
use shoal_model::Timestamp;
use shoal_raft::RaftHandle;
use shoal_state::plan::Step;
use shoal_state::store::Command;
use tokio::time::{sleep, timeout};

use self::jobs::Attempt;
use self::queue::SlotQueue;
use self::retention::PendingRetention;
use self::tracker::Tracker;
use super::term::while_leading;
use crate::backup::offsite::OffsiteBackups;
use crate::clock::Clock;
use crate::metrics::slots::SlotMetrics;
use crate::volumes::VolumeCaller;

/// Delay between a commit and the next plan, so that one plan covers many commits.
const BATCH_DELAY: Duration = Duration::from_millis(200);

/// Keeps replicas and backups up to date while this manager is the leader.
pub(crate) struct VolumeProtector {
    pub(crate) raft: RaftHandle,
    pub(crate) clock: Clock,
    pub(crate) metrics: SlotMetrics,
    pub(crate) caller: Arc<VolumeCaller>,
    /// `None` if this node cannot run restic.
    pub(crate) offsite: Option<Arc<OffsiteBackups>>,
}

/// The shared state of one term's jobs.
struct Term {
    number: u64,
    slots: SlotQueue,
    retention: Mutex<PendingRetention>,
}

/// Work of the leader that has ended.
enum Ended {
    /// The commits of a plan's steps.
    Steps,
    Job {
        job: Job,
        is_success: bool,
    },
    CancelledJob,
}

impl VolumeProtector {
    pub(crate) async fn run(self) {
        while_leading(&self.raft, |term| self.run_term(term)).await;
    }

    async fn run_term(&self, number: u64) {
        let term = Term { number, slots: SlotQueue::new(self.metrics.clone()), retention: Mutex::default() };
        let mut applied = self.raft.applied();
        let leading_since = (self.clock)();
        let mut tracker = Tracker::default();
        let mut work = FuturesUnordered::new();
        let mut is_committing = false;

        loop {
            applied.borrow_and_update();
            let now = (self.clock)();
            let cluster_backup_at = self.cluster_backup_at();
            let mut plan = plan(&self.raft.state(), Circumstances { now, leading_since, cluster_backup_at });
            plan.jobs.extend(term.retention.lock().job(&self.raft.state(), now));

            if !is_committing && !plan.steps.is_empty() {
                is_committing = true;
                work.push(Either::Left(Box::pin(self.commit_all(number, plan.steps)).map(|()| Ended::Steps)));
            }

            let due = tracker.update(plan.jobs, now);
            for job in due.jobs {
                let (attempt, handle) = abortable(Box::pin(Attempt::new(self, &term).run(job.clone())));
                tracker.start(&job, handle);
                work.push(Either::Right(attempt.map(|result| match result {
                    Ok(is_success) => Ended::Job { job, is_success },
                    Err(_) => Ended::CancelledJob,
                })));
            }

            let wait = plan.wake_at.map_or(due.next_in, |at| at.since(now).min(due.next_in));
            let changed = async {
                if let Ok(changed) = timeout(wait, applied.changed()).await {
                    changed.ok()?;
                    sleep(BATCH_DELAY).await;
                }
                Some(())
            };
            tokio::select! {
                biased;
                Some(ended) = work.next() => match ended {
                    Ended::Steps => is_committing = false,
                    Ended::Job { job, is_success } => tracker.end(&job, is_success),
                    Ended::CancelledJob => {}
                },
                changed = changed => if changed.is_none() {
                    return;
                }
            }
        }
    }

    /// Returns the time of this manager's newest backup of the cluster.
    fn cluster_backup_at(&self) -> Option<Timestamp> {
        let newest = self.offsite.as_ref()?.backups.backups.last().success?;
        Some(newest.name.created_at)
    }

    async fn commit_all(&self, term: u64, steps: Vec<Step>) {
        for step in steps {
            if !self.commit(term, step).await {
                sleep(BATCH_DELAY).await;
            }
        }
    }

    async fn commit(&self, term: u64, Step { expects, writes }: Step) -> bool {
        let command = Command { term: Some(term), at: (self.clock)(), expects, writes };
        let result = self.raft.propose(command).await;
        if let Err(error) = &result {
            tracing::debug!(%error, "failed to commit a change of replicas or backups");
        }
        result.is_ok()
    }
}
