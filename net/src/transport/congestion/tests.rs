//! Runs senders that always have data over a simulated bottleneck, in virtual time.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::window::{CongestionWindow, DELAY_FLOOR_PACKETS, Priority};

const MTU: u16 = 1_250;
const PACKET_BYTES: u64 = MTU as u64;
const MS: Duration = Duration::from_millis(1);

struct Sender {
    window: CongestionWindow,
    priority: Priority,
    in_flight: u64,
}

struct Packet {
    sender: usize,
    sent: Instant,
    reported: Instant,
    is_lost: bool,
}

struct Link {
    mbit: u32,
    round_trip: Duration,
    buffer: Duration,
    jitter: Duration,
    loss_percent: u32,
    senders: Vec<Sender>,
    packets: VecDeque<Packet>,
    now: Instant,
    idle_at: Instant,
    random: u32,
}

#[derive(Debug)]
struct Outcome {
    /// Each sender's part of the link's capacity.
    shares: Vec<f64>,
    p95_queue: Duration,
    lost_share: f64,
}

impl Link {
    fn new(mbit: u32, round_trip: Duration, first: Priority) -> Self {
        let now = Instant::now();
        let mut link = Self {
            mbit,
            round_trip,
            buffer: 500 * MS,
            jitter: Duration::ZERO,
            loss_percent: 0,
            senders: Vec::new(),
            packets: VecDeque::new(),
            now,
            idle_at: now,
            random: 1,
        };
        link.add(first);
        link
    }

    fn add(&mut self, priority: Priority) {
        self.senders.push(Sender { window: CongestionWindow::new(self.now, MTU), priority, in_flight: 0 });
    }

    fn percent(&mut self) -> u32 {
        self.random = self.random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        (self.random >> 16) % 100
    }

    fn packet_time(&self) -> Duration {
        Duration::from_micros(8 * PACKET_BYTES) / self.mbit
    }

    fn fill_window(&mut self, sender: usize) {
        while self.senders[sender].in_flight < self.senders[sender].window.bytes() {
            let is_lost = self.idle_at > self.now + self.buffer || self.percent() < self.loss_percent;
            if !is_lost {
                self.idle_at = self.idle_at.max(self.now) + self.packet_time();
            }

            let reported = self.idle_at.max(self.now) + self.round_trip + self.jitter * self.percent() / 100;
            self.packets.push_back(Packet { sender, sent: self.now, reported, is_lost });
            self.senders[sender].in_flight += PACKET_BYTES;
        }
    }

    fn run(&mut self, seconds: u32) -> Outcome {
        let end = self.now + 1_000 * seconds * MS;
        let packet_share = self.packet_time().as_secs_f64() / f64::from(seconds);
        let mut shares = vec![0.0; self.senders.len()];
        let mut lost_share = 0.0;
        let mut queues = Vec::new();

        while self.now < end {
            (0..self.senders.len()).for_each(|sender| self.fill_window(sender));
            queues.push(self.idle_at - self.now);

            let packet = self.packets.pop_front().unwrap();
            self.now = self.now.max(packet.reported);
            let sender = &mut self.senders[packet.sender];
            sender.in_flight -= PACKET_BYTES;
            if packet.is_lost {
                sender.window.lose(PACKET_BYTES);
                lost_share += packet_share;
            } else {
                sender.window.acknowledge(self.now, packet.sent, PACKET_BYTES);
                sender.window.update(self.now, sender.in_flight, sender.priority);
                shares[packet.sender] += packet_share;
            }
        }

        queues.sort_unstable();
        Outcome { shares, p95_queue: queues[queues.len() * 95 / 100], lost_share }
    }

    fn measure_after(&mut self, seconds: u32) -> Outcome {
        self.run(seconds);
        self.run(6)
    }
}

