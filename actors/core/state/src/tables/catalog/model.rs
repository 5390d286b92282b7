//! The objects of the catalog.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_model::{NetworkId, NodeId, Secret, TaskId};

use crate::tables::auth::Principal;

/// The discovery indexes at which an object was created and last changed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Indexes {
    pub create: u64,
    pub modify: u64,
}

/// A member of the cluster, or an external node that a client has registered.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogNode {
    /// Unique in the catalog, ignoring case.
    pub name: String,
    /// A UUID. Empty for an external node that was registered without one.
    pub id: String,
    /// `None` for an external node.
    pub member: Option<NodeId>,
    /// An IP address or a host name.
    pub address: String,
    pub tagged_addresses: BTreeMap<String, String>,
    pub meta: BTreeMap<String, String>,
    /// The client that created it, and whose quota it counts against. `None` for the cluster and
    /// administrators.
    pub owner: Option<Principal>,
    pub indexes: Indexes,
}

/// The weights of an instance in SRV records, by health.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Weights {
    pub passing: u16,
    pub warning: u16,
}

impl Default for Weights {
    fn default() -> Self {
        Self { passing: 1, warning: 1 }
    }
}

/// An alternative address of an instance.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaggedAddress {
    pub address: String,
    pub port: u16,
}

/// The part of an instance that a client specifies.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceDefinition {
    /// Unique on the instance's node.
    pub id: String,
    pub name: String,
    pub tags: Vec<String>,
    /// An IP address or a host name. Empty means the node's address.
    pub address: String,
    pub port: u16,
    pub tagged_addresses: BTreeMap<String, TaggedAddress>,
    pub meta: BTreeMap<String, String>,
    pub weights: Weights,
    pub enable_tag_override: bool,
}

/// How an instance entered the catalog.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    /// A published port of this task or cluster container. Clients cannot change the instance.
    Managed(TaskId),
    /// The agent API. The instance's node runs its checks.
    Agent,
    /// The catalog API. Nothing runs its checks.
    Catalog,
}

/// The address of a managed instance for clients in one of its overlay networks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OverlayAddress {
    pub network: NetworkId,
    pub address: IpAddr,
    pub port: u16,
}

/// One instance of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instance {
    /// Name of the [`CatalogNode`].
    pub node: String,
    pub service: ServiceDefinition,
    pub origin: Origin,
    /// The task or container that registered its own address. The instance ends with it.
    pub registered_by: Option<TaskId>,
    pub overlay_addresses: Vec<OverlayAddress>,
    /// Peer datacenters to use, in order, if the service has no healthy local instance.
    pub failover: Vec<String>,
    /// The client that created it, and whose quota it counts against. `None` for the cluster and
    /// administrators.
    pub owner: Option<Principal>,
    pub indexes: Indexes,
}

/// The state of a check, from best to worst.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Health {
    Passing,
    Warning,
    #[default]
    Critical,
}

/// The request of an HTTP check.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HttpCheck {
    pub url: String,
    /// Empty means `GET`.
    pub method: String,
    pub headers: Vec<(String, Secret)>,
    pub body: Secret,
    pub tls_skip_verify: bool,
    pub tls_server_name: String,
}

/// The source of a check's status.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum CheckKind {
    /// Set by the catalog API, or derived from the state of a node or task.
    #[default]
    Passive,
    /// Critical for as long as maintenance mode is on.
    Maintenance,
    /// Critical unless a client updates it within this duration.
    Ttl(Duration),
    Http {
        request: Box<HttpCheck>,
        interval: Duration,
        timeout: Duration,
    },
    /// Connects to `host:port`.
    Tcp {
        address: String,
        interval: Duration,
        timeout: Duration,
    },
}

/// The definition of a check.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckSpec {
    /// Unique on the check's node.
    pub id: String,
    pub name: String,
    pub notes: String,
    /// The instance on the same node that the check belongs to. Empty for a node-level check.
    pub service_id: String,
    pub kind: CheckKind,
    /// Removes the instance when the check has been critical for this long.
    pub deregister_after: Option<Duration>,
}

/// The result of a check.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckStatus {
    pub health: Health,
    /// A short description. It never contains a response body.
    pub output: String,
}

