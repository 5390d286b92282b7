use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use proptest::prelude::*;
use shoal_model::*;

use super::*;
use crate::mesh::{Backend, Backends, Options, Reach, Route, RouteChange, RouteNetwork, RouteOwner};

fn network_id(number: u8) -> NetworkId {
    NetworkId::from_u128(number.into())
}

fn v4(network: u8, host: u8) -> IpAddr {
    Ipv4Addr::new(10, network, 0, host).into()
}

fn v6(network: u8, host: u8) -> IpAddr {
    Ipv6Addr::new(0xfd00, network.into(), 0, 0, 0, 0, 0, host.into()).into()
}

/// Builds a test network: 1 is the dual-stack `Front`, 2 is `back`, 3 is `back.end`, then `n4` and
/// so on.
fn network(number: u8) -> Arc<NetworkInfo> {
    let name = match number {
        1 => "Front".into(),
        2 => "back".into(),
        3 => "back.end".into(),
        _ => format!("n{number}"),
    };
    let pool = |subnet: String, gateway| Pool { subnet: subnet.parse().unwrap(), gateway, range: None };
    let mut pools = vec![pool(format!("10.{number}.0.0/24"), v4(number, 1))];
    if number == 1 {
        pools.push(pool("fd00:1::/64".into(), v6(1, 1)));
    }
    let (internal, attachable) = (false, false);
    Arc::new(NetworkInfo {
        id: network_id(number),
        name: name.as_str().into(),
        internal,
        attachable,
        pools,
        kind: Default::default(),
    })
}

fn both(network: u8, host: u8) -> Vec<IpAddr> {
    if network == 1 { vec![v4(network, host), v6(network, host)] } else { vec![v4(network, host)] }
}

/// Builds a task whose address has the host part `id` in each network.
fn task(id: u8, slot: Slot, networks: &[u8]) -> Backend {
    let addresses = networks.iter().map(|network| (network_id(*network), both(*network, id))).collect();
    Backend {
        task: TaskId::from_u128(id.into()),
        node: NodeId::from_u128(1),
        addr: String::new(),
        slot,
        addresses,
        reach: Reach::Up,
    }
}

/// Builds a service route. `networks` holds (network, host part of the virtual IP) pairs, with 0
/// for no virtual IP.
fn route(id: u8, name: &str, networks: &[(u8, u8)], aliases: &[&str]) -> Route {
    let entry = |(number, host): &(u8, u8)| RouteNetwork {
        network: network(*number),
        aliases: aliases.iter().map(|alias| (*alias).to_owned()).collect(),
        addresses: if *host == 0 { Vec::new() } else { both(*number, *host) },
        gateway_subnets: Vec::new(),
    };
    Route {
        owner: RouteOwner::Service(ServiceId::from_u128(id.into())),
        name: name.into(),
        ports: Vec::new(),
        options: Options::default(),
        backends: Backends::default(),
        networks: networks.iter().map(entry).collect(),
        others: Backends::default(),
        stack: None,
        http: Default::default(),
        next_version_field: false,
    }
}

fn table(routes: impl IntoIterator<Item = Route>) -> NameTable {
    let routes = routes.into_iter().map(|route| (route.owner, Arc::new(route)));
    NameTable::new(&routes.collect::<BTreeMap<_, _>>())
}

/// Builds the example table. `Web` has virtual IPs in two networks, `db` and `cache` have none and
/// share an alias, `agent` is global, and `idle` has no healthy tasks.
fn example() -> NameTable {
    let port = |name: &str, target_port, protocol| PortConfig {
        name: name.into(),
        protocol,
        target_port,
        published_port: target_port + 8000,
        mode: PortMode::Ingress,
        at: Vec::new(),
    };
    let mut web = route(1, "Web", &[(1, 10), (2, 10)], &["www", "web.example.com"]);
    web.ports = vec![port("http", 80, Protocol::Tcp), port("", 53, Protocol::Udp)];
    web.backends = vec![task(21, Slot::Replica(1), &[1, 2]), task(22, Slot::Replica(2), &[1, 2])].into();
    web.others = vec![task(23, Slot::Replica(2), &[1, 2]), task(24, Slot::Replica(3), &[1, 2])].into();
    let mut db = route(2, "db", &[(2, 0)], &["Data"]);
    db.backends = vec![task(31, Slot::Replica(1), &[2]), task(32, Slot::Replica(2), &[2])].into();
    let mut cache = route(3, "cache", &[(2, 0)], &["data"]);
    cache.backends = vec![task(41, Slot::Replica(1), &[2])].into();
    let mut agent = route(4, "agent", &[(3, 10)], &[]);
    agent.backends = vec![task(51, Slot::Node(NodeId::from_u128(7)), &[3])].into();
    let mut idle = route(5, "idle", &[(1, 15)], &[]);
    idle.others = vec![task(61, Slot::Replica(1), &[1])].into();
    table([web, db, cache, agent, idle])
}

fn scope(networks: &[u8]) -> Scope {
    Scope::of(networks.iter().map(|number| network_id(*number)))
}

fn addresses<const N: usize>(hosts: [(u8, u8); N]) -> Answer {
    Answer::Addresses(hosts.map(|(network, host)| v4(network, host)).to_vec())
}

fn query(networks: &[u8], name: &str, kind: QueryKind) -> Answer {
    example().answer(&scope(networks), name, kind, 0)
}

fn a(networks: &[u8], name: &str) -> Answer {
    query(networks, name, QueryKind::A)
}

fn id(number: u128) -> String {
    TaskId::from_u128(number).to_string()
}

