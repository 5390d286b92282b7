//! The settings that an owner's objects may have.
//!
//! Specs are destructured without `..`, so that a new field does not compile until it has a rule.

use std::sync::Arc;
use std::time::Duration;

use shoal_model::ingress::{Declaration, traefik_hosts};
use shoal_model::labels::{self as keys, LABEL_PREFIX, Labels, STACK_LABEL, stack_of};
use shoal_model::{
    Attachment, ClusterContainer, ContainerSpec, ContentKind, EngineNetwork, Grant, LogDriver, Mount,
    MountKind, NetworkAttachment, NetworkSpec, ObjectId, PortConfig, PortMode, Privileges, Service,
    ServiceSpec, TaskSpec, Volume, VolumeScope, capability_name, tool_label_prefix,
};

use super::owns_network;
use crate::catalog::configured_names;
use crate::store::{DYNAMIC_PORTS, State};
use crate::tables::tenancy::{SLOT_TEMPLATE, Tenant, TenantGrant};

/// The service labels that affect only the service itself. The others send requests from managers,
/// preempt other tasks, or select host addresses and other nodes' images.
#[rustfmt::skip]
const SERVICE_LABELS: [&str; 48] = [
    STACK_LABEL, "com.docker.stack.image", keys::AT_MOST_ONE.key, keys::BALANCE.key, keys::DRAIN.key,
    keys::DRAIN_DELAY.key, keys::FAILOVER.key, keys::FAILURE_DELAY.key, keys::HEAL_ERRORS.key,
    keys::HEAL_MEMORY.key, keys::JOB_DEADLINE.key, keys::JOB_RERUN.key, keys::MIGRATE_CONSTRAINT.key,
    keys::PLACEMENT_AFFINITY.key, keys::PLACEMENT_STRATEGY.key, keys::PROGRESS_DEADLINE.key,
    keys::PROXY_PROTOCOL.key, keys::REBALANCE.key, keys::SCALE.key, keys::SCALE_CONNECTIONS.key,
    keys::SCALE_CPU.key, keys::SCALE_HOLD.key, keys::SCALE_LATENCY.key, keys::SCALE_MEMORY.key,
    keys::SCALE_REQUESTS.key, keys::SCHEDULE.key, keys::SCHEDULE_LATE.key, keys::SCHEDULE_OVERLAP.key,
    keys::SCHEDULE_ZONE.key, keys::SILENCE.key, keys::UPDATE_CANARY.key, keys::UPDATE_KEEP.key,
    keys::UPDATE_PROMOTION.key, keys::UPDATE_STRATEGY.key, keys::UPDATE_WATCH.key, keys::VOLUME_DISPOSABLE.key,
    keys::ROUTE.key, keys::ROUTE_MIDDLEWARES.key, keys::ROUTE_PREVIEW.key, keys::ROUTE_STICKY.key,
    keys::VOLUME_AFTER.key, keys::VOLUME_BACKUP.key, keys::VOLUME_BEFORE.key, keys::VOLUME_COMMAND_TIMEOUT.key,
    keys::VOLUME_PAUSE.key, keys::VOLUME_PROMOTE_MAX_AGE.key, keys::VOLUME_REPLICAS.key,
    keys::VOLUME_REPLICAS_INTERVAL.key,
];
/// Docker's default capabilities, without `NET_RAW` and `MKNOD`. They can be added after dropping
/// `ALL`.
const CAPABILITIES: &str = "AUDIT_WRITE CHOWN DAC_OVERRIDE FOWNER FSETID KILL NET_BIND_SERVICE SETFCAP SETGID SETPCAP SETUID SYS_CHROOT";
/// The limits that do not raise a process's priority.
const ULIMITS: &str = "core cpu data fsize locks memlock nofile nproc rss stack";
/// Other drivers make the engine connect to sockets and addresses of the user's choice.
const LOG_DRIVERS: &str = " json-file local none";
/// The placeholders of a log tag. The engine evaluates any Go template there, and some exhaust its
/// memory.
const TAG_FIELDS: &str = "DaemonName FullID ID ImageFullID ImageID ImageName Name";
/// Maximum length of a log tag, which the engine adds to every line.
const TAG_BYTES_MAX: usize = 256;
/// Maximum value of the log option `max-file`. The engine visits that many files on each rotation.
const LOG_FILES_MAX: u32 = 1_000;
/// Maximum stop grace period. A task keeps running for that long after its service is removed.
const GRACE_PERIOD_MAX: Duration = Duration::from_secs(3600);
const CONTAINER: &str = "Spec.TaskTemplate.ContainerSpec";
const NETWORKS: &str = "Spec.TaskTemplate.Networks";
const PORTS: &str = "Spec.EndpointSpec.Ports";

