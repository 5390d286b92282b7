//! The jobs of a plan.

use std::collections::BTreeSet;

use shoal_model::{NodeId, RestoreId, Timestamp};

/// The names of a group's volumes.
pub type Volumes = BTreeSet<String>;

/// Work that the leader has nodes or restic do.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Job {
    /// Carries out the takeover that starts this generation.
    TakeOver {
        volume: String,
        node: NodeId,
        generation: u64,
    },
    /// Runs a round.
    Replicate {
        volumes: Volumes,
        source: NodeId,
        target: NodeId,
    },
    FetchImages {
        volumes: Volumes,
        node: NodeId,
    },
    /// Renames the copy of a former source.
    Supersede {
        volume: String,
        node: NodeId,
    },
    RemoveReplica {
        volume: String,
        node: NodeId,
        keeps_data: bool,
    },
    /// Checks that a replica still exists, while no round can show it.
    CheckReplica {
        volume: String,
        node: NodeId,
    },
    Measure {
        volume: String,
        node: NodeId,
    },
    /// Deletes a set-aside copy that has no writes of its own.
    DeleteCopy {
        volume: String,
        node: NodeId,
    },
    /// Uploads a replica to the destination that was set at `destination`, after a round if the
    /// replica is not recent enough.
    BackUp {
        volumes: Volumes,
        destination: Timestamp,
    },
    /// Tests the default backup. Without a node, it fails. A new request cancels it.
    Drill {
        volumes: Volumes,
        node: Option<NodeId>,
        requested_at: Option<Timestamp>,
    },
    /// Downloads a backup, and starts the takeover if it replaces volumes.
    Restore(RestoreId),
    /// Copies the replicas on a node to set-aside volumes.
    KeepPoint {
        volumes: Volumes,
        node: NodeId,
    },
    /// Uploads a backup of the cluster.
    Upload {
        destination: Timestamp,
    },
    /// Applies the retention that backups have left for later. The leader adds it to the plan,
    /// because the state does not show its need.
    Expire {
        destination: Timestamp,
    },
    /// Verifies the destination, and then deletes its unused data.
    Verify {
        destination: Timestamp,
    },
}

/// A job that may run. One that is no longer planned has to be cancelled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedJob {
    pub job: Job,
    /// When the job should start next, or `None` if it may only continue.
    pub due_at: Option<Timestamp>,
    pub version: JobVersion,
}

/// Changes when a user has done something that justifies a retry without delay.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct JobVersion {
    /// The highest spec version among the services of the job's volumes.
    pub spec_version: u64,
    /// The time of the latest pending request for the job.
    pub requested_at: Option<Timestamp>,
}
