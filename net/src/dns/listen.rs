//! The DNS server's UDP and TCP listeners, one pair per address.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use shoal_model::NetworkInfo;
use socket2::Type;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;

use super::forward::{forward, read_message, write_message};
use super::stats::{AddressStats, count};
use super::{ListenAddress, Shared, Step, Transport};
use crate::handover::{self, Inheritable};
use crate::host::bind::{bind_tcp, socket};

/// Pause after a failed accept or receive, so that the loop does not spin.
const PAUSE: Duration = Duration::from_millis(50);
/// Receive buffer size for UDP queries. Longer ones are truncated and treated as malformed.
const UDP_QUERY_BYTES_MAX: usize = 4096;
/// How long queries on inherited sockets wait for the first name table. Without the table, cluster
/// names would be forwarded and reported as missing.
const TABLE_TIMEOUT: Duration = Duration::from_secs(2);

/// The UDP and TCP sockets of one address.
pub(super) type Sockets = (Inheritable<UdpSocket>, Inheritable<TcpListener>);

struct ActiveListener {
    listen_address: ListenAddress,
    task: AbortHandle,
    error: Arc<Mutex<String>>,
}

/// The listeners for all served addresses.
pub(super) struct Listeners {
    /// `None` after shutdown.
    handle: Option<Handle>,
    gateway_port: u16,
    outside: Option<(IpAddr, u16)>,
    at: BTreeMap<IpAddr, ActiveListener>,
    consul_addresses: Vec<SocketAddr>,
    consul_tasks: Vec<AbortHandle>,
}

impl Listeners {
    /// `outside` is the address and port for clients outside the cluster's networks.
    pub(super) fn new(
        handle: Handle,
        gateway_port: u16,
        outside: Option<(IpAddr, u16)>,
        consul_addresses: Vec<SocketAddr>,
    ) -> Self {
        let (at, consul_tasks) = Default::default();
        Self { handle: Some(handle), gateway_port, outside, at, consul_addresses, consul_tasks }
    }

    /// Starts or stops the listeners that serve only the `.consul` zone.
    pub(super) fn serve_consul(&mut self, shared: &Arc<Shared>, is_enabled: bool) {
        let Some(handle) = self.handle.as_ref().filter(|_| is_enabled) else {
            return self.consul_tasks.drain(..).for_each(|task| task.abort());
        };
        for at in &self.consul_addresses[self.consul_tasks.len()..] {
            let address =
                ListenAddress { address: at.ip(), network: None, namespace: None, is_consul_only: true };
            let serve = serve(Arc::clone(shared), address, at.port(), Arc::default());
            self.consul_tasks.push(handle.spawn(serve).abort_handle());
        }
    }

    /// Starts and stops listeners so that exactly `gateways` and the outside address are served.
    /// Returns the served addresses.
    pub(super) fn follow(
        &mut self,
        shared: &Arc<Shared>,
        gateways: BTreeMap<IpAddr, Arc<NetworkInfo>>,
    ) -> BTreeSet<IpAddr> {
        let gateways = gateways.into_iter().map(|(address, network)| (address, Some(network)));
        let outside = self.outside.iter().map(|(address, _)| (*address, None));
        let listen_addresses: BTreeMap<IpAddr, Option<Arc<NetworkInfo>>> = gateways.chain(outside).collect();
        self.at.retain(|address, listening| {
            let is_kept = listen_addresses.get(address) == Some(&listening.listen_address.network);
            if !is_kept {
                listening.task.abort();
            }
            is_kept
        });
        let Some(handle) = &self.handle else { return BTreeSet::new() };
        for (address, network) in listen_addresses {
            self.at.entry(address).or_insert_with(|| {
                let port = match (&network, self.outside) {
                    (None, Some((_, port))) => port,
                    _ => self.gateway_port,
                };
                let (listen_address, error) = (
                    ListenAddress { address, network, namespace: None, is_consul_only: false },
                    Arc::default(),
                );
                let serve = serve(Arc::clone(shared), listen_address.clone(), port, Arc::clone(&error));
                ActiveListener { listen_address, task: handle.spawn(serve).abort_handle(), error }
            });
        }
        self.at.keys().copied().collect()
    }

    pub(super) fn stats(&self) -> Vec<AddressStats> {
        let stats = |(address, listening): (&IpAddr, &ActiveListener)| AddressStats {
            address: *address,
            network: listening.listen_address.network.as_ref().map(|network| network.id),
            error: listening.error.lock().clone(),
        };
        self.at.iter().map(stats).collect()
    }

    /// Stops all listeners permanently.
    pub(super) fn end(&mut self) {
        self.handle = None;
        self.consul_tasks.drain(..).for_each(|task| task.abort());
        for (_, listening) in std::mem::take(&mut self.at) {
            listening.task.abort();
        }
    }
}

/// Serves DNS on one address until the task is aborted.
async fn serve(shared: Arc<Shared>, listen_address: ListenAddress, port: u16, error: Arc<Mutex<String>>) {
    let at = SocketAddr::new(listen_address.address, port);
    let sockets = bind_with_retry(at, &error).await;
    serve_sockets(shared, listen_address, sockets).await;
}

