//! The replicated state, the commands that change it, and its queries.

mod addresses;
mod apply;
mod bridges;
mod command;
mod containers;
mod node_keys;
mod ports;
mod query;
mod restore;
mod roots;
mod snapshot;
mod state;
#[cfg(test)]
pub(crate) mod tests;

pub use addresses::NoAddress;
pub use apply::{Applied, ApplyError};
pub use command::{Command, Expect, NewTask, ObjectId, RootChange, Write};
pub use containers::{ContainerChange, ContainerWrite};
pub use node_keys::PeerError;
pub use ports::DYNAMIC_PORTS;
pub use restore::Restoration;
pub use snapshot::{Extra, StateV1};
pub use state::{Event, EventKind, State};
