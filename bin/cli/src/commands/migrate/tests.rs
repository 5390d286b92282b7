use std::collections::BTreeSet;

use proptest::prelude::*;
use serde_json::{Value, json};
use shoal_api_types::v1::{Engine, VolumeMove};

use super::plan::Plan;
use super::standby::{Definition, is_standby, owner, released, replacement};
use super::state::{Cluster, Side, Snapshot, name};
use super::steps::{Guard, Step, steps};
use crate::objects::fixture;
use crate::spec::json::put;

const HOSTS: [&str; 2] = ["h1", "h2"];

fn cluster(side: Side) -> Cluster {
    let node = |host: &str| {
        json!({"ID": format!("{side}-{host}"), "Description": {"Hostname": host}, "Status": {"State": "ready"},
            "Spec": {"Role": "manager", "Availability": "active", "Labels": {}}})
    };
    Cluster { side, own_node: format!("{side}-h1"), nodes: HOSTS.map(node).to_vec(), ..Cluster::default() }
}

/// Returns empty clusters on two hosts that both have a copy of the volume `data`.
fn snapshot(to: Side) -> Snapshot {
    Snapshot {
        source: cluster(to.other()),
        target: cluster(to),
        volumes: vec![fixture(json!({"Name": "data", "Copies": [{"Node": "h1"}, {"Node": "h2"}]}))],
        moves: Vec::new(),
        engines: HOSTS.map(|host| Engine { node: host.into(), ..Engine::default() }).to_vec(),
    }
}

/// Builds the spec of `STACK_NAME`, with additional fields by path.
fn spec(name: &str, fields: &[(&str, Value)]) -> Value {
    let stack = name.split('_').next();
    let mut spec = json!({"Name": name, "Labels": {"com.docker.stack.namespace": stack},
        "Mode": {"Replicated": {"Replicas": 1}}, "TaskTemplate": {"ContainerSpec": {"Image": "app"}}});
    fields.iter().for_each(|(path, value)| put(&mut spec, path, value.clone()));
    spec
}

fn volume(source: &str) -> (&'static str, Value) {
    ("TaskTemplate/ContainerSpec/Mounts", json!([{"Type": "volume", "Source": source, "Target": "/data"}]))
}

fn network(id: &str) -> (&'static str, Value) {
    ("TaskTemplate/Networks", json!([{"Target": id, "Aliases": ["alias"]}]))
}

fn add_network(cluster: &mut Cluster, name: &str, subnet: &str) {
    cluster.networks.push(json!({"Id": format!("id-{name}"), "Name": name, "Driver": "overlay",
        "IPAM": {"Config": [{"Subnet": subnet}]},
        "Options": {"com.docker.network.driver.overlay.vxlanid_list": "4097"}}));
}

/// Adds a service with a running task on `h2`.
fn deploy(cluster: &mut Cluster, spec: Value) {
    let (id, node) = (format!("{}-{}", cluster.side, spec["Name"]), format!("{}-h2", cluster.side));
    cluster.tasks.push(json!({"ServiceID": id, "NodeID": node, "Slot": 1, "DesiredState": "running",
        "Status": {"State": "running", "ContainerStatus": {"ContainerID": "c"}}}));
    cluster.services.push(json!({"ID": id, "Spec": spec}));
}

fn plan(snapshot: &Snapshot) -> Plan {
    Plan::new(snapshot, &[])
}

#[test]
fn secrets_do_not_leave_autolock_silently() {
    for (source, target, problems) in [(true, false, 1), (true, true, 0), (false, false, 0), (false, true, 0)]
    {
        let mut snapshot = snapshot(Side::Shoal);
        let settings = |is_locked| json!({"Spec": {"EncryptionConfig": {"AutoLockManagers": is_locked}}});
        (snapshot.source.settings, snapshot.target.settings) = (settings(source), settings(target));
        assert_eq!(plan(&snapshot).problems().count(), 0, "there is nothing to protect");
        snapshot.source.secrets.push(json!({"ID": "id", "Spec": {"Name": "key"}}));
        assert_eq!(plan(&snapshot).problems().filter(|it| it.contains("autolock")).count(), problems);
    }
}

