//! Why something failed, for each public operation.

use std::io;

use shoal_core::model::NodeId;
use shoal_core::release::Release;
use shoal_core::store::ApplyError;

use crate::disk::corrupt::RAFT_REMEDY;

/// The data key cannot be had.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    #[error("raft/key: {0}")]
    Io(#[from] io::Error),
    #[error("raft/key: {0} bytes where 32 are wanted, or some times as many")]
    Malformed(usize),
    /// Its unlock key must be given first.
    #[error("raft/key is locked, and opens with the cluster's unlock key alone")]
    Locked,
    /// It opens with another unlock key.
    #[error("raft/key opens with another unlock key")]
    WrongUnlockKey,
    #[error("raft/key is damaged")]
    Damaged,
    #[error(
        "the unlock key was rotated {0} times while older files are still on the disk: it is done again once they are gone"
    )]
    TooMany(usize),
    #[error("raft/key is missing, and the log cannot be read without it")]
    Missing,
    #[error("no randomness for a new key")]
    Random,
}

/// What is on the disk cannot be used. Nothing of it was changed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("raft/{file}: {source}")]
    Io { file: String, source: io::Error },
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error("raft/{file} was written under another key than raft/key")]
    WrongKey { file: String },
    /// Bytes that were durable are no longer what was written.
    #[error("raft/{file} is corrupt at byte {offset}: {reason}")]
    Corrupt { file: String, offset: u64, reason: String },
    /// A newer version of Shoal wrote it.
    #[error("raft/{file} has version {version}, which this build does not know")]
    Version { file: String, version: u16 },
    /// It holds what came with a later release.
    #[error("raft/{file} needs {needs}, and this is {}: start that release or a later one", Release::THIS)]
    TooOld { file: String, needs: Release },
    #[error("the raft folder belongs to node {found}, not to {expected}")]
    OtherNode { found: NodeId, expected: NodeId },
}

impl OpenError {
    /// The message, followed by the remedy if a file is corrupt.
    pub(crate) fn with_remedy(&self) -> String {
        match self {
            Self::Key(KeyError::Malformed(_) | KeyError::Damaged | KeyError::Missing)
            | Self::WrongKey { .. }
            | Self::Corrupt { .. }
            | Self::OtherNode { .. } => format!("{self}; {RAFT_REMEDY}"),
            Self::Version { .. } => {
                format!("{self}; if no newer version wrote it, it is corrupt; {RAFT_REMEDY}")
            }
            Self::Io { .. } | Self::Key(_) | Self::TooOld { .. } => self.to_string(),
        }
    }

    pub(super) fn io(file: &str, source: io::Error) -> Self {
        Self::Io { file: file.to_owned(), source }
    }
}

/// Consensus cannot be started, or cannot be bootstrapped.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// What is on the disk cannot be used.
    #[error("{}", .0.with_remedy())]
    Open(#[from] OpenError),
    /// The settings contradict each other.
    #[error("raft's settings: {0}")]
    Settings(String),
    #[error("the node is part of a cluster already")]
    AlreadyMember,
    /// A cluster of its own was asked for, but there is no state to begin it from.
    #[error("there is no state here that a new cluster could begin from")]
    NothingToKeep,
    #[error("raft stopped: {0}")]
    Stopped(String),
}

/// A proposal or a confirmed read failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The state refused the command.
    #[error(transparent)]
    Refused(#[from] ApplyError),
    /// A command that carries a leader's term was given to a node that does not lead. It was not proposed.
    #[error("this manager does not lead")]
    NotLeader(Option<NodeId>),
    /// Nobody leads. The command was not proposed.
    #[error("the cluster has no leader: {0}")]
    NoLeader(String),
    /// Whether it will be committed is unknown.
    #[error("{0}")]
    Unavailable(String),
    /// It was committed, but this node did not apply it in time.
    #[error("committed at index {index}, but not applied here yet")]
    NotAppliedHere { index: u64 },
    #[error("the change has {bytes} bytes, and at most {limit} are accepted")]
    TooLarge { bytes: usize, limit: usize },
    /// Too many proposals wait already. The command was not proposed.
    #[error("{0} changes wait for the managers already: try again later")]
    Overloaded(usize),
    /// Consensus has stopped here. The command was not proposed.
    #[error("raft has stopped on this manager: {0}")]
    Stopped(String),
}

/// The voters cannot be changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    #[error("the cluster has no leader: {0}")]
    NoLeader(String),
    /// The cluster has as many managers as it may have.
    #[error("a cluster has at most {0} managers")]
    TooMany(usize),
    #[error("the last manager of a cluster cannot be demoted or removed")]
    LastManager,
    /// Those who remain would have no majority.
    #[error(
        "can't remove the manager: this would result in a loss of quorum ({reachable} of the {remaining} \
         remaining managers can be reached, {majority} are needed)"
    )]
    QuorumLoss { remaining: usize, reachable: usize, majority: usize },
    #[error("manager {node} did not catch up: {reason}")]
    NotCaughtUp { node: NodeId, reason: String },
    /// Refused by the leader, for this reason.
    #[error("{0}")]
    Conflict(String),
    /// What came of it is unknown.
    #[error("{0}")]
    Unavailable(String),
    #[error("raft has stopped on this manager: {0}")]
    Stopped(String),
}
