//! Tracks when the last packet arrived from each connection's peer.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::time::Instant;

#[derive(Debug)]
struct Known {
    /// Number of connections to this address.
    connections: usize,
    last: Instant,
}

/// Last packet arrival times by source address.
///
/// Source addresses can be spoofed, so an arrival time is only meaningful if authenticated data has
/// also arrived. That data arrived no later than the recorded time, so the time gives a lower bound
/// on the data's age.
#[derive(Debug, Default)]
pub(crate) struct Arrivals(Mutex<BTreeMap<SocketAddr, Known>>);

impl Arrivals {
    fn record_arrivals<'a>(&self, packets: impl Iterator<Item = &'a RecvMeta>) {
        let (mut known, mut before) = (self.0.lock(), None);
        for from in packets.map(|packet| packet.addr) {
            if before != Some(from)
                && let Some(known) = known.get_mut(&from)
            {
                known.last = Instant::now();
            }
            before = Some(from);
        }
    }
}

/// A handle that tracks the last packet from an address until it is dropped.
#[derive(Debug)]
pub(crate) struct Arrival {
    all: Arc<Arrivals>,
    from: SocketAddr,
}

impl Arrival {
    /// Starts tracking `from`, recording a packet at the current time.
    pub(crate) fn of(all: &Arc<Arrivals>, from: SocketAddr) -> Self {
        let now = Instant::now();
        let mut known = all.0.lock();
        let known = known.entry(from).or_insert(Known { connections: 0, last: now });
        known.connections += 1;
        known.last = now;
        Self { all: Arc::clone(all), from }
    }

    /// Returns the time of the last packet, or `None` if `remote` is no longer the tracked address.
    pub(crate) fn last(&self, remote: SocketAddr) -> Option<Instant> {
        if remote != self.from {
            return None;
        }
        self.all.0.lock().get(&self.from).map(|known| known.last)
    }
}

impl Drop for Arrival {
    fn drop(&mut self) {
        let mut all = self.all.0.lock();
        if let Some(known) = all.get_mut(&self.from) {
            known.connections -= 1;
            if known.connections == 0 {
                all.remove(&self.from);
            }
        }
    }
}

/// A socket wrapper that records packet arrival times.
pub(crate) struct ArrivalSocket {
    pub(crate) socket: Arc<dyn AsyncUdpSocket>,
    pub(crate) arrivals: Arc<Arrivals>,
}

impl fmt::Debug for ArrivalSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.socket.fmt(f)
    }
}

impl AsyncUdpSocket for ArrivalSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.socket).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.socket.try_send(transmit)
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let received = self.socket.poll_recv(cx, bufs, meta);
        if let Poll::Ready(Ok(count)) = &received {
            self.arrivals.record_arrivals(meta.iter().take(*count));
        }
        received
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.socket.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.socket.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.socket.may_fragment()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn address_is_tracked_only_while_connected() {
        let (all, started_at) = (Arc::new(Arrivals::default()), Instant::now());
        let from = |port| SocketAddr::from(([10, 0, 0, 1], port));
        let packets = |ports: &[u16]| -> Vec<RecvMeta> {
            ports.iter().map(|port| RecvMeta { addr: from(*port), ..RecvMeta::default() }).collect()
        };
        let (one, again) = (Arrival::of(&all, from(1)), Arrival::of(&all, from(1)));
        let other = Arrival::of(&all, from(2));
        tokio::time::advance(Duration::from_secs(1)).await;
        all.record_arrivals(packets(&[1, 1, 3]).iter());
        assert_eq!(one.last(from(1)), Some(started_at + Duration::from_secs(1)));
        assert_eq!((other.last(from(2)), other.last(from(1))), (Some(started_at), None));
        drop(one);
        assert!(again.last(from(1)).is_some());
        drop((again, other));
        assert!(all.0.lock().is_empty(), "unauthenticated peers should not be recorded");
    }
}
