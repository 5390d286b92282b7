//! Routes: the data that every node needs to forward a service's traffic, derived only from the
//! cluster state.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use shoal_model::checksum::fnv1a;
use shoal_model::fields::{InfoSince, NEXT, Since};
use shoal_model::labels::{
    BALANCE, DNS_OWN_ADDRESS, DOMAIN_ALIASES, DRAIN, DRAIN_DELAY, GATEWAY, PROXY_PROTOCOL,
    allows_domain_aliases, stack_of,
};
use shoal_model::{
    AttachmentId, Balance, NetworkAttachment, NetworkInfo, Node, PortConfig, PortMode, Reference,
    RolloutStage, Service, ServiceId, ServiceNetwork, ServiceSpec, Slot, Task, TaskId, TaskNetwork,
    TaskState,
};
use shoal_state::stacks::declared_services;
use shoal_state::store::State;
use shoal_state::traffic::{
    is_chosen_by_node, is_eligible_for_traffic, published_hostname, receives_traffic,
};

use super::backends::{Backend, Backends, Reach};

/// Drain delay of a service behind Traefik. By default, Traefik polls the task list every 15 s, and
/// can take another 2 s to apply a change (`providersThrottleDuration`).
const TRAEFIK_DELAY: Duration = Duration::from_secs(20);

/// A route's membership in a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteNetwork {
    pub network: Arc<NetworkInfo>,
    /// Additional DNS names in this network.
    pub aliases: Vec<String>,
    /// Virtual IPs in this network. Empty if the name resolves directly to task addresses.
    pub addresses: Vec<IpAddr>,
    /// The subnets that the backends route for the other members of this network.
    #[serde(default, with = "Since::<4>")]
    pub gateway_subnets: Vec<IpNet>,
}

/// A service's traffic settings, parsed from its labels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Options {
    /// How long requests in progress may delay the stop of their task.
    pub drain: Duration,
    /// Whether `drain` comes from a label rather than from the default.
    pub is_drain_set: bool,
    /// How long a stopping task keeps serving its overlay addresses, so that a proxy that polls the
    /// task list can drop it first. Whole seconds, at most `drain`.
    pub drain_delay: Duration,
    /// Whether each connection begins with a PROXY protocol v2 header.
    pub proxy_header: bool,
    pub balance: Balance,
    /// Whether the service has no backend only because its tasks are being replaced. New clients
    /// then wait instead of being rejected.
    pub is_replacing: bool,
    /// Whether a task resolves the service's names to its own address.
    #[serde(default, with = "InfoSince::<4>")]
    pub resolves_own_address: bool,
    /// In the route of a configured hostname, a hash of the name of the task's image, without the tag.
    /// Tasks with the same value count as members of one clustered application.
    #[serde(default, with = "InfoSince::<4>")]
    pub peer_group: Option<u32>,
    /// Whether an update is replacing the tasks. No task is ejected then, because a new task that
    /// fails its visitors must fail the update.
    #[serde(default, with = "InfoSince::<5>")]
    pub is_updating: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            drain: DRAIN.default_value(),
            is_drain_set: false,
            drain_delay: Duration::ZERO,
            proxy_header: false,
            balance: Balance::default(),
            is_replacing: false,
            resolves_own_address: false,
            peer_group: None,
            is_updating: false,
        }
    }
}

impl Options {
    /// Returns the load balancing, connection draining and PROXY protocol options of a service.
    #[must_use]
    pub fn of(spec: &ServiceSpec) -> Self {
        let labels = &spec.labels;
        let drain = DRAIN.stored(labels);
        let timeout = drain.unwrap_or_else(|| DRAIN.default_value());
        let delay = DRAIN_DELAY.stored(labels).or_else(|| is_behind_traefik(labels).then_some(TRAEFIK_DELAY));
        Self {
            drain: timeout,
            is_drain_set: drain.is_some(),
            drain_delay: delay.unwrap_or_default().min(timeout),
            proxy_header: PROXY_PROTOCOL.stored_or_default(labels),
            balance: BALANCE.stored_or_default(labels),
            is_replacing: false,
            resolves_own_address: DNS_OWN_ADDRESS.stored_or_default(labels),
            peer_group: None,
            is_updating: false,
        }
    }
}

