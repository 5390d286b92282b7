//! UDP forwarding in the routing mesh. Each client gets a flow, which stays with one task until the
//! flow is idle or the task stops accepting traffic.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures_util::future::join_all;
use shoal_agent::mesh::RouteOwner;
use shoal_model::Protocol;
use socket2::Socket;
use tokio::net::TcpStream;
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, sleep_until, timeout};

use super::client::{self, Destination, Open, PortClient};
use super::datagram_socket::{BUFFER, DATAGRAM_BYTES_MAX, DatagramSocket, Ends, send_from};
use super::flows::{ConnectionGuard, DrainSignal};
use super::messages::{Entrance, Refusal, Request};
use super::permits::FlowPermit;
use super::stats::{PortCounters, add};
use super::table::BindAddress;
use super::upstream::Upstream;
use super::{Shared, copy, ingress, raw};
use crate::host::addresses::canonical;
use crate::limits::shares::{FairLimit, FairPermit, evicted};

/// Idle timeout for an established flow.
const IDLE_MAX: Duration = Duration::from_secs(180);
/// Idle timeout for a flow whose client has not yet sent another datagram after a reply. It is
/// shorter than `IDLE_MAX` because a single spoofed packet can create such a flow.
const NEW_FLOW_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Idle timeout and maximum remaining lifetime, in that order, of a flow whose task is draining.
const DRAINING_TIMEOUTS: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(5));
/// Per-client queue limit in datagrams and in bytes. Excess datagrams are dropped.
const QUEUE: (usize, usize) = (64, 256 << 10);
/// Timeout for a blocked write to the task or to the peer node. The flow ends when it expires.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of flows that start until the listener's socket is empty again. Starting a flow
/// costs far more than dropping a datagram, so a flood of new flows would fill the socket, and
/// delay the clients of all ports by seconds.
const BURST_MAX: usize = 2_048;

/// Maximum number of flows per listener that stay with a proxy when it retires. The kernel searches
/// their sockets linearly.
const RETAINED_FLOWS_MAX: usize = 4_096;
const LENGTH_BYTES: usize = 2;

/// A queued datagram and the permit for its bytes in the queue.
type Waiting = (Bytes, OwnedSemaphorePermit);

/// Bounded queue of datagrams from one client.
#[derive(Clone)]
struct Queue {
    tx: mpsc::Sender<Waiting>,
    /// Free capacity in bytes.
    permits: Arc<Semaphore>,
}

impl Queue {
    fn new() -> (Self, mpsc::Receiver<Waiting>) {
        let (tx, rx) = mpsc::channel(QUEUE.0);
        (Self { tx, permits: Arc::new(Semaphore::new(QUEUE.1)) }, rx)
    }

    /// Enqueues a datagram. Returns `false` if the queue is full or closed.
    fn push(&self, datagram: Bytes) -> bool {
        let bytes = u32::try_from(datagram.len()).unwrap_or(u32::MAX);
        let permits = Arc::clone(&self.permits).try_acquire_many_owned(bytes);
        permits.is_ok_and(|permits| self.tx.try_send((datagram, permits)).is_ok())
    }
}

/// A listening socket and its flows.
struct Listener {
    entrance: Entrance,
    socket: DatagramSocket,
    /// The raw sockets for IPv4 and IPv6, which are requested on first use.
    replies: [OnceCell<Socket>; 2],
    flows: Mutex<BTreeMap<Ends, (Queue, Arc<PortCounters>)>>,
    /// The number of new clients since the socket was last empty.
    burst: AtomicUsize,
}

impl Listener {
    fn new(entrance: Entrance, socket: OwnedFd) -> io::Result<Self> {
        let (replies, flows, burst) = Default::default();
        Ok(Self { entrance, socket: DatagramSocket::new(socket)?, replies, flows, burst })
    }

