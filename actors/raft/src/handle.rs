//! The handle through which the rest of the node uses Raft.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use openraft::error::{InitializeError, RaftError};
use serde::de::DeserializeOwned;
use shoal_model::NodeId;
use shoal_model::version::ShoalVersion;
use shoal_state::kv::Results;
use shoal_state::store::{Command, Event, State};
use shoal_wire::{Kind, Payload};
use tokio::sync::{broadcast, watch};
use tokio::time::Instant;

use super::config::RaftConfig;
use super::error::{MembershipError, ProposeError, StartError};
use super::stats::RaftStats;
use super::types::RaftNode;
use crate::consensus::{Consensus, Leadership};
use crate::log::key_ring::KeyRing;
use crate::transport::SharedBody;

/// Handle to a manager's Raft instance. Clones share the instance.
///
/// Raft runs until [`RaftHandle::shutdown`] is called or its disk fails. Dropping handles does not
/// stop it.
#[derive(Clone)]
pub struct RaftHandle {
    consensus: Arc<Consensus>,
}

impl RaftHandle {
    /// Opens the storage and resumes the role recorded in the log. With empty storage it waits to
    /// be added by a leader, or for [`RaftHandle::bootstrap`].
    ///
    /// # Errors
    /// Returns an error if the configuration is inconsistent or the files on disk cannot be used.
    pub async fn start(config: RaftConfig) -> Result<Self, StartError> {
        Ok(Self { consensus: Consensus::start(config).await? })
    }

