//! Asks what the cluster should get for a path.

use std::io::{self, Write as _};

use shoal_stack::compose::ComposeError;
use shoal_stack::deploy::paths::{Choice, Found, Known, UsedPath, shown};

use crate::error::{CliError, Outcome};

/// The name and the effect of a choice.
type Answer = (&'static str, &'static str);

const EMPTY: Answer = ("empty", "start with an empty volume");
const IMPORT: Answer = ("import", "copy it into a volume once");
const FILES: Answer = ("files", "send it with every release");
const KEPT: Answer = ("volume", "send it with every release, and keep what services write");
const DISCARDED: Answer = ("files", "send it with every release, and discard what services write");
const FOR_IGNORED: &[Answer] = &[("ignore", "deploy without the ignored files"), FILES];
const FOR_PINNING: &[Answer] =
    &[("volume", "accept that, and keep what services write"), ("files", "discard what services write")];

pub(super) struct Question<'a> {
    pub(super) used: &'a UsedPath,
    reason: String,
    answers: &'static [Answer],
}

impl<'a> Question<'a> {
    /// Asks about a mounted path.
    pub(super) fn new(known: &Known, used: &'a UsedPath, found: Found) -> Self {
        let is_outside = known.outside.contains(&used.path);
        let reason = if is_outside { "is outside the project" } else { "has files that Git does not track" };
        let reason = if known.was_files(&used.path) { unconfirmed(reason) } else { reason.to_owned() };

        let answers: &[Answer] = match (found, used.is_written) {
            (Found::File, false) => &[FILES],
            (Found::File, true) => &[KEPT, DISCARDED],
            (_, false) => &[EMPTY, IMPORT, FILES],
            (_, true) => &[EMPTY, IMPORT, KEPT, DISCARDED],
        };
        Self { used, reason, answers }
    }

    /// Asks about a path whose volume would keep `services` from spreading, if there are any.
    pub(super) fn about_pinning(used: &'a UsedPath, services: &[&str]) -> Option<Self> {
        let reason = format!(
            "is writable, so it becomes a volume. Replicas then run on one node, and a global service has \
             separate files on each. This affects {}. If nothing writes to it, add :ro to its mounts{}",
            services.join(", "),
            if used.is_written { "" } else { " and those of the directories around it" }
        );
        (!services.is_empty()).then_some(Self { used, reason, answers: FOR_PINNING })
    }

    /// Asks about a path within a mounted directory, which only the stack's settings name.
    pub(super) fn about_ignored(used: &'a UsedPath) -> Self {
        Self { used, reason: unconfirmed("is ignored or has ignored files"), answers: FOR_IGNORED }
    }

    /// Returns the choice for a command that only prints the project.
    pub(super) fn assumed(&self) -> Choice {
        self.answers.first().and_then(|(name, _)| Choice::named(name)).unwrap_or(Choice::Empty)
    }

    /// Returns the error for a command without a terminal.
    pub(super) fn unanswered(&self) -> ComposeError {
        let path = shown(&self.used.path);
        // A shell would expand a tilde at the start of a word.
        let flag = if path.starts_with('~') { "--path=" } else { "--path " };
        let flags = self.answers.iter().map(|(name, effect)| format!("{flag}{path}={name} to {effect}"));
        self.used.location.error(format!(
            "{path} {}: pass {}",
            self.reason,
            Vec::from_iter(flags).join(", or ")
        ))
    }

    pub(super) fn ask(&self) -> Outcome<Choice> {
        print_status!("{} {}. Type one of these, or press Ctrl-C:", shown(&self.used.path), self.reason);
        for (name, effect) in self.answers {
            print_status!("  {name:<8}{effect}");
        }

        loop {
            let mut reply = String::new();
            let read = write!(io::stderr(), "> ").and_then(|()| io::stdin().read_line(&mut reply));
            if read.map_err(CliError::failed)? == 0 {
                return Err(CliError::failed("cancelled: nothing was changed"));
            }

            let answer = self.answers.iter().find(|(name, _)| name.eq_ignore_ascii_case(reply.trim()));
            if let Some(choice) = answer.and_then(|(name, _)| Choice::named(name)) {
                return Ok(choice);
            }
        }
    }
}

fn unconfirmed(reason: &str) -> String {
    format!(
        "{reason}. The stack's settings ask for it, but you have not agreed to send it from this checkout"
    )
}
