//! Task runner metrics.

/// Task runner metrics. The `_total` fields are counters since startup, and the rest are gauges.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stats {
    /// Number of tasks held by the runner.
    pub tasks: u64,
    /// Number of running tasks.
    pub running: u64,
    /// Number of unacknowledged statuses.
    pub reports_pending: u64,
    /// Containers created.
    pub prepared_total: u64,
    pub started_total: u64,
    pub stopped_total: u64,
    pub removed_total: u64,
    /// Tasks that ended with exit code 0.
    pub completed_total: u64,
    /// Tasks that failed after starting.
    pub failed_total: u64,
    /// Tasks that failed before starting.
    pub rejected_total: u64,
    /// Containers found running after a restart of the node.
    pub adopted_total: u64,
    /// Containers removed because they belonged to no task.
    pub orphans_removed_total: u64,
    /// At-most-one tasks stopped because the lease expired.
    pub leases_expired_total: u64,
    /// Steps that failed because the runtime was unavailable.
    pub runtime_unavailable_total: u64,
    /// Failed writes of the task records.
    pub store_failures_total: u64,
}
