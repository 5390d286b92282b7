//! Generates a stack file from deployed services, for a stack whose file is not available.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use shoal_api_types::{Network, terms};

use super::error::{ComposeErrors, Result, SourcePosition};
use super::project::{Kind, STACK_LABEL, project};
use super::service::IMAGE_LABEL;
use super::tree::{Data, Entry, Node};
use super::{load_untrusted, write};
use crate::json::{edit_list, items, object, put, text};
use crate::references;

/// A Compose key, the API field that it comes from, and the conversion.
type Field = (&'static str, &'static str, fn(&Value) -> Value);

const CONTAINER: [Field; 30] = [
    ("image", "/Image", same),
    ("entrypoint", "/Command", same),
    ("command", "/Args", same),
    ("environment", "/Env", environment),
    ("labels", "/Labels", own_labels),
    ("user", "/User", same),
    ("working_dir", "/Dir", same),
    ("hostname", "/Hostname", same),
    ("init", "/Init", same),
    ("tty", "/TTY", same),
    ("stdin_open", "/OpenStdin", same),
    ("read_only", "/ReadOnly", same),
    ("stop_signal", "/StopSignal", same),
    ("stop_grace_period", "/StopGracePeriod", duration),
    ("cap_add", "/CapabilityAdd", same),
    ("cap_drop", "/CapabilityDrop", same),
    ("sysctls", "/Sysctls", same),
    ("group_add", "/Groups", same),
    ("dns", "/DNSConfig/Nameservers", same),
    ("dns_search", "/DNSConfig/Search", same),
    ("dns_opt", "/DNSConfig/Options", same),
    ("extra_hosts", "/Hosts", hosts),
    ("ulimits", "/Ulimits", ulimits),
    ("oom_score_adj", "/OomScoreAdj", nonzero),
    ("healthcheck/test", "/Healthcheck/Test", same),
    ("healthcheck/interval", "/Healthcheck/Interval", duration),
    ("healthcheck/timeout", "/Healthcheck/Timeout", duration),
    ("healthcheck/start_period", "/Healthcheck/StartPeriod", duration),
    ("healthcheck/start_interval", "/Healthcheck/StartInterval", duration),
    ("healthcheck/retries", "/Healthcheck/Retries", same),
];
const TASK: [Field; 14] = [
    ("logging/driver", "/LogDriver/Name", same),
    ("logging/options", "/LogDriver/Options", same),
    ("deploy/placement/constraints", "/Placement/Constraints", same),
    ("deploy/placement/preferences", "/Placement/Preferences", preferences),
    ("deploy/placement/max_replicas_per_node", "/Placement/MaxReplicas", same),
    ("deploy/resources/limits/cpus", "/Resources/Limits/NanoCPUs", cpus),
    ("deploy/resources/limits/memory", "/Resources/Limits/MemoryBytes", size),
    ("deploy/resources/limits/pids", "/Resources/Limits/Pids", same),
    ("deploy/resources/reservations/cpus", "/Resources/Reservations/NanoCPUs", cpus),
    ("deploy/resources/reservations/memory", "/Resources/Reservations/MemoryBytes", size),
    ("deploy/restart_policy/condition", "/RestartPolicy/Condition", same),
    ("deploy/restart_policy/delay", "/RestartPolicy/Delay", duration),
    ("deploy/restart_policy/window", "/RestartPolicy/Window", duration),
    ("deploy/restart_policy/max_attempts", "/RestartPolicy/MaxAttempts", same),
];
const SERVICE: [Field; 5] = [
    ("ports", "/EndpointSpec/Ports", ports),
    ("deploy/endpoint_mode", "/EndpointSpec/Mode", same),
    ("deploy/labels", "/Labels", own_labels),
    ("deploy/replicas", "/Mode/Replicated/Replicas", same),
    ("deploy/replicas", "/Mode/ReplicatedJob/TotalCompletions", same),
];
const UPDATE: [Field; 6] = [
    ("parallelism", "/Parallelism", same),
    ("delay", "/Delay", duration),
    ("monitor", "/Monitor", duration),
    ("max_failure_ratio", "/MaxFailureRatio", same),
    ("failure_action", "/FailureAction", same),
    ("order", "/Order", same),
];
const PORT: [Field; 4] = [
    ("target", "/TargetPort", same),
    ("published", "/PublishedPort", same),
    ("protocol", "/Protocol", same),
    ("mode", "/PublishMode", same),
];
const MOUNT: [Field; 5] = [
    ("type", "/Type", same),
    ("source", "/Source", same),
    ("target", "/Target", same),
    ("read_only", "/ReadOnly", same),
    ("tmpfs/size", "/TmpfsOptions/SizeBytes", size),
];
const VOLUME: [Field; 3] = [
    ("labels", "/Labels", own_labels),
    ("driver", "/DriverConfig/Name", same),
    ("driver_opts", "/DriverConfig/Options", same),
];
const FILE: [Field; 4] =
    [("target", "/Name", same), ("uid", "/UID", same), ("gid", "/GID", same), ("mode", "/Mode", octal)];
