//! Keeps tasks on the nodes that hold their volumes.
//!
//! [`Storage`] classifies the mounts of a task. A local named volume *pins* a task to its node if a
//! single slot owns the volume, or if the task shares it with such an owner. A *pin* records on
//! which node a service uses a volume, and a *copy* is a volume of that name on one node.
//! [`requirement`] finds the nodes on which a pinned task may start, and [`pin`] lets a user
//! override the result. [`plan_moves`] moves the data together with its pins.

mod location;
mod mounts;
mod moves;
mod pin;
mod store;
mod summary;
#[cfg(test)]
mod tests;

pub use location::{Requirement, VolumeConflict, pinned_volumes, requirement};
pub(crate) use location::{node_names, pin_change, unavailable_message};
pub use mounts::{Storage, VolumeMount, written_volumes};
pub(crate) use mounts::{exclusive_volume, has_one_writer, validate};
pub use moves::{
    MOVES_MAX, MoveAction, MoveError, MoveJob, MoveRequest, cancel_moves, finish_job, images_of_move,
    is_moving_to, is_queued, next_action, plan_moves,
};
pub(crate) use moves::{is_being_renamed, is_pinned_to, is_task_held, overlaps, pinned_services, tasks_on};
pub use pin::{PinError, PinRequest, creators, pin, unpin, users};
pub use store::{CopyPass, DataReader, DataWriter, VolumeError, VolumeFuture, VolumeStore};
pub use summary::{VolumeStatus, VolumeSummary, summaries, waits_for_volume};
