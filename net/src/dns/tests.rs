use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use hickory_server::proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_server::proto::rr::{Name, RData, RecordType};
use proptest::prelude::*;
use shoal_agent::feed::{GrantedNetwork, InstanceKey, InstanceRecord, Key, Record, Update, View};
use shoal_agent::mesh::{Backend, Backends, Options, Reach, Route, RouteNetwork, RouteOwner};
use shoal_model::{
    AttachmentId, NetworkId, NetworkInfo, NodeId, Pool, PortConfig, PortMode, Protocol, ServiceId, Slot,
    TaskId,
};
use tempfile::TempDir;
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio::time::{Instant, sleep, timeout};

use super::forward::{read_message, write_message};
use super::*;
use crate::host::namespace::inside;
use crate::host::rtnetlink::Rtnetlink;

const PORT: u16 = 20053;
const TEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns `127.<network>.0.<host>`. Tests use separate loopback networks, in which container
/// addresses start at `.5`.
fn ip(network: u8, host: u8) -> IpAddr {
    Ipv4Addr::new(127, network, 0, host).into()
}

fn network(number: u8) -> Arc<NetworkInfo> {
    let pool =
        Pool { subnet: format!("127.{number}.0.0/24").parse().unwrap(), gateway: ip(number, 1), range: None };
    Arc::new(NetworkInfo {
        kind: Default::default(),
        id: NetworkId::from_u128(number.into()),
        name: format!("net{number}").as_str().into(),
        internal: false,
        attachable: false,
        pools: vec![pool],
    })
}

/// Builds the route of a service with `tasks` tasks in network `number`.
fn route(number: u8, name: &str, virt: Option<u8>, tasks: u8) -> Route {
    let id = NetworkId::from_u128(number.into());
    let task = |host: u8| Backend {
        task: TaskId::from_u128(host.into()),
        node: NodeId::from_u128(1),
        addr: String::new(),
        slot: Slot::Replica(host.into()),
        addresses: vec![(id, vec![ip(number, host)])],
        reach: Reach::Up,
    };
    Route {
        owner: RouteOwner::Service(ServiceId::from_u128(u128::from(number) << 8 | name.len() as u128)),
        name: name.into(),
        ports: vec![PortConfig {
            name: "http".into(),
            protocol: Protocol::Tcp,
            target_port: 80,
            published_port: 8080,
            mode: PortMode::Ingress,
            at: Vec::new(),
        }],
        options: Options::default(),
        backends: (5..5 + tasks).map(task).collect(),
        networks: vec![RouteNetwork {
            network: network(number),
            aliases: Vec::new(),
            addresses: virt.map(|host| ip(number, host)).into_iter().collect(),
            gateway_subnets: Vec::new(),
        }],
        others: Backends::default(),
        stack: None,
        http: Default::default(),
        next_version_field: false,
    }
}

fn table(routes: impl IntoIterator<Item = Route>) -> Arc<NameTable> {
    let routes = routes.into_iter().map(|route| (route.owner, Arc::new(route)));
    Arc::new(NameTable::new(&routes.collect::<BTreeMap<_, _>>()))
}

/// Returns a table in which `web` has a virtual IP and two tasks, and `many` has 200 tasks.
fn example(number: u8) -> Arc<NameTable> {
    table([route(number, "web", Some(4), 2), route(number, "many", None, 200)])
}

/// A DNS server with its own `resolv.conf`. It serves outside clients at `.1` of its network, and
/// the test's own namespace stands in for the overlay namespace.
struct TestServer {
    server: DnsServer,
    network: u8,
    dir: TempDir,
}

impl TestServer {
    async fn new(network: u8, upstreams: &[IpAddr]) -> Self {
        Self::within(network, upstreams, Limits::default()).await
    }

    async fn within(number: u8, upstreams: &[IpAddr], bounds: Limits) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("resolv.conf");
        let lines = upstreams.iter().map(|address| format!("nameserver {address}\n"));
        std::fs::write(&path, lines.collect::<String>()).unwrap();
        let config = Config {
            outside_port: PORT,
            outside: Some(ip(number, 1)),
            consul: vec![(ip(number, 2), PORT).into()],
            resolv_conf: path,
            upstream_port: PORT,
        };
        let server =
            DnsServer::start_with_limits(config, Some(Namespace::current().unwrap()), bounds).unwrap();
        server.set_table(example(number));
        let served = Self { server, network: number, dir };
        served.is_up(ip(number, 1)).await;
        served
    }

    /// Waits until the server listens on `address`.
    async fn is_up(&self, address: IpAddr) {
        until_listening((address, PORT).into(), true).await;
    }

    async fn client(&self) -> Client {
        Client::new(ip(self.network, 5), ip(self.network, 1)).await
    }

    async fn tcp(&self) -> TcpStream {
        connect(ip(self.network, 5), ip(self.network, 1)).await
    }
}

