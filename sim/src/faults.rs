//! The fault schedule of a run. It is generated in advance, so that the run can be replayed with
//! some faults removed.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};

use crate::address::ip;
use crate::options::Options;
use crate::transport::network_faults::NetworkConditions;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Fault {
    /// The process is killed. Writes in progress may be lost.
    Kill(usize),
    /// The processes on these hosts are killed simultaneously, as in a power failure.
    Blackout(BTreeSet<usize>),
    /// The process is stopped gracefully.
    Stop(usize),
    /// The process is paused.
    Pause(usize),
    /// The process is paused repeatedly, as under CPU starvation.
    Starve(usize),
    /// The host is partitioned from all others.
    Unplug(usize),
    /// These hosts are partitioned from the rest.
    Split(BTreeSet<usize>),
    /// Messages from these hosts to the others are lost, while the reverse direction works.
    OneWay(BTreeSet<usize>),
    /// The host's network alternates between up and down.
    Flap(usize),
    /// The network loses, duplicates and delays packets.
    Storm(NetworkConditions),
    /// Messages from these hosts to the others are delayed by the given time.
    Clog(BTreeSet<usize>, Duration),
    /// Some messages from these hosts to the others are delayed by up to the given time and thus
    /// reordered. No messages are lost.
    Shuffle(BTreeSet<usize>, Duration),
    /// The host's container engine is down, but its containers keep running.
    EngineAway(usize),
    /// The host's container engine crashes, which also kills its containers.
    EngineCrash(usize),
    /// The host's engine accepts requests but does not respond.
    EngineHung(usize),
    /// The host's disk is full.
    DiskFull(usize),
    /// Each durable write on the host is delayed by the given time.
    DiskSlow(usize, Duration),
    /// The process is killed and one bit on its disk is flipped. The number selects the bit.
    Rot(usize, u64),
    /// The host's clock is offset by the given number of milliseconds.
    ClockJump(usize, i64),
    /// The host's clock drifts by the given number of milliseconds per second.
    ClockDrift(usize, i64),
    /// All processes are restarted gracefully, one at a time.
    Rolling,
    /// The host loses all of its data and returns as a new machine.
    Wipe(usize),
    /// The node leaves the cluster and rejoins.
    Leave(usize),
    /// The two hosts cannot reach each other, but can reach all others.
    Sever(usize, usize),
    /// The process is killed and the node's task records are lost. The containers keep running.
    Forget(usize),
    /// Each disk write on the host is delayed by up to the given time, and then the power fails.
    Brownout(usize, Duration),
    /// The hosts in the set are killed, leaving a bare majority of managers. While they are down,
    /// the manager on the host in the second field is demoted.
    Shorthanded(BTreeSet<usize>, usize),
    /// The host reboots. Its containers still exist but have exited.
    Reboot(usize),
    /// One manager is partitioned while a worker is promoted and another manager is demoted and
    /// promoted again. The two managers can then reach only each other.
    MembershipChurn(MembershipChurn),
}

/// The hosts of [`Fault::MembershipChurn`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipChurn {
    /// The manager that is partitioned.
    pub away: usize,
    /// The manager that is demoted and promoted again.
    pub again: usize,
    /// The worker that is promoted first.
    pub new: usize,
}

