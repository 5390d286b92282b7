//! Merges Compose files.

use std::collections::BTreeMap;

use super::dialect::Dialect;
use super::resolve::mount_parts;
use super::tree::{Data, Entry, MergeTag, Node};
use super::write::write;

/// Merges `over` into `base`. `path` is the key path of both nodes.
pub(crate) fn merge(base: Node, over: Node, path: &[&str], dialect: Dialect) -> Node {
    if over.mark != MergeTag::Merge || replaces(&base, &over, path, dialect) {
        return over;
    }
    let Node { location, mark, data } = over;
    let data = match (base.data, data) {
        (data, Data::Null) => data,
        (Data::Map(entries), Data::Map(more)) => Data::Map(maps(entries, more, path, dialect)),
        (Data::List(items), Data::List(more)) => {
            Data::List(lists(items, more, path.last().copied().unwrap_or_default(), dialect))
        }
        (_, data) => data,
    };
    Node { location, mark, data }
}

/// Returns whether `over` replaces `base` as a whole instead of being merged into it.
fn replaces(base: &Node, over: &Node, path: &[&str], dialect: Dialect) -> bool {
    match path {
        ["services", _, "environment", _] | ["services", _, "command" | "entrypoint"]
            if dialect.is_compose() =>
        {
            true
        }
        _ if over.data == Data::Null => false,
        ["services", _, "command" | "entrypoint"] | ["services", _, "healthcheck", "test"] => true,
        ["networks" | "volumes" | "secrets" | "configs", _] | ["services", _, "networks", _, "aliases"] => {
            !dialect.is_compose()
        }
        // Options of one logging driver are invalid for another.
        ["services", _, "logging"] => {
            let [base, over] = [base, over].map(|node| node.get("driver").and_then(Node::as_text));
            base.zip(over).is_some_and(|(base, over)| base != over)
        }
        _ => false,
    }
}

fn maps(mut entries: Vec<Entry>, more: Vec<Entry>, path: &[&str], dialect: Dialect) -> Vec<Entry> {
    let positions: BTreeMap<String, usize> = entries.iter().map(|entry| entry.key.clone()).zip(0..).collect();
    for over in more {
        match positions.get(&over.key) {
            Some(&at) => {
                let base = std::mem::replace(&mut entries[at].value, Node::new(&over.location, Data::Null));
                entries[at].value = merge(base, over.value, &[path, &[&over.key]].concat(), dialect);
            }
            None => entries.push(over),
        }
    }
    entries
}

/// Merges two lists. An item of `more` replaces the item with the same merge key (see `subject`).
fn lists(mut items: Vec<Node>, more: Vec<Node>, key: &str, dialect: Dialect) -> Vec<Node> {
    let subject = if dialect.is_compose() { compose_subject } else { subject };
    let mut positions: BTreeMap<String, usize> =
        items.iter().map(|item| subject(item, key)).zip(0..).collect();
    for over in more {
        match positions.remove(&subject(&over, key)) {
            Some(at) => items[at] = over,
            None => items.push(over),
        }
    }
    if key == "volumes" {
        items.sort_by_cached_key(|item| subject(item, key));
    }
    items
}

/// Returns the merge key of a list item: a mount's target, a published port, a secret's source, or
/// otherwise the item itself.
fn subject(item: &Node, key: &str) -> String {
    let field = |name: &str| item.get(name).and_then(Node::as_text).unwrap_or_default();
    match (&item.data, key) {
        (Data::Text { text, .. }, "volumes") => mount_parts(text).get(1).copied().unwrap_or(text).to_owned(),
        (Data::Text { text, .. }, "ports") => {
            let (ports, protocol) = text.rsplit_once('/').unwrap_or((text, "tcp"));
            let published = ports.rsplit(':').nth(1).unwrap_or_default();
            port_merge_key(published, ports.rsplit(':').next().unwrap_or_default(), protocol)
        }
        (Data::Text { text, .. }, _) => text.clone(),
        (Data::Map(_), "ports") => port_merge_key(field("published"), field("target"), field("protocol")),
        (Data::Map(_), "secrets" | "configs") => field("source").to_owned(),
        (Data::Map(_), _) => ["target", "source", "path"]
            .map(field)
            .into_iter()
            .find(|name| !name.is_empty())
            .map_or_else(|| write(item), str::to_owned),
        _ => write(item),
    }
}

/// Returns the merge key of a list item in the Compose dialect.
pub(super) fn compose_subject(item: &Node, key: &str) -> String {
    match key {
        // Compose keeps ports that differ in any part. Equal ones are combined after the conversion.
        "ports" => write(item),
        "volumes" | "devices" => subject(item, "volumes").trim_end_matches('/').to_owned(),
        "secrets" | "configs" => {
            let directory = if key == "secrets" { "/run/secrets/" } else { "/" };
            subject(item, "").trim_start_matches(directory).to_owned()
        }
        _ => subject(item, key),
    }
}

fn port_merge_key(published: &str, target: &str, protocol: &str) -> String {
    let protocol = if protocol.is_empty() { "tcp" } else { protocol };
    if published.is_empty() { format!(":{target}/{protocol}") } else { format!("{published}/{protocol}") }
}

/// Removes the values tagged `!reset`.
pub(crate) fn sweep(node: &mut Node) {
    match &mut node.data {
        Data::Map(entries) => {
            entries.retain(|entry| entry.value.mark != MergeTag::Reset);
            entries.iter_mut().for_each(|entry| sweep(&mut entry.value));
        }
        Data::List(items) => {
            items.retain(|item| item.mark != MergeTag::Reset);
            items.iter_mut().for_each(sweep);
        }
        Data::Null | Data::Text { .. } => {}
    }
}