/// A setting that the owner may not use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Problem {
    /// Starts with the field, from which the CLI finds the line in a stack file.
    pub(super) text: String,
    pub(super) grant: Option<TenantGrant>,
    /// The options of `service update` that remove the setting, or empty if there are none.
    pub(super) undo: String,
}

/// Collects the problems of one object.
pub(super) struct Check<'a> {
    state: &'a State,
    /// `None` for the administrators, who only have to keep out of what tenants have reserved.
    owner: Option<&'a Tenant>,
    problems: Vec<Problem>,
}

fn with_service_name(template: &str, service: &str) -> String {
    template.replace(' ', "").replace("{{.Service.Name}}", service)
}

fn is_listed(item: &str, list: &str) -> bool {
    list.split(' ').any(|it| it == item)
}

/// Returns the sources of the named volumes that a task mounts.
pub(super) fn volume_sources(task: &TaskSpec) -> impl Iterator<Item = &Mount> {
    task.container.mounts.iter().filter(|it| it.kind == MountKind::Volume && !it.source.is_empty())
}

/// Returns the volumes whose names start with `start`.
pub(super) fn volumes_from(state: &State, start: String) -> impl Iterator<Item = (&String, &Arc<Volume>)> {
    state.volumes.range(start.clone()..).take_while(move |(name, _)| name.starts_with(&start))
}

/// Returns the existing volumes that the source of a mount can stand for.
pub(super) fn recorded<'a>(
    state: &'a State,
    source: &'a str,
) -> impl Iterator<Item = (&'a String, &'a Arc<Volume>)> {
    let (start, end) = source.split_once(SLOT_TEMPLATE).unzip();
    let is_named = move |name: &str| end.map_or(name == source, |end| name.ends_with(end));
    volumes_from(state, start.unwrap_or(source).to_owned()).filter(move |it| is_named(it.0))
}

/// Returns whether a mount can use a volume whose data is outside the engine, such as a host path.
pub(super) fn is_external(state: &State, source: &str) -> bool {
    recorded(state, source)
        .flat_map(|(_, it)| it.copies.values())
        .any(|copy| copy.scope == VolumeScope::Shared)
}

impl<'a> Check<'a> {
    pub(super) fn run(
        state: &'a State,
        owner: Option<&'a Tenant>,
        rules: impl FnOnce(&mut Self),
    ) -> Vec<Problem> {
        let mut check = Self { state, owner, problems: Vec::new() };
        rules(&mut check);
        check.problems
    }

    fn deny(&mut self, field: &str, problem: &str, undo: &str) {
        self.problems.push(Problem {
            text: format!("{field}: {problem:.300}"),
            grant: None,
            undo: undo.into(),
        });
    }

    fn forbid(&mut self, is_used: bool, field: &str, subject: &str, undo: &str) {
        if is_used {
            self.deny(field, &format!("{subject:.200} is not allowed"), undo);
        }
    }

    fn require(&mut self, grant: TenantGrant, field: &str, subject: &str) {
        if self.owner.is_some_and(|tenant| !tenant.grants.contains(&grant)) {
            let text = format!("{field}: {subject:.200} is not granted");
            self.problems.push(Problem { text, grant: Some(grant), undo: String::new() });
        }
    }

    fn is_owner(&self, tenant: Option<&Tenant>) -> bool {
        tenant.map(|it| &it.name) == self.owner.map(|it| &it.name)
    }

    /// Allows the use of something that `holder` has, if that is the owner or if it is shared with
    /// the owner. A tenant does not learn who else holds it.
    fn reference(&mut self, holder: Option<&Tenant>, grant: TenantGrant, field: &str, undo: &str) {
        let subject = grant.to_string().replacen(':', " ", 1);
        match (holder, self.owner) {
            _ if self.is_owner(holder) => {}
            (Some(holder), None) => {
                self.deny(field, &format!("{subject} belongs to tenant {}", holder.name), undo)
            }
            (Some(_), Some(owner)) if owner.grants.contains(&grant) => {
                self.deny(field, &format!("{subject} belongs to another tenant"), undo);
            }
            _ => self.require(grant, field, &subject),
        }
    }

