//! Secrets and configs. Their names and users come from the state. Config data comes only from the
//! API, and secret data is never read.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use shoal_api::extension::{HttpError, Permission, escape};
use shoal_api_types::{self as types, ContentCreated, ContentSpec};
use shoal_model::labels::{STACK_LABEL, stack_of};
use shoal_model::{Content, ContentId, ContentKind, Service};
use shoal_stack::api::Transport as _;
use shoal_stack::versions::{self, Rotation};
use shoal_state::store::State;

use super::cells;
use crate::api::{Client, http_error};
use crate::input::{BASE, editable};
use crate::links;
use crate::pages::Outcome;
use crate::ui::{Button, Cell, Field, Form, Html, Page, Table, empty_state, link, markup, pre};
use crate::visit::Visit;

/// A secret or config with all of its versions.
pub(super) struct Item<'a> {
    newest: &'a Content,
    /// Names of the services that use any version.
    users: Vec<&'a String>,
}

impl Item<'_> {
    pub(super) fn name(&self) -> &str {
        self.newest.spec.version().0
    }

    pub(super) fn version(&self) -> u64 {
        self.newest.spec.version().1
    }

    pub(super) fn stack(&self) -> Option<&str> {
        stack_of(&self.newest.spec.labels)
    }

    /// Returns whether a stack owns the item or one of its `services` uses it.
    pub(super) fn belongs_to(&self, stack: &str, services: &[&Arc<Service>]) -> bool {
        self.stack() == Some(stack) || services.iter().any(|service| self.users.contains(&&service.spec.name))
    }
}

/// Returns the names of the services that use each version.
fn users(state: &State) -> BTreeMap<ContentId, Vec<&String>> {
    let mut users: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for service in state.regular_services() {
        for grant in &service.spec.task.container.grants {
            users.entry(grant.content).or_default().push(&service.spec.name);
        }
    }
    users
}

/// Returns the secrets or configs by name, without the files that the stack editor saved.
pub(super) fn items(state: &State, kind: ContentKind) -> Vec<Item<'_>> {
    let (mut users, mut items) = (users(state), BTreeMap::new());
    for content in state.contents(kind) {
        let (name, number) = content.spec.version();
        let item = items.entry(name).or_insert_with(|| Item { newest: content, users: Vec::new() });
        item.users.extend(users.remove(&content.id).unwrap_or_default());
        if number > item.version() {
            item.newest = content;
        }
    }
    items.into_values().collect()
}

pub(super) fn title(kind: ContentKind) -> &'static str {
    match kind {
        ContentKind::Secret => "Secrets",
        ContentKind::Config => "Configs",
    }
}

pub(super) fn url(kind: ContentKind, name: &str) -> String {
    format!("/ui/{kind}s/{}", escape(name))
}

pub(super) fn table(kind: ContentKind, items: Vec<Item<'_>>) -> Table<'_, Item<'_>> {
    let (id, none) = match kind {
        ContentKind::Secret => ("secrets", "No secrets"),
        ContentKind::Config => ("configs", "No configs"),
    };
    Table::new(id, items, |item| item.newest.id.to_string())
        .column("Name", move |item| Cell::link(item.name(), url(kind, item.name())))
        .column("Stack", |item| item.stack().map(|it| Cell::link(it, links::stack(it))).unwrap_or_default())
        .wide_only()
        .column("Version", |item| Cell::number(item.version()))
        .wide_only()
        .column("Used by", |item| cells::services(item.users.iter().copied()))
        .column("Updated", |item| Cell::time(item.newest.meta.created_at))
        .empty(none, format!("Create a {kind}, then list it in a stack file to mount it as a file."))
}

pub(crate) fn list(visit: &Visit, kind: ContentKind) -> Page {
    let mut page = Page::new(title(kind));
    page.subtitle(match kind {
        ContentKind::Secret => "Passwords and keys that services read as files. Their data is never shown.",
        ContentKind::Config => "Configuration files that are stored in the cluster.",
    });
    page.table(visit, table(kind, items(&visit.state, kind)));
    if visit.context.allows(Permission::Deploy) {
        let tenants = visit.context.tenants().filter_map(|name| visit.state.tenants().get(name));
        let stacks: Vec<_> = tenants.flat_map(|tenant| &tenant.stacks).map(String::as_str).collect();
        let stack = if stacks.is_empty() {
            Field::text("stack", "Stack")
                .hint("Optional. Its deployers can then use it, and it is removed with the stack.")
        } else {
            Field::select("stack", "Stack", &stacks)
        };
        let name =
            Field::text("name", "Name").required().hint("In a stack, the name gets the prefix STACK_.");
        let form = Form::new("create", "Create")
            .field(stack)
            .field(name)
            .field(Field::area("data", "Data", 5).required());
        page.form(visit, &format!("Create a {kind}"), form);
    }
    page
}

