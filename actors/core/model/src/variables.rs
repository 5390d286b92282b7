//! The variables that a stack keeps for its Compose project.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

/// Maximum total size of a stack's paths, names and values.
pub const VARIABLES_BYTES_MAX: usize = 256 << 10;
/// The path of the set whose variables are interpolated into the Compose files.
pub const PROJECT: &str = "";
/// The file that Compose interpolates from. As an `env_file`, it usually has the same variables.
pub const DEFAULT_FILE: &str = ".env";

/// The values that are not in a project's repository.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Variables {
    /// The set of [`PROJECT`], and those of untracked files by their path in the project.
    pub sets: BTreeMap<String, BTreeMap<String, Variable>>,
    /// Whether they include everything that the deployed services got from untracked files.
    pub is_complete: bool,
    /// Whether a user has edited them directly.
    pub is_edited: bool,
}

/// A parsed value, which is never interpolated again. `Debug` hides it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Variable {
    pub value: String,
    /// Whether it takes precedence over a file that Git tracks.
    pub is_override: bool,
}

impl fmt::Debug for Variable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Variable(…)")
    }
}

/// Identifies a variable. Displays as `NAME`, or as `NAME in PATH`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Key {
    pub path: String,
    pub name: String,
}

impl Key {
    #[must_use]
    pub fn new(path: &str, name: &str) -> Self {
        Self { path: path.to_owned(), name: name.to_owned() }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.path.as_str() {
            PROJECT | DEFAULT_FILE => f.write_str(&self.name),
            path => write!(f, "{} in {path}", self.name),
        }
    }
}

/// Returns the distinct names of variables for a message, in alphabetical order.
pub fn names<'a>(keys: impl IntoIterator<Item = &'a Key>) -> Vec<String> {
    Vec::from_iter(BTreeSet::from_iter(keys.into_iter().map(Key::to_string)))
}

/// Returns whether a variable selects the files, the profiles or the name of a project. Those are
/// read before the stack is known, so it cannot store them.
#[must_use]
pub fn is_local(name: &str) -> bool {
    name.starts_with("COMPOSE_")
}

impl Variables {
    #[must_use]
    pub fn get(&self, key: &Key) -> Option<&Variable> {
        self.sets.get(&key.path)?.get(&key.name)
    }

    #[must_use]
    pub fn value(&self, key: &Key) -> Option<&str> {
        self.get(key).map(|variable| variable.value.as_str())
    }

    /// Sets or removes a variable. A file stays known without variables, because it can be required.
    pub fn set(&mut self, key: &Key, variable: Option<Variable>) {
        match variable {
            Some(variable) => {
                _ = self.sets.entry(key.path.clone()).or_default().insert(key.name.clone(), variable)
            }
            None => _ = self.sets.get_mut(&key.path).and_then(|set| set.remove(&key.name)),
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = (Key, &Variable)> {
        self.sets.iter().flat_map(|(path, set)| set.iter().map(|(name, it)| (Key::new(path, name), it)))
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.sets.values().all(BTreeMap::is_empty)
    }

    /// Returns whether deployments ignore untracked files.
    #[must_use]
    pub const fn is_only_source(&self) -> bool {
        self.is_edited && self.is_complete
    }

    /// Returns the variables that only one side has, or that have different values.
    #[must_use]
    pub fn difference(&self, other: &Self) -> BTreeSet<Key> {
        let keys = self.iter().chain(other.iter()).map(|(key, _)| key);
        keys.filter(|key| self.value(key) != other.value(key)).collect()
    }

    /// Gives `keys` the values that they have in `other`.
    pub fn take<'a>(&mut self, other: &Self, keys: impl IntoIterator<Item = &'a Key>) {
        for key in keys {
            self.set(key, other.get(key).cloned());
        }
    }

    /// Returns the size that counts toward [`VARIABLES_BYTES_MAX`].
    #[must_use]
    pub fn bytes(&self) -> usize {
        const ENTRY_BYTES: usize = 16;

        let paths = self.sets.keys().map(String::len);
        let variables = self.sets.values().flatten().map(|(name, it)| name.len() + it.value.len());
        paths.chain(variables).map(|bytes| bytes + ENTRY_BYTES).sum()
    }
}

/// The variables that affect a project, including those that it refers to in vain.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// The variables that are interpolated or inherited.
    pub keys: BTreeSet<Key>,
    /// The sets that are the `env_file` of a service.
    pub sets: BTreeSet<String>,
}

impl Usage {
    #[must_use]
    pub fn has(&self, key: &Key) -> bool {
        self.sets.contains(&key.path) || self.keys.contains(key)
    }

    /// Returns the part of `variables` that is used.
    #[must_use]
    pub fn of(&self, variables: &Variables) -> Variables {
        let mut used = variables.clone();
        for (path, set) in &mut used.sets {
            set.retain(|name, _| self.has(&Key::new(path, name)));
        }
        used
    }
}
