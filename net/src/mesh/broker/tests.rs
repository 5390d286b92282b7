//! The broker against a traffic side that lies.

use std::net::{Ipv4Addr, TcpListener};
use std::time::Duration;

use shoal_agent::mesh::{Backend, Backends, Options, Reach, Route};
use shoal_model::{BoxFuture, PortConfig, Protocol, ServiceId, Slot, TaskId};
use shoal_wire::v1::ConnectRequest;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;
use crate::mesh::messages::{Refusal, Reply, Request, Way};
use crate::mesh::{PortStats, Traffic};

const OWNER: RouteOwner = RouteOwner::Service(ServiceId::from_u128(1));
const LOCAL: TaskId = TaskId::from_u128(1);
const REMOTE: TaskId = TaskId::from_u128(2);
const UNKNOWN: TaskId = TaskId::from_u128(3);

/// Finds every task, and wakes every service.
struct Daemon;

impl Addresses for Daemon {
    fn of(&self, _: TaskId) -> BoxFuture<'_, Result<Location, String>> {
        Box::pin(async { Ok(Location { addresses: vec![Ipv4Addr::LOCALHOST.into()], pid: None }) })
    }
}

impl Leader for Daemon {
    fn wake(&self, _: ServiceId) -> BoxFuture<'_, Result<Option<Duration>, String>> {
        Box::pin(async { Ok(Some(Duration::from_secs(1))) })
    }
}

fn localhost(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// Starts a broker whose service `web` has a local backend and a remote task. Returns its published
/// port.
fn start(target_port: u16) -> (Broker, u16) {
    let broker = Broker::start(Config {
        node: NodeId::from_u128(1),
        addr: localhost(0),
        addresses: Arc::new(Daemon),
        leader: Arc::new(Daemon),
        threads: 1,
        at: vec![Ipv4Addr::LOCALHOST.into()],
        overlay: None,
        ingress: None,
    })
    .unwrap();

    let only = |task: TaskId| {
        Backends::from(vec![Backend {
            task,
            node: NodeId::from_u128(task.as_u128()),
            addr: String::new(),
            slot: Slot::Replica(1),
            addresses: Vec::new(),
            reach: Reach::Up,
        }])
    };
    let published_port = TcpListener::bind(localhost(0)).unwrap().local_addr().unwrap().port();
    let route = Route {
        owner: OWNER,
        name: "web".into(),
        ports: vec![PortConfig { target_port, published_port, ..PortConfig::default() }],
        options: Options::default(),
        backends: only(LOCAL),
        networks: Vec::new(),
        others: only(REMOTE),
        stack: None,
        http: Default::default(),
        next_version_field: false,
    };
    broker.follow(&[RouteChange { before: None, after: Some(Arc::new(route)) }]);
    (broker, published_port)
}

#[tokio::test]
async fn destinations_outside_the_routes_get_no_socket() {
    let (broker, published) = start(80);
    broker.host.external.allow([("127.0.0.1".to_owned(), 81)].into());
    let task = |task, protocol, port| {
        let request = ConnectRequest { task, port, protocol, client: localhost(1), server: localhost(2) };
        Request::Task { owner: OWNER, request, way: Way::Direct }
    };
    let external = |host: &str, port| Request::External { host: host.into(), port, index: 0 };

    for request in [task(LOCAL, Protocol::Tcp, 80), external("127.0.0.1", 81)] {
        assert!(broker.host.request(request).await.unwrap().1.is_some());
    }

    for request in [
        task(LOCAL, Protocol::Tcp, 22),
        task(LOCAL, Protocol::Udp, 80),
        task(REMOTE, Protocol::Tcp, 80),
        task(UNKNOWN, Protocol::Tcp, 80),
        Request::Peer { owner: OWNER, task: UNKNOWN },
        external("127.0.0.1", 22),
        external("127.0.0.2", 81),
        Request::Replies { entrance: Entrance::Local, is_ipv6: false },
        Request::Retain { entrance: Entrance::Local, ends: (localhost(1), localhost(published)) },
    ] {
        let described = format!("{request:?}");
        let outcome = broker.host.request(request).await;
        assert!(matches!(outcome, Err(Refusal::Denied(_) | Refusal::Gone)), "{described}: {outcome:?}");
    }
}

#[tokio::test]
async fn only_a_service_with_clients_is_woken() {
    let (broker, _) = start(80);
    for (service, is_woken) in [(1, true), (2, false)] {
        let outcome = broker.host.request(Request::Wake(ServiceId::from_u128(service))).await;
        assert!(matches!(outcome, Ok((Reply::Hold(hold), _)) if hold.is_some() == is_woken));
    }
}

#[test]
fn forged_report_adds_no_entry_and_no_text() {
    let (broker, published) = start(80);
    let forged = |service: &str| PortStats {
        service: service.into(),
        error: "forged".into(),
        accepted: u64::MAX,
        ..PortStats::default()
    };
    let ports = [published, 1].map(|number| ((Protocol::Tcp, number, OWNER), forged("forged"))).into();
    let stats = MeshStats {
        ports: vec![forged("forged")],
        tasks: [LOCAL, LOCAL, REMOTE].map(|task| (task, forged("forged"))).into(),
        routes: ["web", "web", "forged"].map(forged).into(),
        warning: "forged".into(),
        served: u64::MAX,
        ..MeshStats::default()
    };

    let stats = broker.stats(Report { ports, stats });

    assert_eq!([stats.ports.len(), stats.tasks.len(), stats.routes.len()], [1; 3]);
    let text = format!("{stats:?}");
    assert!(!text.contains("forged") && !text.contains(&u64::MAX.to_string()), "{text}");
}

#[tokio::test]
async fn client_that_arrives_without_a_traffic_side_is_served_by_the_next() {
    let task = tokio::net::TcpListener::bind(localhost(0)).await.unwrap();
    let (broker, published) = start(task.local_addr().unwrap().port());

    let twice = async {
        for round in 0..2 {
            let mut client = loop {
                match tokio::net::TcpStream::connect(localhost(published)).await {
                    Ok(client) => break client,
                    Err(_) => tokio::time::sleep(Duration::from_millis(5)).await,
                }
            };
            client.write_u8(round).await.unwrap();

            broker.attach(Arc::new(Traffic::start(broker.setup(), broker.requests()).unwrap()));
            assert_eq!(task.accept().await.unwrap().0.read_u8().await.unwrap(), round);
            broker.detach();
        }
    };
    tokio::time::timeout(Duration::from_secs(30), twice).await.unwrap();
}
