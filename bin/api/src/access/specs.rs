//! The settings that a deployer may use. They are pure checks, which return the field and the
//! problem.
//!
//! Specs are destructured without `..`, so that a new field does not compile until it has a rule.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use shoal_control::admission::confinement::{self, has_process_nodes};
use shoal_model::labels::{self, LABEL_PREFIX, Labels, STACK_LABEL, stack_of};
use shoal_model::{
    ContainerSpec, ContentKind, EngineNetwork, LogDriver, Mount, MountKind, NetworkAttachment, NetworkSpec,
    Node, PortMode, Privileges, Service, ServiceSpec, Task, TaskSpec, capability_name,
};

use shoal_state::auth::Role;
use shoal_state::auth::dns_names::{self, SLOT_TEMPLATE};
use shoal_state::auth::stacks::{
    assigned_stack, assigned_stacks, has_prefix, is_in, is_nested, may_run, nested_stacks, stack_among,
};
use shoal_state::catalog;
use shoal_state::store::{DYNAMIC_PORTS, State};

use super::ports;

/// The service labels that affect only the service itself. The others send requests from managers,
/// preempt other tasks, or select host addresses and other nodes' images.
const SERVICE_LABELS: [&str; 33] = [
    labels::AT_MOST_ONE.key,
    labels::BALANCE.key,
    labels::DRAIN.key,
    labels::DRAIN_DELAY.key,
    labels::FAILOVER.key,
    labels::FAILURE_DELAY.key,
    labels::HEAL_ERRORS.key,
    labels::HEAL_MEMORY.key,
    labels::JOB_DEADLINE.key,
    labels::JOB_RERUN.key,
    labels::PLACEMENT_AFFINITY.key,
    labels::PLACEMENT_STRATEGY.key,
    labels::PROGRESS_DEADLINE.key,
    labels::PROXY_PROTOCOL.key,
    labels::REBALANCE.key,
    labels::SCALE.key,
    labels::SCALE_CONNECTIONS.key,
    labels::SCALE_CPU.key,
    labels::SCALE_HOLD.key,
    labels::SCALE_LATENCY.key,
    labels::SCALE_MEMORY.key,
    labels::SCALE_REQUESTS.key,
    labels::SCHEDULE.key,
    labels::SCHEDULE_LATE.key,
    labels::SCHEDULE_OVERLAP.key,
    labels::SCHEDULE_ZONE.key,
    labels::SILENCE.key,
    labels::UPDATE_CANARY.key,
    labels::UPDATE_KEEP.key,
    labels::UPDATE_PROMOTION.key,
    labels::UPDATE_STRATEGY.key,
    labels::UPDATE_WATCH.key,
    labels::VOLUME_DISPOSABLE.key,
];
/// Docker's default capabilities, except for `NET_RAW`. They can be added after dropping `ALL`.
const DEFAULT_CAPABILITIES: &str = "AUDIT_WRITE CHOWN DAC_OVERRIDE FOWNER FSETID KILL MKNOD NET_BIND_SERVICE \
    SETFCAP SETGID SETPCAP SETUID SYS_CHROOT";
/// The limits that do not raise a process's priority.
const ULIMITS: &str = "core cpu data fsize locks memlock nofile nproc rss stack";
const LOG_OPTIONS: &str = "compress max-buffer-size max-file max-size mode tag";
/// The placeholders of a log tag. The engine evaluates any Go template there, and some exhaust its
/// memory.
const TAG_FIELDS: [&str; 7] = [
    "{{.DaemonName}}",
    "{{.FullID}}",
    "{{.ID}}",
    "{{.ImageFullID}}",
    "{{.ImageID}}",
    "{{.ImageName}}",
    "{{.Name}}",
];
/// Maximum length of a log tag, which the engine adds to every line.
const TAG_BYTES_MAX: usize = 256;
/// Maximum value of the log option `max-file`. The engine visits that many files on each rotation.
const LOG_FILES_MAX: u32 = 1_000;
/// Maximum stop grace period. A task keeps running for that long after its service is removed.
const GRACE_PERIOD_MAX: Duration = Duration::from_secs(3600);
/// Maximum number of networks in a stack. Each one takes a subnet from the cluster's address pool.
const NETWORKS_MAX: usize = 100;
const NETWORK_OPTIONS: &str = "encrypted com.docker.network.driver.mtu";
const TMPFS_OPTIONS: &str = "exec noexec gid uid mode size";
/// Ports on which clients send credentials or queries to a host: SSH, DNS, Docker, Swarm and Consul.
const RESERVED_PORTS: [u16; 7] = [22, 53, 2375, 2376, 2377, 8500, 8600];

