//! Filters overlay packets between nodes.

use std::net::IpAddr;

use shoal_model::{NetworkId, NodeId};

use super::{OverlayEndpoint, OverlayTable};

/// The reason a packet was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Dropped {
    /// The destination address is not assigned.
    Unassigned,
    /// The destination is on the wrong node: remote for an incoming packet, or local for an
    /// outgoing one.
    Elsewhere,
    /// The source address does not belong to the sending node.
    Spoofed,
    /// The source and destination are in different networks.
    CrossNetwork,
}

impl Dropped {
    pub const ALL: [Self; 4] = [Self::Unassigned, Self::Elsewhere, Self::Spoofed, Self::CrossNetwork];

    /// Returns the label value used in metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Unassigned => "nobody",
            Self::Elsewhere => "elsewhere",
            Self::Spoofed => "spoofed",
            Self::CrossNetwork => "crossing",
        }
    }
}

impl OverlayTable {
    /// Returns the destination of a packet sent by a local task. Traffic within the local bridge
    /// does not pass through here.
    ///
    /// # Errors
    /// Returns the reason if the packet must be dropped.
    pub fn egress(&self, here: NodeId, from: IpAddr, to: IpAddr) -> Result<&OverlayEndpoint, Dropped> {
        let endpoint = self.receiver(here, here, from, to)?;
        // Local tasks are reached through the bridge, not the overlay.
        if endpoint.node == here { Err(Dropped::Elsewhere) } else { Ok(endpoint) }
    }

    /// Checks whether a packet from `node` may be delivered to a local task or to this node's proxy.
    ///
    /// # Errors
    /// Returns the reason if the packet must be dropped.
    pub fn ingress(&self, here: NodeId, node: NodeId, from: IpAddr, to: IpAddr) -> Result<(), Dropped> {
        if to == here.tunnel_address() {
            return if from == node.tunnel_address() { Ok(()) } else { Err(Dropped::Spoofed) };
        }
        let endpoint = self.receiver(here, node, from, to)?;
        if endpoint.node == here { Ok(()) } else { Err(Dropped::Elsewhere) }
    }

    /// Returns the task that gets a packet from `node`. One of the two addresses can be behind a
    /// gateway in the network of the other.
    fn receiver(
        &self,
        here: NodeId,
        node: NodeId,
        from: IpAddr,
        to: IpAddr,
    ) -> Result<&OverlayEndpoint, Dropped> {
        let receiver = self.known(to);
        let sender = self.known(from).or_else(|| self.gateway(receiver?.network, from, node));
        let sender = sender.filter(|endpoint| endpoint.node == node).ok_or(Dropped::Spoofed)?;

        let receiver =
            receiver.or_else(|| self.gateway(sender.network, to, here)).ok_or(Dropped::Unassigned)?;
        if receiver.network == sender.network { Ok(receiver) } else { Err(Dropped::CrossNetwork) }
    }

    /// Returns a task that routes `address` for `network`: one on `preferred`, or else the first.
    fn gateway(&self, network: NetworkId, address: IpAddr, preferred: NodeId) -> Option<&OverlayEndpoint> {
        let tasks = self.gateways.tasks(network, address)?.iter().filter_map(|task| self.endpoint(*task));
        tasks.min_by_key(|endpoint| endpoint.node != preferred)
    }
}