const MODES: [(&str, &str); 3] =
    [("Global", "global"), ("GlobalJob", "global-job"), ("ReplicatedJob", "replicated-job")];
/// Fields that a deployment sets by itself, or that are not part of a loaded service's spec.
const NOT_COMPARED: [&str; 5] = ["ForceUpdate", "Runtime", "Secrets", "Configs", IMAGE_LABEL];

/// A generated stack file.
#[derive(Debug)]
pub struct Export {
    pub text: String,
    /// The settings that the file does not reproduce, such as `shop_web: deploy.placement`.
    pub omitted: Vec<String>,
}

/// Generates a file from the `specs` of a stack's services and the cluster's networks. Then loads
/// the file and compares it with the specs, so that nothing is omitted silently.
pub fn export(stack: &str, specs: &[Value], networks: &[Network]) -> Result<Export, ComposeErrors> {
    let specs: Vec<Value> = specs.iter().map(|spec| comparable(spec, networks)).collect();
    let mut file = File { stack, networks, root: json!({"services": {}}) };
    specs.iter().for_each(|spec| file.add_service(spec));
    let yaml = write::write(&node(&file.root));
    let loaded = project(&mut load_untrusted(&yaml)?, stack, &BTreeSet::new())?.services;
    let loaded: BTreeMap<&str, Value> = loaded.iter().map(|it| (it.name.as_str(), json!(it.spec))).collect();
    let mut omitted = Vec::new();
    for spec in &specs {
        let name = text(spec, "/Name");
        let mut paths = Vec::new();
        match loaded.get(name) {
            Some(generated) => missing("", spec, generated, &mut paths),
            None => paths.push("Name".to_owned()),
        }
        omitted.extend(paths.iter().map(|path| format!("{name}: {}", terms::key(path))));
    }
    Ok(Export { text: yaml, omitted })
}

/// Returns `spec` as the loader would write it: with networks by name, and with sorted lists.
fn comparable(spec: &Value, networks: &[Network]) -> Value {
    let mut spec = spec.clone();
    edit_list(&mut spec, "TaskTemplate/Networks", |attachments| {
        for attachment in attachments.iter_mut() {
            if let Some(network) = networks.iter().find(|it| attachment["Target"] == it.id()) {
                put(attachment, "Target", network.name());
            }
        }
        attachments.sort_by_cached_key(|it| text(it, "/Target").to_owned());
    });
    edit_list(&mut spec, "TaskTemplate/ContainerSpec/Env", |all| {
        all.sort_by(|a, b| a.as_str().cmp(&b.as_str()))
    });
    spec
}

/// Appends the path of each value in `wanted` that `found` lacks.
fn missing(path: &str, wanted: &Value, found: &Value, paths: &mut Vec<String>) {
    let is_list = |list: &Vec<Value>| list.iter().all(Value::is_object);
    match wanted {
        Value::Object(fields) => {
            for (key, value) in fields.iter().filter(|(key, _)| !NOT_COMPARED.contains(&key.as_str())) {
                missing(&format!("{path}{key}."), value, &found[key], paths);
            }
        }
        Value::Array(list) if is_list(list) => {
            for (at, value) in list.iter().enumerate() {
                missing(&format!("{path}{at}."), value, &found[at], paths);
            }
        }
        _ if wanted == found || found.is_null() && is_default(wanted) => {}
        _ => paths.push(path.trim_end_matches('.').to_owned()),
    }
}

fn is_default(value: &Value) -> bool {
    is_empty(value) || *value == false || value.as_f64() == Some(0.0) || *value == "default"
}

fn is_empty(value: &Value) -> bool {
    [Value::Null, json!(""), json!([]), json!({})].contains(value)
}

struct File<'a> {
    stack: &'a str,
    networks: &'a [Network],
    root: Value,
}