#[test]
fn lone_sender_fills_the_link_with_a_short_queue() {
    for priority in [Priority::Normal, Priority::Background] {
        for (mbit, round_trip, queue) in
            [(300, MS / 10, 4 * MS), (100, 20 * MS, 8 * MS), (20, 80 * MS, 40 * MS)]
        {
            let outcome = Link::new(mbit, round_trip, priority).measure_after(10);
            assert!(
                outcome.shares[0] > 0.93 && outcome.p95_queue < queue,
                "{priority:?} at {mbit}: {outcome:?}"
            );
        }
    }
}

#[test]
fn throughput_recovers_when_the_path_gets_longer() {
    for (priority, seconds) in [(Priority::Normal, 3), (Priority::Background, 8)] {
        let mut link = Link::new(100, MS / 10, priority);
        link.run(3);
        link.round_trip = 20 * MS;

        let outcome = link.measure_after(seconds);
        assert!(outcome.shares[0] > 0.9, "{priority:?}: {outcome:?}");
    }
}

#[test]
fn queue_drains_when_the_path_gets_slower_and_shorter() {
    let mut link = Link::new(200, 40 * MS, Priority::Normal);
    link.run(3);
    link.mbit = 50;
    link.round_trip = 5 * MS;

    let outcome = link.measure_after(5);
    assert!(outcome.shares[0] > 0.9 && outcome.p95_queue < 5 * MS, "{outcome:?}");
}

#[test]
fn random_loss_and_jitter_cost_little_throughput() {
    for priority in [Priority::Normal, Priority::Background] {
        let mut link = Link { jitter: 20 * MS, loss_percent: 1, ..Link::new(20, 70 * MS, priority) };
        let outcome = link.measure_after(10);
        assert!(outcome.shares[0] > 0.8, "{priority:?}: {outcome:?}");
    }
}

#[test]
fn loss_limits_the_window_if_the_link_has_no_buffer() {
    let outcome = Link { buffer: MS, ..Link::new(100, 40 * MS, Priority::Normal) }.measure_after(5);

    // Unlike QUIC, these senders do not pace, so their bursts overflow before the link is full.
    assert!(outcome.shares[0] > 0.6 && outcome.lost_share < 0.1, "{outcome:?}");
}

#[test]
fn background_sender_yields_whichever_starts_first() {
    for (order, normal) in
        [([Priority::Normal, Priority::Background], 0), ([Priority::Background, Priority::Normal], 1)]
    {
        let mut link = Link::new(100, 20 * MS, order[0]);
        link.run(3);
        link.add(order[1]);

        let outcome = link.measure_after(8);
        assert!(outcome.shares[normal] > 0.75 && outcome.shares[1 - normal] > 0.02, "{outcome:?}");
    }
}

#[test]
fn late_senders_neither_starve_others_nor_inflate_the_queue() {
    let mut link = Link::new(100, 20 * MS, Priority::Normal);
    for _ in 0..3 {
        link.run(3);
        link.add(Priority::Normal);
    }

    let outcome = link.measure_after(30);
    assert!(outcome.shares.iter().all(|share| *share > 0.1) && outcome.p95_queue < 20 * MS, "{outcome:?}");
}

#[test]
fn stalled_hosts_cannot_close_the_window() {
    for priority in [Priority::Normal, Priority::Background] {
        let mut now = Instant::now();
        let mut window = CongestionWindow::new(now, MTU);

        // The rare fast round trips make all others look like a queue.
        for step in 0..2_000 {
            let sent = now;
            now += if step % 40 == 0 { MS / 10 } else { 50 * MS };
            window.acknowledge(now, sent, window.bytes().min(1 << 20));
            window.update(now, 0, priority);

            assert!(window.bytes() >= u64::from(DELAY_FLOOR_PACKETS) * PACKET_BYTES, "{window:?}");
        }
    }
}

#[test]
fn unused_window_does_not_change() {
    let start = Instant::now();
    let mut window = CongestionWindow::new(start, MTU);
    let before = window.bytes();

    for step in 0..100 {
        let sent = start + 200 * step * MS;
        window.acknowledge(sent + step * MS, sent, PACKET_BYTES);
        window.update(sent + step * MS, 0, Priority::Normal);
    }
    assert_eq!(window.bytes(), before);
}
