//! Resolves DNS queries against the name table.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use shoal_model::{NetworkId, PortConfig, TaskId};

use super::parse::{self, PortName, TaskName};
use super::table::{NameTable, Scope};
use crate::mesh::{Backend, Reach, Route, RouteOwner};

/// Maximum number of addresses in an answer. More would not fit in a DNS message.
const ADDRESSES_MAX: usize = 2048;
/// Maximum number of records in an SRV answer. These are larger than address records.
const SRV_RECORDS_MAX: usize = 256;

/// The record type of a DNS query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueryKind {
    /// IPv4 addresses.
    A,
    /// IPv6 addresses.
    Aaaa,
    /// SRV records: the tasks behind a service port.
    Srv,
    /// Reverse lookup of an address.
    Ptr,
    /// The start of a zone. Only `.consul` has one.
    Soa,
    /// All available records.
    Any,
    /// Any other type. Shoal has no such records.
    Other,
}

impl QueryKind {
    pub(super) fn matches_family(self, address: &IpAddr) -> bool {
        match self {
            Self::A => address.is_ipv4(),
            Self::Aaaa => address.is_ipv6(),
            Self::Any => true,
            Self::Srv | Self::Ptr | Self::Soa | Self::Other => false,
        }
    }
}

/// The target of an SRV record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SrvTarget {
    /// Container port.
    pub port: u16,
    /// DNS name of the task.
    pub target: String,
    /// The task's addresses in the networks that the client can see.
    pub addresses: Vec<IpAddr>,
}

/// The result of a DNS query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// Not a cluster name, so the query may be forwarded.
    NotClusterName,
    /// The name does not exist, and the query must not be forwarded (NXDOMAIN).
    NoSuchName,
    /// The name exists but has no records of the requested type (NODATA).
    Empty,
    /// One or more A or AAAA records.
    Addresses(Vec<IpAddr>),
    /// One or more SRV records.
    SrvTargets(Vec<SrvTarget>),
    /// One or more PTR records.
    Names(Vec<String>),
}

/// The kind of object that a name refers to.
enum NameKind {
    /// A service, which resolves to its virtual IP or, without one, to its tasks.
    Service,
    /// All tasks of a service (`tasks.<service>`).
    Tasks,
    /// The tasks in one slot, or one specific task.
    Task(TaskName<'static>),
}

impl NameKind {
    fn takes(&self, backend: &Backend) -> bool {
        match self {
            Self::Service | Self::Tasks => true,
            Self::Task(name) => is_named(backend, name),
        }
    }
}

fn is_named(backend: &Backend, name: &TaskName<'_>) -> bool {
    backend.slot == name.slot && name.task.is_none_or(|task| task == backend.task)
}

/// The routes that match a name, each with its network.
struct Found<'a> {
    name_kind: NameKind,
    entries: Vec<(NetworkId, &'a Arc<Route>)>,
    /// The network name that the query used as a suffix, if any.
    network_suffix: Option<Arc<str>>,
}

impl Found<'_> {
    /// Returns the matching addresses, preferring those that lead to a healthy task.
    fn addresses(&self, scope: &Scope, kind: QueryKind, turn: u64) -> Answer {
        let mut all = self.gather(scope, |network, route| self.healthy(network, route));
        if all.is_empty() {
            all = self.gather(scope, |network, route| self.not_healthy(network, route));
            // Two tasks of a slot can have the same address.
            all.sort_unstable();
            all.dedup();
        }

        all.retain(|address| kind.matches_family(address));
        rotate_and_truncate(&mut all, turn, ADDRESSES_MAX);
        if all.is_empty() { Answer::Empty } else { Answer::Addresses(all) }
    }

    /// Collects the addresses of the entries. Clients inside the cluster get those of the first
    /// network that has any, so that a task is not listed once per shared network.
    fn gather(&self, scope: &Scope, of: impl Fn(NetworkId, &Route) -> Vec<IpAddr>) -> Vec<IpAddr> {
        let mut all = Vec::new();
        for entries in self.entries.chunk_by(|one, next| one.0 == next.0) {
            all.extend(entries.iter().flat_map(|(network, route)| of(*network, route)));
            if !all.is_empty() && *scope != Scope::All {
                break;
            }
        }
        all
    }

