//! Manages the listeners for the published ports in the routing table.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use shoal_agent::mesh::{Route, RouteChange, RouteOwner};
use shoal_model::Protocol;
use shoal_model::labels::addresses_to_bind;
use socket2::SockFilter;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::client::Arrival;
use super::flows::DrainSignal;
use super::port_claims::{self, Claim};
use super::stats::{Port, PortCounters, PortStats, add};
use super::table::{BindAddress, Published, Table};
use super::{Shared, client, udp};
use crate::handover::{self, Inherit, Inheritable};
use crate::own_addresses;

const BACKLOG: u32 = 4096;
/// Delay after a failed accept, such as when out of file descriptors, to avoid a busy loop.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long a closing listener keeps accepting connections whose handshakes are already in
/// progress.
const FINAL_ACCEPT_TIMEOUT: Duration = Duration::from_millis(100);

/// A local address, or `None` for all addresses.
type Address = Option<IpAddr>;

/// The number of open listening sockets for each port.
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

/// The listeners for one bind address: one Tokio task per socket, each with its last bind error.
struct ActiveListener {
    service: RouteOwner,
    tasks: Vec<(JoinHandle<()>, Arc<Mutex<String>>)>,
}

impl ActiveListener {
    fn end(&self) {
        self.tasks.iter().for_each(|(task, _)| task.abort());
    }

    fn errors(&self) -> impl Iterator<Item = String> {
        let errors = self.tasks.iter().map(|(_, error)| error.lock().clone());
        errors.filter(|error| !error.is_empty())
    }
}

/// A published port and its local bind addresses.
struct Row {
    port: Port,
    stats: PortStats,
    bind_addresses: Vec<BindAddress>,
}

/// The listeners for all published ports.
pub(super) struct Listeners {
    threads: Vec<Handle>,
    /// Default bind addresses, for ports that specify none.
    at: Vec<Address>,
    /// This host's addresses, as last read.
    own: Vec<IpAddr>,
    listening: BTreeMap<BindAddress, ActiveListener>,
    rows: Vec<Row>,
    /// Whether the mesh has shut down, so that no new listeners may start.
    closed: bool,
}

impl Listeners {
    pub(super) fn new(threads: Vec<Handle>, at: Vec<IpAddr>) -> Self {
        let at = if at.is_empty() { vec![None] } else { at.into_iter().map(Some).collect() };
        Self { threads, at, own: Vec::new(), listening: BTreeMap::new(), rows: Vec::new(), closed: false }
    }

    /// Returns whether any port is restricted to specific addresses and so depends on the host's
    /// addresses.
    pub(super) fn has_address_filters(&self) -> bool {
        self.rows.iter().any(|row| !row.stats.at.is_empty())
    }

    /// Starts and stops listeners to match the ports in `table`.
    pub(super) fn follow(&mut self, shared: &Arc<Shared>, table: &Table) {
        if self.closed {
            return;
        }
        if table.published().any(|(_, _, published)| !published.at.is_empty()) {
            match own_addresses() {
                Ok(own) => self.own = own,
                Err(error) => tracing::warn!(%error, "failed to list host addresses"),
            }
        }
        let rows = rows(table, &self.at, &self.own);
        let wanted: BTreeMap<BindAddress, Port> = rows
            .iter()
            .flat_map(|row| row.bind_addresses.iter().map(|address| (*address, row.port)))
            .collect();
        self.listening.retain(|bind_address, listening| {
            let is_kept = wanted.get(bind_address).is_some_and(|port| port.2 == listening.service);
            if !is_kept {
                listening.end();
            }
            is_kept
        });
        shared.stats.keep(&rows.iter().map(|row| row.port).collect());
        for (bind_address, port) in wanted {
            self.listening.entry(bind_address).or_insert_with(|| {
                let listen = |thread: &Handle| {
                    let (error, counters) = (Arc::default(), shared.stats.port(port));
                    let task = listen(Arc::clone(shared), bind_address, counters, Arc::clone(&error));
                    (thread.spawn(task), error)
                };
                let threads =
                    self.threads.iter().cycle().take(socket_count(bind_address, self.threads.len()));
                ActiveListener { service: port.2, tasks: threads.map(listen).collect() }
            });
        }
        self.rows = rows;
    }

