//! Fuzzes DNS queries against a name table with one service.
#![no_main]

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

use libfuzzer_sys::fuzz_target;
use shoal_agent::dns::NameTable;
use shoal_agent::mesh::{Backend, Options, Reach, Route, RouteNetwork, RouteOwner};
use shoal_model::{
    NetworkId, NetworkInfo, NodeId, Pool, PortConfig, PortMode, Protocol, ServiceId, Slot, TaskId,
};

static TABLE: LazyLock<NameTable> = LazyLock::new(|| {
    let address = |text: &str| text.parse::<IpAddr>().expect("the IP address should be valid");
    let (id, owner) = (NetworkId::from_u128(1), RouteOwner::Service(ServiceId::from_u128(1)));
    let pool = Pool {
        subnet: "10.0.0.0/24".parse().expect("the subnet should be valid"),
        gateway: address("10.0.0.1"),
        range: None,
    };
    let (internal, attachable) = (false, false);
    let network = NetworkInfo {
        id,
        name: "net".into(),
        internal,
        attachable,
        pools: vec![pool],
        kind: Default::default(),
    };
    let backend = Backend {
        task: TaskId::from_u128(1),
        node: NodeId::from_u128(1),
        addr: String::new(),
        slot: Slot::Replica(1),
        addresses: vec![(id, vec![address("10.0.0.3"), address("fd00::3")])],
        reach: Reach::Up,
    };
    let port = PortConfig {
        name: "http".into(),
        protocol: Protocol::Tcp,
        target_port: 80,
        published_port: 80,
        mode: PortMode::Ingress,
        at: Vec::new(),
    };
    let membership = RouteNetwork {
        network: Arc::new(network),
        aliases: vec!["www.example.com".into()],
        addresses: vec![address("10.0.0.2"), address("fd00::2")],
        gateway_subnets: Vec::new(),
    };
    let route = Route {
        owner,
        name: "web".into(),
        ports: vec![port],
        options: Options::default(),
        backends: vec![backend].into(),
        networks: vec![membership],
        others: Vec::new().into(),
        stack: None,
        http: Default::default(),
        next_version_field: false,
    };
    NameTable::new(&BTreeMap::from([(owner, Arc::new(route))]))
});

fuzz_target!(|data: &[u8]| shoal_net::fuzzing::names(data, &TABLE));
