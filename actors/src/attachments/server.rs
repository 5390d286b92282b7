//! Commits the attachment requests of nodes on a manager.

use shoal_agent::attach::{self, AttachError};
use shoal_model::NodeId;
use shoal_raft::{ProposeError, RaftHandle};
use shoal_state::store::Command;
use shoal_wire::v1::{AttachRequest, AttachResponse, Outcome};

use crate::clock::Clock;
use crate::manager_client::SUSPENDED;

#[derive(Clone)]
pub(crate) struct AttachmentServer {
    pub(crate) raft: RaftHandle,
    pub(crate) clock: Clock,
}

impl AttachmentServer {
    /// Handles a node's attachment request for its standalone containers.
    pub(crate) async fn attach(&self, node: NodeId, request: &AttachRequest) -> AttachResponse {
        // Another manager may have handled the node's previous request. Catch up with the leader
        // first, so that the local state includes that request's result.
        if let Err(error) = self.raft.read_index().await {
            return Outcome::Unavailable(error.to_string());
        }
        if self.raft.state().is_suspended(node) {
            return Outcome::Unavailable(SUSPENDED.into());
        }
        let mut plan = match attach::plan(&self.raft.state(), node, request) {
            Ok(plan) => plan,
            Err(AttachError::Rejected(rejected)) => return Outcome::Rejected(rejected),
            Err(error) => return Outcome::Conflict(error.to_string()),
        };
        if !plan.writes.is_empty() {
            let command = Command {
                at: (self.clock)(),
                writes: std::mem::take(&mut plan.writes),
                ..Command::default()
            };
            match self.raft.propose(command).await {
                Ok(_) => {}
                Err(ProposeError::Rejected(rejected)) => return Outcome::Rejected(rejected),
                Err(error) => return Outcome::Unavailable(error.to_string()),
            }
        }
        Outcome::Done(plan.response(&self.raft.state()))
    }
}
