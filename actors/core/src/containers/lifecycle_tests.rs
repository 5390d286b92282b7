use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;

use super::*;
use crate::attach::{self, AttachRequest, StandaloneContainer};
use crate::failure_policy::COLD_START_GRACE;
use crate::labels::FAILURE_DELAY;
use crate::model::*;
use crate::model::{NetworkRequest, ObjectId};
use crate::store::ContainerChange::*;
use crate::store::{ApplyError, Command, ContainerChange, ContainerWrite, State, Write};
use crate::task::CreateFailure;

const HERE: NodeId = NodeId::from_u128(1);
const THERE: NodeId = NodeId::from_u128(2);
const WEB: ContainerId = ContainerId::from_u128(7);

struct World {
    state: State,
    reconciler: ContainerReconciler,
    now: Timestamp,
}

impl World {
    fn new() -> Self {
        let (state, now) = (State::default(), Timestamp::default().plus(seconds(1000)));
        let mut world = Self { reconciler: ContainerReconciler::new(&state, now), state, now };
        for (id, name) in [(HERE, "here"), (THERE, "there")] {
            let spec = NodeSpec { name: Some(name.into()), ..NodeSpec::default() };
            world.write(Write::NodeCreate(Box::new(Node { id, spec, ..Node::default() }))).unwrap();
            world.set(id, NodeState::Ready);
        }
        let pools = vec![Pool::new("10.9.0.0/24".parse().unwrap(), None).unwrap()];
        let spec = NetworkSpec { name: "back".into(), attachable: true, pools, ..NetworkSpec::default() };
        world.write(Write::NetworkCreate(Box::new(Network { spec, ..Network::default() }))).unwrap();
        world
    }

    /// Returns a world in which container `web` runs on `HERE`.
    fn running(spec: ClusterContainerSpec) -> Self {
        let mut world = Self::new();
        let running = Report(ContainerState::Running, ContainerHealth::None);
        world.change([create(WEB, "web", spec), Assign(HERE), Created(engine_id('a')), running]);
        world
    }

    fn apply(&mut self, command: Command) -> Result<(), ApplyError> {
        let applied = self.state.apply(self.state.applied() + 1, 1, Command { at: self.now, ..command })?;
        for event in &applied.events {
            self.reconciler.observe(&self.state, event);
        }
        Ok(())
    }

    fn write(&mut self, write: Write) -> Result<(), ApplyError> {
        self.apply(Command { writes: vec![write], ..Command::default() })
    }

    fn try_change(&mut self, id: ContainerId, change: ContainerChange) -> Result<(), ApplyError> {
        let generation = self.state.container(id).map_or(0, |container| container.generation);
        self.write(Write::Container(ContainerWrite { id, generation, change }))
    }

    fn change(&mut self, changes: impl IntoIterator<Item = ContainerChange>) {
        for change in changes {
            self.try_change(WEB, change).unwrap();
        }
    }

    fn set(&mut self, node: NodeId, state: NodeState) {
        self.write(Write::NodeStatus(node, NodeStatus { state, since: self.now, ..NodeStatus::default() }))
            .unwrap();
    }

    fn attach(&mut self, node: NodeId) -> Result<(), attach::AttachError> {
        let request = AttachRequest::Attach {
            id: WEB.as_attachment(),
            container: Default::default(),
            networks: back(),
            addresses: Vec::new(),
        };
        let writes = attach::plan(&self.state, node, &request)?.writes;
        Ok(self.apply(Command { writes, ..Command::default() })?)
    }

    /// Runs the reconciler for `time` seconds, waking it only at the times that it requests.
    fn run(&mut self, time: u64) {
        let end = self.now.plus(seconds(time));
        for _ in 0..1000 {
            let plan = self.reconciler.decide(&self.state, self.now);
            if plan.is_empty() {
                let Some(at) = plan.wake_at.filter(|at| *at <= end) else {
                    self.now = end;
                    return;
                };
                self.now = at;
            }
            for step in plan.steps {
                self.apply(Command { expects: step.expects, writes: step.writes, ..Command::default() })
                    .unwrap();
            }
        }
        panic!("the reconciler should settle");
    }

    fn web(&self) -> &ClusterContainer {
        self.state.container(WEB).unwrap()
    }
}

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn engine_id(digit: char) -> String {
    digit.to_string().repeat(64)
}

fn back() -> Vec<NetworkRequest> {
    vec![NetworkRequest { network: "back".into(), aliases: vec!["www".into()] }]
}

fn create(id: ContainerId, name: &str, spec: ClusterContainerSpec) -> ContainerChange {
    let ports = vec![PortConfig { target_port: 80, mode: PortMode::Ingress, ..PortConfig::default() }];
    Create(Box::new(ClusterContainer {
        id,
        name: name.into(),
        spec: Arc::new(spec),
        ports,
        ..Default::default()
    }))
}

