//! Tests both directions between a node and the managers, by asking them to connect back.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use shoal_agent::doctor::BlockedPath;
use shoal_model::NodeId;
use shoal_net::{CallError, Endpoint, Peer};
use shoal_wire::Kind;

const DIAL_BACK_TIMEOUT: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
const CONCURRENT_REQUESTS: usize = 3;

/// Returns whether this manager fails to reach `node` at `addr`.
pub(crate) async fn is_unreachable(endpoint: &Endpoint, node: NodeId, addr: SocketAddr) -> bool {
    let peer = Peer { node_id: Some(node), addr };
    let response = endpoint.call(&peer, Kind::Clock, &(), DIAL_BACK_TIMEOUT).await;

    matches!(
        response,
        Err(CallError::Unreachable(_)
            | CallError::DialTimeout(_)
            | CallError::Timeout(_)
            | CallError::UnknownCa(_))
    )
}

/// Returns the blocked path between this node and all `managers`. Returns `None` if one of them
/// connects back, or gives no result, for example because it is too old.
pub(crate) async fn blocked_path(endpoint: &Endpoint, managers: Vec<Peer>) -> Option<BlockedPath> {
    let requests: Vec<_> = managers.into_iter().map(|manager| ask(endpoint, manager)).collect();
    let mut results = stream::iter(requests).buffer_unordered(CONCURRENT_REQUESTS);

    let mut paths = Vec::new();
    while let Some(path) = results.next().await {
        paths.push(path?);
    }

    // Prefer a manager that has responded, because the others may just be down.
    paths.into_iter().min_by_key(|path| matches!(path, BlockedPath::Outbound { .. }))
}

async fn ask(endpoint: &Endpoint, manager: Peer) -> Option<BlockedPath> {
    let response = match endpoint.call(&manager, Kind::DialBack, &(), REQUEST_TIMEOUT).await {
        Ok(response) => response,
        Err(CallError::DialTimeout(manager)) => return Some(BlockedPath::Outbound { manager }),
        Err(_) => return None,
    };

    let (advertised, source) = response.decode::<Option<(SocketAddr, IpAddr)>>().ok()??;
    let is_behind_nat =
        !source.is_loopback() && shoal_net::own_addresses().is_ok_and(|own| !own.contains(&source));
    Some(BlockedPath::Inbound { advertised, source, is_behind_nat })
}
