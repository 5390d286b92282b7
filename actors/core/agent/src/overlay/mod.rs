//! One node's view of the overlay networks: the location of each address, the packet filter, and
//! the backends of each virtual IP. Derived entirely from the routes.

mod gateways;
mod packet_filter;
mod paths;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use imbl::ordset::DiffItem;
use imbl::{OrdMap, OrdSet};
use shoal_model::{Balance, NetworkId, NodeId, TaskId};

use crate::mesh::{Backend, RouteChange, RouteOwner};
use gateways::Gateways;

pub use gateways::GatewaySubnets;
pub use packet_filter::Dropped;
pub use paths::{NodePath, PathWatch, TunnelCounts};

/// The network, task and node that an overlay address belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OverlayEndpoint {
    pub network: NetworkId,
    pub task: TaskId,
    pub node: NodeId,
    /// The node's advertised address, as `ip:port`.
    pub addr: String,
}

impl OverlayEndpoint {
    fn of(task: &Backend, network: NetworkId) -> Self {
        Self { network, task: task.task, node: task.node, addr: task.addr.clone() }
    }
}

/// A virtual IP's network and backends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VirtualIp {
    pub network: NetworkId,
    /// Addresses of the backend tasks, in the same address family as the virtual IP.
    pub backends: OrdSet<IpAddr>,
    /// Whether a backend is expected soon, so that new clients should wait for it.
    pub is_replacing: bool,
    /// Whether a node that has backends uses only its own.
    pub prefers_local: bool,
}

/// Time allowed for a container to exit after the stop signal, which is sent once its connections
/// have been drained.
const STOP_MAX: Duration = Duration::from_secs(30);
/// Maximum number of released addresses to retain.
const RELEASED_MAX: usize = 4096;
/// Time for which the connections of a lost task are reset. It is TCP's longest retransmission timeout.
const LOSS_RETENTION: Duration = Duration::from_secs(120);

/// Addresses of all overlay networks, updated incrementally from route changes. Clones share
/// unmodified data.
#[derive(Debug, Clone, Default)]
pub struct OverlayTable {
    endpoints: OrdMap<IpAddr, OverlayEndpoint>,
    vips: OrdMap<IpAddr, (RouteOwner, VirtualIp)>,
    /// Released addresses and their expiry times. The container of a failed task or a removed
    /// service may still be finishing requests, and its peers must see its connections close.
    past: OrdMap<IpAddr, (OverlayEndpoint, Duration)>,
    /// The addresses of tasks that the leader has given up with their node, and their expiry times.
    lost: OrdMap<IpAddr, (OverlayEndpoint, Duration)>,
    now: Duration,
    gateways: Gateways,
}

impl OverlayTable {
    /// Advances the clock to `now`, measured from an arbitrary epoch, and drops released addresses
    /// that have expired.
    pub fn advance_to(&mut self, now: Duration) {
        self.now = self.now.max(now);
        let now = self.now;

        for addresses in [&mut self.past, &mut self.lost] {
            let over = addresses.iter().filter(|(_, (_, until))| *until <= now).map(|(address, _)| *address);
            for address in over.collect::<Vec<_>>() {
                addresses.remove(&address);
            }
        }
    }

    pub fn follow(&mut self, change: &RouteChange) {
        let tasks = change.tasks();
        let drain = change.before.as_ref().map(|route| route.options.drain).unwrap_or_default();
        let until = self.now.saturating_add(drain).saturating_add(STOP_MAX);
        for task in tasks.iter().filter_map(|task| task.before) {
            for (_, address) in task.endpoints() {
                if self.endpoints.get(&address).is_some_and(|endpoint| endpoint.task == task.task)
                    && let Some(endpoint) = self.endpoints.remove(&address)
                    && self.past.len() < RELEASED_MAX
                {
                    self.past.insert(address, (endpoint, until));
                }
            }
        }
        for task in tasks.iter().filter_map(|task| task.after) {
            for (network, address) in task.endpoints() {
                self.endpoints.insert(address, OverlayEndpoint::of(task, network));
                self.past.remove(&address);
            }
        }
        self.update_lost(change);
        self.update_vips(change);
        self.gateways.follow(change);
    }

