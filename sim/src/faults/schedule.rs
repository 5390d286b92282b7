//! The faults of a run and their times. Drawn before it begins, so that it can be repeated without some of them.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};

use crate::runner::host::ip;
use crate::runner::options::Options;
use crate::transport::network_faults::NetworkConditions;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Fault {
    /// The process is killed; writes under way may be lost.
    Kill(usize),
    /// These processes are killed at once, as when the power fails.
    Blackout(BTreeSet<usize>),
    /// The process is asked to stop.
    Stop(usize),
    /// The process is paused.
    Pause(usize),
    /// The process is paused again and again.
    Starve(usize),
    /// The host is cut off from all others.
    Unplug(usize),
    /// These hosts reach only each other.
    Split(BTreeSet<usize>),
    /// Messages from these hosts to the others are lost, those to them arrive.
    OneWay(BTreeSet<usize>),
    /// The host's network is up and down in turns.
    Flap(usize),
    /// The network loses, duplicates and delays packets.
    Storm(NetworkConditions),
    /// Messages from these hosts to the others take so much longer.
    Clog(BTreeSet<usize>, Duration),
    /// Some messages from these hosts to the others take up to so much longer, and are overtaken; none is lost.
    Shuffle(BTreeSet<usize>, Duration),
    /// The host's engine is dead, but its containers keep running.
    EngineAway(usize),
    /// The host's engine is dead, and so are its containers.
    EngineCrash(usize),
    /// The host's engine accepts requests but does not respond.
    EngineHung(usize),
    /// The host's disk is full.
    DiskFull(usize),
    /// Each durable write on the host takes so much longer.
    DiskSlow(usize, Duration),
    /// The process is killed, and a bit on its disk flips; the number selects it.
    Rot(usize, u64),
    /// The host's clock is ahead or behind by so many milliseconds.
    ClockJump(usize, i64),
    /// The host's clock gains or loses so many milliseconds in a second.
    ClockDrift(usize, i64),
    /// All processes are asked to stop and are started again, one after the other.
    Rolling,
    /// The machine is lost with all that it had, and comes back as a new one.
    Wipe(usize),
    /// The node leaves the cluster, and joins again.
    Leave(usize),
    /// The two reach all others, but not each other.
    Sever(usize, usize),
    /// The process is killed, and the node's records of its tasks are lost; the containers run on.
    Forget(usize),
    /// The host's disk takes up to so much longer for each write, and then the power fails.
    Brownout(usize, Duration),
    /// The first hosts are killed, which leaves just a majority of managers; meanwhile the last host's node is demoted.
    Shorthanded(BTreeSet<usize>, usize),
    /// The machine goes down and comes up again: its engine's containers are there, and ended.
    Reboot(usize),
    /// A manager is cut off while a worker is promoted and another manager is demoted and promoted again; then these two
    /// managers reach only each other.
    Reseated(MembershipChurn),
}

/// The hosts of [`Fault::Reseated`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipChurn {
    /// The manager that is cut off.
    pub away: usize,
    /// The manager that is demoted and promoted again.
    pub again: usize,
    /// The worker that is promoted first.
    pub new: usize,
}