#[test]
fn service_resolves_to_vip_in_shared_network() {
    assert_eq!(a(&[1], "web"), addresses([(1, 10)]));
    assert_eq!(a(&[2], "WEB."), addresses([(2, 10)]));
    assert_eq!(a(&[1, 2], "wEb"), addresses([(1, 10)]));
    assert_eq!(query(&[1], "web", QueryKind::Aaaa), Answer::Addresses(vec![v6(1, 10)]));
    assert_eq!(query(&[1], "web", QueryKind::Any), Answer::Addresses(both(1, 10)));
}

#[test]
fn alias_overrides_no_other_name_for_outside_clients() {
    let mut victim = route(1, "blog_api", &[(1, 0)], &[]);
    victim.backends = vec![task(21, Slot::Replica(1), &[1])].into();
    let names = ["blog_api", "blog_api.front", "tasks.blog_api"];
    let mut other = route(2, "shop_spy", &[(2, 0)], &[&names[..], &["example.com", "spy"]].concat());
    other.backends = vec![task(22, Slot::Replica(1), &[2])].into();
    let table = table([victim, other]);
    let resolve = |name| table.answer(&Scope::All, name, QueryKind::A, 0);
    for name in names {
        assert_eq!(resolve(name), addresses([(1, 21)]), "{name}");
    }
    assert_eq!(resolve("example.com"), Answer::NotClusterName);
    for name in ["spy", "example.com.back"] {
        assert_eq!(resolve(name), addresses([(2, 22)]), "{name}");
    }
}

#[test]
fn service_without_vip_resolves_to_task_addresses() {
    assert_eq!(a(&[2], "db"), addresses([(2, 31), (2, 32)]));
    assert_eq!(example().answer(&scope(&[2]), "db", QueryKind::A, 1), addresses([(2, 32), (2, 31)]));
}

#[test]
fn service_without_healthy_tasks_resolves_only_to_its_virtual_ip() {
    assert_eq!(a(&[1], "idle"), addresses([(1, 15)]));
    assert_eq!(a(&[1], "tasks.idle"), Answer::Empty);

    let mut db = route(1, "db", &[(2, 0)], &[]);
    db.others = vec![task(21, Slot::Replica(1), &[2])].into();
    assert_eq!(table([db]).answer(&scope(&[2]), "db", QueryKind::A, 0), Answer::Empty);
}

#[test]
fn hostname_resolves_to_starting_task_unless_a_healthy_one_shares_it() {
    let healthy = |id: u8| Route {
        owner: RouteOwner::Hostname(TaskId::from_u128(id.into())),
        ..attached(id, "etcd-1", &[2], &[])
    };
    let starting = |reach| Route {
        backends: Backends::default(),
        others: vec![Backend { reach, ..task(21, Slot::Replica(1), &[2]) }].into(),
        ..healthy(21)
    };
    let resolve = |routes: Vec<Route>| table(routes).answer(&scope(&[2]), "etcd-1", QueryKind::A, 0);

    assert_eq!(resolve(vec![starting(Reach::Up)]), addresses([(2, 21)]));
    assert_eq!(resolve(vec![starting(Reach::Up), healthy(22)]), addresses([(2, 22)]));
    assert_eq!(resolve(vec![starting(Reach::Down)]), Answer::Empty);
}

#[test]
fn missing_record_type_gives_empty_answer() {
    for (name, kind) in [
        ("web", QueryKind::Aaaa),
        ("tasks.db", QueryKind::Aaaa),
        ("web", QueryKind::Srv),
        ("web", QueryKind::Ptr),
        ("web", QueryKind::Other),
        ("_http._tcp.web", QueryKind::A),
        ("21.0.2.10.in-addr.arpa", QueryKind::A),
    ] {
        assert_eq!(
            query(&[2], name, kind),
            Answer::Empty,
            "expected an empty answer for name {name}, type {kind:?}"
        );
    }
}

#[test]
fn tasks_prefix_resolves_to_healthy_tasks_in_rotating_order() {
    let table = example();
    let tasks = |turn| table.answer(&scope(&[1]), "tasks.web", QueryKind::A, turn);
    assert_eq!(tasks(0), addresses([(1, 21), (1, 22)]));
    assert_eq!(tasks(1), addresses([(1, 22), (1, 21)]));
    assert_eq!(tasks(u64::MAX - 1), addresses([(1, 21), (1, 22)]));
    assert_eq!(a(&[1], "TASKS.www."), addresses([(1, 21), (1, 22)]));
}

#[test]
fn starting_tasks_resolve_only_for_their_peers_until_one_is_healthy() {
    let replica = |id, slot| task(id, Slot::Replica(slot), &[2]);
    let resolve = |client, name: &str, healthy: Vec<Backend>, second: Backend| {
        let mut db = route(1, "db", &[(2, 0)], &[]);
        db.backends = healthy.into();
        db.others = vec![replica(21, 1), second].into();
        table([db]).starting_peers(&[(network_id(2), v4(2, client))], &scope(&[2]), name, QueryKind::A)
    };

    for name in ["db", "tasks.db"] {
        assert_eq!(resolve(21, name, vec![], replica(22, 2)), Some(addresses([(2, 21), (2, 22)])));
        assert_eq!(resolve(31, name, vec![], replica(22, 2)), None, "the client is not a member");
        assert_eq!(resolve(21, name, vec![], replica(22, 1)), None, "a predecessor is not a peer");
        assert_eq!(resolve(21, name, vec![], Backend { reach: Reach::Down, ..replica(22, 2) }), None);
        assert_eq!(resolve(21, name, vec![replica(23, 3)], replica(22, 2)), None);
    }
}

