//! A client's connection to a published port: which task gets it, and what is tried until one takes it.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use shoal_core::mesh::{Backend, Load, Route, RouteOwner, choose};
use shoal_core::model::{Protocol, ServiceId, TaskId};
use shoal_wire::v1::{ConnectRequest, connect_answer};
use shoal_wire::{Kind, codec};
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use super::copy::{self, ByteCounts, Ended, Watch};
use super::flows::Counted;
use super::places::ConnectionPlace;
use super::stats::{PortCounters, add};
use super::table::{BindAddress, Published};
use super::upstream::Upstream;
use super::wake::{self, Sleepers};
use super::{Shared, header};
use crate::transport::{Rx, Tx};
use crate::{CallError, Peer};

/// A task must have taken the connection within this, where there are others.
const CONNECT_MAX: Duration = Duration::from_millis(1_500);
/// The only task that is left is given longer: where its queue is full the system tries again after 1 s, and after 3.
pub(super) const CONNECT_LAST_MAX: Duration = Duration::from_secs(8);
/// Clients of a service without tasks wait so long where no leader can be asked whether one comes.
const LEADERLESS_MAX: Duration = Duration::from_secs(10);
/// Tasks tried for one connection.
const TRIES_MAX: usize = 8;
/// A connection that no task takes waits this long where one is about to: a replacement, if all tasks are draining, or a
/// new task that does not listen yet.
const TAKEOVER_MAX: Duration = Duration::from_secs(3);
/// A task that does not listen yet is tried again after this, and after twice as long each time, up to the second value.
const LISTEN_RETRY: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(250));
const KEEPALIVE: Duration = Duration::from_secs(60);

/// The connection to a task: a socket, or a stream to its node and the bytes that came on it already.
pub(super) enum Destination<L> {
    Local(L),
    Remote(Box<dyn Tx>, Box<dyn Rx>, Bytes),
}

/// A socket to a task of this node.
pub(super) trait Local: Sized + Send {
    const PROTOCOL: Protocol;

    fn connect(
        shared: &Shared,
        addr: SocketAddr,
        route: &Route,
        request: &ConnectRequest,
    ) -> impl Future<Output = io::Result<Self>> + Send;
}

impl Local for TcpStream {
    const PROTOCOL: Protocol = Protocol::Tcp;

    async fn connect(
        shared: &Shared,
        addr: SocketAddr,
        route: &Route,
        request: &ConnectRequest,
    ) -> io::Result<Self> {
        let kept = shared.clients.connect(request.task, addr, request.client, request.server).await;
        let stream = match kept {
            Some(stream) => stream,
            None => begin(socket(addr, Type::STREAM)?, addr).await?,
        };
        // On the same host the kernel reports a dead peer, so no keep-alive is needed.
        stream.set_nodelay(true)?;
        if route.options.proxy_header {
            copy::write_all(&stream, &header::proxy_v2(request.client, request.server)).await?;
        }
        Ok(stream)
    }
}

impl Local for Box<Upstream> {
    const PROTOCOL: Protocol = Protocol::Udp;

    async fn connect(
        shared: &Shared,
        addr: SocketAddr,
        _: &Route,
        request: &ConnectRequest,
    ) -> io::Result<Self> {
        let kept = shared.clients.flow(request.task, addr, request.client, request.server).await;
        Upstream::open(&shared.clients, request.task, addr, kept).await.map(Self::new)
    }
}

/// A non-blocking socket of an address's family.
pub(super) fn socket(addr: SocketAddr, kind: Type) -> io::Result<Socket> {
    Socket::new(Domain::for_address(addr), kind.nonblocking(), None)
}

/// Connect a socket. On the same host the handshake is mostly done when the call returns: then nothing is waited for.
pub(super) async fn begin(socket: Socket, addr: SocketAddr) -> io::Result<TcpStream> {
    if let Err(error) = socket.connect(&addr.into())
        && error.raw_os_error() != Some(libc::EINPROGRESS)
    {
        return Err(error);
    }
    let connected = socket.peer_addr().is_ok();
    let stream = TcpStream::from_std(socket.into())?;
    if !connected {
        stream.writable().await?;
        if let Some(error) = stream.take_error()? {
            return Err(error);
        }
    }
    Ok(stream)
}

