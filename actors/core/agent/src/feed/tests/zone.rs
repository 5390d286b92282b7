use std::collections::BTreeSet;
use std::net::IpAddr;

use shoal_model::labels::{CONSUL_HOST, FAILOVER, GRANTS};
use shoal_model::{Network, NetworkId, NetworkSpec, NodeState, TaskId};
use shoal_state::discovery::Mutation;
use shoal_state::store::Write;

use super::*;
use crate::dns::{Answer, ConsulAnswer, ConsulQuery, ConsulZone, NameTable, QueryKind, Scope};
use crate::mesh::Exclusions;

fn zone(cluster: &Cluster, imports: &Imports) -> ConsulZone {
    ConsulZone { view: view_of(cluster, imports), ..ConsulZone::default() }
}

/// Returns an answer in a short text form.
fn dig_in(zone: &ConsulZone, scope: &Scope, name: &str, kind: QueryKind) -> String {
    let list = |addresses: &[IpAddr]| addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
    match zone.answer(name, ConsulQuery { kind, scope, names: &NameTable::default(), turn: 0 }) {
        None => "forward".into(),
        Some(ConsulAnswer::Addresses(addresses)) => list(&addresses),
        Some(ConsulAnswer::Alias(name, addresses)) => format!("{name}={}", list(&addresses)),
        Some(ConsulAnswer::Services(targets)) => (targets.iter())
            .map(|it| format!("{} {} {}={}", it.weight, it.port, it.name, list(&it.addresses)))
            .collect::<Vec<_>>()
            .join(", "),
        Some(other) => format!("{other:?}"),
    }
}

fn dig(zone: &ConsulZone, name: &str) -> String {
    dig_in(zone, &Scope::All, name, QueryKind::A)
}

fn register(cluster: &mut Cluster, service: ServiceDefinition) {
    cluster.allow(&operator(1), &external("Ext", "10.0.0.1", registration(Some(service), Vec::new())));
}

/// The expected values are those of Consul 1.7.3.
#[test]
fn names_resolve_as_in_consul() {
    use QueryKind::{A, Aaaa, Soa, Srv};
    let mut cluster = Cluster::with_consul_api();
    register(
        &mut cluster,
        ServiceDefinition { tags: strings(&["v1", "a.b"]), ..definition("Web", "w1", "") },
    );
    let weights = Weights { passing: 5, warning: 2 };
    register(&mut cluster, ServiceDefinition { weights, ..definition("web", "w2", "10.0.0.2") });
    for (name, address) in [("six", "fd00::1"), ("host", "db.example.com"), ("alias", "ext.node.consul")] {
        register(&mut cluster, definition(name, name, address));
    }
    register(&mut cluster, definition("cycle", "cycle", "cycle.service.consul"));
    let both = "1 1 ext.node.dc1.consul=10.0.0.1, 5 1 0a000002.addr.dc1.consul=10.0.0.2";
    let zone = zone(&cluster, &Imports::new());
    for (name, kind, expected) in [
        ("web.service.consul.", A, "10.0.0.1 10.0.0.2"),
        ("web.service.consul", Aaaa, ""),
        ("V1.WEB.service.consul", A, "10.0.0.1"),
        ("a.b.web.service.dc1.consul", A, "10.0.0.1"),
        ("v2.web.service.consul", A, "NoSuchName"),
        ("web.service.consul", Srv, both),
        ("_web._tcp.consul", Srv, both),
        ("_web._tcp.dc1.consul", Srv, both),
        ("_web._v1.service.dc1.consul", Srv, "1 1 ext.node.dc1.consul=10.0.0.1"),
        ("six.service.consul", Srv, "1 1 fd000000000000000000000000000001.addr.dc1.consul=fd00::1"),
        ("six.service.consul", A, ""),
        ("fd000000000000000000000000000001.addr.dc1.consul", Aaaa, "fd00::1"),
        ("0a000002.addr.dc1.consul", A, "10.0.0.2"),
        ("+a000002.addr.consul", A, "NoSuchName"),
        ("host.service.consul", A, "db.example.com="),
        ("host.service.consul", Srv, "1 1 db.example.com="),
        ("alias.service.consul", A, "ext.node.consul=10.0.0.1"),
        ("cycle.service.consul", A, "cycle.service.consul="),
        ("h2.node.dc1.consul", A, "192.0.2.2"),
        ("ext.node.consul", Srv, ""),
        ("no.node.consul", A, "NoSuchName"),
        ("web.service.dc9.consul", A, "NoDatacenter"),
        ("web.query.consul", A, "NoSuchName"),
        ("service.consul", A, "NoSuchName"),
        ("consul", Soa, "Authority"),
        ("web.service.notconsul", A, "forward"),
    ] {
        assert_eq!(dig_in(&zone, &Scope::All, name, kind), expected, "{name} {kind:?}");
    }
}

#[test]
fn zone_does_not_exist_while_the_api_is_off() {
    assert_eq!(dig(&zone(&Cluster::without_consul_api(), &Imports::new()), "h1.node.consul"), "forward");
}

#[test]
fn warning_instances_are_listed_and_critical_ones_are_not() {
    let mut cluster = Cluster::with_consul_api();
    let service =
        ServiceDefinition { weights: Weights { passing: 5, warning: 2 }, ..definition("db", "db", "") };
    let check = CheckSpec { kind: ttl(), ..CheckSpec::default() };
    cluster.allow(&operator(1), &Mutation::AgentRegister(registration(Some(service), vec![check])));
    let srv = |cluster: &Cluster| {
        dig_in(&zone(cluster, &Imports::new()), &Scope::All, "db.service.consul", QueryKind::Srv)
    };
    assert_eq!(srv(&cluster), "NoSuchName");
    cluster.allow(&operator(1), &update("service:db", Health::Warning));
    assert_eq!(srv(&cluster), "2 1 h1.node.dc1.consul=192.0.2.1");
    cluster.write_all(vec![node_status(1, NodeState::Down)]);
    assert_eq!(srv(&cluster), "NoSuchName");
}