fn translated(snapshot: &Snapshot) -> Definition {
    let plan = plan(snapshot);
    assert_eq!(plan.problems().next(), None);
    plan.groups[0].starting().next().unwrap().1.clone()
}

#[track_caller]
fn assert_problem(snapshot: &Snapshot, expected: &str) {
    let plan = plan(snapshot);
    assert!(plan.problems().any(|problem| problem.contains(expected)), "expected {expected:?} in:\n{plan}");
}

#[test]
fn standby_form_has_nothing_that_runs_or_conflicts_and_is_reversible() {
    let ports = ("EndpointSpec/Ports", json!([{"PublishedPort": 80}]));
    let constraint = ("TaskTemplate/Placement/Constraints", json!(["node.role==worker"]));
    let spec = spec("shop_db", &[ports, constraint, network("back"), ("Labels/shoal.scale", json!("1-3"))]);
    let definition = Definition { spec, ..Definition::default() };
    let standby = definition.standby("run");
    assert!(is_standby(&standby) && !is_standby(&definition.active("run")));
    assert_eq!(standby["Mode"]["Replicated"]["Replicas"], 0);
    for removed in ["/EndpointSpec", "/TaskTemplate/Networks", "/Labels/shoal.scale"] {
        assert_eq!(standby.pointer(removed), None);
    }
    assert_eq!(Definition::from_standby(&released(&standby)), Some(definition));
}

#[test]
fn stacks_that_share_a_network_or_volume_move_together() {
    let mut snapshot = snapshot(Side::Shoal);
    add_network(&mut snapshot.source, "public", "10.0.1.0/24");
    deploy(&mut snapshot.source, spec("edge_proxy", &[network("id-public")]));
    deploy(&mut snapshot.source, spec("mail_smtp", &[]));
    deploy(&mut snapshot.source, spec("backup_copy", &[volume("data")]));
    deploy(&mut snapshot.source, spec("shop_web", &[network("id-public")]));
    deploy(&mut snapshot.source, spec("shop_db", &[volume("data")]));
    let groups: Vec<String> =
        plan(&snapshot).groups.iter().map(|it| super::plan::join(&it.stacks, " ")).collect();
    assert_eq!(groups, ["backup edge shop", "mail"]);
    let problems =
        |stack: &str| Plan::new(&snapshot, &[stack.to_owned()]).problems().cloned().collect::<String>();
    assert!(problems("shop").contains("(backup edge shop)"));
    assert!(problems("shp").contains("not found"));
    assert_eq!(problems("mail"), "");
}

#[test]
fn identifiers_are_translated_and_assigned_ports_are_kept() {
    let mut snapshot = snapshot(Side::Shoal);
    add_network(&mut snapshot.source, "back", "10.0.1.0/24");
    snapshot.source.secrets.push(json!({"ID": "old", "Spec": {"Name": "key"}}));
    snapshot.target.secrets.push(json!({"ID": "new", "Spec": {"Name": "key"}}));
    let fields = [
        network("id-back"),
        ("TaskTemplate/Placement/Constraints", json!(["node.id == Swarm-h2"])),
        ("TaskTemplate/ContainerSpec/Secrets", json!([{"SecretID": "old", "SecretName": "key"}])),
        ("EndpointSpec/Ports", json!([{"TargetPort": 80}, {"TargetPort": 80, "PublishedPort": 8080}])),
    ];
    deploy(&mut snapshot.source, spec("shop_web", &fields));
    snapshot.source.services[0]["Endpoint"] = json!({"Ports": [
        {"TargetPort": 80, "PublishedPort": 8080}, {"TargetPort": 80, "PublishedPort": 30001}]});
    let spec = translated(&snapshot).spec;
    let task = &spec["TaskTemplate"];
    assert_eq!(task["Networks"], json!([{"Target": "back", "Aliases": ["alias"]}]));
    assert_eq!(task["Placement"]["Constraints"], json!(["node.id == Shoal-h2"]));
    assert_eq!(task["ContainerSpec"]["Secrets"][0]["SecretID"], "new");
    assert_eq!(spec["EndpointSpec"]["Ports"][0]["PublishedPort"], 30001);
    assert!(plan(&snapshot).contents[0].existing.is_some(), "the existing secret must be compared");
}

