//! Client operations and their schedule, generated before a run starts. A `pick` field is an index
//! that selects an object. The index is taken modulo the number of objects that exist when the
//! operation runs.

use std::time::Duration;

use rand::seq::IndexedRandom as _;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};
use shoal_model::{Availability, Role};

use crate::engine::new_container::NewContainer;
use crate::options::{Options, Profile};
use crate::storage::repository::DestinationFault;
use crate::workload::apps::App;
use crate::workload::backups::BackupAction;
use crate::workload::containers::{ContainerAction, NETWORK_PICK};
use crate::workload::kv::KvAction;
use crate::workload::releases::ReleaseAction;

/// Maximum number of replicas per service.
pub(crate) const REPLICAS_MAX: u64 = 6;

/// Mean interval between [`Action::ScaleWhilePausingNodes`] operations, as a multiple of
/// `change_every`.
const SCALE_WHILE_PAUSING_EVERY: u32 = 20;
/// Mean interval between network operations, as a multiple of `change_every`.
const NETWORKS_EVERY: u32 = 4;
/// Mean interval between stack operations, as a multiple of `change_every`.
const STACKS_EVERY: u32 = 6;
/// Mean interval between autolock operations, as a multiple of `change_every`.
const LOCKS_EVERY: u32 = 6;
/// Mean interval between root CA rotations, as a multiple of `change_every`.
const ROOTS_EVERY: u32 = 25;
/// Mean interval between standalone container operations, as a multiple of `change_every`.
const RUNS_EVERY: u32 = 3;
/// Number of applications deployed at the start of a run, so that applications are already running
/// when the first fault begins.
const FIRST_APPS: usize = 4;
/// Mean interval between operations that concern backups.
const BACKUPS_EVERY: Duration = Duration::from_secs(1);
/// Maximum number of cluster containers that are created at the same moment.
const PARALLEL_CREATES_MAX: usize = 6;
/// Maximum number of operations on the releases of one stack at the same moment.
const PARALLEL_RELEASES_MAX: usize = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Shape {
    /// A replicated service without constraints.
    Plain,
    /// A service constrained to avoid this host.
    NotOn(usize),
    /// A service constrained to managers.
    OnManagers,
    /// A global service.
    Global,
    /// Each task publishes a port in host mode.
    HostPort,
    /// Each task reserves more than half of a host's CPUs.
    Heavy,
    /// At most one task per node.
    Apart,
    /// Each task fails shortly after starting and is restarted up to this many times.
    Crashing(u64),
    /// Tasks have a health check.
    Checked,
    /// Each task exits shortly after starting and is restarted on failure.
    Work {
        /// Exit code.
        code: i64,
        /// Maximum number of restarts.
        attempts: u64,
    },
    /// Tasks ignore the stop signal.
    Deaf,
    /// A job with short tasks. It is global if `on_all` is set, and otherwise runs `concurrent`
    /// tasks at a time.
    Job { concurrent: u64, on_all: bool },
    /// A job scheduled every `every_s` seconds. `overlap` decides what happens when a run is due
    /// before the previous run has finished.
    Scheduled { every_s: u64, overlap: Overlap, on_all: bool },
    /// A service with volumes or a failure policy.
    App(App),
}

/// Value of the `shoal.schedule.overlap` label.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Overlap {
    Allow,
    Forbid,
    Replace,
}

/// Update configuration of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rollout {
    /// No update configuration. By default, tasks are updated one at a time.
    Unspecified,
    /// Updates `parallelism` tasks at a time and ignores failures.
    IgnoreFailures { parallelism: u64, start_first: bool },
    /// Updates `parallelism` tasks at a time, and rolls back or pauses after too many failures.
    Monitored {
        parallelism: u64,
        start_first: bool,
        /// Whether a failed update rolls back instead of pausing.
        rolls_back: bool,
        /// Delay between task updates in milliseconds.
        delay_ms: u64,
        /// Tolerated ratio of failed tasks, in millionths.
        max_failure_millionths: u32,
    },
}

