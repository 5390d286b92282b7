//! What this node knows of all routes, by service and by port.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use shoal_core::mesh::{Options, Route, RouteChange, RouteOwner};
use shoal_core::model::{NodeId, Protocol, TaskId};

/// A published port of a service.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Published {
    pub(super) route: Arc<Route>,
    /// The port in its containers.
    pub(super) target: u16,
    /// The ranges that the addresses of hosts lie in at which it is listened on; none for all.
    pub(super) at: Vec<IpNet>,
}

/// A port at one address of this host, or at all of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BindAddress {
    pub(super) protocol: Protocol,
    pub(super) number: u16,
    pub(super) address: Option<IpAddr>,
}

/// All routes. Immutable: a change makes a new table.
#[derive(Debug, Clone, Default)]
pub(super) struct Table {
    routes: BTreeMap<RouteOwner, Arc<Route>>,
    /// The tasks on this node that take traffic: each connection from another node names one.
    here: BTreeMap<TaskId, RouteOwner>,
    /// By protocol and number: services that share one listen at different addresses.
    ports: BTreeMap<(Protocol, u16), Vec<Published>>,
}

/// Tasks that stopped taking traffic, and that began to.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct BackendChanges {
    pub(super) removed: BTreeSet<TaskId>,
    pub(super) added: BTreeSet<TaskId>,
}

impl BackendChanges {
    fn record(&mut self, change: &RouteChange) {
        for change in change.backends() {
            match (change.before, change.after) {
                (Some(gone), None) => drop(self.removed.insert(gone.task)),
                (None, Some(new)) => drop(self.added.insert(new.task)),
                _ => {}
            }
        }
    }
}

impl Table {
    /// A changed copy, the tasks that begin or stop to take traffic, and the options of this node's tasks.
    pub(super) fn with(
        &self,
        changes: &[RouteChange],
        here: NodeId,
    ) -> (Self, BackendChanges, Vec<(TaskId, Options)>) {
        let (mut table, mut backends) = (self.clone(), BackendChanges::default());
        for change in changes {
            backends.record(change);
            // Withdraw the route that this table has: `change.before` may be another one.
            let service = change.after.as_ref().or(change.before.as_ref()).map(|route| route.owner);
            let known = service.and_then(|service| table.routes.remove(&service));
            let change = RouteChange { before: known, after: change.after.clone() };
            table.follow_tasks(&change, here);
            if let Some(known) = &change.before {
                table.withdraw(known);
            }
            if let Some(route) = change.after {
                table.publish(&route);
                table.routes.insert(route.owner, route);
            }
        }
        let options = changes.iter().flat_map(|change| change.options_on(here)).collect();
        (table, backends, options)
    }

    fn follow_tasks(&mut self, change: &RouteChange, here: NodeId) {
        let Some(route) = change.after.as_ref().or(change.before.as_ref()) else { return };
        for backend in change.backends() {
            if let Some(gone) = backend.before.filter(|gone| gone.node == here) {
                self.here.remove(&gone.task);
            }
            if let Some(new) = backend.after.filter(|new| new.node == here) {
                self.here.insert(new.task, route.owner);
            }
        }
    }

    fn publish(&mut self, route: &Arc<Route>) {
        for port in &route.ports {
            let (route, at) = (Arc::clone(route), port.at.clone());
            let published = Published { route, target: port.target_port, at };
            let all = self.ports.entry((port.protocol, port.published_port)).or_default();
            // In the order of services, so that it does not matter which came first.
            let place = all.partition_point(|other| other.route.owner <= published.route.owner);
            all.insert(place, published);
        }
    }

    fn withdraw(&mut self, route: &Route) {
        for port in &route.ports {
            let key = (port.protocol, port.published_port);
            let Some(all) = self.ports.get_mut(&key) else { continue };
            all.retain(|published| published.route.owner != route.owner);
            if all.is_empty() {
                self.ports.remove(&key);
            }
        }
    }

    /// The port that is published at this address.
    pub(super) fn at(&self, bind_address: BindAddress) -> Option<&Published> {
        let has = |published: &&Published| match bind_address.address {
            Some(ip) => published.at.is_empty() || published.at.iter().any(|net| net.contains(&ip)),
            None => published.at.is_empty(),
        };
        self.ports.get(&(bind_address.protocol, bind_address.number))?.iter().find(has)
    }

