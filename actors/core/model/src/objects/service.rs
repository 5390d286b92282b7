//! Services and their specs.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::constraint::{Attribute, Constraint, normalize_arch};
use super::label_keys::SCHEDULE;
use super::writable_mount::is_same_path;
use super::{
    Checkout, Confinement, EngineNetwork, Grant, ImageCheck, Meta, NetworkAttachment, NetworkId, Notation,
    OneOff, Platform, Privileges, ProjectFiles, Purpose, ResolvedImage, ResourceRequirements, Secret,
    ServiceId, ServiceNetwork, UpdateStatus, UploadRef,
};
use crate::fields::{ManagersSince, NEXT, Since};

/// Determines how many tasks a service runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceMode {
    /// A fixed number of tasks on any eligible nodes.
    Replicated { replicas: u64 },
    /// One task on every eligible node.
    Global,
    /// A job that runs each of `completions` slots to completion once.
    ReplicatedJob {
        completions: u64,
        /// Maximum number of tasks running at once.
        concurrent: u64,
    },
    /// A job that runs to completion once on every eligible node, including nodes that join later.
    GlobalJob,
}

impl ServiceMode {
    /// Returns whether tasks run to completion instead of being kept running.
    #[must_use]
    pub const fn is_job(&self) -> bool {
        matches!(self, Self::ReplicatedJob { .. } | Self::GlobalJob)
    }

    /// Returns whether every eligible node gets one task.
    #[must_use]
    pub const fn is_global(&self) -> bool {
        matches!(self, Self::Global | Self::GlobalJob)
    }

    /// Returns the number of slots, or `None` for global modes.
    #[must_use]
    pub const fn slots(&self) -> Option<u64> {
        match self {
            Self::Replicated { replicas } => Some(*replicas),
            Self::ReplicatedJob { completions, .. } => Some(*completions),
            Self::Global | Self::GlobalJob => None,
        }
    }
}

/// The type of a mount.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum MountKind {
    /// A path on the host.
    Bind,
    /// A volume managed by the engine.
    #[default]
    Volume,
    /// An in-memory file system.
    Tmpfs,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    pub kind: MountKind,
    /// Host path or volume name. Empty for an anonymous volume or tmpfs.
    pub source: String,
    /// Path in the container.
    pub target: String,
    pub read_only: bool,
    /// Stored as the client sent it. Has no effect on Linux.
    pub consistency: String,
    /// Bind propagation mode, such as `rprivate`.
    pub propagation: Option<String>,
    /// Whether a bind mount excludes the submounts of its source.
    pub non_recursive: bool,
    /// Whether the source of a bind mount is created if it does not exist.
    pub create_source: bool,
    /// Whether a read-only bind mount leaves its submounts writable.
    pub read_only_non_recursive: bool,
    /// Whether a read-only bind mount fails if its submounts cannot be made read-only.
    pub read_only_force_recursive: bool,
    /// The subdirectory of a volume to mount, or empty for the whole volume.
    pub subpath: String,
    /// Whether to skip populating a new volume with the image's files.
    pub no_copy: bool,
    pub volume_labels: BTreeMap<String, String>,
    /// Volume driver and its options.
    pub volume_driver: Option<(String, BTreeMap<String, String>)>,
    /// Size of a tmpfs in bytes, or 0 for no limit.
    pub tmpfs_size_bytes: u64,
    /// File mode of a tmpfs, or 0 for the engine's default.
    pub tmpfs_mode: u32,
    /// Kernel mount options of a tmpfs, each a name and an optional value.
    pub tmpfs_options: Vec<Vec<String>>,
    /// The project files with which each node fills the volume.
    #[serde(default, with = "Since::<4>")]
    pub files: Option<ProjectFiles>,
    /// The project files that the volume follows, next to what applications write to it.
    #[serde(default, with = "Since::<5>")]
    pub checkout: Option<Checkout>,
}

impl Mount {
    /// Returns the upload with the mount's project files, and their path in the project.
    #[must_use]
    pub fn project_path(&self) -> Option<(UploadRef, &str)> {
        let copied = self.files.as_ref().map(|files| (files.upload, files.path.as_str()));
        copied.or_else(|| self.checkout.as_ref().map(|checkout| (checkout.upload, checkout.path.as_str())))
    }