pub(super) type Checked = Result<(), String>;

fn ensure(is_allowed: bool, problem: impl FnOnce() -> String) -> Checked {
    if is_allowed { Ok(()) } else { Err(problem()) }
}

/// Requires each of `items` to be in the space-separated list `allowed`.
fn ensure_listed<T: AsRef<str>>(field: &str, items: impl IntoIterator<Item = T>, allowed: &str) -> Checked {
    items.into_iter().try_for_each(|item| {
        let item = item.as_ref();
        ensure(allowed.split(' ').any(|it| it == item), || format!("{field}: {item:.100} is not allowed"))
    })
}

/// Returns whether the mount source `source` can expand to the volume `name`.
pub(super) fn may_name(source: &str, name: &str) -> bool {
    match (source.split_once("{{"), source.rsplit_once("}}")) {
        (Some((start, _)), Some((_, end))) => {
            name.strip_prefix(start).is_some_and(|rest| rest.ends_with(end))
        }
        _ => source == name,
    }
}

/// Returns whether the mount source `source` can expand to a name with the prefix of `stack`.
fn may_be_in(source: &str, stack: &str) -> bool {
    let Some((start, end)) = source.split_once(SLOT_TEMPLATE) else { return is_in(source, stack) };
    let Some(rest) = stack.strip_prefix(start) else { return is_in(start, stack) };
    let digits = rest.bytes().take_while(u8::is_ascii_digit).count();
    (1..=digits).any(|length| is_in(end, &rest[length..]))
}

/// Returns the sources of the named volumes that a task mounts.
pub(super) fn volume_sources(task: &TaskSpec) -> impl Iterator<Item = &str> {
    let volumes = task.container.mounts.iter().filter(|mount| mount.kind == MountKind::Volume);
    volumes.map(|mount| mount.source.as_str()).filter(|source| !source.is_empty())
}

fn unfinished_tasks<'a>(state: &'a State, service: &Service) -> impl Iterator<Item = &'a Arc<Task>> {
    state.tasks_of_service(service.id).filter(|task| may_run(state, task))
}

/// Returns the distinct task specs that a service runs, or may return to.
pub(super) fn revisions<'a>(state: &'a State, service: &'a Service) -> Vec<&'a TaskSpec> {
    let tasks = unfinished_tasks(state, service).map(|task| &*task.spec);
    let mut revisions = Vec::new();
    for task in service.specs().map(|spec| &*spec.task).chain(tasks) {
        if !revisions.iter().any(|known: &&TaskSpec| std::ptr::eq(*known, task) || *known == task) {
            revisions.push(task);
        }
    }
    revisions
}

/// Like [`revisions`], but includes the rollback target only while a rollout can start its tasks.
fn active_revisions<'a>(state: &'a State, service: &'a Service) -> Vec<&'a TaskSpec> {
    let target = service.previous_spec.iter().filter(|_| state.rollout(service.id).is_some());
    let running = unfinished_tasks(state, service).map(|task| &task.spec);
    let mut tasks: Vec<_> = target.chain([&service.spec]).map(|it| &it.task).chain(running).collect();
    tasks.dedup();
    tasks.into_iter().map(Arc::as_ref).collect()
}