/// A service change other than scaling or a regular image update.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Revision {
    /// Changes only a label.
    Label,
    /// Adds a constraint that excludes this host, which may not exist.
    NotOn(usize),
    /// Rolls back to the previous spec.
    Rollback,
    /// Attaches the service to networks. If the service already has networks, detaches it from all
    /// of them instead.
    Network(u64),
    /// Switches to a nonexistent image.
    MissingImage(u64),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Creates a service.
    Create {
        /// Ignored for a global service.
        replicas: u64,
        shape: Shape,
        rollout: Rollout,
    },
    /// Changes a service's replica count.
    Scale { pick: u64, replicas: u64 },
    /// Changes a service's image tag.
    UpdateImage { pick: u64, version: u64 },
    /// Applies a `Revision` to a service.
    Revise { pick: u64, what: Revision },
    /// Removes a service.
    Remove { pick: u64 },
    /// Updates a service based on a stale spec version, which must be rejected.
    StaleUpdate { pick: u64 },
    /// Changes a node's availability.
    SetAvailability { pick: u64, availability: Availability },
    /// Promotes or demotes a node.
    SetRole {
        /// Selects one of the nodes that currently have the other role.
        pick: u64,
        role: Role,
    },
    /// Repeatedly scales a service up and down without delay.
    ScaleRapidly { pick: u64, rounds: u64 },
    /// Repeatedly scales a service while another client pauses and reactivates nodes, both without
    /// delay.
    ScaleWhilePausingNodes {
        /// Selects the service and the first node.
        pick: u64,
        rounds: u64,
    },
    /// Writes an outdated task status, which must be ignored.
    WriteOutdatedStatus { pick: u64 },
    /// Rotates the join tokens.
    RotateTokens,
    /// Sets the lifetime of new certificates to `times` the initial lifetime.
    CertLife { times: u32 },
    /// Performs a quorum-confirmed read.
    Read,
    /// A malicious worker sends manager-only messages, reports on other nodes' tasks and gossips a
    /// false address.
    MaliciousWorker { pick: u64 },
    /// An outsider tries to join with a revoked token.
    OldToken,
    /// An outsider joins as a worker, sends manager-only requests and is removed while still
    /// running.
    Intruder { seed: u64 },
    /// Repeatedly writes through one manager and reads from all of them.
    WriteAndRead { rounds: u64 },
    /// Creates a network that later services may use.
    CreateNetwork {
        /// Selects the name and options, such as an explicit subnet.
        pick: u64,
    },
    /// Removes a network, unless it is in use.
    RemoveNetwork { pick: u64 },
    /// Deploys or updates a stack of services that share a secret.
    DeployStack { pick: u64, version: u64 },
    /// Removes a stack.
    RemoveStack { pick: u64 },
    /// Starts a standalone container attached to cluster networks.
    RunContainer {
        /// Selects the host and the networks.
        pick: u64,
    },
    /// Enables autolock or rotates the unlock key.
    Lock,
    /// Disables autolock.
    Unlock,
    /// Removes a standalone container or disconnects it from a network.
    RemoveOrDisconnectContainer { pick: u64 },
    /// Starts a root CA rotation, even if another rotation is in progress. If `back` is set,
    /// cancels the rotation and keeps the current root instead.
    RotateRoot { back: bool },
    /// Deploys an application. If the application already exists, removes it first.
    Deploy { app: App, replicas: u64, rollout: Rollout },
    /// Drains a node, optionally with a deadline.
    Drain { pick: u64, deadline_s: Option<u64> },
    /// Pins a volume to another node without copying its data.
    Pin { pick: u64 },
    /// Creates a cluster container.
    CreateContainer(NewContainer),
    /// Starts, stops or removes a cluster container.
    ChangeContainer { pick: u64, what: ContainerAction },
    /// Runs a client of the key-value store, with `manager_pick` as its seed.
    Kv(KvAction),
    /// Changes the data, the schedule or the destination of backups.
    Backups(BackupAction),
    /// Changes a stack through its releases.
    Release { pick: u64, what: ReleaseAction },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    /// Start time, relative to the formation of the cluster.
    pub at: Duration,
    /// Selects the manager that receives the request.
    pub manager_pick: u64,
    pub action: Action,
}

/// Constructors for the actions that add and remove one kind of object.
type Pair = [fn(u64) -> Action; 2];

/// Generates all operations of a run, sorted by time.
#[must_use]
pub fn generated(options: &Options) -> Vec<Operation> {
    let mut all = if options.profile.has_own_workload() { Vec::new() } else { general(options) };
    if options.volumes {
        all.extend(with_volumes(options));
    }
    if options.backups {
        all.extend(with_backups(options));
    }
    if options.containers {
        all.extend(with_containers(options));
    }
    if options.profile == Profile::Kv {
        all.extend(with_kv(options));
    }
    if options.profile == Profile::Releases {
        all.extend(with_releases(options));
    }
    all.sort_by_key(|operation| operation.at);
    all
}

