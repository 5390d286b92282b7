use std::collections::BTreeMap;
use std::time::Duration;

use proptest::prelude::*;
use shoal_model::labels::{BALANCE, ServiceSettings, bind_address};
use shoal_model::*;
use shoal_state::releases::ReleaseWrite;
use shoal_state::store::{Command, Write};
use shoal_state::testkit::{self, Cluster, check};

use super::*;

fn ids(numbers: &[u128]) -> Vec<TaskId> {
    numbers.iter().map(|number| TaskId::from_u128(*number)).collect()
}

fn backend(task: u128, node: u128) -> Backend {
    Backend {
        task: TaskId::from_u128(task),
        node: NodeId::from_u128(node),
        addr: String::new(),
        slot: Slot::Replica(task as u64),
        addresses: Vec::new(),
        reach: Reach::Up,
    }
}

fn service(id: u128, published: u16) -> Service {
    let mut service = testkit::service(id, &format!("s{id}"));
    if published != 0 {
        let port = PortConfig { target_port: 80, published_port: published, ..PortConfig::default() };
        service.spec.endpoint.ports.push(port);
    }
    service
}

fn task(id: u128, service: u128, node: u128, state: TaskState) -> Task {
    let status = TaskStatus { state, ..TaskStatus::default() };
    Task { node_id: Some(NodeId::from_u128(node)), status, ..(*testkit::task(id, service)).clone() }
}

/// A cluster and a route table that is updated only from its events.
struct Followed {
    cluster: Cluster,
    table: RouteTable,
}

impl Followed {
    fn new() -> Self {
        let mut followed = Self { cluster: Cluster::at(Timestamp(0)), table: RouteTable::default() };
        for id in 1..=3 {
            let status = NodeStatus { state: NodeState::Ready, ..NodeStatus::default() };
            let node = Node { id: NodeId::from_u128(id), status, ..Node::default() };
            followed.write(vec![Write::NodeCreate(Box::new(node))]);
        }
        let spec = NetworkSpec { name: "back".into(), attachable: true, ..NetworkSpec::default() };
        let network = Network { id: NetworkId::from_u128(5), spec, ..Network::default() };
        followed.write(vec![Write::NetworkCreate(Box::new(network))]);
        followed
    }

    fn write(&mut self, writes: Vec<Write>) -> Vec<Routes> {
        let command = Command { writes, ..Command::default() };
        let applied = self.cluster.apply(command).unwrap_or_default();
        let mut dirty = DirtyRoutes::new();
        for event in &applied.events {
            self.table.touch(&self.cluster.state, event.object, event.kind, &mut dirty);
        }
        self.table.renew(&self.cluster.state, &dirty)
    }

    fn backends(&self) -> Vec<TaskId> {
        self.table.routes().flat_map(|route| route.backends.iter().map(|backend| backend.task)).collect()
    }

    /// Returns the only route, after checking that it equals a rebuilt one.
    fn route(&self) -> &Route {
        assert_eq!(self.table.complete(), RouteTable::new(&self.cluster.state).complete());
        self.table.routes().next().unwrap()
    }

    fn reach(&self, task: u128) -> Option<Reach> {
        self.route().task(TaskId::from_u128(task)).map(|task| task.reach)
    }
}

#[test]
fn task_receives_traffic_from_running_until_shutdown() {
    let mut followed = Followed::new();
    followed.write(vec![Write::ServiceCreate(Box::new(service(1, 80)))]);
    let id = TaskId::from_u128(7);
    let status = |state| Write::TaskStatus(id, TaskStatus { state, ..TaskStatus::default() });
    followed.write(vec![Write::TaskCreate(task(7, 1, 1, TaskState::Assigned).into())]);
    assert!(followed.write(vec![status(TaskState::Starting)]).is_empty());
    assert!(!followed.write(vec![status(TaskState::Running)]).is_empty());
    assert_eq!(followed.backends(), ids(&[7]));
    assert!(!followed.write(vec![Write::TaskDesired(id, TaskState::Shutdown)]).is_empty());
    assert_eq!(followed.backends(), ids(&[]));
    assert_eq!(followed.reach(7), Some(Reach::Up), "open connections should still reach the task");
    followed.write(vec![status(TaskState::Shutdown)]);
    assert_eq!(followed.reach(7), None);
}

#[test]
fn service_that_its_stack_declares_has_a_route_before_and_after_its_life() {
    let mut followed = Followed::new();
    let mut db = service(1, 0);
    db.spec.labels.insert(labels::STACK_LABEL.into(), "shop".into());
    let network = NetworkAttachment {
        network: NetworkId::from_u128(5),
        aliases: vec!["db".into()],
        ..testkit::catalog::overlay().remove(0)
    };
    std::sync::Arc::make_mut(&mut db.spec.task).networks.push(network);

    let mut other = service(2, 0);
    other.spec.labels.clone_from(&db.spec.labels);
    followed.write(vec![Write::ServiceCreate(Box::new(other))]);

    let services = vec![release::ReleaseService::new("db", db.id, db.spec.clone())];
    let release = release::Release::new(ReleaseId::from_u128(1), "shop", Author::Cluster, services);
    followed.write(vec![ReleaseWrite::Submit(release).into()]);
    assert!(followed.route().is_vacant());
    assert_eq!(followed.route().networks[0].aliases, ["db"]);

    followed.write(vec![Write::ServiceCreate(Box::new(db.clone()))]);
    followed.write(vec![Write::ServiceRemove(db.id)]);
    assert_eq!(followed.route().stack.as_deref(), Some("shop"));

    followed.write(vec![ReleaseWrite::RemoveAll { stack: "shop".into() }.into()]);
    assert_eq!(followed.table.routes().count(), 0);
}