    fn healthy(&self, network: NetworkId, route: &Route) -> Vec<IpAddr> {
        let tasks = route.backends.iter().filter(|backend| self.name_kind.takes(backend));
        let healthy: Vec<IpAddr> = tasks.flat_map(|task| addresses(task, network)).copied().collect();

        let is_served = !healthy.is_empty() || route.options.is_replacing;
        self.virtual_ips(network, route).filter(|_| is_served).unwrap_or(healthy)
    }

    /// Returns the addresses that do not depend on health: virtual IPs, and those of a task that is
    /// asked for by its own name. The members of a quorum must find each other to become healthy.
    /// The same applies to a stopped container that may have started again.
    fn not_healthy(&self, network: NetworkId, route: &Route) -> Vec<IpAddr> {
        let names_task = matches!(self.name_kind, NameKind::Task(_)) || route.is_container();
        if !names_task {
            return self.virtual_ips(network, route).unwrap_or_default();
        }

        let tasks = route.others.iter().filter(|task| task.reach < Reach::Down && self.name_kind.takes(task));
        tasks.flat_map(|task| addresses(task, network)).copied().collect()
    }

    /// Returns the route's virtual IPs, if it has any and the name refers to them.
    fn virtual_ips(&self, network: NetworkId, route: &Route) -> Option<Vec<IpAddr>> {
        let membership = route.networks.iter().find(|it| it.network.id == network)?;
        let applies = matches!(self.name_kind, NameKind::Service) && !membership.addresses.is_empty();
        applies.then(|| membership.addresses.clone())
    }

    /// Returns the SRV targets for a port, or `None` if there is no such port.
    ///
    /// Any numeric port is accepted as a container port, published or not, because only engines
    /// know which ports an image exposes.
    fn ports(&self, wanted: &PortName<'_>, turn: u64) -> Option<Vec<SrvTarget>> {
        let number = parse::port(wanted.port);
        let is_named = |port: &&PortConfig| {
            port.protocol == wanted.protocol
                && !port.name.is_empty()
                && port.name.eq_ignore_ascii_case(wanted.port)
        };
        let mut known = false;
        let mut entries: BTreeMap<(TaskId, u16), SrvTarget> = BTreeMap::new();
        for (network, route) in &self.entries {
            let named = route.ports.iter().filter(is_named).map(|port| port.target_port);
            for port in named.chain(number).collect::<BTreeSet<u16>>() {
                known = true;
                for backend in route.backends.iter().filter(|backend| self.name_kind.takes(backend)) {
                    let entry = entries.entry((backend.task, port)).or_insert_with(|| {
                        let target = self.target(route, backend);
                        SrvTarget { port, target, addresses: Vec::new() }
                    });
                    let new = addresses(backend, *network).filter(|a| !entry.addresses.contains(a)).copied();
                    entry.addresses.extend(new.collect::<Vec<_>>());
                }
            }
        }
        let mut entries: Vec<SrvTarget> =
            entries.into_values().filter(|entry| !entry.addresses.is_empty()).collect();
        rotate_and_truncate(&mut entries, turn, SRV_RECORDS_MAX);
        known.then_some(entries)
    }

    /// Returns the SRV target name: the task's full name or the standalone container's name.
    fn target(&self, route: &Route, backend: &Backend) -> String {
        let name = if route.is_container() {
            route.name.clone()
        } else {
            parse::task(&route.name, backend.slot, backend.task)
        };
        self.network_suffix.as_ref().map_or_else(|| name.clone(), |network| format!("{name}.{network}"))
    }
}

fn addresses(backend: &Backend, network: NetworkId) -> impl Iterator<Item = &IpAddr> {
    let here = backend.addresses.iter().filter(move |(id, _)| *id == network);
    here.flat_map(|(_, addresses)| addresses)
}

/// Clients outside the cluster see every private network, in which a tenant can choose any alias
/// or hostname. These must not override a domain or another owner's own name.
fn remove_overriding_aliases(entries: &mut Vec<(NetworkId, &Arc<Route>)>, name: &str) {
    let is_trusted = |route: &Route| match route.owner {
        RouteOwner::Service(_) => route.name.eq_ignore_ascii_case(name),
        RouteOwner::Container(_) => true,
        RouteOwner::Hostname(_) | RouteOwner::Ingress => false,
    };
    let is_owner = |route: &Route| is_trusted(route) && route.name.eq_ignore_ascii_case(name);
    if name.contains('.') || entries.iter().any(|(_, route)| is_owner(route)) {
        entries.retain(|(_, route)| is_trusted(route));
    }
}

