//! The declarations of all kinds of problems.
//!
//! After a change, regenerate the reference page with `UPDATE_DOCS=1 cargo test -p shoal-model
//! problems`.

use std::time::Duration;

use super::declaration::{Declaration, Form, Severity, Source};

/// Declares the kinds. Any further field of [`Declaration`] may follow the four required ones.
macro_rules! kinds {
    ($($variant:ident = $name:literal {
        check: $check:literal,
        severity: $severity:ident,
        condition: $condition:literal,
        remedy: $remedy:literal,
        $($field:ident: $value:expr,)*
    })*) => {
        /// A kind of problem.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum ProblemKind { $(#[doc = $condition] $variant),* }

        impl ProblemKind {
            pub const ALL: &'static [Self] = &[$(Self::$variant),*];

            #[must_use]
            pub const fn declaration(self) -> &'static Declaration {
                match self {
                    $(Self::$variant => &const {
                        Declaration {
                            name: $name,
                            check: $check,
                            severity: Severity::$severity,
                            condition: $condition,
                            remedy: $remedy,
                            $($field: $value,)*
                            ..Declaration::DEFAULT
                        }
                    },)*
                }
            }
        }
    };
}

impl ProblemKind {
    /// Returns the name in the API and in metrics, such as `node-down`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        self.declaration().name
    }

    /// Returns the kind with this name, unless only a later version has it.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|kind| kind.name() == name)
    }
}