/// Opens a TCP connection to `server` from the container address `from`.
async fn connect(from: IpAddr, server: IpAddr) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((from, 0).into()).unwrap();
    socket.connect((server, PORT).into()).await.unwrap()
}

async fn until_listening(at: SocketAddr, is_listening: bool) {
    let wait = async {
        while TcpStream::connect(at).await.is_ok() != is_listening {
            sleep(Duration::from_millis(5)).await;
        }
    };
    assert!(timeout(TEST_TIMEOUT, wait).await.is_ok(), "expected listening at {at} to be {is_listening}");
}

/// Returns a catalog in which these networks have grants. Their gateways are at `.3`.
fn granted(networks: &[u8]) -> View {
    let record = |number: &u8| {
        let network = GrantedNetwork { gateways: vec![ip(*number, 3)], host_name: None };
        (Key::Network(NetworkId::from_u128((*number).into())), Some(Arc::new(Record::Network(network))))
    };
    let mut view = catalog(1);
    view.apply(Update { changes: networks.iter().map(record).collect(), completes: None });
    view
}

fn gateway(network: u8) -> SocketAddr {
    (ip(network, 3), GATEWAY_PORT).into()
}

async fn gateway_client(network: u8) -> Client {
    until_listening(gateway(network), true).await;
    let socket = UdpSocket::bind((ip(network, 5), 0)).await.unwrap();
    socket.connect(gateway(network)).await.unwrap();
    Client(socket)
}

/// A UDP DNS client bound to a container address.
struct Client(UdpSocket);

impl Client {
    async fn new(from: IpAddr, server: IpAddr) -> Self {
        let socket = UdpSocket::bind((from, 0)).await.unwrap();
        socket.connect((server, PORT)).await.unwrap();
        Self(socket)
    }

    async fn query(&self, bytes: &[u8]) -> Option<Vec<u8>> {
        self.0.send(bytes).await.unwrap();
        let mut answer = vec![0; 65_535];
        let length = timeout(TEST_TIMEOUT, self.0.recv(&mut answer)).await.ok()?.unwrap();
        answer.truncate(length);
        Some(answer)
    }

    async fn answer(&self, name: &str, kind: RecordType) -> Message {
        let bytes = self.query(&question(7, name, kind)).await.expect("the server should respond");
        Message::from_vec(&bytes).unwrap()
    }
}

fn asked(id: u16, name: &str, kind: RecordType) -> Message {
    let mut message = Message::new(id, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    message
}

fn question(id: u16, name: &str, kind: RecordType) -> Vec<u8> {
    asked(id, name, kind).to_vec().unwrap()
}

fn with_max_payload(id: u16, name: &str, max_payload: u16) -> Vec<u8> {
    let mut message = asked(id, name, RecordType::A);
    let mut edns = Edns::new();
    edns.set_max_payload(max_payload);
    message.set_edns(edns);
    message.to_vec().unwrap()
}

fn addresses(message: &Message) -> Vec<IpAddr> {
    let address = |data: &RData| match data {
        RData::A(address) => Some(IpAddr::V4(address.0)),
        RData::AAAA(address) => Some(IpAddr::V6(address.0)),
        _ => None,
    };
    message.answers.iter().filter_map(|record| address(&record.data)).collect()
}

/// The behavior of a mock upstream server.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Upstream {
    /// Sends a valid response, preceded over UDP by several invalid ones.
    Answers,
    Truncates,
    Fails,
    LacksName,
    Silent,
}

/// Builds an upstream response with a marker suffix, to detect any re-encoding.
fn upstream_response(question: &[u8], upstream: Upstream) -> Vec<u8> {
    let mut answer = question.to_vec();
    answer[2] |= if upstream == Upstream::Truncates { 0x82 } else { 0x80 };
    answer[3] = match upstream {
        Upstream::Fails => 0x82,
        Upstream::LacksName => 0x83,
        _ => 0x80,
    };
    answer.extend_from_slice(b"as it is");
    answer
}

fn upstream(at: IpAddr, upstream: Upstream) {
    upstream_at(None, (at, PORT).into(), upstream);
}

fn upstream_at(namespace: Option<&Namespace>, at: SocketAddr, upstream: Upstream) {
    let (datagrams, connections) =
        inside(namespace, || Ok((listen::bind_udp(at)?, crate::bind_tcp(at)?))).unwrap();
    tokio::spawn(async move {
        let mut buffer = [0; 4096];
        loop {
            let (length, from) = datagrams.recv_from(&mut buffer).await.unwrap();
            if upstream == Upstream::Silent {
                continue;
            }
            let answer = upstream_response(&buffer[..length], upstream);
            let mut other = answer.clone();
            other[0] ^= 1;
            for bytes in [&other[..], b"nonsense", &buffer[..length], &answer] {
                datagrams.send_to(bytes, from).await.unwrap();
            }
        }
    });
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = connections.accept().await.unwrap();
            let Ok(question) = read_message(&mut stream).await else { continue };
            if upstream != Upstream::Silent {
                write_message(&mut stream, &upstream_response(&question, upstream)).await.unwrap();
            }
        }
    });
}

