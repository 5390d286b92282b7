//! Handles a client connection to a published port: selects a task and retries until one accepts.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use shoal_agent::mesh::{Backend, Load, Route, RouteOwner, SelectionCause, choose};
use shoal_model::{Backoff, Balance, Protocol, ServiceId, TaskId};
use shoal_wire::v1::{ConnectRequest, connect_status};
use shoal_wire::{Kind, codec};
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use super::copy::{self, ByteCounts, Ended, Watch};
use super::flows::{ConnectionGuard, DrainSignal};
use super::permits::ConnectionPermit;
use super::stats::{PortCounters, add};
use super::table::{BindAddress, Published};
use super::upstream::Upstream;
use super::wake::{self, WakeRequests};
use super::{Shared, proxy_protocol};
use crate::handover::Inheritable;
use crate::transport::{Rx, Tx};
use crate::{CallError, Peer};

/// Connect timeout when other tasks are left to try.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Connect timeout for the last remaining task. If the task's accept queue is full, the kernel
/// retransmits the SYN after 1 s and 3 s. This timeout leaves time for both retransmissions.
pub(super) const LAST_CONNECT_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a client waits when its service has no tasks and no leader is available to confirm that
/// a task is starting.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of failed attempts per connection.
const TRIES_MAX: usize = 8;
/// How long a connection waits for a task that is about to become available: the replacement for
/// draining tasks, or a new task that is not listening yet.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a connection waits for a node that is restarting or does not respond, if no other task
/// accepts it. A node that has failed leaves the routes much sooner, which ends the wait.
pub const RESTART_TIMEOUT: Duration = Duration::from_secs(10);
/// Initial and maximum delay of the exponential backoff for a task that is not listening yet.
const LISTEN_RETRY: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(250));
const KEEPALIVE: Duration = Duration::from_secs(60);

/// A connection to a task: a local socket, or a stream to the task's node with the bytes already
/// received.
pub(super) enum Destination<L> {
    Local(L),
    Remote(Box<dyn Tx>, Box<dyn Rx>, Bytes),
}

/// A socket connected to a task on this node.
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
            copy::write_all(&stream, &proxy_protocol::proxy_v2(request.client, request.server)).await?;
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

/// Creates a non-blocking socket for the address family of `addr`.
pub(super) fn socket(addr: SocketAddr, kind: Type) -> io::Result<Socket> {
    Socket::new(Domain::for_address(addr), kind.nonblocking(), None)
}

/// Connects `socket` to `addr`. A local handshake usually completes within the system call, so this
/// rarely needs to wait.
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

/// The reason a task did not accept a connection.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ConnectFailure {
    /// The task is about to stop.
    Draining,
    /// The daemon of the task's node is restarting.
    Restarting,
    /// Connecting to the task failed.
    Failed(String),
    /// The task's node is unreachable.
    Silent(String),
}

/// Sets socket options on a listener, which accepted connections inherit.
pub(super) fn prepare(listener: &TcpListener) -> io::Result<()> {
    let socket = socket2::SockRef::from(listener);
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(&socket2::TcpKeepalive::new().with_time(KEEPALIVE))
}

/// Makes the close send a TCP reset, so that the client sees an error instead of an empty response.
pub(super) fn reset(stream: &TcpStream) {
    let _ = socket2::SockRef::from(stream).set_linger(Some(Duration::ZERO));
}

/// The state in which a client starts to look for a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Arrival {
    /// No task has accepted the client yet, so it may be waiting for a server's greeting.
    New,
    /// The client is idle and has left a task. It wakes a service only with its next request.
    KeptAlive,
}

impl Arrival {
    /// Returns the name under which the next daemon inherits a port's clients in this state.
    pub(super) fn handover_name(self, bind_address: BindAddress) -> String {
        bind_address.handover_name(match self {
            Self::New => "client",
            Self::KeptAlive => "keep-alive",
        })
    }
}

/// An accepted client.
pub(super) struct Client {
    pub(super) stream: TcpStream,
    pub(super) from: SocketAddr,
    pub(super) arrival: Arrival,
    /// The connection's permit from the connection limit.
    pub(super) permit: ConnectionPermit,
}

