//! Replicated state of a cron job's schedule. It ensures that no leader starts a run twice or skips
//! one without recording it.

use serde::{Deserialize, Serialize};

use super::Timestamp;

/// Maximum number of concurrent runs per schedule.
pub const RUNS_MAX: usize = 16;
/// Maximum number of [`SkippedRuns`] entries kept.
const SKIPS_MAX: usize = 8;

/// One run of a scheduled job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduledRun {
    /// First spec version of the run's tasks. A new run is proposed with 0, which `State::apply`
    /// replaces with the actual version.
    pub first: u64,
    /// Last spec version of the run's tasks (inclusive).
    pub last: u64,
    /// When the run was scheduled or manually requested.
    pub due: Timestamp,
    /// When the run started, by the leader's clock.
    pub started_at: Timestamp,
    /// Whether every slot has completed or failed permanently.
    pub is_over: bool,
}

impl ScheduledRun {
    /// Returns whether tasks with this spec version belong to the run.
    #[must_use]
    pub const fn has(&self, spec_version: u64) -> bool {
        self.first <= spec_version && spec_version <= self.last
    }
}

/// Reason for skipping a scheduled run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SkipReason {
    /// A later run was already due by the time a manager could start this one.
    Missed,
    /// The run would have started later than the schedule allows.
    Late,
    /// The previous run was still active, and the schedule forbids overlap.
    Busy,
    /// The maximum number of concurrent runs was reached.
    TooMany,
    /// The run had started, but the next one replaced it before any node accepted one of its tasks.
    Replaced,
}

impl SkipReason {
    /// Returns a human-readable description.
    #[must_use]
    pub const fn text(self) -> &'static str {
        match self {
            Self::Missed => "no manager could start it before the next run was due",
            Self::Late => "it would have started later than the schedule allows",
            Self::Busy => "the previous run had not finished",
            Self::TooMany => "too many runs had not finished",
            Self::Replaced => "the next run replaced it before any of its tasks was assigned",
        }
    }
}

/// Consecutive runs that were skipped for the same reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkippedRuns {
    pub why: SkipReason,
    pub count: u64,
    /// When the most recent of these runs was due.
    pub due: Timestamp,
}

/// The state of a service's schedule.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleStatus {
    /// Raft index of the last change. Set only by `State::apply`.
    pub revision: u64,
    /// The schedule expression that this status belongs to. Changing it resets `decided`, so that
    /// earlier times are not caught up on.
    pub schedule: String,
    /// All due times up to this one have been processed.
    pub decided: Timestamp,
    /// The last handled value of the force-update counter. A forced update triggers a manual run.
    pub forced: u64,
    /// Number of runs that the schedule has started.
    pub started: u64,
    /// Number of runs that the schedule has skipped.
    pub skipped_count: u64,
    /// The latest run and any earlier runs that are still active, oldest first.
    pub runs: Vec<ScheduledRun>,
    /// Recently skipped runs, oldest first.
    pub skipped: Vec<SkippedRuns>,
}

impl ScheduleStatus {
    /// Returns the run that tasks with this spec version belong to, if it is still recorded.
    #[must_use]
    pub fn run_of(&self, spec_version: u64) -> Option<&ScheduledRun> {
        self.runs.iter().find(|run| run.has(spec_version))
    }

    /// Returns the runs that have not finished.
    pub fn active(&self) -> impl Iterator<Item = &ScheduledRun> {
        self.runs.iter().filter(|run| !run.is_over)
    }

    /// Records and counts runs that were not started.
    pub fn skip(&mut self, why: SkipReason, count: u64, due: Timestamp) {
        self.skipped_count = self.skipped_count.saturating_add(count);
        self.add_to_skip_history(why, count, due);
    }

    /// Adds runs to the user-visible skip history without counting them in `skipped_count`.
    pub fn add_to_skip_history(&mut self, why: SkipReason, count: u64, due: Timestamp) {
        match self.skipped.last_mut() {
            Some(last) if last.why == why => {
                last.count = last.count.saturating_add(count);
                last.due = due;
            }
            _ => self.skipped.push(SkippedRuns { why, count, due }),
        }
        let surplus = self.skipped.len().saturating_sub(SKIPS_MAX);
        self.skipped.drain(..surplus);
    }

    /// Returns an upper bound for the encoded size in the Raft log.
    pub fn bytes_max(&self) -> usize {
        96 + self.schedule.len() + 48 * self.runs.len() + 24 * self.skipped.len()
    }
}
