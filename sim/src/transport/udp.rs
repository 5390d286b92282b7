//! Simulated UDP network for `Depth::Full`.

use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use quinn::udp::{EcnCodepoint, RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::report::trace::Trace;
use crate::transport::cpu::Cpu;
use crate::transport::in_flight::{self, InFlightQueue};
use crate::transport::network_faults::NetworkFaults;

/// Capacity of a socket's receive queue. Packets that arrive while the queue is full are dropped,
/// as a kernel would drop them.
const SOCKET_PACKETS_MAX: usize = 4096;

struct Packet {
    from: SocketAddr,
    bytes: Vec<u8>,
    ecn: Option<EcnCodepoint>,
}

struct InFlightItem {
    sent: Instant,
    to: SocketAddr,
    packet: Packet,
}

#[derive(Default)]
struct Port {
    /// Generation of this binding. Sockets from earlier bindings of the address are treated as
    /// closed.
    number: u64,
    queue: VecDeque<Packet>,
    wakers: Vec<Waker>,
    /// `None` if the host is infinitely fast.
    cpu: Option<Arc<Cpu>>,
}

struct NetworkState {
    in_flight: InFlightQueue<InFlightItem>,
    number: u64,
    ports: BTreeMap<SocketAddr, Port>,
    network_faults: NetworkFaults,
}

/// The network of one simulation.
#[derive(Clone)]
pub struct Network {
    inner: Arc<Mutex<NetworkState>>,
    changed: Arc<Notify>,
    trace: Trace,
}

impl Network {
    /// Creates a network that is deterministic for `seed`. Must be called inside the Tokio runtime.
    #[must_use]
    pub fn new(seed: u64, trace: Trace) -> Self {
        let inner = NetworkState {
            in_flight: InFlightQueue::new(),
            number: 0,
            ports: BTreeMap::new(),
            network_faults: NetworkFaults::new(seed),
        };
        let network = Self { inner: Arc::new(Mutex::new(inner)), changed: Arc::default(), trace };
        let delivery = network.clone();
        tokio::spawn(async move { in_flight::deliver_all(&delivery.changed, || delivery.deliver()).await });
        network
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, NetworkState> {
        self.inner.lock()
    }

    pub(crate) fn network_faults<T>(&self, work: impl FnOnce(&mut NetworkFaults) -> T) -> T {
        work(&mut self.lock().network_faults)
    }

    #[must_use]
    pub fn bind(&self, addr: SocketAddr) -> Arc<dyn AsyncUdpSocket> {
        let mut inner = self.lock();
        inner.number += 1;
        let number = inner.number;
        inner.ports.insert(addr, Port { number, ..Port::default() });
        drop(inner);
        Arc::new(Socket { network: self.clone(), addr, number })
    }

    /// Charges the packets of the process at `addr` to `cpu`.
    pub fn set_cpu(&self, addr: SocketAddr, cpu: Arc<Cpu>) {
        if let Some(port) = self.lock().ports.get_mut(&addr) {
            port.cpu = Some(cpu);
        }
    }

    /// Stops delivering packets to `addr`.
    pub fn unbind(&self, addr: SocketAddr) {
        self.lock().ports.remove(&addr);
    }

    fn send(&self, from: SocketAddr, to: SocketAddr, bytes: &[u8], ecn: Option<EcnCodepoint>) {
        let mut inner = self.lock();
        let sent = Instant::now();
        inner.network_faults.sent += 1;
        let (lost, twice) = inner.network_faults.sample_loss_and_duplication();
        for copy in 0..if twice { 2 } else { 1 } {
            let latency = inner.network_faults.latency(from.ip(), to.ip());
            if lost && copy == 0 {
                inner.network_faults.lost += 1;
                self.trace.message("packet", from.ip(), to.ip(), bytes, sent, true);
                continue;
            }
            let packet = Packet { from, bytes: bytes.to_vec(), ecn };
            inner.in_flight.send(sent + latency, InFlightItem { sent, to, packet });
        }
        drop(inner);
        self.changed.notify_one();
    }

    /// Delivers all packets that are due. Returns the arrival time of the next packet.
    fn deliver(&self) -> Option<Instant> {
        let now = Instant::now();
        let mut wakers = Vec::new();
        let mut inner = self.lock();
        while let Some(in_flight) = inner.in_flight.arrived(now) {
            let (from, to) = (in_flight.packet.from.ip(), in_flight.to.ip());
            let there = !inner.network_faults.cut(from, to)
                && inner.ports.get(&in_flight.to).is_some_and(|p| p.queue.len() < SOCKET_PACKETS_MAX);
            self.trace.message("packet", from, to, &in_flight.packet.bytes, in_flight.sent, !there);
            if !there {
                inner.network_faults.lost += 1;
                continue;
            }
            if let Some(port) = inner.ports.get_mut(&in_flight.to) {
                port.queue.push_back(in_flight.packet);
                wakers.append(&mut port.wakers);
            }
        }
        let next = inner.in_flight.next_at();
        drop(inner);
        wakers.into_iter().for_each(Waker::wake);
        next
    }
}

struct Socket {
    network: Network,
    addr: SocketAddr,
    number: u64,
}

impl NetworkState {
    /// Returns the port of this binding, unless the address was unbound or rebound.
    fn port(&mut self, addr: SocketAddr, number: u64) -> Option<&mut Port> {
        self.ports.get_mut(&addr).filter(|port| port.number == number)
    }
}

impl fmt::Debug for Socket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Socket({})", self.addr)
    }
}

#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let cpu = self.network.lock().port(self.addr, self.number).map(|port| port.cpu.clone());
        let cpu = cpu.ok_or(io::ErrorKind::NotConnected)?;
        let segment = transmit.segment_size.unwrap_or_else(|| transmit.contents.len().max(1));
        for bytes in transmit.contents.chunks(segment) {
            cpu.iter().for_each(|cpu| cpu.charge_sent());
            self.network.send(self.addr, transmit.destination, bytes, transmit.ecn);
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [io::IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut inner = self.network.lock();
        let Some(port) = inner.port(self.addr, self.number) else {
            return Poll::Ready(Err(io::ErrorKind::NotConnected.into()));
        };
        if port.cpu.as_ref().is_some_and(|cpu| !cpu.may_read(cx.waker())) {
            return Poll::Pending;
        }
        let Some(packet) = port.queue.pop_front() else {
            if !port.wakers.iter().any(|w| w.will_wake(cx.waker())) {
                port.wakers.push(cx.waker().clone());
            }
            return Poll::Pending;
        };
        port.cpu.iter().for_each(|cpu| cpu.charge_received(&packet.bytes));
        let len = packet.bytes.len().min(bufs[0].len());
        bufs[0][..len].copy_from_slice(&packet.bytes[..len]);
        meta[0] =
            RecvMeta { addr: packet.from, len, stride: len, ecn: packet.ecn, dst_ip: Some(self.addr.ip()) };
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.addr)
    }

    fn may_fragment(&self) -> bool {
        false
    }
}
