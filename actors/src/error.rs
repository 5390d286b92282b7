//! The error of a node's operations, and the conversions to it.

use shoal_raft::ProposeError;
use shoal_state::store::ApplyError;
use shoal_wire::v1::Outcome;

/// Error returned by the operations of a node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ApiError {
    #[error(
        "This node is not a swarm manager. Use \"docker swarm init\" or \"docker swarm join\" to connect this node to swarm and try again."
    )]
    NotInCluster,
    #[error(
        "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state. Please run this command on a manager node or promote the current node to a manager."
    )]
    NotManager,
    #[error(
        "This node is already part of a swarm. Use \"docker swarm leave\" to leave this swarm and join another one."
    )]
    AlreadyMember,
    #[error(
        "Swarm is encrypted and needs to be unlocked before it can be used. Please use \"docker swarm unlock\" to unlock it."
    )]
    Locked,
    #[error("swarm is not locked")]
    NotLocked,
    #[error(
        "swarm could not be unlocked: invalid key provided; if this manager was down when the key \
         was rotated, use the previous key"
    )]
    WrongUnlockKey,
    #[error("too many unlock attempts: try again in 10 seconds")]
    TooManyAttempts,
    /// There is no leader because the managers have no quorum.
    #[error("the cluster has no leader: {0}")]
    NoLeader(String),
    /// The managers did not complete the request, for a reason that may pass.
    #[error("{0}")]
    Unavailable(String),
    /// The state machine rejected the command.
    #[error(transparent)]
    Rejected(#[from] ApplyError),
    #[error("{0}")]
    Invalid(String),
    /// The request conflicts with the cluster's state, for example by breaking the quorum or
    /// removing the last manager.
    #[error("{0}")]
    Conflict(String),
    /// This node cannot handle the request at the moment.
    #[error("{0}")]
    NotReady(String),
    /// The request was valid, but the node failed to process it.
    #[error("{0}")]
    Internal(String),
}

impl ApiError {
    /// Returns whether the request has failed because the managers were unavailable.
    #[must_use]
    pub const fn is_transient(&self) -> bool {
        matches!(self, Self::NoLeader(_) | Self::Unavailable(_))
    }
}

pub(crate) fn internal(error: impl std::fmt::Display) -> ApiError {
    ApiError::Internal(error.to_string())
}

pub(crate) fn propose_error(error: ProposeError) -> ApiError {
    match error {
        ProposeError::Rejected(rejected) => ApiError::Rejected(rejected),
        ProposeError::NoLeader(why) => ApiError::NoLeader(why),
        ProposeError::TooLarge { .. } => ApiError::Invalid(error.to_string()),
        ProposeError::Overloaded(_) | ProposeError::Stopped(_) => ApiError::NotReady(error.to_string()),
        // The command may still have been committed.
        other => ApiError::Unavailable(other.to_string()),
    }
}

pub(crate) fn outcome_result<T>(response: Outcome<T>) -> Result<T, ApiError> {
    match response {
        Outcome::Done(value) => Ok(value),
        Outcome::Rejected(rejected) => Err(ApiError::Rejected(rejected)),
        Outcome::Conflict(why) => Err(ApiError::Conflict(why)),
        Outcome::Unavailable(why) => Err(ApiError::Unavailable(why)),
        Outcome::NotLeader(_) => Err(ApiError::NoLeader("no manager reported a leader".into())),
    }
}