impl File<'_> {
    /// Returns the key of an object in the file, which is its name without the stack's prefix.
    fn key<'n>(&self, name: &'n str) -> &'n str {
        name.strip_prefix(self.stack).and_then(|rest| rest.strip_prefix('_')).unwrap_or(name)
    }

    /// Adds a top-level object, which is external without a `definition`. Returns its key.
    fn declare(&mut self, section: &str, name: &str, definition: Option<Value>) -> String {
        // An external object keeps its full name, so that it does not take the key of another one.
        let key = if definition.is_some() { self.key(name) } else { name };
        let is_named = definition.is_some() && key == name;
        let mut definition = definition.unwrap_or_else(|| json!({"external": true}));
        if is_named {
            put(&mut definition, "name", name);
        }
        object(&mut self.root, section).insert(key.to_owned(), definition);
        key.to_owned()
    }

    fn add_service(&mut self, spec: &Value) {
        let (key, task) = (self.key(text(spec, "/Name")), &spec["TaskTemplate"]);
        let mut service = json!({});
        copy(&mut service, "", &task["ContainerSpec"], &CONTAINER);
        copy(&mut service, "", task, &TASK);
        copy(&mut service, "", spec, &SERVICE);
        copy(&mut service, "deploy/update_config/", &spec["UpdateConfig"], &UPDATE);
        copy(&mut service, "deploy/rollback_config/", &spec["RollbackConfig"], &UPDATE);
        if let Some((_, mode)) = MODES.iter().find(|(field, _)| spec["Mode"][field].is_object()) {
            put(&mut service, "deploy/mode", *mode);
        }
        for attachment in items(&task["Networks"]) {
            let aliases: Vec<_> = items(&attachment["Aliases"]).iter().filter(|it| **it != key).collect();
            let settings = if aliases.is_empty() { json!({}) } else { json!({"aliases": aliases}) };
            object(&mut service, "networks").insert(self.network(text(attachment, "/Target")), settings);
        }
        let mounts = items(&task["ContainerSpec"]["Mounts"]).iter().map(|mount| self.mount(mount));
        edit_list(&mut service, "volumes", |list| list.extend(mounts));
        for kind in [Kind::Secret, Kind::Config] {
            let names = references::names(kind.noun());
            let grants = spec.pointer(&format!("/{}", names.list)).map(items).unwrap_or_default();
            let grants = grants.iter().map(|grant| {
                let name = grant[names.name].as_str().unwrap_or_default();
                let mut reference = json!({"source": self.declare(kind.noun(), name, None)});
                copy(&mut reference, "", &grant["File"], &FILE);
                reference
            });
            edit_list(&mut service, kind.noun(), |list| list.extend(grants));
        }
        object(&mut self.root, "services").insert(key.to_owned(), service);
    }

    fn network(&mut self, name: &str) -> String {
        let is_own = |it: &&Network| it.labels().get(STACK_LABEL).is_some_and(|stack| stack == self.stack);
        let definition = self.networks.iter().filter(is_own).find(|it| it.name() == name).map(|it| {
            let flags = [
                ("attachable", it.is_attachable()),
                ("internal", it.is_internal()),
                ("enable_ipv6", it.has_ipv6()),
            ];
            Value::Object(
                flags
                    .into_iter()
                    .filter(|(_, is_set)| *is_set)
                    .map(|(key, _)| (key.into(), true.into()))
                    .collect(),
            )
        });
        self.declare("networks", name, definition)
    }

    fn mount(&mut self, mount: &Value) -> Value {
        let (mut converted, name, options) = (json!({}), text(mount, "/Source"), &mount["VolumeOptions"]);
        copy(&mut converted, "", mount, &MOUNT);
        if mount["Type"] == "volume" && !name.is_empty() {
            let mut definition = json!({});
            copy(&mut definition, "", options, &VOLUME);
            let is_own = options["Labels"][STACK_LABEL] == self.stack;
            put(&mut converted, "source", self.declare("volumes", name, is_own.then_some(definition)));
        }
        converted
    }
}

fn copy(to: &mut Value, prefix: &str, from: &Value, fields: &[Field]) {
    for (key, pointer, convert) in fields {
        let value = from.pointer(pointer).filter(|it| !it.is_null()).map(convert);
        if let Some(value) = value.filter(|it| !is_empty(it)) {
            put(to, &format!("{prefix}{key}"), value);
        }
    }
}

fn same(value: &Value) -> Value {
    value.clone()
}

fn nonzero(value: &Value) -> Value {
    if *value == 0 { Value::Null } else { value.clone() }
}

fn hosts(lines: &Value) -> Value {
    let pairs = items(lines).iter().filter_map(|line| line.as_str()?.split_once(' '));
    pairs.map(|(address, name)| format!("{name}={address}")).collect()
}

fn ulimits(limits: &Value) -> Value {
    items(limits)
        .iter()
        .map(|it| (text(it, "/Name"), json!({"soft": it["Soft"], "hard": it["Hard"]})))
        .collect()
}

