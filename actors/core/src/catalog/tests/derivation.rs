use Health::{Critical, Passing};

use super::*;
use crate::tables::catalog::indexes;

#[test]
fn task_is_listed_while_it_runs_and_passes_while_it_receives_traffic() {
    let mut lab = Lab::new();
    lab.apply(vec![Write::ServiceCreate(Box::new(service(1, "web", vec![port(8080, 80)], &[])))]);
    lab.apply(new_task(1, 1, 2));
    assert_eq!(lab.health("web"), []);
    lab.apply(vec![task_status(1, TaskState::Running)]);
    assert_eq!(lab.health("WEB"), [Passing]);
    lab.apply(vec![node_status(2, NodeState::Down)]);
    assert_eq!(lab.health("web"), [Critical]);
    lab.apply(vec![node_status(2, NodeState::Ready)]);
    assert_eq!(lab.health("web"), [Passing]);
    lab.apply(vec![Write::TaskDesired(TaskId::from_u128(1), TaskState::Shutdown)]);
    assert_eq!(lab.health("web"), [Critical]);
    lab.apply(vec![task_status(1, TaskState::Shutdown)]);
    assert_eq!(lab.health("web"), []);
}

#[test]
fn managers_are_the_instances_of_the_service_consul() {
    let mut lab = Lab::new();
    let manager = || Write::NodeManager(node_id(1), Some(ManagerStatus { addr: "192.0.2.1:2377".into() }));
    lab.apply(vec![manager()]);
    assert_eq!(lab.entries(&operator(1), "consul")[0].instance.service.port, 2377);
    lab.deny(&operator(1), &deregister("h1", "consul", ""), "managed by the cluster");
    lab.deny(&operator(1), &agent("web", "consul", "", Vec::new()), "managed by the cluster");
    lab.apply(vec![node_status(1, NodeState::Down)]);
    assert_eq!(lab.health("consul"), [Critical]);
    lab.apply(vec![Write::NodeManager(node_id(1), None)]);
    assert_eq!(lab.health("consul"), []);
    lab.apply(vec![manager()]);
    lab.apply(vec![setting(false)]);
    assert_eq!(lab.state.catalog().instances().len(), 0);
}

#[test]
fn callers_in_a_shared_network_get_overlay_addresses() {
    let mut lab = Lab::new();
    lab.deploy(service(1, "web", vec![port(8080, 80)], &[]));
    let (inside, address) = lab.inside(1, "service:web:read");
    for (caller, expected) in [(inside, (address.as_str(), 80)), (operator(2), ("192.0.2.1", 8080))] {
        let instance = &lab.entries(&caller, "web")[0].instance;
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
        let mut lab = Lab::new();
        lab.apply(new_container(9, 1, image, ports, env));
        assert_eq!(lab.names(), names, "{image} {env:?}");
        lab.apply(vec![container_state(9, ContainerState::Exited)]);
        assert!(lab.names().is_empty());
    }
}

#[test]
fn settings_become_tags_metadata_and_failover() {
    let mut lab = Lab::new();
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
    lab.apply(new_container(9, 1, "dns", vec![PortConfig { protocol: Protocol::Udp, ..port(0, 53) }], &env));
    let instance = lab.state.catalog().instance("h1", "h1:c9:53:udp").unwrap();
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
    let mut lab = Lab::new();
    let mut web = service(1, "web", vec![port(8080, 80)], &["SERVICE_NAME=old"]);
    lab.deploy(web.clone());
    web.spec.labels = [("SERVICE_NAME".into(), "new".into()), ("shoal.failover".into(), "dc2".into())].into();
    lab.apply(vec![Write::ServiceSpec(web.id, web.spec)]);
    assert_eq!(lab.names(), ["new"]);
    assert_eq!(lab.state.catalog().entries("new")[0].instance.failover, ["dc2"]);
}

#[test]
fn configured_check_probes_the_task_and_keeps_its_result() {
    let mut lab = Lab::new();
    lab.deploy(service(1, "web", vec![port(8080, 80)], &["SERVICE_CHECK_HTTP=@example.com/"]));
    let (caller, address) = lab.inside(1, "");
    let check = lab.state.catalog().checks().find(|check| check.spec.kind.is_run_by_node()).unwrap().clone();
    let CheckKind::Http { request, .. } = &check.spec.kind else { panic!("{check:?}") };
    assert_eq!(request.url, format!("http://{address}:80/@example.com/"));
    assert_eq!(
        (&check.allowed_targets[..], check.network),
        (&[caller.addresses[0].into()][..], Some(NETWORK))
    );
    assert_eq!(lab.health("web"), [Critical]);
    lab.allow(&runner(1), &update(&check.spec.id, Passing));
    lab.apply(vec![node_status(1, NodeState::Down)]);
    lab.apply(vec![node_status(1, NodeState::Ready)]);
    assert_eq!(lab.health("web"), [Passing]);
}

