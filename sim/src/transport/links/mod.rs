//! Connections at `Depth::Fast`. They carry the same messages as QUIC, without packets, encryption
//! or acknowledgements, and keep QUIC's guarantees: a stream either arrives complete and in order
//! or fails, certificates are verified, and idle connections time out.

mod connection;
mod deliver;
mod dial;
mod stream;

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use shoal_actors::clock::Clock;
use shoal_model::Backoff;
use shoal_model::time_scale::TimeScale;
use shoal_net::CallError;
use shoal_net::pki::identity::Credentials;
use shoal_net::transport::{Closed, Dial, PresentedCertificate, Transport};
use shoal_wire::Protocol;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::dial::LinkTransport;
use crate::report::trace::Trace;
use crate::transport::in_flight;
use crate::transport::in_flight::InFlightQueue;
use crate::transport::network_faults::NetworkFaults;

/// A connection that receives nothing for this long is closed, as with QUIC.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between scans for idle connections.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);
/// Flow control window: in-flight and unread bytes allowed per stream.
const WINDOW_BYTES: usize = 1 << 20;
/// Maximum number of cached certificate verification results.
const VERIFIED_MAX: usize = 8_192;
/// Delay before a lost message is sent again.
const RETRANSMIT: Backoff = Backoff::new(Duration::from_millis(25), Duration::from_secs(1));

/// Index of a connection end: 0 for the dialling side, 1 for the accepting side.
type Side = usize;

#[derive(Debug)]
enum Message {
    /// A connection request.
    ConnectRequest,
    /// The response to a connection request.
    DialResponse,
    /// A chunk of stream data. `bytes: None` ends the stream.
    Chunk { stream: u32, dir: Side, seq: u64, bytes: Option<Bytes> },
    /// The reader of this stream direction was dropped.
    Stop { stream: u32, dir: Side },
    /// Closes the connection with a reason.
    Close(Closed),
}

struct InFlightItem {
    sent: Instant,
    tries: u32,
    connection: u64,
    /// The receiving end.
    to: Side,
    message: Message,
}

struct Port {
    clock: Clock,
    credentials: Option<Arc<Credentials>>,
    arrived: VecDeque<u64>,
    waker: Option<Waker>,
    held: bool,
    closed: bool,
}

struct End {
    addr: SocketAddr,
    port: u64,
    presented: PresentedCertificate,
    /// Certificates presented by the peer.
    certificates: Option<Vec<u8>>,
    closed: Option<Closed>,
    /// The close message that this end sent, if any. The close message is sent again in reply to
    /// messages that arrive later.
    sent_close: Option<Closed>,
    accepted: VecDeque<u32>,
    /// Number of live handles to this end.
    handles: u32,
    /// Tasks waiting to accept a stream, open a stream or complete the dial.
    wakers: Vec<Waker>,
    streams_open: usize,
    /// Highest stream ID that this end has seen among the streams opened by the peer.
    announced: u32,
    received: u64,
    received_at: Instant,
}

