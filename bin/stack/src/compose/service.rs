//! Converts a Compose service into an API service specification.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use shoal_model::labels::{LABEL_PREFIX, SHM_SIZE};

use super::error::{Location, Result};
use super::fields::{At, Fields};
use super::project::{Condition, Context, EXTENSION, Grant, Kind, STACK_LABEL, Service, unreadable};
use super::tree::Data;
use super::variables::{EnvEntries, read_raw_file};
use super::{deploy, mounts, pre_start};
use crate::json::{edit_list, edit_map, object, put};
use crate::{parse, placement};

const CONTAINER: &str = "TaskTemplate/ContainerSpec";
pub(super) const CONTAINER_LABELS: &str = "TaskTemplate/ContainerSpec/Labels";
/// Label that holds the image reference as written in the file. Docker's tools read it.
pub(super) const IMAGE_LABEL: &str = "com.docker.stack.image";
const ENGINE_SOCKET: &str = "/var/run/docker.sock";
/// Compose keys that have no effect in a cluster. They are ignored with a warning.
const IGNORED_KEYS: [&str; 25] = [
    "blkio_config",
    "cgroup",
    "cgroup_parent",
    "cgroupns_mode",
    "container_name",
    "cpu_count",
    "cpu_percent",
    "cpu_period",
    "cpu_quota",
    "cpu_rt_period",
    "cpu_rt_runtime",
    "cpu_shares",
    "cpuset",
    "device_cgroup_rules",
    "domainname",
    "external_links",
    "links",
    "mac_address",
    "mem_swappiness",
    "memswap_limit",
    "oom_kill_disable",
    "runtime",
    "storage_opt",
    "userns_mode",
    "uts",
];
/// Compose keys for local builds and runs. They are ignored without a warning.
const LOCAL_ONLY_KEYS: [&str; 7] =
    ["attach", "build", "develop", "expose", "profiles", "pull_policy", "platform"];
/// Unsupported Compose keys. They are rejected, because ignoring them would change the service's
/// behavior.
const UNSUPPORTED_KEYS: [&str; 7] =
    ["credential_spec", "models", "post_start", "pre_stop", "provider", "volumes_from", "volume_driver"];
/// String keys that are copied unchanged, with their `ContainerSpec` fields.
const STRING_KEYS: [(&str, &str); 5] = [
    ("isolation", "Isolation"),
    ("user", "User"),
    ("working_dir", "Dir"),
    ("hostname", "Hostname"),
    ("stop_signal", "StopSignal"),
];
const FLAGS: [(&str, &str); 4] =
    [("init", "Init"), ("tty", "TTY"), ("stdin_open", "OpenStdin"), ("read_only", "ReadOnly")];
const LIST_KEYS: [(&str, &str); 4] = [
    ("group_add", "Groups"),
    ("dns", "DNSConfig/Nameservers"),
    ("dns_search", "DNSConfig/Search"),
    ("dns_opt", "DNSConfig/Options"),
];

