use Health::{Critical, Passing};

use super::*;
use crate::tables::catalog::indexes;

#[test]
fn task_is_listed_while_it_runs_and_passes_while_it_receives_traffic() {
    let mut cluster = Cluster::with_consul_api();
    cluster.write_all(vec![Write::ServiceCreate(Box::new(service(1, "web", vec![port(8080, 80)], &[])))]);
    cluster.write_all(new_task(1, 1, 2));
    assert_eq!(cluster.health("web"), []);
    cluster.write_all(vec![task_status(1, TaskState::Running)]);
    assert_eq!(cluster.health("WEB"), [Passing]);
    cluster.write_all(vec![node_status(2, NodeState::Down)]);
    assert_eq!(cluster.health("web"), [Critical]);
    cluster.write_all(vec![node_status(2, NodeState::Ready)]);
    assert_eq!(cluster.health("web"), [Passing]);
    cluster.write_all(vec![Write::TaskDesired(TaskId::from_u128(1), TaskState::Shutdown)]);
    assert_eq!(cluster.health("web"), [Critical]);
    cluster.write_all(vec![task_status(1, TaskState::Shutdown)]);
    assert_eq!(cluster.health("web"), []);
}

#[test]
fn managers_are_the_instances_of_the_service_consul() {
    let mut cluster = Cluster::with_consul_api();
    let manager = || Write::NodeManager(node_id(1), Some(ManagerStatus { addr: "192.0.2.1:2377".into() }));
    cluster.write_all(vec![manager()]);
    assert_eq!(cluster.entries(&operator(1), "consul")[0].instance.service.port, 2377);
    cluster.deny(&operator(1), &deregister("h1", "consul", ""), "managed by the cluster");
    cluster.deny(&operator(1), &agent("web", "consul", "", Vec::new()), "managed by the cluster");
    cluster.write_all(vec![node_status(1, NodeState::Down)]);
    assert_eq!(cluster.health("consul"), [Critical]);
    cluster.write_all(vec![Write::NodeManager(node_id(1), None)]);
    assert_eq!(cluster.health("consul"), []);
    cluster.write_all(vec![manager()]);
    cluster.write_all(vec![setting(false)]);
    assert_eq!(cluster.state.catalog().instances().len(), 0);
}

#[test]
fn callers_in_a_shared_network_get_overlay_addresses() {
    let mut cluster = Cluster::with_consul_api();
    cluster.deploy(service(1, "web", vec![port(8080, 80)], &[]));
    let (inside, address) = cluster.inside(1, "service:web:read");
    for (caller, expected) in [(inside, (address.as_str(), 80)), (operator(2), ("192.0.2.1", 8080))] {
        let instance = &cluster.entries(&caller, "web")[0].instance;
        assert_eq!((instance.service.address.as_str(), instance.service.port), expected);
        assert_eq!(instance.overlay_addresses, []);
    }
}

#[test]
fn containers_are_named_as_by_registrator() {
    let udp = PortConfig { protocol: Protocol::Udp, ..port(0, 53) };
    type Words = &'static [&'static str];
    let cases: [(&str, Vec<PortConfig>, Words, Words); 8] = [
        ("example.com:5000/a/redis:7@sha256:ab", vec![port(0, 1)], &[], &["redis"]),
        ("sha256:abcdef", vec![port(0, 1)], &[], &["c9"]),
        ("redis", vec![], &["SERVICE_NAME=db"], &[]),
        ("redis", vec![port(0, 1)], &["SERVICE_IGNORE=1"], &[]),
        ("redis", vec![port(0, 1), port(0, 1)], &["SERVICE_NAME=\n"], &["redis"]),
        ("app", vec![port(0, 80), udp], &[], &["app-53", "app-80"]),
        ("app", vec![port(0, 1), port(0, 2)], &["SERVICE_NAME=a", "SERVICE_2_NAME=b"], &["a-1", "b"]),
        ("app", vec![port(0, 1), port(0, 2)], &["SERVICE_2_IGNORE=x"], &["app-1"]),
    ];
    for (image, ports, env, names) in cases {
        let mut cluster = Cluster::with_consul_api();
        cluster.write_all(new_container(9, 1, image, ports, env));
        assert_eq!(cluster.names(), names, "{image} {env:?}");
        cluster.write_all(vec![container_state(9, ContainerState::Exited)]);
        assert!(cluster.names().is_empty());
    }
}

