//! The status of Raft's disk, and the shutdown signal.

use parking_lot::Mutex;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use shoal_net::runtime::timer_slots;

#[derive(Debug, Default)]
struct HealthState {
    full: Option<String>,
    failed: Option<String>,
    busy: Option<Instant>,
}

/// Disk status and shutdown flag. The log updates the status, and the other Raft tasks act on it.
#[derive(Debug, Default)]
pub(super) struct Health {
    inner: Mutex<HealthState>,
    stop: watch::Sender<bool>,
}

impl Health {
    fn with<T>(&self, f: impl FnOnce(&mut HealthState) -> T) -> T {
        f(&mut self.inner.lock())
    }

    /// Records the start time of a write, or its end with `None`.
    pub(super) fn busy(&self, since: Option<Instant>) {
        self.with(|inner| inner.busy = since);
    }

    /// Returns how long the current write has been running.
    pub(super) fn busy_for(&self) -> Duration {
        self.with(|inner| inner.busy).map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Marks the disk as full, or clears the mark with `None`.
    pub(super) fn set_full(&self, reason: Option<String>) {
        self.with(|inner| {
            match (&inner.full, &reason) {
                (None, Some(reason)) => {
                    tracing::error!(reason, "raft disk is full; writes are not acknowledged")
                }
                (Some(_), None) => tracing::info!("raft disk space is available again"),
                _ => {}
            }
            inner.full = reason;
        });
    }

    pub(super) fn full(&self) -> Option<String> {
        self.with(|inner| inner.full.clone())
    }

    /// Records a permanent disk failure, which stops Raft.
    pub(super) fn fail(&self, reason: String) {
        if self.is_stopping() {
            tracing::debug!(reason, "disk error during raft shutdown");
            return;
        }
        self.with(|inner| {
            tracing::error!(reason, "raft disk failed");
            inner.failed.get_or_insert(reason);
        });
    }

    pub(super) fn failed(&self) -> Option<String> {
        self.with(|inner| inner.failed.clone())
    }

    pub(super) fn stop(&self) {
        self.stop.send_replace(true);
    }

    pub(super) fn is_stopping(&self) -> bool {
        *self.stop.borrow()
    }

    /// Waits for the shutdown signal.
    pub(super) async fn stopped(&self) {
        let _ = self.stop.subscribe().wait_for(|stop| *stop).await;
    }

    /// Sleeps for `pause` or until shutdown. Returns whether Raft is stopping.
    pub(super) async fn pause(&self, pause: Duration) -> bool {
        let _ = tokio::time::timeout_at(timer_slots::end_of(pause), self.stopped()).await;
        self.is_stopping()
    }
}
