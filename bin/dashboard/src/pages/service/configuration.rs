//! Shows a service's complete spec in groups. It works on Docker's JSON format, so that it includes
//! every field and sees only the spec as redacted for the user.

use std::path::Path;

use serde_json::Value;
use shoal_api::extension::Permission;
use shoal_model::ContentKind;
use shoal_state::store::State;

use crate::pages::{bytes_text, contents};
use crate::ui::{Details, Html, Page, code, link, link_button, markup, muted, pre};
use crate::visit::Visit;

/// Panels as (title, JSON pointers). Fields that no panel lists are shown under "Container" or
/// "Other settings".
const GROUPS: [(&str, &[&str]); 7] = [
    ("Storage", &["/TaskTemplate/ContainerSpec/Mounts"]),
    ("Health check", &["/TaskTemplate/ContainerSpec/Healthcheck"]),
    ("Networking", &["/TaskTemplate/Networks", "/EndpointSpec"]),
    ("Scheduling", &["/Mode", "/TaskTemplate/Placement", "/TaskTemplate/Resources"]),
    ("Restart policy", &["/TaskTemplate/RestartPolicy"]),
    ("Updates", &["/UpdateConfig"]),
    ("Rollbacks", &["/RollbackConfig"]),
];
/// Names for the fields whose paths do not read well.
const NAMES: [(&str, &str); 22] = [
    ("Args", "Arguments"),
    ("Command", "Entrypoint"),
    ("Dir", "Working directory"),
    ("Test", "Command"),
    ("Replicated Replicas", "Replicas"),
    ("ReplicatedJob MaxConcurrent", "Tasks at a time"),
    ("ReplicatedJob TotalCompletions", "Tasks to complete"),
    ("MaxReplicas", "Replicas per node, at most"),
    ("Limits MemoryBytes", "Memory limit"),
    ("Limits NanoCPUs", "CPU limit"),
    ("Limits Pids", "Process limit"),
    ("Reservations MemoryBytes", "Reserved memory"),
    ("Reservations NanoCPUs", "Reserved CPU"),
    ("Privileges NoNewPrivileges", "No new privileges"),
    ("Privileges Seccomp Mode", "Seccomp"),
    ("Privileges AppArmor Mode", "AppArmor"),
    ("CapabilityAdd", "Added capabilities"),
    ("CapabilityDrop", "Dropped capabilities"),
    ("LogDriver Name", "Logging driver"),
    ("LogDriver Options", "Logging options"),
    ("Parallelism", "Tasks at a time"),
    ("ForceUpdate", "Forced restarts"),
];
/// Fields whose value is a number of nanoseconds.
const DURATIONS: [&str; 8] =
    ["Delay", "Interval", "Monitor", "StartInterval", "StartPeriod", "StopGracePeriod", "Timeout", "Window"];