#[test]
fn name_with_network_suffix_resolves_only_in_that_network() {
    assert_eq!(a(&[1, 2], "web.front"), addresses([(1, 10)]));
    assert_eq!(a(&[1, 2], "web.BACK."), addresses([(2, 10)]));
    assert_eq!(a(&[1, 2], "tasks.web.back"), addresses([(2, 21), (2, 22)]));
    assert_eq!(a(&[1, 2], "web.1.back"), addresses([(2, 21)]));
    assert_eq!(a(&[3], "agent.back.end"), addresses([(3, 10)]));
    assert_eq!(a(&[1], "web.back"), Answer::NotClusterName);
    assert_eq!(a(&[1, 2], "db.front"), Answer::NotClusterName);
}

#[test]
fn task_name_resolves_to_address_of_that_task() {
    assert_eq!(a(&[1], "web.1"), addresses([(1, 21)]));
    assert_eq!(a(&[1, 2], "web.2"), addresses([(1, 22)]));
    assert_eq!(a(&[1], &format!("web.2.{}", id(22))), addresses([(1, 22)]));
    assert_eq!(a(&[1], &format!("web.2.{}.front", id(22))), addresses([(1, 22)]));
    let node = NodeId::from_u128(7);
    assert_eq!(a(&[3], &format!("agent.{node}")), addresses([(3, 51)]));
    assert_eq!(a(&[3], &format!("agent.{node}.{}", id(51))), addresses([(3, 51)]));
    // These tasks are starting or stopping.
    assert_eq!(a(&[1], "web.3"), addresses([(1, 24)]));
    assert_eq!(a(&[1], &format!("web.2.{}", id(23))), addresses([(1, 23)]));
    for name in
        ["web.4", "web.01", "web.+1", "www.1", &format!("web.1.{}", id(22)), &format!("web.{}", id(21))]
    {
        assert_eq!(a(&[1], name), Answer::NotClusterName, "{name}");
    }
}

#[test]
fn shared_alias_resolves_to_all_services_that_use_it() {
    assert_eq!(a(&[1], "www"), addresses([(1, 10)]));
    assert_eq!(a(&[2], "web.example.com"), addresses([(2, 10)]));
    assert_eq!(a(&[2], "data"), addresses([(2, 31), (2, 32), (2, 41)]));
    assert_eq!(a(&[2], "tasks.data.back"), addresses([(2, 31), (2, 32), (2, 41)]));
    assert_eq!(a(&[1], "data"), Answer::NotClusterName);
}

/// Builds the route of `STACK_NAME`, with one task in one network.
fn in_stack(id: u8, stack: &str, name: &str, network: u8) -> Route {
    Route {
        stack: Some(stack.into()),
        backends: vec![task(id, Slot::Replica(1), &[network])].into(),
        ..route(id, &format!("{stack}_{name}"), &[(network, 0)], &[name])
    }
}

#[test]
fn own_stack_hides_others_even_without_healthy_tasks() {
    let resolve = |own: Route, name: &str| {
        let names = table([in_stack(21, "test", "app", 2), in_stack(22, "live", "db", 2), own]);
        let scope = names.container_scope(&[(network_id(2), v4(2, 21)), (network_id(4), v4(4, 21))]);
        names.answer(&scope, name, QueryKind::A, 0)
    };
    let db = |network| in_stack(23, "test", "db", network);

    for name in ["db", "tasks.db", "db.back"] {
        assert_eq!(resolve(db(2), name), addresses([(2, 23)]), "{name}");
    }
    assert_eq!(resolve(db(4), "db"), addresses([(4, 23)]));
    assert_eq!(resolve(Route { backends: Backends::default(), ..db(4) }, "db"), Answer::Empty);
    assert_eq!(resolve(db(2), "live_db"), addresses([(2, 22)]));
    assert_eq!(resolve(db(5), "db"), Answer::NotClusterName, "the client is not in network 5");
}

#[test]
fn reserved_name_hides_other_stacks_only_from_its_own() {
    let reserved = Route { backends: Backends::default(), ..in_stack(23, "test", "db", 2) };
    let names = table([in_stack(21, "test", "app", 2), in_stack(22, "live", "db", 2), reserved]);
    let resolve = |client| names.answer(&names.scope(v4(2, client), network_id(2)), "db", QueryKind::A, 0);

    assert_eq!(resolve(21), Answer::Empty);
    assert_eq!(resolve(99), addresses([(2, 22)]));
}

#[test]
fn tasks_of_a_removed_stack_do_not_reach_another_stack() {
    let resolve = |names: &NameTable, client| {
        names.answer(&names.scope(v4(2, client), network_id(2)), "db", QueryKind::A, 0)
    };
    let (app, db) = (in_stack(21, "test", "app", 2), in_stack(23, "test", "db", 2));

    for order in [[&app, &db], [&db, &app]] {
        let mut names = table([app.clone(), db.clone(), in_stack(22, "live", "db", 2)]);
        let [first, last] = order.map(|route| Arc::new(route.clone()));
        let vacant = Arc::new(Route { backends: Backends::default(), ..order[0].clone() });

        for (before, after) in [(first, Some(Arc::clone(&vacant))), (last, None), (vacant, None)] {
            names.apply(&RouteChange { before: Some(before), after });
            assert_ne!(resolve(&names, 21), addresses([(2, 22)]));
        }
        assert_eq!(resolve(&names, 21), Answer::NotClusterName);

        // The stack is deployed again to use the shared database, and gets the same address.
        let mut again = in_stack(24, "test", "app", 2);
        again.backends =
            vec![Backend { task: TaskId::from_u128(24), ..task(21, Slot::Replica(1), &[2]) }].into();
        names.apply(&RouteChange { before: None, after: Some(Arc::new(again)) });
        assert_eq!(resolve(&names, 21), addresses([(2, 22)]));
    }
}

