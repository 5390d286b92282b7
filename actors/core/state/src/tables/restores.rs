//! The restores of volume backups, which the leader carries out.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use shoal_model::version::ShoalVersion;
use shoal_model::{NodeId, RestoreId, Timestamp, VolumeStamp};

use super::protection::WorkStatus;

/// The backup to restore, and where its data goes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreRequest {
    /// The volume that was backed up.
    pub volume: String,
    /// The start of the backup's ID. `None` selects the default.
    pub backup: Option<String>,
    pub node: NodeId,
    /// The volume to create. `None` replaces `volume`, and those that were backed up with it.
    pub new_name: Option<String>,
    /// Whether a backup that is empty or not consistent may replace data.
    pub is_forced: bool,
}

/// The end of a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreResult {
    /// The node has the data. If that replaces volumes, their takeover has begun at this time.
    Succeeded(Timestamp),
    /// No volume has been replaced.
    Failed(String),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restore {
    pub id: RestoreId,
    pub request: RestoreRequest,
    /// The volumes that it may create or replace, each with the claim that it had at the request.
    pub volumes: BTreeMap<String, Option<VolumeStamp>>,
    /// The epoch of the cluster's last recovery at the request. A state from a backup can show a
    /// restore that has long ended.
    pub epoch: Option<u64>,
    /// Set if the restore was requested only because this node has been down since this time. If it
    /// returns, it has newer data.
    pub lost_node: Option<(NodeId, Timestamp)>,
    pub status: WorkStatus,
    pub failed_attempts: u32,
    pub result: Option<RestoreResult>,
}

impl Restore {
    /// The first version that stores restores.
    pub const SINCE: ShoalVersion = ShoalVersion::new(0, 5);
    /// Maximum number of unfinished restores. As many finished ones are kept for their clients.
    pub const COUNT_MAX: usize = 32;
}

/// A change to the restores. New variants must be appended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreWrite {
    /// Rejected if one of the volumes is already being restored.
    Start(Box<Restore>),
    /// Rejected if the restore has already ended.
    End(RestoreId, RestoreResult),
}