pub(super) fn add(page: &mut Page, visit: &Visit, mut spec: Value) {
    let state = &visit.state;
    let reveal = mask_environment(visit, &mut spec);

    let json = serde_json::to_string_pretty(&spec).unwrap_or_default();
    name_networks(state, &mut spec);
    let environment = take(&mut spec, "/TaskTemplate/ContainerSpec/Env");
    let variables = environment.as_array().into_iter().flatten().filter_map(Value::as_str);
    let environment = pairs(variables.map(|variable| variable.split_once('=').unwrap_or((variable, ""))));
    let labels = take(&mut spec, "/Labels");
    let labels = labels.as_object().into_iter().flatten();
    let labels = pairs(labels.map(|(name, value)| (name.as_str(), value.as_str().unwrap_or_default())));
    let files = files(state, &mut spec);
    let groups = GROUPS.map(|(title, pointers)| (title, take_rows(&mut spec, pointers)));
    let container = take_rows(&mut spec, &["/TaskTemplate/ContainerSpec"]);
    let other = [("Other settings", take_rows(&mut spec, &["/TaskTemplate", ""]))];
    let panels = [
        ("Container", container),
        ("Environment", environment),
        ("Labels", labels),
        ("Secrets and configs", files),
    ];
    for (title, details) in panels.into_iter().chain(groups).chain(other).filter(|(_, rows)| !rows.is_empty())
    {
        let button = if title == "Environment" { reveal.clone() } else { Html::default() };
        let content = markup!("{}{}", details.html(), button);
        page.half_panel(&format!("spec-{}", title.to_lowercase().replace(' ', "-")), title, content);
    }
    page.block("json", markup!(r#"<details class="panel"><summary>JSON</summary>{}</details>"#, pre(&json)));
}

/// Replaces the values of the variables, unless the user has asked for them. Returns the button for that.
fn mask_environment(visit: &Visit, spec: &mut Value) -> Html {
    // The API has already hidden them from other users.
    if !visit.context.allows(Permission::Deploy) {
        return Html::default();
    }

    let button =
        |label, value| markup!("<p>{}</p>", link_button(label, &visit.url_with(&[("values", value)]), false));
    if visit.parameter("values") == "show" {
        return button("Hide values", "");
    }

    let variables = spec.pointer_mut("/TaskTemplate/ContainerSpec/Env").and_then(Value::as_array_mut);
    for variable in variables.into_iter().flatten() {
        if let Some((name, _)) = variable.as_str().and_then(|text| text.split_once('=')) {
            *variable = format!("{name}=••••••••").into();
        }
    }
    button("Show values", "show")
}

fn take(spec: &mut Value, pointer: &str) -> Value {
    spec.pointer_mut(pointer).map(Value::take).unwrap_or_default()
}

/// Takes fields out of the spec and returns their rows.
fn take_rows(spec: &mut Value, pointers: &[&str]) -> Details {
    pointers.iter().fold(Details::default(), |details, pointer| match take(spec, pointer) {
        value @ Value::Object(_) => rows(details, "", &value),
        value => rows(details, pointer.rsplit('/').next().unwrap_or_default(), &value),
    })
}

/// Takes the secrets and configs out of the spec, and returns a row with a link for each.
fn files(state: &State, spec: &mut Value) -> Details {
    let mut details = Details::default();
    for (kind, field, directory) in
        [(ContentKind::Secret, "Secret", "/run/secrets"), (ContentKind::Config, "Config", "/")]
    {
        let references = take(spec, &format!("/TaskTemplate/ContainerSpec/{field}s"));
        for reference in references.as_array().into_iter().flatten() {
            let name = reference[format!("{field}Name")].as_str().unwrap_or_default();
            let [file, user, group, mode] =
                ["Name", "UID", "GID", "Mode"].map(|it| text(it, &reference["File"][it]));
            let path = Path::new(directory).join(file).display().to_string();
            let access = muted(format!("owner {user}:{group}, mode {mode}"));
            let content = state.contents(kind).find(|content| content.spec.name == name);
            let link = link(name, &contents::url(kind, content.map_or(name, |it| it.spec.version().0)));
            details = details.row(field, markup!("{} at {}<br>{}", link, code(&path), access));
        }
    }
    details
}

/// Replaces network IDs with names.
fn name_networks(state: &State, spec: &mut Value) {
    for attachment in
        spec.pointer_mut("/TaskTemplate/Networks").and_then(Value::as_array_mut).into_iter().flatten()
    {
        if let Some(network) = state.networks().find(|network| attachment["Target"] == network.id.to_string())
        {
            attachment["Target"] = network.spec.name.as_str().into();
        }
    }
}

fn line(text: &str) -> Html {
    markup!(r#"<div class="mono">{}</div>"#, text)
}

fn pairs<'a>(pairs: impl Iterator<Item = (&'a str, &'a str)>) -> Details {
    pairs.fold(Details::default(), |details, (name, value)| details.row(name, line(value)))
}

/// Adds one row per value. The fields of nested objects are named by their path, such as `Limits
/// MemoryBytes`.
fn rows(details: Details, path: &str, value: &Value) -> Details {
    let name = path.rsplit(' ').next().unwrap_or_default();
    match value {
        Value::Object(fields) if !matches!(name, "Labels" | "Options" | "Sysctls") => {
            let add_field = |details, (name, value)| rows(details, format!("{path} {name}").trim(), value);
            fields.iter().fold(details, add_field)
        }
        Value::Array(items) => {
            details.row(&words(path), items.iter().map(|item| line(&item_text(name, item))).collect::<Html>())
        }
        _ => match text(name, value) {
            text if text.is_empty() => details,
            text => details.row(&words(path), line(&text)),
        },
    }
}

/// Formats an item of the list `name`. Ports, mounts and networks begin as in a stack file.
fn item_text(name: &str, item: &Value) -> String {
    let mut rest = item.clone();
    let mut field = |name: &str| text(name, &take(&mut rest, &format!("/{name}")));
    let summary = match name {
        "Ports" => {
            let [published, target, protocol, mode] =
                ["PublishedPort", "TargetPort", "Protocol", "PublishMode"].map(&mut field);
            format!("{published} → {target}/{protocol} ({mode})")
        }
        "Mounts" => format!("{} → {} ({})", field("Source"), field("Target"), field("Type")),
        "Networks" => field("Target"),
        _ => return text(name, item),
    };
    format!("{summary} {}", text(name, &rest)).trim().to_owned()
}

/// Formats the value of the field `name` on one line, with its unit.
fn text(name: &str, value: &Value) -> String {
    match (value, value.as_u64()) {
        (_, Some(0)) => "0".to_owned(),
        (_, Some(nanos)) if DURATIONS.contains(&name) => format!("{} s", nanos as f64 / 1e9),
        (_, Some(nanos)) if name == "NanoCPUs" => (nanos as f64 / 1e9).to_string(),
        (_, Some(bytes)) if name.ends_with("Bytes") => bytes_text(bytes),
        (_, Some(mode)) if name == "Mode" => format!("{mode:04o}"),
        (Value::Null, _) => String::new(),
        (Value::String(text), _) => text.clone(),
        (Value::Array(items), _) => items.iter().map(|item| text(name, item)).collect::<Vec<_>>().join(" "),
        (Value::Object(fields), _) => {
            let field = |(name, value): (&String, &Value)| match text(name, value) {
                text if text.is_empty() => None,
                text if value.is_object() => Some(text),
                text => Some(format!("{name}={text}")),
            };
            fields.iter().filter_map(field).collect::<Vec<_>>().join(", ")
        }
        (other, _) => other.to_string(),
    }
}

/// Turns a path such as `StopGracePeriod` into `Stop grace period`.
fn words(path: &str) -> String {
    if let Some((_, name)) = NAMES.iter().find(|(known, _)| *known == path) {
        return (*name).to_owned();
    }
    let path = path.replace("Bytes", "");
    let chars: Vec<char> = path.chars().collect();
    let mut words = String::new();
    for (at, &ch) in chars.iter().enumerate() {
        let starts_word =
            at > 0 && ch.is_uppercase() && chars.get(at + 1).is_some_and(|next| next.is_lowercase());
        if starts_word && !words.ends_with(' ') {
            words.push(' ');
        }
        words.push(if starts_word { ch.to_ascii_lowercase() } else { ch });
    }
    words
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn fields_are_shown_with_readable_names_and_units() {
        let paths = ["StopGracePeriod", "Limits NanoCPUs", "Limits MemoryBytes", "DNSConfig Search"];
        assert_eq!(paths.map(words), ["Stop grace period", "CPU limit", "Memory limit", "DNS config search"]);
        let value =
            json!({ "Delay": 1_500_000_000u64, "Mode": 0o444, "NanoCPUs": 500_000_000, "User": null });
        assert_eq!(text("", &value), "Delay=1.5 s, Mode=0444, NanoCPUs=0.5");
        let mount = json!({ "Type": "volume", "Source": "data", "Target": "/data", "ReadOnly": true });
        assert_eq!(item_text("Mounts", &mount), "data → /data (volume) ReadOnly=true");
    }
}
