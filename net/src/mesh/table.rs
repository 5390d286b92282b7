//! This node's table of mesh routes, indexed by owner and by published port.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use shoal_agent::mesh::{Reach, Route, RouteChange, RouteOwner};
use shoal_model::{NodeId, Protocol, TaskId};

/// A published port of a service.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Published {
    pub(super) route: Arc<Route>,
    /// Target port inside the service's containers.
    pub(super) target: u16,
    /// Host address ranges that the port listens on. Empty means all addresses.
    pub(super) at: Vec<IpNet>,
}

/// A port on one address of this host, or on all addresses if `address` is `None`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BindAddress {
    pub(super) protocol: Protocol,
    pub(super) number: u16,
    pub(super) address: Option<IpAddr>,
}

impl BindAddress {
    /// Returns the port that serves a client of the address `server`.
    pub(super) fn of(protocol: Protocol, server: SocketAddr) -> Self {
        Self { protocol, number: server.port(), address: Some(server.ip().to_canonical()) }
    }
}

/// Immutable snapshot of all routes. Each update creates a new table.
#[derive(Debug, Clone, Default)]
pub(super) struct Table {
    routes: BTreeMap<RouteOwner, Arc<Route>>,
    /// Local tasks that accept traffic. Used to look up the task named by a connection from another
    /// node.
    here: BTreeMap<TaskId, RouteOwner>,
    /// Published ports by protocol and number. Services can share a port if they bind different
    /// addresses.
    ports: BTreeMap<(Protocol, u16), Vec<Published>>,
}

/// Tasks that a table update removed from or added to load balancing.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct BackendChanges {
    pub(super) removed: BTreeSet<TaskId>,
    pub(super) added: BTreeSet<TaskId>,
    /// Tasks on failed nodes that will not serve their open connections again.
    pub(super) abandoned: BTreeSet<TaskId>,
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
        // Connections stay with a task on an interrupted node for as long as there is no other.
        if let Some(route) = change.after.as_ref().filter(|route| route.has_clients()) {
            for task in route.others.iter() {
                if task.reach == Reach::Down && route.backends.is_empty() {
                    self.removed.remove(&task.task);
                } else {
                    self.removed.insert(task.task);
                }
            }
        }
        for task in change.tasks().iter().filter_map(|task| task.before.or(task.after)) {
            if change.abandons(task) {
                self.abandoned.insert(task.task);
            }
        }
    }
}

impl Table {
    /// Applies `changes` to a copy of the table. Returns the copy, and the changed backends.
    pub(super) fn with(&self, changes: &[RouteChange], here: NodeId) -> (Self, BackendChanges) {
        let (mut table, mut backends) = (self.clone(), BackendChanges::default());
        for change in changes {
            backends.record(change);
            // Remove the route stored in this table, which may differ from `change.before`.
            let service = change.after.as_ref().or(change.before.as_ref()).map(|route| route.owner);
            let known = service.and_then(|service| table.routes.remove(&service));
            let change = RouteChange { before: known, after: change.after.clone() };
            table.apply_task_changes(&change, here);
            if let Some(known) = &change.before {
                table.withdraw(known);
            }
            if let Some(route) = change.after {
                if !route.is_bound_by_engine(here) {
                    table.publish(&route);
                }
                table.routes.insert(route.owner, route);
            }
        }
        (table, backends)
    }

    /// Returns a copy with this route for the ports of the ingress, unless it has that already.
    pub(super) fn with_ingress(&self, after: Option<Arc<Route>>, here: NodeId) -> Option<Self> {
        let before = self.route(RouteOwner::Ingress).cloned();
        (before != after).then(|| self.with(&[RouteChange { before, after }], here).0)
    }

