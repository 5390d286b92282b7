//! The tenants, what they reserve, and the owner of each object.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, str};

use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use shoal_model::fields::{Since, VariantSince};
use shoal_model::{ObjectId, Outbound, ParseOutboundError, Quoted, Timestamp, preview};

use crate::difference::Difference;

/// Maximum length of a stack's name, plus the `_` that follows it.
const PREFIX_BYTES_MAX: usize = 65;
/// Maximum length of the name in a grant.
const GRANTED_NAME_BYTES_MAX: usize = 255;

/// The owner of some stacks. It reserves every name that starts with one of them and `_`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tenant {
    pub name: String,
    pub stacks: BTreeSet<String>,
    pub grants: BTreeSet<TenantGrant>,
    /// The limits that differ from [`Quota::default_limit`].
    pub limits: BTreeMap<Quota, u64>,
    /// The number of changes. A write must have the stored value, or 0 for a new tenant.
    pub version: u64,
    /// Set by `apply`. It distinguishes the tenant from a removed one with the same name.
    pub created_at: Timestamp,
    /// If set, the tenant also owns every stack `TENANT-NAME`. `stacks` then has only the tenant's
    /// name, for the secrets, configs and networks that the previews share.
    #[serde(with = "Since::<4>")]
    pub previews: Option<PreviewSettings>,
}

/// The settings of a stack's previews.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreviewSettings {
    /// The stack of which the previews are copies.
    pub parent: String,
    /// The domain below which their hosts are.
    pub domain: String,
    pub count_max: u32,
    /// The time from a preview's last release to its removal.
    pub lifetime: Duration,
}

impl PreviewSettings {
    /// Returns the wildcard that covers the hosts of all previews.
    #[must_use]
    pub fn wildcard(&self) -> String {
        format!("*.{}", self.domain)
    }
}

/// The right to use something that is shared. The text form is `KIND:VALUE`, such as `port:8080`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TenantGrant {
    /// An ingress port, for all protocols. Nobody else may publish it.
    Port(u16),
    /// A name in routes, shared networks and the catalog. It can start with `*.`.
    Host(String),
    Network(String),
    /// A secret, with all its versions.
    Secret(String),
    Config(String),
    Volume(String),
    /// A label that a privileged tool acts on. It can end with `*`.
    Label(String),
    /// A kind of generic resource, such as `gpu`.
    Resource(String),
    Outbound(Outbound),
    /// The nodes with a label. The tenant's tasks run only there, and those of other owners do not.
    Node(#[serde(with = "VariantSince::<5>")] NodeLabel),
}

/// A label that administrators give to nodes. A node cannot claim it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NodeLabel {
    pub key: String,
    /// In lowercase, because constraints ignore the case of values.
    pub value: String,
}

impl NodeLabel {
    fn parse(text: &str) -> Option<Self> {
        let (key, value) = text.split_once('=')?;
        (is_plain_name(key) && is_plain_name(value))
            .then(|| Self { key: key.to_owned(), value: value.to_ascii_lowercase() })
    }
}

/// The reason why a text is not a [`TenantGrant`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseTenantGrantError {
    #[error(
        "invalid grant {}: expected KIND:VALUE with the kind port, host, network, secret, config, \
         volume, label, resource, outbound or node",
        Quoted(.text)
    )]
    Kind { text: String },
    #[error("invalid grant {}: expected a port from 1 to 65535", Quoted(.text))]
    Port { text: String },
    #[error("invalid grant {}: expected a name of letters, digits, _, . and -", Quoted(.text))]
    Name { text: String },
    #[error("invalid grant {}: expected node:KEY=VALUE with a label of nodes", Quoted(.text))]
    Node { text: String },
    #[error(transparent)]
    Outbound(#[from] ParseOutboundError),
}

