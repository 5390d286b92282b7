//! Receives the clients of the published ports in the routing table.
//!
//! With an ingress namespace, the host's rules [capture](super::capture) all ports for a few shared
//! sockets. Otherwise each port has its own socket.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use shoal_agent::mesh::{Route, RouteChange, RouteOwner};
use shoal_model::Protocol;
use shoal_model::labels::addresses_to_bind;
use socket2::{Socket, Type};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

use super::capture::{Capture, INGRESS_LISTENER, LocalPorts, Ports};
use super::client::{self, Client};
use super::datagram_socket::DatagramSocket;
use super::stats::{Port, PortCounters, PortStats, add};
use super::table::{BindAddress, Published};
use super::transparent_proxy::set_transparent;
use super::{Presence, Shared, ingress, peer, udp};
use crate::handover::{self, Inherit, Inheritable};
use crate::host::addresses::canonical;
use crate::host::conntrack::original_destination;
use crate::host::namespace::{Namespace, inside};
use crate::limits::open_files;
use crate::own_addresses;

pub(super) const NO_SCTP: &str = "the routing mesh does not support SCTP";
const BACKLOG: i32 = 4096;
/// Maximum number of captured ports that are also reserved with a socket, and the maximum number of
/// ports of their service. Port ranges get no sockets.
const RESERVED_MAX: (usize, usize) = (64, 16);
/// Delay after a failed accept, such as when out of file descriptors, to avoid a busy loop.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The ports that have their own socket.
#[derive(Debug, Default)]
pub(super) struct OpenPorts(Mutex<BTreeMap<(Protocol, u16), usize>>);

impl OpenPorts {
    fn open(&self, protocol: Protocol, number: u16) -> OpenPort<'_> {
        *self.0.lock().entry((protocol, number)).or_default() += 1;
        OpenPort { all: self, port: (protocol, number) }
    }

    /// Returns whether connecting to `addr` would loop back into the mesh. This can happen for a
    /// plain-process task, which shares the host's ports.
    pub(super) fn would_loop(&self, protocol: Protocol, addr: SocketAddr) -> bool {
        addr.ip().is_loopback() && self.0.lock().contains_key(&(protocol, addr.port()))
    }
}

/// Guard that counts a listening socket as open.
struct OpenPort<'a> {
    all: &'a OpenPorts,
    port: (Protocol, u16),
}

impl Drop for OpenPort<'_> {
    fn drop(&mut self) {
        let mut open = self.all.0.lock();
        if let Some(sockets) = open.get_mut(&self.port) {
            *sockets -= 1;
        }
        open.retain(|_, sockets| *sockets > 0);
    }
}

/// A task that binds and serves a socket, with its last bind error. Dropping it closes the socket.
struct Listener {
    task: JoinHandle<()>,
    error: Arc<Mutex<String>>,
}