pub(super) fn service(context: &mut Context<'_>, key: &str, at: &At<'_>) -> Result<Service> {
    let mut fields = at.fields()?;
    let image = fields.take("image");
    // Include the empty objects that the Docker CLI always sends. The API returns specs exactly as
    // written, so omitting them would look like a change when a user switches clients.
    let mut spec = json!({
        "Name": context.own(key),
        "Mode": {"Replicated": {}},
        "EndpointSpec": {},
        "TaskTemplate": {"ContainerSpec": {"Privileges": {}}, "Resources": {}, "Placement": {}},
    });
    process(context, &mut spec, &mut fields)?;
    capabilities(&mut spec, &mut fields)?;
    environment(context, &mut spec, &mut fields)?;
    labels(context, &mut spec, &mut fields)?;
    health(&mut spec, &mut fields)?;
    limits(&mut spec, &mut fields)?;
    let host_access = host_access(context, &mut spec, &mut fields)?;
    security(context, &mut spec, &mut fields)?;
    storage(context, &mut spec, &mut fields)?;
    networks(context, key, &mut spec, &mut fields)?;
    let mut ports = Vec::new();
    for port in fields.take("ports").map(|at| at.items()).transpose()?.unwrap_or_default() {
        ports.extend(mounts::port(context, &port)?);
    }
    if !ports.is_empty() {
        ports.sort_by_key(|port| port["PublishedPort"].as_u64());
        put(&mut spec, "EndpointSpec/Ports", ports);
        placement::into_labels(&mut spec, &[]);
    }
    let has_policy = at.node.get("deploy").is_some_and(|deploy| deploy.get("restart_policy").is_some());
    if let Some(at) = fields.take("restart").filter(|_| !has_policy) {
        restart(context, &mut spec, &at)?;
    }
    if let Some(scale) = fields.take("scale") {
        put(&mut spec, "Mode/Replicated/Replicas", scale.number()?);
    }
    if let Some(at) = fields.take("deploy") {
        deploy::deploy(&mut spec, &at, &mut context.warnings)?;
    }
    let grants = [(Kind::Secret, "secrets"), (Kind::Config, "configs")];
    let grants = grants.map(|(kind, noun)| granted(context, kind, fields.take(noun)));
    let [secrets, configs] = grants;
    let needs = needs(&mut fields)?;
    let pre_start = pre_start::steps(context, &mut fields)?;
    for key in LOCAL_ONLY_KEYS {
        let _ = fields.take(key);
    }
    for key in IGNORED_KEYS {
        if let Some(at) = fields.take(key) {
            context.warn(&at, "this has no effect in a cluster");
        }
    }
    for key in UNSUPPORTED_KEYS {
        if let Some(at) = fields.take(key).filter(|at| !at.is_empty()) {
            return Err(at.error("this is not supported in a cluster"));
        }
    }
    fields.finish()?;
    // Report unknown keys before a missing image, because one of them may be a misspelled `image`.
    let image = image.ok_or_else(|| {
        at.error("image is missing: Shoal does not build images, so build one first and set image")
    })?;
    put(&mut spec, &format!("{CONTAINER}/Image"), familiar_image(image.text()?));
    for labels in ["Labels", CONTAINER_LABELS] {
        object(&mut spec, labels).insert(STACK_LABEL.to_owned(), context.stack.into());
    }
    edit_map(&mut spec, "Labels", &[(IMAGE_LABEL.to_owned(), image.text()?.to_owned())], &[]);
    Ok(Service {
        key: key.to_owned(),
        name: context.own(key),
        spec,
        grants: secrets?.into_iter().chain(configs?).collect(),
        needs,
        pre_start,
        host_access,
        registry_auth: None,
        source: at.node.clone(),
    })
}

/// Normalizes an image reference like the Docker CLI: strips Docker Hub's prefixes and adds
/// `:latest` if there is no tag or digest.
pub(super) fn familiar_image(image: &str) -> String {
    let is_id = image.len() == 64 && image.bytes().all(|byte| byte.is_ascii_hexdigit());
    if is_id || image.is_empty() {
        return image.to_owned();
    }
    let name = ["docker.io/", "index.docker.io/"].iter().find_map(|hub| image.strip_prefix(hub));
    // Without the prefix, a first component such as `a.b` would be taken for a registry.
    let is_registry = |name: &&str| {
        name.split_once('/').is_some_and(|(it, _)| it.contains(['.', ':']) || it == "localhost")
    };
    let name = name.filter(|name| !is_registry(name)).unwrap_or(image);
    let name = name.strip_prefix("library/").filter(|rest| !rest.contains('/')).unwrap_or(name);
    let has_version = name.rsplit('/').next().is_some_and(|last| last.contains([':', '@']));
    if has_version { name.to_owned() } else { format!("{name}:latest") }
}