/// Rejects the first service of a stack such as `shop_pay` if a deployer of `shop` already has objects
/// with its prefix. The new stack could take them for its own.
pub(super) fn check_prefix_not_claimed(state: &State, spec: &ServiceSpec) -> Checked {
    let Some(stack) = stack_of(&spec.labels) else { return Ok(()) };
    let outer: BTreeSet<_> = assigned_stacks(state).filter(|outer| is_nested(stack, outer)).collect();
    if outer.is_empty() || state.services().any(|it| stack_of(&it.spec.labels) == Some(stack)) {
        return Ok(());
    }
    let is_outer = |labels| stack_of(labels).is_some_and(|it| outer.contains(it));
    let services = state.services().filter(|it| is_outer(&it.spec.labels));
    let specs = services.flat_map(|it| it.specs());
    let specs = specs.map(|it| (&*it.name, &it.task, &it.labels));
    // A task can outlive its service.
    let tasks = state.tasks().filter(|it| may_run(state, it) && stack_among(state, it, &outer).is_some());
    let tasks = tasks.map(|it| (&*it.service_name, &it.spec, &it.spec.container.labels));
    for (service, task, labels) in specs.chain(tasks) {
        let names = catalog::configured_names(&task.container.env, &[&task.container.labels, labels]);
        let volume = volume_sources(task).find(|source| may_be_in(source, stack));
        let published = names.into_iter().chain([service]).find(|name| has_prefix(name, stack));
        let shared = outer.iter().flat_map(|outer| dns_names::shared_names(state, outer, task));
        let alias =
            shared.map(|(name, _)| name).find(|it| dns_names::may_have_prefix(state, it, service, stack));
        if let Some(name) = volume.or(published).or(alias) {
            return Err(format!(
                "Spec.Labels.{STACK_LABEL}: the name {name} is used by a revision of service {service}, which \
                 a deployer controls: choose another name for the stack {stack}"
            ));
        }
    }
    let contents =
        [ContentKind::Secret, ContentKind::Config].into_iter().flat_map(|kind| state.contents(kind));
    let mut objects = (contents.map(|it| (&it.spec.name, &it.spec.labels)))
        .chain(state.networks().map(|it| (&it.spec.name, &it.spec.labels)));
    let claimed = objects.find_map(|(name, labels)| {
        Some((name, stack_of(labels).filter(|owner| outer.contains(owner) && is_in(name, stack))?))
    });
    claimed.map_or(Ok(()), |(name, owner)| {
        Err(format!(
            "Spec.Labels.{STACK_LABEL}: {name} belongs to the stack {owner}, which a deployer controls: \
             remove it, or choose another name for the stack {stack}"
        ))
    })
}

/// Requires that turning the Consul API on gives no deployer a catalog name outside its stack. While
/// the API is off, `SERVICE_NAME` can have almost any value.
pub(super) fn check_catalog_not_claimed(state: &State) -> Checked {
    for service in state.services() {
        let Some(stack) = assigned_stack(state, &service.spec.labels) else { continue };
        let scope = Scope { state, role: &Role::Administrator, stack };
        if !scope.has_ports(service) {
            continue;
        }
        let specs = service.specs();
        let of_service = specs.flat_map(|spec| catalog::configured_names(&[], &[&spec.labels]));
        let containers = revisions(state, service).into_iter().map(|task| &task.container);
        let of_tasks = containers.flat_map(|it| catalog::configured_names(&it.env, &[&it.labels]));
        if let Some(name) = of_service.chain(of_tasks).find(|name| scope.check_name("", name).is_err()) {
            return Err(format!(
                "failed to enable the Consul API: a revision of service {}, which a deployer controls, has \
                 the SERVICE_NAME {name}: remove that service, or update it twice without this name",
                service.spec.name
            ));
        }
    }
    Ok(())
}

/// A stack that `role` may deploy.
pub(super) struct Scope<'a> {
    pub(super) state: &'a State,
    pub(super) role: &'a Role,
    pub(super) stack: &'a str,
}

