//! The operations of clients and their times, drawn before a run begins. A `pick` selects an object, modulo how many there are
//! by then.

use std::time::Duration;

use rand::seq::IndexedRandom as _;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};
use shoal_core::model::{Availability, Role};

use crate::runner::options::{Options, Profile};
use crate::workload::apps::App;

/// Replicas of one service at most.
pub(crate) const REPLICAS_MAX: u64 = 6;

/// Containers of such an image end with an error soon after their start.
pub const CRASHES: &str = "crash:";

/// Operations of [`Action::Unrest`] are rarer than other changes by this.
const UNREST_EVERY: u32 = 20;
/// Changes of networks are rarer than other changes by this.
const NETWORKS_EVERY: u32 = 4;
/// Stacks are deployed or removed more rarely than other changes are made, by this.
const STACKS_EVERY: u32 = 6;
/// Managers are locked or unlocked more rarely than other changes are made, by this.
const LOCKS_EVERY: u32 = 6;
/// The root is replaced more rarely than other changes are made, by this.
const ROOTS_EVERY: u32 = 25;
/// Standalone containers are rarer than other changes by this.
const RUNS_EVERY: u32 = 3;
/// Applications that are deployed at once, so that they are running when the first fault begins.
const FIRST_APPS: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Shape {
    /// So many replicas anywhere.
    Plain,
    /// Not on this host.
    NotOn(usize),
    /// On managers alone.
    OnManagers,
    /// One on every node.
    Global,
    /// Each takes a port of its host.
    HostPort,
    /// Each reserves a good part of a host.
    Heavy,
    /// One on a node at most.
    Apart,
    /// Each ends with an error soon after its start, and is started again so often.
    Crashing(u64),
    /// The health of each is checked.
    Checked,
    /// Each ends soon after its start, with this code, and is restarted if that is an error.
    Work {
        /// Exit code.
        code: i64,
        /// Restarts at most.
        attempts: u64,
    },
    /// Each ignores its stop signal.
    Deaf,
    /// A job: each ends soon after its start, so many at once, or one on every node.
    Job { concurrent: u64, on_all: bool },
    /// A job that runs again every so many seconds; what becomes of a run that is due before the last one is over differs.
    Scheduled { every_s: u64, overlap: Overlap, on_all: bool },
    /// A service with volumes or a failure policy.
    App(App),
}

/// See the label `shoal.schedule.overlap`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Overlap {
    Allow,
    Forbid,
    Replace,
}

/// How changes of a service roll out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rollout {
    /// No update configuration: one after the other, as by default.
    Unsaid,
    /// So many at once; failures are ignored.
    Careful { parallelism: u64, start_first: bool },
    /// So many at once; with too many failures the update is rolled back or paused.
    Watched {
        parallelism: u64,
        start_first: bool,
        /// Whether it goes back to what was before, or stops where it is.
        rolls_back: bool,
        /// Milliseconds between one and the next.
        delay_ms: u64,
        /// Millionths of the tasks that may fail.
        may_fail: u32,
    },
}

