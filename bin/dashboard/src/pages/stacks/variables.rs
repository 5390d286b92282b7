//! The variables of a project. Their values are read only when a user asks for one.

use std::collections::BTreeMap;

use shoal_api::extension::{HttpError, Permission};
use shoal_api_types::v1::operations::{GetVariables, InspectStack};
use shoal_api_types::v1::{StoredStack, VariableName};
use shoal_stack::deploy::change::{Action, Change, ChangeError, Values, values_of_file};
use shoal_stack::deploy::record::Record;

use super::edit::{self, Edit};
use crate::api::{Client, http_error};
use crate::input::BASE;
use crate::pages::Outcome;
use crate::ui::{
    Button, Cell, Field, Form, Html, Page, Table, Tone, alert, capitalized, hash, link_button, markup,
    masked, muted, status, with_code,
};
use crate::visit::Visit;

pub(super) const SET: &str = "set-variable";
pub(super) const IMPORT: &str = "import-variables";
pub(super) const REMOVE: &str = "remove-variable";
pub(super) const APPLY: &str = "apply-variables";

/// A variable with the files for which it is stored. The empty path stands for the Compose files.
struct Row<'a> {
    name: &'a str,
    paths: Vec<&'a str>,
    is_pending: bool,
}

pub(super) async fn add(page: &mut Page, visit: &Visit, stack: &str) -> Result<(), HttpError> {
    let stored = visit.call(InspectStack { name: stack.to_owned() }).await?;
    let may_edit = visit.context.allows(Permission::Deploy);

    if !stored.pending.is_empty() {
        page.block("pending", pending_notice(visit, &stored).await?);
    }

    let shown = visit.parameter("show");
    let mut values = BTreeMap::new();
    if may_edit && !shown.is_empty() {
        let sets = visit.call(GetVariables { name: stack.to_owned() }).await?.sets;
        values.extend(sets.into_iter().filter_map(|(path, mut set)| Some((path, set.remove(shown)?.value))));
    }
    let rows = rows(&stored.variables);
    page.table(visit, table(visit, stack, &rows, &values));

    if may_edit {
        let edited = rows.iter().find(|row| row.name == visit.parameter("edit"));
        add_forms(page, visit, stack, edited);
    }
    Ok(())
}

fn rows(variables: &[VariableName]) -> Vec<Row<'_>> {
    let mut rows = BTreeMap::new();
    for VariableName { name, path, is_pending } in variables {
        let row = rows.entry(name).or_insert_with(|| Row { name, paths: Vec::new(), is_pending: false });
        row.paths.push(path);
        row.is_pending |= is_pending;
    }
    rows.into_values().collect()
}

fn place(path: &str) -> &str {
    if path.is_empty() { "Compose files" } else { path }
}

