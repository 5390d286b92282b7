use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use shoal_agent::attach::{self, AttachRequest, StandaloneContainer};
use shoal_agent::container_reports::*;
use shoal_agent::task::CreateFailure;
use shoal_model::labels::FAILURE_DELAY;
use shoal_model::*;
use shoal_model::{NetworkRequest, ObjectId};
use shoal_state::failure_policy::COLD_START_GRACE;
use shoal_state::store::ContainerChange::*;
use shoal_state::store::{ApplyError, Command, ContainerChange, ContainerWrite, Event, State, Write};
use shoal_state::testkit::{Cluster, Observer, create_node};

use super::*;

const HERE: NodeId = NodeId::from_u128(1);
const THERE: NodeId = NodeId::from_u128(2);
const WEB: ContainerId = ContainerId::from_u128(7);

impl Observer for ContainerReconciler {
    fn follow(&mut self, state: &State, events: &[Event], _: Timestamp) {
        for event in events {
            self.observe(state, event);
        }
    }
}

fn two_nodes() -> Cluster<ContainerReconciler> {
    let mut cluster =
        Cluster::at(Timestamp::default().plus(seconds(1000))).observed_by(ContainerReconciler::new);
    for (id, name) in [(HERE, "here"), (THERE, "there")] {
        let spec = NodeSpec { name: Some(name.into()), ..NodeSpec::default() };
        cluster.write(create_node(Node { id, spec, ..Node::default() }));
        cluster.node_state(id, NodeState::Ready);
    }
    let pools = vec![Pool::new("10.9.0.0/24".parse().unwrap(), None).unwrap()];
    let spec = NetworkSpec { name: "back".into(), attachable: true, pools, ..NetworkSpec::default() };
    cluster.write(Write::NetworkCreate(Box::new(Network { spec, ..Network::default() })));
    cluster
}

/// Returns a cluster in which container `web` runs on `HERE`.
fn with_web(spec: ClusterContainerSpec) -> Cluster<ContainerReconciler> {
    let mut cluster = two_nodes();
    let running = Report(ContainerState::Running, ContainerHealth::None);
    cluster.change_web([create(WEB, "web", spec), Assign(HERE), Created(engine_id('a')), running]);
    cluster
}

/// Steps in the life of a cluster container.
trait Lifecycle {
    fn try_change(&mut self, id: ContainerId, change: ContainerChange) -> Result<(), ApplyError>;
    fn change_web(&mut self, changes: impl IntoIterator<Item = ContainerChange>);
    fn attach(&mut self, node: NodeId) -> Result<(), attach::AttachError>;
    /// Runs the reconciler for `time` seconds, waking it only at the times that it requests.
    fn run(&mut self, time: u64);
    fn web(&self) -> &ClusterContainer;
}

impl Lifecycle for Cluster<ContainerReconciler> {
    fn try_change(&mut self, id: ContainerId, change: ContainerChange) -> Result<(), ApplyError> {
        let generation = self.state.container(id).map_or(0, |container| container.generation);
        self.try_write(Write::Container(ContainerWrite { id, generation, change }))
    }

    fn change_web(&mut self, changes: impl IntoIterator<Item = ContainerChange>) {
        for change in changes {
            self.try_change(WEB, change).unwrap();
        }
    }

    fn attach(&mut self, node: NodeId) -> Result<(), attach::AttachError> {
        let request = AttachRequest::Attach {
            id: WEB.as_attachment(),
            container: Default::default(),
            networks: back(),
            addresses: Vec::new(),
        };
        let writes = attach::plan(&self.state, node, &request)?.writes;
        Ok(self.try_commit(Vec::new(), writes)?)
    }

