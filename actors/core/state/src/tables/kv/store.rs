//! The replicated data of the key-value store, its accounting and its snapshot records.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use super::quota::{OWNER_MAX, TOTAL_MAX};
use super::sessions::{LockDelay, Tie};
use super::{Entry, KvError, Session, SessionId, Usage};
use crate::difference::{Difference, shared};
use crate::tables::auth::Principal;

/// Maximum number of tombstones. At least half of them are pruned when it is exceeded.
pub(crate) const TOMBSTONES_MAX: usize = 4096;

/// The keys and sessions of a cluster. A clone is cheap.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Kv {
    pub(crate) entries: OrdMap<Arc<str>, Stored>,
    /// The index at which each key was deleted, so that a deletion raises the index of a query.
    pub(crate) tombstones: OrdMap<Arc<str>, u64>,
    /// The highest index of a pruned tombstone. Any key may have been deleted at this index.
    pub(crate) floor: u64,
    pub(crate) sessions: OrdMap<SessionId, Arc<Session>>,
    /// The index at which a session was last created or ended.
    pub(crate) sessions_index: u64,
    /// The running lock delays, by the session whose end started them.
    pub(crate) delays: OrdMap<SessionId, Arc<LockDelay>>,
    // This field and the following ones are derived, and are rebuilt on load.
    pub(crate) locks: OrdSet<(SessionId, Arc<str>)>,
    pub(crate) delayed_keys: OrdSet<Arc<str>>,
    pub(crate) ties: OrdMap<Tie, OrdSet<SessionId>>,
    pub(crate) total: Usage,
    /// The part of `total` that lock delays use.
    pub(crate) delayed: Usage,
    pub(crate) owners: OrdMap<Arc<Principal>, Usage>,
}

/// An entry with the principal that it is charged to, which is its last writer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stored {
    pub(crate) entry: Arc<Entry>,
    pub(crate) owner: Arc<Principal>,
}

/// A part of the store in a snapshot.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Record(Part);

#[derive(Debug, Clone, Serialize, Deserialize)]
enum Part {
    Floor(u64),
    SessionsIndex(u64),
    Entry(Stored),
    Tombstone(String, u64),
    Session(Arc<Session>),
    LockDelay(SessionId, Arc<LockDelay>),
}

impl Entry {
    pub(crate) fn usage(&self) -> Usage {
        Usage { bytes: self.key.len() + self.value.bytes.0.len(), keys: 1, sessions: 0 }
    }
}

impl Kv {
    /// Checks the quotas for data of `owner` that replaces the entry `old`.
    pub(crate) fn admit(&self, owner: &Principal, added: Usage, old: Option<&Stored>) -> Result<(), KvError> {
        let usage = |old: Option<&Stored>| old.map(|old| old.entry.usage()).unwrap_or_default();
        // The end of a session cannot be rejected, so lock delays can double an owner's usage. That
        // must not take the share of the other owners.
        let total = self.total - self.delayed.at_most(OWNER_MAX);
        total.admit(usage(old), added, TOTAL_MAX, "the cluster")?;
        if *owner == Principal::Administrator {
            return Ok(());
        }
        let used = self.owners.get(owner).copied().unwrap_or_default();
        used.admit(
            usage(old.filter(|old| *old.owner == *owner)),
            added,
            OWNER_MAX,
            "a token, network or peer",
        )
    }

    /// Adds to the usage of `owner`, and returns a copy of `owner` that its entries can share.
    pub(crate) fn charge(&mut self, owner: &Principal, usage: Usage) -> Arc<Principal> {
        let (owner, used) = match self.owners.get_key_value(owner) {
            Some((shared, used)) => (Arc::clone(shared), *used),
            None => (Arc::new(owner.clone()), Usage::default()),
        };
        self.total = self.total + usage;
        self.owners.insert(Arc::clone(&owner), used + usage);
        owner
    }

    pub(crate) fn refund(&mut self, owner: &Principal, usage: Usage) {
        self.total = self.total - usage;
        let Some(used) = self.owners.get_mut(owner) else { return };
        *used = *used - usage;
        if *used == Usage::default() {
            self.owners.remove(owner);
        }
    }