#[test]
fn host_port_is_listed_once_the_engine_has_chosen_it() {
    let mut lab = Lab::new();
    let ports = vec![PortConfig { mode: PortMode::Host, ..port(0, 80) }];
    let mut writes = new_task(1, 1, 1);
    if let Write::TaskAssign { ports: assigned, .. } = &mut writes[1] {
        assigned.clone_from(&ports);
    }
    lab.apply(vec![Write::ServiceCreate(Box::new(service(1, "web", ports, &[])))]);
    lab.apply(writes);
    lab.apply(vec![task_status(1, TaskState::Running)]);
    assert!(lab.names().is_empty());
    let ports = vec![ChosenPort { protocol: Protocol::Tcp, target: 80, published: 40000 }];
    let container = Some(ContainerStatus { ports, ..ContainerStatus::default() });
    let status = TaskStatus { state: TaskState::Running, container, ..TaskStatus::default() };
    lab.apply(vec![Write::TaskStatus(TaskId::from_u128(1), status)]);
    assert_eq!(lab.state.catalog().entries("web")[0].instance.service.port, 40000);
}

#[test]
fn state_has_no_catalog_while_the_setting_is_off() {
    let mut lab = Lab::off();
    lab.deploy(service(1, "web", vec![port(8080, 80)], &[]));
    assert_eq!((lab.state.catalog(), lab.state.discovery_index()), (&Catalog::default(), 1));
    assert_eq!(lab.health("web"), [Passing]);
}

#[test]
fn turning_the_setting_off_keeps_registrations() {
    let mut lab = Lab::off();
    lab.allow(&operator(1), &agent("db", "", "", vec![]));
    lab.deploy(service(1, "web", vec![port(8080, 80)], &[]));
    for (is_on, names) in [(true, &["db", "web"][..]), (false, &["db"])] {
        lab.apply(vec![setting(is_on)]);
        assert_eq!(lab.names(), names);
    }
}

#[test]
fn renamed_member_keeps_its_registrations_and_a_removed_one_loses_them() {
    let mut lab = Lab::new();
    lab.allow(&operator(1), &agent("db", "", "", vec![ttl()]));
    lab.allow(&operator(1), &update("service:db", Passing));
    lab.apply(vec![Write::NodeDescription(node_id(1), description(1, "other"))]);
    assert_eq!(lab.state.catalog().entries("db")[0].node.name, "other");
    assert_eq!((lab.health("db"), lab.state.catalog().node("h1")), (vec![Passing], None));
    lab.apply(vec![Write::NodeRemove(node_id(1))]);
    assert_eq!(lab.state.catalog().counts(), (2, 0, 2));
}

#[test]
fn renamed_member_keeps_its_managed_checks_and_their_sessions() {
    let mut lab = Lab::new();
    lab.deploy(service(1, "web", vec![port(8080, 80)], &["SERVICE_CHECK_TCP=true"]));
    let id = lab.state.catalog().entries("web")[0].instance.service.id.clone();
    lab.allow(&runner(1), &update(&format!("service:{id}"), Passing));
    let checks = vec![format!("service:{id}"), format!("{DERIVED_PREFIX}{id}")];
    let spec = Box::new(crate::kv::SessionSpec { node: "h1".into(), checks, ..Default::default() });
    let (session, owner) = (crate::kv::SessionId(1), Principal::Administrator);
    lab.apply(vec![Write::Kv(crate::kv::KvWrite::SessionCreate { id: session, spec, owner })]);
    lab.apply(vec![Write::NodeDescription(node_id(1), description(1, "other"))]);
    assert!(lab.state.catalog().instance("other", &id).is_some());
    assert_eq!(lab.health("web"), [Passing]);
    assert!(lab.state.kv().session(session).is_some());
}

#[test]
fn managed_instances_are_exported_while_the_api_is_off() {
    use crate::peering::{Exporter, PeerWrite, Profile};
    let mut lab = Lab::off();
    lab.deploy(service(1, "web", vec![port(8080, 80)], &[]));
    let cluster_id = ClusterId::from_u128(7);
    let profile = Arc::new(Profile { cluster_id, version: 1, roots: Vec::new(), managers: Vec::new() });
    lab.apply(vec![Write::Peer(Box::new(PeerWrite::Add { name: "west".into(), profile, exports: None }))]);
    let update = Exporter::default().next(&lab.state, &Grants::all()).unwrap();
    let exported: Vec<_> = update.services.iter().map(|(name, all)| (name.as_str(), all.len())).collect();
    assert_eq!(exported, [("web", 1)]);
    lab.apply(vec![Write::Peer(Box::new(PeerWrite::Remove("west".into())))]);
    assert!(lab.names().is_empty());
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
    let mut lab = Lab::new();
    lab.deploy(service(1, "web", vec![port(8080, 80)], &[]));
    let before = lab.state.clone();
    lab.apply(vec![node_status(1, NodeState::Down), task_status(1, TaskState::Failed)]);
    let outdated = before.records().filter(|record| matches!(record, crate::store::Record::Catalog(_)));
    let corrupt = State::from_records(lab.state.records().chain(outdated)).unwrap();
    let mut found = crate::check::check(&corrupt);
    found.extend(crate::check::check_transition(&lab.state, &corrupt));
    for text in ["has outlived its task", "serfHealth is not Critical", "the index of Checks"] {
        assert!(found.iter().any(|violation| violation.to_string().contains(text)), "{text}: {found:?}");
    }
}
