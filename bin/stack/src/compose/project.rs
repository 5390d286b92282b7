//! Converts a merged Compose tree into a stack's services, networks, secrets and configs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use serde_json::{Value, json};
use shoal_api_types::v1::PreStart;
pub use shoal_model::labels::STACK_LABEL;
pub use shoal_model::release::Condition;

use super::budget::Budget;
use super::dependencies;
use super::error::{ComposeError, Location, Result};
use super::fields::{At, Fields};
use super::host::Host;
use super::load::LoadedProject;
use super::service::service;
use super::tree::Node;
use super::variables::Variables;
use crate::json::{edit_map, put};

pub(super) const EXTENSION: &str =
    "Shoal applies this, but `docker stack deploy` ignores it and would undo it";
/// Maximum length of object keys and names. The limit bounds memory use, because each use of a key
/// or name makes a copy.
const NAME_BYTES_MAX: usize = 255;

#[derive(Debug)]
pub struct Project {
    pub services: Vec<Service>,
    pub networks: Vec<Network>,
    pub contents: Vec<Content>,
    /// Warnings about valid settings that are ignored or behave differently than in Docker.
    pub warnings: Vec<String>,
    pub(crate) host: Host,
    /// The key `services`.
    pub(crate) location: Location,
}

#[derive(Debug)]
pub struct Service {
    /// Key in the Compose file.
    pub key: String,
    /// Service name in the cluster.
    pub name: String,
    /// API specification, without secrets and configs because their IDs are not known yet.
    pub spec: Value,
    pub grants: Vec<Grant>,
    /// Dependencies from `depends_on`, by service key.
    pub needs: BTreeMap<String, Condition>,
    /// Commands that run once before the service gets new containers.
    pub pre_start: Vec<PreStart>,
    /// Keys such as `privileged` that take effect only if the cluster allows them.
    pub host_access: Vec<(&'static str, Location)>,
    /// Registry credentials to send with the service. Loading a file never sets them.
    pub registry_auth: Option<String>,
    /// The service's definition in the Compose file.
    pub(super) source: Node,
}

impl Service {
    /// Returns the service's definition, for errors.
    pub(super) fn at(&self) -> At<'_> {
        At::new(format!("services.{}", self.key), &self.source)
    }

    /// Returns one key of the definition, or all of it if the key is missing.
    pub(super) fn at_key(&self, key: &str) -> At<'_> {
        let at = self.at();
        match self.source.get(key) {
            Some(node) => At::new(format!("{}.{key}", at.path), node),
            None => at,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Secret,
    Config,
}

impl Kind {
    /// Returns the plural name used in API paths.
    pub fn noun(self) -> &'static str {
        match self {
            Self::Secret => "secrets",
            Self::Config => "configs",
        }
    }

    pub fn singular(self) -> &'static str {
        self.noun().trim_end_matches('s')
    }
}

/// A service's reference to a secret or config.
#[derive(Debug, PartialEq, Eq)]
pub struct Grant {
    pub kind: Kind,
    /// Key of the secret or config in the Compose file.
    pub key: String,
    /// Target file in the container, in the API's format.
    pub file: Value,
}

#[derive(Debug)]
pub struct Network {
    pub name: String,
    /// Body of the create request, or `None` for an external network.
    pub body: Option<Value>,
    pub location: Location,
}

#[derive(Debug)]
pub struct Content {
    pub kind: Kind,
    pub key: String,
    pub name: String,
    pub source: ContentSource,
    /// Body of the create request, without the data.
    pub body: Value,
    pub location: Location,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ContentSource {
    /// Already exists in the cluster.
    External,
    File(PathBuf),
    Text(String),
}

/// A top-level volume, which services refer to by key.
#[derive(Debug, Default)]
pub(super) struct Volume {
    pub(super) name: String,
    /// The `VolumeOptions` for mounts of this volume.
    pub(super) options: Value,
    /// Approximate memory use of `options` in bytes, charged to the budget for each mount.
    pub(super) bytes: usize,
}

/// State for converting services, including the top-level objects that they refer to.
pub(super) struct Context<'a> {
    pub(super) stack: &'a str,
    pub(super) host: Host,
    pub(super) volumes: BTreeMap<String, Volume>,
    /// Network names by key.
    pub(super) networks: BTreeMap<String, String>,
    /// Secret and config names by kind and key.
    pub(super) contents: BTreeMap<(Kind, String), String>,
    pub(super) variables: &'a mut Variables,
    pub(super) budget: &'a mut Budget,
    pub(super) warnings: Vec<String>,
}

