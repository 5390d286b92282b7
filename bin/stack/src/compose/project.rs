//! Converts a merged Compose tree into a stack's services, networks, secrets and configs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use shoal_api_types::v1::PreStart;
use shoal_api_types::{ContentSpec, GrantedFile, NetworkCreate, ServiceSpec};
pub use shoal_model::labels::STACK_LABEL;
pub use shoal_model::release::Condition;

use super::budget::Budget;
use super::build::{self, Build};
use super::dialect::Dialect;
use super::discover::{active_profiles, credentials_file};
use super::error::{ComposeError, ComposeErrors, Location, Result};
use super::fields::{At, Fields};
use super::host::Host;
use super::load::LoadedProject;
use super::mounts::ProjectMount;
use super::service::service;
use super::tree::{Data, Node};
use super::variables::Variables;
use super::{
    aliases, defaults, dependencies, directives, mounted_contents, network_owners, recovery, unsupported,
    volumes_from,
};
use crate::json::{edit_map, object, put};

pub(super) const EXTENSION: &str =
    "Shoal applies this, but `docker stack deploy` ignores it and would undo it";
/// Maximum length of object keys and names. The limit bounds memory use, because each use of a key
/// or name makes a copy.
const NAME_BYTES_MAX: usize = 255;

#[derive(Debug, Clone)]
pub struct Project {
    pub dialect: Dialect,
    /// The directory that relative paths start from.
    pub directory: PathBuf,
    pub services: Vec<Service>,
    pub networks: Vec<Network>,
    pub contents: Vec<Content>,
    pub volumes: Vec<NamedVolume>,
    pub extension: Option<Extension>,
    /// Warnings about valid settings that are ignored or behave differently than in Docker.
    pub warnings: Vec<String>,
    pub host: Host,
    /// The key `services`.
    pub(crate) location: Location,
}

