//! Compares the store with a simple model under random writes.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use proptest::sample::select;

use super::*;

const KEYS: [&str; 5] = ["a", "a/x", "a/y", "ab", "b"];
const PREFIXES: [&str; 5] = ["", "a", "a/", "b", "c"];

#[derive(Debug, Clone, Default)]
struct Model {
    index: u64,
    entries: BTreeMap<String, Entry>,
    sessions: BTreeMap<SessionId, (SessionSpec, Principal)>,
    delays: BTreeMap<SessionId, Vec<String>>,
}

impl Model {
    fn tree(&self, prefix: &str) -> Vec<Entry> {
        self.entries.values().filter(|entry| entry.key.starts_with(prefix)).cloned().collect()
    }

    fn allows(&self, Op { key, verb }: &Op, owner: &Principal) -> bool {
        let entry = self.entries.get(key);
        let holder = entry.and_then(|entry| entry.session);
        let owns = |id| self.sessions.get(id).is_some_and(|(_, it)| it == owner || *owner == ADMIN);
        match verb {
            Verb::Set(_) | Verb::GetTree | Verb::Delete | Verb::DeleteTree => true,
            Verb::Cas(_, 0) | Verb::CheckNotExists => entry.is_none(),
            Verb::Cas(_, index) | Verb::CheckIndex(index) => {
                entry.is_some_and(|it| it.modify_index == *index)
            }
            Verb::DeleteCas(index) => entry.is_none_or(|it| it.modify_index == *index),
            Verb::Lock(_, id) => {
                let is_delayed = self.delays.values().any(|keys| keys.contains(key));
                owns(id) && holder.is_none_or(|holder| holder == *id) && !is_delayed
            }
            Verb::Unlock(_, id) => owns(id) && holder == Some(*id),
            Verb::CheckSession(id) => holder == Some(*id),
            Verb::Get => entry.is_some(),
        }
    }

    /// Executes an operation and returns whether it has changed an entry.
    fn execute(&mut self, Op { key, verb }: &Op) -> bool {
        let (index, before) = (self.index + 1, self.entries.clone());
        let blank = Entry {
            key: key.clone(),
            value: value(""),
            create_index: index,
            modify_index: 0,
            lock_index: 0,
            session: None,
        };
        let old = before.get(key).cloned().unwrap_or(blank);
        let new = match verb.clone() {
            Verb::Set(value) | Verb::Cas(value, _) => Entry { value, lock_index: 0, ..old },
            Verb::Lock(value, _) if old.session.is_some() => Entry { value, ..old },
            Verb::Lock(value, id) => {
                Entry { value, session: Some(id), lock_index: old.lock_index + 1, ..old }
            }
            Verb::Unlock(value, _) => Entry { value, session: None, ..old },
            Verb::Delete | Verb::DeleteCas(_) => return self.entries.remove(key).is_some(),
            Verb::DeleteTree => {
                self.entries.retain(|other, _| !other.starts_with(key));
                return self.entries != before;
            }
            _ => return false,
        };
        let has_changed = before.get(key) != Some(&new);
        if has_changed {
            self.entries.insert(key.clone(), Entry { modify_index: index, ..new });
        }
        has_changed
    }

    fn end_session(&mut self, id: SessionId) {
        let Some((spec, _)) = self.sessions.remove(&id) else { return };
        self.index += 1;
        for entry in self.tree("").into_iter().filter(|entry| entry.session == Some(id)) {
            self.entries.remove(&entry.key);
            if !spec.lock_delay.is_zero() {
                self.delays.entry(id).or_default().push(entry.key.clone());
            }
            if spec.behavior == Behavior::Release {
                self.entries
                    .insert(entry.key.clone(), Entry { session: None, modify_index: self.index, ..entry });
            }
        }
    }

    /// Returns the model after a write, or `None` if the write is rejected.
    fn after(&self, write: &KvWrite) -> Option<Self> {
        let mut next = self.clone();
        match write {
            KvWrite::Transaction { ops, owner } => {
                let mut has_changed = false;
                for op in ops {
                    has_changed |= next.allows(op, owner).then(|| next.execute(op))?;
                }
                next.index += u64::from(has_changed);
            }
            KvWrite::SessionCreate { id, .. }
                if self.sessions.contains_key(id) || self.delays.contains_key(id) =>
            {
                return None;
            }
            KvWrite::SessionCreate { id, spec, owner } => {
                next.sessions.insert(*id, (SessionSpec::clone(spec), owner.clone()));
                next.index += 1;
            }
            KvWrite::SessionEnd(id) => next.end_session(*id),
            KvWrite::LockDelayEnd(id) => drop(next.delays.remove(id)),
        }
        Some(next)
    }