/// Serves a client connection until it ends or is evicted.
pub(super) async fn serve(
    shared: Arc<Shared>,
    bind_address: BindAddress,
    counters: Arc<PortCounters>,
    client: Client,
) {
    let Client { stream, from, arrival, mut permit } = client;
    tokio::select! {
        biased;
        () = relay(shared, bind_address, counters, stream, from, arrival) => {}
        () = permit.evicted() => {}
    }
}

async fn relay(
    shared: Arc<Shared>,
    bind_address: BindAddress,
    counters: Arc<PortCounters>,
    mut stream: TcpStream,
    from: SocketAddr,
    mut arrival: Arrival,
) {
    let server =
        stream.local_addr().unwrap_or_else(|_| SocketAddr::from(([0, 0, 0, 0], bind_address.number)));
    let bytes = ByteCounts { there: &counters.bytes_in, back: &counters.bytes_out };
    let _open = Open::new(&counters);
    let watch = Watch::of(Arc::clone(&counters));
    let should_migrate = |counted: &ConnectionGuard| {
        let table = shared.table();
        let Some(Published { route, .. }) = table.at(bind_address) else { return false };
        let balance = route.options.balance;
        watch.set_rebalance_each_response(balance == Balance::PerRequest);
        if balance == Balance::PerRequest {
            return route.backends.len() > 1 && counters.rotation.may_move(Instant::now());
        }
        let candidates = route.backends.iter().map(|backend| &**backend);
        counted.should_migrate(
            candidates.filter(|backend| balance != Balance::Local || backend.node == shared.node),
        )
    };
    let mut previous = None;
    loop {
        let has_tasks = shared.table().at(bind_address).is_some_and(|port| {
            watch.set_rebalance_each_response(port.route.options.balance == Balance::PerRequest);
            !port.route.backends.is_empty()
        });
        let connect = async {
            if !has_tasks && !wake::should_wake(&stream, arrival == Arrival::New).await {
                return None;
            }
            let turn = previous.map_or_else(|| counters.rotation.next_turn(), SelectionCause::MovingFrom);
            let started_at = Instant::now();
            let found = find::<TcpStream>(&shared, bind_address, &counters, turn, from, server).await;
            if found.is_some() {
                counters.connect.record(started_at.elapsed());
            } else {
                add(&counters.refused, 1);
                reset(&stream);
            }
            found
        };
        let found = tokio::select! {
            biased;
            found = connect => found,
            () = handover_begins(&shared) => return hand_over(bind_address, &stream, arrival),
        };
        let Some((mut upstream, mut counted)) = found else { return };
        (previous, arrival) = (Some(counted.task()), Arrival::KeptAlive);
        // Traffic to a remote task is counted by that task's node.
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
            should_migrate,
        )
        .await
        {
            Ended::Done | Ended::Closed => return,
            Ended::Broken => return reset(&stream),
            Ended::Reusable if counted.signal() == DrainSignal::Handover => {
                return hand_over(bind_address, &stream, arrival);
            }
            Ended::Reusable => add(&counters.moved, 1),
        }
    }
}

/// Resolves when the daemon starts to pass its sockets to the next one.
async fn handover_begins(shared: &Shared) {
    let _ = shared.closing.subscribe().wait_for(|closing| *closing).await;
    if shared.flows.closing() != Some(DrainSignal::Handover) {
        std::future::pending::<()>().await;
    }
}

/// Passes on a client that has no request in progress.
fn hand_over(bind_address: BindAddress, stream: &TcpStream, arrival: Arrival) {
    if let Err(error) = Inheritable::new(&arrival.handover_name(bind_address), stream) {
        tracing::debug!(%error, "failed to hand over connection");
    }
}

/// Guard that counts a connection as open.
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

