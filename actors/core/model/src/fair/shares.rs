//! The parts of a budget that its owners hold.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Entries grouped by owner. Each owner's entries are ordered by their last renewal.
#[derive(Debug)]
pub struct Shares<O, T> {
    last_id: u64,
    total: usize,
    by_owner: BTreeMap<O, Share<T>>,
    /// The last owner loses an entry first.
    order: BTreeSet<Rank<O>>,
}

#[derive(Debug)]
struct Share<T> {
    amount: usize,
    entries: BTreeMap<u64, Entry<T>>,
}

#[derive(Debug)]
struct Entry<T> {
    amount: usize,
    value: T,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Rank<O> {
    amount: usize,
    oldest: Reverse<u64>,
    owner: O,
}

impl<T> Share<T> {
    fn rank<O: Clone>(&self, owner: &O) -> Option<Rank<O>> {
        let oldest = Reverse(*self.entries.keys().next()?);
        Some(Rank { amount: self.amount, oldest, owner: owner.clone() })
    }
}

impl<O, T> Default for Shares<O, T> {
    fn default() -> Self {
        Self { last_id: 0, total: 0, by_owner: BTreeMap::new(), order: BTreeSet::new() }
    }
}

impl<O: Ord + Clone, T> Shares<O, T> {
    /// Returns the amount that all owners hold.
    #[must_use]
    pub const fn total(&self) -> usize {
        self.total
    }

    /// Returns the amount that `owner` holds.
    #[must_use]
    pub fn of(&self, owner: &O) -> usize {
        self.by_owner.get(owner).map_or(0, |share| share.amount)
    }

    /// Adds an entry with the amount 1, and returns its ID.
    pub fn insert(&mut self, owner: O, value: T) -> u64 {
        self.insert_amount(owner, 1, value)
    }

    /// Adds an entry, and returns its ID.
    pub fn insert_amount(&mut self, owner: O, amount: usize, value: T) -> u64 {
        self.last_id += 1;
        let id = self.last_id;

        self.change(owner, |share| {
            share.amount += amount;
            share.entries.insert(id, Entry { amount, value });
        });
        id
    }

    /// Marks an entry as recently used, so that the owner's other entries are evicted first.
    /// Returns its new ID, or `None` if it no longer exists.
    pub fn renew(&mut self, owner: O, id: u64) -> Option<u64> {
        let Entry { amount, value } = self.take(owner.clone(), id)?;
        Some(self.insert_amount(owner, amount, value))
    }

    pub fn remove(&mut self, owner: O, id: u64) -> Option<T> {
        self.take(owner, id).map(|entry| entry.value)
    }

    /// Evicts the oldest entry of the largest owner, if that owner holds at least `least`.
    pub fn evict(&mut self, least: usize) -> Option<T> {
        let largest = self.order.last().filter(|rank| rank.amount >= least)?.clone();
        self.remove(largest.owner, largest.oldest.0)
    }

    fn take(&mut self, owner: O, id: u64) -> Option<Entry<T>> {
        self.change(owner, |share| share.entries.remove(&id).inspect(|entry| share.amount -= entry.amount))
    }

    fn change<R>(&mut self, owner: O, change: impl FnOnce(&mut Share<T>) -> R) -> R {
        let empty = || Share { amount: 0, entries: BTreeMap::new() };
        let share = self.by_owner.entry(owner.clone()).or_insert_with(empty);
        if let Some(rank) = share.rank(&owner) {
            self.order.remove(&rank);
        }

        self.total -= share.amount;
        let result = change(share);
        self.total += share.amount;

        match share.rank(&owner) {
            Some(rank) => _ = self.order.insert(rank),
            None => _ = self.by_owner.remove(&owner),
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn renewed_entry_is_evicted_last() {
        let mut shares = Shares::default();
        let ids = ['a', 'b', 'c'].map(|value| shares.insert(1, value));
        assert!(shares.renew(1, ids[0]).is_some() && shares.renew(1, ids[0]).is_none());
        shares.insert(2, 'd');

        let order: Vec<_> = std::iter::from_fn(|| shares.evict(1)).collect();
        assert_eq!(order, ['b', 'c', 'a', 'd']);
    }

    proptest! {
        #[test]
        fn largest_owner_is_evicted_first(
            steps in prop::collection::vec((0usize..4, 1usize..9, 0u8..4), 0..60),
        ) {
            let mut shares = Shares::default();
            let mut held = [0; 4];
            for (owner, amount, action) in steps {
                let id = shares.insert_amount(owner, amount, (owner, amount));
                held[owner] += amount;
                match action {
                    0 => held[owner] -= shares.remove(owner, id).unwrap().1,
                    1 => _ = shares.renew(owner, id / 2),
                    _ => {}
                }
            }

            while let Some((owner, amount)) = shares.evict(1) {
                prop_assert_eq!(Some(held[owner]), held.into_iter().max());
                held[owner] -= amount;
                prop_assert_eq!(shares.of(&owner), held[owner]);
                prop_assert_eq!(shares.total(), held.iter().sum::<usize>());
            }
            prop_assert!(held == [0; 4] && shares.by_owner.is_empty() && shares.order.is_empty());
        }
    }
}