#[test]
fn networks_are_searched_by_name_with_internal_ones_last() {
    // `n10` sorts before `n9`, unlike their IDs.
    for (is_internal, expected) in [(false, (10, 22)), (true, (9, 21))] {
        let mut first = in_stack(22, "shop", "api", 10);
        Arc::make_mut(&mut first.networks[0].network).internal = is_internal;
        let names = table([in_stack(21, "blog", "api", 9), first]);

        assert_eq!(names.answer(&scope(&[9, 10]), "api", QueryKind::A, 0), addresses([expected]));
    }
}

#[test]
fn srv_query_by_port_name_or_number_returns_healthy_tasks() {
    let entry = |task: u8, slot: u8, port, networks: &[u8], suffix: &str| SrvTarget {
        port,
        target: format!("Web.{slot}.{}{suffix}", id(task.into())),
        addresses: networks.iter().flat_map(|network| both(*network, task)).collect(),
    };
    let srv = |networks: &[u8], name: &str| query(networks, name, QueryKind::Srv);
    let both_tasks = |port, networks: &[u8], suffix| {
        Answer::SrvTargets(vec![entry(21, 1, port, networks, suffix), entry(22, 2, port, networks, suffix)])
    };
    assert_eq!(srv(&[1], "_http._tcp.web"), both_tasks(80, &[1], ""));
    assert_eq!(srv(&[1, 2], "_80._TCP.web."), both_tasks(80, &[1, 2], ""));
    assert_eq!(srv(&[2], "_53._udp.tasks.web"), both_tasks(53, &[2], ""));
    assert_eq!(srv(&[1, 2], "_http._tcp.www.back"), both_tasks(80, &[2], ".back"));
    assert_eq!(srv(&[1], "_http._tcp.web.2"), Answer::SrvTargets(vec![entry(22, 2, 80, &[1], "")]));
    let turned = example().answer(&scope(&[1]), "_http._tcp.web", QueryKind::Srv, 1);
    assert_eq!(turned, Answer::SrvTargets(vec![entry(22, 2, 80, &[1], ""), entry(21, 1, 80, &[1], "")]));
    // The targets of the SRV records resolve to the same addresses.
    let Answer::SrvTargets(entries) = srv(&[1, 2], "_http._tcp.web.back") else {
        panic!("expected SRV targets")
    };
    for entry in entries {
        assert_eq!(a(&[1, 2], &entry.target), Answer::Addresses(entry.addresses));
    }
    // Any numeric port resolves, whether or not it is exposed or published.
    assert_eq!(srv(&[1], "_81._tcp.web"), both_tasks(81, &[1], ""));
    assert_eq!(srv(&[1], "_80._sctp.web"), both_tasks(80, &[1], ""));
    let db = |slot: u8| SrvTarget {
        port: 5432,
        target: format!("db.{slot}.{}", id(30 + u128::from(slot))),
        addresses: both(2, 30 + slot),
    };
    assert_eq!(srv(&[2], "_5432._tcp.db"), Answer::SrvTargets(vec![db(1), db(2)]));
    assert_eq!(
        srv(&[1], "_80._tcp.idle"),
        Answer::Empty,
        "expected an empty answer for a service without healthy tasks"
    );
    for name in
        ["_http._udp.web", "_._tcp.web", "_0._tcp.web", "_080._tcp.web", "_+80._tcp.web", "_65536._tcp.web"]
    {
        assert_eq!(srv(&[1], name), Answer::NoSuchName, "{name}");
    }
    for name in ["_http._tcp.nobody", "_http._quic.web", "_http.web", "_http._tcp.db"] {
        assert_eq!(srv(&[1], name), Answer::NotClusterName, "{name}");
    }
}

#[test]
fn reverse_lookup_returns_service_or_task_name() {
    let ptr = |networks: &[u8], name: &str| query(networks, name, QueryKind::Ptr);
    let names = |name: String| Answer::Names(vec![name]);
    assert_eq!(ptr(&[1], "10.0.1.10.in-addr.arpa."), names("Web.Front".into()));
    assert_eq!(ptr(&[2], "31.0.2.10.IN-ADDR.ARPA"), names(format!("db.1.{}.back", id(31))));
    assert_eq!(ptr(&[1], "24.0.1.10.in-addr.arpa"), names(format!("Web.3.{}.Front", id(24))));
    let node = NodeId::from_u128(7);
    assert_eq!(ptr(&[3], "51.0.3.10.in-addr.arpa"), names(format!("agent.{node}.{}.back.end", id(51))));
    let six = "a.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.1.0.0.0.0.0.d.f.ip6.arpa";
    assert_eq!(ptr(&[1], six), names("Web.Front".into()));
    // An unassigned address, and an address in a network that is out of scope.
    assert_eq!(ptr(&[1], "99.0.1.10.in-addr.arpa"), Answer::NoSuchName);
    assert_eq!(ptr(&[1], "31.0.2.10.in-addr.arpa"), Answer::NoSuchName);
    for name in [
        "1.1.9.10.in-addr.arpa",
        "0.1.10.in-addr.arpa",
        "1.10.0.1.10.in-addr.arpa",
        "010.0.1.10.in-addr.arpa",
        "256.0.1.10.in-addr.arpa",
        "1.0.0.ip6.arpa",
        "in-addr.arpa",
        ".ip6.arpa",
    ] {
        assert_eq!(ptr(&[1], name), Answer::NotClusterName, "{name}");
    }
}

