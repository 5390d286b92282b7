//! Tasks and containers, and the managed instances that their published ports result in.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use shoal_model::labels::FAILOVER;
use shoal_model::{
    Attachment, AttachmentId, ClusterContainer, Confinement, ContainerHealth, ContainerId, ContainerState,
    Node, NodeState, ObjectId, PortConfig, PortMode, Protocol, SHORT_ID_LEN, Service, Task, TaskId,
    TaskNetwork, TaskSpec, TaskState, tool_label_prefix,
};

use super::settings::Settings;
use super::validate::failover_of;
use super::{
    CatalogNode, Check, CheckSpec, CheckStatus, Health, Indexes, Instance, Origin, OverlayAddress,
    ServiceDefinition,
};
use crate::store::State;
use crate::tables::tenancy::Tenant;
use crate::traffic::{published_hostname, receives_traffic};

#[derive(Clone, Copy)]
enum Kind<'a> {
    Task(&'a Task),
    Container(&'a ClusterContainer),
    Standalone(&'a Attachment),
}

/// A task, cluster container or standalone container that has a node and has not ended permanently.
#[derive(Clone, Copy)]
pub(super) struct Workload<'a> {
    state: &'a State,
    kind: Kind<'a>,
    pub(super) id: TaskId,
    pub(super) node: &'a Node,
    networks: &'a [TaskNetwork],
}

/// The published ports of a service or container, and the settings that describe them.
pub(super) struct Publication<'a> {
    default_name: &'a str,
    settings: Settings<'a>,
    /// One for each container port and protocol.
    ports: Vec<&'a PortConfig>,
    /// The owner, whose names are the only ones that the settings can choose.
    tenant: Option<Cow<'a, Tenant>>,
}

impl<'a> Publication<'a> {
    fn new(name: &'a str, settings: Settings<'a>, ports: impl Iterator<Item = &'a PortConfig>) -> Self {
        let mut seen = BTreeSet::new();
        let ports = ports.filter(|port| seen.insert((port.target_port, port.protocol))).collect();
        Self { default_name: name, settings, ports, tenant: None }
    }

    /// Describes a task with this spec and these host-mode ports.
    fn of_task(
        state: &'a State,
        service: &'a Service,
        spec: &'a TaskSpec,
        ports: impl Iterator<Item = &'a PortConfig>,
    ) -> Self {
        let settings = Settings::new(&spec.container.env, &[&spec.container.labels, &service.spec.labels]);
        let ports = ports.chain(service.spec.endpoint.ports_in(PortMode::Ingress));
        let former = |it: &Confinement| Cow::Owned(Tenant { stacks: it.stacks.clone(), ..Tenant::default() });
        let owner = state.tenants().owner(ObjectId::Service(service.id)).map(Cow::Borrowed);
        let tenant = owner.or_else(|| spec.confinement.as_deref().map(former));
        Self { tenant, ..Self::new(&service.spec.name, settings, ports) }
    }

    /// Describes the next task of a service.
    pub(super) fn of_service(state: &'a State, service: &'a Service) -> Self {
        Self::of_task(state, service, &service.spec.task, service.spec.endpoint.ports_in(PortMode::Host))
    }

    fn configured_name(&self, port: Option<u16>) -> Option<&'a str> {
        self.settings
            .name(port)
            .filter(|name| self.tenant.as_ref().is_none_or(|tenant| tenant.has_name(name)))
    }

    /// Traefik and Fabio read their routes from tags.
    fn tags(&self, port: u16) -> Vec<String> {
        let mut tags = self.settings.tags(port);
        if let Some(tenant) = &self.tenant {
            let is_route = |tag: &str| tool_label_prefix(tag).is_some() || tag.starts_with("urlprefix-");
            tags.retain(|tag| !is_route(tag.trim_start()) || tenant.has_label(tag));
        }
        tags
    }

    fn base_name(&self) -> &'a str {
        self.configured_name(None).unwrap_or(self.default_name)
    }

    /// Returns each port that is not ignored, with the name of its service.
    fn services(&self) -> impl Iterator<Item = (&'a PortConfig, String)> {
        self.ports.iter().filter(|port| !self.settings.is_ignored(port.target_port)).map(|port| {
            let name = match self.configured_name(Some(port.target_port)) {
                Some(name) => name.to_owned(),
                None if self.ports.len() > 1 => format!("{}-{}", self.base_name(), port.target_port),
                None => self.base_name().to_owned(),
            };
            (*port, name)
        })
    }

    pub(super) fn publishes(&self, name: &str) -> bool {
        self.services().any(|(_, own)| own.eq_ignore_ascii_case(name))
    }
}

