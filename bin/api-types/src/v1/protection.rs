//! Types for the replicas and backups of volumes, and for `/shoal/v1/backup-destination`.

use super::responses;
use crate::object;

object! {
    /// A request to set the destination of backups, or to download a backup from one.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    DestinationRequest {
        /// `s3:https://HOST/BUCKET/PATH`, `sftp:USER@HOST:PATH`, `sftp://USER@HOST:PORT//PATH` or
        /// an absolute path.
        url: String,
        /// For S3.
        access_key_id: String,
        /// For S3.
        secret_access_key: String,
        /// For S3, if the server needs one.
        region: String,
        /// For S3, the server's root certificates as PEM, unless the system has them.
        ca: String,
        /// For SFTP, the private key in OpenSSH's format.
        ssh_key: String,
        /// For SFTP, the server's keys in the format of `known_hosts`.
        known_hosts: String,
        /// The time between two verifications, such as `12h`. The default is `1d`.
        verify_interval: String,
    }
}

object! {
    /// A request to start a service on a replica of its volumes.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    PromoteRequest {
        /// ID or name of the replica's node. If unset, the newest replica is chosen.
        node: String,
        /// Whether to promote although the volume's own node has the current data, or the replica
        /// is not consistent.
        force: bool,
        /// Whether to only return the result, without changing anything.
        dry_run: bool,
    }
}

object! {
    /// A command to run on a temporary copy of a backup.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    BackupRunRequest {
        /// The ID of a backup of one of the service's volumes, or a unique prefix. If unset, the newest
        /// backup is used.
        backup: String,
        /// The program and its arguments. Required.
        command: Vec<String>,
        /// Additional variables as `KEY=VALUE`.
        env: Vec<String>,
        /// The user, as `USER[:GROUP]`.
        user: String,
        /// The working directory.
        dir: String,
    }
}

object! {
    /// A request to restore a backup of a volume, or one path in it.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    VolumeRestoreRequest {
        /// The backup's ID, a unique prefix, or the name of a set-aside copy of the volume. If unset,
        /// the newest backup is restored.
        backup: String,
        /// The name of the new volume. If unset, it is the original name, with a suffix if that is
        /// in use. A path is then restored into the volume itself.
        name: String,
        /// ID or name of the node that gets the data. If unset, it is the volume's node if
        /// possible.
        node: String,
        /// Whether to replace the volume and those that were backed up with it, and to restart
        /// their tasks, or to replace only the path. The earlier data is kept under other names.
        replace: bool,
        /// Whether to replace data with a backup that is empty or not consistent.
        force: bool,
        /// Whether to only return the plan, without changing anything.
        dry_run: bool,
    }
}