    /// Updates the backend counts after route changes that do not affect ports.
    pub(super) fn apply_task_changes(&mut self, changes: &[RouteChange]) {
        for route in changes.iter().filter_map(|change| change.after.as_ref()) {
            for row in self.rows.iter_mut().filter(|row| row.port.2 == route.owner) {
                row.stats.backends = route.backends.len();
            }
        }
    }

    /// Stops accepting TCP clients. Returns handles that finish once the pending connections have
    /// been accepted. UDP flows continue until [`clear`](Self::clear).
    pub(super) fn close(&mut self, shared: &Shared) -> Vec<JoinHandle<()>> {
        self.closed = true;
        shared.closing.send_replace(true);
        let (ports, datagrams) = std::mem::take(&mut self.listening)
            .into_iter()
            .partition(|(address, _)| address.protocol == Protocol::Tcp);
        let ports: BTreeMap<BindAddress, ActiveListener> = ports;
        self.listening = datagrams;
        ports.into_values().flat_map(|listening| listening.tasks).map(|(task, _)| task).collect()
    }

    /// Returns whether any UDP port is being served.
    pub(super) fn has_udp(&self) -> bool {
        self.listening.keys().any(|address| address.protocol == Protocol::Udp)
    }

    pub(super) fn clear(&mut self) {
        self.closed = true;
        self.rows.clear();
        for (_, listening) in std::mem::take(&mut self.listening) {
            listening.end();
        }
    }

    pub(super) fn stats(&self) -> Vec<(Port, PortStats)> {
        let stats = |row: &Row| {
            let listening = row.bind_addresses.iter().filter_map(|address| self.listening.get(address));
            // Deduplicate, since all threads report the same error for an address.
            let errors: BTreeSet<String> = listening.flat_map(ActiveListener::errors).collect();
            let error = errors.into_iter().collect::<Vec<_>>().join("; ");
            (row.port, PortStats { error, ..row.stats.clone() })
        };
        self.rows.iter().map(stats).collect()
    }
}

/// Returns the number of `SO_REUSEPORT` sockets for a port, across which the kernel balances clients.
/// That is one per thread, unless the previous daemon had more: those sockets also receive clients.
fn socket_count(bind_address: BindAddress, threads: usize) -> usize {
    threads.max(handover::unclaimed(&bind_address.listener_name()))
}

/// Returns whether a change leaves the route's listeners unaffected. That is the case if the name,
/// the ports and, for a container, the node are unchanged.
pub(super) fn affects_only_tasks(change: &RouteChange) -> bool {
    let (Some(before), Some(after)) = (&change.before, &change.after) else { return false };
    let node = |route: &Route| route.container().map(|backend| backend.node);
    before.name == after.name && before.ports == after.ports && node(before) == node(after)
}

/// Returns the published ports in `table` with their local bind addresses.
fn rows(table: &Table, at: &[Address], own: &[IpAddr]) -> Vec<Row> {
    let row = |(protocol, number, published): (Protocol, u16, &Published)| {
        let addresses = if published.at.is_empty() {
            at.to_vec()
        } else {
            addresses_to_bind(&published.at, own).into_iter().map(Some).collect()
        };
        let route = &published.route;
        let all = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
        let named = |address: &Address| address.map_or_else(|| all.to_vec(), |address| vec![address]);
        let stats = PortStats {
            service: route.name.clone(),
            protocol,
            published: number,
            target: published.target,
            at: published.at.clone(),
            here: addresses.iter().flat_map(named).collect(),
            backends: route.backends.len(),
            ..PortStats::default()
        };
        let bind_addresses =
            addresses.into_iter().map(|address| BindAddress { protocol, number, address }).collect();
        Row { port: (protocol, number, route.owner), stats, bind_addresses }
    };
    table.published().map(row).collect()
}

