//! The leader's failure detector. Computes a verdict (up, unreachable or down) for each node from
//! timestamped heartbeats and peer probe results.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use shoal_faults::{Bug, is_injected};
use shoal_model::time_scale::TimeScale;
use shoal_model::{NodeId, Timestamp};

use super::margin::{Margin, OVERDUE_WINDOW};

/// Time that a node has to return after announcing a shutdown, before it is declared down.
pub const RESTART_MAX: Duration = Duration::from_secs(10);

/// Timeouts of the failure detector.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DetectorConfig {
    /// The cluster's heartbeat period.
    pub period: Duration,
    pub time_scale: TimeScale,
    /// Time without a message after which a node is declared down, unless peers can reach it.
    pub silence: Duration,
    /// Time without a message after which a node that peers can reach is declared unreachable.
    pub unreachable: Duration,
    /// Time without a message after which a node is declared down even if up to half of the probe
    /// results are outstanding.
    pub no_response_timeout: Duration,
    /// Extra time for a node to open a session with a new leader.
    pub grace: Duration,
    /// Extra time for a newly joined node to open its first session.
    pub newly_joined: Duration,
    /// Time without a message after which a node is suspected and peers probe it. If all nodes are
    /// overdue at once, the leader may be isolated.
    pub overdue: Duration,
    /// Timeout for a peer's probe of a suspected node.
    pub probe_timeout: Duration,
    /// Time that a leader waits before declaring nodes down while it reaches no other node, or gets
    /// too few probe results.
    pub alone: Duration,
    /// Time that a node has to return after announcing a shutdown. Its containers keep running
    /// meanwhile.
    pub restart: Duration,
    /// Minimum delay of a timer tick at which the leader is considered starved of CPU time.
    pub starved: Duration,
}

impl DetectorConfig {
    /// Derives the timeouts from the heartbeat period.
    #[must_use]
    pub fn for_heartbeat(period: Duration, time_scale: TimeScale) -> Self {
        // The period is user-configured and may be arbitrarily large, so saturate.
        let silence = period.saturating_mul(3).max(time_scale.of(Duration::from_millis(500)));
        Self {
            period,
            time_scale,
            silence,
            unreachable: silence.saturating_mul(2),
            no_response_timeout: silence.saturating_add(silence / 2),
            grace: silence.saturating_mul(2),
            newly_joined: time_scale.of(Duration::from_secs(10)),
            overdue: silence / 2,
            probe_timeout: silence / 5 * 2,
            alone: time_scale.of(Duration::from_secs(10)),
            restart: time_scale.of(RESTART_MAX),
            starved: time_scale.of(Duration::from_millis(250)),
        }
    }
}

/// Results of the probes that other nodes sent to a suspected node on the leader's behalf.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PeerReport {
    /// Number of peers asked to probe the node.
    pub asked: u32,
    /// Number of peers that have not reported yet.
    pub open: u32,
    /// Number of peers that reached the node.
    pub reached_by: u32,
    /// Whether the node's first probe round waits for the rounds of other nodes.
    pub is_queued: bool,
}

impl PeerReport {
    /// Returns whether more than half of the results are outstanding. That shows that the leader or
    /// the peers are slow, and says nothing about the node.
    pub(super) const fn lacks_results(self) -> bool {
        self.open * 2 > self.asked
    }
}

/// The detector's verdict on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Up,
    /// The leader has lost contact, but peers reach the node or it is restarting. Its tasks are
    /// kept.
    Unreachable,
    /// Neither the leader nor its peers can reach the node.
    Down,
}

#[derive(Debug, Clone)]
struct MonitoredNode {
    last_seen: Timestamp,
    /// Extra time for the node to open its session. Zero once it is open.
    grace: Duration,
    /// Extra silence that is normal for the node, because its heartbeat period is longer than the
    /// cluster's.
    usual_gap: Duration,
    /// The part of `usual_gap` that applies until the next message. Shorter after a ping.
    gap: Duration,
    /// When the node last became overdue.
    overdue_at: Option<Timestamp>,
    peer_report: PeerReport,
    /// When the node's first probe round last had to wait for its turn.
    queued_at: Timestamp,
    /// The node announced a shutdown and has not opened a new session yet.
    stopped: bool,
    /// The node was declared down and has sent nothing since.
    down: bool,
}

/// The reason for a verdict. `Display` gives the user-facing text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VerdictReason {
    Heard,
    /// The node announced a shutdown. Its tasks are kept for this duration.
    Stopped(Duration),
    /// The node was declared down and has not opened a session since.
    NotReconnected,
    /// The session has been silent for this duration, with these probe results.
    Silent(Duration, PeerReport),
}

