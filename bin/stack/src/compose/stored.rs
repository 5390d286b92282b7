//! The stack's stored variables as an input of the loader, and the record of what a project has used.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use shoal_model::variables::{Key, Usage, Variable, Variables};

use super::host::clean;
use super::resolve::relative;

/// Returns whether Git tracks a file, or any file in a directory.
pub type IsTracked = Arc<dyn Fn(&Path) -> bool + Send + Sync>;

/// The variables that a stack stores, and their precedence over those of this machine.
#[derive(Clone)]
pub struct Stored {
    pub variables: Variables,
    /// Whether untracked files and the shell replace stored values, and untracked files add new ones.
    /// The shell always adds those that are not stored.
    pub prefers_local: bool,
    pub is_tracked: IsTracked,
}

impl fmt::Debug for Stored {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Stored(…)")
    }
}

impl Stored {
    pub(super) const fn reads_files(&self) -> bool {
        self.prefers_local && !self.variables.is_only_source()
    }

    /// Returns whether an untracked file can replace a stored value. None replaces an edited one.
    pub(super) const fn files_replace(&self) -> bool {
        self.prefers_local && !self.variables.is_edited
    }
}

/// What a project has taken from the stack, from untracked files and from the shell.
#[derive(Debug, Clone, Default)]
pub struct Findings {
    pub usage: Usage,
    /// The used values that are stored, or come from untracked files. It has a set for each
    /// untracked `env_file`, even if that is empty.
    pub variables: Variables,
    /// The sets that come from files which every stack of the project would read.
    pub shared_sets: BTreeSet<String>,
    /// The stored variables that a tracked file now has, and whether its value differs.
    pub superseded: BTreeMap<Key, bool>,
    /// The stored variables that hide another value in a tracked file.
    pub overriding: BTreeSet<Key>,
    /// The used variables of the shell that are not stored.
    pub shell: BTreeMap<String, String>,
    /// The values in the project's untracked variable files, even if those are ignored.
    pub local_values: BTreeMap<String, String>,
    /// The untracked files that exist, by their path in the project.
    pub untracked_files: BTreeSet<String>,
    /// The variable files of the project that Git tracks.
    pub variable_files: Vec<String>,
    /// The texts of all other files, by their path in the project. Variable files have only the
    /// entries that are used, because a decrypted one can also have the values of secrets.
    pub texts: BTreeMap<String, String>,
}

/// The origin of a variable that concerns the stack.
#[derive(Debug, Clone)]
pub(super) enum Origin {
    /// It is stored, or will be.
    Stack {
        key: Key,
        variable: Variable,
        /// Whether this machine has the same value.
        is_local: bool,
        hides_code: bool,
    },
    /// A tracked file replaces the stored value.
    Superseded {
        key: Key,
        differs: bool,
    },
    Shell,
}

/// One entry of a tracked variable file, as it is written there.
#[derive(Debug)]
pub(super) struct CodeEntry {
    pub(super) name: String,
    pub(super) text: String,
}

/// Collects the [`Findings`]. It records nothing without [`Stored`] variables.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    pub(super) stored: Option<Stored>,
    pub(super) directory: PathBuf,
    pub(super) findings: Findings,
    /// The entries of the tracked variable files.
    pub(super) code: BTreeMap<String, Vec<CodeEntry>>,
    /// The values of the project's untracked variable files, which secrets can use.
    pub(super) untracked: BTreeMap<String, String>,
    /// The stored variables that were used since this was last cleared, and that this machine lacks.
    pub(super) foreign: BTreeSet<String>,
    /// The names whose values were used.
    pub(super) read: BTreeSet<String>,
    /// The foreign variables that each entry of a tracked file contains.
    pub(super) derived: BTreeMap<String, BTreeSet<String>>,
    /// The path of the value that is being read, unless the project fails without its variables.
    pub(super) place: Option<String>,
    /// The places at which each name was read.
    pub(super) places: BTreeMap<String, BTreeSet<Option<String>>>,
    /// Whether a service may have got its values from another place.
    pub(super) has_extended: bool,
}

impl Ledger {
    pub(super) fn ignores_files(&self) -> bool {
        self.stored.as_ref().is_some_and(|stored| stored.variables.is_only_source())
    }

    pub(super) fn is_tracked(&self, path: &Path) -> bool {
        self.stored.as_ref().is_none_or(|stored| (stored.is_tracked)(path))
    }

    /// Returns the name of a file that is the same in every checkout.
    pub(super) fn name_of(&self, path: &Path) -> String {
        let path = clean(&self.directory.join(path));
        let name = relative(&path, &self.directory);

        // The way to a file such as `/etc/app.env` depends on the place of the checkout.
        let is_near =
            self.directory.ancestors().take(3).any(|it| it.parent().is_some() && path.starts_with(it));
        if is_near { name } else { path.to_string_lossy().into_owned() }
    }

    pub(super) fn record_text(&mut self, path: &Path, text: &str) {
        if self.stored.is_some() {
            self.findings.texts.insert(self.name_of(path), text.to_owned());
        }
    }

    pub(super) fn record_use(&mut self, name: &str, origin: &Origin, value: &str) {
        let findings = &mut self.findings;
        match origin {
            Origin::Stack { key, variable, is_local, hides_code } => {
                findings.variables.set(key, Some(variable.clone()));
                findings.overriding.extend(hides_code.then(|| key.clone()));
                self.foreign.extend((!is_local).then(|| name.to_owned()));
            }
            Origin::Superseded { key, differs } => _ = findings.superseded.insert(key.clone(), *differs),
            Origin::Shell => _ = findings.shell.insert(name.to_owned(), value.to_owned()),
        }
    }

    /// Forgets the variables that only inactive services use. They can be personal tokens.
    pub(super) fn forget_inactive(&mut self, active: &[&str], inactive: &BTreeSet<&str>) {
        let is_in = |path: &str, key: &str| path.starts_with(&format!("services.{key}."));
        let is_unused = |path: &str| {
            inactive.iter().any(|key| is_in(path, key))
                && !active.iter().any(|key| is_in(path, key))
                && !path.contains(".profiles")
        };

        for name in self.read_only_at(is_unused).into_iter().filter(|_| !self.has_extended) {
            let Findings { usage, variables, shell, .. } = &mut self.findings;
            usage.keys.retain(|key| key.name != name);
            variables.sets.values_mut().for_each(|set| _ = set.remove(&name));
            shell.remove(&name);
            self.read.remove(&name);
        }
    }

    fn read_only_at(&self, test: impl Fn(&str) -> bool) -> Vec<String> {
        let matching =
            self.places.iter().filter(|(_, all)| all.iter().all(|it| it.as_deref().is_some_and(&test)));
        matching.map(|(name, _)| name.clone()).collect()
    }

    pub(super) fn findings(&self) -> Findings {
        let mut findings = Findings { local_values: self.untracked.clone(), ..self.findings.clone() };

        // Nothing is built when a release is rendered again, and these can be a registry's tokens.
        for name in self.read_only_at(|path| path.contains(".build.args")) {
            findings.shell.remove(&name);
        }

        for (file, entries) in &self.code {
            let used = entries.iter().filter(|entry| self.read.contains(&entry.name));
            findings.texts.entry(file.clone()).or_insert_with(|| used.map(|it| it.text.as_str()).collect());
        }
        findings
    }
}