/// Normalizes capabilities like the Docker CLI: adds `CAP_`, sorts them, and lets `cap_add`
/// override `cap_drop`.
fn capabilities(spec: &mut Value, fields: &mut Fields<'_>) -> Result<()> {
    let mut read = |key| -> Result<BTreeSet<String>> {
        let names = fields.take(key).map(|at| at.texts()).transpose()?.unwrap_or_default();
        let names: Vec<String> = names.iter().map(|name| name.trim().to_ascii_uppercase()).collect();
        if names.iter().any(|name| name == "ALL") {
            return Ok(["ALL".to_owned()].into());
        }
        let prefixed = |name: &String| format!("CAP_{}", name.strip_prefix("CAP_").unwrap_or(name));
        Ok(names.iter().filter(|name| *name != "RESET").map(prefixed).collect())
    };
    let (added, dropped) = (read("cap_add")?, read("cap_drop")?);
    for (field, names) in [("CapabilityDrop", &dropped - &added), ("CapabilityAdd", added)] {
        edit_list(spec, &format!("{CONTAINER}/{field}"), |list| {
            list.extend(names.into_iter().map(Value::from))
        });
    }
    Ok(())
}

/// Reads a command from a list, or from a string that is split as by a shell.
pub(super) fn words(at: &At<'_>) -> Result<Vec<String>> {
    if at.node.as_text().is_some() { at.read(parse::shell_words) } else { at.texts() }
}

fn process(context: &mut Context<'_>, spec: &mut Value, fields: &mut Fields<'_>) -> Result<()> {
    let mut set = |name: &str, value: Value| put(spec, &format!("{CONTAINER}/{name}"), value);
    for (key, name) in [("entrypoint", "Command"), ("command", "Args")] {
        if let Some(at) = fields.take(key) {
            let words = words(&at)?;
            context.spend(&at, words.len() * size_of::<Value>())?;
            set(name, words.into());
        }
    }
    for (key, name) in STRING_KEYS {
        if let Some(at) = fields.take(key) {
            set(name, at.text()?.into());
        }
    }
    for (key, name) in FLAGS {
        if let Some(at) = fields.take(key) {
            set(name, at.flag()?.into());
        }
    }
    for (key, name) in LIST_KEYS {
        if let Some(at) = fields.take(key) {
            set(name, at.texts()?.into());
        }
    }
    if let Some(at) = fields.take("stop_grace_period") {
        set("StopGracePeriod", at.duration()?.into());
    }
    if let Some(at) = fields.take("oom_score_adj") {
        set("OomScoreAdj", at.number()?.into());
        context.warn_extension(&at);
    }
    if let Some(at) = fields.take("sysctls") {
        set(
            "Sysctls",
            at.pairs(&mut context.warnings)?.into_iter().collect::<BTreeMap<_, _>>().into_iter().collect(),
        );
    }
    if let Some(at) = fields.take("extra_hosts") {
        set("Hosts", hosts(context, &at)?.into());
    }
    if let Some(at) = fields.take("ulimits") {
        let mut all = Vec::new();
        for (name, at) in at.entries()? {
            let (soft, hard) = if at.node.as_text().is_some() {
                (at.number()?, at.number()?)
            } else {
                let mut fields = at.fields()?;
                let mut take = |key| match fields.take(key) {
                    Some(at) => at.number(),
                    None => Err(at.error(format!("{key} is missing"))),
                };
                let both = (take("soft")?, take("hard")?);
                fields.finish()?;
                both
            };
            all.push(json!({"Name": name, "Soft": soft, "Hard": hard}));
        }
        all.sort_by(|a, b| a["Name"].as_str().cmp(&b["Name"].as_str()));
        set("Ulimits", all.into());
    }
    if let Some(at) = fields.take("logging") {
        let mut logging = at.fields()?;
        object(spec, "TaskTemplate/LogDriver");
        if let Some(driver) = logging.take("driver") {
            put(spec, "TaskTemplate/LogDriver/Name", driver.text()?);
        }
        if let Some(options) = logging.take("options") {
            edit_map(spec, "TaskTemplate/LogDriver/Options", &options.pairs(&mut context.warnings)?, &[]);
        }
        logging.finish()?;
    }
    Ok(())
}

