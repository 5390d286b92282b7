//! The creation and the end of sessions, and the lock delay that follows the end.

use std::iter::once;
use std::sync::Arc;
use std::time::Duration;

use imbl::OrdSet;
use serde::{Deserialize, Serialize};
use shoal_model::NodeId;

use super::{Behavior, Entry, Kv, KvError, Session, SessionId, Usage};
use crate::tables::auth::Principal;

/// A shorter lock delay is ignored. Ending a delay takes a commit, so it would last much longer
/// than requested. Patroni, for example, requests 1 ms and tries to lock the key immediately.
const LOCK_DELAY_MIN: Duration = Duration::from_millis(10);
/// A longer lock delay is shortened, as in Consul.
const LOCK_DELAY_MAX: Duration = Duration::from_secs(60);

/// Keys that cannot be locked yet, because their previous holder may not have noticed that its
/// session has ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LockDelay {
    pub(crate) duration: Duration,
    keys: Vec<Arc<str>>,
    owner: Principal,
}

/// A node, or one of its checks, that a session depends on.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Tie {
    /// The name of an external node in lowercase. Empty for a member, whose name can change.
    pub(crate) node: String,
    pub(crate) member: Option<NodeId>,
    pub(crate) check: Option<String>,
}

impl Tie {
    pub(crate) fn new(node: &str, member: Option<NodeId>, check: Option<String>) -> Self {
        let node = if member.is_some() { String::new() } else { node.to_ascii_lowercase() };
        Self { node, member, check }
    }
}

impl LockDelay {
    fn usage(&self) -> Usage {
        Usage { bytes: self.keys.iter().map(|key| key.len()).sum(), keys: self.keys.len(), sessions: 0 }
    }
}

impl Session {
    pub(crate) fn ties(&self) -> impl Iterator<Item = Tie> {
        let checks = once(None).chain(self.spec.checks.iter().cloned().map(Some));
        checks.map(|check| Tie::new(&self.spec.node, self.member, check))
    }

    fn usage(&self) -> Usage {
        let texts =
            [&self.spec.name, &self.spec.node, &self.spec.ttl_text].into_iter().chain(&self.spec.checks);
        Usage { bytes: texts.map(String::len).sum(), keys: 0, sessions: 1 }
    }
}

impl Kv {
    /// Returns the nodes and checks that sessions depend on, each with its sessions.
    pub(crate) fn ties(&self) -> impl Iterator<Item = (&Tie, &OrdSet<SessionId>)> {
        self.ties.iter()
    }

    pub(crate) fn tied_to(&self, tie: &Tie) -> Option<(&Tie, &OrdSet<SessionId>)> {
        self.ties.get_key_value(tie)
    }

    pub(crate) fn create_session(&mut self, session: Session) -> Result<(), KvError> {
        let id = session.id;
        if id == SessionId::NONE || self.sessions.contains_key(&id) || self.delays.contains_key(&id) {
            return Err(KvError::InvalidSession { op: 0, session: id });
        }
        self.admit(&session.owner, session.usage(), None)?;
        self.sessions_index = session.create_index;
        self.put_session(Arc::new(session));
        Ok(())
    }

    pub(crate) fn put_session(&mut self, session: Arc<Session>) {
        self.charge(&session.owner, session.usage());
        for tie in session.ties() {
            self.ties.entry(tie).or_default().insert(session.id);
        }
        self.sessions.insert(session.id, session);
    }

    /// Ends a session and releases or deletes its keys. Returns whether the session existed.
    pub(crate) fn end_session(&mut self, id: SessionId, index: u64) -> bool {
        let Some(session) = self.sessions.remove(&id) else { return false };
        self.sessions_index = index;
        self.refund(&session.owner, session.usage());
        for tie in session.ties() {
            let Some(sessions) = self.ties.get_mut(&tie) else { continue };
            sessions.remove(&id);
            if sessions.is_empty() {
                self.ties.remove(&tie);
            }
        }
        let locks = self.locks.range((id, Arc::<str>::from(""))..).take_while(|(holder, _)| *holder == id);
        let keys: Vec<_> = locks.map(|(_, key)| Arc::clone(key)).collect();
        for key in &keys {
            match session.spec.behavior {
                Behavior::Release => self.release(key, index),
                Behavior::Delete => drop(self.delete(key, index)),
            }
        }
        let duration = session.spec.lock_delay.min(LOCK_DELAY_MAX);
        if duration >= LOCK_DELAY_MIN && !keys.is_empty() {
            self.start_lock_delay(id, Arc::new(LockDelay { duration, keys, owner: session.owner.clone() }));
        }
        true
    }

    fn release(&mut self, key: &str, index: u64) {
        let Some(old) = self.entries.get(key).cloned() else { return };
        let entry = Entry { session: None, modify_index: index, ..Entry::clone(&old.entry) };
        self.put(Arc::new(entry), &old.owner);
    }

    pub(crate) fn start_lock_delay(&mut self, id: SessionId, delay: Arc<LockDelay>) {
        self.charge(&delay.owner, delay.usage());
        self.delayed = self.delayed + delay.usage();
        self.delayed_keys.extend(delay.keys.iter().cloned());
        self.delays.insert(id, delay);
    }

    pub(crate) fn end_lock_delay(&mut self, id: SessionId) {
        let Some(delay) = self.delays.remove(&id) else { return };
        self.refund(&delay.owner, delay.usage());
        self.delayed = self.delayed - delay.usage();
        for key in &delay.keys {
            self.delayed_keys.remove(key);
        }
    }
}
