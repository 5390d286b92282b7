//! Renders the change history of a service or node, as a list and as chart markers.

use askama::Template;
use shoal_api::time_text;
use shoal_core::model::{Change, Timestamp};
use shoal_core::store::{ObjectId, State};

use super::parts::{List, Part};

#[derive(Template)]
#[template(path = "event.html")]
struct EventItem<'a> {
    id: &'a str,
    at: String,
    text: String,
}

/// Renders one item of an event list.
pub(super) fn event(id: String, at: Timestamp, text: String) -> Part {
    let item = EventItem { id: &id, at: time_text(at), text };
    Part::new(id.clone(), &item)
}

/// Renders an object's change history, newest first.
pub(super) fn list(state: &State, object: ObjectId) -> List {
    // Changes made by one Raft command have the same version, so the element ID also includes the
    // position in the history. That position shifts when old changes are pruned.
    let item =
        |(at, change): (usize, &Change)| event(format!("c-{}-{at}", change.version), change.at, text(change));
    List::new("changes", state.changes(object).iter().enumerate().rev().map(item))
}

/// Formats a change, for example `revision 3: Image a -> b (eva on h1)`.
pub(super) fn text(change: &Change) -> String {
    let revision = change.revision.map(|revision| format!("revision {revision}: ")).unwrap_or_default();
    format!("{revision}{} ({})", change.audit_entry.description, change.audit_entry.by)
}

/// Returns chart markers for the object's changes since `from`.
pub(super) fn markers(state: &State, object: Option<ObjectId>, from: Timestamp) -> Vec<(Timestamp, String)> {
    let changes = object.map(|object| state.changes(object)).unwrap_or_default();
    let markers = changes.iter().filter(|change| change.at >= from);
    markers.map(|change| (change.at, text(change))).collect()
}
