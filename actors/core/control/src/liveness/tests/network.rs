//! Tests the detector on a small network model with lossy, retransmitted heartbeats, indirect
//! probes and a leader that can stall.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use shoal_model::time_scale::TimeScale;
use shoal_model::{NodeId, Timestamp};

use crate::liveness::{Detector, DetectorConfig, Probe, Probes, Verdict};

const STEP_MS: u64 = 50;
const HEARTBEAT_MS: u64 = 300;
/// Transmission attempts within one probe timeout, modeling QUIC retransmission.
const ATTEMPTS: usize = 3;
const TICK_MS: u64 = 100;
const NODES: usize = 6;

fn id(at: usize) -> NodeId {
    NodeId::from_u128(at as u128 + 1)
}

fn index(node: NodeId) -> usize {
    usize::try_from(node.as_u128() - 1).expect("the node index should fit in usize")
}

/// A probe result in flight: (arrival time, prober, probe number, target, success).
type ProbeResponse = (u64, usize, u64, NodeId, bool);

struct Network {
    rng: ChaCha8Rng,
    loss: f64,
    now: u64,
    dead: [bool; NODES],
    /// `cut[from][to]` drops all packets in that direction.
    cut: [[bool; NODES]; NODES],
    probes: Probes,
    responses: Vec<ProbeResponse>,
    /// Time of each node's next heartbeat retransmission, and the backoff after it.
    resend: [Option<(u64, u64)>; NODES],
    /// Nodes whose heartbeat has arrived but has not been read yet.
    arrived: [bool; NODES],
    starved_until: u64,
    ticked: u64,
    detector: Detector,
    /// Every change of verdict as (time, node, verdict).
    history: Vec<(u64, usize, Verdict)>,
}

impl Network {
    fn new(seed: u64, loss: f64) -> Self {
        let start = 1_000_000;
        let mut detector = Detector::new(DetectorConfig::for_heartbeat(
            Duration::from_millis(HEARTBEAT_MS),
            TimeScale::DEFAULT,
        ));
        (0..NODES).for_each(|at| assert!(detector.expect(id(at), Timestamp(start))));
        Self {
            rng: ChaCha8Rng::seed_from_u64(seed),
            loss,
            now: start,
            dead: [false; NODES],
            cut: [[false; NODES]; NODES],
            probes: Probes::default(),
            responses: Vec::new(),
            resend: [None; NODES],
            arrived: [false; NODES],
            starved_until: 0,
            ticked: start,
            detector,
            history: Vec::new(),
        }
    }

    fn passes(&mut self, from: usize, to: usize) -> bool {
        !self.dead[from] && !self.dead[to] && !self.cut[from][to] && !self.rng.random_bool(self.loss)
    }

    fn cut_off(&mut self, node: usize, cut: bool) {
        for other in 0..NODES {
            self.cut[node][other] = cut && node != other;
            self.cut[other][node] = cut && node != other;
        }
    }

    /// Sends a heartbeat on an ordered stream. Lost data is resent after 100, 200, 400 … ms, or
    /// with the next heartbeat.
    fn heartbeat(&mut self, node: usize) {
        self.resend[node] = Some((self.now, 100));
        self.send(node);
    }

    fn send(&mut self, node: usize) {
        let Some((at, pause)) = self.resend[node].filter(|(at, _)| *at <= self.now) else { return };
        if node == 0 || self.passes(node, 0) {
            self.resend[node] = None;
            self.arrived[node] = true;
        } else {
            self.resend[node] = Some((at + pause, pause * 2));
        }
    }

    /// Returns whether a round trip between two nodes succeeds within `ATTEMPTS` tries.
    fn reaches(&mut self, from: usize, to: usize) -> bool {
        from == to || (0..ATTEMPTS).any(|_| self.passes(from, to) && self.passes(to, from))
    }

    /// Sends indirect probes for suspected nodes, as the dispatcher does.
    fn probe(&mut self) {
        let now = Timestamp(self.now);
        let suspected: BTreeSet<NodeId> = self.detector.suspected(now).collect();
        let peers = (0..NODES).map(id).filter(|node| self.detector.is_responsive(*node, now)).collect();
        let (probe_timeout, every) = self.detector.probe_timing();
        let probe_timeout = u64::try_from(probe_timeout.as_millis()).expect("the timeout should fit in u64");
        for Probe { number, node, ask } in self.probes.ask(&suspected, &peers, every, now) {
            for peer in ask {
                let (at, about) = (index(peer), index(node));
                let responses = self.reaches(at, about);
                if self.reaches(0, at) {
                    let after = if responses { STEP_MS } else { probe_timeout };
                    self.responses.push((self.now + after, at, number, node, responses));
                }
            }
        }
    }

    fn read_responses(&mut self) {
        let (there, in_flight) = self.responses.iter().copied().partition(|(at, ..)| *at <= self.now);
        self.responses = in_flight;
        let there: Vec<ProbeResponse> = there;
        for (_, from, number, node, responses) in there {
            self.probes.record_response(id(from), number, node, responses);
        }
    }

    fn tick(&mut self) {
        let now = Timestamp(self.now);
        let late = (self.now - self.ticked).saturating_sub(TICK_MS);
        self.ticked = self.now;
        self.detector.on_tick(now, Duration::from_millis(late));
        self.probe();
        (0..NODES).for_each(|at| self.detector.peer_report(id(at), self.probes.report(id(at))));
        for (node, verdict, _) in self.detector.decide(now) {
            let at = index(node);
            let known = self.history.iter().rev().find(|(_, node, _)| *node == at).map(|(_, _, v)| *v);
            if known != Some(verdict) {
                self.history.push((self.now, at, verdict));
            }
        }
    }