impl Scope<'_> {
    /// Checks the name of a new object. Stack names may contain `_`, so `shop_admin_db` belongs to
    /// the stack `shop` only if there is no stack `shop_admin`.
    pub(super) fn check_name(&self, field: &str, name: &str) -> Checked {
        let stack = self.stack;
        ensure(is_in(name, stack), || format!("{field}: the name {name:.100} does not start with {stack}_"))?;
        match nested_stacks(self.state, stack).find(|other| has_prefix(name, other)) {
            Some(other) => Err(format!("{field}: the name {name} belongs to the stack {other}")),
            None => Ok(()),
        }
    }

    pub(super) fn owns(&self, labels: &Labels) -> bool {
        stack_of(labels) == Some(self.stack)
    }

    /// Checks a new or changed service.
    pub(super) fn check_service(&self, old: Option<&Service>, spec: &ServiceSpec) -> Checked {
        let ServiceSpec { name, labels, task, endpoint, mode: _, update: _, rollback: _ } = spec;
        if old.is_none() {
            self.check_name("Spec.Name", name)?;
            self.check_not_published("Spec.Name", name)?;
        }
        self.check_labels_and_ports(old, spec)?;
        if old.is_some_and(|old| is_same_workload(self.state, &old.spec, spec)) {
            return Ok(());
        }
        self.check_isolation()?;
        self.check_task(task)?;
        dns_names::check(self.state, self.stack, spec)?;
        // Tasks of earlier revisions can keep running, with the service's new labels and ports.
        let earlier = old.map(|old| revisions(self.state, old)).unwrap_or_default();
        if old.is_some_and(|old| old.spec.labels != *labels) {
            let mut steered = earlier.iter().filter(|task| has_templates(self.state, task));
            steered.try_for_each(|task| self.check_task(task)).map_err(|problem| {
                format!("Spec.Labels: an earlier revision uses them in templates, and has {problem}")
            })?;
        }
        if let Some(old) = old {
            self.check_exposed(old, spec)?;
            self.check_probed(old, spec)?;
        }
        if !endpoint.ports.is_empty() || old.is_some_and(|old| self.has_ports(old)) {
            // Even if the new spec has no ports, old tasks stay in the catalog, and a rollback
            // publishes the new ones.
            self.check_catalog_names(&task.container, labels)?;
        }
        let mut published = earlier.iter().filter(|_| !endpoint.ports.is_empty());
        published.try_for_each(|task| self.check_catalog_names(&task.container, labels))
    }

    /// A new ingress port also leads to the tasks of earlier revisions. For one in the host's network,
    /// the deployer could choose any port of the host as the target.
    fn check_exposed(&self, old: &Service, spec: &ServiceSpec) -> Checked {
        if !spec.endpoint.ports_in(PortMode::Ingress).any(|port| ports::is_new(Some(old), port)) {
            return Ok(());
        }
        active_revisions(self.state, old).into_iter().try_for_each(|task| self.check_task(task)).map_err(|problem| {
            format!(
                "Spec.EndpointSpec.Ports: change the ports after the tasks of an earlier revision have been \
                 replaced, because it has {problem}"
            )
        })
    }

    /// Once the deployer is removed, the catalog would trust a task that does not drop `NET_RAW`, and
    /// could send its checks to a port of the host.
    fn check_probed(&self, old: &Service, spec: &ServiceSpec) -> Checked {
        let has_new_port = spec.endpoint.ports.iter().any(|port| ports::is_new(Some(old), port));
        let has_new_check = |task: &TaskSpec| {
            let container = &task.container;
            let [before, after] = [&old.spec.labels, &spec.labels]
                .map(|labels| catalog::check_settings(&container.env, &[&container.labels, labels]));
            !after.is_empty() && (has_new_port || before != after)
        };
        let is_trusted = |task: &TaskSpec| !catalog::is_confined(task) && !has_process_nodes(self.state);
        let mut tasks = active_revisions(self.state, old).into_iter();
        ensure(!tasks.any(|task| is_trusted(task) && has_new_check(task)), || {
            "Spec.Labels: changing the SERVICE_CHECK settings or the ports of a revision that does not drop \
             NET_RAW is not allowed (replace it with `service update --force`)"
                .to_owned()
        })
    }

    /// Labels and ports that `old` has are kept, because an administrator may have set them.
    fn check_labels_and_ports(&self, old: Option<&Service>, spec: &ServiceSpec) -> Checked {
        for (key, value) in spec.labels.iter().filter(|(key, _)| key.starts_with(LABEL_PREFIX)) {
            let is_kept = old.is_some_and(|old| old.spec.labels.get(key) == Some(value));
            ensure(is_kept || SERVICE_LABELS.contains(&key.as_str()), || {
                format!("Spec.Labels.{key}: the label is not allowed")
            })?;
        }
        ports::check(self, old, spec)?;
        let remote = self.state.remote_api();
        for port in spec.endpoint.ports.iter().filter(|port| ports::is_new(old, port)) {
            let number = port.published_port;
            let is_api = remote.is_some_and(|it| it.port == number || it.cluster_port == Some(number));
            ensure(!is_api && !RESERVED_PORTS.contains(&number), || {
                format!("Spec.EndpointSpec.Ports: port {number} is reserved")
            })?;
            // An old task can keep its port, and would capture it once it is assigned to a service.
            ensure(port.mode != PortMode::Host || !DYNAMIC_PORTS.contains(&number), || {
                let (first, last) = DYNAMIC_PORTS.into_inner();
                format!("Spec.EndpointSpec.Ports: port {number} in host mode: {first} to {last} are reserved")
            })?;
        }
        Ok(())
    }

    /// Checks the rollback target that `service` has after an update from `old`.
    pub(super) fn check_rollback_target(&self, old: &Service, service: &Service) -> Checked {
        let Some(target) = &service.previous_spec else { return Ok(()) };
        if *target == old.spec {
            // It could keep running anyway, but its labels must not apply to tasks with new ports.
            return match self.has_ports(service) && !self.has_ports(old) {
                true => self.check_catalog_names(&ContainerSpec::default(), &target.labels),
                false => Ok(()),
            };
        }
        self.check_labels_and_ports(Some(old), target)?;
        // Removed objects cannot be used, and would be reported as belonging to another stack.
        let mut task = TaskSpec::clone(&target.task);
        task.container.grants.retain(|grant| self.state.content(grant.content).is_some());
        task.networks.retain(|attachment| self.state.network(attachment.network).is_some());
        if task.networks.is_empty() && !target.task.networks.is_empty() {
            task.engine_network = Some(EngineNetwork::None);
        }
        self.check_task(&task)?;
        let has_raw_sockets = |task| confinement::is_granted(self.state, task);
        let mut running =
            unfinished_tasks(self.state, service).map(|task| &*task.spec).chain([&*old.spec.task]);
        ensure(!has_raw_sockets(&task) || running.any(has_raw_sockets), || {
            "a revision that does not drop NET_RAW: replace it with `service update --force`".to_owned()
        })?;
        match self.has_ports(service) {
            true => self.check_catalog_names(&task.container, &target.labels),
            false => Ok(()),
        }
    }

    /// Returns whether a service has published ports in any revision or unfinished task.
    fn has_ports(&self, service: &Service) -> bool {
        service.specs().any(|spec| !spec.endpoint.ports.is_empty())
            || unfinished_tasks(self.state, service).any(|task| !task.ports.is_empty())
    }

    /// Applications also use `SERVICE_NAME` for other purposes. While the catalog is off, it is
    /// therefore enough that the name is not that of another stack's service.
    fn check_catalog_names(&self, container: &ContainerSpec, labels: &Labels) -> Checked {
        for name in catalog::configured_names(&container.env, &[&container.labels, labels]) {
            self.check_not_published("SERVICE_NAME", name)?;
            if self.state.has_consul_api() {
                self.check_name("SERVICE_NAME", name)?;
            }
        }
        Ok(())
    }

    /// Requires that `name` differs from the catalog names of other stacks' services. The catalog
    /// ignores case, and appends the port if a service has several.
    fn check_not_published(&self, field: &str, name: &str) -> Checked {
        let is_same = |long: &str, short: &str| {
            let base = long.rsplit_once('-').filter(|(_, port)| port.parse::<u16>().is_ok());
            long.eq_ignore_ascii_case(short) || base.is_some_and(|(base, _)| base.eq_ignore_ascii_case(short))
        };
        let is_taken = |spec: &ServiceSpec| {
            let container = &spec.task.container;
            let configured = catalog::configured_names(&container.env, &[&container.labels, &spec.labels]);
            // Any stack may use a name such as `api` for other purposes while the catalog is off.
            let configured = configured.into_iter().filter(|it| has_prefix(it, self.stack));
            configured.chain([&*spec.name]).any(|other| is_same(other, name) || is_same(name, other))
        };
        let mut foreign = self.state.services().filter(|it| !self.owns(&it.spec.labels));
        ensure(!foreign.any(|service| service.specs().any(is_taken)), || {
            format!("{field}: {name} is the name of a service outside the stack")
        })
    }

    /// Requires that no task can end up as a plain process next to nodes that run containers. A
    /// cluster without any Docker engine is a demo, and has no isolation to protect.
    pub(super) fn check_isolation(&self) -> Checked {
        let has_engine = |node: &Node| node.description.is_some() && !node.runs_processes();
        let mut processes = self.state.nodes().filter(|node| node.runs_processes());
        match processes.next().filter(|_| self.state.nodes().any(|node| has_engine(node))) {
            Some(node) => {
                Err(format!("node {} runs tasks as plain processes, with access to its host", node.name()))
            }
            None => Ok(()),
        }
    }

    pub(super) fn check_task(&self, task: &TaskSpec) -> Checked {
        let TaskSpec {
            container,
            log_driver,
            networks,
            engine_network,
            resources: _,
            restart: _,
            placement: _,
            lease: _,
            force_update: _,
            notation: _,
        } = task;
        if let Some(LogDriver { name, options }) = log_driver {
            // Other drivers make the engine connect to sockets and addresses of the user's choice.
            ensure_listed(
                "Spec.TaskTemplate.LogDriver",
                (!name.is_empty()).then_some(name),
                "json-file local none",
            )?;
            ensure_listed("Spec.TaskTemplate.LogDriver.Options", options.keys(), LOG_OPTIONS)?;
            let is_small = |count: &String| count.parse().is_ok_and(|it: u32| it <= LOG_FILES_MAX);
            ensure(options.get("max-file").is_none_or(is_small), || {
                format!(
                    "Spec.TaskTemplate.LogDriver.Options: max-file must be a number up to {LOG_FILES_MAX}"
                )
            })?;
            ensure(options.get("tag").is_none_or(|tag| is_plain_tag(tag)), || {
                format!(
                    "Spec.TaskTemplate.LogDriver.Options: a tag may have up to {TAG_BYTES_MAX} bytes, and only \
                     the templates {}",
                    TAG_FIELDS.join(", ")
                )
            })?;
        }
        networks.iter().try_for_each(|attachment| self.check_attachment(attachment))?;
        let is_local = *engine_network != Some(EngineNetwork::Host);
        ensure(is_local, || "Spec.TaskTemplate.Networks: the host's network is not allowed".into())?;
        self.check_container(container)
            .map_err(|problem| format!("Spec.TaskTemplate.ContainerSpec.{problem}"))?;
        // All stacks share the default bridge, and Shoal's packet filter does not apply to it.
        let has_network = !networks.is_empty() || *engine_network == Some(EngineNetwork::None);
        ensure(has_network || has_process_nodes(self.state), || {
            "Spec.TaskTemplate.Networks: the engine's default bridge is not allowed (join a network of the \
             stack, or `none`)"
                .into()
        })
    }

    fn check_attachment(&self, attachment: &NetworkAttachment) -> Checked {
        const FIELD: &str = "Spec.TaskTemplate.Networks";
        let NetworkAttachment { network, driver_options, aliases: _ } = attachment;
        let spec = &self.state.network(*network).ok_or_else(|| format!("{FIELD}: unknown network"))?.spec;
        let is_shared = matches!(self.role, Role::Deployer { networks, .. } if networks.contains(&spec.name));
        ensure(is_shared || self.owns(&spec.labels) && spec.kind.is_overlay(), || {
            format!(
                "{FIELD}: network {} is not an overlay of the stack (an administrator can share it with \
                 `shoal user add --network`)",
                spec.name
            )
        })?;
        ensure(driver_options.is_empty(), || format!("{FIELD}: driver options are not allowed"))
    }

    fn check_container(&self, container: &ContainerSpec) -> Checked {
        #[rustfmt::skip]
        let ContainerSpec {
            labels, mounts, cap_add, sysctls, ulimits, stop_grace_period, grants, oom_score_adj, privileges,
            image: _, command: _, args: _, hostname: _, env: _, dir: _, user: _, groups: _, init: _, tty: _,
            open_stdin: _, read_only: _, stop_signal: _, hosts: _, dns_nameservers: _,
            dns_search: _, dns_options: _, healthcheck: _, cap_drop: _, resolved_image: _, registry_auth: _,
        } = container;
        self.check_engine_labels("Labels", labels, &[labels::SHM_SIZE.key])?;
        mounts.iter().try_for_each(|mount| self.check_mount(mount))?;
        ensure_listed("CapabilityAdd", cap_add.iter().map(|it| capability_name(it)), DEFAULT_CAPABILITIES)?;
        // The engine accepts only sysctls of the container's own namespaces, but with proxy ARP, the
        // container would claim the addresses of its neighbors.
        // Engine 27 joins interface sysctls with commas, so a value could add another one.
        if let Some((name, _)) =
            sysctls.iter().find(|(name, value)| format!("{name}={value}").contains("proxy_arp"))
        {
            return Err(format!("Sysctls: {name:.100} is not allowed"));
        }
        ensure(stop_grace_period.is_none_or(|period| period <= GRACE_PERIOD_MAX), || {
            "StopGracePeriod: more than 1h is not allowed".into()
        })?;
        ensure_listed("Ulimits", ulimits.iter().map(|limit| &limit.name), ULIMITS)?;
        for grant in grants {
            ensure(self.state.content(grant.content).is_some_and(|it| self.owns(&it.spec.labels)), || {
                let field = if grant.kind == ContentKind::Secret { "Secrets" } else { "Configs" };
                format!(
                    "{field}: {} {} does not have the label {STACK_LABEL}={}",
                    grant.kind, grant.name, self.stack
                )
            })?;
        }
        ensure(*oom_score_adj >= 0, || "OomScoreAdj: a negative value is not allowed".into())?;
        let Privileges { seccomp, is_apparmor_off, selinux, no_new_privileges: _ } = privileges;
        ensure(seccomp.is_none() && !is_apparmor_off && selinux.is_none(), || {
            "Privileges: changing the seccomp, AppArmor or SELinux profile is not allowed".into()
        })
    }

    fn check_mount(&self, mount: &Mount) -> Checked {
        #[rustfmt::skip]
        let Mount {
            kind, source, volume_labels, volume_driver, tmpfs_options,
            target: _, read_only: _, propagation: _, no_copy: _, tmpfs_size_bytes: _, tmpfs_mode: _,
            consistency: _, non_recursive: _, create_source: _, read_only_non_recursive: _,
            read_only_force_recursive: _, subpath: _,
        } = mount;
        ensure(*kind != MountKind::Bind, || {
            format!("Mounts: the bind mount of {source:.100} is not allowed")
        })?;
        // The options of the `local` driver can mount any path or device of the host.
        let is_plain = |(driver, options): &(String, BTreeMap<_, _>)| {
            matches!(driver.as_str(), "" | "local") && options.is_empty()
        };
        ensure(volume_driver.as_ref().is_none_or(is_plain), || {
            format!("Mounts: a driver or driver options for volume {source:.100} are not allowed")
        })?;
        for option in tmpfs_options {
            ensure_listed("Mounts.TmpfsOptions", option.first(), TMPFS_OPTIONS)?;
            // The kernel would read the text after a comma as another option.
            ensure(!option.iter().any(|part| part.contains(',')), || {
                "Mounts.TmpfsOptions: a value with a comma is not allowed".into()
            })?;
        }
        self.check_engine_labels("Mounts.VolumeOptions.Labels", volume_labels, &[])?;
        if source.is_empty() { Ok(()) } else { self.check_volume_name(source) }
    }

    fn check_volume_name(&self, source: &str) -> Checked {
        let literal = source.replacen(SLOT_TEMPLATE, "0", 1);
        ensure(literal.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte)), || {
            format!("Mounts: the name of volume {source:.100} may contain only the template {SLOT_TEMPLATE}")
        })?;
        self.check_name("Mounts", source)?;
        if let Some(other) = nested_stacks(self.state, self.stack).find(|other| may_be_in(source, other)) {
            return Err(format!("Mounts: the name {source} can belong to the stack {other}"));
        }
        let foreign = self.state.services().filter(|service| !self.owns(&service.spec.labels));
        let specs = foreign.flat_map(|service| service.specs());
        let mut others = specs
            .flat_map(|spec| volume_sources(&spec.task))
            .chain(self.state.cluster_volumes().map(|volume| volume.name.as_str()));
        // A template at the start, as in `{{.Service.Name}}`, would match every name.
        let is_same =
            |other: &str| !other.starts_with("{{") && may_name(other, source) || may_name(source, other);
        ensure(!others.any(is_same), || format!("Mounts: volume {source} is used outside the stack"))
    }

    /// Rejects the labels with which Shoal and Docker identify an object or grant it access.
    fn check_engine_labels(&self, field: &str, labels: &Labels, allowed: &[&str]) -> Checked {
        labels.iter().try_for_each(|(key, value)| {
            let is_reserved = key.starts_with(LABEL_PREFIX) || key.starts_with("com.docker.");
            let is_own_stack = key == STACK_LABEL && value == self.stack;
            ensure(!is_reserved || is_own_stack || allowed.contains(&key.as_str()), || {
                format!("{field}.{key:.100}: the label is not allowed")
            })
        })
    }

    pub(super) fn check_network(&self, spec: &NetworkSpec) -> Checked {
        let NetworkSpec { name, labels, options, pools, kind, internal: _, attachable: _, ipv6: _ } = spec;
        self.check_name("Name", name)?;
        self.check_engine_labels("Labels", labels, &[])?;
        ensure(self.state.networks().filter(|it| self.owns(&it.spec.labels)).count() < NETWORKS_MAX, || {
            format!("Name: more than {NETWORKS_MAX} networks in a stack are not allowed")
        })?;
        ensure(kind.is_overlay(), || "Driver: only overlay networks are allowed".into())?;
        // Every node routes the subnet to the overlay, even if it is in use on the host's network.
        ensure(pools.is_empty(), || "IPAM: choosing a subnet is not allowed".into())?;
        ensure_listed("Options", options.keys(), NETWORK_OPTIONS)
    }
}

