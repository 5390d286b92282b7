//! Handles a client connection to a published port: selects a task and retries until one accepts.

use std::collections::BTreeSet;
use std::io;
use std::marker::PhantomData;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use shoal_agent::mesh::{Backend, Load, Reach, Route, RouteOwner, SelectionCause, choose};
use shoal_model::{Backoff, Balance, Protocol, ServiceId, TaskId};
use shoal_wire::v1::ConnectRequest;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use super::copy::{self, ByteCounts, Ended, Watch};
use super::flows::{ConnectionGuard, DrainSignal, Draining};
use super::messages::{Refusal, Reply, Request};
use super::outliers::TaskHealth;
use super::permits::ConnectionPermit;
use super::sockets::{Sockets, TaskSockets};
use super::stats::{PortCounters, add};
use super::table::{BindAddress, Table};
use super::upstream::Upstream;
use super::wake::{self, LEADERLESS_TIMEOUT};
use super::{Presence, Shared, peer, proxy_protocol};

/// Connect timeout when other tasks are left to try.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Connect timeout for the last remaining task. If the task's accept queue is full, the kernel
/// retransmits the SYN after 1 s and 3 s. This timeout leaves time for both retransmissions.
pub(super) const LAST_CONNECT_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum number of failed attempts per connection.
const TRIES_MAX: usize = 8;
/// How long a connection waits for a task that is about to become available: the replacement for
/// draining tasks, or a new task that is not listening yet.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a connection waits for a node that is restarting or does not respond, if no other task
/// accepts it. A node that has failed leaves the routes much sooner, which ends the wait.
pub(crate) const RESTART_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection waits for the replacement of a service's last task.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(30);
/// Initial and maximum delay of the exponential backoff for a task that is not listening yet.
const LISTEN_RETRY: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(250));
const KEEPALIVE: Duration = Duration::from_secs(60);

/// A connection to a task: a local socket, or a connection to the proxy of the task's node.
pub(super) enum Destination<L> {
    Local(L),
    Remote(TcpStream),
}

/// A socket connected to a task on this node.
pub(super) trait Local: Sized + Send {
    const PROTOCOL: Protocol;

    fn connect(
        shared: &Shared,
        task: TaskSockets,
        route: &Route,
    ) -> impl Future<Output = Result<Self, Refusal>> + Send;
}

impl Local for TcpStream {
    const PROTOCOL: Protocol = Protocol::Tcp;

    async fn connect(shared: &Shared, task: TaskSockets, route: &Route) -> Result<Self, Refusal> {
        let stream = shared.clients.connect(&task).await?;
        prepare(&stream)?;
        if route.options.proxy_header {
            copy::write_all(&stream, &proxy_protocol::proxy_v2(task.request.client, task.request.server))
                .await?;
        }
        Ok(stream)
    }
}

impl Local for Box<Upstream> {
    const PROTOCOL: Protocol = Protocol::Udp;

    async fn connect(shared: &Shared, task: TaskSockets, _: &Route) -> Result<Self, Refusal> {
        Upstream::open(&shared.clients, task).await.map(Self::new)
    }
}

/// The reason a task did not accept a connection.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ConnectFailure {
    /// The task is about to stop.
    Draining,

    /// Connecting to the task failed.
    Failed(String),
    /// The task's node is unreachable.
    Silent(String),
}

/// Sets the options of a connection, or of a listener whose connections inherit them.
pub(super) fn prepare(socket: &impl std::os::fd::AsFd) -> io::Result<()> {
    let socket = SockRef::from(socket);
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE))
}

/// Makes the close send a TCP reset, so that the client sees an error instead of an empty response.
pub(super) fn reset(stream: &TcpStream) {
    let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
}

/// An accepted client.
pub(super) struct Client {
    pub(super) stream: TcpStream,
    pub(super) from: SocketAddr,
    /// The address that the client connected to.
    pub(super) server: SocketAddr,
    pub(super) counters: Arc<PortCounters>,
}

/// Serves a client connection until it ends or is evicted.
pub(super) async fn serve(shared: Arc<Shared>, client: Client, mut permit: ConnectionPermit) {
    tokio::select! {
        biased;
        () = relay(shared, client) => {}
        () = permit.evicted() => {}
    }
}

