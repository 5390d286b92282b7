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
    assert!(monitor.is_idle());
    monitor.suspect([node(2)]);
    run(&mut monitor, BACKOFF_AFTER * 2, true, &[2]);
    assert_eq!(unreachable(&monitor), [2]);
    assert_eq!(run(&mut monitor, BACKOFF * 3, true, &[2]), 3);
    run(&mut monitor, BACKOFF, true, &[]);
    assert!(monitor.is_idle() && unreachable(&monitor).is_empty());
}

#[test]
fn false_failure_gossip_does_not_exclude_responsive_peers() {
    let mut monitor = monitor(0, 500);
    let mut probes = 0;
    for _ in 0..REFUTED_FOR {
        monitor.suspect((0..1_000).map(node));
        let started = run(&mut monitor, 1, true, &[]);
        assert!(started <= IN_FLIGHT_MAX && unreachable(&monitor).is_empty());
        probes += started;
    }
    assert_eq!(probes, 499);
}

#[test]
fn connection_failure_triggers_probe_even_if_peer_just_responded() {
    let mut monitor = monitor(0, 2);
    monitor.suspect([node(1)]);
    run(&mut monitor, PROBE_INTERVAL_ROUNDS, true, &[]);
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
    const DEAD: u128 = 199;
    let mut monitors: Vec<_> = (0..DEAD).map(|local| monitor(local, DEAD + 1)).collect();
    let mut informed = Vec::new();
    for _ in 0..4 * (UNREACHABLE_AFTER + PROBE_INTERVAL_ROUNDS) {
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
    }
    assert!(informed[UNREACHABLE_AFTER as usize] < monitors.len() / 2, "{informed:?}");
    assert_eq!(informed.last(), Some(&monitors.len()), "{informed:?}");
}
