//! Read access to optional and nested fields.
//!
//! As in Go, an absent field reads as an empty string, an empty list, zero or `false`. States and
//! modes are strings, so that a client accepts values from newer servers.

use std::sync::LazyLock;

use super::{
    ContainerSpec, Content, ContentSpec, ExecCreated, ExecInspect, GrantedFile, Healthcheck, IpamConfig, Map,
    Mount, Network, NetworkService, NetworkTarget, NetworkTask, NetworksPruned, Node, NodeCondition, Peer,
    Port, Service, ServiceSpec, Swarm, SwarmSpec, SystemInfo, SystemVersion, Task, TlsInfo, VirtualIp,
};

/// Converts an optional field of type `T` to the return type of its accessor.
trait FromField<'a, T> {
    fn from_field(field: Option<&'a T>) -> Self;
}

impl<'a> FromField<'a, String> for &'a str {
    fn from_field(field: Option<&'a String>) -> Self {
        field.map_or("", String::as_str)
    }
}

impl<'a, T> FromField<'a, Vec<T>> for &'a [T] {
    fn from_field(field: Option<&'a Vec<T>>) -> Self {
        field.map_or(&[], Vec::as_slice)
    }
}

impl<'a> FromField<'a, Map> for &'a Map {
    fn from_field(field: Option<&'a Map>) -> Self {
        static EMPTY: Map = Map::new();
        field.unwrap_or(&EMPTY)
    }
}

impl<'a> FromField<'a, ServiceSpec> for &'a ServiceSpec {
    fn from_field(field: Option<&'a ServiceSpec>) -> Self {
        static EMPTY: LazyLock<ServiceSpec> = LazyLock::new(ServiceSpec::default);
        field.unwrap_or(&EMPTY)
    }
}

impl<'a, T> FromField<'a, T> for Option<&'a T> {
    fn from_field(field: Option<&'a T>) -> Self {
        field
    }
}

impl FromField<'_, bool> for bool {
    fn from_field(field: Option<&bool>) -> Self {
        field == Some(&true)
    }
}

impl FromField<'_, u64> for u64 {
    fn from_field(field: Option<&u64>) -> Self {
        field.copied().unwrap_or_default()
    }
}

/// A negative count or duration is treated as absent.
impl FromField<'_, i64> for Option<u64> {
    fn from_field(field: Option<&i64>) -> Self {
        u64::try_from(*field?).ok()
    }
}

/// Follows a path of optional fields and returns a reference to the last one.
macro_rules! field {
    ($object:expr, $($field:ident).+) => {
        Some($object)$(.and_then(|parent| parent.$field.as_ref()))+
    };
}

