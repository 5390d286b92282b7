use Health::{Critical, Passing};
use shoal_model::labels::STACK_LABEL;

use super::*;
use crate::auth::tests::create_tenant;
use crate::catalog::reject_script_checks;
use crate::tenancy::Tenant;

#[test]
fn script_settings_are_detected_and_never_become_checks_or_metadata() {
    for name in ["SERVICE_CHECK_SCRIPT", "SERVICE_80_CHECK_CMD", "SERVICE_check_script"] {
        let entry = format!("{name}=false");
        assert_eq!(reject_script_checks(&strings(&[&entry]), &[]).unwrap_err().label, name);
        let mut cluster = Cluster::without_consul_api();
        cluster.deploy(service(1, "web", vec![port(8080, 80)], &[&entry]));
        cluster.write_all(vec![setting(true)]);
        assert_eq!(cluster.health("web"), [Passing]);
        let listed = &cluster.entries(&operator(1), "web")[0];
        assert!(listed.instance.service.meta.is_empty());
        assert!(listed.checks.iter().all(|check| !check.spec.kind.is_run_by_node()));
    }
}

#[test]
fn every_change_of_an_instance_needs_its_service_grant() {
    let mut cluster = Cluster::with_consul_api();
    cluster.allow(&operator(1), &agent("db", "", "", vec![ttl()]));
    let check = |id: &str, service_id: &str| {
        vec![CheckSpec { id: id.into(), service_id: service_id.into(), kind: ttl(), ..CheckSpec::default() }]
    };
    for mutation in [
        agent("db", "other", "", vec![]),
        agent("mine", "db", "", vec![]),
        Mutation::AgentRegister(registration(None, check("extra", "db"))),
        Mutation::AgentRegister(registration(Some(definition("mine", "", "")), check("service:db", ""))),
        Mutation::AgentDeregisterService("db".into()),
        Mutation::AgentDeregisterCheck("service:db".into()),
        update("service:db", Passing),
        maintenance(Some("db"), true),
        deregister("h1", "db", ""),
    ] {
        cluster.deny(&host(1, "service:mine:write,service:db:read"), &mutation, "service:db:write");
    }
}

#[test]
fn node_level_changes_need_a_node_grant() {
    let mut cluster = Cluster::with_consul_api();
    cluster.allow(&operator(1), &external_service("ext", "10.9.9.9", "db", ""));
    cluster.write_all(new_container(1, 1, "app", vec![], &[]));
    let (caller, address) = cluster.inside(1, "service:*:write");
    let check = vec![CheckSpec { id: "x".into(), kind: ttl(), ..CheckSpec::default() }];
    for mutation in [
        maintenance(None, true),
        Mutation::AgentRegister(registration(None, check)),
        external("new", &address, Registration::default()),
        external_service("new", "10.9.9.9", "db", ""),
        external_service("ext", &address, "db", "second"),
        deregister("ext", "db", ""),
        deregister("ext", "", ""),
    ] {
        cluster.deny(&caller, &mutation, "missing grant node:");
    }
}

#[test]
fn checks_probe_only_own_or_granted_addresses() {
    let mut cluster = Cluster::with_consul_api();
    cluster.write_all(new_container(1, 1, "app", vec![], &[]));
    let (caller, address) = cluster.inside(1, "service:app:write");
    let probe = |url: &str| agent("app", "", &address, vec![http(url)]);
    for host in
        ["169.254.169.254", "127.0.0.1:2375", "[::ffff:127.0.0.1]:80", &format!("{address}@192.0.2.1")]
    {
        cluster.deny(&caller, &probe(&format!("http://{host}/")), "missing grant address:");
    }
    cluster.allow(&caller, &probe("http://example.com/"));
    let check = cluster.state.catalog().check("h1", "service:app").unwrap();
    assert_eq!(check.allowed_targets, [ipnet::IpNet::from(caller.addresses[0])]);
    assert!(check.is_confined);
    let (granted, _) = cluster.inside(1, "service:app:write,address:172.16.0.0/12:write");
    cluster.allow(&granted, &probe("http://172.16.0.1/"));
    assert!(!cluster.state.catalog().check("h1", "service:app").unwrap().is_confined);
}