/// Converts `extra_hosts` (`name:address`, `name=address` or a map) into `address name` lines.
fn hosts(context: &mut Context<'_>, at: &At<'_>) -> Result<Vec<String>> {
    if let Data::Map(_) = at.node.data {
        let mut all = Vec::new();
        let mut entries = at.entries()?;
        entries.sort_by_cached_key(|(name, _)| format!("{name}:"));
        for (name, at) in entries {
            let addresses = at.texts()?;
            context.spend(&at, addresses.len() * name.len())?;
            all.extend(addresses.iter().map(|address| host_line(name, address)));
        }
        return Ok(all);
    }
    let mut all = Vec::new();
    for item in at.items()? {
        let text = item.text()?;
        match text.split_once('=').or_else(|| text.split_once(':')) {
            Some((name, address)) => all.push(host_line(name, address)),
            None => context.warn(&item, "ignoring this entry: expected NAME:ADDRESS"),
        }
    }
    Ok(all)
}

fn host_line(name: &str, address: &str) -> String {
    format!("{} {name}", address.trim_start_matches('[').trim_end_matches(']'))
}

/// Builds the environment from `env_file` and then `environment`, by the Docker CLI's rules.
fn environment(context: &mut Context<'_>, spec: &mut Value, fields: &mut Fields<'_>) -> Result<()> {
    let mut sources = Vec::new();
    for file in fields.take("env_file").map(|at| at.items()).transpose()?.unwrap_or_default() {
        let mut lines = env_file(context, &file)?;
        lines.retain(|(key, value)| value.is_some() || context.variables.get(key).is_some());
        sources.push((lines, file));
    }
    if let Some(environment) = fields.take("environment") {
        let mut lines = EnvEntries::new();
        for (key, at) in environment.entries()? {
            let value = (at.node.data != Data::Null).then(|| at.value(&mut context.warnings));
            lines.push((key.to_owned(), value.transpose()?));
        }
        sources.push((lines, environment));
    }
    let mut all = BTreeMap::new();
    for (lines, at) in sources {
        for (key, value) in lines {
            let inherited = match value.as_deref() {
                None => context.variables.get(&key),
                Some("") => context.variables.in_environment(&key),
                Some(_) => None,
            };
            // A key without a value unsets the image's variable.
            let line =
                inherited.or(value.as_deref()).map_or_else(|| key.clone(), |value| format!("{key}={value}"));
            context.spend(&at, line.len())?;
            all.insert(key, line);
        }
    }
    let lines: BTreeSet<String> = all.into_values().collect();
    edit_list(spec, &format!("{CONTAINER}/Env"), |list| list.extend(lines.into_iter().map(Value::from)));
    Ok(())
}

/// Reads an `env_file` entry. With the short syntax, values are literal as in the Docker CLI. The
/// Compose-only long syntax interprets quotes and variables unless its format is `raw`.
fn env_file(context: &mut Context<'_>, at: &At<'_>) -> Result<EnvEntries> {
    let is_short = at.node.as_text().is_some();
    let (path, is_required, is_raw) = if is_short {
        (at.text()?, true, true)
    } else {
        let mut fields = at.fields()?;
        let path = fields.take("path").ok_or_else(|| at.error("path is missing"))?.text()?;
        let is_required = fields.take("required").map(|at| at.flag()).transpose()?.unwrap_or(true);
        let is_raw = fields.take("format").map(|at| at.text()).transpose()? == Some("raw");
        fields.finish()?;
        (path, is_required, is_raw)
    };
    let text = match context.host.read_text(Path::new(path), context.budget) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound && !is_required => {
            return Ok(EnvEntries::new());
        }
        read => read.map_err(|error| unreadable(at, path, &error))?,
    };
    let lines = match is_raw {
        true => read_raw_file(&text, context.budget),
        false => context.variables.read_private_file(&text, context.budget),
    };
    let lines = lines.map_err(|(line, problem)| at.error(format!("{path}:{line}: {problem}")))?;
    let looks_interpreted = |value: &String| value.starts_with(['"', '\'']) || value.contains("${");
    if is_short
        && let Some((key, _)) = lines.iter().find(|(_, value)| value.as_ref().is_some_and(looks_interpreted))
    {
        let problem = format!(
            "the value of {key} keeps its quotes and ${{…}}: use the `path: FILE` syntax to interpret them"
        );
        context.warn(at, &problem);
    }
    Ok(lines)
}

