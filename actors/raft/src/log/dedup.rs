//! Deduplication table of recently applied proposals.
//!
//! When the leader fails, a manager retries its proposal under the same ID because the entry may or
//! may not have survived. The table ensures that it is applied only once. It is part of the
//! replicated state, so it is identical on all managers and included in snapshots.

use imbl::{OrdMap, Vector};
use shoal_state::store::ApplyError;

/// Number of proposals retained. Even at 60,000 per second, this covers the 250 ms within which a
/// proposal is retried once there is a new leader.
const CAPACITY: usize = 16_384;

/// The log index at which a proposal was applied, and its result.
pub(crate) type Outcome = (u64, Result<(), ApplyError>);

/// Results of the most recent proposals. It uses persistent collections so that clones are cheap:
/// each snapshot clones the table, and no entries are applied during that time.
#[derive(Debug, Clone, Default)]
pub(crate) struct DedupTable {
    /// Proposal IDs and results, oldest first.
    outcomes: Vector<(u128, Outcome)>,
    /// Absolute position of each proposal, counted from the first one inserted.
    positions: OrdMap<u128, u64>,
    /// Absolute position of the oldest retained proposal.
    first: u64,
    /// Order-independent digest of all retained results.
    digest: u64,
}

/// Hashes a proposal's ID, log index and success flag.
fn digest(id: u128, (index, outcome): &Outcome) -> u64 {
    let words = [id as u64, (id >> 64) as u64, *index, u64::from(outcome.is_ok())];
    words.into_iter().fold(0, |sum, word| (sum ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29))
}

impl DedupTable {
    pub(crate) fn get(&self, id: u128) -> Option<&Outcome> {
        self.outcomes.get(self.at(id)?).map(|(_, outcome)| outcome)
    }

    fn at(&self, id: u128) -> Option<usize> {
        usize::try_from(self.positions.get(&id)? - self.first).ok()
    }

    pub(crate) fn insert(&mut self, id: u128, outcome: Outcome) {
        self.digest ^= digest(id, &outcome);
        if let Some((_, known)) = self.at(id).and_then(|at| self.outcomes.get_mut(at)) {
            self.digest ^= digest(id, known);
            *known = outcome;
            return;
        }
        self.positions.insert(id, self.first + self.outcomes.len() as u64);
        self.outcomes.push_back((id, outcome));
        while self.outcomes.len() > CAPACITY
            && let Some((oldest, outcome)) = self.outcomes.pop_front()
        {
            self.digest ^= digest(oldest, &outcome);
            self.positions.remove(&oldest);
            self.first += 1;
        }
    }

    /// Returns the log index at the middle of a full table, or 0 while it is less than half full. A
    /// proposal with a later index remains in the table for at least half its capacity.
    pub(crate) fn horizon(&self) -> u64 {
        let middle = self.outcomes.len().checked_sub(CAPACITY / 2).and_then(|at| self.outcomes.get(at));
        middle.map_or(0, |(_, (index, _))| *index)
    }

    /// Returns the digest of the table, which is equal on all managers at the same index.
    pub(crate) fn digest(&self) -> u64 {
        self.digest
    }

    /// Returns the entries, oldest first. Inserting them in this order restores the table.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &(u128, Outcome)> + Send {
        self.outcomes.iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_entries_are_evicted_and_table_survives_snapshot() {
        let mut dedup = DedupTable::default();
        for id in 0..20_000u32 {
            dedup.insert(id.into(), (id.into(), Ok(())));
        }
        let mut again = DedupTable::default();
        dedup.iter().for_each(|(id, outcome)| again.insert(*id, outcome.clone()));
        assert!(again.get(20_000 - CAPACITY as u128 - 1).is_none());
        assert_eq!(again.get(19_999), Some(&(19_999, Ok(()))));
        assert_eq!(again.digest(), dedup.digest());
        assert_ne!(again.digest(), DedupTable::default().digest());
        assert_eq!(again.outcomes, dedup.outcomes);
    }

    #[test]
    fn horizon_passes_a_proposal_long_before_its_eviction() {
        let mut dedup = DedupTable::default();
        let passed_at = (1..).find(|id: &u32| {
            dedup.insert((*id).into(), ((*id).into(), Ok(())));
            dedup.horizon() > 0
        });
        assert_eq!((passed_at.unwrap() as usize, dedup.horizon()), (CAPACITY / 2, 1));
    }

    #[test]
    fn duplicate_id_replaces_its_entry() {
        let mut dedup = DedupTable::default();
        for id in 0..CAPACITY as u128 + 10 {
            dedup.insert(id, (1, Ok(())));
        }
        let before = dedup.digest();
        dedup.insert(100, (2, Ok(())));
        assert_eq!((dedup.get(100), dedup.get(101)), (Some(&(2, Ok(()))), Some(&(1, Ok(())))));
        assert_ne!(dedup.digest(), before);
        dedup.insert(100, (1, Ok(())));
        assert_eq!(
            (dedup.digest(), dedup.outcomes.len(), dedup.positions.len()),
            (before, CAPACITY, CAPACITY)
        );
    }

    #[test]
    fn clone_is_unaffected_by_later_inserts() {
        let mut dedup = DedupTable::default();
        dedup.insert(1, (1, Ok(())));
        let copy = dedup.clone();
        dedup.insert(2, (2, Ok(())));
        assert_eq!((copy.get(1), copy.get(2)), (Some(&(1, Ok(()))), None));
    }
}