    /// Creates a cluster with this node as its only voter, and waits until it is the leader.
    ///
    /// # Errors
    /// Returns an error if the node is already a member or Raft has stopped.
    pub async fn bootstrap(&self) -> Result<(), StartError> {
        let member = RaftNode { addr: self.consensus.addr.clone() };
        let started = self.consensus.raft.initialize(BTreeMap::from([(self.consensus.me, member)])).await;
        started.map_err(|error| match error {
            RaftError::APIError(InitializeError::NotAllowed(_)) => StartError::AlreadyMember,
            other => StartError::Stopped(other.to_string()),
        })?;
        let mut leadership = self.leadership();
        let led = leadership.wait_for(|now| now.is_me);
        match tokio::time::timeout(Duration::from_secs(5), led).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(StartError::Stopped(
                self.consensus.stopped().unwrap_or_else(|| "this manager did not become the leader".into()),
            )),
        }
    }

    /// Commits a command, forwarding it to the leader if necessary. Returns the entry's index once
    /// the command has been applied locally. Takes at most 5 s.
    ///
    /// After a leader change the command is retried under the same ID, so it is applied at most
    /// once. A command with `term` set is never forwarded or retried, and only that term's leader
    /// accepts it.
    ///
    /// # Errors
    /// The [`ProposeError`] shows whether the command was not proposed, was rejected, or may still
    /// be committed.
    pub async fn propose(&self, command: Command) -> Result<u64, ProposeError> {
        self.consensus.propose(command).await
    }

    /// Like [`Self::propose`], but returns the results of the command's key-value transaction.
    ///
    /// # Errors
    /// Also returns [`ProposeError::NotAppliedLocally`] if this manager has received the committed
    /// command as part of a snapshot, which contains no results.
    pub async fn propose_with_output(&self, command: Command) -> Result<Results, ProposeError> {
        self.consensus.propose_with_output(command).await
    }

    /// Sends one request to the leader, which must be another manager.
    ///
    /// # Errors
    /// Returns the reason if there is no such leader, or if it changes or fails before it responds.
    pub async fn call_leader<A: DeserializeOwned + Send + 'static>(
        &self,
        kind: Kind,
        request: SharedBody,
        deadline: Instant,
    ) -> Result<A, String> {
        let leader = self.consensus.leader().filter(|leader| *leader != self.consensus.me);
        let leader = leader.ok_or_else(|| self.consensus.no_leader(""))?;
        self.consensus.call_leader(leader, kind, request, deadline).await.map_err(|again| again.reason)
    }

    /// Waits until the local state includes every write committed before this call, as confirmed by
    /// a quorum. Takes at most 1.5 s.
    ///
    /// # Errors
    /// Returns an error if that cannot be confirmed in time, in which case the state may be stale.
    pub async fn read_index(&self) -> Result<u64, ProposeError> {
        self.consensus.read_index().await
    }

    /// Returns whether a quorum confirms, after this call began, that this manager is the leader of
    /// `term`. If so, the local state includes everything committed before the call.
    pub async fn confirm_leadership(&self, term: u64) -> bool {
        self.consensus.confirm_leadership(term).await
    }

    /// Returns the last leader from which this node has accepted a message since Raft started. In
    /// contrast, [`Leadership::leader`] may name a leader that is only known from the vote stored
    /// on disk.
    #[must_use]
    pub fn followed_leader(&self) -> Option<NodeId> {
        self.consensus.reachability.last_leader()
    }

    /// Returns the time since the last contact with a leader, which is zero on the leader.
    #[must_use]
    pub fn leader_silence(&self) -> Duration {
        if self.leads().is_some() { Duration::ZERO } else { self.consensus.reachability.leader_silence() }
    }

    /// Returns a snapshot of the local state.
    #[must_use]
    pub fn state(&self) -> State {
        self.consensus.view.state()
    }

    /// Waits until the local state includes the committed entry at `index`, and will still include
    /// it when this manager starts without a leader after a power loss. The log alone does not
    /// ensure that, because the commit index is not synced. This writes a snapshot, so it is for
    /// rare changes.
    ///
    /// Returns `false` if that takes longer than `timeout`.
    pub async fn save_state(&self, index: u64, timeout: Duration) -> bool {
        tokio::time::timeout(timeout, self.consensus.save_state(index)).await.is_ok()
    }

    /// Waits for the next marker, and returns the state at its log index, which must be the same on
    /// all managers. A marker is a command without writes and without a term, which every version
    /// can apply.
    ///
    /// Only the latest marker is kept, and only one caller gets it. Markers within an installed
    /// snapshot are skipped. The function is cancel safe.
    pub async fn next_marked_state(&self) -> State {
        self.consensus.view.take_marked().await
    }

    /// Returns a hash of the table of recent proposal IDs, which detects retried proposals. It is
    /// equal on all managers that have applied the same log index.
    #[must_use]
    pub fn dedup_digest(&self) -> u64 {
        self.consensus.view.dedup_digest()
    }

    /// Returns the keys that encrypt the Raft files.
    #[must_use]
    pub fn keys(&self) -> Arc<KeyRing> {
        Arc::clone(&self.consensus.keys)
    }

    /// Returns whether all Raft files are encrypted with the newest data key.
    #[must_use]
    pub fn uses_newest_key(&self) -> bool {
        let key = self.consensus.keys.newest_id();
        self.consensus.log.is_encrypted_with(key) && self.consensus.snapshots.is_encrypted_with(key)
    }

    /// Subscribes to the last applied index. The state is always at least as new as that index.
    #[must_use]
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.consensus.view.applied.subscribe()
    }

    /// Subscribes to future events, with one item per batch of applied entries. An **empty** item
    /// means that a snapshot replaced the state, which must then be read again, as after
    /// `RecvError::Lagged`.
    #[must_use]
    pub fn events(&self) -> broadcast::Receiver<Arc<[Event]>> {
        self.consensus.view.events.subscribe()
    }

    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.consensus.leadership.subscribe()
    }

    /// Returns the current term if this manager is the leader.
    #[must_use]
    pub fn leads(&self) -> Option<u64> {
        let leadership = self.leadership();
        let now = leadership.borrow();
        now.is_me.then_some(now.term)
    }

    /// Returns whether a majority of voters is reachable. A voter counts if it responded within
    /// `Timing::lease`, or if `is_in_contact` returns true for it, which covers responses delayed
    /// by a slow disk. This detects a lost quorum sooner than [`Leadership`].
    #[must_use]
    pub fn has_quorum_contact(&self, is_in_contact: impl Fn(NodeId) -> bool) -> bool {
        self.consensus.is_majority(|node| {
            self.consensus.is_responsive(node, self.consensus.timing.lease) || is_in_contact(node)
        })
    }

    /// Adds a voter once it has caught up, or updates its address if it already is one. Returns the
    /// log index of the membership.
    ///
    /// # Errors
    /// Returns an error if there are already seven managers, the node does not catch up in time (30
    /// s), or there is no quorum.
    pub async fn add_voter(&self, node: NodeId, addr: String) -> Result<u64, MembershipError> {
        self.consensus.add_voter(node, addr).await
    }

    /// Removes a voter, which may be this node. Returns the log index of the membership.
    ///
    /// # Errors
    /// Returns an error if it is the last manager, or if the remaining reachable voters would not
    /// be a majority.
    pub async fn remove_voter(&self, node: NodeId) -> Result<u64, MembershipError> {
        self.consensus.remove_voter(node).await
    }

    /// Returns the voters and their addresses.
    #[must_use]
    pub fn voters(&self) -> BTreeMap<NodeId, String> {
        self.consensus.voters()
    }

    /// Returns the voter sets that each need a majority. During joint consensus there are two, with
    /// the new set last.
    #[must_use]
    pub fn voter_groups(&self) -> Vec<BTreeSet<NodeId>> {
        let metrics = self.consensus.raft.metrics();
        let metrics = metrics.borrow();
        metrics.membership_config.membership().get_joint_config().clone()
    }

    /// Returns this node and the managers it had contact with in the last 1.5 s. On the leader
    /// these are all that responded; on a follower it is usually just the leader.
    #[must_use]
    pub fn reachable(&self) -> BTreeSet<NodeId> {
        self.consensus.reachable()
    }

    /// Returns whether every member whose version this node knows runs at least `since`.
    #[must_use]
    pub fn members_run(&self, since: ShoalVersion) -> bool {
        self.consensus.members_run(since)
    }

    /// Returns this node's Raft statistics.
    #[must_use]
    pub fn metrics(&self) -> RaftStats {
        let consensus = &self.consensus;
        let (log_bytes, log_entries) = consensus.log.volume();
        let leadership = consensus.leadership.borrow().clone();
        // Hold only one `watch` borrow at a time. A second borrow of the same channel deadlocks if
        // a writer started waiting after the first.
        let last_log_index = consensus.raft.metrics().borrow().last_log_index.unwrap_or(0);
        let applied_index = *consensus.view.applied.borrow();
        let mut stats = RaftStats {
            term: leadership.term,
            is_leader: leadership.leader == Some(consensus.me),
            last_log_index,
            applied_index,
            snapshot_index: consensus.snapshots.newest().map_or(0, |last| last.index),
            log_entries: log_entries as u64,
            log_bytes: log_bytes as u64,
            voters: self.voters().len() as u64,
            disk_full: consensus.health.full(),
            failed: consensus.stopped(),
            ..RaftStats::default()
        };
        consensus.counters.fill(&mut stats);
        stats
    }

    /// Handles a message from another manager. `from` must be the authenticated peer, and the
    /// caller must have checked its role. This checks that votes and appends name `from` as their
    /// sender.
    ///
    /// # Errors
    /// Returns the reason the message was rejected.
    pub fn handle(
        &self,
        from: NodeId,
        kind: Kind,
        body: Payload,
    ) -> BoxFuture<'static, Result<Vec<u8>, String>> {
        let consensus = Arc::clone(&self.consensus);
        Box::pin(async move { consensus.reply(from, kind, body).await })
    }

    /// Waits until Raft has stopped, after a shutdown or a disk failure, and returns the reason.
    /// After a disk failure the process should exit with that reason so that it is restarted.
    pub async fn stopped(&self) -> String {
        let mut metrics = self.consensus.raft.metrics();
        let _ = metrics.wait_for(|metrics| metrics.running_state.is_err()).await;
        self.consensus.stopped().unwrap_or_else(|| "raft stopped".into())
    }

    /// Stops Raft. Unacknowledged proposals may or may not be committed by the other managers.
    /// Nothing is written after this returns.
    pub async fn shutdown(&self) {
        self.consensus.health.stop();
        let stop = self.consensus.raft.shutdown();
        if tokio::time::timeout(Duration::from_secs(5), stop).await.is_err() {
            tracing::warn!("timed out waiting for raft to stop");
        }
        // A snapshot write may still be in progress.
        if tokio::time::timeout(Duration::from_secs(5), self.consensus.disk.close()).await.is_err() {
            tracing::warn!("timed out waiting for pending raft disk writes");
        }
    }
}
