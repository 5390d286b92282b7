//! Follows the tags of the services that have the label `shoal.image.update`.
//!
//! The leader makes the [`due_lookups`] and stores their results with the services. [`decide`] then
//! starts the pending updates. Nothing else is kept, so a new leader repeats neither.

mod check;
mod lookups;
mod recovery_point;
mod release;
mod start;

use rand::Rng;
use shoal_model::Timestamp;
use shoal_state::plan::Plan;
use shoal_state::store::State;

pub(crate) use self::check::{followed_digest, update_of};
pub use self::lookups::{TagLookup, due_lookups};

/// Returns the steps that begin and end schedules, and that advance the pending updates.
#[must_use]
pub fn decide(state: &State, now: Timestamp, rng: &mut dyn Rng) -> Plan {
    let mut plan = start::pending_updates(state, now, rng);
    plan.steps.extend(lookups::schedule_changes(state, now));
    plan
}
