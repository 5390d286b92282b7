//! Bugs that are planted on purpose, to prove that the simulator finds them.
//!
//! Each is one switch at the one place where the code does the right thing. The switches exist in builds with debug
//! assertions alone; without them [`is_planted`] is a constant `false`, and no program that ships has them.

#[cfg(debug_assertions)]
use std::sync::atomic::{AtomicU8, Ordering};

macro_rules! bugs {
    ($($(#[$doc:meta])* $bug:ident = $name:literal,)*) => {
        /// A bug that can be planted.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Bug { $($(#[$doc])* $bug,)* }

        impl Bug {
            pub const ALL: &[Self] = &[$(Self::$bug,)*];

            /// Its name on the command line.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$bug => $name,)* }
            }
        }
    };
}

bugs! {
    // The log, the vote and the snapshot on disk.
    /// A vote is granted and forgotten by a restart, so that a node votes twice in a term (early etcd, Redis Cluster).
    VoteNotPersisted = "vote-not-persisted",
    /// Entries are called durable while they are still on their way to the disk (MongoDB before `j: true`).
    AckBeforeSync = "ack-before-sync",
    /// A damaged record is taken for the end of the log though good ones follow (etcd's WAL repair, LevelDB).
    DamageTakenForTornTail = "damage-taken-for-torn-tail",
    /// The log is purged up to a snapshot that has not reached the disk yet.
    SnapshotNotAwaited = "snapshot-not-awaited",
    /// A snapshot lacks the members of the cluster, who are nowhere else once the log is purged (early etcd).
    SnapshotWithoutMembers = "snapshot-without-members",
    /// A snapshot lacks the tasks that have ended, so that managers who begin from it hold another history.
    SnapshotWithoutEnded = "snapshot-without-ended",
    /// A snapshot lacks the proposals seen lately: one that is sent twice is applied twice on some managers.
    SnapshotWithoutRecent = "snapshot-without-recent",
    // Consensus' shell.
    /// A follower that does not answer counts as one that has the entries: commits without a quorum.
    SilenceCountedAsAck = "silence-counted-as-ack",
    /// A change is called done once the leader took it, before a majority has it (MongoDB with `w: 1`).
    DoneBeforeCommit = "done-before-commit",
    /// A read is called fresh without asking a majority whether the leader still leads (Consul and etcd once).
    ReadWithoutQuorum = "read-without-quorum",
    /// A proposal that was sent twice, because its leader was lost, is applied twice (etcd's clients before leases).
    AppliedTwice = "applied-twice",
    /// A candidate stands for election without a pre-vote: a node that returns from a partition deposes a healthy leader.
    NoPreVote = "no-pre-vote",
    /// A leader that hears no majority goes on as leader.
    LeadsWithoutMajority = "leads-without-majority",
    /// A new leader decides before it has applied what earlier leaders committed.
    LeadsBeforeCaughtUp = "leads-before-caught-up",
    /// A deposed leader goes on deciding: its scheduler and orchestrator are not stopped, and their commands name no term (Kubernetes
    /// without leases).
    DeposedGoesOn = "deposed-goes-on",
    /// A manager is removed from the voters though the others who can be reached are no majority (Swarm).
    DemotionLosesQuorum = "demotion-loses-quorum",
    /// A node that was removed from the voters and is one again votes as if it had never had a log.
    PromisesForgotten = "promises-forgotten",
    /// Of entries that are applied together only the last one's events are told: an assignment is never sent.
    EventsDropped = "events-dropped",
    // The replicated state.
    /// The term of a command means nothing: what a leader decided before it was deposed is passed on, and taken.
    StaleTermTaken = "stale-term-taken",
    /// What is observed moves the version of what is asked for: users' updates are refused (Swarm's "out of sequence").
    StatusMovesVersion = "status-moves-version",
    /// An update made from an old version is taken: one of two users loses a change.
    LostUpdate = "lost-update",
    /// A task's observed state goes back when a late report arrives (Swarm).
    TaskGoesBack = "task-goes-back",
    /// A task that was told to stop is told to run again.
    DesiredGoesBack = "desired-goes-back",
    /// Applying depends on which entries a manager happens to apply together: managers differ.
    TimeOfBatch = "time-of-batch",
    // The scheduler.
    /// Constraints are not looked at.
    ConstraintsIgnored = "constraints-ignored",
    /// Paused and drained nodes get new tasks.
    AvailabilityIgnored = "availability-ignored",
    /// Reserved resources are not compared with what is free (Nomad after a leader change).
    ResourcesIgnored = "resources-ignored",
    /// A host's port is given out twice (Swarm and Nomad).
    HostPortsIgnored = "host-ports-ignored",
    /// The most tasks of a service on a node is not kept.
    MaxReplicasIgnored = "max-replicas-ignored",
    /// A task is placed on a node that went down, or that a user drained, while it was decided.
    PlacementNotChecked = "placement-not-checked",
    /// What was refused at its commit counts as placed for ever.
    RefusalForgotten = "refusal-forgotten",
    /// Tasks are placed and replaced without regard to the location of their volumes (Swarm).
    VolumeLocationIgnored = "volume-location-ignored",

    // The orchestrator.
    /// A task is replaced as soon as its node is down.
    FailureDelayIgnored = "failure-delay-ignored",
    /// An at-most-one task is replaced before its lease has expired.
    LeaseNotAwaited = "lease-not-awaited",
    /// A plan is made while the plan before is still on its way: tasks are made twice (Swarm, Kubernetes' ReplicaSets).
    DecidesWhileProposing = "decides-while-proposing",
    /// A node that others still hear counts as lost: its tasks are replaced beside it.
    UnreachableCountsAsLost = "unreachable-counts-as-lost",
    /// A task takes over before its predecessor has stopped (Swarm's "two of one slot").
    SuccessorNotHeldBack = "successor-not-held-back",
    /// The tasks of a node that is down are never replaced.
    LostNeverReplaced = "lost-never-replaced",
    /// A drained node keeps its tasks.
    DrainIgnored = "drain-ignored",
    /// How often a slot was restarted is lost: a crash loop goes on beyond the attempts allowed (Swarm).
    AttemptsForgotten = "attempts-forgotten",
    /// A task that ends is replaced at once, however long the restart policy waits: a crash loop never backs off.
    NoRestartDelay = "no-restart-delay",
    /// An update never ends, though all of its tasks run (Swarm's "update in progress").
    UpdateNeverEnds = "update-never-ends",
    /// An update replaces every task at once, whatever its parallelism.
    UpdateAllAtOnce = "update-all-at-once",
    /// A task that runs is told to stop before the one runs that shall come first.
    PredecessorNotKept = "predecessor-not-kept",
    /// Every change of a service starts its tasks anew, of a label too (Swarm, for constraints).
    EveryChangeReplaces = "every-change-replaces",
    /// A task is forgotten before its node has said that it stopped (Swarm's orphans).
    ForgottenAlive = "forgotten-alive",
    /// Ended tasks are kept for ever (Swarm's task reaper).
    HistoryNotTrimmed = "history-not-trimmed",
    /// Plans do not rely on the version of the service that they were made for.
    PlanForOldVersion = "plan-for-old-version",
    /// A global service gets no task on a node that becomes ready later.
    GlobalMissesNodes = "global-misses-nodes",
    // The dispatcher.
    /// A late request from before a node's restart takes its session over.
    OldLifeWins = "old-life-wins",
    /// A changed desired state of a task that the node knows is never sent: the task is not stopped.
    WishNotSent = "wish-not-sent",
    /// The node is never told that a task is not its own any more.
    RemovalNotSent = "removal-not-sent",
    /// Reports are acknowledged before they are committed, and lost with their leader: nobody compares later (Swarm).
    ReportAckedEarly = "report-acked-early",
    /// Changes that come while a commit is under way are not looked at.
    ChangesMissedWhileBusy = "changes-missed-while-busy",
    // Liveness.
    /// A node is declared dead because its leader alone does not hear it (every system with one heartbeat).
    OneWitness = "one-witness",
    /// A clock that is set back makes every silence look short: nobody is found dead.
    ClockBackNotSeen = "clock-back-not-seen",
    // Identity.
    /// A join token's secret is not looked at, only the digest of the root: one that was rotated still lets in.
    OldTokenAccepted = "old-token-accepted",
    /// A certificate is never renewed.
    NeverRenewed = "never-renewed",
    /// A renewed certificate carries the role of the one before.
    RoleNeverChanges = "role-never-changes",
    /// Nodes that were removed are not refused.
    RemovedNotRefused = "removed-not-refused",
    /// A worker may send what only managers may.
    WorkersMayAll = "workers-may-all",
    /// Whoever answers a request for a session is taken for a manager: a worker assigns tasks to others.
    AnybodyAssigns = "anybody-assigns",
    /// The root is replaced before every node has a certificate of the new one: some are left behind.
    RootReplacedEarly = "root-replaced-early",
    // The task runner.
    /// What a manager no longer names stays (a worker that was cut off keeps running what was replaced).
    SurplusKept = "surplus-kept",
    /// Containers that belong to no task stay (Swarm).
    OrphansKept = "orphans-kept",
    /// A task that the node does not remember is taken for one without a container: a second one is made.
    ContainerNotLookedFor = "container-not-looked-for",
    /// A container whose health is checked counts as healthy from its start.
    HealthIgnored = "health-ignored",
    /// A stop that failed counts as done.
    FailedStopCountsAsDone = "failed-stop-counts-as-done",
    /// Tasks are reported as ended during an engine outage although their containers still run.
    OutageEndsRunningTasks = "outage-ends-running-tasks",
    /// A node stays ready while its engine is unavailable.
    EngineHealthIgnored = "engine-health-ignored",
    /// A task that is not assigned any more is forgotten while its container runs.
    UnassignedNotStopped = "unassigned-not-stopped",
    /// An at-most-one task keeps running after its node's lease has expired.
    LeaseNeverExpires = "lease-never-expires",
    /// A task starts while a task that is being stopped still writes to its volume.
    VolumeWriterNotAwaited = "volume-writer-not-awaited",
    // The mesh.
    /// A task is stopped while it has traffic (Swarm's requests lost in every update).
    StoppedUndrained = "stopped-undrained",
    /// A task takes traffic before it has said that it runs (Swarm before health checks).
    TrafficTooEarly = "traffic-too-early",
    /// Nodes are not sent changed routes, only all routes when their session opens (Swarm's stale names).
    RoutesNotTold = "routes-not-told",
    /// A port that a service has is given to another (Swarm's addresses after an election).
    PortGivenTwice = "port-given-twice",
    /// An address is allocated that is taken (Swarm after an election).
    AddressGivenTwice = "address-given-twice",
    /// The places of containers that are gone are kept for ever.
    PlacesKept = "places-kept",
    /// An engine that does not answer is taken for one without containers.
    SilenceIsEmpty = "silence-is-empty",
    /// A node that was started again does not make its host ready for the containers that it has.
    NotHeldAgain = "not-held-again",
    // Life of the node.
    /// A node that stops leaves tasks of its own behind.
    TasksLeftAtStop = "tasks-left-at-stop",
}

impl Bug {
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|bug| bug.name() == name)
    }
}

