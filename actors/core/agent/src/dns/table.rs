//! The DNS name table. It is updated incrementally and is cheap to clone.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use shoal_model::{AttachmentId, NetworkId, NetworkInfo, ServiceId, TaskId};

use super::ContainerResolver;
use super::removed::RemovedServices;
use crate::mesh::{Backend, Route, RouteChange, RouteOwner};

/// The networks that a query can see.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scope {
    /// All networks. Used for clients outside the cluster's networks.
    All,
    Networks {
        ids: BTreeSet<NetworkId>,
        member: Option<StackMember>,
    },
}

/// A client whose stack's names hide those of others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StackMember {
    pub(super) stack: String,
    pub(super) task: Option<TaskId>,
}

impl Scope {
    #[must_use]
    pub fn one(network: NetworkId) -> Self {
        Self::of([network])
    }

    /// Returns the scope of a client that belongs to no stack.
    #[must_use]
    pub fn of(networks: impl IntoIterator<Item = NetworkId>) -> Self {
        Self::Networks { ids: networks.into_iter().collect(), member: None }
    }

    /// Returns the same client's scope in only one network.
    pub(super) fn narrowed(&self, network: NetworkId) -> Self {
        Self::Networks { ids: BTreeSet::from([network]), member: self.member().cloned() }
    }

    pub(super) const fn member(&self) -> Option<&StackMember> {
        match self {
            Self::All => None,
            Self::Networks { member, .. } => member.as_ref(),
        }
    }

    /// Returns whether `network` is in scope.
    #[must_use]
    pub fn has(&self, network: NetworkId) -> bool {
        match self {
            Self::All => true,
            Self::Networks { ids, .. } => ids.contains(&network),
        }
    }
}

/// The owner of an IP address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Owner {
    pub(super) route: RouteOwner,
    /// `None` for a service's virtual IP.
    pub(super) task: Option<TaskId>,
    pub(super) network: NetworkId,
}

/// The smallest possible owner, used as the lower bound of range queries.
const OWNER_MIN: Owner = Owner {
    route: RouteOwner::Service(ServiceId::from_u128(0)),
    task: None,
    network: NetworkId::from_u128(0),
};

/// A network used by at least one route.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct KnownNetwork {
    pub(super) info: Arc<NetworkInfo>,
    /// Network name in lowercase.
    pub(super) name: Arc<str>,
    /// Number of routes that use this network.
    services: usize,
}

/// Maps names to routes and addresses to owners for all cluster networks. Clones share unchanged
/// data.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NameTable {
    routes: OrdMap<RouteOwner, Arc<Route>>,
    /// Maps lowercase names and aliases to their networks and owners.
    names: OrdMap<Arc<str>, BTreeSet<(NetworkId, RouteOwner)>>,
    addresses: OrdSet<(IpAddr, Owner)>,
    networks: OrdMap<NetworkId, KnownNetwork>,
    pub(super) removed: RemovedServices,
    /// The standalone containers on this host.
    pub(super) resolvers: OrdMap<AttachmentId, Arc<ContainerResolver>>,
    pub(super) is_leaderless: bool,
}

/// The table entries of one route.
#[derive(Default)]
struct RouteEntries {
    names: BTreeSet<(Arc<str>, NetworkId)>,
    /// Virtual IPs only. Task addresses are updated separately, based on which tasks changed.
    addresses: BTreeSet<(IpAddr, Owner)>,
    networks: BTreeMap<NetworkId, Arc<NetworkInfo>>,
}

impl RouteEntries {
    fn of(route: &Route) -> Self {
        let mut entries = Self::default();
        for membership in &route.networks {
            let network = membership.network.id;
            let names = std::iter::once(&route.name).chain(&membership.aliases);
            entries.names.extend(names.map(|name| (name.to_ascii_lowercase().into(), network)));
            let owner = Owner { route: route.owner, task: None, network };
            entries.addresses.extend(membership.addresses.iter().map(|address| (*address, owner)));
            entries.networks.insert(network, Arc::clone(&membership.network));
        }
        entries
    }
}

impl NameTable {
    #[must_use]
    pub fn new(routes: &BTreeMap<RouteOwner, Arc<Route>>) -> Self {
        let mut table = Self::default();
        for (owner, route) in routes {
            table.set(*owner, Some(Arc::clone(route)));
        }
        table
    }

    /// Applies a route change.
    pub fn apply(&mut self, change: &RouteChange) {
        if let Some(route) = change.after.as_ref().or(change.before.as_ref()) {
            self.set(route.owner, change.after.clone());
        }
    }

