//! One-off commands.

use super::{Failure, INVALID, NOT_A_MANAGER, failure};
use crate::v1::operation::operations;
use crate::v1::{Run, RunRequest};

const NO_SERVICE: Failure = failure(404, "The service does not exist.");

operations! {
    const RUNS;

    /// Create a job that runs one command with the settings of a service.
    CreateRun: Post "/services/{name}/runs" {
        access: Deploy,
        path: {
            /// The service's name or full ID.
            name,
        },
        request: RunRequest,
        response: Run,
        errors: [INVALID, NO_SERVICE, NOT_A_MANAGER],
    }

    /// Wait up to five seconds for a command's state to change. Unless it is detached, the command
    /// is removed a minute after the last of these requests.
    WaitForRun: Post "/runs/{name}/wait" {
        access: Deploy,
        path: {
            /// The name of the command's job.
            name,
        },
        query: {
            /// The state that the client has seen last.
            state: Option<String>,
            /// Start the command, because the client has attached to its container.
            start: bool,
        },
        response: Run,
        errors: [failure(404, "The job does not exist."), NOT_A_MANAGER],
        is_change: false,
    }
}
