//! What a release was made from.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::variables::{Key, Usage, Variables};

/// Describes the checkout of a release, as its client reports it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Code {
    /// The first line of the commit's message.
    pub subject: String,
    pub has_uncommitted_changes: bool,
    /// Who ran the command. Several people can share the credentials of the release's author.
    pub person: String,
}

/// A Compose project before interpolation, from which a client can render the release again with
/// other variables.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Input {
    /// Missing if they are too large to store.
    pub files: Option<InputFiles>,
    /// The stack's variables that the release has used.
    pub variables: Variables,
    pub usage: Usage,
}

/// The parts of an [`Input`] that only clients interpret. `Debug` hides them.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InputFiles {
    /// The project's directory on the client. The other paths are relative to it.
    pub directory: String,
    pub compose_files: Vec<String>,
    /// The variable files that Git tracks.
    pub variable_files: Vec<String>,
    pub profiles: BTreeSet<String>,
    /// The text of each file that the loader has read, apart from untracked variables.
    pub texts: BTreeMap<String, String>,
    /// The variables that only this release has got from the shell.
    pub environment: BTreeMap<String, String>,
}

impl fmt::Debug for InputFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("InputFiles(…)")
    }
}

impl Input {
    /// Returns the variables that the release uses, and that have other values in `current`.
    #[must_use]
    pub fn outdated(&self, current: &Variables) -> BTreeSet<Key> {
        let mut keys = self.variables.difference(current);
        keys.retain(|key| self.usage.has(key));
        keys
    }

    /// Returns whether both render alike, apart from the client's directory and shell.
    #[must_use]
    pub fn is_equivalent(&self, other: &Self) -> bool {
        let [texts, other_texts] = [self, other].map(|it| it.files.as_ref().map(|files| &files.texts));
        texts == other_texts
            && self.usage == other.usage
            && self.variables.difference(&other.variables).is_empty()
    }
}
