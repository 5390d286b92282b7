//! Ground truth for the checkers: which hosts are up, which can reach each other, and since when.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_actors::node::Node;
use shoal_model::NodeId;
use shoal_model::time_scale::TimeScale;
use shoal_state::store::State;
use tokio::time::Instant;

use crate::address::host_number;
use crate::faults::{Fault, MembershipChurn};
use crate::hooks;

/// The simulated cluster at one moment.
pub struct WorldSnapshot<'a> {
    /// The nodes that are up, by host.
    pub nodes: &'a BTreeMap<usize, Node>,
    /// The cluster state on each running manager.
    pub states: &'a BTreeMap<usize, State>,
    /// Hosts whose node is starting or stopping. The process is running and may send messages.
    pub turning: &'a BTreeSet<usize>,
    /// Hosts whose node has exited since the previous snapshot.
    pub exited: &'a BTreeSet<usize>,
    pub faults: &'a [Fault],
    pub hosts: usize,
}

impl WorldSnapshot<'_> {
    /// Returns the hosts whose node is not running, or has restarted since the previous snapshot.
    pub(super) fn interrupted_hosts(&self) -> impl Iterator<Item = usize> {
        (1..=self.hosts).filter(|host| !self.nodes.contains_key(host) || self.exited.contains(host))
    }
}

/// Tracks how long hosts have been healthy and pairs of hosts have been connected.
#[derive(Default)]
pub(super) struct WorldHistory {
    /// Scales the durations passed to the query methods.
    time_scale: TimeScale,
    up: BTreeMap<usize, Instant>,
    gone: BTreeMap<usize, Instant>,
    linked: BTreeMap<(usize, usize), Instant>,
    apart: BTreeMap<(usize, usize), Instant>,
    /// When each host last had an expired certificate.
    expired: BTreeMap<usize, Instant>,
    /// When each host last trusted several roots, because it had not seen the end of a CA rotation.
    rotating: BTreeMap<usize, Instant>,
    /// When an attacker last used each host's credentials.
    malicious: BTreeMap<usize, Instant>,
    /// Whether network faults have overlapped. Ending one fault may also have undone the effect of
    /// another fault, so the partitions are unknown until all network faults have ended.
    unsure: bool,
    /// Hosts and faults of the last snapshot, used to skip the update if nothing has changed.
    seen: Option<(Vec<usize>, BTreeSet<usize>, Vec<Fault>)>,
}

/// Returns whether the fault impairs the host itself.
fn affects(fault: &Fault, host: usize) -> bool {
    match fault {
        Fault::Blackout(all) | Fault::Shorthanded(all, _) => all.contains(&host),
        Fault::Rolling => true,
        Fault::Kill(it)
        | Fault::Stop(it)
        | Fault::Pause(it)
        | Fault::Starve(it)
        | Fault::DiskFull(it)
        | Fault::DiskSlow(it, _)
        | Fault::Rot(it, _)
        | Fault::Forget(it)
        | Fault::Reboot(it)
        | Fault::Brownout(it, _)
        | Fault::ClockDrift(it, _)
        | Fault::Wipe(it)
        | Fault::Leave(it) => *it == host,
        Fault::Unplug(_)
        | Fault::Split(_)
        | Fault::OneWay(_)
        | Fault::Flap(_)
        | Fault::Storm(_)
        | Fault::Clog(..)
        | Fault::Shuffle(..)
        | Fault::Sever(..)
        | Fault::MembershipChurn(_)
        | Fault::ClockJump(..)
        | Fault::EngineCrash(_)
        | Fault::EngineHung(_)
        | Fault::EngineAway(_) => false,
    }
}

/// Returns whether the fault may delay or drop messages between hosts `a` and `b`.
fn disturbs(fault: &Fault, a: usize, b: usize) -> bool {
    match fault {
        Fault::Flap(it) => *it == a || *it == b,
        Fault::OneWay(side) | Fault::Clog(side, _) | Fault::Shuffle(side, _) => {
            side.contains(&a) != side.contains(&b)
        }
        Fault::Storm(_) => true,
        // Both hosts are partitioned at some point during this fault.
        Fault::MembershipChurn(MembershipChurn { away, again, .. }) => {
            [a, b].iter().any(|it| it == away || it == again)
        }
        _ => cuts(fault, a, b),
    }
}

/// Returns whether the fault blocks all traffic between `a` and `b` in both directions.
fn cuts(fault: &Fault, a: usize, b: usize) -> bool {
    match fault {
        Fault::Unplug(it) => *it == a || *it == b,
        Fault::Split(side) => side.contains(&a) != side.contains(&b),
        Fault::Sever(one, other) => (*one, *other) == (a, b) || (*one, *other) == (b, a),
        _ => false,
    }
}

