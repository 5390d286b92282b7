use std::collections::BTreeSet;

use super::*;

const fn node(number: u128) -> NodeId {
    NodeId::from_u128(number)
}

fn monitor(local: u128, nodes: u128) -> PeerMonitor {
    let mut monitor = PeerMonitor::new(node(local));
    monitor.set_peers(&(0..nodes).map(|number| (node(number), "addr")).collect());
    monitor
}

/// Runs rounds in which only the `dead` nodes fail. Returns the number of probes.
fn run(monitor: &mut PeerMonitor, rounds: u64, has_leader: bool, dead: &[u128]) -> usize {
    let mut probes = 0;
    for _ in 0..rounds {
        for (peer, _) in monitor.round(has_leader) {
            probes += 1;
            if dead.contains(&peer.as_u128()) {
                monitor.failed(peer);
            } else {
                monitor.responded(peer, Vec::new());
            }
        }
    }
    probes
}

fn unreachable(monitor: &PeerMonitor) -> Vec<u128> {
    monitor.exclusions(&[]).nodes.iter().map(|node| node.as_u128()).collect()
}

#[test]
fn without_leader_silent_peer_is_excluded_until_it_responds() {
    let mut monitor = monitor(0, 4);
    run(&mut monitor, UNREACHABLE_AFTER, false, &[2]);
    assert!(unreachable(&monitor).is_empty());
    run(&mut monitor, 1, false, &[2]);
    assert_eq!(unreachable(&monitor), [2]);
    run(&mut monitor, PROBE_INTERVAL_ROUNDS, false, &[]);
    assert!(unreachable(&monitor).is_empty());
}

#[test]
fn only_suspected_peers_are_probed_while_leader_is_available() {
    let mut monitor = monitor(0, 4);
    assert_eq!(run(&mut monitor, 100, true, &[2]), 0);
    monitor.suspect([node(2)]);
    assert!(run(&mut monitor, 1, true, &[2]) == 0 && monitor.is_idle());
    monitor.connection_failed(node(2));
    run(&mut monitor, BACKOFF_AFTER * 2, true, &[2]);
    assert_eq!(unreachable(&monitor), [2]);
    assert_eq!(run(&mut monitor, BACKOFF * 3, true, &[2]), 3);
    run(&mut monitor, BACKOFF, true, &[]);
    assert!(monitor.is_idle() && unreachable(&monitor).is_empty());
}

#[test]
fn false_failure_gossip_does_not_exclude_responsive_peers() {
    let mut monitor = monitor(0, 500);
    for _ in 0..REFUTED_FOR * 10 {
        monitor.suspect((0..1_000).map(node));
        let started = run(&mut monitor, 1, false, &[]);
        assert!(started <= GOSSIP_PROBES_MAX + MONITORED_MIN && unreachable(&monitor).is_empty());
    }
}

#[test]
fn probes_of_all_nodes_cover_every_peer_within_the_budget() {
    for nodes in [3, 16, 50, 250] {
        let mut probed = Vec::new();
        for mut monitor in (0..nodes).map(|local| monitor(local, nodes)) {
            let delay = monitor.delay() as u64;
            assert_eq!(run(&mut monitor, delay, false, &[]), 0);
            probed.extend((0..BACKOFF).flat_map(|_| monitor.round(false)));
        }
        assert!(probed.len() <= MONITORED_IN_CLUSTER.max(MONITORED_MIN * nodes as usize), "{nodes} nodes");
        assert_eq!(BTreeSet::from_iter(probed).len(), nodes as usize);
    }
}

#[test]
fn failing_probes_of_all_nodes_stay_within_the_budget() {
    const ROUNDS: usize = 400;
    for nodes in [16, 50, 250] {
        let (mut monitor, dead, mut probes) = (monitor(0, nodes), Vec::from_iter(0..nodes), 0);
        for _ in 0..ROUNDS {
            monitor.suspect(dead.iter().copied().map(node));
            probes += run(&mut monitor, 1, false, &dead) * dead.len();
        }
        let budget = ROUNDS * DIALS_IN_CLUSTER + MONITORED_IN_CLUSTER + dead.len();
        assert!((budget / 2..=budget).contains(&probes), "{nodes} nodes: {probes} probes");
    }
}