kinds! {
    // The cluster.
    NoLeader = "no-leader" {
        check: "cluster",
        severity: Critical,
        condition: "The manager knows no leader",
        remedy: "Start or reconnect a majority of the managers",
        form: Form::Predicate,
        concerns_tenants: true,
        released_key: Some("leader"),
    }
    StateBudget = "state-budget" {
        check: "cluster",
        severity: Warning,
        condition: "The state uses 80% of its budget. Critical at 100%",
        remedy: "Remove unused objects, or run `shoal cluster update --state-budget SIZE`",
        form: Form::Predicate,
        released_key: Some("state-budget"),
    }
    StateInconsistent = "state-inconsistent" {
        check: "cluster",
        severity: Warning,
        condition: "The cluster state violated one of its invariants at the last hourly check",
        remedy: "Run `shoal cluster backup create`, and report this message as a bug",
        source: Source::Node,
    }
    TwoManagers = "two-managers" {
        check: "cluster",
        severity: Warning,
        condition: "The cluster has exactly two managers",
        remedy: "Promote a third node with `shoal node promote NODE`",
        form: Form::Predicate,
        delay: Duration::from_secs(300),
    }
    NoBackupKey = "no-backup-key" {
        check: "backups",
        severity: Warning,
        condition: "The cluster has no backup key, so its state is not backed up",
        remedy: "Run `shoal cluster backup key`, and store the key outside the cluster",
        delay: Duration::from_secs(300),
    }
    UserExpiring = "user-expiring" {
        check: "certificates",
        severity: Warning,
        condition: "The credentials of a user expire within 14 days",
        remedy: "Run `shoal doctor`, which names the users and the commands that renew them",
        form: Form::Predicate,
        concerns_tenants: true,
        released_key: Some("users"),
    }
    CaExpiring = "ca-expiring" {
        check: "certificates",
        severity: Warning,
        condition: "The cluster's CA expires within 30 days. Critical once it has expired",
        remedy: "Run `shoal cluster ca --rotate` on a manager",
        source: Source::AllManagers,
    }
    PeerUnreachable = "peer-unreachable" {
        check: "peers",
        severity: Critical,
        condition: "No manager reaches a peer datacenter",
        remedy: "Run `shoal peer ls`, and restore the connection to the managers of that datacenter",
        source: Source::AllManagers,
        delay: Duration::from_secs(30),
    }
    NotificationFailed = "notification-failed" {
        check: "notifications",
        severity: Critical,
        condition: "The last delivery to a notification target failed. A warning for a service's webhook",
        remedy: "Make the target accept messages, or remove it",
        form: Form::Predicate,
        released_key: Some("notify-{instance}"),
    }

    // Nodes, as the managers see them.
    NodeDown = "node-down" {
        check: "nodes",
        severity: Critical,
        condition: "A node is down",
        remedy: "Start the node, or remove it with `shoal node rm NODE`",
        form: Form::Predicate,
        released_key: Some("{subject}"),
    }
    NodeNotReady = "node-not-ready" {
        check: "nodes",
        severity: Critical,
        condition: "A node has a condition, such as an engine that is down. A warning for a worker that only \
                    accepts no new tasks",
        remedy: "Follow the advice in the message, or run `shoal doctor --local` on the node",
        form: Form::Predicate,
        released_key: Some("{subject}"),
    }
    NodeDisconnected = "node-disconnected" {
        check: "nodes",
        severity: Warning,
        condition: "Other nodes reach a node, but the leader does not. Critical for a manager",
        remedy: "Restore the connection between the node and the leader",
        form: Form::Predicate,
        released_key: Some("{subject}"),
    }
    NodeUnknown = "node-unknown" {
        check: "nodes",
        severity: Warning,
        condition: "A node has not reported its status yet. Critical for a manager",
        remedy: "If this persists, run `shoal doctor --local` on the node",
        form: Form::Predicate,
        released_key: Some("{subject}"),
    }
    PathBlocked = "path-blocked" {
        check: "connectivity",
        severity: Warning,
        condition: "A node cannot reach another one that is ready. Critical if it has traffic for that node",
        remedy: "Run `shoal doctor`. Check the firewalls, the MTU and the packet loss between the nodes",
        source: Source::Metrics,
        form: Form::Predicate,
        delay: Duration::from_secs(20),
    }
    NodeStale = "node-stale" {
        check: "nodes",
        severity: Warning,
        condition: "A node is down, and its host has joined again as another node",
        remedy: "Remove the old entry with `shoal node rm ID`",
    }
    RemovalStopped = "removal-stopped" {
        check: "nodes",
        severity: Warning,
        condition: "The removal of a node has stopped, as at a loss that was not confirmed, or its replacement \
                    has not continued for 30 minutes",
        remedy: "Continue with `shoal node rm NODE`, or keep the node with `shoal node rm --cancel NODE`",
    }
    TasksFailing = "tasks-failing" {
        check: "tasks",
        severity: Warning,
        condition: "More than 10 tasks of five or more services have failed or were rejected on one node in \
                    15 minutes",
        remedy: "Run `shoal node ps NODE` for the tasks and their errors",
        delay: Duration::from_secs(300),
    }
    PreviewsOnManager = "previews-on-manager" {
        check: "nodes",
        severity: Warning,
        condition: "A manager runs tasks of previews. A notice if the cluster has no worker",
        remedy: "Label a worker with `shoal node update --label-add pool=previews WORKER`, and dedicate it with \
                 `shoal preview enable STACK --allow node:pool=previews`. Then remove these previews with \
                 `shoal preview rm STACK PREVIEW`, and deploy them again",
        form: Form::Predicate,
        delay: Duration::from_secs(300),
    }
    DedicatedNodeShared = "dedicated-node-shared" {
        check: "nodes",
        severity: Warning,
        condition: "A node with a tenant's `node` grant is a manager, serves the ingress, or still has tasks or \
                    pinned volumes of others",
        remedy: "Remove the label with `shoal node update --label-rm KEY NODE`, and dedicate another worker. Or \
                 move the volumes with `shoal volume move`, and the tasks with `shoal service update --force`",
        form: Form::Predicate,
        delay: Duration::from_secs(300),
    }
    NodePaused = "node-paused" {
        check: "nodes",
        severity: Warning,
        condition: "The rule `shoal.heal.disk` has paused a node. Critical if its disk is 98% full",
        remedy: "Free space on the node. It then accepts tasks again",
        source: Source::Metrics,
        form: Form::Predicate,
        released_key: Some("{subject}-full"),
    }
    DiskFull = "disk-full" {
        check: "disk",
        severity: Warning,
        condition: "The disk of the daemon or of its engine is 90% full. Critical at 98%",
        remedy: "Free space or enlarge the disk. `docker system df` shows what the engine uses",
        source: Source::Metrics,
        form: Form::Predicate,
        released_key: Some("{subject}-full"),
    }
    DiskFilling = "disk-filling" {
        check: "trends",
        severity: Warning,
        condition: "A node's disk will be full within a week",
        remedy: "Find what grows, or enlarge the disk",
        source: Source::Metrics,
        released_key: Some("{subject}-disk"),
    }
    CopiesLarge = "copies-large" {
        check: "disk",
        severity: Warning,
        condition: "Set-aside copies that Shoal may not delete take more than 20% of a node's disk",
        remedy: "Delete those that you no longer need with `shoal volume rm`",
        form: Form::Predicate,
    }
    LogsFailed = "logs-failed" {
        check: "logs",
        severity: Warning,
        condition: "A node fails to store or to forward logs",
        remedy: "Fix the cause that the message names. The node retries by itself",
        source: Source::Metrics,
        form: Form::Predicate,
        released_key: Some("{subject}-logs"),
    }

    // Nodes, as they see themselves.
    RaftBlocked = "raft-blocked" {
        check: "cluster",
        severity: Critical,
        condition: "A manager's writes to the cluster state wait for disk space",
        remedy: "Free space in the data directory",
        source: Source::Node,
    }
    StateMismatch = "state-mismatch" {
        check: "cluster",
        severity: Critical,
        condition: "A manager's copy of the cluster state differs from another's, and no majority shares it",
        remedy: "Run `shoal cluster backup create` on each manager. Then run `shoal node demote NODE`, \
                 wait until `shoal info` on that node shows a worker, and run `shoal node promote NODE`",
        source: Source::Node,
    }
    FrequentElections = "frequent-elections" {
        check: "cluster",
        severity: Warning,
        condition: "A manager has seen more than three elections in 15 minutes",
        remedy: "Check the managers' load, disks and network",
        source: Source::Node,
    }
    CorruptCache = "corrupt-cache" {
        check: "cluster",
        severity: Warning,
        condition: "A node has set a corrupt cache aside",
        remedy: "Check the disk, then delete the file",
        source: Source::Node,
    }
    HostUnchecked = "host-unchecked" {
        check: "host",
        severity: Warning,
        condition: "A node cannot read its disks, kernel settings or TLS files in time",
        remedy: "Look for a hung file system or an overloaded host (dmesg, top)",
        source: Source::Node,
        delay: Duration::from_secs(60),
    }
    InodesLow = "inodes-low" {
        check: "disk",
        severity: Warning,
        condition: "The disk of the daemon or of its engine has used 90% of its inodes. Critical at 98%",
        remedy: "Delete unneeded files. `du --inodes -x DIRECTORY` shows where they are",
        source: Source::Node,
    }
    IpForwardingOff = "ip-forwarding-off" {
        check: "kernel",
        severity: Critical,
        condition: "IP forwarding is off on a node with a Docker Engine",
        remedy: "Run `sysctl -w net.ipv4.ip_forward=1`, and remove the setting that turns it off from \
                 /etc/sysctl.d",
        source: Source::Node,
        delay: Duration::from_secs(30),
    }
    ConntrackFull = "conntrack-full" {
        check: "kernel",
        severity: Warning,
        condition: "A node's connection tracking table is 90% full",
        remedy: "Raise the sysctl net.netfilter.nf_conntrack_max",
        source: Source::Node,
        delay: Duration::from_secs(30),
    }
    OverlayFailed = "overlay-failed" {
        check: "networking",
        severity: Critical,
        condition: "A node cannot set up overlay networks",
        remedy: "Fix the cause that the message names. The node retries by itself",
        source: Source::Node,
        delay: Duration::from_secs(15),
    }
    DnsFailed = "dns-failed" {
        check: "networking",
        severity: Critical,
        condition: "A node's DNS server cannot listen on an address",
        remedy: "Fix the cause that the message names. The node retries by itself",
        source: Source::Node,
        delay: Duration::from_secs(15),
    }
    ClientsRefused = "clients-refused" {
        check: "networking",
        severity: Warning,
        condition: "Some clients, such as those with IPv6, cannot reach any published port of a node",
        remedy: "Fix the cause that the message names, if these clients need access",
        source: Source::Node,
    }
    NodeCertificateOverdue = "node-certificate-overdue" {
        check: "certificates",
        severity: Critical,
        condition: "A node's certificate was not renewed on time, or has expired",
        remedy: "Check this host's clock, and start the managers. Unless the node was removed, it renews its \
                 certificate once they have a leader",
        source: Source::Node,
        delay: Duration::from_secs(45),
    }
    TlsFileExpiring = "tls-file-expiring" {
        check: "certificates",
        severity: Warning,
        condition: "A certificate in a daemon's configuration, such as `api-cert`, expires within 30 days. \
                    Critical if it has expired or cannot be read",
        remedy: "Replace the file and restart the daemon",
        source: Source::Node,
    }
    BackupFailed = "backup-failed" {
        check: "backups",
        severity: Critical,
        condition: "A manager's last backup failed",
        remedy: "Make the backup directory writable and free space in it, then run `shoal cluster backup create`",
        source: Source::Node,
    }
    BackupOverdue = "backup-overdue" {
        check: "backups",
        severity: Warning,
        condition: "A manager's last backup is three intervals old or, without automatic backups, a week. \
                    Its first automatic backup has not finished after 10 minutes",
        remedy: "Run `shoal cluster backup create`, and read the daemon's log if it fails",
        source: Source::Node,
        delay: Duration::from_secs(60),
    }

    // Services and containers.
    ServiceDown = "service-down" {
        check: "services",
        severity: Critical,
        condition: "A service has no running task",
        remedy: "Run `shoal service ps SERVICE` and `shoal service explain SERVICE` for the reasons",
        form: Form::Predicate,
        released_key: Some("{subject}"),
    }
    ServiceDegraded = "service-degraded" {
        check: "services",
        severity: Warning,
        condition: "A service has fewer running tasks than it should. A notice during an update",
        remedy: "Run `shoal service ps SERVICE` and `shoal service explain SERVICE` for the reasons",
        form: Form::Predicate,
        released_key: Some("{subject}"),
    }
    ServiceStarting = "service-starting" {
        check: "services",
        severity: Warning,
        condition: "The missing tasks of a service are starting, and none has failed. Critical if no task \
                    runs, and a notice during an update",
        remedy: "If this persists, run `shoal service explain SERVICE`",
        form: Form::Predicate,
        delay: Duration::from_secs(300),
        released_key: Some("{subject}"),
    }
    VolumeUnavailable = "volume-unavailable" {
        check: "services",
        severity: Critical,
        condition: "A service's tasks cannot start, because the data of their volume is missing or wrong",
        remedy: "Run `shoal volume inspect VOLUME`, and follow its advice",
        form: Form::Predicate,
        released_key: Some("{subject}"),
    }
    JobFailed = "job-failed" {
        check: "services",
        severity: Critical,
        condition: "A task of a job or cron job has failed, and no retry or later run has succeeded",
        remedy: "Read its output with `shoal logs SERVICE`, then run it again with `shoal service update \
                 --force SERVICE`, or remove it",
        form: Form::Predicate,
        released_key: Some("{subject}"),
    }
    OutOfMemory = "out-of-memory" {
        check: "services",
        severity: Critical,
        condition: "The OOM killer has killed a process of a task, also a child process, within 10 minutes",
        remedy: "Raise the limit with `shoal service update --limit-memory SIZE SERVICE`, or use less memory",
        source: Source::Metrics,
    }
    TaskPending = "task-pending" {
        check: "services",
        severity: Warning,
        condition: "A task, such as one of a job or an update, has waited 15 minutes for a node",
        remedy: "Run `shoal service explain SERVICE` for the reasons",
    }
    TaskNeverHealthy = "task-never-healthy" {
        check: "services",
        severity: Warning,
        condition: "A task of a Compose project has not passed its health check within \
                    `shoal.progress-deadline`. It keeps running, but gets no traffic",
        remedy: "Read the check's output with `shoal logs --stream health SERVICE`",
    }
    UpdateFailed = "update-failed" {
        check: "services",
        severity: Critical,
        condition: "An update has failed, and is paused or being rolled back",
        remedy: "Deploy a working revision, or run `shoal service rollback SERVICE`",
        delay: Duration::ZERO,
        is_event: true,
        released_key: Some("{subject}-update"),
    }
    UpdateRolledBack = "update-rolled-back" {
        check: "services",
        severity: Notice,
        condition: "The last update has failed, and was rolled back",
        remedy: "Fix the cause, and deploy again",
        delay: Duration::ZERO,
        is_event: true,
        released_key: Some("{subject}-update"),
    }
    UpdateUnplaced = "update-unplaced" {
        check: "services",
        severity: Notice,
        condition: "An update finds no node for a new task",
        remedy: "Run `shoal service explain SERVICE` for the reasons",
        form: Form::Predicate,
    }
    UpdateAwaitsPromotion = "update-awaits-promotion" {
        check: "services",
        severity: Notice,
        condition: "A canary or blue-green update waits for its promotion",
        remedy: "Promote the update, or roll it back",
        form: Form::Predicate,
    }
    SourceStalled = "source-stalled" {
        check: "services",
        severity: Critical,
        condition: "A Git source has had no successful poll for five minutes",
        remedy: "Fix the cause. To replace the URL or the credentials, run `shoal source add` again",
    }
    SourceFailed = "source-failed" {
        check: "services",
        severity: Warning,
        condition: "A Git source has failed to load, build or submit the newest commit of a branch",
        remedy: "Push a fix, or run `shoal source resume SOURCE` to try the commit again",
        delay: Duration::ZERO,
        is_event: true,
    }
    StackBetweenReleases = "stack-between-releases" {
        check: "services",
        severity: Critical,
        condition: "A release has stopped after it changed services, and no other is in progress",
        remedy: "Deploy a working release, or run `shoal stack rollback STACK`",
        delay: Duration::ZERO,
        is_event: true,
    }
    ReleaseFailed = "release-failed" {
        check: "services",
        severity: Notice,
        condition: "The last release of a stack has failed, but the services run one release",
        remedy: "Fix the cause, and deploy again",
        delay: Duration::ZERO,
        is_event: true,
    }
    ReleaseCrashing = "release-crashing" {
        check: "services",
        severity: Warning,
        condition: "The tasks of a release began to crash within ten minutes after it succeeded",
        remedy: "Roll the stack back, or deploy a correction",
        delay: Duration::ZERO,
    }
    MigrationsDue = "migrations-due" {
        check: "services",
        severity: Warning,
        condition: "A restore has returned a stack's data to a time before its latest migration",
        remedy: "Deploy the stack, which runs its migrations again, or roll it back",
        delay: Duration::ZERO,
    }
    UploadLost = "upload-lost" {
        check: "services",
        severity: Warning,
        condition: "No available manager has the uploaded image or project files of a service",
        remedy: "Run `shoal deploy -p STACK` in the project to upload them again",
        delay: Duration::from_secs(120),
    }
    ImageUpdateAvailable = "image-update-available" {
        check: "services",
        severity: Warning,
        condition: "The tag that a service follows has a new digest. A notice if it is pending or skipped",
        remedy: "Deploy the service again to run the new image",
    }
    ImageUpdateFailed = "image-update-failed" {
        check: "services",
        severity: Warning,
        condition: "The tag that a service follows cannot be looked up, or its update cannot start",
        remedy: "Fix the cause. The next scheduled lookup tries again",
    }
    PortUnavailable = "port-unavailable" {
        check: "networking",
        severity: Warning,
        condition: "A node cannot serve a published port. Critical if no node can",
        remedy: "Stop the program that uses the port, or publish another port",
        source: Source::Metrics,
        form: Form::Predicate,
        released_key: Some("{subject}-ports"),
    }
    MemoryGrowing = "memory-growing" {
        check: "trends",
        severity: Warning,
        condition: "A task's memory use will reach its limit within a week",
        remedy: "Fix the leak, raise the limit, or set the label shoal.heal.memory",
        source: Source::Metrics,
        released_key: Some("{instance}-memory"),
    }
    RestartLoop = "restart-loop" {
        check: "trends",
        severity: Warning,
        condition: "A service keeps restarting more than three times an hour",
        remedy: "Read its output with `shoal logs SERVICE`",
        source: Source::Metrics,
        released_key: Some("{subject}-restarts"),
    }
    ConnectionsRefused = "connections-refused" {
        check: "trends",
        severity: Warning,
        condition: "A service has refused connections for more than 5 minutes",
        remedy: "Check that its tasks are running and listen on the target port",
        source: Source::Metrics,
        released_key: Some("{subject}-refused"),
    }
    TaskNotServing = "task-not-serving" {
        check: "services",
        severity: Warning,
        condition: "A task fails or does not respond on a published or routed port. Critical if it hangs, \
                    returns server errors, or no other task works",
        remedy: "Read `shoal logs SERVICE`, and replace the tasks with `shoal service update --force \
                 SERVICE`. With a health check, that happens automatically",
        delay: Duration::from_secs(20),
    }
    ContainerWaiting = "container-waiting" {
        check: "services",
        severity: Warning,
        condition: "A cluster container waits for a node",
        remedy: "Make a suitable node available, or remove the container",
        form: Form::Predicate,
        released_key: Some("{subject}"),
    }

    // The ingress.
    NoIngressNode = "no-ingress-node" {
        check: "ingress",
        severity: Critical,
        condition: "The ingress is enabled, but no node serves it",
        remedy: "Remove the label shoal.ingress=false from a node",
    }
    IngressPortUnavailable = "ingress-port-unavailable" {
        check: "ingress",
        severity: Critical,
        condition: "A node cannot serve a port of the ingress",
        remedy: "Stop the program that uses the port",
        source: Source::Metrics,
        form: Form::Predicate,
        released_key: Some("{subject}-ingress"),
    }
    RouteInvalid = "route-invalid" {
        check: "routes",
        severity: Critical,
        condition: "A route rejects its requests. A notice for Traefik's own dashboard",
        remedy: "Run `shoal route ls`, and correct the route",
        form: Form::Predicate,
        released_key: Some("{subject}-route-{instance}"),
    }
    RouteFailing = "route-failing" {
        check: "routes",
        severity: Critical,
        condition: "Most requests of a route fail, or no task listens on its port",
        remedy: "Check the route's port, and read `shoal logs SERVICE`. If a change caused it, roll \
                 that back",
    }
    RecordToDownNode = "record-to-down-node" {
        check: "host-names",
        severity: Critical,
        condition: "A DNS record of a route leads to a node that is down",
        remedy: "Remove the record. With `shoal ingress update --entry-name NAME`, visitors avoid such \
                 a node by themselves",
        source: Source::Metrics,
    }
    NameUnreachable = "name-unreachable" {
        check: "host-names",
        severity: Critical,
        condition: "A route's name or one of its addresses has stopped working, or an address fails while \
                    another one works",
        remedy: "Correct the DNS records, or open the ports of the ingress on that address",
        source: Source::Metrics,
        delay: Duration::from_secs(30),
    }
    NameUnverified = "name-unverified" {
        check: "host-names",
        severity: Warning,
        condition: "A route's name does not lead to this cluster, and the manager has never seen it work",
        remedy: "Point the name to the public addresses of the ingress nodes, and open their ports. \
                 Ignore this if only the nodes themselves cannot reach those addresses",
        source: Source::Doctor,
    }
    EntryNameDown = "entry-name-down" {
        check: "host-names",
        severity: Critical,
        condition: "The entry name is delegated, but the manager's resolver gets no answer for it",
        remedy: "Open UDP and TCP port 53 to the ingress nodes, and see `shoal ingress status`",
        source: Source::Metrics,
        delay: Duration::from_secs(30),
    }
    DelegationStale = "delegation-stale" {
        check: "host-names",
        severity: Critical,
        condition: "A name server of the entry name is no ingress node. Its owner can redirect visitors",
        remedy: "Make the DNS records match `shoal ingress status`. If that shows a wrong address, set \
                 the node's label shoal.public-address",
        source: Source::Metrics,
        delay: Duration::from_secs(30),
    }
    DelegationIncomplete = "delegation-incomplete" {
        check: "host-names",
        severity: Warning,
        condition: "An ingress node is no name server of the entry name",
        remedy: "Create the records that `shoal ingress status` shows",
        source: Source::Metrics,
        delay: Duration::from_secs(300),
    }
    CertificateFailing = "certificate-failing" {
        check: "https",
        severity: Warning,
        condition: "The renewal of a certificate has failed or needs an operator. Critical if the \
                    certificate is missing or about to expire",
        remedy: "Remove the cause, then run `shoal certificate renew CERTIFICATE`",
        released_key: Some("certificate-{subject}"),
    }

    // Volume protection.
    VolumesUnprotected = "volumes-unprotected" {
        check: "volumes",
        severity: Warning,
        condition: "A pinned volume, or another mount with data on a node, has no replica and no backup",
        remedy: "Run `shoal deploy -p STACK --backup daily`, add the label shoal.volume.backup or \
                 shoal.volume.replicas to their services, or list them in shoal.volume.disposable",
        delay: Duration::from_secs(300),
    }
    MountUnprotected = "mount-unprotected" {
        check: "volumes",
        severity: Warning,
        condition: "A protected service writes to a mount that is not copied, or has nothing to copy",
        remedy: "Keep the data in a volume or a local directory, or list the mount's path in the label \
                 shoal.volume.disposable",
    }
    ProjectFilesUnconverted = "project-files-unconverted" {
        check: "volumes",
        severity: Warning,
        condition: "A service can write to project files that version 0.4 has deployed",
        remedy: "Finish the upgrade and deploy the stack again, which makes them a volume",
    }
    VolumeUnsupported = "volume-unsupported" {
        check: "volumes",
        severity: Critical,
        condition: "A protected service mounts a volume that cannot be copied",
        remedy: "Use a local volume, or list this one in the label shoal.volume.disposable",
        released_key: Some("volume-{subject}-unsupported"),
    }
    VolumeBackupFailing = "volume-backup-failing" {
        check: "volumes",
        severity: Warning,
        condition: "The last backup of a volume failed. Critical if the newest one is too old, or there is \
                    no destination",
        remedy: "Run `shoal cluster backup destination inspect`, and fix the cause",
        released_key: Some("volume-{subject}-backup"),
    }
    ReplicaFailing = "replica-failing" {
        check: "volumes",
        severity: Warning,
        condition: "The last update of a replica failed. Critical if the replica is too old",
        remedy: "Run `shoal volume replicas`, and fix the cause",
        released_key: Some("volume-{subject}-replica-{instance}"),
    }
    DrillFailing = "drill-failing" {
        check: "volumes",
        severity: Warning,
        condition: "The drill of a volume's backup cannot run or is overdue. Critical if its check has failed",
        remedy: "Run `shoal volume inspect`, fix the cause, and run `shoal volume drill`",
    }
    VolumePauseLong = "volume-pause-long" {
        check: "volumes",
        severity: Warning,
        condition: "The last pause for a replica or a backup took half of its limit",
        remedy: "Run `shoal volume store` on the volume's host, or raise `shoal.volume.pause`. For a bind \
                 mount, keep its directory on XFS or btrfs instead",
        delay: Duration::from_secs(300),
    }
    ReplicaImageMissing = "replica-image-missing" {
        check: "volumes",
        severity: Warning,
        condition: "The node of a replica cannot fetch a service's image",
        remedy: "Run `shoal volume replicas`, and fix the cause",
        released_key: Some("volume-{subject}-images-{instance}"),
    }
    ReplicasMissing = "replicas-missing" {
        check: "volumes",
        severity: Warning,
        condition: "Too few nodes can hold the replicas of a volume. Critical if none can",
        remedy: "Add or activate a suitable node, or lower shoal.volume.replicas",
        released_key: Some("volume-{subject}-replicas"),
    }
    PromotionBlocked = "promotion-blocked" {
        check: "volumes",
        severity: Warning,
        condition: "A replica cannot be promoted automatically, because a task may keep writing to the \
                    volume, or because it is copied without a pause",
        remedy: "Make every service that writes to the volume run at most once, and allow a pause",
        released_key: Some("volume-{subject}-promotion"),
    }
    VolumeEmptied = "volume-emptied" {
        check: "volumes",
        severity: Warning,
        condition: "A volume that is not regularly emptied has lost all its files within the last day",
        remedy: "If that was an accident, export the volume that keeps them, or restore an earlier backup",
    }
    TakeoverFailed = "takeover-failed" {
        check: "volumes",
        severity: Critical,
        condition: "A promotion or a restore fails to replace a volume's data",
        remedy: "Run `shoal volume replicas`, and fix the cause",
        released_key: Some("volume-{subject}-takeover"),
    }
    DestinationReadOnly = "destination-read-only" {
        check: "volumes",
        severity: Critical,
        condition: "The cluster stores no backups, because it was restored or its quorum was recovered, or \
                    another cluster has taken over the backup destination",
        remedy: "Run `shoal cluster backup destination takeover`. If the other cluster is still in use, set another \
                 destination instead",
    }
    UploadFailing = "upload-failing" {
        check: "volumes",
        severity: Warning,
        condition: "The last upload of the cluster's backup failed. Critical if the newest one is too old",
        remedy: "Run `shoal cluster backup destination inspect`, and fix the cause",
        released_key: Some("volume--upload"),
    }
    RetentionFailing = "retention-failing" {
        check: "volumes",
        severity: Warning,
        condition: "Expired backups could not be removed from the destination",
        remedy: "Check that the destination allows deletions, and that no other program locks the repository",
    }
    VerificationFailing = "verification-failing" {
        check: "volumes",
        severity: Critical,
        condition: "The verification of the backup destination has failed or is overdue",
        remedy: "Run `shoal cluster backup destination inspect`, and fix the cause",
        released_key: Some("volume--verification"),
    }

    // Advice.
    KeyRotationPending = "key-rotation-pending" {
        check: "keys",
        severity: Notice,
        condition: "A former manager knows a key, or the rotation of the CA waits for a node",
        remedy: "Follow the advice in the message",
        source: Source::Doctor,
    }
    ServiceNameAmbiguous = "service-name-ambiguous" {
        check: "service-names",
        severity: Notice,
        condition: "Two services have the same name in a network",
        remedy: "Use a service's full name outside its own stack",
        source: Source::Doctor,
    }

    // Single points of failure. The condition is also the start of the message.
    OneNode = "one-node" {
        check: "redundancy",
        severity: Notice,
        condition: "Everything stops if the only node fails",
        remedy: "Add two hosts with `shoal node add HOST HOST`",
        source: Source::Doctor,
    }
    OneManager = "one-manager" {
        check: "redundancy",
        severity: Notice,
        condition: "Nothing is deployed or replaced if the only manager fails",
        remedy: "Run three managers: promote a worker with `shoal node promote NODE`, or add hosts with \
                 `shoal node add HOST`",
        source: Source::Doctor,
    }
    OneIngressNode = "one-ingress-node" {
        check: "redundancy",
        severity: Notice,
        condition: "All routes stop if the only ingress node fails",
        remedy: "Add managers, or run `shoal node update --label-add shoal.ingress=true NODE`",
        source: Source::Doctor,
    }
    DirectRecords = "direct-records" {
        check: "redundancy",
        severity: Notice,
        condition: "Names whose visitors fail if a node in their DNS records does",
        remedy: "Replace their records with a CNAME to an entry name (`shoal ingress update --entry-name \
                 NAME`), or use a load balancer or a floating address",
        source: Source::Doctor,
    }
    ReplicasOnOneNode = "replicas-on-one-node" {
        check: "redundancy",
        severity: Notice,
        condition: "Services with all replicas on one node",
        remedy: "Run `shoal service update --label-add shoal.rebalance=on SERVICE`",
        source: Source::Doctor,
    }
    OneReplica = "one-replica" {
        check: "redundancy",
        severity: Notice,
        condition: "Services with only one replica",
        remedy: "If two may run at once, set `deploy.replicas: 2`, or run `shoal service scale SERVICE=2`",
        source: Source::Doctor,
    }
    OneEligibleNode = "one-eligible-node" {
        check: "redundancy",
        severity: Notice,
        condition: "Services that no other node may run",
        remedy: "Activate or label another node, or relax the service's constraints",
        source: Source::Doctor,
    }
    PinnedService = "pinned-service" {
        check: "redundancy",
        severity: Notice,
        condition: "Services that stay down if the node with their data fails",
        remedy: "Add the service label shoal.volume.replicas=1, and run `shoal volume failover VOLUME` \
                 after a failure. shoal.volume.replicas.promote-max-age automates that, but loses the \
                 last writes",
        source: Source::Doctor,
    }
    ManualFailover = "manual-failover" {
        check: "redundancy",
        severity: Notice,
        condition: "Services whose volume replica takes over only on request",
        remedy: "Run `shoal volume failover VOLUME` after a failure. The service label \
                 shoal.volume.replicas.promote-max-age automates that, but loses the last writes",
        source: Source::Doctor,
    }
    NoVolumeReplica = "no-volume-replica" {
        check: "redundancy",
        severity: Notice,
        condition: "Volumes with backups but no replica",
        remedy: "Add the label shoal.volume.replicas=1 to their services",
        source: Source::Doctor,
    }
    NoVolumeBackup = "no-volume-backup" {
        check: "redundancy",
        severity: Notice,
        condition: "Volumes with a replica but no backups",
        remedy: "Run `shoal deploy -p STACK --backup hourly`, or add the service label \
                 shoal.volume.backup=hourly",
        source: Source::Doctor,
    }
    UploadOnOneNode = "upload-on-one-node" {
        check: "redundancy",
        severity: Notice,
        condition: "Services whose uploaded image or files only one manager keeps",
        remedy: "Add managers, which each keep a copy",
        source: Source::Doctor,
    }
    ImageOnOneNode = "image-on-one-node" {
        check: "redundancy",
        severity: Notice,
        condition: "Services whose image is on one node and in no known registry",
        remedy: "Push the image to a registry, or build it with `shoal deploy`",
        source: Source::Doctor,
    }
    NoBackupDestination = "no-backup-destination" {
        check: "redundancy",
        severity: Notice,
        condition: "The cluster state has no backup outside the managers",
        remedy: "Run `shoal cluster backup destination set URL`",
        source: Source::Doctor,
    }
    BackupDirectory = "backup-directory" {
        check: "redundancy",
        severity: Notice,
        condition: "Backups go to a directory that may be lost with a manager",
        remedy: "Unless it is a network file system, run `shoal cluster backup destination set URL` with \
                 S3 or SFTP",
        source: Source::Doctor,
    }
    NoNotifications = "no-notifications" {
        check: "redundancy",
        severity: Notice,
        condition: "Failures are not reported, because there is no notification target",
        remedy: "Add a target with `shoal notify add`, and another with --heartbeat",
        source: Source::Doctor,
    }
    NoHeartbeat = "no-heartbeat" {
        check: "redundancy",
        severity: Notice,
        condition: "The loss of the whole cluster is not reported",
        remedy: "Run `shoal notify add NAME --heartbeat URL`",
        source: Source::Doctor,
    }
}
