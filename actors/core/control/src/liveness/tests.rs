//! Scenario and property tests of the failure detector.

mod network;

use std::time::Duration;

use proptest::prelude::*;
use shoal_model::time_scale::TimeScale;
use shoal_model::{NodeId, Timestamp};

use super::*;

const ME: NodeId = NodeId::from_u128(1);
const NODE: NodeId = NodeId::from_u128(2);

fn at(ms: u64) -> Timestamp {
    Timestamp(1_000_000 + ms)
}

/// Returns a detector that received heartbeats from the leader and two other nodes at time zero.
fn detector() -> Detector {
    let mut detector =
        Detector::new(DetectorConfig::for_heartbeat(Duration::from_millis(300), TimeScale::DEFAULT));
    for id in 1..=3 {
        detector.record_message(NodeId::from_u128(id), at(0));
    }
    detector
}

fn heartbeat_others(detector: &mut Detector, ms: u64) {
    for id in [ME, NodeId::from_u128(3)] {
        detector.record_message(id, at(ms));
    }
}

/// Returns a completed probe round in which `reached_by` of `asked` peers reached the node.
fn probe_round(asked: u32, reached_by: u32) -> PeerReport {
    PeerReport { asked, reached_by, ..PeerReport::default() }
}

fn verdict(detector: &mut Detector, ms: u64) -> Option<Verdict> {
    detector.decide(at(ms)).into_iter().find(|(id, _, _)| *id == NODE).map(|(_, verdict, _)| verdict)
}

#[test]
fn silent_node_with_failed_probes_is_down() {
    let mut detector = detector();
    heartbeat_others(&mut detector, 1_500);
    assert_eq!(detector.suspected(at(449)).count(), 0);
    assert_eq!(detector.suspected(at(450)).collect::<Vec<_>>(), [NODE]);
    detector.peer_report(NODE, probe_round(1, 0));
    assert_eq!(verdict(&mut detector, 800), Some(Verdict::Up));
    assert_eq!(verdict(&mut detector, 1_000), Some(Verdict::Down));
    assert_eq!(detector.suspected(at(1_500)).count(), 0, "expected a down node to no longer be suspected");
}

#[test]
fn node_that_announces_shutdown_is_down_only_after_ten_seconds() {
    let mut detector = detector();
    detector.stops(NODE);
    detector.record_message(NODE, at(0));
    detector.peer_report(NODE, probe_round(1, 0));
    for (ms, wanted) in [(800, Verdict::Up), (1_000, Verdict::Unreachable), (9_999, Verdict::Unreachable)] {
        heartbeat_others(&mut detector, ms);
        assert_eq!(verdict(&mut detector, ms), Some(wanted), "wrong verdict after {ms} ms");
    }
    heartbeat_others(&mut detector, 10_000);
    assert_eq!(verdict(&mut detector, 10_000), Some(Verdict::Down));
    detector.opened(NODE, at(10_100));
    assert_eq!(verdict(&mut detector, 10_100), Some(Verdict::Up));
    heartbeat_others(&mut detector, 11_100);
    assert_eq!(
        verdict(&mut detector, 11_100),
        Some(Verdict::Down),
        "expected the node to be down, because a new session ends the shutdown grace period"
    );
}

#[test]
fn maximum_heartbeat_period_does_not_overflow() {
    let mut detector = detector();
    detector.set_heartbeat(Duration::MAX, TimeScale::SLOWEST);
    assert_eq!(verdict(&mut detector, 1_000_000), Some(Verdict::Up));
}

#[test]
fn silent_node_that_peers_can_reach_is_not_marked_down() {
    let mut detector = detector();
    for (peer_report, ms) in
        [(probe_round(3, 1), 5_000), (PeerReport { open: 1, ..probe_round(3, 2) }, 60_000)]
    {
        heartbeat_others(&mut detector, ms);
        detector.peer_report(NODE, peer_report);
        assert_eq!(verdict(&mut detector, ms), Some(Verdict::Unreachable));
    }
}

#[test]
fn new_leader_marks_unprobed_silent_node_down_after_grace_period() {
    let mut detector =
        Detector::new(DetectorConfig::for_heartbeat(Duration::from_millis(300), TimeScale::DEFAULT));
    for id in 1..=3 {
        detector.expect(NodeId::from_u128(id), at(0));
    }
    for (ms, expected) in [(1_000, None), (2_000, None), (2_800, Some(Verdict::Down))] {
        heartbeat_others(&mut detector, ms);
        assert_eq!(verdict(&mut detector, ms), expected, "wrong verdict after {ms} ms");
    }
}