/// A quantity that is limited for each tenant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Quota {
    Tasks,
    /// Reserved CPU, in 10^-9 cores.
    Cpu,
    /// Reserved memory, in bytes.
    Memory,
    /// The tenant's part of the cluster state, in bytes.
    State,
    Networks,
    /// Published ports.
    Ports,
    /// HTTP routes, each counted once for each of its host names.
    Routes,
    /// Named volumes, which share a node's report with those of other owners, and their replicas.
    Volumes,
    /// Audit records of changes and exec sessions in the last seven days.
    Changes,
    /// The default and the maximum of a task's memory limit, in bytes.
    TaskMemory,
    /// The default and the maximum of a task's process limit.
    TaskPids,
    /// The distinct layers of uploaded images and project files, in bytes.
    Uploads,
    /// The sum of the tasks' memory limits, in bytes. It applies only if it is set, because no default
    /// fits hosts of all sizes.
    TotalMemory,
}

/// Returns whether `text` matches `pattern`, which can start or end with `*`. Ignores case.
pub(crate) fn matches(pattern: &str, text: &str) -> bool {
    let pattern = pattern.to_ascii_lowercase();
    let text = text.to_ascii_lowercase();

    pattern == text
        || pattern.strip_prefix('*').is_some_and(|end| text.ends_with(end))
        || pattern.strip_suffix('*').is_some_and(|start| text.starts_with(start))
}

impl Tenant {
    /// Returns a new tenant for the previews of a stack.
    #[must_use]
    pub fn for_previews(settings: PreviewSettings) -> Self {
        let name = preview::tenant_name(&settings.parent);
        Self { stacks: [name.clone()].into(), name, ..Self::default() }.with_previews(settings)
    }

    /// Replaces the settings of the previews, and the grant of their domain.
    #[must_use]
    pub fn with_previews(mut self, settings: PreviewSettings) -> Self {
        if let Some(old) = &self.previews {
            self.grants.remove(&TenantGrant::Host(old.wildcard()));
        }
        self.grants.insert(TenantGrant::Host(settings.wildcard()));

        Self { previews: Some(settings), ..self }
    }

    /// Returns whether the tenant owns a stack, which need not exist.
    #[must_use]
    pub fn has_stack(&self, stack: &str) -> bool {
        self.stacks.contains(stack) || self.preview_name(stack).is_some()
    }

    /// Returns the name of the tenant's preview that has this stack.
    #[must_use]
    pub fn preview_name<'a>(&self, stack: &'a str) -> Option<&'a str> {
        let name = stack.strip_prefix(self.name.as_str())?.strip_prefix('-')?;
        (self.previews.is_some() && stack.len() < PREFIX_BYTES_MAX && preview::is_name(name)).then_some(name)
    }

    /// Returns the stack of the tenant's preview whose prefix an object's or a volume's name has.
    #[must_use]
    pub fn preview_of<'a>(&self, name: &'a str) -> Option<&'a str> {
        stacks_in(name).find(|stack| self.preview_name(stack).is_some())
    }

    /// Returns the start of the stacks of all previews.
    pub(crate) fn preview_prefix(&self) -> Option<String> {
        self.previews.as_ref().map(|_| format!("{}-", self.name))
    }

    #[must_use]
    pub fn limit(&self, quota: Quota) -> u64 {
        if !self.has_quota(quota) {
            return u64::MAX;
        }
        self.limits.get(&quota).copied().unwrap_or_else(|| quota.default_limit())
    }

    pub(crate) fn has_quota(&self, quota: Quota) -> bool {
        quota != Quota::TotalMemory || self.limits.contains_key(&quota)
    }

    /// Returns the patterns of the DNS and catalog names that only this tenant may use.
    pub(crate) fn names(&self) -> impl Iterator<Item = String> {
        let prefixes = self.stacks.iter().map(|stack| format!("{stack}_*"));
        prefixes.chain(self.hosts().cloned())
    }

    /// Returns the granted host names and wildcards.
    fn hosts(&self) -> impl Iterator<Item = &String> {
        // Grants are ordered by kind.
        let rest = self.grants.range(TenantGrant::Host(String::new())..);
        rest.map_while(|grant| match grant {
            TenantGrant::Host(pattern) => Some(pattern),
            _ => None,
        })
    }

    pub(crate) fn has_name(&self, name: &str) -> bool {
        self.names().any(|pattern| matches(&pattern, name)) || self.preview_of(name).is_some()
    }

    /// Returns whether a host name or wildcard is granted. A stack's prefix does not count, because
    /// a public name can start with it.
    #[must_use]
    pub fn has_host(&self, host: &str) -> bool {
        self.hosts().any(|pattern| matches(pattern, host))
    }

    /// Returns the node and link-local addresses that the tenant's tasks may reach.
    pub fn outbound(&self) -> impl Iterator<Item = Outbound> {
        self.grants.iter().filter_map(|grant| match grant {
            TenantGrant::Outbound(destination) => Some(*destination),
            _ => None,
        })
    }

    /// Returns the labels that a node needs in order to run the tenant's tasks.
    pub fn node_labels(&self) -> impl Iterator<Item = &NodeLabel> {
        self.grants.iter().filter_map(|grant| match grant {
            TenantGrant::Node(label) => Some(label),
            _ => None,
        })
    }

    pub(crate) fn has_label(&self, key: &str) -> bool {
        self.grants.iter().any(|grant| matches!(grant, TenantGrant::Label(pattern) if matches(pattern, key)))
    }

    fn claims(&self) -> impl Iterator<Item = Claim> {
        let prefixes = self.stacks.iter().map(|stack| Claim::Stack(stack.to_ascii_lowercase()));
        let ports = self.grants.iter().filter_map(|grant| match grant {
            TenantGrant::Port(port) => Some(Claim::Port(*port)),
            _ => None,
        });

        prefixes.chain(ports)
    }
}

