//! Converts a Compose service into an API service specification.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use shoal_model::labels::{LABEL_PREFIX, NETWORK_OWNER, SHM_SIZE, STATIC_ADDRESSES};

use super::environment::environment;
use super::error::{ComposeError, Location, Result};
use super::fields::{At, Fields};
use super::mounts::{self, ProjectMount};
use super::project::{
    Condition, Context, Draft, EXTENSION, Extension, Grant, Kind, STACK_LABEL, Service, typed, unreadable,
};
use super::tree::Data;
use super::unsupported::{self, NO_EFFECT};
use super::variables::read_raw_file;
use super::{build, command, deploy, pre_start};
use crate::json::{edit_list, edit_map, object, put};
use crate::{parse, placement};

const CONTAINER: &str = "TaskTemplate/ContainerSpec";
pub(super) const CONTAINER_LABELS: &str = "TaskTemplate/ContainerSpec/Labels";
/// Label that holds the image reference as written in the file. Docker's tools read it.
pub(super) const IMAGE_LABEL: &str = "com.docker.stack.image";
const ENGINE_SOCKET: &str = "/var/run/docker.sock";
/// The kernel's default for `cpu_period`, in microseconds.
const CPU_PERIOD: i64 = 100_000;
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

pub(super) fn service(context: &mut Context<'_>, key: &str, at: &At<'_>) -> Result<Draft> {
    let mut fields = at.fields()?;
    let is_compose = context.dialect.is_compose();
    let image = fields.take("image").map(|at| at.text()).transpose()?;
    let build = fields.take("build").filter(|_| is_compose);
    let build = build.map(|section| build::build(context, &section, at)).transpose()?;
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
    if let Some(at) = fields.take("platform").filter(|at| is_compose && !at.is_empty()) {
        platform(&mut spec, at.text()?);
    }
    if is_compose {
        cpu_quota(&mut spec, &mut fields)?;
    }
    limits(&mut spec, &mut fields)?;
    let host_access = host_access(context, &mut spec, &mut fields)?;
    security(context, &mut spec, &mut fields)?;
    let project_mounts = storage(context, &mut spec, &mut fields)?;
    networks(context, key, &mut spec, &mut fields)?;
    ports(context, &mut spec, &mut fields)?;
    let has_policy = at.node.get("deploy").is_some_and(|deploy| deploy.get("restart_policy").is_some());
    if let Some(at) = fields.take("restart").filter(|_| !has_policy) {
        restart(context, &mut spec, &at)?;
    }
    if let Some(scale) = fields.take("scale") {
        put(&mut spec, "Mode/Replicated/Replicas", scale.number()?);
    }
    if let Some(at) = fields.take("deploy") {
        deploy::deploy(&mut spec, &at, context.dialect, &mut context.warnings)?;
    }
    let mut grants = granted(context, Kind::Secret, fields.take("secrets"))?;
    grants.extend(granted(context, Kind::Config, fields.take("configs"))?);
    let needs = needs(context, &mut fields)?;
    let pre_start = pre_start::steps(context, &mut fields)?;
    let extension = Extension::take(&mut fields);
    if is_compose {
        // `volumes_from::resolve` applies it once all services are known.
        fields.items("volumes_from")?;
    }
    unsupported::check(context, &mut fields)?;
    fields.finish()?;
    // Report unknown keys before a missing image, because one of them may be a misspelled `image`.
    let image = match image {
        None | Some("") if build.is_some() => format!("{}-{key}", context.stack).to_ascii_lowercase(),
        Some(image) => image.to_owned(),
        None if is_compose => return Err(at.error("image is missing: set image or build")),
        None => return Err(at.error("image is missing: set image, or build it with `shoal deploy`")),
    };
    for labels in ["Labels", CONTAINER_LABELS] {
        object(&mut spec, labels).insert(STACK_LABEL.to_owned(), context.stack.into());
    }
    put(&mut spec, &format!("{CONTAINER}/Image"), familiar_image(&image));
    object(&mut spec, "Labels").insert(IMAGE_LABEL.to_owned(), image.into());

    Ok(Draft {
        key: key.to_owned(),
        name: context.own(key),
        spec,
        grants,
        build,
        project_mounts,
        image_volumes: None,
        extension,
        needs,
        pre_start,
        host_access,
        registry_auth: None,
        source: at.node.clone(),
    })
}

fn ports(context: &mut Context<'_>, spec: &mut Value, fields: &mut Fields<'_>) -> Result<()> {
    let is_compose = context.dialect.is_compose();
    let has_no_ports = matches!(crate::json::text(spec, "/TaskTemplate/Networks/0/Target"), "host" | "none");

    let mut ports = Vec::new();
    for at in fields.items("ports")? {
        if is_compose && has_no_ports {
            context.warn(&at, "ignored, as in Compose: this network_mode publishes no ports");
        } else {
            ports.extend(mounts::port(context, &at)?);
        }
    }
    if is_compose {
        ports = mounts::combine_ports(ports);
    }

    if !ports.is_empty() {
        ports.sort_by_key(|port| port["PublishedPort"].as_u64());
        put(spec, "EndpointSpec/Ports", ports);
        placement::into_labels(spec, &[]);
    }
    Ok(())
}