fn is_network_fault(fault: &Fault) -> bool {
    matches!(
        fault,
        Fault::Unplug(_)
            | Fault::Flap(_)
            | Fault::Split(_)
            | Fault::OneWay(_)
            | Fault::Storm(_)
            | Fault::Clog(..)
            | Fault::Shuffle(..)
            | Fault::Sever(..)
            | Fault::MembershipChurn(_)
    )
}

/// Records when a condition became true, and removes the entry once it is false.
pub(super) fn track<K: Ord>(since: &mut BTreeMap<K, Instant>, key: K, holds: bool) {
    if holds {
        since.entry(key).or_insert_with(Instant::now);
    } else {
        since.remove(&key);
    }
}

impl WorldHistory {
    pub(super) fn new(time_scale: TimeScale) -> Self {
        Self { time_scale, ..Self::default() }
    }

    pub(super) fn long<K: Ord>(&self, since: &BTreeMap<K, Instant>, key: &K, time: Duration) -> bool {
        since.get(key).is_some_and(|at| at.elapsed() >= self.time_scale.of(time))
    }

    fn is_recent(&self, last: &BTreeMap<usize, Instant>, host: usize, time: Duration) -> bool {
        last.contains_key(&host) && !self.long(last, &host, time)
    }

    pub(super) fn observe(&mut self, snapshot: &WorldSnapshot<'_>) {
        let now = hooks::clock()();
        for (host, node) in snapshot.nodes {
            let Some(credentials) = node.endpoint().credentials() else { continue };
            if !credentials.is_valid_at(now) {
                self.record_expired_certificate(*host);
            }
            if credentials.roots().len() > 1 {
                self.record_rotation(*host);
            }
        }

        if let Some((up, turning, faults)) = &self.seen
            && snapshot.nodes.keys().eq(up)
            && turning == snapshot.turning
            && faults == snapshot.faults
        {
            return;
        }
        let up = snapshot.nodes.keys().copied().collect();
        self.seen = Some((up, snapshot.turning.clone(), snapshot.faults.to_vec()));
        let network_faults = snapshot.faults.iter().filter(|fault| is_network_fault(fault)).count();
        self.unsure = network_faults > 1 || (self.unsure && network_faults > 0);
        for host in 1..=snapshot.hosts {
            let affected = snapshot.faults.iter().any(|fault| affects(fault, host));
            track(&mut self.up, host, snapshot.nodes.contains_key(&host) && !affected);
            let there = snapshot.nodes.contains_key(&host) || snapshot.turning.contains(&host);
            track(&mut self.gone, host, !there);
            for other in host + 1..=snapshot.hosts {
                let disturbed = snapshot.faults.iter().any(|fault| disturbs(fault, host, other));
                track(&mut self.linked, (host, other), !disturbed);
                let cut = !self.unsure && snapshot.faults.iter().any(|fault| cuts(fault, host, other));
                track(&mut self.apart, (host, other), cut);
            }
        }
    }

    pub(super) fn record_expired_certificate(&mut self, host: usize) {
        self.expired.insert(host, Instant::now());
    }

    pub(super) fn record_rotation(&mut self, host: usize) {
        self.rotating.insert(host, Instant::now());
    }

    pub(super) fn record_attacks(&mut self, hosts: &[usize]) {
        self.malicious.extend(hosts.iter().map(|host| (*host, Instant::now())));
    }

    /// Creates a history in which the `up` hosts are healthy and connected and the `gone` hosts are
    /// down.
    #[cfg(test)]
    pub(super) fn of(up: &[usize], gone: &[usize]) -> Self {
        let mut history = Self::default();
        for host in up {
            track(&mut history.up, *host, true);
            up.iter()
                .filter(|other| *other > host)
                .for_each(|other| track(&mut history.linked, (*host, *other), true));
        }
        gone.iter().for_each(|host| track(&mut history.gone, *host, true));
        history
    }

    /// Returns whether the host has been up and unaffected by faults for at least `time`.
    #[must_use]
    pub(super) fn healthy(&self, host: usize, time: Duration) -> bool {
        self.long(&self.up, &host, time)
    }

    /// Returns whether the host has had no expired certificate for at least `time`. Peers refuse
    /// connections with such a certificate.
    #[must_use]
    pub(super) fn certified(&self, host: usize, time: Duration) -> bool {
        !self.is_recent(&self.expired, host, time)
    }

