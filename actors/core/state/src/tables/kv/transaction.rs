//! Transactions. The conditions and their error messages are those of Consul 1.7.

use std::sync::Arc;

use shoal_faults::{Bug, is_injected};
use shoal_model::Secret;

use super::{Entry, Kv, KvError, Op, SessionId, Value, Verb};
use crate::tables::auth::Principal;

/// Maximum number of entries that a transaction returns.
pub(crate) const RESULTS_MAX: usize = 16_384;
/// Errors stay in Raft's deduplication table, so the number of reported operations and the length
/// of the keys that they quote are limited.
const FAILURES_MAX: usize = 8;
const QUOTED_BYTES_MAX: usize = 128;

/// The results of a transaction's operations, in order. A deletion has no result.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Results(Vec<(Arc<Entry>, Shown)>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shown {
    WithValue,
    WithoutValue,
}

impl Results {
    /// Returns the entries. Only those of [`Verb::Get`] and [`Verb::GetTree`] contain their bytes.
    #[must_use]
    pub fn into_entries(self) -> Vec<Arc<Entry>> {
        let convert = |(entry, shown): (Arc<Entry>, Shown)| match shown {
            Shown::WithValue => entry,
            Shown::WithoutValue => {
                let value = Value { bytes: Secret::default(), flags: entry.value.flags };
                Arc::new(Entry { key: entry.key.clone(), value, ..*entry })
            }
        };
        self.0.into_iter().map(convert).collect()
    }
}

/// A transaction in progress. An operation that fails leaves the store unchanged.
struct Transaction<'a> {
    kv: &'a mut Kv,
    owner: &'a Principal,
    index: u64,
    results: Results,
    has_changed: bool,
}

impl Kv {
    /// Evaluates a transaction without changing the store. It is meant for operations that do not
    /// write.
    ///
    /// # Errors
    /// Returns the operations that failed.
    pub fn read(&self, ops: &[Op]) -> Result<Results, KvError> {
        let transaction = self.clone().run(ops.to_vec(), &Principal::Administrator, u64::MAX);
        transaction.map(|(results, _)| results)
    }

    /// Applies all operations or none, at `index`. Returns their results and whether an entry has
    /// changed.
    pub(crate) fn transact(
        &mut self,
        ops: Vec<Op>,
        owner: &Principal,
        index: u64,
    ) -> Result<(Results, bool), KvError> {
        // A single operation needs no backup, and without one the maps are changed in place.
        let backup = (ops.len() > 1).then(|| self.clone());
        let result = self.run(ops, owner, index);
        if let Some(backup) = backup.filter(|_| result.is_err()) {
            *self = backup;
        }
        result
    }

    fn run(&mut self, ops: Vec<Op>, owner: &Principal, index: u64) -> Result<(Results, bool), KvError> {
        let mut transaction =
            Transaction { kv: self, owner, index, results: Results::default(), has_changed: false };
        let mut failures = Vec::new();
        for (position, op) in ops.into_iter().enumerate() {
            match transaction.check(position, &op).and_then(|()| transaction.execute(op)) {
                Ok(()) => {}
                Err(error @ KvError::Quota(_)) => return Err(error),
                Err(error) => failures.push(error),
            }
            if failures.len() == FAILURES_MAX {
                break;
            }
        }
        if failures.len() > 1 {
            return Err(KvError::Several(failures));
        }
        failures.pop().map_or(Ok((transaction.results, transaction.has_changed)), Err)
    }
}