/// The object that a route belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum RouteOwner {
    /// A service with ingress ports or network attachments.
    Service(ServiceId),
    /// A standalone container or cluster container. Its route has one backend and no per-task DNS
    /// names. Only a cluster container has ports.
    Container(AttachmentId),
    /// A task's hostname. The route only adds a DNS name, and the service's route handles the
    /// task's traffic and addresses.
    Hostname(TaskId),
    /// The HTTP ingress. Each of its nodes adds this route to its own table, for the ports.
    Ingress,
}

/// How the HTTP ingress reaches a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HttpTargets {
    /// The container ports to which HTTP routes send requests.
    pub ports: Vec<u16>,
    /// The running tasks of a blue-green update that awaits promotion. `None` without such an
    /// update.
    pub previews: Option<Vec<TaskId>>,
}

/// The ports, networks and backends of a service or container, as sent to every node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    pub owner: RouteOwner,
    pub name: String,
    /// Ports published in ingress mode.
    pub ports: Vec<PortConfig>,
    pub options: Options,
    /// Tasks that currently receive traffic.
    pub backends: Backends,
    pub networks: Vec<RouteNetwork>,
    /// Tasks that have a node but receive no traffic, such as starting or stopping ones.
    pub others: Backends,
    pub http: HttpTargets,
    /// The stack whose tasks prefer this route to others with the same name.
    #[serde(default, with = "InfoSince::<4>")]
    pub stack: Option<String>,
    /// Set only by the tests of upgrades. No format of this version has the field, so it is never
    /// stored or sent.
    #[serde(with = "Since::<NEXT>")]
    pub next_version_field: bool,
}

fn is_under_update(service: &Service) -> bool {
    service.update.as_ref().is_some_and(|update| update.state.is_under_way())
}

/// Returns a warning if [`Route::for_hostname`] withholds the hostnames of a service's tasks.
#[must_use]
pub fn hostname_warning(state: &State, spec: &ServiceSpec) -> Option<String> {
    let template = &spec.task.container.hostname;
    let mut literals = template.split("}}").filter_map(|part| part.split("{{").next());
    let mut hosts = state.nodes().filter_map(|node| node.description.as_ref());
    let has_dot = literals.any(|text| text.contains('.'))
        || template.contains(".Hostname") && hosts.any(|host| host.hostname.contains('.'));
    if !has_dot || !is_chosen_by_node(template) {
        return None;
    }
    let mut networks = spec.task.networks.iter().filter_map(|attachment| state.network(attachment.network));
    let network = networks.find(|it| it.spec.kind.is_overlay() && !allows_domain_aliases(&it.spec))?;
    Some(format!(
        "hostname {template:?} does not resolve in network {} if it contains a dot, because a node \
         could choose it to override a public domain: use {{{{.Node.ID}}}}, or create the network \
         with the label {DOMAIN_ALIASES}=allow",
        network.spec.name
    ))
}

impl Route {
    /// Builds a service's route, without the ports of HTTP routes. Returns `None` if it has no
    /// ingress ports and no networks, and none of its tasks has an overlay address.
    #[must_use]
    pub fn of(state: &State, service: &Service) -> Option<Self> {
        Self::with_http_ports(state, service, Vec::new())
    }

    fn with_http_ports(state: &State, service: &Service, http_ports: Vec<u16>) -> Option<Self> {
        let on_mesh = service.spec.endpoint.ports_in(PortMode::Ingress);
        let ports: Vec<PortConfig> = on_mesh.filter(|port| port.published_port != 0).cloned().collect();
        let mut route = Self {
            owner: RouteOwner::Service(service.id),
            name: service.spec.name.clone(),
            ports,
            options: Options::of(&service.spec),
            backends: Backends::default(),
            networks: networks(state, service),
            others: Backends::default(),
            stack: stack_of(&service.spec.labels).map(str::to_owned),
            http: HttpTargets { ports: http_ports, previews: None },
            next_version_field: false,
        };

        if state.serves_traefik_labels(&service.spec) && !DRAIN_DELAY.is_set(&service.spec.labels) {
            route.options.drain_delay = Duration::ZERO;
        }

        let stage = state.rollout(service.id).map(|rollout| rollout.stage);
        route.options.is_updating = stage.is_some() || is_under_update(service);
        if matches!(stage, Some(RolloutStage::BlueLive { .. })) && !route.http.ports.is_empty() {
            route.http.previews = Some(Vec::new());
        }
        if matches!(stage, Some(RolloutStage::Canary { .. })) {
            // Balance per request, so that keep-alive clients reach the canary. Otherwise it could
            // be promoted without having served a request.
            route.options.balance = Balance::PerRequest;
        }

        for task in state.tasks_of_service(service.id) {
            route.set_task(state, task.id);
        }
        route.set_replacing(state, service);

        Some(route).filter(Self::is_needed)
    }

