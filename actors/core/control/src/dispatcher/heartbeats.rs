//! Chooses each node's heartbeat period, so that the leader's load does not grow with the cluster.
//!
//! Gossip makes up for a long period: a node reports each neighbor that does not respond to it, and
//! the leader then asks that neighbor for a heartbeat at once.

use std::time::Duration;

use shoal_model::time_scale::TimeScale;
use shoal_model::{NodeId, Role, Timestamp};
use shoal_state::store::State;

use super::{Dispatcher, Message};

/// Contribution of each node beyond [`FREE_NODES`] to the workers' period. Clusters of up to 25 nodes
/// use the default period, and the leader of a large one receives about 100 heartbeats per second.
const PERIOD_PER_NODE: Duration = Duration::from_millis(10);
const FREE_NODES: usize = 10;
/// Minimum interval between heartbeat messages while keep-alive packets show that both hosts are up.
const MESSAGE_INTERVAL_MIN: Duration = Duration::from_secs(2);
/// Limit for that interval, unless the period is longer. A hung daemon is found after five of them.
const MESSAGE_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// Number of nodes at which the period reaches Docker Swarm's default of 5 s, and no longer grows.
const NODES_MAX: usize = 510;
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
        let nodes =
            u32::try_from(state.active_nodes(NODES_MAX).saturating_sub(FREE_NODES)).unwrap_or(u32::MAX);
        self.heartbeat.max(self.time_scale.of(PERIOD_PER_NODE.saturating_mul(nodes)))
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
