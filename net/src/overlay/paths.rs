//! Probes the paths that the [`PathWatch`] selects, and keeps virtual IPs away from the blocked ones.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use shoal_agent::overlay::{NodePath, PathWatch, TunnelCounts};
use shoal_model::NodeId;
use shoal_wire::{Kind, Raw};
use tokio::time::{Instant, sleep};

use super::OverlayState;
use super::tunnel::Shared;
use crate::{CallError, Peer};

const INTERVAL: Duration = Duration::from_secs(3);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// A probe fills several packets, so it also fails on a path that loses only large ones.
const PROBE_BYTES: usize = 8 << 10;
const CONCURRENT_PROBES: usize = 32;

/// Runs until the overlay stops.
pub(super) async fn watch(overlay: Arc<OverlayState>) {
    let (shared, started) = (&*overlay.shared, Instant::now());
    let mut watch = PathWatch::default();

    loop {
        sleep(INTERVAL).await;

        let members = || shared.nodes.members().filter(|node| *node != shared.here).collect();
        let due = watch.due(tunnel_counts(shared), members, started.elapsed());

        let probes = Vec::from_iter(due.into_iter().map(|path| probe(shared, path)));
        for (path, is_blocked) in
            stream::iter(probes).buffer_unordered(CONCURRENT_PROBES).collect::<Vec<_>>().await
        {
            watch.record(path, is_blocked, started.elapsed());
        }

        let blocked = watch.blocked();
        if overlay.desired().blocked != blocked {
            overlay.change(|desired| desired.blocked = blocked);
        }
    }
}

fn tunnel_counts(shared: &Shared) -> BTreeMap<NodeId, TunnelCounts> {
    let mut counts = BTreeMap::new();
    for (node, counters) in &*shared.counters.peers.lock() {
        let sent = counters.packets_out.load(Relaxed) + counters.lost.load(Relaxed);
        counts.insert(*node, TunnelCounts { sent, received: counters.packets_in.load(Relaxed) });
    }
    counts
}

/// Returns whether a path is blocked. Like the tunnel, it tries both addresses of a node behind NAT.
async fn probe(shared: &Shared, path: NodePath) -> (NodePath, bool) {
    let member = shared.nodes.find(path.node.tunnel_address().into());
    let Some((node, advertised)) = member.filter(|_| !shared.endpoint.is_banned(path.node)) else {
        return (path, false);
    };

    for addr in [shared.nodes.seen_at(node).unwrap_or(advertised), advertised] {
        let (peer, padding) = (Peer { node_id: Some(node), addr }, Raw(vec![0; PROBE_BYTES]));
        if let Ok(_) | Err(CallError::Rejected(_)) =
            shared.endpoint.call(&peer, Kind::Clock, &padding, PROBE_TIMEOUT).await
        {
            return (path, false);
        }
    }
    (path, true)
}
