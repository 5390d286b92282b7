//! UDP sockets from a flow to a local task. A flow sends from the client's source address, and
//! falls back to the host's address if no replies arrive.
//!
//! A successful send does not prove that replies can get back. The only sign of a broken return
//! path is a client that keeps sending without a reply. However, some tasks never reply and need
//! the source address to distinguish clients. So if sending from the host's address gets no reply
//! either, the flow switches back to the client's address.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use socket2::Socket;
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::time::Instant;

use super::datagram_socket::BUFFER;
use super::messages::{Refusal, Way};
use super::sockets::TaskSockets;
use super::stats::add;
use super::transparent_proxy::{FlowClaim, Path, SourceAddress, TransparentProxy, path_of};
use crate::limits::shares::{FairLimit, FairPermit, evicted};

/// How long a flow can send without getting a reply before it switches to the other source address.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// Each time the host's address gets no reply, the wait before trying that address again is
/// multiplied by this factor.
const BACKOFF_FACTOR: u32 = 30;

/// State machine that selects a flow's source address.
#[derive(Debug)]
struct SourceProbe {
    source: SourceAddress,
    /// Time of the first datagram without a reply.
    since: Option<Instant>,
    /// How long to wait for a reply on the client's address before switching.
    reply_timeout: Duration,
    /// Whether the choice is final, because a reply arrived or only the host's address is
    /// available.
    settled: bool,
}

impl SourceProbe {
    fn new(source: SourceAddress) -> Self {
        Self { source, since: None, reply_timeout: REPLY_TIMEOUT, settled: source == SourceAddress::Host }
    }

    /// Records a datagram from the client. Returns whether the wait for a reply has timed out.
    fn record_send(&mut self) -> bool {
        if self.settled {
            return false;
        }
        let most = if self.source == SourceAddress::Client { self.reply_timeout } else { REPLY_TIMEOUT };
        self.since.get_or_insert_with(Instant::now).elapsed() >= most
    }

    /// Switches to the other source address.
    fn turn(&mut self) {
        self.source = match self.source {
            SourceAddress::Client => SourceAddress::Host,
            SourceAddress::Host => {
                self.reply_timeout = self.reply_timeout.saturating_mul(BACKOFF_FACTOR);
                SourceAddress::Client
            }
        };
        self.wait();
    }

    /// Restarts the timeout without switching addresses.
    fn wait(&mut self) {
        self.since = Some(Instant::now());
    }

    /// Clears the timeout after an ICMP refusal, which only means that the task is not listening
    /// yet.
    fn refused(&mut self) {
        self.since = None;
    }

    /// Records a reply on `source`. Returns whether this reply made the choice final.
    fn on_response(&mut self, source: SourceAddress) -> bool {
        if self.settled {
            return false;
        }
        (self.source, self.settled) = (source, true);
        true
    }
}

/// Flows may use `1 / PORTS_DIVISOR` of the ephemeral ports. The rest are left for other programs.
const PORTS_DIVISOR: usize = 4;

/// Limits the flows that use the host's address, since each such flow occupies an ephemeral port.
#[derive(Debug)]
pub(super) struct HostPorts(Arc<FairLimit<()>>);

impl HostPorts {
    pub(super) fn new(ephemeral_ports: usize) -> Self {
        Self(Arc::new(FairLimit::anonymous(ephemeral_ports / PORTS_DIVISOR)))
    }

    fn take(&self) -> FairPermit<()> {
        self.0.displace()
    }
}

/// A flow's socket to a task, with the permit for its source address.
struct FlowSocket<P> {
    socket: UdpSocket,
    task: SocketAddr,
    permit: P,
}

impl<P> FlowSocket<P> {
    fn new(socket: Socket, permit: P) -> io::Result<Self> {
        let socket = UdpSocket::from_std(socket.into())?;
        Ok(Self { task: socket.peer_addr()?, socket, permit })
    }
}

/// A flow's sockets to a task. After the flow switches its source address, both sockets stay open
/// so that late replies to the previous address are still received.
pub(super) struct Upstream {
    clients: Arc<TransparentProxy>,
    path: Path,
    task: TaskSockets,
    /// Whether the host's address reaches the task over IPv4.
    has_ipv4: bool,
    transparent: Option<FlowSocket<FlowClaim>>,
    /// The last datagram sent over IPv6, until it is known that the task listens there.
    unconfirmed: Option<Bytes>,
    /// That datagram, from its refusal until it is sent again.
    bounced: Option<Bytes>,
    direct: Option<FlowSocket<FairPermit<()>>>,
    probe: SourceProbe,
}

