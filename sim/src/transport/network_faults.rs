//! Fault model for packets and messages: latency, loss, duplication, slow and reordering paths,
//! unplugged hosts and partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};

/// Conditions that apply to all paths. Initially derived from the seed, then changed by faults.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NetworkConditions {
    /// Minimum and maximum one-way latency.
    pub latency: (Duration, Duration),
    /// Probability that a packet is lost.
    pub loss: f64,
    /// Probability that a packet arrives twice.
    pub duplication: f64,
}

impl Default for NetworkConditions {
    fn default() -> Self {
        Self { latency: (Duration::from_micros(200), Duration::from_millis(2)), loss: 0.0, duplication: 0.0 }
    }
}

pub(crate) struct NetworkFaults {
    rng: ChaCha8Rng,
    conditions: NetworkConditions,
    unplugged: BTreeSet<IpAddr>,
    /// Blocked paths, as `(from, to)`.
    blocked: BTreeSet<(IpAddr, IpAddr)>,
    /// Fixed extra latency, by path.
    extra_latency: BTreeMap<(IpAddr, IpAddr), Duration>,
    /// Maximum random extra latency, by path. The variation causes packets to be reordered.
    jitter: BTreeMap<(IpAddr, IpAddr), Duration>,
    /// Separate RNG for reordering, so that reordering does not change the random numbers drawn for
    /// packets on paths that do not reorder.
    shuffle: ChaCha8Rng,
    /// The side of the partition that each address is on. No packet passes between different sides.
    /// Empty if there is no partition.
    sides: BTreeMap<IpAddr, u8>,
    /// Incremented whenever reachability changes.
    version: u64,
    pub(crate) sent: u64,
    pub(crate) lost: u64,
}

