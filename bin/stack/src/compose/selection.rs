//! Keeps a deployment from falling back to the default files and profiles by mistake.
//!
//! A stack records the user's selection, but the client only compares it. If it opened the recorded
//! paths, another deployer could make it read any file on this machine.

use std::collections::BTreeMap;

use super::variables::Variables;

/// The flag that selects variable files.
pub(crate) const ENV_FILE_FLAG: &str = "env-file";

/// Values by flag name.
type Recorded = BTreeMap<String, Vec<String>>;

/// The files or profiles that are in effect for one flag.
#[derive(Debug, Clone)]
pub(super) struct Choice {
    pub(super) flag: &'static str,
    pub(super) values: Vec<String>,
    pub(super) chooser: Chooser,
}

/// The origin of a [`Choice`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Chooser {
    /// A flag or the process environment.
    User,
    /// A file that other checkouts lack, and that may be meant for development.
    UntrackedFile,
    /// The defaults, or a tracked file.
    Project,
}

impl Chooser {
    /// Returns the origin of a choice that a flag or `variable` can make.
    pub(super) fn of(variable: &str, has_flag: bool, variables: &Variables) -> Self {
        if has_flag || variables.is_in_environment(variable) {
            Self::User
        } else if variables.ledger.untracked.get(variable).is_some_and(|value| !value.is_empty()) {
            Self::UntrackedFile
        } else {
            Self::Project
        }
    }
}

/// The Compose files, variable files and profiles of one deployment.
#[derive(Debug, Clone)]
pub struct Selection(pub(super) Vec<Choice>);

#[derive(Debug, thiserror::Error)]
pub enum OmittedFlags {
    #[error(
        "the stack was last deployed with `{earlier}`: pass that again. To use the defaults instead, pass \
         `{defaults}` once"
    )]
    Recorded { earlier: String, defaults: String },
    #[error(
        "an untracked variable file selects `{0}`, which the stack was not deployed with: remove its COMPOSE_ \
         variables, or pass that flag if it is intended"
    )]
    Untracked(String),
}

impl Selection {
    /// Returns the record that replaces `earlier`. Fails if a flag that was recorded is omitted, and
    /// its default is different. `is_recorded` is whether `earlier` includes the choices of untracked files.
    pub fn record(&self, earlier: &Recorded, is_recorded: bool) -> Result<Recorded, OmittedFlags> {
        let (mut omitted, mut defaults) = (Vec::new(), Vec::new());
        for choice in self.0.iter().filter(|it| it.chooser != Chooser::User) {
            if let Some(values) = earlier.get(choice.flag).filter(|values| **values != choice.values) {
                omitted.push(arguments(choice.flag, values));
                defaults.push(arguments(choice.flag, &choice.values));
            }
        }
        if !omitted.is_empty() {
            return Err(OmittedFlags::Recorded { earlier: omitted.join(" "), defaults: defaults.join(" ") });
        }

        let is_new = |it: &&Choice| it.chooser == Chooser::UntrackedFile && !earlier.contains_key(it.flag);
        if let Some(choice) = self.0.iter().find(is_new).filter(|_| is_recorded) {
            return Err(OmittedFlags::Untracked(arguments(choice.flag, &choice.values)));
        }

        let is_kept = |it: &&Choice| {
            it.chooser != Chooser::Project && !(it.flag == ENV_FILE_FLAG && it.values.is_empty())
        };
        let explicit = self.0.iter().filter(is_kept);
        Ok(explicit.map(|it| (it.flag.to_owned(), it.values.clone())).collect())
    }
}

fn arguments(flag: &str, values: &[String]) -> String {
    if values.is_empty() {
        return format!("--{flag}=");
    }
    Vec::from_iter(values.iter().map(|value| format!("--{flag} {}", value.escape_debug()))).join(" ")
}