    fn update_lost(&mut self, change: &RouteChange) {
        let until = self.now.saturating_add(LOSS_RETENTION);

        // The replacement may take over an address in the same change, so the earlier addresses count too.
        for task in change.tasks().iter().flat_map(|task| task.before.into_iter().chain(task.after)) {
            let is_lost = change.abandons(task);

            for (network, address) in task.endpoints() {
                if is_lost && self.lost.len() < RELEASED_MAX {
                    self.lost.insert(address, (OverlayEndpoint::of(task, network), until));
                } else if !is_lost && self.lost.get(&address).is_some_and(|(it, _)| it.task == task.task) {
                    self.lost.remove(&address);
                }
            }
        }
    }

    /// Returns the lost task that has had `address`. Another task may have that address by now.
    #[must_use]
    pub fn lost_task(&self, address: IpAddr) -> Option<&OverlayEndpoint> {
        self.lost.get(&address).map(|(endpoint, _)| endpoint)
    }

    /// Returns whether `to` is the address of a lost task in the network of `from`, and no other task has
    /// taken it.
    #[must_use]
    pub fn is_lost(&self, from: IpAddr, to: IpAddr) -> bool {
        self.lost_task(to).is_some_and(|lost| {
            self.endpoint(to).is_none_or(|endpoint| endpoint.task == lost.task)
                && self.known(from).is_some_and(|sender| sender.network == lost.network)
        })
    }

    /// Returns whether a task has been lost since `before`.
    #[must_use]
    pub fn has_lost_task_since(&self, before: &Self) -> bool {
        self.lost.iter().any(|(address, (lost, _))| before.lost_task(*address) != Some(lost))
    }

    fn update_vips(&mut self, change: &RouteChange) {
        let mut before = Vec::new();
        for address in change.before.iter().flat_map(|route| &route.networks).flat_map(|net| &net.addresses) {
            let is_ours = |(owner, _): &(RouteOwner, VirtualIp)| {
                change.before.as_ref().is_some_and(|route| route.owner == *owner)
            };
            if self.vips.get(address).is_some_and(is_ours) {
                before.extend(self.vips.remove(address).map(|(_, known)| (*address, known)));
            }
        }
        let Some(after) = &change.after else { return };
        let changes = change.backends();
        for endpoint in &after.networks {
            let network = endpoint.network.id;
            for address in &endpoint.addresses {
                let known = before.iter().find(|(was, known)| was == address && known.network == network);
                let mut backends = known.map(|(_, known)| known.backends.clone()).unwrap_or_default();
                let of = |task: &Arc<Backend>| {
                    let endpoints = task
                        .endpoints()
                        .filter(|(id, ip)| *id == network && ip.is_ipv4() == address.is_ipv4());
                    endpoints.map(|(_, ip)| ip).collect::<Vec<_>>()
                };
                if known.is_some() {
                    for gone in changes.iter().filter_map(|task| task.before).flat_map(of) {
                        backends.remove(&gone);
                    }
                    backends.extend(changes.iter().filter_map(|task| task.after).flat_map(of));
                } else {
                    backends.extend(after.backends.iter().flat_map(of));
                }
                let is_replacing = after.options.is_replacing;
                let prefers_local = after.options.balance == Balance::Local;
                let vip = VirtualIp { network, backends, is_replacing, prefers_local };
                self.vips.insert(*address, (after.owner, vip));
            }
        }
    }

    /// Returns the location of a task address.
    #[must_use]
    pub fn endpoint(&self, address: IpAddr) -> Option<&OverlayEndpoint> {
        self.endpoints.get(&address)
    }

    /// Returns the location of a current or recently released address.
    fn known(&self, address: IpAddr) -> Option<&OverlayEndpoint> {
        self.endpoints.get(&address).or_else(|| self.past.get(&address).map(|(endpoint, _)| endpoint))
    }

