//! Triggers snapshots and log purges, and completes membership changes that a failed leader left in
//! joint consensus.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use openraft::{ChangeMembers, ServerState};
use tokio::time::Instant;

use crate::consensus::Consensus;

const TICK: Duration = Duration::from_millis(200);
/// Check interval while nothing is being written.
const IDLE_TICK: Duration = Duration::from_secs(1);
/// Log size that triggers a snapshot regardless of the number of entries.
const LOG_BYTES_MAX: usize = 64 << 20;
/// Log size up to which compaction waits for a follower that is receiving a large snapshot. It
/// needs the entries after that snapshot, and would otherwise have to start again with the next
/// one.
const HELD_LOG_BYTES_MAX: usize = 4 * LOG_BYTES_MAX;
/// Time after a chunk for which the transfer of a snapshot counts as active.
const TRANSFER_HOLD: Duration = Duration::from_secs(60);
/// Time after which a snapshot is requested again if it is still due, because it may have failed.
const SNAPSHOT_RETRY: Duration = Duration::from_secs(300);

/// Runs the compaction loop until Raft stops.
pub(crate) async fn compact(consensus: Arc<Consensus>) {
    let mut joint_for = 0u32;
    let (mut requested, mut requested_at) = (None, Instant::now());
    let (mut tick, mut seen) = (TICK, 0);
    while !consensus.health.pause(consensus.timing.time_scale.of(tick)).await {
        let (interval, keep) = consensus.log_settings();
        let applied = *consensus.view.applied.borrow();
        let snapshot = consensus.snapshots.newest().map_or(0, |last| last.index);
        let (bytes, entries) = consensus.log.volume();
        // Rewrite files that are encrypted with an old data key as soon as possible. They contain
        // the new unlock key, which anyone with the old data key could read.
        let key = consensus.keys.newest_id();
        let is_outdated = !consensus.snapshots.is_encrypted_with(key);
        let large = bytes > LOG_BYTES_MAX || is_outdated || !consensus.log.is_encrypted_with(key);
        let is_held = bytes < HELD_LOG_BYTES_MAX
            && consensus.log.is_encrypted_with(key)
            && consensus.net.last_chunk_at.lock().is_some_and(|at| at.elapsed() < TRANSFER_HOLD);
        let is_wanted = (snapshot + 1..=applied).contains(&consensus.snapshot_wanted.load(Relaxed));
        let is_long = applied >= snapshot + interval || (large && applied > snapshot);
        let due = (is_long && !is_held) || is_outdated || is_wanted;
        // openraft builds one snapshot at a time, and a second request for the same state would
        // only repeat it.
        if due && (requested != Some((applied, key)) || requested_at.elapsed() >= SNAPSHOT_RETRY) {
            (requested, requested_at) = (Some((applied, key)), Instant::now());
            if consensus.raft.trigger().snapshot().await.is_err() {
                return;
            }
        }
        let keep = if large { 0 } else { keep };
        let excess = (entries as u64).saturating_sub(keep + applied.saturating_sub(snapshot));
        if !is_held && snapshot > keep && (excess > keep / 4 + 16 || (large && excess > 0)) {
            let known = consensus.raft.metrics().borrow().snapshot.map_or(0, |last| last.index);
            if known >= snapshot && consensus.raft.trigger().purge_log(snapshot - keep).await.is_err() {
                return;
            }
        }
        consensus.incoming_snapshot.drop_abandoned();
        let is_joint = consensus.is_joint();
        tick = if applied == seen && !is_joint { IDLE_TICK } else { TICK };
        seen = applied;
        joint_for = if is_joint { joint_for + 1 } else { 0 };
        if joint_for >= 10
            && let Ok(_alone) = consensus.membership.try_lock()
        {
            joint_for = 0;
            consensus.finish_joint().await;
        }
    }
}

impl Consensus {
    /// Requests a snapshot that includes the entry at `index`, and waits until it is on disk.
    pub(crate) async fn save_state(&self, index: u64) {
        self.snapshot_wanted.fetch_max(index, Relaxed);

        while self.snapshots.newest().map_or(0, |last| last.index) < index {
            tokio::time::sleep(self.timing.time_scale.of(TICK)).await;
        }
    }

    fn log_settings(&self) -> (u64, u64) {
        let state = self.view.state();
        state.cluster().map_or((self.snapshot_interval, self.log_keep), |cluster| {
            let raft = &cluster.spec.raft;
            (raft.snapshot_interval.max(1), raft.log_entries_for_slow_followers)
        })
    }

    /// Returns whether this node is the leader and the membership is in joint consensus.
    fn is_joint(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        metrics.state == ServerState::Leader
            && metrics.membership_config.membership().get_joint_config().len() > 1
    }

    /// Completes a membership change whose leader failed between its two steps.
    async fn finish_joint(&self) {
        let goal = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow();
            metrics.membership_config.membership().get_joint_config().last().cloned()
        };
        let Some(goal) = goal else { return };
        let change = self.raft.change_membership(ChangeMembers::ReplaceAllVoters(goal), false);
        match tokio::time::timeout(Duration::from_secs(5), change).await {
            Ok(Ok(_)) => tracing::info!("completed an interrupted raft membership change"),
            Ok(Err(error)) => {
                tracing::warn!(%error, "failed to complete an interrupted raft membership change")
            }
            Err(_) => tracing::warn!("failed to complete an interrupted raft membership change: no quorum"),
        }
    }
}
