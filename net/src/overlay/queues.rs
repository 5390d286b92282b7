//! Fair queuing of the packets for one node, in the manner of FQ-CoDel (RFC 8290).
//!
//! Each queue feeds one stream, and QUIC serves the streams in turn. A stream gets only as much as
//! QUIC can send soon, so the backlog stays here, where it can be dropped. A flow moves to the
//! shortest queue whenever all of its packets are acknowledged, which keeps them in order.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::codel::Codel;

/// The number of queues and streams. Version 0.3 accepts twice as many.
pub(super) const STREAMS: usize = 16;
const FLOWS: usize = 512;
/// The limit for all waiting packets.
const WAITING_BYTES_MAX: usize = 8 << 20;
/// Older packets are dropped. CoDel is too slow for an outage, or for a sender that ignores loss.
const AGE_MAX: Duration = Duration::from_secs(2);
/// A queue is busy if it has more bytes that are waiting or unacknowledged.
const BUSY_BYTES: usize = 16 << 10;
/// The unacknowledged bytes that a stream may have beyond its share of the congestion window.
const RESERVE_BYTES: usize = 32 << 10;
/// All shares stay below QUIC's send buffer, which would block every stream.
const SHARED_BYTES_MAX: usize = 8 << 20;
/// Small packets are joined up to this size. Larger ones are sent without a copy.
const BATCH_BYTES: usize = 16 << 10;
/// CoDel spares a flow with no more packets, because it has not caused the delay.
const SPARSE_PACKETS: u32 = 3;

/// The flows whose hashes collide.
#[derive(Debug, Clone, Default)]
struct Flow {
    stream: usize,
    /// The number of packets that are waiting or unacknowledged.
    pending: u32,
}

#[derive(Debug)]
struct Packet {
    flow: usize,
    arrived: Instant,
    bytes: Vec<u8>,
}

#[derive(Debug, Default)]
struct Queue {
    waiting: VecDeque<Packet>,
    waiting_bytes: usize,
    unacknowledged_bytes: usize,
    /// Counts the lost streams, whose batches may be released at any time or never.
    generation: u64,
    codel: Codel,
}

impl Queue {
    fn backlog(&self) -> usize {
        self.waiting_bytes + self.unacknowledged_bytes
    }

    fn pop(&mut self) -> Option<Packet> {
        self.waiting.pop_front().inspect(|packet| self.waiting_bytes -= packet.bytes.len())
    }
}

/// Packets for one write to a stream. It must be returned with [`Queues::acknowledge`].
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) stream: usize,
    pub(super) bytes: Vec<u8>,
    flows: Vec<usize>,
    generation: u64,
}

impl Batch {
    pub(super) fn packets(&self) -> u64 {
        self.flows.len() as u64
    }

    fn has_room_for(&self, packet: &Packet) -> bool {
        self.bytes.is_empty() || self.bytes.len() + packet.bytes.len() <= BATCH_BYTES
    }

    fn append(&mut self, mut packet: Packet) {
        self.flows.push(packet.flow);
        if self.bytes.is_empty() {
            self.bytes = packet.bytes;
        } else {
            self.bytes.append(&mut packet.bytes);
        }
    }
}

#[derive(Debug)]
pub(super) struct Queues {
    queues: [Queue; STREAMS],
    flows: Vec<Flow>,
    dropped: u64,
}

impl Queues {
    pub(super) fn new() -> Self {
        Self { queues: Default::default(), flows: vec![Flow::default(); FLOWS], dropped: 0 }
    }

    /// Queues a packet, and returns its stream. Above the limit, the longest queue loses its oldest.
    pub(super) fn push(&mut self, now: Instant, flow_hash: u32, bytes: Vec<u8>) -> usize {
        let flow = flow_hash as usize % FLOWS;
        let stream = self.stream_for(&self.flows[flow]);
        self.flows[flow].stream = stream;
        self.flows[flow].pending += 1;
        self.expire(now, stream);

        let queue = &mut self.queues[stream];
        queue.waiting_bytes += bytes.len();
        queue.waiting.push_back(Packet { flow, arrived: now, bytes });

        while self.queues.iter().map(|queue| queue.waiting_bytes).sum::<usize>() > WAITING_BYTES_MAX
            && let Some(packet) =
                self.queues.iter_mut().max_by_key(|it| it.waiting_bytes).and_then(Queue::pop)
        {
            self.discard(&packet);
        }
        stream
    }

