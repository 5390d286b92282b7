//! Notifies the leader's actors of their term, and the rest of the node of the current leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use actix::Recipient;
use shoal_faults::{Bug, is_injected};
use shoal_model::Backoff;
use shoal_raft::RaftHandle;
use shoal_state::store::Command;

use super::actor::SetLeading;
use super::term::while_leading;
use crate::clock::LeaderClock;
use crate::peer_addresses::PeerAddresses;

const BARRIER_RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

pub(crate) struct Announcer {
    pub(crate) raft: RaftHandle,
    pub(crate) clock: LeaderClock,
    pub(crate) addresses: PeerAddresses,
    /// Whether this process has followed a leader or has been one.
    pub(crate) has_known_leader: Arc<AtomicBool>,
    pub(crate) dispatcher: Recipient<SetLeading>,
    pub(crate) reconcilers: [Recipient<SetLeading>; 3],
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
        self.has_known_leader.fetch_or(self.raft.has_followed_leader(), Ordering::Relaxed);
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
            let mut backoff = BARRIER_RETRY;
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
