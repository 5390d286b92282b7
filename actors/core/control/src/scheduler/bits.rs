//! A set of dense node indexes, one bit each.

/// A growable bitset.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Bits {
    words: Vec<u64>,
}

impl Bits {
    /// Grows the set to hold indexes below `len`.
    pub(super) fn grow(&mut self, len: usize) {
        let words = len.div_ceil(64);
        if self.words.len() < words {
            self.words.resize(words, 0);
        }
    }

    /// Inserts or removes `index`.
    pub(super) fn set(&mut self, index: u32, value: bool) {
        self.grow(index as usize + 1);
        let word = &mut self.words[index as usize / 64];
        let bit = 1 << (index % 64);
        if value {
            *word |= bit;
        } else {
            *word &= !bit;
        }
    }

    pub(super) fn get(&self, index: u32) -> bool {
        self.words.get(index as usize / 64).is_some_and(|word| word >> (index % 64) & 1 == 1)
    }

    pub(super) fn count(&self) -> u32 {
        self.words.iter().map(|word| word.count_ones()).sum()
    }

    /// Removes all indexes that are not in `other`.
    pub(super) fn intersect(&mut self, other: &Self) {
        for (at, word) in self.words.iter_mut().enumerate() {
            *word &= other.words.get(at).copied().unwrap_or_default();
        }
    }

    pub(super) fn retain(&mut self, mut keep: impl FnMut(usize) -> bool) {
        for (at, word) in self.words.iter_mut().enumerate() {
            let mut rest = *word;
            while rest != 0 {
                let bit = rest.trailing_zeros();
                rest &= rest - 1;
                if !keep(at * 64 + bit as usize) {
                    *word &= !(1 << bit);
                }
            }
        }
    }

    /// Calls `visit` for each index in ascending order.
    pub(super) fn each(&self, mut visit: impl FnMut(usize)) {
        for (at, word) in self.words.iter().enumerate() {
            let mut rest = *word;
            while rest != 0 {
                visit(at * 64 + rest.trailing_zeros() as usize);
                rest &= rest - 1;
            }
        }
    }
}

impl FromIterator<u32> for Bits {
    fn from_iter<I: IntoIterator<Item = u32>>(indexes: I) -> Self {
        let mut bits = Self::default();
        indexes.into_iter().for_each(|index| bits.set(index, true));
        bits
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn bits(set: &BTreeSet<u32>) -> Bits {
        set.iter().copied().collect()
    }

    proptest! {
        #[test]
        fn bitset_operations_match_btree_set(a: BTreeSet<u8>, b: BTreeSet<u8>) {
            let a: BTreeSet<u32> = a.into_iter().map(u32::from).collect();
            let b: BTreeSet<u32> = b.into_iter().map(u32::from).collect();
            let mut both = bits(&a);
            both.intersect(&bits(&b));
            let wanted: Vec<usize> = a.intersection(&b).map(|i| *i as usize).collect();
            let mut seen = Vec::new();
            both.each(|index| seen.push(index));
            prop_assert_eq!(&seen, &wanted);
            prop_assert_eq!(both.count() as usize, wanted.len());
            let mut odd = bits(&a);
            odd.retain(|index| index % 2 == 1);
            prop_assert!(a.iter().all(|index| odd.get(*index) == (index % 2 == 1)));
        }
    }
}
