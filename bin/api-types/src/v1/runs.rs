//! Types for one-off commands.

use super::responses;
use crate::object;

object! {
    /// A command to run with the settings of a service. Unset fields keep the service's values.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    RunRequest {
        /// The arguments of the entrypoint. Required if the service mounts persistent data.
        command: Vec<String>,
        /// Replaces the entrypoint, and discards the service's arguments.
        entrypoint: Vec<String>,
        /// Additional variables as `KEY=VALUE`.
        env: Vec<String>,
        /// The user, as `USER[:GROUP]`.
        user: String,
        /// The working directory.
        dir: String,
        /// Whether the command gets a terminal.
        tty: bool,
        /// Whether the client sends input.
        stdin: bool,
        /// Whether the command starts at once and needs no client.
        detach: bool,
    }
}

responses! {
    /// The status of a one-off command.
    pub struct Run {
        /// The name of its job. Removing that service stops the command.
        pub name: String,
        /// `pending`, `ready` (the client can attach), `running` or `ended`.
        pub state: String,
        /// The name of its container. Empty until it has a task.
        pub container: String,
        /// What it waits for, or why it has failed. Empty if the exit code says it all.
        pub message: String,
        /// Null unless the command has exited by itself.
        pub exit_code: Option<i64>,
    }
}

impl Run {
    pub const PENDING: &str = "pending";
    pub const READY: &str = "ready";
    pub const RUNNING: &str = "running";
    pub const ENDED: &str = "ended";
}
