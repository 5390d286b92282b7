//! Decides whether a service may start on a recovery point.

use super::group::Group;
use crate::store::State;
use crate::tables::protection::Consistency;

/// Describes an inconsistent copy. The text follows its name.
pub const INCONSISTENT: &str = "is not consistent, because it was taken without a pause (a database can \
                                start on it with wrong data, but a dump in it is intact)";

/// Returns whether a service needs a user's consent to start on a copy of `volume`.
///
/// Version 0.3 recorded nothing, but paused unless a label disabled that. Its copies are therefore
/// judged by the present label.
#[must_use]
pub fn is_inconsistent(state: &State, volume: &str, recorded: Consistency) -> bool {
    match recorded.is_consistent() {
        Some(is_consistent) => !is_consistent,
        None => Group::of(state, volume).is_some_and(|group| group.policy.skips_pause()),
    }
}
