//! Explains why a node and the managers cannot connect, for `swarm join` and `shoal doctor`.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

/// A direction in which connections between this node and the managers fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlockedPath {
    /// No manager responds. `manager` is one of those that were tried.
    Outbound { manager: SocketAddr },
    /// The managers respond, but cannot connect back.
    Inbound {
        advertised: SocketAddr,
        /// The address from which a manager receives this node's packets.
        source: IpAddr,
        /// Whether `source` is none of this host's addresses.
        is_behind_nat: bool,
    },
}

impl BlockedPath {
    pub(super) fn cause(self) -> String {
        match self {
            Self::Outbound { manager } => format!(
                "the manager at {manager} does not respond: UDP port {} is blocked, or no manager runs there",
                manager.port()
            ),
            Self::Inbound { advertised, source, is_behind_nat } => {
                let reason = if is_behind_nat {
                    format!("it is behind NAT, and its packets arrive from {source}")
                } else if source == advertised.ip() {
                    format!("incoming traffic to UDP port {} is blocked", advertised.port())
                } else {
                    format!("that address is wrong, or UDP port {} is blocked", advertised.port())
                };
                format!("the managers cannot connect to this node at {advertised}: {reason}")
            }
        }
    }

    pub(super) fn remedy(self) -> String {
        match self {
            Self::Outbound { manager } => format!(
                "Allow UDP (not TCP) port {} in both directions in every firewall between the nodes. If the \
                 manager is behind NAT, forward that port to it, and have it advertise the external address",
                manager.port()
            ),
            Self::Inbound { advertised, source, is_behind_nat } => {
                let port = advertised.port();
                let allow = format!("Allow incoming UDP port {port} in every firewall between the nodes");
                let forward = format!("Forward UDP port {port} of {source} to this host");
                let restart =
                    format!("restart the daemon with --advertise {}", SocketAddr::new(source, port));

                match (is_behind_nat, source == advertised.ip()) {
                    (true, true) => format!("{forward}, and allow it in every firewall"),
                    (true, false) => format!("{forward} and {restart}, or connect the nodes with a VPN"),
                    (false, true) => allow,
                    (false, false) => format!("{allow}, or {restart}"),
                }
            }
        }
    }
}

impl fmt::Display for BlockedPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. {}", self.cause(), self.remedy())
    }
}