impl Context<'_> {
    pub(super) fn warn(&mut self, at: &At<'_>, problem: &str) {
        self.warnings.push(at.error(problem).to_string());
    }

    /// Warns about a setting that Shoal applies although Docker's client ignores it.
    pub(super) fn warn_extension(&mut self, at: &At<'_>) {
        self.warn(at, EXTENSION);
    }

    /// Turns an error into a warning. For settings that Docker's client ignores, and which can
    /// therefore have any value in a file that works with it.
    pub(super) fn tolerate<T>(&mut self, result: Result<T>) -> Option<T> {
        let warn = |error: ComposeError| {
            let problem = format!("ignored, as in the Docker CLI: {}", error.problem);
            self.warnings.push(ComposeError { problem, ..error }.to_string());
        };
        result.map_err(warn).ok()
    }

    pub(super) fn spend(&mut self, at: &At<'_>, bytes: usize) -> Result<()> {
        self.budget.spend(bytes).map_err(|problem| at.error(problem))
    }

    /// Returns the default name of a stack object: `<stack>_<key>`.
    pub(super) fn own(&self, key: &str) -> String {
        format!("{}_{key}", self.stack)
    }
}

/// Converts a loaded tree into a project. Skips services whose profiles are not in `profiles`, which
/// default to the variable `COMPOSE_PROFILES`.
pub fn project(loaded: &mut LoadedProject, stack: &str, profiles: &BTreeSet<String>) -> Result<Project> {
    let LoadedProject { root, variables, budget, host } = loaded;
    let profiles = active_profiles(profiles, variables);
    let mut context = Context {
        stack,
        host: *host,
        volumes: BTreeMap::new(),
        networks: BTreeMap::new(),
        contents: BTreeMap::new(),
        variables,
        budget,
        warnings: Vec::new(),
    };
    let mut top = At::new("", root).fields()?;
    let (_, _) = (top.take("name"), top.take("version"));
    let mut networks = BTreeMap::new();
    for (key, at) in all(&mut top, "networks")? {
        let network = network(&mut context, key, &at)?;
        context.networks.insert(key.to_owned(), network.name.clone());
        networks.insert(key.to_owned(), network);
    }
    for (key, at) in all(&mut top, "volumes")? {
        let volume = volume(&mut context, key, &at)?;
        context.volumes.insert(key.to_owned(), volume);
    }
    let mut contents = Vec::new();
    for (kind, noun) in [(Kind::Secret, "secrets"), (Kind::Config, "configs")] {
        for (key, at) in all(&mut top, noun)? {
            let content = content(&mut context, kind, key, &at)?;
            context.contents.insert((kind, key.to_owned()), content.name.clone());
            contents.push(content);
        }
    }
    let defined = all(&mut top, "services")?;
    top.finish()?;
    let mut services = Vec::new();
    let mut omitted = BTreeSet::new();
    for (key, at) in defined {
        let wanted = at.node.get("profiles").map(|node| At::new("profiles", node).texts()).transpose()?;
        let wanted = wanted.unwrap_or_default();
        if wanted.is_empty() || profiles.contains("*") || wanted.iter().any(|one| profiles.contains(one)) {
            services.push(service(&mut context, key, &at)?);
        } else {
            omitted.insert(key);
        }
    }
    dependencies::resolve(&mut services, &omitted, &mut context.warnings)?;
    let used = used_networks(&services);
    if used.contains(&context.own("default")) && !networks.contains_key("default") {
        let name = context.own("default");
        let body =
            json!({"Name": name, "Driver": "overlay", "Scope": "swarm", "Labels": {STACK_LABEL: stack}});
        let location = At::new("networks.default", root).location();
        networks.insert("default".to_owned(), Network { name, body: Some(body), location });
    }
    // Several keys can name the same network, which is created once.
    let mut unlisted = used;
    let networks: Vec<_> = networks.into_values().filter(|network| unlisted.remove(&network.name)).collect();
    networks.iter().try_for_each(check_driver)?;
    let granted: BTreeSet<_> =
        services.iter().flat_map(|it| &it.grants).map(|it| (it.kind, &it.key)).collect();
    contents.retain(|it| it.source != ContentSource::External || granted.contains(&(it.kind, &it.key)));
    let location = At::new("services", root.get("services").unwrap_or(root)).location();
    Ok(Project { services, networks, contents, warnings: context.warnings, host: context.host, location })
}

