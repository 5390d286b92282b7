//! Messages for the moves, replicas and backups of volumes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use shoal_model::fields::{InfoSince, Since, VariantSince};
use shoal_model::labels::Labels;
use shoal_model::{ContainerSpec, DrillId, ImageUser, MoveId, NodeId, TaskId, VolumeStamp};
use shoal_state::backup::BackupKey;
use shoal_state::protection::{Destination, RecoveryPoint, Takeover};
use shoal_state::storage::{
    CheckoutCheck, CopyOwner, CopyPass, DrillCheck, DrillCommand, PathMove, PathOutcome, PointDigest,
    Preflight, Round, ScratchVolume, TaskImage, VolumeError,
};

/// A random value that the leader gives to the source and the target for one pass or round. The
/// target presents it when it connects.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeTicket(pub u128);

impl std::fmt::Debug for VolumeTicket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("VolumeTicket(..)")
    }
}

/// A manager's request that concerns the volumes of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeCall {
    /// Allows `target` to read one pass of a volume.
    Allow {
        pass: CopyPass,
        target: NodeId,
        ticket: VolumeTicket,
    },
    /// Fetches one pass from `source`, which listens on `addr`.
    Receive {
        pass: CopyPass,
        source: NodeId,
        addr: String,
        ticket: VolumeTicket,
    },
    Publish {
        id: MoveId,
        volume: String,
    },
    /// Keeps a copy that is newer than `pinned`, which the managers may have forgotten.
    Discard {
        id: MoveId,
        volume: String,
        pinned: Option<VolumeStamp>,
    },
    /// Fails for a copy that has a stamp and is not sealed.
    Retire {
        volume: String,
        new_name: String,
    },
    /// Fetches the image and the project files of a task that the node is about to get.
    FetchImage {
        task: TaskId,
        container: Box<ContainerSpec>,
        #[serde(with = "InfoSince::<5>")]
        user: ImageUser,
        #[serde(with = "Since::<5>")]
        check: Option<CheckoutCheck>,
    },
    Seal {
        volume: String,
    },
    /// Starts the staged copy of a move from the node's replica.
    Seed {
        id: MoveId,
        volume: String,
    },
    /// Allows the target of a round to read it.
    AllowRound {
        round: Round,
        ticket: VolumeTicket,
    },
    /// Fetches a round from `source`, which listens on `addr` and may be the node itself.
    ReceiveRound {
        round: Round,
        source: NodeId,
        addr: String,
        ticket: VolumeTicket,
    },
    TakeOver {
        volume: String,
        takeover: Takeover,
        labels: Labels,
    },
    /// Renames a copy. Fails unless it is an earlier generation of `current`.
    Supersede {
        volume: String,
        current: VolumeStamp,
        new_name: String,
    },
    RemoveReplica {
        volume: String,
        keeps_data: bool,
    },
    Measure {
        volume: String,
    },
    /// Responds with `PointLost` unless the node has a recovery point of the volume.
    CheckReplica {
        volume: String,
    },
    /// Responds with one archive of each replica, in this order.
    ExportReplicas {
        volumes: Vec<String>,
    },
    /// Creates a volume from the archive that the caller sends as `VolumeData` frames. An empty
    /// frame ends it.
    Import {
        id: MoveId,
        volume: String,
        #[serde(with = "Since::<4>")]
        labels: Labels,
    },
    /// Has a manager check that it can use a destination of backups.
    CheckDestination {
        destination: Box<Destination>,
        key: BackupKey,
    },
    /// Responds with the archive of a volume as `VolumeData` frames.
    Export {
        volume: String,
        is_live: bool,
    },
    /// Like `Import`, for a drill. The node removes the volume unless another call follows soon.
    ImportScratch(ScratchVolume),
    /// Runs the checks, and removes the drill's volumes. Responds with `Done` or `CheckFailed`.
    Drill {
        id: DrillId,
        checks: Vec<DrillCheck>,
    },
    /// Deletes a copy. Fails unless it has the identity and the generation of `stamp`.
    Delete {
        volume: String,
        stamp: Option<VolumeStamp>,
    },
    /// Checks that the node can take over volumes. Since version 0.4.
    Preflight(Preflight),
    /// Like `ExportReplicas`, but responds with the list of each replica's files, and then with the
    /// data that the caller requests in `VolumeData` frames. Since 0.4.
    ServeReplicas {
        volumes: Vec<String>,
    },
    /// Asks a volume's node for the `Digests` of the last points sent to `target`. Since 0.4.
    SentDigests {
        volume: String,
        target: NodeId,
    },
    /// Notifies a volume's node that the replica on `target` is damaged. Since 0.4.
    DistrustReplica {
        volume: String,
        target: NodeId,
    },
    /// Responds with `Moved`. Since 0.4.
    MovePath(PathMove),
    /// Responds with `Owner`. Since 0.4.
    Owner {
        volume: String,
        stack: String,
    },
    /// Copies the replica of each volume to a new volume with the given name.
    KeepReplicas(#[serde(with = "VariantSince::<5>")] BTreeMap<String, String>),
    /// Like `Drill`, but responds with the command's output as `VolumeData` frames, and with `Exited`.
    RunInDrill(#[serde(with = "VariantSince::<5>")] Box<DrillCommand>),
}

impl From<TaskImage> for VolumeCall {
    fn from(TaskImage { task, container, user, check }: TaskImage) -> Self {
        Self::FetchImage { task, container: Box::new(container), user, check }
    }
}

/// The result of a [`VolumeCall`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeOutcome {
    Done,
    /// The size of a volume, in bytes.
    Size(u64),
    /// The new point of each volume of a round.
    Points(Vec<RecoveryPoint>),
    /// The target of a round lacks a point on which the managers count.
    PointLost,
    /// Why a backup has not passed its drill.
    CheckFailed(String),
    Digests(Vec<PointDigest>),
    Moved(PathOutcome),
    Owner(CopyOwner),
    /// The exit code of a command.
    Exited(#[serde(with = "VariantSince::<5>")] i64),
}

/// A node's response to a [`VolumeCall`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeReply {
    /// The bytes received for this call so far. It is sent after each second without another reply.
    Progress(u64),
    /// Starts an archive, whose bytes follow as `VolumeData` frames.
    Archive(RecoveryPoint),
    Finished(Result<VolumeOutcome, VolumeError>),
}
