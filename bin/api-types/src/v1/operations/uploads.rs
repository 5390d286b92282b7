//! The images and project files of stacks that no registry has.

use super::{Failure, INVALID, NOT_A_MANAGER, failure};
use crate::Empty;
use crate::v1::operation::operations;
use crate::v1::{BuildQuery, Upload, UploadBytes, UploadQuery, UploadStatus};

const DENIED: Failure = failure(403, "The stack belongs to another tenant, or its quota is exceeded.");

operations! {
    const UPLOADS;

    /// Have a node free space for a build, and check that it has enough. This permits the node to prune
    /// its engine's unused build cache. Only administrators and Git sources with a build node may do this.
    CheckBuild: Post "/builds/check" {
        access: Deploy,
        request: BuildQuery,
        response: Empty,
        errors: [
            failure(404, "The node does not exist."),
            failure(409, "The node's disk is nearly full."),
            NOT_A_MANAGER,
        ],
        is_change: false,
    }

    /// Ask which parts of an image a stack lacks. An image that it has is kept for the next release.
    CheckUpload: Post "/stacks/{name}/uploads/check" {
        access: Deploy,
        path: {
            /// The stack's name.
            name,
        },
        request: UploadQuery,
        response: UploadStatus,
        errors: [INVALID, DENIED, NOT_A_MANAGER],
        is_change: false,
    }

    /// Upload an image or project files. Returns once two managers have it, if two are ready.
    CreateUpload: Post "/stacks/{name}/uploads" {
        access: Deploy,
        path: {
            /// The stack's name.
            name,
        },
        query: {
            /// The digest of the image's configuration. Required.
            id: Option<String>,
            /// The upload whose leading layers the archive may omit, as returned by the check.
            base: Option<String>,
        },
        upload: UploadBytes,
        response: Upload,
        errors: [
            failure(400, "The archive is invalid."),
            DENIED,
            failure(412, "The manager lacks an omitted layer. Send all layers."),
            NOT_A_MANAGER,
        ],
    }
}
