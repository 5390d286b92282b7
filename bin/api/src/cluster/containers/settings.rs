//! Derives the requirements of a container from its normalized create request.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde_json::{Map, Value, json};
use shoal_model::directives::Directives;
use shoal_model::labels::{Device, Gpus, HostAccess};
use shoal_model::limits::{LABELS_BYTES_MAX, PORTS_MAX};
use shoal_model::{ClusterVolume, PortConfig, PortMode, Protocol, Resources};
use shoal_state::catalog;
use shoal_state::store::State;

use super::json::{self, is_set, items, strings, text};
use super::view::is_system_label;
use crate::engine::fleet::is_manager;
use crate::http::error::HttpError;

/// Maximum length of a container or volume name.
pub(in crate::cluster) const NAME_BYTES_MAX: usize = 255;
const NANOS_PER_CORE: u64 = 1_000_000_000;
/// The engine's default CPU weight, which stands for one core.
const SHARES_PER_CORE: u64 = 1024;
/// The kernel's largest CPU weight.
const SHARES_MAX: u64 = 1 << 18;

/// Returns whether an engine accepts `name` for a container or a local volume.
pub(in crate::cluster) fn is_name(name: &str) -> bool {
    (2..=NAME_BYTES_MAX).contains(&name.len())
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte))
}

/// Validates a container name, and removes its leading slash.
pub(super) fn container_name(name: &str) -> Result<&str, HttpError> {
    Some(name.strip_prefix('/').unwrap_or(name)).filter(|name| is_name(name)).ok_or_else(|| {
        HttpError::invalid(format!(
            "Invalid container name ({name}), only [a-zA-Z0-9][a-zA-Z0-9_.-] are allowed. The name must \
             be 2 to {NAME_BYTES_MAX} characters long"
        ))
    })
}

/// Moves the directives from the environment into the labels, and removes the labels that only
/// Shoal may set. Returns the resulting labels.
pub(super) fn directives(request: &mut Value) -> Result<(Directives, BTreeMap<String, String>), HttpError> {
    let mut labels = strings(&request["Labels"], "Labels")?;
    labels.retain(|key, _| !is_system_label(key));
    let env = serde_json::from_value::<Option<Vec<String>>>(request["Env"].clone());
    let mut env = env.map_err(|_| HttpError::field("Env", "expected an array of strings"))?;
    let directives = Directives::extract(env.as_mut().unwrap_or(&mut Vec::new()), &mut labels)
        .map_err(|error| HttpError::invalid(error.to_string()))?;
    if labels.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>() > LABELS_BYTES_MAX {
        return Err(HttpError::field("Labels", format!("expected at most {LABELS_BYTES_MAX} bytes")));
    }
    (request["Env"], request["Labels"]) = (json!(env), json!(labels));
    Ok((directives, labels))
}

/// Returns the environment entries that describe the container in the catalog.
///
/// # Errors
/// 400 if the entries are too large, or if the environment or the labels define a script check
/// while the Consul API is on.
pub(super) fn service_environment(
    state: &State,
    request: &Value,
    labels: &BTreeMap<String, String>,
) -> Result<Vec<String>, HttpError> {
    let env = catalog::service_environment(items(&request["Env"]).map(text));
    if state.has_consul_api() {
        catalog::reject_script_checks(&env, &[labels])
            .map_err(|error| HttpError::invalid(error.to_string()))?;
    }
    if env.iter().map(String::len).sum::<usize>() > LABELS_BYTES_MAX {
        return Err(HttpError::field(
            "Env",
            format!("expected at most {LABELS_BYTES_MAX} bytes of SERVICE_* entries"),
        ));
    }
    Ok(env)
}

/// Returns the host access permissions that the settings in `host` need.
///
/// # Errors
/// 403 if the cluster does not grant one of them.
pub(super) fn permissions(state: &State, host: &Value) -> Result<Vec<String>, HttpError> {
    let has_items = |field: &str| items(&host[field]).next().is_some();
    // Permissions depend only on the kinds of access, so the devices and GPUs are not parsed.
    let has_devices = has_items("Devices") || has_items("DeviceCgroupRules");
    let access = HostAccess {
        privileged: is_set(&host["Privileged"]),
        devices: has_devices.then(Device::default).into_iter().collect(),
        gpus: has_items("DeviceRequests").then_some(Gpus::All),
        host_ipc: host["IpcMode"] == "host",
        host_pid: host["PidMode"] == "host",
        ..HostAccess::default()
    };
    let granted =
        state.permissions().grant(&access).map_err(|error| HttpError::forbidden(error.to_string()))?;
    Ok(granted.into_iter().map(str::to_owned).collect())
}