    pub(super) fn has(&self, owner: RouteOwner) -> bool {
        self.routes.contains_key(&owner)
    }

    /// Whether it is a task of this node that takes traffic.
    pub(super) fn is_here(&self, task: TaskId) -> bool {
        self.here.contains_key(&task)
    }

    pub(super) fn published(&self) -> impl Iterator<Item = (Protocol, u16, &Published)> {
        self.ports.iter().flat_map(|((protocol, number), all)| {
            all.iter().map(move |published| (*protocol, *number, published))
        })
    }

    /// The route by which a task of this node takes traffic at this port of its container.
    pub(super) fn serving(&self, task: TaskId, protocol: Protocol, port: u16) -> Option<&Arc<Route>> {
        let route = self.routes.get(self.here.get(&task)?)?;
        route.ports.iter().any(|p| p.protocol == protocol && p.target_port == port).then_some(route)
    }
}

#[cfg(test)]
mod tests {
    use shoal_core::mesh::{Backend, Backends};
    use shoal_core::model::{PortConfig, ServiceId, Slot};

    use super::*;

    const HERE: NodeId = NodeId::from_u128(1);

    /// A service with a task here and one elsewhere for each of its ports.
    fn route(service: u128, ports: &[u16]) -> Arc<Route> {
        let task = |(node, port): (u128, &u16)| Backend {
            task: TaskId::from_u128(service << 64 | u128::from(*port) << 8 | node),
            node: NodeId::from_u128(node),
            addr: String::new(),
            slot: Slot::Replica(1),
            addresses: Vec::new(),
        };
        let tasks = (1..3).flat_map(|node| ports.iter().map(move |port| task((node, port))));
        let port = |number: &u16| PortConfig {
            published_port: *number,
            target_port: 80,
            at: vec![format!("10.0.0.{service}/32").parse().unwrap()],
            ..PortConfig::default()
        };
        Arc::new(Route {
            owner: RouteOwner::Service(ServiceId::from_u128(service)),
            name: format!("s{service}"),
            ports: ports.iter().map(port).collect(),
            options: Options::default(),
            backends: tasks.collect(),
            networks: Vec::new(),
            others: Backends::default(),
        })
    }

    #[test]
    fn a_table_that_followed_changes_is_one_made_of_what_is_left() {
        // Each of these is what becomes of a service, whatever it was before: two share a port, one moves, one leaves.
        let story: [(u128, &[u16]); 7] =
            [(2, &[80, 81]), (1, &[80]), (3, &[82]), (2, &[80]), (3, &[83]), (1, &[]), (1, &[80, 84])];
        let mut routes: BTreeMap<RouteOwner, Arc<Route>> = BTreeMap::new();
        let mut table = Table::default();
        for (service, ports) in story {
            let after = Some(route(service, ports)).filter(|route| !route.ports.is_empty());
            let id = RouteOwner::Service(ServiceId::from_u128(service));
            let before = match &after {
                Some(route) => routes.insert(id, Arc::clone(route)),
                None => routes.remove(&id),
            };
            (table, ..) = table.with(&[RouteChange { before, after }], HERE);
            let all =
                routes.values().map(|route| RouteChange { before: None, after: Some(Arc::clone(route)) });
            let (fresh, ..) = Table::default().with(&all.collect::<Vec<_>>(), HERE);
            assert_eq!(
                (&table.ports, &table.routes, &table.here),
                (&fresh.ports, &fresh.routes, &fresh.here),
                "after {service} {ports:?}"
            );
        }
        assert_eq!(table.ports.keys().map(|(_, number)| *number).collect::<Vec<_>>(), [80, 83, 84]);
        assert_eq!(table.ports[&(Protocol::Tcp, 80)].len(), 2);
        let task = |node: u128| TaskId::from_u128(2 << 64 | 80 << 8 | node);
        let serving =
            |node, port| table.serving(task(node), Protocol::Tcp, port).map(|route| route.name.as_str());
        assert_eq!((serving(1, 80), serving(1, 81), serving(2, 80)), (Some("s2"), None, None));
    }
}