#[test]
fn check_of_a_container_ends_with_it() {
    for variant in 0..4 {
        let mut cluster = Cluster::with_consul_api();
        cluster.write_all(
            [new_container(1, 1, "a", vec![], &[]), new_container(2, 1, "b", vec![], &[])].concat(),
        );
        let (caller, address) = cluster.inside(1, "service:app:write");
        let kind = http(&format!("http://{address}/"));
        let check = CheckSpec { id: "x".into(), service_id: "app".into(), kind, ..CheckSpec::default() };
        let plain = || agent("app", "", "", vec![]);
        cluster.allow(&caller, &plain());
        cluster.allow(&caller, &Mutation::AgentRegister(registration(None, vec![check])));
        let (other, other_address) = cluster.inside(2, "service:app:write");
        match variant {
            0 => {}
            1 => cluster.allow(&caller, &plain()),
            2 => cluster.allow(&operator(1), &plain()),
            _ => cluster.allow(&other, &agent("app", "", &other_address, vec![])),
        }
        assert_eq!(cluster.state.catalog().check("h1", "x").is_some(), variant < 3);
        cluster.write_all(vec![container_state(1, ContainerState::Exited)]);
        assert!(cluster.state.catalog().check("h1", "x").is_none(), "variant {variant}");
    }
}

#[test]
fn concurrent_registration_cannot_release_a_check_from_its_container() {
    for (is_bound, is_check_first) in [(false, true), (true, true), (true, false)] {
        let mut cluster = Cluster::with_consul_api();
        cluster.write_all(new_container(1, 1, "a", vec![], &[]));
        let (caller, address) = cluster.inside(1, "service:app:write");
        cluster.allow(&caller, &agent("app", "", if is_bound { &address } else { "" }, vec![]));
        let kind = http(&format!("http://{address}/"));
        let check = CheckSpec { id: "x".into(), service_id: "app".into(), kind, ..CheckSpec::default() };
        let mut mutations =
            [agent("app", "", "192.0.2.1", vec![]), Mutation::AgentRegister(registration(None, vec![check]))];
        if is_check_first {
            mutations.reverse();
        }
        for writes in mutations.map(|it| plan(&cluster.state, &caller, &it).unwrap()) {
            cluster.write_all(writes);
        }
        cluster.write_all(vec![container_state(1, ContainerState::Exited)]);
        assert!(cluster.state.catalog().check("h1", "x").is_none(), "{is_bound}, {is_check_first}");
    }
}

#[test]
fn instance_inherits_nothing_from_another_client_that_had_its_id() {
    let mut cluster = Cluster::with_consul_api();
    cluster.write_all(new_container(1, 1, "a", vec![], &[]));
    let (caller, address) = cluster.inside(1, "service:spy:write");
    cluster.allow(&caller, &agent("spy", "db", &address, vec![ttl(), http(&format!("http://{address}/"))]));
    cluster.allow(&operator(1), &agent("db", "", "", vec![]));
    assert_eq!(cluster.state.catalog().checks_of_instance("h1", "db").count(), 0);
    cluster.write_all(vec![container_state(1, ContainerState::Exited)]);
    assert!(cluster.state.catalog().instance("h1", "db").is_some());
}

#[test]
fn user_outside_a_known_container_cannot_check_its_own_address() {
    let mut cluster = Cluster::with_consul_api();
    let remote = Caller { addresses: vec![[172, 17, 0, 2].into()], ..host(1, "service:app:write") };
    let probe = agent("app", "", "", vec![http("http://172.17.0.2/")]);
    cluster.deny(&Caller { is_restricted_user: true, ..remote.clone() }, &probe, "missing grant address:");
    cluster.allow(&remote, &probe);
}

