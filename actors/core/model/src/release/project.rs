//! The settings that persist between the deployments of a Compose project.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The choices that are not in the project's files. The client applies them to the specs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectSettings {
    /// Whether the stack is a copy, such as staging, which shares nothing that the files name.
    pub is_copy: bool,
    /// The kinds of the mounts, by their path in the project.
    pub paths: BTreeMap<String, PathKind>,
    /// Values of the label `shoal.route`, by service key.
    pub routes: BTreeMap<String, String>,
    /// Values of the label `shoal.volume.backup`, by service key or `*`.
    pub backups: BTreeMap<String, String>,
    /// The values of the flags that selected files and profiles, by flag name.
    pub selection: BTreeMap<String, Vec<String>>,
}

/// The kind of mount that a project's path gets in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PathKind {
    Files,
    Volume,
}

impl ProjectSettings {
    /// The key of the backups of all services that have data.
    pub const ALL_SERVICES: &str = "*";

    /// Returns the backup interval that applies to a service with data.
    #[must_use]
    pub fn backup_of(&self, key: &str) -> Option<&String> {
        self.backups.get(key).or_else(|| self.backups.get(Self::ALL_SERVICES))
    }
}

impl PathKind {
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Files => "files",
            Self::Volume => "volume",
        }
    }

    /// The inverse of [`Self::as_str`].
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        [Self::Files, Self::Volume].into_iter().find(|kind| kind.as_str() == name)
    }
}