/// Returns the largest number of cores that a manager or at least two nodes have. The count of a
/// single worker is not trusted, because it would change the meaning of requests for other nodes.
fn cores_max(state: &State) -> u64 {
    let (mut largest, mut confirmed) = (0, 0);
    for node in state.nodes() {
        let cpus = node.description.as_ref().map_or(0, |it| it.resources.nano_cpus);
        confirmed = confirmed.max(if is_manager(node) { cpus } else { cpus.min(largest) });
        largest = largest.max(cpus);
    }
    confirmed / NANOS_PER_CORE
}

/// Returns `current`, updated with the CPU and memory settings in `host`. A `CpuShares` value up to
/// [`cores_max`] is read as a number of cores to reserve. In that case it is replaced in `host` with
/// the equivalent CPU weight.
pub(super) fn resources(state: &State, host: &mut Value, current: &Resources) -> Resources {
    let amount = |field: &str| host[field].as_u64().filter(|amount| *amount > 0);
    let cores = amount("CpuShares").filter(|cores| *cores <= cores_max(state));
    let nano_cpus = amount("NanoCpus").max(cores.map(|cores| cores * NANOS_PER_CORE));
    let resources = Resources {
        nano_cpus: nano_cpus.unwrap_or(current.nano_cpus),
        memory_bytes: amount("Memory").unwrap_or(current.memory_bytes),
        ..current.clone()
    };
    if let Some(cores) = cores {
        host["CpuShares"] = json!((cores * SHARES_PER_CORE).min(SHARES_MAX));
    }
    resources
}

/// Reverses the conversion of `CpuShares` by [`resources`] in an engine's `host` settings.
pub(super) fn restore_shares(host: &mut Value, reserved: &Resources) {
    let cores = reserved.nano_cpus / NANOS_PER_CORE;
    if cores > 0 && host["CpuShares"] == cores * SHARES_PER_CORE && host["NanoCpus"] != reserved.nano_cpus {
        host["CpuShares"] = json!(cores);
    }
}

/// Returns the settings in `requested` that reach the engine in another form, as JSON. `sent` has
/// the settings for the node, which still fills in the allocated `ports`.
///
/// # Errors
/// 400 if they are too large to store.
pub(super) fn rewritten(
    requested: &Value,
    sent: &Value,
    ports: &[PortConfig],
) -> Result<BTreeMap<String, String>, HttpError> {
    let has_allocated = ports.iter().any(|port| port.mode == PortMode::Ingress);
    let mut settings = BTreeMap::new();
    for field in ["PortBindings", "PublishAllPorts", "VolumesFrom"] {
        if requested[field] == sent[field] && !(has_allocated && field == "PortBindings") {
            continue;
        }
        let mut value = requested[field].clone();
        // An engine shows both fields of every binding.
        for binding in json::values_mut(&mut value, "").filter_map(Value::as_array_mut).flatten() {
            *binding = json!({"HostIp": text(&binding["HostIp"]), "HostPort": text(&binding["HostPort"])});
        }
        let value = value.to_string();
        if value.len() > LABELS_BYTES_MAX {
            let problem = format!("expected at most {LABELS_BYTES_MAX} bytes");
            return Err(HttpError::field(&format!("HostConfig.{field}"), problem));
        }
        settings.insert(field.to_owned(), value);
    }
    Ok(settings)
}

/// Replaces the [`rewritten`] settings in an engine's `host` settings with the requested ones.
pub(super) fn restore_requested(host: &mut Value, requested: &BTreeMap<String, String>) {
    let Some(host) = host.as_object_mut() else { return };
    for (field, value) in requested {
        host.insert(field.clone(), serde_json::from_str(value).unwrap_or_default());
    }
}

/// Returns whether the published ports depend on the ports that the image exposes.
pub(super) fn uses_exposed_ports(request: &Value) -> bool {
    request["HostConfig"]["NetworkMode"] == "host" || request["HostConfig"]["PublishAllPorts"] == true
}

/// Parses a port such as `80/tcp` or `80`.
fn port(key: &str) -> Option<(u16, Protocol)> {
    let (number, protocol) = key.split_once('/').unwrap_or((key, ""));
    let protocol = match protocol.to_ascii_lowercase().as_str() {
        "" | "tcp" => Protocol::Tcp,
        "udp" => Protocol::Udp,
        "sctp" => Protocol::Sctp,
        _ => return None,
    };
    Some((number.parse().ok().filter(|number| *number != 0)?, protocol))
}

pub(super) fn protocol_name(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Tcp => "tcp",
        Protocol::Udp => "udp",
        Protocol::Sctp => "sctp",
    }
}