    fn run(&mut self, time: u64) {
        let end = self.now.plus(seconds(time));
        for _ in 0..1000 {
            let plan = self.observer.decide(&self.state, self.now);
            if plan.is_empty() {
                let Some(at) = plan.wake_at.filter(|at| *at <= end) else {
                    self.now = end;
                    return;
                };
                self.now = at;
            }
            self.commit_steps(plan.steps);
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
    let (mut cluster, other) = (with_web(movable()), ContainerId::from_u128(8));
    let taken = cluster.try_change(other, create(other, "web", movable()));
    assert!(matches!(taken, Err(ApplyError::ContainerNameTaken { .. })), "{taken:?}");
    assert_eq!(
        cluster.try_change(WEB, create(WEB, "web", movable())),
        Err(ApplyError::Exists(ObjectId::Container(WEB)))
    );
    cluster.try_change(other, create(other, "db", movable())).unwrap();
    assert_ne!(cluster.state.container(other).unwrap().ports, cluster.web().ports);
    assert!(cluster.try_change(other, Rename("web".into())).is_err());
    cluster.try_change(other, Assign(THERE)).unwrap();
    for forged in [engine_id('a'), "a".repeat(12) + &"b".repeat(52), "short".into()] {
        assert_eq!(cluster.try_change(other, Created(forged)), Err(ApplyError::InvalidContainerId));
    }
    cluster.change_web([Created(engine_id('a')), Remove]);
    cluster.try_change(other, Rename("web".into())).unwrap();
}

#[test]
fn node_cannot_report_the_id_of_a_task_for_a_new_container() {
    let mut cluster = two_nodes();
    let container = Some(ContainerStatus { container_id: engine_id('a'), ..ContainerStatus::default() });
    let task = Task {
        node_id: Some(THERE),
        status: TaskStatus { state: TaskState::Running, container, ..TaskStatus::default() },
        ..Task::new(TaskId::from_u128(1), ServiceId::default(), "db", Slot::Replica(1), Arc::default())
    };
    cluster.write(Write::TaskCreate(task.into()));
    cluster.change_web([create(WEB, "web", movable()), Assign(HERE)]);
    for forged in [engine_id('a'), "a".repeat(12) + &"b".repeat(52)] {
        assert_eq!(cluster.try_change(WEB, Created(forged)), Err(ApplyError::InvalidContainerId));
    }
    cluster.change_web([Created(engine_id('b'))]);
}

#[test]
fn local_volume_is_pinned_to_its_node_once_a_container_was_created() {
    let mut cluster = two_nodes();
    cluster.change_web([create(WEB, "web", with_volume()), Assign(THERE), Remove]);
    cluster.change_web([create(WEB, "web", with_volume()), Assign(HERE), Created(engine_id('a'))]);
    assert!(cluster.try_write(Write::ClusterVolumeRemove("data".into())).is_err());
    cluster.change_web([Remove, create(WEB, "web", with_volume())]);
    assert!(cluster.try_change(WEB, Assign(THERE)).is_err());
}

#[test]
fn only_the_current_node_of_a_container_can_attach_it() {
    let mut cluster = two_nodes();
    cluster.change_web([create(WEB, "web", movable()), Assign(HERE)]);
    assert!(cluster.attach(THERE).is_err());
    cluster.attach(HERE).unwrap();
    cluster.change_web([Created(engine_id('a'))]);
    let attachment = cluster.state.attachment(WEB.as_attachment()).unwrap();
    assert_eq!((&attachment.container, &*attachment.name), (&engine_id('a'), "web"));
    cluster.change_web([Reschedule(String::new())]);
    assert_eq!(cluster.web().restore, Some(Restore { start: false, networks: back() }));
    assert!(cluster.attach(HERE).is_err(), "the previous node should not take the attachment again");
    cluster.change_web([Assign(THERE)]);
    cluster.attach(THERE).unwrap();
    cluster.change_web([Abandon]);
    assert_eq!(cluster.state.attachments().len(), 0);
    assert!(cluster.attach(THERE).is_err(), "an obsolete copy should get no attachment");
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
    let mut cluster = two_nodes();
    cluster.change_web([create(WEB, "web", movable()), Assign(HERE)]);
    cluster.run(29);
    cluster.change_web([Renew]);
    cluster.run(29);
    assert_eq!(cluster.web().state, ContainerState::Creating);
    cluster.run(1);
    assert_eq!((cluster.state.containers().len(), cluster.state.obsolete_containers().len()), (0, 1));
}

#[test]
fn container_is_rescheduled_after_its_failure_delay() {
    let labels = [(FAILURE_DELAY.key.to_owned(), "3s".to_owned())].into();
    let writer = ClusterContainerSpec { has_writable_mount: true, ..movable() };
    for (spec, delay) in [(movable(), 10), (writer, 15), (ClusterContainerSpec { labels, ..movable() }, 3)] {
        let mut cluster = with_web(spec);
        cluster.node_state(HERE, NodeState::Down);
        cluster.run(delay - 1);
        assert_eq!(cluster.web().node, Some(HERE));
        cluster.run(1);
        assert_eq!((cluster.web().generation, cluster.web().node), (1, None));
        assert!(cluster.web().restore.as_ref().unwrap().start);
        let log = cluster.state.changes(ObjectId::CONTAINERS);
        assert!(log.iter().any(|change| change.description.contains("web: rescheduled")), "{log:?}");
        cluster.run(100);
        assert_eq!(cluster.web().generation, 1, "a rescheduled container should not expire");
    }
}

#[test]
fn container_of_a_node_that_is_missing_after_a_cold_start_gets_the_grace_period() {
    let mut cluster = with_web(movable());
    let missing = NodeStatus::missing_after_cold_start(&Default::default(), cluster.now);
    cluster.write(Write::NodeStatus(HERE, missing));
    cluster.run(COLD_START_GRACE.as_secs() - 1);
    assert_eq!(cluster.web().node, Some(HERE));
    cluster.run(1);
    assert_eq!((cluster.web().generation, cluster.web().node), (1, None));
}

#[test]
fn audit_entries_of_containers_do_not_displace_those_of_the_cluster() {
    let mut cluster = two_nodes();
    let containers = (1..=2 * CLUSTER_CHANGES_MAX).map(|id| ContainerId::from_u128(id as u128));
    for object in [ObjectId::Cluster].into_iter().chain(containers.map(ObjectId::Container)) {
        cluster.write(Write::audit(object, AuditRecord::by_cluster("changed")));
    }
    let lengths = [ObjectId::Cluster, ObjectId::CONTAINERS].map(|log| cluster.state.changes(log).len());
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
        let mut cluster = with_web(spec);
        cluster.node_state(HERE, NodeState::Down);
        cluster.run(100);
        assert!(cluster.web().message.contains(reason), "{}", cluster.web().message);
        cluster.node_state(HERE, NodeState::Ready);
        cluster.run(0);
        assert_eq!((cluster.web().generation, &*cluster.web().message), (0, ""));
    }
}

#[test]
fn containers_of_a_removed_node_are_rescheduled_or_removed() {
    for (spec, remaining) in [(movable(), 1), (with_volume(), 0), (ClusterContainerSpec::default(), 0)] {
        let mut cluster = with_web(spec);
        cluster.write(Write::NodeRemove(HERE));
        cluster.run(0);
        assert_eq!(cluster.state.containers().filter(|it| it.node.is_none()).count(), remaining);
        assert_eq!(
            (cluster.state.containers().len(), cluster.state.obsolete_containers().len()),
            (remaining, 0)
        );
    }
}

#[test]
fn failed_restore_is_retried_before_another_node_is_tried() {
    let (mut cluster, mut queue) = (with_web(movable()), JobQueue::default());
    let only = |queue: &mut JobQueue, cluster: &Cluster<ContainerReconciler>, at| {
        let (mut jobs, _) = queue.due(&cluster.state, seconds(at));
        assert!(jobs.len() <= 1, "{jobs:?}");
        jobs.pop()
    };
    cluster.node_state(HERE, NodeState::Down);
    cluster.change_web([Reschedule(String::new()), Assign(THERE)]);
    let restore = only(&mut queue, &cluster, 0).unwrap();
    assert_eq!((&restore.kind, only(&mut queue, &cluster, 0)), (&JobKind::Restore, None));
    queue.finish(&restore, Err(CreateFailure::Unknown("lost".into())), seconds(0));
    assert_eq!(queue.due(&cluster.state, seconds(0)), (Vec::new(), Some(seconds(1))));
    assert_eq!(only(&mut queue, &cluster, 1).as_ref(), Some(&restore));
    queue.finish(&restore, Err(CreateFailure::Rejected { status: 500, message: "full".into() }), seconds(1));
    let give_up = only(&mut queue, &cluster, 1).unwrap();
    assert_eq!(give_up.kind, JobKind::GiveUp("full".into()));
    cluster.change_web([Reschedule(String::new())]);
    queue.finish(&give_up, Ok(()), seconds(1));
    assert_eq!(only(&mut queue, &cluster, 1), None);
    cluster.node_state(HERE, NodeState::Ready);
    for (at, node) in [(1, HERE), (2, THERE)] {
        let clear = only(&mut queue, &cluster, at).unwrap();
        assert_eq!((clear.kind, clear.container.node), (JobKind::Clear, Some(node)));
    }
}

#[test]
fn engine_container_matches_a_copy_only_by_labels_plus_id_or_name() {
    let copy = ContainerCopy::from(with_web(movable()).web());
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
    let mut cluster = with_web(movable());
    let exited =
        StandaloneContainer { id: engine_id('a'), state: ContainerState::Exited, ..Default::default() };
    for (listed, count, expected) in [
        (vec![exited.clone()], 1, Some(ContainerState::Exited)),
        (vec![exited], 0, Some(ContainerState::Exited)),
        (vec![], 1, None),
    ] {
        let reports = differences(&[cluster.web().into()], &listed);
        assert_eq!(reports.len(), count);
        let writes = accept_reports(&cluster.state, HERE, &reports);
        cluster.write_all(writes);
        assert_eq!(cluster.state.container(WEB).map(|web| web.state), expected);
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
        let cluster = with_web(movable());
        let states = [ContainerState::Pending, ContainerState::Running, ContainerState::Exited];
        let report = |&(id, generation, state): &(u128, u32, Option<usize>)| ContainerReport {
            id: ContainerId::from_u128(id),
            generation,
            status: state.map(|state| (states[state], ContainerHealth::None)),
        };
        let is_change = reports.iter().any(|it| matches!(it, (7, 0, None | Some(2))));
        let reports: Vec<_> = reports.iter().map(report).collect();
        prop_assert!(accept_reports(&cluster.state, THERE, &reports).is_empty());
        prop_assert_eq!(accept_reports(&cluster.state, HERE, &reports).len(), usize::from(is_change));
    }
}

#[test]
fn container_that_cannot_be_created_again_is_kept_on_its_failed_node() {
    for spec in [
        ClusterContainerSpec { dependencies: vec![ContainerId::from_u128(8)], ..movable() },
        ClusterContainerSpec { permissions: vec!["privileged".into()], ..movable() },
    ] {
        let mut cluster = with_web(spec);
        cluster.node_state(HERE, NodeState::Down);
        cluster.run(100);
        assert_eq!((cluster.web().node, cluster.web().generation), (Some(HERE), 0));
    }
}
