//! The faults that the operator finds and that are not fixed yet. A search counts them, and goes on.
//!
//! Each entry must be as narrow as its cause, and goes with the fix. No release may have any.

use super::plan::Step;

/// Takes the steps of a run and its violation. The last step has failed, unless the final checks have.
type Matches = fn(&[Step], &str) -> bool;

const KNOWN_FAILURES: &[(&str, Matches)] = &[];

/// Returns the name of the known failure that a violation is.
pub(super) fn name(steps: &[Step], message: &str) -> Option<&'static str> {
    KNOWN_FAILURES.iter().find(|(_, matches)| matches(steps, message)).map(|&(name, _)| name)
}