#[tokio::test]
async fn cluster_names_resolve_over_udp_and_tcp() {
    let served = TestServer::new(10, &[]).await;
    let client = served.client().await;
    let web = client.answer("WeB.", RecordType::A).await;
    assert_eq!(addresses(&web), [ip(10, 4)]);
    assert_eq!((web.metadata.id, web.metadata.response_code), (7, ResponseCode::NoError));
    assert!(web.metadata.authoritative && web.metadata.recursion_available && !web.metadata.truncation);
    assert_eq!(web.queries[0].name().to_ascii(), "WeB.");
    assert!(web.answers.iter().all(|record| record.ttl <= 1));
    let six = client.answer("web.", RecordType::AAAA).await;
    assert!(six.answers.is_empty() && six.metadata.response_code == ResponseCode::NoError);
    let srv = client.answer("_http._tcp.web.net10.", RecordType::SRV).await;
    assert_eq!((srv.answers.len(), srv.additionals.len()), (2, 2));
    let RData::SRV(srv_target) = &srv.answers[0].data else { panic!("expected an SRV record: {srv:?}") };
    assert_eq!((srv_target.port, &srv_target.target), (80, &srv.additionals[0].name));
    let ptr = client.answer("4.0.10.127.in-addr.arpa.", RecordType::PTR).await;
    assert_eq!(ptr.answers[0].data.to_string(), "web.net10.");
    let unknown = client.answer("250.0.10.127.in-addr.arpa.", RecordType::PTR).await;
    assert_eq!(unknown.metadata.response_code, ResponseCode::NXDomain);

    // Pipeline several queries on one connection.
    let mut stream = served.tcp().await;
    for id in 1..4 {
        write_message(&mut stream, &question(id, "tasks.web.", RecordType::A)).await.unwrap();
    }
    for id in 1..4 {
        let answer = Message::from_vec(&read_message(&mut stream).await.unwrap()).unwrap();
        let mut found = addresses(&answer);
        found.sort();
        assert_eq!((answer.metadata.id, found), (id, vec![ip(10, 5), ip(10, 6)]));
    }
    let stats = served.server.stats();
    assert_eq!((stats.queries, stats.answered, stats.failures, stats.malformed), (8, 8, 0, 0));
    served.server.set_table(Arc::default());
    assert_eq!(client.answer("web.", RecordType::A).await.metadata.response_code, ResponseCode::ServFail);
}

#[tokio::test]
async fn large_response_is_truncated_over_udp_but_not_tcp() {
    let served = TestServer::new(11, &[]).await;
    let client = served.client().await;
    for (bytes, most) in [
        (question(1, "many.", RecordType::A), 512),
        (with_max_payload(1, "many.", 100), 512),
        (with_max_payload(1, "many.", 900), 900),
        (with_max_payload(1, "many.", 65_000), 1232),
    ] {
        let answer = client.query(&bytes).await.unwrap();
        assert!(
            answer.len() <= most && answer.len() > most - 100,
            "expected just under {most} bytes, got {}",
            answer.len()
        );
        let answer = Message::from_vec(&answer).unwrap();
        assert!(answer.metadata.truncation && addresses(&answer).len() > 10);
    }
    let mut stream = served.tcp().await;
    write_message(&mut stream, &question(1, "many.", RecordType::A)).await.unwrap();
    let answer = Message::from_vec(&read_message(&mut stream).await.unwrap()).unwrap();
    assert!(!answer.metadata.truncation);
    assert_eq!(addresses(&answer).len(), 200);
    // The response to an EDNS query advertises the server's own limit.
    let answer = Message::from_vec(&client.query(&with_max_payload(1, "web.", 4096)).await.unwrap()).unwrap();
    assert_eq!(answer.edns.unwrap().max_payload(), 1232);
}

#[tokio::test]
async fn external_queries_are_forwarded_unchanged() {
    upstream(ip(12, 200), Upstream::Answers);
    let served = TestServer::new(12, &[ip(12, 200)]).await;
    let client = served.client().await;
    let mut bytes = with_max_payload(99, "example.com.", 4096);
    assert_eq!(client.query(&bytes).await.unwrap(), upstream_response(&bytes, Upstream::Answers));
    // The name's letter case does not matter.
    bytes[13] = b'E';
    assert_eq!(client.query(&bytes).await.unwrap(), upstream_response(&bytes, Upstream::Answers));
    let mut stream = served.tcp().await;
    write_message(&mut stream, &bytes).await.unwrap();
    assert_eq!(read_message(&mut stream).await.unwrap(), upstream_response(&bytes, Upstream::Answers));
    let stats = served.server.stats();
    assert_eq!((stats.queries, stats.forwarded, stats.upstream_responses, stats.answered), (3, 3, 3, 0));
    assert!(stats.upstream_us > 0 && stats.failures == 0);
}

