//! Compose errors and their source locations.

use std::fmt;
use std::sync::Arc;

/// The number of errors after which the loader stops.
pub(super) const ERRORS_MAX: usize = 200;

/// A file and line number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourcePosition {
    pub file: Arc<str>,
    /// Line number starting at 1, or 0 for the whole file.
    pub line: usize,
}

impl fmt::Display for SourcePosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            0 => f.write_str(&self.file),
            line => write!(f, "{}:{line}", self.file),
        }
    }
}

/// A key in a file, for errors that are found after the file was read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Location {
    pub location: SourcePosition,
    pub path: String,
}

impl Location {
    pub fn error(&self, problem: impl ToString) -> ComposeError {
        ComposeError {
            location: self.location.clone(),
            path: self.path.clone(),
            problem: problem.to_string(),
        }
    }
}

/// An error in a Compose file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ComposeError {
    pub location: SourcePosition,
    /// Path of the key, such as `services.web.image`. Empty if the error is not about a key.
    pub path: String,
    /// Description of the problem and the expected value.
    pub problem: String,
}

impl ComposeError {
    /// Returns whether the error is about a part of the key at `path`.
    pub(super) fn is_below(&self, path: &str) -> bool {
        self.path.strip_prefix(path).is_some_and(|rest| rest.starts_with(['.', '[']))
    }
}

impl fmt::Display for ComposeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.location)?;
        if !self.path.is_empty() {
            write!(f, "{}: ", self.path)?;
        }
        f.write_str(&self.problem)
    }
}

impl std::error::Error for ComposeError {}

/// The errors of a project. It displays one per line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ComposeErrors(pub Vec<ComposeError>);

impl fmt::Display for ComposeErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))
    }
}

impl std::error::Error for ComposeErrors {}

impl From<ComposeError> for ComposeErrors {
    fn from(error: ComposeError) -> Self {
        Self(vec![error])
    }
}

pub(crate) type Result<T, E = ComposeError> = std::result::Result<T, E>;
