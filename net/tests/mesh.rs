//! Tests how published ports treat their clients when tasks, nodes and the daemon come and go.
#![allow(clippy::unwrap_used)]

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use std::{process, thread};

use shoal_agent::mesh::{Backend, Backends, OpenConnections, Options, Reach, Route, RouteChange, RouteOwner};
use shoal_model::{Balance, BoxFuture, NodeId, PortConfig, Protocol, ServiceId, Slot, TaskId};
use shoal_net::mesh::{Addresses, Config, Leader, LoadBalancer, Location, PortStats, Presence};

const HTTP_RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello";
const KEEP_ALIVE_REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n";
const SINGLE_REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";
/// Not HTTP, but the fake task responds to it.
const OPAQUE_REQUEST: &[u8] = b"\x16\x03\x01 TLS\r\n\r\n";
/// Response delay of the slow task.
const SLOW: Duration = Duration::from_millis(1_500);
const MOST: Duration = Duration::from_secs(4);

/// Tasks with this ID or higher get an address where nothing listens.
const DEAF: u128 = 100;

/// Resolves tasks with an ID below `DEAF` to 127.0.0.1, and never wakes a service.
struct Loopback;

impl Addresses for Loopback {
    fn of(&self, task: TaskId) -> BoxFuture<'_, Result<Location, String>> {
        let host = if task < TaskId::from_u128(DEAF) { 1 } else { 2 };
        Box::pin(
            async move { Ok(Location { addresses: vec![Ipv4Addr::new(127, 0, 0, host).into()], pid: None }) },
        )
    }
}

impl Leader for Loopback {
    fn wake(&self, _: ServiceId) -> BoxFuture<'_, Result<Option<Duration>, String>> {
        Box::pin(async { Ok(None) })
    }
}

/// Starts a fake task that responds to each HTTP request after the given delay. Returns its port.
fn task(after: Duration) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    respond(listener, after);
    port
}

fn respond(listener: TcpListener, after: Duration) {
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            thread::spawn(move || {
                let mut bytes = [0; 1024];
                while let Ok(count @ 1..) = stream.read(&mut bytes) {
                    let asked = bytes[..count].windows(4).filter(|end| *end == b"\r\n\r\n").count();
                    for _ in 0..asked {
                        thread::sleep(after);
                        let _ = stream.write_all(HTTP_RESPONSE);
                    }
                    if bytes[..count].windows(5).any(|word| word == b"close") {
                        return;
                    }
                }
            });
        }
    });
}

/// Returns a free port that no other test gets.
///
/// It is below Linux's ephemeral range. The kernel could give a port from that range to another
/// test's socket before the caller has bound it.
fn free_port() -> u16 {
    const PORTS: Range<u32> = 12_000..32_000;
    const PORTS_PER_PROCESS: u32 = 200;
    static TAKEN: AtomicU32 = AtomicU32::new(0);

    // Concurrent runs of these tests start at different ports.
    let first = process::id() * PORTS_PER_PROCESS;
    let mut candidates = PORTS.map(|_| {
        let offset = (first + TAKEN.fetch_add(1, Ordering::Relaxed)) % (PORTS.end - PORTS.start);
        u16::try_from(PORTS.start + offset).unwrap()
    });

    candidates.find(|port| TcpListener::bind(("::", *port)).is_ok()).unwrap()
}

fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < MOST * 3, "timed out waiting until {what}");
        thread::sleep(Duration::from_millis(5));
    }
}

/// A node with one published port, reachable at `at`.
struct Node {
    mesh: LoadBalancer,
    id: NodeId,
    /// Where the proxies of other nodes connect.
    addr: SocketAddr,
    at: SocketAddr,
    route: Arc<Route>,
}

impl Node {
    /// Starts a node whose service has the local task 1.
    fn start(target: u16) -> Self {
        Self::start_at(free_port(), target)
    }

