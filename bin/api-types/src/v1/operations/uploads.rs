//! The images and project files of stacks that no registry has.

use super::{Failure, INVALID, NOT_A_MANAGER, failure};
use crate::v1::operation::operations;
use crate::v1::{Upload, UploadBytes, UploadQuery, UploadStatus};

const DENIED: Failure = failure(403, "The stack belongs to another tenant, or its quota is exceeded.");

operations! {
    const UPLOADS;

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
