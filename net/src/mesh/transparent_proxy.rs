//! Preserves client source addresses by connecting to local tasks from transparent sockets.
//!
//! The task's replies are then addressed to a non-local IP. An nftables rule matches the replies to
//! the transparent socket and marks them for local delivery. If the host does not support this, or
//! the task's replies take another route, the mesh connects from the host's own address instead.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use netlink_packet_route::AddressFamily;
use shoal_model::{Protocol, TaskId};
use socket2::{Socket, Type};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout};

use super::client;
use super::stats::add;
use super::upstream::HostPorts;
use crate::host::addresses::{all_addresses, canonical};
use crate::host::rtnetlink::{FAMILIES, Route, Rtnetlink, Target};
use crate::host::tools::run;

/// Packet mark for transparent sockets, also used as the ID of their routing table.
const MARK: u32 = 5301;
const RULES: &str = "shoal_clients";
/// Timeout for connecting to a local task from the client's address. A local task responds within
/// this time or not at all.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(300);
/// How long the choice between the client's and the host's source address is cached for a task.
const SOURCE_CACHE_TTL: Duration = Duration::from_secs(60);
/// Size at which expired entries are pruned from the cache of source address choices.
const SOURCE_CACHE_MAX: usize = 1024;
/// Minimum interval between reloads of this host's addresses.
const ADDRESS_RELOAD_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum interval between reinstalls of the kernel rules.
const REINSTALL_INTERVAL: Duration = Duration::from_secs(5);

/// Source address used when connecting to a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SourceAddress {
    /// The original client's address.
    Client,
    /// This host's address.
    Host,
}

/// Opens transparent sockets and manages the kernel rules that they need.
#[derive(Debug, Default)]
pub(super) struct TransparentProxy {
    ready: Mutex<Arc<OnceCell<bool>>>,
    put_back: tokio::sync::Mutex<Option<Instant>>,
    /// Whether the rules are known to be absent. Starts as `false` because a previous run may have
    /// left them behind.
    is_clean: AtomicBool,
    /// Cached source address to use for each task. Keyed by protocol too, because TCP and UDP
    /// replies may take different routes.
    found: Mutex<BTreeMap<(TaskId, Protocol), (SourceAddress, Instant)>>,
    /// Client and container address pairs of the open UDP flows.
    flows: Mutex<BTreeSet<(SocketAddr, SocketAddr)>>,
    /// This host's addresses and the time they were loaded.
    own: Mutex<Option<(Instant, BTreeSet<IpAddr>)>>,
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
    _endpoints: Endpoints,
}