#[test]
fn settings_become_tags_metadata_and_failover() {
    let mut cluster = Cluster::with_consul_api();
    let env = [
        "SERVICE_TAGS=a,b\\,c",
        "SERVICE_REGION=us",
        "SERVICE_53_REGION=eu",
        "SERVICE_54_ZONE=other",
        "SERVICE_FAILOVER=dc2,dc3",
        "SERVICE_DB_PASSWORD=hidden",
        "SERVICE_APIKEY=hidden",
        "SERVICE_53_AUTHTOKENS=hidden",
    ];
    cluster.write_all(new_container(
        9,
        1,
        "dns",
        vec![PortConfig { protocol: Protocol::Udp, ..port(0, 53) }],
        &env,
    ));
    let instance = cluster.state.catalog().instance("h1", "h1:c9:53:udp").unwrap();
    assert_eq!(instance.service.tags, ["a", "b,c", "udp"]);
    assert_eq!(instance.service.meta.keys().collect::<Vec<_>>(), ["failover", "region"]);
    assert_eq!(
        (instance.service.meta["region"].as_str(), &instance.failover),
        ("eu", &strings(&["dc2", "dc3"]))
    );
    assert_eq!(service_environment(env.into_iter().chain(["PATH=/bin"])), env[..5]);
}

#[test]
fn service_labels_override_the_environment_without_new_tasks() {
    let mut cluster = Cluster::with_consul_api();
    let mut web = service(1, "web", vec![port(8080, 80)], &["SERVICE_NAME=old"]);
    cluster.deploy(web.clone());
    web.spec.labels = [("SERVICE_NAME".into(), "new".into()), ("shoal.failover".into(), "dc2".into())].into();
    cluster.write_all(vec![Write::ServiceSpec(web.id, web.spec)]);
    assert_eq!(cluster.names(), ["new"]);
    assert_eq!(cluster.state.catalog().entries("new")[0].instance.failover, ["dc2"]);
}

#[test]
fn configured_check_probes_the_task_and_keeps_its_result() {
    let mut cluster = Cluster::with_consul_api();
    cluster.deploy(service(1, "web", vec![port(8080, 80)], &["SERVICE_CHECK_HTTP=@example.com/"]));
    let (caller, address) = cluster.inside(1, "");
    let check =
        cluster.state.catalog().checks().find(|check| check.spec.kind.is_run_by_node()).unwrap().clone();
    let CheckKind::Http { request, .. } = &check.spec.kind else { panic!("{check:?}") };
    assert_eq!(request.url, format!("http://{address}:80/@example.com/"));
    assert_eq!(
        (&check.allowed_targets[..], check.network),
        (&[caller.addresses[0].into()][..], Some(NETWORK))
    );
    assert_eq!(cluster.health("web"), [Critical]);
    cluster.allow(&runner(1), &update(&check.spec.id, Passing));
    cluster.write_all(vec![node_status(1, NodeState::Down)]);
    cluster.write_all(vec![node_status(1, NodeState::Ready)]);
    assert_eq!(cluster.health("web"), [Passing]);
}

#[test]
fn host_port_is_listed_once_the_engine_has_chosen_it() {
    let mut cluster = Cluster::with_consul_api();
    let ports = vec![PortConfig { mode: PortMode::Host, ..port(0, 80) }];
    let mut writes = new_task(1, 1, 1);
    if let Write::TaskAssign { ports: assigned, .. } = &mut writes[1] {
        assigned.clone_from(&ports);
    }
    cluster.write_all(vec![Write::ServiceCreate(Box::new(service(1, "web", ports, &[])))]);
    cluster.write_all(writes);
    cluster.write_all(vec![task_status(1, TaskState::Running)]);
    assert!(cluster.names().is_empty());
    let ports = vec![ChosenPort { protocol: Protocol::Tcp, target: 80, published: 40000 }];
    let container = Some(ContainerStatus { ports, ..ContainerStatus::default() });
    let status = TaskStatus { state: TaskState::Running, container, ..TaskStatus::default() };
    cluster.write_all(vec![Write::TaskStatus(TaskId::from_u128(1), status)]);
    assert_eq!(cluster.state.catalog().entries("web")[0].instance.service.port, 40000);
}

#[test]
fn state_has_no_catalog_while_the_setting_is_off() {
    let mut cluster = Cluster::without_consul_api();
    cluster.deploy(service(1, "web", vec![port(8080, 80)], &[]));
    assert_eq!((cluster.state.catalog(), cluster.state.discovery_index()), (&Catalog::default(), 1));
    assert_eq!(cluster.health("web"), [Passing]);
}

#[test]
fn turning_the_setting_off_keeps_registrations() {
    let mut cluster = Cluster::without_consul_api();
    cluster.allow(&operator(1), &agent("db", "", "", vec![]));
    cluster.deploy(service(1, "web", vec![port(8080, 80)], &[]));
    for (is_on, names) in [(true, &["db", "web"][..]), (false, &["db"])] {
        cluster.write_all(vec![setting(is_on)]);
        assert_eq!(cluster.names(), names);
    }
}