    /// Returns the subnets that gateway services route for `network`, if there are any.
    #[must_use]
    pub fn gateway_subnets(&self, network: NetworkId) -> Option<&GatewaySubnets> {
        self.gateways.of(network)
    }

    pub fn vips(&self) -> impl Iterator<Item = (IpAddr, &VirtualIp)> {
        self.vips.iter().map(|(address, (_, of))| (*address, of))
    }

    /// Returns whether `to` is a virtual IP that must no longer forward datagrams to `task`.
    #[must_use]
    pub fn has_left(&self, to: IpAddr, task: IpAddr) -> bool {
        self.vips.get(&to).is_some_and(|(_, of)| !of.backends.contains(&task))
    }

    /// Returns whether any virtual IP has lost a backend since `before`. Removed virtual IPs are
    /// ignored because they no longer forward anything.
    #[must_use]
    pub fn lacks_backend_of(&self, before: &Self) -> bool {
        let left = |(to, (_, was)): (&IpAddr, &(RouteOwner, VirtualIp))| {
            let now = self.vips.get(to).map(|(_, now)| &now.backends);
            now.is_some_and(|now| was.backends.diff(now).any(|change| matches!(change, DiffItem::Remove(..))))
        };
        before.vips.iter().any(left)
    }

    /// Returns all valid packet sources and destinations: current and recently released task
    /// addresses.
    pub fn reachable(&self) -> impl Iterator<Item = (IpAddr, &OverlayEndpoint)> {
        self.endpoints().chain(self.past.iter().map(|(address, (endpoint, _))| (*address, endpoint)))
    }

    /// Returns whether any released or lost addresses are still retained.
    #[must_use]
    pub fn has_released(&self) -> bool {
        !self.past.is_empty() || !self.lost.is_empty()
    }