async fn listen(
    shared: Arc<Shared>,
    bind_address: BindAddress,
    counters: Arc<PortCounters>,
    error: Arc<Mutex<String>>,
) {
    let open = || shared.open_ports.open(bind_address.protocol, bind_address.number);
    match bind_address.protocol {
        Protocol::Tcp => {
            let mut closing = shared.closing.subscribe();
            tokio::select! {
                biased;
                () = closes(&mut closing) => {}
                (listener, _claim) = bind_with_retry(bind_address, &error, bind) => {
                    let _open = open();
                    accept(&shared, bind_address, &counters, &listener, closing).await;
                }
            }
        }
        Protocol::Udp => {
            let (socket, _claim) = bind_with_retry(bind_address, &error, udp::Socket::bind).await;
            let _open = open();
            udp::serve(Arc::clone(&shared), bind_address, counters, socket).await;
        }
        Protocol::Sctp => {
            *error.lock() = "the routing mesh does not support SCTP".into();
        }
    }
}

/// Inherits a port from the previous daemon, or binds it, retrying with backoff until it succeeds.
async fn bind_with_retry<T: Inherit>(
    bind_address: BindAddress,
    error: &Mutex<String>,
    bind: impl Fn(Address, u16) -> io::Result<T>,
) -> (Inheritable<T>, Arc<Claim>) {
    let BindAddress { protocol, number: port, address: at } = bind_address;
    let address = at.map_or_else(|| "this host".to_owned(), |at| at.to_string());
    let describe = |cause: &io::Error, retry_in: Duration| {
        tracing::warn!(port, error = %cause, ?retry_in, "failed to listen on published port");
        format!("port {port} of {address}: {cause}")
    };
    let create = |is_own: bool| {
        if !is_own {
            on_all(at, |ip, only_v6| port_claims::probe(protocol, ip, port, only_v6))?;
        }
        bind(at, port)
    };
    let name = bind_address.listener_name();
    let open = || port_claims::open((protocol, port), |is_own| handover::open(&name, || create(is_own)));
    crate::host::bind::bind_with_retry(error, open, describe).await
}

/// Accepts clients until the mesh shuts down.
async fn accept(
    shared: &Arc<Shared>,
    bind_address: BindAddress,
    counters: &Arc<PortCounters>,
    listener: &TcpListener,
    mut closing: watch::Receiver<bool>,
) {
    let serve = |stream: TcpStream, from: SocketAddr, arrival: Arrival| {
        add(&counters.accepted, 1);
        // Take the permit before spawning the client's handler. Shutdown waits for all permits to be
        // released, so it would miss a client that did not hold a permit yet.
        let Some(permit) = shared.permits.connection(from.ip().into()) else {
            add(&counters.refused, 1);
            return client::reset(&stream);
        };
        let client = client::Client { stream, from, arrival, permit };
        tokio::spawn(client::serve(Arc::clone(shared), bind_address, Arc::clone(counters), client));
    };
    for arrival in [Arrival::New, Arrival::KeptAlive] {
        let name = arrival.handover_name(bind_address);
        while let Some(stream) = handover::claim::<TcpStream>(&name) {
            if let Ok(from) = stream.peer_addr() {
                serve(stream, from, arrival);
            }
            // Let the other threads take their share.
            tokio::task::yield_now().await;
        }
    }
    let accept_one = async || match listener.accept().await {
        Ok((stream, from)) => serve(stream, from, Arrival::New),
        Err(error) => {
            tracing::debug!(port = bind_address.number, %error, "failed to accept connection");
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
        }
    };
    // Create the shutdown future once, to avoid registering a new waiter for each client.
    let mut closes = pin!(closes(&mut closing));
    loop {
        tokio::select! {
            biased;
            () = &mut closes => break,
            () = accept_one() => {}
        }
    }
    if shared.flows.closing() == Some(DrainSignal::Handover) {
        // New clients wait in the accept queue for the next daemon.
        return;
    }
    if let Err(error) = drop_syns(listener) {
        tracing::debug!(port = bind_address.number, %error, "failed to block new connections before closing listener");
    }
    let last = async {
        loop {
            accept_one().await;
        }
    };
    let _ = timeout(FINAL_ACCEPT_TIMEOUT, last).await;
}

