//! Preserves client source addresses by connecting to local tasks from transparent sockets.
//!
//! The task's replies are then addressed to a non-local IP. An nftables rule matches the replies to
//! the transparent socket and marks them for local delivery. If the host does not support this, or
//! the task's replies take another route, the mesh connects from the host's own address instead.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use ipnet::IpNet;
use shoal_model::{Protocol, TaskId};
use shoal_wire::v1::ConnectRequest;
use socket2::{Socket, Type};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, timeout};

use super::client;
use super::local_tasks::Target;
use super::stats::add;
use super::upstream::HostPorts;
use crate::host::addresses::{all_networks, canonical};

/// Timeout for connecting to a local task from the client's address. A local task responds within
/// this time or not at all.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(300);
/// How long the choice between the client's and the host's source address is cached for a task.
const SOURCE_CACHE_TTL: Duration = Duration::from_secs(60);
/// Size at which expired entries are pruned from the cache of source address choices.
const SOURCE_CACHE_MAX: usize = 1024;
/// Minimum interval between reloads of this host's addresses.
const ADDRESS_RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// Source address used when connecting to a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SourceAddress {
    /// The original client's address.
    Client,
    /// This host's address.
    Host,
}

/// A task, a protocol, and whether the client uses IPv4.
pub(super) type Path = (TaskId, Protocol, bool);

/// Opens transparent sockets, and remembers which tasks do not respond to them.
#[derive(Debug, Default)]
pub(super) struct TransparentProxy {
    /// Whether the host has the rules for the replies.
    pub(super) is_ready: AtomicBool,
    /// Cached source address to use for each path. Their replies may take different routes.
    found: Mutex<BTreeMap<Path, (SourceAddress, Instant)>>,
    /// How often the host's rules have been repaired.
    repairs: AtomicU64,
    /// Client and container address pairs of the open UDP flows.
    flows: Mutex<BTreeSet<(SocketAddr, SocketAddr)>>,
    /// This host's addresses and the time they were loaded.
    own: Mutex<Option<(Instant, Vec<IpNet>)>>,
    /// Limits the ephemeral ports used by flows that send from the host's address.
    pub(super) ports: HostPorts,
    /// Number of connections and flows that preserved the client address.
    pub(super) kept: AtomicU64,
}

/// A UDP socket bound to the client's address. Only one such socket may exist per pair of client
/// and container address. If there were two, one of them would receive the replies meant for both.
#[derive(Debug)]
pub(super) struct TransparentSocket {
    pub(super) socket: UdpSocket,
    endpoints: Endpoints,
}

impl TransparentSocket {
    pub(super) const fn task_addr(&self) -> SocketAddr {
        self.endpoints.1.1
    }

    #[cfg(test)]
    /// Wraps an ordinary socket, so that tests need no kernel setup.
    pub(super) fn of(clients: &Arc<TransparentProxy>, socket: UdpSocket) -> Self {
        let ends = (socket.local_addr().unwrap(), socket.peer_addr().unwrap());
        Self { socket, endpoints: Endpoints(Arc::clone(clients), ends) }
    }
}

#[derive(Debug)]
struct Endpoints(Arc<TransparentProxy>, (SocketAddr, SocketAddr));

impl Drop for Endpoints {
    fn drop(&mut self) {
        self.0.flows.lock().remove(&self.1);
    }
}

/// Returns whether the client's address can be used as the source towards `container`. `server` is
/// the address that the client connected to, and `own` has this host's addresses.
fn fits(client: SocketAddr, server: SocketAddr, container: SocketAddr, own: &[IpNet]) -> bool {
    let (client, server) = (client.ip().to_canonical(), server.ip().to_canonical());
    // Clients and other nodes can claim any address, and one of this host's would take ports away from
    // its programs. The task would reply directly to a client on its own bridge.
    let is_local =
        |own: &IpNet| own.addr() == client || own.contains(&client) && own.contains(&container.ip());
    // Loopback or unspecified addresses cannot be routed between host and container.
    client != server
        && client.is_ipv4() == container.is_ipv4()
        && ![client, container.ip()].iter().any(|ip| ip.is_loopback() || ip.is_unspecified())
        && !own.iter().any(is_local)
}

impl TransparentProxy {
    /// Connects to a task from the client's address. Returns `None` if that is not possible.
    pub(super) async fn connect(&self, target: &Target, request: &ConnectRequest) -> Option<TcpStream> {
        if !self.can_use_client_address(target.addr, request) {
            return None;
        }
        let repairs = self.repairs.load(Ordering::Relaxed);
        let stream = match timeout(RESPONSE_TIMEOUT, open(target, canonical(request.client))).await {
            Ok(Ok(stream)) => stream,
            // The connect failed outright, so this is not a problem with the return path.
            Ok(Err(_)) => return None,
            // The cause may be gone already.
            Err(_) if repairs != self.repairs.load(Ordering::Relaxed) => return None,
            Err(_) => {
                tracing::debug!(task = %request.task, "task does not respond to the client's source address; using the host's address");
                self.record_source((request.task, Protocol::Tcp, target.addr.is_ipv4()), SourceAddress::Host);
                return None;
            }
        };
        add(&self.kept, 1);
        Some(stream)
    }