impl Fault {
    /// The affected hosts; none for all.
    #[must_use]
    pub fn hosts(&self) -> Vec<usize> {
        match self {
            Self::Kill(host)
            | Self::Stop(host)
            | Self::Pause(host)
            | Self::Starve(host)
            | Self::Unplug(host)
            | Self::Flap(host)
            | Self::EngineAway(host)
            | Self::EngineCrash(host)
            | Self::EngineHung(host)
            | Self::DiskFull(host)
            | Self::DiskSlow(host, _)
            | Self::Rot(host, _)
            | Self::ClockJump(host, _)
            | Self::ClockDrift(host, _)
            | Self::Wipe(host)
            | Self::Leave(host)
            | Self::Forget(host)
            | Self::Reboot(host)
            | Self::Brownout(host, _) => vec![*host],
            Self::Sever(one, other) => vec![*one, *other],
            Self::Shorthanded(gone, demoted) => gone.iter().chain([demoted]).copied().collect(),
            Self::Reseated(MembershipChurn { away, again, new }) => vec![*away, *again, *new],
            Self::Split(hosts)
            | Self::OneWay(hosts)
            | Self::Clog(hosts, _)
            | Self::Shuffle(hosts, _)
            | Self::Blackout(hosts) => hosts.iter().copied().collect(),
            Self::Storm(_) | Self::Rolling => Vec::new(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Disaster {
    /// Since the cluster was formed.
    pub at: Duration,
    pub lasts: Duration,
    pub fault: Fault,
}

/// A flapping network is up for so long, then down for so long.
pub const FLAP_EVERY: Duration = Duration::from_millis(700);
/// How long a starved process is paused, and runs.
pub const STARVE: (Duration, Duration) = (Duration::from_millis(400), Duration::from_millis(60));
/// Furthest jump of a clock: an hour.
const CLOCK_JUMP_MS_MAX: i64 = 3_600_000;
/// A clock that drifts wins or loses a tenth at most.
const CLOCK_DRIFT_MS_MAX: i64 = 100;
/// No fault lasts longer, at any time scale: a task waits for its predecessor's end for a minute only, and then both may run.
const LASTS_MAX: Duration = Duration::from_secs(45);
/// So long after the others were killed a manager is demoted.
pub const DEMOTE_AFTER: Duration = Duration::from_secs(5);
/// The managers are down for at least so long.
const SHORTHANDED_MIN: Duration = Duration::from_secs(10);
const STALL_MS_MAX: u64 = 2_000;
const CLOG_MS_MAX: u64 = 3_000;
const SHUFFLE_MS_MAX: u64 = 400;

/// Makes a fault of one kind. The host is ignored by faults that are not those of a single one.
type Make = fn(&mut Faults, usize) -> Fault;

/// Draws disasters.
struct Faults {
    rng: ChaCha8Rng,
    options: Options,
}

/// All disasters of a run, sorted by time.
#[must_use]
pub fn drawn(options: &Options) -> Vec<Disaster> {
    let mut faults =
        Faults { rng: ChaCha8Rng::seed_from_u64(options.seed ^ 0xfa17), options: options.clone() };
    let (mut all, mut at) = (Vec::new(), Duration::ZERO);
    while let Some((after, fault, lasts)) = faults.draw() {
        at += after;
        if at >= options.chaos {
            break;
        }
        all.push(Disaster { at, lasts, fault });
    }
    if let Some(rare) = membership_churn(options) {
        let after = all.partition_point(|disaster| disaster.at <= rare.at);
        all.insert(after, rare);
    }
    all
}

/// Only with three managers can voters change while one of them is cut off. A random generator of its own keeps the rest of
/// a run as it was.
fn membership_churn(options: &Options) -> Option<Disaster> {
    let mut rng = ChaCha8Rng::seed_from_u64(options.seed ^ 0x5ea7);
    let drawn = rng.random_range(0..100) < options.weights.reseated;
    if !drawn || options.fault_every.is_zero() || options.managers != 3 || options.hosts == 3 {
        return None;
    }
    let away = rng.random_range(1..=3);
    let again = away % 3 + 1;
    let again = if rng.random_bool(0.5) { again } else { again % 3 + 1 };
    let new = rng.random_range(4..=options.hosts);
    Some(Disaster {
        at: rng.random_range(Duration::ZERO..=options.chaos / 2),
        lasts: options.time_scale.of(Duration::from_secs(rng.random_range(15..30))).min(LASTS_MAX),
        fault: Fault::Reseated(MembershipChurn { away, again, new }),
    })
}

impl Faults {
    /// The time until the next disaster, and how long it lasts. `None`: nothing breaks in this run.
    fn draw(&mut self) -> Option<(Duration, Fault, Duration)> {
        let weights = self.options.weights;
        // Faults between two hosts need two.
        let of_two = |weight: u32| if self.options.hosts > 1 { weight } else { 0 };
        let kinds: [(u32, Make); 26] = [
            (weights.kill, |_, host| Fault::Kill(host)),
            (weights.blackout, |faults, _| Fault::Blackout(faults.most())),
            (weights.stop, |_, host| Fault::Stop(host)),
            (weights.pause, |_, host| Fault::Pause(host)),
            (weights.starve, |_, host| Fault::Starve(host)),
            (weights.unplug, |_, host| Fault::Unplug(host)),
            (of_two(weights.split), |faults, _| Fault::Split(faults.side())),
            (of_two(weights.one_way), |faults, _| Fault::OneWay(faults.side())),
            (weights.flap, |_, host| Fault::Flap(host)),
            (weights.storm, |faults, _| Fault::Storm(faults.storm())),
            (of_two(weights.clog), |faults, _| {
                let by = Duration::from_millis(faults.rng.random_range(100..CLOG_MS_MAX));
                Fault::Clog(faults.side(), by)
            }),
            (of_two(weights.shuffle), |faults, _| {
                let by = Duration::from_millis(faults.rng.random_range(5..SHUFFLE_MS_MAX));
                Fault::Shuffle(faults.side(), by)
            }),
            (weights.engine_away, |_, host| Fault::EngineAway(host)),
            (weights.disk_full, |_, host| Fault::DiskFull(host)),
            (weights.disk_slow, |faults, host| {
                Fault::DiskSlow(host, Duration::from_millis(faults.rng.random_range(20..STALL_MS_MAX)))
            }),
            (weights.rot, |faults, host| Fault::Rot(host, faults.rng.random())),
            (weights.clock_jump, |faults, host| {
                Fault::ClockJump(host, faults.rng.random_range(-CLOCK_JUMP_MS_MAX..=CLOCK_JUMP_MS_MAX))
            }),
            (weights.clock_drift, |faults, host| {
                Fault::ClockDrift(host, faults.rng.random_range(-CLOCK_DRIFT_MS_MAX..=CLOCK_DRIFT_MS_MAX))
            }),
            (weights.rolling, |_, _| Fault::Rolling),
            (weights.wipe, |_, host| Fault::Wipe(host)),
            (weights.leave, |_, host| Fault::Leave(host)),
            (of_two(weights.sever), |faults, host| Fault::Sever(host, faults.other(host))),
            (weights.forget, |_, host| Fault::Forget(host)),
            (weights.brownout, |faults, host| {
                Fault::Brownout(host, Duration::from_millis(faults.rng.random_range(500..STALL_MS_MAX)))
            }),
            (weights.shorthanded, |faults, _| faults.shorthanded()),
            (weights.reboot, |_, host| Fault::Reboot(host)),
        ];
        let total: u32 = kinds.iter().map(|(weight, _)| weight).sum();
        if self.options.fault_every.is_zero() || total == 0 {
            return None;
        }
        let after = self.options.fault_every.mul_f64(self.rng.random_range(0.1..2.0));
        // Some end before they can be detected, some last.
        let lasts = Duration::from_millis(match self.rng.random_range(0..3) {
            0 => self.rng.random_range(50..1_000),
            1 => self.rng.random_range(1_000..5_000),
            _ => self.rng.random_range(5_000..20_000),
        });
        let lasts = self.options.time_scale.of(lasts).min(LASTS_MAX);
        let mut at = self.rng.random_range(0..total);
        let host = self.rng.random_range(1..=self.options.hosts);
        let drawn = kinds.into_iter().find(|(weight, _)| {
            let here = at < *weight;
            at = at.saturating_sub(*weight);
            here
        });
        let (_, make) = drawn?;
        // Engine faults share one weight. The delay is random, so it can select the kind.
        let (fault, lasts) = match (make(self, host), after.as_micros() % 3) {
            (Fault::EngineAway(host), 1) => (Fault::EngineCrash(host), lasts),
            // A hang takes longer to detect.
            (Fault::EngineAway(host), 2) => (Fault::EngineHung(host), (lasts * 3).min(LASTS_MAX)),
            (fault, _) => (fault, lasts),
        };
        let least = if matches!(fault, Fault::Shorthanded(..)) {
            self.options.time_scale.of(SHORTHANDED_MIN)
        } else {
            Duration::ZERO
        };
        Some((after, fault, lasts.max(least)))
    }

    fn other(&mut self, host: usize) -> usize {
        let other = self.rng.random_range(1..self.options.hosts);
        if other < host { other } else { other + 1 }
    }

    /// As many managers as a majority can spare, and one of the others.
    fn shorthanded(&mut self) -> Fault {
        let mut managers: Vec<usize> = (1..=self.options.managers).collect();
        managers.shuffle(&mut self.rng);
        let spared = managers.split_off((self.options.managers - 1) / 2);
        Fault::Shorthanded(managers.into_iter().collect(), spared[0])
    }

    fn side(&mut self) -> BTreeSet<usize> {
        let mut hosts: Vec<usize> = (1..=self.options.hosts).collect();
        hosts.shuffle(&mut self.rng);
        let count = self.rng.random_range(1..self.options.hosts);
        hosts.into_iter().take(count).collect()
    }

    /// All hosts, or all but one.
    fn most(&mut self) -> BTreeSet<usize> {
        let spared = self.rng.random_range(0..=self.options.hosts);
        (1..=self.options.hosts).filter(|host| *host != spared).collect()
    }

    fn storm(&mut self) -> NetworkConditions {
        let most = *[5, 20, 80].choose(&mut self.rng).unwrap_or(&5);
        NetworkConditions {
            latency: (self.options.latency.0, self.options.latency.1 + Duration::from_millis(most)),
            loss: self.rng.random_range(0.0..0.3),
            duplication: self.rng.random_range(0.0..0.1),
        }
    }
}

#[must_use]
pub fn addresses(hosts: &BTreeSet<usize>) -> BTreeSet<std::net::IpAddr> {
    hosts.iter().map(|host| ip(*host)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runner::options::Profile;
    use crate::transport::fabric::Depth;

    #[test]
    fn membership_churns_where_there_is_a_worker_to_promote_and_nothing_else_changes_by_it() {
        let mut seen = 0;
        for seed in 0..300 {
            let minute = Duration::from_secs(60);
            let with = Options::drawn(seed, Profile::Everything, Depth::Fast, minute);
            let mut without = with.clone();
            without.weights.reseated = 0;
            let (mut all, others) = (drawn(&with), drawn(&without));
            assert!(all.is_sorted_by_key(|disaster| disaster.at));
            all.retain(|disaster| {
                let Fault::Reseated(MembershipChurn { away, again, new }) = disaster.fault else {
                    return true;
                };
                seen += 1;
                assert!(with.managers == 3 && away != again && (4..=with.hosts).contains(&new));
                assert!((1..=3).contains(&away) && (1..=3).contains(&again));
                false
            });
            assert_eq!(all, others);
        }
        assert!(seen > 10, "{seen}");
    }

    #[test]
    fn on_one_host_nothing_breaks_between_two() {
        let mut seen = 0;
        for seed in 0..300 {
            let drawn_for = Options::drawn(seed, Profile::Everything, Depth::Fast, Duration::from_secs(60));
            let all = drawn(&Options { hosts: 1, managers: 1, ..drawn_for });
            seen += all.len();
            let of_two = |fault: &Fault| {
                matches!(
                    fault,
                    Fault::Split(_)
                        | Fault::OneWay(_)
                        | Fault::Clog(..)
                        | Fault::Shuffle(..)
                        | Fault::Sever(..)
                )
            };
            assert!(!all.iter().any(|disaster| of_two(&disaster.fault)), "seed {seed}");
        }
        assert!(seen > 300, "{seen}");
    }
}