    /// Returns whether nodes need a service's route. After an update has removed the last network,
    /// the old tasks keep their addresses until they stop.
    pub(super) fn is_needed(&self) -> bool {
        self.has_clients() || !self.networks.is_empty() || self.tasks().any(|task| !task.addresses.is_empty())
    }

    /// Updates [`Options::is_replacing`] after the route's tasks have changed. A service whose
    /// tasks crash or have never started does not count, because its clients could wait in vain.
    pub(super) fn set_replacing(&mut self, state: &State, service: &Service) {
        let tasks = || state.tasks_of_service(service.id);
        let is_stopping =
            |task: &Task| task.desired > TaskState::Running && task.status.state == TaskState::Running;
        let is_reachable = |task: &Task| self.others.get(task.id).is_some_and(|it| it.reach == Reach::Up);
        self.options.is_replacing = self.backends.is_empty()
            && tasks()
                .any(|task| task.desired <= TaskState::Running && task.status.state < TaskState::Running)
            && (is_under_update(service) || tasks().any(|task| is_stopping(task) && is_reachable(task)));
    }

    /// Updates a task that has changed, and those that gain or lose an address as a result.
    pub(super) fn update_task(&mut self, state: &State, id: TaskId) {
        let before = self.task(id).cloned();
        self.set_task(state, id);
        let after = self.task(id).cloned();

        for (_, address) in before.iter().chain(&after).flat_map(|backend| backend.endpoints()) {
            for other in state.tasks_at(address).filter(|other| other.id != id) {
                self.set_task(state, other.id);
            }
        }
    }

    /// Updates the route with the current state of one of its service's tasks.
    fn set_task(&mut self, state: &State, id: TaskId) {
        let task = state.task(id).filter(|task| RouteOwner::Service(task.service_id) == self.owner);
        let here = task.and_then(|task| Some((task, state.node(task.node_id?)?)));
        let takes = here.is_some_and(|(task, node)| receives_traffic(state, task, node));
        let has_address = here.is_some_and(|(task, _)| {
            task.occupies_node() && (!task.networks.is_empty() || self.has_clients())
        });
        if let Some(previews) = &mut self.http.previews {
            previews.retain(|task| *task != id);
            if !takes && here.is_some_and(|(task, node)| is_eligible_for_traffic(task, node)) {
                previews.insert(previews.partition_point(|task| *task < id), id);
            }
        }
        for (is_listed, backends) in [(takes, &mut self.backends), (!takes && has_address, &mut self.others)]
        {
            match here.filter(|_| is_listed) {
                Some((task, node)) => {
                    let reach = Reach::of(node, task.desired <= TaskState::Running);
                    let mut backend = Backend { reach, ..backend(task.id, node, task.slot, &task.networks) };
                    // The nodes' tables have one task for each address.
                    backend
                        .addresses
                        .retain(|(_, all)| !all.iter().any(|it| state.yields_address(task, *it)));
                    if backends.get(id).is_none_or(|known| **known != backend) {
                        backends.insert(Arc::new(backend));
                    }
                }
                None => backends.remove(id),
            }
        }
    }

