//! The TCP connections between two proxies, on which one node's clients reach another node's tasks.
//!
//! The client's proxy sends a [`ConnectRequest`] and receives a status byte. The connection's data
//! follows, or length-prefixed datagrams for UDP. The tunnel authenticates and encrypts the packets.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use shoal_agent::mesh::{Route, RouteOwner};
use shoal_model::Protocol;
use shoal_model::version::ShoalVersion;
use shoal_wire::codec;
use shoal_wire::v1::{ConnectRequest, connect_status};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::client::{self, ConnectFailure, LAST_CONNECT_TIMEOUT, Open, connect_local};
use super::copy::{self, ByteCounts, Ended, Watch};
use super::flows::ConnectionGuard;
use super::messages::{Refusal, Request};
use super::permits::{ConnectionPermit, Source};
use super::sockets::established;
use super::upstream::Upstream;
use super::{NO_SCTP, Presence, Shared, stats, udp};

/// How long to wait for a missing route. The calling node may learn that a task has started before
/// this node receives the task's route.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for the other proxy to move an idle connection away from a draining task. If it does not, its
/// node is probably unreachable, and must not delay the stop.
const MOVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for the other proxy to send its request. It has given up by then.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Connects to a task on another node.
pub(super) async fn connect(
    shared: &Shared,
    owner: RouteOwner,
    request: &ConnectRequest,
) -> Result<TcpStream, ConnectFailure> {
    let socket = match shared.sockets.open(Request::Peer { owner, task: request.task }).await {
        Ok(socket) => socket,
        Err(Refusal::Gone) => return Err(ConnectFailure::Draining),
        Err(Refusal::Denied(why)) => return Err(ConnectFailure::Failed(why)),
        Err(Refusal::Failed(why)) => return Err(ConnectFailure::Silent(why)),
    };

    let exchange = async {
        let mut message = codec::encode(request, ShoalVersion::BASE).map_err(io::Error::other)?;
        message.insert(0, message.len().try_into().map_err(io::Error::other)?);
        let mut stream = established(socket).await?;
        copy::write_all(&stream, &message).await?;
        io::Result::Ok((stream.read_u8().await?, stream))
    };
    match exchange.await.map_err(|error| ConnectFailure::Silent(error.to_string()))? {
        (connect_status::CONNECTED, stream) => Ok(stream),
        (connect_status::DRAINING, _) => Err(ConnectFailure::Draining),
        _ => Err(ConnectFailure::Failed("the task's node failed to connect to the task".into())),
    }
}

/// Serves the connection of the proxy at `from`.
pub(super) async fn serve(shared: Arc<Shared>, mut stream: TcpStream, from: IpAddr) {
    stats::add(&shared.stats.served, 1);
    let Some((request, mut permit)) = admit(&shared, &mut stream, from).await else {
        return reject(&shared, &stream, connect_status::FAILED).await;
    };
    let relay = async {
        let (task, counted) = match accept(&shared, &request, from).await {
            Ok(connected) => connected,
            Err(ConnectFailure::Draining) => return reject(&shared, &stream, connect_status::DRAINING).await,
            Err(ConnectFailure::Failed(why) | ConnectFailure::Silent(why)) => {
                tracing::debug!(%from, why, "failed to connect to task for another node");
                return reject(&shared, &stream, connect_status::FAILED).await;
            }
        };
        if copy::write_all(&stream, &[connect_status::CONNECTED]).await.is_ok() {
            relay(&shared, stream, task, counted).await;
        }
    };
    tokio::select! {
        biased;
        () = relay => {}
        () = permit.evicted() => {}
    }
}

async fn reject(shared: &Shared, stream: &TcpStream, status: u8) {
    stats::add(&shared.stats.served_rejected, 1);
    let _ = copy::write_all(stream, &[status]).await;
}

enum Task {
    Tcp(TcpStream),
    Udp(Box<Upstream>),
}

