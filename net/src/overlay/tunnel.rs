//! The overlay tunnel, which forwards packets between the TUN device and streams to other nodes.
//!
//! Packets can be up to 64 KiB, because segmentation and checksumming are deferred to the receiving
//! host. Each flow is hashed to one of a few streams, which preserves packet order and limits
//! head-of-line blocking.

use parking_lot::{Mutex, MutexGuard, RwLock};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use shoal_agent::overlay::{Dropped, OverlayTable};
use shoal_model::{Backoff, NodeId};
use shoal_wire::Kind;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::device::Device;
use super::nodes::Nodes;
use super::packet::{LENGTH, PACKET_MAX, VIRTIO_HEADER, ends};
use crate::handover::Inheritable;
use crate::limits::{ConcurrencyLimit, LogLimit};
use crate::transport::stats::{add, count};
use crate::transport::{Rx, Tx};
use crate::{Endpoint, FrameReceiver, FrameSender, Peer};

/// Number of outgoing streams per peer.
const STREAMS: usize = 8;
/// Maximum number of incoming streams per peer. Each stream can buffer a partial packet. The limit
/// is higher than `STREAMS`, because abandoned streams may still be open alongside their
/// replacements.
const STREAMS_MAX: usize = 4 * STREAMS;
/// Maximum number of queued batches per stream. Further packets are dropped.
const WAITING_MAX: usize = 64;
/// Approximate maximum size of a batch.
const BATCH_BYTES: usize = 256 << 10;
/// Maximum number of packets read from the device before yielding.
const BATCH_PACKETS: usize = 256;
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Initial and maximum backoff between connection attempts.
const RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(500));
/// Idle time after which a stream is closed.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// Counters of the tunnel to one node.
#[derive(Debug, Default)]
pub(super) struct PeerCounters {
    pub(super) packets_out: AtomicU64,
    pub(super) bytes_out: AtomicU64,
    pub(super) packets_in: AtomicU64,
    pub(super) bytes_in: AtomicU64,
    /// Packets dropped because the queue was full or the node was unreachable.
    pub(super) lost: AtomicU64,
}

#[derive(Debug, Default)]
pub(super) struct Counters {
    pub(super) peers: Mutex<BTreeMap<NodeId, Arc<PeerCounters>>>,
    pub(super) dropped: [AtomicU64; Dropped::ALL.len()],
    pub(super) malformed: AtomicU64,
}

impl Counters {
    pub(super) fn peer(&self, node: NodeId) -> Arc<PeerCounters> {
        let mut peers = self.peers.lock();
        Arc::clone(peers.entry(node).or_default())
    }

    fn drop(&self, why: Dropped) {
        count(&self.dropped[why as usize]);
    }
}

/// State shared by ingress and egress.
pub(super) struct Shared {
    pub(super) here: NodeId,
    pub(super) endpoint: Endpoint,
    pub(super) table: RwLock<Arc<OverlayTable>>,
    pub(super) counters: Counters,
    pub(super) nodes: Nodes,
    /// The TUN device. `None` until the proxy has provided the namespace.
    pub(super) device: RwLock<Option<Arc<Inheritable<Device>>>>,
    peers: Mutex<BTreeMap<NodeId, Arc<PeerTunnel>>>,
    /// Limits the incoming streams per node.
    streams: Arc<ConcurrencyLimit<NodeId>>,
    refused: LogLimit,
}

/// The outgoing tunnel to one node.
struct PeerTunnel {
    addr: Mutex<SocketAddr>,
    streams: Vec<mpsc::Sender<(u64, Bytes)>>,
    counters: Arc<PeerCounters>,
}

impl Shared {
    pub(super) fn new(here: NodeId, endpoint: Endpoint, nodes: Nodes) -> Self {
        Self {
            here,
            endpoint,
            nodes,
            table: RwLock::default(),
            counters: Counters::default(),
            device: RwLock::new(None),
            peers: Mutex::default(),
            streams: Arc::new(ConcurrencyLimit::new((usize::MAX, STREAMS_MAX))),
            refused: LogLimit::default(),
        }
    }

    pub(super) fn table(&self) -> Arc<OverlayTable> {
        self.table.read().clone()
    }

