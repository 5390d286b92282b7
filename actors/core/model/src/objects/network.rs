//! Cluster networks and the attachments of services and tasks to them.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Meta, NetworkId, NodeId, Pool};

/// Prefix of bridge interface names, which are limited to 15 characters.
pub const BRIDGE_PREFIX: &str = "shl-";
/// The TUN device that carries overlay traffic to and from other nodes.
pub const TUNNEL_DEVICE: &str = "shoal0";
/// The name under which engines know Shoal's network driver.
pub const NETWORK_DRIVER: &str = "shoal";
/// The engine's network, and its bridge, through which containers on overlay networks reach their
/// host and external addresses.
pub const GATEWAY_BRIDGE: &str = "docker_gwbridge";

impl NetworkId {
    /// Returns the name of this overlay network's bridge in a host's overlay namespace.
    #[must_use]
    pub fn bridge(self) -> String {
        let id = self.to_string();
        format!("{BRIDGE_PREFIX}{}", &id[id.len().saturating_sub(11)..])
    }
}

impl NodeId {
    /// The network address and prefix length of all tunnel addresses. The range is reserved
    /// (RFC 1112), and is only used inside the overlay namespaces.
    pub const TUNNEL_RANGE: (Ipv4Addr, u8) = (Ipv4Addr::new(240, 0, 0, 0), 5);

    /// Returns the address at which other nodes' proxies reach this node's proxy. The state rejects
    /// a node whose address another node has.
    #[must_use]
    pub const fn tunnel_address(self) -> Ipv4Addr {
        /// The largest prime below the size of the range.
        const ADDRESSES: u128 = 134_217_689;
        Ipv4Addr::from_bits(Self::TUNNEL_RANGE.0.to_bits() + 1 + (self.as_u128() % ADDRESSES) as u32)
    }
}

/// How a network is implemented. New variants must be appended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NetworkKind {
    /// Spans all nodes, with addresses that the cluster allocates.
    Overlay {
        /// MTU of the containers' interfaces in bytes. `None` uses the engine's default.
        mtu: Option<u16>,
    },
    /// Stands for the routing mesh in the API. Nothing attaches to it.
    Ingress,
    /// Exists separately on each node, whose engine allocates the addresses. It has no pools,
    /// virtual IPs or DNS names.
    Local(Arc<LocalNetwork>),
}

impl Default for NetworkKind {
    fn default() -> Self {
        Self::Overlay { mtu: None }
    }
}

impl NetworkKind {
    #[must_use]
    pub const fn is_overlay(&self) -> bool {
        matches!(self, Self::Overlay { .. })
    }

    #[must_use]
    pub fn local(&self) -> Option<&LocalNetwork> {
        if let Self::Local(local) = self { Some(local) } else { None }
    }
}

/// The settings with which each engine creates a [`NetworkKind::Local`] network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalNetwork {
    /// The engine's driver, such as `macvlan`.
    pub driver: String,
    /// Name of the config-only network that has the subnets and options on each engine.
    pub config_from: Option<String>,
    /// Driver options. Empty if `config_from` is set.
    pub options: BTreeMap<String, String>,
}

/// The user-defined configuration of a network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkSpec {
    /// Name, unique among networks.
    pub name: String,
    pub labels: BTreeMap<String, String>,
    /// Driver options, as the user specified them.
    pub options: BTreeMap<String, String>,
    /// Whether the network is isolated from external networks.
    pub internal: bool,
    /// Whether standalone containers may be attached.
    pub attachable: bool,
    /// Whether IPv6 is enabled in addition to IPv4.
    pub ipv6: bool,
    /// At most one pool per address family. Missing pools are allocated at creation and never
    /// change.
    pub pools: Vec<Pool>,
    pub kind: NetworkKind,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    pub meta: Meta,
    pub id: NetworkId,
    /// The spec, including the allocated pools.
    pub spec: NetworkSpec,
    /// Next allocation position in each pool, so that released addresses are reused as late as
    /// possible.
    pub cursors: Vec<u128>,
}

/// The network data that nodes need.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkInfo {
    pub id: NetworkId,
    pub name: Arc<str>,
    /// Whether the network is isolated from external networks.
    pub internal: bool,
    /// Whether standalone containers may be attached.
    pub attachable: bool,
    pub pools: Vec<Pool>,
    pub kind: NetworkKind,
}

impl Network {
    /// Returns the data that is sent to nodes.
    #[must_use]
    pub fn info(&self) -> NetworkInfo {
        NetworkInfo {
            id: self.id,
            name: self.spec.name.as_str().into(),
            internal: self.spec.internal,
            attachable: self.spec.attachable,
            pools: self.spec.pools.clone(),
            kind: self.spec.kind.clone(),
        }
    }
}

impl NetworkInfo {
    /// Returns whether the network has an IPv6 subnet.
    #[must_use]
    pub fn has_ipv6(&self) -> bool {
        self.pools.iter().any(|pool| pool.subnet.addr().is_ipv6())
    }

    /// Returns whether `address` is in one of the network's subnets.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        self.pools.iter().any(|pool| pool.subnet.contains(&address))
    }
}

/// A request to attach to a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkAttachment {
    pub network: NetworkId,
    /// DNS names in this network in addition to the service name.
    pub aliases: Vec<String>,
    /// Driver options of a task's endpoint in this network.
    pub driver_options: BTreeMap<String, String>,
}

impl NetworkAttachment {
    /// Creates an attachment without driver options.
    #[must_use]
    pub const fn new(network: NetworkId, aliases: Vec<String>) -> Self {
        Self { network, aliases, driver_options: BTreeMap::new() }
    }
}

/// A task's attachment to a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskNetwork {
    pub network: Arc<NetworkInfo>,
    /// DNS names in this network in addition to the service name.
    pub aliases: Vec<String>,
    /// The task's addresses, one per address family.
    pub addresses: Vec<IpAddr>,
}

impl TaskNetwork {
    /// Returns whether the cluster carries this network's traffic and serves its names.
    #[must_use]
    pub fn is_overlay(&self) -> bool {
        self.network.kind.is_overlay()
    }
}

/// A service's attachment to a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceNetwork {
    pub network: NetworkId,
    /// Virtual IPs, one per address family. Empty if the service name resolves directly to task
    /// addresses.
    pub addresses: Vec<IpAddr>,
}
