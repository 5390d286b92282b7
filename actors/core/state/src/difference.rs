//! Lists the records that one version of a store has and another lacks.
//!
//! Compared with an empty store, the result is a snapshot. Compared with the previous version, it
//! is what a command has added. Persistent maps skip the parts that both versions share, so the
//! cost is proportional to the result.

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

type Part<'a, R> = Box<dyn Iterator<Item = R> + Send + 'a>;

/// A lazy list of records of type `R`, in the order in which its parts were added.
pub(crate) struct Difference<'a, R>(Vec<Part<'a, R>>);

impl<'a, R: Send + 'a> Difference<'a, R> {
    pub(crate) const fn new() -> Self {
        Self(Vec::new())
    }

    /// Adds a record for each entry of `ours` that is missing or different in `theirs`.
    pub(crate) fn map<K: Ord + Send + Sync, V: PartialEq + Send + Sync>(
        &mut self,
        ours: &'a OrdMap<K, V>,
        theirs: &'a OrdMap<K, V>,
        record: impl Fn(&'a K, &'a V) -> R + Send + 'a,
    ) {
        self.flat_map(ours, theirs, move |key, value| [record(key, value)]);
    }

    /// Like [`Self::map`], for entries that consist of several records.
    pub(crate) fn flat_map<K: Ord + Send + Sync, V: PartialEq + Send + Sync, I>(
        &mut self,
        ours: &'a OrdMap<K, V>,
        theirs: &'a OrdMap<K, V>,
        records: impl Fn(&'a K, &'a V) -> I + Send + 'a,
    ) where
        I: IntoIterator<Item = R, IntoIter: Send + 'a> + 'a,
    {
        if !ours.ptr_eq(theirs) {
            let changed = theirs.diff(ours).filter_map(move |item| match item {
                DiffItem::Add(key, value) | DiffItem::Update { new: (key, value), .. } => {
                    Some(records(key, value))
                }
                DiffItem::Remove(..) => None,
            });
            self.0.push(Box::new(changed.flatten()));
        }
    }

    /// Adds a record for `ours` unless it equals `theirs` or has its default value.
    pub(crate) fn value<T: Clone + Default + PartialEq>(
        &mut self,
        ours: &T,
        theirs: &T,
        record: impl FnOnce(T) -> R,
    ) {
        if ours != theirs && *ours != T::default() {
            self.0.push(Box::new(std::iter::once(record(ours.clone()))));
        }
    }

    /// Adds a record for `ours` if it is set and differs from `theirs`.
    pub(crate) fn option<T: Clone + PartialEq>(
        &mut self,
        ours: &Option<T>,
        theirs: &Option<T>,
        record: impl FnOnce(T) -> R,
    ) {
        if ours != theirs {
            self.0.push(Box::new(ours.clone().map(record).into_iter()));
        }
    }

    /// Adds the records of a nested store.
    pub(crate) fn nest<S: Send + 'a>(&mut self, nested: Difference<'a, S>, record: fn(S) -> R) {
        if !nested.0.is_empty() {
            self.0.push(Box::new(nested.into_iter().map(record)));
        }
    }
}

impl<'a, R> IntoIterator for Difference<'a, R> {
    type Item = R;
    type IntoIter = std::iter::Flatten<std::vec::IntoIter<Part<'a, R>>>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter().flatten()
    }
}

/// Returns `known` instead of `loaded` if they are equal, so that both share one allocation.
pub(crate) fn shared<T: Clone + PartialEq>(loaded: T, known: Option<&T>) -> T {
    known.filter(|known| **known == loaded).cloned().unwrap_or(loaded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn difference_has_added_and_changed_entries_but_no_removed_ones() {
        let old: OrdMap<u32, u32> = (0..1000u32).map(|key| (key, 0u32)).collect();
        let new = old.update(7, 1).update(2000, 2).without(&500);
        let list = |ours, theirs| {
            let mut records = Difference::new();
            records.map(ours, theirs, |key: &u32, value: &u32| (*key, *value));
            records.into_iter().collect::<Vec<_>>()
        };
        assert_eq!(list(&new, &old), [(7, 1), (2000, 2)]);
        assert_eq!(list(&old, &new), [(7, 0), (500, 0)]);
        assert_eq!(list(&old, &old), []);
    }
}
