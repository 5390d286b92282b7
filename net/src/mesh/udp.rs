//! UDP forwarding in the routing mesh. Each client gets a flow, which stays with one task until the
//! flow is idle or the task stops accepting traffic.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use quinn::udp::{RecvMeta, Transmit, UdpSockRef, UdpSocketState};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, sleep_until};

use super::client::{self, Destination, Open};
use super::flows::{ConnectionGuard, DrainSignal};
use super::permits::FlowPermit;
use super::stats::{PortCounters, add};
use super::table::BindAddress;
use super::unread::UnreadLimit;
use super::upstream::Upstream;
use super::{Shared, listen};
use crate::handover::{Inherit, Inheritable};
use crate::limits::{EvictablePermit, EvictingLimit, evicted};
use crate::transport::{Rx, Tx};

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
pub(super) const DATAGRAM_BYTES_MAX: usize = 65_535;
const LENGTH_BYTES: usize = 2;

/// The listening socket of a published UDP port.
pub(super) struct Socket {
    socket: UdpSocket,
    state: UdpSocketState,
}

impl Socket {
    /// Binds to the address `at`, or to all addresses if it is `None`.
    pub(super) fn bind(at: Option<IpAddr>, port: u16) -> io::Result<Self> {
        let socket: std::net::UdpSocket = listen::on_all(at, |ip, only_v6| {
            let addr = SocketAddr::new(ip, port);
            let socket =
                socket2::Socket::new(socket2::Domain::for_address(addr), socket2::Type::DGRAM, None)?;
            if only_v6 {
                socket.set_only_v6(true)?;
            }
            socket.set_reuse_port(true)?;
            socket.bind(&addr.into())?;
            Ok(socket.into())
        })?;
        Self::new(socket)
    }

    fn new(socket: std::net::UdpSocket) -> io::Result<Self> {
        let state = UdpSocketState::new((&socket).into())?;
        allow_fragments(&socket);
        Ok(Self { socket: UdpSocket::from_std(socket)?, state })
    }

    /// Receives a batch of datagrams that share a source and a destination address.
    async fn receive(&self, buffer: &mut [u8]) -> io::Result<RecvMeta> {
        let mut meta = [RecvMeta::default()];
        let receive = || {
            let mut slices = [io::IoSliceMut::new(buffer)];
            self.state.recv(UdpSockRef::from(&self.socket), &mut slices, &mut meta)
        };
        self.socket.async_io(Interest::READABLE, receive).await?;
        Ok(meta[0])
    }

