//! Secrets and configs, which are mounted into tasks as files.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::label_keys::ROTATED_BY;
use super::{ContentId, Meta, Secret};

/// Distinguishes secrets from configs. Each kind has its own namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ContentKind {
    /// Readable only by the tasks that use it.
    Secret,
    /// Also readable through the API.
    Config,
}

impl fmt::Display for ContentKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Secret => "secret",
            Self::Config => "config",
        })
    }
}

impl ContentKind {
    /// Returns the maximum data size in bytes, as in Swarm.
    #[must_use]
    pub const fn bytes_max(self) -> usize {
        match self {
            Self::Secret => 500 << 10,
            Self::Config => 1_000 << 10,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentSpec {
    pub kind: ContentKind,
    /// Unique per kind, ignoring case.
    pub name: String,
    pub labels: BTreeMap<String, String>,
    /// Whether the data is a template that is expanded for each task.
    pub is_template: bool,
    /// The file content. It cannot be changed after creation.
    pub data: Secret,
}

impl ContentSpec {
    /// Splits a rotated name such as `key.3` into its base name and version. An object that was
    /// never rotated has version 1.
    #[must_use]
    pub fn version(&self) -> (&str, u64) {
        let parts = self.name.rsplit_once('.').filter(|_| self.labels.contains_key(ROTATED_BY));
        let version = parts.and_then(|(base, number)| Some((base, number.parse().ok()?)));
        version.filter(|(_, number)| *number > 1).unwrap_or((&self.name, 1))
    }

    /// Returns whether this version was created by a user's rotation rather than by a stack
    /// deployment.
    #[must_use]
    pub fn is_manual_rotation(&self) -> bool {
        self.labels.get(ROTATED_BY).is_some_and(|by| by == "update")
    }

    /// Returns the lookup key: the kind and the lowercase name.
    pub fn key(&self) -> (ContentKind, String) {
        (self.kind, self.name.to_ascii_lowercase())
    }
}

/// A secret or a config.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    pub meta: Meta,
    pub id: ContentId,
    pub spec: ContentSpec,
}

/// Returns the version number in `name`: 1 for `base` itself, and N for `base.N`.
#[must_use]
pub fn version_number(name: &str, base: &str) -> Option<u64> {
    let rest = name.strip_prefix(base)?;
    if rest.is_empty() {
        return Some(1);
    }
    rest.strip_prefix('.')?.parse().ok().filter(|number| *number > 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_number_is_parsed_from_name() {
        for (name, number) in [
            ("key", Some(1)),
            ("key.2", Some(2)),
            ("key.17", Some(17)),
            ("key.1", None),
            ("key2", None),
            ("key.x", None),
            ("other", None),
        ] {
            assert_eq!(version_number(name, "key"), number, "{name}");
        }
    }
}