    /// Returns the upload with the mount's project files.
    #[must_use]
    pub fn upload(&self) -> Option<UploadRef> {
        self.project_path().map(|(upload, _)| upload)
    }

    /// Returns whether an application keeps data in a copy of project files, as version 0.4 let it.
    /// Nothing can move or back up that data until a deployment makes it a volume.
    #[must_use]
    pub fn has_unconverted_files(&self) -> bool {
        !self.read_only && self.files.as_ref().is_some_and(|files| !files.is_disposable)
    }
}

impl ContainerSpec {
    /// Returns the mount at a path in the container. Like the engine, it ignores redundant slashes.
    #[must_use]
    pub fn mount_at(&self, target: &str) -> Option<&Mount> {
        self.mounts.iter().find(|mount| is_same_path(&mount.target, target))
    }

    /// Returns the uploaded image for a node's architecture, such as `x86_64` or `amd64`.
    #[must_use]
    pub fn upload_for(&self, architecture: &str) -> Option<UploadRef> {
        self.uploaded_image.get(normalize_arch(architecture)).copied()
    }

    /// Returns the platforms for which the image was uploaded. Empty for any other image.
    #[must_use]
    pub fn uploaded_platforms(&self) -> Vec<Platform> {
        let architectures = self.uploaded_image.keys().cloned();
        architectures.map(|architecture| Platform { os: "linux".to_owned(), architecture }).collect()
    }

    /// Returns all uploads that the container needs: its images and its project files.
    pub fn uploads(&self) -> impl Iterator<Item = UploadRef> {
        self.uploaded_image.values().copied().chain(self.mounts.iter().filter_map(Mount::upload))
    }
}

/// A Docker health check. Zero and empty values are inherited from the image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthConfig {
    /// The check to run: `["CMD", …]`, `["CMD-SHELL", …]` or `["NONE"]`.
    pub test: Vec<String>,
    /// Time between checks.
    pub interval: Duration,
    /// Timeout for a single check.
    pub timeout: Duration,
    /// Startup time during which failures are not counted.
    pub start_period: Duration,
    /// Time between checks until the first success.
    pub start_interval: Duration,
    /// Number of consecutive failures that mark the container unhealthy.
    pub retries: u64,
}

/// Placeholder address in [`ContainerSpec::hosts`] that stands for the container's host.
pub const HOST_GATEWAY: &str = "host-gateway";

/// A kernel resource limit for the container's processes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ulimit {
    /// Name of the limit, such as `nofile`.
    pub name: String,
    pub soft: i64,
    pub hard: i64,
}

/// Credentials for a registry.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RegistryAuth {
    /// The value of the client's `X-Registry-Auth` header.
    Header(Secret),
    /// Left out of a node's task cache. The node requests the credentials from a manager.
    Omitted,
}

impl RegistryAuth {
    /// Returns the value for the `X-Registry-Auth` header, which is empty if it was omitted.
    #[must_use]
    pub fn header(&self) -> &[u8] {
        match self {
            Self::Header(secret) => &secret.0,
            Self::Omitted => &[],
        }
    }
}

impl fmt::Debug for RegistryAuth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RegistryAuth(…)")
    }
}