fn movable() -> ClusterContainerSpec {
    ClusterContainerSpec { reschedule_request: Some(CreateRequest::default()), ..Default::default() }
}

fn with_volume() -> ClusterContainerSpec {
    ClusterContainerSpec { volumes: vec!["data".into()], ..movable() }
}

#[test]
fn names_ports_and_engine_ids_are_unique() {
    let (mut world, other) = (World::running(movable()), ContainerId::from_u128(8));
    let taken = world.try_change(other, create(other, "web", movable()));
    assert!(matches!(taken, Err(ApplyError::ContainerNameTaken { .. })), "{taken:?}");
    assert_eq!(
        world.try_change(WEB, create(WEB, "web", movable())),
        Err(ApplyError::Exists(ObjectId::Container(WEB)))
    );
    world.try_change(other, create(other, "db", movable())).unwrap();
    assert_ne!(world.state.container(other).unwrap().ports, world.web().ports);
    assert!(world.try_change(other, Rename("web".into())).is_err());
    world.try_change(other, Assign(THERE)).unwrap();
    for forged in [engine_id('a'), "a".repeat(12) + &"b".repeat(52), "short".into()] {
        assert_eq!(world.try_change(other, Created(forged)), Err(ApplyError::InvalidContainerId));
    }
    world.change([Created(engine_id('a')), Remove]);
    world.try_change(other, Rename("web".into())).unwrap();
}

#[test]
fn node_cannot_report_the_id_of_a_task_for_a_new_container() {
    let mut world = World::new();
    let container = Some(ContainerStatus { container_id: engine_id('a'), ..ContainerStatus::default() });
    let task = Task {
        node_id: Some(THERE),
        status: TaskStatus { state: TaskState::Running, container, ..TaskStatus::default() },
        ..Task::new(TaskId::from_u128(1), ServiceId::default(), "db", Slot::Replica(1), Arc::default())
    };
    world.write(Write::TaskCreate(task.into())).unwrap();
    world.change([create(WEB, "web", movable()), Assign(HERE)]);
    for forged in [engine_id('a'), "a".repeat(12) + &"b".repeat(52)] {
        assert_eq!(world.try_change(WEB, Created(forged)), Err(ApplyError::InvalidContainerId));
    }
    world.change([Created(engine_id('b'))]);
}

#[test]
fn local_volume_is_pinned_to_its_node_once_a_container_was_created() {
    let mut world = World::new();
    world.change([create(WEB, "web", with_volume()), Assign(THERE), Remove]);
    world.change([create(WEB, "web", with_volume()), Assign(HERE), Created(engine_id('a'))]);
    assert!(world.write(Write::ClusterVolumeRemove("data".into())).is_err());
    world.change([Remove, create(WEB, "web", with_volume())]);
    assert!(world.try_change(WEB, Assign(THERE)).is_err());
}

#[test]
fn only_the_current_node_of_a_container_can_attach_it() {
    let mut world = World::new();
    world.change([create(WEB, "web", movable()), Assign(HERE)]);
    assert!(world.attach(THERE).is_err());
    world.attach(HERE).unwrap();
    world.change([Created(engine_id('a'))]);
    let attachment = world.state.attachment(WEB.as_attachment()).unwrap();
    assert_eq!((&attachment.container, &*attachment.name), (&engine_id('a'), "web"));
    world.change([Reschedule(String::new())]);
    assert_eq!(world.web().restore, Some(Restore { start: false, networks: back() }));
    assert!(world.attach(HERE).is_err(), "the previous node should not take the attachment again");
    world.change([Assign(THERE)]);
    world.attach(THERE).unwrap();
    world.change([Abandon]);
    assert_eq!(world.state.attachments().len(), 0);
    assert!(world.attach(THERE).is_err(), "an obsolete copy should get no attachment");
}

#[test]
fn snapshot_restores_containers_copies_volumes_and_indexes() {
    let (mut state, other) = (State::default(), ContainerId::from_u128(8));
    let changes = [
        (WEB, create(WEB, "web", with_volume())),
        (WEB, Assign(HERE)),
        (WEB, Created(engine_id('a'))),
        (other, create(other, "db", movable())),
        (other, Assign(THERE)),
        (other, Reschedule("moved".into())),
    ];
    let writes = changes.map(|(id, change)| Write::Container(ContainerWrite { id, generation: 0, change }));
    state.apply(0, 1, Command { writes: writes.into(), ..Command::default() }).unwrap();
    assert_eq!((state.obsolete_containers().len(), state.unfinished_containers().count()), (1, 1));
    assert_eq!(State::from_records(state.records()).unwrap(), state);
}

