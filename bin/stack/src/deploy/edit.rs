//! Applies the changes of `shoal env` to a stack's variables.

use std::collections::{BTreeMap, BTreeSet};

use shoal_model::variables::{DEFAULT_FILE, Key, PROJECT, Usage, Variable, Variables, is_local};

/// Why a change is invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum EditError {
    #[error("invalid variable name {0:?}: expected letters, digits and _ . -")]
    Name(String),
    #[error("{0} selects the project's files, so a stack cannot store it: pass the flag of `shoal deploy`")]
    Local(String),
    #[error("variable {0} not found: run `shoal env ls`")]
    NotFound(String),
    #[error("{name} has different values: choose one with {}", flags(paths))]
    Ambiguous { name: String, paths: Vec<String> },
}

fn flags(paths: &[String]) -> String {
    let flag = |path: &String| if path == PROJECT { "--file=".to_owned() } else { format!("--file {path}") };
    Vec::from_iter(paths.iter().map(flag)).join(" or ")
}

/// Finds the variables that a user means by a name.
pub struct Editor<'a> {
    pub stored: &'a Variables,
    /// What the live release uses, if that is known.
    pub usage: Option<&'a Usage>,
    /// The only set to consider.
    pub path: Option<&'a str>,
}

impl Editor<'_> {
    /// Returns the stored variables with this name, which all have the same value.
    pub fn find(&self, name: &str) -> Result<Vec<Key>, EditError> {
        let keys = self.stored_keys(name);
        if keys.is_empty() {
            return Err(EditError::NotFound(name.to_owned()));
        }

        if keys.iter().any(|key| self.stored.value(key) != self.stored.value(&keys[0])) {
            let paths = keys.into_iter().map(|key| key.path).collect();
            return Err(EditError::Ambiguous { name: name.to_owned(), paths });
        }
        Ok(keys)
    }

    fn stored_keys(&self, name: &str) -> Vec<Key> {
        let paths = self.stored.sets.keys().filter(|path| self.path.is_none_or(|only| only == *path));
        paths.map(|path| Key::new(path, name)).filter(|key| self.stored.get(key).is_some()).collect()
    }

    /// Returns where a value goes: wherever the name is stored, and otherwise where it would go in
    /// `.env`. If the project uses neither, it goes to its only `env_file`.
    fn targets(&self, name: &str) -> Result<Vec<Key>, EditError> {
        let is_allowed = |it: char| it.is_ascii_alphanumeric() || "_.-".contains(it);
        if name.is_empty() || !name.chars().all(is_allowed) {
            return Err(EditError::Name(name.to_owned()));
        }
        if let Some(path) = self.path {
            // The project's variables serve as `.env` while that has no set.
            let is_shared = path == DEFAULT_FILE && !self.stored.sets.contains_key(path);
            return Ok(vec![Key::new(if is_shared { PROJECT } else { path }, name)]);
        }
        if is_local(name) {
            return Err(EditError::Local(name.to_owned()));
        }

        let own = Key::new(PROJECT, name);
        let is_interpolated = self.usage.is_none_or(|usage| usage.has(&own));
        let mut keys = match self.find(name) {
            Err(EditError::NotFound(_)) => {
                let named = self.usage.iter().flat_map(|it| &it.keys).filter(|key| key.name == name);
                let named = Vec::from_iter(named.filter(|key| key.path != PROJECT).cloned());

                let defaults = self.default_files(is_interpolated || !named.is_empty());
                Vec::from_iter(BTreeSet::from_iter(defaults.map(|it| Key::new(it, name)).chain(named)))
            }
            found => found?,
        };

        // The project's value would hide that of every included project.
        let is_included = |key: &Key| {
            self.stored.get(key).is_some()
                && self.usage.is_some_and(|it| it.keys.contains(key) && !it.sets.contains(&key.path))
        };

        if !keys.contains(&own) && (is_interpolated && !keys.iter().any(is_included) || keys.is_empty()) {
            keys.push(own);
        }
        Ok(keys)
    }

    fn default_files(&self, is_interpolated: bool) -> impl Iterator<Item = &str> {
        let files = Vec::from_iter(self.usage.iter().flat_map(|it| &it.sets).filter(|path| *path != PROJECT));
        let has_default = self.stored.sets.contains_key(DEFAULT_FILE);

        let only = files.first().filter(|_| files.len() == 1 && !is_interpolated).map(|path| path.as_str());
        has_default.then_some(DEFAULT_FILE).or(only).into_iter()
    }

    /// Returns whether the live release would use a variable with this name, as far as that is known.
    pub fn would_use(&self, name: &str) -> bool {
        let is_used = |key: &Key| self.usage.is_none_or(|usage| usage.has(key));
        self.targets(name)
            .map_or_else(|error| !matches!(error, EditError::Local(_)), |keys| keys.iter().any(is_used))
    }

    /// Sets or removes variables. Returns the result, and the variables that were named.
    pub fn apply(
        &self,
        changes: &BTreeMap<String, Option<String>>,
    ) -> Result<(Variables, BTreeSet<Key>), EditError> {
        let mut variables = Variables { is_edited: true, ..self.stored.clone() };
        let mut named = BTreeSet::new();

        for (name, value) in changes {
            let keys = if value.is_some() { self.targets(name)? } else { self.find(name)? };
            for key in keys {
                variables.set(&key, value.clone().map(|value| Variable { value, is_override: true }));
                named.insert(key);
            }
        }
        Ok((variables, named))
    }
}