    /// Replaces the index 1 in conditions with the key's modify index, so that they often succeed.
    fn aim(&self, write: &mut KvWrite) {
        let KvWrite::Transaction { ops, .. } = write else { return };
        for Op { key, verb } in ops {
            if let Verb::Cas(_, index @ 1) | Verb::CheckIndex(index @ 1) | Verb::DeleteCas(index @ 1) = verb {
                *index = self.entries.get(key).map_or(1, |entry| entry.modify_index);
            }
        }
    }
}

fn any_session() -> impl Strategy<Value = SessionId> {
    (1..3u128).prop_map(SessionId)
}

fn any_owner() -> impl Strategy<Value = Principal> {
    select(vec![ADMIN, ADMIN, Principal::Token("a".into()), Principal::Token("b".into())])
}

fn any_op() -> impl Strategy<Value = Op> {
    let value = || select(&["", "x", "yy"][..]).prop_map(value);
    let index = || select(&[0, 1, 1, 1, 5][..]);
    let verb = prop_oneof![
        4 => value().prop_map(Verb::Set),
        2 => (value(), index()).prop_map(|(value, index)| Verb::Cas(value, index)),
        5 => (value(), any_session()).prop_map(|(value, id)| Verb::Lock(value, id)),
        2 => (value(), any_session()).prop_map(|(value, id)| Verb::Unlock(value, id)),
        1 => index().prop_map(Verb::CheckIndex),
        1 => index().prop_map(Verb::DeleteCas),
        1 => any_session().prop_map(Verb::CheckSession),
        4 => select(vec![Verb::Get, Verb::GetTree, Verb::CheckNotExists, Verb::Delete, Verb::DeleteTree]),
    ];
    (select(&KEYS[..]), verb).prop_map(|(key, verb)| op(key, verb))
}

fn any_write() -> impl Strategy<Value = KvWrite> {
    let transaction = |ops: std::ops::Range<usize>| {
        (prop::collection::vec(any_op(), ops), any_owner())
            .prop_map(|(ops, owner)| KvWrite::Transaction { ops, owner })
    };
    let behavior = select(vec![Behavior::Release, Behavior::Delete]);
    prop_oneof![
        8 => transaction(1..2),
        3 => transaction(0..5),
        3 => (any_session(), any_owner(), behavior, 0..2u64).prop_map(|(id, owner, behavior, delay)| {
            let spec = Box::new(SessionSpec { behavior, lock_delay: seconds(delay), ..spec() });
            KvWrite::SessionCreate { id, spec, owner }
        }),
        1 => any_session().prop_map(KvWrite::SessionEnd),
        1 => any_session().prop_map(KvWrite::LockDelayEnd),
    ]
}

/// Asserts that no index has decreased, that the index of each changed result has increased, and
/// that `changes` reports exactly the queries whose index has increased.
fn assert_indexes_follow_results(old: &Kv, new: &Kv) {
    let changes = old.changes(new);
    let check = |query: &str, (before, after): (u64, u64), differs: bool, is_reported: bool| {
        assert!(after >= before + u64::from(differs), "{query:?}: index {before} became {after}");
        assert_eq!(is_reported, after > before, "{query:?}");
    };
    for key in KEYS {
        let indexes = (old.key_index(key), new.key_index(key));
        check(key, indexes, old.entry(key) != new.entry(key), changes.keys.contains(key));
    }
    for prefix in PREFIXES {
        let indexes = (old.tree_index(prefix, |_| true), new.tree_index(prefix, |_| true));
        check(prefix, indexes, old.tree(prefix).ne(new.tree(prefix)), changes.has_prefix(prefix));
    }
    let indexes = (old.sessions_index(), new.sessions_index());
    check("sessions", indexes, old.sessions().ne(new.sessions()), !changes.sessions.is_empty());
    assert!([ONE, TWO].into_iter().all(|id| new.session_index(id) >= old.session_index(id)));
}

proptest! {
    #[test]
    fn store_matches_the_model(writes in prop::collection::vec(any_write(), 1..60)) {
        let mut state = state();
        let mut model = Model { index: state.discovery_index(), ..Model::default() };
        for mut change in writes {
            model.aim(&mut change);
            let (old, expected) = (state.kv().clone(), model.after(&change));
            prop_assert_eq!(write(&mut state, change).is_ok(), expected.is_some());
            match expected {
                Some(next) => model = next,
                None => prop_assert_eq!(state.kv(), &old),
            }
            let kv = state.kv();
            prop_assert_eq!(state.discovery_index(), model.index);
            for prefix in PREFIXES {
                let entries: Vec<_> = kv.tree(prefix).map(|entry| Entry::clone(entry)).collect();
                prop_assert_eq!(entries, model.tree(prefix));
            }
            let sessions: BTreeSet<_> = kv.sessions().map(|session| &session.id).collect();
            prop_assert_eq!(sessions, model.sessions.keys().collect());
            assert_indexes_follow_results(&old, kv);
            // Loading recomputes the usage and the lock indexes, so this also verifies them.
            assert_survives_snapshot(&state);
        }
    }
}