    /// Returns whether the host has been in a CA rotation within the last `time`.
    #[must_use]
    pub(super) fn rotating(&self, host: usize, time: Duration) -> bool {
        self.is_recent(&self.rotating, host, time)
    }

    /// Returns whether an attacker has used the host's credentials within the last `time`.
    #[must_use]
    pub(super) fn malicious(&self, host: usize, time: Duration) -> bool {
        self.is_recent(&self.malicious, host, time)
    }

    /// Returns whether the host has had no node process for at least `time`.
    #[must_use]
    pub(super) fn dead(&self, host: usize, time: Duration) -> bool {
        self.long(&self.gone, &host, time)
    }

    /// Returns whether the link between `a` and `b` has been free of faults for at least `time`.
    #[must_use]
    pub(super) fn linked(&self, a: usize, b: usize, time: Duration) -> bool {
        a == b || self.long(&self.linked, &(a.min(b), a.max(b)), time)
    }

    /// Returns whether `a` and `b` have been fully partitioned for at least `time`.
    #[must_use]
    pub(super) fn apart(&self, a: usize, b: usize, time: Duration) -> bool {
        a != b && self.long(&self.apart, &(a.min(b), a.max(b)), time)
    }

    /// Returns whether both hosts have been healthy and connected for at least `time`.
    #[must_use]
    pub(super) fn healthy_link(&self, a: usize, b: usize, time: Duration) -> bool {
        self.healthy(a, time) && self.healthy(b, time) && self.linked(a, b, time)
    }
}

/// One manager's view of the voters, as host numbers.
#[derive(Default)]
pub(super) struct Voters {
    /// Voter groups and applied index from which the hosts were computed.
    known: (Vec<BTreeSet<NodeId>>, u64),
    /// All voters, of both groups during joint consensus.
    pub(super) now: BTreeSet<usize>,
    /// The voters that remain once joint consensus ends. Outside of joint consensus, this set is
    /// the same as `now`.
    pub(super) next: BTreeSet<usize>,
}

impl Voters {
    /// Updates the voters from the node's Raft membership, using `state` to map node IDs to hosts.
    pub(super) fn observe(&mut self, node: &Node, state: &State) {
        let groups = node.raft().map(|raft| raft.voter_groups()).unwrap_or_default();
        let known = (groups, state.applied());
        if self.known == known {
            return;
        }
        self.now = hosts_of(known.0.iter().flatten(), state);
        self.next = hosts_of(known.0.last().into_iter().flatten(), state);
        self.known = known;
    }
}

fn hosts_of<'a>(nodes: impl Iterator<Item = &'a NodeId>, state: &State) -> BTreeSet<usize> {
    nodes.filter_map(|id| host_number(state.node(*id)?.hostname())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn link_and_partition_durations_follow_faults() {
        let (nodes, second) = (BTreeMap::new(), Duration::from_secs(1));
        let mut history = WorldHistory::default();
        let mut observe = |faults: &[Fault]| {
            history.observe(&WorldSnapshot {
                nodes: &nodes,
                states: &BTreeMap::new(),
                turning: &BTreeSet::new(),
                exited: &BTreeSet::new(),
                faults,
                hosts: 3,
            });
            (
                history.linked(1, 2, second),
                history.linked(2, 3, second),
                history.apart(1, 2, second),
                history.dead(1, second),
            )
        };
        assert_eq!(observe(&[Fault::Unplug(1)]), (false, false, false, false));
        tokio::time::advance(second).await;
        assert_eq!(observe(&[Fault::Unplug(1)]), (false, true, true, true));
        assert_eq!(observe(&[Fault::OneWay([1, 2].into())]), (false, false, false, true));
        tokio::time::advance(second).await;
        assert_eq!(observe(&[]), (true, false, false, true));
    }

    #[tokio::test(start_paused = true)]
    async fn node_that_is_stopping_does_not_count_as_dead() {
        let (nodes, second) = (BTreeMap::new(), Duration::from_secs(1));
        let mut history = WorldHistory::default();
        let mut observe = |turning: &BTreeSet<usize>| {
            history.observe(&WorldSnapshot {
                nodes: &nodes,
                states: &BTreeMap::new(),
                turning,
                exited: &BTreeSet::new(),
                faults: &[],
                hosts: 1,
            });
            history.dead(1, second)
        };
        assert!(!observe(&[1].into()));
        tokio::time::advance(second).await;
        assert!(!observe(&[1].into()));
        assert!(!observe(&[].into()));
        tokio::time::advance(second).await;
        assert!(observe(&[].into()));
    }
}
