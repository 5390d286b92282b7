//! Derives the [`Sequence`] of a change from the state that it was checked against.

use super::Sequence;
use super::stacks::assigned_stacks;
use crate::store::State;

impl Sequence {
    /// Returns the sequence of a deployer's change that was checked against `state`.
    #[must_use]
    pub fn of_deployer(state: &State) -> Self {
        Self::Deployer { all: state.change_counts().all }
    }

    /// Returns the sequence of an administrator's change that was checked against `state`, or
    /// `None` if the cluster has no deployer.
    #[must_use]
    pub fn of_administrator(state: &State) -> Option<Self> {
        let by_deployers = state.change_counts().by_deployers;
        assigned_stacks(state).next().map(|_| Self::Administrator { by_deployers })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_without_deployers_needs_no_sequence() {
        assert_eq!(Sequence::of_administrator(&State::default()), None);
    }
}