impl Fault {
    /// Returns the affected hosts, numbered from 1. An empty list means all hosts.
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
            Self::MembershipChurn(MembershipChurn { away, again, new }) => vec![*away, *again, *new],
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
pub struct ScheduledFault {
    /// Start time, measured from cluster formation.
    pub at: Duration,
    pub duration: Duration,
    pub fault: Fault,
}

/// Duration of each up and each down phase of a flapping network.
pub const FLAP_INTERVAL: Duration = Duration::from_millis(700);
/// Durations for which a starved process is alternately paused and running.
pub const STARVE: (Duration, Duration) = (Duration::from_millis(400), Duration::from_millis(60));
/// Maximum clock jump (one hour).
const CLOCK_JUMP_MS_MAX: i64 = 3_600_000;
/// Maximum clock drift in milliseconds per second (10%).
const CLOCK_DRIFT_MS_MAX: i64 = 100;
/// Maximum fault duration, applied after time scaling. A replacement task waits one minute for its
/// predecessor to stop, so a longer fault could make both tasks run at once.
const FAULT_DURATION_MAX: Duration = Duration::from_secs(45);
/// Delay between killing the other managers and demoting one in a `Shorthanded` fault.
pub const DEMOTE_AFTER: Duration = Duration::from_secs(5);
/// Minimum duration of a `Shorthanded` fault.
const SHORTHANDED_MIN: Duration = Duration::from_secs(10);
const STALL_MS_MAX: u64 = 2_000;
const CLOG_MS_MAX: u64 = 3_000;
const SHUFFLE_MS_MAX: u64 = 400;

/// Constructor for one kind of fault. Faults that do not target a single host ignore the host
/// argument.
type Make = fn(&mut Faults, usize) -> Fault;

/// Random fault generator.
struct Faults {
    rng: ChaCha8Rng,
    options: Options,
}

/// Generates all faults of a run, sorted by time.
#[must_use]
pub fn generated(options: &Options) -> Vec<ScheduledFault> {
    let mut faults =
        Faults { rng: ChaCha8Rng::seed_from_u64(options.seed ^ 0xfa17), options: options.clone() };
    let (mut all, mut at) = (Vec::new(), Duration::ZERO);
    while let Some((after, fault, duration)) = faults.next_fault() {
        at += after;
        if at >= options.chaos {
            break;
        }
        all.push(ScheduledFault { at, duration, fault });
    }
    if let Some(rare) = membership_churn(options) {
        let after = all.partition_point(|scheduled| scheduled.at <= rare.at);
        all.insert(after, rare);
    }
    all
}

/// Generates the optional membership churn fault, which needs exactly three managers and at least
/// one worker. Uses a separate RNG so that the other faults are unaffected.
fn membership_churn(options: &Options) -> Option<ScheduledFault> {
    let mut rng = ChaCha8Rng::seed_from_u64(options.seed ^ 0x5ea7);
    let generated = rng.random_range(0..100) < options.weights.membership_churn;
    if !generated || options.fault_every.is_zero() || options.managers != 3 || options.hosts == 3 {
        return None;
    }
    let away = rng.random_range(1..=3);
    let again = away % 3 + 1;
    let again = if rng.random_bool(0.5) { again } else { again % 3 + 1 };
    let new = rng.random_range(4..=options.hosts);
    Some(ScheduledFault {
        at: rng.random_range(Duration::ZERO..=options.chaos / 2),
        duration: options
            .time_scale
            .of(Duration::from_secs(rng.random_range(15..30)))
            .min(FAULT_DURATION_MAX),
        fault: Fault::MembershipChurn(MembershipChurn { away, again, new }),
    })
}

impl Faults {
    /// Returns the delay until the next fault, the fault and its duration, or `None` if the run has
    /// no faults.
    fn next_fault(&mut self) -> Option<(Duration, Fault, Duration)> {
        let weights = self.options.weights;
        // Faults between hosts need at least two hosts.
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
        // Mix short faults, which end before the cluster can detect them, with longer faults.
        let duration = Duration::from_millis(match self.rng.random_range(0..3) {
            0 => self.rng.random_range(50..1_000),
            1 => self.rng.random_range(1_000..5_000),
            _ => self.rng.random_range(5_000..20_000),
        });
        let duration = self.options.time_scale.of(duration).min(FAULT_DURATION_MAX);
        let mut at = self.rng.random_range(0..total);
        let host = self.rng.random_range(1..=self.options.hosts);
        let generated = kinds.into_iter().find(|(weight, _)| {
            let here = at < *weight;
            at = at.saturating_sub(*weight);
            here
        });
        let (_, make) = generated?;
        // The three engine faults share one weight. Reuse the random delay `after` to choose among
        // them.
        let (fault, duration) = match (make(self, host), after.as_micros() % 3) {
            (Fault::EngineAway(host), 1) => (Fault::EngineCrash(host), duration),
            // A hung engine takes longer to detect than a dead engine, so make this fault last
            // longer.
            (Fault::EngineAway(host), 2) => (Fault::EngineHung(host), (duration * 3).min(FAULT_DURATION_MAX)),
            (fault, _) => (fault, duration),
        };
        let least = if matches!(fault, Fault::Shorthanded(..)) {
            self.options.time_scale.of(SHORTHANDED_MIN)
        } else {
            Duration::ZERO
        };
        Some((after, fault, duration.max(least)))
    }

    fn other(&mut self, host: usize) -> usize {
        let other = self.rng.random_range(1..self.options.hosts);
        if other < host { other } else { other + 1 }
    }

    /// Picks the largest minority of managers to kill, and one other manager to demote.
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

    /// Picks all hosts, or all but one.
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
    use crate::options::Profile;
    use crate::transport::fabric::Depth;

    #[test]
    fn membership_churn_needs_a_worker_and_leaves_other_faults_unchanged() {
        let mut seen = 0;
        for seed in 0..300 {
            let minute = Duration::from_secs(60);
            let with = Options::generated(seed, Profile::Everything, Depth::Fast, minute);
            let mut without = with.clone();
            without.weights.membership_churn = 0;
            let (mut all, others) = (generated(&with), generated(&without));
            assert!(all.is_sorted_by_key(|scheduled| scheduled.at));
            all.retain(|scheduled| {
                let Fault::MembershipChurn(MembershipChurn { away, again, new }) = scheduled.fault else {
                    return true;
                };
                seen += 1;
                assert!(with.managers == 3 && away != again && (4..=with.hosts).contains(&new));
                assert!((1..=3).contains(&away) && (1..=3).contains(&again));
                false
            });
            assert_eq!(all, others);
        }
        assert!(seen > 10, "expected more than 10 membership churn faults, got {seen}");
    }

    #[test]
    fn faults_between_hosts_are_not_scheduled_for_a_single_host() {
        let mut seen = 0;
        for seed in 0..300 {
            let options_for_seed =
                Options::generated(seed, Profile::Everything, Depth::Fast, Duration::from_secs(60));
            let all = generated(&Options { hosts: 1, managers: 1, ..options_for_seed });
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
            assert!(
                !all.iter().any(|scheduled| of_two(&scheduled.fault)),
                "seed {seed}: a single host should get no faults between hosts"
            );
        }
        assert!(seen > 300, "expected more than 300 faults, got {seen}");
    }
}