/// Why a task did not take a connection.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Refused {
    /// It is about to stop.
    Draining,
    /// It does not answer.
    Failed(String),
    /// Its node does not answer.
    Silent(String),
}

/// Set options on a listening socket: all that it accepts inherit them.
pub(super) fn prepare(listener: &TcpListener) -> io::Result<()> {
    let socket = socket2::SockRef::from(listener);
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(&socket2::TcpKeepalive::new().with_time(KEEPALIVE))
}

/// Close at once, with a reset: the client sees a refusal, not an empty answer.
pub(super) fn reset(stream: &TcpStream) {
    let _ = socket2::SockRef::from(stream).set_linger(Some(Duration::ZERO));
}

/// An accepted client.
pub(super) struct Client {
    pub(super) stream: TcpStream,
    pub(super) from: SocketAddr,
    /// Counts it among the connections that may be open at once.
    pub(super) place: ConnectionPlace,
}

/// Serve a client's connection to its end, or until another client needs its place.
pub(super) async fn serve(
    shared: Arc<Shared>,
    bind_address: BindAddress,
    counters: Arc<PortCounters>,
    client: Client,
) {
    let Client { stream, from, mut place } = client;
    tokio::select! {
        biased;
        () = relay(shared, bind_address, counters, stream, from) => {}
        () = place.evicted() => {}
    }
}

async fn relay(
    shared: Arc<Shared>,
    bind_address: BindAddress,
    counters: Arc<PortCounters>,
    mut stream: TcpStream,
    from: SocketAddr,
) {
    let server =
        stream.local_addr().unwrap_or_else(|_| SocketAddr::from(([0, 0, 0, 0], bind_address.number)));
    let bytes = ByteCounts { there: &counters.bytes_in, back: &counters.bytes_out };
    let _open = Open::new(&counters);
    let watch = Watch::of(Arc::clone(&counters));
    let is_relieved = |counted: &Counted| {
        shared.table().at(bind_address).is_some_and(|port| counted.is_relieved(&port.route.backends))
    };
    let mut is_new = true;
    loop {
        let has_tasks = shared.table().at(bind_address).is_some_and(|port| !port.route.backends.is_empty());
        if !has_tasks && !wake::asks(&stream, is_new).await {
            return;
        }
        is_new = false;
        let began = Instant::now();
        let Some((mut upstream, mut counted)) =
            find::<TcpStream>(&shared, bind_address, &counters, from, server).await
        else {
            add(&counters.refused, 1);
            return reset(&stream);
        };
        counters.connect.record(began.elapsed());
        // A task elsewhere is counted by its own node.
        let task = matches!(upstream, Destination::Local(_)).then(|| shared.stats.task(counted.task()));
        let _open = task.as_deref().map(Open::new);
        watch.count_for(task.clone());
        match copy::client(
            &shared.unread,
            &mut stream,
            &mut upstream,
            &mut counted,
            &watch,
            bytes,
            is_relieved,
        )
        .await
        {
            Ended::Done | Ended::Closed => return,
            Ended::Broken => return reset(&stream),
            Ended::Reusable => add(&counters.moved, 1),
        }
    }
}

/// Counts a connection as open.
pub(super) struct Open<'a>(&'a PortCounters);

impl<'a> Open<'a> {
    pub(super) fn new(counters: &'a PortCounters) -> Self {
        add(&counters.open, 1);
        Self(counters)
    }
}

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::Relaxed);
    }
}

/// What a connection that no task takes may still wait for.
struct Patience {
    begun: Instant,
    until: Instant,
    /// The service slept, and its first task is awaited.
    held: bool,
    /// A task is draining: new routes will name its replacement any moment.
    draining: bool,
    /// Tasks that were tried, and started so lately that they may not listen yet.
    young: Vec<TaskId>,
    /// They are asked again after this.
    pause: Duration,
}

impl Patience {
    fn new() -> Self {
        let begun = Instant::now();
        Self {
            begun,
            until: begun + TAKEOVER_MAX,
            held: false,
            draining: false,
            young: Vec::new(),
            pause: LISTEN_RETRY.0,
        }
    }