fn active_profiles(requested: &BTreeSet<String>, variables: &Variables) -> BTreeSet<String> {
    match variables.get("COMPOSE_PROFILES") {
        Some(names) if requested.is_empty() => names.split(',').map(|name| name.trim().to_owned()).collect(),
        _ => requested.clone(),
    }
}

fn all<'a>(top: &mut Fields<'a>, key: &'static str) -> Result<Vec<(&'a str, At<'a>)>> {
    let all = top.take(key).map(|at| at.entries()).transpose()?.unwrap_or_default();
    all.iter().try_for_each(|(key, at)| check_name(key, at))?;
    Ok(all)
}

fn check_name(name: &str, at: &At<'_>) -> Result<()> {
    if name.len() > NAME_BYTES_MAX {
        return Err(at.error(format!("invalid name: expected at most {NAME_BYTES_MAX} characters")));
    }
    Ok(())
}

fn used_networks(services: &[Service]) -> BTreeSet<String> {
    let targets = services.iter().filter_map(|service| service.spec.pointer("/TaskTemplate/Networks"));
    let targets = targets.filter_map(Value::as_array).flatten();
    targets.filter_map(|network| network["Target"].as_str().map(str::to_owned)).collect()
}

/// Returns an object's name and whether it is external (`external: true`, or the legacy `external:
/// {name: x}`).
fn identity(context: &mut Context<'_>, key: &str, fields: &mut Fields<'_>) -> Result<(String, bool)> {
    let name = explicit_name(fields)?;
    let Some(external) = fields.take("external") else {
        return Ok((name.unwrap_or_else(|| context.own(key)), false));
    };
    if external.node.as_text().is_none() {
        let mut inner = external.fields()?;
        let older = explicit_name(&mut inner)?;
        context.tolerate(inner.finish());
        return Ok((older.or(name).unwrap_or_else(|| key.to_owned()), true));
    }
    let is_external = external.flag()?;
    let usual = || if is_external { key.to_owned() } else { context.own(key) };
    Ok((name.unwrap_or_else(usual), is_external))
}

fn explicit_name(fields: &mut Fields<'_>) -> Result<Option<String>> {
    let Some(at) = fields.take("name") else { return Ok(None) };
    check_name(at.text()?, &at)?;
    Ok(Some(at.text()?.to_owned()).filter(|name| !name.is_empty()))
}

fn labelled(context: &mut Context<'_>, fields: &mut Fields<'_>) -> Result<Vec<(String, String)>> {
    let mut labels =
        fields.take("labels").map(|at| at.pairs(&mut context.warnings)).transpose()?.unwrap_or_default();
    labels.push((STACK_LABEL.to_owned(), context.stack.to_owned()));
    Ok(labels)
}

fn network(context: &mut Context<'_>, key: &str, at: &At<'_>) -> Result<Network> {
    let mut fields = at.fields()?;
    let (name, is_external) = identity(context, key, &mut fields)?;
    let mut body = json!({"Name": name, "Driver": "overlay", "Scope": "swarm"});
    edit_map(&mut body, "Labels", &labelled(context, &mut fields)?, &[]);
    if let Some(driver) = fields.take("driver").filter(|at| !at.is_empty()) {
        put(&mut body, "Driver", driver.text()?);
    }
    if let Some(options) = fields.take("driver_opts") {
        edit_map(&mut body, "Options", &options.pairs(&mut context.warnings)?, &[]);
    }
    for (key, name) in [("attachable", "Attachable"), ("internal", "Internal"), ("enable_ipv6", "EnableIPv6")]
    {
        if let Some(flag) = fields.take(key)
            && flag.flag()?
        {
            put(&mut body, name, true);
        }
    }
    let _ = fields.take("enable_ipv4");
    if let Some(ipam) = fields.take("ipam") {
        let mut ipam = ipam.fields()?;
        if let Some(driver) = ipam.take("driver") {
            put(&mut body, "IPAM/Driver", driver.text()?);
        }
        let mut ignored = vec![ipam.take("options")];
        let mut ranges = Vec::new();
        for range in ipam.take("config").map(|at| at.items()).transpose()?.unwrap_or_default() {
            let mut fields = range.fields()?;
            let mut range = json!({});
            for (key, name) in [("subnet", "Subnet"), ("gateway", "Gateway"), ("ip_range", "IPRange")] {
                if let Some(at) = fields.take(key) {
                    put(&mut range, name, at.text()?);
                }
            }
            ignored.push(fields.take("aux_addresses"));
            fields.finish()?;
            ranges.push(range);
        }
        ipam.finish()?;
        for at in ignored.iter().flatten() {
            context.warn(at, "this has no effect in a cluster");
        }
        put(&mut body, "IPAM/Config", ranges);
    }
    fields.finish()?;
    Ok(Network { name, body: (!is_external).then_some(body), location: at.location() })
}