impl fmt::Display for TenantGrant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Port(port) => write!(f, "port:{port}"),
            Self::Host(name) => write!(f, "host:{name}"),
            Self::Network(name) => write!(f, "network:{name}"),
            Self::Secret(name) => write!(f, "secret:{name}"),
            Self::Config(name) => write!(f, "config:{name}"),
            Self::Volume(name) => write!(f, "volume:{name}"),
            Self::Label(key) => write!(f, "label:{key}"),
            Self::Resource(kind) => write!(f, "resource:{kind}"),
            Self::Outbound(destination) => write!(f, "outbound:{destination}"),
            Self::Node(NodeLabel { key, value }) => write!(f, "node:{key}={value}"),
        }
    }
}

impl str::FromStr for TenantGrant {
    type Err = ParseTenantGrantError;

    fn from_str(text: &str) -> Result<Self, ParseTenantGrantError> {
        let (kind, value) = text.split_once(':').unwrap_or_default();
        // `literal` is the value without its wildcard or template.
        let name = |literal: &str| {
            if is_plain_name(literal) {
                Ok(value.to_owned())
            } else {
                Err(ParseTenantGrantError::Name { text: text.to_owned() })
            }
        };

        Ok(match kind {
            "port" => match value.parse() {
                Ok(0) | Err(_) => return Err(ParseTenantGrantError::Port { text: text.to_owned() }),
                Ok(port) => Self::Port(port),
            },
            "host" => Self::Host(name(value.strip_prefix("*.").unwrap_or(value))?.to_ascii_lowercase()),
            "network" => Self::Network(name(value)?),
            "secret" => Self::Secret(name(value)?),
            "config" => Self::Config(name(value)?),
            "volume" => Self::Volume(name(&value.replacen(SLOT_TEMPLATE, "0", 1))?),
            "label" => Self::Label(name(value.strip_suffix('*').unwrap_or(value))?),
            "resource" => Self::Resource(name(value)?),
            "outbound" => Self::Outbound(value.parse()?),
            "node" => match NodeLabel::parse(value) {
                Some(label) => Self::Node(label),
                None => return Err(ParseTenantGrantError::Node { text: text.to_owned() }),
            },
            _ => return Err(ParseTenantGrantError::Kind { text: text.to_owned() }),
        })
    }
}