    /// Creates or replaces an entry, without checking quotas.
    pub(crate) fn put(&mut self, entry: Arc<Entry>, owner: &Principal) {
        let (key, session) = (Arc::<str>::from(entry.key.as_str()), entry.session);
        let owner = self.charge(owner, entry.usage());
        match self.entries.insert(Arc::clone(&key), Stored { entry, owner }) {
            Some(old) => self.forget(&key, &old),
            // Removing an absent key would copy a path of the map.
            None if self.tombstones.contains_key(&key) => drop(self.tombstones.remove(&key)),
            None => {}
        }
        if let Some(session) = session {
            self.locks.insert((session, key));
        }
    }

    /// Deletes an entry and returns whether it existed.
    pub(crate) fn delete(&mut self, key: &str, index: u64) -> bool {
        let Some((key, old)) = self.entries.remove_with_key(key) else { return false };
        self.forget(&key, &old);
        if index > self.floor {
            self.tombstones.insert(key, index);
        }
        if self.tombstones.len() > TOMBSTONES_MAX {
            self.prune_tombstones();
        }
        true
    }

    fn forget(&mut self, key: &Arc<str>, old: &Stored) {
        self.refund(&old.owner, old.entry.usage());
        if let Some(session) = old.entry.session {
            self.locks.remove(&(session, Arc::clone(key)));
        }
    }

    /// Raises the floor to the median tombstone. It is raised rarely and in large steps, because it
    /// changes the index of unrelated queries.
    fn prune_tombstones(&mut self) {
        let mut indexes: Vec<u64> = self.tombstones.values().copied().collect();
        let floor = *indexes.select_nth_unstable(TOMBSTONES_MAX / 2).1;
        let newer = self.tombstones.iter().filter(|(_, index)| **index > floor);
        self.tombstones = newer.map(|(key, index)| (Arc::clone(key), *index)).collect();
        self.floor = floor;
    }

    /// Raises the index of every query to `index`, after a restore from a backup. Ends all sessions,
    /// because their locks may have changed hands since.
    pub(crate) fn restart_at(&mut self, index: u64) {
        for id in self.sessions.clone().keys() {
            self.end_session(*id, index);
        }
        for Stored { entry, owner } in self.entries.clone().values() {
            self.put(Arc::new(Entry { modify_index: index, ..Entry::clone(entry) }), owner);
        }
        self.tombstones.clear();
        (self.floor, self.sessions_index) = (index, index);
    }

    /// Returns the records that are missing or different in `other`.
    pub(crate) fn records_not_in<'a>(&'a self, other: &'a Self) -> Difference<'a, Record> {
        let Self {
            entries,
            tombstones,
            floor,
            sessions,
            sessions_index,
            delays,
            locks: _,
            delayed_keys: _,
            ties: _,
            total: _,
            delayed: _,
            owners: _,
        } = self;
        let mut list = Difference::new();
        list.value(floor, &other.floor, |index| Record(Part::Floor(index)));
        list.value(sessions_index, &other.sessions_index, |index| Record(Part::SessionsIndex(index)));
        list.map(entries, &other.entries, |_, it| Record(Part::Entry(it.clone())));
        list.map(tombstones, &other.tombstones, |key, at| Record(Part::Tombstone(key.to_string(), *at)));
        list.map(sessions, &other.sessions, |_, it| Record(Part::Session(it.clone())));
        list.map(delays, &other.delays, |id, it| Record(Part::LockDelay(*id, it.clone())));
        list
    }

    /// Adds a record from a snapshot. Shares it with `known` if it is unchanged.
    pub(crate) fn restore(&mut self, Record(part): Record, known: &Self) {
        match part {
            Part::Floor(index) => self.floor = index,
            Part::SessionsIndex(index) => self.sessions_index = index,
            Part::Entry(Stored { entry, owner }) => {
                let known = known.entries.get(entry.key.as_str()).map(|stored| &stored.entry);
                self.put(shared(entry, known), &owner);
            }
            Part::Tombstone(key, index) => drop(self.tombstones.insert(key.into(), index)),
            Part::Session(session) => self.put_session(session),
            Part::LockDelay(id, delay) => self.start_lock_delay(id, delay),
        }
    }
}
