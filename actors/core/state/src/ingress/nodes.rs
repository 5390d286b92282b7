//! How visitors reach the ingress nodes.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use shoal_model::labels::PUBLIC_ADDRESS;
use shoal_model::{Node, Timestamp};

use crate::store::State;

/// The TTL of the entry name's addresses.
pub const ENTRY_TTL: Duration = Duration::from_secs(20);
/// Time for which visitors may use an address of the entry name. Browsers add a minute to its TTL.
pub const ENTRY_CACHE_TIME: Duration = Duration::from_secs(90);

/// Returns the addresses at which visitors reach a node: those of its label, or else its advertised one.
#[must_use]
pub fn public_addresses(node: &Node) -> Vec<IpAddr> {
    let advertised = || {
        let addr = node.description.as_ref().and_then(|it| it.addr.parse::<SocketAddr>().ok());
        Vec::from_iter(addr.map(|addr| addr.ip().to_canonical()))
    };
    PUBLIC_ADDRESS.stored(&node.spec.labels).unwrap_or_else(advertised)
}

/// Returns the nodes that should serve the ingress, even if they are down.
pub fn nodes(state: &State) -> impl Iterator<Item = &Node> {
    let settings = state.ingress().enabled();
    state.nodes().map(|node| &**node).filter(move |node| settings.is_some_and(|it| it.runs_on(node)))
}

/// Returns since when a node sends new visitors away, because it is about to go down or to be removed,
/// and another one is ready. It still serves those who come.
#[must_use]
pub fn withdrawn_since(state: &State, node: &Node) -> Option<Timestamp> {
    let leaves_since = |node: &Node| {
        let mut departures = state.departures().iter();
        let removal = departures.find(|it| it.is_running() && it.removes() && it.has_node(node.id));
        removal.map(|it| it.requested_at).or_else(|| Some(node.maintenance?.started_at))
    };

    let is_ready = |other: &Node| other.status.is_connected() && leaves_since(other).is_none();
    leaves_since(node).filter(|_| nodes(state).any(is_ready))
}
