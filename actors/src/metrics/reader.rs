//! Reads metrics history from the nodes that store it.

use std::sync::Arc;
use std::time::Duration;

use shoal_agent::metrics::{Plot, Point, Subject, fill_gaps};
use shoal_model::NodeId;
use shoal_net::{Endpoint, Peer};
use shoal_state::store::State;
use shoal_wire::Kind;

use super::Metrics;
use crate::error::{ApiError, internal};
use crate::peer_addresses::PeerAddresses;

/// Timeout for other managers to fill gaps in a metrics history. If the timeout expires, the
/// history is returned with the gaps unfilled.
const GAP_FILL_TIMEOUT: Duration = Duration::from_millis(300);
/// Timeout for reading another node's metrics history.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) struct HistoryReader {
    pub(crate) node: NodeId,
    /// `None` if metrics are disabled.
    pub(crate) node_metrics: Option<Arc<Metrics>>,
    pub(crate) endpoint: Endpoint,
    pub(crate) addresses: PeerAddresses,
}

impl HistoryReader {
    /// Reads metrics history from this node's disk.
    pub(crate) async fn local_history(&self, plot: Plot) -> Result<Vec<Point>, ApiError> {
        let Some(node_metrics) = &self.node_metrics else { return Ok(Vec::new()) };
        node_metrics.read(plot).await.map_err(internal)
    }

    /// Reads metrics history from the node that stores it.
    pub(crate) async fn history(&self, state: &State, plot: Plot) -> Result<Vec<Point>, ApiError> {
        let holder = match plot.subject {
            Subject::Service(_) => return self.service_history(state, plot).await,
            Subject::Node(node) => Some(node),
            Subject::Task(task) => state.task(task).and_then(|task| task.node_id),
        };
        let Some(node) = holder.filter(|node| *node != self.node) else {
            return self.local_history(plot).await;
        };
        self.history_of(state, node, plot, HISTORY_TIMEOUT).await
    }

    /// Reads a service's history. A node records service history only while it runs as a manager,
    /// so gaps are filled from the other managers.
    async fn service_history(&self, state: &State, plot: Plot) -> Result<Vec<Point>, ApiError> {
        let managers = state.nodes().filter(|node| node.manager.is_some() && node.id != self.node);
        let there = managers.filter(|node| node.status.is_connected());
        let asked: Vec<_> =
            there.map(|node| self.history_of(state, node.id, plot, GAP_FILL_TIMEOUT)).collect();
        let mut points = self.local_history(plot).await?;
        for other in futures_util::future::join_all(asked).await.iter().flatten() {
            fill_gaps(&mut points, other);
        }
        Ok(points)
    }

    async fn history_of(
        &self,
        state: &State,
        node: NodeId,
        plot: Plot,
        within: Duration,
    ) -> Result<Vec<Point>, ApiError> {
        let away = |why: String| {
            ApiError::NotReady(format!("the node that stores the metrics history is unreachable: {why}"))
        };
        let described = || state.node(node)?.description.as_ref()?.addr.parse().ok();
        let addr = self
            .addresses
            .addr_of(node)
            .or_else(described)
            .ok_or_else(|| away("its address is unknown".into()))?;
        let peer = Peer { node_id: Some(node), addr };
        let response = self.endpoint.call(&peer, Kind::History, &plot, within).await;
        let points = response.map_err(|error| away(error.to_string()))?.decode();
        Ok(plot.sanitize(points.map_err(|error| away(error.to_string()))?))
    }
}
