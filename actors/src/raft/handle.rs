//! The handle that everybody else has of consensus.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use openraft::error::{InitializeError, RaftError};
use shoal_core::model::NodeId;
use shoal_core::store::{Command, Event, State};
use shoal_wire::Kind;
use tokio::sync::{broadcast, watch};

use super::config::RaftConfig;
use super::error::{MembershipError, ProposeError, StartError};
use super::stats::RaftStats;
use super::types::RaftNode;
use crate::raft::consensus::Consensus;
use crate::raft::election::leadership::Leadership;
use crate::raft::log::key_ring::KeyRing;

/// One manager's consensus. Clones share it.
///
/// It runs until [`RaftHandle::shutdown`], or until its disk fails; dropping handles does not stop it.
#[derive(Clone)]
pub struct RaftHandle {
    consensus: Arc<Consensus>,
}

impl RaftHandle {
    /// Open what is on the disk and take part as the log says. On an empty disk it waits to be added by a
    /// leader, or for [`RaftHandle::bootstrap`].
    ///
    /// # Errors
    /// If the settings contradict each other or what is on the disk cannot be used.
    pub async fn start(config: RaftConfig) -> Result<Self, StartError> {
        Ok(Self { consensus: Consensus::start(config).await? })
    }

    /// Begin a cluster with this node as its only manager, and lead it.
    ///
    /// # Errors
    /// If the node is a member already, or consensus stopped.
    pub async fn bootstrap(&self) -> Result<(), StartError> {
        let member = RaftNode { addr: self.consensus.addr.clone() };
        let begun = self.consensus.raft.initialize(BTreeMap::from([(self.consensus.me, member)])).await;
        begun.map_err(|error| match error {
            RaftError::APIError(InitializeError::NotAllowed(_)) => StartError::AlreadyMember,
            other => StartError::Stopped(other.to_string()),
        })?;
        let mut leadership = self.leadership();
        let led = leadership.wait_for(|now| now.is_me);
        match tokio::time::timeout(Duration::from_secs(5), led).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(StartError::Stopped(
                self.consensus.stopped().unwrap_or_else(|| "it does not lead itself".into()),
            )),
        }
    }

    /// Commit a command, through the leader if that is another node. When this returns the entry's index, the
    /// command is applied here, too. It takes at most 5 s.
    ///
    /// It is attempted again only where the attempt certainly did nothing. A command that carries a term is
    /// only taken by the leader of that term, at that leader itself.
    ///
    /// # Errors
    /// [`ProposeError`] says whether it was not proposed, was refused, or may still be committed.
    pub async fn propose(&self, command: Command) -> Result<u64, ProposeError> {
        self.consensus.propose(command).await
    }

    /// Wait until the state here is no older than this call, as a majority confirms; at most 1.5 s.
    ///
    /// # Errors
    /// If that cannot be confirmed in time; the state may then be old.
    pub async fn read_index(&self) -> Result<u64, ProposeError> {
        self.consensus.read_index().await
    }

    /// Whether a quorum confirms, after this call began, that this manager is the leader of `term`.
    /// If so, the state here includes everything that was committed before the call.
    pub async fn confirm_leadership(&self, term: u64) -> bool {
        self.consensus.confirm_leadership(term).await
    }

    /// Whether a message from another leader was accepted since raft started. In contrast,
    /// [`Leadership::leader`] may name a leader that is only known from the stored vote.
    #[must_use]
    pub fn has_followed_leader(&self) -> bool {
        self.consensus.reachability.has_been_led()
    }

    /// The state as it is here now.
    #[must_use]
    pub fn state(&self) -> State {
        self.consensus.view.state()
    }

    /// A digest of the newest proposals that [`RaftHandle::state`] remembers: at the same index the same on every manager.
    #[must_use]
    pub fn remembered(&self) -> u64 {
        self.consensus.view.remembered()
    }

    /// The keys of its files.
    #[must_use]
    pub fn keys(&self) -> Arc<KeyRing> {
        Arc::clone(&self.consensus.keys)
    }

    /// Whether all of its files are under the newest data key.
    #[must_use]
    pub fn is_under_newest_key(&self) -> bool {
        let key = self.consensus.keys.newest_id();
        self.consensus.log.is_under(key) && self.consensus.snapshots.is_under(key)
    }

    /// Index of the newest entry applied here. The state is at least as new.
    #[must_use]
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.consensus.view.applied.subscribe()
    }

    /// Changes from now on, one item for each batch of applied entries. An **empty** item means that the state
    /// was replaced as a whole (by a leader's snapshot): read everything anew, as after `Lagged`.
    #[must_use]
    pub fn events(&self) -> broadcast::Receiver<Arc<[Event]>> {
        self.consensus.view.events.subscribe()
    }

    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.consensus.leadership.subscribe()
    }

    /// The term in which this manager leads. None if it does not.
    #[must_use]
    pub fn leads(&self) -> Option<u64> {
        let leadership = self.leadership();
        let now = leadership.borrow();
        now.is_me.then_some(now.term)
    }

    /// Whether a majority of the managers answered this one within a lease's time, or is heard in another way: an answer may
    /// wait for a slow disk. A leader without a majority learns of it by [`Leadership`] only later.
    #[must_use]
    pub fn hears_majority(&self, is_heard: impl Fn(NodeId) -> bool) -> bool {
        self.consensus
            .is_majority(|node| self.consensus.hears(node, self.consensus.timing.lease) || is_heard(node))
    }

    /// Add a voter: it is brought up to date, then it votes. If it has one, its address is set. Returns
    /// the membership's index.
    ///
    /// # Errors
    /// If there are seven managers already, the node does not catch up within 30 s, or no majority agrees.
    pub async fn add_voter(&self, node: NodeId, addr: String) -> Result<u64, MembershipError> {
        self.consensus.add_voter(node, addr).await
    }

    /// Remove a voter, this node's own too. Returns the membership's index.
    ///
    /// # Errors
    /// If it is the last manager, or the managers who remain and can be reached would be no majority.
    pub async fn remove_voter(&self, node: NodeId) -> Result<u64, MembershipError> {
        self.consensus.remove_voter(node).await
    }

    /// Managers with a vote, and their addresses.
    #[must_use]
    pub fn voters(&self) -> BTreeMap<NodeId, String> {
        self.consensus.voters()
    }

    /// Managers of each group whose majority must agree: two groups while voters are added or removed, the newer last.
    #[must_use]
    pub fn voter_groups(&self) -> Vec<BTreeSet<NodeId>> {
        let metrics = self.consensus.raft.metrics();
        let metrics = metrics.borrow();
        metrics.membership_config.membership().get_joint_config().clone()
    }

    /// This node, and the managers that it heard of within the last 1.5 s: at the leader all who answered it,
    /// elsewhere mostly the leader alone.
    #[must_use]
    pub fn reachable(&self) -> BTreeSet<NodeId> {
        self.consensus.reachable()
    }

    /// How consensus fares here.
    #[must_use]
    pub fn metrics(&self) -> RaftStats {
        let consensus = &self.consensus;
        let (log_bytes, log_entries) = consensus.log.volume();
        let leadership = consensus.leadership.borrow().clone();
        // One borrow at a time: two of the same channel, with its writer waiting between them, never end.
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

    /// Answer another manager's message. `from` must be who the connection proved it to be, and its role must
    /// have been checked; here it is checked that a vote or an append speaks for `from` itself.
    ///
    /// # Errors
    /// The reason why the message was refused.
    pub fn handle(
        &self,
        from: NodeId,
        kind: Kind,
        body: Vec<u8>,
    ) -> BoxFuture<'static, Result<Vec<u8>, String>> {
        let consensus = Arc::clone(&self.consensus);
        Box::pin(async move { consensus.answer(from, kind, body).await })
    }

    /// Wait until consensus has stopped, and learn why: after a shutdown, or when the disk failed. In the
    /// latter case the process should end with the reason, so that it is started again.
    pub async fn stopped(&self) -> String {
        let mut metrics = self.consensus.raft.metrics();
        let _ = metrics.wait_for(|metrics| metrics.running_state.is_err()).await;
        self.consensus.stopped().unwrap_or_else(|| "raft stopped".into())
    }

    /// Stop. What is not acknowledged by now may or may not be committed by the others. Nothing is written any more when
    /// this returns.
    pub async fn shutdown(&self) {
        self.consensus.health.stop();
        let stop = self.consensus.raft.shutdown();
        if tokio::time::timeout(Duration::from_secs(5), stop).await.is_err() {
            tracing::warn!("raft did not stop in time");
        }
        // A snapshot may be on its way to the disk still.
        if tokio::time::timeout(Duration::from_secs(5), self.consensus.disk.close()).await.is_err() {
            tracing::warn!("raft's disk is not done with what it was given");
        }
    }
}
