//! Normalizes a Compose file before merging: substitutes variables, expands short syntax and makes
//! paths absolute.

use std::collections::BTreeSet;

use super::budget::Budget;
use super::error::{ComposeError, Result};
use super::tree::{Data, Entry, Node};
use super::variables::Variables;

/// Substitutes variables in all values. Keys are left unchanged.
pub(crate) fn interpolate(node: &mut Node, variables: &mut Variables, budget: &mut Budget) -> Result<()> {
    let below = |parent: &str, error: ComposeError| {
        let dot = if error.path.is_empty() || error.path.starts_with('[') { "" } else { "." };
        ComposeError { path: format!("{parent}{dot}{}", error.path), ..error }
    };
    match &mut node.data {
        Data::Text { text, is_plain } if text.contains('$') => {
            let invalid =
                |problem| ComposeError { location: node.location.clone(), path: String::new(), problem };
            *text = variables.expand(text).map_err(invalid)?;
            *is_plain = false;
            budget.spend(text.len()).map_err(invalid)?;
        }
        Data::Null | Data::Text { .. } => {}
        Data::List(items) => {
            for (at, item) in items.iter_mut().enumerate() {
                interpolate(item, variables, budget).map_err(|error| below(&format!("[{at}]"), error))?;
            }
        }
        Data::Map(entries) => {
            for entry in entries {
                interpolate(&mut entry.value, variables, budget).map_err(|error| below(&entry.key, error))?;
            }
        }
    }
    Ok(())
}

/// Makes a path absolute.
type Resolve<'a> = &'a dyn Fn(&str) -> String;

/// Normalizes a file's tree.
pub(crate) fn canonical(root: &mut Node, resolve: Resolve<'_>) {
    for (kind, key) in [("secrets", "file"), ("configs", "file")] {
        each(root, kind, |one| change(one, key, |file| whole_path(file, resolve)));
    }
    for kind in ["networks", "volumes", "secrets", "configs"] {
        each(root, kind, |one| change(one, "labels", |labels| to_map(labels, "=")));
    }
    each(root, "services", |service| normalize_service(service, resolve));
}

fn normalize_service(service: &mut Node, resolve: Resolve<'_>) {
    for key in ["environment", "labels", "annotations", "sysctls"] {
        change(service, key, |node| to_map(node, "="));
    }
    for key in ["depends_on", "networks"] {
        change(service, key, |node| to_map(node, "\n"));
    }
    for key in ["env_file", "label_file", "dns", "dns_search", "dns_opt", "tmpfs", "profiles", "security_opt"]
    {
        change(service, key, to_list);
    }
    for key in ["env_file", "label_file"] {
        change(service, key, |files| {
            let Data::List(files) = &mut files.data else { return };
            for file in files {
                if file.as_text().is_some() {
                    whole_path(file, resolve);
                } else {
                    change(file, "path", |file| whole_path(file, resolve));
                }
            }
        });
    }
    change(service, "pre_start", |steps| {
        let Data::List(steps) = &mut steps.data else { return };
        for step in steps {
            change(step, "environment", |node| to_map(node, "="));
        }
    });
    change(service, "extends", |base| change(base, "file", |file| whole_path(file, resolve)));
    change(service, "deploy", |deploy| change(deploy, "labels", |labels| to_map(labels, "=")));
    change(service, "volumes", |volumes| {
        let Data::List(volumes) = &mut volumes.data else { return };
        for volume in volumes {
            if volume.get("type").and_then(Node::as_text) == Some("bind") {
                change(volume, "source", |source| whole_path(source, resolve));
            }
            if let Data::Text { text, .. } = &mut volume.data
                && let Some((source, rest)) = text.split_once(':')
                && is_path(source)
            {
                *text = format!("{}:{rest}", resolve(source));
            }
        }
    });
}

/// Returns whether a volume source is a host path rather than a volume name.
pub(crate) fn is_path(source: &str) -> bool {
    source.starts_with(['/', '.', '~'])
}

fn each(root: &mut Node, kind: &str, mut edit: impl FnMut(&mut Node)) {
    change(root, kind, |all| {
        if let Data::Map(entries) = &mut all.data {
            entries.iter_mut().for_each(|entry| edit(&mut entry.value));
        }
    });
}

fn change(node: &mut Node, key: &str, edit: impl FnOnce(&mut Node)) {
    if let Data::Map(entries) = &mut node.data
        && let Some(entry) = entries.iter_mut().find(|entry| entry.key == key)
    {
        edit(&mut entry.value);
    }
}

fn to_list(node: &mut Node) {
    if matches!(node.data, Data::Text { .. }) {
        let item = Node::new(&node.location, node.data.clone());
        node.data = Data::List(vec![item]);
    }
}

/// Converts a list of `KEY=VALUE` items into a map. The last value of a duplicate key wins.
fn to_map(node: &mut Node, separator: &str) {
    let Data::List(items) = &node.data else { return };
    let mut entries: Vec<Entry> = Vec::new();
    let mut keys = BTreeSet::new();
    for item in items.iter().rev() {
        // Leave the list unchanged, so that the code that interprets it reports the invalid item.
        let Some(text) = item.as_text() else { return };
        let (key, value) = text.split_once(separator).map_or((text, None), |(key, value)| (key, Some(value)));
        let data = value.map_or(Data::Null, |value| Data::Text { text: value.to_owned(), is_plain: false });
        if !keys.insert(key) {
            continue;
        }
        let value = Node::new(&item.location, data);
        entries.push(Entry { key: key.to_owned(), location: item.location.clone(), value });
    }
    entries.reverse();
    node.data = Data::Map(entries);
}

fn whole_path(node: &mut Node, resolve: Resolve<'_>) {
    if let Data::Text { text, .. } = &mut node.data {
        *text = resolve(text);
    }
}