pub(crate) async fn create(visit: &Visit, kind: ContentKind) -> Result<Outcome, HttpError> {
    let (name, stack) = (visit.field("name")?.trim(), visit.form.get("stack").map(str::trim));
    let prefix = stack.map(|stack| format!("{stack}_")).filter(|prefix| !name.starts_with(prefix));
    let name = prefix.unwrap_or_default() + name;
    let spec = ContentSpec {
        name: Some(name.clone()),
        labels: stack.map(|stack| [(STACK_LABEL.to_owned(), stack.to_owned())].into()),
        data: Some(STANDARD.encode(visit.text("data"))),
        ..ContentSpec::default()
    };
    visit.post::<ContentCreated>(&format!("/{kind}s/create"), spec).await?;
    Ok(Outcome::Redirect(url(kind, &name)))
}

/// Returns the data of a config.
pub(super) async fn config_data(visit: &Visit, id: ContentId) -> Result<Vec<u8>, HttpError> {
    let config: types::Content = visit.get(&format!("/configs/{id}")).await?;
    let data = config.spec.and_then(|spec| spec.data).unwrap_or_default();
    STANDARD.decode(data).map_err(|error| HttpError::internal(format!("failed to decode a config: {error}")))
}

fn newest<'a>(state: &'a State, kind: ContentKind, name: &str) -> Result<&'a Content, HttpError> {
    let newest = state.content_versions(kind, name).first().copied();
    newest.map(AsRef::as_ref).ok_or_else(|| HttpError::not_found(format!("{kind} {name} not found")))
}

pub(crate) async fn show(visit: &Visit, kind: ContentKind, name: &str) -> Result<Page, HttpError> {
    let newest = newest(&visit.state, kind, name)?;
    let stack = stack_of(&newest.spec.labels);
    let mut page = Page::new(name);
    page.without_updates().crumb(title(kind), &format!("/ui/{kind}s"));
    if let Some(stack) = stack {
        page.subtitle(markup!("Belongs to the stack {}.", link(stack, &links::stack(stack))));
    }
    let users = users(&visit.state);
    page.table(
        visit,
        Table::new("versions", visit.state.content_versions(kind, name), |it| it.id.to_string())
            .title("Versions")
            .column("Name", |it| Cell::text(&it.spec.name))
            .column("Used by", |it| cells::services(users.get(&it.id).into_iter().flatten().copied()))
            .column("Created", |it| Cell::time(it.meta.created_at)),
    );
    if !visit.context.allows(Permission::Deploy) {
        return Ok(page);
    }
    let consequence =
        "All of its versions are removed. This cannot be undone, and fails while a service uses one.";
    page.action(
        Button::new("Remove", "remove").danger().confirm(format!("Remove {name}?"), consequence).html(),
    );
    let data = if kind == ContentKind::Config { config_data(visit, newest.id).await? } else { Vec::new() };
    let form = match editable(&data) {
        Some(text) => page.render_form(visit, version_form(visit, newest, text)),
        None => empty_state("The data is not plain text", "A browser would alter it. Use the CLI."),
    };
    page.half_panel("update", "New version", form).half_panel(
        "usage",
        "Use in a stack file",
        usage(kind, name, stack),
    );
    Ok(page)
}

fn version_form(visit: &Visit, newest: &Content, text: &str) -> Form {
    let hint = "The services that use it switch to the new version in a rolling update.";
    Form::new("update", "Roll out")
        .field(Field::hidden(BASE, visit.next_base(newest.id.to_string())))
        .field(Field::area("data", "Data", 9).value(text).hint(hint).required())
}

fn usage(kind: ContentKind, name: &str, stack: Option<&str>) -> Html {
    let key = stack.and_then(|stack| name.strip_prefix(stack)?.strip_prefix('_')).unwrap_or(name);
    pre(&format!(
        "services:\n  web:\n    {kind}s: [{key}]\n{kind}s:\n  {key}:\n    external: true\n    name: {name}"
    ))
}

pub(crate) async fn perform(visit: &Visit, kind: ContentKind, name: &str) -> Result<Outcome, HttpError> {
    let newest = newest(&visit.state, kind, name)?;
    visit.context.require(Permission::Deploy)?;
    match visit.action() {
        "update" if visit.base() != newest.id.to_string() => Err(HttpError::conflict(format!(
            "someone else created {} meanwhile, so nothing was changed: submit again to replace it",
            newest.spec.name
        ))),
        "update" => {
            let client = Client::new(&visit.context);
            rotate(&client, &format!("{kind}s"), name, &visit.text("data")).await.map_err(http_error)?;
            Ok(Outcome::Warnings(client.into_warnings()))
        }
        "remove" => {
            visit.delete(&format!("/{kind}s/{}", escape(name))).await?;
            Ok(Outcome::Redirect(format!("/ui/{kind}s")))
        }
        _ => Err(visit.unknown_action()),
    }
}

/// Creates a version and switches the services to it. Once the version exists, failures are warnings.
async fn rotate(client: &Client<'_>, noun: &str, name: &str, data: &str) -> shoal_stack::Result {
    let Rotation { version, updates } = versions::rotate(client, noun, name, data.as_bytes()).await?;
    for (service, request) in updates {
        if let Err(error) = request.send(client).await {
            client.warn(format!("failed to switch {} to {}: {error}", service.name(), version.name));
        }
    }
    Ok(())
}