    /// Requires that no other tenant has reserved `name`.
    pub(super) fn unreserved(&mut self, field: &str, name: &str, undo: &str) {
        if let Some(tenant) = self.state.tenants.reserving(name).filter(|it| !self.is_owner(Some(it))) {
            self.deny(field, &format!("the name {name:.100} is reserved for tenant {}", tenant.name), undo);
        }
    }

    /// Checks a name that other owners can resolve.
    fn shared_name(&mut self, field: &str, name: &str, undo: &str) {
        match self.owner {
            Some(tenant) if tenant.has_name(name) => {}
            Some(_) => match format!("host:{name}").parse() {
                Ok(grant) => self.require(grant, field, &format!("the name {name}")),
                Err(_) => self.forbid(true, field, &format!("the name {name} outside the tenant"), undo),
            },
            None => self.unreserved(field, name, undo),
        }
    }

    /// Requires that an object's name and stack label agree with its owner.
    pub(super) fn identity(&mut self, parent: &str, name: &str, labels: &Labels) {
        self.unreserved(&format!("{parent}Name"), name, "");
        let field = format!("{parent}Labels.{STACK_LABEL}");
        match stack_of(labels).map(|stack| (stack, self.state.tenants.of_stack(stack))) {
            Some((_, tenant)) if self.is_owner(tenant) => {}
            Some((stack, _)) if self.owner.is_some() => {
                self.forbid(true, &field, &format!("stack {stack}"), "")
            }
            Some((stack, _)) => {
                let problem =
                    format!("stack {stack} belongs to a tenant, so the name must start with {stack}_");
                self.deny(&field, &problem, "");
            }
            // Only the label ties an adopted object without a prefix to one of the stacks.
            None if self.owner.is_none() || self.is_owner(self.state.tenants.reserving(name)) => {}
            None => self.deny(&field, "removing the label is not allowed", ""),
        }
    }

    pub(super) fn service(&mut self, old: Option<&Service>, spec: &ServiceSpec) {
        let ServiceSpec { name, labels, task, endpoint, mode: _, update: _, rollback: _ } = spec;
        self.identity("Spec.", name, labels);
        self.labels("Spec.Labels", labels, |key| SERVICE_LABELS.contains(&key), None);
        endpoint.ports.iter().for_each(|port| self.port(old, port));
        self.routes(labels);
        let container = &task.container;
        // Applications also use `SERVICE_NAME` for other purposes. The catalog ignores a name that
        // a tenant does not have.
        if self.owner.is_none() || self.state.has_consul_api() && !endpoint.ports.is_empty() {
            for name in configured_names(&container.env, &[&container.labels, labels]) {
                self.shared_name("SERVICE_NAME", name, "--env-rm SERVICE_NAME");
            }
        }
        self.task(name, task);
    }

    pub(super) fn container(&mut self, container: &ClusterContainer) {
        self.unreserved("Name", &container.name, "");
        container.spec.volumes.iter().for_each(|name| self.unreserved("Mounts", name, ""));
        container.ports.iter().for_each(|port| self.port(None, port));
    }

    pub(super) fn attachment(&mut self, attachment: &Attachment) {
        self.unreserved("Name", &attachment.name, "");
        let joined =
            attachment.networks.iter().map(|it| NetworkAttachment::new(it.network.id, it.aliases.to_vec()));
        self.networks(&joined.collect::<Vec<_>>());
    }

    pub(super) fn network(&mut self, spec: &NetworkSpec) {
        let NetworkSpec { name, labels, options, pools, kind, internal: _, attachable: _, ipv6: _ } = spec;
        self.identity("", name, labels);
        if self.owner.is_some() {
            self.labels("Labels", labels, |_| false, Some(""));
            self.forbid(!kind.is_overlay(), "Driver", "a driver other than overlay", "");
            // Every node routes the subnet to the overlay, even if it is in use on the host's
            // network.
            self.forbid(!pools.is_empty(), "IPAM", "choosing a subnet", "");
            for key in options.keys() {
                self.forbid(!is_listed(key, "encrypted com.docker.network.driver.mtu"), "Options", key, "");
            }
        }
    }