impl NetworkFaults {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            rng: ChaCha8Rng::seed_from_u64(seed),
            conditions: NetworkConditions::default(),
            unplugged: BTreeSet::new(),
            blocked: BTreeSet::new(),
            extra_latency: BTreeMap::new(),
            jitter: BTreeMap::new(),
            shuffle: ChaCha8Rng::seed_from_u64(seed ^ 0x5fff),
            sides: BTreeMap::new(),
            version: 0,
            sent: 0,
            lost: 0,
        }
    }

    pub(crate) fn set_conditions(&mut self, conditions: NetworkConditions) {
        self.conditions = conditions;
    }

    pub(crate) fn set_plugged(&mut self, host: IpAddr, plugged: bool) {
        self.version += 1;
        if plugged {
            self.unplugged.remove(&host);
        } else {
            self.unplugged.insert(host);
        }
    }

    pub(crate) fn set_blocked(&mut self, from: IpAddr, to: IpAddr, blocked: bool) {
        self.version += 1;
        if blocked {
            self.blocked.insert((from, to));
        } else {
            self.blocked.remove(&(from, to));
        }
    }

    /// Blocks or unblocks both directions between two hosts.
    pub(crate) fn set_partitioned(&mut self, (one, other): (IpAddr, IpAddr), apart: bool) {
        self.set_blocked(one, other, apart);
        self.set_blocked(other, one, apart);
    }

    pub(crate) fn set_extra_latency(&mut self, from: IpAddr, to: IpAddr, by: Duration) {
        if by.is_zero() {
            self.extra_latency.remove(&(from, to));
        } else {
            self.extra_latency.insert((from, to), by);
        }
    }

    pub(crate) fn set_jitter(&mut self, from: IpAddr, to: IpAddr, by: Duration) {
        if by.is_zero() {
            self.jitter.remove(&(from, to));
        } else {
            self.jitter.insert((from, to), by);
        }
    }

    pub(crate) fn split(&mut self, left: &BTreeSet<IpAddr>) {
        self.version += 1;
        self.sides = left.iter().map(|host| (*host, 1)).collect();
    }

    /// Returns a counter that is incremented whenever reachability changes.
    pub(crate) const fn version(&self) -> u64 {
        self.version
    }

    /// Returns whether the network is fully connected.
    pub(crate) fn whole(&self) -> bool {
        self.unplugged.is_empty() && self.blocked.is_empty() && self.sides.is_empty()
    }

    /// Returns whether traffic from `from` to `to` is blocked.
    pub(crate) fn cut(&self, from: IpAddr, to: IpAddr) -> bool {
        from != to
            && !self.whole()
            && (self.unplugged.contains(&from)
                || self.unplugged.contains(&to)
                || self.blocked.contains(&(from, to))
                || self.sides.get(&from) != self.sides.get(&to))
    }

    /// Samples the latency of one packet.
    pub(crate) fn latency(&mut self, from: IpAddr, to: IpAddr) -> Duration {
        let (least, most) = self.conditions.latency;
        let extra_latency =
            if self.extra_latency.is_empty() { None } else { self.extra_latency.get(&(from, to)).copied() };
        self.rng.random_range(least..=most) + extra_latency.unwrap_or_default() + self.sample_jitter(from, to)
    }

    /// Samples the extra latency on a path that reorders packets. The extra latency is zero for
    /// about half of the packets.
    fn sample_jitter(&mut self, from: IpAddr, to: IpAddr) -> Duration {
        let most = if self.jitter.is_empty() { None } else { self.jitter.get(&(from, to)).copied() };
        match most {
            Some(most) if self.shuffle.random_bool(0.5) => self.shuffle.random_range(Duration::ZERO..=most),
            _ => Duration::ZERO,
        }
    }

    /// Samples whether the next packet is lost and whether it is duplicated. Always consumes two
    /// random numbers, so that later random numbers do not depend on the network conditions.
    pub(crate) fn sample_loss_and_duplication(&mut self) -> (bool, bool) {
        let (lost, twice) = (self.rng.random::<f64>(), self.rng.random::<f64>());
        (lost < self.conditions.loss, twice < self.conditions.duplication)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::address::ip;

    #[test]
    fn faults_cut_only_the_affected_paths() {
        let mut network_faults = NetworkFaults::new(1);
        let (a, b, c) = (ip(1), ip(2), ip(3));
        assert!(network_faults.whole() && !network_faults.cut(a, b));
        network_faults.set_blocked(a, b, true);
        assert!(network_faults.cut(a, b) && !network_faults.cut(b, a) && !network_faults.cut(a, c));
        network_faults.set_blocked(a, b, false);
        network_faults.split(&BTreeSet::from([a, b]));
        assert!(network_faults.cut(a, c) && network_faults.cut(c, b) && !network_faults.cut(a, b));
        network_faults.split(&BTreeSet::new());
        network_faults.set_plugged(c, false);
        assert!(network_faults.cut(a, c) && network_faults.cut(c, a) && !network_faults.cut(c, c));
        network_faults.set_plugged(c, true);
        assert!(network_faults.whole());
    }

    #[test]
    fn one_way_delay_does_not_slow_reverse_path() {
        let mut network_faults = NetworkFaults::new(1);
        network_faults.set_extra_latency(ip(1), ip(2), Duration::from_secs(2));
        assert!(network_faults.latency(ip(1), ip(2)) >= Duration::from_secs(2));
        assert!(network_faults.latency(ip(2), ip(1)) < Duration::from_secs(1));
    }

    #[test]
    fn reordering_fault_varies_latency_but_loses_no_messages() {
        let mut network_faults = NetworkFaults::new(1);
        let by = Duration::from_millis(500);
        network_faults.set_jitter(ip(1), ip(2), by);
        let takes: Vec<Duration> = (0..100).map(|_| network_faults.latency(ip(1), ip(2))).collect();
        let (quick, slow) = (Duration::from_millis(2), Duration::from_millis(250));
        assert!(takes.iter().any(|time| *time <= quick) && takes.iter().any(|time| *time > slow));
        assert!(
            takes.iter().all(|time| *time <= quick + by) && !network_faults.sample_loss_and_duplication().0
        );
        assert!(network_faults.latency(ip(2), ip(1)) <= quick);
        network_faults.set_jitter(ip(1), ip(2), Duration::ZERO);
        assert!((0..100).all(|_| network_faults.latency(ip(1), ip(2)) <= quick));
    }

    #[test]
    fn reordering_on_one_path_does_not_affect_other_paths() {
        let (mut one, mut other) = (NetworkFaults::new(1), NetworkFaults::new(1));
        one.set_jitter(ip(1), ip(2), Duration::from_secs(1));
        for _ in 0..10 {
            let _ = (one.latency(ip(1), ip(2)), other.latency(ip(1), ip(2)));
        }
        assert_eq!(one.latency(ip(2), ip(1)), other.latency(ip(2), ip(1)));
    }
}
