//! Configuration errors, each with its source, cause and remedy. They never contain secret values.

use std::fmt;
use std::path::PathBuf;

use shoal_model::suggest::did_you_mean;

/// The origin of a setting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Source {
    Flag(&'static str),
    Variable(String),
    /// A line of the configuration file.
    File {
        path: PathBuf,
        /// Line number, starting at 1.
        line: usize,
        key: String,
    },
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Flag(name) => write!(f, "--{name}"),
            Self::Variable(name) => f.write_str(name),
            Self::File { path, line, key } => write!(f, "{}:{line} {key}", path.display()),
        }
    }
}

/// Error loading the configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The command line is invalid, or requests help or the version.
    #[error("{}", super::redact(&.0.to_string()))]
    CommandLine(#[from] clap::Error),
    #[error("failed to read the configuration file {}: {reason}; check --config and the file's permissions", .path.display())]
    Unreadable {
        path: PathBuf,
        reason: String,
        /// Whether the error may be transient, such as a disk or system failure.
        is_transient: bool,
    },
    #[error("{}:{line}: not valid TOML: {reason}", .path.display())]
    Syntax {
        path: PathBuf,
        /// Line number, starting at 1.
        line: usize,
        /// The parser's message, without the source line because that may contain a secret.
        reason: String,
    },
    #[error("{at}: unknown setting{}", .hint.as_ref().map(|h| format!("; did you mean {h}?")).unwrap_or_default())]
    Unknown {
        at: String,
        /// The most similar known setting.
        hint: Option<String>,
    },
    #[error("{at}: {reason}; {remedy}")]
    Invalid { at: String, reason: String, remedy: String },
    #[error("{first} and {second} are mutually exclusive: {remedy}")]
    Conflict { first: String, second: String, remedy: &'static str },
}

impl ConfigError {
    /// Returns whether this is a request for help or the version rather than a real error.
    #[must_use]
    pub fn is_help(&self) -> bool {
        matches!(self, Self::CommandLine(error) if !error.use_stderr())
    }

    /// Returns whether the error may be transient, so that a restart could succeed.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Unreadable { is_transient: true, .. })
    }

    pub(super) fn invalid(at: &Source, reason: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self::Invalid { at: at.to_string(), reason: reason.into(), remedy: remedy.into() }
    }

    pub(super) fn unknown<'a>(
        at: String,
        name: &str,
        known: impl Iterator<Item = String>,
        show: impl Fn(&str) -> String + 'a,
    ) -> Self {
        let known: Vec<String> = known.collect();
        Self::Unknown { at, hint: did_you_mean(known.iter().map(String::as_str), name).map(show) }
    }
}
