//! The tenants, what they reserve, and the owner of each object.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::{fmt, str};

use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use shoal_model::{ObjectId, Outbound, Timestamp};

use crate::difference::Difference;

/// Maximum length of a stack's name, plus the `_` that follows it.
const PREFIX_BYTES_MAX: usize = 65;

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
}

/// Returns whether `text` matches `pattern`, which can start or end with `*`. Ignores case.
pub(crate) fn matches(pattern: &str, text: &str) -> bool {
    let (pattern, text) = (pattern.to_ascii_lowercase(), text.to_ascii_lowercase());
    pattern == text
        || pattern.strip_prefix('*').is_some_and(|end| text.ends_with(end))
        || pattern.strip_suffix('*').is_some_and(|start| text.starts_with(start))
}

impl Tenant {
    #[must_use]
    pub fn limit(&self, quota: Quota) -> u64 {
        self.limits.get(&quota).copied().unwrap_or_else(|| quota.default_limit())
    }

    /// Returns the patterns of the DNS and catalog names that only this tenant may use.
    pub(crate) fn names(&self) -> impl Iterator<Item = String> {
        let host =
            |grant: &TenantGrant| if let TenantGrant::Host(it) = grant { Some(it.clone()) } else { None };
        self.stacks.iter().map(|stack| format!("{stack}_*")).chain(self.grants.iter().filter_map(host))
    }

    pub(crate) fn has_name(&self, name: &str) -> bool {
        self.names().any(|pattern| matches(&pattern, name))
    }

    /// Returns whether a host name or wildcard is granted. A stack's prefix does not count, because
    /// a public name can start with it.
    #[must_use]
    pub fn has_host(&self, host: &str) -> bool {
        let rest = self.grants.range(TenantGrant::Host(String::new())..);
        let mut patterns =
            rest.map_while(|grant| if let TenantGrant::Host(it) = grant { Some(it) } else { None });
        patterns.any(|pattern| matches(pattern, host))
    }

    /// Returns the node and link-local addresses that the tenant's tasks may reach.
    pub fn outbound(&self) -> impl Iterator<Item = Outbound> {
        self.grants.iter().filter_map(|it| if let TenantGrant::Outbound(to) = it { Some(*to) } else { None })
    }

    pub(crate) fn has_label(&self, key: &str) -> bool {
        self.grants.iter().any(|grant| matches!(grant, TenantGrant::Label(pattern) if matches(pattern, key)))
    }

    fn claims(&self) -> impl Iterator<Item = Claim> {
        let port = |grant: &TenantGrant| if let TenantGrant::Port(it) = grant { Some(*it) } else { None };
        let prefixes = self.stacks.iter().map(|stack| Claim::Stack(stack.to_ascii_lowercase()));
        prefixes.chain(self.grants.iter().filter_map(port).map(Claim::Port))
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
        }
    }
}

impl str::FromStr for TenantGrant {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = |expected: &str| format!("invalid grant {text:.100?}: expected {expected}");
        let (kind, value) = text.split_once(':').unwrap_or_default();
        let name = |literal: &str| {
            let is_plain =
                literal.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-/".contains(&byte));
            let is_valid = is_plain && (1..=255).contains(&literal.len());
            is_valid.then(|| value.to_owned()).ok_or_else(|| invalid("a name of letters, digits, _, . and -"))
        };
        Ok(match kind {
            "port" => {
                let port = value.parse().ok().filter(|port| *port != 0);
                Self::Port(port.ok_or_else(|| invalid("a port from 1 to 65535"))?)
            }
            "host" => Self::Host(name(value.strip_prefix("*.").unwrap_or(value))?.to_ascii_lowercase()),
            "network" => Self::Network(name(value)?),
            "secret" => Self::Secret(name(value)?),
            "config" => Self::Config(name(value)?),
            "volume" => Self::Volume(name(&value.replacen(SLOT_TEMPLATE, "0", 1))?),
            "label" => Self::Label(name(value.strip_suffix('*').unwrap_or(value))?),
            "resource" => Self::Resource(name(value)?),
            "outbound" => Self::Outbound(value.parse()?),
            _ => {
                return Err(invalid(
                    "KIND:VALUE with the kind port, host, network, secret, config, volume, label, resource or \
                     outbound",
                ));
            }
        })
    }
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
        let mut ends = name.match_indices('_').take_while(|(end, _)| *end < PREFIX_BYTES_MAX);
        self.get(ends.find_map(|(end, _)| self.claims.get(&Claim::Stack(name[..end].to_ascii_lowercase())))?)
    }

    #[must_use]
    pub fn of_stack(&self, stack: &str) -> Option<&Tenant> {
        self.reserving(&format!("{stack}_")).filter(|tenant| tenant.stacks.contains(stack))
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
        self.claims.extend(tenant.claims().map(|claim| (claim, tenant.name.clone())));
        self.all.insert(tenant.name.clone(), tenant);
    }

    /// Removes a tenant, but not the records of its objects.
    pub(crate) fn remove(&mut self, name: &str) {
        self.all
            .remove(name)
            .iter()
            .flat_map(|old| old.claims())
            .for_each(|it| drop(self.claims.remove(&it)));
    }

    pub(crate) fn set_owner(&mut self, object: ObjectId, tenant: Option<String>) {
        if let Some(old) = self.owners.remove(&object) {
            self.owned.remove(&(old, object));
        }
        self.owned.extend(tenant.clone().map(|tenant| (tenant, object)));
        self.owners.extend(tenant.map(|tenant| (object, tenant)));
    }

    /// Returns the records that are missing or different in `other`.
    pub(crate) fn records_not_in<'a>(&'a self, other: &'a Self) -> Difference<'a, TenantRecord> {
        let Self { all, owners, owned: _, claims: _ } = self;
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

impl Quota {
    pub const ALL: [Self; 11] = [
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
    ];

    const fn definition(self) -> (&'static str, u64) {
        match self {
            Self::Tasks => ("tasks", 100),
            Self::Cpu => ("cpu", 4_000_000_000),
            Self::Memory => ("memory", 8 << 30),
            Self::State => ("state", 16 << 20),
            Self::Networks => ("networks", 20),
            Self::Ports => ("ports", 20),
            Self::Routes => ("routes", 100),
            Self::Volumes => ("volumes", 50),
            Self::Changes => ("changes", 10_000),
            Self::TaskMemory => ("task-memory", 2 << 30),
            Self::TaskPids => ("task-pids", 4096),
        }
    }

    #[must_use]
    pub const fn name(self) -> &'static str {
        self.definition().0
    }

    #[must_use]
    pub const fn default_limit(self) -> u64 {
        self.definition().1
    }
}
