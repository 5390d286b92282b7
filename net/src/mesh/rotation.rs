//! The round-robin state of a published port on this node.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use shoal_agent::mesh::SelectionCause;
use shoal_model::TaskId;
use tokio::time::Instant;

/// Minimum average interval between moves of keep-alive connections to another task. Moves are
/// limited because each move opens a new connection. When requests arrive faster than this rate, a
/// connection sends several requests to the same task before it moves.
const MOVE_INTERVAL: Duration = Duration::from_millis(2);
const MOVE_BURST: u32 = 1_000;

#[derive(Debug)]
pub(super) struct Rotation {
    connections: AtomicUsize,
    /// Rate limiter state: the time at which all moves so far would have been allowed at the
    /// average rate.
    paid_at: Mutex<Option<Instant>>,
}

impl Default for Rotation {
    fn default() -> Self {
        // Start at a clock-derived offset, so that the first clients of all nodes do not pick the
        // same task.
        let start = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().subsec_micros();
        Self { connections: AtomicUsize::new(start as usize), paid_at: Mutex::default() }
    }
}

impl Rotation {
    pub(super) fn next_turn(&self) -> SelectionCause {
        self.next_turn_preferring(None)
    }

    pub(super) fn next_turn_preferring(&self, task: Option<TaskId>) -> SelectionCause {
        let count = self.connections.fetch_add(1, Ordering::Relaxed);
        task.map_or(SelectionCause::New(count), |task| SelectionCause::Sticky(task, count))
    }

    /// Whether a keep-alive connection may move to the next task now. Counts the move if so.
    pub(super) fn may_move(&self, now: Instant) -> bool {
        let mut paid_at = self.paid_at.lock();
        let next = paid_at.map_or(now, |at| at.max(now)) + MOVE_INTERVAL;
        let is_allowed = next <= now + MOVE_INTERVAL * MOVE_BURST;
        if is_allowed {
            *paid_at = Some(next);
        }
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rebalancing_of_keep_alive_connections_is_rate_limited() {
        let (rotation, now) = (Rotation::default(), Instant::now());
        let allowed = |at| (0..5_000).filter(|_| rotation.may_move(at)).count();
        assert_eq!([allowed(now), allowed(now + Duration::from_secs(1))], [1_000, 500]);
    }
}
