//! The leader's memory of the planned jobs: which ones run, and when the others may start.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::AbortHandle;
use shoal_control::volume_protection::{Job, JobVersion, PlannedJob};
use shoal_model::{Backoff, Timestamp};
use tokio::time::Instant;

/// Maximum time between two plans. A new backup of the cluster does not change the state.
const PLAN_INTERVAL: Duration = Duration::from_secs(60);
/// Minimum time between two runs of a job, during which its result reaches the state.
const JOB_GAP: Duration = Duration::from_secs(1);
const JOB_RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(300));
/// Backups wait for each attempt.
const EXPIRE_RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(3600));
/// A verification or a drill downloads data, for which storage providers charge.
const VERIFY_RETRY: Backoff = Backoff::new(Duration::from_secs(60), Duration::from_secs(6 * 3600));
/// The time between two runs of a job that has no schedule, because the state does not show its
/// need.
const POLL: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(900));

#[derive(Default)]
pub(super) struct Tracker {
    jobs: BTreeMap<Job, Tracked>,
}

struct Tracked {
    version: JobVersion,
    running: Option<AbortHandle>,
    backoff: Backoff,
    not_before: Instant,
}

pub(super) struct DueJobs {
    /// The longest waiting first.
    pub(super) jobs: Vec<Job>,
    /// The time until another job is due.
    pub(super) next_in: Duration,
}

impl Tracker {
    /// Cancels the jobs that are no longer planned, and returns those that are due.
    pub(super) fn update(&mut self, planned: Vec<PlannedJob>, now: Timestamp) -> DueJobs {
        let instant = Instant::now();
        let mut old = std::mem::take(&mut self.jobs);

        let mut due = Vec::new();
        let mut next_in = PLAN_INTERVAL;
        for PlannedJob { job, due_at, version } in planned {
            let entry = match old.remove(&job) {
                Some(entry) if entry.version == version || entry.running.is_some() => entry,
                _ => Tracked { version, running: None, backoff: backoff_of(&job), not_before: instant },
            };
            if let Some(due_at) = due_at
                && entry.running.is_none()
            {
                match due_at.since(now).max(entry.not_before.saturating_duration_since(instant)) {
                    Duration::ZERO => due.push((entry.not_before, job.clone())),
                    delay => next_in = next_in.min(delay),
                }
            }
            self.jobs.insert(job, entry);
        }

        for handle in old.into_values().filter_map(|entry| entry.running) {
            handle.abort();
        }

        due.sort();
        DueJobs { jobs: due.into_iter().map(|(_, job)| job).collect(), next_in }
    }

    pub(super) fn start(&mut self, job: &Job, handle: AbortHandle) {
        if let Some(entry) = self.jobs.get_mut(job) {
            entry.running = Some(handle);
        }
    }

    pub(super) fn end(&mut self, job: &Job, is_success: bool) {
        let Some(entry) = self.jobs.get_mut(job) else { return };
        let delay = if is_success && !is_polled(job) {
            entry.backoff.reset();
            JOB_GAP
        } else {
            entry.backoff.next_delay()
        };

        entry.running = None;
        entry.not_before = Instant::now() + delay;
    }
}

fn is_polled(job: &Job) -> bool {
    matches!(job, Job::Measure { .. } | Job::FetchImages { .. } | Job::CheckReplica { .. })
}

fn backoff_of(job: &Job) -> Backoff {
    match job {
        Job::Expire { .. } => EXPIRE_RETRY,
        Job::Verify { .. } | Job::Drill { .. } => VERIFY_RETRY,
        _ if is_polled(job) => POLL,
        _ => JOB_RETRY,
    }
}