#[test]
fn unanswered_probes_extend_node_down_timeout_by_half() {
    let mut detector = detector();
    detector.peer_report(NODE, PeerReport { open: 1, ..probe_round(3, 0) });
    for (ms, expected) in [(1_000, None), (1_349, None), (1_350, Some(Verdict::Down))] {
        heartbeat_others(&mut detector, ms);
        assert_eq!(verdict(&mut detector, ms), expected, "wrong verdict after {ms} ms");
    }
}

#[test]
fn briefly_silent_node_that_peers_can_reach_is_not_yet_unreachable() {
    let mut detector = detector();
    heartbeat_others(&mut detector, 1_000);
    detector.peer_report(NODE, probe_round(1, 1));
    assert_eq!(verdict(&mut detector, 1_000), None);
}

#[test]
fn isolated_leader_waits_longer_before_marking_nodes_down() {
    let mut detector = detector();
    detector.record_message(ME, at(5_000));
    assert_eq!(verdict(&mut detector, 5_000), None);
    detector.record_message(ME, at(11_000));
    assert_eq!(verdict(&mut detector, 11_000), Some(Verdict::Down));
}

#[test]
fn quorum_loss_pauses_failure_detection_and_restarts_timeouts() {
    let mut detector = detector();
    for (ms, majority, expected) in [
        (900, false, None),
        (1_000, false, None),
        (1_300, true, None),
        (1_899, true, None),
        (1_900, true, Some(Verdict::Down)),
        // Without a majority, even an earlier verdict is not returned.
        (2_000, false, None),
        (2_050, true, Some(Verdict::Down)),
    ] {
        detector.set_majority(majority);
        heartbeat_others(&mut detector, ms);
        assert_eq!(verdict(&mut detector, ms), expected, "wrong verdict after {ms} ms");
    }
}

#[test]
fn node_is_responsive_until_its_heartbeat_is_overdue() {
    let mut detector = detector();
    let newcomer = NodeId::from_u128(9);
    assert!(detector.is_responsive(NODE, at(449)) && !detector.is_responsive(NODE, at(450)));
    detector.expect(newcomer, at(0));
    assert!(
        !detector.is_responsive(newcomer, at(0)),
        "a node without a session should not count as responsive"
    );
    detector.record_message(newcomer, at(500));
    assert!(detector.is_responsive(newcomer, at(600)));
}

#[test]
fn silent_peer_in_two_node_cluster_is_down() {
    let mut detector =
        Detector::new(DetectorConfig::for_heartbeat(Duration::from_millis(300), TimeScale::DEFAULT));
    detector.record_message(ME, at(0));
    detector.record_message(NODE, at(0));
    detector.record_message(ME, at(1_500));
    assert_eq!(verdict(&mut detector, 1_500), Some(Verdict::Down));
}

#[test]
fn cpu_starved_leader_does_not_mark_nodes_down() {
    let mut detector = detector();
    // The leader read no messages for three seconds, and its timer fires that much late.
    detector.on_tick(at(3_100), Duration::from_secs(3));
    assert_eq!(verdict(&mut detector, 3_100), Some(Verdict::Up));
}

#[test]
fn node_that_waits_for_a_slow_leader_is_not_down() {
    let mut detector = detector();
    detector.forget(NODE);
    detector.expect(NODE, at(0));

    for ms in (1_000..=30_000).step_by(1_000) {
        heartbeat_others(&mut detector, ms);
        detector.keep_waiting_for(NODE, at(ms));
        assert_eq!(verdict(&mut detector, ms + 400), None, "after {ms} ms");
    }

    heartbeat_others(&mut detector, 35_000);
    assert_eq!(verdict(&mut detector, 35_000), Some(Verdict::Down));
}

#[test]
fn new_leader_gives_nodes_grace_period_to_connect() {
    let mut detector =
        Detector::new(DetectorConfig::for_heartbeat(Duration::from_millis(300), TimeScale::DEFAULT));
    detector.record_message(ME, at(2_000));
    assert!(detector.expect(NODE, at(0)));
    assert!(
        !detector.expect(NODE, at(1_000)),
        "`expect` should return false for a node that is already monitored"
    );
    assert_eq!(verdict(&mut detector, 1_500), None);
    assert_eq!(verdict(&mut detector, 2_800), Some(Verdict::Down));
    detector.record_message(NODE, at(2_900));
    assert_eq!(verdict(&mut detector, 2_900), Some(Verdict::Up));
}

