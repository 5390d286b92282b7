//! Receives the clients of the published ports in the routing table.
//!
//! With an ingress namespace, the host's rules [capture](super::capture) all ports for a few shared
//! sockets. Otherwise each port has its own socket.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use shoal_agent::mesh::{RouteChange, RouteOwner};
use shoal_model::Protocol;
use shoal_model::labels::addresses_to_bind;
use socket2::{Socket, Type};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

use super::capture::{Capture, INGRESS_LISTENER, LocalPorts, Ports};
use super::client_addresses::set_transparent;
use super::{Host, new_socket, peers};
use crate::handover::{self, Inherit, Inheritable};
use crate::host::addresses::canonical;
use crate::host::conntrack::original_destination;
use crate::host::namespace::inside;
use crate::limits::open_files;
use crate::mesh::datagram_socket::{self, Ends};
use crate::mesh::messages::{Entrance, Event};
use crate::mesh::stats::{Port, PortStats};
use crate::mesh::table::{BindAddress, Published};
use crate::mesh::{NO_SCTP, Presence, client};
use crate::own_addresses;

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
        host: &Arc<Host>,
        listen: impl FnOnce(Arc<Host>, Arc<Mutex<String>>) -> F,
    ) -> Self {
        let error = Arc::default();
        Self { task: host.runtime.spawn(listen(Arc::clone(host), Arc::clone(&error))), error }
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
    pub(super) fn new(host: &Arc<Host>, at: Vec<IpAddr>) -> io::Result<Self> {
        let capture = host.ingress.clone().map(|ingress| {
            listen_for_all(host, Entrance::Forwarded, INGRESS_LISTENER)?;
            let v4 = listen_for_all(host, Entrance::Local, (Ipv4Addr::LOCALHOST, 0).into())?;
            // The kernel may lack IPv6.
            let v6 = listen_for_all(host, Entrance::Local, (Ipv6Addr::LOCALHOST, 0).into()).ok();
            Capture::start(ingress, (v4, v6), host.addr.ip(), Arc::clone(&host.clients))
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
    pub(super) fn follow(&mut self, host: &Arc<Host>) {
        if !*host.informed.borrow() {
            return;
        }
        let table = host.table();
        if table.published().any(|(_, _, published)| !published.at.is_empty()) {
            match own_addresses() {
                Ok(own) => self.own = own,
                Err(error) => tracing::warn!(%error, "failed to list host addresses"),
            }
        }
        self.rows = table.published().map(|published| self.row(host, published)).collect();
        if self.is_retired {
            return;
        }
        // The engine publishes a cluster container's ports on its own node, so that node has no
        // row.
        if self.peers.is_none() && table.has_ports() {
            self.peers = Some(Listener::start(host, peers::listen));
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
                let start = || Listener::start(host, |host, error| listen(host, address, error));
                self.sockets.entry(address).or_insert_with(start);
            }
        }
    }

    fn row(&self, host: &Host, (protocol, number, published): (Protocol, u16, &Published)) -> Row {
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
        let is_open = match host.presence() {
            _ if protocol == Protocol::Sctp => false,
            Presence::Connected | Presence::Away => true,
            Presence::Gone if route.owner == RouteOwner::Ingress => {
                host.table().local_http_targets().any(|task| !host.local_tasks.has_exited(task))
            }
            Presence::Gone => {
                route.backends.iter().any(|it| it.node == host.node && !host.local_tasks.has_exited(it.task))
            }
            Presence::Closing | Presence::Stopped => false,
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

/// Returns the address that a client has used, given the destination that its packets have now.
pub(super) fn destination(entrance: Entrance, protocol: Protocol, (client, local): Ends) -> SocketAddr {
    match (entrance, client, local) {
        (Entrance::Forwarded, SocketAddr::V4(client), SocketAddr::V4(translated)) => {
            original_destination(protocol == Protocol::Tcp, client, translated).unwrap_or(local)
        }
        _ => canonical(local),
    }
}

/// Opens and serves the TCP and UDP sockets to which rules pass the clients of all ports.
fn listen_for_all(host: &Arc<Host>, entrance: Entrance, at: SocketAddr) -> io::Result<LocalPorts> {
    let socket = |kind| {
        let socket = inside(host.namespace_of(entrance), || new_socket(at, kind))?;
        set_transparent(&socket, at).map(|()| socket)
    };
    let _inside = host.runtime.enter();
    let tcp = handover::open(&format!("all tcp {at}"), || listen_on(socket(Type::STREAM)?, at))?;
    let udp = handover::open(&format!("all udp {at}"), || datagram_socket::bind(socket(Type::DGRAM)?, at))?;
    let udp_addr = udp.local_addr()?.as_socket().ok_or(io::ErrorKind::InvalidData)?;
    let ports = LocalPorts { tcp: tcp.local_addr()?.port(), udp: udp_addr.port() };

    let host = Arc::clone(host);
    tokio::spawn(async move {
        tokio::join!(lend(&host, entrance, &udp), accept_clients(&host, entrance, &tcp));
    });
    Ok(ports)
}

/// Serves a port with its own socket.
async fn listen(host: Arc<Host>, bind_address: BindAddress, error: Arc<Mutex<String>>) {
    let open = || host.open_ports.open(bind_address.protocol, bind_address.number);
    if bind_address.protocol == Protocol::Tcp {
        let listener = bind_with_retry(&host, bind_address, &error, Type::STREAM, listen_on).await;
        let (Some(listener), _open) = (listener, open()) else { return };
        accept_clients(&host, Entrance::Bound, &listener).await;
    } else {
        let socket = bind_with_retry(&host, bind_address, &error, Type::DGRAM, datagram_socket::bind).await;
        let (Some(socket), _open) = (socket, open()) else { return };
        lend(&host, Entrance::Bound, &socket).await;
    }
}

/// Inherits or binds a port, retrying with backoff until it succeeds or the proxy retires.
async fn bind_with_retry<T: Inherit>(
    host: &Host,
    BindAddress { protocol, number: port, address }: BindAddress,
    error: &Mutex<String>,
    kind: Type,
    bind: fn(Socket, SocketAddr) -> io::Result<T>,
) -> Option<Inheritable<T>> {
    let place = address.map_or_else(|| "this host".to_owned(), |address| address.to_string());
    let describe = |cause: &io::Error, retry_in: Duration| {
        tracing::warn!(port, error = %cause, ?retry_in, "failed to listen on published port");
        format!("port {port} of {place}: {cause}")
    };
    let bind_to = |ip: IpAddr| {
        let socket = new_socket((ip, port).into(), kind)?;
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
    let name = format!("published {protocol:?} {place} {port}");
    tokio::select! {
        biased;
        () = host.retirement() => None,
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

/// Makes the traffic side close its copy of a UDP socket when it is dropped.
struct Loan<'a> {
    host: &'a Host,
    id: u64,
}

impl Drop for Loan<'_> {
    fn drop(&mut self) {
        // A retired traffic side still has to move its flows to other sockets.
        if !*self.host.retired.borrow() {
            self.host.traffic.notify(Event::UdpClosed { id: self.id });
        }
    }
}

/// Passes a copy of a UDP socket to each traffic side, until the proxy retires.
async fn lend(host: &Host, entrance: Entrance, socket: &Socket) {
    static NEXT_ID: AtomicU64 = AtomicU64::new(0);
    let loan = Loan { host, id: NEXT_ID.fetch_add(1, Ordering::Relaxed) };

    let lend_to_all = async {
        host.informed().await;
        let mut attached = host.traffic.0.subscribe();
        loop {
            let traffic = attached.borrow_and_update().clone();
            if let Some(traffic) = traffic {
                // All copies share this flag, so an earlier traffic side may have cleared it.
                let Ok(copy) = socket.set_nonblocking(true).and_then(|()| socket.try_clone()) else {
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                };
                traffic.notify(Event::UdpOpened { id: loan.id, entrance }, Some(copy.into()));
            }
            let _ = attached.changed().await;
        }
    };
    tokio::select! {
        biased;
        () = host.retirement() => {}
        () = lend_to_all => {}
    }
}

async fn accept_clients(host: &Host, entrance: Entrance, listener: &TcpListener) {
    let describe = |stream: &TcpStream, from: SocketAddr| {
        let server = destination(entrance, Protocol::Tcp, (from, stream.local_addr()?));
        io::Result::Ok(Event::Client { from, server })
    };
    accept(host, listener, describe).await;
}

/// Accepts connections until the proxy retires, and passes them on as fast as the traffic side
/// takes them.
pub(super) async fn accept(
    host: &Host,
    listener: &TcpListener,
    describe: impl Fn(&TcpStream, SocketAddr) -> io::Result<Event>,
) {
    loop {
        let next = async {
            host.informed().await;
            listener.accept().await
        };
        let accepted = tokio::select! {
            biased;
            () = host.retirement() => return,
            accepted = next => accepted,
        };

        match accepted
            .and_then(|(stream, from)| Ok((describe(&stream, canonical(from))?, stream.into_std()?)))
        {
            Ok((event, stream)) => host.traffic.ready().await.notify(event, Some(stream.into())),
            Err(error) => {
                tracing::debug!(%error, "failed to accept connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}
