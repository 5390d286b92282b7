//! The addresses at which the proxy reaches this node's tasks.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use serde::{Deserialize, Serialize};
use shoal_agent::mesh::Route;
use shoal_model::{BoxFuture, TaskId};
use shoal_wire::v1::ConnectRequest;
use socket2::{Socket, Type};
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::new_socket;
use crate::host::namespace::{Namespace, inside};

/// Minimum interval between two background lookups of a task.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(1);

/// Where a task's container can be reached from its host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Location {
    /// The addresses outside of overlay networks, in order of preference.
    pub addresses: Vec<IpAddr>,
    /// The container's main process, if it is visible on the host.
    pub pid: Option<u32>,
}

impl Location {
    /// Returns whether the container is known to have exited. Another one may have its addresses
    /// now.
    fn has_exited(&self) -> bool {
        let pid = self.pid.and_then(|pid| Pid::from_raw(pid.try_into().ok()?));
        pid.is_some_and(|pid| test_kill_process(pid) == Err(Errno::SRCH))
    }
}

/// Finds local containers.
pub trait Addresses: Send + Sync + 'static {
    fn of(&self, task: TaskId) -> BoxFuture<'_, Result<Location, String>>;
}

#[derive(Default)]
struct Entry {
    location: Option<Location>,
    looked_up_at: Option<Instant>,
}

/// The cached locations of local tasks. An entry is only replaced by a successful lookup, because
/// none is possible while the daemon or the engine is down.
pub(super) struct LocalTasks {
    source: Arc<dyn Addresses>,
    known: Mutex<BTreeMap<TaskId, Entry>>,
}

impl LocalTasks {
    pub(super) fn new(source: Arc<dyn Addresses>) -> Self {
        Self { source, known: Mutex::default() }
    }

    fn cached(&self, task: TaskId) -> Option<Location> {
        self.known.lock().get(&task)?.location.clone()
    }

    async fn look_up(&self, task: TaskId) -> Result<Location, String> {
        let location = self.source.of(task).await?;
        self.known.lock().entry(task).or_default().location = Some(location.clone());
        Ok(location)
    }

    pub(super) async fn addresses(&self, task: TaskId) -> Result<Vec<IpAddr>, String> {
        let location = match self.cached(task) {
            Some(location) => location,
            None => self.look_up(task).await?,
        };
        if location.has_exited() {
            Err("the task's container has exited".into())
        } else {
            Ok(location.addresses)
        }
    }

    pub(super) fn has_exited(&self, task: TaskId) -> bool {
        self.cached(task).is_some_and(|location| location.has_exited())
    }

    /// Starts a lookup on `thread` unless the task's location is known.
    pub(super) fn prefetch(self: &Arc<Self>, task: TaskId, thread: &Handle) {
        if self.cached(task).is_none() {
            let _inside = thread.enter();
            self.refresh(task);
        }
    }

    /// Looks up a known task again.
    pub(super) fn relocate(self: &Arc<Self>, task: TaskId) {
        if self.cached(task).is_some() {
            self.refresh(task);
        }
    }

    /// Starts a lookup, unless there was one recently.
    fn refresh(self: &Arc<Self>, task: TaskId) {
        let mut known = self.known.lock();
        let looked_up_at = &mut known.entry(task).or_default().looked_up_at;
        if looked_up_at.is_none_or(|at| at.elapsed() >= LOOKUP_INTERVAL) {
            *looked_up_at = Some(Instant::now());
            let tasks = Arc::clone(self);
            tokio::spawn(async move { tasks.look_up(task).await });
        }
    }

    pub(super) fn retain(&self, is_kept: impl Fn(TaskId) -> bool) {
        self.known.lock().retain(|task, _| is_kept(*task));
    }
}

/// An address of a task, and the namespace in which it is reachable if that is not the host's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) addr: SocketAddr,
    pub(super) namespace: Option<Namespace>,
}

impl Target {
    pub(super) fn socket(&self, kind: Type) -> io::Result<Socket> {
        inside(self.namespace.as_ref(), || new_socket(self.addr, kind))
    }
}

/// The ways to reach a task for one client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Targets {
    /// An address on the path of the task's replies to the client, which can therefore be the
    /// source.
    pub(super) transparent: Option<Target>,
    /// An address to connect to from the proxy's own. IPv4 is preferred, because many programs
    /// listen on nothing else.
    pub(super) direct: Target,
    /// The overlay addresses to try if `direct` refuses a connection. Under Compose, a published port
    /// reaches a server that listens only on the address of its own name.
    pub(super) fallbacks: Vec<Target>,
}