    /// The service has no task that takes traffic. Returns true once it may have one; false if the leader starts none, or not in time.
    async fn wait_for_first(
        &mut self,
        changed: &mut watch::Receiver<u64>,
        sleepers: &Sleepers,
        service: ServiceId,
    ) -> bool {
        let Some(hold) = sleepers.hold(service, LEADERLESS_MAX).await else { return false };
        (self.held, self.until) = (true, self.until.max(self.begun + hold));
        let _ = timeout_at(self.until.min(Instant::now() + wake::ASK_EVERY), changed.changed()).await;
        Instant::now() < self.until
    }

    /// Returns true once another try may succeed; false if there is nothing to wait for, or no more time. Removes tasks
    /// that may listen by then from `tried`.
    async fn wait(&mut self, changed: &mut watch::Receiver<u64>, tried: &mut Vec<TaskId>) -> bool {
        let again_at = match (self.young.is_empty(), self.draining) {
            (true, false) => return false,
            (true, true) => self.until,
            (false, _) => self.until.min(Instant::now() + self.pause),
        };
        let _ = timeout_at(again_at, changed.changed()).await;
        tried.retain(|task| !self.young.contains(task));
        self.young.clear();
        self.pause = LISTEN_RETRY.1.min(self.pause * 2);
        Instant::now() < self.until
    }
}

/// Connect to the least loaded task that takes the connection; none if no task does.
pub(super) async fn find<L: Local>(
    shared: &Arc<Shared>,
    bind_address: BindAddress,
    counters: &PortCounters,
    client: SocketAddr,
    server: SocketAddr,
) -> Option<(Destination<L>, Counted)> {
    let mut tried: Vec<TaskId> = Vec::new();
    let (mut tries, mut patience) = (0, Patience::new());
    let mut changed = shared.changed.subscribe();
    let turn = counters.accepted.load(Ordering::Relaxed) as usize;
    while tries < TRIES_MAX {
        changed.mark_unchanged();
        let table = shared.table();
        let Published { route, target, .. } = table.at(bind_address)?;
        let load = |backend: &Backend| {
            let (open, failed) = shared.flows.load(backend.task, backend.node);
            Load { open, failed, tried: tried.contains(&backend.task) }
        };
        let Some(backend) = choose(&route.backends, load, shared.node, turn) else {
            let goes_on = match route.owner {
                RouteOwner::Service(service) if route.backends.is_empty() => {
                    patience.wait_for_first(&mut changed, &shared.sleepers, service).await
                }
                _ => false,
            };
            if !goes_on && !patience.wait(&mut changed, &mut tried).await {
                return None;
            }
            continue;
        };
        let request = ConnectRequest {
            task: backend.task,
            port: *target,
            protocol: bind_address.protocol,
            client,
            server,
        };
        // By datagrams nobody notices a full queue.
        let is_last = tried.len() + 1 >= route.backends.len() && bind_address.protocol == Protocol::Tcp;
        let within = if is_last { CONNECT_LAST_MAX } else { CONNECT_MAX };
        match connect(shared, route, backend, &request, within).await {
            Ok(found) => return Some(found),
            Err(Refused::Draining) => patience.draining = true,
            Err(Refused::Failed(why)) => {
                tracing::debug!(task = %backend.task, why, "a task did not take a connection");
                shared.flows.failed(backend.task);
                if patience.held || shared.flows.is_young(backend.task) {
                    patience.young.push(backend.task);
                } else if !shared.flows.is_new(backend.task) {
                    // However many new tasks do not listen yet, the client gets to an old one that does.
                    tries += 1;
                }
            }
            Err(Refused::Silent(why)) => {
                tries += 1;
                tracing::debug!(node = %backend.node, why, "a node did not take a connection");
                shared.flows.silent(backend.node);
            }
        }
        add(&counters.retries, 1);
        tried.push(backend.task);
    }
    None
}

