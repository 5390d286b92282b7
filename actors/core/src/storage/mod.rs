//! Keeps tasks with their volumes.
//!
//! [`Storage`] classifies the mounts of a task. A local named volume *pins* a task if it belongs to
//! one slot, or if it is shared with a service for which that is true. [`requirement`] finds the
//! nodes on which such a task may start, and [`pin`] lets a user override the result.

mod location;
mod mounts;
mod pin;
mod summary;
#[cfg(test)]
mod tests;

pub use location::{Requirement, VolumeConflict, pinned_volumes, requirement};
pub(crate) use location::{pin_change, unavailable_message};
pub use mounts::{DISPOSABLE_LABEL, Storage, VolumeMount, validate, written_volumes};
pub(crate) use mounts::{exclusive_volume, has_one_writer};
pub use pin::{PinError, PinRequest, creators, pin, unpin, users};
pub use summary::{VolumeStatus, VolumeSummary, summaries, waits_for_volume};