impl fmt::Display for VerdictReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Heard => f.write_str("session is active"),
            Self::Stopped(time) => {
                write!(f, "node was stopped: its tasks are kept if it returns within {time:?}")
            }
            Self::NotReconnected => f.write_str("node has not reconnected since its heartbeats stopped"),
            Self::Silent(silence, PeerReport { asked, reached_by, .. }) => {
                write!(f, "no heartbeat for {} ms, ", silence.as_millis())?;
                match (reached_by, asked) {
                    (_, 0) => f.write_str("and no other node is available to probe it"),
                    (0, asked) => write!(f, "and unreachable from all {asked} probing nodes"),
                    (reached_by, asked) => {
                        write!(f, "but reachable from {reached_by} of {asked} probing nodes")
                    }
                }
            }
        }
    }
}

/// Monitors all nodes for the leader, including the leader's own session.
#[derive(Debug, Clone)]
pub struct Detector {
    config: DetectorConfig,
    nodes: BTreeMap<NodeId, MonitoredNode>,
    ticked: Timestamp,
    /// When the leader was last isolated or without a manager majority. Silence before then does
    /// not count.
    isolated: Timestamp,
    /// Whether the leader is in contact with a majority of the managers.
    majority: bool,
    /// When an expected node last opened its first session.
    arrived_at: Timestamp,
    leader: Option<NodeId>,
    margin: Margin,
}

impl Detector {
    /// Creates a detector that monitors no nodes yet.
    #[must_use]
    pub fn new(config: DetectorConfig) -> Self {
        Self {
            config,
            nodes: BTreeMap::new(),
            ticked: Timestamp::default(),
            isolated: Timestamp::default(),
            majority: true,
            arrived_at: Timestamp::default(),
            leader: None,
            margin: Margin::default(),
        }
    }

    /// Sets the leader's own node, which is never down: if it does not respond, it is only slow.
    pub const fn set_leader(&mut self, node: Option<NodeId>) {
        self.leader = node;
    }

    /// Recomputes all timeouts for a new heartbeat period.
    pub fn set_heartbeat(&mut self, period: Duration, time_scale: TimeScale) {
        self.config = DetectorConfig::for_heartbeat(period, time_scale);
    }

    /// Starts monitoring a node and gives it [`DetectorConfig::grace`] to open its session. Returns
    /// `false` if it was already monitored.
    pub fn expect(&mut self, node: NodeId, now: Timestamp) -> bool {
        let before = self.nodes.len();
        self.watch(node, now, self.config.grace);
        self.nodes.len() > before
    }

    /// Starts monitoring a newly joined node that has yet to open its first session.
    pub fn expect_newly_joined(&mut self, node: NodeId, now: Timestamp) {
        self.watch(node, now, self.config.newly_joined);
    }

    fn watch(&mut self, node: NodeId, now: Timestamp, grace: Duration) -> &mut MonitoredNode {
        self.nodes.entry(node).or_insert_with(|| MonitoredNode {
            last_seen: now,
            grace,
            usual_gap: Duration::ZERO,
            gap: Duration::ZERO,
            overdue_at: None,
            peer_report: PeerReport::default(),
            queued_at: Timestamp::default(),
            stopped: false,
            down: false,
        })
    }

    /// Records a message from the node, which clears any suspicion.
    pub fn record_message(&mut self, node: NodeId, now: Timestamp) {
        let watched = self.watch(node, now, Duration::ZERO);
        watched.last_seen = watched.last_seen.max(now);
        watched.grace = Duration::ZERO;
        watched.gap = watched.usual_gap;
        watched.down = false;
    }

    /// Sets the heartbeat period of a monitored node, which is at least that of the cluster.
    pub fn set_period(&mut self, node: NodeId, period: Duration) {
        if let Some(watched) = self.nodes.get_mut(&node) {
            watched.usual_gap = period.saturating_sub(self.config.period).saturating_mul(2);
            watched.gap = watched.usual_gap;
        }
    }

    /// Starts the timeouts of a node that is between two heartbeats. Returns whether they had not
    /// started yet, in which case the caller must ask the node for a heartbeat.
    pub fn expect_response(&mut self, node: NodeId, now: Timestamp) -> bool {
        let Some(watched) = self.nodes.get_mut(&node) else { return false };
        let elapsed = now.since(watched.last_seen);
        let is_early = (self.config.overdue..watched.gap).contains(&elapsed);
        if is_early {
            watched.gap = elapsed;
        }
        is_early
    }

    /// Makes a node without a session overdue, so that peers probe it at once.
    pub fn suspect(&mut self, node: NodeId) {
        if let Some(watched) = self.nodes.get_mut(&node) {
            watched.last_seen = watched.last_seen.minus(self.config.overdue);
        }
    }

