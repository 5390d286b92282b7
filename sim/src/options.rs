//! Options of a simulation run, generated from a seed or read from a file.

use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};

use shoal_model::time_scale::TimeScale;

use crate::engine::containers::FailureRates;
use crate::transport::fabric::Depth;

const CERT_VALIDITY_MAX: Duration = Duration::from_secs(90 * 24 * 3600);

/// Selects the kinds of faults that a run injects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Profile {
    /// No faults: only clients change the cluster.
    Calm,
    /// A network that loses, duplicates, delays and reorders packets.
    Lossy,
    /// Unplugged hosts and partitions.
    Partitions,
    /// Nodes that are killed or paused.
    Crashes,
    /// Disks that are full, slow or corrupt.
    Disks,
    /// Rolling restarts, and nodes that rejoin after leaving or being wiped.
    Churn,
    /// Node and engine failures, with a workload of volumes, backups, failure policies and drains.
    Volumes,
    /// The faults of `Volumes`, with a workload of cluster containers.
    Containers,
    /// The faults of `Volumes` and `Lossy`, with clients of the key-value store.
    Kv,
    /// The faults of `Volumes`, with clients that release stacks.
    Releases,
    /// All of the above faults, including engine failures and clock skew.
    Everything,
}

impl Profile {
    pub const ALL: [Self; 11] = [
        Self::Calm,
        Self::Lossy,
        Self::Partitions,
        Self::Crashes,
        Self::Disks,
        Self::Churn,
        Self::Volumes,
        Self::Containers,
        Self::Kv,
        Self::Releases,
        Self::Everything,
    ];

    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Calm => "calm",
            Self::Lossy => "lossy",
            Self::Partitions => "partitions",
            Self::Crashes => "crashes",
            Self::Disks => "disks",
            Self::Churn => "churn",
            Self::Volumes => "volumes",
            Self::Containers => "containers",
            Self::Kv => "kv",
            Self::Releases => "releases",
            Self::Everything => "everything",
        }
    }

    /// Returns whether this profile runs its own workload instead of the general workload.
    #[must_use]
    pub const fn has_own_workload(self) -> bool {
        matches!(self, Self::Volumes | Self::Containers | Self::Kv | Self::Releases)
    }

    const fn is(self, other: Self) -> bool {
        matches!(self, Self::Everything) || self as u8 == other as u8
    }
}

/// Relative probability of each kind of fault.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Weights {
    pub kill: u32,
    pub blackout: u32,
    pub stop: u32,
    pub pause: u32,
    pub starve: u32,
    pub unplug: u32,
    pub split: u32,
    pub one_way: u32,
    pub flap: u32,
    pub storm: u32,
    pub clog: u32,
    pub shuffle: u32,
    pub engine_away: u32,
    pub disk_full: u32,
    pub disk_slow: u32,
    pub rot: u32,
    pub clock_jump: u32,
    pub clock_drift: u32,
    pub rolling: u32,
    pub wipe: u32,
    pub leave: u32,
    pub sever: u32,
    pub forget: u32,
    pub brownout: u32,
    pub shorthanded: u32,
    pub reboot: u32,
    /// Probability in percent that an eligible run contains a `Fault::MembershipChurn`. This fault
    /// occurs at most once per run.
    pub membership_churn: u32,
}