    /// Sends a reply to a client. `from` is the address that the client sent its request to.
    async fn send(&self, client: SocketAddr, from: Option<IpAddr>, contents: &[u8]) -> io::Result<()> {
        let transmit =
            Transmit { destination: client, ecn: None, contents, segment_size: None, src_ip: from };
        let send = || self.state.try_send(UdpSockRef::from(&self.socket), &transmit);
        self.socket.async_io(Interest::WRITABLE, send).await
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl Inherit for Socket {
    fn inherit(fd: OwnedFd) -> io::Result<Self> {
        Self::new(fd.into())
    }
}

/// Allows IP fragmentation, so that replies larger than the path MTU are not lost.
fn allow_fragments(socket: &std::net::UdpSocket) {
    use rustix::net::sockopt::{self, Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery};
    // A call has no effect if the socket is of another address family.
    let _ = sockopt::set_ip_mtu_discover(socket, Ipv4PathMtuDiscovery::DONT);
    let _ = sockopt::set_ipv6_mtu_discover(socket, Ipv6PathMtuDiscovery::DONT);
}

/// A queued datagram and the permit for its bytes in the queue.
type Waiting = (Bytes, OwnedSemaphorePermit);

/// Bounded queue of datagrams from one client.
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

/// The flows of a port, keyed by client address and destination IP.
type Flows = Arc<Mutex<BTreeMap<(SocketAddr, Option<IpAddr>), Queue>>>;

/// Serves a published UDP port until the future is dropped.
pub(super) async fn serve(
    shared: Arc<Shared>,
    bind_address: BindAddress,
    counters: Arc<PortCounters>,
    socket: Inheritable<Socket>,
) {
    let (socket, flows) = (Arc::new(socket), Flows::default());
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    let mut scope = tokio::task::JoinSet::new();
    let mut paused = shared.udp_paused.subscribe();
    let mut paused = pin!(async { drop(paused.wait_for(|paused| *paused).await) });
    loop {
        while scope.try_join_next().is_some() {}
        let received = tokio::select! {
            biased;
            () = &mut paused => break,
            received = socket.receive(&mut buffer) => received,
        };
        let meta = match received {
            Ok(meta) => meta,
            Err(error) => {
                tracing::debug!(port = bind_address.number, %error, "failed to receive datagram");
                tokio::time::sleep(Duration::from_millis(10)).await;
                continue;
            }
        };
        for datagram in buffer[..meta.len].chunks(meta.stride.max(1)) {
            add(&counters.bytes_in, datagram.len() as u64);
            let key = (meta.addr, meta.dst_ip);
            let mut all = flows.lock();
            let datagram = Bytes::copy_from_slice(datagram);
            let Some(datagram) = enqueue(&all, key, datagram, &counters) else { continue };
            let Some(permit) = shared.permits.flow(meta.addr.ip()) else {
                add(&counters.refused, 1);
                continue;
            };
            let (queue, rx) = Queue::new();
            queue.push(datagram);
            all.insert(key, queue);
            add(&counters.accepted, 1);
            let client =
                Client { socket: Arc::clone(&socket), addr: meta.addr, dst_ip: meta.dst_ip, rx, permit };
            let (shared, counters, flows) = (Arc::clone(&shared), Arc::clone(&counters), Arc::clone(&flows));
            scope.spawn(async move {
                flow(&shared, bind_address, &counters, client, &flows, key).await;
            });
        }
    }
    // New datagrams wait for the next daemon, while the flows pass on their last responses.
    while scope.join_next().await.is_some() {}
}

/// Queues a datagram for its flow. If there is no open flow, returns the datagram to the caller. If
/// the queue is full, the datagram is dropped and counted.
fn enqueue(
    flows: &BTreeMap<(SocketAddr, Option<IpAddr>), Queue>,
    key: (SocketAddr, Option<IpAddr>),
    datagram: Bytes,
    counters: &PortCounters,
) -> Option<Bytes> {
    let Some(flow) = flows.get(&key).filter(|flow| !flow.tx.is_closed()) else { return Some(datagram) };
    if !flow.push(datagram) {
        add(&counters.dropped, 1);
    }
    None
}

struct Client {
    socket: Arc<Inheritable<Socket>>,
    addr: SocketAddr,
    dst_ip: Option<IpAddr>,
    rx: mpsc::Receiver<Waiting>,
    permit: FlowPermit,
}

async fn flow(
    shared: &Arc<Shared>,
    bind_address: BindAddress,
    counters: &PortCounters,
    mut client: Client,
    flows: &Flows,
    key: (SocketAddr, Option<IpAddr>),
) {
    let _open = Open::new(counters);
    let server =
        SocketAddr::new(client.dst_ip.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED)), bind_address.number);
    loop {
        let started_at = Instant::now();
        let turn = counters.rotation.next_turn();
        let found = tokio::select! {
            biased;
            () = client.permit.lost() => break,
            found = client::find::<Box<Upstream>>(shared, bind_address, counters, turn, client.addr, server) => found,
        };
        let Some((way, counted)) = found else {
            add(&counters.refused, 1);
            let length = client.rx.try_recv().map_or(0, |(datagram, _)| datagram.len());
            shared.rejections.send_rejection(client.addr, client.dst_ip, bind_address.number, length);
            break;
        };
        counters.connect.record(started_at.elapsed());
        let served = matches!(way, Destination::Local(_)).then(|| shared.stats.task(counted.task()));
        match relay(&mut client, way, &shared.unread, counted, counters, served.as_deref()).await {
            Ended::Silent => break,
            // Datagrams queued in the meantime go to the next task.
            Ended::Left => add(&counters.moved, 1),
        }
    }
    // Close the queue while holding the lock, so that no datagram is pushed to a queue without a
    // reader.
    let mut all = flows.lock();
    client.rx.close();
    if all.get(&key).is_some_and(|flow| flow.tx.is_closed()) {
        all.remove(&key);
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
    client: &mut Client,
    way: Destination<Box<Upstream>>,
    unread: &UnreadLimit,
    mut counted: ConnectionGuard,
    counters: &PortCounters,
    served: Option<&PortCounters>,
) -> Ended {
    let _open = served.map(Open::new);
    let mut signal = counted.signal();
    let (mut deadline, mut is_answered) = (Deadline::new(client.permit.is_kept()), false);
    let mut task = match way {
        Destination::Local(upstream) => Task::Local(upstream),
        Destination::Remote(tx, rx, first) => Task::Remote(tx, Datagrams::new(rx, first, unread)),
    };
    loop {
        tokio::select! {
            biased;
            () = std::future::ready(()), if signal == DrainSignal::Abort => return Ended::Left,
            () = std::future::ready(()), if signal == DrainSignal::Draining && !deadline.is_leaving() => deadline.leave(),
            next = counted.next_signal() => signal = next,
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
                if client.socket.send(client.addr, client.dst_ip, &datagram).await.is_err() {
                    tracing::debug!(client = %client.addr, "failed to send datagram to client");
                }
            }
        }
    }
}

