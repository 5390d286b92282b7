//! Tests how a published port treats its clients when tasks are added and when the node shuts down.
#![allow(clippy::unwrap_used)]

mod support;

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::ops::Range;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use shoal_agent::mesh::{Backend, Options, Route, RouteChange, RouteOwner};
use shoal_model::{
    Balance, BoxFuture, NodeId, PortConfig, PortMode, Protocol, Role, ServiceId, Slot, TaskId,
};
use shoal_net::mesh::{Addresses, Config, Leader, Proxy};
use support::{TestNetwork, Udp, World};

const HTTP_RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello";
const KEEP_ALIVE_REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n";
const SINGLE_REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";
/// Response delay of the slow task.
const SLOW: Duration = Duration::from_millis(1_500);
const MOST: Duration = Duration::from_secs(4);

/// Tasks with this ID or higher get an address where nothing listens.
const DEAF: u128 = 100;

/// Resolves tasks with an ID below `DEAF` to 127.0.0.1, and never wakes a service.
struct Loopback;

impl Addresses for Loopback {
    fn of(&self, task: TaskId) -> BoxFuture<'_, Result<Vec<IpAddr>, String>> {
        let host = if task < TaskId::from_u128(DEAF) { 1 } else { 2 };
        Box::pin(async move { Ok(vec![Ipv4Addr::new(127, 0, 0, host).into()]) })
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
                        stream.write_all(HTTP_RESPONSE).unwrap();
                    }
                    if bytes[..count].windows(5).any(|word| word == b"close") {
                        return;
                    }
                }
            });
        }
    });
}

/// Returns a free port, found by binding and closing a listener.
fn free_port() -> u16 {
    TcpListener::bind("[::]:0").unwrap().local_addr().unwrap().port()
}

/// A node with one published port, reachable at `at`.
struct Node {
    proxy: Arc<Proxy>,
    at: SocketAddr,
    route: Arc<Route>,
    runtime: tokio::runtime::Runtime,
}

impl Node {
    fn start(task: u16) -> Self {
        Self::start_at(free_port(), task)
    }

    fn start_at(published: u16, task: u16) -> Self {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let entered = runtime.enter();
        let world = World::new(&(Arc::new(Udp::default()) as Arc<dyn TestNetwork>));
        let (endpoint, peer) = world.node(1, Role::Worker);
        let node = NodeId::from_u128(1);
        let config = Config {
            node,
            endpoint,
            addresses: Arc::new(Loopback),
            leader: Arc::new(Loopback),
            threads: 2,
            at: Vec::new(),
        };
        let proxy = Arc::new(Proxy::start(config).unwrap());
        let backend = Backend {
            task: TaskId::from_u128(1),
            node,
            addr: peer.addr.to_string(),
            slot: Slot::Replica(1),
            addresses: Vec::new(),
        };
        let port = PortConfig {
            name: String::new(),
            protocol: Protocol::Tcp,
            target_port: task,
            published_port: published,
            mode: PortMode::Ingress,
            at: Vec::new(),
        };
        let route = Route {
            owner: RouteOwner::Service(ServiceId::from_u128(1)),
            name: "web".into(),
            ports: vec![port],
            options: Options::default(),
            backends: vec![backend].into(),
            networks: Vec::new(),
            others: Vec::new().into(),
        };
        let route = Arc::new(route);
        proxy.follow(&[RouteChange { before: None, after: Some(Arc::clone(&route)) }]);
        drop(entered);
        let at = SocketAddr::from((Ipv4Addr::LOCALHOST, published));
        while TcpStream::connect(at).is_err() {
            thread::sleep(Duration::from_millis(5));
        }
        Self { proxy, at, route, runtime }
    }

    fn connect(&self) -> TcpStream {
        let stream = TcpStream::connect(self.at).unwrap();
        stream.set_read_timeout(Some(MOST * 3)).unwrap();
        stream
    }

    /// Adds tasks with the given IDs to the route, next to the first task.
    fn grow(&self, numbers: Range<u128>) {
        let first = self.route.backends.iter().next().unwrap();
        let backend = |number| Backend {
            task: TaskId::from_u128(number),
            slot: Slot::Replica(number as u64),
            ..Backend::clone(first)
        };
        let backends: Vec<_> = [1].into_iter().chain(numbers).map(backend).collect();
        let route = Arc::new(Route { backends: backends.into(), ..Route::clone(&self.route) });
        let _entered = self.runtime.enter();
        self.proxy.follow(&[RouteChange { before: Some(Arc::clone(&self.route)), after: Some(route) }]);
    }

    /// Starts a graceful shutdown on another thread, which returns how long it took.
    fn close(&self) -> JoinHandle<Duration> {
        let (proxy, handle) = (Arc::clone(&self.proxy), self.runtime.handle().clone());
        thread::spawn(move || {
            let started = Instant::now();
            handle.block_on(proxy.close(MOST));
            started.elapsed()
        })
    }
}

fn request(mut stream: &TcpStream, request: &[u8]) {
    stream.write_all(request).unwrap();
}

fn is_answered(mut stream: &TcpStream) -> bool {
    let mut bytes = vec![0; HTTP_RESPONSE.len()];
    stream.read_exact(&mut bytes).is_ok_and(|()| bytes == HTTP_RESPONSE)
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
    let stats = node.proxy.stats();
    assert_eq!(stats.ports.iter().map(|port| port.refused).sum::<u64>(), 0, "{stats:?}");
}