    /// Builds the route for a task's hostname. Returns `None` if the task has no hostname yet or no
    /// network.
    #[must_use]
    pub fn for_hostname(state: &State, id: TaskId) -> Option<Self> {
        let (name, memberships) = published_hostname(state, id)?;
        let task = state.task(id)?;
        let node = state.node(task.node_id?)?;
        let network = |membership: &TaskNetwork| RouteNetwork {
            network: Arc::clone(&membership.network),
            aliases: Vec::new(),
            addresses: Vec::new(),
            gateway_subnets: Vec::new(),
        };
        // A name that a node can choose must not take precedence over another stack's service.
        let template = &task.spec.container.hostname;
        let service =
            state.service(task.service_id).filter(|_| !template.is_empty() && !is_chosen_by_node(template));

        let image = Reference::parse(&task.spec.container.image).repository;
        let peer_group = (!template.is_empty()).then(|| fnv1a(image.as_bytes()));

        let it = vec![backend(id, node, task.slot, &memberships)];
        let (backends, others) =
            if receives_traffic(state, task, node) { (it, Vec::new()) } else { (Vec::new(), it) };
        Some(Self {
            owner: RouteOwner::Hostname(id),
            name,
            ports: Vec::new(),
            options: Options { peer_group, ..Options::default() },
            backends: backends.into(),
            networks: memberships.iter().map(network).collect(),
            others: others.into(),
            stack: service.and_then(|it| stack_of(&it.spec.labels)).map(str::to_owned),
            http: HttpTargets::default(),
            next_version_field: false,
        })
    }

    /// Returns whether the route belongs to a single container. Such routes have no per-task DNS
    /// names, and services take precedence over them in DNS.
    #[must_use]
    pub const fn is_container(&self) -> bool {
        !matches!(self.owner, RouteOwner::Service(_))
    }

    /// Returns whether the proxies send clients to the route's tasks.
    #[must_use]
    pub const fn has_clients(&self) -> bool {
        !self.ports.is_empty() || !self.http.ports.is_empty()
    }

    /// Returns the route whose backends are the new tasks of a blue-green update, if one awaits
    /// promotion.
    #[must_use]
    pub fn preview(&self) -> Option<Self> {
        let backends = self.http.previews.as_ref()?.iter().filter_map(|task| self.others.get(*task));
        Some(Self {
            backends: backends.filter(|it| it.reach < Reach::Down).cloned().collect(),
            ..self.clone()
        })
    }

    /// Builds a route without addresses for a service that its stack declares, but that does not
    /// exist. It keeps the service's names from resolving to another stack.
    fn reserving(state: &State, id: ServiceId) -> Option<Self> {
        let mut declared = state.releases().stacks().flat_map(|stack| declared_services(state, stack));
        let spec = &declared.find(|service| service.id == id)?.spec;

        let membership = |wanted: &NetworkAttachment| {
            let network = state.network(wanted.network).filter(|it| it.spec.kind.is_overlay())?;
            Some(RouteNetwork {
                network: Arc::new(network.info()),
                aliases: wanted.aliases.clone(),
                addresses: Vec::new(),
                gateway_subnets: Vec::new(),
            })
        };

        let route = Self {
            owner: RouteOwner::Service(id),
            name: spec.name.clone(),
            ports: Vec::new(),
            options: Options::default(),
            backends: Backends::default(),
            networks: spec.task.networks.iter().filter_map(membership).collect(),
            others: Backends::default(),
            stack: stack_of(&spec.labels).map(str::to_owned),
            http: HttpTargets::default(),
            next_version_field: false,
        };
        Some(route).filter(Self::is_needed)
    }

    /// Returns whether the route has neither a task nor a virtual IP.
    #[must_use]
    pub fn is_vacant(&self) -> bool {
        self.tasks().next().is_none() && self.networks.iter().all(|it| it.addresses.is_empty())
    }

    pub(super) fn for_owner(state: &State, owner: RouteOwner, http_ports: Vec<u16>) -> Option<Self> {
        match owner {
            RouteOwner::Ingress => None,
            RouteOwner::Service(id) => match state.service(id) {
                Some(service) => Self::with_http_ports(state, service, http_ports),
                None => Self::reserving(state, id),
            },
            RouteOwner::Container(id) => Self::for_container(state, id),
            RouteOwner::Hostname(id) => Self::for_hostname(state, id),
        }
    }