    fn peers(&self) -> MutexGuard<'_, BTreeMap<NodeId, Arc<PeerTunnel>>> {
        self.peers.lock()
    }

    fn peer(self: &Arc<Self>, node: NodeId, addr: SocketAddr) -> Arc<PeerTunnel> {
        let mut peers = self.peers();
        let tunnel = peers.entry(node).or_insert_with(|| {
            let counters = self.counters.peer(node);
            let (senders, receivers): (Vec<_>, Vec<_>) =
                (0..STREAMS).map(|_| mpsc::channel(WAITING_MAX)).unzip();
            let tunnel = Arc::new(PeerTunnel { addr: Mutex::new(addr), streams: senders, counters });
            for receiver in receivers {
                let sending = send(Arc::downgrade(self), node, Arc::downgrade(&tunnel), receiver);
                Handle::current().spawn(sending);
            }
            tunnel
        });
        *tunnel.addr.lock() = addr;
        Arc::clone(tunnel)
    }

    /// Drops the tunnels and counters of nodes that have neither addresses in `table` nor a proxy
    /// that this node talks to.
    pub(super) fn prune(&self, table: &OverlayTable) {
        let nodes = table.reachable().map(|(_, destination)| destination.node);
        let proxies = self.nodes.retain(|node| !self.endpoint.is_banned(node));
        let nodes: std::collections::BTreeSet<NodeId> = nodes.chain(proxies).collect();
        self.peers().retain(|node, _| nodes.contains(node));
        let mut counters = self.counters.peers.lock();
        counters.retain(|node, _| nodes.contains(node));
    }
}

/// Forwards packets from the device to other nodes until a read fails. Returns the error.
pub(super) async fn egress(shared: Arc<Shared>, device: Arc<Inheritable<Device>>) -> std::io::Error {
    let mut buffer = vec![0; PACKET_MAX];
    let mut batches: Vec<Batch> = Vec::new();
    loop {
        let mut length = match device.recv(&mut buffer).await {
            Ok(length) => length,
            Err(error) => return error,
        };
        let table = shared.table();
        for _ in 0..BATCH_PACKETS {
            if let Some(packet) = buffer.get(..length) {
                pack(&shared, &table, packet, &mut batches);
            }
            match device.try_recv(&mut buffer) {
                Ok(next) => length = next,
                // No more packets are ready. A real error will surface again in the next `recv`.
                Err(_) => break,
            }
        }
        for batch in batches.drain(..) {
            batch.pass();
        }
        tokio::task::yield_now().await;
    }
}

/// Length-prefixed packets to be sent on one stream.
struct Batch {
    tunnel: Arc<PeerTunnel>,
    node: NodeId,
    stream: usize,
    packets: u64,
    bytes: BytesMut,
}

impl Batch {
    fn pass(self) {
        let Self { tunnel, stream, packets, bytes, .. } = self;
        let (length, bytes) = (bytes.len() as u64, bytes.freeze());
        match tunnel.streams[stream].try_send((packets, bytes)) {
            Ok(()) => {
                add(&tunnel.counters.packets_out, packets);
                add(&tunnel.counters.bytes_out, length);
            }
            Err(_) => add(&tunnel.counters.lost, packets),
        }
    }
}

/// Returns the node to which a packet from this host must be sent.
fn destination(
    shared: &Shared,
    table: &OverlayTable,
    from: IpAddr,
    to: IpAddr,
) -> Result<(NodeId, SocketAddr), Dropped> {
    if from == shared.here.tunnel_address() {
        return shared.nodes.find(to).ok_or(Dropped::Unassigned);
    }
    let endpoint = table.egress(shared.here, from, to)?;
    Ok((endpoint.node, endpoint.addr.parse().map_err(|_| Dropped::Unassigned)?))
}

fn pack(shared: &Arc<Shared>, table: &OverlayTable, packet: &[u8], batches: &mut Vec<Batch>) {
    let Some(ends) = ends(packet) else { return count(&shared.counters.malformed) };
    let (node, addr) = match destination(shared, table, ends.from, ends.to) {
        Ok(destination) => destination,
        Err(why) => return shared.counters.drop(why),
    };
    let stream = ends.flow as usize % STREAMS;
    let open = batches.iter().position(|batch| batch.node == node && batch.stream == stream);
    let at = open.filter(|at| batches[*at].bytes.len() + packet.len() < BATCH_BYTES);
    let at = match (at, open) {
        (Some(at), _) => at,
        (None, full) => {
            if let Some(full) = full {
                batches.swap_remove(full).pass();
            }
            let tunnel = shared.peer(node, addr);
            batches.push(Batch { tunnel, node, stream, packets: 0, bytes: BytesMut::new() });
            batches.len() - 1
        }
    };
    let batch = &mut batches[at];
    // Cannot overflow, because the packet fit into the read buffer.
    let length = u32::try_from(packet.len()).unwrap_or_default();
    batch.bytes.extend_from_slice(&length.to_be_bytes());
    batch.bytes.extend_from_slice(packet);
    batch.packets += 1;
}

