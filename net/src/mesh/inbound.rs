//! Connects clients of other nodes to tasks on this node.

use std::sync::Arc;
use std::time::Duration;

use shoal_agent::mesh::Route;
use shoal_model::{NodeId, Protocol};
use shoal_wire::codec;
use shoal_wire::v1::{ConnectRequest, connect_status};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::client::{ConnectFailure, LAST_CONNECT_TIMEOUT, connect_local};
use super::flows::{ConnectionGuard, DrainSignal};
use super::permits::{ConnectionPermit, Source};
use super::upstream::Upstream;
use super::{Shared, copy, stats, udp};
use crate::transport::server::{RESPONSE_TIMEOUT, bounded};
use crate::{FrameReceiver, FrameSender};

/// How long to wait for a missing route. The calling node may learn that a task has started before
/// this node receives the task's route.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves a stream on which another node connects to a local task.
pub(super) async fn serve(
    shared: Arc<Shared>,
    from: NodeId,
    body: Vec<u8>,
    tx: FrameSender,
    rx: FrameReceiver,
) {
    stats::add(&shared.stats.served, 1);
    let (mut response, mut tx) = tx.into_raw();
    let (first, rx) = rx.into_raw();
    let (status, made) = match connect(&shared, from, &body).await {
        Ok(made) => (connect_status::CONNECTED, Some(made)),
        Err(ConnectFailure::Draining) => (connect_status::DRAINING, None),
        Err(ConnectFailure::Restarting) => (connect_status::RESTARTING, None),
        Err(ConnectFailure::Failed(why) | ConnectFailure::Silent(why)) => {
            tracing::debug!(node = %from, why, "failed to connect to task for another node");
            (connect_status::FAILED, None)
        }
    };
    response.push(status);
    // `rx` buffers any data that the peer sends while this write waits.
    let write = tx.write(response.into());
    let Some(sent) = bounded(&shared.unread_responses, || Some(from), RESPONSE_TIMEOUT, write).await else {
        return;
    };
    let Some((task, counted, mut permit)) = made else {
        stats::add(&shared.stats.served_rejected, 1);
        let _ = tx.finish();
        return;
    };
    let counters = shared.stats.task(counted.task());
    let relay = async {
        match task {
            _ if sent.is_err() => {}
            Task::Tcp(stream) => copy::far(&shared.unread, stream, tx, rx, first, counted, counters).await,
            Task::Udp(upstream) => {
                udp::far(&shared.unread, upstream, tx, rx, first, counted, &counters).await
            }
        }
    };
    tokio::select! {
        biased;
        () = relay => {}
        () = permit.evicted() => {}
    }
}

enum Task {
    Tcp(TcpStream),
    Udp(Box<Upstream>),
}

/// Connects to the requested task. The route is checked first, so requests for unknown tasks take
/// no permit and leave no state.
async fn connect(
    shared: &Arc<Shared>,
    from: NodeId,
    body: &[u8],
) -> Result<(Task, ConnectionGuard, ConnectionPermit), ConnectFailure> {
    let request: ConnectRequest =
        codec::decode(body).map_err(|error| ConnectFailure::Failed(error.to_string()))?;
    if shared.flows.is_draining(request.task) {
        return Err(ConnectFailure::Draining);
    }
    let closing = || match shared.flows.closing()? {
        DrainSignal::Handover => Some(ConnectFailure::Restarting),
        _ => Some(ConnectFailure::Draining),
    };
    if let Some(failure) = closing() {
        return Err(failure);
    }
    let route = route(shared, from, &request).await?;
    let counted = shared.flows.enter(request.task).map_err(|_| ConnectFailure::Draining)?;
    let permit = shared.permits.connection(Source::Node(from)).ok_or_else(|| {
        // The mesh acquires all permits when it shuts down. A missing permit may therefore mean
        // that the mesh is closing, not that the connection limit was reached.
        closing().unwrap_or_else(|| ConnectFailure::Failed("too many open connections on this node".into()))
    })?;
    let task = match request.protocol {
        Protocol::Tcp => Task::Tcp(connect_local(shared, &route, &request, LAST_CONNECT_TIMEOUT).await?),
        Protocol::Udp => Task::Udp(connect_local(shared, &route, &request, LAST_CONNECT_TIMEOUT).await?),
        Protocol::Sctp => {
            return Err(ConnectFailure::Failed("the routing mesh does not support SCTP".into()));
        }
    };
    Ok((task, counted, permit))
}

/// Returns the route that publishes the requested task and port. Other destinations are rejected.
async fn route(
    shared: &Shared,
    from: NodeId,
    request: &ConnectRequest,
) -> Result<Arc<Route>, ConnectFailure> {
    let mut changed = shared.changed.subscribe();
    let known = || {
        let table = shared.table();
        table.serving(request.task, request.protocol, request.port).cloned()
    };
    if let Some(route) = known() {
        return Ok(route);
    }
    let absent = || {
        ConnectFailure::Failed(format!(
            "task {} does not accept traffic on port {} on this node",
            request.task, request.port
        ))
    };
    let _waits = shared.awaited_routes.take(from).ok_or_else(absent)?;
    let lookup = async {
        loop {
            changed.changed().await.ok()?;
            if let Some(route) = known() {
                return Some(route);
            }
        }
    };
    timeout(ROUTE_TIMEOUT, lookup).await.ok().flatten().ok_or_else(absent)
}