#[test]
fn only_subnets_that_the_user_chose_are_kept() {
    let pools = |subnet: &str, is_requested: bool| {
        let mut snapshot = snapshot(Side::Shoal);
        add_network(&mut snapshot.source, "back", subnet);
        deploy(&mut snapshot.source, spec("shop_web", &[network("id-back")]));
        let configs = if is_requested { json!([{"Subnet": subnet}]) } else { Value::Null };
        snapshot.source.tasks[0]["NetworksAttachments"] =
            json!([{"Network": {"ID": "id-back", "Spec": {"IPAMOptions": {"Configs": configs}}}}]);
        let request = &translated(&snapshot).facts.networks["back"];
        assert_eq!(request["Options"], json!({}));
        request["IPAM"]["Config"].as_array().map_or(0, Vec::len)
    };
    assert_eq!(
        [pools("10.0.1.0/24", false), pools("10.0.1.0/24", true), pools("172.30.0.0/24", false)],
        [0, 1, 1]
    );
}

#[test]
fn subnet_returns_to_swarm_unless_shoal_is_known_to_have_chosen_it() {
    let back = |recorded: Option<Value>| {
        let mut snapshot = snapshot(Side::Swarm);
        snapshot.source.settings = json!({"DefaultAddrPool": ["10.128.0.0/9"], "SubnetSize": 20});
        add_network(&mut snapshot.source, "back", "10.200.0.0/20");
        deploy(&mut snapshot.source, spec("shop_web", &[network("id-back")]));
        if let Some(pools) = recorded {
            let mut definition = Definition { spec: spec("shop_web", &[]), ..Definition::default() };
            definition.facts.networks.insert("back".into(), json!({"IPAM": {"Config": pools}}));
            snapshot.target.services.push(json!({"ID": "s", "Spec": definition.standby("run")}));
        }
        snapshot
    };
    let is_kept =
        |recorded| translated(&back(recorded)).facts.networks["back"]["IPAM"]["Config"][0].is_object();
    assert!(is_kept(None) && is_kept(Some(json!([{"Subnet": "10.200.0.0/20"}]))));
    assert!(!is_kept(Some(Value::Null)));

    let mut overlapping = back(None);
    add_network(&mut overlapping.target, "other", "10.200.1.0/24");
    assert_problem(&overlapping, "overlaps network other");
}

#[test]
fn local_network_of_the_same_name_is_an_incompatibility() {
    let mut snapshot = snapshot(Side::Shoal);
    add_network(&mut snapshot.source, "back", "10.0.1.0/24");
    deploy(&mut snapshot.source, spec("shop_web", &[network("id-back")]));
    snapshot.engines[0].local_networks.push("back".into());
    assert_problem(&snapshot, "host h1 has a local network named back");
}

#[test]
fn standalone_container_on_a_moving_network_is_named() {
    let mut snapshot = snapshot(Side::Shoal);
    add_network(&mut snapshot.source, "back", "10.0.1.0/24");
    deploy(&mut snapshot.source, spec("shop_web", &[network("id-back")]));
    snapshot.engines[0].standalone_containers.push(fixture(json!({"Name": "psql", "Networks": ["back"]})));
    assert_problem(&snapshot, "standalone containers on host h1 (psql)");
}

