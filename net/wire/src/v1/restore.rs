//! Messages between a cluster that was restored from a backup and the nodes of the lost one.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use shoal_model::{NodeId, TaskId};

use super::ManagerAddr;

/// Asks a node to follow the restored cluster, and to report its tasks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreNotice {
    /// The first index of the restored cluster.
    pub epoch: u64,
    pub managers: Vec<ManagerAddr>,
}

/// One frame of a node's response to a [`RestoreNotice`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreReply {
    /// The next part of the node's encrypted checkpoint.
    Checkpoint(Vec<u8>),
    /// The last frame of a node that follows the restored cluster.
    Accepted {
        /// The tasks whose containers are running.
        running: BTreeSet<TaskId>,
        /// The members that the node knows of. They may be newer than the backup.
        peers: Vec<(NodeId, SocketAddr)>,
    },
    /// The only frame of a node that does not, with the reason.
    Refused(String),
}

impl RestoreReply {
    /// Maximum size of a frame. It holds about 15,000 task IDs, so a report fits into a command.
    pub const BYTES_MAX: usize = 256 << 10;
    /// Maximum total size of a checkpoint.
    pub const CHECKPOINT_BYTES_MAX: usize = 8 << 20;
    pub const PEERS_MAX: usize = 1024;
}
