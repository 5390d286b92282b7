//! A congestion window that keeps the queue at the bottleneck short.
//!
//! As in FAST TCP (Wei et al., 2006), each round scales the window by the ratio of the intended
//! round trip to the measured one. As in CoDel (RFC 8289), only a round's shortest round trip
//! counts, so that jitter does not look like a queue. As in BBR, the sender regularly drains its
//! queue to measure the empty path, and tolerates a few percent of random loss.

use std::time::{Duration, Instant};

pub(super) const INITIAL_BYTES: u64 = 128 << 10;
/// Delay never reduces the window below this. The receiver must acknowledge fewer packets at once.
pub(super) const DELAY_FLOOR_PACKETS: u32 = 20;
const LOSS_FLOOR_PACKETS: f64 = 4.0;
/// Added in each round, so that competing windows converge.
const INCREASE_PACKETS: f64 = 2.0;
/// The growth in a round after congestion, which is also the tolerated share of lost bytes.
const GROWTH_MIN: f64 = 0.04;
const GROWTH_MAX: f64 = 1.0;
/// The response to explicit congestion notification, from RFC 8511.
const MARKED_FACTOR: f64 = 0.85;
const TARGET_MIN: Duration = Duration::from_micros(300);
const SAMPLE_TIME_MIN: Duration = Duration::from_millis(1);
const SAMPLE_TIME_MAX: Duration = Duration::from_millis(20);
const DRAIN_SAMPLE_TIME: Duration = Duration::from_millis(5);

/// How a connection competes with others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Priority {
    Normal,
    /// Accepts a shorter queue, and so yields to a normal connection that fills the link.
    Background,
}

impl Priority {
    /// Returns the intended queuing delay on a path with the round trip `base`.
    fn target(self, base: Duration) -> Duration {
        let normal = (base / 4).max(TARGET_MIN);
        match self {
            Self::Normal => normal,
            Self::Background => normal / 2,
        }
    }

    /// Returns for how long a round samples. A lower target needs a longer filter against noise.
    fn sample_time(self, base: Duration) -> Duration {
        let normal = base.clamp(SAMPLE_TIME_MIN, SAMPLE_TIME_MAX);
        match self {
            Self::Normal => normal,
            Self::Background => 5 * normal,
        }
    }

    /// The background interval is longer, so that it includes the drain of a normal connection.
    fn drain_interval(self) -> Duration {
        match self {
            Self::Normal => Duration::from_secs(2),
            Self::Background => Duration::from_secs(3),
        }
    }
}

/// The observations since the window last changed.
#[derive(Debug, Clone)]
struct Round {
    start: Instant,
    /// When the newest acknowledged packet was sent.
    newest: Instant,
    shortest: Duration,
    acknowledged: u64,
    lost: u64,
    peak_in_flight: u64,
    is_marked: bool,
}

impl Round {
    fn new(start: Instant) -> Self {
        Self {
            start,
            newest: start,
            shortest: Duration::MAX,
            acknowledged: 0,
            lost: 0,
            peak_in_flight: 0,
            is_marked: false,
        }
    }
}

/// The estimate of the round trip without this connection's queue.
#[derive(Debug, Clone)]
struct Base {
    round_trip: Duration,
    since: Instant,
    /// The shortest round trip after `since`, which is the next estimate.
    next: Duration,
}

impl Base {
    fn new(round_trip: Duration, since: Instant) -> Self {
        Self { round_trip, since, next: Duration::MAX }
    }

    fn observe(&mut self, round_trip: Duration, now: Instant) {
        self.next = self.next.min(round_trip);
        if round_trip < self.round_trip {
            self.renew(now);
        }
    }

    fn renew(&mut self, now: Instant) {
        *self = Self::new(self.next, now);
    }
}

#[derive(Debug, Clone)]
pub(super) struct CongestionWindow {
    bytes: f64,
    packet_bytes: f64,
    growth: f64,
    /// The window when the delay last met its target.
    uncongested_bytes: f64,
    /// The reduced window of a round that drains the queue.
    drain_bytes: Option<f64>,
    /// The bytes of the acknowledgement that is being processed.
    just_acknowledged: u64,
    base: Base,
    round: Round,
}

