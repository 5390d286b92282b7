use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng as _;
use rand_chacha::ChaCha8Rng;

use super::*;
use crate::figures::{Figure, NodeFigures, Sample};
use crate::model::{
    Availability, EndpointSpec, Node, NodeId, Note, PortConfig, Service, ServiceMode, ServiceSpec, Slot,
    Task, TaskId, TaskSpec, TaskState, TaskStatus, UpdateState,
};
use crate::orchestrator::Orchestrator;
use crate::plan::Step;
use crate::store::{Command, ObjectId, Write};

const WEB: ServiceId = ServiceId::from_u128(9);
const NODE: NodeId = NodeId::from_u128(1);
const TASK: TaskId = TaskId::from_u128(1);
const LIMIT: u64 = 1000;
const HOUR: Duration = Duration::from_hours(1);

struct Cluster {
    state: State,
    healer: Healer,
    now: Timestamp,
    rng: ChaCha8Rng,
}

fn spec(labels: &[(&str, &str)], image: &str) -> ServiceSpec {
    let mut task = TaskSpec::default();
    task.container.image = image.into();
    task.resources.limits.memory_bytes = LIMIT;
    let port = PortConfig { published_port: 80, target_port: 80, ..PortConfig::default() };
    ServiceSpec {
        name: "web".into(),
        labels: labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect(),
        mode: ServiceMode::Replicated { replicas: 1 },
        task: Arc::new(task),
        update: None,
        rollback: None,
        endpoint: EndpointSpec { ports: vec![port], ..EndpointSpec::default() },
    }
}

impl Cluster {
    fn new(labels: &[(&str, &str)]) -> Self {
        let mut cluster = Self {
            state: State::default(),
            healer: Healer::default(),
            now: Timestamp(1_000_000_000),
            rng: ChaCha8Rng::seed_from_u64(1),
        };
        let service = Service::new(WEB, spec(labels, "web:1"));
        let task = Task::new(TASK, WEB, "web", Slot::Replica(1), Arc::clone(&service.spec.task));
        let status = TaskStatus { state: TaskState::Running, ..TaskStatus::default() };
        let node = Node {
            id: NODE,
            status: crate::model::NodeStatus { state: crate::model::NodeState::Ready, ..Default::default() },
            ..Node::default()
        };
        cluster.write(vec![
            Write::NodeCreate(Box::new(node)),
            Write::ServiceCreate(Box::new(service)),
            Write::Note(ObjectId::Service(WEB), Box::new(Note::of_cluster("created"))),
        ]);
        let spec_version = cluster.state.applied();
        cluster.write(vec![Write::TaskCreate(Arc::new(Task {
            node_id: Some(NODE),
            status,
            spec_version,
            ..task
        }))]);
        cluster
    }

    fn write(&mut self, writes: Vec<Write>) {
        let index = self.state.applied() + 1;
        self.state.apply(index, 1, Command { at: self.now, writes, ..Command::default() }).unwrap();
    }

    /// Look at these figures every 3 s for so long, and do what is decided. Returns what that was.
    fn run(&mut self, time: Duration, disk: f32, memory: impl Fn(TaskId) -> f32) -> Vec<String> {
        let end = self.now.plus(time);
        let mut told = Vec::new();
        while self.now < end {
            self.now = self.now.plus(Duration::from_secs(3));
            let mut board = Board::default();
            let of = |task: &Arc<Task>| (task.id, Sample::default().with(Figure::Memory, memory(task.id)));
            let tasks = self.state.tasks().map(of).collect();
            let node = Sample::default().with(Figure::Disk, disk);
            board.take(NODE, NodeFigures { node, tasks, ..NodeFigures::default() }, self.now);
            self.act(&board, &BTreeMap::new(), &mut told);
        }
        told
    }

    fn act(&mut self, board: &Board, answers: &BTreeMap<ServiceId, Comparison>, told: &mut Vec<String>) {
        for action in self.healer.decide(&self.state, board, answers, self.now, &mut self.rng) {
            told.push(action.told);
            let Step { expects, writes } = action.step;
            let command = Command { at: self.now, expects, writes, ..Command::default() };
            self.state.apply(self.state.applied() + 1, 1, command).unwrap();
        }
    }

    fn compare(&mut self, before: (f64, f64), since: (f64, f64)) -> Vec<String> {
        let counts = |(answers, errors)| AnswerCounts { answers, errors };
        let comparison = Comparison { before: counts(before), since: counts(since) };
        let answers = watched(&self.state, self.now).map(|(service, ..)| (service.id, comparison)).collect();
        let mut told = Vec::new();
        self.act(&Board::default(), &answers, &mut told);
        told
    }

    fn release(&mut self, labels: &[(&str, &str)], image: &str) {
        let note = Note::of_cluster("released");
        self.write(vec![
            Write::ServiceSpec(WEB, spec(labels, image)),
            Write::Note(ObjectId::Service(WEB), Box::new(note)),
        ]);
    }
}

