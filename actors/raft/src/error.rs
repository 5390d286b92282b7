//! Error types of the public Raft operations.

use std::io;

use shoal_model::NodeId;
use shoal_model::version::{ShoalVersion, UNSUPPORTED_REMEDY};
use shoal_state::store::ApplyError;
use shoal_wire::codec::RECORD_BYTES_MAX;

use crate::disk::corrupt::RAFT_REMEDY;

/// Error returned when the data keys cannot be loaded or changed.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    #[error("failed to access raft/key: {0}")]
    Io(#[from] io::Error),
    #[error("invalid raft/key length {0}: expected a multiple of 32 bytes")]
    Malformed(usize),
    /// The unlock key is required.
    #[error("raft/key is locked: the cluster's unlock key is required")]
    Locked,
    /// The given unlock key is wrong.
    #[error("raft/key is locked with a different unlock key")]
    WrongUnlockKey,
    #[error("raft/key is corrupt")]
    Corrupt,
    #[error(
        "the unlock key was rotated {0} times while files encrypted with older keys are still on \
         disk: the rotation will be retried after they are removed"
    )]
    TooMany(usize),
    #[error("raft/key is missing, and the log cannot be read without it")]
    Missing,
    #[error("failed to generate a random key")]
    Random,
    #[error("failed to encrypt a record of {0} bytes: expected at most {RECORD_BYTES_MAX}")]
    TooLarge(usize),
}

/// Error returned when the Raft files cannot be used. They are left unchanged.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("raft/{file}: {source}")]
    Io { file: String, source: io::Error },
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error("raft/{file} was encrypted with a key that is not in raft/key")]
    WrongKey { file: String },
    /// Data that was written durably has been corrupted.
    #[error("raft/{file} is corrupt at byte {offset}: {reason}")]
    Corrupt { file: String, offset: u64, reason: String },
    /// The file has an unknown format version, probably from a newer Shoal.
    #[error("raft/{file} has unsupported format version {version}")]
    Version { file: String, version: u16 },
    /// The file contains data that requires a newer Shoal version.
    #[error(
        "raft/{file} requires {needs}, but this is {}: start the required version or a later one",
        ShoalVersion::CURRENT
    )]
    TooOld { file: String, needs: ShoalVersion },
    /// The file is from before [`ShoalVersion::EARLIEST`].
    #[error("raft/{file} was written by Shoal 0.1 or 0.2; {UNSUPPORTED_REMEDY}")]
    Unsupported { file: String },
    #[error("the raft directory belongs to node {found}, not to {expected}")]
    OtherNode { found: NodeId, expected: NodeId },
}

impl OpenError {
    /// Returns the error message, followed by the remedy if a file is corrupt.
    pub fn with_remedy(&self) -> String {
        match self {
            Self::Key(KeyError::Malformed(_) | KeyError::Corrupt | KeyError::Missing)
            | Self::WrongKey { .. }
            | Self::Corrupt { .. }
            | Self::OtherNode { .. } => format!("{self}; {RAFT_REMEDY}"),
            Self::Version { .. } => {
                format!("{self}; if no newer version wrote it, it is corrupt; {RAFT_REMEDY}")
            }
            Self::Io { .. } | Self::Key(_) | Self::TooOld { .. } | Self::Unsupported { .. } => {
                self.to_string()
            }
        }
    }

    pub(super) fn io(file: &str, source: io::Error) -> Self {
        Self::Io { file: file.to_owned(), source }
    }
}

/// Error returned when Raft cannot be started or bootstrapped.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The files on disk cannot be used.
    #[error("{}", .0.with_remedy())]
    Open(#[from] OpenError),
    /// The configuration is inconsistent.
    #[error("invalid raft settings: {0}")]
    Settings(String),
    #[error("this node is already part of a cluster")]
    AlreadyMember,
    /// A new cluster was forced, but this node has no state to start it from.
    #[error("cannot force a new cluster: this node has no cluster state")]
    NoState,
    #[error("raft stopped: {0}")]
    Stopped(String),
}

/// Error returned when a proposal or linearizable read fails.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The state machine rejected the command.
    #[error(transparent)]
    Rejected(#[from] ApplyError),
    /// A command with `term` set was submitted to a node that is not the leader. It was not
    /// proposed.
    #[error("this manager is not the leader")]
    NotLeader(Option<NodeId>),
    /// There is no leader. The command was not proposed.
    #[error("the cluster has no leader: {0}")]
    NoLeader(String),
    /// The command may or may not be committed.
    #[error("{0}")]
    Unavailable(String),
    /// The command was committed, but this node did not apply it in time.
    #[error("the change was committed at index {index}, but this manager has not applied it yet")]
    NotAppliedLocally { index: u64 },
    #[error("the change is too large: {bytes} bytes (maximum {limit})")]
    TooLarge { bytes: usize, limit: usize },
    /// Too many proposals are pending. The command was not proposed.
    #[error("too many pending changes ({0}): try again later")]
    Overloaded(usize),
    /// Raft has stopped on this node. The command was not proposed.
    #[error("raft has stopped on this manager: {0}")]
    Stopped(String),
}

/// Error returned when adding or removing a voter fails.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    #[error("the cluster has no leader: {0}")]
    NoLeader(String),
    /// The cluster already has the maximum number of managers.
    #[error("a cluster can have at most {0} managers")]
    TooMany(usize),
    #[error("the last manager of a cluster cannot be demoted or removed")]
    LastManager,
    /// The remaining voters would have no quorum.
    #[error(
        "cannot remove the manager: this would result in a loss of quorum ({reachable} of the \
         {remaining} remaining managers reachable, {majority} required)"
    )]
    QuorumLoss { remaining: usize, reachable: usize, majority: usize },
    #[error("manager {node} did not catch up: {reason}")]
    NotCaughtUp { node: NodeId, reason: String },
    /// The leader rejected the change for this reason.
    #[error("{0}")]
    Conflict(String),
    /// The change may or may not have taken effect.
    #[error("{0}")]
    Unavailable(String),
    #[error("raft has stopped on this manager: {0}")]
    Stopped(String),
}
