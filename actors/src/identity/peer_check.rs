//! Verifies other nodes against the keys and roles in a manager's replicated state.
//!
//! A manager that was down or partitioned lacks the keys that other nodes have renewed in the
//! meantime, and can only learn these keys through Raft. Until the manager has caught up with a
//! leader, it therefore accepts Raft peers by their certificate alone. All other requests always
//! need a key that is recorded in the replicated state.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use shoal_model::time_scale::TimeScale;
use shoal_model::{KeyDigest, NodeId, Role};
use shoal_net::limits::LogLimit;
use shoal_state::store::PeerError;
use tokio::sync::Notify;

use shoal_raft::RaftHandle;

/// Minimum interval between checks that the local state is current.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum time for catching up with the leader.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct PeerCheck {
    raft: RaftHandle,
    /// Whether the latest attempt to catch up with the leader succeeded.
    is_current: AtomicBool,
    rejected: Notify,
    log: LogLimit,
}

impl PeerCheck {
    pub(crate) fn new(raft: RaftHandle) -> Self {
        Self { raft, is_current: AtomicBool::new(false), rejected: Notify::new(), log: LogLimit::default() }
    }

    /// Checks whether the local cluster state is outdated each time a peer has been rejected. The
    /// check consists of trying to catch up with the leader.
    pub(crate) async fn run(self: Arc<Self>, time_scale: TimeScale) {
        loop {
            // The read needs a timeout. If the rejected peer is the leader, its messages are
            // refused, so the read can never complete.
            let read = tokio::time::timeout(time_scale.of(CONFIRM_TIMEOUT), self.raft.read_index());
            let is_current = read.await.is_ok_and(|result| result.is_ok());
            self.is_current.store(is_current, Ordering::Relaxed);
            tokio::time::sleep(time_scale.of(CONFIRM_INTERVAL)).await;
            if is_current {
                self.rejected.notified().await;
            }
        }
    }

    /// Verifies a peer against the local state. A demoted manager is still accepted as a manager
    /// while it is a voter.
    pub(crate) fn verify(&self, node: NodeId, key: &KeyDigest, role: Role) -> Result<(), PeerError> {
        match self.raft.state().verify_peer(node, key, role) {
            Err(PeerError::NotManager(_)) if self.raft.voters().contains_key(&node) => Ok(()),
            result => result,
        }
    }

    /// Like [`Self::verify`], but tries to catch up with the leader before it rejects a peer.
    pub(crate) async fn verify_latest(
        &self,
        node: NodeId,
        key: &KeyDigest,
        role: Role,
    ) -> Result<(), PeerError> {
        let result = self.verify(node, key, role);
        if result.is_ok() || self.raft.read_index().await.is_err() {
            return result;
        }
        self.verify(node, key, role).inspect_err(|error| self.log_rejection(error))
    }

    /// Verifies a Raft peer. The check is skipped until this manager has caught up with a leader.
    pub(crate) fn verify_raft_peer(&self, node: NodeId, key: &KeyDigest) -> Result<(), PeerError> {
        if !self.is_current.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.verify(node, key, Role::Manager).inspect_err(|error| {
            self.log_rejection(error);
            self.rejected.notify_one();
        })
    }

    pub(crate) fn log_rejection(&self, error: &PeerError) {
        if matches!(error, PeerError::WrongKey(_))
            && let Some(times) = self.log.should_log()
        {
            tracing::warn!(%error, times, "peer rejected");
        }
    }
}
