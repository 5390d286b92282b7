//! Keeps tasks on the nodes that hold their volumes.
//!
//! [`Storage`] classifies the mounts of a task. A local named volume *pins* a task to its node if a
//! single slot owns the volume, or if the task shares it with such an owner. A *pin* records on
//! which node a service uses a volume, and a *copy* is a volume of that name on one node.
//! [`requirement`] finds the nodes on which a pinned task may start, and [`pin`] lets a user
//! override the result.

mod location;
mod mounts;
mod pin;
mod summary;
#[cfg(test)]
mod tests;

pub use location::{Requirement, VolumeConflict, pinned_volumes, requirement};
pub(crate) use location::{node_names, pin_change, unavailable_message};
pub use mounts::{Storage, VolumeMount, written_volumes};
pub(crate) use mounts::{exclusive_volume, has_one_writer, validate};
pub use pin::{PinError, PinRequest, creators, pin, unpin, users};
pub use summary::{VolumeStatus, VolumeSummary, summaries, waits_for_volume};