fn node_status(node: u128, state: NodeState, condition: Option<NodeCondition>) -> Write {
    let status = NodeStatus { state, conditions: condition.into_iter().collect(), ..NodeStatus::default() };
    Write::NodeStatus(NodeId::from_u128(node), status)
}

fn task_status(task: u128, state: TaskState) -> Write {
    Write::TaskStatus(TaskId::from_u128(task), TaskStatus { state, ..TaskStatus::default() })
}

fn stop(task: u128) -> Write {
    Write::TaskDesired(TaskId::from_u128(task), TaskState::Shutdown)
}

fn update(service: u128, state: UpdateState) -> Write {
    Write::ServiceUpdate(ServiceId::from_u128(service), Some(UpdateStatus::new(state, Timestamp(0))))
}

/// Returns a write that creates a task without a node.
fn pending(id: u128, service: u128) -> Write {
    Write::TaskCreate(Task { node_id: None, ..task(id, service, 1, TaskState::Pending) }.into())
}

/// Returns a cluster in which service 1 has the running task 7 on node 1.
fn single_replica() -> Followed {
    let mut followed = Followed::new();
    followed.write(vec![
        Write::ServiceCreate(Box::new(service(1, 80))),
        Write::TaskCreate(task(7, 1, 1, TaskState::Running).into()),
    ]);
    followed
}

#[test]
fn reach_follows_the_node_and_the_desired_state() {
    let mut followed = single_replica();
    for (write, reach, is_backend) in [
        (node_status(1, NodeState::Ready, Some(NodeCondition::EngineHung)), Reach::Impaired, true),
        (node_status(1, NodeState::Ready, None), Reach::Up, true),
        (node_status(1, NodeState::Ready, Some(NodeCondition::EngineDown)), Reach::Impaired, true),
        (node_status(1, NodeState::Down, Some(NodeCondition::EngineDown)), Reach::Down, false),
        (stop(7), Reach::Abandoned, false),
        (node_status(1, NodeState::Ready, None), Reach::Up, false),
    ] {
        followed.write(vec![write]);
        assert_eq!((followed.reach(7), followed.backends() == ids(&[7])), (Some(reach), is_backend));
    }
}

/// Applies each write to [`single_replica`], and checks whether the service is then being replaced.
fn assert_replacing(steps: Vec<(Write, bool)>) {
    let mut followed = single_replica();
    for (step, (write, expected)) in steps.into_iter().enumerate() {
        followed.write(vec![write]);
        assert_eq!(followed.route().options.is_replacing, expected, "step {step}");
    }
}

#[test]
fn service_is_replacing_from_the_stop_of_its_last_task_until_the_next_one_runs() {
    assert_replacing(vec![
        (update(1, UpdateState::Updating), false),
        (Write::TaskCreate(task(8, 1, 2, TaskState::Assigned).into()), false),
        (stop(7), true),
        (task_status(7, TaskState::Shutdown), true),
        (task_status(8, TaskState::Running), false),
    ]);
}

#[test]
fn service_is_not_replacing_if_clients_could_wait_in_vain() {
    let replacement = || pending(8, 1);
    assert_replacing(vec![(task_status(7, TaskState::Failed), false), (replacement(), false)]);
    assert_replacing(vec![
        (stop(7), false),
        (replacement(), true),
        (task_status(7, TaskState::Shutdown), false),
    ]);
    assert_replacing(vec![
        (stop(7), false),
        (replacement(), true),
        (node_status(1, NodeState::Down, None), false),
    ]);
    assert_replacing(vec![(stop(7), false), (replacement(), true), (stop(8), false)]);
    assert_replacing(vec![
        (task_status(7, TaskState::Shutdown), false),
        (update(1, UpdateState::Updating), false),
        (replacement(), true),
        (update(1, UpdateState::Completed), false),
    ]);
}

#[test]
fn removal_of_an_unassigned_replacement_ends_the_wait() {
    let remove = Write::TaskRemove(TaskId::from_u128(8));
    assert_replacing(vec![(stop(7), false), (pending(8, 1), true), (remove, false)]);
}

/// Returns a write that sets a rollout whose old revision covers spec versions up to `last`.
fn rollout(service: u128, last: u64, stage: RolloutStage) -> Write {
    let rollout = Rollout { old_from: 0, old_until: last + 1, revision: last + 1, stage };
    Write::Rollout(ServiceId::from_u128(service), Some(rollout))
}