fn preferences(all: &Value) -> Value {
    items(all).iter().map(|it| json!({"spread": it["Spread"]["SpreadDescriptor"]})).collect()
}

fn environment(lines: &Value) -> Value {
    items(lines).iter().filter_map(|line| line.as_str()?.split_once('=')).collect()
}

/// Returns the labels that the loader does not add by itself.
fn own_labels(labels: &Value) -> Value {
    let mut labels = labels.clone();
    object(&mut labels, "").retain(|key, _| key != STACK_LABEL && key != IMAGE_LABEL);
    labels
}

fn ports(ports: &Value) -> Value {
    let port = |port| {
        let mut converted = json!({});
        copy(&mut converted, "", port, &PORT);
        converted
    };
    items(ports).iter().map(port).collect()
}

/// Formats a number with the first unit that divides it.
fn with_unit(value: &Value, units: [(u64, &str); 3]) -> Value {
    let number = value.as_u64().unwrap_or_default();
    let unit = units.into_iter().find(|(size, _)| number.is_multiple_of(*size));
    unit.map(|(size, name)| format!("{}{name}", number / size)).into()
}

fn duration(nanos: &Value) -> Value {
    with_unit(nanos, [(1_000_000_000, "s"), (1_000_000, "ms"), (1, "ns")])
}

fn size(bytes: &Value) -> Value {
    with_unit(bytes, [(1 << 20, "m"), (1 << 10, "k"), (1, "")])
}

fn cpus(nanos: &Value) -> Value {
    nanos.as_f64().map(|nanos| (nanos / 1e9).to_string()).into()
}

fn octal(mode: &Value) -> Value {
    mode.as_u64().map(|mode| format!("0{mode:o}")).into()
}

/// Converts JSON to a YAML tree, with the keys that a reader looks for first at the top.
fn node(value: &Value) -> Node {
    let location = SourcePosition { file: "".into(), line: 0 };
    let data = match value {
        Value::Null => Data::Null,
        Value::String(text) => Data::Text { text: text.clone(), is_plain: false },
        Value::Bool(_) | Value::Number(_) => Data::Text { text: value.to_string(), is_plain: true },
        Value::Array(list) => Data::List(list.iter().map(node).collect()),
        Value::Object(fields) => {
            let entry = |(key, value): (&String, _)| Entry {
                key: key.clone(),
                location: location.clone(),
                value: node(value),
            };
            let mut entries: Vec<Entry> = fields.iter().map(entry).collect();
            entries.sort_by_key(|entry| !["services", "image", "source"].contains(&entry.key.as_str()));
            Data::Map(entries)
        }
    };
    Node::new(&location, data)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn specs(text: &str) -> Vec<Value> {
        let project = project(&mut load_untrusted(text).unwrap(), "app", &BTreeSet::new()).unwrap();
        project.services.into_iter().map(|service| json!(service.spec)).collect()
    }

    #[test]
    fn generated_file_yields_the_same_specs() {
        let original = specs(
            r#"
services:
  job: {image: "a:1", deploy: {mode: replicated-job, replicas: 2}, networks: {edge: {aliases: [x]}}}
  web:
    image: "nginx:1"
    command: [sh, -c, "echo $$A\n"]
    environment: {A: "1.10", B: "", C: "no"}
    ports: ["8080:80", "53/udp"]
    volumes: ["data:/data:ro", "/etc:/host", "shared:/shared"]
    extra_hosts: ["db:10.0.0.1"]
    ulimits: {core: 0, nofile: {soft: 1, hard: 2}}
    healthcheck: {test: "true", interval: 1500ms}
    deploy:
      replicas: 0
      labels: {a: b}
      placement: {preferences: [{spread: node.labels.zone}]}
      update_config: {parallelism: 0, order: start-first}
      resources: {limits: {cpus: "0.25", memory: 64m}}
networks: {edge: {external: true}}
volumes: {data: {driver_opts: {type: tmpfs}}, shared: {external: true}}
"#,
        );
        let generated = export("app", &original, &[]).unwrap();
        assert_eq!(generated.omitted, [""; 0], "{}", generated.text);
        assert_eq!(specs(&generated.text), original, "{}", generated.text);
    }

    #[test]
    fn settings_that_the_file_lacks_are_listed() {
        let original = specs("services: {web: {image: a, security_opt: [no-new-privileges], isolation: x}}");
        let omitted = export("app", &original, &[]).unwrap().omitted;
        assert_eq!(omitted, ["app_web: isolation", "app_web: security_opt.no_new_privileges"]);
    }
}
