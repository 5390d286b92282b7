//! Gets sockets from the broker, because the traffic side cannot create any.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use shoal_agent::mesh::RouteOwner;
use shoal_model::Protocol;
use shoal_wire::v1::ConnectRequest;
use socket2::Socket;
use tokio::net::TcpStream;

use super::datagram_socket::Ends;
use super::messages::{Outcome, Refusal, Reply, Request, RequestSink, TaskPath, Way};

/// Number of unanswered requests for UDP clients at which new ones are dropped. A flood of spoofed
/// datagrams would otherwise delay all other requests.
const UDP_REQUESTS_MAX: usize = 2_048;
/// Maximum number of a server's addresses that are tried.
const EXTERNAL_ADDRESSES_MAX: usize = 16;

#[derive(Clone)]
pub(super) struct Sockets(Arc<Link>);

struct Link {
    broker: Arc<dyn RequestSink>,
    /// Cloned for each unanswered request for a UDP client.
    udp_requests: Arc<()>,
}

impl Sockets {
    pub(super) fn new(broker: Arc<dyn RequestSink>) -> Self {
        Self(Arc::new(Link { broker, udp_requests: Arc::default() }))
    }

    pub(super) async fn request(&self, request: Request) -> Outcome {
        let is_udp = match &request {
            Request::Task { request, .. } => request.protocol == Protocol::Udp,
            other => matches!(other, Request::Destination(_) | Request::Reject { .. }),
        };
        let _counted = is_udp.then(|| Arc::clone(&self.0.udp_requests));
        self.0.broker.request(request).await
    }

    /// Makes a request whose outcome does not matter.
    pub(super) fn post(&self, request: Request) {
        let sockets = self.clone();
        tokio::spawn(async move { drop(sockets.request(request).await) });
    }

    pub(super) fn has_room_for_udp(&self) -> bool {
        Arc::strong_count(&self.0.udp_requests) <= UDP_REQUESTS_MAX
    }

    pub(super) async fn open(&self, request: Request) -> Result<Socket, Refusal> {
        self.request(request).await?.1.map(Socket::from).ok_or_else(missing)
    }

    /// Returns the address that the client of a forwarded UDP flow has used.
    pub(super) async fn destination(&self, ends: Ends) -> SocketAddr {
        match self.request(Request::Destination(ends)).await {
            Ok((Reply::Destination(server), _)) => server,
            _ => ends.1,
        }
    }

    /// Connects to the first address of a configured server that accepts.
    pub(super) async fn connect_external(&self, host: &str, port: u16) -> io::Result<TcpStream> {
        let mut last_error = io::Error::other("the name has no address");
        for index in 0..EXTERNAL_ADDRESSES_MAX {
            last_error = match self.open(Request::External { host: host.into(), port, index }).await {
                Ok(socket) => match established(socket).await {
                    Ok(stream) => return Ok(stream),
                    Err(error) => error,
                },
                Err(Refusal::Failed(why)) => io::Error::other(why),
                Err(Refusal::Denied(why)) => return Err(io::Error::other(why)),
                Err(Refusal::Gone) => break,
            };
        }
        Err(last_error)
    }
}

/// Opens one client's sockets to a local task.
pub(super) struct TaskSockets {
    pub(super) sockets: Sockets,
    pub(super) owner: RouteOwner,
    pub(super) request: ConnectRequest,
}

impl TaskSockets {
    pub(super) async fn open(&self, way: Way) -> Result<(Socket, TaskPath), Refusal> {
        match self.sockets.request(Request::Task { owner: self.owner, request: self.request, way }).await? {
            (Reply::Task(path), Some(socket)) => Ok((socket.into(), path)),
            _ => Err(missing()),
        }
    }
}

/// The kernel discards a passed descriptor if the receiver is at its limit.
fn missing() -> Refusal {
    Refusal::Failed("failed to receive a socket: too many open files".into())
}

/// Waits until a socket has connected. A local handshake is usually complete already.
pub(super) async fn established(socket: Socket) -> io::Result<TcpStream> {
    let is_connected = socket.peer_addr().is_ok();
    let stream = TcpStream::from_std(socket.into())?;
    if !is_connected {
        stream.writable().await?;
        if let Some(error) = stream.take_error()? {
            return Err(error);
        }
    }
    Ok(stream)
}
