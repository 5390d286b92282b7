//! The field types of `Node` and `Member`. These types do not depend on `Node` or `Member`, so the
//! modules that implement the node's behavior can all depend on them.

mod attached;
mod containers;
mod image_permits;
mod keys;
mod lifecycle_inputs;
mod recovery;
mod startup;
mod volume_transfers;

pub(super) use attached::{Attached, Held};
pub(super) use containers::LocalContainers;
pub(super) use image_permits::ImagePermits;
pub(super) use keys::{DataDirLock, Installed};
pub(super) use lifecycle_inputs::LifecycleInputs;
pub(super) use recovery::LocalRecovery;
pub(super) use startup::{LockedStart, Resumption};
pub(super) use volume_transfers::{VolumeGrant, VolumeTransfers};