/// Retry state of a connection that no task has accepted yet.
struct RetryState {
    started: Instant,
    until: Instant,
    /// Whether the connection is waiting for the first task of a service that has none, such as one
    /// scaled to zero.
    held: bool,
    /// Whether a task was draining or a container has exited, in which case a backend may appear in
    /// the routes soon.
    draining: bool,
    /// Tasks to try again: those that may not be listening yet, and those whose node may be
    /// restarting.
    young: Vec<TaskId>,
    /// Tasks whose node has been restarting or unreachable.
    awaited: BTreeSet<TaskId>,
    /// Delay before retrying the tasks in `young`.
    backoff: Backoff,
}

impl RetryState {
    fn new() -> Self {
        let started = Instant::now();
        Self {
            started,
            until: started + TAKEOVER_TIMEOUT,
            held: false,
            draining: false,
            young: Vec::new(),
            awaited: BTreeSet::new(),
            backoff: LISTEN_RETRY,
        }
    }

    /// Schedules another attempt with a task whose node may be restarting. Returns `false` if the
    /// connection has waited long enough.
    fn await_restart(&mut self, task: TaskId) -> bool {
        self.until = self.until.max(self.started + RESTART_TIMEOUT);
        self.young.push(task);
        self.awaited.insert(task);
        Instant::now() < self.until
    }

    /// Shortens the timeout of a repeated attempt with a restarting node, so that it ends at the
    /// deadline.
    fn limit(&self, task: TaskId, timeout: Duration) -> Duration {
        let remaining = self.until.saturating_duration_since(Instant::now());
        if self.awaited.contains(&task) { timeout.min(remaining) } else { timeout }
    }

    /// Waits for a service without backends to get its first one. Returns `true` to retry, or
    /// `false` if the leader will not start a task or the deadline has passed.
    async fn wait_for_first_backend(
        &mut self,
        changed: &mut watch::Receiver<u64>,
        wake_requests: &WakeRequests,
        service: ServiceId,
    ) -> bool {
        let Some(hold) = wake_requests.hold(service, LEADERLESS_TIMEOUT).await else { return false };
        (self.held, self.until) = (true, self.until.max(self.started + hold));
        let _ = timeout_at(self.until.min(Instant::now() + wake::REQUEST_INTERVAL), changed.changed()).await;
        Instant::now() < self.until
    }

    /// Waits until a retry may succeed, and removes recently started tasks from `tried`. Returns
    /// `false` if there is nothing to wait for or the deadline has passed.
    async fn wait(&mut self, changed: &mut watch::Receiver<u64>, tried: &mut Vec<TaskId>) -> bool {
        let retry_at = match (self.young.is_empty(), self.draining) {
            (true, false) => return false,
            (true, true) => self.until,
            (false, _) => self.until.min(Instant::now() + self.backoff.delay()),
        };
        let _ = timeout_at(retry_at, changed.changed()).await;
        tried.retain(|task| !self.young.contains(task));
        self.young.clear();
        self.backoff.grow();
        Instant::now() < self.until
    }
}