    /// Records that a node opened a session, which ends an announced shutdown.
    pub fn opened(&mut self, node: NodeId, now: Timestamp) {
        if self.nodes.get(&node).is_some_and(|watched| !watched.grace.is_zero()) {
            self.arrived_at = now;
        }
        self.record_message(node, now);
        self.watch(node, now, Duration::ZERO).stopped = false;
    }

    /// Restarts the timeouts of a node that has asked for its first session, while the leader was
    /// too slow to open it.
    pub fn keep_waiting_for(&mut self, node: NodeId, now: Timestamp) {
        if let Some(watched) = self.nodes.get_mut(&node).filter(|watched| !watched.grace.is_zero()) {
            watched.last_seen = watched.last_seen.max(now);
        }
    }

    /// Records that a node announced a shutdown. Its containers keep running, and a few more
    /// heartbeats may arrive.
    pub fn stops(&mut self, node: NodeId) {
        if let Some(watched) = self.nodes.get_mut(&node) {
            watched.stopped = true;
        }
    }

    /// Returns whether the node's session is open and not overdue.
    #[must_use]
    pub fn is_responsive(&self, node: NodeId, now: Timestamp) -> bool {
        let watched = self.nodes.get(&node);
        watched.is_some_and(|w| w.grace.is_zero() && w.silence(now) < self.config.overdue)
    }

    /// Returns the suspected nodes, which peers should probe.
    pub fn suspected(&self, now: Timestamp) -> impl Iterator<Item = NodeId> {
        let timeout = self.config.overdue.saturating_add(self.margin() / 2);
        let is_overdue = move |watched: &MonitoredNode| watched.silence(now) >= timeout;
        let watched = self.nodes.iter().filter(move |(_, watched)| !watched.down && is_overdue(watched));
        watched.map(|(node, _)| *node)
    }

    /// Updates the probe results for a node.
    pub fn peer_report(&mut self, node: NodeId, peer_report: PeerReport) {
        if let Some(watched) = self.nodes.get_mut(&node) {
            watched.peer_report = peer_report;
        }
    }

    /// Returns the time that is currently added before a node is declared down. Half of it delays
    /// the probes, and the other half extends them.
    #[must_use]
    pub const fn margin(&self) -> Duration {
        self.margin.total
    }

    /// Returns the timeout of a probe, and the time between two rounds for one node.
    #[must_use]
    pub fn probe_timing(&self) -> (Duration, Duration) {
        let extended = |time: Duration| time.saturating_add(self.margin() / 2);
        (extended(self.config.probe_timeout), extended(self.config.silence))
    }

    /// Stops monitoring a removed node.
    pub fn forget(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }

    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.nodes.keys().copied()
    }

    /// Handles a timer tick that fired `late` after it was due.
    ///
    /// A leader that was starved of CPU time could not read messages, so the delay does not count
    /// toward the nodes' timeouts. If the clock went backwards, the last-seen times are moved back
    /// by the same amount. Otherwise no failure would be detected until the clock caught up.
    pub fn on_tick(&mut self, now: Timestamp, late: Duration) {
        let (back, elapsed) = (self.ticked.since(now), now.since(self.ticked));
        let (window, mut overdue) = (self.config.time_scale.of(OVERDUE_WINDOW), 0);
        self.ticked = now;
        self.isolated = self.isolated.min(now);
        self.arrived_at = self.arrived_at.min(now);
        for watched in self.nodes.values_mut() {
            if !back.is_zero() && !is_injected(Bug::BackwardClockJumpIgnored) {
                let back = u64::try_from(back.as_millis()).unwrap_or(u64::MAX);
                watched.last_seen = Timestamp(watched.last_seen.0.saturating_sub(back)).min(now);
            }
            if late >= self.config.starved {
                watched.last_seen = watched.last_seen.plus(late).min(now);
            }
            let is_new = watched.overdue_at.is_none_or(|at| at <= watched.last_seen);
            if is_new && !watched.stopped && watched.silence(now) >= self.config.overdue {
                watched.overdue_at = Some(now);
            }
            let is_recent = watched.overdue_at.is_some_and(|at| at <= now && now.since(at) < window);
            overdue += usize::from(is_recent && !watched.down);
        }
        let nodes = self.nodes.values().filter(|watched| !watched.down).count();
        self.margin.update(elapsed, late, (overdue, nodes), self.config.time_scale);
    }

    /// Sets whether the leader is in contact with a majority of the managers.
    ///
    /// Without a majority there are no verdicts, because they would be committed only later and
    /// might be outdated by then. The timeouts of silent nodes restart once the majority is back,
    /// since the leader may have been the isolated one.
    pub fn set_majority(&mut self, is_in_contact: bool) {
        self.majority = is_in_contact;
    }

    /// Returns the verdict and reason for each node. Nodes that are still undecided are omitted.
    pub fn decide(&mut self, now: Timestamp) -> Vec<(NodeId, Verdict, VerdictReason)> {
        if !self.majority {
            self.isolated = now;
            return Vec::new();
        }
        let is_isolated = self.is_isolated(now);
        if is_isolated {
            self.isolated = now;
        }
        let (config, isolated, margin) = (&self.config, self.isolated, self.margin());
        // While other nodes are still connecting, one that its peers reach is probably next in line.
        let is_connecting = now.since(self.arrived_at) < config.unreachable.saturating_add(margin);
        self.nodes
            .iter_mut()
            .filter_map(|(id, watched)| {
                watched.queued_at =
                    if watched.peer_report.is_queued { now } else { watched.queued_at.min(now) };
                let (verdict, reason) = watched.evaluate(config, margin, is_isolated, isolated, now)?;
                if verdict == Verdict::Down && self.leader == Some(*id) {
                    return None;
                }
                watched.down = verdict == Verdict::Down;
                let is_waiting = is_connecting && verdict == Verdict::Unreachable && !watched.grace.is_zero();
                (!is_waiting).then_some((*id, verdict, reason))
            })
            .collect()
    }

    /// Returns whether the leader has lost contact with all other nodes, ignoring those that are
    /// already down. With only one other node, returns `false`, because that node's failure is more
    /// likely.
    ///
    /// When the leader is cut off, nodes go silent one by one within a heartbeat period. All
    /// sessions pass the `overdue` timeout before the first reaches the `silence` timeout, so
    /// isolation is detected before any node is declared down.
    fn is_isolated(&self, now: Timestamp) -> bool {
        let watched = || self.nodes.values().filter(|watched| !watched.down);
        let is_in_contact = |watched: &&MonitoredNode| watched.silence(now) < self.config.overdue;
        // The monitored nodes include the leader, whose own session is always alive.
        watched().count() > 2 && watched().filter(is_in_contact).count() < 2
    }
}

