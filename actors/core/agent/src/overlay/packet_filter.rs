//! Filters overlay packets between nodes.

use std::net::IpAddr;

use shoal_model::NodeId;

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
        let sender = self.known(from).filter(|endpoint| endpoint.node == here).ok_or(Dropped::Spoofed)?;
        let endpoint = self.known(to).ok_or(Dropped::Unassigned)?;
        if endpoint.network != sender.network {
            return Err(Dropped::CrossNetwork);
        }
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
        let sender = self.known(from).filter(|endpoint| endpoint.node == node).ok_or(Dropped::Spoofed)?;
        let endpoint = self.known(to).ok_or(Dropped::Unassigned)?;
        if endpoint.network != sender.network {
            return Err(Dropped::CrossNetwork);
        }
        if endpoint.node == here { Ok(()) } else { Err(Dropped::Elsewhere) }
    }
}
