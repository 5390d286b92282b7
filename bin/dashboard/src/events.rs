//! Dashboard page that lists the cluster's events of the last 24 hours.

use askama::Template;
use bytes::Bytes;
use serde_json::Value;
use shoal_api::extension::{self, Context, HttpError};
use shoal_api::status::node_name;
use shoal_core::model::Timestamp;
use shoal_core::store::{ObjectId, State};

use super::changes;
use super::parts::{List, Part};
use super::view::{Page, render};

const EVENTS_MAX: usize = 200;
const DAY_MS: u64 = 86_400_000;

#[derive(Template)]
#[template(path = "events.html")]
struct EventsPage<'a> {
    events: &'a List,
}

/// Renders the events page.
pub(super) fn show(context: &Context, state: &State) -> Result<Page, HttpError> {
    let now = extension::now();
    let since = Timestamp(now.0.saturating_sub(DAY_MS));
    let entries = context.events_since(since);
    let item = |(at, (time, line)): (usize, &(Timestamp, Bytes))| {
        let id = format!("e-{}-{at}", time.0);
        (*time, changes::event(id, *time, event_text(line)))
    };
    // Show this node's recorded Docker events only if the cluster keeps no audit log. The audit log
    // is preferred because it names the author of a change and survives restarts.
    let lacks_audit_log = |_: &(usize, &(Timestamp, Bytes))| !state.records_changes();
    let mut rows: Vec<(Timestamp, Part)> =
        entries.iter().enumerate().filter(lacks_audit_log).map(item).collect();
    for (object, changes) in state.all_changes() {
        let name = match object {
            ObjectId::Service(id) => {
                state.service(id).map(|service| format!("service {}: ", service.spec.name))
            }
            ObjectId::Node(id) => state.node(id).map(|node| format!("node {}: ", node_name(node))),
            _ => None,
        };
        let name = name.unwrap_or_default();
        for (at, change) in changes.iter().enumerate().filter(|(_, change)| change.at >= since) {
            let id = format!("c-{}-{at}-{}", change.version, rows.len());
            let text = format!("{name}{}", changes::text(change));
            rows.push((change.at, changes::event(id, change.at, text)));
        }
    }
    rows.sort_by_key(|(at, _)| std::cmp::Reverse(*at));
    let events = List::new("events", rows.into_iter().take(EVENTS_MAX).map(|(_, part)| part));
    let body = render(&EventsPage { events: &events })?;
    Ok(Page::new("Events", body, vec![events]))
}

/// Formats a JSON event, for example `service web: update, image nginx:2 (was nginx:1)`.
fn event_text(line: &[u8]) -> String {
    let event: Value = serde_json::from_slice(line).unwrap_or_default();
    let text = |pointer: &str| event.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
    let mut message = format!("{} {}: {}", text("/Type"), text("/Actor/Attributes/name"), text("/Action"));
    let attributes = event.pointer("/Actor/Attributes").and_then(Value::as_object);
    for (key, value) in attributes.into_iter().flatten() {
        if let (Some(field), Some(new)) = (key.strip_suffix(".new"), value.as_str()) {
            let old = text(&format!("/Actor/Attributes/{field}.old"));
            message += &format!(", {field} {new}");
            if !old.is_empty() {
                message += &format!(" (was {old})");
            }
        }
    }
    message
}
