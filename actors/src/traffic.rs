//! Asks the nodes for the connections of their tasks and the paths of their requests. Nothing is stored.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use shoal_agent::traffic::{PATH_SERVICES_MAX, TrafficQuery, TrafficReport};
use shoal_model::version::ShoalVersion;
use shoal_model::{Node, NodeId};
use shoal_net::{Endpoint, Peer};
use shoal_wire::Kind;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

use crate::mesh::Mesh;
use crate::peer_addresses::PeerAddresses;
use crate::task_runner::TaskRunnerHandle;

/// The first version that has [`Kind::Traffic`].
const SINCE: ShoalVersion = ShoalVersion::new(0, 5);
/// Time within which the nodes must report their connections.
const CONNECTIONS_TIMEOUT: Duration = Duration::from_secs(4);
/// The same for paths, which must not delay the page of a stack.
const PATHS_TIMEOUT: Duration = Duration::from_secs(1);
const CONCURRENT_CALLS: usize = 64;

/// Why a node has sent no report.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TrafficError {
    #[error("it is down")]
    Down,
    #[error("it runs Shoal 0.4")]
    TooOld,
    #[error("it does not respond")]
    NoResponse,
    #[error("it failed to examine its tasks or its proxy")]
    Failed,
}

/// The result of asking one node.
pub type NodeTraffic = (NodeId, Result<TrafficReport, TrafficError>);

pub(crate) struct TrafficReader {
    pub(crate) node: NodeId,
    pub(crate) mesh: Option<Arc<dyn Mesh>>,
    pub(crate) runner: TaskRunnerHandle,
    pub(crate) endpoint: Endpoint,
    pub(crate) addresses: PeerAddresses,
    pub(crate) turns: Turns,
}

/// Requests wait for their turn instead of occupying threads.
#[derive(Default)]
pub(crate) struct Turns {
    connections: Mutex<()>,
    paths: Mutex<()>,
}

impl TrafficReader {
    /// Returns this node's own report.
    pub(crate) async fn local(&self, query: &TrafficQuery) -> Result<TrafficReport, TrafficError> {
        let mut report = TrafficReport::default();
        let Some(mesh) = &self.mesh else { return Ok(report) };

        match query {
            TrafficQuery::Connections => {
                let _turn = self.turns.connections.lock().await;
                let running = self.runner.running().await.map_err(|_| TrafficError::Failed)?;

                let flows = mesh.flows(running.iter().map(|task| (task.id, task.pid)).collect()).await;
                report.tasks = flows.map_err(|_| TrafficError::Failed)?;
            }
            TrafficQuery::Paths(services) => {
                let _turn = self.turns.paths.lock().await;
                for &service in services.iter().take(PATH_SERVICES_MAX) {
                    report.paths.push((service, mesh.paths(service).await.ok_or(TrafficError::Failed)?));
                }
            }
        }
        Ok(report.bounded())
    }

    /// Returns the reports of `nodes`, each cut to its limits.
    pub(crate) async fn collect(&self, nodes: Vec<Arc<Node>>, query: &TrafficQuery) -> Vec<NodeTraffic> {
        let limit = if *query == TrafficQuery::Connections { CONNECTIONS_TIMEOUT } else { PATHS_TIMEOUT };
        let deadline = Instant::now() + limit;

        let calls = nodes.into_iter().map(|node| async move {
            let report = timeout_at(deadline, self.ask(&node, query, limit)).await;
            (node.id, report.unwrap_or(Err(TrafficError::NoResponse)))
        });
        stream::iter(Vec::from_iter(calls)).buffer_unordered(CONCURRENT_CALLS).collect().await
    }

    async fn ask(
        &self,
        node: &Node,
        query: &TrafficQuery,
        limit: Duration,
    ) -> Result<TrafficReport, TrafficError> {
        if node.id == self.node {
            return self.local(query).await;
        }
        if node.is_down() {
            return Err(TrafficError::Down);
        }
        if self.endpoint.node_version(node.id).is_some_and(|version| version < SINCE) {
            return Err(TrafficError::TooOld);
        }

        let described = || node.description.as_ref()?.addr.parse().ok();
        let addr = self.addresses.addr_of(node.id).or_else(described).ok_or(TrafficError::NoResponse)?;
        let peer = Peer { node_id: Some(node.id), addr };

        let response = self.endpoint.call(&peer, Kind::Traffic, query, limit).await;
        let report: Option<TrafficReport> =
            response.map_err(|_| TrafficError::NoResponse)?.decode().map_err(|_| TrafficError::Failed)?;
        report.map(TrafficReport::bounded).ok_or(TrafficError::Failed)
    }
}