    /// Requires that a tenant's routes match only its hosts, and that no other route names them.
    fn routes(&mut self, labels: &Labels) {
        if !keys::has_routes(labels) {
            return;
        }
        for router in Declaration::of(labels, self.state.ingress.traefik()).routers {
            let (field, undo) =
                (format!("Spec.Labels.{:.100}", router.label), format!("--label-rm {}", router.label));
            let is_unlimited = self.owner.is_some() && router.rule.claims().is_none();
            self.forbid(is_unlimited, &field, "a rule that is not limited by Host", &undo);
            for host in router.rule.hosts() {
                if let Some(tenant) = self.owner {
                    if !tenant.has_host(host) {
                        self.require(TenantGrant::Host(host.into()), &field, &format!("the name {host}"));
                    }
                } else if let Some(holder) = self.state.tenants.iter().find(|tenant| tenant.has_host(host)) {
                    self.deny(&field, &format!("host {host} belongs to tenant {}", holder.name), &undo);
                }
            }
        }
    }

    fn port(&mut self, old: Option<&Service>, port: &PortConfig) {
        let PortConfig { published_port: number, mode, target_port, protocol, name: _, at: _ } = *port;
        let target = format!("{target_port}/{protocol:?}").to_lowercase();
        let (holder, undo) = (self.state.tenants.of_port(number), format!("--publish-rm {target}"));
        let has = |spec: &ServiceSpec| {
            spec.endpoint.ports.iter().any(|it| (it.protocol, it.published_port) == (protocol, number))
        };
        let is_free = || self.state.port_owner(protocol, number).is_none();
        let is_assigned = DYNAMIC_PORTS.contains(&number)
            && old.is_some_and(|old| {
                has(&old.spec) || old.previous_spec.as_ref().is_some_and(has) && is_free()
            });
        if self.owner.is_some() && mode == PortMode::Host {
            let undo = format!("{undo} --publish-add {number}:{target}").replace(" 0:", " ");
            self.forbid(true, PORTS, &format!("port {number} in host mode"), &undo);
        } else if number != 0 && !(is_assigned && holder.is_none()) {
            self.reference(holder, TenantGrant::Port(number), PORTS, &undo);
        }
    }

    /// Checks the labels that privileged tools act on. Objects of an engine have `undo`, the option
    /// that removes a label. There, those of Shoal and Docker give access to the host, and cannot
    /// be granted.
    fn labels(
        &mut self,
        field: &str,
        labels: &Labels,
        is_harmless: impl Fn(&str) -> bool,
        undo: Option<&str>,
    ) {
        let Some(tenant) = self.owner else { return };
        for (key, value) in labels.iter().filter(|(key, _)| !is_harmless(key)) {
            let Some(prefix) = tool_label_prefix(key) else { continue };
            let (field, is_ours) =
                (format!("{field}.{key:.100}"), prefix == LABEL_PREFIX || prefix == "com.docker.");
            if let Some(undo) = undo.filter(|_| is_ours) {
                let undo = if undo.is_empty() { String::new() } else { format!("{undo} {key}") };
                self.forbid(key != STACK_LABEL || !tenant.stacks.contains(value), &field, "the label", &undo);
            } else if !tenant.has_label(key) {
                let pattern = if is_ours { key.clone() } else { format!("{prefix}*") };
                self.require(TenantGrant::Label(pattern), &field, "the label");
            }
        }
        traefik_hosts(labels)
            .for_each(|(key, host)| self.shared_name(&format!("{field}.{key:.100}"), host, ""));
    }

    pub(super) fn networks(&mut self, attachments: &[NetworkAttachment]) {
        for NetworkAttachment { network, aliases, driver_options } in attachments {
            // Applying the write reports a missing network.
            let Some(spec) = self.state.network(*network).map(|it| &it.spec) else { continue };
            let (holder, name) = (self.state.tenants.owner(ObjectId::Network(*network)), &spec.name);
            let undo = format!("--network-rm {name}");
            self.reference(holder, TenantGrant::Network(name.clone()), NETWORKS, &undo);
            let rejoin = format!("{undo} --network-add {name}");
            if holder.is_none() {
                aliases.iter().for_each(|alias| self.shared_name(NETWORKS, alias, &rejoin));
            }
            if self.owner.is_some() {
                self.forbid(!spec.kind.is_overlay(), NETWORKS, &format!("the local network {name}"), &undo);
                self.forbid(!driver_options.is_empty(), NETWORKS, "a driver option", &rejoin);
            }
        }
    }

