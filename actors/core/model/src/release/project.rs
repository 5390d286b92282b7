//! The settings that persist between the deployments of a Compose project.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::fields::ManagersSince;

/// The choices that are not in the project's files. The client applies them to the specs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectSettings {
    /// Whether the stack is a copy, such as staging, which shares nothing that the files name.
    pub is_copy: bool,
    /// The kinds of the mounts, by their path in the project.
    pub paths: BTreeMap<String, PathKind>,
    /// The paths with project files whose writes may be discarded.
    #[serde(default, with = "ManagersSince::<5>")]
    pub disposable_paths: BTreeSet<String>,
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
    /// Each release sends the path's files.
    Files,
    /// The path is only data.
    Volume,
}

impl ProjectSettings {
    /// The key of the backups of all services that have data.
    pub const ALL_SERVICES: &str = "*";

    /// The name of [`PathKind::Files`] for one of [`Self::disposable_paths`].
    pub const DISPOSABLE: &str = "disposable";

    /// Returns the name of each path's kind.
    #[must_use]
    pub fn path_names(&self) -> BTreeMap<String, String> {
        let name = |path, kind: &PathKind| {
            if self.disposable_paths.contains(path) { Self::DISPOSABLE } else { kind.as_str() }
        };
        self.paths.iter().map(|(path, kind)| (path.clone(), name(path, kind).to_owned())).collect()
    }

    /// Adds a path by the name of its kind. Returns `false` if no kind has that name.
    pub fn add_path(&mut self, path: &str, name: &str) -> bool {
        let is_disposable = name == Self::DISPOSABLE;
        let Some(kind) = PathKind::named(name).or_else(|| is_disposable.then_some(PathKind::Files)) else {
            return false;
        };

        self.paths.insert(path.to_owned(), kind);
        self.disposable_paths.extend(is_disposable.then(|| path.to_owned()));
        true
    }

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