/// Returns whether an idle keep-alive connection should leave its task.
fn should_move(shared: &Shared, route: &Route, counted: &ConnectionGuard, counters: &PortCounters) -> bool {
    let (balance, others) = (route.options.balance, route.backends.iter().map(|backend| &**backend));
    let ejected = counted.health.as_ref().map(TaskHealth::ejected).unwrap_or_default();
    let mut others =
        others.filter(|it| it.task != counted.task() && shared.can_reach(it) && !ejected.contains(&it.task));
    if counted.signal() == DrainSignal::Draining {
        // With nowhere else to go, the connection waits for an interrupted node to return.
        let is_interrupted = route
            .task(counted.task())
            .is_some_and(|task| task.reach == Reach::Down || route.backends.get(task.task).is_some());
        return !is_interrupted || shared.presence() >= Presence::Gone || others.next().is_some();
    }
    if balance == Balance::PerRequest {
        return others.next().is_some() && counters.rotation.may_move(Instant::now());
    }
    counted.should_migrate(others.filter(|backend| balance != Balance::Local || backend.node == shared.node))
}

async fn relay(shared: Arc<Shared>, Client { mut stream, from, server, counters }: Client) {
    let bind_address = BindAddress::of(Protocol::Tcp, server);
    let bytes = ByteCounts { there: &counters.bytes_in, back: &counters.bytes_out };
    let _open = Open::new(&counters);
    let watch = Watch::of(Arc::clone(&counters));
    let route = || {
        let route = Arc::clone(&shared.table().at(bind_address)?.route);
        watch.set_rebalance_each_response(route.options.balance == Balance::PerRequest);
        Some(route)
    };
    let should_move = |counted: &ConnectionGuard| match route() {
        Some(route) => should_move(&shared, &route, counted, &counters),
        None => counted.signal() == DrainSignal::Draining,
    };
    let mut previous = None;
    loop {
        let is_empty = route().is_some_and(|route| route.backends.is_empty());
        if is_empty && !wake::should_wake(&stream, previous.is_none()).await {
            return;
        }
        let turn = previous.map_or_else(|| counters.rotation.next_turn(), SelectionCause::MovingFrom);
        let started_at = Instant::now();
        let Some((upstream, mut counted)) =
            find(&shared, &PortClient::new(from, server), &counters, turn).await
        else {
            add(&counters.refused, 1);
            // An idle keep-alive connection is closed normally, as a server would close it.
            return if previous.is_none() {
                reset(&stream)
            };
        };
        counters.connect.record(started_at.elapsed());
        previous = Some(counted.task());
        // Traffic to a remote task is counted by that task's node.
        let (upstream, task, token) = match upstream {
            Destination::Local(upstream) => {
                (upstream, Some(shared.stats.task(counted.task())), counted.http_token())
            }
            Destination::Remote(upstream) => (upstream, None, Some(Arc::clone(&shared.tunneled))),
        };
        let _open = task.as_deref().map(Open::new);
        watch.count_for(task.clone(), token.into_iter().collect());
        match copy::relay(&mut stream, upstream, &mut counted, &watch, bytes, should_move).await {
            Ended::Done => return,
            Ended::Broken => {
                add(&shared.stats.cut, (counted.signal() == DrainSignal::Abort).into());
                return reset(&stream);
            }
            Ended::Reusable => add(&counters.moved, 1),
        }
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

    /// Extends the wait, because the service's last task is being replaced.
    fn await_replacement(&mut self) {
        (self.held, self.draining) = (true, true);
        self.until = self.until.max(self.started + REPLACEMENT_TIMEOUT);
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
        sockets: &Sockets,
        service: ServiceId,
    ) -> bool {
        let hold = match sockets.request(Request::Wake(service)).await {
            Ok((Reply::Hold(Some(hold)), _)) => hold,
            Ok(_) => return false,
            Err(_) => LEADERLESS_TIMEOUT,
        };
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

/// Something that needs a task: a client of a published port, or an HTTP request.
pub(super) trait Connector: Sync {
    type Connection;
    const PROTOCOL: Protocol;

    /// Returns the route and the container port, or `None` if they no longer exist.
    fn target(&self, table: &Table) -> Option<(Arc<Route>, u16)>;

    fn connect(
        &self,
        shared: &Arc<Shared>,
        attempt: Attempt<'_>,
    ) -> impl Future<Output = Result<Self::Connection, ConnectFailure>> + Send;
}

/// One attempt to connect to a task.
#[derive(Clone, Copy)]
pub(super) struct Attempt<'a> {
    pub(super) route: &'a Route,
    pub(super) backend: &'a Backend,
    /// The port in the task's container.
    pub(super) port: u16,
    pub(super) within: Duration,
}

impl Attempt<'_> {
    /// Opens a connection for a client that has connected to `server`.
    pub(super) async fn open<L: Local>(
        self,
        shared: &Shared,
        (client, server): (SocketAddr, SocketAddr),
    ) -> Result<Destination<L>, ConnectFailure> {
        let Self { route, backend, port, within } = self;
        let request = ConnectRequest { task: backend.task, port, protocol: L::PROTOCOL, client, server };
        if backend.node == shared.node {
            return connect_local(shared, route, &request, within).await.map(Destination::Local);
        }
        let late = |_| ConnectFailure::Silent("timed out waiting for a response".into());
        timeout(within, peer::connect(shared, route.owner, &request))
            .await
            .map_err(late)?
            .map(Destination::Remote)
    }
}

/// A client of a published port, whose connections to local tasks have the type `L`.
pub(super) struct PortClient<L> {
    client: SocketAddr,
    server: SocketAddr,
    local: PhantomData<fn() -> L>,
}

impl<L> PortClient<L> {
    pub(super) const fn new(client: SocketAddr, server: SocketAddr) -> Self {
        Self { client, server, local: PhantomData }
    }
}

impl<L: Local> Connector for PortClient<L> {
    type Connection = Destination<L>;
    const PROTOCOL: Protocol = L::PROTOCOL;

    fn target(&self, table: &Table) -> Option<(Arc<Route>, u16)> {
        table.at(BindAddress::of(L::PROTOCOL, self.server)).map(|it| (Arc::clone(&it.route), it.target))
    }

    async fn connect(
        &self,
        shared: &Arc<Shared>,
        attempt: Attempt<'_>,
    ) -> Result<Destination<L>, ConnectFailure> {
        attempt.open(shared, (self.client, self.server)).await
    }
}

/// Connects to the next task that accepts the connection. Returns `None` if no task does.
pub(super) async fn find<C: Connector>(
    shared: &Arc<Shared>,
    connector: &C,
    counters: &PortCounters,
    turn: SelectionCause,
) -> Option<(C::Connection, ConnectionGuard)> {
    let mut tried: Vec<TaskId> = Vec::new();
    let (mut tries, mut retry) = (0, RetryState::new());
    let mut changed = shared.changed.subscribe();
    while tries < TRIES_MAX {
        changed.mark_unchanged();
        let (route, port) = connector.target(&shared.table())?;
        let health = (C::PROTOCOL == Protocol::Tcp).then(|| shared.outliers.port(route.owner, port));
        let ejected = health.as_ref().map(|health| health.ejected()).unwrap_or_default();
        let load = |backend: &Backend| {
            let (open, failed) = shared.flows.load(backend.task, backend.node);
            let failed = failed || ejected.contains(&backend.task);
            let failed = failed || backend.node != shared.node && shared.presence() == Presence::Away;
            Load { open, failed, tried: tried.contains(&backend.task) || !shared.can_reach(backend) }
        };
        let Some(backend) = choose(&route, load, shared.node, turn) else {
            let should_continue = match route.owner {
                _ if shared.presence() >= Presence::Gone => return None,
                RouteOwner::Service(_) if route.options.is_replacing => {
                    retry.await_replacement();
                    false
                }
                RouteOwner::Service(service) if route.backends.is_empty() => {
                    retry.wait_for_first_backend(&mut changed, &shared.sockets, service).await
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
        // UDP has no accept queue, so it does not need the longer timeout.
        let is_last = tried.len() + 1 >= route.backends.len() && C::PROTOCOL == Protocol::Tcp;
        let within = if is_last { LAST_CONNECT_TIMEOUT } else { CONNECT_TIMEOUT };
        let attempt = Attempt { route: &route, backend, port, within: retry.limit(backend.task, within) };
        let connected = match shared.flows.enter(backend.task) {
            Ok(counted) => connector.connect(shared, attempt).await.map(|connection| (connection, counted)),
            Err(Draining) => Err(ConnectFailure::Draining),
        };

        let health = health.map(|health| health.task(backend.task));
        match (&health, &connected) {
            (Some(health), Ok(_)) => health.record_connection(),
            (Some(health), Err(ConnectFailure::Failed(_) | ConnectFailure::Silent(_))) => {
                health.record_failure()
            }
            _ => {}
        }

        match connected {
            Ok((connection, mut counted)) => {
                counted.health = health;
                return Some((connection, counted));
            }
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
            Err(ConnectFailure::Silent(why)) => {
                tracing::debug!(node = %backend.node, why, "failed to connect to node");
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

/// Connects to a task on this node.
pub(super) async fn connect_local<L: Local>(
    shared: &Shared,
    route: &Route,
    request: &ConnectRequest,
    within: Duration,
) -> Result<L, ConnectFailure> {
    let task = TaskSockets { sockets: shared.sockets.clone(), owner: route.owner, request: *request };
    let result = match timeout(within, L::connect(shared, task, route)).await {
        Ok(Err(Refusal::Gone)) => return Err(ConnectFailure::Draining),
        Ok(result) => result.map_err(|refusal| refusal.to_string()),
        Err(_) => Err("connection timed out".into()),
    };

    let counters = shared.stats.task(request.task);
    add(if result.is_ok() { &counters.accepted } else { &counters.refused }, 1);
    result.map_err(|why| {
        shared.sockets.post(Request::Relocate(request.task));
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