#[test]
fn blue_green_switch_is_sent_in_one_route_update() {
    let mut followed = Followed::new();
    let of_version = |id, spec_version| {
        Write::TaskCreate(Task { spec_version, ..task(id, 1, 1, TaskState::Running) }.into())
    };
    followed.write(vec![
        Write::ServiceCreate(Box::new(service(1, 80))),
        rollout(1, 1, RolloutStage::BlueLive { promoted: false }),
        of_version(7, 1),
        of_version(8, 1),
        of_version(9, 2),
        of_version(10, 3),
    ]);
    assert_eq!(followed.backends(), ids(&[7, 8]));
    let green = RolloutStage::GreenLive { since: Timestamp(0) };
    assert_eq!(followed.write(vec![rollout(1, 1, green)]).len(), 1);
    assert_eq!(followed.backends(), ids(&[9, 10]));
    followed.write(vec![rollout(1, 1, RolloutStage::Canary { promoted: 0 })]);
    assert_eq!(followed.backends(), ids(&[7, 8, 9, 10]));
}

#[test]
fn unhealthy_running_task_receives_no_traffic() {
    let mut followed = Followed::new();
    followed.write(vec![
        Write::ServiceCreate(Box::new(service(1, 80))),
        Write::TaskCreate(task(7, 1, 1, TaskState::Running).into()),
        Write::TaskCreate(task(8, 1, 2, TaskState::Running).into()),
    ]);
    let state = TaskState::Running;
    let container = Some(ContainerStatus { fault: ContainerFault::Unhealthy, ..ContainerStatus::default() });
    let unhealthy = TaskStatus { state, container, ..TaskStatus::default() };
    assert!(!followed.write(vec![Write::TaskStatus(TaskId::from_u128(7), unhealthy)]).is_empty());
    assert_eq!(followed.backends(), ids(&[8]));
}

#[test]
fn node_loss_removes_backends_and_service_removal_removes_route() {
    let mut followed = Followed::new();
    followed.write(vec![
        Write::ServiceCreate(Box::new(service(1, 80))),
        Write::TaskCreate(task(7, 1, 1, TaskState::Running).into()),
        Write::TaskCreate(task(8, 1, 2, TaskState::Running).into()),
    ]);
    assert_eq!(followed.backends(), ids(&[7, 8]));
    let down = NodeStatus { state: NodeState::Down, ..NodeStatus::default() };
    followed.write(vec![Write::NodeStatus(NodeId::from_u128(1), down)]);
    assert_eq!(followed.backends(), ids(&[8]));
    let gone = followed.write(vec![Write::ServiceRemove(ServiceId::from_u128(1))]);
    assert_eq!(
        gone,
        [Routes::Changed { changed: vec![], removed: vec![RouteOwner::Service(ServiceId::from_u128(1))] }]
    );
}

#[test]
fn running_task_receives_no_traffic_while_its_node_is_down() {
    let mut followed = Followed::new();
    followed.write(vec![
        Write::ServiceCreate(Box::new(service(1, 80))),
        Write::TaskCreate(task(7, 1, 1, TaskState::Running).into()),
    ]);
    for (state, expected) in [(NodeState::Down, ids(&[])), (NodeState::Ready, ids(&[7]))] {
        let status = NodeStatus { state, ..NodeStatus::default() };
        assert_eq!(followed.write(vec![Write::NodeStatus(NodeId::from_u128(1), status)]).len(), 1);
        assert_eq!(followed.backends(), expected);
        assert_eq!(followed.table.complete(), RouteTable::new(&followed.cluster.state).complete());
    }
}

#[test]
fn service_without_ingress_port_or_network_has_no_route() {
    let mut followed = Followed::new();
    let mut hosts = service(1, 80);
    hosts.spec.endpoint.ports[0].mode = PortMode::Host;
    let writes = vec![Write::ServiceCreate(Box::new(hosts)), Write::ServiceCreate(Box::new(service(2, 0)))];
    assert_eq!(followed.write(writes), []);
    assert_eq!(followed.write(vec![Write::TaskCreate(task(7, 1, 1, TaskState::Running).into())]), []);
}