/// Sends queued batches to `node` on one stream, which is opened on demand.
async fn send(
    shared: std::sync::Weak<Shared>,
    node: NodeId,
    tunnel: std::sync::Weak<PeerTunnel>,
    mut batches: mpsc::Receiver<(u64, Bytes)>,
) {
    let mut stream: Option<(Box<dyn Tx>, Box<dyn Rx>)> = None;
    let (mut backoff, mut is_retry) = (RETRY, false);
    loop {
        let (packets, bytes) = match timeout(IDLE_MAX, batches.recv()).await {
            Ok(Some(batch)) => batch,
            Ok(None) => return,
            Err(_) => {
                stream = None;
                continue;
            }
        };
        let (Some(shared), Some(tunnel)) = (shared.upgrade(), tunnel.upgrade()) else { return };
        if let Some((tx, _)) = &mut stream {
            // If the node's daemon has restarted since the last batch, this one needs a new stream.
            if tx.write(bytes.clone()).await.is_ok() {
                continue;
            }
            stream = None;
        }

        // A node behind NAT can only be reached at the address from which it has connected.
        let addr = shared.nodes.seen_at(node).filter(|_| !is_retry).unwrap_or_else(|| *tunnel.addr.lock());
        let peer = Peer { node_id: Some(node), addr };
        match shared.endpoint.open_raw(&peer, Kind::Packets, &(), CONNECT_TIMEOUT).await {
            Ok((tx, rx, _)) => {
                backoff.reset();
                stream = Some((tx, rx));
            }
            Err(error) => {
                tracing::debug!(%node, %error, "failed to open tunnel to node");
                add(&tunnel.counters.lost, packets);
                is_retry = !is_retry;
                // Batches queued during the backoff are stale, so drop them too.
                tokio::time::sleep(backoff.next_delay()).await;
                while let Ok((packets, _)) = batches.try_recv() {
                    add(&tunnel.counters.lost, packets);
                }
                continue;
            }
        }
        if let Some((tx, _)) = &mut stream
            && let Err(why) = tx.write(bytes).await
        {
            tracing::debug!(%node, why, "lost tunnel to node");
            add(&tunnel.counters.lost, packets);
            stream = None;
        }
    }
}

/// Writes packets from another node's stream to the device until the stream ends.
pub(super) async fn ingress(shared: Arc<Shared>, from: NodeId, tx: FrameSender, rx: FrameReceiver) {
    let mut tx = tx.into_raw();
    let reject = |why: &str| {
        count(&shared.counters.malformed);
        if let Some(times) = shared.refused.should_log() {
            tracing::warn!(node = %from, why, times, "rejected tunnel packets from node");
        }
    };
    let Some(_stream) = shared.streams.take(from) else {
        reject("too many streams");
        return tx.reset();
    };
    let counters = shared.counters.peer(from);
    let (first, mut rx) = rx.into_raw();
    let mut packets = Packets::default();
    let mut read = Ok(Some(first));
    while let Ok(Some(bytes)) = read {
        let mut bytes = &bytes[..];
        while let Some(packet) = packets.next(&mut bytes) {
            let Ok(packet) = packet else {
                reject("malformed packet");
                return tx.reset();
            };
            pass(&shared, &counters, from, packet).await;
        }
        read = rx.read().await;
    }
}

/// Incremental decoder for length-prefixed packets. Copies only packets that span several reads.
#[derive(Debug, Default)]
struct Packets {
    /// Buffered partial packet, including its length prefix.
    started: Vec<u8>,
    /// Whether the packet in `started` has been returned and can be cleared.
    taken: bool,
}