impl Weights {
    fn of(profile: Profile) -> Self {
        let weight = |on: bool, weight: u32| if on { weight } else { 0 };
        let volumes = profile.is(Profile::Volumes) || profile.has_own_workload();
        let crashes = profile.is(Profile::Crashes) || volumes;
        let cuts = profile.is(Profile::Partitions) || volumes;
        let disks = profile.is(Profile::Disks);
        let lossy = profile.is(Profile::Lossy) || profile.is(Profile::Kv);
        let churn = profile.is(Profile::Churn);
        let everything = profile == Profile::Everything;
        Self {
            kill: weight(crashes, 8),
            blackout: weight(crashes, 2),
            stop: weight(crashes, 2),
            pause: weight(crashes, 3),
            starve: weight(crashes, 2),
            unplug: weight(cuts, 5),
            split: weight(cuts, 4),
            one_way: weight(cuts, 4),
            flap: weight(cuts, 2),
            storm: weight(lossy, 4),
            clog: weight(lossy, 2),
            shuffle: weight(lossy, 2),
            engine_away: weight(volumes, 3),
            disk_full: weight(disks, 2),
            disk_slow: weight(disks, 2),
            rot: weight(disks, 1),
            clock_jump: weight(volumes, 6),
            clock_drift: weight(everything, 1),
            rolling: weight(churn, 1),
            wipe: weight(churn || volumes, 2),
            leave: weight(churn || volumes, 2),
            sever: weight(cuts, 3),
            forget: weight(disks || volumes, 3),
            brownout: weight(disks, 4),
            shorthanded: weight(churn, 2),
            reboot: weight(crashes, 3),
            membership_churn: weight(churn, 25),
        }
    }

    /// Turns each kind of fault off, unless `keeps` returns true.
    fn subset(self, mut keeps: impl FnMut() -> bool) -> Self {
        let mut pick = |weight| if keeps() { weight } else { 0 };
        Self {
            kill: pick(self.kill),
            blackout: pick(self.blackout),
            stop: pick(self.stop),
            pause: pick(self.pause),
            starve: pick(self.starve),
            unplug: pick(self.unplug),
            split: pick(self.split),
            one_way: pick(self.one_way),
            flap: pick(self.flap),
            storm: pick(self.storm),
            clog: pick(self.clog),
            shuffle: pick(self.shuffle),
            engine_away: pick(self.engine_away),
            disk_full: pick(self.disk_full),
            disk_slow: pick(self.disk_slow),
            rot: pick(self.rot),
            clock_jump: pick(self.clock_jump),
            clock_drift: pick(self.clock_drift),
            rolling: pick(self.rolling),
            wipe: pick(self.wipe),
            leave: pick(self.leave),
            sever: pick(self.sever),
            forget: pick(self.forget),
            brownout: pick(self.brownout),
            shorthanded: pick(self.shorthanded),
            reboot: pick(self.reboot),
            membership_churn: pick(self.membership_churn),
        }
    }
}

/// The longest run of [`Options::mixed`].
const MIXED_CHAOS_MAX: Duration = Duration::from_secs(3600);

/// Probability that a run with short-lived certificates continues until those certificates have
/// expired. The probability is low because such runs take several times as long as other runs.
const OUTLIVES: f64 = 0.06;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Options {
    /// Seed for all randomness in the run.
    pub seed: u64,
    pub profile: Profile,
    /// Whether QUIC, TLS and gossip run for real or are replaced by faster models.
    pub depth: Depth,
    /// Factor applied to all intervals and timeouts of the cluster.
    #[serde(default)]
    #[serde(rename = "pace")]
    pub time_scale: TimeScale,
    pub hosts: usize,
    /// Number of managers. Hosts `1..=managers` start as managers.
    pub managers: usize,
    /// Virtual duration of the phase that injects faults and client operations.
    pub chaos: Duration,
    /// Virtual time within which the cluster must recover after the last fault.
    pub heal: Duration,
    /// Mean time between two faults; zero for none.
    pub fault_every: Duration,
    /// Mean time between client operations.
    pub change_every: Duration,
    /// Minimum and maximum packet latency.
    pub latency: (Duration, Duration),
    /// Minimum and maximum latency of a durable write.
    pub sync: (Duration, Duration),
    /// Certificate lifetime. The lifetime is longer than any fault of the run, so a fault cannot
    /// keep a node from renewing its certificate in time. Short lifetimes are never combined with
    /// clock faults.
    pub cert_life: Duration,
    /// Whether the recovered cluster keeps running until all initial certificates have expired, and
    /// then restarts every node.
    #[serde(default)]
    pub outlives: bool,
    /// Number of Raft log entries between snapshots, and number of entries kept after a snapshot
    /// for slow followers.
    pub snapshots: (u64, u64),
    /// Number of terminated tasks retained per slot.
    #[serde(default)]
    pub history: u64,
    /// Whether killing a node simulates a power cut, which can lose any unsynced data.
    #[serde(default)]
    pub power_cuts: bool,
    /// Whether task records are also stored on the simulated disk, with its latency, errors and
    /// data loss.
    #[serde(default)]
    pub records: bool,
    /// Whether certificates and known peers are also stored on the simulated disk.
    #[serde(default)]
    pub files: bool,
    /// Whether clients enable autolock on the managers.
    #[serde(default)]
    pub locks: bool,
    /// Whether clients deploy services with volumes and failure policies.
    #[serde(default)]
    pub volumes: bool,
    /// Whether the cluster has a backup destination, and services whose volumes are backed up.
    #[serde(default)]
    pub backups: bool,
    /// Whether clients create cluster containers.
    #[serde(default)]
    pub containers: bool,
    pub failure_rates: FailureRates,
    pub weights: Weights,
}