pub(super) async fn serve_sockets(shared: Arc<Shared>, listen_address: ListenAddress, sockets: Sockets) {
    if handover::is_resuming() {
        let _ = timeout(TABLE_TIMEOUT, until_set(&mut shared.has_table.subscribe())).await;
    }
    let (datagrams, connections) = sockets;
    let _unfinished = shared.closing.subscribe();
    tokio::join!(
        serve_datagrams(&shared, &listen_address, datagrams),
        serve_connections(&shared, &listen_address, connections)
    );
}

async fn until_set(flag: &mut watch::Receiver<bool>) {
    let _ = flag.wait_for(|is_set| *is_set).await;
}

/// Inherits or binds the sockets for `at`, retrying until it succeeds.
async fn bind_with_retry(at: SocketAddr, error: &Mutex<String>) -> Sockets {
    let describe = |cause: &io::Error, retry_in: Duration| {
        tracing::warn!(%at, error = %cause, ?retry_in, "failed to bind DNS listener");
        format!("{at}: {cause}")
    };
    let bind = || {
        let udp = handover::open(&format!("udp {at}"), || bind_udp(at))?;
        Ok((udp, handover::tcp_listener(at, bind_tcp)?))
    };
    crate::host::bind::bind_with_retry(error, bind, describe).await
}

pub(super) fn bind_udp(at: SocketAddr) -> io::Result<UdpSocket> {
    let socket = socket(at, Type::DGRAM)?;
    socket.bind(&at.into())?;
    UdpSocket::from_std(socket.into())
}

async fn serve_datagrams(
    shared: &Arc<Shared>,
    listen_address: &ListenAddress,
    socket: Inheritable<UdpSocket>,
) {
    let socket = Arc::new(socket);
    let mut buffer = vec![0; UDP_QUERY_BYTES_MAX];
    let mut scope = JoinSet::new();
    let mut closing = shared.closing.subscribe();
    let mut closes = pin!(until_set(&mut closing));
    loop {
        while scope.try_join_next().is_some() {}
        let received = tokio::select! {
            biased;
            () = &mut closes => break,
            received = socket.recv_from(&mut buffer) => received,
        };
        let (length, from) = match received {
            Ok(received) => received,
            Err(error) => {
                tracing::debug!(at = %listen_address.address, %error, "failed to receive DNS query");
                tokio::time::sleep(PAUSE).await;
                continue;
            }
        };
        match shared.take(listen_address, &buffer[..length], from, Transport::Udp) {
            Step::Drop => {}
            // Drop the response if the send buffer is full, which UDP permits.
            Step::Send(reply) => drop(socket.try_send_to(&reply, from)),
            // Each forwarding task holds a permit, `taken`, which limits how many such tasks run at
            // once.
            Step::Forward(question, taken) => {
                let (shared, socket) = (Arc::clone(shared), Arc::clone(&socket));
                let namespace = listen_address.namespace.clone();
                scope.spawn(async move {
                    let answer = forward(&shared, namespace.as_deref(), &question).await;
                    let _ = socket.try_send_to(&answer, from);
                    drop(taken);
                });
            }
        }
    }
    while scope.join_next().await.is_some() {}
}

async fn serve_connections(
    shared: &Arc<Shared>,
    listen_address: &ListenAddress,
    listener: Inheritable<TcpListener>,
) {
    let (mut scope, mut closing) = (JoinSet::new(), shared.closing.subscribe());
    loop {
        while scope.try_join_next().is_some() {}
        let accepted = tokio::select! {
            biased;
            () = until_set(&mut closing) => break,
            accepted = listener.accept() => accepted,
        };
        let (stream, from) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(at = %listen_address.address, %error, "failed to accept DNS connection");
                tokio::time::sleep(PAUSE).await;
                continue;
            }
        };
        let Some(taken) = shared.connections.take_fairly(listen_address.client(from.ip())) else {
            count(&shared.stats.connections_rejected);
            continue;
        };
        let (shared, listen_address) = (Arc::clone(shared), listen_address.clone());
        scope.spawn(async move {
            if let Err(error) = serve_connection(&shared, &listen_address, stream, from).await {
                tracing::debug!(%from, %error, "DNS connection failed");
            }
            drop(taken);
        });
    }
    while scope.join_next().await.is_some() {}
}

/// Serves the queries on a TCP connection sequentially.
async fn serve_connection(
    shared: &Shared,
    listen_address: &ListenAddress,
    mut stream: TcpStream,
    from: SocketAddr,
) -> io::Result<()> {
    let idle = shared.bounds.idle;
    loop {
        let question = timeout(idle, read_message(&mut stream)).await??;
        let answer = match shared.take(listen_address, &question, from, Transport::Tcp) {
            Step::Drop => return Ok(()),
            Step::Send(reply) => reply,
            Step::Forward(question, _taken) => {
                forward(shared, listen_address.namespace.as_deref(), &question).await
            }
        };
        timeout(idle, write_message(&mut stream, &answer)).await??;
    }
}