/// The container configuration of a task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerSpec {
    pub image: String,
    /// Recorded by the manager that accepted the revision. `None` if `image` contains a digest, or
    /// if the manager has no engine to resolve it.
    pub resolved_image: Option<ResolvedImage>,
    /// The image for each architecture, such as `amd64`, if a client has uploaded it. `image` is then
    /// only a name, which is never looked up.
    #[serde(default, with = "Since::<4>")]
    pub uploaded_image: BTreeMap<String, UploadRef>,
    pub registry_auth: Option<RegistryAuth>,
    pub labels: BTreeMap<String, String>,
    /// Overrides the image's entrypoint (`Command` in Docker's service API).
    pub command: Vec<String>,
    /// Arguments to the entrypoint (`Args` in Docker's service API).
    pub args: Vec<String>,
    pub hostname: String,
    /// Environment variables as `KEY=VALUE`.
    pub env: Vec<String>,
    /// Working directory.
    pub dir: String,
    /// User to run as, in the form `user[:group]`.
    pub user: String,
    /// Supplementary groups.
    pub groups: Vec<String>,
    /// Whether to run an init process as PID 1. `None` uses the engine's default.
    pub init: Option<bool>,
    pub tty: bool,
    /// Whether standard input stays open.
    pub open_stdin: bool,
    /// Whether standard input ends when the first attached client closes it.
    #[serde(default, with = "Since::<4>")]
    pub stdin_once: bool,
    /// Whether the root file system is read-only.
    pub read_only: bool,
    /// Signal that stops the container. Empty uses the image's.
    pub stop_signal: String,
    /// Time between the stop signal and `SIGKILL`. Defaults to 10 s.
    pub stop_grace_period: Option<Duration>,
    pub mounts: Vec<Mount>,
    /// Secrets and configs mounted into the container.
    pub grants: Vec<Grant>,
    /// Extra `/etc/hosts` entries in Docker's service format, `IP name…`.
    pub hosts: Vec<String>,
    pub dns_nameservers: Vec<String>,
    pub dns_search: Vec<String>,
    pub dns_options: Vec<String>,
    pub healthcheck: Option<HealthConfig>,
    pub sysctls: BTreeMap<String, String>,
    pub cap_add: Vec<String>,
    pub cap_drop: Vec<String>,
    pub ulimits: Vec<Ulimit>,
    /// OOM killer score adjustment, from -1000 to 1000.
    pub oom_score_adj: i32,
    pub privileges: Privileges,
    /// Set only by the tests of upgrades. No format of this version has the field, so it is never
    /// stored or sent.
    #[serde(with = "Since::<NEXT>")]
    pub next_version_field: bool,
}

/// Default of [`ContainerSpec::stop_grace_period`].
pub(crate) const STOP_GRACE_PERIOD_DEFAULT: Duration = Duration::from_secs(10);

/// Returns a capability's name in uppercase and without the prefix `CAP_`.
#[must_use]
pub fn capability_name(text: &str) -> String {
    let name = text.to_ascii_uppercase();
    name.strip_prefix("CAP_").unwrap_or(&name).to_owned()
}

impl ContainerSpec {
    /// Returns whether both specs produce the same container, even if clients wrote them
    /// differently.
    #[must_use]
    pub fn is_equivalent_to(&self, other: &Self) -> bool {
        self == other || (super::is_same_image(self, other) && self.normalized() == other.normalized())
    }

    /// Returns a canonical form without the image or any differences that do not affect a running
    /// container.
    fn normalized(&self) -> Self {
        // Credentials matter only during the pull.
        let mut spec =
            Self { image: String::new(), resolved_image: None, registry_auth: None, ..self.clone() };
        for capabilities in [&mut spec.cap_add, &mut spec.cap_drop] {
            for name in capabilities.iter_mut() {
                *name = capability_name(name);
            }
            capabilities.sort();
            capabilities.dedup();
        }
        // The sort is stable, because the last value of a repeated variable wins.
        spec.env.sort_by(|a, b| a.split('=').next().cmp(&b.split('=').next()));
        spec.ulimits.sort_by(|a, b| a.name.cmp(&b.name));
        spec.mounts.sort_by(|a, b| a.target.cmp(&b.target));
        for mount in &mut spec.mounts {
            mount.source.truncate(mount.source.trim_end_matches('/').len());
            mount.consistency.clear();
            // The mount source of a running container already exists.
            mount.create_source = false;
        }
        spec.grants.sort_by_cached_key(Grant::path);
        spec
    }

    #[must_use]
    pub fn stop_grace(&self) -> Duration {
        self.stop_grace_period.unwrap_or(STOP_GRACE_PERIOD_DEFAULT)
    }
}

/// When a terminated task is restarted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestartCondition {
    None,
    OnFailure,
    /// Restart regardless of the exit status.
    #[default]
    Any,
}

/// Controls how terminated tasks are replaced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartPolicy {
    pub condition: RestartCondition,
    pub delay: Duration,
    /// Maximum number of restarts, or 0 for unlimited.
    pub max_attempts: u64,
    /// Time window in which restarts are counted, or zero for unlimited.
    pub window: Duration,
    /// Whether the client set a window of zero explicitly. Some clients compare the spec they sent
    /// with the one they read back.
    pub has_explicit_window: bool,
}

