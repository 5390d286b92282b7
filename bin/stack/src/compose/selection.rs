//! Keeps a deployment from falling back to the default files and profiles by mistake.
//!
//! A stack records the user's selection, but the client only compares it. If it opened the recorded
//! paths, another deployer could make it read any file on this machine.

use std::collections::BTreeMap;

/// The flag that selects variable files.
pub(crate) const ENV_FILE_FLAG: &str = "env-file";

/// Values by flag name.
type Recorded = BTreeMap<String, Vec<String>>;

/// The files or profiles that are in effect for one flag.
#[derive(Debug, Clone)]
pub(super) struct Choice {
    pub(super) flag: &'static str,
    pub(super) values: Vec<String>,
    /// Whether they come from the flag or the process environment, rather than from the project.
    pub(super) is_explicit: bool,
}

/// The Compose files, variable files and profiles of one deployment.
#[derive(Debug, Clone)]
pub struct Selection(pub(super) Vec<Choice>);

#[derive(Debug, thiserror::Error)]
#[error(
    "the stack was last deployed with `{earlier}`: pass that again. To use the defaults instead, pass \
     `{defaults}` once"
)]
pub struct OmittedFlags {
    earlier: String,
    defaults: String,
}

impl Selection {
    /// Returns the record that replaces `earlier`. Fails if a flag that was recorded is omitted, and
    /// its default is different.
    pub fn record(&self, earlier: &Recorded) -> Result<Recorded, OmittedFlags> {
        let (mut omitted, mut defaults) = (Vec::new(), Vec::new());
        for choice in self.0.iter().filter(|it| !it.is_explicit) {
            if let Some(values) = earlier.get(choice.flag).filter(|values| **values != choice.values) {
                omitted.push(arguments(choice.flag, values));
                defaults.push(arguments(choice.flag, &choice.values));
            }
        }
        if !omitted.is_empty() {
            return Err(OmittedFlags { earlier: omitted.join(" "), defaults: defaults.join(" ") });
        }

        let explicit = self.0.iter().filter(|it| it.is_explicit);
        Ok(explicit.map(|it| (it.flag.to_owned(), it.values.clone())).collect())
    }
}

fn arguments(flag: &str, values: &[String]) -> String {
    if values.is_empty() {
        return format!("--{flag}=");
    }
    Vec::from_iter(values.iter().map(|value| format!("--{flag} {}", value.escape_debug()))).join(" ")
}
