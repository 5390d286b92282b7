//! Tests that compare dry-run predictions with actual outcomes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use shoal_model::{
    Availability, ClusterContainer, ClusterContainerSpec, ContainerId, CreateRequest, Mount, MountKind, Node,
    NodeDescription, ObjectId, PortConfig, Resources, Service, ServiceMode, ServiceSpec, Slot, Task,
    TaskSpec, TaskState, TaskStatus, UpdateConfig, UpdateOrder,
};
use shoal_state::store::ContainerChange;
use shoal_state::testkit::{self, Cluster, deref_to_cluster, node_id as n};

use super::*;
use crate::orchestrator::Orchestrator;
use crate::scheduler::Scheduler;

const START: Timestamp = Timestamp(1_000_000);
const CPU: u64 = 1_000_000_000;

fn node(number: u128) -> Node {
    let mut node = Node { id: n(number), ..Node::default() };
    node.status.state = NodeState::Ready;
    node.spec.labels.insert("zone".into(), format!("{}", number % 2));
    node.description = Some(NodeDescription {
        hostname: format!("h{number}"),
        resources: Resources { nano_cpus: 8 * CPU, memory_bytes: 8 << 30, ..Resources::default() },
        ..NodeDescription::default()
    });
    node
}

fn service(number: u128, replicas: u64) -> Service {
    let mut service = testkit::service(number, &format!("s{number}"));
    service.spec.mode = ServiceMode::Replicated { replicas };
    service
}

/// Reference implementation for checking dry runs. It uses a fresh orchestrator and scheduler in
/// each round, and its nodes report every task state.
#[derive(Clone)]
struct Reference {
    cluster: Cluster,
    rng: ChaCha8Rng,
}

deref_to_cluster!(Reference, ());

impl Reference {
    fn new(nodes: u128, services: Vec<Service>) -> Self {
        let mut reference = Self { cluster: Cluster::at(START), rng: ChaCha8Rng::seed_from_u64(7) };
        reference.write_all((1..=nodes).map(|number| Write::NodeCreate(Box::new(node(number)))).collect());
        reference
            .write_all(services.into_iter().map(|service| Write::ServiceCreate(Box::new(service))).collect());
        reference.settle();
        reference
    }

    fn run_node(&mut self, task: &Task) -> bool {
        let is_up = task
            .node_id
            .and_then(|id| self.state.node(id))
            .is_some_and(|n| n.status.state == NodeState::Ready);
        let mut state = task.status.state;
        let mut moves = false;
        while is_up && task.occupies_node() {
            state = match state {
                _ if task.desired > TaskState::Running => TaskState::Shutdown,
                TaskState::Assigned => TaskState::Accepted,
                TaskState::Accepted => TaskState::Preparing,
                TaskState::Preparing => TaskState::Ready,
                TaskState::Ready if task.desired == TaskState::Running => TaskState::Starting,
                TaskState::Starting => TaskState::Running,
                _ => break,
            };
            let status = TaskStatus { state, at: self.now, ..TaskStatus::default() };
            self.write_all(vec![Write::TaskStatus(task.id, status)]);
            moves = true;
            if state.is_terminal() {
                break;
            }
        }
        moves
    }

    fn settle(&mut self) {
        let started_at = self.now;
        for _ in 0..10_000 {
            let plan = Orchestrator::new(&self.state, started_at).decide(
                &self.cluster.state,
                self.cluster.now,
                &mut self.rng,
            );
            let (wake_at, mut moves) = (plan.wake_at, !plan.is_empty());
            self.commit_steps(plan.steps);
            let plan = Scheduler::new(&self.state).decide(&self.state, self.now);
            let wake_at = wake_at.into_iter().chain(plan.wake_at).min();
            moves |= !plan.is_empty();
            self.commit_steps(plan.steps);
            for task in self.state.tasks().cloned().collect::<Vec<_>>() {
                moves |= self.run_node(&task);
            }
            match wake_at.filter(|at| at.since(self.now) <= Duration::from_secs(3600)) {
                _ if moves => {}
                Some(at) => self.now = at.max(self.now.plus(Duration::from_millis(1))),
                None => return,
            }
        }
        panic!("the cluster did not settle");
    }