fn with_volumes(options: &Options) -> Vec<Operation> {
    let mut rng = ChaCha8Rng::seed_from_u64(options.seed ^ 0x766f);
    let first: Vec<App> = App::ALL.sample(&mut rng, FIRST_APPS).copied().collect();
    // Later deployments mostly pick one of the initial applications, so that most deployments
    // replace a running service.
    let mut apps = first.repeat(FIRST_APPS);
    apps.extend(App::ALL);
    let mut all = Vec::new();
    for app in first {
        all.push(Operation { at: Duration::ZERO, manager_pick: rng.random(), action: deploy(&mut rng, app) });
    }
    let mean = options.change_every * if options.profile == Profile::Volumes { 1 } else { 3 };
    every(mean, options.chaos, &mut rng, |at, rng| {
        let pick = rng.random();
        let action = match rng.random_range(0..40) {
            0..=9 => {
                let app = apps.choose(rng).copied().unwrap_or(App::Db);
                deploy(rng, app)
            }
            10..=15 => Action::Scale { pick, replicas: rng.random_range(0..=3) },
            16..=21 => Action::UpdateImage { pick, version: rng.random_range(1..1_000) },
            22..=23 => Action::Revise { pick, what: Revision::Rollback },
            24 => Action::Revise { pick, what: Revision::MissingImage(rng.random_range(1..1_000)) },
            25..=26 => Action::Remove { pick },
            27..=29 => {
                Action::Drain { pick, deadline_s: rng.random_bool(0.5).then(|| rng.random_range(1..6)) }
            }
            30..=33 => Action::SetAvailability { pick, availability: Availability::Active },
            34 => Action::Pin { pick },
            35 => Action::MaliciousWorker { pick },
            _ => Action::Create {
                replicas: rng.random_range(1..=3),
                shape: *[Shape::Plain, Shape::Checked, Shape::Global].choose(rng).unwrap_or(&Shape::Plain),
                rollout: rollout(rng),
            },
        };
        all.push(Operation { at, manager_pick: rng.random(), action });
    });
    all
}

fn with_backups(options: &Options) -> Vec<Operation> {
    let mut rng = ChaCha8Rng::seed_from_u64(options.seed ^ 0x6261);
    let mut all = Vec::new();
    for app in App::BACKED_UP {
        all.push(Operation { at: Duration::ZERO, manager_pick: rng.random(), action: deploy(&mut rng, app) });
    }

    every(BACKUPS_EVERY, options.chaos, &mut rng, |at, rng| {
        let action = match rng.random_range(0..40) {
            0..=22 => Action::Backups(BackupAction::Write),
            23..=33 => Action::Backups(BackupAction::Request),
            34..=37 => Action::Backups(BackupAction::Disturb {
                fault: DestinationFault::ALL.choose(rng).copied().unwrap_or(DestinationFault::Flaky),
                duration_ms: rng.random_range(500..12_000),
            }),
            38 => Action::Backups(BackupAction::RotateKey),
            _ => {
                let app = App::BACKED_UP.choose(rng).copied().unwrap_or(App::Shop);
                deploy(rng, app)
            }
        };
        all.push(Operation { at, manager_pick: rng.random(), action });
    });
    all
}

fn with_containers(options: &Options) -> Vec<Operation> {
    use ContainerAction::{Remove, RemoveOnEngine, Start, Stop};
    let mut rng = ChaCha8Rng::seed_from_u64(options.seed ^ 0x626f);
    let network = Action::CreateNetwork { pick: NETWORK_PICK };
    let mut all = vec![Operation { at: Duration::ZERO, manager_pick: 0, action: network }];
    every(options.change_every / 2, options.chaos, &mut rng, |at, rng| {
        let pick = rng.random();
        let actions = match rng.random_range(0..40) {
            0..=11 => (0..rng.random_range(1..=PARALLEL_CREATES_MAX))
                .map(|_| Action::CreateContainer(NewContainer::random(rng)))
                .collect(),
            12 => vec![Action::MaliciousWorker { pick }],
            13 => vec![Action::Intruder { seed: pick }],
            14 => {
                vec![Action::SetRole { pick, role: if rng.random() { Role::Manager } else { Role::Worker } }]
            }
            15 => vec![Action::Drain { pick, deadline_s: None }],
            16..=17 => vec![Action::SetAvailability { pick, availability: Availability::Active }],
            18 => vec![Action::Create { replicas: 2, shape: Shape::Plain, rollout: Rollout::Unspecified }],
            other => {
                let what = [Start, Stop, Remove, Remove, RemoveOnEngine][other % 5];
                vec![Action::ChangeContainer { pick, what }]
            }
        };
        all.extend(actions.into_iter().map(|action| Operation { at, manager_pick: rng.random(), action }));
    });
    all
}

