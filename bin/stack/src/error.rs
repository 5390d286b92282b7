//! Errors of operations on stacks, secrets and configs.

use crate::compose::ComposeError;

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
    File {
        errors: Vec<ComposeError>,
        /// Whether the file is invalid in itself, rather than in conflict with the cluster's state.
        is_invalid: bool,
    },
}

impl Error {
    /// A part of the stack file that conflicts with the cluster's state.
    pub(crate) fn conflict(error: ComposeError) -> Self {
        Self::File { errors: vec![error], is_invalid: false }
    }
}

impl From<ComposeError> for Error {
    fn from(error: ComposeError) -> Self {
        Self::File { errors: vec![error], is_invalid: true }
    }
}

pub type Result<T = (), E = Error> = std::result::Result<T, E>;