/// Removes the services that only reserve a name, if another service has it.
fn remove_vacant(entries: &mut Vec<(NetworkId, &Arc<Route>)>) {
    if entries.iter().any(|(_, route)| !route.is_container() && !route.is_vacant()) {
        entries.retain(|(_, route)| !route.is_vacant());
    }
}

/// Rotates `all` by `turn` for round-robin, then truncates it to `most` items.
pub(super) fn rotate_and_truncate<T>(all: &mut Vec<T>, turn: u64, most: usize) {
    if let Some(first) = turn.checked_rem(all.len() as u64) {
        all.rotate_left(usize::try_from(first).unwrap_or_default());
    }
    all.truncate(most);
}

impl NameTable {
    /// Answers a DNS query. `turn` rotates the order of the records for round-robin.
    #[must_use]
    pub fn answer(&self, scope: &Scope, name: &str, kind: QueryKind, turn: u64) -> Answer {
        let Some(name) = parse::normalized(name) else { return Answer::NotClusterName };
        if let Some(address) = parse::reverse(&name) {
            return self.reverse(scope, address, kind);
        }
        if let Some(found) = self.find(scope, &name) {
            return match kind {
                QueryKind::A | QueryKind::Aaaa | QueryKind::Any => found.addresses(scope, kind, turn),
                QueryKind::Srv | QueryKind::Ptr | QueryKind::Soa | QueryKind::Other => Answer::Empty,
            };
        }
        let Some(port) = PortName::of(&name) else { return Answer::NotClusterName };
        match self.find(scope, port.of).map(|found| found.ports(&port, turn)) {
            None => Answer::NotClusterName,
            // The service exists but has no such port. Upstream servers would not know it either.
            Some(None) => Answer::NoSuchName,
            Some(Some(entries)) if matches!(kind, QueryKind::Srv | QueryKind::Any) && !entries.is_empty() => {
                Answer::SrvTargets(entries)
            }
            Some(Some(_)) => Answer::Empty,
        }
    }

    /// Answers a query of the container with the addresses `client`. Unlike [`Self::answer`], it
    /// considers the container's links, its own service and its peers.
    #[must_use]
    pub fn answer_client(
        &self,
        client: &[(NetworkId, IpAddr)],
        scope: &Scope,
        name: &str,
        kind: QueryKind,
        turn: u64,
    ) -> Answer {
        let own = self.own_address(client, scope, name, kind);
        if let Some(answer) = own.or_else(|| self.peer_address(client, scope, name, kind)) {
            return answer;
        }

        let container = client.iter().find_map(|(network, address)| self.container_at(*address, *network));
        let target = container.and_then(|container| self.link_target(container, scope, name));
        match self.answer(scope, target.unwrap_or(name), kind, turn) {
            Answer::Empty => self.starting_peers(client, scope, name, kind).unwrap_or(Answer::Empty),
            answer => answer,
        }
    }

    /// Answers a task that asks for its own service, if that has the label `shoal.dns.own-address`.
    /// A server cannot listen on a virtual IP, and a health check cannot reach its task through one.
    pub(super) fn own_address(
        &self,
        client: &[(NetworkId, IpAddr)],
        scope: &Scope,
        name: &str,
        kind: QueryKind,
    ) -> Option<Answer> {
        let found = self.find(scope, &parse::normalized(name)?)?;
        let &(network, route) = found.entries.first()?;
        let applies = route.options.resolves_own_address
            && matches!(found.name_kind, NameKind::Service)
            && matches!(kind, QueryKind::A | QueryKind::Aaaa | QueryKind::Any);
        // Peers find each other through a shared alias, or through a name without a virtual IP.
        let is_one_virtual_ip = found.entries.iter().all(|(_, other)| other.owner == route.owner)
            && route.networks.iter().any(|it| !it.addresses.is_empty());
        if !(applies && is_one_virtual_ip) {
            return None;
        }

        let (_, address) = client.iter().find(|(id, _)| *id == network)?;
        let owner = self.owners(*address).find(|it| it.route == route.owner && it.network == network)?;
        let task = route.task(owner.task?)?;
        let own: Vec<IpAddr> =
            addresses(task, network).copied().filter(|it| kind.matches_family(it)).collect();
        Some(if own.is_empty() { Answer::Empty } else { Answer::Addresses(own) })
    }

