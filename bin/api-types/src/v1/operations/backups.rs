//! Backups of the cluster's state, and their restore.

use super::{Failure, NOT_A_MANAGER, failure};
use crate::Empty;
use crate::v1::operation::operations;
use crate::v1::{
    BACKUP_KEY_HEADER, Backup, BackupBytes, BackupContents, BackupKey, BackupKeyRequest, BackupList,
    RestoreStatus, ResumeRequest,
};

const DAMAGED: Failure = failure(400, "The backup is damaged, or the key is wrong.");

operations! {
    const BACKUPS;

    /// List this manager's backups.
    ListBackups: Get "/backups" {
        access: Administer,
        response: BackupList,
        errors: [NOT_A_MANAGER],
    }

    /// Take a backup.
    CreateBackup: Post "/backups" {
        access: Administer,
        response: Backup,
        errors: [failure(409, "The cluster has no backup key."), NOT_A_MANAGER],
    }

    /// Download a backup.
    DownloadBackup: Get "/backups/{name}" {
        access: Confidential,
        path: {
            /// The backup's name.
            name,
        },
        response: BackupBytes,
        errors: [failure(404, "The backup does not exist."), NOT_A_MANAGER],
    }

    /// Get, create or rotate the backup key.
    GetBackupKey: Post "/backup-key" {
        access: Administer,
        request: BackupKeyRequest,
        response: BackupKey,
        errors: [NOT_A_MANAGER],
    }

    /// Verify a backup.
    VerifyBackup: Post "/restore/verify" {
        access: Administer,
        headers: {
            /// The backup key.
            key = BACKUP_KEY_HEADER,
        },
        upload: BackupBytes,
        response: BackupContents,
        errors: [DAMAGED],
    }

    /// Restore a cluster on this node.
    RestoreBackup: Post "/restore" {
        access: Administer,
        headers: {
            /// The backup key.
            key = BACKUP_KEY_HEADER,
        },
        query: {
            /// The address of a node that is in no cluster.
            advertise: Option<String>,
        },
        upload: BackupBytes,
        response: BackupContents,
        errors: [DAMAGED, failure(409, "The cluster has a leader, or this node cannot become its manager.")],
    }

    /// Get the progress of the last restore.
    GetRestoreStatus: Get "/restore" {
        access: Administer,
        response: RestoreStatus,
        errors: [NOT_A_MANAGER],
    }

    /// Follow a restored cluster.
    FollowRestore: Post "/restore/follow" {
        access: Administer,
        response: Empty,
        errors: [
            failure(409, "No restored cluster is waiting for this node."),
            failure(503, "The node is in no cluster."),
        ],
    }

    /// Release held services and nodes.
    ResumeAfterRestore: Post "/restore/resume" {
        access: Administer,
        request: ResumeRequest,
        response: RestoreStatus,
        errors: [failure(409, "An object is not held."), NOT_A_MANAGER],
    }
}
