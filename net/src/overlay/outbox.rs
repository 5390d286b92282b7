//! Connects the queues for one node to the tasks that write its streams.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::queues::{Batch, Queues, STREAMS};
use crate::transport::Tx;
use crate::transport::stats::add;

/// Idle time after which a stream is closed.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// Counters of the tunnel to one node.
#[derive(Debug, Default)]
pub(super) struct PeerCounters {
    pub(super) packets_out: AtomicU64,
    pub(super) bytes_out: AtomicU64,
    pub(super) packets_in: AtomicU64,
    pub(super) bytes_in: AtomicU64,
    /// Packets dropped because the link was congested or the node was unreachable.
    pub(super) lost: AtomicU64,
}

pub(super) struct Outbox {
    /// QUIC takes this lock while it holds its own, so never call QUIC under it.
    queues: Mutex<Queues>,
    changed: [Notify; STREAMS],
    counters: Arc<PeerCounters>,
}

impl Outbox {
    pub(super) fn new(counters: Arc<PeerCounters>) -> Arc<Self> {
        Arc::new(Self { queues: Mutex::new(Queues::new()), changed: Default::default(), counters })
    }

    fn with_queues<T>(&self, change: impl FnOnce(&mut Queues) -> T) -> T {
        let mut queues = self.queues.lock();
        let result = change(&mut queues);
        add(&self.counters.lost, queues.take_dropped());
        result
    }

    pub(super) fn push(&self, now: Instant, flow: u32, packet: &[u8]) {
        // Cannot overflow, because the packet fit into the read buffer.
        let length = u32::try_from(packet.len()).unwrap_or_default();
        let framed = [&length.to_be_bytes(), packet].concat();

        let stream = self.with_queues(|queues| queues.push(now, flow, framed));
        self.changed[stream].notify_one();
    }

    pub(super) fn clear(&self, stream: usize) {
        self.with_queues(|queues| queues.clear(stream));
    }

    fn has_waiting(&self, stream: usize) -> bool {
        self.queues.lock().has_waiting(stream)
    }

    pub(super) async fn wait_for_packets(&self, stream: usize) {
        while !self.has_waiting(stream) {
            self.changed[stream].notified().await;
        }
    }

    /// Writes the packets of a queue until its stream is idle, or fails with the reason of its end.
    pub(super) async fn forward(self: &Arc<Self>, stream: usize, tx: &mut dyn Tx) -> Result<(), String> {
        // Checked first, so that packets wait for a new stream after the node's daemon has restarted.
        let stopped = tx.stopped();
        let result = tokio::select! {
            biased;
            () = stopped => Err("the stream was closed".to_owned()),
            result = self.write_until_idle(stream, tx) => result,
        };

        self.queues.lock().end_stream(stream);
        result
    }

    async fn write_until_idle(self: &Arc<Self>, stream: usize, tx: &mut dyn Tx) -> Result<(), String> {
        loop {
            // Reading the window locks the connection and allocates. Small flows fit into the reserve.
            self.write_share(stream, tx, 0).await?;
            if self.has_waiting(stream) {
                let window = tx.congestion_window();
                self.write_share(stream, tx, window).await?;
            }

            if timeout(IDLE_MAX, self.changed[stream].notified()).await.is_err() {
                return Ok(());
            }
        }
    }

    async fn write_share(
        self: &Arc<Self>,
        stream: usize,
        tx: &mut dyn Tx,
        window: usize,
    ) -> Result<(), String> {
        while let Some(batch) = self.with_queues(|queues| queues.take(Instant::now(), stream, window)) {
            add(&self.counters.packets_out, batch.packets());
            add(&self.counters.bytes_out, batch.bytes.len() as u64);
            tx.write(Bytes::from_owner(Unacknowledged { batch, outbox: Arc::clone(self) })).await?;
        }
        Ok(())
    }
}

/// QUIC keeps written data until it is acknowledged, so the drop of this value reports that.
struct Unacknowledged {
    batch: Batch,
    outbox: Arc<Outbox>,
}

impl AsRef<[u8]> for Unacknowledged {
    fn as_ref(&self) -> &[u8] {
        &self.batch.bytes
    }
}

impl Drop for Unacknowledged {
    fn drop(&mut self) {
        let mut queues = self.outbox.queues.lock();
        queues.acknowledge(&self.batch);

        if queues.has_waiting(self.batch.stream) {
            self.outbox.changed[self.batch.stream].notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::sync::mpsc::unbounded_channel;

    use super::*;

    #[tokio::test]
    async fn packets_for_a_closed_stream_wait_for_the_next_one() {
        let outbox = Outbox::new(Arc::default());
        outbox.push(Instant::now(), 0, b"packet");

        let (mut closed, _) = unbounded_channel::<Bytes>();
        outbox.forward(0, &mut closed).await.unwrap_err();

        let (mut open, mut received) = unbounded_channel::<Bytes>();
        assert_eq!(outbox.forward(0, &mut open).now_or_never(), None);
        assert_eq!(received.try_recv().unwrap(), b"\0\0\0\x06packet"[..]);
    }

    #[tokio::test]
    async fn bulk_flow_continues_beyond_the_reserve() {
        let outbox = Outbox::new(Arc::default());
        for _ in 0..4 {
            outbox.push(Instant::now(), 0, &vec![0; 64 << 10]);
        }

        let (mut tx, unacknowledged) = unbounded_channel::<Bytes>();
        assert_eq!(outbox.forward(0, &mut tx).now_or_never(), None);
        assert_eq!(unacknowledged.len(), 4);
    }
}