#[test]
fn unknown_names_and_names_in_other_networks_are_not_resolved() {
    for name in
        ["db", "tasks.db", "db.1", "db.back", "example.com", "web.com", "tasks", "", ".", "front", "..", "é"]
    {
        assert_eq!(a(&[1], name), Answer::NotClusterName, "{name}");
    }
    assert_eq!(a(&[1], &"web.".repeat(100)), Answer::NotClusterName);
}

#[test]
fn external_client_resolves_names_in_all_networks() {
    let query = |name: &str| example().answer(&Scope::All, name, QueryKind::A, 0);
    assert_eq!(query("web"), addresses([(1, 10), (2, 10)]));
    assert_eq!(query("web.back"), addresses([(2, 10)]));
    assert_eq!(query("agent"), addresses([(3, 10)]));
    assert_eq!(query("example.com"), Answer::NotClusterName);
}

#[test]
fn task_can_query_all_its_networks_and_other_clients_only_one() {
    let table = example();
    assert_eq!(table.scope(v4(1, 21), network_id(1)), scope(&[1, 2]));
    // In order: a starting task, an unknown address, a virtual IP, and an address from another
    // network.
    assert_eq!(table.scope(v4(1, 24), network_id(1)), scope(&[1, 2]));
    assert_eq!(table.scope(v4(1, 99), network_id(1)), scope(&[1]));
    assert_eq!(table.scope(v4(1, 10), network_id(1)), scope(&[1]));
    assert_eq!(table.scope(v4(2, 21), network_id(9)), scope(&[9]));
}

/// Generates routes from a small set of IDs and names, so that they often collide.
fn any_route() -> impl Strategy<Value = Route> {
    let name = prop::sample::select(vec!["a", "B", "c", "tasks", "n4", "1"]);
    let alias = prop::sample::select(vec!["a", "b", "x.y", "Z", "n5", "a.1"]);
    let networks = prop::collection::btree_map(4u8..7, prop::bool::ANY, 0..3);
    let tasks =
        prop::collection::btree_map(0u8..8, (1u64..4, prop::bool::ANY, prop::option::of(4u8..7)), 0..6);
    let ports = prop::collection::vec((prop::sample::select(vec!["", "http"]), 1u16..4), 0..3);
    (0u8..5, name, prop::collection::vec(alias, 0..3), networks, tasks, ports).prop_map(
        |(id, name, aliases, networks, tasks, ports)| {
            let hosts: Vec<(u8, u8)> =
                networks.iter().map(|(network, virt)| (*network, if *virt { 10 + id } else { 0 })).collect();
            let mut route = route(id, name, &hosts, &aliases);
            let (mut backends, mut others) = (Vec::new(), Vec::new());
            for (number, (slot, healthy, but)) in tasks {
                let networks: Vec<u8> =
                    networks.keys().filter(|network| Some(**network) != but).copied().collect();
                let task = task(20 + id * 10 + number, Slot::Replica(slot), &networks);
                if healthy { backends.push(task) } else { others.push(task) }
            }
            (route.backends, route.others) = (backends.into(), others.into());
            let port = |(name, target_port): (&str, u16)| PortConfig {
                name: name.into(),
                target_port,
                published_port: target_port + 8000,
                ..PortConfig::default()
            };
            route.ports = ports.into_iter().map(port).collect();
            route
        },
    )
}

fn number_of(route: &Route) -> u8 {
    match route.owner {
        RouteOwner::Service(id) => u8::try_from(id.as_u128()).unwrap(),
        RouteOwner::Container(id) => u8::try_from(id.as_u128()).unwrap(),
        RouteOwner::Hostname(id) => u8::try_from(id.as_u128()).unwrap(),
        RouteOwner::Ingress => 0,
    }
}

fn any_change() -> impl Strategy<Value = (u8, Option<Route>)> {
    prop_oneof![
        4 => any_route().prop_map(|route| (number_of(&route), Some(route))),
        1 => (0u8..5).prop_map(|id| (id, None)),
    ]
}

fn any_name() -> impl Strategy<Value = String> {
    let label = prop::sample::select(vec![
        "a",
        "b",
        "C",
        "tasks",
        "n4",
        "n5",
        "n6",
        "1",
        "2",
        "x.y",
        "z",
        "_http",
        "_tcp",
        "_1",
        "com",
        "",
        "000000000000000000000000k",
        "20.0.4.10.in-addr.arpa",
        "10.0.4.10.in-addr.arpa",
    ]);
    prop_oneof![
        8 => prop::collection::vec(label, 1..5).prop_map(|labels| labels.join(".")),
        1 => any::<String>(),
    ]
}

fn any_kind() -> impl Strategy<Value = QueryKind> {
    prop::sample::select(vec![
        QueryKind::A,
        QueryKind::Aaaa,
        QueryKind::Srv,
        QueryKind::Ptr,
        QueryKind::Any,
        QueryKind::Other,
    ])
}

fn any_scope() -> impl Strategy<Value = Scope> {
    prop_oneof![
        1 => Just(Scope::All),
        4 => prop::collection::vec(4u8..7, 0..3).prop_map(|networks| scope(&networks)),
    ]
}