    fn predict(&self, writes: Vec<Write>) -> Result<Prediction, ApplyError> {
        prediction(&self.state, writes, self.now, &mut ChaCha8Rng::seed_from_u64(99))
    }

    fn spec_write(&self, service: u128, change: impl FnOnce(&mut ServiceSpec)) -> Write {
        let service = self.state.service(ServiceId::from_u128(service)).unwrap();
        let mut spec = service.spec.clone();
        change(&mut spec);
        Write::ServiceSpec(service.id, spec)
    }

    fn availability_write(&self, node: u128, availability: Availability) -> Write {
        let spec = self.state.node(n(node)).unwrap().spec.clone();
        Write::NodeSpec(n(node), shoal_model::NodeSpec { availability, ..spec })
    }
}

fn image(image: &str) -> impl FnOnce(&mut ServiceSpec) {
    move |spec| Arc::make_mut(&mut spec.task).container.image = image.into()
}

/// Task counts per service and node. Pending tasks count under `None`.
type Placement = BTreeMap<(ServiceId, Option<NodeId>), usize>;

fn live(state: &State) -> BTreeMap<(ServiceId, Slot), Option<NodeId>> {
    let mut live: BTreeMap<(ServiceId, Slot), Option<NodeId>> = BTreeMap::new();
    for task in state.tasks().filter(|task| task.is_live()) {
        let node = task.node_id.filter(|_| task.status.state >= TaskState::Assigned);
        // An assigned task represents its slot even if a replacement is pending.
        let known = live.entry((task.service_id, task.slot)).or_default();
        *known = known.or(node);
    }
    live
}

fn count(live: BTreeMap<(ServiceId, Slot), Option<NodeId>>) -> Placement {
    let mut placement = Placement::new();
    for ((service, _), node) in live {
        *placement.entry((service, node)).or_default() += 1;
    }
    placement
}

/// Returns the placement that `prediction` predicts.
fn predicted_placement(before: &State, prediction: &Prediction) -> Placement {
    let mut live = live(before);
    for service in &prediction.services {
        for (slot, change) in &service.tasks {
            let to = match change {
                TaskChange::Stop { .. } => {
                    live.remove(&(service.id, *slot));
                    continue;
                }
                TaskChange::Start { on } | TaskChange::Replace { on } | TaskChange::Stay { on, .. } => {
                    Some(*on)
                }
                TaskChange::Move { to, .. } => Some(*to),
                TaskChange::Wait { .. } => None,
            };
            live.insert((service.id, *slot), to);
        }
    }
    count(live)
}

#[derive(Debug, Clone)]
enum Change {
    Create(u64),
    Remove(u128),
    Scale(u128, u64),
    Image(u128),
    Constrain(u128, u8),
    Availability(u128, bool),
    Lose(u128),
    RemoveNode(u128),
}

fn any_change() -> impl Strategy<Value = Change> {
    let (service, node) = (1..=3u128, 1..=5u128);
    prop_oneof![
        (1..9u64).prop_map(Change::Create),
        service.clone().prop_map(Change::Remove),
        (service.clone(), 0..12u64).prop_map(|(service, replicas)| Change::Scale(service, replicas)),
        service.clone().prop_map(Change::Image),
        (service, 0..3u8).prop_map(|(service, zone)| Change::Constrain(service, zone)),
        (node.clone(), any::<bool>()).prop_map(|(node, drain)| Change::Availability(node, drain)),
        node.clone().prop_map(Change::Lose),
        node.prop_map(Change::RemoveNode),
    ]
}

fn any_service(number: u128) -> impl Strategy<Value = Service> {
    (0..8u64, 0..3u64, any::<bool>(), 0..3u64, any::<bool>()).prop_map(
        move |(replicas, parallelism, start_first, cpus, is_global)| {
            let mut service = service(number, replicas);
            if is_global {
                service.spec.mode = ServiceMode::Global;
            }
            let order = if start_first { UpdateOrder::StartFirst } else { UpdateOrder::StopFirst };
            service.spec.update = Some(UpdateConfig { parallelism, order, ..UpdateConfig::default() });
            Arc::make_mut(&mut service.spec.task).resources.reservations.nano_cpus = cpus * CPU / 2;
            service
        },
    )
}

