//! Asks whether a stack keeps its variables.

use std::io::{self, IsTerminal as _, Write as _};

use shoal_stack::deploy::variables::Choice;

use crate::error::{CliError, Outcome};
use crate::output::sanitize;

/// A question with the effect of each answer.
pub(crate) struct Question<'a> {
    /// The lines that list the names.
    pub(crate) findings: &'a [String],
    pub(crate) keep: &'a str,
    pub(crate) replace: &'a str,
}

impl Question<'_> {
    /// Returns the answer of the flag `--variables`, or else that of the user at a terminal.
    pub(crate) fn answer(&self, flag: Option<Choice>) -> Outcome<Choice> {
        let Self { keep, replace, .. } = self;
        let findings = Vec::from_iter(self.findings.iter().map(|line| sanitize(line))).join("\n");

        if let Some(choice) = flag {
            let effect = if choice == Choice::Keep { keep } else { replace };
            print_status!("{findings}\n--variables {}: {effect}", choice.as_str());
            return Ok(choice);
        }
        if !can_ask() {
            return Err(CliError::Failed(format!(
                "{findings}\nNothing was changed. Pass `--variables keep` to {keep}, or `--variables replace` to \
                 {replace}."
            )));
        }

        print_status!(
            "{findings}\nType one of these, or press Ctrl-C:\n  keep     {keep}\n  replace  {replace}"
        );
        loop {
            let mut reply = String::new();
            let read = write!(io::stderr(), "> ").and_then(|()| io::stdin().read_line(&mut reply));
            if read.map_err(CliError::failed)? == 0 {
                return Err(CliError::failed("cancelled: nothing was changed"));
            }

            if let Some(choice) = Choice::named(&reply.trim().to_lowercase()) {
                return Ok(choice);
            }
            print_status!("Type keep or replace.");
        }
    }
}

pub(crate) fn can_ask() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}