fn labels(context: &mut Context<'_>, spec: &mut Value, fields: &mut Fields<'_>) -> Result<()> {
    for file in fields.take("label_file").map(|at| at.items()).transpose()?.unwrap_or_default() {
        let path = file.text()?;
        let text = context
            .host
            .read_text(Path::new(path), context.budget)
            .map_err(|error| unreadable(&file, path, &error))?;
        let lines = read_raw_file(&text, context.budget);
        let lines = lines.map_err(|(line, problem)| file.error(format!("{path}:{line}: {problem}")))?;
        let pairs =
            lines.into_iter().map(|(key, value)| (key, value.unwrap_or_default().trim_end().to_owned()));
        edit_map(spec, CONTAINER_LABELS, &pairs.collect::<Vec<_>>(), &[]);
    }
    for key in ["annotations", "labels"] {
        if let Some(at) = fields.take(key) {
            edit_map(spec, CONTAINER_LABELS, &at.pairs(&mut context.warnings)?, &[]);
        }
    }
    Ok(())
}

fn health(spec: &mut Value, fields: &mut Fields<'_>) -> Result<()> {
    let Some(at) = fields.take("healthcheck") else { return Ok(()) };
    let mut fields = at.fields()?;
    let mut check = json!({});
    if let Some(test) = fields.take("test") {
        let test = match test.node.as_text() {
            Some(text) => vec!["CMD-SHELL".to_owned(), text.to_owned()],
            None => test.texts()?,
        };
        put(&mut check, "Test", test);
    }
    for (key, name) in [
        ("interval", "Interval"),
        ("timeout", "Timeout"),
        ("start_period", "StartPeriod"),
        ("start_interval", "StartInterval"),
    ] {
        if let Some(at) = fields.take(key) {
            put(&mut check, name, at.duration()?);
        }
    }
    if let Some(at) = fields.take("retries") {
        put(&mut check, "Retries", at.number()?);
    }
    if let Some(at) = fields.take("disable")
        && at.flag()?
    {
        check = json!({"Test": ["NONE"]});
    }
    put(spec, &format!("{CONTAINER}/Healthcheck"), check);
    fields.finish()
}

/// Applies the legacy resource keys, such as `mem_limit`. `deploy.resources` overrides them.
fn limits(spec: &mut Value, fields: &mut Fields<'_>) -> Result<()> {
    let mut set = |name: &str, value: i64| put(spec, &format!("TaskTemplate/Resources/{name}"), value);
    if let Some(at) = fields.take("cpus") {
        set("Limits/NanoCPUs", at.read(parse::cpus)?);
    }
    if let Some(at) = fields.take("mem_limit") {
        set("Limits/MemoryBytes", at.bytes()?);
    }
    if let Some(at) = fields.take("pids_limit") {
        set("Limits/Pids", at.number()?);
    }
    if let Some(at) = fields.take("mem_reservation") {
        set("Reservations/MemoryBytes", at.bytes()?);
    }
    Ok(())
}

