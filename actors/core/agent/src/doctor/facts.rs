//! The observations that the checks evaluate. An `Err` holds the reason why one is unavailable.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use serde::Deserialize;
use shoal_model::{NodeId, Pool, Protocol, Timestamp};

use super::blocked::BlockedPath;
use crate::problems::{HostStatus, MemberStatus};

/// Everything that a running daemon observes.
#[derive(Debug, Clone)]
pub struct NodeFacts {
    pub now: Timestamp,
    /// The UDP port on which the node listens for other nodes.
    pub node_port: u16,
    pub membership: Membership,
    pub host: Result<HostFacts, String>,
    /// The names and IPv4 pools of the overlay networks. A worker gets them from the manager that
    /// checks it.
    pub overlays: Vec<(String, Pool)>,
}

impl NodeFacts {
    pub(super) fn member(&self) -> Option<&MemberFacts> {
        match &self.membership {
            Membership::Member(member) => Some(member),
            _ => None,
        }
    }

    pub(super) fn peers(&self) -> &[PeerFacts] {
        self.member().map_or(&[], |member| &member.peers)
    }
}

#[derive(Debug, Clone)]
pub enum Membership {
    Inactive,
    /// Starting or joining, with the condition that delays it, if any.
    Pending(String),
    Locked,
    /// The membership is no longer valid, for the given reason.
    Invalid(String),
    Member(Box<MemberFacts>),
}

#[derive(Debug, Clone)]
pub struct MemberFacts {
    pub is_manager: bool,
    /// The leader's name while the node has a session, or else the last error, which may be empty.
    pub leader: Result<String, String>,
    /// The IDs of the nodes that this node knows of, including its own.
    pub nodes: BTreeSet<NodeId>,
    /// The number of managers that the node knows of.
    pub managers: usize,
    /// The `ingress` ports.
    pub ports: Vec<Port>,
    pub peers: Vec<PeerFacts>,
    pub blocked_path: Option<BlockedPath>,
    pub status: MemberStatus,
}

#[derive(Debug, Clone)]
pub struct Port {
    pub service: String,
    pub protocol: Protocol,
    pub number: u16,
    /// Whether the node serves it on an address other than loopback.
    pub is_external: bool,
}

/// The result of probing another node.
#[derive(Debug, Clone)]
pub struct PeerFacts {
    /// The node's name if it is known, otherwise its ID.
    pub name: String,
    pub addr: SocketAddr,
    /// The MTU of the local route to `addr`.
    pub route_mtu: Option<u32>,
    pub reachability: Reachability,
}

#[derive(Debug, Clone)]
pub enum Reachability {
    Unreachable(String),
    /// A small request succeeded, but one that fills its packets did not.
    SmallPacketsOnly,
    Reachable {
        round_trip: Duration,
        /// The peer's clock minus the local one, in milliseconds. It is accurate to half of
        /// `round_trip`. `None` if the peer's version does not report its time.
        clock_offset_ms: Option<i64>,
    },
}

#[derive(Debug, Clone)]
pub struct HostFacts {
    /// `None` if tasks run as plain processes.
    pub engine: Option<Result<EngineDetails, String>>,
    /// The engine's running task containers, of any node.
    pub tasks: Vec<TaskContainer>,
    /// Whether the daemon runs as root.
    pub is_root: bool,
    pub kernel: KernelFacts,
    pub firewall: FirewallRules,
    /// The MTU of the default route.
    pub uplink_mtu: Option<u32>,
    /// The bridges that have containers.
    pub bridges: Vec<Link>,
    /// The names and pools of the engine's own networks, including [`shoal_model::GATEWAY_BRIDGE`].
    pub engine_pools: Vec<(String, Pool)>,
    pub status: HostStatus,
}

impl HostFacts {
    /// Returns whether the daemon sets up overlay networks, and publishes ports with NAT rules.
    pub(super) fn has_kernel_data_path(&self) -> bool {
        self.is_root && self.engine.is_some()
    }
}

/// The fields of the engine's `GET /info` that the checks use.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EngineDetails {
    pub server_version: String,
    pub docker_root_dir: String,
    pub cgroup_version: String,
    pub memory_limit: bool,
    pub cpu_cfs_quota: bool,
    pub swarm: EngineSwarm,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EngineSwarm {
    pub local_node_state: String,
    #[serde(rename = "NodeID")]
    pub node_id: String,
}

#[derive(Debug, Clone)]
pub struct TaskContainer {
    pub name: String,
    /// The ID of the Shoal or Swarm node that created the container.
    pub node: String,
}

#[derive(Debug, Clone)]
pub struct KernelFacts {
    pub release: String,
    /// Whether the daemon can open `/dev/net/tun`.
    pub tun: Result<(), String>,
}

/// The host's packet filter rules for the address family that the node advertises.
#[derive(Debug, Clone)]
pub struct FirewallRules {
    pub is_ipv6: bool,
    /// The output of `iptables -S` or `ip6tables -S`.
    pub iptables: Result<String, String>,
    /// The output of `nft --terse list ruleset`.
    pub nftables: Result<String, String>,
}

#[derive(Debug, Clone)]
pub struct Link {
    pub name: String,
    pub mtu: u32,
}
