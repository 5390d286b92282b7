//! The rules that the operator checks.

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Rule {
    /// Every acknowledged row and file exists, unless a command has announced its loss.
    Data,
    /// The result of each command is true. A lasting outage has a problem, and a healthy site has no
    /// critical one.
    Truth,
    /// Every backup that is listed as consistent restores the rows of its time.
    Backups,
    /// Once the faults stop, repeating the command or running the printed remedies leads to health.
    NoDeadEnd,
    /// Planned work fails no request to a redundant service, and restarts no database needlessly.
    Availability,
    /// After the stack is removed, nothing of it remains unreported.
    Leftovers,
    /// The operator could not do its own work. The cause may still be a fault of Shoal.
    Harness,
}

#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(super) struct Violation {
    pub(super) rule: Rule,
    pub(super) message: String,
}

impl Rule {
    pub(super) fn violated(self, message: impl Into<String>) -> anyhow::Error {
        Violation { rule: self, message: message.into() }.into()
    }

    /// Returns a violation of this rule unless `condition` holds.
    pub(super) fn require(self, condition: bool, message: impl FnOnce() -> String) -> anyhow::Result<()> {
        if condition { Ok(()) } else { Err(self.violated(message())) }
    }

    /// Returns the rule whose violation an error reports.
    pub(super) fn of(error: &anyhow::Error) -> Self {
        error.downcast_ref::<Violation>().map_or(Self::Harness, |violation| violation.rule)
    }
}