    /// Queues a datagram for its flow, and starts the flow if necessary.
    fn receive(self: &Arc<Self>, shared: &Arc<Shared>, ends: Ends, datagram: Bytes) {
        let (mut flows, length) = (self.flows.lock(), datagram.len());
        if let Some((queue, counters)) = flows.get(&ends) {
            add(&counters.bytes_in, length as u64);
            return add(&counters.dropped, (!queue.push(datagram)).into());
        }

        // The broker has yet to report a forwarded client's address, so its port is provisional.
        let (table, number) = (shared.table(), ends.1.port());
        let published = match self.entrance {
            Entrance::Forwarded => table.at_any_address(Protocol::Udp, number),
            Entrance::Bound | Entrance::Local => table.at(BindAddress::of(Protocol::Udp, ends.1)),
        };
        let Some(published) = published else { return self.reject(shared, ends, length) };
        let counters = shared.stats.port((Protocol::Udp, number, published.route.owner));

        add(&counters.bytes_in, length as u64);
        let has_time = self.burst.fetch_add(1, Relaxed) < BURST_MAX && shared.sockets.has_room_for_udp();
        let permit = has_time.then(|| shared.permits.flow(ends.0.ip())).flatten();
        let Some(permit) = permit else { return add(&counters.refused, 1) };
        let (queue, rx) = Queue::new();
        queue.push(datagram);
        flows.insert(ends, (queue, counters));
        let client = Client { listener: Arc::clone(self), ends, rx, permit };
        shared.threads.next().spawn(flow(Arc::clone(shared), client));
    }

    /// Answers a query for the entry name. It needs no flow, and causes no request to the broker.
    async fn answer(&self, shared: &Shared, ends: Ends, query: &[u8]) {
        let counters = shared.stats.port((Protocol::Udp, ends.1.port(), RouteOwner::Ingress));
        add(&counters.accepted, 1);

        if let Some(response) = ingress::entry::respond_to_datagram(shared, query, ends.0) {
            add(&counters.dropped, self.reply(shared, ends, &response).await.is_err().into());
        }
    }

    /// Notifies a client that its datagram of `length` bytes has reached no task.
    fn reject(&self, shared: &Shared, ends: Ends, length: usize) {
        if shared.sockets.has_room_for_udp() {
            shared.sockets.post(Request::Reject { entrance: self.entrance, ends, length });
        }
    }

    /// Sends a datagram to a client from the address that it has used.
    async fn reply(&self, shared: &Shared, ends: Ends, datagram: &[u8]) -> Result<(), Refusal> {
        if self.entrance == Entrance::Bound {
            return Ok(send_from(&self.socket, ends.1.ip(), ends.0, &[IoSlice::new(datagram)])?);
        }

        let (entrance, is_ipv6) = (self.entrance, ends.0.is_ipv6());
        let open = || shared.sockets.open(Request::Replies { entrance, is_ipv6 });
        let socket = self.replies[usize::from(is_ipv6)].get_or_try_init(open).await?;
        Ok(raw::reply(socket, ends, datagram)?)
    }

    /// Keeps a flow in this proxy after a newer one has taken over the listener.
    async fn retain(&self, shared: &Shared, ends: Ends, queue: Queue) -> Result<(), Refusal> {
        let socket = shared.sockets.open(Request::Retain { entrance: self.entrance, ends }).await?;
        let socket = DatagramSocket::new(socket.into())?;
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    biased;
                    () = queue.tx.closed() => return,
                    // An error is an ICMP message from the client's host.
                    received = socket.receive(|| {}) => if let Ok((_, datagram)) = received { queue.push(datagram); },
                }
            }
        });
        Ok(())
    }
}

