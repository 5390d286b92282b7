//! Raft metrics.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Upper bounds of the histogram buckets, in microseconds. An overflow bucket follows the last one.
pub(super) const BOUNDS_US: [u64; 15] = [
    100, 200, 500, 1_000, 2_000, 5_000, 10_000, 20_000, 50_000, 100_000, 200_000, 500_000, 1_000_000,
    2_000_000, 5_000_000,
];

/// Histogram of durations.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Histogram {
    /// `(upper bound, count)`, not cumulative; the last bound is `Duration::MAX`.
    pub buckets: Vec<(Duration, u64)>,
    pub sum: Duration,
    pub count: u64,
}

#[derive(Debug, Default)]
pub(super) struct HistogramCell {
    buckets: [AtomicU64; BOUNDS_US.len() + 1],
    sum_us: AtomicU64,
}

impl HistogramCell {
    pub(super) fn record(&self, duration: Duration) {
        let us = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        let at = BOUNDS_US.iter().position(|bound| us <= *bound).unwrap_or(BOUNDS_US.len());
        self.buckets[at].fetch_add(1, Relaxed);
        self.sum_us.fetch_add(us, Relaxed);
    }

    fn read(&self) -> Histogram {
        let bounds = BOUNDS_US.iter().map(|us| Duration::from_micros(*us)).chain([Duration::MAX]);
        let buckets: Vec<_> = bounds.zip(self.buckets.iter().map(|count| count.load(Relaxed))).collect();
        let count = buckets.iter().map(|(_, count)| count).sum();
        Histogram { buckets, sum: Duration::from_micros(self.sum_us.load(Relaxed)), count }
    }
}

/// Live counters from which `RaftStats` is filled.
#[derive(Debug, Default)]
pub(super) struct Counters {
    pub(super) commit: HistogramCell,
    pub(super) fsync: HistogramCell,
    pub(super) bytes_written: AtomicU64,
    pub(super) proposals: AtomicU64,
    pub(super) proposals_failed: AtomicU64,
    pub(super) batches: AtomicU64,
    pub(super) elections: AtomicU64,
    pub(super) snapshots_built: AtomicU64,
    pub(super) snapshots_installed: AtomicU64,
    pub(super) snapshot_bytes: AtomicU64,
    pub(super) rpcs_failed: AtomicU64,
}

impl Counters {
    pub(super) fn add(counter: &AtomicU64, by: u64) {
        counter.fetch_add(by, Relaxed);
    }

    pub(super) fn fill(&self, stats: &mut RaftStats) {
        stats.commit = self.commit.read();
        stats.fsync = self.fsync.read();
        stats.bytes_written = self.bytes_written.load(Relaxed);
        stats.proposals = self.proposals.load(Relaxed);
        stats.proposals_failed = self.proposals_failed.load(Relaxed);
        stats.batches = self.batches.load(Relaxed);
        stats.elections = self.elections.load(Relaxed);
        stats.snapshots_built = self.snapshots_built.load(Relaxed);
        stats.snapshots_installed = self.snapshots_installed.load(Relaxed);
        stats.snapshot_bytes = self.snapshot_bytes.load(Relaxed);
        stats.rpcs_failed = self.rpcs_failed.load(Relaxed);
    }
}

/// Raft metrics of this node. Counters start at zero when the process starts.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct RaftStats {
    pub term: u64,
    pub is_leader: bool,
    /// Index of the newest log entry.
    pub last_log_index: u64,
    /// Index of the newest applied entry.
    pub applied_index: u64,
    /// Index of the newest entry in the snapshot.
    pub snapshot_index: u64,
    /// Number of entries in the on-disk log.
    pub log_entries: u64,
    /// Total size of the log entries in bytes.
    pub log_bytes: u64,
    pub voters: u64,
    /// Latency from proposal to result, measured on the leader.
    pub commit: Histogram,
    /// Latency of durable writes, including the fsync. The count equals the number of fsyncs.
    pub fsync: Histogram,
    /// Bytes written to the log.
    pub bytes_written: u64,
    /// Number of proposals that this node received as leader.
    pub proposals: u64,
    /// Number of batched proposals that failed, excluding those rejected by the state machine.
    pub proposals_failed: u64,
    /// Number of log entries that the proposals were batched into.
    pub batches: u64,
    /// Number of elections started by this node.
    pub elections: u64,
    pub snapshots_built: u64,
    /// Snapshots received from a leader.
    pub snapshots_installed: u64,
    /// Size of the latest snapshot in bytes.
    pub snapshot_bytes: u64,
    /// Number of failed RPCs to other managers.
    pub rpcs_failed: u64,
    /// Error message while the disk is full.
    pub disk_full: Option<String>,
    /// Fatal error that stopped Raft, if any.
    pub failed: Option<String>,
}