impl Upstream {
    /// Connects from the client's address if possible, and otherwise from the host's.
    pub(super) async fn open(clients: &Arc<TransparentProxy>, task: TaskSockets) -> Result<Self, Refusal> {
        let claim = clients.claim(&task.request);
        let (socket, opened) =
            task.open(if claim.is_some() { Way::Transparent } else { Way::Direct }).await?;

        let (source, transparent, direct) = match claim.filter(|_| opened.is_transparent) {
            Some(claim) => (SourceAddress::Client, Some(FlowSocket::new(socket, claim)?), None),
            None => (SourceAddress::Host, None, Some(FlowSocket::new(socket, clients.ports.take())?)),
        };
        add(&clients.kept, transparent.is_some().into());

        Ok(Self {
            clients: Arc::clone(clients),
            path: path_of(&task.request),
            task,
            has_ipv4: opened.has_ipv4,
            transparent,
            unconfirmed: None,
            bounced: None,
            direct,
            probe: SourceProbe::new(source),
        })
    }

    /// Connects another socket from the host's address.
    async fn connect_directly(&self) -> Option<FlowSocket<FairPermit<()>>> {
        let (socket, _) = self.task.open(Way::Direct).await.ok()?;
        FlowSocket::new(socket, self.clients.ports.take()).ok()
    }

    /// Returns whether a datagram on the socket for `source` is from the task. Others may have been
    /// queued before the socket was connected.
    fn is_from_task(&self, source: SourceAddress, from: SocketAddr) -> bool {
        let task = match source {
            SourceAddress::Client => self.transparent.as_ref().map(|it| it.task),
            SourceAddress::Host => self.direct.as_ref().map(|it| it.task),
        };
        task.is_some_and(|task| (from.ip(), from.port()) == (task.ip(), task.port()))
    }

    /// Handles an ICMP refusal.
    fn refused(&mut self) {
        self.probe.refused();
        if let Some(datagram) = self.unconfirmed.take() {
            self.bounced = Some(datagram);
        }
    }

    /// Switches to IPv4 if the task has refused IPv6, on which it probably does not listen. Cancel
    /// safe.
    async fn resend_bounced(&mut self) {
        if let Some(datagram) = self.bounced.clone()
            && let Some(direct) = self.connect_directly().await
        {
            let _ = socket2::SockRef::from(&direct.socket).send(&datagram);
            (self.direct, self.probe) = (Some(direct), SourceProbe::new(SourceAddress::Host));
        }
        self.bounced = None;
    }

    fn socket(&self, source: SourceAddress) -> Option<&UdpSocket> {
        match source {
            SourceAddress::Client => self.transparent.as_ref().map(|transparent| &transparent.socket),
            SourceAddress::Host => self.direct.as_ref().map(|direct| &direct.socket),
        }
    }

    pub(super) async fn send(&mut self, datagram: &Bytes) {
        self.resend_bounced().await;
        if self.probe.record_send() {
            self.turn().await;
        }
        if !self.probe.settled && !self.path.2 && self.has_ipv4 {
            self.unconfirmed = Some(datagram.clone());
        }
        let Some(socket) = self.socket(self.probe.source) else { return };
        // If an earlier datagram was refused with an ICMP error, this send reports that error and
        // transmits nothing. Retry the send in that case.
        if let Err(error) = socket.send(datagram).await
            && error.kind() == io::ErrorKind::ConnectionRefused
        {
            let _ = socket.send(datagram).await;
            self.refused();
        }
    }

