//! The settings that an owner's objects may have.
//!
//! Specs are destructured without `..`, so that a new field does not compile until it has a rule.

use std::time::Duration;

use shoal_model::ingress::traefik_hosts;
use shoal_model::labels::{self as keys, LABEL_PREFIX, Labels, PreviewRule, Rules, STACK_LABEL, TenantRule};
use shoal_model::{
    Attachment, ClusterContainer, ContainerSpec, ContentKind, ContentSpec, EngineNetwork, Grant, LogDriver,
    Mount, MountKind, NetworkAttachment, NetworkSpec, ObjectId, PortConfig, PortMode, Privileges, Service,
    ServiceSpec, TaskSpec, capability_name, tool_label_prefix,
};

use super::check::{Check, NO_UNDO};
use super::{owns_network, volumes};
use crate::catalog::configured_names;
use crate::ingress::declare_checked;
use crate::releases::Releases;
use crate::store::DYNAMIC_PORTS;
use crate::tables::tenancy::{Tenant, TenantGrant};

/// The labels that `docker stack deploy` gives every service.
const STACK_LABELS: [&str; 2] = [STACK_LABEL, "com.docker.stack.image"];
/// Docker's default capabilities, without `NET_RAW` and `MKNOD`. They can be added after dropping
/// `ALL`.
#[rustfmt::skip]
pub const CAPABILITIES: [&str; 12] = [
    "AUDIT_WRITE", "CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "KILL", "NET_BIND_SERVICE",
    "SETFCAP", "SETGID", "SETPCAP", "SETUID", "SYS_CHROOT",
];
/// The limits that do not raise a process's priority.
const ULIMITS: [&str; 10] =
    ["core", "cpu", "data", "fsize", "locks", "memlock", "nofile", "nproc", "rss", "stack"];
/// Other drivers make the engine connect to sockets and addresses of the user's choice.
const LOG_DRIVERS: [&str; 4] = ["", "json-file", "local", "none"];
/// The log options that can have any value.
const LOG_OPTIONS: [&str; 4] = ["compress", "max-buffer-size", "max-size", "mode"];
const NETWORK_OPTIONS: [&str; 2] = ["encrypted", "com.docker.network.driver.mtu"];
const TMPFS_OPTIONS: [&str; 6] = ["exec", "noexec", "gid", "uid", "mode", "size"];
/// The placeholders of a log tag. The engine evaluates any Go template there, and some exhaust its
/// memory.
const TAG_FIELDS: [&str; 7] = ["DaemonName", "FullID", "ID", "ImageFullID", "ImageID", "ImageName", "Name"];
/// Maximum length of a log tag, which the engine adds to every line.
const TAG_BYTES_MAX: usize = 256;
/// Maximum value of the log option `max-file`. The engine visits that many files on each rotation.
const LOG_FILES_MAX: u32 = 1_000;
/// Maximum stop grace period. A task keeps running for that long after its service is removed.
const GRACE_PERIOD_MAX: Duration = Duration::from_secs(3600);
const CONTAINER: &str = "Spec.TaskTemplate.ContainerSpec";
const NETWORKS: &str = "Spec.TaskTemplate.Networks";
const PORTS: &str = "Spec.EndpointSpec.Ports";

/// The object that has some labels.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Labeled {
    Service,
    Container,
    /// A network or a volume.
    OtherEngineObject,
}

impl Labeled {
    /// Returns whether a label affects only the object itself.
    fn is_harmless(self, key: &str) -> bool {
        match self {
            Self::Service => STACK_LABELS.contains(&key) || tenant_rule(key) == Some(TenantRule::Allow),
            Self::Container => key == keys::SHM_SIZE.key,
            Self::OtherEngineObject => false,
        }
    }

    /// Returns the options that remove a label from an object of an engine.
    fn undo(self, key: &str) -> String {
        if self == Self::Container { format!("--container-label-rm {key}") } else { NO_UNDO.to_owned() }
    }
}

