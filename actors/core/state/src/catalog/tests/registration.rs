use Health::{Critical, Passing, Warning};

use super::*;

#[test]
fn agent_check_starts_critical_and_survives_another_registration() {
    let (mut cluster, caller) = (Cluster::with_consul_api(), host(1, "service:db:write"));
    let register = agent("db", "", "", vec![ttl()]);
    cluster.allow(&caller, &register);
    assert_eq!(cluster.health("db"), [Critical]);
    cluster.allow(&caller, &update("service:db", Warning));
    for repeated in [register, update("service:db", Warning)] {
        assert_eq!(plan(&cluster.state, &caller, &repeated), Ok(Vec::new()));
    }
    assert_eq!(cluster.health("db"), [Warning]);
    cluster.allow(&caller, &Mutation::AgentDeregisterService("db".into()));
    assert_eq!(cluster.state.catalog().counts(), (3, 0, 3));
    assert!(matches!(
        cluster.request(&caller, &update("service:db", Passing)),
        Err(RequestError::NotFound(_))
    ));
}

#[test]
fn replacing_checks_keeps_maintenance_mode() {
    let (mut cluster, caller) = (Cluster::with_consul_api(), host(1, "service:db:write"));
    cluster.allow(&caller, &agent("db", "", "", vec![ttl(), ttl()]));
    cluster.allow(&caller, &maintenance(Some("db"), true));
    cluster.allow(&caller, &agent("db", "", "", vec![]));
    assert!(cluster.state.catalog().check("h1", "service:db:2").is_some());
    let bare = registration(Some(definition("db", "", "")), Vec::new());
    cluster.allow(&caller, &Mutation::AgentRegister(Registration { replace_checks: true, ..bare }));
    assert_eq!(cluster.health("db"), [Critical]);
    cluster.allow(&caller, &maintenance(Some("db"), false));
    assert_eq!(cluster.health("db"), [Passing]);
}

#[test]
fn catalog_checks_are_never_run() {
    let mut cluster = Cluster::with_consul_api();
    let check = CheckSpec { name: "probe".into(), kind: http("http://10.9.9.9/"), ..CheckSpec::default() };
    cluster.allow(&operator(1), &external("h1", "", registration(None, vec![check])));
    assert_eq!(cluster.state.catalog().check("h1", "probe").unwrap().spec.kind, CheckKind::Passive);
}

#[test]
fn deregistering_an_external_node_removes_its_entries_and_is_idempotent() {
    let mut cluster = Cluster::with_consul_api();
    cluster.allow(&operator(1), &external_service("Ext", "example.com", "db", ""));
    assert_eq!(cluster.health("db"), [Passing]);
    for mutation in [deregister("ext", "none", ""), deregister("ext", "", ""), deregister("ext", "", "")] {
        cluster.allow(&operator(2), &mutation);
    }
    assert_eq!(cluster.state.catalog().counts(), (3, 0, 3));
}

#[test]
fn invalid_registrations_name_the_field() {
    let with = |change: fn(&mut ServiceDefinition)| {
        let mut service = definition("db", "", "");
        change(&mut service);
        Mutation::AgentRegister(registration(Some(service), Vec::new()))
    };
    let reserved = CheckSpec { id: NODE_MAINTENANCE.into(), kind: ttl(), ..CheckSpec::default() };
    let second = std::time::Duration::from_secs(1);
    let tcp = CheckKind::Tcp { address: "db".into(), interval: second, timeout: second };
    for (mutation, field) in [
        (agent("", "", "", vec![]), "service name"),
        (agent("db", "", "0.0.0.0", vec![]), "Address"),
        (agent("db", "", "a/b", vec![]), "Address"),
        (agent("db", "", "", vec![http("file:///etc/passwd")]), "HTTP"),
        (agent("db", "", "", vec![tcp]), "TCP"),
        (agent("db", "", "", vec![CheckKind::Ttl(Default::default())]), "TTL"),
        (agent("db", "", "", vec![ttl(); 33]), "Checks"),
        (Mutation::AgentRegister(registration(None, vec![reserved])), "CheckID"),
        (with(|it| it.tags = vec!["x".repeat(1000); 20]), "Tags"),
        (with(|it| it.meta = [("a b".into(), String::new())].into()), "Meta"),
        (with(|it| it.meta = [("failover".into(), "a.b".into())].into()), "Meta.failover"),
        (external_service("", "10.0.0.1", "db", ""), "Node"),
        (external_service("ext", "", "db", ""), "Address"),
    ] {
        let error = plan(&Cluster::with_consul_api().state, &operator(1), &mutation).unwrap_err();
        assert!(
            matches!(&error, RequestError::Invalid(it) if it.starts_with(&format!("invalid {field}"))),
            "{error}"
        );
    }
}

