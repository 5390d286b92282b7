//! Performs I/O for cluster containers. The decision logic is in [`shoal_core::containers`].
//!
//! - `create`: a manager handles a client's create request.
//! - `leader`: the leader creates rescheduled containers and removes obsolete copies.
//! - `calls`: the requests that `create` and `leader` send to a node.
//! - `engine`: the node executes these requests on its engine.
//! - `reports`: the node reports the state of its containers.

mod calls;
mod create;
mod engine;
mod leader;
mod reports;

use shoal_core::task::CreateFailure;

fn unavailable(message: impl std::fmt::Display) -> CreateFailure {
    CreateFailure::Rejected { status: 503, message: message.to_string() }
}
