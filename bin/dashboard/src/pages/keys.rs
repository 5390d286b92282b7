//! The key-value store. `?prefix=` selects a directory, and `?key=` a key.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::{Method, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use shoal_api::extension::{HttpError, Permission, escape, read_body};
use shoal_api_types::v1::operations::CONSUL_PATH;

use crate::api::send;
use crate::input::{BASE, editable};
use crate::pages::Outcome;
use crate::ui::{Button, Cell, Field, Form, Page, Table, Tone, alert, code, empty_state, hash, markup, pre};
use crate::visit::Visit;

const CRUMBS_MAX: usize = 16;
/// Maximum size of the response to a write, which is `true` or `false`.
const BOOLEAN_BYTES_MAX: usize = 16;

/// A key that does not exist has the default value.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Entry {
    value: Option<String>,
    flags: u64,
    modify_index: u64,
    session: Option<String>,
}

pub(crate) async fn show(visit: &Visit) -> Result<Page, HttpError> {
    visit.context.require(Permission::Administer)?;
    match visit.parameter("key") {
        "" => directory(visit, visit.parameter("prefix")).await,
        key => editor(visit, key).await,
    }
}

async fn directory(visit: &Visit, prefix: &str) -> Result<Page, HttpError> {
    let names: Vec<String> = read(visit, prefix, "keys&separator=/").await?;
    let mut page = page_at(prefix);
    page.subtitle("The cluster's key-value store. Slashes in keys form directories.");
    let is_directory = |name: &str| name.ends_with('/') && name != prefix;
    let table = Table::new("keys", &names, |name| format!("{:x}", hash(name)))
        .column("Name", |name| {
            let text = name.strip_prefix(prefix).filter(|rest| !rest.is_empty()).unwrap_or(name);
            Cell::link(text, url(if is_directory(name) { "prefix" } else { "key" }, name))
        })
        .column("Kind", |name| Cell::text(if is_directory(name) { "directory" } else { "key" }))
        .empty("No keys", markup!("Create one below, or with {}.", code("shoal kv put")));
    page.table(visit, table);
    let form = Form::new("create", "Create key").field(Field::text("key", "Key").value(prefix).required());
    page.form(visit, "Create a key", form.field(Field::area("value", "Value", 5)));
    Ok(page)
}

async fn editor(visit: &Visit, key: &str) -> Result<Page, HttpError> {
    let entry = match entry(visit, key).await? {
        Some(entry) => entry,
        // The key was deleted during the edit. Keep the form, which has the user's text.
        None if visit.action() == "save" => Entry::default(),
        None => return Err(HttpError::not_found(format!("key {key} not found"))),
    };
    let value = STANDARD.decode(entry.value.unwrap_or_default()).unwrap_or_default();
    let index = entry.modify_index.to_string();
    let mut page = page_at(key);
    page.without_updates().subtitle(format!("{} bytes, modify index {index}", value.len()));
    let delete = Button::new("Delete", "delete").field(BASE, &index).danger();
    page.action(delete.confirm(format!("Delete {key}?"), "This cannot be undone.").html());
    if let Some(session) = entry.session {
        page.block("lock", alert(Tone::Info, format!("The session {session} holds a lock on this key.")));
    }
    let text = editable(&value);
    if text.is_some() || visit.action() == "save" {
        let form = Form::new("save", "Save").field(Field::hidden(BASE, visit.next_base(index)));
        page.form(
            visit,
            "Edit",
            form.field(Field::area("value", "Value", 14).value(text.unwrap_or_default())),
        );
    }
    match text {
        None => {
            let remedy = markup!(
                "A browser would alter it. Use {} and {}.",
                code("shoal kv get"),
                code("shoal kv put")
            );
            page.panel("current", "Current value", empty_state("The value is not plain text", remedy));
        }
        Some(text) if visit.has_conflict() => drop(page.panel("current", "Current value", pre(text))),
        Some(_) => {}
    }
    Ok(page)
}

pub(crate) async fn perform(visit: &Visit) -> Result<Outcome, HttpError> {
    let (key, cas) = (visit.parameter("key"), format!("cas={}", escape(visit.base())));
    match visit.action() {
        "create" => {
            let key = visit.field("key")?.trim_start_matches('/');
            write(visit, Method::PUT, key, "cas=0", "key: already exists").await?;
            Ok(Outcome::Redirect(url("prefix", parent(key))))
        }
        "save" => {
            let flags = entry(visit, key).await?.unwrap_or_default().flags;
            let conflict = "someone else changed or deleted this key, so nothing was saved: compare with the \
                            current value below, then save again to replace it";
            write(visit, Method::PUT, key, &format!("{cas}&flags={flags}"), conflict).await?;
            Ok(Outcome::Redirect(url("prefix", parent(key))))
        }
        "delete" => {
            write(visit, Method::DELETE, key, &cas, "someone else changed this key, so it was not deleted")
                .await?;
            Ok(Outcome::Redirect(url("prefix", parent(key))))
        }
        _ => Err(visit.unknown_action()),
    }
}

/// Starts the page of a key or a directory, with links to its parents.
fn page_at(path: &str) -> Page {
    let mut page = Page::new(if path.is_empty() { "Keys" } else { &path[parent(path).len()..] });
    if !path.is_empty() {
        page.crumb("Keys", "/ui/keys");
    }
    let mut prefix = String::new();
    for name in parent(path).split_terminator('/').take(CRUMBS_MAX) {
        prefix = format!("{prefix}{name}/");
        page.crumb(name, &url("prefix", &prefix));
    }
    page
}

/// Returns the directory that contains a key or a directory, with its trailing slash.
fn parent(path: &str) -> &str {
    &path[..path.trim_end_matches('/').rfind('/').map_or(0, |at| at + 1)]
}

fn url(parameter: &str, path: &str) -> String {
    format!("/ui/keys?{parameter}={}", escape(path))
}

fn api_path(key: &str, query: &str) -> String {
    format!("{CONSUL_PATH}/v1/kv/{}?{query}", key.split('/').map(escape).collect::<Vec<_>>().join("/"))
}

async fn entry(visit: &Visit, key: &str) -> Result<Option<Entry>, HttpError> {
    Ok(read(visit, key, "").await?.pop())
}

async fn read<T: DeserializeOwned>(visit: &Visit, key: &str, query: &str) -> Result<Vec<T>, HttpError> {
    match visit.get(&api_path(key, query)).await {
        Err(error) if error.status == StatusCode::NOT_FOUND => Ok(Vec::new()),
        result => result,
    }
}

/// Sends a check-and-set request with the submitted value. Fails with `conflict` if the check does.
async fn write(
    visit: &Visit,
    method: Method,
    key: &str,
    query: &str,
    conflict: &str,
) -> Result<(), HttpError> {
    let response = send(&visit.context, method, &api_path(key, query), visit.text("value").into()).await?;
    let is_done = read_body(response, BOOLEAN_BYTES_MAX).await?.starts_with(b"true");
    if is_done { Ok(()) } else { Err(HttpError::conflict(conflict)) }
}