#[test]
fn backend_selection_follows_load_balancing_mode() {
    let mut followed = Followed::new();
    followed.write(vec![Write::ServiceCreate(Box::new(service(1, 80)))]);
    let empty = Route::clone(followed.table.routes().next().unwrap());
    assert_eq!(choose(&empty, |_| Load::default(), NodeId::from_u128(1), SelectionCause::New(5)), None);
    let chosen = |balance, loads: [Load; 3], turn| {
        let backends = vec![backend(1, 1), backend(2, 2), backend(3, 3)].into();
        let route = Route { backends, options: Options { balance, ..Options::default() }, ..empty.clone() };
        let load = |backend: &Backend| loads[backend.task.as_u128() as usize - 1];
        choose(&route, load, NodeId::from_u128(2), turn).map_or(0, |backend| backend.task.as_u128())
    };
    let round_robin =
        |balance, loads| [0, 1, 2, 3].map(|count| chosen(balance, loads, SelectionCause::New(count)));
    let open = |open| Load { open, ..Load::default() };
    let (failed, tried) = (Load { failed: true, ..open(0) }, Load { tried: true, ..open(0) });
    let uneven = [open(0), open(9), open(0)];
    assert_eq!(round_robin(Balance::RoundRobin, uneven), [1, 2, 3, 1]);
    assert_eq!(round_robin(Balance::RoundRobin, [failed, open(9), open(0)]), [2, 3, 2, 3]);
    assert_eq!(round_robin(Balance::RoundRobin, [failed, tried, tried]), [1; 4]);
    assert_eq!(round_robin(Balance::RoundRobin, [tried; 3]), [0; 4]);
    assert_eq!(round_robin(Balance::LeastConnections, uneven), [1, 3, 1, 3]);
    assert_eq!(round_robin(Balance::Local, uneven), [2; 4]);
    assert_eq!(round_robin(Balance::Local, [open(0), failed, open(0)]), [1, 3, 1, 3]);
    let after = |balance| {
        [1, 2, 3].map(|task| chosen(balance, uneven, SelectionCause::MovingFrom(TaskId::from_u128(task))))
    };
    assert_eq!((after(Balance::PerRequest), after(Balance::RoundRobin)), ([2, 3, 1], [3, 3, 1]));
}

#[test]
fn least_connections_prefers_local_task_unless_it_is_busier() {
    let mut followed = Followed::new();
    followed.write(vec![Write::ServiceCreate(Box::new(service(1, 80)))]);
    let mut route = Route::clone(followed.table.routes().next().unwrap());
    route.backends = vec![backend(1, 1), backend(2, 2), backend(3, 3)].into();
    route.options.balance = Balance::LeastConnections;

    let here = NodeId::from_u128(2);
    let equal = Load { open: 4, ..Load::default() };
    let chosen = |local: Load, turn| {
        let load = |backend: &Backend| if backend.node == here { local } else { equal };
        choose(&route, load, here, turn).unwrap().task.as_u128()
    };
    let turns = |local| [0, 1, 2].map(|count| chosen(local, SelectionCause::New(count)));

    assert_eq!(turns(equal), [2; 3]);
    assert_eq!(turns(Load { open: 5, ..equal }), [1, 3, 1]);
    assert_eq!(turns(Load { failed: true, ..equal }), [1, 3, 1]);
    assert_eq!(chosen(equal, SelectionCause::Sticky(TaskId::from_u128(3), 0)), 3);
}

#[test]
fn canary_rollout_forces_per_request_balancing_until_promotion() {
    let (mut followed, mut web) = (Followed::new(), service(1, 80));
    web.spec.labels.insert(BALANCE.key.into(), "local".into());
    for (write, expected) in [
        (Write::ServiceCreate(Box::new(web)), Balance::Local),
        (rollout(1, 1, RolloutStage::Canary { promoted: 0 }), Balance::PerRequest),
        (rollout(1, 1, RolloutStage::Promoted), Balance::Local),
    ] {
        followed.write(vec![write]);
        assert_eq!(followed.table.routes().next().unwrap().options.balance, expected);
    }
    assert!(BALANCE.parse("random").is_err());
}

#[test]
fn traffic_labels_are_parsed_and_validated() {
    let read = |key: &str, value: &str| {
        let spec =
            ServiceSpec { labels: BTreeMap::from([(key.into(), value.into())]), ..service(1, 80).spec };
        ServiceSettings::parse(&spec).map(|_| Options::of(&spec))
    };
    assert_eq!(Options::of(&service(1, 80).spec), Options::default());
    assert_eq!(read("shoal.drain", "5s").map(|o| o.drain), Ok(Duration::from_secs(5)));
    assert_eq!(read("shoal.drain", "1m30s").map(|o| o.drain), Ok(Duration::from_secs(90)));
    assert_eq!(read("shoal.drain", "1h").map(|o| o.drain), Ok(Duration::from_secs(3600)));
    assert_eq!(read("shoal.drain", "0").map(|o| o.drain), Ok(Duration::ZERO));
    assert!(read("shoal.proxy-protocol", "v2").is_ok_and(|o| o.proxy_header));
    for (key, value) in [
        ("shoal.drain", "soon"),
        ("shoal.drain", "5s3m"),
        ("shoal.drain", "1m5"),
        ("shoal.drain", "+5"),
        ("shoal.drain", "h"),
        ("shoal.drain", "3601s"),
        ("shoal.proxy-protocol", "v1"),
    ] {
        let error = read(key, value).unwrap_err().to_string();
        assert!(error.starts_with(key) && error.contains("expected"), "{error}");
    }
}

