//! Performs I/O for cluster containers. The decision logic is in [`shoal_control::containers`].
//!
//! - `create`: a manager handles a client's create request.
//! - `calls`: the requests that a manager sends to a node.
//! - `records`: a manager serves the records of a node's containers, and commits its reports.
//! - `engine`: the node executes a manager's requests on its engine.
//! - `reports`: the node reports the state of its containers.
//! - `monitor`: the loop that compares the node's containers with the managers' state.

mod calls;
mod copies;
mod create;
mod engine;
mod monitor;
mod records;
mod reports;

pub(crate) use calls::ClusterContainers;
pub(crate) use copies::Copies;
pub(crate) use create::CREATES_MAX;
pub(crate) use engine::LocalContainers;
pub(crate) use monitor::Monitor;
pub(crate) use records::RecordServer;
pub(crate) use reports::Reporter;

use shoal_agent::task::CreateFailure;

pub(crate) fn unavailable(message: impl std::fmt::Display) -> CreateFailure {
    CreateFailure::Rejected { status: 503, message: message.to_string() }
}