/// What is changed of a service, beside its count and its image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Revision {
    /// A label alone.
    Label,
    /// A host on which it shall not run, or on which it would not anyway.
    NotOn(usize),
    /// It becomes what it was before.
    Back,
    /// It comes into a network, or leaves all.
    Network(u64),
    /// An image that is not there.
    Absent(u64),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// A new service.
    Create {
        /// Ignored for a global service.
        replicas: u64,
        shape: Shape,
        rollout: Rollout,
    },
    /// Another count.
    Scale { pick: u64, replicas: u64 },
    /// Another image.
    Image { pick: u64, version: u64 },
    /// Something else of a service changes.
    Revise { pick: u64, what: Revision },
    /// A service goes.
    Remove { pick: u64 },
    /// A change that is based on an outdated version of a service: it must be refused.
    Overwrite { pick: u64 },
    /// Another availability.
    Available { pick: u64, availability: Availability },
    /// Another role.
    Role {
        /// Which node, of those with the other role.
        pick: u64,
        role: Role,
    },
    /// A service is scaled up and down again and again, as fast as it is answered.
    Hurry { pick: u64, rounds: u64 },
    /// A service is scaled up and down while somebody else pauses nodes and lets them go on, both as fast as they are answered.
    Unrest {
        /// Which service, and which node first.
        pick: u64,
        rounds: u64,
    },
    /// An outdated status of a task is written: it must be ignored.
    Outdated { pick: u64 },
    /// New join tokens.
    RotateTokens,
    /// Certificates that are made from now on are good for so many times as long as the first ones.
    CertLife { times: u32 },
    /// A read that a majority confirms.
    Read,
    /// A malicious worker sends messages of managers, reports on tasks of others, and gossips false values.
    Lie { pick: u64 },
    /// An outsider tries to join with a token that was replaced.
    OldToken,
    /// An outsider joins as a worker, calls what is reserved for managers, and is removed while it runs.
    #[serde(rename = "Stranger")]
    Intruder { seed: u64 },
    /// A client writes at one manager and reads at all, again and again.
    WriteAndRead { rounds: u64 },
    /// A new network, for some of the services to come.
    Network {
        /// Which of the names it gets, and whether it names its addresses.
        pick: u64,
    },
    /// A network goes, unless somebody is in it.
    Unnetwork { pick: u64 },
    /// A stack is deployed, or deployed again in another version: services that share a secret.
    Stack { pick: u64, version: u64 },
    /// A stack goes.
    Unstack { pick: u64 },
    /// A standalone container is started in some networks.
    Run {
        /// Selects the host and the networks.
        pick: u64,
    },
    /// Autolock is turned on, or its key rotated.
    Lock,
    /// Autolock is turned off.
    Unlock,
    /// One of those containers is removed, or leaves a network.
    Disturb { pick: u64 },
    /// The cluster gets another root certificate, also while one is being replaced, or (`back`) goes back to the one that it has.
    RotateRoot { back: bool },
    /// An application is deployed. If it exists, it is removed first.
    Deploy { app: App, replicas: u64, rollout: Rollout },
    /// A node is drained, with or without a deadline.
    Drain { pick: u64, deadline_s: Option<u64> },
    /// An operator moves a volume to another node without copying its data.
    Pin { pick: u64 },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    /// Since the cluster was formed.
    pub at: Duration,
    /// Selects the manager that is asked.
    pub through: u64,
    pub ask: Action,
}

/// Operations that add an object, and that remove one.
type Pair = [fn(u64) -> Action; 2];

/// All operations of a run, sorted by time.
#[must_use]
pub fn drawn(options: &Options) -> Vec<Operation> {
    let mut all = if options.profile == Profile::Volumes { Vec::new() } else { general(options) };
    if options.volumes {
        all.extend(with_volumes(options));
    }
    all.sort_by_key(|operation| operation.at);
    all
}

