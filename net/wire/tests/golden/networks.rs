//! Networks, attachments and routes.

use super::*;

pub(crate) fn backend(task: u128) -> Backend {
    Backend {
        task: TaskId::from_u128(task),
        node: node(2),
        addr: "10.0.0.2:2377".into(),
        slot: Slot::Replica(1),
        addresses: vec![(NetworkId::from_u128(9), vec!["10.128.0.3".parse().unwrap()])],
        reach: Reach::Up,
    }
}

pub(crate) fn network() -> Network {
    let pool = |subnet: &str| Pool::new(subnet.parse().unwrap(), None).unwrap();
    Network {
        meta: Meta { spec_version: 3, revision: 4, ..Meta::default() },
        id: NetworkId::from_u128(9),
        spec: NetworkSpec {
            name: "back".into(),
            labels: labels(),
            options: BTreeMap::from([("encrypted".into(), String::new())]),
            internal: true,
            attachable: true,
            ipv6: true,
            pools: vec![
                pool("10.128.0.0/20").within("10.128.8.0/24".parse().unwrap()).unwrap(),
                pool("fd00::/64"),
            ],
            kind: NetworkKind::default(),
        },
        cursors: vec![4, 1],
    }
}

pub(crate) fn route() -> Route {
    Route {
        owner: RouteOwner::Service(ServiceId::from_u128(6)),
        name: "web".into(),
        ports: vec![PortConfig { mode: PortMode::Ingress, ..port() }],
        options: Options {
            drain: Duration::from_secs(45),
            is_drain_set: true,
            drain_delay: Duration::ZERO,
            proxy_header: true,
            balance: Balance::RoundRobin,
            is_replacing: true,
            resolves_own_address: false,
            peer_group: None,
            is_updating: false,
        },
        backends: vec![backend(5)].into(),
        networks: vec![RouteNetwork {
            network: Arc::new(network().info()),
            aliases: vec!["www".into()],
            addresses: vec!["10.128.0.2".parse().unwrap()],
            gateway_subnets: Vec::new(),
        }],
        others: vec![Backend { reach: Reach::Abandoned, ..backend(6) }].into(),
        stack: None,
        http: Default::default(),
        next_version_field: false,
    }
}

pub(crate) fn own_address_option() -> Vec<u8> {
    let options = Options { resolves_own_address: true, peer_group: Some(7), ..route().options };
    codec::encode(&options, ShoalVersion::new(0, 4)).unwrap()
}

pub(crate) fn gateway_subnets() -> Vec<u8> {
    let mut membership = route().networks.remove(0);
    membership.gateway_subnets.push("10.63.0.0/24".parse().unwrap());
    codec::encode(&membership, ShoalVersion::new(0, 4)).unwrap()
}

pub(crate) fn networks_of_new_kinds() -> [Network; 3] {
    let local =
        LocalNetwork { driver: "macvlan".into(), config_from: Some("range".into()), options: labels() };
    [NetworkKind::Overlay { mtu: Some(1230) }, NetworkKind::Ingress, NetworkKind::Local(local.into())]
        .map(|kind| Network { spec: NetworkSpec { kind, ..network().spec }, ..network() })
}

pub(crate) fn static_addresses() -> Vec<u8> {
    let (id, addresses) = (AttachmentId::from_u128(10), vec![std::net::IpAddr::from([10, 128, 0, 9])]);
    let request = AttachRequest::Attach {
        id,
        container: ("c0ffee".into(), "box".into()),
        networks: vec![NetworkRequest { network: "back".into(), aliases: Vec::new() }],
        addresses: addresses.clone(),
    };
    let networks = vec![NetworkAttachment::new(NetworkId::from_u128(9), Vec::new())];
    bytes(&(request, Write::Attach { id, node: node(2), networks, addresses }))
}

pub(crate) fn attachment() -> Attachment {
    Attachment {
        meta: Meta { spec_version: 5, revision: 6, ..Meta::default() },
        id: AttachmentId::from_u128(10),
        node: node(2),
        container: "c0ffee".into(),
        name: "box".into(),
        networks: task().networks,
        has_exited: false,
    }
}

pub(crate) fn stopped_container() -> Vec<u8> {
    let stopped = Attachment { has_exited: true, ..attachment() };
    let report = AttachRequest::States(vec![(stopped.id, true)]);
    let write = Write::AttachmentState { id: stopped.id, has_exited: true };
    codec::encode(&(report, write, stopped), ShoalVersion::new(0, 4)).unwrap()
}

pub(crate) fn attach_request() -> AttachRequest {
    AttachRequest::Attach {
        id: AttachmentId::from_u128(10),
        container: (String::new(), "box".into()),
        networks: vec![NetworkRequest { network: "back".into(), aliases: vec!["www".into()] }],
        addresses: Vec::new(),
    }
}

pub(crate) fn connect() -> ConnectRequest {
    ConnectRequest {
        task: TaskId::from_u128(5),
        port: 80,
        protocol: Protocol::Tcp,
        client: "192.0.2.1:50000".parse().unwrap(),
        server: "[2001:db8::1]:80".parse().unwrap(),
    }
}

pub(crate) fn port_taken() -> ApplyError {
    ApplyError::PortTaken { published: 80, protocol: Protocol::Tcp, owner: "'web' (6)".into() }
}

pub(crate) fn attachments() -> Command {
    let id = AttachmentId::from_u128(10);
    Command {
        writes: vec![
            Write::Attach { id, node: node(2), networks: task_spec().networks, addresses: Vec::new() },
            Write::AttachmentContainer { id, container: "c0ffee".into(), name: "box".into() },
            Write::Detach { id, network: None },
        ],
        ..Command::default()
    }
}

/// Builds a route patch that adds one backend and removes another. It is decoded from bytes because
/// only the leader can construct patches.
pub(crate) fn route_patch() -> Routes {
    let changed = vec![(backend(5), true)];
    let patch = (RouteOwner::Service(ServiceId::from_u128(6)), changed, vec![TaskId::from_u128(3)]);
    codec::decode(&[vec![2], bytes(&vec![patch])].concat(), ShoalVersion::BASE).unwrap()
}

pub(crate) fn task_networks() -> Vec<u8> {
    let spec = TaskSpec {
        network_owner: Some("vpn".into()),
        static_addresses: vec!["10.128.0.3".parse().unwrap()],
        ..TaskSpec::default()
    };
    let task = Task { spec: Arc::new(spec), joined_task: Some(TaskId::from_u128(4)), ..task() };
    codec::encode(&(TaskRecord::of(&task, 0), task), ShoalVersion::new(0, 5)).unwrap()
}
