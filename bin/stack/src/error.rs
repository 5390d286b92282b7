//! Errors of operations on stacks, secrets and configs.

use crate::compose::{ComposeError, ComposeErrors};

/// Why an operation failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The API returned an error status.
    #[error("{message}")]
    Rejected { status: u16, message: String },
    /// A request got no usable response.
    #[error(transparent)]
    Transport(Box<dyn std::error::Error + Send + Sync>),
    #[error("{0}")]
    Failed(String),
    /// The stack file cannot be deployed.
    #[error("{}Nothing was changed.", errors.iter().map(|error| format!("{error}\n")).collect::<String>())]
    File { errors: Vec<ComposeError>, cause: Cause },
}

/// Why a stack file cannot be deployed. Of several causes, the greatest is reported.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// The file conflicts with the cluster's state.
    #[default]
    Conflict,
    /// The user lacks a permission.
    Denied,
    /// The file is invalid in itself.
    Invalid,
}

impl Cause {
    /// Classifies the HTTP status with which a part of the stack file was rejected.
    pub(crate) fn of_status(status: u16) -> Self {
        match status {
            400 => Self::Invalid,
            403 => Self::Denied,
            _ => Self::Conflict,
        }
    }
}

impl Error {
    /// A part of the stack file that conflicts with the cluster's state.
    pub(crate) fn conflict(error: ComposeError) -> Self {
        Self::File { errors: vec![error], cause: Cause::Conflict }
    }
}

impl From<ComposeError> for Error {
    fn from(error: ComposeError) -> Self {
        Self::File { errors: vec![error], cause: Cause::Invalid }
    }
}

impl From<ComposeErrors> for Error {
    fn from(ComposeErrors(errors): ComposeErrors) -> Self {
        Self::File { errors, cause: Cause::Invalid }
    }
}

pub type Result<T = (), E = Error> = std::result::Result<T, E>;