    fn start_at(published: u16, target: u16) -> Self {
        let mut node = Self::without_tasks(1, None, published, target);
        node.set_tasks(vec![node.task(1)], Vec::new());
        node
    }

    /// Starts an entry node and a second node, whose service has task 2 on the second one.
    fn pair(target: u16) -> (Self, Self) {
        let published = free_port();
        let [mut entry, mut other] =
            [1, 2].map(|id| Self::without_tasks(id, Some([127, 0, 1, id].into()), published, target));
        entry.set_tasks(vec![other.task(2)], Vec::new());
        other.set_tasks(vec![other.task(2)], Vec::new());
        eventually("the second node accepts other proxies", || TcpStream::connect(other.addr).is_ok());
        (entry, other)
    }

    fn without_tasks(id: u8, ip: Option<IpAddr>, published: u16, target: u16) -> Self {
        let (id, localhost) = (NodeId::from_u128(id.into()), IpAddr::from(Ipv4Addr::LOCALHOST));
        let addr = SocketAddr::new(localhost, free_port());
        let config = Config {
            node: id,
            addr,
            addresses: Arc::new(Loopback),
            leader: Arc::new(Loopback),
            threads: 2,
            at: ip.into_iter().collect(),
            overlay: None,
            ingress: None,
        };
        let route = Arc::new(Route {
            owner: RouteOwner::Service(ServiceId::from_u128(1)),
            name: "web".into(),
            ports: vec![PortConfig {
                target_port: target,
                published_port: published,
                ..PortConfig::default()
            }],
            options: Options::default(),
            backends: Backends::default(),
            networks: Vec::new(),
            others: Backends::default(),
            stack: None,
            http: Default::default(),
            next_version_field: false,
        });
        let mesh = LoadBalancer::start(config).unwrap();
        mesh.follow(&[RouteChange { before: None, after: Some(Arc::clone(&route)) }]);
        let at = SocketAddr::new(ip.unwrap_or(localhost), published);
        // Wait for the end of this connection, so that it never reaches a task.
        eventually("the port is open", || {
            TcpStream::connect(at).is_ok_and(|probe| probe.shutdown(Shutdown::Write).is_ok() && ends(&probe))
        });
        Self { mesh, id, addr, at, route }
    }

    /// Returns a backend on this node.
    fn task(&self, number: u128) -> Backend {
        Backend {
            task: TaskId::from_u128(number),
            node: self.id,
            addr: self.addr.to_string(),
            slot: Slot::Replica(number as u64),
            addresses: Vec::new(),
            reach: Reach::Up,
        }
    }

    fn change(&mut self, change: impl FnOnce(&mut Route)) {
        let before = Some(Arc::clone(&self.route));
        change(Arc::make_mut(&mut self.route));
        self.mesh.follow(&[RouteChange { before, after: Some(Arc::clone(&self.route)) }]);
    }

    fn set_tasks(&mut self, backends: Vec<Backend>, others: Vec<Backend>) {
        self.change(|route| (route.backends, route.others) = (backends.into(), others.into()));
    }

    fn connect(&self) -> TcpStream {
        let stream = TcpStream::connect(self.at).unwrap();
        stream.set_read_timeout(Some(MOST * 3)).unwrap();
        stream
    }

    /// Opens a connection, and completes one exchange.
    fn established(&self, first: &[u8]) -> TcpStream {
        let stream = self.connect();
        assert!(is_served(&stream, first));
        stream
    }

    fn port(&self) -> PortStats {
        self.mesh.stats().ports.remove(0)
    }

    fn is_open(&self) -> bool {
        TcpStream::connect(self.at).is_ok()
    }
}

fn request(mut stream: &TcpStream, request: &[u8]) {
    stream.write_all(request).unwrap();
}

fn is_answered(mut stream: &TcpStream) -> bool {
    let mut bytes = vec![0; HTTP_RESPONSE.len()];
    stream.read_exact(&mut bytes).is_ok_and(|()| bytes == HTTP_RESPONSE)
}