#[test]
fn client_is_reset_if_task_never_listens() {
    let port = free_port();
    let node = Node::start(port);
    let (client, started) = (node.connect(), Instant::now());
    request(&client, SINGLE_REQUEST);
    let broken = (&client).read(&mut [0]).unwrap_err();
    assert_eq!(broken.kind(), std::io::ErrorKind::ConnectionReset);
    assert!(
        started.elapsed() > Duration::from_secs(1) && started.elapsed() < MOST * 2,
        "{:?}",
        started.elapsed()
    );
}

#[test]
fn shutdown_without_connections_is_fast() {
    let node = Node::start(task(Duration::ZERO));
    let once = node.connect();
    request(&once, SINGLE_REQUEST);
    assert!(is_answered(&once) && ends(&once));
    drop(once);
    let took = node.close().join().unwrap();
    assert!(took < MOST / 2, "{took:?}");
    assert!(TcpStream::connect(node.at).is_err(), "the port should no longer accept connections");
}

#[test]
fn shutdown_finishes_requests_and_closes_idle_connections() {
    let node = Node::start(task(SLOW));
    let idle = node.connect();
    request(&idle, KEEP_ALIVE_REQUEST);
    assert!(is_answered(&idle));
    let (kept, once, late) = (node.connect(), node.connect(), node.connect());
    request(&kept, KEEP_ALIVE_REQUEST);
    request(&once, SINGLE_REQUEST);
    thread::sleep(SLOW / 5);
    let stop = node.close();
    // This client connected before the shutdown and sends its request after it began.
    thread::sleep(SLOW / 5);
    request(&late, KEEP_ALIVE_REQUEST);
    let started = Instant::now();
    assert!(ends(&idle), "an idle connection should close cleanly");
    assert!(
        started.elapsed() < SLOW / 2,
        "an idle connection should close promptly, but took {:?}",
        started.elapsed()
    );
    for (what, stream) in [("kept", &kept), ("once", &once), ("late", &late)] {
        assert!(is_answered(stream), "{what} should get a response");
        assert!(ends(stream), "{what} should close cleanly");
    }
    let took = stop.join().unwrap();
    assert!(took > SLOW / 2 && took < MOST, "{took:?}");
}

#[test]
fn clients_during_shutdown_are_served_or_refused() {
    let node = Node::start(task(Duration::from_millis(20)));
    let at = node.at;
    let clients: Vec<_> = (0..8)
        .map(|_| {
            thread::spawn(move || {
                let mut responded = 0;
                while let Ok(stream) = TcpStream::connect(at) {
                    request(&stream, SINGLE_REQUEST);
                    assert!(
                        is_answered(&stream) && ends(&stream),
                        "expected a response and a clean close after {responded} successful requests"
                    );
                    responded += 1;
                }
                responded
            })
        })
        .collect();
    thread::sleep(Duration::from_millis(300));
    let took = node.close().join().unwrap();
    for client in clients {
        assert!(client.join().unwrap() > 0);
    }
    assert!(took < MOST, "{took:?}");
}

#[test]
fn published_port_does_not_proxy_to_itself() {
    // Simulates a process task, which shares the host's ports and is not listening.
    let port = free_port();
    let node = Node::start_at(port, port);
    request(&node.connect(), SINGLE_REQUEST);
    thread::sleep(Duration::from_millis(300));
    // The first accepted connection is the readiness check in `start_at`.
    assert_eq!(node.proxy.stats().ports[0].accepted, 2);
}

#[test]
fn shutdown_resets_remaining_connections_at_deadline() {
    let node = Node::start(task(Duration::ZERO));
    let (silent, other) = (node.connect(), node.connect());
    request(&other, b"no HTTP at all\r\n");
    thread::sleep(Duration::from_millis(100));
    let stop = node.close();
    let started = Instant::now();
    assert!(ends(&silent), "a silent client's connection should close cleanly");
    assert!(
        started.elapsed() < MOST / 2,
        "a silent client's connection should close promptly, but took {:?}",
        started.elapsed()
    );
    let broken = (&other).read(&mut [0]).unwrap_err();
    assert_eq!(broken.kind(), std::io::ErrorKind::ConnectionReset);
    let took = stop.join().unwrap();
    assert!(took >= MOST && took < MOST + Duration::from_secs(2), "{took:?}");
}

#[test]
fn keep_alive_connections_rebalance_to_new_task() {
    let node = Node::start(task(Duration::ZERO));
    let clients: Vec<_> = (0..8).map(|_| node.connect()).collect();
    let round = || {
        for client in &clients {
            request(client, KEEP_ALIVE_REQUEST);
            assert!(is_answered(client));
            thread::sleep(Duration::from_millis(150));
        }
        node.proxy.stats().ports.remove(0)
    };
    assert_eq!([round().moved, round().moved], [0, 0]);
    node.grow(2..3);
    round();
    let port = round();
    assert_eq!(port.moved, 4);
    // A response is counted after it is sent, so the last one may be missing.
    assert!((31..=32).contains(&port.responses), "{port:?}");
}

#[test]
fn client_falls_back_to_old_task_when_new_ones_refuse() {
    let mut node = Node::start(task(Duration::ZERO));
    Arc::make_mut(&mut node.route).options.balance = Balance::LeastConnections;
    // This connection makes the old task the last choice under least-connections.
    let kept = node.connect();
    request(&kept, KEEP_ALIVE_REQUEST);
    assert!(is_answered(&kept));
    node.grow(DEAF..DEAF + 15);
    // Wait out the startup period, during which clients would wait for the new tasks.
    thread::sleep(Duration::from_secs(10));
    let client = node.connect();
    request(&client, SINGLE_REQUEST);
    assert!(is_answered(&client));
    assert_eq!(node.proxy.stats().ports[0].retries, 15);
}
