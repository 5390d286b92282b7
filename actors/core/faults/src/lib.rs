//! Deliberately injected bugs, used to verify that the simulator detects them. Where a description
//! names other systems in parentheses, they have had a similar bug.
//!
//! Each bug is a switch at the point where the code implements the correct behavior. The switches
//! exist only with debug assertions. In release builds [`is_injected`] is always `false`.

#![forbid(unsafe_code)]

#[cfg(debug_assertions)]
use std::sync::atomic::{AtomicU8, Ordering};

macro_rules! bugs {
    ($($(#[$doc:meta])* $bug:ident = $name:literal,)*) => {
        /// A bug that can be injected.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Bug { $($(#[$doc])* $bug,)* }

        impl Bug {
            pub const ALL: &[Self] = &[$(Self::$bug,)*];

            /// Returns the name used on the command line.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$bug => $name,)* }
            }
        }
    };
}

bugs! {
    // Raft storage: log, vote and snapshot.
    /// A vote is lost on restart, so a node votes twice in one term (early etcd, Redis Cluster).
    VoteNotPersisted = "vote-not-persisted",
    /// Entries are acknowledged before they are synced to disk (MongoDB before `j: true`).
    AckBeforeSync = "ack-before-sync",
    /// A corrupt record is treated as the end of the log although valid records follow (etcd's WAL
    /// repair, LevelDB).
    CorruptionTreatedAsTornTail = "corruption-treated-as-torn-tail",
    /// The log is purged up to a snapshot that is not yet durable.
    SnapshotNotAwaited = "snapshot-not-awaited",
    /// Snapshots omit the cluster membership, which is then lost when the log is purged (early
    /// etcd).
    SnapshotWithoutMembers = "snapshot-without-members",
    /// Snapshots omit finished tasks, so managers restored from one have a different task history.
    SnapshotWithoutFinishedTasks = "snapshot-without-finished-tasks",
    /// Snapshots omit the deduplication table, so some managers apply a retried proposal twice.
    SnapshotWithoutDedupTable = "snapshot-without-dedup-table",
    // The Raft actor.
    /// An unresponsive follower is assumed to have stored the entries, so they commit without a
    /// quorum.
    TimeoutCountedAsAck = "timeout-counted-as-ack",
    /// A write is acknowledged before a majority has it (MongoDB with `w: 1`).
    AckBeforeCommit = "ack-before-commit",
    /// A linearizable read is served without confirming leadership with a quorum (early Consul and
    /// etcd).
    ReadWithoutQuorum = "read-without-quorum",
    /// A proposal retried after a leader failure is applied twice (etcd's clients before leases).
    AppliedTwice = "applied-twice",
    /// Candidates skip the pre-vote, so a node returning from a partition deposes a healthy leader.
    NoPreVote = "no-pre-vote",
    /// A leader that loses contact with the majority does not step down.
    LeadsWithoutMajority = "leads-without-majority",
    /// A new leader acts before it has applied the entries committed by earlier leaders.
    LeadsBeforeCaughtUp = "leads-before-caught-up",
    /// A deposed leader keeps its scheduler and orchestrator running, and their commands carry no
    /// term (Kubernetes without leases).
    DeposedLeaderKeepsRunning = "deposed-leader-keeps-running",
    /// A voter is removed although the remaining reachable voters are not a majority (Swarm).
    DemotionLosesQuorum = "demotion-loses-quorum",
    /// A voter that is removed and added again votes as if it had never had a log.
    ReaddedVoterIgnoresLostLog = "readded-voter-ignores-lost-log",
    /// Only the last entry of an applied batch emits events, so an assignment is never sent.
    EventsDropped = "events-dropped",
    // The replicated state.
    /// A command's term is ignored, so a deposed leader's commands are forwarded and applied.
    StaleTermAccepted = "stale-term-accepted",
    /// Status updates increment the spec version, so user updates are rejected (Swarm's "out of
    /// sequence").
    StatusBumpsSpecVersion = "status-bumps-spec-version",
    /// An update based on a stale version is accepted and overwrites a concurrent change.
    LostUpdate = "lost-update",
    /// A late report moves a task's observed state backwards (Swarm).
    ObservedStateRegresses = "observed-state-regresses",
    /// A task's desired state moves from stopped back to running.
    DesiredStateRegresses = "desired-state-regresses",
    /// The result of `apply` depends on how entries are batched, so managers diverge.
    ApplyDependsOnBatching = "apply-depends-on-batching",
    // The scheduler.
    /// Placement constraints are ignored.
    ConstraintsIgnored = "constraints-ignored",
    /// Paused and drained nodes get new tasks.
    AvailabilityIgnored = "availability-ignored",
    /// Reservations are not checked against free resources (Nomad after a leader change).
    ResourcesIgnored = "resources-ignored",
    /// A host port is allocated twice (Swarm and Nomad).
    HostPortsIgnored = "host-ports-ignored",
    /// The limit on replicas per node is ignored.
    MaxReplicasIgnored = "max-replicas-ignored",
    /// A task is placed on a node that went down or was drained during scheduling.
    PlacementNotChecked = "placement-not-checked",
    /// A placement that was rejected at commit is treated as successful and never retried.
    RejectedPlacementNotRetried = "rejected-placement-not-retried",
    /// Tasks are placed and replaced without regard to the location of their volumes (Swarm).
    VolumeLocationIgnored = "volume-location-ignored",

    // The orchestrator.
    /// A task is replaced as soon as its node is down.
    FailureDelayIgnored = "failure-delay-ignored",
    /// An at-most-one task is replaced before its lease has expired.
    LeaseNotAwaited = "lease-not-awaited",
    /// A new plan is computed while the previous one is uncommitted, which creates duplicate tasks
    /// (Swarm, Kubernetes ReplicaSets).
    PlansWhileProposing = "plans-while-proposing",
    /// A node that peers can still reach is treated as down, so its running tasks are duplicated.
    UnreachableCountsAsDown = "unreachable-counts-as-down",
    /// A replacement task starts before the old task in its slot has stopped (Swarm).
    ReplacementStartsEarly = "replacement-starts-early",
    /// The tasks of a node that is down are never replaced.
    LostTasksNotReplaced = "lost-tasks-not-replaced",
    /// A drained node keeps its tasks.
    DrainIgnored = "drain-ignored",
    /// A slot's restart count is lost, so a crash loop exceeds the maximum attempts (Swarm).
    RestartCountLost = "restart-count-lost",
    /// The restart delay is ignored, so a crash loop never backs off.
    NoRestartDelay = "no-restart-delay",
    /// An update never completes although all its tasks are running (Swarm's "update in progress").
    UpdateNeverEnds = "update-never-ends",
    /// An update ignores its parallelism and replaces all tasks at once.
    UpdateAllAtOnce = "update-all-at-once",
    /// A start-first update stops the old task before its replacement is running.
    OldTaskStoppedEarly = "old-task-stopped-early",
    /// Every service change restarts its tasks, even a label change (Swarm, for constraints).
    EveryChangeRestartsTasks = "every-change-restarts-tasks",
    /// A task is deleted before its node reports that it has stopped (Swarm's orphans).
    LiveTaskDeleted = "live-task-deleted",
    /// Finished tasks are never deleted (Swarm's task reaper).
    HistoryNotTrimmed = "history-not-trimmed",
    /// Plans have no precondition on the service version they were computed from.
    PlanForOldVersion = "plan-for-old-version",
    /// A global service gets no task on a node that becomes ready later.
    GlobalMissesNodes = "global-misses-nodes",
    // Stack releases.
    /// A service is deployed as soon as its dependencies have been written.
    ReleaseDependencyNotAwaited = "release-dependency-not-awaited",
    /// The updates of a release go on after it has failed, and those services are not rolled back.
    FailedReleaseContinues = "failed-release-continues",
    /// A service with a volume counts as rolled back, although it keeps its new spec.
    RollbackSkipsData = "rollback-skips-data",
    // Taking nodes out of service.
    /// A removal recovers the volumes of a node that has failed after the confirmation.
    DepartureSkipsConfirmation = "departure-skips-confirmation",
    // The dispatcher.
    /// A delayed request from before a node's restart takes over its session.
    StaleSessionTakesOver = "stale-session-takes-over",
    /// A change to an assigned task's desired state is never sent, so the task is not stopped.
    DesiredStateNotSent = "desired-state-not-sent",
    /// A node is never notified that a task is no longer assigned to it.
    RemovalNotSent = "removal-not-sent",
    /// Status reports are acknowledged before they are committed, lost when the leader fails, and
    /// never reconciled (Swarm).
    ReportAckedEarly = "report-acked-early",
    /// The dispatcher misses state changes that arrive while it is committing a write.
    ChangesMissedWhileBusy = "changes-missed-while-busy",
    // Liveness.
    /// A node is declared down when only the leader cannot reach it (any system with a single
    /// heartbeat).
    DownWithoutPeerConfirmation = "down-without-peer-confirmation",
    /// After the clock is set back, each node's last heartbeat still looks recent, so no node is
    /// declared down.
    BackwardClockJumpIgnored = "backward-clock-jump-ignored",
    /// Probes have no budget and fixed timeouts, and all nodes look for a new leader at once, so
    /// one failure overloads slow hosts and healthy nodes seem to fail too (SWIM before Lifeguard).
    OverloadIgnored = "overload-ignored",
    // Identity.
    /// Only a join token's CA digest is checked, not its secret, so a rotated token still works.
    OldTokenAccepted = "old-token-accepted",
    /// A certificate is never renewed.
    CertificateNeverRenewed = "certificate-never-renewed",
    /// A renewed certificate keeps the role of the previous one.
    RoleNeverChanges = "role-never-changes",
    /// Connections from nodes that were removed from the cluster are not rejected.
    RemovedNodeAccepted = "removed-node-accepted",
    /// Workers may send manager-only messages.
    WorkerRoleNotEnforced = "worker-role-not-enforced",
    /// Any node that accepts a session is trusted as a manager, so a worker can assign tasks.
    ManagerRoleNotVerified = "manager-role-not-verified",
    /// The root CA is replaced before every node has a new certificate, which locks some nodes out.
    RootReplacedEarly = "root-replaced-early",
    // The task runner.
    /// Tasks missing from the assignment set are kept, so a reconnected worker keeps running
    /// replaced tasks.
    StaleTasksKept = "stale-tasks-kept",
    /// Containers that belong to no task are not removed (Swarm).
    OrphansKept = "orphans-kept",
    /// The node does not look for an unknown task's existing container and creates a second one.
    ContainerLookupSkipped = "container-lookup-skipped",
    /// A container with a health check counts as healthy as soon as it starts.
    HealthIgnored = "health-ignored",
    /// A failed stop is treated as successful.
    FailedStopCountsAsDone = "failed-stop-counts-as-done",
    /// Tasks are reported as ended during an engine outage although their containers still run.
    OutageEndsRunningTasks = "outage-ends-running-tasks",
    /// A node stays ready while its engine is unavailable.
    EngineHealthIgnored = "engine-health-ignored",
    /// An unassigned task is dropped without stopping its container.
    UnassignedNotStopped = "unassigned-not-stopped",
    /// An at-most-one task keeps running after its node's lease has expired.
    LeaseNeverExpires = "lease-never-expires",
    /// A task starts while a task that is being stopped still writes to its volume.
    VolumeWriterNotAwaited = "volume-writer-not-awaited",
    /// A task uses whatever has its volume's name, or an empty volume if nothing does (Swarm).
    VolumeIdentityIgnored = "volume-identity-ignored",
    // Backups of volumes.
    /// The retention of a volume also applies to the backups of earlier data with the same name.
    BackupLineageIgnored = "backup-lineage-ignored",
    /// The remains of a failed backup count as a backup, and displace complete ones.
    IncompleteBackupCounted = "incomplete-backup-counted",
    /// The backup with the latest time counts as the newest, even after a clock was set back.
    BackupTimeTrusted = "backup-time-trusted",
    /// A restored copy of a cluster writes to the repository of the original.
    RepositoryWriterIgnored = "repository-writer-ignored",
    // The routing mesh.
    /// A task is stopped without draining its connections (Swarm loses requests in every update).
    StoppedWithoutDrain = "stopped-without-drain",
    /// A task receives traffic before it is reported as running, while it is still starting (as
    /// in Swarm before it waited for health checks to pass).
    TrafficTooEarly = "traffic-too-early",
    /// Nodes receive routes when their session opens but no later updates (Swarm's stale DNS
    /// names).
    RouteUpdatesNotSent = "route-updates-not-sent",
    /// One service's published port is also allocated to another (Swarm's addresses after an
    /// election).
    PortAllocatedTwice = "port-allocated-twice",
    /// An address that is in use is allocated again (Swarm after an election).
    AddressAllocatedTwice = "address-allocated-twice",
    /// Network attachments of removed containers are never released.
    AttachmentsNotReleased = "attachments-not-released",
    /// An unresponsive engine is treated as having no containers.
    UnresponsiveEngineTreatedAsEmpty = "unresponsive-engine-treated-as-empty",
    /// A restarted node does not set up host networking for its existing attached containers.
    AttachmentsNotRestored = "attachments-not-restored",
    // Cluster containers.
    /// A container is created although another one has its name (classic Swarm with parallel
    /// requests).
    ContainerNameNotReserved = "container-name-not-reserved",
    /// A local volume is not tied to the node of its first container, so one name has several
    /// contents (classic Swarm).
    ContainerVolumeNotPinned = "container-volume-not-pinned",
    /// The previous copy of a rescheduled or abandoned container is never removed.
    ObsoleteCopyForgotten = "obsolete-copy-forgotten",
    // The key-value store.
    /// A compare-and-set succeeds although the key has changed.
    CasIndexIgnored = "cas-index-ignored",
    /// A session acquires a lock that another session holds.
    LockHolderIgnored = "lock-holder-ignored",
    /// A key can be locked immediately after the session of its holder has ended.
    LockDelayIgnored = "lock-delay-ignored",
    /// A session expires after its TTL, while clients rely on twice that time.
    SessionExpiresAtTtl = "session-expires-at-ttl",
    /// A session ends as soon as its node is down.
    SessionGraceIgnored = "session-grace-ignored",
    /// A manager that is not the leader acknowledges a renewal by itself (etcd's leases).
    RenewalNotForwarded = "renewal-not-forwarded",
    /// The index of a prefix decreases when its newest key is deleted (Consul before tombstones).
    TombstonesIgnored = "tombstones-ignored",
    /// A write does not wake the blocking queries of its key.
    WatchNotWoken = "watch-not-woken",
    // Input from workers.
    /// Metrics that a worker reports for the tasks of other nodes are accepted.
    ForeignMetricsAccepted = "foreign-metrics-accepted",
    /// The load that one worker reports is not capped by the measurements of the other nodes.
    WorkerLoadUncapped = "worker-load-uncapped",
    /// The errors that one worker reports roll back an update without confirmation.
    WorkerErrorsUnconfirmed = "worker-errors-unconfirmed",
    /// A route that fails every request of its only client is not a problem.
    RouteOutageIgnored = "route-outage-ignored",
    /// Successful responses do not end the problem of a route.
    RouteSuccessIgnored = "route-success-ignored",
    /// A worker's response may be as large as a manager's.
    WorkerResponseUnlimited = "worker-response-unlimited",
    /// A task status is stored with any number of ports.
    ReportedPortsUnlimited = "reported-ports-unlimited",
    // Node lifecycle.
    /// A stopping node leaves its async tasks running.
    AsyncTasksLeaked = "async-tasks-leaked",
}

impl Bug {
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|bug| bug.name() == name)
    }
}