/// Returns the stacks whose prefix `name` would have, the shortest first.
fn stacks_in(name: &str) -> impl Iterator<Item = &str> {
    let ends = name.match_indices('_').map(|(end, _)| end).take_while(|end| *end < PREFIX_BYTES_MAX);
    ends.map(move |end| &name[..end])
}

fn is_plain_name(name: &str) -> bool {
    (1..=GRANTED_NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-/".contains(&byte))
}

/// The only template that the name of a tenant's volume may contain.
pub(crate) const SLOT_TEMPLATE: &str = "{{.Task.Slot}}";

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Claim {
    /// The name of a stack, in lowercase.
    Stack(String),
    Port(u16),
}

/// A tenant or an owner in a snapshot. New variants must be appended.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum TenantRecord {
    Tenant(Arc<Tenant>),
    Owner(ObjectId, String),
}

/// All tenants and their objects. An object without an owner belongs to the administrators.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tenants {
    all: OrdMap<String, Arc<Tenant>>,
    /// The owners of services, networks, secrets and configs. A removed service keeps its owner
    /// while it has tasks.
    owners: OrdMap<ObjectId, String>,
    // The remaining fields are indexes.
    owned: OrdSet<(String, ObjectId)>,
    claims: OrdMap<Claim, String>,
    /// The granted labels of nodes, each with a tenant that has it.
    pub(crate) dedicated: OrdSet<(NodeLabel, String)>,
}

impl Tenants {
    /// Returns the tenants, ordered by name.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Tenant> {
        self.all.values().map(Arc::as_ref)
    }

    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Tenant> {
        self.all.get(name).map(Arc::as_ref)
    }

    #[must_use]
    pub fn owner(&self, object: ObjectId) -> Option<&Tenant> {
        self.get(self.owners.get(&object)?)
    }

    /// Returns the objects that a tenant owns.
    pub fn objects<'a>(&'a self, tenant: &'a str) -> impl Iterator<Item = ObjectId> {
        let rest = self.owned.range((tenant.to_owned(), ObjectId::Cluster)..);
        rest.take_while(move |(owner, _)| owner == tenant).map(|(_, object)| *object)
    }

    /// Returns the tenant whose prefix `name` has. Ignores case, as DNS and the catalog do.
    #[must_use]
    pub fn reserving(&self, name: &str) -> Option<&Tenant> {
        stacks_in(name).find_map(|stack| self.claiming(stack).or_else(|| self.claiming_as_preview(stack)))
    }

    fn claiming(&self, stack: &str) -> Option<&Tenant> {
        self.get(self.claims.get(&Claim::Stack(stack.to_ascii_lowercase()))?)
    }

    fn claiming_as_preview(&self, stack: &str) -> Option<&Tenant> {
        let mut tenants = stack.match_indices('-').filter_map(|(end, _)| self.claiming(&stack[..end]));
        tenants.find(|tenant| tenant.previews.is_some())
    }

    /// Returns the tenant that owns the previews of the stack `parent`, if they are enabled.
    #[must_use]
    pub fn of_previews(&self, parent: &str) -> Option<&Tenant> {
        self.get(&preview::tenant_name(parent)).filter(|tenant| tenant.previews.is_some())
    }

    #[must_use]
    pub fn of_stack(&self, stack: &str) -> Option<&Tenant> {
        self.reserving(&format!("{stack}_")).filter(|tenant| tenant.has_stack(stack))
    }

    pub(crate) fn of_port(&self, port: u16) -> Option<&Tenant> {
        self.get(self.claims.get(&Claim::Port(port))?)
    }

    /// Returns whether no tenant was written between the two states, in constant time.
    pub fn shares_tenants(&self, other: &Self) -> bool {
        self.all.ptr_eq(&other.all) || self.all.is_empty() && other.all.is_empty()
    }

    /// Adds or replaces a tenant, whose claims must not overlap those of another.
    pub(crate) fn put(&mut self, tenant: Arc<Tenant>) {
        self.remove(&tenant.name);

        for claim in tenant.claims() {
            self.claims.insert(claim, tenant.name.clone());
        }
        for label in tenant.node_labels() {
            self.dedicated.insert((label.clone(), tenant.name.clone()));
        }
        self.all.insert(tenant.name.clone(), tenant);
    }

    /// Removes a tenant, but not the records of its objects.
    pub(crate) fn remove(&mut self, name: &str) {
        let Some(removed) = self.all.remove(name) else { return };

        for claim in removed.claims() {
            self.claims.remove(&claim);
        }
        for label in removed.node_labels() {
            self.dedicated.remove(&(label.clone(), removed.name.clone()));
        }
    }

    pub(crate) fn set_owner(&mut self, object: ObjectId, tenant: Option<String>) {
        if let Some(old) = self.owners.remove(&object) {
            self.owned.remove(&(old, object));
        }

        if let Some(tenant) = tenant {
            self.owned.insert((tenant.clone(), object));
            self.owners.insert(object, tenant);
        }
    }

    /// Returns the records that are missing or different in `other`.
    pub(crate) fn records_not_in<'a>(&'a self, other: &'a Self) -> Difference<'a, TenantRecord> {
        let Self { all, owners, owned: _, claims: _, dedicated: _ } = self;

        let mut list = Difference::new();
        list.map(all, &other.all, |_, it| TenantRecord::Tenant(it.clone()));
        list.map(owners, &other.owners, |object, it| TenantRecord::Owner(*object, it.clone()));
        list
    }

    /// Adds a record from a snapshot.
    pub(crate) fn restore(&mut self, record: TenantRecord) {
        match record {
            TenantRecord::Tenant(tenant) => self.put(tenant),
            TenantRecord::Owner(object, tenant) => self.set_owner(object, Some(tenant)),
        }
    }
}

