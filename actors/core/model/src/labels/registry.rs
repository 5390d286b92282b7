//! The definition of every `shoal.*` label.

use std::net::IpAddr;
use std::time::Duration;

use croner::Cron;
use ipnet::IpNet;
use jiff::tz::TimeZone;

use super::rules::{self, Rules};
use super::values::{self, text};
use super::{
    Device, Entry, FailureDelay, Gpus, ImageUpdateMode, Label, Overlap, Retention, Scope, StepSize,
    StrategyKind,
};
use crate::grants::Grants;
use crate::objects::strategy::Strategy;
use crate::objects::{Balance, Expression, HttpServer, Promote, PublishedHost, label_keys};
use crate::version::ShoalVersion;

/// Common prefix of all labels.
pub const LABEL_PREFIX: &str = "shoal.";
/// The node label with the address at which `shoal cluster upgrade` logs in.
pub const SSH_LABEL: &str = "ssh-address";
/// The cluster label with the name from `shoal cluster create`, which notifications show.
pub const CLUSTER_NAME_LABEL: &str = "cluster-name";
/// The service labels that hold URLs to which managers send requests.
pub const URL_LABELS: [&str; 2] = [HEAL_WEBHOOK.key, SCALE_URL.key];
/// Prefix of the labels that configure autoscaling, other than [`SCALE`].
pub(super) const SCALE_PREFIX: &str = "shoal.scale.";
/// Prefix of the labels that configure rollouts.
pub(super) const UPDATE_PREFIX: &str = "shoal.update.";
/// Prefixes under which unknown node and cluster labels are rejected. Other unknown keys are
/// accepted there, as in Docker.
pub(super) const RESERVED_PREFIXES: [&str; 5] =
    ["shoal.drain.", "shoal.failure.", "shoal.heal.", "shoal.placement.", VOLUME_DISPOSABLE.key];
/// Keys that users are likely to guess, and the labels to suggest instead.
pub(super) const SYNONYMS: [(&str, &str); 8] = [
    ("shoal.autoscale", SCALE.key),
    ("shoal.backup", VOLUME_BACKUP.key),
    ("shoal.replicas", VOLUME_REPLICAS.key),
    ("shoal.canary", UPDATE_CANARY.key),
    ("shoal.cron", SCHEDULE.key),
    ("shoal.host", ROUTE.key),
    ("shoal.publish", ROUTE.key),
    ("shoal.webhook", HEAL_WEBHOOK.key),
];
/// Heading of the reference section for labels that only Shoal sets.
pub(super) const INTERNAL: &str = "Labels that Shoal sets";

