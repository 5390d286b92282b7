//! Decides which cluster may write to a repository.
//!
//! The repository itself has the answer, because two copies of a cluster cannot reach each other.
//! Each writer has stored a [`Claim`] to a *term*, and the highest term wins. Every snapshot has the
//! term of its writer, so an upload that outlasts a takeover displaces nothing.

use shoal_faults::{Bug, is_injected};
use shoal_state::store::State;

use super::snapshot::{ImageSnapshot, Position, Snapshot};

/// A cluster, as distinct from its copies.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Writer {
    /// Changes with each restore and each recovery of the quorum.
    pub id: String,
    /// Whether the backups in a repository without claims, which version 0.3 has written, are this
    /// cluster's own.
    pub owns_unclaimed: bool,
}

impl Writer {
    #[must_use]
    pub fn of(state: &State) -> Self {
        let protection = state.protection();
        let cluster = state.cluster().map(|cluster| cluster.id).unwrap_or_default();
        // The times only distinguish copies. Their order does not matter.
        let restored_at = state.recovery().map_or(0, |recovery| recovery.restored_at.0);
        let forked_at = protection.forked_at.map_or(0, |at| at.0);

        let is_original = state.recovery().is_none() && protection.forked_at.is_none();
        let has_uploaded = protection.offsite.as_ref().is_some_and(|it| it.uploads.succeeded_at.is_some());
        Self {
            id: format!("{cluster}-{restored_at}-{forked_at}"),
            owns_unclaimed: is_original || has_uploaded,
        }
    }
}

/// The record with which a cluster becomes the writer of a repository. It is never deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim {
    /// 0 for the first writer. Each takeover raises it.
    pub term: u64,
    /// The [`Writer::id`].
    pub writer: String,
}

/// A cluster's access to a repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Access {
    /// It is the writer, and its next backup has this position.
    Write(Position),
    /// The repository has no writer yet, and the cluster may store this claim.
    Adopt(Claim),
    Read,
}

/// Everything that Shoal has stored in a repository.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inventory {
    /// The snapshots that have all of their content, the latest time first.
    pub snapshots: Vec<Snapshot>,
    pub claims: Vec<Claim>,
    pub images: Vec<ImageSnapshot>,
}

impl Inventory {
    #[must_use]
    pub fn access(&self, writer: &Writer) -> Access {
        let term = self.last_term();
        if term == 0 && self.claims.is_empty() && (writer.owns_unclaimed || self.snapshots.is_empty()) {
            return Access::Adopt(Claim { term, writer: writer.id.clone() });
        }
        if self.writer_of(term) != Some(writer.id.as_str()) && !is_injected(Bug::RepositoryWriterIgnored) {
            return Access::Read;
        }

        let last = self.snapshots.iter().map(|snapshot| snapshot.position.sequence).max();
        Access::Write(Position { term, sequence: last.unwrap_or(0).saturating_add(1) })
    }

    /// Returns the claim with which `writer` takes over, or `None` if it already is the writer.
    #[must_use]
    pub fn takeover(&self, writer: &Writer) -> Option<Claim> {
        match self.access(writer) {
            Access::Write(_) => None,
            Access::Adopt(claim) => Some(claim),
            Access::Read => {
                Some(Claim { term: self.last_term().saturating_add(1), writer: writer.id.clone() })
            }
        }
    }

    /// Returns whether `writer` has stored the snapshots of a term.
    pub(super) fn is_own(&self, term: u64, writer: &Writer) -> bool {
        match self.writer_of(term) {
            Some(id) => id == writer.id,
            None => term == 0 && writer.owns_unclaimed && self.claims.iter().all(|it| it.writer != writer.id),
        }
    }

    /// Returns the last term of the cluster that had `term`. It may have taken the repository back.
    pub(super) fn last_term_of_same_writer(&self, term: u64) -> u64 {
        let writer = self.writer_of(term);
        let same = self.claims.iter().filter(|claim| Some(claim.writer.as_str()) == writer);
        same.map(|claim| claim.term).fold(term, u64::max)
    }

    /// Snapshots count too, so that deleting a claim does not bring an earlier writer back.
    fn last_term(&self) -> u64 {
        let used = self.snapshots.iter().map(|snapshot| snapshot.position.term);
        self.claims.iter().map(|claim| claim.term).chain(used).max().unwrap_or(0)
    }

    /// A repository has no atomic update, so two clusters can claim one term. It then has no writer,
    /// because either of them may already have used it.
    fn writer_of(&self, term: u64) -> Option<&str> {
        let mut writers = self.claims.iter().filter(|it| it.term == term).map(|it| it.writer.as_str());
        let first = writers.next()?;
        writers.all(|other| other == first).then_some(first)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn original() -> Writer {
        Writer { id: "original".into(), owns_unclaimed: true }
    }

    fn copy() -> Writer {
        Writer { id: "copy".into(), owns_unclaimed: false }
    }

    fn with_snapshot(term: u64) -> Inventory {
        let snapshot = Snapshot { position: Position { term, sequence: 7 }, ..Snapshot::default() };
        Inventory { snapshots: vec![snapshot], ..Inventory::default() }
    }

    #[test]
    fn copy_adopts_only_an_empty_repository() {
        assert!(matches!(Inventory::default().access(&copy()), Access::Adopt(_)));
        assert!(matches!(with_snapshot(0).access(&original()), Access::Adopt(_)));
        assert_eq!(with_snapshot(0).access(&copy()), Access::Read);
    }

    #[test]
    fn takeover_stops_the_former_writer_and_can_be_reversed() {
        let mut inventory = with_snapshot(0);
        for (term, new, former) in [(1, copy(), original()), (2, original(), copy())] {
            inventory.claims.extend(inventory.takeover(&new));

            assert_eq!(inventory.access(&new), Access::Write(Position { term, sequence: 8 }));
            assert_eq!(inventory.access(&former), Access::Read);
            assert_eq!(inventory.takeover(&new), None);
        }
    }

    #[test]
    fn deleted_claim_does_not_bring_the_former_writer_back() {
        let mut inventory = with_snapshot(1);
        assert_eq!(inventory.access(&original()), Access::Read);

        inventory.claims.push(Claim { term: 0, writer: original().id });
        assert_eq!(inventory.access(&original()), Access::Read);
    }

    proptest! {
        /// In each step, one cluster lists the repository or stores the claim from its last listing.
        #[test]
        fn concurrent_takeovers_never_share_a_term(steps in prop::collection::vec(0..3_usize, 0..24)) {
            let writers = ["a", "b", "c"].map(|id| Writer { id: id.into(), owns_unclaimed: true });
            let mut inventory = Inventory::default();
            let mut pending = [None, None, None];
            let mut users = BTreeMap::new();

            for index in steps {
                match pending[index].take() {
                    Some(claim) => inventory.claims.insert(0, claim),
                    None => pending[index] = inventory.takeover(&writers[index]),
                }
                for writer in &writers {
                    if let Access::Write(Position { term, .. }) = inventory.access(writer) {
                        prop_assert_eq!(*users.entry(term).or_insert(writer), writer);
                        prop_assert_eq!(users.keys().max(), Some(&term));
                    }
                }
            }
        }
    }
}