#[test]
fn new_leader_grace_period_for_node_ends_once_all_probes_fail() {
    let mut detector =
        Detector::new(DetectorConfig::for_heartbeat(Duration::from_millis(300), TimeScale::DEFAULT));
    for id in 1..=3 {
        detector.expect(NodeId::from_u128(id), at(0));
    }
    heartbeat_others(&mut detector, 900);
    detector.peer_report(NODE, probe_round(1, 1));
    assert_eq!(verdict(&mut detector, 1_000), None);
    detector.peer_report(NODE, probe_round(1, 0));
    assert_eq!(verdict(&mut detector, 1_000), Some(Verdict::Down));
}

#[test]
fn leader_detects_failure_of_last_peer_when_others_are_already_down() {
    let mut detector = detector();
    heartbeat_others(&mut detector, 1_000);
    assert_eq!(verdict(&mut detector, 1_000), Some(Verdict::Down));
    // The last remaining peer fails too.
    detector.record_message(ME, at(2_100));
    let last = detector.decide(at(2_100)).into_iter().find(|(id, _, _)| *id == NodeId::from_u128(3));
    assert_eq!(last.map(|(_, verdict, _)| verdict), Some(Verdict::Down));
}

#[test]
fn down_node_recovers_on_its_own_heartbeat_but_not_on_peer_probe() {
    let mut detector = detector();
    heartbeat_others(&mut detector, 1_000);
    assert_eq!(verdict(&mut detector, 1_000), Some(Verdict::Down));
    detector.peer_report(NODE, probe_round(1, 1));
    assert_eq!(verdict(&mut detector, 1_100), Some(Verdict::Down));
    detector.record_message(NODE, at(1_200));
    assert_eq!(verdict(&mut detector, 1_200), Some(Verdict::Up));
}

#[test]
fn failure_is_detected_after_clock_goes_backwards() {
    let mut detector = detector();
    detector.on_tick(at(0), Duration::ZERO);
    let back = Timestamp(at(0).0 - 60_000);
    detector.on_tick(back, Duration::ZERO);
    let later = back.plus(Duration::from_millis(1_000));
    detector.record_message(ME, later);
    detector.record_message(NodeId::from_u128(3), later);
    let verdicts = detector.decide(later);
    assert!(verdicts.iter().any(|(id, verdict, _)| (*id, *verdict) == (NODE, Verdict::Down)));
}

#[test]
fn reachable_node_may_connect_late_while_others_are_still_connecting() {
    let (mut detector, other) = (detector(), NodeId::from_u128(4));
    detector.forget(NODE);
    assert!(detector.expect(NODE, at(0)) && detector.expect(other, at(0)));
    detector.peer_report(NODE, probe_round(2, 2));
    detector.opened(other, at(5_000));
    for (ms, expected) in [(6_799, None), (6_800, Some(Verdict::Unreachable))] {
        heartbeat_others(&mut detector, ms);
        assert_eq!(verdict(&mut detector, ms), expected, "wrong verdict after {ms} ms");
    }
}

#[test]
fn leader_never_marks_itself_down() {
    let mut detector = detector();
    detector.set_leader(Some(NODE));
    heartbeat_others(&mut detector, 60_000);
    detector.peer_report(NODE, probe_round(2, 0));
    assert_eq!(verdict(&mut detector, 60_000), None);
}

#[test]
fn node_is_not_down_without_enough_probe_results() {
    let mut detector = detector();
    let (silent_peers, queued) =
        (PeerReport { open: 3, ..probe_round(4, 0) }, PeerReport { is_queued: true, ..probe_round(0, 0) });
    for (report, ms, expected) in [
        (silent_peers, 9_999, None),
        (queued, 60_000, None),
        (silent_peers, 69_999, None),
        (silent_peers, 70_000, Some(Verdict::Down)),
    ] {
        heartbeat_others(&mut detector, ms);
        detector.peer_report(NODE, report);
        assert_eq!(verdict(&mut detector, ms), expected, "wrong verdict after {ms} ms");
    }
}

