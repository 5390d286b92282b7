//! Runs this node's tasks: takes assignments, steps each task through the container runtime as
//! [`shoal_core::task::step`] decides, keeps both on disk and reports how the tasks fare.
//!
//! It works without any manager: a restarted node goes on with what its own records say and touches no running container.
//! Containers of unknown tasks are removed only once a manager has sent all tasks that belong here.

mod actor;
mod guards;
mod handle;
mod limits;
mod messages;
mod outage;
mod outbox;
mod records;
mod redb_store;
mod stats;
mod steps;
mod store;
mod sweep;

#[cfg(test)]
pub(crate) mod tests;

pub use handle::{RunnerStopped, TaskRunnerHandle};
pub use limits::Limits;
pub use messages::RunningTask;
pub use outbox::{Batch, Reports};
pub use redb_store::RedbTaskStore;
pub use stats::Stats;
pub use store::{Change, MemoryTaskStore, StoreError, StoredTask, TaskStore};
pub(crate) use sweep::stop_leased;

use std::sync::Arc;

use shoal_core::model::Timestamp;

pub type Clock = Arc<dyn Fn() -> Timestamp + Send + Sync>;
