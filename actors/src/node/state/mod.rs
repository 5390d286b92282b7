//! The field types of `Node` and `Member`. These types do not depend on `Node` or `Member`, so the
//! modules that implement the node's lifecycle can all depend on them.

mod components;
mod lifecycle_inputs;
mod startup;

pub(super) use components::{Components, DataPlane, Runtime};
pub(super) use lifecycle_inputs::LifecycleInputs;
pub(super) use startup::{LockedStart, Resumption};