#[test]
fn slow_node_waits_longer_before_it_excludes_a_peer() {
    let mut monitor = monitor(0, 4);
    for _ in 0..UNREACHABLE_AFTER + MARGIN_MAX {
        monitor.was_slow();
        run(&mut monitor, 1, false, &[2]);
    }
    assert!(unreachable(&monitor).is_empty());
    run(&mut monitor, 1, false, &[2]);
    assert_eq!(unreachable(&monitor), [2]);
    monitor.was_slow();
    run(&mut monitor, 1, false, &[2]);
    assert_eq!(unreachable(&monitor), [2], "a longer timeout should not restore an excluded peer");
}

#[test]
fn many_silent_peers_are_excluded_later_than_one() {
    let (mut monitor, dead) = (monitor(0, 12), Vec::from_iter(1..=10));
    run(&mut monitor, UNREACHABLE_AFTER + 8, false, &dead);
    assert!(unreachable(&monitor).is_empty());
    run(&mut monitor, 1, false, &dead);
    assert_eq!(unreachable(&monitor), dead);
}

#[test]
fn connection_failure_triggers_probe_even_if_peer_just_responded() {
    let mut monitor = monitor(0, 2);
    monitor.suspect([node(1)]);
    run(&mut monitor, PROBE_INTERVAL_ROUNDS, false, &[]);
    monitor.connection_failed(node(1));
    run(&mut monitor, UNREACHABLE_AFTER + 1, true, &[1]);
    assert_eq!(unreachable(&monitor), [1]);
}

#[test]
fn peer_with_new_address_is_no_longer_excluded() {
    let mut monitor = monitor(0, 3);
    run(&mut monitor, 10, false, &[1, 2]);
    monitor.set_peers(&[(node(1), "addr"), (node(2), "new")].into());
    assert_eq!(unreachable(&monitor), [1]);
}

#[test]
fn stopped_tasks_are_excluded_locally_only_while_there_is_no_leader() {
    let mut monitor = monitor(0, 2);
    let [own, remote] = [7, 8].map(TaskId::from_u128);
    monitor.round(false);
    monitor.responded(node(1), vec![remote]);
    assert_eq!(monitor.exclusions(&[own]).tasks, BTreeSet::from([(node(0), own), (node(1), remote)]));
    monitor.round(true);
    assert!(monitor.exclusions(&[own]).tasks.is_empty());
}

#[test]
fn all_nodes_learn_of_dead_peer_through_gossip() {
    const DEAD: u128 = 119;
    let mut monitors: Vec<_> = (0..DEAD).map(|local| monitor(local, DEAD + 1)).collect();
    let mut informed = Vec::new();
    for _ in 0..monitors[0].delay() as u64 + 14 * (monitors[0].timeout() + BACKOFF) {
        let gossip: Vec<_> = monitors.iter().map(|monitor| monitor.exclusions(&[]).nodes).collect();
        for monitor in &mut monitors {
            for (peer, _) in monitor.round(false) {
                if let Some(suspects) = gossip.get(peer.as_u128() as usize) {
                    monitor.responded(peer, Vec::new());
                    monitor.suspect(suspects.iter().copied());
                }
            }
        }
        informed.push(monitors.iter().filter(|monitor| unreachable(monitor) == [DEAD]).count());
        if informed.last() == Some(&monitors.len()) {
            break;
        }
    }
    assert!(informed[UNREACHABLE_AFTER as usize] < monitors.len() / 2, "{informed:?}");
    assert_eq!(informed.last(), Some(&monitors.len()), "{informed:?}");
}
