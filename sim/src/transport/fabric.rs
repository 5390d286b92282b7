//! The simulated network between hosts, with the same fault injection interface for both `Depth`
//! modes.

use std::net::SocketAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use shoal_actors::clock::Clock;
use shoal_actors::node::MembershipFactory;
use shoal_model::time_scale::TimeScale;
use shoal_net::Wire;

use crate::report::trace::Trace;
use crate::transport::links::Links;
use crate::transport::members::Members;
use crate::transport::network_faults::{NetworkConditions, NetworkFaults};
use crate::transport::udp::Network;

/// How much of the production network stack a simulation runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Depth {
    /// Real QUIC, TLS and gossip over simulated UDP.
    Full,
    /// Real actors and messages, with connections and membership replaced by models.
    Fast,
}

/// Packet loss rate above which the membership model occasionally declares live members dead.
const STORM_LOSS: f64 = 0.1;

/// The network of one simulation. Cheap to clone.
#[derive(Clone)]
pub enum Fabric {
    /// Packet-level network.
    Full(Network, TimeScale),
    /// Message-level network with a membership model.
    Fast(Links, Members),
}

impl Fabric {
    /// Creates a network that is deterministic for `seed`. Must be called inside the Tokio runtime.
    #[must_use]
    pub fn new(depth: Depth, seed: u64, time_scale: TimeScale, trace: Trace) -> Self {
        match depth {
            Depth::Full => Self::Full(Network::new(seed, trace), time_scale),
            Depth::Fast => {
                let links = Links::new(seed, time_scale, trace);
                Self::Fast(links.clone(), Members::new(seed ^ 1, time_scale, links))
            }
        }
    }

    #[must_use]
    pub fn time_scale(&self) -> TimeScale {
        match self {
            Self::Full(_, time_scale) => *time_scale,
            Self::Fast(_, members) => members.time_scale(),
        }
    }

    /// Binds a node's transport to `addr`.
    #[must_use]
    pub fn bind(&self, addr: SocketAddr, clock: Clock, rng_seed: [u8; 32]) -> Wire {
        match self {
            Self::Full(network, _) => {
                Wire::Udp { socket: network.bind(addr), rng_seed: Some(rng_seed), thread: None }
            }
            Self::Fast(links, _) => Wire::Other(links.bind(addr, clock)),
        }
    }

    /// Returns the membership model that replaces gossip, or `None` with `Depth::Full`, which runs
    /// real gossip.
    #[must_use]
    pub fn membership(&self) -> Option<MembershipFactory> {
        match self {
            Self::Full(..) => None,
            Self::Fast(_, members) => {
                let members = members.clone();
                Some(Arc::new(move |config| members.join(&config)))
            }
        }
    }

    /// Makes the node at `addr` advertise the false address `elsewhere`. Has no effect with
    /// `Depth::Full`.
    pub fn advertise_address(&self, addr: SocketAddr, elsewhere: SocketAddr) {
        if let Self::Fast(_, members) = self {
            members.advertise_address(addr, elsewhere);
        }
    }

    /// Makes the node at `addr` advertise its real address again.
    pub fn restore_address(&self, addr: SocketAddr) {
        if let Self::Fast(_, members) = self {
            members.restore_address(addr);
        }
    }

    /// Removes the process at `addr` without closing its connections.
    pub fn unbind(&self, addr: SocketAddr) {
        match self {
            Self::Full(network, _) => network.unbind(addr),
            Self::Fast(links, members) => {
                links.unbind(addr);
                members.gone(addr);
            }
        }
    }

    /// Marks the process at `addr` as paused or resumed.
    pub fn hold(&self, addr: SocketAddr, held: bool) {
        if let Self::Fast(links, members) = self {
            links.hold(addr, held);
            members.hold(addr, held);
        }
    }

    pub(crate) fn network_faults<T>(&self, work: impl FnOnce(&mut NetworkFaults) -> T) -> T {
        match self {
            Self::Full(network, _) => network.network_faults(work),
            Self::Fast(links, _) => links.network_faults(work),
        }
    }

    /// Separates these hosts from all others. An empty list ends the partition.
    pub fn split(&self, side: impl IntoIterator<Item = std::net::IpAddr>) {
        self.network_faults(|network_faults| network_faults.split(&side.into_iter().collect()));
    }

    pub fn set_conditions(&self, conditions: NetworkConditions) {
        if let Self::Fast(_, members) = self {
            members.set_lossy(conditions.loss > STORM_LOSS);
        }
        self.network_faults(|network_faults| network_faults.set_conditions(conditions));
    }

    /// Returns the number of connections open at either end. Always 0 with `Depth::Full`, which
    /// tracks only packets.
    #[must_use]
    pub fn connections(&self) -> usize {
        match self {
            Self::Full(..) => 0,
            Self::Fast(links, _) => links.connections(),
        }
    }

    /// Returns the numbers of sent and lost packets or messages.
    #[must_use]
    pub fn counts(&self) -> (u64, u64) {
        self.network_faults(|network_faults| (network_faults.sent, network_faults.lost))
    }
}
