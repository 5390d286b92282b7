//! Shows a service's complete spec in groups. It works on Docker's JSON format, so that it includes
//! every field and sees only the spec as redacted for the user.

use serde_json::Value;
use shoal_state::store::State;

use crate::pages::bytes_text;
use crate::ui::{Details, Html, Page, markup, pre};

/// Panels as (title, JSON pointers). Fields that no panel lists are shown under "Container" or
/// "Other settings".
const GROUPS: [(&str, &[&str]); 8] = [
    ("Storage", &["/TaskTemplate/ContainerSpec/Mounts"]),
    ("Secrets and configs", &["/TaskTemplate/ContainerSpec/Secrets", "/TaskTemplate/ContainerSpec/Configs"]),
    ("Health check", &["/TaskTemplate/ContainerSpec/Healthcheck"]),
    ("Networking", &["/TaskTemplate/Networks", "/EndpointSpec"]),
    ("Scheduling", &["/Mode", "/TaskTemplate/Placement", "/TaskTemplate/Resources"]),
    ("Restart policy", &["/TaskTemplate/RestartPolicy"]),
    ("Updates", &["/UpdateConfig"]),
    ("Rollbacks", &["/RollbackConfig"]),
];
/// Fields whose value is a number of nanoseconds.
const DURATIONS: [&str; 8] =
    ["Delay", "Interval", "Monitor", "StartInterval", "StartPeriod", "StopGracePeriod", "Timeout", "Window"];

pub(super) fn add(page: &mut Page, state: &State, mut spec: Value) {
    let json = serde_json::to_string_pretty(&spec).unwrap_or_default();
    name_networks(state, &mut spec);
    let environment = take(&mut spec, "/TaskTemplate/ContainerSpec/Env");
    let variables = environment.as_array().into_iter().flatten().filter_map(Value::as_str);
    let environment = pairs(variables.map(|variable| variable.split_once('=').unwrap_or((variable, ""))));
    let labels = take(&mut spec, "/Labels");
    let labels = labels.as_object().into_iter().flatten();
    let labels = pairs(labels.map(|(name, value)| (name.as_str(), value.as_str().unwrap_or_default())));
    let groups = GROUPS.map(|(title, pointers)| (title, take_rows(&mut spec, pointers)));
    let container = take_rows(&mut spec, &["/TaskTemplate/ContainerSpec"]);
    let other = [("Other settings", take_rows(&mut spec, &["/TaskTemplate", ""]))];
    let panels = [("Container", container), ("Environment", environment), ("Labels", labels)];
    for (title, details) in panels.into_iter().chain(groups).chain(other).filter(|(_, rows)| !rows.is_empty())
    {
        page.half_panel(&format!("spec-{}", title.to_lowercase().replace(' ', "-")), title, details.html());
    }
    page.block("json", markup!(r#"<details class="panel"><summary>JSON</summary>{}</details>"#, pre(&json)));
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
            details.row(&words(path), items.iter().map(|item| line(&text(name, item))).collect::<Html>())
        }
        _ => match text(name, value) {
            text if text.is_empty() => details,
            text => details.row(&words(path), line(&text)),
        },
    }
}

/// Formats a number in the field `name` with its unit.
pub(in crate::pages) fn number_text(name: &str, number: u64) -> String {
    text(name, &number.into())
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
                text if text.is_empty() || matches!(name.as_str(), "SecretID" | "ConfigID") => None,
                text if value.is_object() => Some(text),
                text => Some(format!("{name}={text}")),
            };
            fields.iter().filter_map(field).collect::<Vec<_>>().join(", ")
        }
        (other, _) => other.to_string(),
    }
}

/// Turns a path such as `Limits MemoryBytes` into `Limits memory`.
fn words(path: &str) -> String {
    let path = path.replace("NanoCPUs", "CPU").replace("Bytes", "");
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
        assert_eq!(
            paths.map(words),
            ["Stop grace period", "Limits CPU", "Limits memory", "DNS config search"]
        );
        let value =
            json!({ "Delay": 1_500_000_000u64, "Mode": 0o444, "NanoCPUs": 500_000_000, "User": null });
        assert_eq!(text("", &value), "Delay=1.5 s, Mode=0444, NanoCPUs=0.5");
    }
}
