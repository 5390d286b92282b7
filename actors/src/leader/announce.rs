//! Notifies the leader's actors of their term, the rest of the node of the current leader, and all
//! nodes of an election.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use actix::Recipient;
use futures_util::{StreamExt as _, stream};
use shoal_faults::{Bug, is_injected};
use shoal_model::time_scale::TimeScale;
use shoal_model::{Backoff, NodeId};
use shoal_net::{Endpoint, Peer};
use shoal_raft::RaftHandle;
use shoal_state::store::Command;
use shoal_wire::Kind;

use super::actor::SetLeading;
use super::term::while_leading;
use crate::clock::LeaderClock;
use crate::peer_addresses::PeerAddresses;

const QUORUM_RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
/// Maximum number of nodes that are notified of an election at once, which paces their reconnection.
const NOTICES_MAX: usize = 8;
const NOTICE_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct Announcer {
    pub(crate) raft: RaftHandle,
    pub(crate) clock: LeaderClock,
    pub(crate) addresses: PeerAddresses,
    pub(crate) endpoint: Endpoint,
    pub(crate) time_scale: TimeScale,
    /// Whether this process has followed a leader or has been one.
    pub(crate) has_known_leader: Arc<AtomicBool>,
    pub(crate) dispatcher: Recipient<SetLeading>,
    pub(crate) reconcilers: [Recipient<SetLeading>; 4],
}

/// Deactivates the leader's actors when it is dropped.
struct Announced<'a>(&'a Announcer);

impl Drop for Announced<'_> {
    fn drop(&mut self) {
        self.0.announce(None);
    }
}

impl Announcer {
    /// Runs until it is cancelled.
    pub(crate) async fn run(self) {
        tokio::join!(biased; self.follow_leader(), while_leading(&self.raft, |term| self.lead(term)));
    }

    async fn follow_leader(&self) {
        let mut leadership = self.raft.leadership();
        loop {
            self.record_leader();
            if leadership.changed().await.is_err() {
                return;
            }
        }
    }

    fn record_leader(&self) {
        let leader = self.raft.leadership().borrow().leader;
        self.addresses.set_leader(leader);
        self.has_known_leader.fetch_or(self.raft.followed_leader().is_some(), Ordering::Relaxed);
    }

    /// Notifies the nodes, managers first, so that they need not wait for the old leader's timeout.
    /// A node that misses the notice finds the leader by itself.
    async fn notify_nodes(&self, term: u64) {
        // After a partition, a deposed leader can resume its term before it learns of the next one.
        // Its notice would end the nodes' sessions with the real leader.
        let mut backoff = QUORUM_RETRY;
        while !self.raft.confirm_leadership(term).await {
            tokio::time::sleep(backoff.next_delay()).await;
        }
        let mut nodes: Vec<(bool, NodeId, _)> = Vec::new();
        for node in self.raft.state().nodes().filter(|node| !node.is_down()) {
            let addr = node.description.as_ref().and_then(|it| it.addr.parse().ok());
            nodes.extend(addr.map(|addr| (node.manager.is_none(), node.id, addr)));
        }
        nodes.sort_unstable();
        let notify = |(_, node, addr)| async move {
            let (peer, timeout) = (Peer { node_id: Some(node), addr }, self.time_scale.of(NOTICE_TIMEOUT));
            if let Err(error) = self.endpoint.call(&peer, Kind::Elected, &(), timeout).await {
                tracing::debug!(%node, %error, "failed to notify a node of the election");
            }
        };
        if !is_injected(Bug::OverloadIgnored) {
            stream::iter(nodes).for_each_concurrent(NOTICES_MAX, notify).await;
        }
    }

    async fn lead(&self, term: u64) {
        // After a restore, the leader's actors wait until the state includes the running tasks.
        let mut applied = self.raft.applied();
        while self.raft.state().is_collecting_reports() {
            if applied.changed().await.is_err() {
                return;
            }
        }
        self.record_leader();
        tokio::join!(biased; self.activate_actors(term), self.notify_nodes(term));
    }

    async fn activate_actors(&self, term: u64) {
        loop {
            self.clock.begin();
            self.announce(Some(term));
            let announced = Announced(self);
            // The actors start over as under a new leader, so that the step shortens no delay.
            self.clock.wall_stepped().await;
            tracing::warn!("the system time was changed; restarting the leader's timers");
            drop(announced);
            // Their last proposals must be in the state before they decide again.
            let barrier = || Command { term: Some(term), at: self.clock.reading()(), ..Command::default() };
            let mut backoff = QUORUM_RETRY;
            while self.raft.propose(barrier()).await.is_err() {
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }
    }

    fn announce(&self, term: Option<u64>) {
        tracing::info!(?term, leader = ?self.addresses.leader(), "this manager's leadership changed");
        self.dispatcher.do_send(SetLeading(term));
        if term.is_some() || !is_injected(Bug::DeposedLeaderKeepsRunning) {
            self.reconcilers.iter().for_each(|reconciler| reconciler.do_send(SetLeading(term)));
        }
    }
}
