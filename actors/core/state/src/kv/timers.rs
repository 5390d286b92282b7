//! The leader's timers for sessions and lock delays.
//!
//! Renewals are not replicated, so each term starts with new timers that run in full. A timer may
//! therefore fire late, but never early.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_faults::{Bug, is_injected};
use shoal_model::NodeState;

use super::{Kv, KvWrite, Session, SessionId};
use crate::store::State;

/// How long a node must be down before the sessions that are tied to its checks end. Nodes are
/// declared down within a second, so without this period a brief stall would move their locks.
pub const NODE_GRACE: Duration = Duration::from_secs(10);
/// The most time that counts between two calls. After a longer gap the leader was stalled or had no
/// quorum, and clients could not renew their sessions.
const STEP_MAX: Duration = Duration::from_secs(1);

/// The timers of one leader term. Each `now` is a reading of a monotonic clock with any origin.
#[derive(Debug, Default)]
pub struct Timers {
    last_reading: Duration,
    /// The time that has counted so far. The other fields are values of this clock.
    clock: Duration,
    sessions: BTreeMap<SessionId, SessionTimer>,
    /// The start of each lock delay.
    delays: BTreeMap<SessionId, Duration>,
}

#[derive(Debug)]
struct SessionTimer {
    renewed_at: Duration,
    node_down_at: Option<Duration>,
    /// Set once the end may have been proposed. That proposal can commit at any later time in this
    /// term, so no renewal may be acknowledged anymore.
    is_ending: bool,
}

impl SessionTimer {
    fn new(renewed_at: Duration) -> Self {
        Self { renewed_at, node_down_at: None, is_ending: false }
    }

    fn is_due(&mut self, state: &State, session: &Session, clock: Duration) -> bool {
        let node = session.member.filter(|_| !session.spec.checks.is_empty()).and_then(|id| state.node(id));
        let is_down = node.is_some_and(|node| node.status.state == NodeState::Down);
        self.node_down_at = is_down.then(|| self.node_down_at.unwrap_or(clock));
        let grace = if is_injected(Bug::SessionGraceIgnored) { Duration::ZERO } else { NODE_GRACE };
        let factor = if is_injected(Bug::SessionExpiresAtTtl) { 1 } else { 2 };
        let lifetime = session.spec.ttl.filter(|ttl| !ttl.is_zero()).map(|ttl| ttl.saturating_mul(factor));
        self.is_ending |= lifetime.is_some_and(|lifetime| clock - self.renewed_at >= lifetime)
            || self.node_down_at.is_some_and(|since| clock - since >= grace);
        self.is_ending
    }
}

impl Timers {
    /// Returns whether the store has a session or a lock delay. If so, [`Self::due`] must be called
    /// several times per second.
    #[must_use]
    pub fn are_needed(kv: &Kv) -> bool {
        !kv.sessions.is_empty() || !kv.delays.is_empty()
    }

    fn advance(&mut self, now: Duration) -> Duration {
        self.clock += now.saturating_sub(self.last_reading).min(STEP_MAX);
        self.last_reading = self.last_reading.max(now);
        self.clock
    }

    /// Restarts a session's TTL. Returns `false` if the session is about to end.
    #[must_use]
    pub fn renew(&mut self, id: SessionId, now: Duration) -> bool {
        let clock = self.advance(now);
        let timer = self.sessions.entry(id).or_insert_with(|| SessionTimer::new(clock));
        timer.renewed_at = clock;
        !timer.is_ending
    }

    /// Starts the timers of new sessions and lock delays, and returns the writes for those that
    /// have run out. A write is returned again until it has been applied. The command must carry the
    /// leader's term.
    pub fn due(&mut self, state: &State, now: Duration) -> Vec<KvWrite> {
        let (kv, clock) = (state.kv(), self.advance(now));
        self.sessions.retain(|id, _| kv.sessions.contains_key(id));
        self.delays.retain(|id, _| kv.delays.contains_key(id));
        let mut writes = Vec::new();
        for session in kv.sessions() {
            let timer = self.sessions.entry(session.id).or_insert_with(|| SessionTimer::new(clock));
            if timer.is_due(state, session, clock) {
                writes.push(KvWrite::SessionEnd(session.id));
            }
        }
        for (id, delay) in &kv.delays {
            if clock - *self.delays.entry(*id).or_insert(clock) >= delay.duration {
                writes.push(KvWrite::LockDelayEnd(*id));
            }
        }
        writes
    }
}
