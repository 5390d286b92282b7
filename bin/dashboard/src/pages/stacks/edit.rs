//! Previews and applies a change of a project's variables or host names, like `shoal env`.
//!
//! A form's first submission shows the plan. That page submits the same fields again, with [`CONFIRMED`].

use std::time::Duration;

use shoal_api::extension::{HttpError, Permission};
use shoal_api_types::v1::Forecast;
use shoal_stack::deploy::change::{Action, Change, ChangeError, Prepared};
use shoal_stack::deploy::edit::EditError;
use shoal_stack::deploy::record::Record;
use shoal_state::stacks;
use shoal_state::store::State;

use super::{plan, source};
use crate::api::{Client, http_error};
use crate::input::BASE;
use crate::links;
use crate::pages::{Outcome, add_warnings};
use crate::ui::{Html, Page, Tone, alert, empty_state, hash, markup, with_code};
use crate::visit::Visit;

/// The field with the user's answer to a plan.
const CONFIRMED: &str = "confirmed";
const DEPLOY: &str = "deploy";
const STORE: &str = "store";
const BACK: &str = "back";

const LOAD_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns a change without values or routes, with the limits for the files of a tenant.
pub(super) fn change_of(stack: &str) -> Change {
    Change { stack: stack.to_owned(), time_limit: Some(LOAD_TIMEOUT), ..Change::default() }
}

/// A submitted form.
pub(super) struct Edit<'a> {
    pub(super) change: Change,
    /// The names of the form's fields.
    pub(super) fields: &'a [&'a str],
    /// The field that shows an invalid name, and the one that shows an invalid value.
    pub(super) name_field: &'a str,
    pub(super) value_field: &'a str,
}

/// Returns whether a stack is a Compose project with its own variables and host names.
pub(super) fn is_project(state: &State, stack: &str) -> bool {
    stacks::record(state, stack).settings.is_some() && !stacks::is_preview(state, stack)
}

/// Returns a value that changes with the stack's variables, services and releases.
pub(super) fn base(state: &State, stack: &str) -> String {
    format!("{:x}", hash(&(stacks::record(state, stack).version, source::revision(state, stack))))
}

/// Returns whether the user has left a plan, in order to correct the form.
pub(super) fn is_returning(visit: &Visit) -> bool {
    visit.form.get(CONFIRMED) == Some(BACK)
}

