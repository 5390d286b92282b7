//! The heartbeats of a node's session, and the detection of a silent leader.

use std::time::Duration;

use shoal_control::dispatcher::{USUAL_PERIOD, message_interval};
use shoal_model::time_scale::TimeScale;
use shoal_model::{NodeId, Role};
use shoal_net::runtime::timer_slots;
use shoal_net::{Endpoint, KeepAlive, PacketWatch};
use tokio::time::Instant;

/// Number of heartbeat periods without traffic after which the session is closed.
const MISSED_HEARTBEATS_MAX: u32 = 5;
const SILENCE_MIN: Duration = Duration::from_millis(1500);
/// Factor by which the part of the period above [`USUAL_PERIOD`] extends [`SILENCE_MIN`]. In a large
/// cluster, nodes should wait until a new leader calls them, which it does at its own pace.
const EXTENSION_FACTOR: u32 = 25;
const EXTENSION_MAX: Duration = Duration::from_secs(7);
/// Maximum interval between a manager's keep-alive packets. Their acknowledgements keep it from
/// starting an election, whatever the heartbeat period.
pub(super) const MANAGER_KEEP_ALIVE: Duration = Duration::from_millis(150);

pub(super) struct Heartbeat {
    endpoint: Endpoint,
    leader: NodeId,
    /// Whether the leader is this node, whose packets to itself prove nothing.
    is_local: bool,
    time_scale: TimeScale,
    keep_alive: Option<KeepAlive>,
    packets: PacketWatch,
    period: Duration,
    last_response: Instant,
    /// When the next heartbeat message is due.
    pub(super) next: Instant,
    /// When [`Self::is_leader_alive`] must be called.
    pub(super) deadline: Instant,
}

impl Heartbeat {
    pub(super) fn new(
        endpoint: Endpoint,
        leader: NodeId,
        keep_alive: Option<KeepAlive>,
        period_ms: u64,
        time_scale: TimeScale,
    ) -> Self {
        let (now, is_local) = (Instant::now(), endpoint.identity().is_some_and(|own| own.node_id == leader));
        let mut heartbeat = Self {
            endpoint,
            leader,
            is_local,
            time_scale,
            keep_alive,
            packets: PacketWatch::default(),
            period: Duration::ZERO,
            last_response: now,
            next: now,
            deadline: now,
        };
        heartbeat.set_period(period_ms);
        heartbeat
    }

    /// Applies the period that the leader has sent.
    pub(super) fn set_period(&mut self, period_ms: u64) {
        self.period = Duration::from_millis(period_ms.clamp(50, 60_000));
        self.next = self.next.min(Instant::now() + self.message_interval());
        self.record_message();
        let Some(keep_alive) = &self.keep_alive else { return };
        let is_manager = self.endpoint.identity().is_some_and(|own| own.role == Role::Manager);
        keep_alive.set_interval(match (self.is_local, is_manager) {
            (true, _) => self.message_interval(),
            (false, true) => self.period.min(self.time_scale.of(MANAGER_KEEP_ALIVE)),
            (false, false) => self.period,
        });
    }

    fn message_interval(&self) -> Duration {
        if self.keep_alive.is_some() { message_interval(self.period, self.time_scale) } else { self.period }
    }

    fn silence_max(&self) -> Duration {
        let excess = self.period.saturating_sub(self.time_scale.of(USUAL_PERIOD));
        let extension = (excess * EXTENSION_FACTOR).min(self.time_scale.of(EXTENSION_MAX));
        (self.period * MISSED_HEARTBEATS_MAX).max(self.time_scale.of(SILENCE_MIN) + extension)
    }

    pub(super) fn record_sent(&mut self) {
        self.next = timer_slots::end_of(self.message_interval());
    }

    /// Records any message from the leader.
    pub(super) fn record_message(&mut self) {
        self.last_response = Instant::now();
        self.deadline = self.last_response + self.silence_max();
    }

    /// Returns whether the leader's packets still arrive, and if so, moves the deadline. Packets only
    /// count while the leader also responds to heartbeat messages.
    pub(super) fn is_leader_alive(&mut self) -> bool {
        let now = Instant::now();
        let is_responding = now < self.last_response + self.message_interval() * MISSED_HEARTBEATS_MAX;
        let last_packet = match self.keep_alive.is_some() && is_responding {
            true if self.is_local => Some(now),
            true => self.endpoint.heard(&mut self.packets).get(&self.leader).copied(),
            false => None,
        };
        self.deadline = last_packet.map_or(now, |at| at + self.silence_max());
        self.deadline > now
    }
}