responses! {
    /// The state of repeated work, such as the backups of one volume.
    pub struct WorkStatus {
        /// The time as of which the last successful attempt is up to date. Null if there was none.
        pub succeeded_at: Option<String>,
        /// Whether a first or requested attempt has yet to succeed.
        pub is_pending: bool,
        /// Bytes that the attempt in progress has copied, once it has run for a few seconds.
        pub copied_bytes: u64,
        /// The reason why the attempt in progress is waiting. Otherwise empty.
        pub waiting_for: String,
        /// The error of the last attempt. Empty if it has succeeded.
        pub error: String,
    }

    /// A node's copy of a volume that no task uses.
    pub struct VolumeReplica {
        /// The node's ID.
        #[serde(rename = "NodeID")]
        pub node_id: String,
        /// The node's name.
        pub node: String,
        /// The node's state as in the Docker API.
        pub node_state: String,
        /// Whether it is on the volume's own node, where it only serves for backups.
        pub is_local: bool,
        /// The replica's updates. It can be promoted once one has succeeded.
        pub status: WorkStatus,
        /// How long the containers were paused for the last update.
        pub pause_seconds: f64,
        /// Whether all files are from one moment. Null if that was not recorded.
        pub is_consistent: Option<bool>,
    }

    /// The result of promoting a replica.
    pub struct PromoteResponse {
        /// The volumes that are promoted together.
        pub volumes: Vec<String>,
        /// The ID of the replica's node.
        #[serde(rename = "NodeID")]
        pub node_id: String,
        /// The node's name.
        pub node: String,
        /// The time of the replica's recovery point.
        pub replicated_at: String,
        /// The time of writes that the replica lacks.
        pub lost_seconds: f64,
        /// Reasons not to rely on the data.
        pub warnings: Vec<String>,
        /// The services that start on the node.
        pub services: Vec<String>,
        /// The name under which the old node keeps the volume's data. Empty in a dry run.
        #[serde(default)]
        pub replaced_copy: String,
        /// The ID of that node.
        #[serde(default, rename = "ReplacedNodeID")]
        pub replaced_node_id: String,
    }

    /// A backup at the destination.
    pub struct VolumeBackup {
        /// The ID of restic's snapshot.
        #[serde(rename = "ID")]
        pub id: String,
        /// The volume's name.
        pub volume: String,
        /// The time of the recovery point.
        pub created_at: String,
        /// The size of the volume in bytes.
        pub size: u64,
        /// Whether all files are from one moment. Null if that was not recorded.
        pub is_consistent: Option<bool>,
    }

    /// One line of the response to a restore. The last one is finished or has an error.
    pub struct VolumeRestore {
        /// The backups that are restored.
        pub backups: Vec<VolumeBackup>,
        /// The set-aside copies that are restored instead of backups.
        #[serde(default)]
        pub copies: Vec<String>,
        /// The volume that gets each of them.
        pub volumes: Vec<String>,
        /// The name of the node that gets the data.
        pub node: String,
        /// Whether existing volumes are replaced.
        pub replaces: bool,
        /// Reasons not to rely on the data.
        pub warnings: Vec<String>,
        /// The services that restart with the data.
        pub services: Vec<String>,
        /// Bytes that the node has received.
        pub copied_bytes: u64,
        /// Whether the node has all the data. After a replacement, the volume shows the rest.
        pub is_finished: bool,
        /// The name under which the volume's earlier data is kept, once it is being replaced.
        #[serde(default)]
        pub replaced_copy: String,
        /// The ID of the node that has the earlier data, if the volume leaves it. Otherwise empty.
        #[serde(default, rename = "ReplacedNodeID")]
        pub replaced_node_id: String,
        /// The cause of a failure. Otherwise empty.
        pub error: String,
    }

    /// One line of the response to a command on a backup. The last one has an exit code or an error.
    pub struct BackupRun {
        /// The backups that the command sees. Only the first line has them.
        pub backups: Vec<VolumeBackup>,
        /// Bytes that the node has received.
        pub copied_bytes: u64,
        /// More of the command's standard output, in Base64.
        pub stdout: String,
        /// More of its standard error, in Base64.
        pub stderr: String,
        /// Null until the command has ended, and all of its output has been sent.
        pub exit_code: Option<i64>,
        /// The cause of a failure. Otherwise empty.
        pub error: String,
    }

    /// The destination of backups, without its credentials.
    pub struct BackupDestination {
        /// Empty if the cluster has no destination.
        pub url: String,
        /// The time between two verifications.
        pub verify_interval_seconds: u64,
        /// Whether the cluster stores no backups until it takes over the destination.
        pub is_read_only: bool,
        /// The uploads of the cluster's own backups.
        pub uploads: WorkStatus,
        /// The verifications of all backups.
        pub verification: WorkStatus,
        /// The removal of expired backups.
        pub retention: WorkStatus,
    }

    /// The data of a volume that the loss of its node would cost.
    pub struct VolumeLoss {
        /// The volume's name, or the source of an unprotected bind mount.
        pub volume: String,
        /// Describes the lost writes and the remaining copies.
        pub message: String,
    }
}