fn with_volumes(options: &Options) -> Vec<Operation> {
    let mut rng = ChaCha8Rng::seed_from_u64(options.seed ^ 0x766f);
    let first: Vec<App> = App::ALL.choose_multiple(&mut rng, FIRST_APPS).copied().collect();
    // Later deployments mostly repeat these, and so replace a running service.
    let mut apps = first.repeat(FIRST_APPS);
    apps.extend(App::ALL);
    let mut all = Vec::new();
    for app in first {
        all.push(Operation { at: Duration::ZERO, through: rng.random(), ask: deploy(&mut rng, app) });
    }
    let mean = options.change_every * if options.profile == Profile::Volumes { 1 } else { 3 };
    every(mean, options.chaos, &mut rng, |at, rng| {
        let pick = rng.random();
        let ask = match rng.random_range(0..40) {
            0..=9 => {
                let app = apps.choose(rng).copied().unwrap_or(App::Db);
                deploy(rng, app)
            }
            10..=15 => Action::Scale { pick, replicas: rng.random_range(0..=3) },
            16..=21 => Action::Image { pick, version: rng.random_range(1..1_000) },
            22..=23 => Action::Revise { pick, what: Revision::Back },
            24 => Action::Revise { pick, what: Revision::Absent(rng.random_range(1..1_000)) },
            25..=26 => Action::Remove { pick },
            27..=29 => {
                Action::Drain { pick, deadline_s: rng.random_bool(0.5).then(|| rng.random_range(1..6)) }
            }
            30..=33 => Action::Available { pick, availability: Availability::Active },
            34 => Action::Pin { pick },
            35 => Action::Lie { pick },
            _ => Action::Create {
                replicas: rng.random_range(1..=3),
                shape: *[Shape::Plain, Shape::Checked, Shape::Global].choose(rng).unwrap_or(&Shape::Plain),
                rollout: rollout(rng),
            },
        };
        all.push(Operation { at, through: rng.random(), ask });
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
        all.push(Operation { at, through: rng.random(), ask: action(rng, options.hosts) });
    });
    let mut rng = ChaCha8Rng::seed_from_u64(options.seed ^ 0x756e);
    every(options.change_every * UNREST_EVERY, options.chaos, &mut rng, |at, rng| {
        let (pick, rounds) = (rng.random(), rng.random_range(1..=5));
        all.push(Operation { at, through: rng.random(), ask: Action::Unrest { pick, rounds } });
    });
    let mut rng = ChaCha8Rng::seed_from_u64(options.seed ^ 0x726f);
    every(options.change_every * ROOTS_EVERY, options.chaos, &mut rng, |at, rng| {
        let ask = Action::RotateRoot { back: rng.random_bool(0.2) };
        all.push(Operation { at, through: rng.random(), ask });
    });
    // More objects are added than removed.
    let pairs: [(u64, u32, Pair); 3] = [
        (
            0x7374,
            STACKS_EVERY,
            [|pick| Action::Stack { pick, version: pick / 7 % 1_000 }, |pick| Action::Unstack { pick }],
        ),
        (0x6e65, NETWORKS_EVERY, [|pick| Action::Network { pick }, |pick| Action::Unnetwork { pick }]),
        (0x7275, RUNS_EVERY, [|pick| Action::Run { pick }, |pick| Action::Disturb { pick }]),
    ];
    let locks: (u64, u32, Pair) = (0x6c6f, LOCKS_EVERY, [|_| Action::Lock, |_| Action::Unlock]);
    for (salt, times, [add, remove]) in pairs.into_iter().chain(options.locks.then_some(locks)) {
        let mut rng = ChaCha8Rng::seed_from_u64(options.seed ^ salt);
        every(options.change_every * times, options.chaos, &mut rng, |at, rng| {
            let pick = rng.random();
            let ask = if rng.random_bool(0.7) { add(pick) } else { remove(pick) };
            all.push(Operation { at, through: rng.random(), ask });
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
        13..=15 => Action::Image { pick, version: rng.random_range(1..1_000) },
        16..=17 => Action::Remove { pick },
        18..=20 => Action::Role { pick, role: if rng.random() { Role::Manager } else { Role::Worker } },
        21..=25 => Action::Available {
            pick,
            availability: match rng.random_range(0..4) {
                0 => Availability::Drain,
                1 => Availability::Pause,
                _ => Availability::Active,
            },
        },
        26 => Action::RotateTokens,
        27..=29 => Action::Read,
        30 => Action::Lie { pick },
        31 => Action::Intruder { seed: pick },
        32 => Action::WriteAndRead { rounds: rng.random_range(5..40) },
        33..=34 => Action::Overwrite { pick },
        35..=36 => Action::Hurry { pick, rounds: rng.random_range(2..=8) },
        37 => Action::Outdated { pick },
        38..=43 => Action::Revise { pick, what: revision(rng, hosts) },
        44 => Action::CertLife { times: rng.random_range(1..=3) },
        _ => Action::OldToken,
    }
}

fn revision(rng: &mut ChaCha8Rng, hosts: usize) -> Revision {
    match rng.random_range(0..7) {
        0..=1 => Revision::Label,
        2 => Revision::NotOn(rng.random_range(1..=hosts * 2)),
        3 => Revision::Back,
        4..=5 => Revision::Network(rng.random()),
        _ => Revision::Absent(rng.random_range(1..1_000)),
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
        0 => Rollout::Unsaid,
        1 => Rollout::Careful { parallelism, start_first },
        _ => Rollout::Watched {
            parallelism,
            start_first,
            rolls_back: rng.random(),
            delay_ms: rng.random_range(0..3_000),
            may_fail: *[0, 100_000, 500_000].choose(rng).unwrap_or(&0),
        },
    }
}
