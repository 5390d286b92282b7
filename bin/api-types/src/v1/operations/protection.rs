//! The backup destination, and the replicas and backups of volumes.

use super::{Failure, NOT_A_MANAGER, failure};
use crate::Empty;
use crate::v1::operation::operations;
use crate::v1::{
    BACKUP_KEY_HEADER, BackupBytes, BackupDestination, BackupRun, BackupRunRequest, DestinationRequest,
    DrillRequest, DrillResponse, Lines, PathRestore, PromoteRequest, PromoteResponse, VolumeBackup,
    VolumeFiles, VolumeRestore, VolumeRestoreRequest,
};

const UNUSABLE: Failure = failure(400, "The request is invalid, or the destination cannot be used.");
const MISSING: Failure = failure(404, "The volume, the node or the backup does not exist.");
const UNPREPARED: Failure =
    failure(409, "The volume or the cluster lacks a requirement, such as a replica or a destination.");

operations! {
    const PROTECTION;

    /// Get the destination of backups.
    GetBackupDestination: Get "/backup-destination" {
        access: Administer,
        response: BackupDestination,
        errors: [UNUSABLE, MISSING, UNPREPARED, NOT_A_MANAGER],
    }

    /// Check and set the destination.
    SetBackupDestination: Post "/backup-destination" {
        access: Administer,
        request: DestinationRequest,
        response: BackupDestination,
        errors: [UNUSABLE, MISSING, UNPREPARED, NOT_A_MANAGER],
    }

    /// Stop using the destination.
    RemoveBackupDestination: Delete "/backup-destination" {
        access: Administer,
        response: BackupDestination,
        errors: [UNUSABLE, MISSING, UNPREPARED, NOT_A_MANAGER],
    }

    /// Make this cluster the only writer of the destination, and request all backups.
    TakeOverBackupDestination: Post "/backup-destination/takeover" {
        access: Administer,
        response: BackupDestination,
        errors: [UNUSABLE, MISSING, UNPREPARED, NOT_A_MANAGER],
    }

    /// Request an upload of a new cluster backup.
    UploadBackup: Post "/backup-destination/upload" {
        access: Administer,
        response: BackupDestination,
        errors: [UNUSABLE, MISSING, UNPREPARED, NOT_A_MANAGER],
    }

    /// Request a verification of all data.
    VerifyBackups: Post "/backup-destination/verify" {
        access: Administer,
        response: BackupDestination,
        errors: [UNUSABLE, MISSING, UNPREPARED, NOT_A_MANAGER],
    }

    /// Download the newest cluster backup from a destination, on any node.
    DownloadOffsiteBackup: Post "/restore/download" {
        access: Administer,
        headers: {
            /// The backup key.
            key = BACKUP_KEY_HEADER,
        },
        query: {
            /// The ID of another backup, or a unique prefix.
            id: Option<String>,
        },
        request: DestinationRequest,
        response: BackupBytes,
        errors: [UNUSABLE, MISSING, UNPREPARED, NOT_A_MANAGER],
    }

    /// List the backups of volumes.
    ListVolumeBackups: Get "/volume-backups" {
        access: Deploy,
        query: {
            /// Lists only the backups of this volume.
            volume: Option<String>,
        },
        response: Vec<VolumeBackup>,
        errors: [UNUSABLE, MISSING, UNPREPARED, NOT_A_MANAGER],
    }

    /// Request a backup of a volume.
    BackUpVolume: Post "/volumes/{name}/backup" {
        access: Deploy,
        path: {
            /// The volume's name.
            name,
        },
        response: Empty,
        errors: [UNUSABLE, MISSING, UNPREPARED, NOT_A_MANAGER],
    }

    /// Request a drill, which tests a volume's backup.
    DrillVolume: Post "/volumes/{name}/drill" {
        access: Administer,
        path: {
            /// The volume's name.
            name,
        },
        request: DrillRequest,
        response: DrillResponse,
        errors: [UNUSABLE, MISSING, UNPREPARED, NOT_A_MANAGER],
    }

    /// Run a command in an isolated container of a service, on a temporary copy of a backup.
    RunOnBackup: Post "/services/{name}/backup-runs" {
        access: Administer,
        path: {
            /// The service's name or full ID.
            name,
        },
        request: BackupRunRequest,
        response: Lines<BackupRun>,
        errors: [UNUSABLE, MISSING, UNPREPARED, NOT_A_MANAGER],
    }

    /// Start a volume's services on a replica.
    PromoteReplica: Post "/volumes/{name}/promote" {
        access: Administer,
        path: {
            /// The volume's name.
            name,
        },
        request: PromoteRequest,
        response: PromoteResponse,
        errors: [UNUSABLE, MISSING, UNPREPARED, NOT_A_MANAGER],
    }

    /// Restore a backup of a volume, with one line of JSON each second.
    RestoreVolume: Post "/volumes/{name}/restore" {
        access: Administer,
        path: {
            /// The volume's name.
            name,
        },
        request: VolumeRestoreRequest,
        response: Lines<VolumeRestore>,
        errors: [UNUSABLE, MISSING, UNPREPARED, NOT_A_MANAGER],
    }

    /// List the files in a backup of a volume.
    ListVolumeFiles: Get "/volumes/{name}/backup-files" {
        access: Administer,
        path: {
            /// The volume's name.
            name,
        },
        query: {
            /// The backup's ID, or a unique prefix. The default is the newest backup.
            backup: Option<String>,
            /// A file or directory within the volume. The default is its root.
            path: Option<String>,
            /// Also lists the entries of subdirectories.
            recursive: bool,
        },
        response: VolumeFiles,
        errors: [UNUSABLE, MISSING, UNPREPARED, NOT_A_MANAGER],
    }

    /// Restore one file or directory of a volume, with one line of JSON each second.
    RestoreVolumePath: Post "/volumes/{name}/restore-path" {
        access: Administer,
        path: {
            /// The volume's name.
            name,
        },
        query: {
            /// The file or directory within the volume. Required.
            path: Option<String>,
        },
        request: VolumeRestoreRequest,
        response: Lines<PathRestore>,
        errors: [UNUSABLE, MISSING, UNPREPARED, NOT_A_MANAGER],
    }
}