/// Limits a service to the nodes of a platform such as `linux/arm64/v8`.
fn platform(spec: &mut Value, platform: &str) {
    let (os, rest) = match platform.split_once('/') {
        Some(parts) => parts,
        None if platform == "linux" => return,
        None => ("linux", platform),
    };
    put(
        spec,
        "TaskTemplate/Placement/Platforms",
        json!([{"OS": os, "Architecture": rest.split('/').next()}]),
    );
}

fn cpu_quota(spec: &mut Value, fields: &mut Fields<'_>) -> Result<()> {
    let mut positive = |key| -> Result<Option<i64>> {
        Ok(fields.take(key).map(|at| at.number()).transpose()?.filter(|number| *number > 0))
    };
    let period = positive("cpu_period")?.unwrap_or(CPU_PERIOD);
    if let Some(quota) = positive("cpu_quota")? {
        put(spec, "TaskTemplate/Resources/Limits/NanoCPUs", quota.saturating_mul(1_000_000_000) / period);
    }
    Ok(())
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
        let names = fields.texts(key)?;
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

/// Reads `entrypoint` or `command` like Compose.
fn compose_words(context: &mut Context<'_>, key: &str, at: &At<'_>) -> Result<Vec<String>> {
    let mut words = at.texts()?;
    if at.node.as_text().is_some() {
        let line = at.read(command::split)?;
        if let Some(operator) = line.operator {
            context.warn(
                at,
                &format!("the text from `{operator}` on is ignored, as in Compose: use `sh -c '...'`"),
            );
        }
        words = line.words;
    }

    // In a spec, an empty list keeps the image's entrypoint, and one empty word removes it.
    if key == "entrypoint" && words.is_empty() {
        words.push(String::new());
    }
    Ok(words)
}

fn process(context: &mut Context<'_>, spec: &mut Value, fields: &mut Fields<'_>) -> Result<()> {
    let mut set = |name: &str, value: Value| put(spec, &format!("{CONTAINER}/{name}"), value);
    for (key, name) in [("entrypoint", "Command"), ("command", "Args")] {
        if let Some(at) = fields.take(key) {
            let words =
                if context.dialect.is_compose() { compose_words(context, key, &at)? } else { words(&at)? };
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
        set("Ulimits", ulimits(&at)?.into());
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

pub(super) fn ulimits(at: &At<'_>) -> Result<Vec<Value>> {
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
    Ok(all)
}

/// Converts `extra_hosts` (`name:address`, `name=address` or a map) into `address name` lines.
pub(super) fn hosts(context: &mut Context<'_>, at: &At<'_>) -> Result<Vec<String>> {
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

fn labels(context: &mut Context<'_>, spec: &mut Value, fields: &mut Fields<'_>) -> Result<()> {
    for file in fields.items("label_file")? {
        let path = file.text()?;
        let text = context.read_text(Path::new(path)).map_err(|error| unreadable(&file, path, &error))?;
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
        } else if !(context.dialect.is_compose() && matches!(at.text()?, "" | "private" | "shareable")) {
            let alternative = "use host, or run both programs in one container";
            context.unsupported(&at, "ignoring this value: only host is supported", alternative);
        }
    }
    let requested: Vec<_> =
        requested.into_iter().map(|(key, value)| (format!("{LABEL_PREFIX}{key}"), value)).collect();
    edit_map(spec, CONTAINER_LABELS, &requested, &[]);
    Ok(restricted)
}

impl Service {
    pub fn image(&self) -> &str {
        self.spec.image()
    }

    pub fn set_image(&mut self, image: &str) {
        self.spec.container_mut().image = Some(familiar_image(image));
        self.spec.labels_mut().insert(IMAGE_LABEL.to_owned(), image.to_owned());
    }

    /// Returns an error for each kind of host access that is not in `allowed`.
    pub(crate) fn forbidden_host_access(&self, allowed: &[&str]) -> Vec<ComposeError> {
        let forbidden =
            self.host_access.iter().filter(|(key, _)| !allowed.contains(key) && !allowed.contains(&"all"));
        let problem = "the cluster does not allow this: remove it, or run";
        forbidden
            .map(|(key, at)| at.error(format!("{problem} `shoal cluster update --allow {key}`")))
            .collect()
    }

    /// Removes host access, such as `privileged`, that is not in `allowed`. Returns a warning for
    /// each host access key of the service.
    pub(crate) fn restrict_host_access(&mut self, allowed: &[&str]) -> Vec<String> {
        let mut warnings = Vec::new();
        for (key, location) in &self.host_access {
            let problem = if allowed.contains(key) || allowed.contains(&"all") {
                EXTENSION.to_owned()
            } else {
                self.spec
                    .container_mut()
                    .labels
                    .get_or_insert_default()
                    .remove(&format!("{LABEL_PREFIX}{key}"));
                format!(
                    "ignored, as in the Docker CLI: run `shoal cluster update --allow {key}` to enable it"
                )
            };
            warnings.push(location.error(problem).to_string());
        }
        warnings
    }
}

fn security(context: &mut Context<'_>, spec: &mut Value, fields: &mut Fields<'_>) -> Result<()> {
    let privileges = format!("{CONTAINER}/Privileges");
    for at in fields.items("security_opt")? {
        let text = at.text()?;
        let (key, value) = text.split_once(['=', ':']).unwrap_or((text, "true"));
        let mut set = |name: &str, value: Value| put(spec, &format!("{privileges}/{name}"), value);
        match (key, value) {
            ("no-new-privileges", "true" | "false") => set("NoNewPrivileges", (value == "true").into()),
            ("seccomp", "unconfined") => set("Seccomp/Mode", "unconfined".into()),
            ("seccomp", path) => {
                let base = if context.dialect.is_compose() { context.directory } else { Path::new("") };
                let profile =
                    context.read_text(&base.join(path)).map_err(|error| unreadable(&at, path, &error));
                let Some(profile) = context.tolerate(profile) else { continue };
                set("Seccomp/Mode", "custom".into());
                set("Seccomp/Profile", STANDARD.encode(profile).into());
            }
            ("apparmor", "unconfined") => set("AppArmor/Mode", "disabled".into()),
            ("apparmor", "docker-default") if context.dialect.is_compose() => {}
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
                let warning = format!("ignoring unsupported option: expected {expected}");
                context.unsupported(&at, &warning, &format!("use {expected}"));
                continue;
            }
        }
        context.warn_extension(&at);
    }
    Ok(())
}

fn storage(
    context: &mut Context<'_>,
    spec: &mut Value,
    fields: &mut Fields<'_>,
) -> Result<Vec<ProjectMount>> {
    let (mut all, project_mounts) = mounts::volumes(context, fields.items("volumes")?)?;
    let mut targets: BTreeSet<String> = all.iter().map(|mount| mount["Target"].to_string()).collect();
    for at in fields.items("tmpfs")? {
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
    Ok(project_mounts)
}

fn networks(context: &mut Context<'_>, key: &str, spec: &mut Value, fields: &mut Fields<'_>) -> Result<()> {
    let (mode, networks) = (fields.take("network_mode"), fields.take("networks"));
    let is_default = |mode: &At<'_>| matches!(mode.text(), Ok("" | "default"));
    if let Some(mode) = mode.filter(|mode| !(context.dialect.is_compose() && is_default(mode))) {
        let name = mode.text()?;
        if networks.is_none() && matches!(name, "host" | "bridge" | "none") {
            context.warn_extension(&mode);
            put(spec, "TaskTemplate/Networks", json!([{"Target": name}]));
            return Ok(());
        }
        let owner = name.strip_prefix("service:").filter(|_| context.dialect.is_compose());
        if let Some(owner) = owner.filter(|_| networks.as_ref().is_none_or(At::is_empty)) {
            // `network_owners::resolve` checks it once all services are known.
            object(spec, "Labels").insert(NETWORK_OWNER.key.to_owned(), context.own(owner).into());
            return Ok(());
        }
        context.unsupported(
            &mode,
            "ignored, as in the Docker CLI: only host, bridge and none are supported, and not with networks",
            "use either networks, or one of host, bridge, none and service:NAME",
        );
    }
    let (mut all, mut addresses) = (Vec::new(), Vec::new());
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
        let mut aliases = fields.texts("aliases")?;
        // The engine's predefined networks have no DNS names.
        if !matches!(name.as_str(), "host" | "bridge" | "none") {
            aliases.push(key.to_owned());
        }
        match fields.take("ipv4_address") {
            Some(at) if !context.dialect.is_compose() => context.warn(&at, NO_EFFECT),
            Some(at) if !at.is_empty() => addresses.push(at.read(ipv4_address)?.to_string()),
            _ => {}
        }
        for key in ["ipv6_address", "link_local_ips", "mac_address", "interface_name"] {
            if let Some(at) = fields.take(key) {
                context.unsupported(
                    &at,
                    NO_EFFECT,
                    "remove it, and reach the service by its name or an alias",
                );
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

    if !addresses.is_empty() {
        addresses.sort();
        object(spec, "Labels").insert(STATIC_ADDRESSES.key.to_owned(), addresses.join(",").into());
    }
    Ok(())
}

fn ipv4_address(text: &str) -> std::result::Result<Ipv4Addr, String> {
    text.parse().map_err(|_| format!("invalid address {text:?}: expected an IPv4 address such as 172.20.0.5"))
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
        all.push(Grant { kind, key, file: typed(&file, &at)? });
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

fn needs(context: &mut Context<'_>, fields: &mut Fields<'_>) -> Result<BTreeMap<String, Condition>> {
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
        if let Some(at) =
            fields.take("restart").filter(|at| context.dialect.is_compose() && at.flag() == Ok(true))
        {
            context
                .warn(&at, &format!("an update of {key} does not restart this service: it must reconnect"));
        }
        let _ = fields.take("required");
        fields.finish()?;
        all.insert(key.to_owned(), condition);
    }
    Ok(all)
}