fn tenant_rule(key: &str) -> Option<TenantRule> {
    Rules::of(key).map(|rules| rules.tenants)
}

fn with_service_name(template: &str, service: &str) -> String {
    template.replace(' ', "").replace("{{.Service.Name}}", service)
}

/// Returns the grant for all versions of a secret or config.
pub(super) fn content_grant(spec: &ContentSpec) -> TenantGrant {
    let (base_name, _) = spec.version();
    match spec.kind {
        ContentKind::Secret => TenantGrant::Secret(base_name.to_owned()),
        ContentKind::Config => TenantGrant::Config(base_name.to_owned()),
    }
}

/// Returns whether a log tag is short, and has no template other than the known placeholders.
fn is_safe_tag(tag: &str) -> bool {
    if tag.len() > TAG_BYTES_MAX {
        return false;
    }

    let mut rest = tag.replace(' ', "");
    for field in TAG_FIELDS {
        rest = rest.replace(&format!("{{{{.{field}}}}}"), "0");
    }
    !rest.contains("{{")
}

impl Check<'_> {
    pub(super) fn service(&mut self, old: Option<&Service>, spec: &ServiceSpec) {
        let ServiceSpec { name, labels, task, endpoint, mode: _, update: _, rollback: _ } = spec;

        self.identity("Spec.", name, labels);
        self.preview(spec);
        self.labels("Spec.Labels", labels, Labeled::Service);
        for port in &endpoint.ports {
            self.port(old, port);
        }
        self.routes(labels);

        // Applications also use `SERVICE_NAME` for other purposes. The catalog ignores a name that
        // a tenant does not have.
        let is_in_catalog = self.state.has_consul_api() && !endpoint.ports.is_empty();
        if self.owner.is_none() || is_in_catalog {
            for name in configured_names(&task.container.env, &[&task.container.labels, labels]) {
                self.shared_name("SERVICE_NAME", name, "--env-rm SERVICE_NAME");
            }
        }

        self.task(name, task);
    }

    /// Requires that a preview's service leaves nothing behind, and keeps no other preview's objects
    /// from expiring.
    fn preview(&mut self, spec: &ServiceSpec) {
        let Some(tenant) = self.owner.filter(|tenant| tenant.previews.is_some()) else { return };
        let Some(stack) = tenant.preview_of(&spec.name) else {
            self.forbid("Spec.Name", "a service outside a preview", NO_UNDO);
            return;
        };

        if !spec.endpoint.ports.is_empty() {
            self.forbid(PORTS, "a published port in a preview", NO_UNDO);
        }
        let is_forbidden =
            |key: &&String| Rules::of(key).is_some_and(|it| it.previews == PreviewRule::Forbid);
        for key in spec.labels.keys().filter(is_forbidden) {
            self.forbid(&format!("Spec.Labels.{key:.100}"), "this label in a preview", NO_UNDO);
        }

        let state = self.state;
        let networks = spec.task.networks.iter().filter_map(|it| state.network(it.network));
        let contents = spec.task.container.grants.iter().filter_map(|it| state.content(it.content));
        let mounted = volumes::named_mounts(&spec.task).map(|it| &it.source);
        for name in networks.map(|it| &it.spec.name).chain(contents.map(|it| &it.spec.name)).chain(mounted) {
            if tenant.preview_of(name).is_some_and(|other| other != stack) {
                self.deny("Spec.TaskTemplate", &format!("{name} belongs to another preview"), NO_UNDO);
            }
        }
    }

    pub(super) fn container(&mut self, container: &ClusterContainer) {
        self.unreserved("Name", &container.name, NO_UNDO);

        for volume in &container.spec.volumes {
            self.unreserved("Mounts", volume, NO_UNDO);
        }
        for port in &container.ports {
            self.port(None, port);
        }
    }

    pub(super) fn attachment(&mut self, attachment: &Attachment) {
        self.unreserved("Name", &attachment.name, NO_UNDO);

        let joined =
            attachment.networks.iter().map(|it| NetworkAttachment::new(it.network.id, it.aliases.to_vec()));
        self.networks(&joined.collect::<Vec<_>>());
    }

    pub(super) fn network(&mut self, spec: &NetworkSpec) {
        let NetworkSpec { name, labels, options, pools, kind, internal: _, attachable: _, ipv6: _ } = spec;

        self.identity("", name, labels);
        if self.owner.is_none() {
            return;
        }

        self.labels("Labels", labels, Labeled::OtherEngineObject);
        if !kind.is_overlay() {
            self.forbid("Driver", "a driver other than overlay", NO_UNDO);
        }
        // Every node routes the subnet to the overlay, even if it is in use on the host's network.
        if !pools.is_empty() {
            self.forbid("IPAM", "choosing a subnet", NO_UNDO);
        }
        for key in options.keys() {
            if !NETWORK_OPTIONS.contains(&key.as_str()) {
                self.forbid("Options", key, NO_UNDO);
            }
        }
    }

    /// Requires that a tenant's routes match only its hosts, and that no other route names them.
    fn routes(&mut self, labels: &Labels) {
        if !keys::has_routes(labels) {
            return;
        }

        for router in declare_checked(self.state, labels).routers {
            let field = format!("Spec.Labels.{:.100}", router.label);
            let undo = format!("--label-rm {}", router.label);

            if self.owner.is_some() && router.rule.claims().is_none() {
                self.forbid(&field, "a rule that is not limited by Host", &undo);
            }
            for host in router.rule.hosts() {
                self.routed_host(&field, host, &undo);
            }
        }
    }

    fn routed_host(&mut self, field: &str, host: &str, undo: &str) {
        if let Some(tenant) = self.owner {
            if !tenant.has_host(host) {
                self.require(TenantGrant::Host(host.into()), field, &format!("the name {host}"));
            }
        } else if let Some(holder) = self.state.tenants.iter().find(|tenant| tenant.has_host(host)) {
            let (name, grant) = (&holder.name, TenantGrant::Host(host.into()));
            let mut problem = format!("host {host} belongs to tenant {name}");

            // Revoking a wildcard would affect other names.
            if holder.grants.contains(&grant) {
                problem += &format!(" (`shoal tenant update {name} --revoke {grant}` frees it)");
            }
            self.deny(field, &problem, undo);
        }
    }

    fn port(&mut self, old: Option<&Service>, port: &PortConfig) {
        let PortConfig { published_port: number, mode, target_port, protocol, name: _, at: _ } = *port;
        let target = format!("{target_port}/{protocol:?}").to_lowercase();
        let undo = format!("--publish-rm {target}");

        if self.owner.is_some() && mode == PortMode::Host {
            let in_ingress_mode = if number == 0 { target } else { format!("{number}:{target}") };
            let undo = format!("{undo} --publish-add {in_ingress_mode}");
            self.forbid(PORTS, &format!("port {number} in host mode"), &undo);
            return;
        }

        let holder = self.state.tenants.of_port(number);
        let is_assigned = holder.is_none() && old.is_some_and(|old| self.was_assigned(old, port));
        if number != 0 && !is_assigned {
            self.reference(holder, TenantGrant::Port(number), PORTS, &undo);
        }
    }

    /// Returns whether `port` is a dynamic port that the service has, or can get back by a
    /// rollback.
    fn was_assigned(&self, old: &Service, port: &PortConfig) -> bool {
        if !DYNAMIC_PORTS.contains(&port.published_port) {
            return false;
        }

        let is_same =
            |it: &PortConfig| it.protocol == port.protocol && it.published_port == port.published_port;
        let publishes = |spec: &ServiceSpec| spec.endpoint.ports.iter().any(is_same);
        let is_free = || self.state.port_owner(port.protocol, port.published_port).is_none();

        publishes(&old.spec) || old.previous_spec.as_ref().is_some_and(publishes) && is_free()
    }

    /// Returns whether a label binds a granted port to loopback, which must not need more than making
    /// it public. Managers of version 0.3 reject that, and all managers must agree.
    fn keeps_own_port_private(&self, tenant: &Tenant, key: &str, value: &str) -> bool {
        let port = key.strip_prefix(keys::PUBLISH.key).and_then(|it| it.split('/').next()?.parse().ok());

        self.state.needs() >= Releases::SINCE
            && port.is_some_and(|port| tenant.grants.contains(&TenantGrant::Port(port)))
            && value.split(',').all(|address| matches!(address, "127.0.0.1" | "::1"))
    }

    /// Checks the labels that privileged tools act on. On the objects of an engine, those of Shoal
    /// and Docker give access to the host, and cannot be granted.
    fn labels(&mut self, field: &str, labels: &Labels, object: Labeled) {
        let Some(tenant) = self.owner else { return };

        for (key, value) in labels.iter().filter(|(key, _)| !object.is_harmless(key)) {
            let Some(prefix) = tool_label_prefix(key) else { continue };
            let field = format!("{field}.{key:.100}");
            let is_ours = prefix == LABEL_PREFIX || prefix == "com.docker.";

            if is_ours && object != Labeled::Service {
                let names_own_stack = key == STACK_LABEL && tenant.has_stack(value);
                if !names_own_stack {
                    self.forbid(&field, "the label", &object.undo(key));
                }
            } else if tenant_rule(key) == Some(TenantRule::Forbid) {
                self.forbid(&field, "the label", &format!("--label-rm {key}"));
            } else if !tenant.has_label(key) && !self.keeps_own_port_private(tenant, key, value) {
                let pattern = if is_ours { key.clone() } else { format!("{prefix}*") };
                self.require(TenantGrant::Label(pattern), &field, "the label");
            }
        }

        for (key, host) in traefik_hosts(labels) {
            self.shared_name(&format!("{field}.{key:.100}"), host, NO_UNDO);
        }
    }

    pub(super) fn networks(&mut self, attachments: &[NetworkAttachment]) {
        for NetworkAttachment { network, aliases, driver_options } in attachments {
            // Applying the write reports a missing network.
            let Some(spec) = self.state.network(*network).map(|it| &it.spec) else { continue };
            let name = &spec.name;
            let leave = format!("--network-rm {name}");
            let rejoin = format!("{leave} --network-add {name}");

            let holder = self.state.tenants.owner(ObjectId::Network(*network));
            self.reference(holder, TenantGrant::Network(name.clone()), NETWORKS, &leave);
            if holder.is_none() {
                for alias in aliases {
                    self.shared_name(NETWORKS, alias, &rejoin);
                }
            }

            if self.owner.is_some() && !spec.kind.is_overlay() {
                self.forbid(NETWORKS, &format!("the local network {name}"), &leave);
            }
            if self.owner.is_some() && !driver_options.is_empty() {
                self.forbid(NETWORKS, "a driver option", &rejoin);
            }
        }
    }

    fn task(&mut self, service: &str, task: &TaskSpec) {
        #[rustfmt::skip]
        let TaskSpec {
            container, log_driver, networks, engine_network, network_owner, static_addresses, resources,
            restart: _, placement: _, lease: _, confinement: _, force_update: _, notation: _, job_name: _,
        } = task;

        self.networks(networks);
        let is_shared =
            |it: &NetworkAttachment| self.owner.is_none_or(|own| !owns_network(self.state, own, it.network));
        if !container.hostname.is_empty() && networks.iter().any(is_shared) {
            let hostname = with_service_name(&container.hostname, service);
            self.shared_name(&format!("{CONTAINER}.Hostname"), &hostname, "--hostname ''");
        }

        for grant in &container.grants {
            self.content(grant);
        }
        for mount in volumes::named_mounts(task) {
            self.volume(service, mount);
        }
        if self.owner.is_none() {
            return;
        }

        self.privileges(container);
        if let Some(driver) = log_driver {
            self.logging(driver);
        }
        for kind in resources.reservations.generic.keys() {
            self.require(TenantGrant::Resource(kind.clone()), "Spec.TaskTemplate.Resources", kind);
        }

        // The tenant could take an address of a shared network before its owner does.
        if !static_addresses.is_empty() {
            self.forbid(NETWORKS, "a static address", &format!("--label-rm {}", keys::STATIC_ADDRESSES));
        }

        if *engine_network == Some(EngineNetwork::Host) {
            self.forbid(NETWORKS, "the host's network", "--network-rm host");
        } else if let Some(name) = network_owner {
            if !self.is_owner(self.state.tenants.reserving(name)) {
                let undo = format!("--label-rm {}", keys::NETWORK_OWNER);
                self.forbid(NETWORKS, &format!("the network of service {name}"), &undo);
            }
        } else if networks.is_empty() && *engine_network != Some(EngineNetwork::None) {
            // All owners share the default bridge, and Shoal's packet filter does not apply to it.
            let problem =
                "the engine's default bridge is not allowed: join a network of the stack, or `none`";
            self.deny(NETWORKS, problem, "--network-add NETWORK");
        }
    }

    fn content(&mut self, grant: &Grant) {
        let Some(content) = self.state.content(grant.content) else { return };
        let field = match content.spec.kind {
            ContentKind::Secret => format!("{CONTAINER}.Secrets"),
            ContentKind::Config => format!("{CONTAINER}.Configs"),
        };
        let undo = format!("--{}-rm {}", content.spec.kind, content.spec.name);

        let holder = self.state.tenants.owner(ObjectId::Content(content.id));
        self.reference(holder, content_grant(&content.spec), &field, &undo);
    }

    /// Nodes check the labels and options of a volume that exists.
    fn volume(&mut self, service: &str, Mount { source, target, .. }: &Mount) {
        let field = format!("{CONTAINER}.Mounts");
        let undo = format!("--mount-rm {target}");
        let grant = TenantGrant::Volume(source.clone());

        // With other templates, the service's labels could choose any name.
        if self.owner.is_some() && grant.to_string().parse::<TenantGrant>().is_err() {
            self.forbid(&field, &format!("the volume name {source}"), &undo);
            return;
        }

        let holder = self.state.tenants.reserving(&with_service_name(source, service));
        // Unlike DNS names, those of volumes differ by case.
        let has_prefix = |it: &Tenant| match it.previews {
            Some(_) => it.preview_of(source).is_some(),
            None => it.stacks.iter().any(|stack| source.starts_with(&format!("{stack}_"))),
        };
        if !self.is_owner(holder) {
            self.reference(holder, grant, &field, &undo);
        } else if volumes::is_external(self.state, source) || !holder.is_some_and(has_prefix) {
            self.require(grant, &field, &format!("volume {source}"));
        }
    }

    fn logging(&mut self, LogDriver { name, options }: &LogDriver) {
        const UNDO: &str = "--log-driver json-file";

        if !LOG_DRIVERS.contains(&name.as_str()) {
            self.forbid("Spec.TaskTemplate.LogDriver", name, UNDO);
        }

        for (key, value) in options {
            let is_allowed = match key.as_str() {
                "max-file" => value.parse().is_ok_and(|count: u32| count <= LOG_FILES_MAX),
                "tag" => is_safe_tag(value),
                other => LOG_OPTIONS.contains(&other),
            };
            if !is_allowed {
                self.forbid("Spec.TaskTemplate.LogDriver.Options", &format!("this {key}"), UNDO);
            }
        }
    }

    fn privileges(&mut self, container: &ContainerSpec) {
        #[rustfmt::skip]
        let ContainerSpec {
            labels, mounts, cap_add, sysctls, ulimits, stop_grace_period, oom_score_adj, privileges,
            grants: _, hostname: _, image: _, command: _, args: _, env: _, dir: _, user: _, groups: _, init: _,
            tty: _, open_stdin: _, read_only: _, stop_signal: _, hosts: _, dns_nameservers: _, dns_search: _,
            dns_options: _, healthcheck: _, cap_drop: _, resolved_image: _, registry_auth: _,
            stdin_once: _, uploaded_image: _, next_version_field: _,
        } = container;
        let Privileges { seccomp, is_apparmor_off, selinux, no_new_privileges: _ } = privileges;
        let field = |name: &str| format!("{CONTAINER}.{name}");

        self.labels(&field("Labels"), labels, Labeled::Container);
        for mount in mounts {
            self.mount(&field("Mounts"), mount);
        }

        for name in cap_add.iter().map(|it| capability_name(it)) {
            if !CAPABILITIES.contains(&&*name) {
                self.forbid(&field("CapabilityAdd"), &name, &format!("--cap-drop {name}"));
            }
        }

        // The engine accepts only sysctls of the container's own namespaces, but with proxy ARP,
        // the container would claim the addresses of its neighbors. Engine 27 joins interface
        // sysctls with commas, so a value could add another one.
        for (name, value) in sysctls {
            if format!("{name}={value}").contains("proxy_arp") {
                self.forbid(&field("Sysctls"), name, &format!("--sysctl-rm {name}"));
            }
        }

        for name in ulimits.iter().map(|limit| &limit.name) {
            if !ULIMITS.contains(&name.as_str()) {
                self.forbid(&field("Ulimits"), name, &format!("--ulimit-rm {name}"));
            }
        }

        if stop_grace_period.is_some_and(|period| period > GRACE_PERIOD_MAX) {
            self.forbid(&field("StopGracePeriod"), "more than 1h", "--stop-grace-period 1h");
        }
        if *oom_score_adj < 0 {
            self.forbid(&field("OomScoreAdj"), "a negative value", "--oom-score-adj 0");
        }
        if seccomp.is_some() || *is_apparmor_off || selinux.is_some() {
            self.forbid(&field("Privileges"), "changing the seccomp, AppArmor or SELinux profile", NO_UNDO);
        }
    }

    fn mount(&mut self, field: &str, mount: &Mount) {
        #[rustfmt::skip]
        let Mount {
            kind, source, target, volume_labels, volume_driver, tmpfs_options,
            read_only: _, propagation: _, no_copy: _, tmpfs_size_bytes: _, tmpfs_mode: _, consistency: _,
            non_recursive: _, create_source: _, read_only_non_recursive: _, read_only_force_recursive: _, subpath: _,
            files: _, checkout: _,
        } = mount;
        let undo = format!("--mount-rm {target}");

        if *kind == MountKind::Bind {
            self.forbid(field, &format!("the bind mount of {source}"), &undo);
        }

        // The options of the `local` driver can mount any path or device of the host.
        if let Some((driver, options)) = volume_driver
            && !(matches!(driver.as_str(), "" | "local") && options.is_empty())
        {
            let reuse = format!("{undo} --mount-add source={source},target={target}");
            self.forbid(field, &format!("a driver or driver option for volume {source}"), &reuse);
        }

        for option in tmpfs_options {
            let is_known = option.first().is_none_or(|name| TMPFS_OPTIONS.contains(&name.as_str()));
            let text = option.join("=");
            // The kernel would read the text after a comma as another option.
            if !is_known || text.contains(',') {
                self.forbid(&format!("{field}.TmpfsOptions"), &text, &undo);
            }
        }

        self.labels(&format!("{field}.VolumeOptions.Labels"), volume_labels, Labeled::OtherEngineObject);
    }
}
