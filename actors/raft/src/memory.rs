//! In-memory network for tests and benchmarks. Messages are encoded as usual, and links can be cut.

use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use shoal_model::NodeId;
use shoal_model::version::ShoalVersion;
use shoal_wire::{Kind, Payload};

use super::handle::RaftHandle;
use super::transport::{RaftTransport, SharedBody, TransportError};

#[derive(Default)]
struct MemoryNetworkState {
    nodes: BTreeMap<NodeId, RaftHandle>,
    cut: BTreeSet<(NodeId, NodeId)>,
    latency: Duration,
}

/// Connects managers that run in the same process.
#[derive(Clone, Default)]
pub struct MemoryNetwork(Arc<Mutex<MemoryNetworkState>>);

impl MemoryNetwork {
    fn inner(&self) -> MutexGuard<'_, MemoryNetworkState> {
        self.0.lock()
    }

    /// Returns the transport that manager `from` uses to send requests.
    #[must_use]
    pub fn transport(&self, from: NodeId) -> Arc<dyn RaftTransport> {
        Arc::new(MemoryTransport { network: self.clone(), from })
    }

    /// Makes a manager reachable.
    pub fn join(&self, node: NodeId, handle: RaftHandle) {
        self.inner().nodes.insert(node, handle);
    }

    /// Removes a manager, so that requests to it fail as unreachable.
    pub fn part(&self, node: NodeId) {
        self.inner().nodes.remove(&node);
    }

    /// Sets the one-way latency of all messages.
    pub fn set_latency(&self, latency: Duration) {
        self.inner().latency = latency;
    }

    /// Drops all messages from `from` to `to`, including responses.
    pub fn cut(&self, from: NodeId, to: NodeId) {
        self.inner().cut.insert((from, to));
    }

    /// Cuts all links to and from `node`.
    pub fn isolate(&self, node: NodeId) {
        let mut inner = self.inner();
        let others: Vec<NodeId> = inner.nodes.keys().copied().filter(|other| *other != node).collect();
        for other in others {
            inner.cut.insert((node, other));
            inner.cut.insert((other, node));
        }
    }

    /// Restores all links.
    pub fn heal(&self) {
        self.inner().cut.clear();
    }

    fn is_cut(&self, from: NodeId, to: NodeId) -> bool {
        self.inner().cut.contains(&(from, to))
    }
}

struct MemoryTransport {
    network: MemoryNetwork,
    from: NodeId,
}

impl RaftTransport for MemoryTransport {
    fn send(
        &self,
        target: NodeId,
        _addr: String,
        kind: Kind,
        body: SharedBody,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Payload, TransportError>> {
        let (network, from) = (self.network.clone(), self.from);
        Box::pin(async move {
            let call = async {
                let latency = network.inner().latency;
                if !latency.is_zero() {
                    tokio::time::sleep(latency).await;
                }
                if network.is_cut(from, target) {
                    // A cut link drops messages silently, so the caller times out.
                    return std::future::pending().await;
                }
                let node = network.inner().nodes.get(&target).cloned();
                let Some(node) = node else {
                    return Err(TransportError::Unreachable(format!("unknown node {target}")));
                };
                let version = ShoalVersion::CURRENT;
                let bytes =
                    body.to_bytes(version).map_err(|error| TransportError::Rejected(error.to_string()))?;
                let reply = node.handle(from, kind, Payload { bytes, version }).await;
                if !latency.is_zero() {
                    tokio::time::sleep(latency).await;
                }
                if network.is_cut(target, from) {
                    return std::future::pending().await;
                }
                reply.map(|bytes| Payload { bytes, version }).map_err(TransportError::Rejected)
            };
            tokio::time::timeout(timeout, call).await.unwrap_or(Err(TransportError::Timeout(timeout)))
        })
    }
}
