//! The Git sources of stacks.

use super::{Failure, INVALID, NOT_A_MANAGER, failure};
use crate::Empty;
use crate::v1::operation::operations;
use crate::v1::{GitSource, SourceAccepted, SourceImage, SourceReport, SourceRequest};

const NO_SOURCE: Failure = failure(404, "The source does not exist.");
const CONFLICT: Failure = failure(409, "Remote access is disabled, or the stack cannot have this source.");

operations! {
    const SOURCES;

    /// List the Git sources.
    ListSources: Get "/sources" {
        access: View,
        response: Vec<GitSource>,
        errors: [NOT_A_MANAGER],
    }

    /// Get a Git source.
    InspectSource: Get "/sources/{name}" {
        access: View,
        path: {
            /// The source's name.
            name,
        },
        response: GitSource,
        errors: [NO_SOURCE, NOT_A_MANAGER],
    }

    /// Create or replace a Git source with its service, tenant and user.
    PutSource: Put "/sources/{name}" {
        access: Administer,
        path: {
            /// The source's name.
            name,
        },
        request: SourceRequest,
        response: SourceAccepted,
        errors: [INVALID, CONFLICT, NOT_A_MANAGER],
    }

    /// Remove a Git source. The stack that it has deployed stays.
    RemoveSource: Delete "/sources/{name}" {
        access: Administer,
        path: {
            /// The source's name.
            name,
        },
        response: Empty,
        errors: [NO_SOURCE, NOT_A_MANAGER],
    }

    /// Make a Git source deploy its newest commits again, also after a rollback.
    ResumeSource: Post "/sources/{name}/resume" {
        access: Deploy,
        path: {
            /// The source's name.
            name,
        },
        response: GitSource,
        errors: [NO_SOURCE, NOT_A_MANAGER],
    }

    /// Record a poll. Only the source itself may do this.
    ReportSource: Post "/sources/{name}/report" {
        access: Deploy,
        path: {
            /// The source's name.
            name,
        },
        request: SourceReport,
        response: Empty,
        errors: [INVALID, NO_SOURCE, failure(429, "The source reports too often."), NOT_A_MANAGER],
        is_change: false,
    }

    /// Replace the image of a Git source's service.
    SetSourceImage: Put "/sources/{name}/image" {
        access: Administer,
        path: {
            /// The source's name.
            name,
        },
        request: SourceImage,
        response: Empty,
        errors: [INVALID, NO_SOURCE, NOT_A_MANAGER],
    }
}