#[derive(Debug, Clone)]
pub struct Service<Spec = ServiceSpec> {
    /// Key in the Compose file.
    pub key: String,
    /// Service name in the cluster.
    pub name: String,
    /// API specification, without secrets and configs because their IDs are not known yet.
    pub spec: Spec,
    pub grants: Vec<Grant>,
    /// Set only in the Compose dialect.
    pub build: Option<Build>,
    /// Mounts of this machine's paths, which are not in `spec`. Only in the Compose dialect.
    pub project_mounts: Vec<ProjectMount>,
    /// The paths that its image declares with `VOLUME`, once they are known.
    pub image_volumes: Option<Vec<String>>,
    pub extension: Option<Extension>,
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

/// A service while it is loaded. Its spec is JSON, because the keys of a file are mapped by tables.
pub(super) type Draft = Service<Value>;

impl Draft {
    fn finish(self) -> Result<Service> {
        let spec = serde_path_to_error::deserialize(&self.spec)
            .map_err(|error| self.rejection_in(&[], &format!("Spec.{}: {}", error.path(), error.inner())))?;

        Ok(Service {
            spec,
            key: self.key,
            name: self.name,
            grants: self.grants,
            build: self.build,
            project_mounts: self.project_mounts,
            image_volumes: self.image_volumes,
            extension: self.extension,
            needs: self.needs,
            pre_start: self.pre_start,
            host_access: self.host_access,
            registry_auth: self.registry_auth,
            source: self.source,
        })
    }
}

/// Converts the JSON of an object that is defined at `at`.
pub(super) fn typed<T: DeserializeOwned>(json: &Value, at: &At<'_>) -> Result<T> {
    serde_path_to_error::deserialize(json)
        .map_err(|error| at.error(format!("{}: {}", error.path().to_string().to_lowercase(), error.inner())))
}

/// The value of an `x-shoal` key.
#[derive(Debug, Clone)]
pub struct Extension {
    /// All scalars are strings.
    pub value: Value,
    pub location: Location,
}

impl Extension {
    pub(super) fn take(fields: &mut Fields<'_>) -> Option<Self> {
        fields.take("x-shoal").map(|at| Self { value: to_json(at.node), location: at.location() })
    }
}

fn to_json(node: &Node) -> Value {
    match &node.data {
        Data::Null => Value::Null,
        Data::Text { text, .. } => text.as_str().into(),
        Data::List(items) => items.iter().map(to_json).collect(),
        Data::Map(entries) => {
            entries.iter().map(|entry| (entry.key.clone(), to_json(&entry.value))).collect()
        }
    }
}

/// A top-level volume.
#[derive(Debug, Clone)]
pub struct NamedVolume {
    pub key: String,
    pub name: String,
    pub is_external: bool,
    pub extension: Option<Extension>,
    pub location: Location,
}

impl<Spec> Service<Spec> {
    /// Returns the location of one of the service's keys, or of the service if the key is missing.
    pub fn location(&self, key: &str) -> Location {
        self.at_key(key).location()
    }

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
#[derive(Debug, Clone, PartialEq)]
pub struct Grant {
    pub kind: Kind,
    /// Key of the secret or config in the Compose file.
    pub key: String,
    /// Target file in the container.
    pub file: GrantedFile,
}

#[derive(Debug, Clone)]
pub struct Network {
    pub name: String,
    /// Body of the create request, or `None` for an external network.
    pub body: Option<NetworkCreate>,
    pub location: Location,
}

impl Network {
    /// Returns the body that creates a stack's network with the default settings.
    pub(crate) fn overlay(name: &str, stack: &str) -> NetworkCreate {
        NetworkCreate {
            name: Some(name.to_owned()),
            driver: Some("overlay".to_owned()),
            scope: Some("swarm".to_owned()),
            labels: Some([(STACK_LABEL.to_owned(), stack.to_owned())].into()),
            ..NetworkCreate::default()
        }
    }
}

#[derive(Debug, Clone)]
pub struct Content {
    pub kind: Kind,
    pub key: String,
    pub name: String,
    pub source: ContentSource,
    /// Whether it is a secret whose data is not in the repository, nor a variable of the stack.
    pub is_local: bool,
    /// Whether its data is written in the Compose file.
    pub is_inline: bool,
    /// Body of the create request, without the data.
    pub body: ContentSpec,
    pub location: Location,
}

impl Content {
    /// Reads the data, unless the cluster has it.
    pub fn data(&self, host: &Host) -> Result<Option<Vec<u8>>> {
        match &self.source {
            ContentSource::External | ContentSource::Deployed(_) => Ok(None),
            ContentSource::Text(text) => Ok(Some(text.clone().into_bytes())),
            ContentSource::Unset(name) => Err(self.location.error(format!("the variable {name} is not set"))),
            ContentSource::File(path) => host
                .read_data(path)
                .map(Some)
                .map_err(|error| self.location.error(format!("{}: {error}", path.display()))),
        }
    }

    pub fn is_granted_by(&self, grant: &Grant) -> bool {
        self.kind == grant.kind && self.key == grant.key
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ContentSource {
    /// Already exists in the cluster.
    External,
    File(PathBuf),
    Text(String),
    /// The variable with this name is not set, so only a deployed version can supply the data.
    Unset(String),
    /// The version with this ID stays in use.
    Deployed(String),
}

/// The settings of a top-level volume, which a mount refers to by key.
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
    pub(super) host: &'a Host,
    pub(super) dialect: Dialect,
    pub(super) directory: &'a Path,
    pub(super) volumes: BTreeMap<String, Volume>,
    /// Network names by key.
    pub(super) networks: BTreeMap<String, String>,
    /// Secret and config names by kind and key.
    pub(super) contents: BTreeMap<(Kind, String), String>,
    /// The values of secrets by key, for builds.
    pub(super) secret_sources: BTreeMap<String, ContentSource>,
    pub(super) variables: &'a mut Variables,
    pub(super) budget: &'a mut Budget,
    pub(super) warnings: Vec<String>,
    /// The errors after which the conversion has continued.
    pub(super) errors: Vec<ComposeError>,
}

impl Context<'_> {
    pub(super) fn warn(&mut self, at: &At<'_>, problem: &str) {
        self.warnings.push(at.error(problem).to_string());
    }

    /// Warns about a setting that Shoal applies although Docker's client ignores it.
    pub(super) fn warn_extension(&mut self, at: &At<'_>) {
        if !self.dialect.is_compose() {
            self.warn(at, EXTENSION);
        }
    }