    fn step(&mut self) {
        self.now += STEP_MS;
        for node in (0..NODES).filter(|node| !self.dead[*node]).collect::<Vec<_>>() {
            if (self.now / STEP_MS + node as u64).is_multiple_of(HEARTBEAT_MS / STEP_MS) {
                self.heartbeat(node);
            }
            self.send(node);
        }
        if self.now < self.starved_until {
            return;
        }
        // Worst case: the timer fires before pending messages are read.
        if self.now - self.ticked >= TICK_MS {
            self.tick();
        }
        for node in 0..NODES {
            if std::mem::take(&mut self.arrived[node]) {
                self.detector.record_message(id(node), Timestamp(self.now));
            }
        }
        self.read_responses();
    }

    fn run(&mut self, ms: u64) {
        let end = self.now + ms;
        while self.now < end {
            self.step();
        }
    }

    fn kill(&mut self, node: usize) -> u64 {
        self.dead[node] = true;
        self.now
    }

    fn downs(&self) -> Vec<(u64, usize)> {
        self.history
            .iter()
            .filter(|(_, _, v)| *v == Verdict::Down)
            .map(|(at, node, _)| (*at, *node))
            .collect()
    }
}

#[test]
fn live_nodes_stay_up_under_twenty_percent_packet_loss() {
    for seed in 0..30 {
        let mut network = Network::new(seed, 0.2);
        network.run(120_000);
        assert_eq!(network.downs(), [], "no node should be marked down (seed {seed})");
    }
}

#[test]
fn dead_node_is_marked_down_within_two_seconds_despite_packet_loss() {
    for (seed, loss) in (0..400).map(|seed| (seed, if seed % 2 == 0 { 0.0 } else { 0.2 })) {
        let mut network = Network::new(seed, loss);
        network.run(5_000 + seed * STEP_MS);
        let died = network.kill(3);
        network.run(3_000);
        let downs = network.downs();
        assert!(
            downs.len() == 1 && downs[0].1 == 3,
            "only node 3 should be marked down (seed {seed}), got (ms, node): {downs:?}"
        );
        let bound = if loss == 0.0 { 1_800 } else { 2_000 };
        assert!(
            downs[0].0 - died <= bound,
            "expected detection within {bound} ms (seed {seed}), took {} ms",
            downs[0].0 - died
        );
    }
}

#[test]
fn simultaneous_failures_are_detected_within_two_seconds() {
    for seed in 0..50 {
        let mut network = Network::new(seed, 0.0);
        network.run(5_000 + seed * STEP_MS);
        let died = network.kill(3);
        network.kill(4);
        network.run(3_000);
        let mut downs = network.downs();
        downs.sort_by_key(|(_, node)| *node);
        assert_eq!(
            downs.iter().map(|(_, node)| *node).collect::<Vec<_>>(),
            [3, 4],
            "nodes 3 and 4 should be marked down (seed {seed})"
        );
        assert!(
            downs.iter().all(|(at, _)| at - died <= 2_000),
            "detection took over 2 s (seed {seed}): killed at {died} ms, down at (ms, node) {downs:?}"
        );
    }
}

#[test]
fn node_cut_off_only_from_leader_is_unreachable() {
    for seed in 0..20 {
        let mut network = Network::new(seed, 0.1);
        network.run(5_000);
        (network.cut[0][3], network.cut[3][0]) = (true, true);
        network.run(60_000);
        assert_eq!(network.downs(), [], "no node should be marked down (seed {seed})");
        let last = network.history.iter().rev().find(|(_, node, _)| *node == 3).map(|(_, _, v)| *v);
        assert_eq!(last, Some(Verdict::Unreachable), "node 3 should be unreachable (seed {seed})");
    }
}

#[test]
fn one_way_partition_does_not_mark_node_down() {
    for seed in 0..20 {
        let mut network = Network::new(seed, 0.0);
        network.run(5_000);
        network.cut[3][0] = true;
        network.run(30_000);
        assert_eq!(network.downs(), [], "no node should be marked down (seed {seed})");
    }
}

#[test]
fn briefly_isolated_leader_marks_no_node_down() {
    for seed in 0..100 {
        let mut network = Network::new(seed, if seed % 2 == 0 { 0.0 } else { 0.2 });
        network.run(5_000 + seed * STEP_MS);
        network.cut_off(0, true);
        network.run(9_000);
        assert_eq!(network.downs(), [], "no node should be marked down during the partition (seed {seed})");
        network.cut_off(0, false);
        network.run(20_000);
        assert_eq!(network.downs(), [], "no node should be marked down after the partition (seed {seed})");
    }
}

#[test]
fn leader_marks_no_node_down_after_resuming_from_cpu_starvation() {
    for seed in 0..100 {
        let mut network = Network::new(seed, 0.1);
        network.run(5_000 + seed * STEP_MS);
        network.starved_until = network.now + 1_000 + seed * 100;
        network.run(20_000);
        assert_eq!(network.downs(), [], "no node should be marked down (seed {seed})");
    }
}

#[test]
fn short_partitions_are_ignored_and_long_ones_reported_once() {
    let mut network = Network::new(1, 0.0);
    network.run(5_000);
    for _ in 0..30 {
        network.cut_off(3, true);
        network.run(500);
        network.cut_off(3, false);
        network.run(1_000);
    }
    assert_eq!(network.downs(), []);
    for round in 1..=10 {
        network.cut_off(3, true);
        network.run(3_000);
        assert_eq!(network.downs().len(), round);
        network.cut_off(3, false);
        network.run(6_000);
        assert_eq!(network.history.last().map(|(_, _, v)| *v), Some(Verdict::Up));
    }
    assert!(network.history.iter().skip(NODES).all(|(_, node, _)| *node == 3));
}