    /// Opens a UDP socket to a task from the client's address. Returns `None` if that is not
    /// possible.
    pub(super) fn flow(
        self: &Arc<Self>,
        target: &Target,
        request: &ConnectRequest,
    ) -> Option<TransparentSocket> {
        let ends = (canonical(request.client), target.addr);
        if !self.can_use_client_address(target.addr, request) || !self.flows.lock().insert(ends) {
            return None;
        }
        let endpoints = Endpoints(Arc::clone(self), ends);
        // Failures here are local: another program uses the port, or the client itself is a local
        // program.
        let socket = open_flow(target, ends.0).ok()?;
        add(&self.kept, 1);
        Some(TransparentSocket { socket, endpoints })
    }

    fn can_use_client_address(&self, container: SocketAddr, request: &ConnectRequest) -> bool {
        let path = (request.task, request.protocol, container.is_ipv4());
        if !self.is_ready.load(Ordering::Relaxed) || self.found(path) == Some(SourceAddress::Host) {
            return false;
        }
        let mut own = self.own.lock();
        if own.as_ref().is_none_or(|(read, _)| read.elapsed() >= ADDRESS_RELOAD_INTERVAL) {
            *own = all_networks().ok().map(|all| (Instant::now(), all));
        }
        own.as_ref().is_some_and(|(_, own)| fits(request.client, request.server, container, own))
    }

    /// Returns the cached source address for a task, unless it has expired.
    pub(super) fn found(&self, path: Path) -> Option<SourceAddress> {
        let found = self.found.lock();
        let (source, since) = found.get(&path)?;
        (since.elapsed() < SOURCE_CACHE_TTL).then_some(*source)
    }

    pub(super) fn record_source(&self, path: Path, source: SourceAddress) {
        let mut found = self.found.lock();
        if found.len() >= SOURCE_CACHE_MAX {
            found.retain(|_, (_, since)| since.elapsed() < SOURCE_CACHE_TTL);
        }
        found.insert(path, (source, Instant::now()));
    }

    /// Tries the clients' addresses again, because the host has been repaired.
    pub(super) fn forget_failures(&self) {
        self.repairs.fetch_add(1, Ordering::Relaxed);
        self.found.lock().retain(|_, (source, _)| *source == SourceAddress::Client);
    }
}

async fn open(container: &Target, client: SocketAddr) -> io::Result<TcpStream> {
    match open_from(client, container).await {
        // A keep-alive connection can return to a task while its previous socket is still closing.
        Err(error) if matches!(error.kind(), io::ErrorKind::AddrInUse | io::ErrorKind::AddrNotAvailable) => {
            open_from(SocketAddr::new(client.ip(), 0), container).await
        }
        opened => opened,
    }
}

async fn open_from(client: SocketAddr, container: &Target) -> io::Result<TcpStream> {
    let socket = container.socket(Type::STREAM)?;
    set_transparent(&socket, client)?;
    socket.set_reuse_address(true)?;
    socket.bind(&client.into())?;
    client::begin(socket, container.addr).await
}

fn open_flow(container: &Target, client: SocketAddr) -> io::Result<UdpSocket> {
    let socket = container.socket(Type::DGRAM)?;
    set_transparent(&socket, client)?;
    // A client may have flows to several tasks here.
    socket.set_reuse_address(true)?;

    socket.bind(&client.into())?;
    socket.connect(&container.addr.into())?;
    UdpSocket::from_std(socket.into())
}

/// Sets `IP_TRANSPARENT` so that the socket can bind to a non-local address.
pub(super) fn set_transparent(socket: &Socket, at: SocketAddr) -> io::Result<()> {
    if at.is_ipv4() { socket.set_ip_transparent_v4(true) } else { socket.set_ip_transparent_v6(true) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_address_is_preserved_only_for_remote_clients() {
        let to = |text: &str| text.parse::<SocketAddr>().unwrap();
        let (server, own) =
            (to("10.0.0.1:8080"), ["172.17.0.1/24", "192.0.2.1/24"].map(|it| it.parse().unwrap()));
        let cases = [
            ("192.0.2.7:5000", "172.17.0.2:80", true),
            ("[::ffff:192.0.2.7]:5000", "172.17.0.2:80", true),
            ("10.0.0.1:5000", "172.17.0.2:80", false),
            ("127.0.0.1:5000", "172.17.0.2:80", false),
            ("192.0.2.7:5000", "127.0.0.1:80", false),
            ("[2001:db8::7]:5000", "172.17.0.2:80", false),
            ("[2001:db8::7]:5000", "[fd00::2]:80", true),
            ("172.17.0.3:5000", "172.17.0.2:80", false),
            ("172.17.1.3:5000", "172.17.0.2:80", true),
            ("192.0.2.1:5000", "172.17.0.2:80", false),
        ];
        for (client, container, expected) in cases {
            assert_eq!(
                fits(to(client), server, to(container), &own),
                expected,
                "unexpected result for client {client} and container {container}"
            );
        }
    }
}