impl Reference {
    fn writes(&self, change: &Change) -> Write {
        match *change {
            Change::Create(replicas) => Write::ServiceCreate(Box::new(service(9, replicas))),
            Change::Remove(id) => Write::ServiceRemove(ServiceId::from_u128(id)),
            Change::Scale(id, replicas) => self.spec_write(id, |spec| {
                if !spec.mode.is_global() {
                    spec.mode = ServiceMode::Replicated { replicas };
                }
            }),
            Change::Image(id) => self.spec_write(id, image("new")),
            Change::Constrain(id, zone) => self.spec_write(id, |spec| {
                let constraint = format!("node.labels.zone=={zone}").parse().unwrap();
                Arc::make_mut(&mut spec.task).placement.constraints.push(constraint);
            }),
            Change::Availability(node, drain) => {
                self.availability_write(node, if drain { Availability::Drain } else { Availability::Pause })
            }
            Change::Lose(node) => lose_nodes(&self.state, &[n(node)].into(), self.now).remove(0),
            Change::RemoveNode(node) => Write::NodeRemove(n(node)),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn dry_run_matches_leader_decisions(
        services in (1..=3u128).map(any_service).collect::<Vec<_>>(),
        change in any_change(),
    ) {
        let mut reference = Reference::new(5, services);
        let writes = vec![reference.writes(&change)];
        let prediction = reference.predict(writes.clone()).unwrap();
        prop_assert!(prediction.is_complete);
        let before = reference.state.clone();
        reference.write_all(writes);
        reference.settle();
        prop_assert_eq!(predicted_placement(&before, &prediction), count(live(&reference.state)), "{:#?}", prediction.services);
        // Once the cluster has settled, an empty change predicts nothing.
        prop_assert!(reference.predict(Vec::new()).unwrap().is_empty());
    }
}

fn one(prediction: &Prediction) -> &ServicePrediction {
    assert_eq!(prediction.services.len(), 1, "{prediction:#?}");
    &prediction.services[0]
}

#[test]
fn dry_run_of_drain_predicts_moved_tasks_and_minimum_running_count() {
    let reference = Reference::new(3, vec![service(1, 6)]);
    let prediction = reference.predict(vec![reference.availability_write(3, Availability::Drain)]).unwrap();
    let web = one(&prediction);
    assert_eq!(
        (web.object_change, prediction.objects[&ObjectId::Node(n(3))]),
        (ObjectChange::Unchanged, ObjectChange::Changed)
    );
    assert_eq!(web.tasks.len(), 2);
    assert!(
        web.tasks.values().all(|change| matches!(change, TaskChange::Move { from, .. } if *from == n(3)))
    );
    assert_eq!(web.running, RunningCounts { before: 6, least: 5, after: 6 });
}

#[test]
fn predicted_update_batches_follow_parallelism_and_delay() {
    let rules = |order| UpdateConfig {
        parallelism: 2,
        delay: Duration::from_secs(10),
        order,
        ..UpdateConfig::default()
    };
    for (order, least) in [(UpdateOrder::StopFirst, 3), (UpdateOrder::StartFirst, 5)] {
        let mut web = service(1, 5);
        web.spec.update = Some(rules(order));
        let reference = Reference::new(3, vec![web]);
        let prediction = reference.predict(vec![reference.spec_write(1, image("b"))]).unwrap();
        let web = one(&prediction);
        let waves: Vec<_> = web.waves.iter().map(|wave| (wave.after.as_secs(), wave.slots.len())).collect();
        assert_eq!(waves, [(0, 2), (10, 2), (20, 1)]);
        assert_eq!((web.running.least, web.tasks.len(), prediction.duration.as_secs()), (least, 5, 20));
    }
}

#[test]
fn dry_run_predicts_paused_update_for_unschedulable_task() {
    let reference = Reference::new(2, vec![service(1, 2)]);
    let huge = |spec: &mut ServiceSpec| {
        Arc::make_mut(&mut spec.task).resources.reservations.nano_cpus = 99 * CPU;
    };
    let prediction = reference.predict(vec![reference.spec_write(1, huge)]).unwrap();
    let web = one(&prediction);
    assert!(web.update_problem.as_ref().is_some_and(|state| state.is_paused()), "{web:#?}");
    let waits = |change: &TaskChange| matches!(change, TaskChange::Wait { from: Some(_), why } if why.contains("insufficient resources on 2 nodes"));
    assert!(web.tasks.len() == 1 && web.tasks.values().all(waits), "{web:#?}");
}

#[test]
fn dry_run_omits_pending_work_of_other_services() {
    let mut reference = Reference::new(2, vec![service(1, 2), service(2, 1)]);
    let task = reference.state.tasks_of_service(ServiceId::from_u128(1)).next().unwrap().id;
    let failed = TaskStatus { state: TaskState::Failed, ..TaskStatus::default() };
    reference.write_all(vec![Write::TaskStatus(task, failed)]);
    assert!(reference.predict(Vec::new()).unwrap().is_empty());
    let scaled = |spec: &mut ServiceSpec| spec.mode = ServiceMode::Replicated { replicas: 2 };
    let prediction = reference.predict(vec![reference.spec_write(2, scaled)]).unwrap();
    assert_eq!(one(&prediction).name, "s2");
}

#[test]
fn predicted_duration_omits_the_update_of_another_service() {
    let mut slow = service(1, 3);
    slow.spec.update = Some(UpdateConfig { delay: Duration::from_secs(60), ..UpdateConfig::default() });
    // With several nodes, the new task could change the placement of the updated ones.
    let mut reference = Reference::new(1, vec![slow, service(2, 1)]);
    let update = reference.spec_write(1, image("b"));
    assert_eq!(reference.predict(vec![update.clone()]).unwrap().duration, Duration::from_secs(120));
    reference.write_all(vec![update]);
    let scaled = |spec: &mut ServiceSpec| spec.mode = ServiceMode::Replicated { replicas: 2 };
    for writes in [Vec::new(), vec![reference.spec_write(2, scaled)]] {
        assert_eq!(reference.predict(writes).unwrap().duration, Duration::ZERO);
    }
}

#[test]
fn dry_run_of_port_conflict_returns_error() {
    let port = |number| {
        let mut service = service(number, 1);
        service.spec.endpoint.ports =
            vec![PortConfig { published_port: 80, target_port: 80, ..PortConfig::default() }];
        service
    };
    let reference = Reference::new(1, vec![port(1)]);
    let rejected = reference.predict(vec![Write::ServiceCreate(Box::new(port(2)))]);
    assert!(matches!(rejected, Err(ApplyError::PortTaken { published: 80, .. })), "{rejected:?}");
}

#[test]
fn dry_run_plan_is_invalidated_only_by_changes_to_nodes_it_uses() {
    let mut reference = Reference::new(4, vec![service(1, 3), service(2, 1)]);
    let writes = vec![reference.availability_write(1, Availability::Drain)];
    let prediction = reference.predict(writes.clone()).unwrap();
    let expects = prediction.relies_on(&reference.state, []);
    let TaskChange::Move { to, .. } = one(&prediction).tasks.values().next().unwrap() else {
        panic!("{prediction:#?}")
    };
    let other = [2, 3, 4].into_iter().find(|number| n(*number) != *to).unwrap();
    reference.cluster.write_all(vec![reference.availability_write(other, Availability::Pause)]);
    let mut trial = reference.clone();
    assert_eq!(trial.try_commit(expects.clone(), writes.clone()), Ok(()));
    reference.cluster.write_all(lose_nodes(&reference.state, &[*to].into(), reference.now));
    let before = reference.state.clone();
    assert_eq!(reference.try_commit(expects, writes), Err(ApplyError::OutOfSequence(ObjectId::Node(*to))));
    assert!(reference.state.nodes().eq(before.nodes()));
}

#[test]
fn dry_run_of_large_update_stops_early_and_counts_remaining_tasks() {
    let reference = Reference::new(5, vec![service(1, 1_000)]);
    let prediction = reference.predict(vec![reference.spec_write(1, image("b"))]).unwrap();
    let web = one(&prediction);
    assert!(
        !prediction.is_complete && web.tasks.len() > 10 && web.remaining_tasks > 500,
        "{}",
        web.remaining_tasks
    );
    assert!(web.tasks.len() + web.remaining_tasks >= 999);
}

#[test]
fn dry_run_of_job_predicts_all_its_tasks() {
    let mut job = service(1, 0);
    job.spec.mode = ServiceMode::ReplicatedJob { completions: 5, concurrent: 2 };
    job.spec.task = Arc::new(TaskSpec::default());
    let reference = Reference::new(2, Vec::new());
    let prediction = reference.predict(vec![Write::ServiceCreate(Box::new(job))]).unwrap();
    let job = one(&prediction);
    assert!(job.tasks.values().all(|change| matches!(change, TaskChange::Start { .. })));
    assert_eq!((job.tasks.len(), job.waves.iter().map(|wave| wave.slots.len()).max()), (5, Some(2)));
}

#[test]
fn dry_run_excludes_runs_of_scheduled_jobs() {
    let mut job = service(1, 0);
    job.spec.mode = ServiceMode::ReplicatedJob { completions: 2, concurrent: 2 };
    job.spec.labels.insert("shoal.schedule".into(), "* * * * *".into());
    let mut web = service(2, 3);
    web.spec.update = Some(UpdateConfig { delay: Duration::from_secs(600), ..UpdateConfig::default() });
    let mut reference = Reference::new(2, vec![web]);
    reference.write_all(vec![Write::ServiceCreate(Box::new(job))]);
    let prediction = reference.predict(vec![reference.spec_write(2, image("b"))]).unwrap();
    assert!(
        prediction.is_complete && prediction.duration == Duration::from_secs(1_200),
        "{:?}",
        prediction.duration
    );
    assert_eq!(one(&prediction).name, "s2");
}

#[test]
fn forced_run_of_scheduled_job_is_predicted() {
    let mut job = service(1, 0);
    job.spec.mode = ServiceMode::ReplicatedJob { completions: 2, concurrent: 2 };
    job.spec.labels.insert("shoal.schedule".into(), "@yearly".into());
    let reference = Reference::new(2, vec![job]);
    let run_now = |spec: &mut ServiceSpec| Arc::make_mut(&mut spec.task).force_update += 1;
    let prediction = reference.predict(vec![reference.spec_write(1, run_now)]).unwrap();
    assert_eq!((one(&prediction).name.as_str(), one(&prediction).tasks.len()), ("s1", 2));
}

#[test]
fn dry_run_predicts_the_wait_after_the_loss_of_most_nodes() {
    let reference = Reference::new(7, vec![service(1, 7)]);
    let seconds = |lost| {
        let writes = lose_nodes(&reference.state, &(1..=lost).map(n).collect(), reference.now);
        reference.predict(writes).unwrap().duration.as_secs()
    };
    assert_eq!(seconds(4), seconds(3) + 30);
}

#[test]
fn dry_run_predicts_no_replacement_tasks_after_quorum_loss() {
    let mut reference = Reference::new(5, vec![service(1, 5)]);
    let role = |number| Write::NodeRole(n(number), Role::Manager);
    reference.write_all((1..=3).map(role).collect());
    let predicted = |lost: &[u128]| {
        let writes = lose_nodes(&reference.state, &lost.iter().copied().map(n).collect(), reference.now);
        let prediction =
            prediction(&reference.state, writes, reference.now, &mut ChaCha8Rng::seed_from_u64(1)).unwrap();
        (prediction.minority, prediction.services.is_empty())
    };
    assert_eq!(predicted(&[1, 4]), (None, false));
    assert_eq!(predicted(&[1, 2]), (Some((1, 3)), true));
}

#[test]
fn dry_run_of_canary_update_predicts_one_extra_task_awaiting_promotion() {
    let mut canary = service(1, 4);
    canary.spec.labels.insert("shoal.update.canary".into(), "1".into());
    let mut reference = Reference::new(4, vec![canary]);
    let mut spec = reference.state.service(ServiceId::from_u128(1)).unwrap().spec.clone();
    Arc::make_mut(&mut spec.task).container.image = "b".into();
    let writes = vec![Write::ServiceSpec(ServiceId::from_u128(1), spec)];
    let predicted =
        prediction(&reference.cluster.state, writes, reference.cluster.now, &mut reference.rng).unwrap();
    let tasks: Vec<_> = predicted.services[0].tasks.values().collect();
    assert!(matches!(tasks[..], [TaskChange::Start { .. }]), "{tasks:?}");
    assert!(predicted.services[0].update_problem.as_ref().is_some_and(|state| state.awaits_promotion()));
}

#[test]
fn dry_run_keeps_task_with_local_volume_on_down_or_drained_node() {
    let mut db = service(1, 1);
    let mount =
        Mount { kind: MountKind::Volume, source: "data".into(), target: "/d".into(), ..Mount::default() };
    Arc::make_mut(&mut db.spec.task).container.mounts.push(mount);
    let mut reference = Reference::new(2, vec![db]);
    let home = reference.state.tasks().find_map(|task| task.node_id).unwrap();
    let slot = Slot::Replica(1);
    let stays = |prediction: Prediction, problem: &str| {
        let db = &prediction.services[0];
        let TaskChange::Stay { on, why } = &db.tasks[&slot] else { panic!("{db:?}") };
        assert!(*on == home && why.contains(problem) && db.volumes[&slot] == ["data"], "{db:?}");
        (db.running.before, db.running.after)
    };
    assert_eq!(
        stays(
            reference.predict(lose_nodes(&reference.state, &[home].into(), reference.now)).unwrap(),
            "is down"
        ),
        (1, 0)
    );
    let update = reference.predict(vec![reference.spec_write(1, image("db:2"))]).unwrap().services.remove(0);
    assert_eq!(update.tasks[&slot], TaskChange::Replace { on: home });
    assert_eq!(update.volumes[&slot], ["data"]);

    let drain = reference.availability_write(home.as_u128(), Availability::Drain);
    assert_eq!(stays(reference.predict(vec![drain.clone()]).unwrap(), "is drained"), (1, 1));
    reference.write_all(vec![drain]);
    assert!(reference.predict(Vec::new()).unwrap().is_empty());
    stays(reference.predict(vec![reference.spec_write(1, image("db:2"))]).unwrap(), "is drained");
}

#[test]
fn dry_run_of_node_loss_predicts_pending_task_if_no_other_node_fits() {
    let mut web = service(1, 2);
    Arc::make_mut(&mut web.spec.task).placement.max_replicas = 1;
    let reference = Reference::new(2, vec![web]);
    let web = reference
        .predict(lose_nodes(&reference.state, &[n(1)].into(), reference.now))
        .unwrap()
        .services
        .remove(0);
    let changes: Vec<&TaskChange> = web.tasks.values().collect();
    assert!(matches!(changes[..], [TaskChange::Wait { from, .. }] if *from == Some(n(1))), "{web:?}");
    assert_eq!((web.running.before, web.running.after), (2, 1));
}

#[test]
fn prediction_accounts_for_cluster_container_reservations() {
    let mut reference = Reference::new(2, Vec::new());
    let create = |number: u128, cpus: u64| {
        let resources = Resources { nano_cpus: cpus * CPU, ..Resources::default() };
        let spec = Arc::new(ClusterContainerSpec { resources, ..ClusterContainerSpec::default() });
        let (id, name) = (ContainerId::from_u128(number), format!("c{number}"));
        let container = ClusterContainer { id, name, spec, ..ClusterContainer::default() };
        ContainerChange::Create(Box::new(container.clone())).to(&container)
    };
    reference.write_all(vec![create(1, 6)]);
    reference.settle();
    reference.write_all((2..30).map(|number| create(number, 99)).collect());
    let mut web = service(1, 3);
    Arc::make_mut(&mut web.spec.task).resources.reservations.nano_cpus = 4 * CPU;
    let prediction = reference.predict(vec![Write::ServiceCreate(Box::new(web))]).unwrap();
    let changes = || prediction.services[0].tasks.values();
    assert_eq!(changes().filter(|change| **change == TaskChange::Start { on: n(2) }).count(), 2);
    assert_eq!(changes().filter(|change| matches!(change, TaskChange::Wait { .. })).count(), 1);
    assert!(prediction.is_complete && prediction.duration.is_zero());
}

/// Returns two nodes with 8 CPUs each. The first has the containers `fixed`, which has no
/// reschedule policy, `pinned`, which has a local volume, and `small` and `large`.
fn cluster_with_containers() -> Reference {
    let mut reference = Reference::new(2, Vec::new());
    for (number, (name, cpus)) in (1..).zip([("fixed", 0), ("pinned", 0), ("small", 1), ("large", 6)]) {
        let spec = Arc::new(ClusterContainerSpec {
            resources: Resources { nano_cpus: cpus * CPU, ..Resources::default() },
            reschedule_request: (name != "fixed").then(CreateRequest::default),
            volumes: (name == "pinned").then(|| "data".to_owned()).into_iter().collect(),
            ..ClusterContainerSpec::default()
        });
        let (id, name) = (ContainerId::from_u128(number), name.to_owned());
        let container = ClusterContainer { id, name, spec, ..ClusterContainer::default() };
        let changes = [
            ContainerChange::Create(Box::new(container.clone())),
            ContainerChange::Assign(n(1)),
            ContainerChange::Created(number.to_string().repeat(64)),
        ];
        reference.write_all(changes.map(|change| change.to(&container)).into());
    }
    reference
}

#[test]
fn dry_run_of_node_loss_reschedules_containers_after_the_failure_delay() {
    let reference = cluster_with_containers();
    let prediction = reference.predict(lose_nodes(&reference.state, &[n(1)].into(), reference.now)).unwrap();
    let moved = TaskChange::Move { from: n(1), to: n(2) };
    let stays = |why: &str| TaskChange::Stay { on: n(1), why: format!("node h1 is down: {why}") };
    let expected = [
        ("fixed", stays("the container has no reschedule policy")),
        ("pinned", stays("volume data is on that node")),
        ("small", moved.clone()),
        ("large", moved),
    ];
    assert_eq!(prediction.containers, BTreeMap::from(expected.map(|(name, it)| (name.to_owned(), it))));
    assert_eq!((prediction.duration, prediction.is_complete), (Duration::from_secs(10), true));
}

#[test]
fn rescheduled_container_is_predicted_to_wait_if_tasks_hold_the_capacity() {
    let mut reference = cluster_with_containers();
    let mut web = service(1, 1);
    Arc::make_mut(&mut web.spec.task).resources.reservations.nano_cpus = 4 * CPU;
    reference.write_all(vec![Write::ServiceCreate(Box::new(web))]);
    reference.settle();
    let containers =
        reference.predict(lose_nodes(&reference.state, &[n(1)].into(), reference.now)).unwrap().containers;
    assert_eq!(containers["small"], TaskChange::Move { from: n(1), to: n(2) });
    let TaskChange::Wait { from, why } = &containers["large"] else { panic!("{containers:?}") };
    assert!(*from == Some(n(1)) && why.contains("insufficient resources"), "{why}");
}

#[test]
fn dry_run_omits_containers_that_the_change_does_not_affect() {
    let mut reference = cluster_with_containers();
    let drain = reference.predict(vec![reference.availability_write(1, Availability::Drain)]).unwrap();
    assert_eq!(drain.containers, BTreeMap::new());
    reference.cluster.write_all(lose_nodes(&reference.state, &[n(1)].into(), reference.now));
    assert!(reference.predict(Vec::new()).unwrap().is_empty());
}
