//! Sessions between each node and the leader. Nodes send heartbeats and status reports, and the
//! leader sends assignments.

mod actor;
mod agent;
mod checkpoints;
mod convert;
#[cfg(fuzzing)]
pub mod fuzzing;
mod heartbeat;
mod ingress;
mod leader_search;
mod network_cleanup;
mod parts;
mod probe;
mod session;

pub use crate::agent_status::AgentStatus;
pub use actor::{DispatcherActor, DispatcherParts, NodeStopping};
pub use agent::{Agent, AgentHandle, ClusterUpdate};
pub use session::serve_session;
