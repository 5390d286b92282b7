//! The public identity of a cluster, which peers exchange in heartbeats.

use std::net::SocketAddr;

use shoal_model::{KeyDigest, Node, NodeId, Role};

use super::{Profile, ProfileManager};
use crate::store::State;

/// Maximum number of managers in a profile.
pub const MANAGERS_MAX: usize = 16;
/// The current root and, during a CA rotation, the next one.
const ROOTS_MAX: usize = 2;

impl Profile {
    /// Returns the profile of the local cluster, or `None` if the cluster is not initialized.
    #[must_use]
    pub fn of(state: &State) -> Option<Self> {
        let cluster = state.cluster()?;
        let next = state.root_rotation().and_then(|rotation| rotation.next.as_ref());
        let roots = [Some(&cluster.root_ca), next.map(|next| &next.ca)];
        // A former manager can issue itself any certificate until its root is replaced, so only the
        // keys identify the real managers during that time. At other times the keys are omitted.
        // They change with each renewal, and a peer that missed one would reject the manager.
        let lists_keys = state.root_key_exposed().is_some() || next.is_some();
        let manager = |node: &Node| {
            let described = node.description.as_ref().map(|description| &description.addr);
            let addr = node.manager.as_ref().map(|manager| &manager.addr).or(described)?;
            let keys = state.node_keys(node.id).filter(|_| lists_keys).cloned();
            Some(ProfileManager { id: node.id, addr: addr.parse().ok()?, keys })
        };
        // A demoted node stays listed until it has left the voters, because the command that
        // records its departure also marks the root key as exposed.
        let managers = state.nodes().filter(|node| node.spec.role == Role::Manager || node.manager.is_some());
        Some(Self {
            cluster_id: cluster.id,
            version: state.applied(),
            roots: roots.into_iter().flatten().map(|root| root.cert_der.clone()).collect(),
            managers: managers.filter_map(|node| manager(node)).take(MANAGERS_MAX).collect(),
        })
    }

    /// Validates a profile that a peer has sent. The transport limits its size in bytes.
    ///
    /// # Errors
    /// Returns a message that names the invalid field.
    pub fn check(&self) -> Result<(), String> {
        if !(1..=ROOTS_MAX).contains(&self.roots.len()) {
            return Err(format!("invalid roots: expected 1 to {ROOTS_MAX} certificates"));
        }
        if !(1..=MANAGERS_MAX).contains(&self.managers.len()) {
            return Err(format!("invalid managers: expected 1 to {MANAGERS_MAX} managers"));
        }
        let is_unicast = |addr: &SocketAddr| {
            let ip = addr.ip().to_canonical();
            addr.port() != 0 && !ip.is_unspecified() && !ip.is_multicast()
        };
        match self.addrs().find(|addr| !is_unicast(addr)) {
            Some(addr) => Err(format!("invalid manager address \"{addr}\": expected a unicast address")),
            None => Ok(()),
        }
    }

    pub fn addrs(&self) -> impl Iterator<Item = SocketAddr> {
        self.managers.iter().map(|manager| manager.addr)
    }

    /// Returns whether the holder of `key` may act as the manager `node`.
    #[must_use]
    pub fn lists(&self, node: NodeId, key: &KeyDigest) -> bool {
        let has_key = |manager: &ProfileManager| manager.keys.as_ref().is_none_or(|keys| keys.contains(key));
        self.managers.iter().any(|manager| manager.id == node && has_key(manager))
    }

    /// Returns whether the roots or managers differ from those of `other`.
    #[must_use]
    pub fn differs_from(&self, other: &Self) -> bool {
        self.roots != other.roots || self.managers != other.managers
    }

    /// Returns whether this profile should replace `stored`.
    #[must_use]
    pub fn supersedes(&self, stored: &Self) -> bool {
        self.cluster_id == stored.cluster_id && self.version > stored.version && self.differs_from(stored)
    }
}