#[cfg(test)]
impl TransparentSocket {
    /// Wraps an ordinary socket, so that tests need no kernel setup.
    pub(super) fn of(clients: &Arc<TransparentProxy>, socket: UdpSocket) -> Self {
        let ends = (socket.local_addr().unwrap(), socket.peer_addr().unwrap());
        Self { socket, _endpoints: Endpoints(Arc::clone(clients), ends) }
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
/// the local address that the client connected to.
fn fits(client: SocketAddr, server: SocketAddr, container: SocketAddr) -> bool {
    let (client, server) = (client.ip().to_canonical(), server.ip().to_canonical());
    // A client on this host needs no address spoofing, and loopback or unspecified addresses cannot
    // be routed between host and container.
    client != server
        && client.is_ipv4() == container.is_ipv4()
        && ![client, container.ip()].iter().any(|ip| ip.is_loopback() || ip.is_unspecified())
        && !on_same_bridge(client, container.ip())
}

/// Returns whether both addresses are likely on the same bridge. The task would then reply directly
/// to the client, bypassing the proxy.
fn on_same_bridge(client: IpAddr, container: IpAddr) -> bool {
    match (client, container) {
        (IpAddr::V4(a), IpAddr::V4(b)) => a.octets()[..2] == b.octets()[..2],
        (IpAddr::V6(a), IpAddr::V6(b)) => a.octets()[..8] == b.octets()[..8],
        _ => false,
    }
}

impl TransparentProxy {
    /// Connects to a task from the client's address. Returns `None` if that is not possible.
    pub(super) async fn connect(
        &self,
        task: TaskId,
        container: SocketAddr,
        client: SocketAddr,
        server: SocketAddr,
    ) -> Option<TcpStream> {
        if !self.can_use_client_address(task, Protocol::Tcp, container, client, server).await {
            return None;
        }
        let stream = match timeout(RESPONSE_TIMEOUT, open(container, canonical(client))).await {
            Ok(Ok(stream)) => stream,
            // The connect failed outright, so this is not a problem with the return path.
            Ok(Err(_)) => return None,
            Err(_) => {
                tracing::debug!(%task, "task does not respond to the client's source address; using the host's address");
                self.record_source(task, Protocol::Tcp, SourceAddress::Host);
                self.put_back().await;
                return None;
            }
        };
        add(&self.kept, 1);
        Some(stream)
    }

    /// Opens a UDP socket to a task from the client's address. Returns `None` if that is not
    /// possible.
    pub(super) async fn flow(
        self: &Arc<Self>,
        task: TaskId,
        container: SocketAddr,
        client: SocketAddr,
        server: SocketAddr,
    ) -> Option<TransparentSocket> {
        if !self.can_use_client_address(task, Protocol::Udp, container, client, server).await {
            return None;
        }
        let client = canonical(client);
        let ends = (client, container);
        if !self.flows.lock().insert(ends) {
            return None;
        }
        let ends = Endpoints(Arc::clone(self), ends);
        // Failures here are local: another program uses the port, or the client itself is a local
        // program.
        let socket = open_flow(container, client).ok()?;
        add(&self.kept, 1);
        Some(TransparentSocket { socket, _endpoints: ends })
    }

    async fn can_use_client_address(
        &self,
        task: TaskId,
        protocol: Protocol,
        container: SocketAddr,
        client: SocketAddr,
        server: SocketAddr,
    ) -> bool {
        fits(client, server, container)
            && !self.is_own(client.ip().to_canonical())
            && self.found(task, protocol) != Some(SourceAddress::Host)
            && self.is_ready().await
    }

    /// Returns whether `ip` belongs to this host. Clients and other nodes can claim any source
    /// address. Binding to a claimed address that belongs to this host would take ports away from
    /// the host's own programs.
    fn is_own(&self, ip: IpAddr) -> bool {
        let mut own = self.own.lock();
        if own.as_ref().is_none_or(|(read, _)| read.elapsed() >= ADDRESS_RELOAD_INTERVAL) {
            *own = all_addresses().ok().map(|all| (Instant::now(), all));
        }
        own.as_ref().is_none_or(|(_, all)| all.contains(&ip))
    }

    /// Reinstalls the kernel rules in case another program removed them. Rate limited.
    pub(super) async fn put_back(&self) {
        let mut last = self.put_back.lock().await;
        if last.is_some_and(|last| last.elapsed() < REINSTALL_INTERVAL) {
            return;
        }
        self.is_clean.store(false, Ordering::Relaxed);
        let _ = tokio::task::spawn_blocking(prepare).await;
        *last = Some(Instant::now());
    }

    /// Returns whether any UDP flow is using a client's address.
    pub(super) fn has_flows(&self) -> bool {
        !self.flows.lock().is_empty()
    }

    /// Removes the kernel rules. They are reinstalled when a connection next needs them.
    pub(super) async fn remove(&self) {
        let mut last = self.put_back.lock().await;
        *last = None;
        if self.is_clean.swap(true, Ordering::Relaxed) {
            return;
        }
        *self.ready.lock() = Arc::default();
        let _ = tokio::task::spawn_blocking(remove).await;
    }

    #[cfg(test)]
    pub(super) async fn rules_reinstalled(&self) {
        *self.put_back.lock().await = Some(Instant::now() + REINSTALL_INTERVAL * 1000);
    }

    async fn is_ready(&self) -> bool {
        let ready = Arc::clone(&self.ready.lock());
        let prepared = ready.get_or_init(|| async {
            let _changing = self.put_back.lock().await;
            self.is_clean.store(false, Ordering::Relaxed);
            let prepared = tokio::task::spawn_blocking(prepare).await;
            match prepared.map_err(|error| error.to_string()).and_then(|result| result) {
                Ok(()) => true,
                Err(why) => {
                    tracing::info!(
                        why,
                        "cannot preserve client addresses; tasks see the host's address instead"
                    );
                    false
                }
            }
        });
        *prepared.await
    }

    /// Returns the cached source address for a task, unless it has expired.
    pub(super) fn found(&self, task: TaskId, protocol: Protocol) -> Option<SourceAddress> {
        let found = self.found.lock();
        let (source, since) = found.get(&(task, protocol))?;
        (since.elapsed() < SOURCE_CACHE_TTL).then_some(*source)
    }

    pub(super) fn record_source(&self, task: TaskId, protocol: Protocol, source: SourceAddress) {
        let mut found = self.found.lock();
        if found.len() >= SOURCE_CACHE_MAX {
            found.retain(|_, (_, since)| since.elapsed() < SOURCE_CACHE_TTL);
        }
        found.insert((task, protocol), (source, Instant::now()));
    }
}

/// Installs the rules that deliver packets for transparent sockets, and related ICMP messages, to
/// this host. The `ct state` rule enables defragmentation, without which fragments cannot be
/// matched to their socket.
fn prepare() -> Result<(), String> {
    let rules = format!(
        "add table inet {RULES}\ndelete table inet {RULES}\ntable inet {RULES} {{\n  chain whole {{\n    ct state established\n  }}\n  \
         chain prerouting {{\n    type filter hook prerouting priority -150; policy accept;\n    meta l4proto {{ tcp, udp, icmp, \
         ipv6-icmp }} socket transparent 1 meta mark set {MARK}\n  }}\n}}\n"
    );
    run("nft", &["-f", "-"], &rules)?;
    let kernel = Rtnetlink::open().map_err(|error| format!("rtnetlink: {error}"))?;
    for destination in [IpNet::V4(Ipv4Net::default()), IpNet::V6(Ipv6Net::default())] {
        let everything = Route { destination, target: Target::Local };
        let family = everything.family();
        let added =
            kernel.add_rule(family, MARK, Some(MARK)).and_then(|()| kernel.replace_route(&everything, MARK));
        // Ignore IPv6 errors, because the host may not support IPv6.
        if family == AddressFamily::Inet {
            added.map_err(|error| format!("routing table {MARK}: {error}"))?;
        }
    }
    Ok(())
}

/// Removes the rules installed by [`prepare`], including those from a previous run.
fn remove() {
    let _ = run("nft", &["-f", "-"], &format!("add table inet {RULES}\ndelete table inet {RULES}\n"));
    if let Ok(kernel) = Rtnetlink::open() {
        FAMILIES.into_iter().for_each(|family| kernel.clear_table(family, MARK));
    }
}

async fn open(container: SocketAddr, client: SocketAddr) -> io::Result<TcpStream> {
    match open_from(client, container).await {
        // A keep-alive connection can return to a task while its previous socket is still closing.
        Err(error) if matches!(error.kind(), io::ErrorKind::AddrInUse | io::ErrorKind::AddrNotAvailable) => {
            open_from(SocketAddr::new(client.ip(), 0), container).await
        }
        opened => opened,
    }
}

async fn open_from(client: SocketAddr, container: SocketAddr) -> io::Result<TcpStream> {
    let socket = client::socket(client, Type::STREAM)?;
    set_transparent(&socket, client)?;
    socket.set_reuse_address(true)?;
    socket.bind(&client.into())?;
    client::begin(socket, container).await
}

fn open_flow(container: SocketAddr, client: SocketAddr) -> io::Result<UdpSocket> {
    let socket = client::socket(client, Type::DGRAM)?;
    set_transparent(&socket, client)?;
    // A client may have flows to several tasks here.
    socket.set_reuse_address(true)?;
    // The client's port may equal a port that is published on this host.
    socket.set_reuse_port(true)?;
    socket.bind(&client.into())?;
    socket.connect(&container.into())?;
    UdpSocket::from_std(socket.into())
}

/// Sets `IP_TRANSPARENT` so that the socket can bind to a non-local address.
fn set_transparent(socket: &Socket, client: SocketAddr) -> io::Result<()> {
    if client.is_ipv4() { socket.set_ip_transparent_v4(true) } else { socket.set_ip_transparent_v6(true) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_addresses_are_recognized_as_own() {
        let proxy = TransparentProxy::default();
        assert!(proxy.is_own(IpAddr::from([127, 0, 0, 1])) && !proxy.is_own(IpAddr::from([192, 0, 2, 7])));
    }

    #[test]
    fn client_address_is_preserved_only_for_remote_clients() {
        let to = |text: &str| text.parse::<SocketAddr>().unwrap();
        let server = to("10.0.0.1:8080");
        let cases = [
            ("192.0.2.7:5000", "172.17.0.2:80", true),
            ("[::ffff:192.0.2.7]:5000", "172.17.0.2:80", true),
            ("10.0.0.1:5000", "172.17.0.2:80", false),
            ("127.0.0.1:5000", "172.17.0.2:80", false),
            ("192.0.2.7:5000", "127.0.0.1:80", false),
            ("[2001:db8::7]:5000", "172.17.0.2:80", false),
            ("[2001:db8::7]:5000", "[fd00::2]:80", true),
            ("172.17.0.3:5000", "172.17.0.2:80", false),
        ];
        for (client, container, expected) in cases {
            assert_eq!(
                fits(to(client), server, to(container)),
                expected,
                "unexpected result for client {client} and container {container}"
            );
        }
    }
}
