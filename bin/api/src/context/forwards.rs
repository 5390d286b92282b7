//! Selects the forwarded connections that get an audit record.

use std::time::Duration;

use parking_lot::Mutex;
use shoal_model::TaskId;
use shoal_net::limits::RateLimiter;
use tokio::time::Instant;

/// With a record for each connection, a browser could use up its tenant's quota of changes.
const RECORD_INTERVAL: Duration = Duration::from_secs(600);

/// The recently recorded connections, by client name, task and port.
pub(crate) struct RecordedForwards(Mutex<RateLimiter<(String, TaskId, u16)>>);

impl Default for RecordedForwards {
    fn default() -> Self {
        Self(Mutex::new(RateLimiter::new(RECORD_INTERVAL, (usize::MAX, 1))))
    }
}

impl RecordedForwards {
    /// Returns whether this is the client's first connection to the port in the current interval.
    pub(crate) fn insert(&self, client: String, task: TaskId, port: u16) -> bool {
        self.0.lock().allows((client, task, port), Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_repeated_connections_within_an_interval_are_omitted() {
        let forwards = RecordedForwards::default();
        let insert = |(client, port): (&str, u16)| forwards.insert(client.into(), TaskId::from_u128(1), port);
        assert_eq!([("a", 80), ("a", 80), ("a", 81), ("b", 80)].map(insert), [true, false, true, true]);

        tokio::time::sleep(RECORD_INTERVAL * 2).await;
        assert!(insert(("a", 80)));
    }
}
