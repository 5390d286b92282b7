//! Generates a reproducible sequence of faults from a seed.

use std::time::Duration;

use rand::seq::SliceRandom as _;
use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::NODES;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// The host's network link goes down briefly.
    Interruption,
    /// The host cannot reach the other nodes for longer than any default replacement delay.
    /// Clients still reach both sides.
    Partition,
    Pause,
    DaemonCrash,
    EngineCrash,
    Reboot,
    /// All hosts lose power at once.
    PowerLoss,
    Update,
    /// Rolls back an update that may still be in progress.
    Rollback,
    /// Deploys the stack again right after removing it.
    Redeploy,
    Drain,
}

pub(super) const KINDS: [Kind; 11] = [
    Kind::Interruption,
    Kind::Partition,
    Kind::Pause,
    Kind::DaemonCrash,
    Kind::EngineCrash,
    Kind::Reboot,
    Kind::PowerLoss,
    Kind::Update,
    Kind::Rollback,
    Kind::Redeploy,
    Kind::Drain,
];

#[derive(Debug, Clone, Copy)]
pub(super) enum Target {
    Database,
    Leader,
    Host(usize),
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Fault {
    pub(super) kind: Kind,
    pub(super) target: Target,
    pub(super) duration: Duration,
    /// If set, a service update is started first and the fault is injected after this delay.
    pub(super) after_update: Option<Duration>,
}

impl Fault {
    /// Returns whether the database container is expected to keep running through this fault.
    pub(super) fn keeps_container(&self) -> bool {
        use Kind::{DaemonCrash, Drain, Interruption, Partition, Pause};
        self.after_update.is_none()
            && matches!(self.kind, Interruption | Partition | Pause | DaemonCrash | Drain)
    }
}

/// Generates `count` faults in rounds, each of which contains every kind once. The first round
/// targets only the database's host.
pub(super) fn sequence(seed: u64, count: usize) -> Vec<Fault> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut faults = Vec::new();
    while faults.len() < count {
        let is_first_round = faults.is_empty();
        let mut kinds = KINDS;
        kinds.shuffle(&mut rng);
        for kind in kinds {
            let target = match rng.random_range(0..10) {
                _ if is_first_round => Target::Database,
                0..6 => Target::Database,
                6..9 => Target::Leader,
                _ => Target::Host(rng.random_range(1..=NODES.len())),
            };
            let millis = match kind {
                Kind::Partition => 17_000..21_000,
                Kind::Interruption | Kind::Pause => 300..6_000,
                Kind::DaemonCrash | Kind::EngineCrash | Kind::Reboot | Kind::Drain => 0..3_000,
                Kind::PowerLoss | Kind::Update | Kind::Rollback | Kind::Redeploy => 0..1_000,
            };
            let duration = Duration::from_millis(rng.random_range(millis));
            let after_update = (!is_first_round && rng.random_ratio(1, 4))
                .then(|| Duration::from_millis(rng.random_range(0..1_500)));
            faults.push(Fault { kind, target, duration, after_update });
        }
    }
    faults.truncate(count);
    faults
}