/// A health check of a node or an instance.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// Name of the [`CatalogNode`].
    pub node: String,
    pub spec: CheckSpec,
    pub status: CheckStatus,
    /// Name and tags of the instance's service. Empty for a node-level check.
    pub service_name: String,
    pub service_tags: Vec<String>,
    /// The networks that the node may probe, after it has resolved the target's host name.
    pub allowed_targets: Vec<ipnet::IpNet>,
    /// The overlay network in which the target is resolved and probed, if any.
    pub network: Option<NetworkId>,
    /// Whether the target's name may be resolved only in `network`. A lookup on the host would let
    /// a container in an internal network send data to any name server.
    pub is_confined: bool,
    /// The client that created it, and whose quota it counts against. `None` for the cluster and
    /// administrators.
    pub owner: Option<Principal>,
    pub indexes: Indexes,
}

/// An instance with its node, the node's checks and its own checks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceEntry {
    pub node: Arc<CatalogNode>,
    pub instance: Arc<Instance>,
    pub checks: Vec<Arc<Check>>,
}

/// An instance, checks, or both, as a client registers them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    pub service: Option<ServiceDefinition>,
    /// Each check with its initial status.
    pub checks: Vec<(CheckSpec, CheckStatus)>,
    /// Whether to remove the instance's checks that are not listed.
    pub replace_checks: bool,
}

impl Instance {
    #[must_use]
    pub fn is_managed(&self) -> bool {
        matches!(self.origin, Origin::Managed(_))
    }

    /// Returns the address and port for a client in `network`. An empty address means the node's.
    #[must_use]
    pub fn address_in(&self, network: Option<NetworkId>) -> (String, u16) {
        match self.overlay_addresses.iter().find(|it| Some(it.network) == network) {
            Some(overlay) => (overlay.address.to_string(), overlay.port),
            None => (self.service.address.clone(), self.service.port),
        }
    }

    /// Returns whether a registration with this instance's ID is unrelated to it, because both the
    /// service and the owner differ. It then inherits nothing.
    pub(crate) fn is_replaced_by(&self, service: &str, owner: Option<&Principal>) -> bool {
        self.owner.as_ref() != owner && !self.service.name.eq_ignore_ascii_case(service)
    }

    /// Returns the task or container that the instance ends with.
    #[must_use]
    pub fn workload(&self) -> Option<TaskId> {
        match self.origin {
            Origin::Managed(id) => Some(id),
            Origin::Agent | Origin::Catalog => self.registered_by,
        }
    }

    pub(crate) fn key(&self) -> super::store::Key {
        super::store::key(&self.node, &self.service.id)
    }
}

impl CheckKind {
    /// Returns whether the check's node determines the status.
    #[must_use]
    pub fn is_run_by_node(&self) -> bool {
        matches!(self, Self::Ttl(_) | Self::Http { .. } | Self::Tcp { .. })
    }
}

impl Check {
    /// Returns the check through which the cluster reports on an instance.
    pub(crate) fn derived(instance: &Instance, health: Health, output: &str) -> Self {
        let spec = CheckSpec {
            id: format!("{}{}", super::DERIVED_PREFIX, instance.service.id),
            name: "Shoal status".into(),
            service_id: instance.service.id.clone(),
            ..CheckSpec::default()
        };
        let status = CheckStatus { health, output: output.to_owned() };
        Self { node: instance.node.clone(), spec, status, ..Self::default() }
    }

    /// Returns the IP address or host name that an HTTP or TCP check connects to.
    #[must_use]
    pub fn target_host(&self) -> Option<&str> {
        target_host(&self.spec.kind)
    }

    pub(crate) fn is_derived(&self) -> bool {
        self.spec.id.starts_with(super::DERIVED_PREFIX)
    }
}

impl ServiceEntry {
    /// Returns the worst status of the checks. An instance without checks is passing.
    #[must_use]
    pub fn health(&self) -> Health {
        self.checks.iter().map(|check| check.status.health).max().unwrap_or(Health::Passing)
    }
}

/// Maximum length of a check's output and notes. A longer output is truncated.
pub const OUTPUT_BYTES_MAX: usize = 4096;

/// Returns the host that a check connects to, or `None` if it has no valid target.
pub(crate) fn target_host(kind: &CheckKind) -> Option<&str> {
    let authority = match kind {
        CheckKind::Tcp { address, .. } => address
            .rsplit_once(':')
            .filter(|(_, port)| port.parse::<u16>().is_ok())
            .map(|_| address.as_str())?,
        CheckKind::Http { request, .. } => {
            let rest =
                request.url.strip_prefix("http://").or_else(|| request.url.strip_prefix("https://"))?;
            rest.split(['/', '?', '#']).next()?.rsplit('@').next()?
        }
        _ => return None,
    };
    match authority.strip_prefix('[') {
        Some(rest) => Some(rest.split_once(']')?.0),
        None => authority.split(':').next(),
    }
}
