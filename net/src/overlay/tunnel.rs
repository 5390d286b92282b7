//! The overlay tunnel, which forwards packets between the TUN device and streams to other nodes.
//!
//! Packets can be up to 64 KiB, because segmentation and checksumming are deferred to the receiving
//! host. [`super::queues`] decides which stream carries a flow.

use parking_lot::{Mutex, MutexGuard, RwLock};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use shoal_agent::overlay::{Dropped, OverlayTable};
use shoal_model::{Backoff, NodeId};
use shoal_wire::Kind;
use tokio::task::JoinSet;

use super::device::Device;
use super::nodes::Nodes;
use super::outbox::{Outbox, PeerCounters};
use super::packet::{LENGTH, PACKET_MAX, VIRTIO_HEADER, ends};
use super::queues::STREAMS;
use super::resets;
use crate::handover::Inheritable;
use crate::limits::{ConcurrencyLimit, LogLimit};
use crate::transport::stats::{add, count};
use crate::{Endpoint, FrameReceiver, FrameSender, Peer};

/// Maximum number of incoming streams per peer. Each stream can buffer a partial packet. The limit
/// is higher than `STREAMS`, because abandoned streams may still be open alongside their
/// replacements.
const STREAMS_MAX: usize = 2 * STREAMS;
/// Maximum number of packets read from the device before yielding.
const BATCH_PACKETS: usize = 64;
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// A stream that ends sooner counts as a failed attempt.
const STABLE_AFTER: Duration = Duration::from_millis(100);
/// Initial and maximum backoff between connection attempts.
const RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(500));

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
    peers: Mutex<BTreeMap<NodeId, PeerTunnel>>,
    /// Limits the incoming streams per node.
    streams: Arc<ConcurrencyLimit<NodeId>>,
    refused: LogLimit,
}

/// The outgoing tunnel to one node.
struct PeerTunnel {
    addr: SocketAddr,
    outbox: Arc<Outbox>,
    _senders: JoinSet<()>,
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

    fn peers(&self) -> MutexGuard<'_, BTreeMap<NodeId, PeerTunnel>> {
        self.peers.lock()
    }

    fn outbox(self: &Arc<Self>, node: NodeId, addr: SocketAddr) -> Arc<Outbox> {
        let mut peers = self.peers();
        let tunnel = peers.entry(node).or_insert_with(|| {
            let outbox = Outbox::new(self.counters.peer(node));
            let sender = |stream| send(Arc::downgrade(self), node, Arc::clone(&outbox), stream);
            PeerTunnel { addr, _senders: (0..STREAMS).map(sender).collect(), outbox }
        });

        tunnel.addr = addr;
        Arc::clone(&tunnel.outbox)
    }

    /// Returns where to open a stream. A node behind NAT can only be reached at the address from
    /// which it has connected, so failed attempts alternate between that and the advertised one.
    fn peer(&self, node: NodeId, uses_advertised: bool) -> Option<Peer> {
        let advertised = self.peers().get(&node)?.addr;
        let addr = self.nodes.seen_at(node).filter(|_| !uses_advertised).unwrap_or(advertised);
        Some(Peer { node_id: Some(node), addr })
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
    loop {
        let length = match device.recv(&mut buffer).await {
            Ok(length) => length,
            Err(error) => return error,
        };

        let table = shared.table();
        let now = Instant::now();
        let mut last = LastPath::default();
        enqueue(&shared, &table, &mut last, now, buffer.get(..length).unwrap_or_default());
        for _ in 1..BATCH_PACKETS {
            // No more packets are ready. A real error will surface again in the next `recv`.
            let Ok(length) = device.try_recv(&mut buffer) else { break };
            enqueue(&shared, &table, &mut last, now, buffer.get(..length).unwrap_or_default());
        }

        tokio::task::yield_now().await;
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

/// The outbox of the previous packet in a batch. The next one usually has the same addresses.
#[derive(Default)]
struct LastPath(Option<([IpAddr; 2], Arc<Outbox>)>);

impl LastPath {
    fn outbox(
        &mut self,
        addresses: [IpAddr; 2],
        find: impl FnOnce() -> Result<Arc<Outbox>, Dropped>,
    ) -> Result<&Arc<Outbox>, Dropped> {
        let outbox = match self.0.take() {
            Some((last, outbox)) if last == addresses => outbox,
            _ => find()?,
        };
        Ok(&self.0.insert((addresses, outbox)).1)
    }
}

fn enqueue(shared: &Arc<Shared>, table: &OverlayTable, last: &mut LastPath, now: Instant, packet: &[u8]) {
    let Some(ends) = ends(packet) else { return count(&shared.counters.malformed) };
    if table.is_lost(ends.from, ends.to)
        && let Some(reset) = resets::reset_of(packet, ends)
        && let Some(device) = &*shared.device.read()
    {
        return drop(device.try_send(&reset));
    }

    let find =
        || destination(shared, table, ends.from, ends.to).map(|(node, addr)| shared.outbox(node, addr));

    match last.outbox([ends.from, ends.to], find) {
        Ok(outbox) => outbox.push(now, ends.flow, packet),
        Err(why) => shared.counters.drop(why),
    }
}

/// Sends one queue's packets to `node` on a stream, which is opened on demand.
async fn send(shared: Weak<Shared>, node: NodeId, outbox: Arc<Outbox>, stream: usize) {
    let mut backoff = RETRY;
    let mut uses_advertised = false;
    loop {
        outbox.wait_for_packets(stream).await;

        let Some(shared) = shared.upgrade() else { return };
        let Some(peer) = shared.peer(node, uses_advertised) else { return };
        let opened = shared.endpoint.open_raw(&peer, Kind::Packets, &(), CONNECT_TIMEOUT).await;
        drop(shared);

        let failure = match opened {
            Ok((mut tx, _rx, _)) => {
                let opened_at = Instant::now();
                match outbox.forward(stream, &mut *tx).await {
                    Err(why) if opened_at.elapsed() < STABLE_AFTER => why,
                    ended => {
                        tracing::debug!(%node, ?ended, "tunnel stream ended");
                        backoff.reset();
                        continue;
                    }
                }
            }
            Err(error) => {
                uses_advertised = !uses_advertised;
                error.to_string()
            }
        };

        tracing::debug!(%node, failure, "failed to open tunnel to node");
        tokio::time::sleep(backoff.next_delay()).await;
        // These packets are stale by now.
        outbox.clear(stream);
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

    #[test]
    fn only_a_packet_with_the_same_addresses_skips_the_filter() {
        let [from, to, other] = [1_u8, 2, 3].map(|host| IpAddr::from([10, 1, 0, host]));

        for (next, passes) in [([from, to], true), ([other, to], false), ([from, other], false)] {
            let mut last = LastPath::default();
            last.outbox([from, to], || Ok(Outbox::new(Arc::default()))).unwrap();

            assert_eq!(last.outbox(next, || Err(Dropped::Spoofed)).is_ok(), passes);
        }
    }
}