/// Converts host access keys such as `privileged` into `shoal.*` container labels. Returns those
/// keys that the Docker CLI ignores and that take effect only if the cluster allows them.
fn host_access(
    context: &mut Context<'_>,
    spec: &mut Value,
    fields: &mut Fields<'_>,
) -> Result<Vec<(&'static str, Location)>> {
    let (mut requested, mut restricted) = (Vec::new(), Vec::new());
    if let Some(at) = fields.take("privileged")
        && at.flag()?
    {
        requested.push(("privileged", "true".to_owned()));
        restricted.push(("privileged", at.location()));
    }
    if let Some(at) = fields.take("devices") {
        let device = |at: &At<'_>| {
            if at.node.as_text().is_some() {
                return at.text().map(str::to_owned);
            }
            let mut fields = at.fields()?;
            let mut parts = Vec::new();
            for key in ["source", "target", "permissions"] {
                parts.extend(fields.take(key).map(|at| at.text()).transpose()?);
            }
            fields.finish()?;
            Ok(parts.join(":"))
        };
        let devices: Vec<String> = at.items()?.iter().map(device).collect::<Result<_>>()?;
        if !devices.is_empty() {
            requested.push(("devices", devices.join(",")));
            restricted.push(("devices", at.location()));
        }
    }
    if let Some(at) = fields.take("gpus") {
        let count = match at.node.as_text() {
            Some(text) => text.to_owned(),
            None => {
                let first = at.items()?.into_iter().next();
                let count =
                    first.as_ref().and_then(|one| one.node.get("count")).and_then(|node| node.as_text());
                count.unwrap_or("all").to_owned()
            }
        };
        requested.push(("gpus", count));
    }
    if let Some(at) = fields.take("shm_size")
        && context.tolerate(at.read(|text| SHM_SIZE.parse(text).map_err(|error| error.problem))).is_some()
    {
        requested.push(("shm-size", at.text()?.to_owned()));
        context.warn_extension(&at);
    }
    for key in ["ipc", "pid"] {
        let Some(at) = fields.take(key) else { continue };
        if at.text()? == "host" {
            requested.push((key, "host".to_owned()));
            restricted.push((key, at.location()));
        } else {
            context.warn(&at, "ignoring this value: only host is supported");
        }
    }
    let requested: Vec<_> =
        requested.into_iter().map(|(key, value)| (format!("{LABEL_PREFIX}{key}"), value)).collect();
    edit_map(spec, CONTAINER_LABELS, &requested, &[]);
    Ok(restricted)
}

impl Service {
    pub fn image(&self) -> &str {
        crate::json::text(&self.spec, "/TaskTemplate/ContainerSpec/Image")
    }

    /// Removes host access, such as `privileged`, that is not in `allowed`. Returns a warning for
    /// each host access key of the service.
    pub(crate) fn restrict_host_access(&mut self, allowed: &[&str]) -> Vec<String> {
        let mut warnings = Vec::new();
        for (key, location) in &self.host_access {
            let problem = if allowed.contains(key) || allowed.contains(&"all") {
                EXTENSION.to_owned()
            } else {
                object(&mut self.spec, CONTAINER_LABELS).remove(&format!("{LABEL_PREFIX}{key}"));
                format!("ignored, as in the Docker CLI: run `shoal swarm update --allow {key}` to enable it")
            };
            warnings.push(location.error(problem).to_string());
        }
        warnings
    }
}

fn security(context: &mut Context<'_>, spec: &mut Value, fields: &mut Fields<'_>) -> Result<()> {
    let privileges = format!("{CONTAINER}/Privileges");
    for at in fields.take("security_opt").map(|at| at.items()).transpose()?.unwrap_or_default() {
        let text = at.text()?;
        let (key, value) = text.split_once(['=', ':']).unwrap_or((text, "true"));
        let mut set = |name: &str, value: Value| put(spec, &format!("{privileges}/{name}"), value);
        match (key, value) {
            ("no-new-privileges", "true" | "false") => set("NoNewPrivileges", (value == "true").into()),
            ("seccomp", "unconfined") => set("Seccomp/Mode", "unconfined".into()),
            ("seccomp", path) => {
                let profile = context
                    .host
                    .read_text(Path::new(path), context.budget)
                    .map_err(|error| unreadable(&at, path, &error));
                let Some(profile) = context.tolerate(profile) else { continue };
                set("Seccomp/Mode", "custom".into());
                set("Seccomp/Profile", STANDARD.encode(profile).into());
            }
            ("apparmor", "unconfined") => set("AppArmor/Mode", "disabled".into()),
            ("label", "disable") => set("SELinuxContext/Disable", true.into()),
            ("label", part) => {
                let names = [("user", "User"), ("role", "Role"), ("type", "Type"), ("level", "Level")];
                let part = part.split_once(':').and_then(|(key, value)| {
                    names.iter().find(|(known, _)| *known == key).map(|(_, name)| (*name, value))
                });
                let part = part.ok_or_else(|| {
                    at.error("invalid label option: expected disable, user:, role:, type: or level:")
                });
                let Some((name, value)) = context.tolerate(part) else { continue };
                set(&format!("SELinuxContext/{name}"), value.into());
            }
            _ => {
                let expected = "no-new-privileges, seccomp, label or apparmor=unconfined";
                context.warn(&at, &format!("ignoring unsupported option: expected {expected}"));
                continue;
            }
        }
        context.warn_extension(&at);
    }
    Ok(())
}