    fn set(&mut self, owner: RouteOwner, after: Option<Arc<Route>>) {
        let change = RouteChange { before: self.routes.get(&owner).cloned(), after };
        let old = change.before.as_ref().map(|route| RouteEntries::of(route)).unwrap_or_default();
        let new = change.after.as_ref().map(|route| RouteEntries::of(route)).unwrap_or_default();
        for (name, network) in old.names.difference(&new.names) {
            let Some(endpoints) = self.names.get_mut(name) else { continue };
            endpoints.remove(&(*network, owner));
            if endpoints.is_empty() {
                self.names.remove(name);
            }
        }
        for (name, network) in new.names.difference(&old.names) {
            self.names.entry(Arc::clone(name)).or_default().insert((*network, owner));
        }
        for address in old.addresses.difference(&new.addresses) {
            self.addresses.remove(address);
        }
        for address in new.addresses.difference(&old.addresses) {
            self.addresses.insert(*address);
        }
        // Skip the tasks of a hostname route: their addresses are already registered under the
        // service's route.
        let tasks = if change.is_hostname_route() { Vec::new() } else { change.tasks() };
        let of_task = |task: &Arc<Backend>| {
            let (task, endpoints) = (task.task, task.endpoints().collect::<Vec<_>>());
            let owner = move |network| Owner { route: owner, task: Some(task), network };
            endpoints.into_iter().map(move |(network, address)| (address, owner(network)))
        };
        for address in tasks.iter().filter_map(|task| task.before).flat_map(of_task) {
            self.addresses.remove(&address);
        }
        self.addresses.extend(tasks.iter().filter_map(|task| task.after).flat_map(of_task));
        for (network, info) in &new.networks {
            let first = !old.networks.contains_key(network);
            let known = || KnownNetwork {
                info: Arc::clone(info),
                name: info.name.to_ascii_lowercase().into(),
                services: 0,
            };
            let known = self.networks.entry(*network).or_insert_with(known);
            known.services += usize::from(first);
        }
        for network in old.networks.keys().filter(|network| !new.networks.contains_key(network)) {
            let Some(known) = self.networks.get_mut(network) else { continue };
            known.services -= 1;
            if known.services == 0 {
                self.networks.remove(network);
            }
        }

        // While a release declares a removed service, a vacant route replaces its own.
        let is_gone =
            |before: &Route| change.after.as_ref().is_none_or(|it| it.is_vacant() && !before.is_vacant());
        if let Some(before) = change.before.as_ref().filter(|before| is_gone(before)) {
            self.removed.add(before, self.routes.values());
        }

        match change.after {
            Some(route) => self.routes.insert(owner, route),
            None => self.routes.remove(&owner),
        };
    }

    /// Returns the scope of a query from `source` to the gateway of network `gateway`: that
    /// network, plus all networks of the task that has the source address.
    #[must_use]
    pub fn scope(&self, source: IpAddr, gateway: NetworkId) -> Scope {
        let mut networks = BTreeSet::from([gateway]);
        let here = self.owners(source).filter(|owner| owner.network == gateway);
        for (route, id) in here.filter_map(|owner| Some((self.routes.get(&owner.route)?, owner.task?))) {
            let task = route.task(id);
            networks.extend(task.iter().flat_map(|task| &task.addresses).map(|(network, _)| *network));
        }
        Scope::Networks { ids: networks, member: self.member_at(gateway, source) }
    }

    /// Returns the scope of the container that has these addresses.
    #[must_use]
    pub fn container_scope(&self, endpoints: &[(NetworkId, IpAddr)]) -> Scope {
        Scope::Networks {
            ids: endpoints.iter().map(|(network, _)| *network).collect(),
            member: endpoints.iter().find_map(|(network, address)| self.member_at(*network, *address)),
        }
    }

    fn member_at(&self, network: NetworkId, address: IpAddr) -> Option<StackMember> {
        let mut here = self.owners(address).filter(|owner| owner.network == network).peekable();
        if here.peek().is_none() {
            let (route, task) = self.removed.task_at(network, address)?;
            return Some(StackMember { stack: route.stack.clone()?, task: Some(task) });
        }

        here.find_map(|owner| {
            Some(StackMember { stack: self.routes.get(&owner.route)?.stack.clone()?, task: owner.task })
        })
    }

    /// Returns whether a name belongs to a service of the client's stack, even if the client cannot
    /// reach that service.
    pub(super) fn is_reserved(&self, client: &StackMember, name: &str) -> bool {
        let own_name = format!("{}_{name}", client.stack.to_ascii_lowercase());
        let mut routes = self.named(&Scope::All, &own_name).map(|(_, route)| route);

        routes.any(|route| !route.is_container() && route.stack.as_ref() == Some(&client.stack))
            || client.task.is_some_and(|task| self.removed.reserves(task, name))
    }

    /// Returns the routes in `scope` that have this name or alias, in the order in which Docker
    /// searches networks: by name, with internal ones last.
    pub(super) fn named<'a>(
        &'a self,
        scope: &Scope,
        name: &str,
    ) -> impl Iterator<Item = (NetworkId, &'a Arc<Route>)> {
        let endpoints = self.names.get(name).into_iter().flatten();
        let seen = endpoints.filter(|(network, _)| scope.has(*network));
        let mut routes: Vec<_> =
            seen.filter_map(|(network, owner)| Some((*network, self.routes.get(owner)?))).collect();

        routes
            .sort_by_key(|(network, _)| self.network(*network).map(|it| (it.info.internal, &*it.info.name)));
        routes.into_iter()
    }

    pub(super) fn owners(&self, address: IpAddr) -> impl Iterator<Item = &Owner> {
        let from = self.addresses.range((address, OWNER_MIN)..);
        from.take_while(move |(at, _)| *at == address).map(|(_, owner)| owner)
    }

    pub(super) fn route(&self, owner: RouteOwner) -> Option<&Arc<Route>> {
        self.routes.get(&owner)
    }

    pub(super) fn network(&self, id: NetworkId) -> Option<&KnownNetwork> {
        self.networks.get(&id)
    }

    pub(super) fn networks<'a>(
        &'a self,
        scope: &'a Scope,
    ) -> impl Iterator<Item = (NetworkId, &'a KnownNetwork)> {
        self.networks.iter().filter(|(id, _)| scope.has(**id)).map(|(id, known)| (*id, known))
    }

    /// Returns whether `address` lies in a known cluster network.
    pub(super) fn contains(&self, address: IpAddr) -> bool {
        self.networks.values().any(|known| known.info.contains(address))
    }
}
