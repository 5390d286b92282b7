//! CLI errors and their exit codes.

use crate::client::ClientError;

/// Error returned by a CLI command.
#[derive(Debug, thiserror::Error)]
pub enum CliError {
    /// The operation failed. Exit code 1.
    #[error("{0}")]
    Failed(String),
    /// The arguments are invalid. Exit code 2.
    #[error("{0}")]
    Usage(String),
    /// The change was submitted but had not converged when the command stopped waiting. Exit
    /// code 3.
    #[error("{0}")]
    NotConverged(String),
    /// The change was submitted but is stuck: tasks keep failing or cannot make progress. Exit
    /// code 4.
    #[error("{0}")]
    GaveUp(String),
    /// Exit with this code without printing an error, for example to pass on the exit code of
    /// `shoal exec`.
    #[error("the command exited with code {0}")]
    Exited(u8),
    /// The node was unreachable or returned an error. Exit code 1.
    #[error(transparent)]
    Client(#[from] ClientError),
}

impl CliError {
    #[must_use]
    pub fn code(&self) -> u8 {
        match self {
            Self::Failed(_) | Self::Client(_) => 1,
            Self::Usage(_) => 2,
            Self::NotConverged(_) => 3,
            Self::GaveUp(_) => 4,
            Self::Exited(code) => *code,
        }
    }

    pub(crate) fn failed(message: impl std::fmt::Display) -> Self {
        Self::Failed(message.to_string())
    }
}

/// Result type of all commands.
pub type Outcome<T = ()> = Result<T, CliError>;