    /// Reports a setting that Shoal cannot apply. A stack file gets `warning`, because Docker's
    /// client ignores the setting too. Compose applies it, so that dialect gets an error.
    pub(super) fn unsupported(&mut self, at: &At<'_>, warning: &str, alternative: &str) {
        match self.dialect {
            Dialect::Stack => self.warn(at, warning),
            Dialect::Compose => self.errors.push(at.error(unsupported::problem(alternative))),
        }
    }

    /// Records an error if the conversion should continue after it, and otherwise returns it.
    pub(super) fn recover<T>(&mut self, result: Result<T>) -> Result<Option<T>> {
        recovery::recover(result, &mut self.errors, self.dialect, self.budget)
    }

    /// Escapes text that a node would expand as a template. Compose has no templates.
    pub(super) fn literal(&self, text: String) -> String {
        if self.dialect.is_compose() { text.replace("{{", r#"{{"{{"}}"#) } else { text }
    }

    /// Turns an error into a warning. For settings that Docker's client ignores, and which can
    /// therefore have any value in a file that works with it. In the Compose dialect, the error is
    /// recorded instead.
    pub(super) fn tolerate<T>(&mut self, result: Result<T>) -> Option<T> {
        if self.dialect.is_compose() {
            return result.map_err(|error| self.errors.push(error)).ok();
        }

        let warn = |error: ComposeError| {
            let problem = format!("ignored, as in the Docker CLI: {}", error.problem);
            self.warnings.push(ComposeError { problem, ..error }.to_string());
        };
        result.map_err(warn).ok()
    }

    pub(super) fn spend(&mut self, at: &At<'_>, bytes: usize) -> Result<()> {
        self.budget.spend(bytes).map_err(|problem| at.error(problem))
    }

    /// Reads a file that is a part of the project's definition.
    pub(super) fn read_text(&mut self, path: &Path) -> std::io::Result<String> {
        let text = self.host.read_text(path, self.budget)?;
        self.variables.ledger.record_text(path, &text);
        Ok(text)
    }

    /// Returns the default name of a stack object: `<stack>_<key>`.
    pub(super) fn own(&self, key: &str) -> String {
        format!("{}_{key}", self.stack)
    }
}

/// Converts a loaded tree into a project. Skips services whose profiles are not in `profiles`, which
/// default to the variable `COMPOSE_PROFILES`.
pub fn project(
    loaded: &mut LoadedProject,
    stack: &str,
    profiles: &BTreeSet<String>,
) -> Result<Project, ComposeErrors> {
    checked_project(loaded, stack, profiles, |_| None)
}

/// Like [`project`], but also reports the errors that `check` finds in the valid part.
pub fn checked_project(
    loaded: &mut LoadedProject,
    stack: &str,
    profiles: &BTreeSet<String>,
    check: impl FnOnce(&Project) -> Option<ComposeErrors>,
) -> Result<Project, ComposeErrors> {
    let profiles = active_profiles(profiles, &loaded.variables);
    let mut context = Context {
        stack,
        host: &loaded.host,
        dialect: loaded.dialect,
        directory: &loaded.directory,
        volumes: BTreeMap::new(),
        networks: BTreeMap::new(),
        contents: BTreeMap::new(),
        secret_sources: BTreeMap::new(),
        variables: &mut loaded.variables,
        budget: &mut loaded.budget,
        warnings: Vec::new(),
        errors: Vec::new(),
    };

    let converted = convert(&mut context, &loaded.root, &profiles);
    let mut errors = context.errors;
    let project = converted.map_err(|error| errors.push(error)).ok();
    errors.extend(project.as_ref().and_then(check).into_iter().flat_map(|found| found.0));

    let errors = recovery::combine(&loaded.errors, errors);
    project.filter(|_| errors.is_empty()).ok_or(ComposeErrors(errors))
}

type Definitions<'a> = Vec<(&'a str, At<'a>)>;

fn convert(context: &mut Context<'_>, root: &Node, profiles: &BTreeSet<String>) -> Result<Project> {
    let mut top = At::new("", root).fields()?;
    let (_, _) = (top.take("name"), top.take("version"));
    let extension = Extension::take(&mut top);
    let defined = all(context, &mut top, "services")?;
    let (active, inactive) = select(context, defined, profiles)?;
    context.variables.ledger.forget_inactive(&Vec::from_iter(active.iter().map(|(key, _)| *key)), &inactive);

    let networks = declare_networks(context, &mut top)?;
    let volumes = declare_volumes(context, &mut top)?;
    let mut contents = declare_contents(context, &mut top, &active)?;
    for error in top.unknown_keys() {
        context.recover::<()>(Err(error))?;
    }

    let mut services = services(context, &active, inactive)?;
    if context.dialect.is_compose() {
        mounted_contents::resolve(context, &mut services, &contents);
    }

    let mut services = services.into_iter().map(Draft::finish).collect::<Result<Vec<_>>>()?;
    if context.dialect.is_compose() {
        build::share(context, &mut services)?;
    }
    let networks = needed_networks(context, networks, &services, root)?;

    // A secret that only a build uses stays on this machine.
    let granted: BTreeSet<_> =
        services.iter().flat_map(|it| &it.grants).map(|it| (it.kind, &it.key)).collect();
    let is_optional = |it: &Content| context.dialect.is_compose() || it.source == ContentSource::External;
    contents.retain(|it| !is_optional(it) || granted.contains(&(it.kind, &it.key)));

    Ok(Project {
        dialect: context.dialect,
        directory: context.directory.to_owned(),
        services,
        networks,
        contents,
        volumes,
        extension,
        warnings: std::mem::take(&mut context.warnings),
        host: context.host.clone(),
        location: At::new("services", root.get("services").unwrap_or(root)).location(),
    })
}

/// Returns the services of the active profiles, and the keys of the others.
fn select<'a>(
    context: &mut Context<'_>,
    defined: Definitions<'a>,
    profiles: &BTreeSet<String>,
) -> Result<(Definitions<'a>, BTreeSet<&'a str>)> {
    let (mut active, mut inactive) = (Vec::new(), BTreeSet::new());
    let mut unknown = profiles.clone();
    for (key, at) in defined {
        let wanted =
            at.node.get("profiles").map(|node| At::new(format!("{}.profiles", at.path), node).texts());
        let wanted = context.recover(wanted.transpose())?.flatten().unwrap_or_default();
        unknown.retain(|name| !wanted.contains(name));
        if wanted.is_empty() || profiles.contains("*") || wanted.iter().any(|one| profiles.contains(one)) {
            active.push((key, at));
        } else {
            inactive.insert(key);
        }
    }

    for name in unknown.iter().filter(|name| !matches!(name.as_str(), "" | "*")) {
        context.warnings.push(format!("no service has the profile {name:?}: check its spelling"));
    }
    Ok((active, inactive))
}

// An invalid object is declared too, so that its uses cause no further errors.
fn declare_networks(context: &mut Context<'_>, top: &mut Fields<'_>) -> Result<BTreeMap<String, Network>> {
    let mut networks = BTreeMap::new();
    for (key, at) in all(context, top, "networks")? {
        let network = valid_part(context, &at, |context, at| network(context, key, at))?;
        context.networks.insert(key.to_owned(), network.as_ref().map_or(key, |it| &it.name).to_owned());
        networks.extend(network.map(|network| (key.to_owned(), network)));
    }
    Ok(networks)
}

fn declare_volumes(context: &mut Context<'_>, top: &mut Fields<'_>) -> Result<Vec<NamedVolume>> {
    let mut volumes = Vec::new();
    for (key, at) in all(context, top, "volumes")? {
        let (named, mounted) = valid_part(context, &at, |context, at| volume(context, key, at))?.unzip();
        context.volumes.insert(key.to_owned(), mounted.unwrap_or_default());
        volumes.extend(named);
    }
    Ok(volumes)
}

fn declare_contents(
    context: &mut Context<'_>,
    top: &mut Fields<'_>,
    services: &[(&str, At<'_>)],
) -> Result<Vec<Content>> {
    let mut contents = Vec::new();
    for kind in [Kind::Secret, Kind::Config] {
        let mut declared = all(context, top, kind.noun())?;
        if context.dialect.is_compose() {
            // Compose needs no value for one that is not used.
            let used = used_contents(services, kind);
            declared.retain(|(key, _)| used.contains(key));
        }

        for (key, at) in declared {
            let content = valid_part(context, &at, |context, at| content(context, kind, key, at))?;
            context
                .contents
                .insert((kind, key.to_owned()), content.as_ref().map_or(key, |it| &it.name).to_owned());
            contents.extend(content);
        }
    }

    let secrets = contents.iter().filter(|it| it.kind == Kind::Secret);
    context.secret_sources = secrets.map(|it| (it.key.clone(), it.source.clone())).collect();
    Ok(contents)
}

/// Returns the keys of the secrets or configs that services and their builds refer to.
fn used_contents<'a>(services: &[(&str, At<'a>)], kind: Kind) -> BTreeSet<&'a str> {
    let users = services.iter().flat_map(|(_, at)| [Some(at.node), at.node.get("build")]).flatten();
    let uses = users.filter_map(|user| At::new("", user.get(kind.noun())?).items().ok()).flatten();
    uses.filter_map(|at| at.node.get("source").unwrap_or(at.node).as_text()).collect()
}

fn services<'a>(
    context: &mut Context<'_>,
    active: &[(&'a str, At<'_>)],
    mut skipped: BTreeSet<&'a str>,
) -> Result<Vec<Draft>> {
    let mut services = Vec::new();
    for (key, at) in active {
        match valid_part(context, at, |context, at| service(context, key, at))? {
            Some(service) => services.push(service),
            None => skipped.extend([*key]),
        }
    }

    let is_compose = context.dialect.is_compose();
    if is_compose {
        aliases::resolve(context, &mut services, &skipped);
        directives::resolve(context, &mut services);
        network_owners::resolve(context, &mut services, &skipped);
        volumes_from::resolve(context, &mut services);
    }
    dependencies::resolve(context, &mut services, &skipped)?;
    if is_compose {
        services.iter_mut().for_each(defaults::set_policies);
    }
    Ok(services)
}