    /// Answers a task that asks for a group to which it belongs, such as `tasks.<service>`, while no
    /// member is healthy. A task without peers gets `None`: on Swarm, an empty result makes the
    /// first member start a new cluster.
    pub(super) fn starting_peers(
        &self,
        client: &[(NetworkId, IpAddr)],
        scope: &Scope,
        name: &str,
        kind: QueryKind,
    ) -> Option<Answer> {
        let found = self.find(scope, &parse::normalized(name)?)?;
        let is_starting = found.entries.iter().all(|(_, route)| route.backends.is_empty());
        if !is_starting || matches!(found.name_kind, NameKind::Task(_)) {
            return None;
        }

        let network = found.entries.first()?.0;
        let (mut slots, mut members) = (BTreeSet::new(), BTreeSet::<IpAddr>::new());
        for (_, route) in found.entries.iter().filter(|(id, _)| *id == network) {
            for task in route.others.iter().filter(|task| task.reach < Reach::Down) {
                slots.insert((route.owner, task.slot));
                members.extend(addresses(task, network));
            }
        }

        let is_member = client.iter().any(|(_, address)| members.contains(address));
        let all: Vec<IpAddr> =
            members.into_iter().filter(|it| kind.matches_family(it)).take(ADDRESSES_MAX).collect();
        (is_member && slots.len() > 1 && !all.is_empty()).then_some(Answer::Addresses(all))
    }

    /// Answers a task that asks for a peer whose hostname is also a name of its service, while that
    /// has no healthy task. Other clients get the virtual IP, because a proxy may keep it forever.
    pub(super) fn peer_address(
        &self,
        client: &[(NetworkId, IpAddr)],
        scope: &Scope,
        name: &str,
        kind: QueryKind,
    ) -> Option<Answer> {
        let hostname_of = |task: TaskId| self.route(RouteOwner::Hostname(task));
        let &(network, address) = client.first()?;
        let caller = self.owners(address).find(|owner| owner.network == network)?.task?;
        let group = hostname_of(caller)?.options.peer_group?;

        let name = parse::normalized(name)?;
        let found = self.find(scope, &name)?;
        if found.entries.iter().any(|(_, route)| route.is_container() || !route.backends.is_empty()) {
            return None;
        }

        let mut entries = Vec::new();
        for (network, service) in &found.entries {
            let hostnames = service.others.iter().filter_map(|task| hostname_of(task.task));
            let peers = hostnames
                .filter(|it| it.options.peer_group == Some(group) && it.name.eq_ignore_ascii_case(&name));
            entries.extend(peers.map(|peer| (*network, peer)));
        }

        let peers = Found { entries, ..found };
        Some(peers.addresses(scope, kind, 0)).filter(|answer| *answer != Answer::Empty)
    }

    /// Returns the addresses of `name` in a network. For a service, they include those of its
    /// tasks.
    #[must_use]
    pub fn lookup(&self, network: NetworkId, name: &str) -> Vec<IpAddr> {
        let addresses = |name: &str| match self.answer(&Scope::one(network), name, QueryKind::Any, 0) {
            Answer::Addresses(addresses) => addresses,
            _ => Vec::new(),
        };
        [addresses(&format!("tasks.{name}")), addresses(name)].concat()
    }

    /// Returns the service or standalone container that owns `name` in `scope`. Task names belong
    /// to their service.
    #[must_use]
    pub fn holder(&self, scope: &Scope, name: &str) -> Option<&Arc<Route>> {
        let found = self.find(scope, &parse::normalized(name)?)?;
        found.entries.first().map(|(_, route)| *route)
    }

