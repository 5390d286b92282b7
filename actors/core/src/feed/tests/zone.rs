use std::collections::BTreeSet;
use std::net::IpAddr;

use super::*;
use crate::discovery::Mutation;
use crate::dns::{Answer, ConsulAnswer, ConsulQuery, ConsulZone, NameTable, QueryKind, Scope};
use crate::labels::{CONSUL_HOST, FAILOVER, GRANTS};
use crate::mesh::Exclusions;
use crate::model::{Network, NetworkId, NetworkSpec, NodeState, TaskId};
use crate::store::Write;

fn zone(lab: &Lab, imports: &Imports) -> ConsulZone {
    ConsulZone { view: view_of(lab, imports), ..ConsulZone::default() }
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

fn register(lab: &mut Lab, service: ServiceDefinition) {
    lab.allow(&operator(1), &external("Ext", "10.0.0.1", registration(Some(service), Vec::new())));
}

/// The expected values are those of Consul 1.7.3.
#[test]
fn names_resolve_as_in_consul() {
    use QueryKind::{A, Aaaa, Soa, Srv};
    let mut lab = Lab::new();
    register(&mut lab, ServiceDefinition { tags: strings(&["v1", "a.b"]), ..definition("Web", "w1", "") });
    let weights = Weights { passing: 5, warning: 2 };
    register(&mut lab, ServiceDefinition { weights, ..definition("web", "w2", "10.0.0.2") });
    for (name, address) in [("six", "fd00::1"), ("host", "db.example.com"), ("alias", "ext.node.consul")] {
        register(&mut lab, definition(name, name, address));
    }
    register(&mut lab, definition("cycle", "cycle", "cycle.service.consul"));
    let both = "1 1 ext.node.dc1.consul=10.0.0.1, 5 1 0a000002.addr.dc1.consul=10.0.0.2";
    let zone = zone(&lab, &Imports::new());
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
    assert_eq!(dig(&zone(&Lab::off(), &Imports::new()), "h1.node.consul"), "forward");
}

#[test]
fn warning_instances_are_listed_and_critical_ones_are_not() {
    let mut lab = Lab::new();
    let service =
        ServiceDefinition { weights: Weights { passing: 5, warning: 2 }, ..definition("db", "db", "") };
    let check = CheckSpec { kind: ttl(), ..CheckSpec::default() };
    lab.allow(&operator(1), &Mutation::AgentRegister(registration(Some(service), vec![check])));
    let srv =
        |lab: &Lab| dig_in(&zone(lab, &Imports::new()), &Scope::All, "db.service.consul", QueryKind::Srv);
    assert_eq!(srv(&lab), "NoSuchName");
    lab.allow(&operator(1), &update("service:db", Health::Warning));
    assert_eq!(srv(&lab), "2 1 h1.node.dc1.consul=192.0.2.1");
    lab.apply(vec![node_status(1, NodeState::Down)]);
    assert_eq!(srv(&lab), "NoSuchName");
}

#[test]
fn only_clients_in_a_shared_network_get_overlay_addresses() {
    let mut lab = Lab::new();
    lab.deploy(service(1, "web", vec![port(8080, 80)], &[]));
    let (zone, (_, overlay)) = (zone(&lab, &Imports::new()), lab.inside(1, ""));
    let srv = |scope| dig_in(&zone, &scope, "web.service.consul", QueryKind::Srv);
    let inside = srv(Scope::one(NETWORK));
    assert!(inside.starts_with("1 80 ") && inside.ends_with(&format!("={overlay}")), "{inside}");
    for scope in [Scope::All, Scope::one(NetworkId::from_u128(9))] {
        assert_eq!(srv(scope), "1 8080 c0000201.addr.dc1.consul=192.0.2.1");
    }
}

#[test]
fn locally_detected_failures_remove_instances_without_a_leader() {
    let mut lab = Lab::new();
    lab.deploy(service(1, "web", vec![port(8080, 80)], &[]));
    let with =
        |exclusions| dig(&ConsulZone { exclusions, ..zone(&lab, &Imports::new()) }, "web.service.consul");
    let dead = Exclusions { nodes: BTreeSet::from([node_id(1)]), ..Exclusions::default() };
    assert_eq!(with(dead.clone()), "NoSuchName");
    assert_eq!(with(Exclusions { keep_last: true, ..dead }), "192.0.2.1");
    let stopped =
        |node| Exclusions { tasks: [(node_id(node), TaskId::from_u128(1))].into(), ..Exclusions::default() };
    assert_eq!([1, 2].map(|node| with(stopped(node))), ["NoSuchName", "192.0.2.1"]);
}

#[test]
fn service_without_healthy_instances_fails_over_to_the_first_live_peer() {
    let mut lab = Lab::new();
    let mut web = service(1, "web", vec![port(8080, 80)], &[]);
    web.spec.labels.insert(FAILOVER.key.into(), "dc2,dc3,dc4".into());
    lab.deploy(web);
    let peers = [("dc2", "web", false), ("dc3", "other", true), ("dc4", "web", true)];
    let peer = |(name, service, is_alive): (&str, _, _)| {
        (name.to_owned(), import(service, &format!("10.0.0.{}", &name[2..]), is_alive))
    };
    let imports = Imports::from(peers.map(peer));
    let names = ["web.service.consul", "web.service.dc1.consul", "web.service.dc2.consul"];
    let answers = |lab: &Lab| names.map(|name| dig(&zone(lab, &imports), name));
    assert_eq!(answers(&lab), ["192.0.2.1", "192.0.2.1", "NoDatacenter"]);
    lab.apply(vec![task_status(1, crate::model::TaskState::Failed)]);
    assert_eq!(answers(&lab), ["10.0.0.4", "NoSuchName", "NoDatacenter"]);
    let srv = dig_in(&zone(&lab, &imports), &Scope::All, "web.service.dc4.consul", QueryKind::Srv);
    assert_eq!(srv, "1 1 0a000004.addr.dc4.consul=10.0.0.4");
}

#[test]
fn zone_does_not_hide_a_host_named_consul_in_a_network() {
    let zone = zone(&Lab::new(), &Imports::new());
    assert_eq!(dig_in(&zone, &Scope::one(NETWORK), "consul.", QueryKind::A), "forward");
    assert_eq!(dig_in(&zone, &Scope::one(NETWORK), "consul.", QueryKind::Soa), "Authority");
    assert_eq!(dig(&zone, "consul."), "");
}

#[test]
fn api_host_name_resolves_to_the_gateway_only_in_its_network() {
    let mut lab = Lab::new();
    let id = NetworkId::from_u128(2);
    let labels = [(GRANTS.key.into(), "key:*:read".into()), (CONSUL_HOST.key.into(), "Consul".into())].into();
    let spec = NetworkSpec { name: "api".into(), labels, ..NetworkSpec::default() };
    lab.apply(vec![Write::NetworkCreate(Box::new(Network { id, spec, ..Network::default() }))]);
    let gateway = lab.state.network(id).unwrap().spec.pools[0].gateway;
    let zone = zone(&lab, &Imports::new());
    assert_eq!(zone.view.networks().map(|(id, _)| id).collect::<Vec<_>>(), [id]);
    let resolve = |scope, kind| zone.gateway(&scope, "consul.", kind);
    assert_eq!(resolve(Scope::one(id), QueryKind::A), Some(Answer::Addresses(vec![gateway])));
    assert_eq!(resolve(Scope::one(id), QueryKind::Aaaa), Some(Answer::Empty));
    assert_eq!([Scope::one(NETWORK), Scope::All].map(|scope| resolve(scope, QueryKind::A)), [None, None]);
}