/// Rejects a used network whose services could not resolve each other. The Docker CLI fails too.
fn check_driver(network: &Network) -> Result<()> {
    match network.body.as_ref().and_then(|body| body["Driver"].as_str()) {
        None | Some("overlay") => Ok(()),
        Some(driver) => Err(network.location.error(format!(
            "driver {driver:?} does not span nodes: use overlay, or create the network with \
             `shoal network create` and declare it as external"
        ))),
    }
}

fn volume(context: &mut Context<'_>, key: &str, at: &At<'_>) -> Result<Volume> {
    let mut fields = at.fields()?;
    let (name, is_external) = identity(context, key, &mut fields)?;
    let mut options = json!({});
    let labels = labelled(context, &mut fields)?;
    if !is_external {
        edit_map(&mut options, "Labels", &labels, &[]);
    }
    if let Some(driver) = fields.take("driver").filter(|at| !at.is_empty()) {
        put(&mut options, "DriverConfig/Name", driver.text()?);
    }
    if let Some(more) = fields.take("driver_opts") {
        let more: BTreeMap<_, _> = more.pairs(&mut context.warnings)?.into_iter().collect();
        put(&mut options, "DriverConfig/Options", json!(more));
    }
    fields.finish()?;
    Ok(Volume { name, options, bytes: at.node.bytes() })
}

fn content(context: &mut Context<'_>, kind: Kind, key: &str, at: &At<'_>) -> Result<Content> {
    let mut fields = at.fields()?;
    let (name, is_external) = identity(context, key, &mut fields)?;
    let mut body = json!({});
    edit_map(&mut body, "Labels", &labelled(context, &mut fields)?, &[]);
    if let Some(language) = fields.take("template_driver") {
        put(&mut body, "Templating/Name", language.text()?);
    }
    if let Some(driver) = fields.take("driver").filter(|at| !at.is_empty()) {
        return Err(driver.error("secret drivers are not supported: use file, environment or content"));
    }
    if let Some(options) = fields.take("driver_opts") {
        context.warn(&options, "this has no effect without a driver");
    }
    let mut sources = Vec::new();
    if let Some(file) = fields.take("file") {
        sources.push(ContentSource::File(file.text()?.into()));
    }
    if let Some(name) = fields.take("environment") {
        let value = context.variables.get(name.text()?);
        let value = value.ok_or_else(|| name.error("this variable is not set"))?;
        context.budget.spend(value.len()).map_err(|problem| name.error(problem))?;
        sources.push(ContentSource::Text(value.to_owned()));
    }
    if let Some(text) = fields.take("content") {
        sources.push(ContentSource::Text(text.text()?.to_owned()));
    }
    fields.finish()?;
    if is_external {
        sources = vec![ContentSource::External];
    }
    match (sources.pop(), sources.is_empty()) {
        (Some(source), true) => {
            Ok(Content { kind, key: key.to_owned(), name, source, body, location: at.location() })
        }
        _ => Err(at.error("expected exactly one of file, environment, content or external")),
    }
}

/// Builds the error for a referenced file that cannot be read.
pub(super) fn unreadable(at: &At<'_>, file: &str, error: &std::io::Error) -> ComposeError {
    at.error(format!("{file}: {error}"))
}
