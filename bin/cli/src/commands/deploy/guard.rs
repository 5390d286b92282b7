//! Keeps a deployment from undoing what someone else has released, also while it was building.

use shoal_api_types::v1::{ProjectSettings, Release};
use shoal_model::variables::{self, Variables};
use shoal_stack::deploy::record::Record;

use super::inputs::Inputs;
use crate::commands::stack::choice::can_ask;
use crate::commands::stack::code::{Ancestry, Code, ancestry, describe_commit};
use crate::error::{CliError, Outcome};
use crate::output::{self, sanitize};

/// Asks before a checkout that lacks the commit of the `live` release replaces it. Returns whether it
/// does.
pub(super) fn check_commit(inputs: &Inputs<'_>, code: &Code, live: Option<&Release>) -> Outcome<bool> {
    let Some(live) = live.filter(|_| !inputs.is_confined() && inputs.preview.is_none()) else {
        return Ok(false);
    };
    let (number, commit, author) = (live.number, describe_commit(live), sanitize(&live.made_by()));

    let is_by_other = live.code.as_ref().is_some_and(|it| it.person != code.details.person);
    if live.has_uncommitted_changes() && is_by_other {
        print_status!(
            "warning: release {number} by {author} has uncommitted changes, which this checkout may lack"
        );
    }

    let problem =
        format!("this checkout lacks commit {commit} of release {number} by {author}, and would undo it");
    let ancestry = ancestry(&inputs.directory, code, live);
    match ancestry {
        Ancestry::Included => {}
        Ancestry::Unknown(reason) => {
            print_status!(
                "warning: failed to check that commit {commit} of release {number} is included: {reason}"
            );
        }
        Ancestry::Missing if inputs.flags.allow_outdated || inputs.flags.dry_run => {
            print_status!("warning: {problem}")
        }
        Ancestry::Missing if can_ask() => {
            output::confirm(&format!("warning: {problem}. `git pull` may get it."))?
        }
        Ancestry::Missing => {
            return Err(CliError::Failed(format!(
                "{problem}: run `git pull`, or pass --allow-outdated if you have rewritten it\nNothing was changed."
            )));
        }
    }
    Ok(ancestry == Ancestry::Missing)
}

/// Fails if the stack's record has changed since `before`, unless it now has what this deployment
/// would store.
pub(super) fn check_record(
    before: &Record,
    now: &Record,
    variables: &Variables,
    settings: &ProjectSettings,
) -> Outcome {
    let mut changed = Vec::new();
    if now.variables != before.variables && now.variables != *variables {
        changed.push(format!(
            "variables ({})",
            variables::names(&before.variables.difference(&now.variables)).join(", ")
        ));
    }
    if now.stack.settings != before.stack.settings && now.stack.settings.as_ref() != Some(settings) {
        changed.push("settings".to_owned());
    }

    if changed.is_empty() { Ok(()) } else { Err(outdated(&before.stack.name, &changed.join(" and "))) }
}

pub(super) fn outdated(stack: &str, what: &str) -> CliError {
    CliError::Temporary(format!(
        "the {what} of {stack} have changed since this deployment began: run it again\nNothing was changed."
    ))
}