/// Serves a UDP socket until the proxy retires or the future is dropped.
pub(super) async fn serve(shared: Arc<Shared>, entrance: Entrance, socket: OwnedFd) {
    let listener = match Listener::new(entrance, socket) {
        Ok(listener) => Arc::new(listener),
        Err(error) => return tracing::error!(%error, "failed to serve a UDP port"),
    };
    let receive_all = async {
        loop {
            match listener.socket.receive(|| listener.burst.store(0, Relaxed)).await {
                Ok((ends, query)) if shared.ingress.is_dns_port(ends.1.port()) => {
                    listener.answer(&shared, ends, &query).await
                }
                Ok((ends, datagram)) => listener.receive(&shared, ends, datagram),
                Err(error) => {
                    tracing::debug!(%error, "failed to receive datagram");
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            }
        }
    };
    tokio::select! {
        biased;
        () = shared.retirement() => {}
        () = receive_all => {}
    }
    if entrance == Entrance::Bound {
        return;
    }

    let mut retained = Vec::new();
    for (ends, (queue, _)) in listener.flows.lock().iter().take(RETAINED_FLOWS_MAX) {
        retained.push(listener.retain(&shared, *ends, queue.clone()));
    }
    for error in join_all(retained).await.into_iter().filter_map(Result::err) {
        tracing::debug!(%error, "failed to keep a flow; the next proxy serves it");
    }
}

struct Client {
    listener: Arc<Listener>,
    ends: Ends,
    rx: mpsc::Receiver<Waiting>,
    permit: FlowPermit,
}

impl Client {
    fn reject(&mut self, shared: &Shared) {
        let length = self.rx.try_recv().map_or(0, |(datagram, _)| datagram.len());
        self.listener.reject(shared, self.ends, length);
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.listener.flows.lock().remove(&self.ends);
    }
}

/// Serves a flow until it ends, or its port is no longer published.
async fn flow(shared: Arc<Shared>, mut client: Client) {
    let server = match client.listener.entrance {
        Entrance::Forwarded => shared.sockets.destination(client.ends).await,
        Entrance::Bound | Entrance::Local => canonical(client.ends.1),
    };
    let Some(port) = shared.port_at(Protocol::Udp, server) else { return client.reject(&shared) };
    let counters = shared.stats.port(port);
    client.listener.flows.lock().entry(client.ends).and_modify(|flow| flow.1 = Arc::clone(&counters));
    add(&counters.accepted, 1);

    let _open = Open::new(&counters);
    let (bind_address, from) = (BindAddress::of(Protocol::Udp, server), canonical(client.ends.0));
    let unpublished = async {
        let mut changed = shared.ports_changed.subscribe();
        while shared.table().at(bind_address).is_some_and(|published| published.route.owner == port.2)
            && changed.changed().await.is_ok()
        {}
    };
    let connector = PortClient::<Box<Upstream>>::new(from, server);
    let serve = async {
        loop {
            let (started_at, turn) = (Instant::now(), counters.rotation.next_turn());
            let found = tokio::select! {
                biased;
                () = client.permit.lost() => return,
                found = client::find(&shared, &connector, &counters, turn) => found,
            };
            let Some((way, counted)) = found else {
                add(&counters.refused, 1);
                return client.reject(&shared);
            };
            counters.connect.record(started_at.elapsed());
            let served = matches!(way, Destination::Local(_)).then(|| shared.stats.task(counted.task()));
            match relay(&shared, &mut client, way, counted, &counters, served.as_deref()).await {
                Ended::Silent => return,
                // Datagrams queued in the meantime go to the next task.
                Ended::Left => add(&counters.moved, 1),
            }
        }
    };
    tokio::select! {
        biased;
        () = unpublished => {}
        () = serve => {}
    }
}

/// Reason why a flow stopped relaying to its task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ended {
    /// The flow timed out or was evicted, or the path to the task failed.
    Silent,
    /// The task stopped accepting traffic while the client is still active.
    Left,
}

/// Expiry timer of a flow: an idle timeout, plus a hard deadline once the task is draining.
struct Deadline {
    quiet: Duration,
    passed: Instant,
    hard_deadline: Option<Instant>,
}

impl Deadline {
    fn new(is_kept: bool) -> Self {
        let quiet = if is_kept { IDLE_MAX } else { NEW_FLOW_IDLE_TIMEOUT };
        Self { quiet, passed: Instant::now(), hard_deadline: None }
    }

    /// Switches to the longer idle timeout of an established flow, unless the task is draining.
    fn keep(&mut self) {
        if !self.is_leaving() {
            self.quiet = IDLE_MAX;
        }
    }

    fn pass(&mut self) {
        self.passed = Instant::now();
    }

    fn leave(&mut self) {
        self.quiet = DRAINING_TIMEOUTS.0;
        self.hard_deadline.get_or_insert_with(|| Instant::now() + DRAINING_TIMEOUTS.1);
    }

    fn is_leaving(&self) -> bool {
        self.hard_deadline.is_some()
    }

    fn at(&self) -> Instant {
        let quiet = self.passed + self.quiet;
        self.hard_deadline.map_or(quiet, |last| last.min(quiet))
    }

    /// Returns the outcome once the deadline has passed. A flow that is still active at the drain
    /// deadline moves to another task.
    fn ended(&self) -> Ended {
        let is_busy = self.hard_deadline.is_some_and(|last| last < self.passed + self.quiet);
        if is_busy { Ended::Left } else { Ended::Silent }
    }
}