#[test]
fn longer_heartbeat_period_delays_the_verdict_unless_the_node_is_pinged() {
    for (ping_at, down_at) in [(None, 4_300), (Some(1_000), 1_900)] {
        let mut detector = detector();
        detector.set_period(NODE, Duration::from_secs(2));
        detector.peer_report(NODE, probe_round(1, 0));
        assert!(!detector.expect_response(NODE, at(449)), "a node that was just heard needs no ping");
        if let Some(ms) = ping_at {
            assert!(detector.expect_response(NODE, at(ms)) && !detector.expect_response(NODE, at(ms + 1)));
        }
        for (ms, expected) in [(down_at - 1, Verdict::Up), (down_at, Verdict::Down)] {
            heartbeat_others(&mut detector, ms);
            assert_eq!(verdict(&mut detector, ms), Some(expected), "wrong verdict after {ms} ms");
        }
    }
}

#[test]
fn response_to_a_ping_restores_the_longer_timeout() {
    let mut detector = detector();
    detector.set_period(NODE, Duration::from_secs(2));
    assert!(detector.expect_response(NODE, at(1_000)));
    detector.record_message(NODE, at(1_010));
    assert!(detector.is_responsive(NODE, at(4_000)));
}

#[test]
fn many_overdue_nodes_extend_the_timeouts_for_a_while() {
    let mut detector = detector();
    let tick = |detector: &mut Detector, ms, heard: u128| {
        (10..10 + heard).for_each(|id| detector.record_message(NodeId::from_u128(id), at(ms)));
        heartbeat_others(detector, ms);
        detector.on_tick(at(ms), Duration::ZERO);
    };
    tick(&mut detector, 0, 11);
    tick(&mut detector, 500, 0);
    detector.peer_report(NODE, probe_round(4, 0));
    for (ms, expected) in [(1_599, Verdict::Up), (1_600, Verdict::Down)] {
        tick(&mut detector, ms, 11);
        assert_eq!(verdict(&mut detector, ms), Some(expected), "wrong verdict after {ms} ms");
    }
    tick(&mut detector, 10_500, 11);
    assert_eq!(detector.margin(), Duration::ZERO);
}

#[test]
fn new_leader_marks_node_down_before_grace_period_ends_if_probes_fail() {
    let mut detector =
        Detector::new(DetectorConfig::for_heartbeat(Duration::from_millis(300), TimeScale::DEFAULT));
    detector.expect(NODE, at(0));
    detector.expect(NodeId::from_u128(3), at(0));
    heartbeat_others(&mut detector, 950);
    detector.peer_report(NODE, probe_round(1, 0));
    assert_eq!(verdict(&mut detector, 950), Some(Verdict::Down));
}

proptest! {
    /// Heartbeats are sent every 300 ms. Each attempt has a 20% chance of being lost, in which case
    /// QUIC retransmits it up to 400 ms later.
    #[test]
    fn twenty_percent_heartbeat_loss_never_marks_node_down(
        delays in prop::collection::vec((0u32..5, 0u32..5, 0u32..5, 0u64..300), 200),
    ) {
        let mut detector = detector();
        let (mut arrivals, mut now) = (Vec::new(), 0);
        for (first, second, third, extra) in delays {
            now += 300;
            let lost = [first, second, third].iter().take_while(|draw| **draw == 0).count() as u64;
            arrivals.push(now + lost * 300 + extra.min(lost * 100));
        }
        // The stream delivers heartbeats in order.
        for at in 1..arrivals.len() {
            arrivals[at] = arrivals[at].max(arrivals[at - 1]);
        }
        let mut next = 0;
        for ms in (0..now).step_by(100) {
            while next < arrivals.len() && arrivals[next] <= ms {
                detector.record_message(NODE, at(arrivals[next]));
                next += 1;
            }
            heartbeat_others(&mut detector, ms);
            // The node is alive, so peers can reach it.
            detector.peer_report(NODE, probe_round(1, 1));
            prop_assert_ne!(verdict(&mut detector, ms), Some(Verdict::Down));
        }
    }

    #[test]
    fn silent_node_is_down_only_if_no_peer_reaches_it(
        record_message in 0u64..10_000, now in 0u64..20_000, reached_by in 0u32..3,
    ) {
        let mut detector = detector();
        detector.record_message(NODE, at(record_message));
        heartbeat_others(&mut detector, now);
        detector.peer_report(NODE, probe_round(3, reached_by));
        if reached_by > 0 {
            prop_assert_ne!(verdict(&mut detector, now), Some(Verdict::Down));
        } else if now > record_message + 1_000 {
            prop_assert_eq!(verdict(&mut detector, now), Some(Verdict::Down));
        }
    }
}