#[test]
fn cluster_container_route_follows_its_current_copy() {
    use shoal_state::store::{ContainerChange as Change, ContainerWrite};
    let mut followed = Followed::new();
    let (id, [one, two]) = (ContainerId::from_u128(77), [1, 2].map(NodeId::from_u128));
    let change = |generation, change| Write::Container(ContainerWrite { id, generation, change });
    // Returns the numbers of ports, networks and backends, and whether the mesh listens on nodes 1
    // and 2.
    let mut after = |write| {
        followed.write(vec![write]);
        assert!(followed.table.routes().eq(RouteTable::new(&followed.cluster.state).routes()));
        let route = followed.table.routes().next()?;
        let listens = [one, two].map(|node| !route.ports.is_empty() && !route.is_bound_by_engine(node));
        Some((route.ports.len(), route.networks.len(), route.backends.len(), listens))
    };
    let fixed = PortConfig { published_port: 81, mode: PortMode::Host, ..PortConfig::default() };
    let ports = vec![PortConfig { target_port: 80, ..PortConfig::default() }, fixed];
    let container = ClusterContainer { id, name: "box".into(), ports, ..ClusterContainer::default() };
    assert_eq!(after(change(0, Change::Create(Box::new(container)))), None);
    assert_eq!(after(change(0, Change::Assign(one))), None);
    assert_eq!(after(change(0, Change::Created("a".repeat(64)))), Some((1, 0, 1, [false, true])));
    let status = |state| Write::NodeStatus(one, NodeStatus { state, ..NodeStatus::default() });
    assert_eq!(after(status(NodeState::Down)), Some((1, 0, 0, [false, true])));
    assert_eq!(after(status(NodeState::Ready)), Some((1, 0, 1, [false, true])));
    assert_eq!(after(enter(77, 1)), Some((1, 1, 1, [false, true])));
    let exited = Change::Report(ContainerState::Exited, ContainerHealth::None);
    assert_eq!(after(change(0, exited)), Some((1, 1, 0, [false, true])));
    assert_eq!(after(change(0, Change::Reschedule(String::new()))), None);
    assert_eq!(after(change(1, Change::Assign(two))), None);
    assert_eq!(after(enter(77, 1)), None, "the previous node must not get a route");
    assert_eq!(after(change(1, Change::Created("b".repeat(64)))), Some((1, 0, 1, [true, false])));
}

#[test]
fn standalone_container_is_routable_only_while_created_and_its_node_is_up() {
    let mut followed = Followed::new();
    let (id, node) = (AttachmentId::from_u128(77), NodeId::from_u128(1));
    assert_eq!(followed.write(vec![enter(77, 1)]), []);
    let made = Write::AttachmentContainer { id, container: "0123456789abcdef".into(), name: "box".into() };
    let [Routes::Changed { changed, .. }] = &followed.write(vec![made])[..] else {
        panic!("expected a route change")
    };
    assert_eq!((changed[0].name.as_str(), changed[0].is_container()), ("box", true));
    assert_eq!(changed[0].networks[0].aliases, ["alias", "0123456789ab"]);
    let task = id.as_task();
    assert_eq!(followed.backends(), [task]);
    assert_eq!(RouteTable::new(&followed.cluster.state).routes().count(), 1);
    let status = |state| Write::NodeStatus(node, NodeStatus { state, ..NodeStatus::default() });
    followed.write(vec![status(NodeState::Down)]);
    assert_eq!(followed.backends(), []);
    followed.write(vec![status(NodeState::Ready)]);
    assert_eq!(followed.backends(), [task]);
    let gone = followed.write(vec![Write::NodeRemove(node)]);
    assert_eq!(gone, [Routes::Changed { changed: vec![], removed: vec![RouteOwner::Container(id)] }]);
}

#[test]
fn task_change_in_large_service_sends_small_route_update() {
    let mut followed = Followed::new();
    followed.write(vec![Write::ServiceCreate(Box::new(service(1, 80)))]);
    let tasks = (1..=5_000).map(|id| Write::TaskCreate(task(id, 1, 1 + id % 2, TaskState::Running).into()));
    let (mut known, mut length) = (BTreeMap::new(), Vec::new());
    for routes in followed.write(tasks.collect()) {
        routes.apply_to(&mut known);
    }
    for write in [
        Write::TaskDesired(TaskId::from_u128(7), TaskState::Shutdown),
        Write::TaskRemove(TaskId::from_u128(9)),
    ] {
        for routes in followed.write(vec![write]) {
            length.push(format!("{routes:?}").len());
            let changes = routes.apply_to(&mut known);
            assert_eq!(changes.len(), 1);
        }
        assert_eq!(vec![Routes::Complete(known.values().cloned().collect())], followed.table.complete());
    }
    assert!(length.len() == 2 && length.iter().all(|length| *length < 1_000), "{length:?}");
}

