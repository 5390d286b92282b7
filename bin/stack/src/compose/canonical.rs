//! Normalizes a Compose file before merging: substitutes variables, expands short syntax and makes
//! paths absolute.

use std::collections::BTreeSet;

use super::budget::Budget;
use super::consent::Foreign;
use super::error::{ComposeError, ERRORS_MAX};
use super::fields::At;
use super::resolve::{Resolver, is_path, mount_parts};
use super::tree::{Data, Entry, Node};
use super::variables::Variables;

/// Maximum length of a name in `extra_hosts` that is copied for each of its addresses.
const HOST_NAME_BYTES_MAX: usize = 255;

/// Substitutes variables in all values, and returns the errors. Keys and invalid values are left
/// unchanged. Adds the values that depend on another user's variables to `foreign`.
pub(super) fn interpolate(
    root: &mut Node,
    variables: &mut Variables,
    budget: &mut Budget,
    foreign: &mut Vec<Foreign>,
) -> Vec<ComposeError> {
    let mut errors = Vec::new();
    let mut pending = vec![(String::new(), root)];
    while let Some((path, node)) = pending.pop() {
        // `At` limits the length of the path.
        let location = At::new(path, node).location();
        let path = &location.path;

        match &mut node.data {
            Data::Text { text, is_plain } if text.contains('$') => {
                variables.ledger.foreign.clear();
                let place = (!text.contains('?')).then_some(path.as_str());
                let expanded = variables.at(place, |variables| variables.expand(text));
                if let Err(problem) = budget.spend(expanded.as_ref().map_or_else(String::len, String::len)) {
                    errors.push(location.error(problem));
                    break;
                }
                match expanded {
                    Ok(value) => {
                        let written = std::mem::replace(text, value);
                        *is_plain = false;

                        let names = std::mem::take(&mut variables.ledger.foreign);
                        if !names.is_empty() {
                            foreign.push(Foreign {
                                location: location.clone(),
                                names,
                                written,
                                value: text.clone(),
                            });
                        }
                    }
                    Err(problem) => errors.push(location.error(problem)),
                }
            }
            Data::Null | Data::Text { .. } => {}
            Data::List(items) => {
                pending
                    .extend(items.iter_mut().enumerate().rev().map(|(at, it)| (format!("{path}[{at}]"), it)));
            }
            Data::Map(entries) => {
                let dot = if path.is_empty() { "" } else { "." };
                pending.extend(
                    entries.iter_mut().rev().map(|it| (format!("{path}{dot}{}", it.key), &mut it.value)),
                );
            }
        }

        if errors.len() >= ERRORS_MAX {
            break;
        }
    }
    errors
}

/// Normalizes a file's tree.
pub(crate) fn canonical(root: &mut Node, resolve: &Resolver<'_>) {
    for (kind, key) in [("secrets", "file"), ("configs", "file")] {
        each(root, kind, |one| change(one, key, |file| whole_path(file, resolve)));
    }
    for kind in ["networks", "volumes", "secrets", "configs"] {
        each(root, kind, |one| change(one, "labels", |labels| to_map(labels, "=")));
    }
    each(root, "services", |service| normalize_service(service, resolve));

    if resolve.dialect.is_compose() {
        each(root, "services", |service| {
            change(service, "build", |build| normalize_build(build, resolve));
            change(service, "extra_hosts", hosts_to_list);
        });
        each(root, "volumes", |volume| change(volume, "driver_opts", |it| normalize_device(it, resolve)));
    }
}

/// Completes the services of an included project from its own directory and variables.
pub(super) fn complete_included(root: &mut Node, dir: &str, variables: &mut Variables) {
    let mut inherit = |map: &mut Node| {
        let Data::Map(entries) = &mut map.data else { return };
        for entry in entries.iter_mut().filter(|entry| entry.value.data == Data::Null) {
            entry.value.data = variables.read(&entry.key).map_or(Data::Null, |value| quoted(&value));
        }
    };

    each(root, "services", |service| {
        change(service, "environment", &mut inherit);
        change(service, "build", |build| {
            change(build, "args", &mut inherit);
            add_context(build, dir);
        });
    });
}

fn normalize_build(build: &mut Node, resolve: &Resolver<'_>) {
    if let Some(context) = build.as_text().map(str::to_owned) {
        build.data = Data::Map(Vec::new());
        add_context(build, &context);
    }
    for key in ["args", "labels", "additional_contexts", "ssh"] {
        change(build, key, |node| to_map(node, "="));
    }

    let resolve_context = |node: &mut Node| rewrite(node, |context| resolve.build_context(context));
    change(build, "context", resolve_context);
    each(build, "additional_contexts", resolve_context);
    each(build, "ssh", |key| whole_path(key, resolve));
}

/// Sets the context of a build that has none.
fn add_context(build: &mut Node, context: &str) {
    if build.get("context").is_none()
        && let Data::Map(entries) = &mut build.data
    {
        let value = Node::new(&build.location, quoted(context));
        entries.push(Entry { key: "context".to_owned(), location: build.location.clone(), value });
    }
}

/// Resolves the directory of a volume that is a bind mount.
fn normalize_device(options: &mut Node, resolve: &Resolver<'_>) {
    let flags = options.get("o").and_then(Node::as_text).unwrap_or_default();
    if flags.split(',').any(|flag| flag == "bind") {
        change(options, "device", |device| rewrite(device, |path| resolve.mount_source(path)));
    }
}

/// Converts a map of `extra_hosts` into a list, so that both forms can be merged.
fn hosts_to_list(node: &mut Node) {
    let Data::Map(entries) = &node.data else { return };
    let mut items = Vec::new();
    for entry in entries {
        let Ok(addresses) = At::new("", &entry.value).texts() else { return };
        if entry.key.len() > HOST_NAME_BYTES_MAX {
            return;
        }
        let item = |address: &String| Node::new(&entry.location, quoted(&format!("{}={address}", entry.key)));
        items.extend(addresses.iter().map(item));
    }
    node.data = Data::List(items);
}

fn quoted(text: &str) -> Data {
    Data::Text { text: text.to_owned(), is_plain: false }
}

fn normalize_service(service: &mut Node, resolve: &Resolver<'_>) {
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
                change(volume, "source", |source| rewrite(source, |path| resolve.mount_source(path)));
            }
            rewrite(volume, |text| match mount_parts(text)[..] {
                [source, _, ..] if is_path(source) => resolve.mount_source(source) + &text[source.len()..],
                _ => text.to_owned(),
            });
        }
    });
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
        let data = value.map_or(Data::Null, quoted);
        if !keys.insert(key) {
            continue;
        }
        let value = Node::new(&item.location, data);
        entries.push(Entry { key: key.to_owned(), location: item.location.clone(), value });
    }
    entries.reverse();
    node.data = Data::Map(entries);
}

fn whole_path(node: &mut Node, resolve: &Resolver<'_>) {
    rewrite(node, |path| resolve.absolute(path));
}

fn rewrite(node: &mut Node, edit: impl FnOnce(&str) -> String) {
    if let Data::Text { text, .. } = &mut node.data {
        *text = edit(text);
    }
}
