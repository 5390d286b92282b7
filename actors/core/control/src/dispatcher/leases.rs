//! Grants leases to nodes that run at-most-one tasks (`shoal.failure.at-most-one`). A node stops
//! such a task when its lease expires, so that the task never overlaps with its replacement.
//!
//! The node counts a lease from when it sent the request. The orchestrator counts it from when the
//! node was recorded as disconnected, or from the start of the leader's term. A grant is safe only
//! if the orchestrator cannot start counting before the request. This manager must therefore
//! confirm that it was still the leader after the request arrived, and no status change for the
//! node may be waiting to be committed.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_model::{NodeId, Timestamp};
use shoal_state::dirty_set::DirtySet;
use shoal_state::store::State;

use super::{Dispatcher, Message, SessionId};

/// Minimum time between two leadership checks. Limits the traffic that a worker can cause.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The session and number of each node's latest lease request.
type Requests = BTreeMap<NodeId, (SessionId, u64)>;

#[derive(Debug, Default)]
pub(super) struct Leases {
    received: Requests,
    /// Requests received before the current leadership check began. `None` if no check is running.
    checking: Option<Requests>,
    /// Requests that passed a leadership check. Each is granted once its node is recorded as
    /// connected.
    confirmed: Requests,
    checked_at: Option<Timestamp>,
    /// Whether a batch with node statuses failed but may still be committed. The next successful
    /// batch clears this, because it is later in the log.
    pub(super) is_status_uncertain: bool,
}

impl Dispatcher {
    pub(super) fn request_lease(&mut self, node: NodeId, session: SessionId, number: u64) {
        self.leases.received.insert(node, (session, number));
        self.pending.needs_barrier |= self.leases.is_status_uncertain;
    }

    /// Starts a leadership check if lease requests are waiting. If this returns true, the caller
    /// must confirm its leadership with a quorum and then call [`Dispatcher::end_lease_check`].
    pub fn begin_lease_check(&mut self, now: Timestamp) -> bool {
        let leases = &mut self.leases;
        let is_too_soon = leases.checked_at.is_some_and(|at| at.pending_until(CHECK_INTERVAL, now).is_some());
        if leases.received.is_empty() || leases.checking.is_some() || is_too_soon {
            return false;
        }
        leases.checking = Some(std::mem::take(&mut leases.received));
        leases.checked_at = Some(now);
        true
    }

    /// Ends a leadership check. `state` must have been read after it.
    pub fn end_lease_check(&mut self, state: &State, is_leader: bool) {
        if let Some(requests) = self.leases.checking.take().filter(|_| is_leader) {
            self.leases.confirmed.extend(requests);
            self.grant_leases(state);
        }
    }

    pub(super) fn grant_leases(&mut self, state: &State) {
        if self.leases.is_status_uncertain {
            return;
        }
        for (node, (session, number)) in std::mem::take(&mut self.leases.confirmed) {
            if !self.is_open(node, session) {
                continue;
            }
            let is_connected = state.node(node).is_some_and(|node| node.status.is_connected());
            if is_connected && !self.pending_states.contains_key(&node) {
                // Send assignments first, so that the node cannot use the lease to start a task
                // that has already been replaced.
                self.assign(state, node, &DirtySet::All);
                self.send(node, Message::LeaseGranted(number));
            } else {
                self.leases.confirmed.insert(node, (session, number));
            }
        }
    }
}