/// Connects to the next task that accepts the connection. Returns `None` if no task does.
pub(super) async fn find<L: Local>(
    shared: &Arc<Shared>,
    bind_address: BindAddress,
    counters: &PortCounters,
    turn: SelectionCause,
    client: SocketAddr,
    server: SocketAddr,
) -> Option<(Destination<L>, ConnectionGuard)> {
    let mut tried: Vec<TaskId> = Vec::new();
    let (mut tries, mut retry) = (0, RetryState::new());
    let mut changed = shared.changed.subscribe();
    while tries < TRIES_MAX {
        changed.mark_unchanged();
        let table = shared.table();
        let Published { route, target, .. } = table.at(bind_address)?;
        let load = |backend: &Backend| {
            let (open, failed) = shared.flows.load(backend.task, backend.node);
            Load { open, failed, tried: tried.contains(&backend.task) }
        };
        let Some(backend) = choose(route, load, shared.node, turn) else {
            let should_continue = match route.owner {
                RouteOwner::Service(service) if route.backends.is_empty() => {
                    retry.wait_for_first_backend(&mut changed, &shared.wake_requests, service).await
                }
                // The container may already have restarted, and its node may not have reported the
                // restart yet. Retry in case the container reappears in the route.
                RouteOwner::Container(_) if route.backends.is_empty() => {
                    retry.draining = true;
                    false
                }
                _ => false,
            };
            if !should_continue && !retry.wait(&mut changed, &mut tried).await {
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
        // UDP has no accept queue, so it does not need the longer timeout.
        let is_last = tried.len() + 1 >= route.backends.len() && bind_address.protocol == Protocol::Tcp;
        let within = if is_last { LAST_CONNECT_TIMEOUT } else { CONNECT_TIMEOUT };
        match connect(shared, route, backend, &request, retry.limit(backend.task, within)).await {
            Ok(found) => return Some(found),
            Err(ConnectFailure::Draining) => retry.draining = true,
            Err(ConnectFailure::Failed(why)) => {
                tracing::debug!(task = %backend.task, why, "failed to connect to task");
                shared.flows.failed(backend.task);
                if retry.held || shared.flows.is_starting(backend.task) {
                    retry.young.push(backend.task);
                } else if !shared.flows.is_new(backend.task) {
                    // Failures of new tasks do not count toward `TRIES_MAX`, so that the client
                    // still gets to try an older task.
                    tries += 1;
                }
            }
            Err(failure @ (ConnectFailure::Silent(_) | ConnectFailure::Restarting)) => {
                tracing::debug!(node = %backend.node, ?failure, "failed to connect to node");
                shared.flows.silent(backend.node);
                if !retry.await_restart(backend.task) {
                    tries += 1;
                }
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
) -> Result<(Destination<L>, ConnectionGuard), ConnectFailure> {
    let counted = shared.flows.enter(backend.task).map_err(|_| ConnectFailure::Draining)?;
    if backend.node == shared.node {
        return Ok((Destination::Local(connect_local(shared, route, request, within).await?), counted));
    }
    let addr = backend
        .addr
        .parse()
        .map_err(|_| ConnectFailure::Silent(format!("invalid address {:?}", backend.addr)))?;
    let peer = Peer { node_id: Some(backend.node), addr };
    let body = codec::encode(request).map_err(|error| ConnectFailure::Failed(error.to_string()))?;
    let open = async {
        let opened = shared.endpoint.open_raw(&peer, Kind::Connect, body, within).await;
        let (tx, mut rx, mut first) = opened.map_err(|error| match error {
            CallError::NotAllowed(why) | CallError::Rejected(why) => ConnectFailure::Failed(why),
            other => ConnectFailure::Silent(other.to_string()),
        })?;
        if first.is_empty() {
            let read = rx.read().await.map_err(ConnectFailure::Silent)?;
            first = read
                .filter(|bytes| !bytes.is_empty())
                .ok_or_else(|| ConnectFailure::Failed("no response".into()))?;
        }
        shared.flows.record_response(backend.node);
        match first.split_to(1)[0] {
            connect_status::CONNECTED => Ok(Destination::Remote(tx, rx, first)),
            connect_status::DRAINING => Err(ConnectFailure::Draining),
            connect_status::RESTARTING => Err(ConnectFailure::Restarting),
            _ => Err(ConnectFailure::Failed("the task's node failed to connect to the task".into())),
        }
    };
    let late = |_| ConnectFailure::Silent("timed out waiting for a response".into());
    Ok((timeout(within, open).await.map_err(late)??, counted))
}

/// Returns the address of a task on this node. A cluster container is reached through the port that
/// its engine publishes, because the container's own address can change with every start.
async fn local_address(
    shared: &Shared,
    route: &Route,
    request: &ConnectRequest,
) -> Result<SocketAddr, String> {
    if !route.is_container() {
        return Ok(SocketAddr::new(shared.address(request.task).await?, request.port));
    }
    let mut ports = route.ports.iter();
    let port = ports.find(|port| (port.protocol, port.target_port) == (request.protocol, request.port));
    let port = port.ok_or("the container does not publish this port")?;
    Ok((Ipv4Addr::LOCALHOST, port.published_port).into())
}

/// Connects to a task on this node.
pub(super) async fn connect_local<L: Local>(
    shared: &Shared,
    route: &Route,
    request: &ConnectRequest,
    within: Duration,
) -> Result<L, ConnectFailure> {
    let open = async {
        let addr = local_address(shared, route, request).await?;
        if shared.open_ports.would_loop(L::PROTOCOL, addr) {
            return Err(format!(
                "port {} on this host is the published port, not a task's port",
                addr.port()
            ));
        }
        L::connect(shared, addr, route, request).await.map_err(|error| error.to_string())
    };
    let result = timeout(within, open).await.unwrap_or_else(|_| Err("connection timed out".into()));
    let counters = shared.stats.task(request.task);
    add(if result.is_ok() { &counters.accepted } else { &counters.refused }, 1);
    result.map_err(|why| {
        shared.evict_stale_address(request.task);
        ConnectFailure::Failed(why)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: TaskId = TaskId::from_u128(1);
    const TWO: TaskId = TaskId::from_u128(2);

    #[tokio::test(start_paused = true)]
    async fn retry_gives_up_immediately_if_no_task_is_draining_or_starting() {
        let (_sender, mut changed) = watch::channel(0);
        let (started, mut tried) = (Instant::now(), vec![ONE]);
        assert!(!RetryState::new().wait(&mut changed, &mut tried).await);
        assert_eq!((started.elapsed(), tried), (Duration::ZERO, vec![ONE]));
    }

    #[tokio::test(start_paused = true)]
    async fn client_of_draining_task_waits_for_new_routes_until_deadline() {
        let (sender, mut changed) = watch::channel(0);
        let (started, mut tried) = (Instant::now(), vec![ONE]);
        let mut retry = RetryState { draining: true, ..RetryState::new() };
        sender.send_replace(1);
        assert!(retry.wait(&mut changed, &mut tried).await);
        assert_eq!(
            (started.elapsed(), &tried),
            (Duration::ZERO, &vec![ONE]),
            "the wait should end immediately if the routes have already changed"
        );
        assert!(!retry.wait(&mut changed, &mut tried).await);
        assert_eq!(started.elapsed(), TAKEOVER_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn task_on_restarting_node_is_retried_until_deadline() {
        let (_sender, mut changed) = watch::channel(0);
        let (started, mut retry, mut tried) = (Instant::now(), RetryState::new(), vec![ONE]);
        while retry.await_restart(ONE) && retry.wait(&mut changed, &mut tried).await {
            assert!(tried.is_empty(), "the task should be tried again");
            tried.push(ONE);
        }
        assert_eq!(started.elapsed(), RESTART_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn attempts_with_silent_node_end_at_deadline() {
        let (_sender, mut changed) = watch::channel(0);
        let (started, mut retry) = (Instant::now(), RetryState::new());
        loop {
            tokio::time::sleep(retry.limit(ONE, LAST_CONNECT_TIMEOUT)).await;
            if !(retry.await_restart(ONE) && retry.wait(&mut changed, &mut vec![ONE]).await) {
                break;
            }
        }
        assert_eq!(started.elapsed(), RESTART_TIMEOUT);
        assert_eq!(retry.limit(TWO, CONNECT_TIMEOUT), CONNECT_TIMEOUT, "an untried task should get its time");
    }

    #[tokio::test(start_paused = true)]
    async fn starting_task_is_retried_with_backoff_until_deadline() {
        let (_sender, mut changed) = watch::channel(0);
        let (started, mut retry, mut times) = (Instant::now(), RetryState::new(), 0);
        loop {
            let mut tried = vec![ONE, TWO];
            retry.young.push(TWO);
            let before = Instant::now();
            let should_continue = retry.wait(&mut changed, &mut tried).await;
            assert!(before.elapsed() <= LISTEN_RETRY.max_delay());
            if !should_continue {
                break;
            }
            assert_eq!(tried, [ONE], "the backend should not be retried");
            times += 1;
        }
        assert_eq!(started.elapsed(), TAKEOVER_TIMEOUT);
        assert!((10..20).contains(&times), "expected 10 to 19 retries, got {times}");
    }
}