/// Transport to a task: a local socket or a stream to another node.
enum Task {
    Local(Box<Upstream>),
    Remote(Box<dyn Tx>, Datagrams),
}

impl Task {
    async fn send(&mut self, datagram: Bytes) -> Result<(), ()> {
        match self {
            Self::Local(upstream) => {
                upstream.send(&datagram).await;
                Ok(())
            }
            Self::Remote(tx, _) => tx.write(framed(&datagram)).await.map_err(|_| ()),
        }
    }

    /// Receives the next datagram, or `None` at the end of the stream. Cancel safe.
    async fn receive(&mut self) -> Result<Option<Bytes>, ()> {
        match self {
            Self::Local(upstream) => upstream.receive().await.map(Some).map_err(|_| ()),
            Self::Remote(_, datagrams) => datagrams.next().await.map_err(|_| ()),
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

/// Reads length-prefixed datagrams from a stream.
struct Datagrams {
    rx: Box<dyn Rx>,
    buffer: BytesMut,
    limit: Arc<EvictingLimit>,
    /// Permit held while a partial datagram is buffered.
    started: Option<EvictablePermit>,
}

impl Datagrams {
    fn new(rx: Box<dyn Rx>, first: Bytes, unread: &UnreadLimit) -> Self {
        Self { rx, buffer: BytesMut::from(&first[..]), limit: Arc::clone(&unread.datagrams), started: None }
    }

    /// Returns the next datagram, or `None` at the end of the stream. Cancel safe.
    async fn next(&mut self) -> Result<Option<Bytes>, String> {
        loop {
            if let Some(datagram) = take_datagram(&mut self.buffer) {
                self.started = None;
                return Ok(Some(datagram));
            }
            if !self.buffer.is_empty() && self.started.is_none() {
                self.started = Some(self.limit.take());
            }
            let read = tokio::select! {
                biased;
                read = self.rx.read() => read?,
                () = evicted(self.started.as_ref()) => return Err("flow evicted to free memory".to_owned()),
            };
            match read {
                Some(bytes) => self.buffer.extend_from_slice(&bytes),
                None => return Ok(None),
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

/// Relays datagrams between a local task and a stream from the client's ingress node.
pub(super) async fn far(
    unread: &UnreadLimit,
    mut upstream: Box<Upstream>,
    mut tx: Box<dyn Tx>,
    rx: Box<dyn Rx>,
    first: Bytes,
    mut counted: ConnectionGuard,
    served: &PortCounters,
) {
    let _open = Open::new(served);
    let mut datagrams = Datagrams::new(rx, first, unread);
    loop {
        tokio::select! {
            biased;
            () = counted.closed() => return tx.reset(),
            datagram = datagrams.next() => match datagram {
                Ok(Some(datagram)) => {
                    add(&served.bytes_in, datagram.len() as u64);
                    upstream.send(&datagram).await;
                }
                // The ingress node decides when the flow ends.
                Ok(None) | Err(_) => return,
            },
            received = upstream.receive() => {
                let Ok(datagram) = received else { return };
                add(&served.bytes_out, datagram.len() as u64);
                tokio::select! {
                    biased;
                    sent = tx.write(framed(&datagram)) => if sent.is_err() { return },
                    () = counted.closed() => return tx.reset(),
                    () = tokio::time::sleep(WRITE_TIMEOUT) => return tx.reset(),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use proptest::prelude::*;
    use shoal_model::{BoxFuture, TaskId};

    use super::super::flows::Flows as TaskFlows;
    use super::super::permits::Permits;
    use super::super::unread::DATAGRAMS_DIVISOR as MEMORY_DIVISOR;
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

    #[test]
    fn datagrams_over_queue_limit_are_dropped_and_counted() {
        let counters = PortCounters::default();
        let key = (SocketAddr::from(([192, 0, 2, 1], 7)), None);
        let (queue, mut rx) = Queue::new();
        let flows = BTreeMap::from([(key, queue)]);
        let dropped = || counters.dropped.load(std::sync::atomic::Ordering::Relaxed);
        let pass = |datagram: &Bytes| enqueue(&flows, key, datagram.clone(), &counters);
        let (short, long) = (Bytes::from_static(b"a"), Bytes::from(vec![0; QUEUE.1 / 4]));
        assert!((0..QUEUE.0 + 2).all(|_| pass(&short).is_none()));
        assert_eq!(dropped(), 2, "datagrams over the count limit should be dropped");
        while rx.try_recv().is_ok() {}
        assert!((0..7).all(|_| pass(&long).is_none()));
        assert_eq!(dropped(), 5, "datagrams over the byte limit should be dropped");
        drop(rx);
        // A datagram for a closed flow is returned so that it can start a new flow.
        assert_eq!((pass(&short), dropped()), (Some(short.clone()), 5));
    }

    /// A stream whose peer neither reads nor writes.
    #[derive(Debug)]
    struct Stuck;

    impl Tx for Stuck {
        fn write(&mut self, _: Bytes) -> BoxFuture<'_, Result<(), String>> {
            Box::pin(std::future::pending())
        }

        fn finish(&mut self) -> Result<(), String> {
            Ok(())
        }

        fn reset(&mut self) {}

        fn stopped(&self) -> BoxFuture<'static, ()> {
            Box::pin(std::future::pending())
        }
    }

    impl Rx for Stuck {
        fn read(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, String>> {
            Box::pin(std::future::pending())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn blocked_flow_ends_on_timeout_or_eviction() {
        let (permits, flows) = (Permits::new(4), TaskFlows::default());
        for is_needed in [false, true] {
            let (queue, rx) = Queue::new();
            assert!(queue.push(Bytes::from_static(b"never taken")));
            let at = IpAddr::from([127, 0, 0, 1]);
            let mut client = Client {
                socket: Arc::new(Inheritable::new("test", Socket::bind(Some(at), 0).unwrap()).unwrap()),
                addr: (at, 9).into(),
                dst_ip: None,
                rx,
                permit: permits.flow(at).unwrap(),
            };
            let way = Destination::Remote(Box::new(Stuck), Box::new(Stuck), Bytes::new());
            let counted = flows.enter(TaskId::from_u128(1)).unwrap();
            let (started_at, counters) = (Instant::now(), PortCounters::default());
            let others = async {
                tokio::time::sleep(WRITE_TIMEOUT / 5).await;
                if is_needed { permits.flow(at) } else { None }
            };
            let unread = UnreadLimit::new(1 << 30);
            let (ended, _other) =
                tokio::join!(relay(&mut client, way, &unread, counted, &counters, None), others);
            let most = if is_needed { WRITE_TIMEOUT / 2 } else { WRITE_TIMEOUT * 2 };
            assert!(ended == Ended::Silent && started_at.elapsed() < most, "{:?}", started_at.elapsed());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn oldest_partial_datagram_is_evicted_at_limit() {
        let unread = UnreadLimit::new(2 * MEMORY_DIVISOR * DATAGRAM_BYTES_MAX as u64);
        let started = || Datagrams::new(Box::new(Stuck), Bytes::from_static(&[1, 0, 7]), &unread);
        let (mut first, mut second, mut third) = (started(), started(), started());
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