/// Declares accessors as `method: ReturnType = path.to.field;`.
macro_rules! accessors {
    ($($object:ident { $($(#[$doc:meta])* $name:ident: $type:ty = $($field:ident).+;)* })*) => {$(
        impl $object {$(
            #[doc = concat!("Returns `", stringify!($($field).+), "`, or an empty value if it is absent.")]
            $(#[$doc])*
            #[must_use]
            pub fn $name(&self) -> $type {
                FromField::from_field(field!(self, $($field).+))
            }
        )*}
    )*};
}

accessors! {
    Service {
        id: &str = id;
        /// Update requests must send this version, so that concurrent changes are detected.
        version_index: u64 = version.index;
        created_at: &str = created_at;
        updated_at: &str = updated_at;
        spec: &ServiceSpec = spec;
        name: &str = spec.name;
        image_digest: &str = resolved_image.digest;
        endpoint_mode: &str = endpoint.spec.mode;
        ports: &[Port] = endpoint.ports;
        virtual_ips: &[VirtualIp] = endpoint.virtual_ips;
        update_state: &str = update_status.state;
        update_message: &str = update_status.message;
        running_tasks: u64 = service_status.running_tasks;
        desired_tasks: u64 = service_status.desired_tasks;
        completed_tasks: u64 = service_status.completed_tasks;
        /// Increases with each run of a job.
        job_iteration: u64 = job_status.job_iteration.index;
    }
    ServiceSpec {
        name: &str = name;
        labels: &Map = labels;
        container_labels: &Map = task_template.container_spec.labels;
        env: &[String] = task_template.container_spec.env;
        healthcheck: Option<&Healthcheck> = task_template.container_spec.healthcheck;
        ports: &[Port] = endpoint_spec.ports;
        max_replicas: Option<u64> = task_template.placement.max_replicas;
        replicas: Option<u64> = mode.replicated.replicas;
        total_completions: Option<u64> = mode.replicated_job.total_completions;
        image: &str = task_template.container_spec.image;
        command: &[String] = task_template.container_spec.command;
        args: &[String] = task_template.container_spec.args;
        mounts: &[Mount] = task_template.container_spec.mounts;
        has_tty: bool = task_template.container_spec.tty;
        constraints: &[String] = task_template.placement.constraints;
        force_update: Option<u64> = task_template.force_update;
        restart_condition: &str = task_template.restart_policy.condition;
        /// The value is in nanoseconds.
        restart_delay: Option<u64> = task_template.restart_policy.delay;
        /// Zero means unlimited.
        restart_max_attempts: Option<u64> = task_template.restart_policy.max_attempts;
        /// The value is in nanoseconds.
        update_monitor: Option<u64> = update_config.monitor;
    }
    Port {
        protocol: &str = protocol;
        target_port: Option<u64> = target_port;
        published_port: Option<u64> = published_port;
        publish_mode: &str = publish_mode;
    }
    Mount {
        kind: &str = kind;
        source: &str = source;
        target: &str = target;
        is_read_only: bool = read_only;
    }
    GrantedFile {
        name: &str = name;
    }
    Healthcheck {
        test: &[String] = test;
    }
    NetworkTarget {
        target: &str = target;
        aliases: &[String] = aliases;
    }
    VirtualIp {
        network_id: &str = network_id;
        addr: &str = addr;
    }
    Task {
        id: &str = id;
        version_index: u64 = version.index;
        created_at: &str = created_at;
        labels: &Map = labels;
        service_id: &str = service_id;
        node_id: &str = node_id;
        image: &str = spec.container_spec.image;
        has_tty: bool = spec.container_spec.tty;
        desired_state: &str = desired_state;
        state: &str = status.state;
        timestamp: &str = status.timestamp;
        message: &str = status.message;
        error: &str = status.err;
        hold_reason: &str = status.hold_reason;
        hold_volumes: &[String] = status.hold_volumes;
        stop_reason: &str = status.stop_reason;
        unprotected_mounts: &[String] = status.unprotected_mounts;
    }
    Node {
        id: &str = id;
        /// Update requests must send this version, so that concurrent changes are detected.
        version_index: u64 = version.index;
        created_at: &str = created_at;
        labels: &Map = spec.labels;
        role: &str = spec.role;
        availability: &str = spec.availability;
        hostname: &str = description.hostname;
        os: &str = description.platform.os;
        architecture: &str = description.platform.architecture;
        nano_cpus: Option<u64> = description.resources.nano_cpus;
        memory_bytes: Option<u64> = description.resources.memory_bytes;
        engine_version: &str = description.engine.engine_version;
        tls_info: Option<&TlsInfo> = description.tls_info;
        state: &str = status.state;
        message: &str = status.message;
        addr: &str = status.addr;
        conditions: &[NodeCondition] = status.conditions;
        is_leader: bool = manager_status.leader;
        /// Empty for workers.
        reachability: &str = manager_status.reachability;
    }
    NodeCondition {
        kind: &str = kind;
    }
    TlsInfo {
        trust_root: &str = trust_root;
    }
    Network {
        id: &str = id;
        name: &str = name;
        created: &str = created;
        driver: &str = driver;
        scope: &str = scope;
        subnets: &[IpamConfig] = ipam.config;
        is_internal: bool = internal;
        is_attachable: bool = attachable;
        has_ipv6: bool = enable_ipv6;
        labels: &Map = labels;
        options: &Map = options;
    }
    IpamConfig {
        subnet: &str = subnet;
        gateway: &str = gateway;
        ip_range: &str = ip_range;
    }
    NetworkService {
        vip: &str = vip;
        tasks: &[NetworkTask] = tasks;
    }
    NetworksPruned {
        names: &[String] = networks_deleted;
    }
    Content {
        id: &str = id;
        /// Update requests must send this version, so that concurrent changes are detected.
        version_index: u64 = version.index;
        created_at: &str = created_at;
        updated_at: &str = updated_at;
        name: &str = spec.name;
        labels: &Map = spec.labels;
        template_driver: &str = spec.templating.name;
    }
    ContentSpec {
        template_driver: &str = templating.name;
    }
    SwarmSpec {
        labels: &Map = labels;
        has_autolock: bool = encryption_config.auto_lock_managers;
        force_rotate: u64 = ca_config.force_rotate;
        signing_ca_cert: &str = ca_config.signing_ca_cert;
    }
    SystemInfo {
        hostname: &str = name;
        engine_version: &str = server_version;
        node_id: &str = swarm.node_id;
        node_addr: &str = swarm.node_addr;
        node_state: &str = swarm.local_node_state;
        is_manager: bool = swarm.control_available;
        error: &str = swarm.error;
        warnings: &[String] = swarm.warnings;
        managers: &[Peer] = swarm.remote_managers;
        /// Only managers report this field.
        cluster_id: &str = swarm.cluster.id;
        /// Only managers report this field.
        node_count: u64 = swarm.nodes;
        /// Only managers report this field.
        manager_count: u64 = swarm.managers;
    }
    Peer {
        node_id: &str = node_id;
        addr: &str = addr;
    }
    SystemVersion {
        api_version: &str = api_version;
    }
    ExecCreated {
        id: &str = id;
    }
    ExecInspect {
        exit_code: Option<u64> = exit_code;
    }
}

impl Service {
    /// Returns whether an update is waiting for manual promotion. The update state is `completed`
    /// during that time, so that Docker clients stop waiting.
    #[must_use]
    pub fn awaits_promotion(&self) -> bool {
        field!(self, update_status.awaits).is_some_and(|awaits| !awaits.is_empty())
    }
}

impl ServiceSpec {
    /// Returns the value of a label.
    #[must_use]
    pub fn label(&self, key: &str) -> Option<&str> {
        self.labels().get(key).map(String::as_str)
    }

    /// Returns the labels, which it creates if they are absent.
    pub fn labels_mut(&mut self) -> &mut Map {
        self.labels.get_or_insert_default()
    }

    /// Returns the container's settings, which it creates if they are absent.
    pub fn container_mut(&mut self) -> &mut ContainerSpec {
        self.task_template.get_or_insert_default().container_spec.get_or_insert_default()
    }

    /// Returns the existing mounts.
    pub fn mounts_mut(&mut self) -> &mut [Mount] {
        self.container_mut().mounts.as_deref_mut().unwrap_or_default()
    }

    /// Returns whether the service keeps a fixed number of tasks running.
    #[must_use]
    pub fn is_replicated(&self) -> bool {
        field!(self, mode.replicated).is_some()
    }

    /// Returns whether the service keeps one task running on each node.
    #[must_use]
    pub fn is_global(&self) -> bool {
        field!(self, mode.global).is_some()
    }

    /// Returns whether the service runs a fixed number of tasks to completion.
    #[must_use]
    pub fn is_replicated_job(&self) -> bool {
        field!(self, mode.replicated_job).is_some()
    }

    /// Returns whether the service is a replicated or global job.
    #[must_use]
    pub fn is_job(&self) -> bool {
        self.is_replicated_job() || field!(self, mode.global_job).is_some()
    }

    /// Returns the task template's networks, or else those in the deprecated top-level field.
    #[must_use]
    pub fn networks(&self) -> &[NetworkTarget] {
        FromField::from_field(field!(self, task_template.networks).or(self.networks.as_ref()))
    }

    /// Returns whether the tasks mount the secret or config with this ID.
    #[must_use]
    pub fn uses_content(&self, id: &str) -> bool {
        let secrets = field!(self, task_template.container_spec.secrets).into_iter().flatten();
        let configs = field!(self, task_template.container_spec.configs).into_iter().flatten();
        let mut ids = secrets.map(|it| &it.secret_id).chain(configs.map(|it| &it.config_id));
        ids.any(|used| used.as_deref() == Some(id))
    }
}

impl Task {
    /// Returns whether the task is in a terminal state. An unknown state is not terminal.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        matches!(self.state(), "complete" | "shutdown" | "failed" | "rejected" | "remove" | "orphaned")
    }

    /// Returns the 1-based slot number, or `None` for a task of a global service. `spec` is the
    /// spec of the task's service. Docker's API numbers job slots from 0 and omits slot 0.
    #[must_use]
    pub fn slot_number(&self, spec: &ServiceSpec) -> Option<u64> {
        let slot = self.slot.unwrap_or_default();
        if spec.is_replicated_job() { Some(slot.saturating_add(1)) } else { (slot > 0).then_some(slot) }
    }
}

impl Swarm {
    /// Returns the version that an update request must include.
    #[must_use]
    pub fn version_index(&self) -> u64 {
        self.version.index.unwrap_or_default()
    }
}

impl SystemVersion {
    /// Returns the version of a component, or `None` if the server does not have that component.
    #[must_use]
    pub fn component(&self, name: &str) -> Option<&str> {
        let component = self.components.iter().flatten().find(|it| it.name.as_deref() == Some(name))?;
        Some(component.version.as_deref().unwrap_or_default())
    }

    /// Returns whether the response is from a Shoal node rather than a plain Docker engine.
    #[must_use]
    pub fn is_shoal(&self) -> bool {
        self.component("Shoal").is_some()
    }
}
