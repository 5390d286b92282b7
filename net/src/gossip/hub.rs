//! Manages the connections that carry gossip.
//!
//! A message is sent as a datagram if it fits, and on its own stream otherwise. Sending never
//! blocks on a dial.
//!
//! Calls such as probes use the same protocol, but the caller does not read gossip from their
//! connections. An accepted connection is therefore used for sending only after the peer has sent
//! gossip on it.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use shoal_model::NodeId;
use shoal_wire::Protocol;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::message::MESSAGE_BYTES_MAX;
use super::pace::Links;
use super::suspects::Suspects;
use crate::host::addresses::canonical;
use crate::limits::RateLimiter;
use crate::transport::endpoint::{Endpoint, EndpointState, Peer};
use crate::transport::inbox::Inbound;
use crate::transport::pool::Greeted;
use crate::transport::server::identity_of;
use crate::transport::stats::count;

/// Maximum number of messages queued during a dial. The oldest are dropped, as newer gossip
/// supersedes them.
const WAITING_MAX: usize = 4;
/// Maximum number of received messages queued for chitchat.
const RECEIVED_MAX: usize = 1024;
const STREAM_TIMEOUT: Duration = Duration::from_secs(3);
const CONCURRENT_STREAMS_MAX: usize = 16;

/// Maximum number of received messages per second, as (total, per node). An honest node sends only
/// a few per round.
const MESSAGE_RATE_MAX: (usize, usize) = (usize::MAX, 200);
const SECOND: Duration = Duration::from_secs(1);
/// Time after its last message for which a connection counts as working.
const WORKING_FOR: Duration = Duration::from_secs(60);

/// A received message.
#[derive(Debug)]
pub(super) struct ReceivedMessage {
    /// The sender, as authenticated by the connection's certificate.
    pub(super) from: NodeId,
    pub(super) addr: SocketAddr,
    pub(super) bytes: Bytes,
}

#[derive(Default)]
struct Link {
    connection: Option<quinn::Connection>,
    dialling: bool,
    /// When the connection was opened or last delivered a message.
    heard_at: Option<Instant>,
    waiting: VecDeque<Bytes>,
}

pub(super) struct Hub {
    pub(super) inner: Arc<EndpointState>,
    pub(super) suspects: Suspects,
    /// The addresses of requested exchanges, which are not paced.
    pub(super) requested: Mutex<BTreeSet<SocketAddr>>,
    links: Mutex<BTreeMap<SocketAddr, Link>>,
    received: mpsc::Sender<ReceivedMessage>,
    rate: Mutex<RateLimiter<NodeId>>,
}

impl Hub {
    pub(super) fn start(endpoint: &Endpoint) -> (Arc<Self>, mpsc::Receiver<ReceivedMessage>) {
        let (received, queue) = mpsc::channel(RECEIVED_MAX);
        let (inbox, mut accepted) = mpsc::channel::<Inbound>(256);
        *endpoint.0.inbox.lock() = Some(inbox);
        let rate = Mutex::new(RateLimiter::new(SECOND, MESSAGE_RATE_MAX));
        let (inner, suspects) = (endpoint.0.clone(), Suspects::default());
        let hub = Arc::new(Self {
            inner,
            suspects,
            requested: Mutex::default(),
            links: Mutex::default(),
            received,
            rate,
        });
        let weak = Arc::downgrade(&hub);
        endpoint.0.scope.spawn(async move {
            while let Some(Inbound { connection, from, addr }) = accepted.recv().await {
                let Some(hub) = weak.upgrade() else { return };
                hub.spawn_reader(connection, from, addr);
            }
        });
        (hub, queue)
    }