fn is_served(stream: &TcpStream, bytes: &[u8]) -> bool {
    request(stream, bytes);
    is_answered(stream)
}

fn is_reset(mut stream: &TcpStream) -> bool {
    stream.read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::ConnectionReset)
}

/// Returns whether the stream ends with a clean EOF.
fn ends(mut stream: &TcpStream) -> bool {
    matches!(stream.read(&mut [0]), Ok(0))
}

#[test]
fn clients_wait_for_new_task_to_listen() {
    let port = free_port();
    let node = Node::start(port);
    let clients: Vec<_> = (0..8).map(|_| node.connect()).collect();
    clients.iter().for_each(|client| request(client, SINGLE_REQUEST));
    thread::sleep(Duration::from_millis(500));
    respond(TcpListener::bind(("127.0.0.1", port)).unwrap(), Duration::ZERO);
    assert!(clients.iter().all(|client| is_answered(client) && ends(client)));
    let stats = node.mesh.stats();
    assert_eq!(stats.ports.iter().map(|port| port.refused).sum::<u64>(), 0, "{stats:?}");
}

#[test]
fn client_is_reset_if_task_never_listens() {
    let port = free_port();
    let node = Node::start(port);
    let (client, started) = (node.connect(), Instant::now());
    request(&client, SINGLE_REQUEST);
    assert!(is_reset(&client));
    assert!(
        started.elapsed() > Duration::from_secs(1) && started.elapsed() < MOST * 2,
        "{:?}",
        started.elapsed()
    );
}

#[test]
fn published_port_does_not_proxy_to_itself() {
    // Simulates a process task, which shares the host's ports and is not listening.
    let port = free_port();
    let node = Node::start_at(port, port);
    request(&node.connect(), SINGLE_REQUEST);
    thread::sleep(Duration::from_millis(300));
    // The first accepted connection is the readiness check in `without_tasks`.
    assert_eq!(node.port().accepted, 2);
}

#[test]
fn keep_alive_connections_rebalance_to_new_task() {
    let mut node = Node::start(task(Duration::ZERO));
    let clients: Vec<_> = (0..8).map(|_| node.connect()).collect();
    let round = |node: &Node| {
        for client in &clients {
            request(client, KEEP_ALIVE_REQUEST);
            assert!(is_answered(client));
            thread::sleep(Duration::from_millis(150));
        }
        node.port()
    };
    assert_eq!([round(&node).moved, round(&node).moved], [0, 0]);
    node.set_tasks(vec![node.task(1), node.task(2)], Vec::new());
    round(&node);
    let port = round(&node);
    assert_eq!(port.moved, 4);
    // A response is counted after it is sent, so the last one may be missing.
    assert!((31..=32).contains(&port.responses), "{port:?}");
}

#[test]
fn client_falls_back_to_old_task_when_new_ones_refuse() {
    let mut node = Node::start(task(Duration::ZERO));
    node.change(|route| route.options.balance = Balance::LeastConnections);
    // This connection makes the old task the last choice under least-connections.
    let kept = node.connect();
    request(&kept, KEEP_ALIVE_REQUEST);
    assert!(is_answered(&kept));
    node.set_tasks([1].into_iter().chain(DEAF..DEAF + 15).map(|id| node.task(id)).collect(), Vec::new());
    // Wait out the startup period, during which clients would wait for the new tasks.
    thread::sleep(Duration::from_secs(10));
    let client = node.connect();
    request(&client, SINGLE_REQUEST);
    assert!(is_answered(&client));
    assert_eq!(node.port().retries, 15);
}

