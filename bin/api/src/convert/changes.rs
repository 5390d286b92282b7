//! Describes how an object's settings differ, for plans, releases and the audit log. The settings
//! of a service have the names and units of a stack file.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::{Value, json};
use shoal_api_types::terms;
use shoal_api_types::v1::FieldChange;
use shoal_model::{ObjectId, ServiceSpec, UploadRef, units};
use shoal_state::store::State;

use super::node::{node_spec_json, state_name};
use super::service::{resolved_image_json, spec_json};

/// Stands for a value that is not shown.
pub(crate) const HIDDEN: &str = "…";
/// The counter that a forced update raises.
pub(crate) const FORCE_UPDATE: &str = "force_update";
/// Maximum number of characters shown for a value.
const VALUE_CHARS_MAX: usize = 200;
/// Number of hex digits shown of a digest.
const DIGEST_CHARS: usize = 12;

const DURATIONS: [&str; 8] = [
    "delay",
    "interval",
    "monitor",
    "start_interval",
    "start_period",
    "stop_grace_period",
    "timeout",
    "window",
];

/// Prefixes of the fields whose values are never shown, because they often contain secrets.
const SECRET: [&str; 2] = ["environment.", "logging.options."];
/// Prefixes of the fields whose values every reader may see.
const PUBLIC: &[&str] = &[
    "Availability",
    "Role",
    "configs",
    "deploy.endpoint_mode",
    "deploy.max_concurrent",
    "deploy.placement.",
    "deploy.replicas",
    "deploy.resources.",
    "deploy.restart_policy.",
    "deploy.rollback_config.",
    "deploy.update_config.",
    "files.",
    "image",
    "networks",
    "ports",
    "secrets",
    "stop_grace_period",
    "volumes",
];

/// Who reads the changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Audience {
    /// Users who may change the object.
    Owners,
    /// Also viewers and logs. Commands, health checks and labels are hidden, because they may
    /// contain passwords.
    Everyone,
}

/// An object's settings by path.
#[derive(Default)]
pub(crate) struct Settings(BTreeMap<String, Setting>);

struct Setting {
    /// What is compared. It has details that `text` omits.
    value: Value,
    text: String,
}

impl Settings {
    /// Returns the mutable settings of a service, node, secret or config.
    pub(crate) fn of(object: ObjectId, state: &State) -> Self {
        let mut settings = Self::default();

        match object {
            ObjectId::Service(id) => {
                return state.service(id).map_or(settings, |it| Self::of_service(&it.spec, state));
            }
            ObjectId::Node(id) => {
                let Some(node) = state.node(id) else { return settings };
                settings.add("", &json!(node_spec_json(&node.spec)), state);
                settings.add("State", &json!(state_name(node.status.state)), state);
            }
            ObjectId::Content(id) => {
                settings.add("Labels", &json!(state.content(id).map(|it| &it.spec.labels)), state);
            }
            _ => {}
        }
        settings
    }

    /// `state` supplies the names of networks, secrets and configs.
    pub(crate) fn of_service(spec: &ServiceSpec, state: &State) -> Self {
        let variables = spec.task.container.env.iter();
        let variables: BTreeMap<_, _> =
            variables.map(|it| (it.split('=').next().unwrap_or_default(), it)).collect();

        let mut json = json!(spec_json(spec));
        json["TaskTemplate"]["ContainerSpec"]["Env"] = json!(variables);
        json["TaskTemplate"]["ContainerSpec"]["UploadedImage"] = Value::Null;
        for mount in json["TaskTemplate"]["ContainerSpec"]["Mounts"].as_array_mut().into_iter().flatten() {
            mount["Files"] = Value::Null;
            mount["Checkout"] = Value::Null;
        }

        let mut settings = Self::default();
        settings.add_renamed("", &json, state);
        settings.add("image.digest", &image_digests(spec), state);
        for (upload, path) in spec.task.container.mounts.iter().filter_map(|mount| mount.project_path()) {
            settings.add(&format!("files.{path}"), &json!(upload_text(upload)), state);
        }
        // This label repeats the image.
        settings.0.remove("deploy.labels.com.docker.stack.image");
        settings
    }