/// Resolves when the mesh starts shutting down.
async fn closes(closing: &mut watch::Receiver<bool>) {
    let _ = closing.wait_for(|closing| *closing).await;
}

/// Builds a classic BPF instruction.
pub(super) fn step(code: u32, yes: u8, no: u8, value: u32) -> SockFilter {
    SockFilter::new(u16::try_from(code).unwrap_or_default(), yes, no, value)
}

/// Attaches a filter that drops SYN packets.
///
/// Closing a listener resets connections that have not been accepted, so the accept queue must be
/// emptied first. Dropping SYNs keeps new connections out of that queue. A client whose SYN was
/// dropped retransmits the SYN and is refused once the port is closed.
fn drop_syns(listener: &TcpListener) -> io::Result<()> {
    /// The offset of the TCP flags byte, the mask for SYN and ACK, and the value for a plain SYN.
    const FLAGS: (u32, u32, u32) = (13, 0x12, 0x02);
    socket2::SockRef::from(listener).attach_filter(&[
        step(libc::BPF_LD | libc::BPF_B | libc::BPF_ABS, 0, 0, FLAGS.0),
        step(libc::BPF_ALU | libc::BPF_AND | libc::BPF_K, 0, 0, FLAGS.1),
        step(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 0, 1, FLAGS.2),
        step(libc::BPF_RET | libc::BPF_K, 0, 0, 0),
        step(libc::BPF_RET | libc::BPF_K, 0, 0, u32::MAX),
    ])
}

/// Binds a TCP listener to `at`, or to all IPv4 and IPv6 addresses if it is `None`.
fn bind(at: Address, port: u16) -> io::Result<TcpListener> {
    let on = |ip: IpAddr, only_v6: bool| {
        let socket = if ip.is_ipv6() { TcpSocket::new_v6() } else { TcpSocket::new_v4() }?;
        if only_v6 {
            socket2::SockRef::from(&socket).set_only_v6(true)?;
        }
        socket.set_reuseaddr(true)?;
        socket.set_reuseport(true)?;
        socket.bind((ip, port).into())?;
        let listener = socket.listen(BACKLOG)?;
        client::prepare(&listener)?;
        Ok(listener)
    };
    on_all(at, on)
}

/// Calls `on` with the address to bind and the `IPV6_V6ONLY` flag.
///
/// `None` binds both families, falling back to IPv4 if IPv6 is unavailable. An explicit IPv6
/// address, even `::`, does not accept IPv4.
pub(super) fn on_all<T>(at: Address, on: impl Fn(IpAddr, bool) -> io::Result<T>) -> io::Result<T> {
    match at {
        Some(at) => on(at, at.is_ipv6()),
        None => match on(Ipv6Addr::UNSPECIFIED.into(), false) {
            Err(error) if error.kind() != io::ErrorKind::AddrInUse => on(Ipv4Addr::UNSPECIFIED.into(), false),
            result => result,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn port_is_shared_between_threads_but_not_with_other_programs() {
        let address = Some(Ipv4Addr::LOCALHOST.into());
        let other_program = bind(address, 0).unwrap();
        let number = other_program.local_addr().unwrap().port();
        let (at, error) = (BindAddress { protocol: Protocol::Tcp, number, address }, Mutex::default());
        let listen = || futures_util::FutureExt::now_or_never(bind_with_retry(at, &error, bind));
        assert!(listen().is_none() && error.lock().contains("in use"));
        drop(other_program);
        let threads = [listen(), listen()];
        assert!(threads.iter().all(Option::is_some));
    }

    #[tokio::test]
    async fn every_inherited_socket_gets_a_listener() {
        let address = Some(Ipv4Addr::LOCALHOST.into());
        let port = BindAddress { protocol: Protocol::Tcp, number: 0, address };
        assert_eq!(socket_count(port, 2), 2);
        for _ in 0..3 {
            let socket = bind(address, 0).unwrap().into_std().unwrap();
            handover::inherit_for_test(port.listener_name(), socket.into());
        }
        assert_eq!([2, 4].map(|threads| socket_count(port, threads)), [3, 4]);
    }
}