/// Defines a typed constant and a registry entry for each label. The doc comment is the help text.
/// A label of services also has its [`Rules`], and does not compile without all of them.
macro_rules! registry {
    ($($section:expr => {$(
        $(#[doc = $help:literal])+
        $name:ident: $type:ty = $key:expr,
            $($scope:ident)|+, $value:expr $(, default $default:literal)?
            $(, { $($rule:ident: $choice:ident $(($minor:literal))?),+ })?;
    )+})+) => {
        $($(
            $(#[doc = $help])+
            pub const $name: Label<$type> = Label { key: $key, value: $value, default: concat!($($default)?) };
        )+)+

        /// All labels, in the order of the reference.
        pub static REGISTRY: &[Entry] = &[$($(Entry {
            key: $key,
            scopes: &[$(Scope::$scope),+],
            section: $section,
            expected: $name.value.expected,
            default: $name.default,
            help: concat!($($help),+),
            check: |text| $name.parse(text).map(drop),
            rules: Rules::required_for(
                &[$(Scope::$scope),+],
                &[$(Rules { $($rule: rules::fields::$rule::$choice $((ShoalVersion::new(0, $minor)))?),+ })?],
            ),
        },)+)+];
    };
}

registry! {
    "Autoscaling" => {
        /// Enables autoscaling. Requires at least one target. With a minimum of 0, an idle service
        /// scales to zero.
        SCALE: (u64, u64) = "shoal.scale",
            Service, values::REPLICA_RANGE,
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Omit, rollbacks: Restore };
        /// Target CPU usage, relative to the task's reservation, or else its limit.
        SCALE_CPU: f64 = "shoal.scale.cpu",
            Service, values::UTILIZATION,
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Omit, rollbacks: Restore };
        /// Target memory usage, relative to the task's reservation, or else its limit.
        SCALE_MEMORY: f64 = "shoal.scale.memory",
            Service, values::UTILIZATION,
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Omit, rollbacks: Restore };
        /// Target requests per second for each task, on published ports.
        SCALE_REQUESTS: f64 = "shoal.scale.requests",
            Service, values::TARGET,
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Omit, rollbacks: Restore };
        /// Target open connections per task, on published ports.
        SCALE_CONNECTIONS: f64 = "shoal.scale.connections",
            Service, values::TARGET,
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Omit, rollbacks: Restore };
        /// Target mean time to the first response byte, on published ports.
        SCALE_LATENCY: Duration = "shoal.scale.latency",
            Service, values::LATENCY,
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Omit, rollbacks: Restore };
        /// Source of an external metric: a plain number or the result of a Prometheus query.
        SCALE_URL: String = "shoal.scale.url",
            Service, values::URL,
            { tenants: Grant, readers: Any, jobs: Omit, copies: Keep, previews: Omit, rollbacks: Restore };
        /// Target value of the external metric per task.
        SCALE_VALUE: f64 = "shoal.scale.value",
            Service, values::TARGET,
            { tenants: Grant, readers: Any, jobs: Omit, copies: Keep, previews: Omit, rollbacks: Restore };
        /// How long a client waits for the service to start from zero replicas.
        SCALE_HOLD: Duration = "shoal.scale.hold",
            Service, values::HOLD_TIME, default "30s",
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Omit, rollbacks: Restore };
    }
    "Image updates" => {
        /// Reports or deploys each new digest of the image's tag.
        IMAGE_UPDATE: ImageUpdateMode = "shoal.image.update",
            Service, values::IMAGE_UPDATE,
            { tenants: Allow, readers: Managers(4), jobs: Omit, copies: Keep,
              previews: Forbid, rollbacks: Restore };
        /// When to look up the tag, in UTC and at most once a minute.
        IMAGE_UPDATE_SCHEDULE: Cron = "shoal.image.update.schedule",
            Service, values::CRON, default "0 4 * * *",
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Forbid, rollbacks: Restore };
    }
    "Jobs and schedules" => {
        /// Runs the job on a cron schedule, instead of once.
        SCHEDULE: Cron = label_keys::SCHEDULE,
            Service, values::CRON,
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Forbid, rollbacks: Restore };
        /// Time zone of the schedule.
        SCHEDULE_ZONE: TimeZone = "shoal.schedule.zone",
            Service, values::TIME_ZONE, default "UTC",
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Forbid, rollbacks: Restore };
        /// What happens if a run is due while the previous one is still active.
        SCHEDULE_OVERLAP: Overlap = "shoal.schedule.overlap",
            Service, values::OVERLAP, default "allow",
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Forbid, rollbacks: Restore };
        /// Skips a run that cannot start within this time after it is due.
        SCHEDULE_LATE: Duration = "shoal.schedule.late",
            Service, values::LATENESS,
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Forbid, rollbacks: Restore };
        /// Time limit for each slot of a job, including retries and waiting for a node.
        JOB_DEADLINE: Duration = "shoal.job.deadline",
            Service, values::DEADLINE,
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Keep, rollbacks: Restore };
        /// Whether a job without a schedule runs again after every update and deployment, or only
        /// if its task settings have changed.
        JOB_RERUN: bool = "shoal.job.rerun",
            Service, values::RERUN, default "always",
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Keep, rollbacks: Restore };
    }
    "Updates" => {
        /// How updates replace tasks. Without it, updates use canaries if steps are set, and are
        /// rolling otherwise.
        UPDATE_STRATEGY: StrategyKind = "shoal.update.strategy",
            Service, values::STRATEGY,
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Omit, rollbacks: Restore };
        /// The number of new tasks after each canary step.
        UPDATE_CANARY: Vec<StepSize> = "shoal.update.canary",
            Service, values::STEPS, default "1",
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Omit, rollbacks: Restore };
        /// Whether a canary or blue-green update is promoted automatically after each watch period.
        UPDATE_PROMOTION: bool = "shoal.update.promotion",
            Service, values::AUTOMATIC, default "manual",
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Omit, rollbacks: Restore };
        /// How long the new tasks of a canary or blue-green update must run before promotion.
        /// Without it, the update's monitor period applies.
        UPDATE_WATCH: Duration = "shoal.update.watch",
            Service, values::DURATION,
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Omit, rollbacks: Restore };
        /// How long the old tasks of a blue-green update keep running after traffic switches to the
        /// new ones.
        UPDATE_KEEP: Duration = "shoal.update.keep",
            Service, values::DURATION, default "5m",
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Omit, rollbacks: Restore };
        /// Promotes a waiting update when it is added to the service. It is not stored.
        UPDATE_PROMOTE: Promote = label_keys::UPDATE_PROMOTE,
            Service, values::PROMOTE,
            { tenants: Grant, readers: Any, jobs: Omit, copies: Keep, previews: Omit, rollbacks: Restore };
        /// How long a new task may wait for a node, or make no progress in starting, before the
        /// update counts it as failed.
        PROGRESS_DEADLINE: Duration = "shoal.progress-deadline",
            Service, values::DEADLINE, default "10m",
            { tenants: Allow, readers: Any, jobs: Keep, copies: Keep, previews: Keep, rollbacks: Restore };
    }
    "Networking" => {
        /// How published ports and the ingress distribute traffic over tasks. `local` also applies
        /// to virtual IPs.
        BALANCE: Balance = "shoal.balance",
            Service, values::BALANCE, default "round-robin",
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Keep, rollbacks: Restore };
        /// Resolves the service's names to a task's own address within that task, instead of the
        /// virtual IP, even before it is healthy. `shoal deploy` sets it.
        DNS_OWN_ADDRESS: bool = "shoal.dns.own-address",
            Service, values::BOOLEAN, default "false",
            { tenants: Allow, readers: Managers(4), jobs: Omit, copies: Keep,
              previews: Keep, rollbacks: Restore };
        /// How long open connections may delay the stop signal of a task. The default applies to
        /// HTTP/1 requests on published ports. For other connections, it is 10 seconds.
        DRAIN: Duration = "shoal.drain",
            Service, values::DRAIN_TIMEOUT, default "60s",
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Keep, rollbacks: Restore };
        /// How long a stopping task keeps serving its overlay addresses, for proxies that poll the
        /// task list. The default is 20 seconds for a service with Traefik labels, and otherwise 0.
        DRAIN_DELAY: Duration = "shoal.drain.delay",
            Service, values::DRAIN_TIMEOUT,
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Keep, rollbacks: Restore };
        /// Starts each TCP connection with a PROXY protocol header that has the client's address.
        PROXY_PROTOCOL: bool = "shoal.proxy-protocol",
            Service, values::PROXY_VERSION, default "off",
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Keep, rollbacks: Restore };
        /// Bind addresses of a published port. The key ends with the port and an optional protocol,
        /// such as `8080` or `53/udp`.
        PUBLISH: Vec<IpNet> = "shoal.publish.",
            Service, values::ADDRESSES,
            { tenants: Grant, readers: Any, jobs: Omit, copies: Keep, previews: Forbid, rollbacks: Restore };
        /// The subnets that the service's tasks route for the other members of its overlay
        /// networks. Not for tenants.
        GATEWAY: Vec<IpNet> = "shoal.gateway",
            Service, values::SUBNETS,
            { tenants: Forbid, readers: Nodes(4), jobs: Omit, copies: Keep,
              previews: Keep, rollbacks: Restore };
        /// The service of the same stack whose network namespace the tasks join. They run beside
        /// its task, and are replaced with it. `shoal deploy` sets it for `network_mode: service:`.
        NETWORK_OWNER: String = "shoal.network.owner",
            Service, text("the name of a service"),
            { tenants: Allow, readers: Nodes(5), jobs: Omit, copies: Keep,
              previews: Keep, rollbacks: Restore };
        /// The addresses of a single replica in its overlay networks. `shoal deploy` sets it for
        /// `ipv4_address`. Not for tenants.
        STATIC_ADDRESSES: Vec<IpAddr> = "shoal.network.addresses",
            Service, values::STATIC_ADDRESSES,
            { tenants: Forbid, readers: Nodes(5), jobs: Omit, copies: Omit,
              previews: Keep, rollbacks: Restore };
        /// Permits container names and aliases that contain a dot, like public domain names.
        DOMAIN_ALIASES: bool = "shoal.domain-aliases",
            Network, values::ALLOW;
    }
    "Ingress" => {
        /// Serves the service on host names, once `shoal ingress enable` has been run. Set by
        /// `--publish HOST:PORT/https`.
        ROUTE: Vec<PublishedHost> = "shoal.route",
            Service, values::ROUTES,
            { tenants: Allow, readers: Any, jobs: Omit, copies: Omit, previews: Omit, rollbacks: Restore };
        /// The middlewares of all of the service's routes, in order. Needs `shoal.route`.
        ROUTE_MIDDLEWARES: Vec<String> = "shoal.route.middlewares",
            Service, values::MIDDLEWARES,
            { tenants: Allow, readers: Any, jobs: Omit, copies: IfRouted,
              previews: Keep, rollbacks: Restore };
        /// Keeps each client of the routes with one task, by a cookie.
        ROUTE_STICKY: bool = "shoal.route.sticky",
            Service, values::BOOLEAN, default "false",
            { tenants: Allow, readers: Any, jobs: Omit, copies: IfRouted,
              previews: Keep, rollbacks: Restore };
        /// The requests that one client may send to each route, through each ingress node.
        ROUTE_RATE_LIMIT: (u32, Duration) = "shoal.route.rate-limit",
            Service, values::REQUEST_RATE,
            { tenants: Allow, readers: Managers(4), jobs: Omit, copies: IfRouted,
              previews: Keep, rollbacks: Restore };
        /// The largest request body that the routes accept.
        ROUTE_MAX_BODY: u64 = "shoal.route.max-body",
            Service, values::SIZE,
            { tenants: Allow, readers: Managers(4), jobs: Omit, copies: IfRouted,
              previews: Keep, rollbacks: Restore };
        /// Servers outside the cluster that get the requests of `shoal.route` instead of the tasks.
        /// Not for tenants.
        ROUTE_SERVERS: Vec<HttpServer> = "shoal.route.servers",
            Service, values::HTTP_SERVERS,
            { tenants: Grant, readers: Managers(4), jobs: Omit, copies: Omit,
              previews: Omit, rollbacks: Restore };
        /// Whether the ingress verifies the certificates of servers outside the cluster.
        ROUTE_VERIFY: bool = "shoal.route.verify",
            Service, values::BOOLEAN, default "true",
            { tenants: Grant, readers: Any, jobs: Omit, copies: Omit, previews: Omit, rollbacks: Restore };
        /// Another name for the first host in `shoal.route`. It reaches the new tasks of a
        /// blue-green update before they are promoted.
        ROUTE_PREVIEW: String = "shoal.route.preview",
            Service, values::HOST_NAME,
            { tenants: Allow, readers: Any, jobs: Omit, copies: Omit, previews: Omit, rollbacks: Restore };
        /// Adds a node to the ingress or removes it, regardless of `shoal ingress update
        /// --nodes`.
        INGRESS: bool = "shoal.ingress",
            Node, values::BOOLEAN;
        /// The addresses at which visitors reach an ingress node, if they differ from its advertised
        /// one.
        PUBLIC_ADDRESS: Vec<IpAddr> = "shoal.public-address",
            Node, values::PUBLIC_ADDRESSES;
    }
    "Scheduling, images and volumes" => {
        /// Tasks with a higher priority are placed first, and may preempt tasks with a lower one.
        PRIORITY: i32 = "shoal.priority",
            Service, values::PRIORITY, default "0",
            { tenants: Grant, readers: Any, jobs: Keep, copies: Keep, previews: Keep, rollbacks: Restore };
        /// Redistributes the tasks of a replicated service after nodes become available again.
        REBALANCE: bool = "shoal.rebalance",
            Service, values::SWITCH, default "off",
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Keep, rollbacks: Restore };
        /// How nodes are ranked. The cluster's value applies to cluster containers without their
        /// own. A service without this label spreads its tasks by count.
        PLACEMENT_STRATEGY: Strategy = "shoal.placement.strategy",
            Service | ClusterContainer | Cluster, values::PLACEMENT, default "spread",
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Keep, rollbacks: Restore };
        /// The fraction by which reservations may exceed a node's CPU and memory. The cluster's
        /// value applies to cluster containers without their own. For services, the default is 0.
        PLACEMENT_OVERCOMMIT: f64 = "shoal.placement.overcommit",
            Service | ClusterContainer | Cluster, values::OVERCOMMIT, default "0.05",
            { tenants: Grant, readers: Any, jobs: Keep, copies: Keep, previews: Keep, rollbacks: Restore };
        /// Places new tasks on nodes that have (`==`) or lack (`!=`) a matching task or cluster
        /// container. The key is `service`, `container` or a container label. A value that starts
        /// with `~` is a preference. Running tasks are not moved.
        PLACEMENT_AFFINITY: Vec<Expression> = "shoal.placement.affinity",
            Service, values::AFFINITIES,
            { tenants: Allow, readers: Any, jobs: Keep, copies: Keep, previews: Keep, rollbacks: Restore };
        /// Places new tasks on the nodes that match classic Swarm's constraints. The key is `node`, or
        /// a node or engine label. A value that starts with `~` is a preference.
        PLACEMENT_CONSTRAINT: Vec<Expression> = "shoal.placement.constraint",
            Service, values::CONSTRAINTS,
            { tenants: Allow, readers: Managers(4), jobs: Keep, copies: Keep,
              previews: Keep, rollbacks: Restore };
        /// The node whose Docker Engine has the image. Without it, the image comes from the
        /// registry or a manager.
        IMAGE_SOURCE: String = "shoal.image.source",
            Service, text("a hostname, a full node ID or each-node"),
            { tenants: Grant, readers: Any, jobs: Keep, copies: Keep, previews: Keep, rollbacks: Restore };
        /// Volumes and bind mounts whose data may be lost, so that they are not copied and do not
        /// pin tasks to a node.
        VOLUME_DISPOSABLE: String = "shoal.volume.disposable",
            Service, text("a list of volume names or mount paths, or *"),
            { tenants: Allow, readers: Any, jobs: Keep, copies: Keep, previews: Keep, rollbacks: Restore };
        /// Marks the nodes that use one Docker Engine, so that a volume that all of them report is
        /// one copy, and each can use the network grants of the others' containers. Set by
        /// `shoal demo up`.
        SHARED_ENGINE: bool = "shoal.shared-engine",
            Node, values::BOOLEAN, default "false";
        /// Gives the service's data the meaning that it has on a single host. Replicas and services
        /// that share a volume or a directory run on one node, and anonymous volumes are kept. The
        /// stack's other data prefers that node, and a mount of the engine's socket ties all of it.
        /// `shoal deploy` sets it.
        VOLUME_SINGLE_HOST: bool = "shoal.volume.single-host",
            Service, values::BOOLEAN, default "false",
            { tenants: Allow, readers: Managers(4), jobs: Omit, copies: Keep,
              previews: Keep, rollbacks: Restore };
    }
    "Replicas and backups of volumes" => {
        /// The number of other nodes that keep a replica of the service's volumes.
        VOLUME_REPLICAS: usize = "shoal.volume.replicas",
            Service, values::VOLUME_REPLICAS, default "0",
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Forbid, rollbacks: Restore };
        /// The time between two updates of a replica. Writes since the last one are lost with the
        /// node.
        VOLUME_REPLICAS_INTERVAL: Duration = "shoal.volume.replicas.interval",
            Service, values::DEADLINE, default "1m",
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Forbid, rollbacks: Restore };
        /// Promotes a replica automatically when the node fails, if the replica lacks at most this
        /// much time of writes. Needs `shoal.failure.at-most-one`.
        VOLUME_PROMOTE_MAX_AGE: Duration = "shoal.volume.replicas.promote-max-age",
            Service, values::DEADLINE,
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Forbid, rollbacks: Restore };
        /// The time between two backups of the service's volumes to the backup destination.
        VOLUME_BACKUP: Duration = "shoal.volume.backup",
            Service, values::BACKUP_INTERVAL,
            { tenants: Allow, readers: Any, jobs: Omit, copies: Omit, previews: Forbid, rollbacks: Keep };
        /// The backups to keep: the last ones, and the newest one of each of the last hours, days,
        /// weeks, months and years that have one.
        VOLUME_BACKUP_KEEP: Retention = "shoal.volume.backup.keep",
            Service, values::RETENTION, default "last=3,hourly=24,daily=7,weekly=4,monthly=6",
            { tenants: Grant, readers: Any, jobs: Omit, copies: Omit, previews: Forbid, rollbacks: Keep };
        /// The time between two drills, which start the service on its restored backup.
        VOLUME_DRILL: Duration = "shoal.volume.drill",
            Service, values::BACKUP_INTERVAL,
            { tenants: Grant, readers: Any, jobs: Omit, copies: Omit, previews: Forbid, rollbacks: FillIn };
        /// The command that `sh` repeats in the container of a drill until it succeeds.
        VOLUME_DRILL_COMMAND: String = "shoal.volume.drill.command",
            Service, values::COMMAND,
            { tenants: Grant, readers: Any, jobs: Omit, copies: Omit, previews: Forbid, rollbacks: FillIn };
        /// The time from the start of a drill's container within which the command must succeed.
        VOLUME_DRILL_TIMEOUT: Duration = "shoal.volume.drill.timeout",
            Service, values::DEADLINE, default "1m",
            { tenants: Grant, readers: Any, jobs: Omit, copies: Omit, previews: Forbid, rollbacks: FillIn };
        /// How long the containers may be paused for a recovery point. With `off`, only files that
        /// do not change during the copy are consistent.
        VOLUME_PAUSE: Option<Duration> = "shoal.volume.pause",
            Service, values::PAUSE, default "1s",
            { tenants: Allow, readers: Any, jobs: Omit, copies: IfProtected,
              previews: Keep, rollbacks: FillIn };
        /// A command that `sh` runs in the task's container before each recovery point. If it
        /// fails, no recovery point is taken.
        VOLUME_BEFORE: String = "shoal.volume.before",
            Service, values::COMMAND,
            { tenants: Allow, readers: Any, jobs: Omit, copies: IfProtected,
              previews: Keep, rollbacks: FillIn };
        /// A command that `sh` runs in the task's container after each attempt to take a recovery
        /// point.
        VOLUME_AFTER: String = "shoal.volume.after",
            Service, values::COMMAND,
            { tenants: Allow, readers: Any, jobs: Omit, copies: IfProtected,
              previews: Keep, rollbacks: FillIn };
        /// The time limit of each of the two commands. A tenant gets at most one hour.
        VOLUME_COMMAND_TIMEOUT: Duration = "shoal.volume.command-timeout",
            Service, values::DEADLINE, default "10m",
            { tenants: Allow, readers: Any, jobs: Omit, copies: IfProtected,
              previews: Keep, rollbacks: FillIn };
    }
    "Node failures and drains" => {
        /// How long a node must be down before its tasks are replaced. The service's value takes
        /// precedence over the node's, and the node's over the cluster's. Without it, the delay is
        /// 2 to 15 seconds, depending on replicas and storage.
        FAILURE_DELAY: FailureDelay = "shoal.failure.delay",
            Service | ClusterContainer | Node | Cluster, values::DELAY,
            { tenants: Allow, readers: Any, jobs: Keep, copies: Keep, previews: Keep, rollbacks: Restore };
        /// Ensures that two tasks of one slot never run at the same time.
        AT_MOST_ONE: bool = "shoal.failure.at-most-one",
            Service, values::BOOLEAN, default "false",
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Keep, rollbacks: Restore };
        /// How long a drain waits for replacements before it stops the remaining tasks.
        DRAIN_DEADLINE: Duration = "shoal.drain.deadline",
            Node, values::DURATION;
    }
    "Self-healing and alerts" => {
        /// Replaces a task that reaches this percentage of its memory limit.
        HEAL_MEMORY: f64 = label_keys::HEAL_MEMORY,
            Service, values::THRESHOLD,
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Keep, rollbacks: Restore };
        /// Rolls back an update that multiplies the error rate by this factor.
        HEAL_ERRORS: f64 = label_keys::HEAL_ERRORS,
            Service, values::FACTOR,
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Keep, rollbacks: Restore };
        /// A notification target for all problems and automatic actions of the service.
        HEAL_WEBHOOK: String = "shoal.heal.webhook",
            Service, values::URL,
            { tenants: Grant, readers: Any, jobs: Omit, copies: Keep, previews: Omit, rollbacks: Restore };
        /// Pauses the node when its disk usage reaches this level.
        HEAL_DISK: f64 = label_keys::HEAL_DISK,
            Node, values::THRESHOLD;
        /// The alerts to silence.
        SILENCE: () = "shoal.silence",
            Service | Node, values::ALERT_KINDS,
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Keep, rollbacks: Restore };
    }
    "Service catalog" => {
        /// Makes every node serve the Consul API and the `.consul` DNS zone, and lists tasks and
        /// cluster containers with published ports in the catalog.
        CONSUL_API: bool = "shoal.consul-api",
            Cluster, values::BOOLEAN, default "false";
        /// The cluster's name in the catalog, in DNS and for its peers.
        DATACENTER: String = "shoal.datacenter",
            Cluster, values::DATACENTER, default "dc1";
        /// The peer datacenters to use, in order, while the service has no healthy local instance.
        FAILOVER: Vec<String> = "shoal.failover",
            Service | ClusterContainer, values::DATACENTERS,
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Keep, rollbacks: Restore };
        /// The services, keys, nodes and addresses that the network's containers may use in the
        /// Consul API without a token.
        GRANTS: Grants = "shoal.grants",
            Network, values::GRANTS;
        /// The name under which the network's containers reach the Consul API on port 8500, and its
        /// DNS on port 8600. Needs `shoal.grants`.
        CONSUL_HOST: String = "shoal.consul-host",
            Network, values::HOST_NAME;
    }
    "Host access" => {
        /// Runs the container in privileged mode. Needs the permission `privileged`.
        PRIVILEGED: bool = "shoal.privileged",
            Container, values::BOOLEAN, default "false";
        /// Host devices to expose in the container. Needs the permission `devices`.
        DEVICES: Vec<Device> = "shoal.devices",
            Container, values::DEVICES;
        /// GPUs to assign to the container. Needs the permission `gpus`.
        GPUS: Gpus = "shoal.gpus",
            Container, values::GPUS;
        /// Size of `/dev/shm`.
        SHM_SIZE: u64 = "shoal.shm-size",
            Container, values::SIZE;
        /// The container's IPC namespace. Sharing the host's needs the permission `ipc`.
        IPC: bool = "shoal.ipc",
            Container, values::NAMESPACE, default "private";
        /// The container's PID namespace. Sharing the host's needs the permission `pid`.
        PID: bool = "shoal.pid",
            Container, values::NAMESPACE, default "private";
        /// Whether a bind mount of the Docker socket connects to the node's engine or the cluster's
        /// API.
        SOCKET: bool = "shoal.socket",
            Container, values::SOCKET, default "cluster";
    }
    "Cluster" => {
        /// The permissions that services may use. Set by `shoal cluster update --allow`.
        ALLOW: () = "shoal.allow",
            Cluster, values::PERMISSION_LIST;
        /// Whether the CA is rotated after a node that held its key stops being a manager. Set by
        /// `shoal cluster update --rotate-ca`.
        ROTATE_CA: bool = "shoal.rotate-ca",
            Cluster, values::ROTATION, default "manual";
        /// The shortest TTL that a session of the key-value store may have.
        SESSION_TTL_MIN: Duration = "shoal.session-ttl-min",
            Cluster, values::SESSION_TTL, default "10s";
        /// The size up to which the cluster state may grow. Set by `shoal cluster update
        /// --state-budget`.
        STATE_BUDGET: u64 = "shoal.state-budget",
            Cluster, values::BUDGET, default "256m";
        /// Minimum Shoal version of nodes. Raising it finalizes an upgrade and cannot be undone.
        /// Set by `shoal cluster update --min-version`.
        MIN_VERSION: ShoalVersion = "shoal.release",
            Cluster, values::VERSION;
    }
    "Migration" => {
        /// Set by `shoal import-swarm` on a service that runs in the other cluster, or is moving.
        /// Records the settings needed to start it again.
        MIGRATE_STANDBY: String = "shoal.migrate.standby",
            Service, text("a JSON object"),
            { tenants: Grant, readers: Any, jobs: Omit, copies: Keep, previews: Keep, rollbacks: Restore };
        /// Set by `shoal import-swarm` on the objects that it is working on.
        MIGRATE_RUN: String = "shoal.migrate.run",
            Service | Network, text("a random ID"),
            { tenants: Grant, readers: Any, jobs: Omit, copies: Keep, previews: Keep, rollbacks: Restore };
        /// Set by `shoal import-swarm --back`. Names the constraint that it added to keep a Swarm
        /// service with its volume, which the next migration removes.
        MIGRATE_CONSTRAINT: String = "shoal.migrate.constraint",
            Service, text("a constraint"),
            { tenants: Allow, readers: Any, jobs: Omit, copies: Keep, previews: Keep, rollbacks: Restore };
    }
    INTERNAL => {
        /// Marks a node that was paused for its disk usage. If a user reactivates the node, it is
        /// not paused again.
        PAUSED: String = "shoal.paused",
            Node, text("disk");
        /// Marks a secret or config called `NAME.N` as revision N of `NAME`, created by a stack
        /// deployment or by a user.
        ROTATED_BY: String = label_keys::ROTATED_BY,
            Content, text("stack or update");
        /// The task's role while two revisions of its service run.
        TASK_ROLE: String = "shoal.release",
            Task, text("stable, canary, blue or green");
        /// Marks a running task that receives no traffic, because the other revision of a
        /// blue-green update is live.
        TASK_TRAFFIC: String = "shoal.traffic",
            Task, text("none");
        /// The image name of a task whose container was created from an image ID or a digest.
        CONTAINER_IMAGE: String = "shoal.image-name",
            Engine, text("an image name");
        /// The networks of a task's container.
        CONTAINER_NETWORKS: String = "shoal.networks",
            Engine, text("a list of network IDs");
        /// The generic resources that are assigned to a task's container.
        CONTAINER_RESOURCES: String = "shoal.resources",
            Engine, text("a list of KIND=NAME pairs");
        /// Marks the container of an at-most-one task, so that it is found without a task record.
        CONTAINER_LEASE: String = "shoal.lease",
            Engine, text("any value");
        /// The service whose settings, data and retained logs a one-off container shares.
        CONTAINER_PARENT: String = "shoal.parent",
            Engine, text("a service's name");
        /// The tenant that owns a task's container, and may read its retained logs.
        CONTAINER_TENANT: String = "shoal.tenant",
            Engine, text("a tenant's name");
        /// The creation time of the tenant that owns a task's container.
        CONTAINER_TENANT_CREATED: String = "shoal.tenant-created",
            Engine, text("milliseconds since the Unix epoch");
        /// The network attachment of a standalone container.
        CONTAINER_ATTACHMENT: String = "shoal.attachment",
            Engine, text("an attachment ID");
        /// The mount source that Shoal replaced with its own socket in a standalone container.
        CONTAINER_SOCKET_SOURCE: String = "shoal.socket-source",
            Engine, text("a path");
        /// The ID of a cluster container, which stays the same when it is rescheduled.
        CLUSTER_CONTAINER_ID: String = "shoal.container.id",
            Engine, text("a container ID");
        /// The number of times that a cluster container was rescheduled.
        CLUSTER_CONTAINER_GENERATION: String = "shoal.container.generation",
            Engine, text("a number");
        /// The node that has created a cluster container.
        CLUSTER_CONTAINER_NODE: String = "shoal.container.node",
            Engine, text("a node ID");
        /// The cluster network that an engine's network belongs to.
        BRIDGE_NETWORK: String = "shoal.network.id",
            Engine, text("a network ID");
        /// The name by which the cluster knows a node's copy of project files.
        VOLUME_FILES: String = "shoal.volume.files",
            Engine, text("a volume's name");
        /// The temporary volume in which an imported or restored volume was unpacked.
        VOLUME_IMPORT: String = "shoal.volume.import",
            Engine, text("a volume's name");
        /// The move that has created a volume.
        VOLUME_MOVE: String = "shoal.volume.move",
            Engine, text("a move ID");
        /// Identifies the build of the demo image that `shoal demo up` creates.
        DEMO_DIGEST: String = "shoal.demo.digest",
            Engine, text("a digest");
    }
}
