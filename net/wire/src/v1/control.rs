//! Messages between managers.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use shoal_model::NodeId;
use shoal_state::auth::Principal;
use shoal_state::kv::{Session, SessionId};
use shoal_state::store::{ApplyError, Command};

/// Request for the leader to commit a command.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ProposeRequest {
    /// Deduplication ID. A proposal that is sent twice is applied once.
    pub id: u128,
    pub command: Command,
}

/// A manager's response to a request that reads or changes the cluster state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome<T> {
    Done(T),
    /// The callee is not the leader. Contains the leader's ID, if known.
    NotLeader(Option<NodeId>),
    /// The request was rejected permanently.
    Rejected(ApplyError),
    /// Temporary failure, such as lost quorum or overload. The change may or may not be committed.
    Unavailable(String),
    /// The request was not applied, for example because it would lose quorum, remove the last
    /// manager or exceed a size limit.
    Conflict(String),
}

/// Response to a proposal, with the log index of the committed entry.
pub type ProposeResponse = Outcome<u64>;

/// Log index that a reader must have applied for a linearizable read.
pub type ReadIndexResponse = Outcome<u64>;

/// Request to add or remove a Raft voter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipRequest {
    pub node_id: NodeId,
    /// The node's advertised address. Empty when removing a voter.
    pub addr: String,
}

/// Log index of the membership entry that includes the change.
pub type MembershipResponse = Outcome<u64>;

/// Request for the leader to restart the TTL of a session of the key-value store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionRenewRequest {
    pub id: SessionId,
    /// The client, as authenticated by the calling manager.
    pub by: Principal,
}

/// The renewed session, or `None` if the client has no such session.
pub type SessionRenewResponse = Outcome<Option<Arc<Session>>>;