    /// Returns the fields that differ in `after`, sorted by path. A field's two values are equal if
    /// they do not show the difference.
    pub(crate) fn changes(&self, after: &Self, audience: Audience) -> Vec<FieldChange> {
        let differs = |field: &str| self.value(field) != after.value(field);

        let mut fields: BTreeSet<&str> = self.0.keys().chain(after.0.keys()).map(String::as_str).collect();
        fields.retain(|field| differs(field));
        if fields.contains("image") {
            fields.remove("image.digest");
        }

        let change = |field: &str| FieldChange {
            field: field.to_owned(),
            from: self.shown(field, audience),
            to: after.shown(field, audience),
        };
        fields.into_iter().map(change).collect()
    }

    fn value(&self, field: &str) -> Option<&Value> {
        self.0.get(field).map(|it| &it.value)
    }

    fn shown(&self, field: &str, audience: Audience) -> String {
        let is_in = |prefixes: &[&str]| prefixes.iter().any(|prefix| field.starts_with(prefix));
        let is_shown = match audience {
            Audience::Owners => !is_in(&SECRET),
            Audience::Everyone => is_in(PUBLIC),
        };

        match self.0.get(field) {
            Some(setting) if is_shown => setting.text.chars().take(VALUE_CHARS_MAX).collect(),
            Some(_) => HIDDEN.to_owned(),
            None => String::new(),
        }
    }

    /// Adds the API's field `path` under its key in a stack file.
    fn add_renamed(&mut self, path: &str, value: &Value, state: &State) {
        let Some(fields) = value.as_object().filter(|_| !terms::MAPS.contains(&last_key(path))) else {
            return self.add(&terms::key(path), value, state);
        };

        for (key, value) in fields {
            self.add_renamed(&join(path, key), value, state);
        }
    }

    fn add(&mut self, path: &str, value: &Value, state: &State) {
        if let Some(fields) = value.as_object() {
            return fields.iter().for_each(|(key, value)| self.add(&join(path, key), value, state));
        }

        let text = text(path, value, state);
        if !text.is_empty() {
            self.0.insert(path.to_owned(), Setting { value: value.clone(), text });
        }
    }
}

/// An uploaded image has a digest for each architecture.
fn image_digests(spec: &ServiceSpec) -> Value {
    let uploads = &spec.task.container.uploaded_image;
    if uploads.is_empty() {
        return json!(resolved_image_json(spec).and_then(|it| it.digest));
    }
    uploads.values().map(|image| upload_text(*image)).collect()
}

fn upload_text(image: UploadRef) -> String {
    if image == UploadRef::PENDING { "(new)".to_owned() } else { short_digest(&image.id.to_string()) }
}

fn join(path: &str, key: &str) -> String {
    if path.is_empty() { key.to_owned() } else { format!("{path}.{key}") }
}

fn last_key(path: &str) -> &str {
    path.rsplit('.').next().unwrap_or_default()
}

fn text(path: &str, value: &Value, state: &State) -> String {
    match value {
        Value::Null => String::new(),
        Value::Bool(flag) => flag.to_string(),
        Value::String(text) if path.starts_with("image") => short_digest(text),
        Value::String(text) => text.clone(),
        Value::Array(items) => items.iter().map(|it| text(path, it, state)).collect::<Vec<_>>().join(" "),
        Value::Object(_) => item_text(path, value, state).unwrap_or_else(|| HIDDEN.to_owned()),
        Value::Number(number) => match (last_key(path), number.as_u64()) {
            ("memory", Some(bytes)) => units::format_size(bytes as f64),
            ("cpus", Some(nanos)) => (nanos as f64 / 1e9).to_string(),
            (key, Some(nanos @ 1..)) if DURATIONS.contains(&key) => {
                format!("{:?}", Duration::from_nanos(nanos))
            }
            _ => number.to_string(),
        },
    }
}