/// Explains why variables are pending, or offers to release them.
async fn pending_notice(visit: &Visit, stored: &StoredStack) -> Result<Html, HttpError> {
    let notice =
        markup!("<b>Pending:</b> the services do not have the current {}.", stored.pending.join(", "));
    let is_releasing = stored.live_release.as_ref().is_some_and(|release| !release.is_finished());
    if is_releasing || !visit.context.allows(Permission::Deploy) {
        return Ok(alert(Tone::Warning, notice));
    }

    let (client, stack) = (Client::new(&visit.context), &stored.name);
    let record = Record::fetch(&client, stack, stack).await.map_err(http_error)?;
    let change = edit::change_of(stack);

    let next = match Box::pin(change.prepare(&client, &record)).await.map(|prepared| prepared.action) {
        Ok(Action::Release(_)) => {
            let button = Button::new("Apply", APPLY).primary().field(BASE, edit::base(&visit.state, stack));
            markup!(r#"<div class="actions">{}</div>"#, button.html())
        }
        Ok(Action::Nothing | Action::Store { .. }) => Html::default(),
        Err(ChangeError::Other(shoal_stack::Error::Failed(reason))) => {
            let mut text =
                reason.replacen("failed to apply the variables", "the dashboard cannot release that", 1);
            if let Some(at) =
                text.find(": run `shoal deploy").filter(|_| visit.state.sources().of_stack(stack).is_some())
            {
                text.replace_range(at.., ". The Git source does so with its next deployment.");
            }
            with_code(&capitalized(&text))
        }
        Err(error) => with_code(&error.to_string()),
    };
    Ok(alert(Tone::Warning, markup!("{} {}", notice, next)))
}

/// `values` has those of the variable that the user has asked for, by path.
fn table<'a>(
    visit: &'a Visit,
    stack: &'a str,
    rows: &'a [Row<'a>],
    values: &'a BTreeMap<String, String>,
) -> Table<'a, &'a Row<'a>> {
    let is_shown = move |row: &Row<'_>| row.name == visit.parameter("show") && !values.is_empty();
    let value = move |row: &&Row<'_>| {
        if !is_shown(row) {
            return Cell::html(masked());
        }

        let is_uniform = values.values().min() == values.values().max();
        let line = |(path, value): (&String, &String)| {
            let place = if is_uniform { Html::default() } else { muted(format!("{}: ", place(path))) };
            markup!(r#"<div class="mono value">{}{}</div>"#, place, value)
        };
        Cell::html(values.iter().take(if is_uniform { 1 } else { values.len() }).map(line).collect())
    };

    let base = edit::base(&visit.state, stack);
    let buttons = move |row: &&Row<'_>| {
        let (label, shown) = if is_shown(row) { ("Hide", "") } else { ("Show", row.name) };
        Cell::html(Html::from_iter([
            link_button(label, &visit.url_with(&[("show", shown)]), false),
            link_button("Edit", &format!("{}#{SET}-form", visit.url_with(&[("edit", row.name)])), false),
            Button::new("Remove", REMOVE).danger().field("name", row.name).field(BASE, &base).html(),
        ]))
    };

    let table = Table::new("variables", rows, |row| format!("{:x}", hash(&row.name)))
        .column("Name", |row| {
            let pending = if row.is_pending { status("pending") } else { Html::default() };
            Cell::html(markup!(r#"<span class="mono">{}</span> {}"#, row.name, pending)).matching(row.name)
        })
        .column("Value", value)
        .column("Stored for", |row| {
            Cell::text(Vec::from_iter(row.paths.iter().map(|it| place(it))).join(", "))
        })
        .wide_only()
        .empty("No variables", "The stack stores those of .env and of other files that Git does not track.");
    if visit.context.allows(Permission::Deploy) { table.actions(buttons) } else { table }
}

const EVERYWHERE: &str = "All of them";

fn add_forms(page: &mut Page, visit: &Visit, stack: &str, edited: Option<&Row<'_>>) {
    let mut set = Form::new(SET, "Preview")
        .field(Field::text("name", "Name").value(edited.map_or("", |row| row.name)).required())
        .field(
            Field::area("value", "New value", 2).hint("It is stored exactly as you type it, without quotes."),
        );
    if let Some(row) = edited.filter(|row| row.paths.len() > 1) {
        let places = Vec::from_iter([EVERYWHERE].into_iter().chain(row.paths.iter().map(|it| place(it))));
        set = set.field(Field::select("place", "Stored for", &places));
    }

    let hint = "Lines of NAME=VALUE, as in .env. They are released together, and other variables stay.";
    let import =
        Form::new(IMPORT, "Preview").field(Field::area("text", "Variables", 5).hint(hint).required());

    let base = edit::base(&visit.state, stack);
    let [set, import] = [set, import].map(|form| page.render_form(visit, form.based_on(visit, base.clone())));
    page.half_panel(&format!("{SET}-form"), "Set a variable", set);
    page.half_panel(&format!("{IMPORT}-form"), "Set several variables", import);
}

pub(super) async fn perform(visit: &Visit, stack: &str) -> Result<Outcome, HttpError> {
    let name = || visit.field("name").map(|name| name.trim().to_owned());
    let (values, fields): (Values, &[&str]) = match visit.action() {
        SET => ([(name()?, Some(visit.text("value")))].into(), &["name", "value", "place"]),
        REMOVE => ([(name()?, None)].into(), &["name"]),
        IMPORT => (imported(&visit.text("text"))?, &["text"]),
        _ => (Values::new(), &[]),
    };

    let is_everywhere = visit.action() == REMOVE || visit.form.get("place") == Some(EVERYWHERE);
    let path = visit.form.get("place").filter(|_| !is_everywhere);
    let path = path.map(|it| if it == place("") { String::new() } else { it.to_owned() });
    let change = Change {
        values,
        path,
        is_everywhere,
        omits_unused: visit.action() == IMPORT,
        ..edit::change_of(stack)
    };

    let (name_field, value_field) =
        if visit.action() == IMPORT { ("text", "text") } else { ("name", "value") };
    Edit { change, fields, name_field, value_field }.perform(visit).await
}

fn imported(text: &str) -> Result<Values, HttpError> {
    values_of_file(text).map_err(|(line, problem)| {
        HttpError::field(
            "text",
            line.map_or_else(|| problem.clone(), |number| format!("line {number}: {problem}")),
        )
    })
}
