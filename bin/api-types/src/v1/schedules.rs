//! Types for `GET /shoal/v1/schedules`.

use super::responses;

responses! {
    /// A cron job and its runs. Times are in the schedule's time zone.
    pub struct Schedule {
        /// The service's ID.
        #[serde(rename = "ID")]
        pub id: String,
        /// The service's name.
        pub name: String,
        /// The cron expression.
        pub schedule: String,
        /// The time of the next run, or null if there is none.
        pub next: Option<String>,
        /// Recent runs, oldest first.
        pub runs: Vec<ScheduledRun>,
        /// Recently skipped runs, oldest first.
        pub skipped: Vec<SkippedRuns>,
    }

    /// One run of a cron job.
    pub struct ScheduledRun {
        /// The time for which the run was scheduled.
        pub due: String,
        /// The time at which the run started.
        #[serde(rename = "Began")]
        pub started: String,
        /// Whether the run has finished.
        #[serde(rename = "IsOver")]
        pub finished: bool,
        /// `complete` or `failed`. Null while the run is active, or if its tasks were deleted.
        pub result: Option<String>,
    }

    /// Consecutive runs that were skipped for the same reason.
    pub struct SkippedRuns {
        /// Number of runs.
        pub count: u64,
        /// The scheduled time of the last skipped run.
        pub due: String,
        /// Why the runs were skipped.
        pub reason: String,
    }
}