struct QuotaDefinition {
    name: &'static str,
    default_limit: u64,
}

impl Quota {
    pub const ALL: [Self; 13] = [
        Self::Tasks,
        Self::Cpu,
        Self::Memory,
        Self::State,
        Self::Networks,
        Self::Ports,
        Self::Routes,
        Self::Volumes,
        Self::Changes,
        Self::TaskMemory,
        Self::TaskPids,
        Self::Uploads,
        Self::TotalMemory,
    ];

    const fn definition(self) -> QuotaDefinition {
        match self {
            Self::Tasks => QuotaDefinition { name: "tasks", default_limit: 100 },
            Self::Cpu => QuotaDefinition { name: "cpu", default_limit: 4_000_000_000 },
            Self::Memory => QuotaDefinition { name: "memory", default_limit: 8 << 30 },
            Self::State => QuotaDefinition { name: "state", default_limit: 16 << 20 },
            Self::Networks => QuotaDefinition { name: "networks", default_limit: 20 },
            Self::Ports => QuotaDefinition { name: "ports", default_limit: 20 },
            Self::Routes => QuotaDefinition { name: "routes", default_limit: 100 },
            Self::Volumes => QuotaDefinition { name: "volumes", default_limit: 50 },
            Self::Changes => QuotaDefinition { name: "changes", default_limit: 10_000 },
            Self::TaskMemory => QuotaDefinition { name: "task-memory", default_limit: 2 << 30 },
            Self::TaskPids => QuotaDefinition { name: "task-pids", default_limit: 4096 },
            Self::Uploads => QuotaDefinition { name: "uploads", default_limit: 20 << 30 },
            // The product of the defaults of `tasks` and `task-memory`.
            Self::TotalMemory => QuotaDefinition { name: "total-memory", default_limit: 200 << 30 },
        }
    }

    #[must_use]
    pub const fn name(self) -> &'static str {
        self.definition().name
    }

    #[must_use]
    pub const fn default_limit(self) -> u64 {
        self.definition().default_limit
    }
}