impl Options {
    #[must_use]
    pub fn generated(seed: u64, profile: Profile, depth: Depth, chaos: Duration) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let focused = profile.has_own_workload();
        let hosts = rng.random_range(3..=if focused { 4 } else { 6 });
        let managers = if hosts >= 5 && rng.random_bool(0.3) { 5 } else { 3 };
        let everything = profile == Profile::Everything;
        let calm = profile == Profile::Calm;
        let (weights, short_lived_certs) = (Weights::of(profile), rng.random_bool(0.5) && !focused);
        // Each option chosen by `in_half` uses its own RNG, so choosing the option does not change
        // the other random choices made from the seed.
        let in_half = |salt: u64| {
            (profile.is(Profile::Disks) || profile == Profile::Kv)
                && ChaCha8Rng::seed_from_u64(seed ^ salt).random_bool(0.5)
        };
        let volumes = profile == Profile::Volumes
            || everything && ChaCha8Rng::seed_from_u64(seed ^ 0x701).random_bool(0.5);
        Self {
            seed,
            profile,
            depth,
            time_scale: TimeScale::DEFAULT,
            hosts,
            managers,
            chaos,
            heal: Duration::from_secs(180),
            fault_every: if calm {
                Duration::ZERO
            } else {
                Duration::from_millis(rng.random_range(3_000..if focused { 10_000 } else { 20_000 }))
            },
            change_every: Duration::from_millis(rng.random_range(500..4_000)),
            latency: (
                Duration::from_micros(rng.random_range(50..500)),
                Duration::from_micros(rng.random_range(500..8_000)),
            ),
            sync: (
                Duration::from_micros(rng.random_range(20..200)),
                Duration::from_micros(rng.random_range(200..5_000)),
            ),
            cert_life: if short_lived_certs {
                Duration::from_secs(rng.random_range(240..480))
            } else {
                CERT_VALIDITY_MAX
            },
            snapshots: if rng.random_bool(0.5) {
                (rng.random_range(5..100), rng.random_range(0..20))
            } else {
                (10_000, 500)
            },
            history: rng.random_range(0..=5),
            failure_rates: if (everything || focused) && rng.random_bool(0.5) {
                FailureRates {
                    prepare_fails: 0.05,
                    crashes: 0.1,
                    slow_starts: 0.1,
                    slow_stops: 0.1,
                    unhealthy: 0.2,
                }
            } else {
                FailureRates::default()
            },
            power_cuts: in_half(0xc07),
            records: in_half(0x7ec0),
            files: in_half(0xf11e),
            locks: profile.is(Profile::Churn) && ChaCha8Rng::seed_from_u64(seed ^ 0x10c4).random_bool(0.5),
            volumes,
            backups: volumes && ChaCha8Rng::seed_from_u64(seed ^ 0xbac).random_bool(0.5),
            containers: profile == Profile::Containers,
            outlives: short_lived_certs && rng.random_bool(OUTLIVES),
            weights: Weights {
                clock_jump: if short_lived_certs { 0 } else { weights.clock_jump },
                clock_drift: if short_lived_certs { 0 } else { weights.clock_drift },
                ..weights
            },
        }
    }

    /// Lengthens the run to up to an hour, and keeps a random subset of its faults. With fewer kinds,
    /// rare combinations occur more often (Groce et al., "Swarm Testing", 2012).
    ///
    /// The length is log-uniform, so that short runs do not disappear behind the long ones.
    #[must_use]
    pub fn mixed(self) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(self.seed ^ 0x313ed);

        let shortest = self.chaos.max(Duration::from_secs(1));
        let factor = MIXED_CHAOS_MAX.div_duration_f64(shortest).max(1.0).powf(rng.random());
        let chaos = Duration::from_secs(shortest.mul_f64(factor).as_secs());

        let share = rng.random_range(0.2..1.0);
        Self { chaos, weights: self.weights.subset(|| rng.random_bool(share)), ..self }
    }

    /// Applies `time_scale` to the run. The recovery timeout, fault and operation intervals and
    /// certificate lifetime scale along with the heartbeats. The schedule of backups does not, so a
    /// slower run has none.
    #[must_use]
    pub fn at(self, time_scale: TimeScale) -> Self {
        Self {
            time_scale,
            backups: self.backups && time_scale == TimeScale::DEFAULT,
            heal: time_scale.of(self.heal),
            fault_every: time_scale.of(self.fault_every),
            change_every: time_scale.of(self.change_every),
            cert_life: time_scale.of(self.cert_life).min(CERT_VALIDITY_MAX),
            ..self
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_deterministic_per_seed() {
        let draw = |seed| Options::generated(seed, Profile::Everything, Depth::Full, Duration::from_secs(60));
        for seed in 0..50 {
            let options = draw(seed);
            assert_eq!(options, draw(seed));
            assert!(options.managers <= options.hosts && options.latency.0 <= options.latency.1);
            let text = serde_json::to_string(&options).unwrap();
            assert_eq!(serde_json::from_str::<Options>(&text).unwrap(), options);
        }
        assert!((0..50).any(|seed| draw(seed).hosts != draw(0).hosts));
    }

    #[test]
    fn mixed_runs_have_different_lengths_and_faults() {
        let shortest = Duration::from_secs(300);
        let mixed = |seed| Options::generated(seed, Profile::Everything, Depth::Fast, shortest).mixed();
        let all: Vec<_> = (0..100).map(mixed).collect();

        assert!(all.iter().all(|options| (shortest..=MIXED_CHAOS_MAX).contains(&options.chaos)));
        assert!(all.iter().any(|options| options.chaos < shortest * 2));
        assert!(all.iter().any(|options| options.chaos > MIXED_CHAOS_MAX / 2));

        let with_kills = all.iter().filter(|options| options.weights.kill > 0).count();
        assert!((30..90).contains(&with_kills), "{with_kills}");
    }

    #[test]
    fn profile_enables_only_its_own_faults() {
        let weights = |profile| Options::generated(3, profile, Depth::Fast, Duration::ZERO).weights;
        let Weights { kill, blackout, stop, pause, starve, reboot, .. } = weights(Profile::Crashes);
        assert_eq!(weights(Profile::Calm), Weights::default());
        assert_eq!(
            weights(Profile::Crashes),
            Weights { kill, blackout, stop, pause, starve, reboot, ..Weights::default() }
        );
        let all = serde_json::to_value(Weights::of(Profile::Everything)).unwrap();
        assert!(
            all.as_object().unwrap().values().all(|weight| weight.as_u64() > Some(0)),
            "every fault should have a positive weight: {all}"
        );
    }
}