impl<'a> Workload<'a> {
    pub(super) fn find(state: &'a State, id: TaskId) -> Option<Self> {
        if let Some(task) = state.task(id) {
            let node = state.node(task.node_id?)?;
            // A node that is down cannot report the end of a task that was replaced.
            let is_replaced = task.desired > TaskState::Running && node.status.state == NodeState::Down;
            let workload = Self { state, kind: Kind::Task(task), id, node, networks: &task.networks };
            return (task.occupies_node() && !is_replaced).then_some(workload);
        }
        let attachment = state.attachment(AttachmentId::from_u128(id.as_u128()));
        let (kind, node) = match state.container(ContainerId::from_u128(id.as_u128())) {
            Some(container) => (Kind::Container(container), container.node?),
            None => (Kind::Standalone(attachment?), attachment?.node),
        };
        // Nodes choose attachment IDs, so another node could have claimed a container's ID.
        let networks = attachment.filter(|it| it.node == node).map_or(&[][..], |it| &it.networks);
        Some(Self { state, kind, id, node: state.node(node)?, networks })
    }

    pub(super) fn is_on_down_node(&self) -> bool {
        self.node.status.state == NodeState::Down
    }

    pub(super) fn has_exited(&self) -> bool {
        matches!(self.kind, Kind::Container(container) if container.state == ContainerState::Exited)
    }

    /// Returns whether both are the same workload, or tasks of the same service.
    pub(super) fn is_replica_of(&self, other: &Self) -> bool {
        match (self.kind, other.kind) {
            (Kind::Task(own), Kind::Task(other)) => own.service_id == other.service_id,
            _ => self.id == other.id,
        }
    }

    /// Returns whether `host` is one of the workload's overlay addresses.
    pub(super) fn has_address(&self, host: &str) -> bool {
        let mut addresses = self.networks.iter().flat_map(|network| &network.addresses);
        host.parse().is_ok_and(|host: IpAddr| addresses.any(|own| *own == host.to_canonical()))
    }

    /// Returns whether `host` resolves to the workload in its overlay networks.
    pub(super) fn has_host_name(&self, host: &str) -> bool {
        let mut names: Vec<String> = self.networks.iter().flat_map(|it| it.aliases.iter().cloned()).collect();
        match self.kind {
            Kind::Task(task) => {
                names.extend([task.service_name.to_string(), task.name(), task.slot_name()]);
                names.extend(published_hostname(self.state, self.id).map(|(name, _)| name));
            }
            Kind::Container(container) => {
                names.push(container.name.clone());
                names.extend(container.engine_id.get(..SHORT_ID_LEN).map(str::to_owned));
            }
            Kind::Standalone(it) => names.extend([it.name.clone(), it.short_id().to_owned()]),
        }
        // A container chooses its own names, so one with a dot could be a public domain.
        !host.contains('.') && names.iter().any(|name| name.eq_ignore_ascii_case(host))
    }