    fn stream_for(&self, flow: &Flow) -> usize {
        if flow.pending > 0 {
            return flow.stream;
        }
        (0..STREAMS).min_by_key(|stream| self.queues[*stream].backlog()).unwrap_or(flow.stream)
    }

    pub(super) fn has_waiting(&self, stream: usize) -> bool {
        !self.queues[stream].waiting.is_empty()
    }

    /// Returns the next packets of a stream, unless it has used its share of the congestion window.
    pub(super) fn take(&mut self, now: Instant, stream: usize, window_bytes: usize) -> Option<Batch> {
        self.expire(now, stream);

        // The second window lets a stream continue while a lost packet is sent again.
        let shared = window_bytes.saturating_mul(2).min(SHARED_BYTES_MAX);
        let busy = self.queues.iter().filter(|queue| queue.backlog() > BUSY_BYTES).count();
        if self.queues[stream].unacknowledged_bytes >= shared / busy.max(1) + RESERVE_BYTES {
            return None;
        }

        let generation = self.queues[stream].generation;
        let mut batch = Batch { stream, bytes: Vec::new(), flows: Vec::new(), generation };
        while self.queues[stream].waiting.front().is_some_and(|packet| batch.has_room_for(packet))
            && let Some(packet) = self.queues[stream].pop()
        {
            if self.is_overdue(now, stream, &packet) {
                self.discard(&packet);
            } else {
                batch.append(packet);
            }
        }

        self.queues[stream].unacknowledged_bytes += batch.bytes.len();
        (batch.packets() > 0).then_some(batch)
    }

    fn expire(&mut self, now: Instant, stream: usize) {
        while self.queues[stream].waiting.front().is_some_and(|packet| now - packet.arrived > AGE_MAX)
            && let Some(packet) = self.queues[stream].pop()
        {
            self.discard(&packet);
        }
    }

    fn is_overdue(&mut self, now: Instant, stream: usize, packet: &Packet) -> bool {
        let queue = &mut self.queues[stream];
        if queue.waiting_bytes <= BUSY_BYTES {
            return queue.codel.drops(now, Duration::ZERO);
        }
        self.flows[packet.flow].pending > SPARSE_PACKETS && queue.codel.drops(now, now - packet.arrived)
    }

    fn discard(&mut self, packet: &Packet) {
        self.flows[packet.flow].pending -= 1;
        self.dropped += 1;
    }

    pub(super) fn acknowledge(&mut self, batch: &Batch) {
        for flow in &batch.flows {
            self.flows[*flow].pending -= 1;
        }

        let queue = &mut self.queues[batch.stream];
        if queue.generation == batch.generation {
            queue.unacknowledged_bytes -= batch.bytes.len();
        }
    }

    /// Stops waiting for the acknowledgements of a stream that has ended.
    pub(super) fn end_stream(&mut self, stream: usize) {
        let queue = &mut self.queues[stream];
        queue.generation += 1;
        queue.unacknowledged_bytes = 0;
        queue.waiting.shrink_to_fit();
    }

    /// Drops the waiting packets of a stream.
    pub(super) fn clear(&mut self, stream: usize) {
        while let Some(packet) = self.queues[stream].pop() {
            self.discard(&packet);
        }
    }

    /// Returns the number of packets that were dropped since the previous call.
    pub(super) fn take_dropped(&mut self) -> u64 {
        std::mem::take(&mut self.dropped)
    }
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use proptest::prelude::*;

    use super::*;

    const LARGE: usize = 64 << 10;

