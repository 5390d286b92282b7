//! Makes the checks between stacks atomic with their commit.
//!
//! A manager checks a change against its copy of the state, for example that no deployer has taken
//! a port. Two conflicting changes could both pass if they are checked at the same time. Each
//! checked command therefore has a [`Sequence`], which makes the later one fail, so that its manager
//! checks it again. This is optimistic concurrency control. The checks themselves stay outside
//! `apply`, where a stricter rule in a patch version would make the managers' states diverge.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_model::Timestamp;

/// Maximum duration of a [`Sequence::Priority`]. It covers a check that waits for a hung engine.
const PRIORITY_MAX: Duration = Duration::from_secs(5);

/// The numbers of checked changes since the cluster got its first deployer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeCounts {
    pub(crate) all: u64,
    pub(crate) by_deployers: u64,
    /// When an administrator whose change is still outstanding took priority.
    priority_since: Option<Timestamp>,
}

/// The author of a checked change, and the count in the state that it was checked against.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Sequence {
    /// Conflicts with every other checked change.
    Deployer { all: u64 },
    /// Conflicts only with deployers' changes, so administrators do not delay each other.
    Administrator { by_deployers: u64 },
    /// Blocks deployers' changes until an administrator's change commits, for up to five seconds.
    /// A manager proposes this after a conflict, to prevent starvation of the retried change.
    Priority,
}

/// A conflicting change was committed after this one was checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ConcurrentChange;

impl ChangeCounts {
    /// Counts a change, unless a conflicting one was counted after its check.
    pub(crate) fn advance(&mut self, sequence: Sequence, now: Timestamp) -> Result<(), ConcurrentChange> {
        // The times come from different managers. A wrong clock must not block deployers.
        let must_wait = self.priority_since.is_some_and(|at| now.since(at).max(at.since(now)) < PRIORITY_MAX);
        match sequence {
            Sequence::Deployer { all } if all == self.all && !must_wait => self.by_deployers += 1,
            Sequence::Administrator { by_deployers } if by_deployers == self.by_deployers => {}
            Sequence::Priority => {
                self.priority_since = Some(now);
                return Ok(());
            }
            _ => return Err(ConcurrentChange),
        }
        self.all += 1;
        self.priority_since = None;
        Ok(())
    }

    /// Counts a change by the cluster itself that deployers' checks depend on.
    pub(crate) fn invalidate_deployers(&mut self) {
        self.all += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp(1 << 50);
    const DEPLOYER: Sequence = Sequence::Deployer { all: 0 };
    const ADMINISTRATOR: Sequence = Sequence::Administrator { by_deployers: 0 };

    #[test]
    fn concurrent_changes_conflict_if_one_is_by_a_deployer() {
        for (first, second, expected) in [
            (DEPLOYER, DEPLOYER, Err(ConcurrentChange)),
            (DEPLOYER, ADMINISTRATOR, Err(ConcurrentChange)),
            (ADMINISTRATOR, DEPLOYER, Err(ConcurrentChange)),
            (ADMINISTRATOR, ADMINISTRATOR, Ok(())),
        ] {
            let mut counts = ChangeCounts::default();
            assert_eq!(counts.advance(first, NOW), Ok(()));
            assert_eq!(counts.advance(second, NOW), expected, "{first:?}, then {second:?}");
        }
    }

    #[test]
    fn priority_blocks_deployers_until_it_is_used_or_expires() {
        let mut counts = ChangeCounts::default();
        counts.advance(Sequence::Priority, NOW).unwrap();
        assert_eq!(counts.advance(DEPLOYER, NOW), Err(ConcurrentChange));
        for at in [NOW.plus(PRIORITY_MAX), NOW.minus(PRIORITY_MAX)] {
            assert_eq!({ counts }.advance(DEPLOYER, at), Ok(()));
        }
        assert_eq!(counts.advance(ADMINISTRATOR, NOW), Ok(()));
        assert_eq!(counts.advance(Sequence::Deployer { all: 1 }, NOW), Ok(()));
    }
}
