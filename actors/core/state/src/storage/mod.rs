//! Keeps tasks on the nodes that hold their volumes.
//!
//! [`Storage`](shoal_model::labels::Storage) classifies the mounts of a task. A local named volume
//! *pins* a task to its node if a single slot owns the volume, or if the task shares it with such
//! an owner. A *pin* records on which node a service uses a volume, and a *copy* is a volume of
//! that name on one node. [`requirement`] finds the nodes on which a pinned task may start, and
//! [`pin`] lets a user override the result. A volume move takes the data to another node together
//! with its pins.
//!
//! Each pin has a *claim*: the [stamp](shoal_model::VolumeStamp) that the copy must have. Managers
//! compare it with the nodes' reports, and a node compares it with its disk before it starts a
//! task.

mod backup_files;
mod claims;
mod drill;
mod groups;
mod implicit;
mod location;
mod moves;
mod naming;
mod pin;
mod preflight;
mod remedy;
mod removal;
mod round;
mod set_aside;
mod single_host;
mod store;
mod summary;

pub use backup_files::{
    FileKind, FileListing, InvalidPath, ListedFile, PathMove, PathOutcome, PointDigest, VolumePath,
};
pub use claims::{DataFault, data_fault, lost_writes, mounts};
pub(crate) use claims::{chosen_claim, takeover};
pub use drill::{DrillCheck, DrillCommand, DrillRunner, OutputStream, ScratchVolume};
pub use groups::{follows, group, moving_group, network_partners, scope_on, services_of};
pub use implicit::{described, implicit_volumes, keeps_volumes, storage_of, storage_of_slot};
pub use location::pin_change;
pub(crate) use location::set_claims;
pub use location::{Requirement, VolumeConflict, followed_volume, pinned_volumes, requirement};
pub use location::{export_source, node_names, unavailable_message};
pub use moves::{
    CheckoutCheck, MOVES_MAX, TaskImage, awaited_node, image_of, images_of_move, is_moving_to, is_queued,
};
pub use moves::{is_being_renamed, is_pinned_to, is_task_held, overlaps, pinned_services, tasks_on};
pub(crate) use naming::{
    Named, enclosing_directory, implicit_volume_at, is_reported_within, name_mount, nesting_depth,
};
pub use naming::{Uncovered, is_implicit_name};
pub(crate) use pin::stop_tasks;
pub use pin::{PinError, PinRequest, creators, forget, pin, unpin, unpin_unused, users};
pub use preflight::{Preflight, Replacement, TargetDirectory};
pub use remedy::{moved_copy, recovery_remedy};
pub use removal::{
    RemovalError, StackRemoval, VolumeRemoval, copy_identity, has_mount, plan_removal, plan_stack_removal,
    stack_leftovers, unpin_all,
};
pub use round::{ReplicaArchive, ReplicaFuture, ReplicaStore, ReplicaUse, Round, RoundVolume};
pub use set_aside::{CopyCause, SetAside, set_aside_copies};
pub(crate) use single_host::has_socket_in_stack;
pub use single_host::{Bond, Cause, Home, bond, home, is_single_host};
pub use store::{
    CopyOwner, CopyPass, CountedReader, DataReader, DataWriter, StreamError, VolumeError, VolumeFuture,
    VolumeStore,
};
pub use summary::{VolumeStatus, VolumeSummary, summaries, waits_for_volume};

pub use moves::is_pinned_by;