fn with_kv(options: &Options) -> Vec<Operation> {
    let mut rng = ChaCha8Rng::seed_from_u64(options.seed ^ 0x6b76);
    let mut all = Vec::new();
    every(options.change_every / 4, options.chaos, &mut rng, |at, rng| {
        let pick = rng.random();
        let action = match rng.random_range(0..40) {
            0..=14 => Action::Kv(KvAction::Change),
            15..=25 => Action::Kv(KvAction::Lock),
            26..=34 => Action::Kv(KvAction::Watch),
            35..=37 => Action::Kv(KvAction::TiedSession),
            38 => Action::SetRole { pick, role: if rng.random() { Role::Manager } else { Role::Worker } },
            _ => Action::Create { replicas: 2, shape: Shape::Plain, rollout: Rollout::Unspecified },
        };
        all.push(Operation { at, manager_pick: rng.random(), action });
    });
    all
}

fn with_releases(options: &Options) -> Vec<Operation> {
    let mut rng = ChaCha8Rng::seed_from_u64(options.seed ^ 0x7265);
    let first = Action::Release { pick: 0, what: ReleaseAction::Deploy(None) };
    let mut all = vec![Operation { at: Duration::ZERO, manager_pick: 0, action: first }];

    every(options.change_every * 2, options.chaos, &mut rng, |at, rng| {
        let pick = rng.random();
        let count = if rng.random_bool(0.2) { rng.random_range(2..=PARALLEL_RELEASES_MAX) } else { 1 };
        for _ in 0..count {
            let action = Action::Release { pick, what: ReleaseAction::random(rng) };
            all.push(Operation { at, manager_pick: rng.random(), action });
        }
    });
    all
}

fn deploy(rng: &mut ChaCha8Rng, app: App) -> Action {
    Action::Deploy { app, replicas: rng.random_range(1..=3), rollout: rollout(rng) }
}

fn general(options: &Options) -> Vec<Operation> {
    let mut rng = ChaCha8Rng::seed_from_u64(options.seed ^ 0x7065);
    let mut all = Vec::new();
    every(options.change_every, options.chaos, &mut rng, |at, rng| {
        all.push(Operation { at, manager_pick: rng.random(), action: action(rng, options.hosts) });
    });
    let mut rng = ChaCha8Rng::seed_from_u64(options.seed ^ 0x756e);
    every(options.change_every * SCALE_WHILE_PAUSING_EVERY, options.chaos, &mut rng, |at, rng| {
        let (pick, rounds) = (rng.random(), rng.random_range(1..=5));
        all.push(Operation {
            at,
            manager_pick: rng.random(),
            action: Action::ScaleWhilePausingNodes { pick, rounds },
        });
    });
    let mut rng = ChaCha8Rng::seed_from_u64(options.seed ^ 0x726f);
    every(options.change_every * ROOTS_EVERY, options.chaos, &mut rng, |at, rng| {
        let action = Action::RotateRoot { back: rng.random_bool(0.2) };
        all.push(Operation { at, manager_pick: rng.random(), action });
    });
    // Actions that add and remove stacks, networks and containers. Additions are more frequent.
    let pairs: [(u64, u32, Pair); 3] = [
        (
            0x7374,
            STACKS_EVERY,
            [
                |pick| Action::DeployStack { pick, version: pick / 7 % 1_000 },
                |pick| Action::RemoveStack { pick },
            ],
        ),
        (
            0x6e65,
            NETWORKS_EVERY,
            [|pick| Action::CreateNetwork { pick }, |pick| Action::RemoveNetwork { pick }],
        ),
        (
            0x7275,
            RUNS_EVERY,
            [|pick| Action::RunContainer { pick }, |pick| Action::RemoveOrDisconnectContainer { pick }],
        ),
    ];
    let locks: (u64, u32, Pair) = (0x6c6f, LOCKS_EVERY, [|_| Action::Lock, |_| Action::Unlock]);
    for (salt, times, [add, remove]) in pairs.into_iter().chain(options.locks.then_some(locks)) {
        let mut rng = ChaCha8Rng::seed_from_u64(options.seed ^ salt);
        every(options.change_every * times, options.chaos, &mut rng, |at, rng| {
            let pick = rng.random();
            let action = if rng.random_bool(0.7) { add(pick) } else { remove(pick) };
            all.push(Operation { at, manager_pick: rng.random(), action });
        });
    }
    all
}