    /// Receives the next datagram from the task. Cancel safe.
    pub(super) async fn receive(&mut self) -> io::Result<Bytes> {
        loop {
            for source in [SourceAddress::Client, SourceAddress::Host] {
                match self.socket(source).map(try_receive) {
                    Some(Ok((_, from))) if !self.is_from_task(source, from) => {}
                    Some(Ok((datagram, _))) => {
                        self.on_response(source);
                        return Ok(datagram);
                    }
                    Some(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => self.refused(),
                    Some(Err(error)) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                    Some(Err(_)) | None => {}
                }
            }
            self.resend_bounced().await;
            tokio::select! {
                biased;
                ready = readable(self.socket(SourceAddress::Client)) => ready?,
                ready = readable(self.socket(SourceAddress::Host)) => ready?,
                () = evicted(self.direct.as_ref().map(|direct| &direct.permit)) => return Err(io::Error::other("flow evicted to free its port")),
            }
        }
    }

    /// Switches the source address after a reply timeout, unless the task's cached choice matches
    /// the current address.
    async fn turn(&mut self) {
        let found = self.clients.found(self.path);
        match self.probe.source {
            // Other flows get replies on the host's address.
            SourceAddress::Host if found == Some(SourceAddress::Host) => return self.probe.wait(),
            SourceAddress::Host => self.clients.record_source(self.path, SourceAddress::Client),
            SourceAddress::Client => {
                // Other flows get replies on the client's address, or got none on either address.
                if found == Some(SourceAddress::Client) {
                    return self.probe.wait();
                }
                if self.direct.is_none() {
                    self.direct = self.connect_directly().await;
                }
                if self.direct.is_none() {
                    return self.probe.wait();
                }
            }
        }
        self.probe.turn();
    }

    fn on_response(&mut self, source: SourceAddress) {
        self.unconfirmed = None;
        if !self.probe.on_response(source) {
            return;
        }
        self.clients.record_source(self.path, source);
        if source == SourceAddress::Host {
            tracing::debug!(task = %self.path.0, "task does not respond to datagrams from the client's source address; using the \
                 host's address");
        }
    }
}

/// Returns a pending datagram and its sender without blocking.
fn try_receive(socket: &UdpSocket) -> io::Result<(Bytes, SocketAddr)> {
    BUFFER.with_borrow_mut(|buffer| {
        // An ICMP error makes the socket ready without making it readable.
        let pending = || Ok(socket.take_error()?.ok_or(io::ErrorKind::WouldBlock)?);
        if let Ok(error) = socket.try_io(Interest::ERROR, pending) {
            return Err(error);
        }
        let (count, from) = socket.try_recv_from(buffer)?;
        Ok((Bytes::copy_from_slice(&buffer[..count]), from))
    })
}

/// Waits until the socket is readable. Never completes if `socket` is `None`.
async fn readable(socket: Option<&UdpSocket>) -> io::Result<()> {
    match socket {
        Some(socket) => socket.ready(Interest::READABLE | Interest::ERROR).await.map(drop),
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use shoal_agent::mesh::RouteOwner;
    use shoal_model::{BoxFuture, Protocol, TaskId};
    use shoal_wire::v1::ConnectRequest;
    use tokio::time::advance;

    use super::*;
    use crate::mesh::messages::{Outcome, Reply, Request, RequestSink, TaskPath};
    use crate::mesh::sockets::Sockets;

    const SHORT: Duration = Duration::from_millis(1);

    #[tokio::test(start_paused = true)]
    async fn flow_with_reply_keeps_its_source_address() {
        let mut probe = SourceProbe::new(SourceAddress::Client);
        assert!(!probe.record_send());
        advance(REPLY_TIMEOUT - SHORT).await;
        assert!(!probe.record_send());
        assert!(probe.on_response(SourceAddress::Client));
        advance(REPLY_TIMEOUT * BACKOFF_FACTOR).await;
        assert!(
            !probe.record_send() && !probe.on_response(SourceAddress::Host),
            "a resolved probe should ignore later sends and responses"
        );
        assert_eq!(probe.source, SourceAddress::Client);
        let mut direct = SourceProbe::new(SourceAddress::Host);
        assert!(
            !direct.record_send() && !direct.on_response(SourceAddress::Host),
            "a flow that starts with the host's address should not probe"
        );
        advance(REPLY_TIMEOUT * BACKOFF_FACTOR).await;
        assert!(!direct.record_send());
    }

    #[tokio::test(start_paused = true)]
    async fn flow_without_reply_switches_source_address() {
        let mut probe = SourceProbe::new(SourceAddress::Client);
        assert!(!probe.record_send());
        advance(REPLY_TIMEOUT).await;
        assert!(probe.record_send());
        probe.turn();
        assert_eq!(probe.source, SourceAddress::Host);
        assert!(!probe.record_send());
        assert!(probe.on_response(SourceAddress::Host));
        advance(REPLY_TIMEOUT).await;
        assert!(!probe.record_send(), "a resolved probe should ignore later sends");
    }

    #[tokio::test(start_paused = true)]
    async fn task_that_never_replies_mostly_sees_client_address() {
        let mut probe = SourceProbe::new(SourceAddress::Client);
        let (mut as_client, mut as_host) = (0, 0);
        for _ in 0..3_000 {
            if probe.record_send() {
                probe.turn();
            }
            match probe.source {
                SourceAddress::Client => as_client += 1,
                SourceAddress::Host => as_host += 1,
            }
            advance(REPLY_TIMEOUT / 4).await;
        }
        assert_eq!(
            (as_client, as_host),
            (2_992, 8),
            "expected only two 2-second probes from the host's address in 25 minutes"
        );
        assert!(probe.on_response(SourceAddress::Client), "a late response should still resolve the probe");
    }

    #[tokio::test(start_paused = true)]
    async fn icmp_refusal_resets_reply_timeout() {
        let mut probe = SourceProbe::new(SourceAddress::Client);
        for _ in 0..10 {
            assert!(!probe.record_send());
            advance(REPLY_TIMEOUT / 2).await;
            probe.refused();
        }
        assert_eq!(probe.source, SourceAddress::Client);
    }

    /// A broker that needs no kernel setup.
    struct Loopback;

    impl RequestSink for Loopback {
        fn request(&self, request: Request) -> BoxFuture<'_, Outcome> {
            let Request::Task { request, way, .. } = request else { panic!("unexpected request") };
            let is_transparent = way == Way::Transparent;
            let socket =
                std::net::UdpSocket::bind(if is_transparent { "127.0.0.2:0" } else { "127.0.0.1:0" })
                    .unwrap();
            socket.connect(request.server).unwrap();
            socket.set_nonblocking(true).unwrap();

            let path = TaskPath { is_transparent, has_ipv4: true, fallbacks: 0 };
            Box::pin(async move { Ok((Reply::Task(path), Some(socket.into()))) })
        }
    }

    /// Returns a socket that acts as the task, and a flow to it with 127.0.0.2 as the client
    /// address.
    async fn flow(clients: &Arc<TransparentProxy>, id: TaskId) -> (UdpSocket, Upstream) {
        let task = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let addr = task.local_addr().unwrap();
        let request = ConnectRequest {
            task: id,
            port: addr.port(),
            protocol: Protocol::Udp,
            client: addr,
            server: addr,
        };
        let sockets =
            TaskSockets { sockets: Sockets::new(Arc::new(Loopback)), owner: RouteOwner::Ingress, request };
        let upstream = Upstream::open(clients, sockets).await.unwrap();
        (task, upstream)
    }

    async fn seen(task: &UdpSocket, upstream: &mut Upstream) -> SocketAddr {
        upstream.send(&Bytes::from_static(b"hello")).await;
        task.recv_from(&mut [0; 10]).await.unwrap().1
    }

    #[tokio::test(start_paused = true)]
    async fn probe_result_is_shared_between_flows() {
        let (clients, id) = (Arc::new(TransparentProxy::new(100)), TaskId::from_u128(1));
        let (task, mut upstream) = flow(&clients, id).await;
        let first = seen(&task, &mut upstream).await;
        assert_eq!(first.ip().to_string(), "127.0.0.2");
        advance(REPLY_TIMEOUT).await;
        let second = seen(&task, &mut upstream).await;
        assert_eq!(second.ip().to_string(), "127.0.0.1", "the host's address should be tried next");
        assert_eq!(clients.found((id, Protocol::Udp, true)), None);
        // A late reply on the first socket is delivered and makes the choice final.
        task.send_to(b"late", first).await.unwrap();
        assert_eq!(upstream.receive().await.unwrap(), "late");
        assert_eq!(clients.found((id, Protocol::Udp, true)), Some(SourceAddress::Client));
        task.send_to(b"later", second).await.unwrap();
        assert_eq!(upstream.receive().await.unwrap(), "later");
        assert_eq!(seen(&task, &mut upstream).await, first);

        // A new flow does not switch, because another flow got a reply on the client's address.
        let (task, mut other) = flow(&clients, id).await;
        let first = seen(&task, &mut other).await;
        advance(REPLY_TIMEOUT).await;
        assert_eq!(seen(&task, &mut other).await, first);
    }

    #[tokio::test(start_paused = true)]
    async fn reply_on_host_address_is_cached_for_udp_only() {
        let (clients, id) = (Arc::new(TransparentProxy::new(100)), TaskId::from_u128(1));
        let (task, mut upstream) = flow(&clients, id).await;
        seen(&task, &mut upstream).await;
        advance(REPLY_TIMEOUT).await;
        let direct = seen(&task, &mut upstream).await;
        task.send_to(b"here", direct).await.unwrap();
        assert_eq!(upstream.receive().await.unwrap(), "here");
        assert_eq!(clients.found((id, Protocol::Udp, true)), Some(SourceAddress::Host));
        assert_eq!(
            clients.found((id, Protocol::Tcp, true)),
            None,
            "the UDP probe result should not apply to TCP"
        );
        assert_eq!(seen(&task, &mut upstream).await, direct);
    }
}
