//! Chooses each node's heartbeat period, so that the leader's load does not grow with the cluster.
//!
//! Gossip makes up for a long period: a node reports each neighbor that does not respond to it, and
//! the leader then asks that neighbor for a heartbeat at once.

use std::time::Duration;

use shoal_model::cluster_size::PerNode;
use shoal_model::time_scale::TimeScale;
use shoal_model::{NodeId, Role, Timestamp};
use shoal_state::store::State;

use super::{Dispatcher, Message};

/// The default heartbeat period of a small cluster.
pub const USUAL_PERIOD: Duration = Duration::from_millis(150);
/// Time that is added to the workers' period, so that the leader receives about 100 heartbeats per
/// second. The longest period is Docker Swarm's default of 5 s.
const PERIOD_GROWTH: PerNode = PerNode { step: Duration::from_millis(10), max: Duration::from_millis(4_850) };
/// Minimum interval between heartbeat messages while keep-alive packets show that both hosts are up.
const MESSAGE_INTERVAL_MIN: Duration = Duration::from_secs(2);
/// Limit for that interval, unless the period is longer. A hung daemon is found after five of them.
const MESSAGE_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// Minimum time between two reports of unresponsive neighbors from one node.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of neighbors per report. A node contacts five per gossip round at most.
const SUSPECTS_MAX: usize = 5;

/// Returns the longest interval between a node's heartbeat messages. If its transport sends a
/// keep-alive packet every `period`, the messages only show that its actors are running.
#[must_use]
pub fn message_interval(period: Duration, time_scale: TimeScale) -> Duration {
    let (least, most) = time_scale.both((MESSAGE_INTERVAL_MIN, MESSAGE_INTERVAL_MAX));
    period.saturating_mul(4).clamp(least, most).max(period)
}

impl Dispatcher {
    /// Returns the heartbeat period of a node. That of a manager does not depend on the cluster's
    /// size.
    #[must_use]
    pub fn heartbeat_period(&self, state: &State, node: NodeId) -> Duration {
        if state.node(node).is_some_and(|it| it.spec.role == Role::Manager || it.manager.is_some()) {
            return self.heartbeat;
        }
        match PERIOD_GROWTH.at(state.active_nodes(PERIOD_GROWTH.nodes_max())) {
            Duration::ZERO => self.heartbeat,
            growth => self.heartbeat.max(self.time_scale.of(USUAL_PERIOD + growth)),
        }
    }

    /// Makes the failure detector expect the node's current period, and returns that period.
    pub(super) fn renew_period(&mut self, state: &State, node: NodeId) -> Duration {
        let period = self.heartbeat_period(state, node);
        self.detector.set_period(node, period);
        if let Some(session) = self.sessions.get_mut(&node) {
            session.period = period;
        }
        period
    }

    /// Sends a node its current period.
    pub(super) fn send_period(&mut self, state: &State, node: NodeId) {
        let period = self.renew_period(state, node);
        self.send(node, Message::Heartbeat(period));
    }

    /// Pings the nodes that did not respond to the gossip of `reporter`.
    pub(super) fn check_suspects(&mut self, reporter: NodeId, suspects: &[NodeId], now: Timestamp) {
        let Some(session) = self.sessions.get_mut(&reporter) else { return };
        let interval = self.time_scale.of(REPORT_INTERVAL);
        if session.suspected_at.is_some_and(|at| at <= now && now.since(at) < interval) {
            return;
        }
        session.suspected_at = Some(now);
        for &node in suspects.iter().take(SUSPECTS_MAX) {
            if self.sessions.contains_key(&node) && self.detector.expect_response(node, now) {
                self.send(node, Message::Ping);
            }
        }
    }
}
