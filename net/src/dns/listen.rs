//! The DNS server's UDP and TCP listeners, one pair per address.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use socket2::Type;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{timeout, timeout_at};

use super::forward::{forward, read_message, write_message};
use super::stats::{AddressStats, count};
use super::{ListenAddress, Shared, Step, Transport};
use crate::handover::{self, Inheritable};
use crate::host::bind::{bind_tcp, socket};
use crate::host::namespace::{Namespace, inside};

/// Pause after a failed accept or receive, so that the loop does not spin.
const PAUSE: Duration = Duration::from_millis(50);
/// Receive buffer size for UDP queries. Longer ones are truncated and treated as malformed.
const UDP_QUERY_BYTES_MAX: usize = 4096;
/// How long queries wait for the first name table. Without the table, cluster
/// names would be forwarded and reported as missing.
const TABLE_TIMEOUT: Duration = Duration::from_secs(2);

/// The UDP and TCP sockets of one address.
pub(super) type Sockets = (Inheritable<UdpSocket>, Inheritable<TcpListener>);

struct ActiveListener {
    listen_address: ListenAddress,
    task: AbortHandle,
    error: Arc<Mutex<String>>,
}

/// The listeners on the host and at gateways.
pub(super) struct Listeners {
    /// `None` after shutdown.
    handle: Option<Handle>,
    /// The namespace of the gateways.
    overlay: Option<Namespace>,
    at: BTreeMap<SocketAddr, ActiveListener>,
}

impl Listeners {
    pub(super) fn new(handle: Handle, overlay: Option<Namespace>) -> Self {
        Self { handle: Some(handle), overlay, at: BTreeMap::new() }
    }

    /// Starts and stops listeners, so that exactly the `wanted` addresses are served.
    pub(super) fn follow(&mut self, shared: &Arc<Shared>, wanted: BTreeMap<SocketAddr, ListenAddress>) {
        let is_obsolete = |at: &SocketAddr, it: &mut ActiveListener| {
            wanted.get(at).is_none_or(|wanted| wanted.network() != it.listen_address.network())
        };
        self.at.extract_if(.., is_obsolete).for_each(|(_, listening)| listening.task.abort());
        let Some(handle) = &self.handle else { return };
        for (at, listen_address) in wanted {
            let namespace = listen_address.network().and_then(|_| self.overlay.clone());
            if listen_address.network().is_some() && namespace.is_none() {
                continue;
            }
            self.at.entry(at).or_insert_with(|| {
                let error = Arc::<Mutex<String>>::default();
                let (shared, address, status) =
                    (Arc::clone(shared), listen_address.clone(), Arc::clone(&error));
                let task = handle.spawn(async move {
                    let sockets = bind_with_retry(at, namespace.as_ref(), &status).await;
                    serve_sockets(shared, address, sockets).await;
                });
                ActiveListener { listen_address, task: task.abort_handle(), error }
            });
        }
    }

    /// Returns the status of the address for outside clients. No other program can use a gateway.
    pub(super) fn stats(&self) -> Vec<AddressStats> {
        let outside = self.at.iter().filter(|(_, it)| matches!(it.listen_address, ListenAddress::Outside(_)));
        outside.map(|(at, it)| AddressStats { address: at.ip(), error: it.error.lock().clone() }).collect()
    }

    /// Stops all listeners permanently.
    pub(super) fn end(&mut self) {
        self.handle = None;
        std::mem::take(&mut self.at).values().for_each(|listening| listening.task.abort());
    }
}

pub(super) async fn serve_sockets(shared: Arc<Shared>, listen_address: ListenAddress, sockets: Sockets) {
    let _ = timeout_at(shared.started_at + TABLE_TIMEOUT, until_set(&mut shared.has_table.subscribe())).await;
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
async fn bind_with_retry(at: SocketAddr, namespace: Option<&Namespace>, error: &Mutex<String>) -> Sockets {
    let describe = |cause: &io::Error, retry_in: Duration| {
        tracing::warn!(%at, error = %cause, ?retry_in, "failed to bind DNS listener");
        format!("{at}: {cause}")
    };
    let bind = || {
        let udp = handover::open(&format!("udp {at}"), || bind_udp(at))?;
        Ok((udp, handover::tcp_listener(at, bind_tcp)?))
    };
    crate::host::bind::bind_with_retry(error, || inside(namespace, bind), describe).await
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

    let mut scope = JoinSet::new();
    let mut closing = shared.closing.subscribe();
    let mut closes = pin!(until_set(&mut closing));
    loop {
        while scope.try_join_next().is_some() {}
        let received = tokio::select! {
            biased;
            () = &mut closes => break,
            readable = socket.readable() => readable,
        };
        // The buffer is not part of the future, of which every container has one.
        let received = received.and_then(|()| {
            let mut buffer = [0; UDP_QUERY_BYTES_MAX];
            let (length, from) = socket.try_recv_from(&mut buffer)?;
            Ok((shared.take(listen_address, &buffer[..length], from, Transport::Udp), from))
        });
        tokio::task::consume_budget().await;
        let (step, from) = match received {
            Ok(received) => received,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
            Err(error) => {
                tracing::debug!( %error, "failed to receive DNS query");
                tokio::time::sleep(PAUSE).await;
                continue;
            }
        };
        match step {
            Step::Drop => {}
            // Drop the response if the send buffer is full, which UDP permits.
            Step::Send(reply) => drop(socket.try_send_to(&reply, from)),
            // Each forwarding task holds a permit, `taken`, which limits how many such tasks run at
            // once.
            Step::Forward(question, taken) => {
                let (shared, socket) = (Arc::clone(shared), Arc::clone(&socket));
                let listen_address = listen_address.clone();
                scope.spawn(async move {
                    let answer = forward(&shared, listen_address.container(), &question).await;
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
                tracing::debug!( %error, "failed to accept DNS connection");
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
            Step::Forward(question, _taken) => forward(shared, listen_address.container(), &question).await,
        };
        timeout(idle, write_message(&mut stream, &answer)).await??;
    }
}