impl Default for RestartPolicy {
    fn default() -> Self {
        Self {
            condition: RestartCondition::Any,
            delay: Duration::from_secs(5),
            max_attempts: 0,
            window: Duration::ZERO,
            has_explicit_window: false,
        }
    }
}

/// A preference to spread tasks over the values of a label.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preference {
    /// `node.labels.zone`, `engine.labels.rack`, or a node attribute such as `node.hostname`.
    pub spread: String,
}

impl Preference {
    /// Returns the attribute to spread over. As in Swarm, any descriptor is valid, and one that
    /// names no attribute has no effect.
    #[must_use]
    pub fn attribute(&self) -> Option<Attribute> {
        let label = |prefix: &str| {
            let (start, key) = self.spread.split_at_checked(prefix.len())?;
            (start.eq_ignore_ascii_case(prefix) && !key.is_empty()).then(|| key.to_owned())
        };
        // Swarm ignores the role and the address. Spreading over roles would crowd the managers.
        let other = || self.spread.parse().ok().filter(|it| !matches!(it, Attribute::Role | Attribute::Ip));
        let node_label = label("node.labels.").map(Attribute::NodeLabel);
        node_label.or_else(|| label("engine.labels.").map(Attribute::EngineLabel)).or_else(other)
    }
}

/// Placement constraints and preferences of a task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// Placement constraints. A node must satisfy all of them.
    pub constraints: Vec<Constraint>,
    /// Spread preferences, in order of precedence.
    pub preferences: Vec<Preference>,
    /// Maximum number of the service's tasks per node, or 0 for unlimited.
    pub max_replicas: u64,
    /// Platforms that the image supports. An empty list or field matches anything.
    pub platforms: Vec<Platform>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogDriver {
    /// Driver name, such as `json-file`.
    pub name: String,
    pub options: BTreeMap<String, String>,
}

/// The template for a service's tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskSpec {
    pub container: ContainerSpec,
    pub resources: ResourceRequirements,
    pub restart: RestartPolicy,
    pub placement: Placement,
    pub log_driver: Option<LogDriver>,
    /// Networks to attach the task to.
    pub networks: Vec<NetworkAttachment>,
    /// A predefined network of the engine, used instead of `networks`.
    pub engine_network: Option<EngineNetwork>,
    /// The name of the service whose network namespace the task joins, instead of any network.
    #[serde(default, with = "Since::<5>")]
    pub network_owner: Option<String>,
    /// The task's addresses in those of its `networks` whose subnets contain one.
    #[serde(default, with = "Since::<5>")]
    pub static_addresses: Vec<IpAddr>,
    /// Lease duration for `shoal.failure.at-most-one`: the node stops the task this long after it
    /// last renewed its lease with the leader. Set by `State::apply` from the service's labels.
    pub lease: Option<Duration>,
    /// The restrictions of the tenant that owns the service. Set by `State::apply`.
    pub confinement: Option<Arc<Confinement>>,
    /// Counter that is incremented to replace tasks when nothing else has changed.
    pub force_update: u64,
    /// How the client wrote the enclosing service spec. It is part of the revision, so that a task
    /// reads back as written after its service has changed.
    pub notation: Notation,
    /// The name of a one-off job, which its container has instead of the parent's. Set on admission.
    #[serde(default, with = "Since::<4>")]
    pub job_name: Option<String>,
}