#[test]
fn only_host_conflicts_of_a_diagnosis_are_warnings() {
    let finding =
        |check, status| json!({"Check": check, "Status": status, "Message": check, "Remedy": "Fix"});
    let findings = [finding("firewall", "warning"), finding("mtu", "ok"), finding("backups", "error")];
    let mut plan = plan(&snapshot(Side::Shoal));
    plan.findings.add_host_conflicts(&fixture(json!({"Nodes": [{"Name": "h2", "Findings": findings}]})));
    assert_eq!(plan.findings.warnings, ["host h2: firewall. Fix"]);
}

#[test]
fn finished_job_moves_there_and_back_without_running() {
    let original = spec("shop_init", &[("Mode", json!({"ReplicatedJob": {}}))]);
    let mut job = original.clone();
    for to in [Side::Shoal, Side::Swarm] {
        let mut snapshot = snapshot(to);
        snapshot.source.services.push(json!({"ID": "job", "Spec": job}));
        job = released(&translated(&snapshot).active("run"));
        assert_eq!(job["TaskTemplate"]["Placement"]["Constraints"], json!(["node.id==migrated"]));
        assert_eq!(job["Labels"], original["Labels"]);
    }
}

#[test]
fn volume_is_pinned_to_the_host_of_its_task_despite_stale_pins() {
    let mut snapshot = snapshot(Side::Shoal);
    deploy(&mut snapshot.source, spec("shop_db", &[volume("data")]));
    snapshot.volumes[0].pins = fixture(json!([{"Service": "shop_db", "Node": "h1"}]));
    let pins = &plan(&snapshot).groups[0].pins;
    assert_eq!(
        (pins[0].path.as_str(), &pins[0].body),
        ("/shoal/v1/volumes/data/pin", &json!({"Node": "Shoal-h2"}))
    );
}

#[test]
fn service_returns_to_swarm_on_the_current_host_of_its_volume() {
    let mut back = snapshot(Side::Swarm);
    let original = spec("shop_db", &[volume("data")]);
    deploy(&mut back.source, original.clone());
    back.volumes[0].pins =
        fixture(json!([{"Service": "", "Node": "h2"}, {"Service": "shop_db", "Node": "h1"}]));
    let in_swarm = translated(&back).spec;
    assert_eq!(in_swarm["TaskTemplate"]["Placement"]["Constraints"], json!(["node.hostname==h1"]));

    // The constraint would keep the volume from moving in Shoal.
    let mut again = snapshot(Side::Shoal);
    deploy(&mut again.source, in_swarm);
    let in_shoal = translated(&again).spec;
    assert_eq!(in_shoal.pointer("/TaskTemplate/Placement/Constraints"), None);
    assert_eq!(in_shoal["Labels"], original["Labels"]);
}

#[test]
fn risks_to_data_are_incompatibilities() {
    let with = |fields: &[(&str, Value)], change: &dyn Fn(&mut Snapshot), expected: &str| {
        let mut snapshot = snapshot(Side::Shoal);
        deploy(&mut snapshot.source, spec("shop_db", fields));
        change(&mut snapshot);
        assert_problem(&snapshot, expected);
    };
    let data = [volume("data")];
    with(&data, &|it| it.source.nodes[1]["Status"]["State"] = "down".into(), "may be writing");
    with(&data, &|it| it.engines[1].error = "timeout".into(), "may be writing");
    with(&data, &|it| it.target.nodes[1]["Spec"]["Availability"] = "drain".into(), "not a ready and active");
    with(&data, &|it| it.volumes[0].copies.truncate(1), "does not report it");
    with(&data, &|it| it.source.tasks.clear(), "which copy is current");
    with(&data, &|it| deploy(&mut it.target, spec("other_db", &data)), "already used by service other_db");
    let moving =
        VolumeMove { volumes: vec!["data".into()], state: "copying".into(), ..VolumeMove::default() };
    with(&data, &|it| it.moves.push(moving.clone()), "is being moved");
    with(&[], &|it| deploy(&mut it.target, spec("shop_db", &[])), "runs in both clusters");
    with(&[volume("data-{{.Task.Slot}}")], &|it| it.source.tasks[0]["Slot"] = 2.into(), "gaps");
    with(&[volume("data-{{.Node.ID}}")], &|_| {}, "contains an ID");
    with(&[("Mode", json!({"ReplicatedJob": {}}))], &|_| {}, "has not finished");
}