/// Converts a definition. After errors, it starts again without the invalid parts, in order to find
/// the errors in the others.
fn valid_part<T>(
    context: &mut Context<'_>,
    at: &At<'_>,
    convert: impl Fn(&mut Context<'_>, &At<'_>) -> Result<T>,
) -> Result<Option<T>> {
    let (mut node, first) = (at.node.clone(), context.errors.len());
    loop {
        let known = context.errors.len();
        let result = convert(context, &At::new(at.path.clone(), &node));
        let converted = context.recover(result)?;

        let mut has_shrunk = false;
        for error in context.errors.split_off(known) {
            has_shrunk |= error.path.strip_prefix(&at.path).is_some_and(|path| node.discard(path));
            // The key that is missing now may be one that was discarded.
            if !context.errors[first..known].iter().any(|earlier| earlier.is_below(&error.path)) {
                context.recover::<()>(Err(error))?;
            }
        }
        if !has_shrunk {
            return Ok(converted);
        }
    }
}

/// Returns the networks that the services use, including the default network.
fn needed_networks(
    context: &mut Context<'_>,
    mut declared: BTreeMap<String, Network>,
    services: &[Service],
    root: &Node,
) -> Result<Vec<Network>> {
    declared.entry("default".to_owned()).or_insert_with(|| {
        let name = context.own("default");
        let body = Some(Network::overlay(&name, context.stack));
        Network { name, body, location: At::new("networks.default", root).location() }
    });

    // Several keys can name the same network, which is created once.
    let mut unlisted = used_networks(services);
    let networks: Vec<_> = declared.into_values().filter(|network| unlisted.remove(&network.name)).collect();
    for network in &networks {
        context.recover(check_driver(network))?;
    }
    Ok(networks)
}