impl Transaction<'_> {
    /// Checks the condition of the operation at position `op`.
    fn check(&self, op: usize, Op { key, verb }: &Op) -> Result<(), KvError> {
        if matches!(verb, Verb::Set(_) | Verb::Delete | Verb::DeleteTree | Verb::GetTree) {
            return Ok(());
        }
        let entry = self.kv.entry(key);
        let (modified, holder) = (entry.map(|it| it.modify_index), entry.and_then(|it| it.session));
        let is_delayed =
            || self.kv.delayed_keys.contains(key.as_str()) && !is_injected(Bug::LockDelayIgnored);
        let is_usable = |id| self.kv.session(id).is_some_and(|session| session.is_usable_by(self.owner));
        let key = &key[..key.floor_char_boundary(QUOTED_BYTES_MAX)];
        let message = match *verb {
            Verb::Cas(_, index) if modified.unwrap_or(0) != index && !is_injected(Bug::CasIndexIgnored) => {
                format!("failed to set key {key:?}, index is stale")
            }
            Verb::DeleteCas(index) if modified.is_some_and(|modified| modified != index) => {
                format!("failed to delete key {key:?}, index is stale")
            }
            Verb::Lock(..) if is_delayed() => format!("failed to lock key {key:?} due to lock delay"),
            Verb::Lock(_, session) if !is_usable(session) => {
                return Err(KvError::InvalidSession { op, session });
            }
            Verb::Lock(_, session)
                if holder.is_some_and(|holder| holder != session) && !is_injected(Bug::LockHolderIgnored) =>
            {
                format!("failed to lock key {key:?}, lock is already held")
            }
            Verb::Unlock(_, session @ SessionId::NONE) => {
                return Err(KvError::InvalidSession { op, session });
            }
            Verb::Unlock(_, session) if holder != Some(session) || !is_usable(session) => {
                format!("failed to unlock key {key:?}, lock isn't held, or is held by another session")
            }
            Verb::Get if entry.is_none() => format!("key {key:?} doesn't exist"),
            Verb::CheckIndex(index) => match modified {
                None => format!("failed to check index, key {key:?} doesn't exist"),
                Some(modified) if modified == index => return Ok(()),
                Some(modified) => {
                    format!("failed index check for key {key:?}, current modify index {modified} != {index}")
                }
            },
            Verb::CheckSession(_) if entry.is_none() => {
                format!("failed to check session, key {key:?} doesn't exist")
            }
            Verb::CheckSession(session) if holder.unwrap_or(SessionId::NONE) != session => {
                let holder = holder.unwrap_or(SessionId::NONE);
                format!("failed session check for key {key:?}, current session \"{holder}\" != \"{session}\"")
            }
            Verb::CheckNotExists if entry.is_some() => format!("key {key:?} exists"),
            _ => return Ok(()),
        };
        Err(KvError::Condition { op, message })
    }

    /// Executes an operation whose condition is true.
    fn execute(&mut self, Op { key, verb }: Op) -> Result<(), KvError> {
        match verb {
            // As in Consul, a plain write keeps the holder of the lock but resets the lock index.
            Verb::Set(value) | Verb::Cas(value, _) => self.set(key, value, |holder, _| (holder, 0))?,
            Verb::Lock(value, session) => self.set(key, value, |holder, count| {
                (Some(session), count + u64::from(holder != Some(session)))
            })?,
            Verb::Unlock(value, _) => self.set(key, value, |_, count| (None, count))?,
            Verb::Get => self.show(&key, Shown::WithValue),
            Verb::CheckIndex(_) | Verb::CheckSession(_) => self.show(&key, Shown::WithoutValue),
            Verb::CheckNotExists => {}
            Verb::GetTree => {
                let entries = self.kv.tree(&key).take(RESULTS_MAX + 1);
                self.results.0.extend(entries.map(|entry| (Arc::clone(entry), Shown::WithValue)));
                if self.results.0.len() > RESULTS_MAX {
                    return Err(KvError::Quota(format!(
                        "the transaction returns more than {RESULTS_MAX} keys: use a longer prefix"
                    )));
                }
            }
            Verb::Delete | Verb::DeleteCas(_) => self.has_changed |= self.kv.delete(&key, self.index),
            Verb::DeleteTree => {
                for entry in self.kv.tree(&key).cloned().collect::<Vec<_>>() {
                    self.has_changed |= self.kv.delete(&entry.key, self.index);
                }
            }
        }
        Ok(())
    }

    fn show(&mut self, key: &str, shown: Shown) {
        self.results.0.extend(self.kv.entry(key).map(|entry| (Arc::clone(entry), shown)));
    }

    /// Writes a key. `lock` maps its holder and lock index to their new values. A write that
    /// changes nothing keeps the modify index.
    fn set(
        &mut self,
        key: String,
        value: Value,
        lock: impl FnOnce(Option<SessionId>, u64) -> (Option<SessionId>, u64),
    ) -> Result<(), KvError> {
        let stored = self.kv.entries.get(key.as_str());
        let old = stored.map(|stored| &stored.entry);
        let (session, lock_index) = lock(old.and_then(|it| it.session), old.map_or(0, |it| it.lock_index));
        let entry = match old {
            Some(old) if (old.session, old.lock_index, &old.value) == (session, lock_index, &value) => {
                Arc::clone(old)
            }
            _ => {
                let create_index = old.map_or(self.index, |old| old.create_index);
                let entry = Arc::new(Entry {
                    key,
                    value,
                    create_index,
                    modify_index: self.index,
                    lock_index,
                    session,
                });
                self.kv.admit(self.owner, entry.usage(), stored)?;
                self.kv.put(Arc::clone(&entry), self.owner);
                self.has_changed = true;
                entry
            }
        };
        self.results.0.push((entry, Shown::WithoutValue));
        Ok(())
    }
}