impl TaskSpec {
    /// Removes the [`Notation`].
    pub fn remove_notation(self: &mut Arc<Self>) {
        if !self.notation.is_empty() {
            Arc::make_mut(self).notation = Notation::default();
        }
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Protocol {
    #[default]
    Tcp,
    Udp,
    Sctp,
}

impl Protocol {
    /// Returns the name in lowercase, such as `tcp`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        }
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PortMode {
    /// Published on every node through the routing mesh.
    #[default]
    Ingress,
    /// Published only on the node that runs the task.
    Host,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortConfig {
    /// Port name for SRV queries. May be empty.
    pub name: String,
    pub protocol: Protocol,
    /// Port in the container.
    pub target_port: u16,
    /// Externally visible port. If 0, the engine picks one in host mode, and the cluster assigns a
    /// permanent one in ingress mode.
    pub published_port: u16,
    pub mode: PortMode,
    /// Address ranges to bind on each host. An empty list means all addresses.
    pub at: Vec<IpNet>,
}

/// How a service's name resolves.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum EndpointMode {
    /// To a virtual IP.
    #[default]
    Vip,
    /// To the addresses of its tasks (DNS round robin).
    Dnsrr,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointSpec {
    pub mode: EndpointMode,
    pub ports: Vec<PortConfig>,
}

impl EndpointSpec {
    /// Returns the ports that are published in `mode`.
    pub fn ports_in(&self, mode: PortMode) -> impl Iterator<Item = &PortConfig> {
        self.ports.iter().filter(move |port| port.mode == mode)
    }

    /// Copies the automatically assigned port numbers from `current` to the matching ingress ports
    /// that specify none, so that an update keeps them.
    pub fn keep_assigned_ports(&mut self, current: &Self) {
        let key = |port: &PortConfig| (port.protocol, port.published_port);
        let mut taken: BTreeSet<_> = self.ports.iter().map(key).collect();
        let is_open = |port: &&mut PortConfig| port.mode == PortMode::Ingress && port.published_port == 0;
        for port in self.ports.iter_mut().filter(is_open) {
            let assigned = current.ports_in(PortMode::Ingress).find(|old| {
                old.protocol == port.protocol && old.target_port == port.target_port && taken.insert(key(old))
            });
            port.published_port = assigned.map_or(0, |old| old.published_port);
        }
    }

    /// Returns the host-mode ports that each task occupies on its node.
    #[must_use]
    pub fn host_ports(&self) -> Vec<PortConfig> {
        self.ports_in(PortMode::Host).cloned().collect()
    }
}

/// The action to take when an update fails.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailureAction {
    /// Pauses the update until a user intervenes.
    #[default]
    Pause,
    Continue,
    /// Rolls back to the previous spec.
    Rollback,
}

/// The order in which tasks are stopped and started during an update.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpdateOrder {
    /// Stops the old task before starting the new one.
    #[default]
    StopFirst,
    /// Starts the new task before stopping the old one.
    StartFirst,
}

/// Settings for a rolling update or rollback.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateConfig {
    /// Number of slots updated at once, or 0 for all.
    pub parallelism: u64,
    /// Delay between batches.
    pub delay: Duration,
    pub failure_action: FailureAction,
    /// How long each new task is monitored for failure.
    pub monitor: Duration,
    /// Tolerated failure ratio in millionths. It is an integer so that comparisons are exact.
    pub max_failure_millionths: u32,
    pub order: UpdateOrder,
}

impl Default for UpdateConfig {
    fn default() -> Self {
        Self {
            parallelism: 1,
            delay: Duration::ZERO,
            failure_action: FailureAction::Pause,
            monitor: Duration::from_secs(5),
            max_failure_millionths: 0,
            order: UpdateOrder::StopFirst,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceSpec {
    /// Name, unique among services.
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub mode: ServiceMode,
    pub task: Arc<TaskSpec>,
    pub update: Option<UpdateConfig>,
    pub rollback: Option<UpdateConfig>,
    pub endpoint: EndpointSpec,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    pub meta: Meta,
    pub id: ServiceId,
    pub spec: ServiceSpec,
    /// The spec that a rollback restores.
    pub previous_spec: Option<ServiceSpec>,
    /// Spec version at which the task spec last changed. Older tasks may be outdated.
    pub task_spec_version: u64,
    /// Status of the most recent update.
    pub update: Option<UpdateStatus>,
    /// Network attachments with their virtual IPs. Set only by `State::apply`.
    pub networks: Vec<ServiceNetwork>,
    #[serde(with = "ManagersSince::<4>")]
    pub one_off: Option<OneOff>,
    /// Set by the leader while the service follows the tag of its image.
    #[serde(with = "ManagersSince::<4>")]
    pub image_check: Option<Box<ImageCheck>>,
    /// Set from a request to spread the replicas until the leader has finished or given up.
    #[serde(with = "ManagersSince::<4>")]
    pub is_spreading: bool,
}

impl ServiceSpec {
    /// Returns whether this is a job with a cron schedule.
    #[must_use]
    pub fn is_scheduled(&self) -> bool {
        self.labels.contains_key(SCHEDULE)
    }
}

impl Service {
    /// Creates a service that is not stored yet. `State::apply` fills in the remaining fields.
    #[must_use]
    pub fn new(id: ServiceId, spec: ServiceSpec) -> Self {
        Self {
            meta: Meta::default(),
            id,
            spec,
            previous_spec: None,
            task_spec_version: 0,
            update: None,
            networks: Vec::new(),
            one_off: None,
            image_check: None,
            is_spreading: false,
        }
    }

    /// Returns whether the latest update is a rollback, which may have ended.
    #[must_use]
    pub fn is_rolling_back(&self) -> bool {
        self.update.as_ref().is_some_and(|update| update.state.is_rollback())
    }

    /// Returns whether a failure has paused the latest update or rollback.
    #[must_use]
    pub fn has_paused_update(&self) -> bool {
        self.update.as_ref().is_some_and(|update| update.state.is_paused())
    }

    /// Returns whether this is a one-off job with that purpose.
    #[must_use]
    pub fn has_purpose(&self, purpose: Purpose) -> bool {
        self.one_off.as_ref().is_some_and(|one_off| one_off.purpose == purpose)
    }

    /// Returns the name under which tasks run and volumes are pinned. A one-off job uses that of its
    /// parent, so that both have the same data, template values and retained logs.
    #[must_use]
    pub fn workload_name(&self) -> &str {
        self.one_off.as_ref().map_or(&self.spec.name, |one_off| &one_off.parent)
    }

    /// Returns the rollback target, if there is one, and then the current spec.
    pub fn specs(&self) -> impl Iterator<Item = &ServiceSpec> {
        self.previous_spec.iter().chain([&self.spec])
    }
}

/// Returns whether changing from one spec to the other requires new containers.
#[must_use]
pub fn needs_new_containers(a: &TaskSpec, b: &TaskSpec) -> bool {
    #[rustfmt::skip]
    let TaskSpec {
        container, resources, log_driver, networks, engine_network, lease, confinement, force_update,
        network_owner, static_addresses, restart: _, placement: _, notation: _, job_name: _,
    } = a;
    !container.is_equivalent_to(&b.container)
        || *resources != b.resources
        || *log_driver != b.log_driver
        || (*networks != b.networks && by_network(networks) != by_network(&b.networks))
        || *engine_network != b.engine_network
        || *network_owner != b.network_owner
        || *static_addresses != b.static_addresses
        || *lease != b.lease
        || confinement.as_ref().map(|it| &it.tenant) != b.confinement.as_ref().map(|it| &it.tenant)
        || *force_update != b.force_update
}

/// Normalizes attachments for comparison, because clients order networks and aliases differently.
fn by_network(
    networks: &[NetworkAttachment],
) -> BTreeMap<NetworkId, (BTreeSet<&String>, &BTreeMap<String, String>)> {
    networks.iter().map(|it| (it.network, (it.aliases.iter().collect(), &it.driver_options))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_settings_that_affect_the_container_need_a_new_one() {
        let old = TaskSpec {
            container: ContainerSpec { mounts: vec![Mount::default()], ..ContainerSpec::default() },
            networks: vec![NetworkAttachment::new(NetworkId::from_u128(1), Vec::new())],
            ..TaskSpec::default()
        };
        let replaces = |change: fn(&mut TaskSpec)| {
            let mut new = old.clone();
            change(&mut new);
            needs_new_containers(&old, &new)
        };
        assert!(replaces(|it| it.lease = Some(Duration::from_secs(15))));
        assert!(replaces(|it| it.engine_network = Some(EngineNetwork::Host)));
        assert!(replaces(|it| it.networks[0].driver_options = [("a".into(), "b".into())].into()));
        assert!(replaces(|it| it.container.mounts[0].subpath = "a".into()));
        assert!(replaces(|it| it.container.privileges.no_new_privileges = true));
        assert!(!replaces(|it| it.container.mounts[0].consistency = "cached".into()));
        assert!(!replaces(|it| it.container.registry_auth = Some(RegistryAuth::Omitted)));
        assert!(!replaces(|it| it.restart.has_explicit_window = true));
    }
}