#[test]
fn templated_secret_and_different_config_are_incompatibilities() {
    let mut snapshot = snapshot(Side::Shoal);
    snapshot
        .source
        .secrets
        .push(json!({"ID": "s", "Spec": {"Name": "key", "Templating": {"Name": "golang"}}}));
    snapshot.source.configs.push(json!({"ID": "c", "Spec": {"Name": "conf", "Data": "YQ=="}}));
    snapshot.target.configs.push(json!({"ID": "d", "Spec": {"Name": "conf", "Data": "Yg=="}}));
    let fields = [
        ("TaskTemplate/ContainerSpec/Secrets", json!([{"SecretID": "s"}])),
        ("TaskTemplate/ContainerSpec/Configs", json!([{"ConfigID": "c"}])),
    ];
    deploy(&mut snapshot.source, spec("shop_web", &fields));
    assert_problem(&snapshot, "secret key has a template");
    assert_problem(&snapshot, "config conf exists in Shoal with other data");
}

#[test]
fn service_removed_after_its_migration_is_not_recreated() {
    let mut snapshot = snapshot(Side::Shoal);
    let standby = Definition { spec: spec("shop_web", &[]), ..Definition::default() }.standby("run");
    snapshot.source.services.push(json!({"ID": "s", "Spec": standby}));
    assert!(plan(&snapshot).is_empty());
}

#[test]
fn deprecated_networks_are_removed_in_two_updates() {
    let current = spec("shop_web", &[("Networks", json!([{"Target": "back"}]))]);
    let standby = Definition { spec: spec("shop_web", &[]), ..Definition::default() }.standby("run");
    let first = replacement(&current, &standby);
    assert_eq!(first["TaskTemplate"]["Networks"], current["Networks"]);
    assert_eq!(released(&first).pointer("/TaskTemplate/Networks"), None);
}

#[test]
fn service_started_by_an_interrupted_run_is_awaited() {
    let definition = Definition { spec: spec("shop_web", &[]), ..Definition::default() };
    let mut snapshot = snapshot(Side::Shoal);
    snapshot.source.services.push(json!({"ID": "s", "Spec": released(&definition.standby("run"))}));
    deploy(&mut snapshot.target, definition.active("run"));
    assert!(plan(&snapshot).unconfirmed.contains_key("shop_web"));
    snapshot.target.services[0]["Spec"] = released(&definition.active("run"));
    assert!(plan(&snapshot).unconfirmed.is_empty());
}

/// Two clusters whose containers stop only when the schedule says so.
struct Model {
    swarm: Cluster,
    shoal: Cluster,
    containers: BTreeSet<(Side, String)>,
}

/// The remaining steps of a run, in reverse order.
struct ModelRun {
    id: String,
    steps: Vec<Step>,
    /// The containers that the run waits for.
    awaited: Vec<(Side, String)>,
}

impl Model {
    const SERVICES: [&str; 2] = ["shop_backup", "shop_db"];

    fn new() -> Self {
        let mut swarm = cluster(Side::Swarm);
        Self::SERVICES.iter().for_each(|name| deploy(&mut swarm, spec(name, &[volume("data")])));
        swarm.tasks.clear();
        let containers = Self::SERVICES.iter().map(|name| (Side::Swarm, (*name).to_owned())).collect();
        Self { swarm, shoal: cluster(Side::Shoal), containers }
    }

    fn cluster(&mut self, side: Side) -> &mut Cluster {
        if side == Side::Swarm { &mut self.swarm } else { &mut self.shoal }
    }

    fn spec(&mut self, side: Side, service: &str) -> Option<Value> {
        self.cluster(side).service(service).map(|service| service["Spec"].clone())
    }

