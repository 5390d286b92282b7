//! Divides a shared budget between owners, such as tenants or clients. The caller chooses the unit,
//! for example slots, bytes or milliseconds.
//!
//! - [`Shares`] counts what each owner holds. Use it if the largest owner can give something up.
//! - [`FairQueue`] lets requests wait for their share. Use it if work cannot be interrupted.

mod queue;
mod shares;

pub use queue::{FairQueue, Limits};
pub use shares::Shares;