    fn publication(&self) -> Option<Publication<'a>> {
        match self.kind {
            Kind::Task(task) => Some(Publication::of_task(
                self.state,
                self.state.service(task.service_id)?,
                &task.spec,
                task.ports.iter(),
            )),
            Kind::Container(container) => {
                let name = image_name(&container.spec.image).unwrap_or(&container.name);
                let settings = Settings::new(&container.spec.service_environment, &[&container.spec.labels]);
                Some(Publication::new(name, settings, container.ports.iter()))
            }
            Kind::Standalone(_) => None,
        }
    }

    /// Returns whether the workload is published under this service name, or would be if it had a
    /// single published port.
    pub(super) fn belongs_to(&self, name: &str) -> bool {
        self.publication().is_some_and(|it| it.base_name().eq_ignore_ascii_case(name) || it.publishes(name))
    }

    /// Returns the container's name and whether it should receive traffic, if it is running.
    fn running(&self) -> Option<(String, bool)> {
        match self.kind {
            Kind::Task(task) if task.status.has_started() => {
                Some((task.name(), receives_traffic(self.state, task, self.node)))
            }
            Kind::Container(container) if container.state == ContainerState::Running => {
                let is_healthy = matches!(container.health, ContainerHealth::None | ContainerHealth::Healthy);
                Some((container.name.clone(), is_healthy && !self.is_on_down_node()))
            }
            _ => None,
        }
    }

    /// Returns the managed instances on `node`, each with its checks. Those in `current` keep their
    /// IDs, which start with the name that the node had at their creation.
    pub(super) fn instances(
        &self,
        node: &CatalogNode,
        current: &[Arc<Instance>],
    ) -> Vec<(Instance, Vec<Check>)> {
        let Some((container, is_passing)) = self.running() else { return Vec::new() };
        let Some(publication) = self.publication() else { return Vec::new() };
        let settings = &publication.settings;
        let entry = |(port, name): (&PortConfig, String)| {
            let published = self.published_address(port, node)?;
            let mut service = ServiceDefinition {
                id: format!("{}:{container}:{}", node.name, port.target_port),
                name,
                tags: publication.tags(port.target_port),
                address: published.ip().to_string(),
                port: published.port(),
                meta: settings.meta(port.target_port),
                ..ServiceDefinition::default()
            };
            if port.protocol != Protocol::Tcp {
                let protocol = if port.protocol == Protocol::Udp { "udp" } else { "sctp" };
                service.id = format!("{}:{protocol}", service.id);
                service.tags.push(protocol.to_owned());
            }
            let suffix = &service.id[node.name.len()..];
            if let Some(old) =
                current.iter().find(|it| it.node == node.name && it.service.id.ends_with(suffix))
            {
                service.id.clone_from(&old.service.id);
            }
            let instance = self.instance(node, service, port.target_port);
            let status = match is_passing {
                true => Check::derived(&instance, Health::Passing, "The container is running"),
                false => Check::derived(&instance, Health::Critical, "The container receives no traffic"),
            };
            let checks =
                [status].into_iter().chain(self.configured_check(&instance, settings, port, published));
            let checks = checks.collect();
            Some((instance, checks))
        };
        publication.services().filter_map(entry).collect()
    }

    fn instance(&self, node: &CatalogNode, service: ServiceDefinition, port: u16) -> Instance {
        let overlay = |membership: &TaskNetwork| {
            let address = *membership.addresses.iter().min()?;
            Some(OverlayAddress { network: membership.network.id, address, port })
        };
        let label = match self.kind {
            Kind::Task(task) => self.state.service(task.service_id).map(|service| &service.spec.labels),
            Kind::Container(container) => Some(&container.spec.labels),
            Kind::Standalone(_) => None,
        };
        let failover = label.and_then(|labels| FAILOVER.stored(labels));
        Instance {
            node: node.name.clone(),
            origin: Origin::Managed(self.id),
            registered_by: None,
            owner: None,
            overlay_addresses: self.networks.iter().filter_map(overlay).collect(),
            failover: failover.or_else(|| failover_of(&service.meta)?.ok()).unwrap_or_default(),
            indexes: Indexes::default(),
            service,
        }
    }

    /// Returns the check that `SERVICE_CHECK_*` defines.
    fn configured_check(
        &self,
        instance: &Instance,
        settings: &Settings<'_>,
        port: &PortConfig,
        published: SocketAddr,
    ) -> Option<Check> {
        // A tenant could publish the number of a host program's port, and send requests to that
        // program from inside the host's firewall.
        let is_untrusted = self.is_untrusted();
        // An ingress port leads to any task of the service, so the task's own address is preferred.
        let overlay =
            instance.overlay_addresses.first().filter(|_| port.mode == PortMode::Ingress || is_untrusted);
        let target = overlay.map_or(published, |it| SocketAddr::new(it.address, it.port));
        let (kind, health) = settings.check(port.target_port, target)?;
        if is_untrusted && overlay.is_none() && kind.is_run_by_node() {
            return None;
        }
        let service = &instance.service;
        let spec = CheckSpec {
            id: format!("service:{}", service.id),
            name: format!("Service '{}' check", service.name),
            service_id: service.id.clone(),
            kind,
            ..CheckSpec::default()
        };
        Some(Check {
            node: instance.node.clone(),
            spec,
            status: CheckStatus { health, output: String::new() },
            allowed_targets: vec![target.ip().into()],
            network: overlay.map(|it| it.network),
            ..Check::default()
        })
    }

    /// Returns whether a tenant controls the workload, or has created it and since been removed.
    fn is_untrusted(&self) -> bool {
        let Kind::Task(task) = self.kind else { return false };
        task.spec.confinement.is_some()
            || self.state.tenants().owner(ObjectId::Service(task.service_id)).is_some()
    }

    /// Returns the address of a port on the host, or `None` until the port has a number.
    fn published_address(&self, port: &PortConfig, node: &CatalogNode) -> Option<SocketAddr> {
        let number = match self.kind {
            Kind::Task(task) if port.published_port == 0 => {
                let mut chosen = task.status.container.as_ref()?.ports.iter();
                chosen.find(|it| (it.protocol, it.target) == (port.protocol, port.target_port))?.published
            }
            _ => port.published_port,
        };
        let own: IpAddr = node.address.parse().ok()?;
        let mut bound =
            port.at.iter().filter(|it| it.prefix_len() == it.max_prefix_len()).map(|it| it.addr());
        let is_own_bound = port.at.iter().any(|range| range.contains(&own));
        let address = bound.find(|it| !is_own_bound && !it.is_unspecified()).unwrap_or(own);
        (number != 0).then_some(SocketAddr::new(address, number))
    }
}

/// Returns the last component of an image's repository, or `None` for an image ID.
fn image_name(image: &str) -> Option<&str> {
    let name = image.split('@').next()?.rsplit('/').next()?.split(':').next()?;
    let is_id =
        name == "sha256" || name.len() >= SHORT_ID_LEN && name.bytes().all(|it| it.is_ascii_hexdigit());
    Some(name).filter(|name| !is_id && !name.is_empty())
}
