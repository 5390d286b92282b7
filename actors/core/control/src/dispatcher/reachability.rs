//! Checks that a node accepts connections at its advertised address.
//!
//! A session only proves that the node can connect to the leader, which also works behind NAT or a
//! firewall. Only managers probe, because a worker must not be able to disable another node.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_model::{NodeId, Timestamp};
use shoal_state::store::State;

use super::{Dispatcher, Message};

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a round, in which several managers probe one node. Managers that have not reported a
/// result by then are not counted.
const ROUND_TIMEOUT: Duration = Duration::from_secs(3);
const INTERVAL: Duration = Duration::from_secs(10);
/// Contribution of each node to the interval between rounds for a reachable node. In a large cluster,
/// each probe costs a TLS handshake. The interval is at least `INTERVAL`.
const INTERVAL_PER_NODE: Duration = Duration::from_secs(1);
const RETRY: Duration = Duration::from_secs(1);
/// Consecutive failed rounds after which a node is unreachable.
const FAILED_ROUNDS: u32 = 3;
const PROBERS_MAX: usize = 3;
/// Maximum number of concurrent probe rounds. Leaves most of each manager's probe capacity to the
/// failure detector.
const ROUNDS_MAX: usize = 16;

#[derive(Debug)]
struct Round {
    number: u64,
    waiting: BTreeSet<NodeId>,
    succeeded: usize,
    failed: usize,
}

#[derive(Debug)]
pub(super) struct Reachability {
    /// `None` for a new node that has not been checked yet.
    pub(super) is_reachable: Option<bool>,
    round: Option<Round>,
    /// When the last round started, or the session opened.
    started: Timestamp,
    failures: u32,
}

impl Reachability {
    pub(super) const fn new(is_reachable: Option<bool>, now: Timestamp) -> Self {
        Self { is_reachable, round: None, started: now, failures: 0 }
    }

    /// Records a probe result. Results that were not requested are ignored.
    pub(super) fn record(&mut self, prober: NodeId, number: u64, succeeded: bool) {
        let Some(round) = self.round.as_mut().filter(|round| round.number == number) else { return };
        if round.waiting.remove(&prober) {
            round.succeeded += usize::from(succeeded);
            round.failed += usize::from(!succeeded);
            if round.waiting.is_empty() || round.succeeded >= round.failed + round.waiting.len() {
                self.finish_round();
            }
        }
    }

    fn finish_round(&mut self) {
        let Some(Round { succeeded, failed, .. }) = self.round.take() else { return };
        if failed > succeeded {
            self.failures = self.failures.saturating_add(1);
            if self.failures >= FAILED_ROUNDS {
                self.is_reachable = Some(false);
            }
        } else if succeeded > 0 {
            (self.is_reachable, self.failures) = (Some(true), 0);
        }
    }

    /// Returns the time from the start of the last probe round to the start of the next.
    fn delay(&self, interval: Duration) -> Duration {
        match (self.is_reachable, self.failures) {
            (None | Some(false), 0) => Duration::ZERO,
            (_, 1..FAILED_ROUNDS) => RETRY,
            (Some(true), _) => interval,
            _ => INTERVAL,
        }
    }
}

impl Dispatcher {
    /// Ends the probe rounds that have timed out, and starts those that are due.
    pub(super) fn check_reachability(&mut self, state: &State, now: Timestamp) {
        let nodes = u32::try_from(self.sessions.len()).unwrap_or(u32::MAX);
        let interval = INTERVAL.max(INTERVAL_PER_NODE.saturating_mul(nodes));
        let (mut due, mut running) = (Vec::new(), 0);
        for (node, session) in &mut self.sessions {
            let check = &mut session.reachability;
            check.started = check.started.min(now);
            let elapsed = now.since(check.started);
            if elapsed >= self.time_scale.of(ROUND_TIMEOUT) {
                check.finish_round();
            }
            let delay = self.time_scale.of(check.delay(interval));
            if check.round.is_some() {
                running += 1;
            } else if elapsed >= delay && self.detector.is_responsive(*node, now) {
                due.push((delay, check.started, *node));
            }
        }
        due.sort_unstable();
        self.rechecked_at = self.rechecked_at.min(now);
        for (delay, _, node) in due.into_iter().take(ROUNDS_MAX.saturating_sub(running)) {
            // After an election, the routine checks of all nodes are due at the same time.
            if delay > self.time_scale.of(INTERVAL) {
                if now.since(self.rechecked_at) < self.time_scale.of(INTERVAL_PER_NODE) {
                    break;
                }
                self.rechecked_at = now;
            }
            self.start_round(node, now);
            self.update_status(state, node, now);
        }
    }

    fn start_round(&mut self, node: NodeId, now: Timestamp) {
        let managers = || self.cluster.managers.iter().map(|(id, _)| *id).filter(|id| *id != node);
        let connected =
            managers().filter(|id| self.sessions.contains_key(id) && self.detector.is_responsive(*id, now));
        let probers: BTreeSet<NodeId> = connected.take(PROBERS_MAX).collect();
        let Some(session) = self.sessions.get_mut(&node) else { return };
        if managers().next().is_none() {
            session.reachability = Reachability::new(Some(true), now);
        }
        if probers.is_empty() {
            return;
        }
        let (number, addr) = (self.probes.next_number(), session.addr.clone());
        session.reachability.started = now;
        session.reachability.round =
            Some(Round { number, waiting: probers.clone(), succeeded: 0, failed: 0 });
        let within = self.time_scale.of(PROBE_TIMEOUT);
        for prober in probers {
            self.send(prober, Message::Probe { number, node, addr: addr.clone(), within });
        }
    }
}