    /// Returns whether both routes are equal apart from their tasks.
    pub(super) fn differs_only_in_tasks(&self, other: &Self) -> bool {
        // There is no `..`, so that the changes of a new field cannot be lost in a patch.
        let Self {
            owner: _,
            backends: _,
            others: _,
            stack,
            name,
            ports,
            options,
            networks,
            http,
            next_version_field,
        } = self;
        (stack, name, ports, options, networks, http, next_version_field)
            == (
                &other.stack,
                &other.name,
                &other.ports,
                &other.options,
                &other.networks,
                &other.http,
                &other.next_version_field,
            )
    }

    /// Returns the approximate encoded size in bytes.
    pub(super) fn bytes(&self) -> usize {
        const FIXED: usize = 64;
        let ports = self.ports.iter().map(|port| FIXED + port.name.len() + port.at.len() * 18);
        let networks = self.networks.iter().map(|membership| {
            let aliases = membership.aliases.iter().map(|alias| alias.len() + 8).sum::<usize>();
            FIXED
                + membership.network.name.len()
                + aliases
                + membership.gateway_subnets.len() * 18
                + (membership.addresses.len() + membership.network.pools.len() * 3) * 18
        });
        let tasks = self.tasks().map(|backend| backend.bytes());
        FIXED
            + self.name.len()
            + self.stack.as_ref().map_or(0, String::len)
            + ports.chain(networks).chain(tasks).sum::<usize>()
    }

    /// Returns how long the stopping `task` must keep serving. It is zero if no other task receives
    /// traffic: a proxy then has nowhere to go, and a delay would only postpone the replacement.
    #[must_use]
    pub fn drain_delay(&self, task: &Task) -> Duration {
        let has_other = self.backends.iter().any(|backend| backend.task != task.id);
        if has_other && !task.is_unhealthy() { self.options.drain_delay } else { Duration::ZERO }
    }

    /// Looks up one of the [`Route::tasks`] by ID.
    #[must_use]
    pub fn task(&self, id: TaskId) -> Option<&Arc<Backend>> {
        self.backends.get(id).or_else(|| self.others.get(id))
    }

    /// Iterates over all tasks of the route, whether or not they receive traffic.
    pub fn tasks(&self) -> impl Iterator<Item = &Arc<Backend>> {
        self.backends.iter().chain(self.others.iter())
    }
}

pub(super) fn has_overlay_address(task: &Task) -> bool {
    task.occupies_node() && task.networks.iter().any(TaskNetwork::is_overlay)
}

pub(super) fn backend(task: TaskId, node: &Node, slot: Slot, memberships: &[TaskNetwork]) -> Backend {
    Backend {
        task,
        node: node.id,
        addr: node.description.as_ref().map(|d| d.addr.clone()).unwrap_or_default(),
        slot,
        addresses: memberships
            .iter()
            .filter(|membership| membership.is_overlay())
            .map(|membership| (membership.network.id, membership.addresses.clone()))
            .collect(),
        reach: Reach::of(node, true),
    }
}

fn networks(state: &State, service: &Service) -> Vec<RouteNetwork> {
    let membership = |membership: &ServiceNetwork| {
        let wanted =
            service.spec.task.networks.iter().filter(|attachment| attachment.network == membership.network);
        let network = state.network(membership.network).filter(|network| network.spec.kind.is_overlay())?;
        Some(RouteNetwork {
            network: Arc::new(network.info()),
            aliases: wanted.flat_map(|attachment| attachment.aliases.iter().cloned()).collect(),
            addresses: membership.addresses.clone(),
            gateway_subnets: GATEWAY.stored(&service.spec.labels).unwrap_or_default(),
        })
    };
    service.networks.iter().filter_map(membership).collect()
}

/// Returns whether Traefik sends requests to the addresses of the service's tasks. Its Swarm
/// provider needs at least a label with the port. With `lbswarm`, it uses the virtual IP instead.
#[must_use]
pub fn is_behind_traefik(labels: &BTreeMap<String, String>) -> bool {
    let is = |key: &str, value: &str| labels.get(key).is_some_and(|it| it.eq_ignore_ascii_case(value));
    labels.keys().any(|key| key.starts_with("traefik."))
        && !is("traefik.enable", "false")
        && !is("traefik.swarm.lbswarm", "true")
        && !is("traefik.docker.lbswarm", "true")
}