#[tokio::test]
async fn gateway_never_forwards_queries() {
    upstream(ip(61, 200), Upstream::Answers);
    let served = TestServer::new(61, &[ip(61, 200)]).await;
    served.server.update_consul(|zone| zone.view = granted(&[61]));
    let client = gateway_client(61).await;
    assert_eq!(addresses(&client.answer("web.", RecordType::A).await), [ip(61, 4)]);
    let catalog = client.answer("db.service.consul.", RecordType::A).await;
    assert_eq!(addresses(&catalog), [IpAddr::from([10, 0, 0, 0])]);
    let foreign = client.answer("example.com.", RecordType::A).await;
    assert_eq!(
        (foreign.metadata.response_code, served.server.stats().forwarded),
        (ResponseCode::ServFail, 0)
    );
}

#[tokio::test]
async fn address_order_rotates_when_a_and_aaaa_queries_alternate() {
    let served = TestServer::new(63, &[]).await;
    let (client, mut first) = (served.client().await, BTreeSet::new());
    for _ in 0..20 {
        first.insert(addresses(&client.answer("tasks.web.", RecordType::A).await)[0]);
        client.answer("tasks.web.", RecordType::AAAA).await;
    }
    assert_eq!(first.len(), 2);
}

#[tokio::test]
async fn silent_or_failing_upstream_is_skipped() {
    upstream(ip(13, 200), Upstream::Silent);
    upstream(ip(13, 202), Upstream::Truncates);
    let bounds = Limits { upstream_timeout: Duration::from_millis(200), ..Limits::default() };
    // Nothing listens on the second address.
    let served = TestServer::within(13, &[ip(13, 200), ip(13, 201), ip(13, 202)], bounds).await;
    let client = served.client().await;
    let bytes = question(5, "example.com.", RecordType::A);
    let started = Instant::now();
    assert_eq!(client.query(&bytes).await.unwrap(), upstream_response(&bytes, Upstream::Truncates));
    assert!(started.elapsed() >= bounds.upstream_timeout);
    // The server that responded is now tried first.
    let started = Instant::now();
    for _ in 0..5 {
        client.query(&bytes).await.unwrap();
    }
    assert!(started.elapsed() < bounds.upstream_timeout, "{:?}", started.elapsed());

    upstream(ip(14, 200), Upstream::Fails);
    upstream(ip(14, 201), Upstream::Silent);
    let served = TestServer::within(14, &[ip(14, 200), ip(14, 201)], bounds).await;
    let client = served.client().await;
    // The failure is relayed once all attempts on the silent server have timed out.
    let started = Instant::now();
    assert_eq!(client.query(&bytes).await.unwrap(), upstream_response(&bytes, Upstream::Fails));
    assert!(started.elapsed() >= bounds.upstream_timeout * 2);
    assert_eq!(served.server.stats().upstream_responses, 1);
}

#[tokio::test]
async fn query_fails_immediately_without_upstream() {
    // The only upstream is the server itself, which must be skipped to avoid a loop.
    let served = TestServer::new(15, &[ip(15, 1)]).await;
    let client = served.client().await;
    client.answer("web.", RecordType::A).await;
    let started = Instant::now();
    let answer = client.answer("example.com.", RecordType::A).await;
    assert_eq!(answer.metadata.response_code, ResponseCode::ServFail);
    assert!(started.elapsed() < Duration::from_millis(200), "{:?}", started.elapsed());
    let stats = served.server.stats();
    assert_eq!((stats.failures, stats.forwarded), (1, 0));
    // An upstream that is added later is used.
    upstream(ip(15, 200), Upstream::Answers);
    std::fs::write(served.dir.path().join("resolv.conf"), "nameserver 127.15.0.200\n").unwrap();
    sleep(Duration::from_millis(1100)).await;
    let bytes = question(1, "example.com.", RecordType::A);
    assert_eq!(client.query(&bytes).await.unwrap(), upstream_response(&bytes, Upstream::Answers));
}

#[tokio::test]
async fn forwarded_queries_are_limited_per_source_and_in_total() {
    upstream(ip(16, 200), Upstream::Silent);
    let bounds =
        Limits { upstream_timeout: Duration::from_millis(300), forwards: (3, 2), ..Limits::default() };
    let served = TestServer::within(16, &[ip(16, 200)], bounds).await;
    let bytes = question(1, "example.com.", RecordType::A);
    let (client, other) = (served.client().await, Client::new(ip(16, 6), ip(16, 1)).await);
    for _ in 0..2 {
        client.0.send(&bytes).await.unwrap();
    }
    let started = Instant::now();
    let answer = Message::from_vec(&client.query(&bytes).await.unwrap()).unwrap();
    assert_eq!(answer.metadata.response_code, ResponseCode::ServFail);
    assert!(started.elapsed() < bounds.upstream_timeout, "{:?}", started.elapsed());
    // A second client uses up the total limit. Cluster names still resolve.
    other.0.send(&bytes).await.unwrap();
    let third = Client::new(ip(16, 7), ip(16, 1)).await;
    assert!(third.query(&bytes).await.is_some());
    assert_eq!(addresses(&third.answer("web.", RecordType::A).await), [ip(16, 4)]);
    assert!(started.elapsed() < bounds.upstream_timeout, "{:?}", started.elapsed());
    for client in [&client, &client, &other] {
        let mut buffer = [0; 512];
        timeout(TEST_TIMEOUT, client.0.recv(&mut buffer)).await.unwrap().unwrap();
    }
    assert_eq!(served.server.stats().failures, 5);
}