/// Error returned when injecting a bug in a build without debug assertions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("injecting a bug requires a build with debug assertions")]
pub struct InjectionUnavailable;

/// Discriminant of the active bug plus one, or 0 for none.
#[cfg(debug_assertions)]
static ACTIVE_BUG: AtomicU8 = AtomicU8::new(0);

/// Sets or clears the injected bug for the whole process.
///
/// # Errors
/// Never fails in a build with debug assertions.
#[cfg(debug_assertions)]
pub fn set(bug: Option<Bug>) -> Result<(), InjectionUnavailable> {
    ACTIVE_BUG.store(bug.map_or(0, |bug| bug as u8 + 1), Ordering::Relaxed);
    Ok(())
}

/// Does nothing, because this build has no bug switches.
///
/// # Errors
/// Returns `InjectionUnavailable` if `bug` is `Some`.
#[cfg(not(debug_assertions))]
pub fn set(bug: Option<Bug>) -> Result<(), InjectionUnavailable> {
    if bug.is_some() { Err(InjectionUnavailable) } else { Ok(()) }
}

#[cfg(debug_assertions)]
#[must_use]
#[inline(always)]
pub fn is_injected(bug: Bug) -> bool {
    ACTIVE_BUG.load(Ordering::Relaxed) == bug as u8 + 1
}

/// Always returns `false` in builds without debug assertions.
#[cfg(not(debug_assertions))]
#[must_use]
#[inline(always)]
pub const fn is_injected(_: Bug) -> bool {
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn injected_bug_names_parse_back_to_same_bug() {
        for bug in Bug::ALL {
            assert_eq!(Bug::from_name(bug.name()), Some(*bug));
            assert!(bug.name().chars().all(|c| c.is_ascii_lowercase() || c == '-'), "{}", bug.name());
        }
        assert!(Bug::ALL.len() >= 30 && Bug::from_name("none").is_none());
    }

    #[test]
    #[cfg(not(debug_assertions))]
    fn release_build_has_no_injected_bugs() {
        assert!(Bug::ALL.iter().all(|bug| !is_injected(*bug)));
        assert_eq!(set(Some(Bug::LostUpdate)), Err(InjectionUnavailable));
    }
}