    fn task(&mut self, service: &str, task: &TaskSpec) {
        #[rustfmt::skip]
        let TaskSpec {
            container, log_driver, networks, engine_network, resources,
            restart: _, placement: _, lease: _, confinement: _, force_update: _, notation: _,
        } = task;
        self.networks(networks);
        let is_shared =
            |it: &NetworkAttachment| self.owner.is_none_or(|own| !owns_network(self.state, own, it.network));
        if !container.hostname.is_empty() && networks.iter().any(is_shared) {
            let hostname = with_service_name(&container.hostname, service);
            self.shared_name(&format!("{CONTAINER}.Hostname"), &hostname, "--hostname ''");
        }
        container.grants.iter().for_each(|grant| self.content(grant));
        volume_sources(task).for_each(|mount| self.volume(service, mount));
        if self.owner.is_none() {
            return;
        }
        self.privileges(container);
        log_driver.iter().for_each(|driver| self.logging(driver));
        for kind in resources.reservations.generic.keys() {
            self.require(TenantGrant::Resource(kind.clone()), "Spec.TaskTemplate.Resources", kind);
        }
        let is_on_host = *engine_network == Some(EngineNetwork::Host);
        self.forbid(is_on_host, NETWORKS, "the host's network", "--network-rm host");
        // All owners share the default bridge, and Shoal's packet filter does not apply to it.
        let has_network = !networks.is_empty() || is_on_host || *engine_network == Some(EngineNetwork::None);
        if !has_network {
            let problem =
                "the engine's default bridge is not allowed: join a network of the stack, or `none`";
            self.deny(NETWORKS, problem, "--network-add NETWORK");
        }
    }

    fn content(&mut self, grant: &Grant) {
        let Some(content) = self.state.content(grant.content) else { return };
        let name = content.spec.version().0.to_owned();
        let (field, needed) = match content.spec.kind {
            ContentKind::Secret => ("Secrets", TenantGrant::Secret(name)),
            ContentKind::Config => ("Configs", TenantGrant::Config(name)),
        };
        let holder = self.state.tenants.owner(ObjectId::Content(content.id));
        let undo = format!("--{}-rm {}", content.spec.kind, content.spec.name);
        self.reference(holder, needed, &format!("{CONTAINER}.{field}"), &undo);
    }

    /// Nodes check the labels and options of a volume that exists.
    fn volume(&mut self, service: &str, Mount { source, target, .. }: &Mount) {
        let (field, undo) = (format!("{CONTAINER}.Mounts"), format!("--mount-rm {target}"));
        let holder = self.state.tenants.reserving(&with_service_name(source, service));
        let grant = TenantGrant::Volume(source.clone());
        // Unlike DNS names, those of volumes differ by case.
        let has_prefix = |it: &Tenant| it.stacks.iter().any(|stack| source.starts_with(&format!("{stack}_")));
        // With other templates, the service's labels could choose any name.
        if self.owner.is_some() && grant.to_string().parse::<TenantGrant>().is_err() {
            self.forbid(true, &field, &format!("the volume name {source}"), &undo);
        } else if self.is_owner(holder)
            && (is_external(self.state, source) || !holder.is_some_and(has_prefix))
        {
            self.require(grant, &field, &format!("volume {source}"));
        } else {
            self.reference(holder, grant, &field, &undo);
        }
    }

    fn logging(&mut self, LogDriver { name, options }: &LogDriver) {
        const UNDO: &str = "--log-driver json-file";
        self.forbid(!is_listed(name, LOG_DRIVERS), "Spec.TaskTemplate.LogDriver", name, UNDO);
        for (key, value) in options {
            let remove = |tag: String, field| tag.replace(&format!("{{{{.{field}}}}}"), "0");
            let is_allowed = match key.as_str() {
                "max-file" => value.parse().is_ok_and(|count: u32| count <= LOG_FILES_MAX),
                "tag" if value.len() > TAG_BYTES_MAX => false,
                "tag" => !TAG_FIELDS.split(' ').fold(value.replace(' ', ""), remove).contains("{{"),
                _ => is_listed(key, "compress max-buffer-size max-size mode"),
            };
            self.forbid(!is_allowed, "Spec.TaskTemplate.LogDriver.Options", &format!("this {key}"), UNDO);
        }
    }

