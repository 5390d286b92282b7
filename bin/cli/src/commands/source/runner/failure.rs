//! Distinguishes the failures that are retried from those that need a new commit.

use std::io;

use crate::error::CliError;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Failure {
    /// The next poll tries again.
    #[error("{0}")]
    Temporary(String),
    /// The commit is at fault.
    #[error("{0}")]
    Broken(String),
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Temporary(format!("failed to process the commit: {error}"))
    }
}

impl From<CliError> for Failure {
    fn from(error: CliError) -> Self {
        Self::Temporary(error.to_string())
    }
}