#[test]
fn large_route_sets_are_split_into_several_messages() {
    let mut followed = Followed::new();
    let attachment = |id: u128| NetworkAttachment::new(NetworkId::from_u128(5), vec![format!("{id:0>4000}")]);
    let mut services = Vec::new();
    for id in 1..=600 {
        let mut service = service(id, 0);
        std::sync::Arc::make_mut(&mut service.spec.task).networks = vec![attachment(id)];
        services.push(Write::ServiceCreate(Box::new(service)));
    }
    let messages = followed.write(services);
    assert_eq!((messages.len(), followed.table.complete().len()), (3, 3));
    let mut known = BTreeMap::new();
    messages.into_iter().for_each(|routes| drop(routes.apply_to(&mut known)));
    assert_eq!(known.len(), 600);
}

#[test]
fn task_hostname_resolves_from_assignment_while_its_node_is_up() {
    use crate::dns::{Answer, NameTable, QueryKind, Scope};
    let mut followed = Followed::new();
    let mut service = service(1, 0);
    let spec = std::sync::Arc::make_mut(&mut service.spec.task);
    spec.networks = test_network();
    spec.container.hostname = "{{.Service.Name}}-{{.Task.Slot}}-{{.Node.Hostname}}".into();
    let (service_id, node) = (service.id, NodeId::from_u128(1));
    let described = NodeDescription { hostname: "h1".into(), ..NodeDescription::default() };
    followed.write(vec![Write::NodeDescription(node, described), Write::ServiceCreate(Box::new(service))]);
    let id = TaskId::from_u128(7);
    let new = shoal_state::store::NewTask::new(id, service_id, Slot::Replica(2));
    followed.write(vec![Write::TaskCreate(new), assign(7, 1)]);
    let answer = |followed: &Followed| {
        let routes = followed.table.routes().map(|route| (route.owner, route.clone()));
        NameTable::new(&routes.collect()).answer(&Scope::All, "s1-2-h1", QueryKind::A, 0)
    };
    let address = followed.cluster.state.task(id).unwrap().networks[0].addresses[0];
    assert_eq!(answer(&followed), Answer::Addresses(vec![address]));
    let status = |state| Write::TaskStatus(id, TaskStatus { state, ..TaskStatus::default() });
    followed.write(vec![status(TaskState::Running)]);
    assert_eq!(answer(&followed), Answer::Addresses(vec![address]));
    for (state, expected) in
        [(NodeState::Down, Answer::Empty), (NodeState::Ready, Answer::Addresses(vec![address]))]
    {
        followed.write(vec![Write::NodeStatus(node, NodeStatus { state, ..NodeStatus::default() })]);
        assert_eq!(answer(&followed), expected);
    }
    let renamed = NodeDescription { hostname: "h2".into(), ..NodeDescription::default() };
    followed.write(vec![Write::NodeDescription(node, renamed)]);
    assert_eq!(answer(&followed), Answer::NotClusterName);
    for (hostname, routes) in [("example.com", 1), ("h2", 2)] {
        let renamed = NodeDescription { hostname: hostname.into(), ..NodeDescription::default() };
        followed.write(vec![Write::NodeDescription(node, renamed)]);
        assert_eq!(followed.table.routes().count(), routes, "{hostname}");
    }
    followed.write(vec![status(TaskState::Complete)]);
    assert_eq!(followed.table.routes().count(), 1);
}

#[test]
fn dotted_hostname_is_withheld_with_a_warning_only_if_the_node_can_choose_it() {
    for (template, host, resolves) in [
        ("{{.Node.ID}}.mongo.internal", "h1.example.com", true),
        ("{{.Node.Hostname}}", "h1", true),
        ("{{.Node.Hostname}}", "h1.example.com", false),
        ("{{.Node.Hostname}}.mongo.internal", "h1", false),
        ("{{.Node.ID}}.{{.Node.Platform.OS}}", "h1", false),
    ] {
        let mut followed = Followed::new();
        let mut service = service(1, 0);
        let spec = std::sync::Arc::make_mut(&mut service.spec.task);
        spec.networks = test_network();
        spec.container.hostname = template.into();
        let (id, node) = (TaskId::from_u128(7), NodeId::from_u128(1));
        let new = shoal_state::store::NewTask::new(id, service.id, Slot::Replica(1));
        let described = NodeDescription { hostname: host.into(), ..NodeDescription::default() };
        let create = Write::ServiceCreate(Box::new(service.clone()));
        followed.write(vec![Write::NodeDescription(node, described), create]);
        followed.write(vec![Write::TaskCreate(new), assign(7, 1)]);
        assert_eq!(
            Route::for_hostname(&followed.cluster.state, id).is_some(),
            resolves,
            "{template} on {host}"
        );
        assert_eq!(
            hostname_warning(&followed.cluster.state, &service.spec).is_none(),
            resolves,
            "{template} on {host}"
        );
    }
}

#[test]
fn drain_is_delayed_only_while_another_task_receives_traffic() {
    let mut followed = Followed::new();
    let mut web = service(1, 80);
    web.spec.labels.insert("traefik.enable".into(), "true".into());
    let [old, new] = [10, 11].map(|id| task(id, 1, 1, TaskState::Running));
    let delay = |followed: &Followed| followed.table.routes().next().unwrap().drain_delay(&old).as_secs();
    followed.write(vec![Write::ServiceCreate(Box::new(web)), Write::TaskCreate(old.clone().into())]);
    assert_eq!(delay(&followed), 0);
    followed
        .write(vec![Write::TaskCreate(new.clone().into()), Write::TaskDesired(old.id, TaskState::Shutdown)]);
    assert_eq!(delay(&followed), 20);
    followed.write(vec![Write::TaskDesired(new.id, TaskState::Shutdown)]);
    assert_eq!(delay(&followed), 0);
}

