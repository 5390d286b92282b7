//! CLI errors and their exit codes.

use std::ffi::OsString;

use hyper::StatusCode;
use shoal_api_types::terms;
use shoal_api_types::v1::{ErrorResponse, Rejection};
use shoal_stack::api::plain;

/// The exit code with which a confined deployment asks its source to try the commit again.
pub(crate) const EXIT_TEMPORARY: u8 = 75;

/// Error returned by a CLI command.
#[derive(Debug, thiserror::Error)]
pub enum CliError {
    /// The operation failed. Exit code 1.
    #[error("{0}")]
    Failed(String),
    /// The operation failed, but may succeed later with the same input. Exit code 1.
    #[error("{0}")]
    Temporary(String),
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
            Self::Failed(_) | Self::Temporary(_) | Self::Client(_) => 1,
            Self::Usage(_) => 2,
            Self::NotConverged(_) => 3,
            Self::GaveUp(_) => 4,
            Self::Exited(code) => *code,
        }
    }

    /// Returns whether the same command may succeed later.
    pub(crate) fn is_temporary(&self) -> bool {
        match self {
            Self::Client(ClientError::Rejected { status, .. }) => {
                matches!(*status, 401 | 408 | 412 | 429 | 500..)
            }
            Self::Client(ClientError::Unreachable { .. } | ClientError::InvalidResponse { .. })
            | Self::Temporary(_) => true,
            _ => false,
        }
    }

    /// Returns whether the user's role does not allow the request.
    pub(crate) const fn is_forbidden(&self) -> bool {
        matches!(self, Self::Client(ClientError::Rejected { status: 403, .. }))
    }

    /// Returns whether another release or edit of a stack has come first.
    pub(crate) const fn is_outdated(&self) -> bool {
        matches!(self, Self::Client(ClientError::Rejected { status: 412, .. }))
    }

    /// Returns the message without the paths of API fields. `args` is the command line.
    pub(crate) fn in_user_terms(&self, args: &[OsString]) -> String {
        let Self::Client(ClientError::Rejected { message, .. }) = self else {
            return terms::reword(&self.to_string());
        };

        let args: Vec<String> = args.iter().map(|arg| arg.to_string_lossy().into_owned()).collect();
        // The daemon quotes Docker's commands in the errors that it shares with Swarm.
        terms::reword_error(&message.replace("\"docker swarm ", "\"shoal cluster "), &args)
    }

    /// Names the action that has failed. A temporary error remains one.
    pub(crate) fn failed_to(self, action: &str) -> Self {
        let message = format!("failed to {action}: {}", self.in_user_terms(&[]));
        if self.is_temporary() { Self::Temporary(message) } else { Self::Failed(message) }
    }

    pub(crate) fn failed(message: impl std::fmt::Display) -> Self {
        Self::Failed(message.to_string())
    }
}

/// Result type of all commands.
pub type Outcome<T = ()> = Result<T, CliError>;

/// Error returned by a failed API request.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error("cannot reach the node at {host}: {why}\n{hint}")]
    Unreachable { host: String, why: String, hint: String },
    /// The node returned an error status.
    #[error("{message}")]
    Rejected {
        /// HTTP status.
        status: u16,
        message: String,
    },
    /// The node rejected a release, with a reason for each object.
    #[error("{message}")]
    ReleaseRejected { message: String, rejections: Vec<Rejection> },
    #[error("unexpected response from the node at {host}: {why}")]
    InvalidResponse { host: String, why: String },
}

impl ClientError {
    /// Returns whether the status was 404.
    pub(crate) fn is_not_found(&self) -> bool {
        matches!(self, Self::Rejected { status: 404, .. })
    }

    pub(crate) fn is_unreachable(&self) -> bool {
        matches!(self, Self::Unreachable { .. })
    }
}

pub(crate) fn rejected(status: StatusCode, body: &[u8]) -> ClientError {
    let ErrorResponse { message, rejections } = serde_json::from_slice(body).unwrap_or_default();
    if !rejections.is_empty() {
        return ClientError::ReleaseRejected { message, rejections };
    }

    let message = Some(message).filter(|message| !message.is_empty()).unwrap_or_else(|| {
        let text = String::from_utf8_lossy(body);
        let text: String = text.trim().chars().take(400).collect();
        if text.is_empty() { format!("the node returned {status}") } else { text }
    });
    ClientError::Rejected { status: status.as_u16(), message: plain(&message).to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_of_the_api_start_with_a_field() {
        let rejected = CliError::from(ClientError::Rejected { status: 400, message: "ExpiresIn: a".into() });

        assert_eq!(rejected.in_user_terms(&["--expires-in".into()]), "--expires-in: a");
        assert_eq!(CliError::failed("Dockerfile: a").in_user_terms(&[]), "Dockerfile: a");
    }

    #[test]
    fn swarm_commands_in_errors_become_those_of_shoal() {
        let message = r#"Use "docker swarm init" or "docker swarm join""#.to_owned();
        let rejected = CliError::from(ClientError::Rejected { status: 503, message });

        assert_eq!(rejected.in_user_terms(&[]), r#"Use "shoal cluster init" or "shoal cluster join""#);
    }

    #[test]
    fn outages_and_lost_races_are_temporary_but_rejections_are_not() {
        for (status, expected) in [(400, false), (403, false), (412, true), (503, true)] {
            let error = CliError::from(ClientError::Rejected { status, message: String::new() });

            assert_eq!(error.failed_to("upload web").is_temporary(), expected, "{status}");
        }
    }
}