/// Returns the virtual IPs and healthy task addresses in `scope`. If `name` contains a slot, it may
/// also resolve to other tasks.
fn visible(routes: &BTreeMap<RouteOwner, Arc<Route>>, scope: &Scope, name: &str) -> BTreeSet<IpAddr> {
    let has_slot = name.contains(".1") || name.contains(".2");
    let seen = |route: &Route| {
        let others = route.others.iter().filter(|_| has_slot);
        let tasks = route.backends.iter().chain(others).flat_map(|task| task.addresses.clone());
        let virt = route.networks.iter().map(|entry| (entry.network.id, entry.addresses.clone()));
        let all = tasks.chain(virt).filter(|(network, _)| scope.has(*network));
        all.flat_map(|(_, addresses)| addresses).collect::<Vec<_>>()
    };
    routes.values().flat_map(|route| seen(route)).collect()
}

proptest! {
    /// An incrementally updated table equals a rebuilt one, and earlier clones are unaffected.
    #[test]
    fn incrementally_updated_name_table_equals_rebuilt_table(
        changes in prop::collection::vec(any_change(), 1..30),
    ) {
        let (mut routes, mut followed) = (BTreeMap::new(), NameTable::default());
        for (id, after) in changes {
            let (id, after) = (RouteOwner::Service(ServiceId::from_u128(id.into())), after.map(Arc::new));
            let (before, copy) = (NameTable::new(&routes), followed.clone());
            let change = RouteChange { before: routes.remove(&id), after: after.clone() };
            routes.extend(after.map(|route| (id, route)));
            followed.apply(&change);
            prop_assert_eq!(&followed, &NameTable::new(&routes));
            prop_assert_eq!(copy, before);
        }
        for id in routes.keys().copied().collect::<Vec<_>>() {
            followed.apply(&RouteChange { before: routes.remove(&id), after: None });
        }
        prop_assert_eq!(followed, NameTable::default());
    }

    /// Answers contain only visible, healthy addresses of the requested family. `turn` affects only
    /// the order, and case and a trailing dot have no effect.
    #[test]
    fn dns_answers_contain_only_healthy_addresses_in_client_networks(
        routes in prop::collection::vec(any_route(), 0..6),
        asked in prop::collection::vec((any_scope(), any_name(), any_kind(), any::<u64>()), 1..40),
    ) {
        let routes: BTreeMap<_, _> = routes.into_iter().map(|route| (route.owner, Arc::new(route))).collect();
        let table = NameTable::new(&routes);
        for (scope, name, kind, turn) in asked {
            let answer = table.answer(&scope, &name, kind, turn);
            let visible = visible(&routes, &scope, &name);
            match &answer {
                Answer::Addresses(found) => {
                    prop_assert!(!found.is_empty());
                    prop_assert!(
                        found.iter().all(|address| visible.contains(address)),
                        "{} resolved to an address outside the scope: {:?}", name, found
                    );
                    let family = |address: &IpAddr| match kind {
                        QueryKind::A => address.is_ipv4(),
                        QueryKind::Aaaa => address.is_ipv6(),
                        _ => kind == QueryKind::Any,
                    };
                    prop_assert!(
                        found.iter().all(family),
                        "wrong address family for query type {:?}: {:?}", kind, found
                    );
                    let set: BTreeSet<_> = found.iter().collect();
                    prop_assert_eq!(set.len(), found.len());
                    let Answer::Addresses(other) = table.answer(&scope, &name, kind, turn ^ 1) else {
                        return Err(TestCaseError::fail("the answer type changed with `turn`"));
                    };
                    prop_assert_eq!(set, other.iter().collect());
                }
                Answer::SrvTargets(entries) => {
                    prop_assert!(matches!(kind, QueryKind::Srv | QueryKind::Any) && !entries.is_empty());
                    for entry in entries {
                        let addresses = entry.addresses.clone();
                        prop_assert!(addresses.iter().all(|address| visible.contains(address)));
                        // The SRV target also resolves, though a name collision may change its
                        // addresses.
                        let found = table.answer(&scope, &entry.target, QueryKind::Any, 0);
                        prop_assert!(
                            found != Answer::NotClusterName,
                            "the SRV answer for {} names a target that does not resolve: {}",
                            name,
                            entry.target
                        );
                    }
                }
                Answer::Names(names) => {
                    prop_assert!(matches!(kind, QueryKind::Ptr | QueryKind::Any) && !names.is_empty());
                }
                // Whether a name exists does not depend on the query type.
                Answer::NotClusterName | Answer::NoSuchName => {
                    let other = table.answer(&scope, &name, QueryKind::Other, turn);
                    prop_assert_eq!(&other, &answer);
                }
                Answer::Empty => {
                    let other = table.answer(&scope, &name, QueryKind::Other, turn);
                    prop_assert_eq!(other, Answer::Empty);
                }
            }
            let shout = table.answer(&scope, &format!("{}.", name.to_ascii_uppercase()), kind, turn);
            if !name.ends_with('.') && !name.is_empty() && name.len() < 255 {
                prop_assert_eq!(shout, answer);
            }
        }
    }

    /// A service resolves for clients that share a network with it, and for no others.
    #[test]
    fn service_resolves_only_in_shared_networks(
        routes in prop::collection::vec(any_route(), 0..6),
        scope in any_scope(),
    ) {
        let routes: BTreeMap<_, _> = routes.into_iter().map(|route| (route.owner, Arc::new(route))).collect();
        let table = NameTable::new(&routes);
        for route in routes.values() {
            let shared: Vec<_> = route.networks.iter().filter(|entry| scope.has(entry.network.id)).collect();
            for entry in &shared {
                for name in std::iter::once(&route.name).chain(&entry.aliases) {
                    let full_name = format!("tasks.{name}.{}", entry.network.name);
                    let needs_suffix = scope == Scope::All && name.contains('.') && *name != route.name;
                    let forms = [name, &format!("tasks.{name}"), &format!("{name}.{}", entry.network.name), &full_name];
                    for name in forms.into_iter().skip(if needs_suffix { 2 } else { 0 }) {
                        prop_assert!(
                            table.answer(&scope, name, QueryKind::A, 0) != Answer::NotClusterName,
                            "{}",
                            name
                        );
                    }
                }
                let takes = |task: &&Arc<Backend>| task.addresses.iter().any(|(id, _)| *id == entry.network.id);
                for task in route.backends.iter().filter(takes) {
                    let full_name = format!("tasks.{}.{}", route.name, entry.network.name);
                    let Answer::Addresses(found) = table.answer(&Scope::one(entry.network.id), &full_name, QueryKind::Any, 0) else {
                        // Another service's name shadows this one.
                        continue;
                    };
                    let own = task.addresses.iter().filter(|(id, _)| *id == entry.network.id);
                    let hidden = routes.values().any(|route| route.name == "tasks" || route.name == "1");
                    for address in own.flat_map(|(_, addresses)| addresses) {
                        prop_assert!(hidden || found.contains(address), "{}", full_name);
                    }
                }
            }
            let elsewhere = Scope::of([]);
            prop_assert_eq!(table.answer(&elsewhere, &route.name, QueryKind::A, 0), Answer::NotClusterName);
        }
    }
}

