//! Everything that runs only on the leader.
//!
//! `term::while_leading` is the only code that detects the start and the end of a term. A loop uses
//! it in one of two ways:
//!
//! - A loop that only decides and proposes implements [`Reconciler`] and runs in a [`LeaderActor`].
//!   `announce` tells these actors and the dispatcher when they lead.
//! - A loop that also performs I/O passes its future to `while_leading`, which cancels the future
//!   when the term ends.

mod actor;
pub(crate) mod announce;
pub mod autoscaler;
pub mod certificates;
mod commits;
pub(crate) mod container_jobs;
pub(crate) mod departures;
pub mod healer;
pub mod image_updates;
pub mod notifier;
pub mod orchestrator;
pub(crate) mod preparations;
pub(crate) mod previews;
pub(crate) mod recovery;
pub(crate) mod releases;
pub mod scheduler;
pub(crate) mod session_timers;
pub(crate) mod sources;
mod term;
pub(crate) mod uploads;
pub(crate) mod volume_moves;
pub(crate) mod volume_protection;
pub(crate) mod voters;

pub use actor::{Committed, LeaderActor, Reconciler, SetLeading, StopActor, feed};