#[test]
fn network_with_local_driver_has_no_addresses_or_route() {
    let mut followed = Followed::new();
    let local = LocalNetwork { driver: "macvlan".into(), config_from: None, options: BTreeMap::new() };
    let kind = NetworkKind::Local(local.into());
    let spec = NetworkSpec { name: "lan".into(), kind, ..NetworkSpec::default() };
    let (id, mut web) = (NetworkId::from_u128(6), service(1, 0));
    std::sync::Arc::make_mut(&mut web.spec.task).networks = vec![NetworkAttachment::new(id, vec![])];
    let network = Network { id, spec, ..Network::default() };
    followed.write(vec![Write::NetworkCreate(Box::new(network)), Write::ServiceCreate(Box::new(web))]);
    let web = followed.cluster.state.service(ServiceId::from_u128(1)).unwrap();
    assert_eq!(web.networks, [ServiceNetwork { network: id, addresses: Vec::new() }]);
    assert_eq!(
        (followed.cluster.state.free_addresses(id).0, followed.table.routes().count()),
        (usize::MAX, 0)
    );
}

/// Returns the networks of a spec that is only in the test network.
fn test_network() -> Vec<NetworkAttachment> {
    vec![NetworkAttachment::new(NetworkId::from_u128(5), Vec::new())]
}

/// Like `pending`, for a revision that is in the test network.
fn pending_in_network(id: u128, service: u128) -> Write {
    let mut task = Task { node_id: None, ..task(id, service, 1, TaskState::Pending) };
    std::sync::Arc::make_mut(&mut task.spec).networks = test_network();
    Write::TaskCreate(task.into())
}

fn assign(task: u128, node: u128) -> Write {
    let (id, node) = (TaskId::from_u128(task), NodeId::from_u128(node));
    Write::TaskAssign { id, node, ports: Vec::new(), message: String::new(), at: Timestamp::default() }
}

#[test]
fn task_keeps_its_overlay_address_after_its_service_has_left_the_last_network() {
    let (mut followed, mut web) = (Followed::new(), service(1, 0));
    std::sync::Arc::make_mut(&mut web.spec.task).networks = test_network();
    followed.write(vec![Write::ServiceCreate(Box::new(web)), pending_in_network(7, 1)]);
    followed.write(vec![assign(7, 1), task_status(7, TaskState::Running)]);
    followed.write(vec![Write::ServiceSpec(ServiceId::from_u128(1), service(1, 0).spec)]);
    assert!(followed.route().networks.is_empty());
    assert_eq!(followed.route().task(TaskId::from_u128(7)).unwrap().endpoints().count(), 1);
    followed.write(vec![stop(7), task_status(7, TaskState::Shutdown)]);
    assert_eq!(followed.table.routes().count(), 0);
    // A paused update restarts the task with its old spec.
    followed.write(vec![pending_in_network(8, 1)]);
    followed.write(vec![assign(8, 2)]);
    assert_eq!(followed.route().task(TaskId::from_u128(8)).unwrap().endpoints().count(), 1);
}

/// Returns a write that attaches a container on `node` to the test network.
fn enter(id: u128, node: u128) -> Write {
    let attachment = NetworkAttachment::new(NetworkId::from_u128(5), vec!["alias".into()]);
    Write::Attach {
        id: AttachmentId::from_u128(id),
        node: NodeId::from_u128(node),
        networks: vec![attachment],
        addresses: Vec::new(),
    }
}

/// Like `service`, with the ports bound to `at`, or to all addresses if it is empty.
fn service_at(id: u128, port: u16, at: &str) -> Service {
    let mut service = service(id, port);
    for port in &mut service.spec.endpoint.ports {
        port.at = bind_address(at).into_iter().collect();
    }
    service
}

