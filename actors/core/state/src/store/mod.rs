//! The replicated state, the commands that change it, and its queries.

pub(crate) mod addresses;
mod bridges;
pub(crate) mod budget;
mod builder;
mod command;
pub(crate) mod containers;
mod error;
mod jobs;
mod new_task;
mod node_keys;
pub(crate) mod ports;
mod query;
mod recovery;
mod roots;
mod slot_addresses;
mod snapshot;
mod state;
pub(crate) mod task_networks;
mod task_specs;
#[cfg(test)]
mod tests;
mod version_gate;
pub(crate) mod weight;

pub use addresses::NoAddress;
pub use budget::StateUsage;
pub use builder::{RecordError, StateBuilder};
pub use command::{Command, Expect, RootChange, Write};
pub use containers::{ContainerChange, ContainerRecord, ContainerWrite};
pub use error::ApplyError;
pub use new_task::{InlineTask, NewTask, SpecSource};
pub use node_keys::PeerError;
pub use ports::DYNAMIC_PORTS;
pub use snapshot::Record;
pub use state::{Applied, Event, EventKind, State};
pub use version_gate::{Readers, Requirement};
pub use weight::{is_readable, needs_of};