    fn find(&self, scope: &Scope, name: &str) -> Option<Found<'_>> {
        let found = self.find_among(scope, name, true)?;
        // A container's alias must not override a name such as `tasks.web` or `web.back`.
        if name.contains('.') && found.entries.iter().any(|(_, route)| route.is_container()) {
            return self.find_among(scope, name, false).or(Some(found));
        }
        Some(found)
    }

    /// Looks up `name` as is, and then with a `.<network>` suffix removed.
    fn find_among(&self, scope: &Scope, name: &str, has_containers: bool) -> Option<Found<'_>> {
        self.find_in(scope, name, has_containers).or_else(|| {
            self.networks(scope).find_map(|(id, known)| {
                let name = name.strip_suffix(&*known.name)?.strip_suffix('.')?;
                let network_suffix = Some(Arc::clone(&known.info.name));
                Some(Found { network_suffix, ..self.find_in(&scope.narrowed(id), name, has_containers)? })
            })
        })
    }

    fn find_in(&self, scope: &Scope, name: &str, has_containers: bool) -> Option<Found<'_>> {
        let found = |name_kind, name: &str| {
            let mut entries: Vec<_> = self.named(scope, name).collect();
            let is_tasks = matches!(name_kind, NameKind::Tasks);
            entries.retain(|(_, route)| has_containers && !is_tasks || !route.is_container());
            entries.retain(|(_, route)| !self.has_exited(route));
            self.prefer_own_stack(&mut entries, scope, name);
            remove_vacant(&mut entries);
            if *scope == Scope::All {
                remove_overriding_aliases(&mut entries, name);
            }
            self.prefer_services(&mut entries);
            (!entries.is_empty()).then_some(Found { name_kind, entries, network_suffix: None })
        };
        let task = |name: TaskName<'_>| {
            let has_task = |(_, route): &(NetworkId, &Arc<Route>)| {
                // Task names are formed only from a service's own name, not from an alias or a
                // standalone container's name.
                !route.is_container()
                    && route.name.eq_ignore_ascii_case(name.service)
                    && route.tasks().any(|task| is_named(task, &name))
            };
            let entries: Vec<_> = self.named(scope, name.service).filter(has_task).collect();
            let name_kind = NameKind::Task(TaskName { service: "", ..name });
            (!entries.is_empty()).then_some(Found { name_kind, entries, network_suffix: None })
        };
        found(NameKind::Service, name)
            .or_else(|| found(NameKind::Tasks, name.strip_prefix("tasks.")?))
            .or_else(|| task(TaskName::short(name)?))
            .or_else(|| task(TaskName::long(name)?))
    }

    /// Keeps only the client's own stack if that has the name. Health is ignored, so that a client
    /// does not reach another stack's database while its own is down.
    fn prefer_own_stack(&self, entries: &mut Vec<(NetworkId, &Arc<Route>)>, scope: &Scope, name: &str) {
        let Some(client) = scope.member() else { return };
        let is_own = |route: &Route| route.stack.as_ref() == Some(&client.stack);

        if entries.iter().any(|(_, route)| is_own(route)) || self.is_reserved(client, name) {
            entries.retain(|(_, route)| is_own(route));
        }
    }

    /// Removes the containers whose name a service has, because their nodes choose their names. Only
    /// a container on this host competes with the services of other networks, as it does in Swarm.
    fn prefer_services(&self, entries: &mut Vec<(NetworkId, &Arc<Route>)>) {
        let services = entries.iter().filter(|(_, route)| !route.is_container());
        let networks: BTreeSet<NetworkId> = services.map(|(network, _)| *network).collect();

        if !networks.is_empty() {
            entries.retain(|(network, route)| {
                !route.is_container() || self.local_resolver(route).is_some() && !networks.contains(network)
            });
        }
    }

    fn reverse(&self, scope: &Scope, address: IpAddr, kind: QueryKind) -> Answer {
        let seen = self.owners(address).filter(|owner| scope.has(owner.network));
        let name = |owner: &super::table::Owner| {
            let (route, network) = (self.route(owner.route)?, &self.network(owner.network)?.info.name);
            let Some(id) = owner.task.filter(|_| !route.is_container()) else {
                return Some(format!("{}.{network}", route.name));
            };
            let task = route.tasks().find(|task| task.task == id)?;
            Some(format!("{}.{network}", parse::task(&route.name, task.slot, id)))
        };
        let names: Vec<String> = seen.filter_map(name).collect();
        match kind {
            // Do not leak queries for cluster addresses to upstream DNS servers.
            _ if names.is_empty() && self.contains(address) => Answer::NoSuchName,
            _ if names.is_empty() => Answer::NotClusterName,
            QueryKind::Ptr | QueryKind::Any => Answer::Names(names),
            _ => Answer::Empty,
        }
    }
}