fn all<'a>(context: &mut Context<'_>, top: &mut Fields<'a>, key: &'static str) -> Result<Definitions<'a>> {
    let all =
        context.recover(top.take(key).map(|at| at.entries()).transpose())?.flatten().unwrap_or_default();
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
    services.iter().flat_map(|it| it.spec.networks()).map(|it| it.target().to_owned()).collect()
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
        if context.dialect.is_compose() {
            drop_bridge_options(context, &mut body, &options)?;
        }
    }
    if context.dialect.is_compose() && body["Driver"] == "bridge" {
        put(&mut body, "Driver", "overlay");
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
            context.warn(at, unsupported::NO_EFFECT);
        }
        put(&mut body, "IPAM/Config", ranges);
    }
    fields.finish()?;

    let body = (!is_external).then(|| typed(&body, at)).transpose()?;
    Ok(Network { name, body, location: at.location() })
}

/// Removes the options that an overlay network lacks. Those that restrict access are errors.
fn drop_bridge_options(context: &mut Context<'_>, body: &mut Value, options: &At<'_>) -> Result<()> {
    for (key, at) in options.entries()? {
        let Some(option) = key.strip_prefix("com.docker.network.bridge.") else { continue };
        object(body, "Options").remove(key);

        let alternative = match option {
            "host_binding_ipv4" if at.text()? != "0.0.0.0" => "write the address in each entry of ports",
            "enable_icc" if !at.flag()? => "put the services in separate networks",
            "enable_ip_masquerade" if !at.flag()? => "use `internal: true`",
            _ => {
                context.warn(&at, unsupported::NO_EFFECT);
                continue;
            }
        };
        context.errors.push(at.error(unsupported::problem(alternative)));
    }
    Ok(())
}