fn storage(context: &mut Context<'_>, spec: &mut Value, fields: &mut Fields<'_>) -> Result<()> {
    let mut all = Vec::new();
    for at in fields.take("volumes").map(|at| at.items()).transpose()?.unwrap_or_default() {
        all.push(mounts::volume(context, &at)?);
    }
    let mut targets: BTreeSet<String> = all.iter().map(|mount| mount["Target"].to_string()).collect();
    for at in fields.take("tmpfs").map(|at| at.items()).transpose()?.unwrap_or_default() {
        let mount = mounts::tmpfs(context, &at).and_then(|mount| {
            let is_taken = !targets.insert(mount["Target"].to_string());
            if is_taken { Err(at.error("another mount has the same target")) } else { Ok(mount) }
        });
        if let Some(mount) = context.tolerate(mount) {
            all.push(mount);
            context.warn_extension(&at);
        }
    }
    if let Some(at) = fields.take("use_api_socket")
        && at.flag()?
    {
        all.push(json!({"Type": "bind", "Source": ENGINE_SOCKET, "Target": ENGINE_SOCKET}));
    }
    edit_list(spec, &format!("{CONTAINER}/Mounts"), |list| list.extend(all));
    Ok(())
}

fn networks(context: &mut Context<'_>, key: &str, spec: &mut Value, fields: &mut Fields<'_>) -> Result<()> {
    let (mode, networks) = (fields.take("network_mode"), fields.take("networks"));
    if let Some(mode) = mode {
        let name = mode.text()?;
        if networks.is_none() && matches!(name, "host" | "bridge" | "none") {
            context.warn_extension(&mode);
            put(spec, "TaskTemplate/Networks", json!([{"Target": name}]));
            return Ok(());
        }
        context.warn(
            &mode,
            "ignored, as in the Docker CLI: only host, bridge and none are supported, and not with networks",
        );
    }
    let mut all = Vec::new();
    for (network, at) in networks.as_ref().map(At::entries).transpose()?.unwrap_or_default() {
        let name = match context.networks.get(network) {
            Some(name) => name.clone(),
            None if network == "default" => context.own("default"),
            None => {
                return Err(
                    at.error(format!("network {network} is not declared: add it to the top-level networks"))
                );
            }
        };
        let mut fields = at.fields()?;
        let mut aliases = fields.take("aliases").map(|at| at.texts()).transpose()?.unwrap_or_default();
        // The engine's predefined networks have no DNS names.
        if !matches!(name.as_str(), "host" | "bridge" | "none") {
            aliases.push(key.to_owned());
        }
        for key in ["ipv4_address", "ipv6_address", "link_local_ips", "mac_address", "interface_name"] {
            if let Some(at) = fields.take(key) {
                context.warn(&at, "this has no effect in a cluster");
            }
        }
        let mut attachment = json!({"Target": name});
        edit_list(&mut attachment, "Aliases", |list| list.extend(aliases.into_iter().map(Value::from)));
        if let Some(options) = fields.take("driver_opts") {
            edit_map(&mut attachment, "DriverOpts", &options.pairs(&mut context.warnings)?, &[]);
        }
        let _ = (fields.take("priority"), fields.take("gw_priority"));
        fields.finish()?;
        all.push(attachment);
    }
    if all.is_empty() {
        let name = context.networks.get("default").cloned().unwrap_or_else(|| context.own("default"));
        all.push(json!({"Target": name, "Aliases": [key]}));
    }
    all.sort_by(|a, b| a["Target"].as_str().cmp(&b["Target"].as_str()));
    put(spec, "TaskTemplate/Networks", all);
    Ok(())
}