#[derive(Default)]
struct StreamDirection {
    sent: u64,
    sent_at: Option<Instant>,
    /// Sequence number of the chunk that also ends the stream. Set if the stream was finished
    /// immediately after a write.
    last: Option<u64>,
    next: u64,
    early: BTreeMap<u64, Option<Bytes>>,
    ready: VecDeque<Bytes>,
    bytes: usize,
    /// Whether the sender has ended the stream.
    finishing: bool,
    /// Whether all data has arrived.
    finished: bool,
    reader_gone: bool,
    /// Whether the sender has been notified that the reader was dropped.
    stopped: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

struct StreamState {
    opener: Side,
    dirs: [StreamDirection; 2],
    /// Number of live stream halves on each side.
    halves: [u8; 2],
}

struct ConnectionState {
    protocol: Protocol,
    dial: Dial,
    ends: [End; 2],
    /// Result of the handshake. The dialling side reads the result once the response to its
    /// connection request arrives.
    outcome: Option<Result<(), CallError>>,
    streams: BTreeMap<u32, StreamState>,
    next_stream: u32,
}

impl ConnectionState {
    /// Returns whether the end at `side` still holds the send or receive half of any stream.
    fn is_used(&self, side: Side) -> bool {
        self.streams.values().any(|streaming| streaming.halves[side] > 0)
    }
}

struct State {
    network_faults: NetworkFaults,
    in_flight: InFlightQueue<InFlightItem>,
    number: u64,
    /// The port that is bound to each address.
    numbers: BTreeMap<SocketAddr, u64>,
    ports: BTreeMap<u64, Port>,
    connections: BTreeMap<u64, ConnectionState>,
    /// Results of certificate verification, by root and certificate.
    verified: BTreeMap<(Vec<u8>, Vec<u8>), Result<(), String>>,
    wakers: Vec<Waker>,
    trace: Trace,
}

/// The simulated message-level network that carries all connections of a run. Cheap to clone.
#[derive(Clone)]
pub struct Links {
    state: Arc<Mutex<State>>,
    changed: Arc<Notify>,
}

fn reason(closed: &Closed) -> String {
    closed.to_string()
}
impl Links {
    /// Creates links that are deterministic for `seed`. Must be called inside the Tokio runtime.
    #[must_use]
    pub fn new(seed: u64, time_scale: TimeScale, trace: Trace) -> Self {
        let state = State {
            network_faults: NetworkFaults::new(seed),
            in_flight: InFlightQueue::new(),
            number: 0,
            numbers: BTreeMap::new(),
            ports: BTreeMap::new(),
            connections: BTreeMap::new(),
            verified: BTreeMap::new(),
            wakers: Vec::new(),
            trace,
        };
        let links = Self { state: Arc::new(Mutex::new(state)), changed: Arc::default() };
        tokio::spawn(deliver(links.clone()));
        tokio::spawn(sweep(links.clone(), time_scale.of(SWEEP_INTERVAL).min(IDLE_TIMEOUT / 2)));
        links
    }

    /// Runs `work` on the state, then wakes the affected tasks.
    fn with<T>(&self, work: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let first = state.in_flight.next_at();
        let result = work(&mut state);
        let sooner = state.in_flight.next_at() != first;
        let wakers = std::mem::take(&mut state.wakers);
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
        if sooner {
            self.changed.notify_one();
        }
        result
    }

    pub(crate) fn network_faults<T>(&self, work: impl FnOnce(&mut NetworkFaults) -> T) -> T {
        self.with(|state| work(&mut state.network_faults))
    }

    /// Returns the number of tracked connections, including closed ones that still have a handle.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.with(|state| state.connections.len())
    }

    /// Binds a node's transport to `addr`, replacing any earlier binding.
    #[must_use]
    pub fn bind(&self, addr: SocketAddr, clock: Clock) -> Arc<dyn Transport> {
        let number = self.with(|state| {
            state.number += 1;
            let number = state.number;
            let port = Port {
                clock,
                credentials: None,
                arrived: VecDeque::new(),
                waker: None,
                held: false,
                closed: false,
            };
            state.unbind(addr);
            state.numbers.insert(addr, number);
            state.ports.insert(number, port);
            number
        });
        Arc::new(LinkTransport { links: self.clone(), addr, number })
    }

    /// Removes the process at `addr` without closing its connections.
    pub fn unbind(&self, addr: SocketAddr) {
        self.with(|state| state.unbind(addr));
    }

    /// Marks the process at `addr` as paused or resumed.
    pub fn hold(&self, addr: SocketAddr, held: bool) {
        self.with(|state| {
            if let Some(port) = state.numbers.get(&addr).and_then(|number| state.ports.get_mut(number)) {
                port.held = held;
            }
        });
    }
}

async fn deliver(links: Links) {
    in_flight::deliver_all(&links.changed, || links.with(State::deliver)).await;
}

async fn sweep(links: Links, every: Duration) {
    loop {
        tokio::time::sleep(every).await;
        links.with(State::sweep);
    }
}