fn is_plain_tag(tag: &str) -> bool {
    let literal = || TAG_FIELDS.iter().fold(tag.replace(' ', ""), |tag, field| tag.replace(field, "0"));
    tag.len() <= TAG_BYTES_MAX && !literal().contains("{{")
}

/// Returns whether the service's labels can affect a task.
fn has_templates(state: &State, task: &TaskSpec) -> bool {
    let ContainerSpec { hostname, env, mounts, grants, .. } = &task.container;
    let of_mounts = mounts.iter().flat_map(|mount| {
        let driver = mount.volume_driver.iter().flat_map(|(_, options)| options.values());
        [&mount.source, &mount.target].into_iter().chain(mount.volume_labels.values()).chain(driver)
    });
    env.iter().chain([hostname]).chain(of_mounts).any(|text| text.contains("{{"))
        || grants.iter().any(|grant| state.content(grant.content).is_some_and(|it| it.spec.is_template))
}

/// Returns whether an update only scales or restarts a service. Labels count, because templates can
/// insert them into mounts, and so do the update settings, which can cause a rollback. Any update
/// can run a job again.
fn is_same_workload(state: &State, old: &ServiceSpec, new: &ServiceSpec) -> bool {
    let restarted = TaskSpec { force_update: new.task.force_update, ..TaskSpec::clone(&old.task) };
    let mut unchanged = ServiceSpec { mode: new.mode.clone(), task: restarted.into(), ..old.clone() };
    if unchanged.task != new.task {
        confinement::drop_default(&mut unchanged.task);
        confinement::remove_short_name(state, &mut unchanged);
    }
    !old.mode.is_job() && unchanged == *new
}
