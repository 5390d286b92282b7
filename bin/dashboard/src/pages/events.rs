//! The cluster's events of the last 24 hours, and the change history of one object.

use std::cmp::Reverse;

use shoal_api::extension::{Permission, now};
use shoal_api::status::node_name;
use shoal_model::{AuditRecord, ObjectId, Timestamp};
use shoal_state::store::State;

use super::services;
use crate::links;
use crate::revisions::description;
use crate::ui::{Cell, Page, Table, hash};
use crate::visit::Visit;

const DAY_MS: u64 = 86_400_000;

#[derive(Hash)]
struct Event {
    at: Timestamp,
    /// Distinguishes events that are otherwise equal.
    position: usize,
    kind: String,
    name: String,
    url: Option<String>,
    text: String,
    author: String,
}

pub(crate) fn show(visit: &Visit) -> Page {
    let since = Timestamp(now().0.saturating_sub(DAY_MS));
    // The change history is preferred to this node's Docker events, because it names the author of
    // a change and survives restarts.
    let mut events = changes(visit, since);
    events.sort_by_key(|event| Reverse((event.at, event.position)));
    let object = |event: &Event| match &event.url {
        Some(url) => Cell::link(&event.name, url.clone()),
        None => Cell::text(&event.name),
    };
    let table = Table::new("events", events, |event| format!("{:x}", hash(event)))
        .column("Time", |event| Cell::time(event.at))
        .column("Type", |event| Cell::status(&event.kind))
        .wide_only()
        .column("Object", object)
        .column("Change", |event| Cell::text(&event.text))
        .column("By", |event| Cell::text(&event.author))
        .wide_only()
        .empty("No events", "Nothing has changed in the last 24 hours.");
    let mut page = Page::new("Events");
    page.subtitle("Changes in the last 24 hours.").table(visit, table);
    page
}

fn changes(visit: &Visit, since: Timestamp) -> Vec<Event> {
    let (state, mut events) = (&visit.state, Vec::new());
    for (object, changes) in state.all_changes() {
        let (kind, target) = match object {
            ObjectId::Service(id) => (
                "service",
                state.service(id).map(|service| (service.spec.name.clone(), services::url(service))),
            ),
            ObjectId::Node(id) => ("node", state.node(id).map(|node| (node_name(node), links::node(id)))),
            // The cluster's own history includes users, tokens, peers and backups.
            _ if !visit.context.allows(Permission::Administer) => continue,
            _ => ("cluster", None),
        };
        let (name, url) = target.unzip();
        let event = |(position, change): (usize, &AuditRecord)| Event {
            at: change.at,
            position,
            kind: kind.to_owned(),
            name: name.clone().unwrap_or_default(),
            url: url.clone(),
            text: description(change),
            author: change.by.to_string(),
        };
        events.extend(changes.iter().enumerate().filter(|(_, change)| change.at >= since).map(event));
    }
    events
}

/// Returns a table of an object's changes, newest first.
pub(super) fn history(state: &State, object: ObjectId) -> Table<'_, (usize, &AuditRecord)> {
    // Changes made by one Raft command have the same version, so the key includes the position.
    let changes = state.changes(object).iter().enumerate().rev();
    Table::new("changes", changes, |(at, change)| format!("{}-{at}", change.version))
        .title("Change history")
        .column("Time", |(_, change)| Cell::time(change.at))
        .column("Change", |(_, change)| Cell::text(description(change)))
        .column("By", |(_, change)| Cell::text(change.by.to_string()))
        .wide_only()
        .empty("No changes", "Changes are listed here with their author.")
}