    /// Returns all current task addresses.
    pub fn endpoints(&self) -> impl Iterator<Item = (IpAddr, &OverlayEndpoint)> {
        self.endpoints.iter().map(|(address, endpoint)| (*address, endpoint))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use shoal_model::{NetworkInfo, Pool, ServiceId, Slot};

    use super::*;
    use crate::mesh::{Options, Reach, Route, RouteNetwork};

    const HERE: NodeId = NodeId::from_u128(1);
    const THERE: NodeId = NodeId::from_u128(2);

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn backend(task: u128, node: NodeId, network: u128, address: &str) -> Backend {
        Backend {
            task: TaskId::from_u128(task),
            node,
            addr: "192.0.2.1:7300".into(),
            slot: Slot::Replica(task.try_into().unwrap()),
            addresses: vec![(NetworkId::from_u128(network), vec![ip(address)])],
            reach: Reach::Up,
        }
    }

    fn route(network: u128, vips: &[&str], backends: Vec<Backend>, others: Vec<Backend>) -> Arc<Route> {
        let pool = Pool::new(format!("10.{network}.0.0/16").parse().unwrap(), None).unwrap();
        let info = NetworkInfo {
            id: NetworkId::from_u128(network),
            name: "n".into(),
            internal: false,
            attachable: false,
            pools: vec![pool],
            kind: Default::default(),
        };
        Arc::new(Route {
            owner: RouteOwner::Service(ServiceId::from_u128(network)),
            name: "web".into(),
            ports: Vec::new(),
            options: Options::default(),
            backends: backends.into(),
            networks: vec![RouteNetwork {
                network: Arc::new(info),
                aliases: Vec::new(),
                addresses: vips.iter().map(|text| ip(text)).collect(),
                gateway_subnets: Vec::new(),
            }],
            others: others.into(),
            stack: None,
            http: Default::default(),
            next_version_field: false,
        })
    }

    fn table(routes: &[Arc<Route>]) -> OverlayTable {
        let mut table = OverlayTable::default();
        for route in routes {
            table.follow(&RouteChange { before: None, after: Some(Arc::clone(route)) });
        }
        table
    }

    #[test]
    fn address_is_lost_only_while_its_task_is_given_up() {
        use Reach::{Abandoned, Down, Up};

        // Each step lists the tasks with one address, and their reach.
        let lost_after = |steps: &[&[(u128, Reach)]]| {
            let (mut table, mut before) = (OverlayTable::default(), None);
            for tasks in steps {
                let task = |&(id, reach)| Backend { reach, ..backend(id, THERE, 1, "10.1.0.3") };
                let (mut backends, others): (Vec<_>, _) =
                    tasks.iter().map(task).partition(|it| it.reach == Up);
                backends.push(backend(9, HERE, 1, "10.1.0.9"));

                let after = Some(route(1, &[], backends, others));
                table.follow(&RouteChange { before: std::mem::replace(&mut before, after.clone()), after });
            }

            let is_reset = table.is_lost(ip("10.1.0.9"), ip("10.1.0.3"));
            let lost = (table.has_lost_task_since(&OverlayTable::default()), is_reset);
            table.advance_to(LOSS_RETENTION);
            assert_eq!(table.lost_task(ip("10.1.0.3")), None);
            lost
        };

        assert_eq!(lost_after(&[&[(1, Up)], &[(1, Down)]]), (false, false), "an interruption");
        assert_eq!(lost_after(&[&[(1, Down)], &[(1, Up)]]), (false, false), "its end");
        assert_eq!(lost_after(&[&[(1, Up)], &[]]), (false, false), "a regular stop");
        assert_eq!(lost_after(&[&[(1, Down)], &[(1, Abandoned)]]), (true, true));
        assert_eq!(lost_after(&[&[(1, Down)], &[]]), (true, true));
        assert_eq!(lost_after(&[&[(1, Abandoned)], &[(1, Up)]]), (false, false), "the node has returned");
        assert_eq!(lost_after(&[&[(1, Down)], &[(2, Up)]]), (true, false), "a stable address has moved");
    }

    #[test]
    fn packet_filter_drops_spoofed_and_cross_network_packets() {
        let one =
            route(1, &[], vec![backend(1, HERE, 1, "10.1.0.1")], vec![backend(2, THERE, 1, "10.1.0.2")]);
        let two = route(2, &[], vec![backend(3, THERE, 2, "10.2.0.3")], vec![]);
        let table = table(&[one, two]);
        let out = |from: &str, to: &str| table.egress(HERE, ip(from), ip(to)).map(|endpoint| endpoint.node);
        assert_eq!(out("10.1.0.1", "10.1.0.2"), Ok(THERE));
        assert_eq!(out("10.1.0.1", "10.1.0.9"), Err(Dropped::Unassigned));
        assert_eq!(out("10.1.0.1", "10.2.0.3"), Err(Dropped::CrossNetwork));
        assert_eq!(out("10.1.0.2", "10.1.0.2"), Err(Dropped::Spoofed));
        assert_eq!(out("192.168.0.1", "10.1.0.2"), Err(Dropped::Spoofed));
        let into = |node, from: &str, to: &str| table.ingress(HERE, node, ip(from), ip(to));
        assert_eq!(into(THERE, "10.1.0.2", "10.1.0.1"), Ok(()));
        assert_eq!(into(NodeId::from_u128(3), "10.1.0.2", "10.1.0.1"), Err(Dropped::Spoofed));
        assert_eq!(into(THERE, "10.2.0.3", "10.1.0.1"), Err(Dropped::CrossNetwork));
        assert_eq!(into(THERE, "10.1.0.2", "10.1.0.2"), Err(Dropped::Elsewhere));
    }

    /// Returns the route of a service that routes `subnet` for network 1.
    fn gateway(service: u128, subnet: &str, backends: Vec<Backend>) -> Arc<Route> {
        let mut gateway = Route::clone(&route(1, &[], backends, vec![]));
        gateway.owner = RouteOwner::Service(ServiceId::from_u128(service));
        gateway.networks[0].gateway_subnets.push(subnet.parse().unwrap());
        Arc::new(gateway)
    }

    #[test]
    fn gateway_routes_its_subnet_until_the_grant_ends() {
        let vpn = gateway(7, "10.63.0.0/24", vec![backend(2, THERE, 1, "10.1.0.2")]);
        let clients = route(1, &[], vec![backend(1, HERE, 1, "10.1.0.1")], vec![]);
        let mut table = table(&[clients, Arc::clone(&vpn)]);
        let (client, remote) = (ip("10.1.0.1"), ip("10.63.0.9"));

        assert_eq!(table.egress(HERE, client, remote).map(|it| it.node), Ok(THERE));
        assert_eq!(table.ingress(THERE, HERE, client, remote), Ok(()));
        assert_eq!(table.egress(THERE, remote, client).map(|it| it.node), Ok(HERE));
        assert_eq!(table.ingress(HERE, THERE, remote, client), Ok(()));
        assert_eq!(table.ingress(HERE, THERE, ip("10.63.1.9"), client), Err(Dropped::Spoofed));

        table.follow(&RouteChange { before: Some(vpn), after: None });
        assert_eq!(table.egress(HERE, client, remote), Err(Dropped::Unassigned));
        assert_eq!(table.ingress(HERE, THERE, remote, client), Err(Dropped::Spoofed));
    }

    #[test]
    fn default_gateway_gains_nothing_inside_the_cluster() {
        let table = table(&[
            route(1, &["10.1.9.9"], vec![backend(1, HERE, 1, "10.1.0.1")], vec![]),
            route(2, &[], vec![backend(3, HERE, 2, "10.2.0.3")], vec![]),
            gateway(7, "0.0.0.0/0", vec![backend(2, THERE, 1, "10.1.0.2")]),
            gateway(8, "10.63.0.0/24", vec![]),
        ]);
        let (client, stranger, remote) = (ip("10.1.0.1"), ip("10.2.0.3"), ip("198.51.100.1"));
        assert_eq!(table.ingress(HERE, THERE, remote, client), Ok(()));

        for address in ["10.1.0.1", "10.1.9.9", "10.2.0.3", "10.2.0.1", "10.63.0.9", "240.0.0.9", "127.0.0.1"]
        {
            assert_eq!(table.ingress(HERE, THERE, ip(address), client), Err(Dropped::Spoofed), "{address}");
            assert!(table.ingress(THERE, HERE, client, ip(address)).is_err(), "{address}");
        }

        assert_eq!(table.ingress(HERE, NodeId::from_u128(3), remote, client), Err(Dropped::Spoofed));
        assert_eq!(table.ingress(HERE, THERE, remote, stranger), Err(Dropped::Spoofed));
        assert_eq!(table.ingress(THERE, HERE, stranger, remote), Err(Dropped::Unassigned));
    }

    #[test]
    fn only_the_proxy_of_the_sending_node_reaches_this_proxy() {
        let tasks = vec![backend(1, HERE, 1, "10.1.0.1"), backend(2, THERE, 1, "10.1.0.2")];
        let table = table(&[route(1, &[], tasks, vec![])]);
        let [here, there, third] =
            [HERE, THERE, NodeId::from_u128(3)].map(|node| IpAddr::from(node.tunnel_address()));
        assert_eq!(table.ingress(HERE, THERE, there, here), Ok(()));
        for (from, to, why) in [
            (third, here, Dropped::Spoofed),
            (here, here, Dropped::Spoofed),
            (ip("10.1.0.2"), here, Dropped::Spoofed),
            (there, ip("10.1.0.1"), Dropped::Spoofed),
            (there, third, Dropped::Spoofed),
            (ip("10.1.0.2"), third, Dropped::Unassigned),
        ] {
            assert_eq!(table.ingress(HERE, THERE, from, to), Err(why), "{from} to {to}");
        }
        assert_eq!(table.egress(HERE, ip("10.1.0.1"), there).err(), Some(Dropped::Unassigned));
    }

    #[test]
    fn virtual_ip_backends_are_updated_when_route_changes() {
        let some = vec![backend(1, HERE, 1, "10.1.0.1"), backend(2, THERE, 1, "10.1.0.2")];
        let before = route(1, &["10.1.9.9"], some.clone(), vec![backend(3, HERE, 1, "10.1.0.3")]);
        let mut table = table(&[Arc::clone(&before)]);
        let behind = |table: &OverlayTable| -> Vec<Vec<IpAddr>> {
            table.vips().map(|(_, behind)| behind.backends.iter().copied().collect()).collect()
        };
        assert_eq!(behind(&table), [[ip("10.1.0.1"), ip("10.1.0.2")]]);
        let earlier = table.clone();
        let after = route(1, &["10.1.9.9"], vec![some[0].clone()], vec![]);
        table.follow(&RouteChange { before: Some(before), after: Some(Arc::clone(&after)) });
        assert_eq!(behind(&table), [[ip("10.1.0.1")]]);
        assert_eq!(table.endpoints().count(), 1);
        // `has_left` is true only for the removed backend, and only if the destination is a virtual
        // IP.
        let left = |to: &str, task: &str| table.has_left(ip(to), ip(task));
        assert!(
            left("10.1.9.9", "10.1.0.2") && !left("10.1.9.9", "10.1.0.1") && !left("10.1.9.8", "10.1.0.2")
        );
        assert!(
            table.lacks_backend_of(&earlier)
                && !earlier.lacks_backend_of(&table)
                && !table.lacks_backend_of(&table)
        );
        table.follow(&RouteChange { before: Some(after), after: None });
        assert_eq!((table.vips().count(), table.endpoints().count()), (0, 0));
    }

    #[test]
    fn released_address_stays_routable_until_it_expires_or_is_reassigned() {
        let one = route(1, &["10.1.9.9"], vec![backend(1, HERE, 1, "10.1.0.1")], vec![]);
        let two = route(2, &[], vec![backend(2, THERE, 1, "10.1.0.2")], vec![]);
        let mut both = table(&[Arc::clone(&one), Arc::clone(&two)]);
        both.advance_to(Duration::from_secs(1_000));
        both.follow(&RouteChange { before: Some(two), after: None });
        assert!(
            both.endpoints().all(|(address, _)| address == ip("10.1.0.1")),
            "expected the stale endpoint to be removed"
        );
        let passes = |table: &OverlayTable| {
            (
                table.egress(HERE, ip("10.1.0.1"), ip("10.1.0.2")).map(|endpoint| endpoint.node),
                table.ingress(HERE, THERE, ip("10.1.0.2"), ip("10.1.0.1")),
            )
        };
        let long = Options::default().drain + STOP_MAX;
        both.advance_to(Duration::from_secs(1_000) + long - Duration::from_millis(1));
        assert_eq!(passes(&both), (Ok(THERE), Ok(())));
        // Reassigning the address to another node overrides the retained entry.
        let mut taken = both.clone();
        let next = route(3, &[], vec![backend(3, NodeId::from_u128(3), 1, "10.1.0.2")], vec![]);
        taken.follow(&RouteChange { before: None, after: Some(next) });
        assert_eq!(passes(&taken), (Ok(NodeId::from_u128(3)), Err(Dropped::Spoofed)));
        both.advance_to(Duration::from_secs(1_000) + long);
        assert_eq!(passes(&both), (Err(Dropped::Unassigned), Err(Dropped::Spoofed)));
        assert!(!both.has_released() && both.reachable().all(|(_, endpoint)| endpoint.node == HERE));
    }

    #[test]
    fn removing_old_route_keeps_reassigned_address() {
        let first = route(1, &[], vec![backend(1, HERE, 1, "10.1.0.1")], vec![]);
        let mut table = table(&[Arc::clone(&first)]);
        let mut second = (*route(1, &[], vec![backend(2, THERE, 1, "10.1.0.1")], vec![])).clone();
        second.owner = RouteOwner::Service(ServiceId::from_u128(7));
        table.follow(&RouteChange { before: None, after: Some(Arc::new(second)) });
        table.follow(&RouteChange { before: Some(first), after: None });
        assert_eq!(table.endpoint(ip("10.1.0.1")).map(|endpoint| endpoint.node), Some(THERE));
    }
}