#[test]
fn clients_wait_for_the_replacement_of_the_last_task() {
    let mut node = Node::start(task(Duration::ZERO));
    let kept = node.established(KEEP_ALIVE_REQUEST);
    node.change(|route| {
        (route.others, route.options.is_replacing) = (std::mem::take(&mut route.backends), true);
    });
    let drained = || node.mesh.drain(TaskId::from_u128(1)) == OpenConnections::default();
    eventually("the idle connection has left", drained);
    let clients = [kept, node.connect()];
    clients.iter().for_each(|client| request(client, KEEP_ALIVE_REQUEST));
    // Longer than clients wait for a task that is only draining.
    thread::sleep(MOST);
    let replacement = vec![node.task(2)].into();
    node.change(|route| (route.backends, route.options.is_replacing) = (replacement, false));
    assert!(clients.iter().all(is_answered));
    assert_eq!((node.port().moved, node.port().refused), (1, 0));
}

#[test]
fn client_is_reset_at_once_if_no_replacement_is_expected() {
    let mut node = Node::start(task(Duration::ZERO));
    node.set_tasks(Vec::new(), vec![node.task(1)]);
    let (client, started) = (node.connect(), Instant::now());
    request(&client, SINGLE_REQUEST);
    assert!(is_reset(&client) && started.elapsed() < MOST / 2, "{:?}", started.elapsed());
}

#[test]
fn drain_finishes_requests_and_never_cuts_an_opaque_connection() {
    let (mut node, old) = (Node::start(task(SLOW)), TaskId::from_u128(1));
    let (opaque, http) = (node.established(OPAQUE_REQUEST), node.connect());
    request(&http, KEEP_ALIVE_REQUEST);
    let is_forwarded = |(_, task): &(TaskId, PortStats)| task.bytes_in > OPAQUE_REQUEST.len() as u64;
    eventually("the task has the request", || node.mesh.stats().tasks.iter().any(is_forwarded));
    node.set_tasks(vec![node.task(2)], vec![node.task(1)]);
    assert_eq!(node.mesh.drain(old), OpenConnections { requests: 1, all: 2 });
    assert!(is_answered(&http));
    eventually("HTTP has moved", || node.mesh.drain(old) == OpenConnections { requests: 0, all: 1 });
    node.set_tasks(vec![node.task(2)], Vec::new());
    request(&http, KEEP_ALIVE_REQUEST);
    assert!(is_served(&opaque, OPAQUE_REQUEST) && is_answered(&http));
    assert_eq!((node.port().moved, node.mesh.stats().cut), (1, 0));
}

#[test]
fn stopped_node_closes_its_port_and_keeps_open_connections() {
    let node = Node::start(task(Duration::ZERO));
    let clients = [KEEP_ALIVE_REQUEST, OPAQUE_REQUEST].map(|bytes| (node.established(bytes), bytes));
    node.mesh.set_presence(Presence::Stopped);
    eventually("the port is closed", || !node.is_open());
    assert!(clients.iter().all(|(client, bytes)| is_served(client, bytes)) && !node.mesh.is_idle());
    drop(clients);
    eventually("the proxy is idle", || node.mesh.is_idle());
    node.mesh.set_presence(Presence::Connected);
    eventually("the port is open again", || node.is_open());
}

#[test]
fn closing_node_refuses_new_clients_and_still_reaches_other_nodes() {
    let (entry, _other) = Node::pair(task(Duration::ZERO));
    let client = entry.established(KEEP_ALIVE_REQUEST);

    entry.mesh.set_presence(Presence::Closing);

    eventually("the port is closed", || !entry.is_open());
    assert!(is_served(&client, KEEP_ALIVE_REQUEST));
}

#[test]
fn retired_proxy_serves_its_connections_until_it_is_closed() {
    let node = Node::start(task(Duration::ZERO));
    let clients = [KEEP_ALIVE_REQUEST, OPAQUE_REQUEST].map(|bytes| (node.established(bytes), bytes));
    node.mesh.retire();
    eventually("the port is closed", || !node.is_open());
    assert!(clients.iter().all(|(client, bytes)| is_served(client, bytes)) && !node.mesh.is_idle());
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(node.mesh.close());
    assert!(clients.iter().all(|(client, _)| is_reset(client)));
    eventually("the proxy is idle", || node.mesh.is_idle());
}

