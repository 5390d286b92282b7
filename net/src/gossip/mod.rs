//! Membership by gossip among all nodes: chitchat over this endpoint's connections. Behind a trait, so that
//! large simulations can put a model in its place.

mod check;
#[cfg(test)]
mod crowd;
mod dead_members;
mod entry;
mod hub;
mod member;
mod message;
#[cfg(any(test, fuzzing))]
#[path = "../../tests/support/messages.rs"]
#[allow(dead_code, unreachable_pub)]
mod messages;
mod neighbours;
#[cfg(test)]
mod tests;
mod transport;
#[cfg(any(test, fuzzing))]
pub(crate) mod trial;

pub use member::{GOSSIP_EVERY, GossipConfig, GossipError, start};

use std::net::SocketAddr;
use std::sync::Arc;

use shoal_core::model::{NodeId, Role};
use shoal_core::task::BoxFuture;
use tokio::sync::mpsc;

use crate::identity::Credentials;

pub(crate) use hub::Inbound;

/// Where the endpoint puts accepted gossip connections.
pub(crate) type Inbox = mpsc::Sender<Inbound>;

/// A node as gossip knows it, by what the node itself has signed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Member {
    pub node_id: NodeId,
    /// Grows with each start of the node.
    pub incarnation: u64,
    pub addr: SocketAddr,
    /// Whether the failure detector takes it for alive.
    pub alive: bool,
    /// Whether it has been dead for so long that digests leave it out. Nodes that were started since do not know it.
    pub forgotten: bool,
    pub role: Role,
}

/// All members, ordered by node id.
pub type View = Arc<[Member]>;

#[must_use]
pub fn find(view: &[Member], node: NodeId) -> Option<&Member> {
    view.binary_search_by_key(&node, |member| member.node_id).ok().map(|at| &view[at])
}

/// The members of the cluster that this node gossips of: all managers and, in a large cluster, some of the workers.
pub trait Membership: Send + Sync + 'static {
    /// This node has a new certificate, which may name another role.
    fn renewed(&self, credentials: Arc<Credentials>);
    /// All known nodes by id, this one too, and dead ones for a day unless they are removed from the cluster. The same slice as
    /// long as nothing changes.
    fn view(&self) -> View;
    /// Starts a gossip exchange with an address that may not be in the view.
    fn contact(&self, _addr: SocketAddr) {}
    fn shutdown(&self) -> BoxFuture<'_, ()>;
}