fn every(
    mean: Duration,
    until: Duration,
    rng: &mut ChaCha8Rng,
    mut then: impl FnMut(Duration, &mut ChaCha8Rng),
) {
    let mut at = Duration::ZERO;
    loop {
        at += mean.mul_f64(rng.random_range(0.1..2.0));
        if at >= until {
            return;
        }
        then(at, rng);
    }
}

fn action(rng: &mut ChaCha8Rng, hosts: usize) -> Action {
    let pick = rng.random();
    match rng.random_range(0..46) {
        0..=6 => Action::Create {
            replicas: rng.random_range(1..=REPLICAS_MAX),
            shape: shape(rng, hosts),
            rollout: rollout(rng),
        },
        7..=12 => Action::Scale { pick, replicas: rng.random_range(0..=REPLICAS_MAX) },
        13..=15 => Action::UpdateImage { pick, version: rng.random_range(1..1_000) },
        16..=17 => Action::Remove { pick },
        18..=20 => Action::SetRole { pick, role: if rng.random() { Role::Manager } else { Role::Worker } },
        21..=25 => Action::SetAvailability {
            pick,
            availability: match rng.random_range(0..4) {
                0 => Availability::Drain,
                1 => Availability::Pause,
                _ => Availability::Active,
            },
        },
        26 => Action::RotateTokens,
        27..=29 => Action::Read,
        30 => Action::MaliciousWorker { pick },
        31 => Action::Intruder { seed: pick },
        32 => Action::WriteAndRead { rounds: rng.random_range(5..40) },
        33..=34 => Action::StaleUpdate { pick },
        35..=36 => Action::ScaleRapidly { pick, rounds: rng.random_range(2..=8) },
        37 => Action::WriteOutdatedStatus { pick },
        38..=43 => Action::Revise { pick, what: revision(rng, hosts) },
        44 => Action::CertLife { times: rng.random_range(1..=3) },
        _ => Action::OldToken,
    }
}

fn revision(rng: &mut ChaCha8Rng, hosts: usize) -> Revision {
    match rng.random_range(0..7) {
        0..=1 => Revision::Label,
        2 => Revision::NotOn(rng.random_range(1..=hosts * 2)),
        3 => Revision::Rollback,
        4..=5 => Revision::Network(rng.random()),
        _ => Revision::MissingImage(rng.random_range(1..1_000)),
    }
}

fn shape(rng: &mut ChaCha8Rng, hosts: usize) -> Shape {
    match rng.random_range(0..21) {
        19..=20 => Shape::Scheduled {
            every_s: *[3, 5, 10, 20].choose(rng).unwrap_or(&5),
            overlap: *[Overlap::Allow, Overlap::Forbid, Overlap::Replace]
                .choose(rng)
                .unwrap_or(&Overlap::Allow),
            on_all: rng.random_bool(0.3),
        },
        12..=14 => Shape::Checked,
        15 => Shape::Work { code: rng.random_range(0..=1), attempts: rng.random_range(1..=3) },
        16 => Shape::Deaf,
        17..=18 => Shape::Job { concurrent: rng.random_range(1..=3), on_all: rng.random_bool(0.3) },
        0 => Shape::NotOn(rng.random_range(1..=hosts)),
        1 => Shape::OnManagers,
        2 => Shape::Global,
        3 => Shape::HostPort,
        4 => Shape::Heavy,
        5 => Shape::Apart,
        6 => Shape::Crashing(rng.random_range(1..=3)),
        _ => Shape::Plain,
    }
}

fn rollout(rng: &mut ChaCha8Rng) -> Rollout {
    let (parallelism, start_first) = (rng.random_range(0..=3), rng.random());
    match rng.random_range(0..3) {
        0 => Rollout::Unspecified,
        1 => Rollout::IgnoreFailures { parallelism, start_first },
        _ => Rollout::Monitored {
            parallelism,
            start_first,
            rolls_back: rng.random(),
            delay_ms: rng.random_range(0..3_000),
            max_failure_millionths: *[0, 100_000, 500_000].choose(rng).unwrap_or(&0),
        },
    }
}
