//! Checks that no session ends early, and that two clients never rely on the same lock.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_model::{NodeId, NodeState};
use shoal_state::kv::{NODE_GRACE, Session, SessionId};
use shoal_state::store::State;
use tokio::time::Instant;

/// Allows for the time between two observations of the state.
const SLACK: Duration = Duration::from_millis(100);

/// The guarantees that a client has received for its session.
struct Lease {
    session: Session,
    /// When the last successful renewal, or the creation, was sent.
    renewed_at: Instant,
    destroyed_at: Option<Instant>,
    /// When the session was first missing from the state.
    ended_at: Option<Instant>,
    /// Whether the session's node was removed, or was down for the grace period.
    has_lost_node: bool,
}

impl Lease {
    /// Returns whether the session is guaranteed to exist at `time`.
    fn covers(&self, time: Instant) -> bool {
        !self.has_lost_node
            && self.destroyed_at.is_none_or(|destroyed_at| time < destroyed_at)
            && self.session.spec.ttl.is_none_or(|ttl| time < self.renewed_at + ttl * 2)
    }
}

/// The acquisition of a lock. A session acquires at most one.
struct Hold {
    key: String,
    session: SessionId,
    index: u64,
    acquired_at: Instant,
    released_at: Option<Instant>,
}

#[derive(Default)]
pub struct Sessions {
    leases: BTreeMap<SessionId, Lease>,
    holds: Vec<Hold>,
    down_since: BTreeMap<NodeId, Instant>,
    applied: u64,
    pub(super) found: Vec<String>,
}

impl Sessions {
    /// Records a session whose creation was sent at `sent_at`.
    pub fn created(&mut self, session: Session, sent_at: Instant) {
        let lease =
            Lease { session, renewed_at: sent_at, destroyed_at: None, ended_at: None, has_lost_node: false };
        self.leases.insert(lease.session.id, lease);
    }

    /// Records a successful renewal that was sent at `sent_at`.
    pub fn renewed(&mut self, id: SessionId, sent_at: Instant) {
        self.leases.entry(id).and_modify(|lease| lease.renewed_at = sent_at);
    }

    /// Records that the client is about to destroy the session.
    pub fn destroying(&mut self, id: SessionId) {
        self.leases.entry(id).and_modify(|lease| lease.destroyed_at = Some(Instant::now()));
    }

    pub fn acquired(&mut self, key: &str, session: SessionId, index: u64) {
        self.holds.push(Hold {
            key: key.to_owned(),
            session,
            index,
            acquired_at: Instant::now(),
            released_at: None,
        });
    }

    /// Records that the client is about to release the session's lock.
    pub fn releasing(&mut self, session: SessionId) {
        if let Some(hold) = self.holds.iter_mut().find(|hold| hold.session == session) {
            hold.released_at = Some(Instant::now());
        }
    }

    /// Returns the number of locks that clients have acquired.
    #[must_use]
    pub fn acquisitions(&self) -> usize {
        self.holds.len()
    }

    /// Checks the guarantees against the newest state of any manager.
    pub fn observe(&mut self, state: &State) {
        if state.applied() < self.applied || self.leases.is_empty() {
            return;
        }
        self.applied = state.applied();
        let (now, index) = (Instant::now(), state.discovery_index());
        let down = state.nodes().filter(|node| node.status.state == NodeState::Down);
        self.down_since =
            down.map(|node| (node.id, self.down_since.get(&node.id).copied().unwrap_or(now))).collect();
        for (id, lease) in self.leases.iter_mut().filter(|(_, lease)| lease.session.create_index <= index) {
            if let Some(node) = lease.session.member.filter(|_| lease.ended_at.is_none()) {
                let is_lost =
                    self.down_since.get(&node).is_some_and(|since| now + SLACK >= *since + NODE_GRACE);
                lease.has_lost_node |=
                    state.node(node).is_none() || is_lost && !lease.session.spec.checks.is_empty();
            }
            if state.kv().session(*id).is_none() {
                let ended_at = *lease.ended_at.get_or_insert(now);
                if lease.covers(ended_at) {
                    let after = ended_at.saturating_duration_since(lease.renewed_at);
                    self.found.push(format!(
                        "sessions: session {id} ended early, {after:?} after its last renewal"
                    ));
                }
            }
        }
        // A lock is checked once the state includes it, and with it any earlier removal of a node.
        let mut holds: Vec<&Hold> = self.holds.iter().filter(|hold| hold.index <= index).collect();
        holds.sort_by_key(|hold| (&hold.key, hold.index));
        let overlaps = holds.windows(2).filter_map(|pair| self.overlap(pair[0], pair[1]));
        let overlaps: Vec<_> = overlaps.collect();
        self.found.extend(overlaps);
    }

    /// Returns a violation if `next` was acquired while the client of `previous` relied on its lock.
    fn overlap(&self, previous: &Hold, next: &Hold) -> Option<String> {
        let (lease, at) = (self.leases.get(&previous.session)?, next.acquired_at);
        if previous.key != next.key || previous.released_at.is_some_and(|released_at| released_at <= at) {
            return None;
        }
        let problem = if lease.covers(at) {
            "has two holders"
        } else if lease.covers(at - lease.session.spec.lock_delay) {
            "was acquired during the lock delay"
        } else {
            return None;
        };
        Some(format!(
            "locks: key {:?} {problem}: sessions {} and {}",
            next.key, previous.session, next.session
        ))
    }
}

/// Describes a session that has yet to expire. Once the clients have stopped, none may remain.
#[must_use]
pub fn unexpired_session(state: &State) -> Option<String> {
    let session = state.kv().sessions().find(|session| session.spec.ttl.is_some())?;
    Some(format!("session {} has not expired", session.id))
}

#[cfg(test)]
mod tests {
    use shoal_state::auth::Principal;
    use shoal_state::kv::SessionSpec;
    use tokio::time::advance;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns a checker with session 1, which has a TTL of 2 s and a lock delay of 1 s.
    fn with_session(create_index: u64) -> Sessions {
        let spec = SessionSpec { ttl: Some(SECOND * 2), lock_delay: SECOND, ..SessionSpec::default() };
        let session =
            Session { id: SessionId(1), spec, owner: Principal::Administrator, member: None, create_index };
        let mut sessions = Sessions::default();
        sessions.created(session, Instant::now());
        sessions
    }

    #[tokio::test(start_paused = true)]
    async fn session_may_end_only_after_twice_its_ttl() {
        for (seconds, violations) in [(3, 1), (4, 0)] {
            let mut sessions = with_session(1);
            advance(SECOND * seconds).await;
            sessions.observe(&State::default());
            assert_eq!(sessions.found.len(), violations);
            // A renewal that succeeds although the session has ended is a violation too.
            sessions.renewed(SessionId(1), Instant::now());
            sessions.observe(&State::default());
            assert_eq!(sessions.found.len(), violations + 1);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn lock_may_move_only_after_a_release_or_the_lock_delay() {
        for (seconds, is_released, expected) in [
            (3, false, Some("two holders")),
            (4, false, Some("lock delay")),
            (5, false, None),
            (1, true, None),
        ] {
            let mut sessions = with_session(2);
            sessions.acquired("a", SessionId(1), 0);
            advance(SECOND * seconds).await;
            if is_released {
                sessions.releasing(SessionId(1));
            }
            sessions.acquired("a", SessionId(2), 1);
            sessions.observe(&State::default());
            assert_eq!(sessions.found.len(), usize::from(expected.is_some()));
            assert!(expected.is_none_or(|text| sessions.found[0].contains(text)), "{:?}", sessions.found);
        }
    }
}
