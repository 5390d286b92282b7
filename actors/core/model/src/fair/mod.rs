//! Divides a shared budget between owners, such as tenants or clients. The caller chooses the unit,
//! for example slots, bytes or milliseconds.
//!
//! - [`Shares`] counts the usage of each owner. Use it if the largest owner can be preempted.
//! - [`FairQueue`] lets requests wait for their share. Use it if work cannot be interrupted.

mod queue;
mod shares;

pub use queue::{FairQueue, Limits};
pub use shares::Shares;