/// Applies the legacy `restart` key. Only used if there is no `deploy.restart_policy`.
fn restart(context: &mut Context<'_>, spec: &mut Value, at: &At<'_>) -> Result<()> {
    let (word, attempts) = at.text()?.split_once(':').unwrap_or((at.text()?, ""));
    let condition = match word {
        "always" | "unless-stopped" => "any",
        "on-failure" => "on-failure",
        "" => return Ok(()),
        "no" | "false" => {
            context.warn_extension(at);
            "none"
        }
        _ => {
            return Err(at.error(format!(
                "invalid restart policy {word:?}: expected no, always, on-failure or unless-stopped"
            )));
        }
    };
    put(spec, "TaskTemplate/RestartPolicy/Condition", condition);
    if !attempts.is_empty() {
        let attempts: u32 = attempts.parse().map_err(|_| {
            at.error(format!("invalid number of attempts {attempts:?}: expected a non-negative integer"))
        })?;
        put(spec, "TaskTemplate/RestartPolicy/MaxAttempts", attempts);
    }
    Ok(())
}

fn granted(context: &mut Context<'_>, kind: Kind, at: Option<At<'_>>) -> Result<Vec<Grant>> {
    let noun = kind.noun();
    let mut all = Vec::new();
    for at in at.map(|at| at.items()).transpose()?.unwrap_or_default() {
        let mut file = json!({"UID": "0", "GID": "0", "Mode": 0o444});
        let key = if at.node.as_text().is_some() {
            at.text()?.to_owned()
        } else {
            let mut fields = at.fields()?;
            let source = fields.take("source").ok_or_else(|| at.error("source is missing"))?;
            for (key, name) in [("target", "Name"), ("uid", "UID"), ("gid", "GID")] {
                if let Some(at) = fields.take(key).filter(|at| !at.is_empty()) {
                    put(&mut file, name, at.text()?);
                }
            }
            if let Some(mode) = fields.take("mode") {
                put(&mut file, "Mode", file_mode(context, &mode)?);
            }
            context.tolerate(fields.finish());
            source.text()?.to_owned()
        };
        if !context.contents.contains_key(&(kind, key.clone())) {
            return Err(at.error(format!("{key} is not declared: add it to the top-level {noun}")));
        }
        if file.get("Name").is_none() {
            put(&mut file, "Name", key.as_str());
        }
        all.push(Grant { kind, key, file });
    }
    all.sort_by_key(|grant| context.contents.get(&(kind, grant.key.clone())));
    Ok(all)
}

/// Parses a file mode like the Docker CLI: a number is octal only with a leading 0, and a string is
/// always octal.
fn file_mode(context: &mut Context<'_>, at: &At<'_>) -> Result<i64> {
    let Some(Ok(mode)) = at.plain().map(|_| at.number()) else { return at.mode().map(i64::from) };
    let is_read_only = |mode: i64| mode & !0o444 == 0;
    if at.mode().is_ok_and(|octal| i64::from(octal) != mode) && !is_read_only(mode) {
        context
            .warn(at, &format!("this is a decimal number and means 0{mode:o}: write octal modes like 0440"));
    }
    Ok(mode)
}

fn needs(fields: &mut Fields<'_>) -> Result<BTreeMap<String, Condition>> {
    let mut all = BTreeMap::new();
    for (key, at) in fields.take("depends_on").map(|at| at.entries()).transpose()?.unwrap_or_default() {
        let mut fields = at.fields()?;
        let condition = match fields.take("condition") {
            None => Condition::Started,
            Some(at) => match at.text()? {
                "service_started" => Condition::Started,
                "service_healthy" => Condition::Healthy,
                "service_completed_successfully" => Condition::Completed,
                other => {
                    return Err(at.error(format!(
                        "invalid condition {other:?}: expected service_started, service_healthy or \
                         service_completed_successfully"
                    )));
                }
            },
        };
        let _ = (fields.take("restart"), fields.take("required"));
        fields.finish()?;
        all.insert(key.to_owned(), condition);
    }
    Ok(all)
}