#[test]
fn unfinished_create_is_abandoned_unless_it_is_renewed() {
    let mut world = World::new();
    world.change([create(WEB, "web", movable()), Assign(HERE)]);
    world.run(29);
    world.change([Renew]);
    world.run(29);
    assert_eq!(world.web().state, ContainerState::Creating);
    world.run(1);
    assert_eq!((world.state.containers().len(), world.state.obsolete_containers().len()), (0, 1));
}

#[test]
fn container_is_rescheduled_after_its_failure_delay() {
    let labels = [(FAILURE_DELAY.key.to_owned(), "3s".to_owned())].into();
    let writer = ClusterContainerSpec { has_writable_mount: true, ..movable() };
    for (spec, delay) in [(movable(), 10), (writer, 15), (ClusterContainerSpec { labels, ..movable() }, 3)] {
        let mut world = World::running(spec);
        world.set(HERE, NodeState::Down);
        world.run(delay - 1);
        assert_eq!(world.web().node, Some(HERE));
        world.run(1);
        assert_eq!((world.web().generation, world.web().node), (1, None));
        assert!(world.web().restore.as_ref().unwrap().start);
        let log = world.state.changes(ObjectId::CONTAINERS);
        assert!(log.iter().any(|change| change.description.contains("web: rescheduled")), "{log:?}");
        world.run(100);
        assert_eq!(world.web().generation, 1, "a rescheduled container should not expire");
    }
}

#[test]
fn container_of_a_node_that_is_missing_after_a_cold_start_gets_the_grace_period() {
    let mut world = World::running(movable());
    let missing = NodeStatus::missing_after_cold_start(&Default::default(), world.now);
    world.write(Write::NodeStatus(HERE, missing)).unwrap();
    world.run(COLD_START_GRACE.as_secs() - 1);
    assert_eq!(world.web().node, Some(HERE));
    world.run(1);
    assert_eq!((world.web().generation, world.web().node), (1, None));
}

#[test]
fn audit_entries_of_containers_do_not_displace_those_of_the_cluster() {
    let mut world = World::new();
    let containers = (1..=2 * CLUSTER_CHANGES_MAX).map(|id| ContainerId::from_u128(id as u128));
    for object in [ObjectId::Cluster].into_iter().chain(containers.map(ObjectId::Container)) {
        world.write(Write::audit(object, AuditRecord::by_cluster("changed"))).unwrap();
    }
    let lengths = [ObjectId::Cluster, ObjectId::CONTAINERS].map(|log| world.state.changes(log).len());
    assert_eq!(lengths, [1, CLUSTER_CHANGES_MAX]);
}

#[test]
fn container_tied_to_a_down_node_is_not_rescheduled() {
    let pinned = Expression::parse(ExpressionKind::Constraint, "node==here").unwrap();
    let mount = NodeRestriction { cause: RestrictionCause::BindMount("/srv".into()), nodes: [HERE].into() };
    let network = NodeRestriction { cause: RestrictionCause::Network("lan".into()), ..mount.clone() };
    let labels = [(FAILURE_DELAY.key.to_owned(), "never".to_owned())].into();
    for (spec, reason) in [
        (with_volume(), "volume data"),
        (ClusterContainerSpec { expressions: vec![pinned], ..movable() }, "constraint:node==here"),
        (ClusterContainerSpec { restrictions: vec![mount], ..movable() }, "/srv"),
        (ClusterContainerSpec { restrictions: vec![network], ..movable() }, "network lan is on"),
        (ClusterContainerSpec { labels, ..movable() }, "kept"),
        (ClusterContainerSpec::default(), ""),
    ] {
        let mut world = World::running(spec);
        world.set(HERE, NodeState::Down);
        world.run(100);
        assert!(world.web().message.contains(reason), "{}", world.web().message);
        world.set(HERE, NodeState::Ready);
        world.run(0);
        assert_eq!((world.web().generation, &*world.web().message), (0, ""));
    }
}

#[test]
fn containers_of_a_removed_node_are_rescheduled_or_removed() {
    for (spec, remaining) in [(movable(), 1), (with_volume(), 0), (ClusterContainerSpec::default(), 0)] {
        let mut world = World::running(spec);
        world.write(Write::NodeRemove(HERE)).unwrap();
        world.run(0);
        assert_eq!(world.state.containers().filter(|it| it.node.is_none()).count(), remaining);
        assert_eq!((world.state.containers().len(), world.state.obsolete_containers().len()), (remaining, 0));
    }
}

