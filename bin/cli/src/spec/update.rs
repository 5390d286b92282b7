//! Updates the specification of an existing service.

use serde_json::Value;

use super::json::{edit_list, edit_map, put, put_if_some};
use super::{placement, routes, settings, shared};
use crate::args::UpdateArgs;
use crate::args::values::Unpublished;
use crate::error::{CliError, Outcome};
use crate::output::items;
use crate::parse;

/// Applies the flags to the specification that the node returned.
pub(crate) fn update(spec: &mut Value, flags: &UpdateArgs, env_add: &[String]) -> Outcome {
    put_if_some(spec, "TaskTemplate/ContainerSpec/Image", flags.image.clone());
    if let Some(args) = &flags.args {
        let args = parse::shell_words(args).map_err(CliError::Usage)?;
        put(spec, "TaskTemplate/ContainerSpec/Args", args);
    }
    if flags.force {
        let count = spec.pointer("/TaskTemplate/ForceUpdate").and_then(Value::as_u64).unwrap_or_default();
        put(spec, "TaskTemplate/ForceUpdate", count + 1);
    }
    settings::check_conflicts(&flags.settings, "--label-add", flags.label_add.iter().map(|(key, _)| key))?;
    settings::check_conflicts(&flags.settings, "--label-rm", &flags.label_rm)?;
    let labels_before = spec["Labels"].clone();
    settings::apply(spec, &flags.settings);
    edit_map(spec, "Labels", &flags.label_add, &flags.label_rm);
    settings::check_schedule_removal(&labels_before, &spec["Labels"], flags.force)?;
    edit_map(
        spec,
        "TaskTemplate/ContainerSpec/Labels",
        &flags.container_label_add,
        &flags.container_label_rm,
    );
    edit_list(spec, "TaskTemplate/ContainerSpec/Env", |list| {
        list.retain(|line| !flags.env_rm.iter().any(|key| variable(line) == key));
        replace(list, env_add.iter().map(|t| Value::from(t.as_str())), |a, b| variable(a) == variable(b));
    });
    edit_strings(spec, "TaskTemplate/ContainerSpec/Groups", &flags.group_add, &flags.group_rm);
    edit_strings(spec, "TaskTemplate/ContainerSpec/DNSConfig/Nameservers", &flags.dns_add, &flags.dns_rm);
    edit_list(spec, "TaskTemplate/Placement/Constraints", |list| {
        list.retain(|kept| {
            !flags.constraint_rm.iter().any(|rm| constraint(kept) == constraint(&rm.as_str().into()))
        });
        let added = flags.constraint_add.iter().map(|text| Value::from(text.as_str()));
        replace(list, added, |a, b| constraint(a) == constraint(b));
    });
    edit_list(spec, "TaskTemplate/Placement/Preferences", |list| {
        list.retain(|kept| !flags.placement_pref_rm.contains(kept));
        replace(list, flags.placement_pref_add.iter().cloned(), |a, b| a == b);
    });
    edit_list(spec, "TaskTemplate/ContainerSpec/Mounts", |list| {
        list.retain(|kept| !flags.mount_rm.iter().any(|target| kept["Target"] == **target));
        replace(list, flags.mount_add.iter().cloned(), |a, b| a["Target"] == b["Target"]);
    });
    if !(flags.network_add.is_empty() && flags.network_rm.is_empty())
        && let Some(deprecated) = spec.as_object_mut().and_then(|spec| spec.remove("Networks"))
        && !items(&deprecated).is_empty()
    {
        put(spec, "TaskTemplate/Networks", deprecated);
    }
    edit_list(spec, "TaskTemplate/Networks", |list| {
        list.retain(|kept| !flags.network_rm.iter().any(|network| kept["Target"] == **network));
        replace(list, flags.network_add.iter().cloned(), |a, b| a["Target"] == b["Target"]);
    });
    routes::edit(spec, &flags.publish_add, &flags.publish_rm)?;
    let removes = |port: &Value| {
        let is_target = |rm: &_| matches!(rm, Unpublished::Port(number, protocol) if target(port) == ((*number).into(), protocol));
        flags.publish_rm.iter().any(is_target)
    };
    let added = || flags.publish_add.iter().flat_map(items);
    let replaces = |port: &Value| added().any(|new| is_same_port(new, port));
    let mut changed = placement::ports(spec);
    changed.retain(|port| removes(port) || replaces(port));
    edit_list(spec, "EndpointSpec/Ports", |list| {
        list.retain(|kept| !removes(kept));
        replace(list, added().cloned(), is_same_port);
    });
    placement::into_labels(spec, &changed);
    shared::apply(spec, &flags.shared)
}

/// Returns a constraint without the spaces around its operator, for comparison.
fn constraint(text: &Value) -> String {
    text.as_str()
        .unwrap_or_default()
        .split_inclusive(['=', '!'])
        .flat_map(|part| {
            let word = part.trim_end_matches(['=', '!']);
            [word.trim(), &part[word.len()..]]
        })
        .collect()
}

fn variable(line: &Value) -> &str {
    line.as_str().unwrap_or_default().split('=').next().unwrap_or_default()
}

fn target(port: &Value) -> (u64, &str) {
    (port["TargetPort"].as_u64().unwrap_or_default(), port["Protocol"].as_str().unwrap_or("tcp"))
}

/// Returns whether two entries describe one published port. A target can have several.
fn is_same_port(a: &Value, b: &Value) -> bool {
    let published = |port: &Value| port["PublishedPort"].as_u64().unwrap_or_default();
    let is_same_target = if published(a) == 0 { target(a) == target(b) } else { target(a).1 == target(b).1 };
    published(a) == published(b) && is_same_target
}

fn edit_strings(spec: &mut Value, path: &str, add: &[String], remove: &[String]) {
    edit_list(spec, path, |list| {
        list.retain(|kept| !remove.iter().any(|text| *kept == **text));
        replace(list, add.iter().map(|t| Value::from(t.as_str())), |a, b| a == b);
    });
}

/// Inserts each new item in place of the first matching item, or appends it if none matches.
pub(crate) fn replace(
    list: &mut Vec<Value>,
    new: impl Iterator<Item = Value>,
    same: impl Fn(&Value, &Value) -> bool,
) {
    for item in new {
        match list.iter_mut().find(|old| same(old, &item)) {
            Some(old) => *old = item,
            None => list.push(item),
        }
    }
}
