//! Types for `/shoal/v1/volumes`.

use super::drill::DrillResult;
use super::protection::{VolumeReplica, WorkStatus};
use super::responses;
use crate::object;

object! {
    /// A request to pin a volume to a node.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    PinRequest {
        /// ID or name of the node to pin the volume to.
        node: String,
        /// If set, only this service's pin is changed.
        service: String,
        /// Whether to allow a node that does not have the volume. Tasks then start with an empty
        /// one.
        allow_empty: bool,
        /// Whether to allow a copy that lacks writes which another copy has received.
        force: bool,
    }
}

object! {
    /// A request to move volumes to another node.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    MoveRequest {
        /// A volume or, if no volume has this name, a service. If unset, all volumes that pin a
        /// service to `From` are moved.
        name: String,
        /// ID or name of a node. If set, only volumes that are pinned to it are moved.
        from: String,
        /// ID or name of the target. If unset, a suitable node is chosen for each move.
        node: String,
    }
}

responses! {
    /// The result of starting volume moves.
    pub struct MoveResponse {
        /// One move for each group of volumes that tasks mount together.
        pub moves: Vec<VolumeMove>,
        /// Warnings, for example that the source accepts no new tasks.
        pub warnings: Vec<String>,
    }

    /// The result of cancelling volume moves.
    pub struct CancelMovesResponse {
        /// Number of cancelled moves.
        pub moves_cancelled: usize,
        /// Whether a restore of the volume was cancelled instead.
        #[serde(default)]
        pub is_restore_cancelled: bool,
    }

    /// A move of volumes from one node to another.
    pub struct VolumeMove {
        /// The move's ID.
        #[serde(rename = "ID")]
        pub id: String,
        /// The names of the volumes.
        pub volumes: Vec<String>,
        /// The name of the node that had the volumes.
        pub source: String,
        /// The name of the node that receives the volumes.
        pub target: String,
        /// `queued`, `copying`, `paused`, `syncing`, `starting`, `retiring`, `completed`, `aborting`
        /// or `failed`.
        pub state: String,
        /// The cause of a failure, or a warning about a completed move. Otherwise empty.
        pub message: String,
        /// Bytes that the target has received.
        pub copied_bytes: u64,
        /// The names that the source's copies get after the move.
        pub retired_volumes: Vec<String>,
        /// When the move was requested.
        pub created_at: String,
    }

    /// The result of pinning a volume.
    pub struct PinResponse {
        /// ID of the node that the volume is now pinned to.
        #[serde(rename = "NodeID")]
        pub node_id: String,
        /// The node's name.
        pub node: String,
        /// The tasks that stop and restart on the node.
        pub restarting: Vec<String>,
        /// Warnings, for example that tasks start with an empty volume.
        pub warnings: Vec<String>,
    }

    /// The result of unpinning a volume.
    pub struct UnpinResponse {
        /// Number of removed pins.
        pub pins_removed: usize,
    }

    /// A named volume and the nodes that have it.
    pub struct Volume {
        /// The volume's name.
        pub name: String,
        /// `local` or `shared`.
        pub scope: String,
        /// `unpinned`, `pinned`, `missing`, `outdated`, `node drained`, `node down`, `node removed`
        /// or `conflict`.
        pub status: String,
        /// The volume's problem and its remedy. Empty if there is no problem.
        pub message: String,
        /// Describes the anonymous volume or the bind mount that the name stands for, if any.
        pub mount: Option<String>,
        /// Describes the writable mounts of its services that no replica or backup can have.
        pub unprotected_mounts: Vec<String>,
        /// Names of the services that mount the volume.
        pub services: Vec<String>,
        /// The node that the volume is pinned to, for each service.
        pub pins: Vec<VolumePin>,
        /// The nodes that have a volume with this name.
        pub copies: Vec<VolumeCopy>,
        /// The disk space in bytes that a pinned volume uses, as of at most 15 minutes ago. Null
        /// for other volumes.
        pub size: Option<u64>,
        /// The number of replicas that the services request.
        pub wanted_replicas: usize,
        /// The nodes that keep a copy which no task uses.
        pub replicas: Vec<VolumeReplica>,
        /// The backups at the destination. Null if the volume neither has nor requests any.
        pub backups: Option<WorkStatus>,
        /// Whether the newest backup is known to have no files.
        pub is_backup_empty: bool,
        /// The attempts to run a drill. One succeeds if it has a result. Null if there was none.
        pub drills: Option<WorkStatus>,
        /// The result of the last drill, if any.
        pub last_drill: Option<DrillResult>,
        /// The promotion or restore that the volume's node has yet to carry out, if any.
        pub takeover: Option<WorkStatus>,
        /// Why the last promotion or restore went back to the previous data. Otherwise empty.
        pub takeover_error: String,
        /// Describes the replicas and backups that fail or are too old.
        pub alerts: Vec<String>,
        /// The restore that is downloading new data for the volume, if any.
        #[serde(default)]
        pub restore: Option<WorkStatus>,
        /// The volume that this one is a set-aside copy of, if any.
        #[serde(default)]
        pub set_aside_from: Option<String>,
        /// The copies of this volume that are set aside.
        #[serde(default)]
        pub set_aside: Vec<SetAsideCopy>,
    }

    /// Earlier data of a volume, which is kept under another name.
    pub struct SetAsideCopy {
        /// The copy's name.
        pub name: String,
        /// Describes its data.
        pub content: String,
        /// The names of the nodes that have it.
        pub nodes: Vec<String>,
    }

    /// The node on which a service uses a volume.
    pub struct VolumePin {
        /// The service's name.
        pub service: String,
        /// The node's ID.
        #[serde(rename = "NodeID")]
        pub node_id: String,
        /// The node's name.
        pub node: String,
        /// The node's state as in the Docker API, or `removed`.
        pub node_state: String,
    }

    /// A volume on one node.
    pub struct VolumeCopy {
        /// `local` or `shared`.
        pub scope: String,
        /// Increases when another copy takes over. Null if no task has used this one.
        pub generation: Option<u64>,
        /// When a task last used this copy, to within 30 s. Null if none has.
        pub last_used_at: Option<String>,
        /// The node's ID.
        #[serde(rename = "NodeID")]
        pub node_id: String,
        /// The node's name. Empty if the node was removed.
        pub node: String,
        /// The node's state as in the Docker API, or `removed`.
        pub node_state: String,
    }
}