#[test]
fn full_catalog_rejects_only_growth() {
    let mut catalog = Catalog::default();
    let put = |number: u32| {
        let node =
            CatalogNode { name: number.to_string(), address: "x".repeat(1 << 20), ..Default::default() };
        CatalogWrite::PutNode(Box::new(node))
    };
    (0..63).for_each(|number| catalog.apply(put(number)).unwrap());
    assert_eq!(catalog.clone().apply(put(63)), Err(CatalogError::Full));
    catalog.apply(put(0)).unwrap();
    catalog.apply(CatalogWrite::RemoveNode("0".into())).unwrap();
    catalog.apply(put(63)).unwrap();
}

/// Search nodes register their transport port under the name of their published HTTP port.
#[test]
fn container_registers_an_external_node_that_ends_with_it() {
    let mut cluster = Cluster::with_consul_api();
    for id in [1, 2, 3] {
        cluster.write_all(new_container(id, id, "search", vec![port(0, 9200)], &[]));
        let (caller, address) = cluster.inside(id, "service:search:write");
        cluster.allow(&caller, &external_service(&format!("es{id}"), &address, "search", ""));
    }
    assert_eq!(cluster.health("search"), [Passing; 6]);
    cluster.write_all(vec![node_status(1, NodeState::Down)]);
    assert_eq!(cluster.health("search")[..3], [Critical, Passing, Passing]);
    cluster.write_all(vec![container_write(1, ContainerChange::Reschedule(String::new()))]);
    cluster.write_all(vec![container_state(2, ContainerState::Exited)]);
    assert_eq!((cluster.health("search"), cluster.state.catalog().nodes().len()), (vec![Passing; 2], 4));
    // A restarted container can register before its node has reported the start.
    let (caller, address) = cluster.inside(2, "service:search:write");
    cluster.allow(&caller, &external_service("es2", &address, "search", ""));
    cluster.write_all(vec![container_state(2, ContainerState::Running)]);
    assert_eq!(cluster.health("search"), [Passing; 4]);
    cluster.allow(&caller, &deregister("es2", "", ""));
    assert_eq!(cluster.state.catalog().node("es2"), None);
}

#[test]
fn containers_that_share_an_external_node_keep_their_addresses() {
    let mut cluster = Cluster::with_consul_api();
    let addresses = [1, 2].map(|id| {
        cluster.write_all(new_container(id, id, "search", vec![], &[]));
        let (caller, address) = cluster.inside(id, "service:search:write");
        cluster.allow(&caller, &external_service("shared", &address, "search", &id.to_string()));
        address
    });
    let entries = cluster.state.catalog().entries("search");
    assert_eq!([&entries[0].node.address, &entries[1].instance.service.address], addresses.each_ref());
}

/// Patroni registers its scope with a role tag, often before the task is reported as running.
#[test]
fn task_registers_under_the_name_of_its_own_service() {
    let mut cluster = Cluster::with_consul_api();
    cluster.deploy(service(1, "pg", vec![port(5432, 5432)], &[]));
    cluster.write_all(new_task(2, 1, 2));
    let (caller, address) = cluster.inside(2, "service:pg:write");
    cluster.allow(
        &caller,
        &agent("pg", "pg/two", &address, vec![http(&format!("http://{address}:8008/primary"))]),
    );
    cluster.allow(&runner(2), &update("service:pg/two", Passing));
    assert_eq!(cluster.health("pg"), [Passing; 2]);
    cluster.write_all(vec![task_status(2, TaskState::Failed)]);
    assert_eq!(cluster.health("pg"), [Passing]);
}

#[test]
fn registration_of_a_container_that_ends_before_the_commit_is_dropped() {
    let mut cluster = Cluster::with_consul_api();
    cluster.deploy(service(1, "app", vec![], &[]));
    let (caller, address) = cluster.inside(1, "service:app:write");
    let writes = plan(&cluster.state, &caller, &external_service("ext", &address, "app", "")).unwrap();
    cluster.write_all(vec![task_status(1, TaskState::Failed)]);
    cluster.write_all(writes);
    assert_eq!(cluster.state.catalog().counts(), (3, 0, 3));
}