#[test]
fn failed_restore_is_retried_before_another_node_is_tried() {
    let (mut world, mut queue) = (World::running(movable()), JobQueue::default());
    let only = |queue: &mut JobQueue, world: &World, at| {
        let (mut jobs, _) = queue.due(&world.state, seconds(at));
        assert!(jobs.len() <= 1, "{jobs:?}");
        jobs.pop()
    };
    world.set(HERE, NodeState::Down);
    world.change([Reschedule(String::new()), Assign(THERE)]);
    let restore = only(&mut queue, &world, 0).unwrap();
    assert_eq!((&restore.kind, only(&mut queue, &world, 0)), (&JobKind::Restore, None));
    queue.finish(&restore, Err(CreateFailure::Unknown("lost".into())), seconds(0));
    assert_eq!(queue.due(&world.state, seconds(0)), (Vec::new(), Some(seconds(1))));
    assert_eq!(only(&mut queue, &world, 1).as_ref(), Some(&restore));
    queue.finish(&restore, Err(CreateFailure::Rejected { status: 500, message: "full".into() }), seconds(1));
    let give_up = only(&mut queue, &world, 1).unwrap();
    assert_eq!(give_up.kind, JobKind::GiveUp("full".into()));
    world.change([Reschedule(String::new())]);
    queue.finish(&give_up, Ok(()), seconds(1));
    assert_eq!(only(&mut queue, &world, 1), None);
    world.set(HERE, NodeState::Ready);
    for (at, node) in [(1, HERE), (2, THERE)] {
        let clear = only(&mut queue, &world, at).unwrap();
        assert_eq!((clear.kind, clear.container.node), (JobKind::Clear, Some(node)));
    }
}

#[test]
fn engine_container_matches_a_copy_only_by_labels_plus_id_or_name() {
    let copy = ContainerCopy::from(World::running(movable()).web());
    let listed = StandaloneContainer {
        id: engine_id('a'),
        name: "web".into(),
        owner: Some((WEB, 0)),
        ..Default::default()
    };
    let unconfirmed = ContainerCopy { engine_id: String::new(), ..copy.clone() };
    let committed = StandaloneContainer { id: engine_id('b'), name: "other".into(), ..listed.clone() };
    let unlabeled = StandaloneContainer { owner: None, ..listed.clone() };
    for copy in [copy, unconfirmed] {
        assert!(copy.matches(&listed) && !copy.matches(&committed) && !copy.matches(&unlabeled));
    }
}

#[test]
fn node_reports_update_the_record_to_match_the_engine() {
    let mut world = World::running(movable());
    let exited =
        StandaloneContainer { id: engine_id('a'), state: ContainerState::Exited, ..Default::default() };
    for (listed, count, expected) in [
        (vec![exited.clone()], 1, Some(ContainerState::Exited)),
        (vec![exited], 0, Some(ContainerState::Exited)),
        (vec![], 1, None),
    ] {
        let reports = differences(&[world.web().into()], &listed);
        assert_eq!(reports.len(), count);
        let writes = accept_reports(&world.state, HERE, &reports);
        world.apply(Command { writes, ..Command::default() }).unwrap();
        assert_eq!(world.state.container(WEB).map(|web| web.state), expected);
    }
}

#[test]
fn forged_create_failure_is_sanitized() {
    let forged = CreateFailure::Rejected { status: 200, message: "\x1b".repeat(5000) };
    assert_eq!(
        sanitize_response(Err(forged)),
        Err(CreateFailure::Rejected { status: 500, message: " ".repeat(1024) })
    );
}

proptest! {
    #[test]
    fn reports_affect_only_the_current_copy_on_the_reporting_node(
        reports in prop::collection::vec((6..9u128, 0..2u32, prop::option::of(0..3usize)), 0..20),
    ) {
        let world = World::running(movable());
        let states = [ContainerState::Pending, ContainerState::Running, ContainerState::Exited];
        let report = |&(id, generation, state): &(u128, u32, Option<usize>)| ContainerReport {
            id: ContainerId::from_u128(id),
            generation,
            status: state.map(|state| (states[state], ContainerHealth::None)),
        };
        let is_change = reports.iter().any(|it| matches!(it, (7, 0, None | Some(2))));
        let reports: Vec<_> = reports.iter().map(report).collect();
        prop_assert!(accept_reports(&world.state, THERE, &reports).is_empty());
        prop_assert_eq!(accept_reports(&world.state, HERE, &reports).len(), usize::from(is_change));
    }
}

#[test]
fn container_that_cannot_be_created_again_is_kept_on_its_failed_node() {
    for spec in [
        ClusterContainerSpec { dependencies: vec![ContainerId::from_u128(8)], ..movable() },
        ClusterContainerSpec { permissions: vec!["privileged".into()], ..movable() },
    ] {
        let mut world = World::running(spec);
        world.set(HERE, NodeState::Down);
        world.run(100);
        assert_eq!((world.web().node, world.web().generation), (Some(HERE), 0));
    }
}