#[test]
fn container_cannot_check_itself_for_the_instance_of_another() {
    let mut cluster = Cluster::with_consul_api();
    cluster
        .write_all([new_container(1, 1, "a", vec![], &[]), new_container(2, 1, "b", vec![], &[])].concat());
    let [(first, first_address), (second, address)] =
        [1, 2].map(|id| cluster.inside(id, "service:app:write"));
    cluster.allow(&first, &agent("app", "", &first_address, vec![]));
    let kind = http(&format!("http://{address}/"));
    let check = CheckSpec { id: "x".into(), service_id: "app".into(), kind, ..CheckSpec::default() };
    cluster.deny(
        &second,
        &Mutation::AgentRegister(registration(None, vec![check])),
        "missing grant address:",
    );
}

#[test]
fn instances_have_only_own_or_granted_addresses() {
    let mut cluster = Cluster::with_consul_api();
    cluster.write_all(new_container(1, 1, "app", vec![], &[]));
    let (caller, address) = cluster.inside(1, "service:app:write,node:*:write");
    for own in [&address, "c1", "192.0.2.1", ""] {
        cluster.allow(&caller, &agent("app", "", own, vec![]));
    }
    for foreign in ["192.0.2.2", "127.0.0.1", "localhost", "example.com", "db"] {
        cluster.deny(&caller, &agent("app", "", foreign, vec![]), "missing grant address:");
        cluster.deny(&caller, &external_service("ext", foreign, "app", ""), "missing grant address:");
    }
}

#[test]
fn registration_cannot_join_a_managed_service() {
    let mut cluster = Cluster::with_consul_api();
    cluster.deploy(service(1, "web", vec![port(8080, 80)], &[]));
    cluster.write_all(vec![Write::ServiceCreate(Box::new(service(2, "idle", vec![port(8081, 80)], &[])))]);
    cluster.write_all(new_container(3, 1, "redis", vec![port(0, 6379)], &[]));
    cluster.write_all(new_container(4, 1, "other", vec![], &[]));
    let (stranger, address) = cluster.inside(4, "service:*:write");
    for name in ["web", "WEB", "idle", "redis", "Consul"] {
        cluster.deny(&operator(1), &agent(name, "", "", vec![]), "is managed");
        cluster.deny(&stranger, &external_service("ext", &address, name, ""), "is managed");
    }
    let (member, _) = cluster.inside(1, "service:*:write,address:0.0.0.0/0:write");
    cluster.deny(&member, &agent("web", "", "10.9.9.9", vec![]), "is managed");
}

#[test]
fn registration_that_precedes_a_service_gets_none_of_its_traffic() {
    let mut cluster = Cluster::with_consul_api();
    cluster.allow(&operator(1), &external_service("ext", "10.9.9.9", "web", ""));
    cluster.deploy(service(1, "web", vec![port(8080, 80)], &[]));
    assert_eq!(cluster.health("web"), [Critical, Passing]);
    cluster.deny(&operator(1), &deregister("ext", "", "_shoal:web"), "is managed");
    cluster.write_all(vec![Write::ServiceRemove(ServiceId::from_u128(1))]);
    assert_eq!(cluster.health("web"), [Passing]);
    // The default name of a container is an accident of its image, and disables nothing.
    cluster.write_all(new_container(2, 1, "web", vec![port(0, 80)], &[]));
    assert_eq!(cluster.health("web"), [Passing; 2]);
}

#[test]
fn registration_cannot_hide_a_managed_instance_or_a_member() {
    let mut cluster = Cluster::with_consul_api();
    cluster.write_all(new_container(1, 1, "web", vec![port(0, 80)], &[]));
    let check = |id: &str, service_id: &str| {
        let spec =
            CheckSpec { id: id.into(), service_id: service_id.into(), kind: ttl(), ..Default::default() };
        Mutation::AgentRegister(registration(None, vec![spec]))
    };
    for mutation in [
        agent("other", "h1:c1:80", "", vec![]),
        Mutation::AgentDeregisterService("h1:c1:80".into()),
        Mutation::AgentDeregisterCheck("_shoal:h1:c1:80".into()),
        Mutation::AgentDeregisterCheck(SERF_HEALTH.into()),
        maintenance(Some("h1:c1:80"), true),
        check("failing", "h1:c1:80"),
        check(SERF_HEALTH, ""),
        deregister("h1", "", ""),
    ] {
        cluster.deny(&operator(1), &mutation, "is managed");
    }
    cluster.allow(&operator(1), &external("h1", "10.9.9.9", Registration::default()));
    let member = CatalogNode::clone(cluster.state.catalog().node("h1").unwrap());
    assert_eq!(member.address, "192.0.2.1");
    let node = CatalogNode { name: "copy".into(), ..member };
    let copy = Mutation::CatalogRegister { node, skip_node_update: false, registration: Default::default() };
    assert!(matches!(cluster.request(&operator(1), &copy), Err(RequestError::Invalid(_))));
}