#[test]
fn only_clients_in_a_shared_network_get_overlay_addresses() {
    let mut cluster = Cluster::with_consul_api();
    cluster.deploy(service(1, "web", vec![port(8080, 80)], &[]));
    let (zone, (_, overlay)) = (zone(&cluster, &Imports::new()), cluster.inside(1, ""));
    let srv = |scope| dig_in(&zone, &scope, "web.service.consul", QueryKind::Srv);
    let inside = srv(Scope::one(NETWORK));
    assert!(inside.starts_with("1 80 ") && inside.ends_with(&format!("={overlay}")), "{inside}");
    for scope in [Scope::All, Scope::one(NetworkId::from_u128(9))] {
        assert_eq!(srv(scope), "1 8080 c0000201.addr.dc1.consul=192.0.2.1");
    }
}

#[test]
fn last_instance_is_removed_if_it_has_stopped_but_not_if_its_node_is_silent() {
    let mut cluster = Cluster::with_consul_api();
    cluster.deploy(service(1, "web", vec![port(8080, 80)], &[]));
    let with =
        |exclusions| dig(&ConsulZone { exclusions, ..zone(&cluster, &Imports::new()) }, "web.service.consul");
    let dead = Exclusions { nodes: BTreeSet::from([node_id(1)]), ..Exclusions::default() };
    assert_eq!(with(dead), "192.0.2.1");
    let stopped =
        |node| Exclusions { tasks: [(node_id(node), TaskId::from_u128(1))].into(), ..Exclusions::default() };
    assert_eq!([1, 2].map(|node| with(stopped(node))), ["NoSuchName", "192.0.2.1"]);
}

#[test]
fn service_without_healthy_instances_fails_over_to_the_first_live_peer() {
    let mut cluster = Cluster::with_consul_api();
    let mut web = service(1, "web", vec![port(8080, 80)], &[]);
    web.spec.labels.insert(FAILOVER.key.into(), "dc2,dc3,dc4".into());
    cluster.deploy(web);
    let peers = [("dc2", "web", false), ("dc3", "other", true), ("dc4", "web", true)];
    let peer = |(name, service, is_alive): (&str, _, _)| {
        (name.to_owned(), import(service, &format!("10.0.0.{}", &name[2..]), is_alive))
    };
    let imports = Imports::from(peers.map(peer));
    let names = ["web.service.consul", "web.service.dc1.consul", "web.service.dc2.consul"];
    let answers = |cluster: &Cluster| names.map(|name| dig(&zone(cluster, &imports), name));
    assert_eq!(answers(&cluster), ["192.0.2.1", "192.0.2.1", "NoDatacenter"]);
    for (has_leader, expected) in [(true, "192.0.2.1"), (false, "10.0.0.4")] {
        let exclusions = Exclusions { nodes: [node_id(1)].into(), has_leader, ..Exclusions::default() };
        assert_eq!(dig(&ConsulZone { exclusions, ..zone(&cluster, &imports) }, names[0]), expected);
    }
    cluster.write_all(vec![task_status(1, shoal_model::TaskState::Failed)]);
    assert_eq!(answers(&cluster), ["10.0.0.4", "NoSuchName", "NoDatacenter"]);
    let srv = dig_in(&zone(&cluster, &imports), &Scope::All, "web.service.dc4.consul", QueryKind::Srv);
    assert_eq!(srv, "1 1 0a000004.addr.dc4.consul=10.0.0.4");
}

#[test]
fn zone_does_not_hide_a_host_named_consul_in_a_network() {
    let zone = zone(&Cluster::with_consul_api(), &Imports::new());
    assert_eq!(dig_in(&zone, &Scope::one(NETWORK), "consul.", QueryKind::A), "forward");
    assert_eq!(dig_in(&zone, &Scope::one(NETWORK), "consul.", QueryKind::Soa), "Authority");
    assert_eq!(dig(&zone, "consul."), "");
}

#[test]
fn api_host_name_resolves_to_the_gateway_only_in_its_network() {
    let mut cluster = Cluster::with_consul_api();
    let id = NetworkId::from_u128(2);
    let labels = [(GRANTS.key.into(), "key:*:read".into()), (CONSUL_HOST.key.into(), "Consul".into())].into();
    let spec = NetworkSpec { name: "api".into(), labels, ..NetworkSpec::default() };
    cluster.write_all(vec![Write::NetworkCreate(Box::new(Network { id, spec, ..Network::default() }))]);
    let gateway = cluster.state.network(id).unwrap().spec.pools[0].gateway;
    let zone = zone(&cluster, &Imports::new());
    assert_eq!(zone.view.networks().map(|(id, _)| id).collect::<Vec<_>>(), [id]);
    let resolve = |scope, kind| zone.gateway(&scope, "consul.", kind);
    assert_eq!(resolve(Scope::one(id), QueryKind::A), Some(Answer::Addresses(vec![gateway])));
    assert_eq!(resolve(Scope::one(id), QueryKind::Aaaa), Some(Answer::Empty));
    assert_eq!([Scope::one(NETWORK), Scope::All].map(|scope| resolve(scope, QueryKind::A)), [None, None]);
}