impl MonitoredNode {
    /// Returns the time without a message, less the gap that is normal for this node.
    fn silence(&self, now: Timestamp) -> Duration {
        now.since(self.last_seen).saturating_sub(self.gap)
    }

    fn evaluate(
        &self,
        config: &DetectorConfig,
        margin: Duration,
        is_isolated: bool,
        isolated: Timestamp,
        now: Timestamp,
    ) -> Option<(Verdict, VerdictReason)> {
        if self.down {
            // A down node recovers only when it sends a message itself. Relying on probes could
            // make its status flap.
            return Some((Verdict::Down, VerdictReason::NotReconnected));
        }
        let silence = self.silence(now).saturating_sub(margin);
        if silence < config.silence {
            return self.grace.is_zero().then_some((Verdict::Up, VerdictReason::Heard));
        }
        if self.stopped && silence < config.restart {
            return Some((Verdict::Unreachable, VerdictReason::Stopped(config.restart)));
        }
        let report = self.peer_report;
        // The grace period is for nodes that are still connecting, so skip it if all probes failed.
        let given_up = report.asked > 0 && report.open == 0 && report.reached_by == 0;
        let silence = if given_up { silence } else { silence.saturating_sub(self.grace) };
        if silence < config.silence || report.is_queued {
            return None;
        }
        let reason = VerdictReason::Silent(now.since(self.last_seen), report);
        if report.reached_by > 0 && !is_injected(Bug::DownWithoutPeerConfirmation) {
            return (silence >= config.unreachable).then_some((Verdict::Unreachable, reason));
        }
        let since_isolated = silence.min(now.since(isolated));
        let lacks_results = report.lacks_results()
            && !is_injected(Bug::DownWithoutPeerConfirmation)
            && !is_injected(Bug::OverloadIgnored);
        let extended_timeout = if is_isolated {
            silence >= config.alone
        } else if lacks_results {
            since_isolated.min(now.since(self.queued_at)) >= config.alone.max(config.no_response_timeout)
        } else if report.open > 0 && !is_injected(Bug::DownWithoutPeerConfirmation) {
            // Wait longer for outstanding probes, but not forever: the peers may be cut off too.
            since_isolated >= config.no_response_timeout
        } else {
            since_isolated >= config.silence
        };
        extended_timeout.then_some((Verdict::Down, reason))
    }
}

/// Returns an example of each reason text, for the wording test.
#[cfg(test)]
pub(crate) fn examples() -> Vec<String> {
    let silent = |reached_by, asked| {
        VerdictReason::Silent(
            Duration::from_millis(510),
            PeerReport { asked, reached_by, ..PeerReport::default() },
        )
    };
    [
        VerdictReason::Heard,
        VerdictReason::Stopped(Duration::from_secs(10)),
        VerdictReason::NotReconnected,
        silent(1, 3),
        silent(0, 3),
        silent(0, 0),
    ]
    .map(|reason| reason.to_string())
    .into()
}