async fn relay(shared: &Shared, mut stream: TcpStream, task: Task, mut counted: ConnectionGuard) {
    let counters = shared.stats.task(counted.task());
    let _open = Open::new(&counters);
    let task = match task {
        Task::Tcp(task) => task,
        Task::Udp(upstream) => return udp::far(shared, upstream, stream, counted, &counters).await,
    };
    // This node only counts the exchanges. The client's node decides whether to move the connection.
    let (none, watch) = (AtomicU64::default(), Watch::default());
    let tokens = counted.http_token().into_iter().chain([Arc::clone(&shared.tunneled)]);
    watch.count_for(Some(Arc::clone(&counters)), tokens.collect());
    let bytes = ByteCounts { there: &none, back: &none };
    let is_overdue = |counted: &ConnectionGuard| {
        shared.flows.draining_for(counted.task()).is_some_and(|time| time >= MOVE_TIMEOUT)
    };
    if copy::relay(&mut stream, task, &mut counted, &watch, bytes, is_overdue).await == Ended::Broken {
        client::reset(&stream);
    }
}

/// Reads the request of the proxy at `from`, and takes a permit for its client.
async fn admit(
    shared: &Shared,
    stream: &mut TcpStream,
    from: IpAddr,
) -> Option<(ConnectRequest, ConnectionPermit)> {
    let mut permit = shared.permits.connection(Source::Node(from, None))?;
    let read = async {
        let mut message = vec![0; stream.read_u8().await.ok()?.into()];
        stream.read_exact(&mut message).await.ok()?;
        codec::decode::<ConnectRequest>(&message, ShoalVersion::BASE).ok()
    };
    let request = tokio::select! {
        biased;
        request = timeout(REQUEST_TIMEOUT, read) => request.ok()??,
        () = permit.evicted() => return None,
    };
    if request.protocol == Protocol::Tcp {
        drop(permit);
        permit = shared.permits.connection(Source::behind(from, request.client.ip()))?;
    }
    Some((request, permit))
}

/// Connects to the requested task. The route is checked first, so requests for unknown tasks leave no
/// state.
async fn accept(
    shared: &Shared,
    request: &ConnectRequest,
    from: IpAddr,
) -> Result<(Task, ConnectionGuard), ConnectFailure> {
    if shared.flows.draining_for(request.task).is_some() || shared.presence() == Presence::Stopped {
        return Err(ConnectFailure::Draining);
    }
    let route =
        timeout(ROUTE_TIMEOUT, route(shared, request, from)).await.ok().flatten().ok_or_else(|| {
            let ConnectRequest { task, port, .. } = request;
            ConnectFailure::Failed(format!("task {task} does not accept traffic on port {port} on this node"))
        })?;
    let counted = shared.flows.enter(request.task).map_err(|_| ConnectFailure::Draining)?;
    let task = match request.protocol {
        Protocol::Tcp => Task::Tcp(connect_local(shared, &route, request, LAST_CONNECT_TIMEOUT).await?),
        Protocol::Udp => Task::Udp(connect_local(shared, &route, request, LAST_CONNECT_TIMEOUT).await?),
        Protocol::Sctp => return Err(ConnectFailure::Failed(NO_SCTP.into())),
    };
    Ok((task, counted))
}

/// Waits for a route that opens the requested task and port to the node at `from`. That node may
/// have learned before this one that it serves the ingress.
pub(super) async fn route(shared: &Shared, request: &ConnectRequest, from: IpAddr) -> Option<Arc<Route>> {
    let mut routes = shared.changed.subscribe();
    let mut origins = shared.origins.subscribe();
    loop {
        if let Some(route) = permitted_route(shared, request, from) {
            return Some(route);
        }

        tokio::select! {
            biased;
            changed = routes.changed() => changed.ok()?,
            changed = origins.changed() => changed.ok()?,
        }
    }
}

/// A port that only HTTP routes use is reserved for ingress nodes, which apply their middlewares.
fn permitted_route(shared: &Shared, request: &ConnectRequest, from: IpAddr) -> Option<Arc<Route>> {
    let table = shared.table();
    let route = table.serving(request.task, request.protocol, request.port)?;

    // Nodes that share a host have no tunnel, and can reach each other's tasks anyway.
    let is_permitted = table.is_published(request.task, request.protocol, request.port)
        || from.is_loopback() && shared.addr.ip().is_loopback()
        || shared.origins.borrow().is_ingress(from);
    is_permitted.then(|| Arc::clone(route))
}