/// Returns the ports to record, and replaces `PublishAllPorts` with explicit bindings. `of_image`
/// has the ports that the image exposes.
pub(super) fn ports(request: &mut Value, of_image: &[String]) -> Result<Vec<PortConfig>, HttpError> {
    let of_request = request["ExposedPorts"].as_object().into_iter().flat_map(Map::keys);
    let exposed: BTreeSet<_> = of_request.chain(of_image).filter_map(|key| port(key)).collect();
    let config = |(target_port, protocol), published_port, mode| PortConfig {
        target_port,
        protocol,
        published_port,
        mode,
        ..PortConfig::default()
    };
    let host = &mut request["HostConfig"];
    let (mode, mut ports) = (text(&host["NetworkMode"]), Vec::new());
    if mode == "host" {
        ports.extend(exposed.iter().map(|port| config(*port, port.0, PortMode::Host)));
    } else if mode != "none" && !mode.starts_with("container:") {
        if host["PublishAllPorts"] == true {
            publish_all(host, &exposed);
        }
        for (key, bindings) in
            host.get_mut("PortBindings").and_then(Value::as_object_mut).into_iter().flatten()
        {
            let Some(target) = port(key) else { continue };
            for binding in bindings.as_array_mut().into_iter().flatten().filter(|it| it.is_object()) {
                let ip = text(&binding["HostIp"]).parse::<IpAddr>().ok().filter(|ip| !ip.is_unspecified());
                let number = Some(text(&binding["HostPort"])).filter(|number| !number.is_empty());
                match number.map_or(Ok(0), str::parse::<u16>) {
                    Ok(0) if ip.is_none() => {
                        binding["HostPort"] = json!("");
                        ports.push(config(target, 0, PortMode::Ingress));
                    }
                    // The engine chooses from a range, or for a specific address.
                    Ok(0) | Err(_) => {}
                    Ok(number) => {
                        let at = ip.into_iter().map(Into::into).collect();
                        let fixed = PortConfig { at, ..config(target, number, PortMode::Host) };
                        if ports.last() != Some(&fixed) {
                            ports.push(fixed);
                        }
                    }
                }
            }
        }
    }
    if ports.len() > PORTS_MAX {
        return Err(HttpError::field(
            "HostConfig.PortBindings",
            format!("expected at most {PORTS_MAX} ports"),
        ));
    }
    Ok(ports)
}

fn publish_all(host: &mut Value, exposed: &BTreeSet<(u16, Protocol)>) {
    let mut bindings = host["PortBindings"].as_object().cloned().unwrap_or_default();
    bindings.retain(|_, bound| items(bound).next().is_some());
    let bound: BTreeSet<_> = bindings.keys().filter_map(|key| port(key)).collect();
    for (number, protocol) in exposed.difference(&bound) {
        let key = format!("{number}/{}", protocol_name(*protocol));
        bindings.insert(key, json!([{"HostIp": "", "HostPort": ""}]));
    }
    (host["PortBindings"], host["PublishAllPorts"]) = (Value::Object(bindings), json!(false));
}

/// The storage that a container mounts.
#[derive(Debug, Default)]
pub(super) struct Storage {
    /// The source of the first bind mount.
    pub(super) host_path: Option<String>,
    /// The named volumes, with the settings to use if they do not exist.
    pub(super) volumes: BTreeMap<String, ClusterVolume>,
    pub(super) is_writable: bool,
}

impl Storage {
    /// Reads the mounts in `host`. Malformed ones are left for the engine to reject.
    pub(super) fn of(host: &Value) -> Result<Self, HttpError> {
        let mut storage = Self::default();
        let is_writable = |options: &str| !options.split(',').any(|option| option == "ro");
        for bind in items(&host["Binds"]).map(text) {
            let Some((source, rest)) = bind.split_once(':') else { continue };
            storage.is_writable |= is_writable(rest.split_once(':').map_or("", |(_, options)| options));
            if source.starts_with('/') {
                storage.host_path.get_or_insert_with(|| source.to_owned());
            } else {
                let driver = text(&host["VolumeDriver"]).to_owned();
                storage.add(ClusterVolume { name: source.to_owned(), driver, ..ClusterVolume::default() });
            }
        }
        for mount in items(&host["Mounts"]) {
            let (source, options) = (text(&mount["Source"]), &mount["VolumeOptions"]);
            match text(&mount["Type"]) {
                "bind" => storage.host_path = storage.host_path.or_else(|| Some(source.to_owned())),
                "volume" => storage.add(ClusterVolume {
                    name: source.to_owned(),
                    driver: text(&options["DriverConfig"]["Name"]).to_owned(),
                    options: strings(
                        &options["DriverConfig"]["Options"],
                        "VolumeOptions.DriverConfig.Options",
                    )?,
                    labels: strings(&options["Labels"], "VolumeOptions.Labels")?,
                    ..ClusterVolume::default()
                }),
                _ => continue,
            }
            storage.is_writable |= mount["ReadOnly"] != true;
        }
        storage.is_writable |= items(&host["VolumesFrom"]).any(|from| !text(from).ends_with(":ro"));
        Ok(storage)
    }

    fn add(&mut self, volume: ClusterVolume) {
        if is_name(&volume.name) {
            self.volumes.entry(volume.name.clone()).or_insert(volume);
        }
    }
}