    fn privileges(&mut self, container: &ContainerSpec) {
        #[rustfmt::skip]
        let ContainerSpec {
            labels, mounts, cap_add, sysctls, ulimits, stop_grace_period, oom_score_adj, privileges,
            grants: _, hostname: _, image: _, command: _, args: _, env: _, dir: _, user: _, groups: _, init: _,
            tty: _, open_stdin: _, read_only: _, stop_signal: _, hosts: _, dns_nameservers: _, dns_search: _,
            dns_options: _, healthcheck: _, cap_drop: _, resolved_image: _, registry_auth: _,
        } = container;
        let Privileges { seccomp, is_apparmor_off, selinux, no_new_privileges: _ } = privileges;
        let field = |name: &str| format!("{CONTAINER}.{name}");
        self.labels(&field("Labels"), labels, |key| key == keys::SHM_SIZE.key, Some("--container-label-rm"));
        mounts.iter().for_each(|mount| self.mount(&field("Mounts"), mount));
        for name in cap_add.iter().map(|it| capability_name(it)) {
            self.forbid(
                !is_listed(&name, CAPABILITIES),
                &field("CapabilityAdd"),
                &name,
                &format!("--cap-drop {name}"),
            );
        }
        // The engine accepts only sysctls of the container's own namespaces, but with proxy ARP,
        // the container would claim the addresses of its neighbors. Engine 27 joins interface
        // sysctls with commas, so a value could add another one.
        for (name, value) in sysctls {
            let is_proxy = format!("{name}={value}").contains("proxy_arp");
            self.forbid(is_proxy, &field("Sysctls"), name, &format!("--sysctl-rm {name}"));
        }
        for name in ulimits.iter().map(|limit| &limit.name) {
            self.forbid(!is_listed(name, ULIMITS), &field("Ulimits"), name, &format!("--ulimit-rm {name}"));
        }
        let is_slow = stop_grace_period.is_some_and(|period| period > GRACE_PERIOD_MAX);
        self.forbid(is_slow, &field("StopGracePeriod"), "more than 1h", "--stop-grace-period 1h");
        self.forbid(*oom_score_adj < 0, &field("OomScoreAdj"), "a negative value", "--oom-score-adj 0");
        let has_profile = seccomp.is_some() || *is_apparmor_off || selinux.is_some();
        self.forbid(
            has_profile,
            &field("Privileges"),
            "changing the seccomp, AppArmor or SELinux profile",
            "",
        );
    }

    fn mount(&mut self, field: &str, mount: &Mount) {
        #[rustfmt::skip]
        let Mount {
            kind, source, target, volume_labels, volume_driver, tmpfs_options,
            read_only: _, propagation: _, no_copy: _, tmpfs_size_bytes: _, tmpfs_mode: _, consistency: _,
            non_recursive: _, create_source: _, read_only_non_recursive: _, read_only_force_recursive: _, subpath: _,
        } = mount;
        let undo = format!("--mount-rm {target}");
        self.forbid(*kind == MountKind::Bind, field, &format!("the bind mount of {source}"), &undo);
        // The options of the `local` driver can mount any path or device of the host.
        let has_driver =
            volume_driver.as_ref().is_some_and(|it| !is_listed(&it.0, " local") || !it.1.is_empty());
        let reuse = format!("{undo} --mount-add source={source},target={target}");
        self.forbid(has_driver, field, &format!("a driver or driver option for volume {source}"), &reuse);
        for option in tmpfs_options {
            // The kernel would read the text after a comma as another option.
            let is_known = option.first().is_none_or(|name| is_listed(name, "exec noexec gid uid mode size"));
            let text = option.join("=");
            self.forbid(!is_known || text.contains(','), &format!("{field}.TmpfsOptions"), &text, &undo);
        }
        self.labels(&format!("{field}.VolumeOptions.Labels"), volume_labels, |_| false, Some(""));
    }
}