impl Edit<'_> {
    pub(super) async fn perform(mut self, visit: &Visit) -> Result<Outcome, HttpError> {
        visit.context.require(Permission::Deploy)?;
        let (client, stack) = (Client::new(&visit.context), self.change.stack.clone());
        let answer = visit.form.get(CONFIRMED);

        // The record is read first. Any later change then fails a precondition of the request.
        let record = Record::fetch(&client, &stack, &stack).await.map_err(http_error)?;
        check_base(visit, &visit.context.api.state()?, &record)?;

        // During a release, it is unknown which code a change would have to be rendered with.
        let busy =
            record.unfinished_release().map(|release| format!("release {} is in progress", release.number));
        if let Some(reason) =
            busy.as_ref().filter(|_| self.change.values.is_empty() || answer == Some(DEPLOY))
        {
            return Err(HttpError::conflict(format!(
                "{reason}: wait for its result, or cancel it. Nothing was changed."
            )));
        }

        self.change.is_deferred = answer == Some(STORE) || busy.is_some();
        let mut prepared =
            Box::pin(self.change.prepare(&client, &record)).await.map_err(|error| self.located(error))?;
        if let (Action::Store { pending, .. }, Some(reason)) = (&mut prepared.action, busy) {
            *pending = Some(reason);
        }

        let forecast = match (&prepared.action, answer) {
            (Action::Nothing, _) => {
                return Err(HttpError::conflict(format!("{stack} has no pending variables")));
            }
            (Action::Store { operation, .. }, Some(STORE)) => {
                visit.call(operation.clone()).await?;
                return Ok(Outcome::Redirect(links::stack_tab(&stack, "variables")));
            }
            (Action::Release(submission), Some(DEPLOY)) => {
                visit.call(submission.operation().clone()).await?;
                return Ok(Outcome::Redirect(links::stack(&stack)));
            }
            (Action::Store { .. }, _) => None,
            (Action::Release(submission), _) => {
                let plan = submission.plan(&client).await.map_err(|error| self.located(error.into()))?;
                Some(plan.forecast.unwrap_or_default())
            }
        };

        let warnings = client.into_warnings();
        Ok(Outcome::Show(Box::new(self.preview(visit, &prepared, forecast, &warnings))))
    }

    /// Assigns an error to a field of the form.
    fn located(&self, error: ChangeError) -> HttpError {
        match error {
            ChangeError::Variable(EditError::Ambiguous { name, .. }) => HttpError::field(
                self.name_field,
                format!("{name} has different values in several files: select Edit in its row"),
            ),
            ChangeError::Variable(_) | ChangeError::Route(_) => {
                HttpError::field(self.name_field, error.to_string())
            }
            ChangeError::Other(error @ shoal_stack::Error::File { .. })
                if self.fields.contains(&self.value_field) =>
            {
                let error = http_error(error);
                HttpError { status: error.status, ..HttpError::field(self.value_field, error.message) }
            }
            ChangeError::Other(error) => http_error(error),
        }
    }

    fn preview(
        &self,
        visit: &Visit,
        prepared: &Prepared,
        forecast: Option<Forecast>,
        warnings: &[String],
    ) -> Page {
        let stack = &self.change.stack;
        let mut page = Page::new(format!("Plan for {stack}"));
        page.crumb("Stacks", "/ui/stacks").crumb(stack, &links::stack(stack));
        page.subtitle(format!("Nothing has changed yet. {}", self.summary(prepared)));
        page.action(self.buttons(visit, forecast.is_some()));

        add_warnings(&mut page, "warnings", warnings);
        if prepared.is_first_edit {
            let notice =
                format!("From then on, the deployments of {stack} ignore .env and other untracked files.");
            page.block("first-edit", alert(Tone::Info, notice));
        }

        match (forecast, &prepared.action) {
            (Some(forecast), _) => {
                plan::add_forecast(&mut page, forecast, "The release only records the change.")
            }
            (None, Action::Store { pending: Some(reason), .. }) => {
                let notice = format!("The change stays pending until the next deployment, because {reason}.");
                page.block("pending", alert(Tone::Warning, with_code(&notice)));
            }
            (None, _) => {
                page.panel("changes", "Changes to the cluster", empty_state("No service would change", ""));
            }
        }
        page
    }

    fn summary(&self, prepared: &Prepared) -> String {
        match (&self.change.routes[..], prepared.names.as_str()) {
            ([], "") => "This applies the pending variables.".to_owned(),
            ([], names) if self.change.values.values().all(Option::is_none) => {
                format!("This removes {names}.")
            }
            ([], names) if self.change.values.values().flatten().all(String::is_empty) => {
                format!("This sets {names} to an empty value.")
            }
            ([], names) => format!("This sets {names}."),
            _ => "This changes the host names, and keeps the running code and variables.".to_owned(),
        }
    }

    fn buttons(&self, visit: &Visit, is_release: bool) -> Html {
        let hidden = |name: &str| {
            markup!(
                r#"<input type="hidden" name="{}" value="{}">"#,
                name,
                visit.form.get(name).unwrap_or_default()
            )
        };
        let button = |answer: &str, label: &str, class: &str| {
            markup!(r#"<button name="{}" value="{}" class="{}">{}</button>"#, CONFIRMED, answer, class, label)
        };

        let mut buttons = vec![button(BACK, "Back", "")];
        if !is_release {
            buttons.push(button(STORE, "Save", "primary"));
        } else {
            buttons.extend(
                (!self.change.values.is_empty()).then(|| button(STORE, "Save without deploying", "")),
            );
            buttons.push(button(DEPLOY, "Deploy", "primary"));
        }

        let fields = ["do", BASE].iter().chain(self.fields).map(|name| hidden(name));
        markup!(
            r#"<form method="post" class="actions">{}{}</form>"#,
            fields.collect::<Html>(),
            Html::from_iter(buttons)
        )
    }
}

/// Keeps a user from replacing a value or a release that the page has not shown.
fn check_base(visit: &Visit, state: &State, record: &Record) -> Result<(), HttpError> {
    let stack = &record.stack.name;
    if visit.base() == base(state, stack) {
        return Ok(());
    }

    Err(HttpError::conflict(format!(
        "The stack {stack} was changed after you opened this page. Nothing was applied. Review it as it is now, \
         and submit your change again."
    )))
}
