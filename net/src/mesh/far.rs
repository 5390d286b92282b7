//! The far end: another node's client, and a task of this node.

use std::sync::Arc;
use std::time::Duration;

use shoal_core::mesh::Route;
use shoal_core::model::{NodeId, Protocol};
use shoal_wire::codec;
use shoal_wire::v1::{ConnectRequest, connect_answer};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::client::{CONNECT_LAST_MAX, Refused, connect_here};
use super::flows::Counted;
use super::places::{ConnectionPlace, Source};
use super::upstream::Upstream;
use super::{Shared, copy, stats, udp};
use crate::{FrameReceiver, FrameSender};

/// The asking node may learn of a task's start before this one: the route is waited for this long.
const ROUTE_MAX: Duration = Duration::from_secs(1);

/// Serve a stream by which another node connects to a task here.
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
    let (answer, made) = match connect(&shared, from, &body).await {
        Ok(made) => (connect_answer::CONNECTED, Some(made)),
        Err(Refused::Draining) => (connect_answer::DRAINING, None),
        Err(Refused::Failed(why) | Refused::Silent(why)) => {
            tracing::debug!(node = %from, why, "a connection for another node was not made");
            (connect_answer::FAILED, None)
        }
    };
    response.push(answer);
    let sent = tx.write(response.into()).await;
    let Some((task, counted, mut place)) = made else {
        stats::add(&shared.stats.served_refused, 1);
        let _ = tx.finish();
        return;
    };
    let relay = async {
        match task {
            _ if sent.is_err() => {}
            Task::Tcp(stream) => {
                let counters = shared.stats.task(counted.task());
                copy::far(&shared.unread, stream, tx, rx, first, counted, counters).await;
            }
            Task::Udp(upstream) => udp::far(&shared.unread, upstream, tx, rx, first, counted).await,
        }
    };
    tokio::select! {
        biased;
        () = relay => {}
        () = place.evicted() => {}
    }
}

enum Task {
    Tcp(TcpStream),
    Udp(Box<Upstream>),
}

/// Nobody gets a place, or is remembered, by asking for tasks that are not here.
async fn connect(
    shared: &Arc<Shared>,
    from: NodeId,
    body: &[u8],
) -> Result<(Task, Counted, ConnectionPlace), Refused> {
    let request: ConnectRequest = codec::decode(body).map_err(|error| Refused::Failed(error.to_string()))?;
    if shared.flows.is_closing() || shared.flows.is_draining(request.task) {
        return Err(Refused::Draining);
    }
    let route = route(shared, from, &request).await?;
    let counted = shared.flows.enter(request.task).map_err(|_| Refused::Draining)?;
    let place = shared.places.connection(Source::Node(from)).ok_or_else(|| {
        // Whoever closes the mesh takes all places.
        if shared.flows.is_closing() {
            Refused::Draining
        } else {
            Refused::Failed("too many connections are open here".into())
        }
    })?;
    let task = match request.protocol {
        Protocol::Tcp => Task::Tcp(connect_here(shared, &route, &request, CONNECT_LAST_MAX).await?),
        Protocol::Udp => Task::Udp(connect_here(shared, &route, &request, CONNECT_LAST_MAX).await?),
        Protocol::Sctp => return Err(Refused::Failed("SCTP does not go through the mesh".into())),
    };
    Ok((task, counted, place))
}

/// The route that lets others reach this port of this task: nothing else is connected to.
async fn route(shared: &Shared, from: NodeId, request: &ConnectRequest) -> Result<Arc<Route>, Refused> {
    let mut changed = shared.changed.subscribe();
    let known = || {
        let table = shared.table();
        table.serving(request.task, request.protocol, request.port).cloned()
    };
    if let Some(route) = known() {
        return Ok(route);
    }
    let absent =
        || Refused::Failed(format!("task {} takes no traffic at port {} here", request.task, request.port));
    let _waits = shared.awaited_routes.take(from).ok_or_else(absent)?;
    let look = async {
        loop {
            changed.changed().await.ok()?;
            if let Some(route) = known() {
                return Some(route);
            }
        }
    };
    timeout(ROUTE_MAX, look).await.ok().flatten().ok_or_else(absent)
}