/// Relays datagrams between a client and one task. `served` holds the task's counters if it runs on
/// this node.
async fn relay(
    shared: &Shared,
    client: &mut Client,
    way: Destination<Box<Upstream>>,
    mut counted: ConnectionGuard,
    counters: &PortCounters,
    served: Option<&PortCounters>,
) -> Ended {
    let _open = served.map(Open::new);
    let mut signal = counted.task_signal();
    let (mut deadline, mut is_answered) = (Deadline::new(client.permit.is_kept()), false);
    let mut task = match way {
        Destination::Local(upstream) => Task::Local(upstream),
        Destination::Remote(stream) => Task::Remote(Datagrams::new(stream, &shared.partial_datagrams)),
    };
    loop {
        tokio::select! {
            biased;
            () = std::future::ready(()), if signal == DrainSignal::Abort => return Ended::Left,
            () = std::future::ready(()), if (signal == DrainSignal::Draining) != deadline.is_leaving() => {
                // The task of an interrupted node becomes a backend again when the node returns.
                if deadline.is_leaving() { deadline = Deadline::new(client.permit.is_kept()) } else { deadline.leave() }
            }
            _ = counted.next_signal() => signal = counted.task_signal(),
            () = client.permit.lost() => return Ended::Silent,
            () = sleep_until(deadline.at()) => return deadline.ended(),
            Some((datagram, _room)) = client.rx.recv() => {
                deadline.pass();
                if is_answered {
                    client.permit.keep();
                    deadline.keep();
                }
                served.inspect(|served| add(&served.bytes_in, datagram.len() as u64));
                let write_deadline = Instant::now() + WRITE_TIMEOUT;
                tokio::select! {
                    biased;
                    sent = task.send(datagram) => if sent.is_err() { return Ended::Silent },
                    () = counted.cut() => return Ended::Left,
                    () = client.permit.lost() => return Ended::Silent,
                    () = sleep_until(write_deadline) => return Ended::Silent,
                }
            }
            received = task.receive() => {
                // A socket error or a closed stream ends the flow.
                let Ok(Some(datagram)) = received else { return Ended::Silent };
                deadline.pass();
                is_answered = true;
                add(&counters.bytes_out, datagram.len() as u64);
                served.inspect(|served| add(&served.bytes_out, datagram.len() as u64));
                if let Err(error) = client.listener.reply(shared, client.ends, &datagram).await {
                    tracing::debug!(client = %client.ends.0, %error, "failed to send datagram to client");
                }
            }
        }
    }
}

/// Transport to a task: a local socket or a connection to another node's proxy.
enum Task {
    Local(Box<Upstream>),
    Remote(Datagrams),
}

impl Task {
    async fn send(&mut self, datagram: Bytes) -> Result<(), ()> {
        match self {
            Self::Local(upstream) => {
                upstream.send(&datagram).await;
                Ok(())
            }
            Self::Remote(datagrams) => datagrams.send(&datagram).await.map_err(|_| ()),
        }
    }

    /// Receives the next datagram, or `None` at the end of the stream. Cancel safe.
    async fn receive(&mut self) -> Result<Option<Bytes>, ()> {
        match self {
            Self::Local(upstream) => upstream.receive().await.map(Some).map_err(|_| ()),
            Self::Remote(datagrams) => datagrams.next().await.map_err(|_| ()),
        }
    }
}

/// Frames a datagram for a stream by prefixing its length as a big-endian `u16`.
fn framed(datagram: &[u8]) -> Bytes {
    let datagram = &datagram[..datagram.len().min(DATAGRAM_BYTES_MAX)];
    let mut bytes = BytesMut::with_capacity(LENGTH_BYTES + datagram.len());
    bytes.put_u16(u16::try_from(datagram.len()).unwrap_or(u16::MAX));
    bytes.extend_from_slice(datagram);
    bytes.freeze()
}

/// A stream of length-prefixed datagrams.
struct Datagrams {
    stream: TcpStream,
    buffer: BytesMut,
    limit: Arc<FairLimit<()>>,
    /// Permit held while a partial datagram is buffered.
    started: Option<FairPermit<()>>,
}

impl Datagrams {
    fn new(stream: TcpStream, limit: &Arc<FairLimit<()>>) -> Self {
        Self { stream, buffer: BytesMut::new(), limit: Arc::clone(limit), started: None }
    }

    async fn send(&self, datagram: &[u8]) -> io::Result<()> {
        copy::write_all(&self.stream, &framed(datagram)).await
    }

    /// Returns the next datagram, or `None` at the end of the stream. Cancel safe.
    async fn next(&mut self) -> io::Result<Option<Bytes>> {
        loop {
            if let Some(datagram) = take_datagram(&mut self.buffer) {
                self.started = None;
                return Ok(Some(datagram));
            }
            if self.buffer.is_empty() {
                self.buffer = BytesMut::new();
            } else if self.started.is_none() {
                self.started = Some(self.limit.displace());
            }
            tokio::select! {
                biased;
                () = evicted(self.started.as_ref()) => return Err(io::Error::other("flow evicted to free memory")),
                readable = self.stream.readable() => readable?,
            }
            tokio::task::consume_budget().await;
            let read = |buffer: &mut Vec<u8>| {
                self.stream.try_read(buffer).inspect(|count| self.buffer.extend_from_slice(&buffer[..*count]))
            };
            match BUFFER.with_borrow_mut(read) {
                Ok(0) => return Ok(None),
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                _ => {}
            }
        }
    }
}

