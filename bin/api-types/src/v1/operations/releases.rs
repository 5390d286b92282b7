//! The releases of stacks.

use super::{Failure, NOT_A_MANAGER, failure};
use crate::Empty;
use crate::v1::operation::operations;
use crate::v1::{
    Release, ReleaseAccepted, ReleaseRequest, ReleaseSource, RenderedRelease, RollbackRequest,
    RollbackTarget, StackSummary, StackVariables, StoredStack,
};

const NO_RELEASE: Failure = failure(404, "The release does not exist, or is no longer retained.");
const REJECTED: Failure = failure(400, "The release is invalid. `Rejections` names the objects.");
const DENIED: Failure = failure(403, "The stack's tenant may not have this release.");
const CONFLICT: Failure = failure(409, "The release conflicts with the state of the cluster.");
const OUTDATED: Failure = failure(412, "Another release or change of the variables came first.");

operations! {
    const RELEASES;

    /// List the stacks with their latest releases.
    ListStacks: Get "/stacks" {
        access: View,
        response: Vec<StackSummary>,
        errors: [NOT_A_MANAGER],
    }

    /// List the stacks that have only stored settings or variables, and no services or releases.
    ListRemovedStacks: Get "/removed-stacks" {
        access: View,
        response: Vec<StoredStack>,
        errors: [NOT_A_MANAGER],
    }

    /// Get the stored settings of a stack, and the names of its variables.
    InspectStack: Get "/stacks/{name}" {
        access: View,
        path: {
            /// The stack's name.
            name,
        },
        response: StoredStack,
        errors: [NOT_A_MANAGER],
    }

    /// Delete the stored settings and variables of a stack.
    RemoveStack: Delete "/stacks/{name}" {
        access: Deploy,
        path: {
            /// The stack's name.
            name,
        },
        response: Empty,
        errors: [failure(404, "The stack has no record."), failure(409, "The stack has releases."), NOT_A_MANAGER],
    }

    /// Get the variables of a stack with their values. Its previews share those of `STACK-preview`.
    GetVariables: Get "/stacks/{name}/variables" {
        access: Deploy,
        path: {
            /// The stack's name.
            name,
        },
        response: StackVariables,
        errors: [NOT_A_MANAGER],
    }

    /// Replace the variables of a stack. Its services get them with the next release.
    PutVariables: Put "/stacks/{name}/variables" {
        access: Deploy,
        path: {
            /// The stack's name.
            name,
        },
        request: StackVariables,
        response: Empty,
        errors: [failure(400, "A name is invalid, or the values are too large."), OUTDATED, NOT_A_MANAGER],
    }

    /// Submit a release of a stack. It is accepted or rejected as a whole.
    SubmitRelease: Post "/stacks/{name}/releases" {
        access: Deploy,
        path: {
            /// The stack's name.
            name,
        },
        request: ReleaseRequest,
        response: ReleaseAccepted,
        errors: [REJECTED, DENIED, CONFLICT, OUTDATED, NOT_A_MANAGER],
    }

    /// List the retained releases of a stack, newest first.
    ListReleases: Get "/stacks/{name}/releases" {
        access: View,
        path: {
            /// The stack's name.
            name,
        },
        response: Vec<Release>,
        errors: [failure(404, "The stack has neither releases nor services."), NOT_A_MANAGER],
    }

    /// Cancel and remove all releases of a stack. Its services are kept.
    RemoveReleases: Delete "/stacks/{name}/releases" {
        access: Deploy,
        path: {
            /// The stack's name.
            name,
        },
        response: Empty,
        errors: [
            failure(404, "The stack has no releases."),
            failure(409, "The stack has a Git source."),
            NOT_A_MANAGER
        ],
    }

    /// Remove a preview with everything that it owns, including its volumes.
    RemovePreview: Delete "/stacks/{name}/previews/{preview}" {
        access: Deploy,
        path: {
            /// The name of the stack that has previews.
            name,
            /// The preview's name.
            preview,
        },
        response: Empty,
        errors: [failure(404, "The stack has no such preview."), NOT_A_MANAGER],
    }

    /// Get a release with its steps and changes.
    InspectRelease: Get "/stacks/{name}/releases/{number}" {
        access: View,
        path: {
            /// The stack's name.
            name,
            /// The release's number, or `latest`.
            number,
        },
        response: Release,
        errors: [NO_RELEASE, NOT_A_MANAGER],
    }

    /// Get the stack file of a release.
    GetReleaseSource: Get "/stacks/{name}/releases/{number}/source" {
        access: Deploy,
        path: {
            /// The stack's name.
            name,
            /// The release's number, or `latest`.
            number,
        },
        response: ReleaseSource,
        errors: [failure(404, "The release does not exist, or has no stack file."), NOT_A_MANAGER],
    }

    /// Get the Compose project of a release before interpolation, and the resulting specs.
    GetReleaseInput: Get "/stacks/{name}/releases/{number}/input" {
        access: Deploy,
        path: {
            /// The stack's name.
            name,
            /// The release's number, or `latest`.
            number,
        },
        response: RenderedRelease,
        errors: [failure(404, "The release does not exist, or has no input."), NOT_A_MANAGER],
    }

    /// Get the target of a rollback, and the names of the variables that it would change.
    InspectRollback: Get "/stacks/{name}/rollback" {
        access: View,
        path: {
            /// The stack's name.
            name,
        },
        query: {
            /// The release's number. Defaults to the last successful release before the deployed one.
            to: Option<String>,
        },
        response: RollbackTarget,
        errors: [NO_RELEASE, failure(409, "There is no such successful release."), NOT_A_MANAGER],
    }

    /// Submit an earlier release of a stack as a new one, without its migrations.
    RollBackStack: Post "/stacks/{name}/rollback" {
        access: Deploy,
        path: {
            /// The stack's name.
            name,
        },
        request: RollbackRequest,
        response: ReleaseAccepted,
        errors: [REJECTED, DENIED, NO_RELEASE, CONFLICT, NOT_A_MANAGER],
    }

    /// Stop the active release of a stack, and the one that waits for it. Returns the active one.
    CancelRelease: Post "/stacks/{name}/cancel" {
        access: Deploy,
        path: {
            /// The stack's name.
            name,
        },
        response: Release,
        errors: [NO_RELEASE, failure(409, "No release is in progress."), NOT_A_MANAGER],
    }
}