    fn links(&self) -> parking_lot::MutexGuard<'_, BTreeMap<SocketAddr, Link>> {
        self.links.lock()
    }

    pub(super) fn links_to(&self, to: SocketAddr) -> Links {
        let links = self.links();
        let is_working = |link: &&Link| link.heard_at.is_some_and(|at| at.elapsed() < WORKING_FOR);
        let is_connected = links.get(&canonical(to)).is_some_and(|link| link.connection.is_some());
        Links { working: links.values().filter(is_working).count(), is_connected }
    }

    /// Sends the waiting and future messages for `addr` on `connection`.
    fn link(&self, connection: &quinn::Connection, addr: SocketAddr) {
        let waiting = {
            let mut links = self.links();
            let link = links.entry(addr).or_default();
            link.connection = Some(connection.clone());
            link.dialling = false;
            link.heard_at = Some(Instant::now());
            std::mem::take(&mut link.waiting)
        };
        for message in waiting {
            self.push(connection, message);
        }
    }

    /// Reads from a connection until it closes.
    fn spawn_reader(self: &Arc<Self>, connection: quinn::Connection, from: NodeId, addr: SocketAddr) {
        let hub = self.clone();
        self.inner.scope.spawn(async move {
            hub.read(&connection, from, addr).await;
            let mut links = hub.links();
            if links
                .get(&addr)
                .and_then(|l| l.connection.as_ref())
                .is_some_and(|c| c.stable_id() == connection.stable_id())
            {
                links.remove(&addr);
            }
        });
    }

    async fn read(self: &Arc<Self>, connection: &quinn::Connection, from: NodeId, addr: SocketAddr) {
        let streams = Arc::new(tokio::sync::Semaphore::new(CONCURRENT_STREAMS_MAX));
        loop {
            tokio::select! {
                biased;
                datagram = connection.read_datagram() => {
                    let Ok(bytes) = datagram else { return };
                    self.link(connection, addr);
                    self.deliver(ReceivedMessage { from, addr, bytes });
                }
                stream = connection.accept_uni() => {
                    let Ok(mut stream) = stream else { return };
                    self.link(connection, addr);
                    let Ok(permit) = streams.clone().try_acquire_owned() else { continue };
                    let hub = self.clone();
                    self.inner.scope.spawn(async move {
                        let whole = tokio::time::timeout(STREAM_TIMEOUT, stream.read_to_end(MESSAGE_BYTES_MAX)).await;
                        if let Ok(Ok(bytes)) = whole {
                            hub.deliver(ReceivedMessage { from, addr, bytes: bytes.into() });
                        }
                        drop(permit);
                    });
                }
            }
        }
    }

    fn deliver(&self, datagram: ReceivedMessage) {
        count(&self.inner.counters.gossip_received_total);
        self.suspects.heard(datagram.from);
        let is_allowed = self.rate.lock().allows(datagram.from, Instant::now());
        if !is_allowed || self.received.try_send(datagram).is_err() {
            count(&self.inner.counters.gossip_dropped_total);
        }
    }

    fn push(&self, connection: &quinn::Connection, message: Bytes) {
        count(&self.inner.counters.gossip_sent_total);
        if connection.max_datagram_size().is_some_and(|most| message.len() <= most) {
            let _ = connection.send_datagram(message);
            return;
        }
        let connection = connection.clone();
        self.inner.scope.spawn(async move {
            let send = async {
                let Ok(mut stream) = connection.open_uni().await else { return };
                if stream.write_all(&message).await.is_ok() {
                    let _ = stream.finish();
                }
            };
            let _ = tokio::time::timeout(STREAM_TIMEOUT, send).await;
        });
    }

    pub(super) fn send(self: &Arc<Self>, to: SocketAddr, message: Bytes) {
        if self.inner.gossip_muted.load(Ordering::Relaxed) {
            return;
        }
        let to = canonical(to);
        let mut links = self.links();
        let link = links.entry(to).or_default();
        if let Some(connection) = link.connection.clone().filter(|c| c.close_reason().is_none()) {
            drop(links);
            return self.push(&connection, message);
        }
        link.connection = None;
        if link.waiting.len() >= WAITING_MAX {
            link.waiting.pop_front();
            self.inner.counters.gossip_dropped_total.fetch_add(1, Ordering::Relaxed);
        }
        link.waiting.push_back(message);
        if link.dialling {
            return;
        }
        link.dialling = true;
        drop(links);
        let hub = self.clone();
        self.inner.scope.spawn(async move { hub.dial(to).await });
    }

    async fn dial(self: &Arc<Self>, to: SocketAddr) {
        match self.inner.connection(&Peer { node_id: None, addr: to }, Protocol::Gossip).await {
            Ok(Greeted { connection, .. }) => match (connection.quic(), identity_of(&*connection)) {
                (Some(quic), Some(identity)) => {
                    self.link(quic, to);
                    self.spawn_reader(quic.clone(), identity.node_id, to);
                }
                _ => drop(self.links().remove(&to)),
            },
            Err(error) => {
                tracing::trace!(%to, %error, "failed to connect to gossip peer");
                self.links().remove(&to);
            }
        }
    }
}