#[test]
fn port_without_local_tasks_closes_once_the_daemon_is_gone() {
    let (entry, other) = Node::pair(task(Duration::ZERO));
    entry.mesh.set_presence(Presence::Away);
    entry.established(SINGLE_REQUEST);
    for node in [&entry, &other] {
        node.mesh.set_presence(Presence::Gone);
    }
    eventually("the entry node's port is closed", || !entry.is_open());
    other.established(SINGLE_REQUEST);
}

#[test]
fn connections_wait_for_an_interrupted_node_until_its_task_is_abandoned() {
    let (mut entry, other) = Node::pair(task(Duration::ZERO));
    let (http, opaque) = (entry.established(KEEP_ALIVE_REQUEST), entry.established(OPAQUE_REQUEST));
    assert_eq!((entry.mesh.tunneled_requests(), other.mesh.tunneled_requests()), (1, 1));
    let remote = |reach| vec![Backend { reach, ..other.task(2) }];
    entry.mesh.peer_restarting(other.id);
    entry.set_tasks(Vec::new(), remote(Reach::Down));
    thread::sleep(SLOW);
    assert!(is_served(&http, KEEP_ALIVE_REQUEST) && is_served(&opaque, OPAQUE_REQUEST));
    assert_eq!(entry.port().moved, 0, "the connection has nowhere else to go");

    entry.set_tasks(vec![entry.task(1)], remote(Reach::Down));
    eventually("HTTP has moved", || entry.port().moved == 1);
    assert!(is_served(&opaque, OPAQUE_REQUEST));

    entry.set_tasks(vec![entry.task(1)], remote(Reach::Abandoned));
    assert!(is_reset(&opaque) && is_served(&http, KEEP_ALIVE_REQUEST));
    assert_eq!(entry.mesh.stats().cut, 1);
}

#[test]
fn task_that_drains_on_another_node_is_skipped() {
    let (mut entry, other) = Node::pair(task(Duration::ZERO));
    entry.set_tasks(vec![entry.task(1), other.task(2)], Vec::new());
    assert_eq!(other.mesh.drain(TaskId::from_u128(2)), OpenConnections::default());
    for _ in 0..4 {
        entry.established(SINGLE_REQUEST);
    }
    assert_eq!((entry.port().retries, other.mesh.stats().tasks), (2, Vec::new()));
}

#[test]
fn node_cannot_reach_an_unpublished_port_through_another() {
    let (mut entry, other) = Node::pair(task(Duration::ZERO));
    entry.change(|route| route.ports[0].target_port = task(Duration::ZERO));
    let client = entry.connect();
    request(&client, SINGLE_REQUEST);
    assert!(is_reset(&client));
    assert_eq!(other.mesh.stats().tasks, []);
}

#[test]
fn datagrams_reach_local_and_remote_tasks() {
    let echo = UdpSocket::bind("127.0.0.1:0").unwrap();
    let (mut entry, mut other) = Node::pair(echo.local_addr().unwrap().port());
    thread::spawn(move || {
        let mut bytes = vec![0; 65_535];
        while let Ok((length, from)) = echo.recv_from(&mut bytes) {
            let _ = echo.send_to(&bytes[..length], from);
        }
    });
    for node in [&mut other, &mut entry] {
        node.change(|route| route.ports[0].protocol = Protocol::Udp);
        let (client, sent, mut received) = (UdpSocket::bind("127.0.0.1:0").unwrap(), [7; 9_000], [0; 9_001]);
        client.connect(node.at).unwrap();
        client.set_read_timeout(Some(SLOW)).unwrap();
        eventually("a datagram returns", || {
            client.send(&sent).and_then(|_| client.recv(&mut received)).is_ok_and(|n| received[..n] == sent)
        });
    }
}