#[test]
fn entries_of_another_node_cannot_be_changed() {
    let mut cluster = Cluster::with_consul_api();
    cluster.allow(&operator(2), &agent("db", "", "", vec![ttl()]));
    for mutation in [
        external_service("H2", "192.0.2.2", "db", "x"),
        deregister("h2", "db", ""),
        deregister("h2", "", "service:db"),
    ] {
        cluster.deny(&operator(1), &mutation, "only on that node");
    }
    cluster
        .allow(&Caller { principal: Principal::Administrator, ..operator(1) }, &deregister("h2", "db", ""));
    cluster.write_all(new_container(1, 1, "app", vec![], &[]));
    cluster.write_all(new_container(2, 2, "app", vec![], &[]));
    let [(first, address), (second, other)] = [1, 2].map(|id| cluster.inside(id, "service:app:write"));
    cluster.allow(&first, &external_service("one", &address, "app", ""));
    cluster.deny(&second, &external_service("one", &other, "app", ""), "node:one:write");
    cluster.deny(&second, &deregister("one", "", ""), "node:one:write");
}

#[test]
fn node_reports_only_on_its_own_checks() {
    let mut cluster = Cluster::with_consul_api();
    let deregister_after = Some(std::time::Duration::from_secs(60));
    let check = CheckSpec { kind: http("http://127.0.0.1/"), deregister_after, ..CheckSpec::default() };
    cluster.allow(
        &operator(1),
        &Mutation::AgentRegister(registration(Some(definition("db", "", "")), vec![check])),
    );
    for (caller, id) in [(runner(2), "service:db"), (runner(1), SERF_HEALTH), (operator(1), "service:db")] {
        assert!(matches!(cluster.request(&caller, &update(id, Passing)), Err(RequestError::NotFound(_))));
    }
    cluster.deny(&runner(1), &agent("new", "", "", vec![]), "missing grant");
    let remove = Mutation::AgentDeregisterService("db".into());
    cluster.allow(&runner(1), &update("service:db", Passing));
    cluster.deny(&runner(1), &remove, "missing grant");
    cluster.allow(&runner(1), &update("service:db", Critical));
    cluster.allow(&runner(1), &remove);
}

#[test]
fn worker_cannot_take_the_name_or_the_tasks_of_another_node() {
    let mut cluster = Cluster::with_consul_api();
    cluster.deploy(service(1, "web", vec![port(8080, 80)], &[]));
    cluster.write_all(vec![Write::NodeDescription(node_id(2), description(2, "H1"))]);
    assert_eq!(cluster.state.catalog().node("h1").unwrap().member, Some(node_id(1)));
    assert_eq!(cluster.state.catalog().member(node_id(2)).unwrap().name, format!("H1-{}", node_id(2)));
    let (task, address) = cluster.inside(1, "service:web:write");
    cluster.deny(
        &Caller { node: Some(node_id(2)), ..task },
        &agent("web", "", &address, vec![]),
        "is managed",
    );
}

#[test]
fn peer_cannot_change_the_catalog() {
    let peer = Caller { principal: Principal::Peer("dc2".into()), node: None, ..operator(1) };
    Cluster::with_consul_api().deny(&peer, &external_service("ext", "10.9.9.9", "db", ""), "peer");
}