#[test]
fn renamed_member_keeps_its_registrations_and_a_removed_one_loses_them() {
    let mut cluster = Cluster::with_consul_api();
    cluster.allow(&operator(1), &agent("db", "", "", vec![ttl()]));
    cluster.allow(&operator(1), &update("service:db", Passing));
    cluster.write_all(vec![Write::NodeDescription(node_id(1), description(1, "other"))]);
    assert_eq!(cluster.state.catalog().entries("db")[0].node.name, "other");
    assert_eq!((cluster.health("db"), cluster.state.catalog().node("h1")), (vec![Passing], None));
    cluster.write_all(vec![Write::NodeRemove(node_id(1))]);
    assert_eq!(cluster.state.catalog().counts(), (2, 0, 2));
}

#[test]
fn renamed_member_keeps_its_managed_checks_and_their_sessions() {
    let mut cluster = Cluster::with_consul_api();
    cluster.deploy(service(1, "web", vec![port(8080, 80)], &["SERVICE_CHECK_TCP=true"]));
    let id = cluster.state.catalog().entries("web")[0].instance.service.id.clone();
    cluster.allow(&runner(1), &update(&format!("service:{id}"), Passing));
    let checks = vec![format!("service:{id}"), format!("{DERIVED_PREFIX}{id}")];
    let spec = Box::new(crate::kv::SessionSpec { node: "h1".into(), checks, ..Default::default() });
    let (session, owner) = (crate::kv::SessionId(1), Principal::Administrator);
    cluster.write_all(vec![Write::Kv(crate::kv::KvWrite::SessionCreate { id: session, spec, owner })]);
    cluster.write_all(vec![Write::NodeDescription(node_id(1), description(1, "other"))]);
    assert!(cluster.state.catalog().instance("other", &id).is_some());
    assert_eq!(cluster.health("web"), [Passing]);
    assert!(cluster.state.kv().session(session).is_some());
}

#[test]
fn managed_instances_are_exported_while_the_api_is_off() {
    use crate::peering::{Exporter, PeerWrite, Profile};
    let mut cluster = Cluster::without_consul_api();
    cluster.deploy(service(1, "web", vec![port(8080, 80)], &[]));
    let cluster_id = ClusterId::from_u128(7);
    let profile = Arc::new(Profile { cluster_id, version: 1, roots: Vec::new(), managers: Vec::new() });
    cluster.write_all(vec![Write::Peer(Box::new(PeerWrite::Add {
        name: "west".into(),
        profile,
        exports: None,
    }))]);
    let update = Exporter::default().next(&cluster.state, &Grants::all()).unwrap();
    let exported: Vec<_> = update.services.iter().map(|(name, all)| (name.as_str(), all.len())).collect();
    assert_eq!(exported, [("web", 1)]);
    cluster.write_all(vec![Write::Peer(Box::new(PeerWrite::Remove("west".into())))]);
    assert!(cluster.names().is_empty());
}

#[test]
fn pruned_tombstones_never_lower_an_index() {
    let mut catalog = Catalog::default();
    let mut change = |write, index| {
        let old = catalog.clone();
        catalog.apply(write).unwrap();
        catalog.stamp(&old, index);
    };
    let count = 2 * indexes::TOMBSTONES_MAX as u64;
    for number in 1..=count {
        let node = CatalogNode { name: number.to_string(), ..CatalogNode::default() };
        change(CatalogWrite::PutNode(Box::new(node)), 2 * number);
        change(CatalogWrite::RemoveNode(number.to_string()), 2 * number + 1);
    }
    assert!(catalog.topics.tombstones.len() <= indexes::TOMBSTONES_MAX);
    assert!((1..=count).all(|number| catalog.index(&CatalogTopic::node(&number.to_string())) > 2 * number));
    let (mut restored, empty) = (Catalog::default(), Catalog::default());
    catalog.records_not_in(&empty).into_iter().for_each(|record| restored.restore(record, &empty));
    assert_eq!(restored, catalog);
}

#[test]
fn checker_reports_a_catalog_that_differs_from_the_cluster() {
    let mut cluster = Cluster::with_consul_api();
    cluster.deploy(service(1, "web", vec![port(8080, 80)], &[]));
    let before = cluster.state.clone();
    cluster.write_all(vec![node_status(1, NodeState::Down), task_status(1, TaskState::Failed)]);
    let outdated = before.records().filter(|record| matches!(record, crate::store::Record::Catalog(_)));
    let corrupt = State::from_records(cluster.state.records().chain(outdated)).unwrap();
    let mut found = crate::testkit::check::check(&corrupt);
    found.extend(crate::testkit::check::check_transition(&cluster.state, &corrupt));
    for text in ["has outlived its task", "serfHealth is not Critical", "the index of Checks"] {
        assert!(found.iter().any(|violation| violation.to_string().contains(text)), "{text}: {found:?}");
    }
}