impl Packets {
    /// Consumes input from `bytes` and returns the next complete packet. A partial packet is
    /// buffered.
    fn next<'p, 'b: 'p>(&'p mut self, bytes: &mut &'b [u8]) -> Option<Result<&'p [u8], ()>> {
        if std::mem::take(&mut self.taken) {
            self.started.clear();
        }
        if self.started.is_empty()
            && let Some(length) = length(bytes)
        {
            let Ok(length) = length else { return Some(Err(())) };
            if let Some((packet, rest)) = bytes.split_at_checked(LENGTH + length) {
                *bytes = rest;
                return Some(Ok(&packet[LENGTH..]));
            }
        }
        while let missing @ 1.. = self.missing().ok()? {
            let (part, rest) = bytes.split_at_checked(missing.min(bytes.len()))?;
            if part.is_empty() {
                return None;
            }
            self.started.extend_from_slice(part);
            *bytes = rest;
            if self.missing().is_err() {
                return Some(Err(()));
            }
        }
        self.taken = true;
        Some(Ok(&self.started[LENGTH..]))
    }

    /// Returns the number of bytes needed to complete the length prefix or the packet.
    fn missing(&self) -> Result<usize, ()> {
        match length(&self.started) {
            None => Ok(LENGTH - self.started.len()),
            Some(length) => Ok(LENGTH + length? - self.started.len()),
        }
    }
}

/// Parses the length prefix. Returns `None` if it is incomplete and an error if it is out of range.
fn length(bytes: &[u8]) -> Option<Result<usize, ()>> {
    let length = u32::from_be_bytes(*bytes.first_chunk::<LENGTH>()?) as usize;
    Some(if (VIRTIO_HEADER..=PACKET_MAX).contains(&length) { Ok(length) } else { Err(()) })
}

async fn pass(shared: &Shared, counters: &PeerCounters, from: NodeId, packet: &[u8]) {
    let Some(ends) = ends(packet) else { return count(&shared.counters.malformed) };
    if let Err(why) = shared.table().ingress(shared.here, from, ends.from, ends.to) {
        return shared.counters.drop(why);
    }
    let device = shared.device.read().clone();
    let Some(device) = device else { return shared.counters.drop(Dropped::Elsewhere) };
    match device.send(packet).await {
        Ok(_) => {
            count(&counters.packets_in);
            add(&counters.bytes_in, packet.len() as u64);
        }
        // The kernel rejects packets that are inconsistent with their virtio header.
        Err(_) => count(&shared.counters.malformed),
    }
}

/// Fuzz target that decodes `data` as a tunnel stream in chunks of `cut` bytes.
#[cfg(any(test, fuzzing))]
pub(crate) fn fuzz(data: &[u8], cut: usize) {
    let mut packets = Packets::default();
    for mut bytes in data.chunks(cut.max(1)) {
        while let Some(packet) = packets.next(&mut bytes) {
            let Ok(packet) = packet else { return };
            let _ = ends(packet);
        }
        assert!(bytes.is_empty(), "the decoder should consume all input, even an incomplete packet");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_are_reassembled_for_any_chunk_size() {
        let packets: Vec<Vec<u8>> =
            [10, 60, 11, 5000, 1500].iter().map(|length| (0..*length).map(|at| at as u8).collect()).collect();
        let sent: Vec<u8> = packets
            .iter()
            .flat_map(|packet| [&(packet.len() as u32).to_be_bytes()[..], packet].concat())
            .collect();
        for cut in [1, 2, 3, 5, 14, 64, 65, 1000, 5100, sent.len()] {
            let (mut decoder, mut taken) = (Packets::default(), Vec::new());
            for mut bytes in sent.chunks(cut) {
                while let Some(packet) = decoder.next(&mut bytes) {
                    taken.push(packet.unwrap().to_vec());
                }
                assert!(bytes.is_empty(), "no input should be left unconsumed");
            }
            assert!(taken == packets, "the packets should be reassembled when split at {cut}");
        }
    }

    #[test]
    fn out_of_range_packet_length_is_rejected() {
        for length in [0, 9, PACKET_MAX as u32 + 1, u32::MAX] {
            for cut in [1, 4, 100] {
                let sent = [&length.to_be_bytes()[..], &[0; 96]].concat();
                let mut decoder = Packets::default();
                let mut refused = false;
                for mut bytes in sent.chunks(cut) {
                    refused |= decoder.next(&mut bytes) == Some(Err(()));
                }
                assert!(refused, "length {length} should be rejected when split at {cut}");
            }
        }
    }
}