/// This build has no switches: it was made without debug assertions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("no bug can be planted in a build without debug assertions")]
pub struct NoSwitches;

/// The bug that is planted now, counted from 1; 0 for none.
#[cfg(debug_assertions)]
static NOW: AtomicU8 = AtomicU8::new(0);

/// Plant this bug in the whole process, or none.
///
/// # Errors
/// A bug is wanted, and this build has no switches.
#[cfg(debug_assertions)]
pub fn set(bug: Option<Bug>) -> Result<(), NoSwitches> {
    NOW.store(bug.map_or(0, |bug| bug as u8 + 1), Ordering::Relaxed);
    Ok(())
}

/// Plant this bug in the whole process, or none.
///
/// # Errors
/// A bug is wanted, and this build has no switches.
#[cfg(not(debug_assertions))]
pub fn set(bug: Option<Bug>) -> Result<(), NoSwitches> {
    if bug.is_some() { Err(NoSwitches) } else { Ok(()) }
}

#[cfg(debug_assertions)]
#[must_use]
#[inline(always)]
pub fn is_planted(bug: Bug) -> bool {
    NOW.load(Ordering::Relaxed) == bug as u8 + 1
}

/// Whether this bug is planted: never, in this build.
#[cfg(not(debug_assertions))]
#[must_use]
#[inline(always)]
pub const fn is_planted(_: Bug) -> bool {
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_bug_is_found_by_its_name() {
        for bug in Bug::ALL {
            assert_eq!(Bug::from_name(bug.name()), Some(*bug));
            assert!(bug.name().chars().all(|c| c.is_ascii_lowercase() || c == '-'), "{}", bug.name());
        }
        assert!(Bug::ALL.len() >= 30 && Bug::from_name("none").is_none());
    }

    #[test]
    #[cfg(not(debug_assertions))]
    fn none_is_planted_in_a_build_that_ships() {
        assert!(Bug::ALL.iter().all(|bug| !is_planted(*bug)));
        assert_eq!(set(Some(Bug::LostUpdate)), Err(NoSwitches));
    }
}