/// Formats an item of a list, without the options of drivers.
fn item_text(path: &str, item: &Value, state: &State) -> Option<String> {
    let field = |key: &str| item[key].as_str().filter(|text| !text.is_empty());
    let version = |id: &str, name: &str| {
        let content = field(id).and_then(|id| state.content(id.parse().ok()?));
        content.map(|it| it.spec.name.as_str()).or_else(|| field(name)).map(str::to_owned)
    };

    match path {
        "secrets" => version("SecretID", "SecretName"),
        "configs" => version("ConfigID", "ConfigName"),
        "networks" => {
            let target = field("Target")?;
            let network = target.parse().ok().and_then(|id| state.network(id));
            Some(network.map_or(target, |it| &it.spec.name).to_owned())
        }
        "ports" => {
            let published = item["PublishedPort"].as_u64().filter(|port| *port > 0);
            let published = published.map(|port| format!("{port}:")).unwrap_or_default();
            Some(format!("{published}{}/{}", item["TargetPort"], field("Protocol").unwrap_or("tcp")))
        }
        "volumes" => {
            let parts = [field("Source"), field("Target"), (item["ReadOnly"] == true).then_some("ro")];
            Some(parts.into_iter().flatten().collect::<Vec<_>>().join(":"))
        }
        _ => Some(item.to_string()),
    }
}

fn short_digest(text: &str) -> String {
    match text.split_once("sha256:") {
        Some((name, digest)) => format!("{name}sha256:{digest:.DIGEST_CHARS$}"),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::convert::service_spec;

    fn changes(audience: Audience) -> Vec<String> {
        let state = State::default();
        let settings = |n: u64| {
            let options = json!({"Name": "nfs", "Options": {"password": format!("hunter{n}")}});
            let json = json!({
                "Labels": {"com.docker.stack.image": format!("app:{n}"), "myTeam": n.to_string()},
                "UpdateConfig": {"Monitor": n * 500_000_000},
                "EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 8000 + n}]},
                "TaskTemplate": {
                    "LogDriver": options,
                    "Resources": {"Limits": {"MemoryBytes": n << 26}},
                    "ContainerSpec": {
                        "Image": format!("app:{n}"),
                        "Env": ["SAME=1", format!("KEY=hunter{n}")],
                        "Healthcheck": {"Test": ["CMD", format!("check{n}")]},
                        "Mounts": [{"Type": "volume", "Source": "db", "Target": "/data",
                            "VolumeOptions": {"DriverConfig": options}}],
                    },
                },
            });
            Settings::of_service(
                &service_spec(serde_json::from_value(json).unwrap(), &state).unwrap(),
                &state,
            )
        };

        let changes = settings(1).changes(&settings(2), audience);
        changes.iter().map(|it| format!("{}: {} -> {}", it.field, it.from, it.to)).collect()
    }

    #[test]
    fn changes_have_the_names_and_units_of_a_stack_file() {
        assert_eq!(
            changes(Audience::Owners),
            [
                "deploy.labels.myTeam: 1 -> 2",
                "deploy.resources.limits.memory: 64 MB -> 128 MB",
                "deploy.update_config.monitor: 500ms -> 1s",
                "environment.KEY: … -> …",
                "healthcheck.test: CMD check1 -> CMD check2",
                "image: app:1 -> app:2",
                "logging.options.password: … -> …",
                "ports: 8001:80/tcp -> 8002:80/tcp",
                "volumes: db:/data -> db:/data",
            ]
        );
    }

    #[test]
    fn commands_and_labels_are_hidden_from_viewers() {
        let shown = changes(Audience::Everyone).join("\n");

        assert!(shown.contains("healthcheck.test: … -> …") && shown.contains("myTeam: … -> …"), "{shown}");
        assert!(shown.contains("app:2") && !shown.contains("hunter"), "{shown}");
    }
}
