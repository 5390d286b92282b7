//! Reads, their indexes, and the differences between two versions of the store.
//!
//! The index of a read never decreases, and it increases whenever the result changes.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use shoal_faults::{Bug, is_injected};

use super::{Entry, Kv, Session, SessionId, Usage};

/// The differences between two versions of the store.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Changes {
    /// The keys that were created, changed or deleted.
    pub keys: BTreeSet<Arc<str>>,
    /// The sessions that were created or ended.
    pub sessions: Vec<Arc<Session>>,
}

impl Changes {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.sessions.is_empty()
    }

    /// Returns whether a key that starts with `prefix` has changed.
    #[must_use]
    pub fn has_prefix(&self, prefix: &str) -> bool {
        let mut following = self.keys.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        following.next().is_some_and(|key| key.starts_with(prefix))
    }
}

fn with_prefix<'a, V>(
    map: &'a OrdMap<Arc<str>, V>,
    prefix: &str,
) -> impl Iterator<Item = (&'a Arc<str>, &'a V)> {
    let following = map.range::<_, str>((Bound::Included(prefix), Bound::Unbounded));
    following.take_while(move |(key, _)| key.starts_with(prefix))
}

/// Returns the keys and values that differ, with the new value if there is one.
fn differences<'a, K: Ord, V: PartialEq>(
    old: &'a OrdMap<K, V>,
    new: &'a OrdMap<K, V>,
) -> impl Iterator<Item = (&'a K, &'a V)> {
    old.diff(new).map(|item| match item {
        DiffItem::Add(key, value) | DiffItem::Remove(key, value) => (key, value),
        DiffItem::Update { new, .. } => new,
    })
}

impl Kv {
    #[must_use]
    pub fn entry(&self, key: &str) -> Option<&Arc<Entry>> {
        self.entries.get(key).map(|stored| &stored.entry)
    }

    /// Returns the index of a key. If the key exists, this is its modify index.
    #[must_use]
    pub fn key_index(&self, key: &str) -> u64 {
        match self.entry(key) {
            Some(entry) => entry.modify_index,
            None => self.tombstones.get(key).copied().unwrap_or(self.floor).max(1),
        }
    }

    /// Returns the entries whose keys start with `prefix`, sorted by key.
    pub fn tree<'a>(&'a self, prefix: &str) -> impl Iterator<Item = &'a Arc<Entry>> {
        with_prefix(&self.entries, prefix).map(|(_, stored)| &stored.entry)
    }

    /// Returns the index of the last change to a key that starts with `prefix`, or a later one. Only
    /// readable keys count. Otherwise, a client could discover other keys by probing prefixes.
    #[must_use]
    pub fn tree_index(&self, prefix: &str, is_readable: impl Fn(&str) -> bool) -> u64 {
        let modified =
            self.tree(prefix).filter(|entry| is_readable(&entry.key)).map(|entry| entry.modify_index);
        let deleted = with_prefix(&self.tombstones, prefix).filter(|(key, _)| is_readable(key));
        let deleted = deleted.map(|(_, index)| *index);
        let deleted = deleted.filter(|_| !is_injected(Bug::TombstonesIgnored));
        modified.chain(deleted).fold(self.floor.max(1), u64::max)
    }

    #[must_use]
    pub fn session(&self, id: SessionId) -> Option<&Arc<Session>> {
        self.sessions.get(&id)
    }

    /// Returns the index of a session, which does not change for as long as the session exists.
    #[must_use]
    pub fn session_index(&self, id: SessionId) -> u64 {
        self.session(id).map_or_else(|| self.sessions_index(), |session| session.create_index)
    }

    /// Returns the sessions, sorted by ID.
    pub fn sessions(&self) -> impl Iterator<Item = &Arc<Session>> {
        self.sessions.values()
    }

    /// Returns the index at which a session was last created or ended.
    #[must_use]
    pub fn sessions_index(&self) -> u64 {
        self.sessions_index.max(1)
    }

    /// Returns the amount of data that counts against the cluster's quota.
    #[must_use]
    pub fn usage(&self) -> Usage {
        self.total
    }

    /// Returns the changes from this version to a later one, in time proportional to their number.
    /// A key that was created and deleted in between counts as changed, because its index has risen.
    #[must_use]
    pub fn changes(&self, new: &Self) -> Changes {
        let written = differences(&self.entries, &new.entries).map(|(key, _)| key);
        let written = written.filter(|_| !is_injected(Bug::WatchNotWoken));
        let deleted = differences(&self.tombstones, &new.tombstones).map(|(key, _)| key);
        let deleted = deleted.filter(|key| new.tombstones.contains_key(*key));
        Changes {
            keys: written.chain(deleted).cloned().collect(),
            sessions: differences(&self.sessions, &new.sessions).map(|(_, it)| Arc::clone(it)).collect(),
        }
    }
}

/// Returns the distinct keys of sorted entries. Unless `separator` is empty, each key is cut after
/// the first separator that follows `prefix`.
pub fn key_names<'a>(
    entries: impl Iterator<Item = &'a Arc<Entry>>,
    prefix: &str,
    separator: &str,
) -> Vec<String> {
    let mut names: Vec<String> = Vec::new();
    for entry in entries {
        let rest = entry.key.strip_prefix(prefix).filter(|_| !separator.is_empty());
        let end = rest.and_then(|rest| rest.find(separator)).map(|at| prefix.len() + at + separator.len());
        let name = &entry.key[..end.unwrap_or(entry.key.len())];
        if names.last().is_none_or(|last| last != name) {
            names.push(name.to_owned());
        }
    }
    names
}