impl Listener {
    fn start<F: Future<Output = ()> + Send + 'static>(
        shared: &Arc<Shared>,
        listen: impl FnOnce(Arc<Shared>, Arc<Mutex<String>>) -> F,
    ) -> Self {
        let error = Arc::default();
        Self { task: shared.threads.next().spawn(listen(Arc::clone(shared), Arc::clone(&error))), error }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A published port and the local addresses on which it is served.
struct Row {
    port: Port,
    stats: PortStats,
    bind_addresses: Vec<BindAddress>,
}

/// The listeners for all published ports.
pub(super) struct Listeners {
    /// Default bind addresses, for ports that specify none.
    at: Vec<IpAddr>,
    /// This host's addresses, as last read.
    own: Vec<IpAddr>,
    capture: Option<Capture>,
    sockets: BTreeMap<BindAddress, Listener>,
    /// The listener for other proxies, which starts with the first port.
    peers: Option<Listener>,
    rows: Vec<Row>,
    is_retired: bool,
}

impl Listeners {
    pub(super) fn new(shared: &Arc<Shared>, at: Vec<IpAddr>, ingress: Option<Namespace>) -> io::Result<Self> {
        let capture = ingress.map(|ingress| {
            listen_for_all(shared, Some(&ingress), INGRESS_LISTENER)?;
            let v4 = listen_for_all(shared, None, (Ipv4Addr::LOCALHOST, 0).into())?;
            // The kernel may lack IPv6.
            let v6 = listen_for_all(shared, None, (Ipv6Addr::LOCALHOST, 0).into()).ok();
            Capture::start(ingress, (v4, v6), shared.addr.ip(), Arc::clone(&shared.clients))
        });
        let (own, sockets, rows) = Default::default();
        Ok(Self { at, own, capture: capture.transpose()?, sockets, peers: None, rows, is_retired: false })
    }

    /// Returns whether any port is restricted to specific addresses and so depends on the host's
    /// addresses.
    pub(super) fn has_address_filters(&self) -> bool {
        self.rows.iter().any(|row| !row.stats.at.is_empty())
    }

    pub(super) fn is_serving(&self) -> bool {
        !self.is_retired && self.rows.iter().any(|row| !row.bind_addresses.is_empty())
    }

    /// Opens and closes ports to match the routing table.
    pub(super) fn follow(&mut self, shared: &Arc<Shared>) {
        if *shared.changed.borrow() == 0 {
            return;
        }
        let table = shared.table();
        if table.published().any(|(_, _, published)| !published.at.is_empty()) {
            match own_addresses() {
                Ok(own) => self.own = own,
                Err(error) => tracing::warn!(%error, "failed to list host addresses"),
            }
        }
        self.rows = table.published().map(|published| self.row(shared, published)).collect();
        shared.stats.keep(&self.rows.iter().map(|row| row.port).collect());
        if self.is_retired {
            return;
        }
        // The engine publishes a cluster container's ports on its own node, so that node has no
        // row.
        if self.peers.is_none() && table.has_ports() {
            self.peers = Some(Listener::start(shared, peer::listen));
        }
        let wanted: BTreeSet<_> = self.rows.iter().flat_map(|row| &row.bind_addresses).copied().collect();
        if let Some(capture) = &self.capture {
            let is_single = |port: &&BindAddress| {
                table.at(**port).is_some_and(|it| it.route.ports.len() <= RESERVED_MAX.1)
            };
            let reserved = wanted.iter().filter(is_single).take(RESERVED_MAX.0).copied().collect();
            return capture.set_ports(Ports { all: wanted, reserved });
        }
        self.sockets.retain(|address, _| wanted.contains(address));
        let limit = open_files::listeners_max();
        for address in wanted {
            if self.sockets.len() < limit {
                let start = || Listener::start(shared, |shared, error| listen(shared, address, error));
                self.sockets.entry(address).or_insert_with(start);
            }
        }
    }

    fn row(&self, shared: &Shared, (protocol, number, published): (Protocol, u16, &Published)) -> Row {
        let addresses: Vec<Option<IpAddr>> = match (&published.at[..], &self.at[..]) {
            ([], []) => vec![None],
            ([], at) => at.iter().copied().map(Some).collect(),
            (at, _) => addresses_to_bind(at, &self.own).into_iter().map(Some).collect(),
        };
        let route = &published.route;
        let all = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
        let named = |address: &Option<IpAddr>| address.map_or_else(|| all.to_vec(), |address| vec![address]);
        let stats = PortStats {
            service: route.name.clone(),
            protocol,
            published: number,
            target: published.target,
            at: published.at.clone(),
            here: addresses.iter().flat_map(named).collect(),
            backends: route.backends.len(),
            error: if protocol == Protocol::Sctp { NO_SCTP.into() } else { String::new() },
            ..PortStats::default()
        };
        // A closed port makes external load balancers and clients use another node.
        let is_open = match shared.presence() {
            _ if protocol == Protocol::Sctp => false,
            Presence::Connected | Presence::Away => true,
            Presence::Gone if route.owner == RouteOwner::Ingress => {
                shared.table().local_http_targets().any(|task| !shared.local_tasks.has_exited(task))
            }
            Presence::Gone => route
                .backends
                .iter()
                .any(|it| it.node == shared.node && !shared.local_tasks.has_exited(it.task)),
            Presence::Stopped => false,
        };
        let addresses = addresses.into_iter().filter(|_| is_open);
        let bind_addresses = addresses.map(|address| BindAddress { protocol, number, address }).collect();
        Row { port: (protocol, number, route.owner), stats, bind_addresses }
    }

    /// Updates the backend counts after route changes that do not affect ports.
    pub(super) fn apply_task_changes(&mut self, changes: &[RouteChange]) {
        for route in
            changes.iter().filter_map(|change| change.after.as_ref()).filter(|it| !it.ports.is_empty())
        {
            for row in self.rows.iter_mut().filter(|row| row.port.2 == route.owner) {
                row.stats.backends = route.backends.len();
            }
        }
    }

    /// Leaves the ports as they are from now on.
    pub(super) fn retire(&mut self) {
        self.is_retired = true;
        self.capture.take().into_iter().for_each(Capture::retire);
    }

    /// Closes all ports, and removes their rules from the host.
    pub(super) fn close(&mut self) {
        self.is_retired = true;
        self.sockets.clear();
        self.capture.take().into_iter().for_each(Capture::remove);
    }

    /// Returns the ports, and a warning that concerns all of them.
    pub(super) fn stats(&self) -> (Vec<(Port, PortStats)>, String) {
        let status = self.capture.as_ref().map(Capture::status);
        let error_of = |address: &BindAddress| match (&status, self.sockets.get(address)) {
            (Some(status), _) => status.error_of(address),
            (None, Some(listener)) => Some(listener.error.lock().clone()).filter(|error| !error.is_empty()),
            (None, None) => Some(format!(
                "too many published ports: this node opens a socket for each, and is limited to {}",
                open_files::listeners_max()
            )),
        };
        let peers =
            self.peers.as_ref().map(|peers| peers.error.lock().clone()).filter(|error| !error.is_empty());
        let stats = |row: &Row| {
            let error =
                row.bind_addresses.iter().find_map(error_of).unwrap_or_else(|| row.stats.error.clone());
            (row.port, PortStats { error, ..row.stats.clone() })
        };
        let warning = peers.or_else(|| status.as_ref()?.warning.map(str::to_owned));
        (self.rows.iter().map(stats).collect(), warning.unwrap_or_default())
    }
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

/// How clients arrive at a socket.
#[derive(Debug, Clone)]
pub(super) enum Entrance {
    /// The socket is bound to the published port.
    Bound,
    /// A rule passes them to the socket unchanged.
    Local,
    /// The host has translated their destination, and forwarded them to this namespace.
    Forwarded(Namespace),
}

impl Entrance {
    pub(super) const fn namespace(&self) -> Option<&Namespace> {
        if let Self::Forwarded(namespace) = self { Some(namespace) } else { None }
    }

    /// Returns the address that a client has used and the counters of its port, given the
    /// destination that its packets have now. Returns `None` if no port is published there.
    pub(super) fn find_port(
        &self,
        shared: &Shared,
        protocol: Protocol,
        (client, local): (SocketAddr, SocketAddr),
    ) -> Option<(SocketAddr, Port, Arc<PortCounters>)> {
        let server = match (self, client, local) {
            (Self::Forwarded(_), SocketAddr::V4(client), SocketAddr::V4(translated)) => {
                original_destination(protocol == Protocol::Tcp, client, translated).unwrap_or(local)
            }
            _ => canonical(local),
        };
        let port =
            (protocol, server.port(), shared.table().at(BindAddress::of(protocol, server))?.route.owner);
        Some((server, port, shared.stats.port(port)))
    }
}

/// Opens and serves the TCP and UDP sockets to which rules pass the clients of all ports.
fn listen_for_all(
    shared: &Arc<Shared>,
    ingress: Option<&Namespace>,
    at: SocketAddr,
) -> io::Result<LocalPorts> {
    let entrance = ingress.cloned().map_or(Entrance::Local, Entrance::Forwarded);
    let socket = |kind| {
        let socket = inside(ingress, || client::socket(at, kind))?;
        set_transparent(&socket, at).map(|()| socket)
    };
    let (thread, shared) = (shared.threads.next(), Arc::clone(shared));
    let _inside = thread.enter();
    let tcp = handover::open(&format!("all tcp {at}"), || listen_on(socket(Type::STREAM)?, at))?;
    let udp = handover::open(&format!("all udp {at}"), || DatagramSocket::bind(socket(Type::DGRAM)?, at))?;
    let ports = LocalPorts { tcp: tcp.local_addr()?.port(), udp: udp.local_addr()?.port() };
    thread.spawn(udp::serve(Arc::clone(&shared), entrance.clone(), udp));
    thread.spawn(async move { accept_clients(&shared, entrance, &tcp).await });
    Ok(ports)
}

/// Serves a port with its own socket.
async fn listen(shared: Arc<Shared>, bind_address: BindAddress, error: Arc<Mutex<String>>) {
    let open = || shared.open_ports.open(bind_address.protocol, bind_address.number);
    if bind_address.protocol == Protocol::Tcp {
        let listener = bind_with_retry(&shared, bind_address, &error, Type::STREAM, listen_on).await;
        let (Some(listener), _open) = (listener, open()) else { return };
        accept_clients(&shared, Entrance::Bound, &listener).await;
    } else {
        let socket = bind_with_retry(&shared, bind_address, &error, Type::DGRAM, DatagramSocket::bind).await;
        let (Some(socket), _open) = (socket, open()) else { return };
        udp::serve(Arc::clone(&shared), Entrance::Bound, socket).await;
    }
}

/// Inherits or binds a port, retrying with backoff until it succeeds or the proxy retires.
async fn bind_with_retry<T: Inherit>(
    shared: &Shared,
    BindAddress { protocol, number: port, address }: BindAddress,
    error: &Mutex<String>,
    kind: Type,
    bind: fn(Socket, SocketAddr) -> io::Result<T>,
) -> Option<Inheritable<T>> {
    let host = address.map_or_else(|| "this host".to_owned(), |address| address.to_string());
    let describe = |cause: &io::Error, retry_in: Duration| {
        tracing::warn!(port, error = %cause, ?retry_in, "failed to listen on published port");
        format!("port {port} of {host}: {cause}")
    };
    let bind_to = |ip: IpAddr| {
        let socket = client::socket((ip, port).into(), kind)?;
        if ip.is_ipv6() {
            // An explicit IPv6 address, even `::`, does not accept IPv4.
            socket.set_only_v6(address.is_some())?;
        }
        bind(socket, (ip, port).into())
    };
    let create = || match bind_to(address.unwrap_or(IpAddr::V6(Ipv6Addr::UNSPECIFIED))) {
        Err(error) if address.is_none() && error.kind() != io::ErrorKind::AddrInUse => {
            bind_to(Ipv4Addr::UNSPECIFIED.into())
        }
        bound => bound,
    };
    let name = format!("published {protocol:?} {host} {port}");
    tokio::select! {
        biased;
        () = shared.retirement() => None,
        bound = crate::bind_with_retry(error, || handover::open(&name, create), describe) => Some(bound),
    }
}

pub(super) fn listen_on(socket: Socket, at: SocketAddr) -> io::Result<TcpListener> {
    socket.set_reuse_address(true)?;
    client::prepare(&socket)?;
    socket.bind(&at.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

async fn accept_clients(shared: &Arc<Shared>, entrance: Entrance, listener: &TcpListener) {
    let serve = |shared: Arc<Shared>, stream: TcpStream, from| {
        let entrance = entrance.clone();
        async move {
            let found = stream
                .local_addr()
                .ok()
                .and_then(|local| entrance.find_port(&shared, Protocol::Tcp, (from, local)));
            let Some((server, (.., owner), counters)) = found else { return client::reset(&stream) };
            add(&counters.accepted, 1);
            let Some(permit) = shared.permits.connection(from.ip().into()) else {
                add(&counters.refused, 1);
                return client::reset(&stream);
            };
            let client = Client { stream, from, server, counters };
            if owner == RouteOwner::Ingress {
                // Boxed, so that the clients of published ports do not reserve its memory.
                return Box::pin(ingress::serve(shared, client, permit)).await;
            }
            client::serve(shared, client, permit).await;
        }
    };
    accept(shared, listener, serve).await;
}

/// Accepts connections until the proxy retires, and spreads them over the traffic threads.
pub(super) async fn accept<F: Future<Output = ()> + Send + 'static>(
    shared: &Arc<Shared>,
    listener: &TcpListener,
    serve: impl Fn(Arc<Shared>, TcpStream, SocketAddr) -> F,
) {
    let accept_one = async || {
        let (stream, from) = listener.accept().await?;
        let (stream, thread) = (stream.into_std()?, shared.threads.next());
        let _inside = thread.enter();
        thread.spawn(serve(Arc::clone(shared), TcpStream::from_std(stream)?, canonical(from)));
        io::Result::Ok(())
    };
    let accept_all = async {
        shared.informed().await;
        loop {
            if let Err(error) = accept_one().await {
                tracing::debug!(%error, "failed to accept connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    };
    tokio::select! {
        biased;
        () = shared.retirement() => {}
        () = accept_all => {}
    }
}