    fn apply_task_changes(&mut self, change: &RouteChange, here: NodeId) {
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
            // Sort by owner so that the result does not depend on the order of updates.
            let position = all.partition_point(|other| other.route.owner <= published.route.owner);
            all.insert(position, published);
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

    /// Returns the published port that listens on `bind_address`.
    pub(super) fn at(&self, bind_address: BindAddress) -> Option<&Published> {
        let has = |published: &&Published| match bind_address.address {
            Some(ip) => published.at.is_empty() || published.at.iter().any(|net| net.contains(&ip)),
            None => published.at.is_empty(),
        };
        self.ports.get(&(bind_address.protocol, bind_address.number))?.iter().find(has)
    }

    /// Returns the first published port with this number.
    pub(super) fn at_any_address(&self, protocol: Protocol, number: u16) -> Option<&Published> {
        self.ports.get(&(protocol, number))?.first()
    }

    pub(super) fn routes(&self) -> impl Iterator<Item = &Arc<Route>> {
        self.routes.values()
    }

    pub(super) fn has_ports(&self) -> bool {
        self.routes.values().any(|route| route.has_clients())
    }

    pub(super) fn route(&self, owner: RouteOwner) -> Option<&Arc<Route>> {
        self.routes.get(&owner)
    }

    /// Returns the local tasks that are backends of HTTP routes.
    pub(super) fn local_http_targets(&self) -> impl Iterator<Item = TaskId> {
        let has_http = |owner| self.routes.get(owner).is_some_and(|route| !route.http.ports.is_empty());
        self.here.iter().filter(move |(_, owner)| has_http(*owner)).map(|(task, _)| *task)
    }

    pub(super) fn has(&self, owner: RouteOwner) -> bool {
        self.routes.contains_key(&owner)
    }

    /// Returns the backends on the nodes that `is_wanted` selects.
    pub(super) fn tasks_on(&self, is_wanted: impl Fn(NodeId) -> bool) -> Vec<TaskId> {
        let backends = self.routes.values().flat_map(|route| route.backends.iter());
        backends.filter(|backend| is_wanted(backend.node)).map(|backend| backend.task).collect()
    }

    /// Returns the local tasks that are backends of published ports.
    pub(super) fn local_targets(&self) -> impl Iterator<Item = TaskId> {
        let has_ports =
            |owner| self.routes.get(owner).is_some_and(|it| it.has_clients() && !it.is_container());
        self.here.iter().filter(move |(_, owner)| has_ports(*owner)).map(|(task, _)| *task)
    }

    /// Returns whether `task` runs on this node and accepts traffic.
    pub(super) fn is_local(&self, task: TaskId) -> bool {
        self.here.contains_key(&task)
    }

    pub(super) fn published(&self) -> impl Iterator<Item = (Protocol, u16, &Published)> {
        self.ports.iter().flat_map(|((protocol, number), all)| {
            all.iter().map(move |published| (*protocol, *number, published))
        })
    }

    /// Returns whether the clients of a published port can reach this port of a local task.
    pub(super) fn is_published(&self, task: TaskId, protocol: Protocol, port: u16) -> bool {
        let route = self.here.get(&task).and_then(|owner| self.routes.get(owner));
        route.is_some_and(|route| {
            route.ports.iter().any(|it| it.protocol == protocol && it.target_port == port)
        })
    }

    /// Returns the route of a local task, if the route targets the given container port.
    pub(super) fn serving(&self, task: TaskId, protocol: Protocol, port: u16) -> Option<&Arc<Route>> {
        let is_preview =
            |route: &&Arc<Route>| route.http.previews.as_ref().is_some_and(|it| it.contains(&task));
        let live = self.here.get(&task).and_then(|owner| self.routes.get(owner));
        let route = live.or_else(|| self.routes.values().find(is_preview))?;
        has_target(route, protocol, port).then_some(route)
    }
}

/// Returns whether the route sends traffic to this port of its containers.
pub(super) fn has_target(route: &Route, protocol: Protocol, port: u16) -> bool {
    let is_published = route.ports.iter().any(|p| p.protocol == protocol && p.target_port == port);
    is_published || protocol == Protocol::Tcp && route.http.ports.contains(&port)
}

/// Returns whether a change leaves the route's listeners unaffected. That is the case if the name,
/// the ports and, for a container, the node are unchanged.
pub(super) fn affects_only_tasks(change: &RouteChange) -> bool {
    let (Some(before), Some(after)) = (&change.before, &change.after) else {
        return change.before.iter().chain(&change.after).all(|route| !route.has_clients());
    };
    let node = |route: &Route| route.container().map(|backend| backend.node);
    before.name == after.name
        && before.ports == after.ports
        && before.http.ports == after.http.ports
        && node(before) == node(after)
}

#[cfg(test)]
mod tests {
    use shoal_agent::mesh::{Backend, Backends, Options};
    use shoal_model::{AttachmentId, PortConfig, ServiceId, Slot};

    use super::*;

    const HERE: NodeId = NodeId::from_u128(1);

    /// Builds a service route with one local and one remote task per port.
    fn route(service: u128, ports: &[u16]) -> Arc<Route> {
        let task = |(node, port): (u128, &u16)| Backend {
            task: TaskId::from_u128(service << 64 | u128::from(*port) << 8 | node),
            node: NodeId::from_u128(node),
            addr: String::new(),
            slot: Slot::Replica(1),
            addresses: Vec::new(),
            reach: Reach::Up,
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
            stack: None,
            http: Default::default(),
            next_version_field: false,
        })
    }