fn any_write() -> impl Strategy<Value = Write> {
    let state = prop::sample::select(vec![TaskState::Assigned, TaskState::Running, TaskState::Shutdown]);
    let node = prop::sample::select(vec![NodeState::Ready, NodeState::Down]);
    let text = |state| TaskStatus { state, ..TaskStatus::default() };
    prop_oneof![
        (
            1u128..4,
            prop::sample::select(vec![0, 80, 81, 82]),
            prop::sample::select(vec!["", "::1", "::", "127.0.0.1"])
        )
            .prop_map(|(id, port, at)| Write::ServiceCreate(Box::new(service_at(id, port, at)))),
        (1u128..4, prop::sample::select(vec![0, 80, 81, 83]))
            .prop_map(|(id, port)| Write::ServiceSpec(ServiceId::from_u128(id), service(id, port).spec)),
        (1u128..4).prop_map(|id| Write::ServiceRemove(ServiceId::from_u128(id))),
        (10u128..20, 1u128..4, 1u128..4, state.clone())
            .prop_map(|(id, service, node, state)| Write::TaskCreate(task(id, service, node, state).into())),
        (10u128..20, 1u128..4).prop_map(|(id, service)| pending_in_network(id, service)),
        (10u128..20, 1u128..4).prop_map(|(id, node)| assign(id, node)),
        (10u128..20, state)
            .prop_map(move |(id, state)| Write::TaskStatus(TaskId::from_u128(id), text(state))),
        (10u128..20).prop_map(|id| Write::TaskDesired(TaskId::from_u128(id), TaskState::Shutdown)),
        (10u128..20).prop_map(|id| Write::TaskRemove(TaskId::from_u128(id))),
        (1u128..4, node, prop::option::of(Just(NodeCondition::EngineHung)))
            .prop_map(|(id, state, condition)| node_status(id, state, condition)),
        (10u128..20, 1u128..4).prop_map(|(id, service)| pending(id, service)),
        (1u128..4, prop::sample::select(vec![UpdateState::Updating, UpdateState::Completed]))
            .prop_map(|(id, state)| update(id, state)),
        (1u128..4).prop_map(|id| Write::NodeRemove(NodeId::from_u128(id))),
        (1u128..4, 0u64..3, any::<bool>()).prop_map(|(id, last, is_green)| {
            let green = RolloutStage::GreenLive { since: Timestamp(0) };
            rollout(id, last, if is_green { green } else { RolloutStage::BlueLive { promoted: false } })
        }),
        (30u128..34, 1u128..4).prop_map(|(id, node)| enter(id, node)),
        (30u128..34, "[ab]").prop_map(|(id, name)| Write::AttachmentContainer {
            id: AttachmentId::from_u128(id),
            container: "c0ffee".into(),
            name,
        }),
        (30u128..34).prop_map(|id| Write::Detach { id: AttachmentId::from_u128(id), network: None }),
    ]
}

proptest! {
    /// An incrementally updated table equals a rebuilt one, and so does a node's copy built from
    /// the messages.
    #[test]
    fn incrementally_updated_route_table_equals_rebuilt_table(
        writes in prop::collection::vec(any_write(), 1..60),
    ) {
        let mut followed = Followed::new();
        let mut received: BTreeMap<RouteOwner, std::sync::Arc<Route>> = BTreeMap::new();
        for write in writes {
            for routes in followed.write(vec![write]) {
                routes.apply_to(&mut received);
            }
            let rebuilt = RouteTable::new(&followed.cluster.state);
            prop_assert_eq!(followed.table.complete(), rebuilt.complete());
            prop_assert_eq!(vec![Routes::Complete(received.values().cloned().collect())], rebuilt.complete());
            let broken = check::check(&followed.cluster.state);
            prop_assert!(!broken.iter().any(|v| matches!(v, check::Violation::DuplicatePort { .. })), "{:?}", broken);
        }
    }
}

#[test]
fn keep_alive_connection_moves_only_to_healthy_less_loaded_backend() {
    let with = |open| Load { open, ..Load::default() };
    assert_eq!([0, 2, 3, 4, 9].map(|open| should_move_to(4, with(open))), [true, true, false, false, false]);
    assert!(!should_move_to(4, Load { failed: true, ..with(0) }));
}

#[test]
fn inherited_address_is_routed_to_one_task_at_a_time() {
    let mut followed = Followed::new();
    followed.cluster.state = followed.cluster.state.clone().needing(version::ShoalVersion::CURRENT);
    let mut database = service(1, 0);
    let spec = std::sync::Arc::make_mut(&mut database.spec.task);
    spec.networks.push(NetworkAttachment::new(NetworkId::from_u128(5), Vec::new()));
    spec.container.mounts.push(Mount { kind: MountKind::Volume, source: "data".into(), ..Mount::default() });
    followed.write(vec![Write::ServiceCreate(Box::new(database))]);

    let assign = |id| {
        let (id, node) = (TaskId::from_u128(id), NodeId::from_u128(1));
        vec![
            Write::TaskCreate(shoal_state::store::NewTask::new(
                id,
                ServiceId::from_u128(1),
                Slot::Replica(1),
            )),
            Write::TaskAssign { id, node, ports: Vec::new(), message: String::new(), at: Timestamp(0) },
        ]
    };
    let addresses =
        |followed: &Followed, id| followed.route().task(TaskId::from_u128(id)).unwrap().addresses.clone();

    followed.write(assign(7));
    followed.write(vec![task_status(7, TaskState::Running), stop(7)]);
    followed.write(assign(8));
    let first = addresses(&followed, 7);
    assert_eq!((first.len(), addresses(&followed, 8).len()), (1, 0));

    followed.write(vec![task_status(7, TaskState::Shutdown), Write::TaskRemove(TaskId::from_u128(7))]);
    assert_eq!(addresses(&followed, 8), first);
}