#[test]
fn ipv6_sources_in_a_network_share_one_limit() {
    let is_one_client = |addresses: [&str; 2]| {
        let gateway = ListenAddress::Gateway(network(1).id);
        let [first, second] = addresses.map(|text| gateway.client(text.parse().unwrap()));
        first == second
    };
    assert!(is_one_client(["fd00::5", "fd00::6"]));
    assert!(!is_one_client(["127.1.0.5", "127.1.0.6"]));
}

#[tokio::test]
async fn gateway_serves_only_its_own_network() {
    let served = TestServer::new(17, &[]).await;
    served.server.update_consul(|zone| zone.view = granted(&[17]));
    served.server.set_table(table([route(17, "web", Some(4), 1), route(18, "other", Some(4), 1)]));
    // The address of a task in another network does not reveal that network's names.
    let forged = UdpSocket::bind((ip(18, 5), 0)).await.unwrap();
    forged.connect(gateway(17)).await.unwrap();
    for client in [gateway_client(17).await, Client(forged)] {
        assert_eq!(
            client.answer("other.", RecordType::A).await.metadata.response_code,
            ResponseCode::ServFail
        );
        assert_eq!(addresses(&client.answer("web.", RecordType::A).await), [ip(17, 4)]);
    }
}

#[tokio::test]
async fn outside_address_resolves_names_in_all_networks() {
    let config = Config {
        outside_port: PORT,
        outside: Some(ip(19, 53)),
        resolv_conf: "/dev/null".into(),
        ..Config::default()
    };
    let server = DnsServer::start(config, None).unwrap();
    server.set_table(table([route(19, "web", Some(4), 1), route(20, "other", Some(4), 1)]));
    let served = TestServer { server, network: 19, dir: tempfile::tempdir().unwrap() };
    served.is_up(ip(19, 53)).await;
    let client = Client::new(ip(21, 5), ip(19, 53)).await;
    assert_eq!(addresses(&client.answer("web.", RecordType::A).await), [ip(19, 4)]);
    assert_eq!(addresses(&client.answer("other.net20.", RecordType::A).await), [ip(20, 4)]);
    for (near, address) in [(true, "10.1.2.3"), (false, "9.9.9.9"), (true, "fd00::1"), (false, "2001:db8::1")]
    {
        assert_eq!(is_private(address.parse().unwrap()), near, "{address}");
    }
}

#[tokio::test]
async fn malformed_queries_are_dropped_and_unsupported_queries_are_rejected() {
    let served = TestServer::new(122, &[]).await;
    let client = served.client().await;
    let good = question(1, "web.", RecordType::A);
    let mut answer = good.clone();
    answer[2] |= 0x80;
    let mut two = good.clone();
    two[5] = 2;
    let mut none = good.clone();
    none[5] = 0;
    let mut huge = good.clone();
    huge[6..12].fill(0xff);
    let bad: [&[u8]; 8] = [b"", b"x", &good[..11], &good[..good.len() - 1], &answer, &two, &none, &huge];
    for bytes in bad {
        client.0.send(bytes).await.unwrap();
    }
    // Once this query gets a response, all earlier datagrams have been processed.
    assert_eq!(addresses(&client.answer("web.", RecordType::A).await), [ip(122, 4)]);
    assert_eq!(served.server.stats().malformed, 8);

    let mut update = good.clone();
    update[2] = 5 << 3;
    let mut chaos = good.clone();
    let last = chaos.len() - 1;
    chaos[last] = 3;
    let transfer = question(1, "web.", RecordType::AXFR);
    for bytes in [update, chaos, transfer] {
        let reply = client.query(&bytes).await.unwrap();
        assert_eq!((&reply[..2], reply[2] & 0xf8, reply[3] & 0x0f), (&bytes[..2], 0x80 | bytes[2] & 0x78, 4));
    }
    let mut newer = asked(1, "web.", RecordType::A);
    let mut edns = Edns::new();
    edns.set_version(1);
    newer.set_edns(edns);
    let reply = client.query(&newer.to_vec().unwrap()).await.unwrap();
    let code = Message::from_vec(&reply).unwrap().metadata.response_code;
    assert_eq!(u16::from(code), u16::from(ResponseCode::BADVERS));
    assert_eq!(served.server.stats().refused, 4);
    // A malformed message closes a TCP connection.
    let mut stream = served.tcp().await;
    write_message(&mut stream, b"nonsense").await.unwrap();
    assert!(timeout(TEST_TIMEOUT, read_message(&mut stream)).await.unwrap().is_err());
}