impl CongestionWindow {
    pub(super) fn new(now: Instant, mtu: u16) -> Self {
        Self {
            bytes: INITIAL_BYTES as f64,
            packet_bytes: mtu.into(),
            growth: GROWTH_MAX,
            uncongested_bytes: INITIAL_BYTES as f64,
            drain_bytes: None,
            just_acknowledged: 0,
            base: Base::new(Duration::MAX, now),
            round: Round::new(now),
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.drain_bytes.unwrap_or(self.bytes).max(LOSS_FLOOR_PACKETS * self.packet_bytes) as u64
    }

    pub(super) fn set_mtu(&mut self, mtu: u16) {
        self.packet_bytes = mtu.into();
    }

    pub(super) fn acknowledge(&mut self, now: Instant, sent: Instant, bytes: u64) {
        self.just_acknowledged += bytes;
        self.round.acknowledged += bytes;

        if sent >= self.round.start {
            self.round.newest = self.round.newest.max(sent);
            self.round.shortest = self.round.shortest.min((now - sent).max(Duration::from_micros(1)));
        }
    }

    pub(super) fn lose(&mut self, bytes: u64) {
        self.round.lost += bytes;
    }

    /// Records an explicit congestion notification.
    pub(super) fn mark(&mut self) {
        self.round.is_marked = true;
    }

    /// Starts again from a small window, after the path has delivered nothing for a while.
    pub(super) fn restart(&mut self, now: Instant) {
        self.bytes = self.delay_floor();
        self.drain_bytes = None;
        self.round = Round::new(now);
    }

    /// Must be called after the packets of each acknowledgement, with the bytes still in flight.
    pub(super) fn update(&mut self, now: Instant, in_flight: u64, priority: Priority) {
        let in_flight = in_flight + std::mem::take(&mut self.just_acknowledged);
        self.round.peak_in_flight = self.round.peak_in_flight.max(in_flight);

        let sample_time = match self.drain_bytes {
            Some(_) => DRAIN_SAMPLE_TIME,
            None => priority.sample_time(self.base.round_trip),
        };
        if self.round.newest < self.round.start + sample_time {
            return;
        }
        let round = std::mem::replace(&mut self.round, Round::new(now));

        if self.drain_bytes.take().is_some() {
            self.base = Base::new(self.base.next.min(round.shortest), now);
            self.uncongested_bytes = self.bytes;
            return;
        }

        self.base.observe(round.shortest, now);
        let is_expired = now - self.base.since >= priority.drain_interval();

        // An application-limited sender does not cause the delay, so its window is kept.
        let is_used = round.peak_in_flight >= self.bytes() / 2;
        if is_used {
            self.follow_delay(&round, priority);
        }
        self.follow_loss(&round);

        // If halving has not helped, the path has changed or the queue belongs to someone else.
        let is_starved = priority == Priority::Normal && self.bytes < self.uncongested_bytes / 2.0;
        if is_used && is_starved {
            self.base.next = round.shortest;
            self.start_drain(&round);
        } else if is_used && is_expired {
            self.start_drain(&round);
        } else if is_expired {
            self.base.renew(now);
        }
    }

    fn follow_delay(&mut self, round: &Round, priority: Priority) {
        let base = self.base.round_trip;
        let target = priority.target(base);
        let queued = round.shortest.saturating_sub(base);
        if queued <= target {
            self.uncongested_bytes = self.bytes;
        }

        let factor = if queued < target / 2 && round.lost == 0 && !round.is_marked {
            self.growth = (2.0 * self.growth).min(GROWTH_MAX);
            1.0 + self.growth
        } else {
            // Only half of the correction is applied, because its effect shows a round later.
            self.growth = GROWTH_MIN;
            (base + target).div_duration_f64(round.shortest).midpoint(1.0).min(1.0 + GROWTH_MIN)
        };

        self.bytes = (self.bytes * factor).max(self.delay_floor()) + INCREASE_PACKETS * self.packet_bytes;
    }

    fn follow_loss(&mut self, round: &Round) {
        let lost = round.lost as f64;
        let share = lost / (lost + round.acknowledged as f64).max(1.0);
        self.bytes -= (self.bytes * share).min(lost);

        if round.is_marked {
            self.bytes *= MARKED_FACTOR;
        }
    }

    /// Reduces the window to half of the bandwidth-delay product for one round.
    fn start_drain(&mut self, round: &Round) {
        let on_path = self.bytes * self.base.round_trip.div_duration_f64(round.shortest);
        self.drain_bytes = Some((on_path / 2.0).max(self.delay_floor()));
    }

    fn delay_floor(&self) -> f64 {
        self.bytes.min(f64::from(DELAY_FLOOR_PACKETS) * self.packet_bytes)
    }
}