    fn begin(&mut self, to: Side, id: String) -> ModelRun {
        let (source, target) = (self.cluster(to.other()).clone(), self.cluster(to).clone());
        let plan = plan(&Snapshot { source, target, volumes: Vec::new(), ..snapshot(to) });
        assert_eq!(plan.problems().next(), None);
        let (mut all, mut awaited) = (Vec::new(), Vec::new());
        if let Some(group) = plan.groups.first() {
            all = steps(group, to, &id);
            awaited.extend(group.members.iter().map(|it| (to.other(), it.name().to_owned())));
            awaited.extend(group.starting().map(|(it, _)| (to, it.name().to_owned())));
        }
        all.reverse();
        ModelRun { id, steps: all, awaited }
    }

    fn write(&mut self, side: Side, service: &str, spec: &Value) {
        let services = &mut self.cluster(side).services;
        services.retain(|it| name(it) != service);
        services.push(json!({"ID": service, "Spec": spec}));
        if !is_standby(spec) {
            self.containers.insert((side, service.to_owned()));
        }
        let sides: BTreeSet<Side> = self.containers.iter().map(|(side, _)| *side).collect();
        assert!(sides.len() <= 1, "both clusters write to the volume: {:?}", self.containers);
    }

    fn advance(&mut self, run: &mut ModelRun) {
        match run.steps.pop() {
            Some(Step::Write { side, name, guard, spec }) => {
                if Guard::admits(&guard, self.spec(side, &name).as_ref(), &run.id) {
                    self.write(side, &name, &spec);
                } else {
                    run.steps.clear();
                }
            }
            Some(Step::Release { side, name }) => {
                if let Some(spec) = self.spec(side, &name).filter(|spec| owner(spec) == Some(&run.id)) {
                    self.write(side, &name, &released(&spec));
                }
            }
            Some(Step::AwaitStop) if run.awaited.iter().any(|it| self.containers.contains(it)) => {
                run.steps.push(Step::AwaitStop);
            }
            _ => {}
        }
    }

    fn stop_containers(&mut self) {
        for (side, service) in self.containers.clone() {
            if self.spec(side, &service).is_some_and(|spec| is_standby(&spec)) {
                self.containers.remove(&(side, service));
            }
        }
    }
}

proptest! {
    /// Runs in both directions start, advance and are abandoned in any order. A final run must then
    /// bring every service to its target, unchanged.
    #[test]
    fn interleaved_and_interrupted_runs_never_start_both_sides(
        schedule in prop::collection::vec((0..3usize, 0..8u8, 1..6usize), 0..80),
        ends_in_shoal: bool,
    ) {
        let mut model = Model::new();
        let mut runs: Vec<ModelRun> = (0..3).map(|it| model.begin(Side::Shoal, format!("first{it}"))).collect();
        for (time, (slot, action, count)) in schedule.into_iter().enumerate() {
            match action {
                0 => runs[slot] = model.begin(Side::Shoal, time.to_string()),
                1 => runs[slot] = model.begin(Side::Swarm, time.to_string()),
                2 | 3 => model.stop_containers(),
                _ => (0..count).for_each(|_| model.advance(&mut runs[slot])),
            }
        }
        let to = if ends_in_shoal { Side::Shoal } else { Side::Swarm };
        let mut last = model.begin(to, "last".into());
        for _ in 0..last.steps.len() {
            model.stop_containers();
            model.advance(&mut last);
        }
        prop_assert!(last.steps.is_empty());
        for service in Model::SERVICES {
            let (found, original) = (released(&model.spec(to, service).unwrap()), spec(service, &[volume("data")]));
            prop_assert!(model.containers.contains(&(to, service.to_owned())));
            for field in ["/Labels", "/Mode", "/TaskTemplate/ContainerSpec", "/TaskTemplate/Placement/Constraints"] {
                prop_assert_eq!(found.pointer(field), original.pointer(field));
            }
        }
    }
}