#[tokio::test]
async fn tcp_connections_are_limited_and_idle_ones_are_closed() {
    let bounds = Limits { connections: (3, 2), idle: Duration::from_millis(500), ..Limits::default() };
    let served = TestServer::within(23, &[], bounds).await;
    sleep(bounds.idle).await;
    let from = |host| connect(ip(23, host), ip(23, 1));
    let works = async |stream: &mut TcpStream| {
        let asked = write_message(stream, &question(1, "web.", RecordType::A)).await;
        asked.is_ok() && timeout(TEST_TIMEOUT, read_message(stream)).await.unwrap().is_ok()
    };
    let (mut one, mut two, mut three) = (from(5).await, from(5).await, from(5).await);
    assert!(works(&mut one).await && works(&mut two).await && !works(&mut three).await);
    let (mut four, mut five) = (from(6).await, from(7).await);
    assert!(works(&mut four).await && !works(&mut five).await);
    let closed = timeout(TEST_TIMEOUT, read_message(&mut one)).await.unwrap();
    assert!(closed.is_err());
    sleep(bounds.idle).await;
    let mut six = from(5).await;
    assert!(works(&mut six).await);
    assert_eq!(served.server.stats().connections_rejected, 2);
}

#[tokio::test]
async fn address_in_use_is_reported_until_it_is_free() {
    let taken = UdpSocket::bind((ip(26, 1), PORT)).await.unwrap();
    let config = Config { outside_port: PORT, outside: Some(ip(26, 1)), ..Config::default() };
    let server = DnsServer::start(config, None).unwrap();
    let becomes = async |has_error: bool| {
        while server.stats().addresses[0].error.is_empty() == has_error {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TEST_TIMEOUT, becomes(true)).await.unwrap();
    assert_eq!(server.stats().addresses[0].address, ip(26, 1));
    drop(taken);
    timeout(TEST_TIMEOUT, becomes(false)).await.unwrap();
    until_listening((ip(26, 1), PORT).into(), true).await;
}

#[tokio::test]
async fn gateways_can_be_added_and_removed() {
    let served = TestServer::new(24, &[]).await;
    served.server.set_table(example(25));
    served.server.update_consul(|zone| zone.view = granted(&[24, 25]));
    until_listening(gateway(24), true).await;
    let client = gateway_client(25).await;
    assert_eq!(addresses(&client.answer("web.", RecordType::A).await), [ip(25, 4)]);
    served.server.update_consul(|zone| zone.view = granted(&[25]));
    until_listening(gateway(24), false).await;
    assert_eq!(addresses(&client.answer("web.", RecordType::A).await), [ip(25, 4)]);
}

#[tokio::test]
async fn stop_closes_all_sockets() {
    let served = TestServer::new(27, &[]).await;
    let mut stream = served.tcp().await;
    served.server.stop();
    let _udp = UdpSocket::bind((ip(27, 1), PORT)).await.unwrap();
    assert!(timeout(TEST_TIMEOUT, read_message(&mut stream)).await.unwrap().is_err());
    assert!(TcpStream::connect((ip(27, 1), PORT)).await.is_err());
    // Calls after the stop do nothing.
    served.server.update_consul(|zone| zone.view = granted(&[27]));
    served.server.stop();
    assert!(served.server.stats().addresses.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_clients_get_their_own_responses() {
    upstream(ip(28, 200), Upstream::Answers);
    let served = Arc::new(TestServer::new(28, &[ip(28, 200)]).await);
    let query = |host: u8| {
        let served = Arc::clone(&served);
        async move {
            let client = Client::new(ip(28, host), ip(28, 1)).await;
            for id in 0..100u16 {
                match id % 4 {
                    0 => {
                        let bytes = question(id, "example.com.", RecordType::A);
                        let answer = client.query(&bytes).await.expect("the server should respond");
                        assert_eq!(answer, upstream_response(&bytes, Upstream::Answers));
                    }
                    1 if id % 5 == 0 => {
                        let mut stream = connect(ip(28, host), ip(28, 1)).await;
                        write_message(&mut stream, &question(id, "many.", RecordType::A)).await.unwrap();
                        let answer = Message::from_vec(&read_message(&mut stream).await.unwrap()).unwrap();
                        assert_eq!((answer.metadata.id, addresses(&answer).len()), (id, 200));
                    }
                    _ => {
                        let bytes = client
                            .query(&question(id, "web.", RecordType::A))
                            .await
                            .expect("the server should respond");
                        let answer = Message::from_vec(&bytes).unwrap();
                        assert_eq!((answer.metadata.id, addresses(&answer)), (id, vec![ip(28, 4)]));
                    }
                }
                if id % 10 == 0 {
                    served.server.set_table(example(28));
                }
            }
        }
    };
    let all: Vec<_> = (30..60).map(|host| tokio::spawn(query(host))).collect();
    for one in all {
        one.await.unwrap();
    }
    let stats = served.server.stats();
    assert_eq!((stats.queries, stats.forwarded, stats.failures), (3000, 750, 0));
    assert_eq!(stats.answered, 2250);
}

/// Generates random bytes and valid queries, which may be corrupted or truncated.
fn any_bytes() -> impl Strategy<Value = Vec<u8>> {
    let name = prop::sample::select(vec![
        "web.",
        "many.",
        "tasks.web.net29.",
        "_http._tcp.web.",
        "4.0.29.127.in-addr.arpa.",
        "example.com.",
        ".",
    ]);
    let kind = prop::sample::select(vec![
        RecordType::A,
        RecordType::AAAA,
        RecordType::SRV,
        RecordType::PTR,
        RecordType::ANY,
        RecordType::TXT,
    ]);
    let good = (any::<u16>(), name, kind).prop_map(|(id, name, kind)| question(id, name, kind));
    let max_payload = any::<u16>().prop_map(|max_payload| with_max_payload(1, "many.", max_payload));
    let changes = prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4);
    let changed = (prop_oneof![good, max_payload], changes, any::<prop::sample::Index>(), any::<bool>());
    prop_oneof![
        1 => prop::collection::vec(any::<u8>(), 0..600),
        4 => changed.prop_map(|(mut bytes, changes, cut, cuts)| {
            for (at, byte) in changes {
                let at = at.index(bytes.len());
                bytes[at] = byte;
            }
            if cuts {
                bytes.truncate(cut.index(bytes.len()));
            }
            bytes
        }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn arbitrary_messages_do_not_panic(bytes in any_bytes()) {
        fuzz(&bytes, &example(29));
    }
}

#[test]
fn query_whose_name_points_into_its_header_is_dropped() {
    let query = [0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 1, b'a', 0xc0, 2, 0, 1, 0, 1];
    let read = message::read(&query, (Ipv4Addr::LOCALHOST, 1).into(), Transport::Udp);
    assert!(matches!(read, Read::Malformed));
}

/// Creates the namespace of a container with the given engine resolver.
fn container(engine: Upstream) -> Namespace {
    let namespace = Namespace::create().expect("creating a network namespace needs root");
    namespace.enter(|| Rtnetlink::open()?.set_up("lo")).unwrap();
    upstream_at(Some(&namespace), redirect::ENGINE.into(), engine);
    namespace
}

async fn container_client(namespace: &Namespace) -> Client {
    let socket = namespace.enter(|| listen::bind_udp((Ipv4Addr::UNSPECIFIED, 0).into())).unwrap();
    socket.connect(redirect::ENGINE).await.unwrap();
    Client(socket)
}

#[tokio::test]
#[ignore = "needs root"]
async fn container_at_its_forwarding_limit_does_not_block_others() {
    let limits = Limits { forwards: (3, 2), ..Limits::default() };
    let server = DnsServer::start_with_limits(Config::default(), None, limits).unwrap();
    server.set_table(Arc::default());
    let (mut clients, mut interceptions) = (Vec::new(), Vec::new());
    for engine in [Upstream::Silent, Upstream::Answers] {
        let namespace = container(engine);
        clients.push(container_client(&namespace).await);
        interceptions.push(server.intercept(namespace, Vec::new()).unwrap());
    }
    let bytes = question(1, "example.com.", RecordType::A);
    for _ in 0..10 {
        clients[0].0.send(&bytes).await.unwrap();
    }
    let rejected = clients[0].answer("example.com.", RecordType::A).await;
    assert_eq!(rejected.metadata.response_code, ResponseCode::ServFail);
    assert_eq!(clients[1].query(&bytes).await.unwrap(), upstream_response(&bytes, Upstream::Answers));
}

#[tokio::test]
#[ignore = "needs root"]
async fn cluster_names_fail_temporarily_until_the_first_table() {
    let namespace = container(Upstream::LacksName);
    let server = DnsServer::start(Config::default(), None).unwrap();
    let _interception = server.intercept(namespace.clone(), Vec::new()).unwrap();
    let code = async |name: &str| {
        let socket = namespace.enter(TcpSocket::new_v4).unwrap();
        let mut stream = socket.connect(redirect::ENGINE.into()).await.unwrap();
        write_message(&mut stream, &question(7, name, RecordType::A)).await.unwrap();
        ResponseCode::from_low(read_message(&mut stream).await.unwrap()[3] & 0x0f)
    };
    assert_eq!([code("db.").await, code("tasks.db.").await], [ResponseCode::ServFail; 2]);
    assert_eq!(code("db.example.com.").await, ResponseCode::NXDomain);
    server.set_table(Arc::default());
    assert_eq!(code("db.").await, ResponseCode::NXDomain);
}

#[tokio::test]
#[ignore = "needs root"]
async fn container_queries_are_intercepted_until_it_leaves() {
    let namespace = container(Upstream::Answers);
    let server = DnsServer::start(Config::default(), None).unwrap();
    let own = Route { owner: RouteOwner::Container(AttachmentId::from_u128(7)), ..route(90, "box", None, 1) };
    server.set_table(table([own, route(91, "hidden", None, 1)]));
    let interception = server.intercept(namespace.clone(), vec![(network(90).id, ip(90, 5))]).unwrap();

    let udp = async |name: &str| {
        container_client(&namespace).await.query(&question(7, name, RecordType::A)).await.unwrap()
    };
    let tcp = async |name: &str| {
        let socket = namespace.enter(TcpSocket::new_v4).unwrap();
        let mut stream = socket.connect(redirect::ENGINE.into()).await.unwrap();
        write_message(&mut stream, &question(7, name, RecordType::A)).await.unwrap();
        read_message(&mut stream).await.unwrap()
    };
    let from_engine = |name| upstream_response(&question(7, name, RecordType::A), Upstream::Answers);
    for answer in [udp("box.").await, tcp("box.").await] {
        assert_eq!(addresses(&Message::from_vec(&answer).unwrap()), [ip(90, 5)]);
    }
    for name in ["hidden.", "example.com."] {
        assert_eq!([udp(name).await, tcp(name).await], [from_engine(name), from_engine(name)]);
    }
    interception.set_endpoints(vec![(network(91).id, ip(91, 6))]);
    assert_eq!(addresses(&Message::from_vec(&udp("hidden.").await).unwrap()), [ip(91, 5)]);
    assert_eq!(udp("box.").await, from_engine("box."));
    let kept = container_client(&namespace).await;
    kept.answer("hidden.", RecordType::A).await;
    drop(interception);
    assert_eq!(tcp("hidden.").await, from_engine("hidden."));
    let _interception = server.intercept(namespace.clone(), vec![(network(91).id, ip(91, 6))]).unwrap();
    assert_eq!(addresses(&kept.answer("hidden.", RecordType::A).await), [ip(91, 5)]);
}

/// Returns a catalog in which the service `db` has `count` instances.
fn catalog(count: u8) -> View {
    let instance = |host: u8| {
        let key = InstanceKey { service: "db".into(), id: host.to_string(), ..InstanceKey::default() };
        let address = format!("10.0.0.{host}");
        let record = InstanceRecord { address, port: 5432, weight: Some(1), ..InstanceRecord::default() };
        (Key::Instance(key), Record::Instance(record))
    };
    let records = (0..count).map(instance).chain([(Key::Datacenter, Record::Text("dc1".into()))]);
    let mut view = View::default();
    view.apply(Update {
        changes: records.map(|(key, it)| (key, Some(Arc::new(it)))).collect(),
        completes: None,
    });
    view
}

#[tokio::test]
async fn consul_listener_serves_only_its_zone_and_only_while_it_exists() {
    let served = TestServer::new(71, &[]).await;
    served.server.update_consul(|zone| zone.view = catalog(1));
    served.is_up(ip(71, 2)).await;
    let host = Client::new(ip(71, 5), ip(71, 2)).await;
    for client in [&host, &served.client().await] {
        let found = client.answer("db.service.consul.", RecordType::A).await;
        assert_eq!((addresses(&found), found.answers[0].ttl), (vec![[10, 0, 0, 0].into()], 0));
        let missing = client.answer("web.service.consul.", RecordType::A).await;
        assert_eq!(missing.metadata.response_code, ResponseCode::NXDomain);
        assert_eq!(missing.authorities[0].record_type(), RecordType::SOA);
    }
    assert_eq!(host.answer("web.", RecordType::A).await.metadata.response_code, ResponseCode::ServFail);
    served.server.update_consul(|zone| zone.view = View::default());
    until_listening((ip(71, 2), PORT).into(), false).await;
}

#[tokio::test]
async fn truncated_consul_response_keeps_the_address_of_each_target() {
    let served = TestServer::new(72, &[]).await;
    served.server.update_consul(|zone| zone.view = catalog(200));
    let client = served.client().await;
    for size in [None, Some(1232), Some(8192), Some(u16::MAX)] {
        let mut message = asked(7, "_db._tcp.service.consul.", RecordType::SRV);
        if let Some(size) = size {
            let mut edns = Edns::new();
            edns.set_max_payload(size);
            message.set_edns(edns);
        }
        let bytes = client.query(&message.to_vec().unwrap()).await.unwrap();
        let limit = usize::from(size.unwrap_or(512).min(8192));
        assert!((limit - 100..=limit).contains(&bytes.len()), "{} of {limit} bytes", bytes.len());
        let response = Message::from_vec(&bytes).unwrap();
        assert!(response.metadata.truncation && response.edns.is_some() == size.is_some());
        assert_eq!(response.answers.len(), response.additionals.len());
    }
    let mut stream = served.tcp().await;
    write_message(&mut stream, &question(7, "db.service.consul.", RecordType::SRV)).await.unwrap();
    let response = Message::from_vec(&read_message(&mut stream).await.unwrap()).unwrap();
    assert_eq!((response.answers.len(), response.metadata.truncation), (200, false));
}
