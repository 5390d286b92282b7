//! The state that all parts of a running Raft instance share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use shoal_faults::{Bug, is_injected};
use shoal_model::NodeId;
use shoal_net::limits::LogLimit;
use tokio::sync::{Semaphore, watch};

use crate::config::Timing;
use crate::health::Health;
use crate::incoming_snapshot::IncomingSnapshot;
use crate::log::key_ring::KeyRing;
use crate::log::retained_vote::RetainedVote;
use crate::log::snapshot::SnapshotStore;
use crate::log::state_machine::View;
use crate::log::store::LogShared;
use crate::log::type_config::Raft;
use crate::log::write_gate::WriteGate;
use crate::queues::proposal_id::ProposalIds;
use crate::queues::proposer::Proposer;
use crate::queues::read_queue::Reads;
use crate::reachability::PeerReachability;
use crate::rpc::Net;
use crate::runtime::Scope;
use crate::stats::Counters;
use crate::types::LogId;

/// The current leader, as seen by this manager.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The current term. A command with `term` set is accepted only from the leader of that term.
    pub term: u64,
    /// The leader, if known. A follower reports it only after recent contact with it. A leader
    /// reports itself only while a majority accepts its term.
    pub leader: Option<NodeId>,
    /// Whether this node is the leader and has applied everything committed by earlier leaders.
    pub is_me: bool,
}

/// All components of one manager's Raft instance.
pub(super) struct Consensus {
    pub(super) me: NodeId,
    pub(super) addr: String,
    pub(super) timing: Timing,
    pub(super) snapshot_interval: u64,
    pub(super) log_keep: u64,
    pub(super) proposals_max: usize,
    pub(super) raft: Raft,
    pub(super) view: Arc<View>,
    pub(super) disk: Arc<WriteGate>,
    pub(super) keys: Arc<KeyRing>,
    pub(super) log: Arc<LogShared>,
    pub(super) snapshots: Arc<SnapshotStore>,
    /// A log index that the snapshot must include as soon as it has been applied.
    pub(super) snapshot_wanted: AtomicU64,
    pub(super) incoming_snapshot: IncomingSnapshot,
    pub(super) retained_vote: RetainedVote,
    pub(super) net: Arc<Net>,
    pub(super) reachability: Arc<PeerReachability>,
    pub(super) health: Arc<Health>,
    pub(super) counters: Arc<Counters>,
    pub(super) scope: Scope,
    pub(super) proposer: Proposer,
    pub(super) reads: Reads,
    /// The reads that wait for the leader's read index while this node is a follower.
    pub(super) forwarded_reads: Reads,
    pub(super) proposal_ids: ProposalIds,
    pub(super) permits: Semaphore,
    pub(super) appends: Semaphore,
    pub(super) membership: tokio::sync::Mutex<()>,
    pub(super) leadership: watch::Sender<Leadership>,
    /// Rate limit for logging messages that this version is too old to read.
    pub(super) too_old: LogLimit,
}

impl Consensus {
    /// Returns the voters and their addresses.
    pub(super) fn voters(&self) -> BTreeMap<NodeId, String> {
        let membership = Arc::clone(&self.raft.metrics().borrow().membership_config);
        let member = |node: NodeId| membership.membership().get_node(&node).map(|member| member.addr.clone());
        membership.voter_ids().map(|node| (node, member(node).unwrap_or_default())).collect()
    }

    /// Returns whether a node is a voter in this node's latest membership.
    pub(super) fn is_voter(&self, node: NodeId) -> bool {
        self.raft.metrics().borrow().membership_config.voter_ids().any(|voter| voter == node)
    }

    /// Returns whether this node may vote for a candidate whose log ends at `theirs`, given the log
    /// it had before an earlier demotion. See [`RetainedVote`].
    ///
    /// A node becomes a voter only after it has caught up. If it is asked although its log is
    /// empty, it has lost entries on whose majority the cluster relies.
    pub(super) fn may_vote_for(&self, theirs: Option<LogId>) -> bool {
        let has_log = self.raft.data_metrics().borrow().last_log.is_some();

        is_injected(Bug::ReaddedVoterIgnoresLostLog)
            || has_log && self.retained_vote.allows(theirs, self.is_voter(self.me))
    }

    /// Returns the address of a voter or learner.
    pub(super) fn address(&self, node: NodeId) -> Option<String> {
        let membership = Arc::clone(&self.raft.metrics().borrow().membership_config);
        membership.membership().get_node(&node).map(|member| member.addr.clone())
    }

    /// Returns this node, the managers that recently responded to it, and the leader if it was
    /// recently in contact.
    pub(super) fn reachable(&self) -> BTreeSet<NodeId> {
        let mut reachable = self.reachability.reachable();
        reachable.insert(self.me);
        reachable
    }

    /// Returns the reason Raft has stopped, if it has.
    pub(super) fn stopped(&self) -> Option<String> {
        let running = self.raft.metrics().borrow().running_state.clone();
        let error = running.err()?;
        Some(self.health.failed().unwrap_or_else(|| error.to_string()))
    }
}
