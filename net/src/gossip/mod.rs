//! Gossip-based membership, implemented with chitchat over the endpoint's connections. The
//! `Membership` trait lets large simulations substitute a model.

mod check;
mod dead_members;
mod entry;
#[cfg(any(test, fuzzing))]
pub(crate) mod harness;
mod hub;
mod member;
mod message;
#[cfg(any(test, fuzzing))]
#[path = "../../tests/support/messages.rs"]
#[allow(dead_code, unreachable_pub)]
mod messages;
mod neighbours;
mod pace;
#[cfg(test)]
mod scale_tests;
mod suspects;
#[cfg(test)]
mod tests;
mod transport;

pub use member::{GOSSIP_INTERVAL, GossipConfig, GossipError, start};

use std::net::SocketAddr;
use std::sync::Arc;

use shoal_model::{BoxFuture, NodeId, Role};
use tokio::sync::watch;

use crate::pki::identity::Credentials;

/// A cluster member, as described by its own signed gossip entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Member {
    pub node_id: NodeId,
    /// A number that increases with each start of the node.
    pub incarnation: u64,
    pub addr: SocketAddr,
    /// Whether the failure detector considers the member alive.
    pub alive: bool,
    /// Whether the member has been dead long enough to be omitted from digests. Nodes that started
    /// after the member was omitted do not know about it.
    pub forgotten: bool,
    pub role: Role,
}

/// All members, sorted by node ID.
pub type View = Arc<[Member]>;

#[must_use]
pub fn find(view: &[Member], node: NodeId) -> Option<&Member> {
    view.binary_search_by_key(&node, |member| member.node_id).ok().map(|at| &view[at])
}

/// The members that this node tracks through gossip: all managers and, in a large cluster, a subset
/// of the workers.
pub trait Membership: Send + Sync + 'static {
    /// Updates this node's credentials after a renewal, which may have changed its role.
    fn renewed(&self, credentials: Arc<Credentials>);
    /// Returns all known members, including this node, sorted by ID. Dead members stay for a day
    /// unless they are removed from the cluster. The same slice is returned until something
    /// changes.
    fn view(&self) -> View;
    /// Subscribes to the live members that did not respond to this node's gossip. The value changes
    /// with each round that has such members.
    fn suspects(&self) -> watch::Receiver<Vec<NodeId>> {
        watch::channel(Vec::new()).1
    }
    /// Starts a gossip exchange with an address that may not be in the view.
    fn contact(&self, _addr: SocketAddr) {}
    fn shutdown(&self) -> BoxFuture<'_, ()>;
}
