//! Anonymous volumes and host directories that the cluster treats as volumes.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The mount that an *implicit volume* stands for. Such a volume is in no spec. The cluster names it
/// when a node reports the mount, and then pins, copies and restores it like any other.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImplicitMount {
    /// The path in the container.
    pub target: String,
    pub source: ImplicitSource,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImplicitSource {
    /// The engine's name of the anonymous volume in which the first task had the data.
    Anonymous(String),
    /// The source of a bind mount, according to the spec.
    Directory(String),
}

impl ImplicitMount {
    /// Returns the host directory, or `None` for an anonymous volume.
    #[must_use]
    pub fn directory(&self) -> Option<&str> {
        match &self.source {
            ImplicitSource::Directory(path) => Some(path),
            ImplicitSource::Anonymous(_) => None,
        }
    }
}

impl fmt::Display for ImplicitMount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.directory() {
            Some(path) => write!(f, "the bind mount of {path}"),
            None => write!(f, "the anonymous volume at {}", self.target),
        }
    }
}
