//! Checks that reads, writes, deletions and compare-and-set operations on keys are linearizable.
//!
//! Each write has a unique value and each version of a key has an index. The indexes give the order
//! of the operations, so it only remains to verify that this order is valid.

use std::collections::{BTreeMap, BTreeSet};

/// A version of a key. The value is `None` while the key does not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Version {
    pub index: u64,
    pub value: Option<u64>,
}

#[derive(Default)]
struct Register {
    values: BTreeMap<u64, Option<u64>>,
    /// The index at which each value that was sent has been seen, if any.
    indexes: BTreeMap<u64, Option<u64>>,
    rejected: BTreeSet<u64>,
    /// The old and the new index of each successful compare-and-set.
    swaps: Vec<(u64, u64)>,
    /// The lowest index that an operation may return if it begins now.
    floor: u64,
}

#[derive(Default)]
pub struct Registers {
    keys: BTreeMap<String, Register>,
    values: u64,
    pub(super) found: Vec<String>,
}

impl Registers {
    fn register(&mut self, key: &str) -> &mut Register {
        self.keys.entry(key.to_owned()).or_default()
    }

    /// Returns the lowest index that a linearizable operation may return if it begins now.
    #[must_use]
    pub fn floor(&self, key: &str) -> u64 {
        self.keys.get(key).map_or(0, |register| register.floor)
    }

    /// Returns the index of the newest known version, if the key exists in that version.
    #[must_use]
    pub fn newest_existing(&self, key: &str) -> Option<u64> {
        let (index, value) = self.keys.get(key)?.values.last_key_value()?;
        value.map(|_| *index)
    }

    /// Returns a unique value for a write that begins now.
    pub fn next_value(&mut self, key: &str) -> u64 {
        self.values += 1;
        let value = self.values;
        self.register(key).indexes.insert(value, None);
        value
    }

    /// Records a version that an operation has returned. It must have an index of at least `floor`.
    pub fn saw(&mut self, key: &str, version @ Version { index, value }: Version, floor: u64) {
        let register = self.register(key);
        register.floor = register.floor.max(index);
        let is_consistent = *register.values.entry(index).or_insert(value) == value;
        let written_at =
            value.map(|value| register.indexes.get_mut(&value).map(|at| *at.get_or_insert(index)));
        let problem = match written_at {
            _ if index < floor => format!("is older than index {floor}, which was known before the request"),
            _ if !is_consistent => "differs from another response with that index".to_owned(),
            Some(None) => "was never written".to_owned(),
            Some(Some(other)) if other != index => format!("was also written at index {other}"),
            _ if value.is_some_and(|it| register.rejected.contains(&it)) => "was rejected".to_owned(),
            _ if register.swaps.iter().any(|(old, new)| (old + 1..*new).contains(&index)) => {
                "was overwritten by a compare-and-set that expected an older version".to_owned()
            }
            _ => return,
        };
        self.report(key, &format!("{version:?} {problem}"));
    }

    /// Records that a compare-and-set has replaced the version at index `old`.
    pub fn swapped(&mut self, key: &str, old: u64, new: u64) {
        let register = self.register(key);
        register.swaps.push((old, new));
        if let Some(between) = register.values.keys().copied().find(|index| (old + 1..new).contains(index)) {
            self.report(
                key,
                &format!("a compare-and-set expected index {old}, but overwrote index {between}"),
            );
        }
    }

    /// Records that the write of `value` has certainly had no effect.
    pub fn rejected(&mut self, key: &str, value: u64) {
        let register = self.register(key);
        register.rejected.insert(value);
        if let Some(Some(index)) = register.indexes.get(&value).copied() {
            self.report(key, &format!("value {value} was rejected, but was written at index {index}"));
        }
    }

    /// Records that the version at `index` is no longer current, because a compare-and-set that
    /// expected it has failed, or because a deletion that began after it has succeeded.
    pub fn superseded(&mut self, key: &str, index: u64) {
        let register = self.register(key);
        register.floor = register.floor.max(index + 1);
    }

    fn report(&mut self, key: &str, problem: &str) {
        self.found.push(format!("kv: key {key:?} is not linearizable: {problem}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(index: u64, value: u64) -> Version {
        Version { index, value: Some(value) }
    }

    /// Returns the violations after values 1 to 3 were sent, value 1 was seen at index 5, and
    /// `history` has run.
    fn violations(history: impl FnOnce(&mut Registers)) -> Vec<String> {
        let mut registers = Registers::default();
        assert_eq!([(); 3].map(|()| registers.next_value("a")), [1, 2, 3]);
        registers.saw("a", version(5, 1), 0);
        history(&mut registers);
        registers.found
    }

    #[test]
    fn concurrent_operations_may_finish_in_any_order() {
        let found = violations(|it| {
            it.saw("a", version(9, 2), 6);
            it.swapped("a", 5, 9);
            it.saw("a", version(5, 1), 5);
            it.rejected("a", 3);
        });
        assert_eq!(found, [""; 0]);
    }

    #[test]
    fn each_anomaly_is_reported() {
        type History = fn(&mut Registers);
        let histories: [(History, &str); 7] = [
            (|it| it.saw("a", version(4, 2), it.floor("a")), "is older"),
            (|it| it.saw("a", version(5, 2), 0), "differs"),
            (|it| it.saw("a", version(6, 9), 0), "never written"),
            (|it| it.saw("a", version(6, 1), 0), "also written"),
            (|it| it.rejected("a", 1), "was rejected"),
            (|it| it.swapped("a", 4, 6), "overwrote index 5"),
            (
                |it| {
                    it.superseded("a", 5);
                    it.saw("a", version(5, 1), it.floor("a"));
                },
                "is older",
            ),
        ];
        for (history, expected) in histories {
            let found = violations(history);
            assert!(found.len() == 1 && found[0].contains(expected), "{expected}: {found:?}");
        }
    }
}
