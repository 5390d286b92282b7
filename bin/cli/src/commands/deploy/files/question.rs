//! Asks what the cluster should get for a path.

use std::io::{self, Write as _};

use shoal_stack::compose::ComposeError;
use shoal_stack::deploy::paths::{Choice, Found, Known, UsedPath, shown};

use crate::error::{CliError, Outcome};

/// The name and the effect of each choice. A single file has only the last one.
static ANSWERS: [(&str, &str); 3] = [
    ("empty", "start with an empty volume"),
    ("import", "copy it into a volume once"),
    ("files", "send it with every release"),
];

pub(super) struct Question<'a> {
    pub(super) used: &'a UsedPath,
    reason: &'static str,
    is_file: bool,
}

impl<'a> Question<'a> {
    pub(super) fn new(known: &Known, used: &'a UsedPath, found: Found) -> Self {
        let is_outside = known.outside.contains(&used.path);
        let reason = if is_outside { "is outside the project" } else { "has files that Git does not track" };
        Self { used, reason, is_file: found == Found::File }
    }

    fn answers(&self) -> &'static [(&'static str, &'static str)] {
        if self.is_file { &ANSWERS[2..] } else { &ANSWERS }
    }

    /// Returns the choice for a command that only prints the project.
    pub(super) fn assumed(&self) -> Choice {
        if self.is_file { Choice::Files } else { Choice::Empty }
    }

    /// Returns the error for a command without a terminal.
    pub(super) fn unanswered(&self) -> ComposeError {
        let path = shown(&self.used.path);
        // A shell would expand a tilde at the start of a word.
        let flag = if path.starts_with('~') { "--path=" } else { "--path " };
        let flags = self.answers().iter().map(|(name, effect)| format!("{flag}{path}={name} to {effect}"));
        self.used.location.error(format!(
            "{path} {}: pass {}",
            self.reason,
            Vec::from_iter(flags).join(", or ")
        ))
    }

    pub(super) fn ask(&self) -> Outcome<Choice> {
        print_status!("{} {}. Type one of these, or press Ctrl-C:", shown(&self.used.path), self.reason);
        for (name, effect) in self.answers() {
            print_status!("  {name:<8}{effect}");
        }

        loop {
            let mut reply = String::new();
            let read = write!(io::stderr(), "> ").and_then(|()| io::stdin().read_line(&mut reply));
            if read.map_err(CliError::failed)? == 0 {
                return Err(CliError::failed("cancelled: nothing was changed"));
            }
            if let Some(choice) = Choice::named(&reply.trim().to_lowercase()) {
                return Ok(choice);
            }
        }
    }
}