/// Removes and returns the first datagram in `buffer`, if it is complete.
fn take_datagram(buffer: &mut BytesMut) -> Option<Bytes> {
    let head: [u8; LENGTH_BYTES] = buffer.first_chunk().copied()?;
    let length = usize::from(u16::from_be_bytes(head));
    if buffer.len() < LENGTH_BYTES + length {
        return None;
    }
    buffer.advance(LENGTH_BYTES);
    Some(buffer.split_to(length).freeze())
}

/// Relays datagrams between a local task and the proxy of the client's node, which decides when the
/// flow ends.
pub(super) async fn far(
    shared: &Shared,
    mut upstream: Box<Upstream>,
    stream: TcpStream,
    counted: ConnectionGuard,
    served: &PortCounters,
) {
    let mut datagrams = Datagrams::new(stream, &shared.partial_datagrams);
    loop {
        tokio::select! {
            biased;
            () = counted.cut() => return,
            datagram = datagrams.next() => {
                let Ok(Some(datagram)) = datagram else { return };
                add(&served.bytes_in, datagram.len() as u64);
                upstream.send(&datagram).await;
            }
            received = upstream.receive() => {
                let Ok(datagram) = received else { return };
                add(&served.bytes_out, datagram.len() as u64);
                let Ok(Ok(())) = timeout(WRITE_TIMEOUT, datagrams.send(&datagram)).await else { return };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use futures_util::FutureExt as _;
    use proptest::prelude::*;
    use shoal_model::{BoxFuture, NodeId, ServiceId, TaskId};
    use socket2::Type;

    use super::super::flows::Flows as TaskFlows;
    use super::super::permits::Permits;
    use super::super::{Addresses, Config, Leader, LoadBalancer, Location};
    use super::*;

    proptest! {
        #[test]
        fn datagram_framing_round_trips(
            datagrams in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..200), 0..10),
            piece in 1usize..50,
        ) {
            let bytes: Vec<u8> = datagrams.iter().flat_map(|datagram| framed(datagram).to_vec()).collect();
            let (mut buffer, mut out) = (BytesMut::new(), Vec::new());
            for bytes in bytes.chunks(piece) {
                buffer.extend_from_slice(bytes);
                while let Some(datagram) = take_datagram(&mut buffer) {
                    out.push(datagram.to_vec());
                }
            }
            prop_assert_eq!(out, datagrams);
        }
    }

    /// Knows no task and no leader.
    struct Empty;

    impl Addresses for Empty {
        fn of(&self, _: TaskId) -> BoxFuture<'_, Result<Location, String>> {
            Box::pin(std::future::pending())
        }
    }

    impl Leader for Empty {
        fn wake(&self, _: ServiceId) -> BoxFuture<'_, Result<Option<Duration>, String>> {
            Box::pin(std::future::pending())
        }
    }

    /// Returns a mesh without routes, a listener, and the addresses of a client's flow.
    fn start() -> (LoadBalancer, Arc<Listener>, Ends) {
        let addr = SocketAddr::from(([127, 0, 0, 1], 0));
        let config = Config {
            node: NodeId::from_u128(1),
            addr,
            addresses: Arc::new(Empty),
            leader: Arc::new(Empty),
            threads: 1,
            at: Vec::new(),
            overlay: None,
            ingress: None,
        };
        let socket = std::net::UdpSocket::bind(addr).unwrap();
        socket.set_nonblocking(true).unwrap();
        let ends = (SocketAddr::new(addr.ip(), 9), socket.local_addr().unwrap());
        let listener = Listener::new(Entrance::Bound, socket.into()).unwrap();
        (LoadBalancer::start(config).unwrap(), Arc::new(listener), ends)
    }

    #[tokio::test]
    async fn datagrams_over_queue_limit_are_dropped_and_counted() {
        let ((mesh, listener, ends), counters) = (start(), Arc::new(PortCounters::default()));
        let (queue, mut rx) = Queue::new();
        listener.flows.lock().insert(ends, (queue, Arc::clone(&counters)));
        let dropped_after = |count, length| {
            (0..count).for_each(|_| listener.receive(&mesh.traffic.shared, ends, vec![0; length].into()));
            counters.dropped.load(Relaxed)
        };
        assert_eq!(dropped_after(QUEUE.0 + 2, 1), 2, "datagrams over the count limit should be dropped");
        while rx.try_recv().is_ok() {}
        assert_eq!(dropped_after(7, QUEUE.1 / 4), 5, "datagrams over the byte limit should be dropped");
        let permit = mesh.traffic.shared.permits.flow(ends.0.ip()).unwrap();
        drop(Client { listener: Arc::clone(&listener), ends, rx, permit });
        assert!(listener.flows.lock().is_empty(), "the next datagram should start a new flow");
    }

    /// Returns a connection with small buffers, and the listener that never accepts it.
    fn stuck() -> (TcpStream, Socket) {
        let addr = SocketAddr::from(([127, 0, 0, 1], 0));
        let [stream, listener] =
            [(); 2].map(|()| Socket::new(socket2::Domain::IPV4, Type::STREAM, None).unwrap());
        listener.set_recv_buffer_size(4096).unwrap();
        listener.bind(&addr.into()).unwrap();
        listener.listen(1).unwrap();
        stream.set_send_buffer_size(4096).unwrap();
        stream.connect(&listener.local_addr().unwrap()).unwrap();
        stream.set_nonblocking(true).unwrap();
        (TcpStream::from_std(stream.into()).unwrap(), listener)
    }

    #[tokio::test(start_paused = true)]
    async fn blocked_flow_ends_on_timeout_or_eviction() {
        let ((mesh, listener, ends), permits, flows) = (start(), Permits::new(4), TaskFlows::default());
        for is_needed in [false, true] {
            let ((queue, rx), (stream, _peer)) = (Queue::new(), stuck());
            assert!((0..4).all(|_| queue.push(vec![0; 60_000].into())));
            let permit = permits.flow(ends.0.ip()).unwrap();
            let mut client = Client { listener: Arc::clone(&listener), ends, rx, permit };
            let (way, counted) = (Destination::Remote(stream), flows.enter(TaskId::from_u128(1)).unwrap());
            let (started_at, counters) = (Instant::now(), PortCounters::default());
            let others = async {
                tokio::time::sleep(WRITE_TIMEOUT / 5).await;
                if is_needed { permits.flow(ends.0.ip()) } else { None }
            };
            let (ended, _other) =
                tokio::join!(relay(&mesh.traffic.shared, &mut client, way, counted, &counters, None), others);
            let most = if is_needed { WRITE_TIMEOUT / 2 } else { WRITE_TIMEOUT * 2 };
            assert!(ended == Ended::Silent && started_at.elapsed() < most, "{:?}", started_at.elapsed());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn oldest_partial_datagram_is_evicted_at_limit() {
        let limit = Arc::new(FairLimit::anonymous(2));
        let [(mut first, _a), (mut second, _b), (mut third, _c)] =
            [stuck(), stuck(), stuck()].map(|(stream, peer)| {
                (Datagrams { buffer: BytesMut::from(&[1, 0, 7][..]), ..Datagrams::new(stream, &limit) }, peer)
            });
        assert!(first.next().now_or_never().is_none() && second.next().now_or_never().is_none());
        assert!(third.next().now_or_never().is_none());
        assert_eq!(first.next().now_or_never().map(|ended| ended.is_err()), Some(true));
        assert!(second.next().now_or_never().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn flow_deadline_tracks_idleness_and_draining() {
        let mut deadline = Deadline::new(false);
        assert_eq!(deadline.at() - Instant::now(), NEW_FLOW_IDLE_TIMEOUT);
        deadline.keep();
        assert_eq!(deadline.at() - Instant::now(), IDLE_MAX);
        tokio::time::advance(IDLE_MAX / 2).await;
        deadline.pass();
        assert_eq!(deadline.at() - Instant::now(), IDLE_MAX);
        deadline.leave();
        assert_eq!((deadline.at() - Instant::now(), deadline.ended()), (DRAINING_TIMEOUTS.0, Ended::Silent));
        let last = Instant::now() + DRAINING_TIMEOUTS.1;
        for _ in 0..100 {
            tokio::time::advance(DRAINING_TIMEOUTS.0 / 2).await;
            deadline.pass();
            deadline.leave();
        }
        assert_eq!(
            (deadline.at(), deadline.ended()),
            (last, Ended::Left),
            "a draining flow should end even if it is still active"
        );
    }
}