/// Builds the route of a standalone container attached to `networks`.
fn attached(id: u8, name: &str, networks: &[u8], aliases: &[&str]) -> Route {
    let entries: Vec<(u8, u8)> = networks.iter().map(|network| (*network, 0)).collect();
    Route {
        backends: vec![task(id, Slot::Replica(1), networks)].into(),
        owner: RouteOwner::Container(AttachmentId::from_u128(id.into())),
        ..route(id, name, &entries, aliases)
    }
}

#[test]
fn standalone_container_resolves_by_name_and_alias_but_has_no_task_names() {
    let table = table([attached(71, "Box", &[1, 2], &["crate"])]);
    let a = |name: &str| table.answer(&scope(&[2]), name, QueryKind::A, 0);
    assert_eq!(a("box"), addresses([(2, 71)]));
    assert_eq!(a("crate"), addresses([(2, 71)]));
    assert_eq!(a("box.back"), addresses([(2, 71)]));
    assert_eq!(a("tasks.box"), Answer::NotClusterName);
    assert_eq!(a("box.1"), Answer::NotClusterName);
    assert_eq!(table.answer(&scope(&[3]), "box", QueryKind::A, 0), Answer::NotClusterName);
    let entry = SrvTarget { port: 80, target: "Box".into(), addresses: both(2, 71) };
    assert_eq!(
        table.answer(&scope(&[2]), "_80._tcp.crate", QueryKind::Srv, 0),
        Answer::SrvTargets(vec![entry])
    );
    let named = table.answer(&scope(&[2]), "71.0.2.10.in-addr.arpa", QueryKind::Ptr, 0);
    assert_eq!(named, Answer::Names(vec!["Box.back".into()]));
    // The container can resolve names in all of its networks.
    assert_eq!(table.scope(v4(2, 71), network_id(2)), scope(&[1, 2]));
}

#[test]
fn service_takes_precedence_over_container_with_same_name() {
    let mut web = route(1, "web", &[(2, 10)], &[]);
    web.backends = vec![task(21, Slot::Replica(1), &[2])].into();
    let table = table([web, attached(71, "web", &[1, 2], &[]), attached(72, "other", &[2], &["web"])]);
    assert_eq!(table.answer(&scope(&[2]), "web", QueryKind::A, 0), addresses([(2, 10)]));
    assert_eq!(table.answer(&scope(&[1]), "web", QueryKind::A, 0), addresses([(1, 71)]));
    assert_eq!(table.answer(&scope(&[2]), "tasks.web", QueryKind::A, 0), addresses([(2, 21)]));
}

#[test]
fn shared_alias_omits_virtual_ip_without_backends_except_during_a_replacement() {
    for (is_replacing, expected) in [(false, addresses([(2, 11)])), (true, addresses([(2, 10), (2, 11)]))] {
        let mut blue = route(1, "blue", &[(2, 10)], &["web"]);
        blue.options.is_replacing = is_replacing;
        let mut green = route(2, "green", &[(2, 11)], &["web"]);
        green.backends = vec![task(21, Slot::Replica(1), &[2])].into();

        assert_eq!(table([blue, green]).answer(&scope(&[2]), "web", QueryKind::A, 0), expected);
    }
}

#[test]
fn starting_task_resolves_only_its_own_service_to_itself() {
    for is_enabled in [true, false] {
        let mut db = route(1, "app_db", &[(2, 10)], &["db", "peers"]);
        db.options.resolves_own_address = is_enabled;
        db.others = vec![task(21, Slot::Replica(1), &[2])].into();
        let mut web = route(2, "web", &[(2, 11)], &["peers"]);
        web.backends = vec![task(31, Slot::Replica(1), &[2])].into();
        let names = table([db, web]);
        let ask = |host: u8, name: &str| {
            names.own_address(&[(network_id(2), v4(2, host))], &scope(&[2]), name, QueryKind::A)
        };

        assert_eq!(ask(21, "db."), is_enabled.then(|| addresses([(2, 21)])));
        for (host, name) in [(31, "db"), (21, "web"), (21, "peers"), (21, "tasks.db")] {
            assert_eq!(ask(host, name), None, "{name}");
        }
    }
}

