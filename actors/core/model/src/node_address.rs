//! Selects the address that a node advertises, and decides when a new one may be published.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

/// A node's addresses, stored in its data directory. If they differ at the next start, the node has
/// moved or was cloned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeAddress {
    pub advertised: SocketAddr,
    /// The host's own address. Differs from the advertised one behind NAT.
    pub local: Option<IpAddr>,
    /// The configured address, if it used to belong to this host and no longer does.
    pub lost: Option<IpAddr>,
}

impl NodeAddress {
    /// Selects the address. `wanted` is the configured or detected address, and `is_local` is
    /// whether the host has it. `routed` is the source address of the route to the managers, and
    /// `previous` is the selection from the last start.
    ///
    /// A configured address that never belonged to the host is a NAT address, and is kept.
    #[must_use]
    pub fn select(
        wanted: SocketAddr,
        is_local: bool,
        routed: Option<IpAddr>,
        previous: Option<Self>,
    ) -> Self {
        let ip = Some(wanted.ip());
        if is_local {
            return Self { advertised: wanted, local: ip, lost: None };
        }
        let lost =
            ip.filter(|_| previous.is_some_and(|previous| previous.local == ip || previous.lost == ip));
        let advertised = lost.and(routed).map_or(wanted, |routed| SocketAddr::new(routed, wanted.port()));
        Self { advertised, local: routed, lost }
    }
}

/// What a node whose address has changed has learned from its peers. Used to tell a move from a
/// clone of the node's data directory.
#[derive(Debug, Clone, Copy, Default)]
pub struct MoveEvidence {
    /// Whether another node is the leader and has granted this node a session.
    pub is_accepted: bool,
    /// Whether this node is the leader. A clone of the only manager would be a leader too.
    pub is_leader: bool,
    pub peers: usize,
    pub responses: usize,
    pub responses_with_session: usize,
}

impl MoveEvidence {
    /// Returns whether the new address may be published, provided that the old one does not
    /// respond.
    ///
    /// A node that reaches none of its peers cannot rule out that it is a clone. If another node is
    /// the leader, it must accept this node first. If no responding peer has a session with a
    /// leader, the address is published, because it may be needed to elect one.
    #[must_use]
    pub const fn confirms_move(self) -> bool {
        let is_isolated = self.peers > 0 && self.responses == 0;
        self.is_accepted
            || !is_isolated && (self.is_leader || self.responses > 0 && self.responses_with_session == 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addr(host: u8) -> SocketAddr {
        ([10, 0, 0, host], 2377).into()
    }

    #[test]
    fn node_advertises_current_address_while_configured_one_is_missing() {
        let home = NodeAddress::select(addr(1), true, None, None);
        let mut current = home;
        for host in [2, 2, 3] {
            current = NodeAddress::select(addr(1), false, Some(addr(host).ip()), Some(current));
            assert_eq!(current.advertised, addr(host));
        }
        assert_eq!(NodeAddress::select(addr(1), true, Some(addr(3).ip()), Some(current)), home);
    }

    #[test]
    fn node_behind_nat_keeps_advertised_address_but_detects_local_change() {
        let before = NodeAddress::select(addr(99), false, Some(addr(1).ip()), None);
        let after = NodeAddress::select(addr(99), false, Some(addr(2).ip()), Some(before));
        assert_eq!(after.advertised, addr(99));
        assert_ne!(after, before);
    }

    #[test]
    fn address_change_needs_leader_approval_or_a_peer_response_if_leaderless() {
        let isolated = MoveEvidence { peers: 2, ..MoveEvidence::default() };
        assert!(!isolated.confirms_move());
        assert!(!MoveEvidence { is_leader: true, ..isolated }.confirms_move());
        assert!(!MoveEvidence { responses: 2, responses_with_session: 1, ..isolated }.confirms_move());
        assert!(MoveEvidence { responses: 1, ..isolated }.confirms_move());
        assert!(MoveEvidence { is_accepted: true, ..isolated }.confirms_move());
        assert!(MoveEvidence { is_leader: true, peers: 0, ..isolated }.confirms_move());
    }
}
