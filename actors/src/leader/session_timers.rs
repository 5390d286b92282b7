//! Ends the expired sessions and lock delays of the key-value store.

use std::sync::Arc;
use std::time::Duration;

use shoal_model::time_scale::TimeScale;
use shoal_raft::RaftHandle;
use shoal_state::kv::Timers;
use shoal_state::store::{Command, Write};
use tokio::time::sleep;

use super::term::while_leading;
use crate::clock::Clock;
use crate::discovery::sessions::Sessions;

/// Interval at which the leader checks its timers while there are any.
const TICK: Duration = Duration::from_millis(50);
/// Maximum number of sessions and lock delays that one command ends.
const WRITES_MAX: usize = 1024;

/// Checks the timers while this manager is the leader. They are stored in `sessions` and not in the
/// loop, so that they survive the loss of the quorum within a term.
pub(crate) async fn run(raft: RaftHandle, sessions: Arc<Sessions>, clock: Clock, time_scale: TimeScale) {
    while_leading(&raft, |term| expire(&raft, term, &sessions, &clock, time_scale.of(TICK))).await;
}

async fn expire(raft: &RaftHandle, term: u64, sessions: &Sessions, clock: &Clock, tick: Duration) {
    let mut applied = raft.applied();
    loop {
        applied.mark_unchanged();
        let writes: Vec<_> = sessions.due(term).into_iter().take(WRITES_MAX).map(Write::Kv).collect();
        if !writes.is_empty() {
            let command = Command { term: Some(term), at: clock(), writes, ..Command::default() };
            if let Err(error) = raft.propose(command).await {
                tracing::debug!(%error, "failed to end expired sessions; retrying");
            }
        }
        sleep(tick).await;
        if !Timers::are_needed(raft.state().kv()) && applied.changed().await.is_err() {
            return;
        }
    }
}
