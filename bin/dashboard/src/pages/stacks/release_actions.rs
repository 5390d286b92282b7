//! Rolls back a stack, and cancels its release.

use shoal_api::extension::{HttpError, Permission};
use shoal_api_types::v1::operations::{CancelRelease, RollBackStack};
use shoal_api_types::v1::{Release, RollbackRequest};
use shoal_control::release_admission::{differing_variables, rollback_changes_services};

use crate::input::BASE;
use crate::links;
use crate::pages::Outcome;
use crate::ui::{Button, Html};
use crate::visit::Visit;

pub(super) const ROLL_BACK: &str = "rollback-stack";
pub(super) const CANCEL: &str = "cancel-release";
const VARIABLES: &str = "variables";

/// Returns the button that stops or undoes the latest release. `releases` has the newest first.
pub(super) fn main_button(visit: &Visit, releases: &[Release]) -> Option<Html> {
    if let Some(active) = releases.iter().rfind(|it| !it.is_finished()) {
        let consequence = "No further step starts, and a running migration is stopped. A release that waits \
                           for this one is canceled too.";
        let button = Button::new("Cancel release", CANCEL).field(BASE, latest_number(visit, &active.stack));
        return Some(button.confirm(format!("Cancel release {}?", active.number), consequence).html());
    }

    let (latest, earlier) = releases.split_first()?;
    // After a rollback, the next one goes further back.
    let deployed = latest.rollback_to.filter(|_| latest.is_current).unwrap_or(latest.number);
    let mut candidates =
        earlier.iter().filter(|it| it.phase == "succeeded" && it.number < deployed).peekable();
    if latest.phase == "rolled_back" || is_deployed(candidates.peek()?) {
        return None;
    }

    // After a failure, going further back would undo the release that still works.
    let target = if latest.phase == "succeeded" {
        candidates.find(|it| has_effect(visit, &it.stack, it.number))?
    } else {
        candidates.next().filter(|it| has_effect(visit, &it.stack, it.number))?
    };
    Some(rollback_button(visit, &format!("Roll back to {}", target.number), target))
}

/// Returns the button for a release in the history. It is empty if there is nothing to restore.
pub(super) fn restore_button(visit: &Visit, release: &Release) -> Html {
    let is_earlier = release.phase == "succeeded" && !is_deployed(release);

    if visit.context.allows(Permission::Deploy)
        && is_earlier
        && has_effect(visit, &release.stack, release.number)
    {
        rollback_button(visit, "Restore", release)
    } else {
        Html::default()
    }
}

pub(super) async fn roll_back(visit: &Visit, stack: &str) -> Result<Outcome, HttpError> {
    check_base(visit, stack)?;
    let to = visit.field("to")?.parse().map_err(|_| HttpError::field("to", "expected a release number"))?;

    if !has_effect(visit, stack, to) {
        return Err(HttpError::conflict(format!(
            "a rollback to release {to} would change no service: host names and backups stay as they are"
        )));
    }

    // The user has agreed to the variables that the question named, and to no others.
    let differing = differing_names(visit, stack, to);
    if differing != visit.field(VARIABLES).unwrap_or_default() {
        return Err(HttpError::conflict(format!(
            "release {to} has other values of {differing}: review the stack, and try again"
        )));
    }

    let variables = (!differing.is_empty()).then(|| "replace".to_owned());
    let request = RollbackRequest { to: Some(to), variables, ..RollbackRequest::default() };
    let accepted = visit.call(RollBackStack { name: stack.to_owned(), request }).await?;

    if accepted.warnings.is_empty() {
        return Ok(Outcome::Redirect(links::stack(stack)));
    }
    Ok(Outcome::Warnings(accepted.warnings))
}

pub(super) async fn cancel(visit: &Visit, stack: &str) -> Result<Outcome, HttpError> {
    check_base(visit, stack)?;
    visit.call(CancelRelease { name: stack.to_owned() }).await?;
    Ok(Outcome::Redirect(links::stack(stack)))
}

/// An unknown release counts as effective, so that the API reports it.
fn has_effect(visit: &Visit, stack: &str, number: u32) -> bool {
    let target = visit.state.releases().numbered(stack, number);
    target.is_none_or(|it| visit.context.with_rng(|rng| rollback_changes_services(&visit.state, it, rng)))
}

fn is_deployed(release: &Release) -> bool {
    release.is_current && release.drift.is_empty()
}

fn rollback_button(visit: &Visit, label: &str, target: &Release) -> Html {
    let Release { stack, number, .. } = target;
    let differing = differing_names(visit, stack, *number);

    let mut consequence = String::from(
        "Its services are deployed again as a new release. Migrations and data are not undone, and host \
         names, backups and secrets that were rotated since are kept.",
    );
    if !differing.is_empty() {
        consequence += &format!(
            " These variables return to their earlier values, which may be retired passwords: {differing}. A \
             pending value is lost. To keep the current values, run: shoal stack rollback {stack} --to {number} --variables keep"
        );
    }

    Button::new(label, ROLL_BACK)
        .field("to", number.to_string())
        .field(VARIABLES, differing)
        .field(BASE, latest_number(visit, &target.stack))
        .confirm(format!("Roll {} back to release {}?", target.stack, target.number), consequence)
        .html()
}

fn differing_names(visit: &Visit, stack: &str, number: u32) -> String {
    let target = visit.state.releases().numbered(stack, number);
    target.map(|it| differing_variables(&visit.state, it).join(", ")).unwrap_or_default()
}

fn latest_number(visit: &Visit, stack: &str) -> String {
    visit.state.releases().latest(stack).map(|it| it.number.to_string()).unwrap_or_default()
}

/// Keeps an outdated page from undoing a release that its user has not seen.
fn check_base(visit: &Visit, stack: &str) -> Result<(), HttpError> {
    visit.context.require(Permission::Deploy)?;
    if visit.base() != latest_number(visit, stack) {
        return Err(HttpError::conflict(format!(
            "the stack {stack} has a newer release: review it, and try again"
        )));
    }
    Ok(())
}