async fn connect<L: Local>(
    shared: &Arc<Shared>,
    route: &Route,
    backend: &Backend,
    request: &ConnectRequest,
    within: Duration,
) -> Result<(Destination<L>, Counted), Refused> {
    let counted = shared.flows.enter(backend.task).map_err(|_| Refused::Draining)?;
    if backend.node == shared.node {
        return Ok((Destination::Local(connect_here(shared, route, request, within).await?), counted));
    }
    let addr =
        backend.addr.parse().map_err(|_| Refused::Silent(format!("{:?} is no address", backend.addr)))?;
    let peer = Peer { node_id: Some(backend.node), addr };
    let body = codec::encode(request).map_err(|error| Refused::Failed(error.to_string()))?;
    let open = async {
        let opened = shared.endpoint.open_raw(&peer, Kind::Connect, body, within).await;
        let (tx, mut rx, mut first) = opened.map_err(|error| match error {
            CallError::NotAllowed(why) | CallError::Refused(why) => Refused::Failed(why),
            other => Refused::Silent(other.to_string()),
        })?;
        if first.is_empty() {
            let read = rx.read().await.map_err(Refused::Silent)?;
            first =
                read.filter(|bytes| !bytes.is_empty()).ok_or_else(|| Refused::Failed("no answer".into()))?;
        }
        shared.flows.answers(backend.node);
        match first.split_to(1)[0] {
            connect_answer::CONNECTED => Ok(Destination::Remote(tx, rx, first)),
            connect_answer::DRAINING => Err(Refused::Draining),
            _ => Err(Refused::Failed("its node could not connect to it".into())),
        }
    };
    let late = |_| Refused::Silent("no answer in time".into());
    Ok((timeout(within, open).await.map_err(late)??, counted))
}

/// Connect to a task of this node.
pub(super) async fn connect_here<L: Local>(
    shared: &Shared,
    route: &Route,
    request: &ConnectRequest,
    within: Duration,
) -> Result<L, Refused> {
    let open = async {
        let ip = shared.address(request.task).await?;
        let addr = SocketAddr::new(ip, request.port);
        if shared.open_ports.lead_back(L::PROTOCOL, addr) {
            return Err(format!("port {} of this host is the published one, and no task's", request.port));
        }
        L::connect(shared, addr, route, request).await.map_err(|error| error.to_string())
    };
    let result = timeout(within, open).await.unwrap_or_else(|_| Err("it does not answer in time".into()));
    let counters = shared.stats.task(request.task);
    add(if result.is_ok() { &counters.accepted } else { &counters.refused }, 1);
    result.map_err(|why| {
        shared.doubt_address(request.task);
        Refused::Failed(why)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: TaskId = TaskId::from_u128(1);
    const TWO: TaskId = TaskId::from_u128(2);

    #[tokio::test(start_paused = true)]
    async fn nothing_is_waited_for_where_nothing_is_to_come() {
        let (_sender, mut changed) = watch::channel(0);
        let (begun, mut tried) = (Instant::now(), vec![ONE]);
        assert!(!Patience::new().wait(&mut changed, &mut tried).await);
        assert_eq!((begun.elapsed(), tried), (Duration::ZERO, vec![ONE]));
    }

    #[tokio::test(start_paused = true)]
    async fn a_replacement_is_waited_for_until_the_routes_change() {
        let (sender, mut changed) = watch::channel(0);
        let (begun, mut tried) = (Instant::now(), vec![ONE]);
        let mut patience = Patience { draining: true, ..Patience::new() };
        sender.send_replace(1);
        assert!(patience.wait(&mut changed, &mut tried).await);
        assert_eq!((begun.elapsed(), &tried), (Duration::ZERO, &vec![ONE]), "the routes had changed already");
        assert!(!patience.wait(&mut changed, &mut tried).await);
        assert_eq!(begun.elapsed(), TAKEOVER_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_that_may_not_listen_yet_is_tried_again_and_again_for_a_while() {
        let (_sender, mut changed) = watch::channel(0);
        let (begun, mut patience, mut times) = (Instant::now(), Patience::new(), 0);
        loop {
            let mut tried = vec![ONE, TWO];
            patience.young.push(TWO);
            let before = Instant::now();
            let goes_on = patience.wait(&mut changed, &mut tried).await;
            assert!(before.elapsed() <= LISTEN_RETRY.1);
            if !goes_on {
                break;
            }
            assert_eq!(tried, [ONE], "it is not asked again");
            times += 1;
        }
        assert_eq!(begun.elapsed(), TAKEOVER_MAX);
        assert!((10..20).contains(&times), "{times} times");
    }
}