#[test]
fn a_task_that_fills_its_memory_ends_once_its_successor_runs() {
    let mut cluster = Cluster::new(&[("shoal.heal.memory", "90%")]);
    let leaks = |task: TaskId| if task == TASK { 950.0 } else { 100.0 };
    assert_eq!(cluster.run(HOUR, 0.0, |_| 100.0), [] as [String; 0]);
    let told = cluster.run(HOUR, 0.0, leaks);
    assert_eq!(told.len(), 1, "{told:?}");
    assert!(told[0].starts_with("web.1 gets a successor: its memory is nearly full"), "{told:?}");
    let successor = cluster.state.successor(TASK).unwrap().id;
    let decide = |cluster: &mut Cluster| {
        let mut orchestrator = Orchestrator::new(&cluster.state, Timestamp(0));
        let plan = orchestrator.decide(&cluster.state, cluster.now, &mut cluster.rng);
        for step in plan.steps {
            cluster.write(step.writes);
        }
        cluster.state.task(TASK).unwrap().desired
    };
    assert_eq!(decide(&mut cluster), TaskState::Running, "the successor does not run yet");
    let status = |state| TaskStatus { state, ..TaskStatus::default() };
    let mut other = cluster.state.clone();
    cluster.write(vec![Write::TaskStatus(successor, status(TaskState::Running))]);
    assert_eq!(decide(&mut cluster), TaskState::Shutdown);
    // Another one fails: the old task is all there is, and stays.
    std::mem::swap(&mut cluster.state, &mut other);
    cluster.write(vec![Write::TaskStatus(successor, status(TaskState::Failed))]);
    assert_eq!(decide(&mut cluster), TaskState::Running);
    assert!(cluster.state.successor(TASK).is_none());
}

#[test]
fn a_task_that_is_full_from_its_start_is_left_alone_however_old_it_gets() {
    let mut cluster = Cluster::new(&[("shoal.heal.memory", "90%")]);
    assert_eq!(cluster.run(HOUR * 3, 0.0, |_| 950.0), [] as [String; 0]);
    cluster.healer = Healer::default();
    assert_eq!(cluster.run(HOUR, 0.0, |_| 950.0), [] as [String; 0], "nor by the next leader");
    assert_eq!(cluster.run(HOUR, 0.0, |_| 960.0).len(), 1, "it does grow");
}

#[test]
fn a_fast_leak_is_replaced_before_it_dies_until_that_is_seen_not_to_help() {
    let mut cluster = Cluster::new(&[("shoal.heal.memory", "80%")]);
    // Full within 100 s.
    let life = |cluster: &mut Cluster| {
        let old = cluster.state.tasks().next().unwrap().id;
        let mut steps = (0..LIMIT).step_by(30);
        let told = steps.find_map(|used| cluster.run(Duration::from_secs(3), 0.0, |_| used as f32).pop())?;
        let next = Task::clone(cluster.state.successor(old).unwrap());
        let status = TaskStatus { state: TaskState::Running, ..TaskStatus::default() };
        cluster.write(vec![Write::TaskRemove(old), Write::TaskRemove(next.id)]);
        cluster.write(vec![Write::TaskCreate(Arc::new(Task { node_id: Some(NODE), status, ..next }))]);
        Some(told.contains("done no more"))
    };
    assert_eq!([(); 5].map(|()| life(&mut cluster)), [Some(false), Some(false), Some(true), None, None]);
    let by = crate::model::Author::Client { name: "eva".into(), node: "h1".into() };
    cluster.write(vec![Write::Note(ObjectId::Service(WEB), Box::new(Note { by, what: "Limits".into() }))]);
    assert_eq!(life(&mut cluster), Some(false));
}

#[test]
fn a_bad_release_is_rolled_back_though_it_was_scaled_or_deployed_again() {
    let labels = [("shoal.heal.errors", "2x")];
    let mut cluster = Cluster::new(&labels);
    cluster.release(&labels, "web:2");
    cluster.release(&labels, "web:2");
    let labels = [labels[0], ("team", "later")];
    let scaled =
        |image, replicas| ServiceSpec { mode: ServiceMode::Replicated { replicas }, ..spec(&labels, image) };
    cluster.write(vec![Write::ServiceSpec(WEB, scaled("web:2", 4))]);
    assert_eq!(cluster.compare((1e5, 0.0), (1e5, 1e4)).len(), 1);
    assert_eq!(cluster.state.service(WEB).unwrap().spec, scaled("web:1", 4));
    cluster.write(vec![Write::ServiceSpec(WEB, scaled("web:1", 5)), Write::ServiceUpdate(WEB, None)]);
    assert!(cluster.compare((1e5, 0.0), (1e5, 1e5)).is_empty(), "the bad release is no way back");
}

#[test]
fn memory_that_is_full_for_a_moment_only_or_not_known_replaces_nothing() {
    let mut cluster = Cluster::new(&[("shoal.heal.memory", "90%")]);
    cluster.now = cluster.now.plus(HOUR);
    for _ in 0..10 {
        assert!(cluster.run(Duration::from_mins(4), 0.0, |_| 999.0).is_empty());
        assert!(cluster.run(Duration::from_secs(3), 0.0, |_| f32::NAN).is_empty());
    }
    let mut without = Cluster::new(&[]);
    assert!(without.run(HOUR, 1.0, |_| 999.0).is_empty());
}