/// Rejects a used network whose services could not resolve each other. The Docker CLI fails too.
fn check_driver(network: &Network) -> Result<()> {
    match network.body.as_ref().and_then(|body| body.driver.as_deref()) {
        None | Some("overlay") => Ok(()),
        Some(driver) => Err(network.location.error(format!(
            "driver {driver:?} does not span nodes: use overlay, or create the network with \
             `shoal network create` and declare it as external"
        ))),
    }
}

fn volume(context: &mut Context<'_>, key: &str, at: &At<'_>) -> Result<(NamedVolume, Volume)> {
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
    let extension = Extension::take(&mut fields);
    fields.finish()?;

    let mounted = Volume { name: name.clone(), options, bytes: at.node.bytes() };
    Ok((NamedVolume { key: key.to_owned(), name, is_external, extension, location: at.location() }, mounted))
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
    let mut is_local = false;
    if let Some(file) = fields.take("file") {
        let mut path = PathBuf::from(file.text()?);
        if kind == Kind::Secret {
            path = credentials_file(&path, context.host, context.variables);
            is_local = !context.variables.ledger.is_tracked(&path);
        }
        sources.push(ContentSource::File(path));
    }
    if let Some(at) = fields.take("environment") {
        let name = at.text()?;
        let found = match kind {
            Kind::Secret => context.variables.read_secret(name),
            Kind::Config => context.variables.read(name).map(|value| (value, false)),
        };

        is_local = found.as_ref().is_none_or(|(_, is_local)| *is_local);
        sources.push(match found {
            Some((value, _)) => context.spend(&at, value.len()).map(|()| ContentSource::Text(value))?,
            None if kind == Kind::Secret && context.variables.ledger.stored.is_some() => {
                ContentSource::Unset(name.to_owned())
            }
            None => return Err(at.error("this variable is not set")),
        });
    }
    let inline = fields.take("content");
    if let Some(text) = &inline {
        sources.push(ContentSource::Text(text.text()?.to_owned()));
    }
    fields.finish()?;
    if is_external {
        sources = vec![ContentSource::External];
    }
    match (sources.pop(), sources.is_empty()) {
        (Some(source), true) => Ok(Content {
            kind,
            key: key.to_owned(),
            name,
            source,
            is_local: is_local && !is_external,
            is_inline: inline.is_some(),
            body: typed(&body, at)?,
            location: at.location(),
        }),
        _ => Err(at.error("expected exactly one of file, environment, content or external")),
    }
}

/// Builds the error for a referenced file that cannot be read.
pub(super) fn unreadable(at: &At<'_>, file: &str, error: &std::io::Error) -> ComposeError {
    at.error(format!("{file}: {error}"))
}