#[test]
fn shared_alias_does_not_resolve_to_stopped_containers() {
    let mut stopped = attached(73, "db-3", &[1], &["db"]);
    stopped.others = std::mem::take(&mut stopped.backends);
    let mut table =
        table([attached(71, "db-1", &[1], &["db"]), attached(72, "db-2", &[1], &["db"]), stopped]);
    assert_eq!(table.answer(&scope(&[1]), "db", QueryKind::A, 0), addresses([(1, 71), (1, 72)]));
    let exited = ContainerResolver { has_exited: true, ..ContainerResolver::default() };
    table.set_resolver(table.container_at(v4(1, 71), network_id(1)).unwrap(), Some(exited));
    assert_eq!(table.answer(&scope(&[1]), "db", QueryKind::A, 0), addresses([(1, 72)]));
    for name in ["db-1", "db-3"] {
        assert_eq!(table.answer(&scope(&[1]), name, QueryKind::A, 0), Answer::NotClusterName);
    }
}

#[test]
fn link_alias_resolves_only_for_the_linking_container_within_its_networks() {
    let routes = [(71, "web", 1, "www"), (72, "db-1", 1, "db"), (73, "secret", 2, "vault")];
    let mut table =
        table(routes.map(|(host, name, network, alias)| attached(host, name, &[network], &[alias])));
    let [web, db] = [71, 72].map(|host| table.container_at(v4(1, host), network_id(1)).unwrap());
    let links = [("database", "db-1"), ("db", "db-1"), ("other", "secret")];
    let links = links.map(|(alias, target)| (alias.to_owned(), target.to_owned())).into();
    table.set_resolver(web, Some(ContainerResolver { links, ..ContainerResolver::default() }));
    let target = |client, name| table.link_target(client, &scope(&[1]), name);
    assert_eq!(target(web, "Database."), Some("db-1"));
    assert_eq!([target(db, "database"), target(web, "db"), target(web, "other")], [None; 3]);
}

#[test]
fn container_of_another_node_hides_no_service_in_another_network() {
    let healthy = in_stack(21, "shop", "db", 5);
    let down = Route { backends: Backends::default(), ..healthy.clone() };

    for (service, expected) in [(healthy, addresses([(5, 21)])), (down, Answer::Empty)] {
        let mut names = table([service, attached(71, "db", &[4], &[])]);
        assert_eq!(names.answer(&scope(&[4, 5]), "db", QueryKind::A, 0), expected);

        names.set_resolver(AttachmentId::from_u128(71), Some(ContainerResolver::default()));
        assert_eq!(names.answer(&scope(&[4, 5]), "db", QueryKind::A, 0), addresses([(4, 71)]));
    }
}

/// Returns `route` with tasks that receive no traffic.
fn without_traffic(route: Route, reach: Reach) -> Route {
    let others = route.backends.iter().map(|task| Backend { reach, ..Backend::clone(task) }).collect();
    Route { backends: Backends::default(), others, ..route }
}

#[test]
fn stopped_container_resolves_as_a_last_resort_without_a_leader() {
    let stopped = without_traffic(attached(71, "db-1", &[2], &["db"]), Reach::Up);
    let mut names = table([stopped, attached(72, "db-2", &[2], &["db"])]);

    for (has_leader, expected) in [(false, addresses([(2, 71)])), (true, Answer::NotClusterName)] {
        names.set_has_leader(has_leader);
        assert_eq!(names.answer(&scope(&[2]), "db-1", QueryKind::A, 0), expected);
        assert_eq!(names.answer(&scope(&[2]), "db", QueryKind::A, 0), addresses([(2, 72)]));
    }
}

#[test]
fn names_on_a_down_node_are_not_forwarded() {
    for reach in [Reach::Down, Reach::Abandoned] {
        let routes = [attached(71, "box", &[2], &[]), in_stack(21, "shop", "db", 2)];
        let names = table(routes.map(|route| without_traffic(route, reach)));

        for name in ["box", "box.back", "db", "tasks.db", "shop_db.1"] {
            assert_eq!(names.answer(&scope(&[2]), name, QueryKind::A, 0), Answer::Empty, "{name}");
        }
    }
}

#[test]
fn only_peers_resolve_a_starting_task_that_is_named_like_its_service() {
    let member = |id: u8, name: &str, group: u32| {
        let hostname = Route {
            owner: RouteOwner::Hostname(TaskId::from_u128(id.into())),
            options: Options { peer_group: Some(group), ..Options::default() },
            ..attached(id, name, &[2], &[])
        };
        let service = route(id, &format!("kv_{name}"), &[(2, id + 100)], &[name]);
        [Route { backends: hostname.backends.clone(), ..service }, hostname]
    };
    let starting = member(21, "etcd1", 1).map(|route| without_traffic(route, Reach::Up));
    let names = table([starting, member(22, "etcd2", 1), member(23, "nginx", 2)].concat());
    let ask = |host: u8, name: &str| {
        names.peer_address(&[(network_id(2), v4(2, host))], &scope(&[2]), name, QueryKind::A)
    };

    assert_eq!(ask(22, "Etcd1."), Some(addresses([(2, 21)])));
    for (host, name) in [(23, "etcd1"), (22, "kv_etcd1"), (22, "tasks.etcd1"), (21, "etcd2")] {
        assert_eq!(ask(host, name), None, "{name}");
    }
    assert_eq!(names.answer(&scope(&[2]), "etcd1", QueryKind::A, 0), addresses([(2, 121)]));
}