#[test]
fn a_release_with_many_more_errors_is_rolled_back_once() {
    let labels = [("shoal.heal.errors", "2x")];
    let mut cluster = Cluster::new(&labels);
    assert!(cluster.compare((1e5, 0.0), (1e5, 1e5)).is_empty(), "there is no release before the first");
    cluster.release(&labels, "web:2");
    for (before, since) in [
        ((1e5, 1e3), (1e5, 1.9e3)),
        // None of these says enough.
        ((100.0, 0.0), (1e5, 1e5)),
        ((1e5, 0.0), (100.0, 100.0)),
        ((1e5, 0.0), (1e5, 19.0)),
        ((1e5, 0.0), (1e5, 1.9e3)),
    ] {
        assert!(cluster.compare(before, since).is_empty(), "{before:?} {since:?}");
    }
    let told = cluster.compare((1e5, 1e3), (1e5, 5e3));
    assert_eq!(
        told,
        [
            "web: rollback started because 5 % of the answers were errors, and 1 % before it: Image web:2 -> web:1"
        ]
    );
    let web = cluster.state.service(WEB).unwrap();
    assert_eq!(web.spec.task.container.image, "web:1");
    assert!(matches!(web.update.as_ref().unwrap().state, UpdateState::RollbackStarted(_)));
    assert!(cluster.compare((1e5, 1e3), (1e5, 5e4)).is_empty(), "the way back is no release to go back from");
}

#[test]
fn an_old_release_is_judged_no_more() {
    let labels = [("shoal.heal.errors", "2x")];
    let mut cluster = Cluster::new(&labels);
    cluster.release(&labels, "web:2");
    cluster.now = cluster.now.plus(BEFORE);
    assert!(cluster.compare((1e5, 0.0), (1e5, 1e5)).is_empty());
}

#[test]
fn a_node_with_a_full_disk_rests_until_there_is_room_and_a_person_counts_more() {
    let mut cluster = Cluster::new(&[]);
    let minute = Duration::from_mins(1);
    let label = |cluster: &mut Cluster, availability: Option<Availability>, label: Option<&str>| {
        let mut spec = cluster.state.node(NODE).unwrap().spec.clone();
        spec.availability = availability.unwrap_or(spec.availability);
        match label {
            Some(limit) => drop(spec.labels.insert(DISK_LABEL.into(), limit.into())),
            None => drop(spec.labels.remove(DISK_LABEL)),
        }
        cluster.write(vec![Write::NodeSpec(NODE, spec)]);
    };
    let availability = |cluster: &Cluster| cluster.state.node(NODE).unwrap().spec.availability;
    label(&mut cluster, None, Some("90%"));
    assert_eq!(cluster.run(minute, 0.95, |_| 0.0), [" takes no new tasks: its disk is 95 % full"]);
    assert_eq!(availability(&cluster), Availability::Pause);
    assert!(cluster.run(minute, 0.87, |_| 0.0).is_empty(), "it would be full again soon");
    assert_eq!(cluster.run(minute, 0.8, |_| 0.0).len(), 1);
    assert_eq!(availability(&cluster), Availability::Active);
    cluster.run(minute, 0.95, |_| 0.0);
    label(&mut cluster, Some(Availability::Active), Some("90%"));
    assert!(cluster.run(minute, 0.99, |_| 0.0).is_empty(), "a person wants tasks there");
    label(&mut cluster, Some(Availability::Drain), None);
    assert_eq!(cluster.run(minute, 0.99, |_| 0.0).len(), 1);
    assert_eq!(availability(&cluster), Availability::Drain);
    assert!(cluster.run(minute, 0.99, |_| 0.0).is_empty());
}

#[test]
fn labels_that_do_not_fit_are_refused_by_name() {
    let refused = |label: &str, text: &str, change: fn(&mut ServiceSpec)| {
        let mut spec = spec(&[(label, text)], "web");
        change(&mut spec);
        HealOptions::of(&spec).unwrap_err().to_string()
    };
    let same: fn(&mut ServiceSpec) = |_| ();
    let unlimited: fn(&mut ServiceSpec) = |spec| spec.task = Arc::default();
    let unpublished: fn(&mut ServiceSpec) = |spec| spec.endpoint = EndpointSpec::default();
    for (label, text, change, told) in [
        ("shoal.heal.memory", "5%", same, "50% to 99%"),
        ("shoal.heal.memory", "95%", unlimited, "--limit-memory"),
        ("shoal.heal.errors", "1x", same, "1.5x to 100x"),
        ("shoal.heal.errors", "2x", unpublished, "mode ingress"),
        ("shoal.heal.call", "ftp://x", same, "http://"),
        ("shoal.heal.disk", "90%", same, "belongs to a node"),
        ("shoal.heal.cpu", "90%", same, "memory, errors and call"),
    ] {
        let error = refused(label, text, change);
        assert!(error.starts_with(label) && error.contains(told), "{error}");
    }
}