impl Targets {
    /// Chooses among a task's addresses on the host and its overlay addresses in `route`.
    pub(super) fn of(
        on_host: &[IpAddr],
        overlay: Option<&Namespace>,
        route: &Route,
        request: &ConnectRequest,
    ) -> Option<Self> {
        let client = request.client.ip().to_canonical();
        let networks = || route.networks.iter().map(|membership| &membership.network);
        let target = |ip, namespace: Option<&Namespace>| Target {
            addr: SocketAddr::new(ip, request.port),
            namespace: namespace.cloned(),
        };
        // Each target comes with whether the task routes external addresses through it. The gateway
        // bridge usually lacks IPv6, so the driver adds IPv6 routes through the overlay.
        let mut all: Vec<_> = on_host.iter().map(|ip| (target(*ip, None), true)).collect();
        let mut fallbacks = Vec::new();
        for (id, ip) in
            route.task(request.task).filter(|_| overlay.is_some()).iter().flat_map(|it| it.endpoints())
        {
            let is_external = networks().any(|network| network.id == id && !network.internal);
            all.push((target(ip, overlay), ip.is_ipv6() && is_external));
            if is_external && route.options.resolves_own_address {
                fallbacks.push(target(ip, overlay));
            }
        }
        let direct = all.iter().find(|(it, _)| it.addr.is_ipv4()).or_else(|| all.first())?.0.clone();
        // The task would look for such a client in its overlay network.
        let is_shadowed = networks().any(|network| network.contains(client));
        all.retain(|(it, is_routed)| *is_routed && !is_shadowed && it.addr.is_ipv4() == client.is_ipv4());
        Some(Self { transparent: all.into_iter().next().map(|(target, _)| target), direct, fallbacks })
    }
}

#[cfg(test)]
mod tests {
    use shoal_agent::mesh::{Backend, Backends, Options, Reach, RouteNetwork, RouteOwner};
    use shoal_model::{Network, NetworkInfo, NodeId, Pool, Protocol, ServiceId, Slot};

    use super::*;

    const TASK: TaskId = TaskId::from_u128(1);

    fn ips(texts: &[&str]) -> Vec<IpAddr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    /// Builds a route whose task has the overlay addresses `10.1.0.3` and `fd00::3`.
    fn route(internal: bool) -> Route {
        let pools =
            ["10.1.0.0/24", "fd00::/64"].map(|subnet| Pool::new(subnet.parse().unwrap(), None).unwrap());
        let network = Arc::new(NetworkInfo { internal, pools: pools.into(), ..Network::default().info() });
        let backend = Backend {
            task: TASK,
            node: NodeId::from_u128(1),
            addr: String::new(),
            slot: Slot::Replica(1),
            addresses: vec![(network.id, ips(&["fd00::3", "10.1.0.3"]))],
            reach: Reach::Up,
        };
        Route {
            owner: RouteOwner::Service(ServiceId::from_u128(1)),
            name: "web".into(),
            ports: Vec::new(),
            options: Options::default(),
            backends: vec![backend].into(),
            networks: vec![RouteNetwork {
                network,
                aliases: Vec::new(),
                addresses: Vec::new(),
                gateway_subnets: Vec::new(),
            }],
            others: Backends::default(),
            stack: None,
            http: Default::default(),
            next_version_field: false,
        }
    }

    fn request(client: &str) -> ConnectRequest {
        let (client, server) =
            (SocketAddr::new(client.parse().unwrap(), 5000), ([192, 0, 2, 1], 8080).into());
        ConnectRequest { task: TASK, port: 80, protocol: Protocol::Tcp, client, server }
    }

    #[test]
    fn client_address_is_used_only_on_the_path_of_the_replies() {
        let overlay = Namespace::current().unwrap();
        let target = |ip: &str| Target {
            addr: SocketAddr::new(ip.parse().unwrap(), 80),
            namespace: ["10.1.0.3", "fd00::3"].contains(&ip).then(|| overlay.clone()),
        };
        let (v4, both): (&[&str], &[&str]) = (&["172.18.0.2"], &["fd18::2", "172.18.0.2"]);
        for (on_host, is_internal, client, transparent, direct) in [
            (v4, false, "192.0.2.7", Some("172.18.0.2"), "172.18.0.2"),
            (v4, false, "::ffff:192.0.2.7", Some("172.18.0.2"), "172.18.0.2"),
            (v4, false, "2001:db8::7", Some("fd00::3"), "172.18.0.2"),
            (both, false, "2001:db8::7", Some("fd18::2"), "172.18.0.2"),
            // These clients have addresses in the task's overlay network.
            (v4, false, "10.1.0.77", None, "172.18.0.2"),
            (both, false, "fd00::77", None, "172.18.0.2"),
            (&[], true, "192.0.2.7", None, "10.1.0.3"),
            (&[], true, "2001:db8::7", None, "10.1.0.3"),
        ] {
            let targets = Targets::of(&ips(on_host), Some(&overlay), &route(is_internal), &request(client));
            let expected = Targets {
                transparent: transparent.map(target),
                direct: target(direct),
                fallbacks: Vec::new(),
            };
            assert_eq!(targets, Some(expected), "{client} to {on_host:?}");
        }
    }

    #[test]
    fn own_addresses_are_fallbacks_unless_their_network_is_internal() {
        let overlay = Namespace::current().unwrap();
        for (is_internal, expected) in [(false, ips(&["fd00::3", "10.1.0.3"])), (true, Vec::new())] {
            let mut route = route(is_internal);
            route.options.resolves_own_address = true;

            let targets =
                Targets::of(&ips(&["172.18.0.2"]), Some(&overlay), &route, &request("192.0.2.7")).unwrap();

            assert_eq!(Vec::from_iter(targets.fallbacks.iter().map(|it| it.addr.ip())), expected);
        }
    }

    #[test]
    fn overlay_addresses_are_unreachable_without_the_namespace() {
        let of = |on_host| Targets::of(&ips(on_host), None, &route(false), &request("2001:db8::7"));
        assert_eq!(of(&[]), None);
        assert_eq!(of(&["172.18.0.2"]).unwrap().transparent, None);
    }
}