    #[test]
    fn mesh_publishes_a_container_port_only_on_other_hosts() {
        for (node, addr, expected) in [
            (1, "192.0.2.1:1", (false, true)),
            (2, "192.0.2.2:1", (true, false)),
            (2, "127.0.0.2:1", (false, false)),
        ] {
            let (mut route, id) = (Route::clone(&route(1, &[30_000])), AttachmentId::from_u128(7));
            let (task, node) = (id.as_task(), NodeId::from_u128(node));
            let backend = Backend {
                task,
                node,
                addr: addr.into(),
                slot: Slot::Replica(1),
                addresses: Vec::new(),
                reach: Reach::Up,
            };
            (route.owner, route.backends) = (RouteOwner::Container(id), vec![backend].into());
            let (table, ..) =
                Table::default().with(&[RouteChange { before: None, after: Some(Arc::new(route)) }], HERE);
            let is_served = table.serving(task, Protocol::Tcp, 80).is_some();
            assert_eq!((table.published().next().is_some(), is_served), expected, "{addr}");
        }
    }

    #[test]
    fn incrementally_updated_table_matches_rebuilt_table() {
        // Each entry replaces a service's ports. The cases cover a shared port, a changed port and
        // a removed service.
        let history: [(u128, &[u16]); 7] =
            [(2, &[80, 81]), (1, &[80]), (3, &[82]), (2, &[80]), (3, &[83]), (1, &[]), (1, &[80, 84])];
        let mut routes: BTreeMap<RouteOwner, Arc<Route>> = BTreeMap::new();
        let mut table = Table::default();
        for (service, ports) in history {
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
                "the table should match a rebuilt one after updating {service} {ports:?}"
            );
        }
        assert_eq!(table.ports.keys().map(|(_, number)| *number).collect::<Vec<_>>(), [80, 83, 84]);
        assert_eq!(table.ports[&(Protocol::Tcp, 80)].len(), 2);
        let task = |node: u128| TaskId::from_u128(2 << 64 | 80 << 8 | node);
        let serving =
            |node, port| table.serving(task(node), Protocol::Tcp, port).map(|route| route.name.as_str());
        assert_eq!((serving(1, 80), serving(1, 81), serving(2, 80)), (Some("s2"), None, None));
    }

    /// A route's backends, and its other tasks.
    type Tasks<'a> = (&'a [u128], &'a [(u128, Reach)]);

    /// Returns the removed, added and abandoned tasks.
    fn changes(before: Tasks<'_>, after: Option<Tasks<'_>>) -> [Vec<u128>; 3] {
        let task = |task, reach| Backend {
            task: TaskId::from_u128(task),
            node: NodeId::from_u128(task),
            addr: String::new(),
            slot: Slot::Replica(1),
            addresses: Vec::new(),
            reach,
        };
        let with = |(backends, others): Tasks<'_>| {
            Arc::new(Route {
                backends: backends.iter().map(|id| task(*id, Reach::Up)).collect(),
                others: others.iter().map(|(id, reach)| task(*id, *reach)).collect(),
                ..Route::clone(&route(1, &[80]))
            })
        };
        let change = RouteChange { before: Some(with(before)), after: after.map(with) };
        let BackendChanges { removed, added, abandoned } = Table::default().with(&[change], HERE).1;
        [removed, added, abandoned].map(|tasks| tasks.iter().map(|task| task.as_u128()).collect())
    }

    #[test]
    fn stopping_task_is_removed_but_never_abandoned() {
        let stopping: Tasks<'_> = (&[2], &[(1, Reach::Up)]);
        assert_eq!(changes((&[1], &[]), Some(stopping)), [vec![1], vec![2], vec![]]);
        assert_eq!(changes(stopping, Some((&[2], &[]))), [[0; 0]; 3]);
        assert_eq!(changes((&[1], &[]), None), [vec![1], vec![], vec![]]);
    }

    #[test]
    fn task_on_interrupted_node_is_removed_only_once_there_is_another() {
        let down: Tasks<'_> = (&[], &[(1, Reach::Down)]);
        assert_eq!(changes((&[1], &[]), Some(down)), [[0; 0]; 3]);
        assert_eq!(changes(down, Some((&[1], &[]))), [vec![], vec![1], vec![]]);
        assert_eq!(changes(down, Some((&[2], down.1))), [vec![1], vec![2], vec![]]);
        assert_eq!(changes((&[1, 2], &[]), Some((&[2], down.1))), [vec![1], vec![], vec![]]);
    }

    #[test]
    fn task_on_failed_node_is_abandoned_when_it_is_replaced_or_deleted() {
        let (down, replaced): (Tasks<'_>, Tasks<'_>) =
            ((&[], &[(1, Reach::Down)]), (&[], &[(1, Reach::Abandoned)]));
        for (before, after) in
            [(down, Some(replaced)), ((&[1], &[]), Some(replaced)), (down, Some((&[], &[]))), (down, None)]
        {
            assert_eq!(changes(before, after)[2], [1], "{before:?} to {after:?}");
        }
    }
}