#[test]
fn reads_contain_only_granted_objects_and_no_check_targets() {
    let mut cluster = Cluster::with_consul_api();
    cluster.allow(&operator(1), &agent("open", "", "", vec![http("http://user:hidden@127.0.0.1/")]));
    cluster.allow(&operator(1), &agent("hidden", "", "", vec![ttl()]));
    cluster.allow(&operator(1), &external_service("hidden-node", "10.9.9.9", "hidden", ""));
    let caller = host(1, "service:open:read");
    let services = |node_meta| Query::Services { node_meta };
    for (query, has_open) in [
        (Query::Nodes, false),
        (Query::Node(None), true),
        (Query::Node(Some("hidden-node".into())), false),
        (services(Vec::new()), true),
        (services(vec![("rack".into(), "1".into())]), false),
        (Query::Service("hidden".into()), false),
        (Query::Service("open".into()), true),
        (Query::Checks, true),
    ] {
        let text = format!("{:?}", cluster.read(&caller, query));
        assert!(!text.contains("hidden") && text.contains("open") == has_open, "{text}");
    }
}

#[test]
fn grant_covers_every_spelling_of_a_service() {
    let mut cluster = Cluster::with_consul_api();
    cluster.allow(&host(1, "service:DB:write"), &agent("DB", "other", "", vec![]));
    let caller = host(1, "service:d*:write");
    assert_eq!(cluster.entries(&caller, "db").len(), 1);
    cluster.allow(&caller, &Mutation::AgentDeregisterService("other".into()));
}

#[test]
fn index_does_not_reveal_a_node_without_a_grant() {
    let mut cluster = Cluster::with_consul_api();
    let index = |cluster: &Cluster, name: &str| {
        read(&cluster.state, &host(1, "service:web:read"), &Query::Node(Some(name.into()))).unwrap().0
    };
    cluster.allow(&operator(1), &external_service("ext", "10.9.9.9", "web", "1"));
    cluster.allow(&operator(1), &external_service("other", "10.9.9.8", "db", "1"));
    let visible = index(&cluster, "ext");
    assert_eq!([index(&cluster, "h2"), index(&cluster, "other")], [index(&cluster, "absent"); 2]);
    cluster.allow(&operator(1), &deregister("ext", "1", ""));
    assert!(index(&cluster, "ext") > visible);
}

#[test]
fn check_of_an_untrusted_task_does_not_probe_its_host() {
    let host_mode = || PortConfig { mode: PortMode::Host, ..port(9090, 9090) };
    for (port, has_tenant, engine_network, has_overlay) in [
        (host_mode(), false, None, true),
        (port(9090, 9090), false, Some(EngineNetwork::None), false),
        (host_mode(), true, None, true),
        (port(9090, 9090), true, None, false),
    ] {
        let mut service = service(1, "shop_web", vec![port], &["SERVICE_CHECK_HTTP=/quit"]);
        service.spec.labels.insert(STACK_LABEL.into(), "shop".into());
        let task = Arc::make_mut(&mut service.spec.task);
        task.engine_network = engine_network;
        task.networks.retain(|_| has_overlay);
        let mut writes = new_task(1, 1, 1);
        if let Write::TaskAssign { ports, .. } = &mut writes[1] {
            *ports = service.spec.endpoint.ports_in(PortMode::Host).cloned().collect();
        }
        let mut cluster = Cluster::with_consul_api();
        cluster.write(create_tenant("shop"));
        cluster.write_all([vec![Write::ServiceCreate(Box::new(service))], writes].concat());
        if !has_tenant {
            // The tenant's code keeps running after its removal.
            cluster.write(Write::Tenant(Box::new(Tenant {
                name: "shop".into(),
                version: 1,
                ..Tenant::default()
            })));
        }
        cluster.write_all(vec![task_status(1, TaskState::Running)]);
        assert_eq!(cluster.names(), ["shop_web"]);
        let probes = cluster.state.catalog().checks().filter(|check| check.spec.kind.is_run_by_node());
        let networks: Vec<_> = probes.map(|check| check.network).collect();
        assert_eq!(networks, Vec::from_iter(has_overlay.then_some(Some(NETWORK))));
    }
}