    fn with_bulk_flow(now: Instant, packets: usize) -> Queues {
        let mut queues = Queues::new();
        for _ in 0..packets {
            assert_eq!(queues.push(now, 0, vec![0; LARGE]), 0);
        }
        queues
    }

    #[test]
    fn small_flow_passes_a_stream_that_has_used_its_share() {
        let now = Instant::now();
        let mut queues = with_bulk_flow(now, 10);
        let sent = Vec::from_iter(from_fn(|| queues.take(now, 0, LARGE)));
        assert_eq!(sent.len(), 3);

        let stream = queues.push(now, 1, vec![1; 100]);
        assert_eq!(queues.take(now, stream, LARGE).unwrap().bytes, [1; 100]);

        queues.acknowledge(&sent[0]);
        assert_eq!(from_fn(|| queues.take(now, 0, LARGE)).count(), 1);
    }

    #[test]
    fn new_flow_avoids_the_streams_of_steady_ones() {
        let mut queues = Queues::new();
        let streams = (0..STREAMS as u32).map(|flow| queues.push(Instant::now(), 16 * flow, vec![0; 100]));
        assert!(streams.eq(0..STREAMS));
    }

    #[test]
    fn overflow_drops_from_the_longest_queue() {
        let now = Instant::now();
        let mut queues = with_bulk_flow(now, WAITING_BYTES_MAX / LARGE);

        let stream = queues.push(now, 1, vec![1; 100]);
        assert_eq!(queues.take_dropped(), 1);
        assert!(stream != 0 && queues.has_waiting(stream));
    }

    #[test]
    fn standing_queue_loses_packets_but_a_burst_does_not() {
        for (pause_ms, loses) in [(1, false), (20, true)] {
            let mut now = Instant::now();
            let mut queues = with_bulk_flow(now, 50);
            while let Some(batch) = queues.take(now, 0, LARGE) {
                queues.acknowledge(&batch);
                now += Duration::from_millis(pause_ms);
            }
            assert_eq!(queues.take_dropped() > 0, loses);
        }
    }

    #[test]
    fn old_packets_expire_whether_or_not_the_stream_is_written() {
        let start = Instant::now();
        let mut queues = with_bulk_flow(start, 10);

        queues.push(start + 2 * AGE_MAX, 0, vec![1]);
        assert_eq!(queues.take_dropped(), 10);

        queues.push(start + 3 * AGE_MAX, 0, vec![2]);
        assert_eq!(queues.take(start + 4 * AGE_MAX, 0, LARGE).unwrap().bytes, [2]);
    }

    #[test]
    fn new_stream_ignores_the_batches_of_a_lost_one() {
        let now = Instant::now();
        let mut queues = with_bulk_flow(now, 10);
        let lost = queues.take(now, 0, 0).unwrap();

        queues.end_stream(0);
        assert!(queues.take(now, 0, 0).is_some());

        queues.acknowledge(&lost);
        assert!(queues.take(now, 0, 0).is_none());
    }

    proptest! {
        #[test]
        fn packets_of_a_flow_arrive_in_order_whichever_stream_is_faster(
            steps in prop::collection::vec((0..3u8, 0..4usize, any::<bool>()), 0..200),
        ) {
            let now = Instant::now();
            let mut queues = Queues::new();
            let mut streams: [VecDeque<Batch>; STREAMS] = Default::default();
            let mut expected: [VecDeque<u8>; 4] = Default::default();

            for (number, (action, index, is_large)) in (0..).zip(steps) {
                match action {
                    0 => {
                        let length = if is_large { 2 * BATCH_BYTES } else { BATCH_BYTES };
                        queues.push(now, index as u32, vec![number; length]);
                        expected[index].push_back(number);
                    }
                    1 => streams[index].extend(queues.take(now, index, LARGE)),
                    _ => {
                        let Some(batch) = streams[index].pop_front() else { continue };
                        let flow = batch.flows[0];
                        prop_assert_eq!(expected[flow].pop_front(), Some(batch.bytes[0]));
                        queues.acknowledge(&batch);
                    }
                }
            }
        }
    }
}
