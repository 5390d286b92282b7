use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng as _;
use rand_chacha::ChaCha8Rng;
use shoal_agent::metrics::Sample;
use shoal_agent::metrics_cache::NodeMetrics;
use shoal_model::labels::{HEAL_DISK, ServiceSettings};
use shoal_model::{
    AuditRecord, Availability, EndpointSpec, Metric, Node, NodeId, ObjectId, PortConfig, Service,
    ServiceMode, ServiceSpec, Slot, Task, TaskId, TaskSpec, TaskState, TaskStatus, UpdateState,
};
use shoal_state::store::Write;
use shoal_state::testkit::{Cluster, deref_to_cluster};

use super::*;
use crate::orchestrator::Orchestrator;

const WEB: ServiceId = ServiceId::from_u128(9);
const NODE: NodeId = NodeId::from_u128(1);
const TASK: TaskId = TaskId::from_u128(1);
const LIMIT: u64 = 1000;
const HOUR: Duration = Duration::from_hours(1);

/// Runs the healer for a service with one running task.
struct Healing {
    cluster: Cluster,
    healer: Healer,
    rng: ChaCha8Rng,
}

deref_to_cluster!(Healing, ());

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

impl Healing {
    fn new(labels: &[(&str, &str)]) -> Self {
        let mut healing = Self {
            cluster: Cluster::at(Timestamp(1_000_000_000)),
            healer: Healer::default(),
            rng: ChaCha8Rng::seed_from_u64(1),
        };
        let service = Service::new(WEB, spec(labels, "web:1"));
        let task = Task::new(TASK, WEB, "web", Slot::Replica(1), Arc::clone(&service.spec.task));
        let status = TaskStatus { state: TaskState::Running, ..TaskStatus::default() };
        let node = Node {
            id: NODE,
            status: shoal_model::NodeStatus { state: shoal_model::NodeState::Ready, ..Default::default() },
            ..Node::default()
        };
        healing.write_all(vec![
            Write::NodeCreate(Box::new(node)),
            Write::ServiceCreate(Box::new(service)),
            Write::audit(ObjectId::Service(WEB), AuditRecord::by_cluster("created")),
        ]);
        let spec_version = healing.state.applied();
        healing.write_all(vec![Write::TaskCreate(
            Task { node_id: Some(NODE), status, spec_version, ..task }.into(),
        )]);
        healing
    }

    /// Reports these metrics every 3 s for `time` and applies the healer's actions. Returns their
    /// descriptions.
    fn run(&mut self, time: Duration, disk: f32, memory: impl Fn(TaskId) -> f32) -> Vec<String> {
        let end = self.now.plus(time);
        let mut log_message = Vec::new();
        while self.now < end {
            self.pass(Duration::from_secs(3));
            let mut cache = MetricsCache::default();
            let of = |task: &Arc<Task>| (task.id, Sample::default().with(Metric::Memory, memory(task.id)));
            let tasks = self.state.tasks().map(of).collect();
            let node = Sample::default().with(Metric::Disk, disk);
            cache.take(NODE, NodeMetrics { node, tasks, ..NodeMetrics::default() }, self.now);
            self.act(&cache, &BTreeMap::new(), &mut log_message);
        }
        log_message
    }

    fn act(
        &mut self,
        cache: &MetricsCache,
        responses: &BTreeMap<ServiceId, Comparison>,
        log_message: &mut Vec<String>,
    ) {
        for action in
            self.healer.decide(&self.cluster.state, cache, responses, self.cluster.now, &mut self.rng)
        {
            log_message.push(action.log_message);
            self.commit_steps([action.step]);
        }
    }

    fn compare(&mut self, before: (f64, f64), since: (f64, f64)) -> Vec<String> {
        self.compare_nodes(before, &[since])
    }

    /// Runs one task of the current revision on a separate worker for each entry of `nodes`. Each
    /// entry holds the (responses, errors) that its worker reports.
    fn compare_nodes(&mut self, before: (f64, f64), nodes: &[(f64, f64)]) -> Vec<String> {
        self.healer = Healer::default();
        self.cluster.write_all(self.state.tasks().map(|task| Write::TaskRemove(task.id)).collect());
        let service = Arc::clone(self.state.service(WEB).unwrap());
        let mut cache = MetricsCache::default();
        for (number, (responses, errors)) in (1u64..).zip(nodes) {
            let (id, node) = (TaskId::from_u128(number.into()), NodeId::from_u128(number.into()));
            if self.state.node(node).is_none() {
                self.write_all(vec![Write::NodeCreate(Box::new(Node { id: node, ..Node::default() }))]);
            }
            let task = Task::new(id, WEB, "web", Slot::Replica(number), Arc::clone(&service.spec.task));
            let status = TaskStatus { state: TaskState::Running, ..TaskStatus::default() };
            let task = Task { node_id: Some(node), status, spec_version: service.task_spec_version, ..task };
            self.write_all(vec![Write::TaskCreate(task.into())]);
            let sample = Sample::default().with(Metric::Responses, *responses as f32);
            let tasks = vec![(id, sample.with(Metric::Errors, *errors as f32))];
            cache.take(node, NodeMetrics { tasks, ..NodeMetrics::default() }, self.now);
        }
        let since = nodes.iter().fold((0.0, 0.0), |sum, node| (sum.0 + node.0, sum.1 + node.1));
        let counts = |(responses, errors)| ResponseCounts { responses, errors };
        let comparison = Comparison { before: counts(before), since: counts(since) };
        let responses =
            watched(&self.state, self.now).map(|(service, ..)| (service.id, comparison)).collect();
        let mut log_message = Vec::new();
        self.act(&cache, &responses, &mut log_message);
        log_message
    }

    fn deploy_revision(&mut self, labels: &[(&str, &str)], image: &str) {
        let audit_entry = AuditRecord::by_cluster("released");
        self.write_all(vec![
            Write::ServiceSpec(WEB, spec(labels, image)),
            Write::audit(ObjectId::Service(WEB), audit_entry),
        ]);
    }
}

#[test]
fn task_with_memory_leak_is_stopped_once_its_replacement_runs() {
    let mut healing = Healing::new(&[("shoal.heal.memory", "90%")]);
    let leaks = |task: TaskId| if task == TASK { 950.0 } else { 100.0 };
    assert_eq!(healing.run(HOUR, 0.0, |_| 100.0), [] as [String; 0]);
    let log_message = healing.run(HOUR, 0.0, leaks);
    assert_eq!(log_message.len(), 1, "{log_message:?}");
    assert!(
        log_message[0].starts_with("web.1 is being replaced: its memory is nearly full"),
        "{log_message:?}"
    );
    let replacement_task = healing.state.replacement_task(TASK).unwrap().id;
    let decide = |healing: &mut Healing| {
        let mut orchestrator = Orchestrator::new(&healing.state, Timestamp(0));
        let plan = orchestrator.decide(&healing.cluster.state, healing.cluster.now, &mut healing.rng);
        for step in plan.steps {
            healing.write_all(step.writes);
        }
        healing.state.task(TASK).unwrap().desired
    };
    assert_eq!(decide(&mut healing), TaskState::Running, "the old task must run until its replacement does");
    let status = |state| TaskStatus { state, ..TaskStatus::default() };
    let mut other = healing.state.clone();
    healing.write_all(vec![Write::TaskStatus(replacement_task, status(TaskState::Running))]);
    assert_eq!(decide(&mut healing), TaskState::Shutdown);
    // If the replacement fails instead, the old task keeps running.
    std::mem::swap(&mut healing.state, &mut other);
    healing.write_all(vec![Write::TaskStatus(replacement_task, status(TaskState::Failed))]);
    assert_eq!(decide(&mut healing), TaskState::Running);
    assert!(healing.state.replacement_task(TASK).is_none());
}

#[test]
fn task_with_high_but_steady_memory_usage_is_not_replaced() {
    let mut healing = Healing::new(&[("shoal.heal.memory", "90%")]);
    assert_eq!(healing.run(HOUR * 3, 0.0, |_| 950.0), [] as [String; 0]);
    healing.healer = Healer::default();
    assert_eq!(
        healing.run(HOUR, 0.0, |_| 950.0),
        [] as [String; 0],
        "a new leader must not replace the task either"
    );
    assert_eq!(
        healing.run(HOUR, 0.0, |_| 960.0).len(),
        1,
        "expected the task to be replaced once its memory grows again"
    );
}

#[test]
fn fast_leaking_task_is_replaced_until_retry_limit() {
    let mut healing = Healing::new(&[("shoal.heal.memory", "80%")]);
    // Each task would reach its limit within 100 s.
    let life = |healing: &mut Healing| {
        let old = healing.state.tasks().next().unwrap().id;
        let mut steps = (0..LIMIT).step_by(30);
        let log_message =
            steps.find_map(|used| healing.run(Duration::from_secs(3), 0.0, |_| used as f32).pop())?;
        let next = Task::clone(healing.state.replacement_task(old).unwrap());
        let status = TaskStatus { state: TaskState::Running, ..TaskStatus::default() };
        healing.write_all(vec![Write::TaskRemove(old), Write::TaskRemove(next.id)]);
        healing.write_all(vec![Write::TaskCreate(Task { node_id: Some(NODE), status, ..next }.into())]);
        Some(log_message.contains("replacements stop"))
    };
    assert_eq!([(); 5].map(|()| life(&mut healing)), [Some(false), Some(false), Some(true), None, None]);
    let by = shoal_model::Author::Client { name: "eva".into(), node: "h1".into() };
    healing.write_all(vec![Write::audit(ObjectId::Service(WEB), AuditRecord::new(by, "Limits"))]);
    assert_eq!(life(&mut healing), Some(false));
}

#[test]
fn revision_with_errors_is_rolled_back_even_after_scaling_or_redeploy() {
    let labels = [("shoal.heal.errors", "2x")];
    let mut healing = Healing::new(&labels);
    healing.deploy_revision(&labels, "web:2");
    healing.deploy_revision(&labels, "web:2");
    let labels = [labels[0], ("team", "later")];
    let scaled =
        |image, replicas| ServiceSpec { mode: ServiceMode::Replicated { replicas }, ..spec(&labels, image) };
    healing.write_all(vec![Write::ServiceSpec(WEB, scaled("web:2", 4))]);
    assert_eq!(healing.compare((1e5, 0.0), (1e5, 1e4)).len(), 1);
    assert_eq!(healing.state.service(WEB).unwrap().spec, scaled("web:1", 4));
    healing.write_all(vec![Write::ServiceSpec(WEB, scaled("web:1", 5)), Write::ServiceUpdate(WEB, None)]);
    assert!(healing.compare((1e5, 0.0), (1e5, 1e5)).is_empty(), "expected no rollback to the bad revision");
}

#[test]
fn task_is_not_replaced_for_brief_memory_spike_or_missing_metric() {
    let mut healing = Healing::new(&[("shoal.heal.memory", "90%")]);
    healing.pass(HOUR);
    for _ in 0..10 {
        assert!(healing.run(Duration::from_mins(4), 0.0, |_| 999.0).is_empty());
        assert!(healing.run(Duration::from_secs(3), 0.0, |_| f32::NAN).is_empty());
    }
    let mut without = Healing::new(&[]);
    assert!(without.run(HOUR, 1.0, |_| 999.0).is_empty());
}

#[test]
fn high_error_rate_triggers_one_rollback() {
    let labels = [("shoal.heal.errors", "2x")];
    let mut healing = Healing::new(&labels);
    assert!(
        healing.compare((1e5, 0.0), (1e5, 1e5)).is_empty(),
        "expected no rollback for a service without a previous revision"
    );
    healing.deploy_revision(&labels, "web:2");
    for (before, since) in [
        ((1e5, 1e3), (1e5, 1.9e3)),
        // Too few responses or errors to justify a rollback.
        ((100.0, 0.0), (1e5, 1e5)),
        ((1e5, 0.0), (100.0, 100.0)),
        ((1e5, 0.0), (1e5, 19.0)),
        ((1e5, 0.0), (1e5, 1.9e3)),
    ] {
        assert!(
            healing.compare(before, since).is_empty(),
            "expected no rollback for (responses, errors) of {before:?} before and {since:?} since the update"
        );
    }
    let log_message = healing.compare((1e5, 1e3), (1e5, 5e3));
    assert_eq!(
        log_message,
        ["web: rollback started because 5% of responses were errors, compared with 1% before \
             the update: Image web:2 -> web:1"]
    );
    let web = healing.state.service(WEB).unwrap();
    assert_eq!(web.spec.task.container.image, "web:1");
    assert!(matches!(web.update.as_ref().unwrap().state, UpdateState::RollbackStarted(_)));
    assert_eq!(web.previous_spec, None);
    assert!(healing.compare((1e5, 1e3), (1e5, 5e4)).is_empty(), "a rollback must not be rolled back");
}

#[test]
fn errors_reported_by_only_one_worker_trigger_no_rollback() {
    let labels = [("shoal.heal.errors", "2x")];
    let mut healing = Healing::new(&labels);
    healing.deploy_revision(&labels, "web:2");
    for nodes in [[(1e3, 0.0), (1e17, 1e17)], [(0.0, 0.0), (1e3, 1e3)], [(1e4, 190.0), (100.0, 100.0)]] {
        assert_eq!(healing.compare_nodes((1e5, 0.0), &nodes), [""; 0], "{nodes:?}");
    }
    let updating = shoal_model::UpdateStatus::new(UpdateState::Updating, healing.now);
    healing.write_all(vec![Write::ServiceUpdate(WEB, Some(updating))]);
    assert_eq!(
        healing.compare((1e5, 0.0), (1e3, 1e3)),
        [""; 0],
        "expected no rollback for errors from a single node, even during an update"
    );
    assert_eq!(healing.compare_nodes((1e5, 0.0), &[(1e3, 100.0), (1e3, 50.0)]).len(), 1);
}

#[test]
fn automatic_rollback_does_not_count_as_manual_scaling() {
    let labels = [("shoal.heal.errors", "2x"), ("shoal.scale", "1..9"), ("shoal.scale.requests", "10")];
    let mut healing = Healing::new(&labels);
    let (mode, deployed_at) = (ServiceMode::Replicated { replicas: 4 }, healing.now);
    healing.write_all(vec![
        Write::ServiceSpec(WEB, ServiceSpec { mode: mode.clone(), ..spec(&labels, "web:2") }),
        Write::audit(ObjectId::Service(WEB), AuditRecord::by_cluster("released")),
    ]);
    healing.pass(Duration::from_mins(10));
    assert_eq!(healing.compare((1e5, 0.0), (1e5, 1e4)).len(), 1);
    assert_eq!(healing.state.manually_scaled_at(WEB), Some(deployed_at));
    assert_eq!(healing.state.service(WEB).unwrap().spec.mode, mode);
}

#[test]
fn revision_is_not_rolled_back_after_observation_window() {
    let labels = [("shoal.heal.errors", "2x")];
    let mut healing = Healing::new(&labels);
    healing.deploy_revision(&labels, "web:2");
    healing.pass(COMPARISON_WINDOW);
    assert!(healing.compare((1e5, 0.0), (1e5, 1e5)).is_empty());
}

#[test]
fn full_disk_pauses_node_unless_user_overrides() {
    let mut healing = Healing::new(&[]);
    let minute = Duration::from_mins(1);
    let label = |healing: &mut Healing, availability: Option<Availability>, label: Option<&str>| {
        let mut spec = healing.state.node(NODE).unwrap().spec.clone();
        spec.availability = availability.unwrap_or(spec.availability);
        match label {
            Some(limit) => drop(spec.labels.insert(HEAL_DISK.key.into(), limit.into())),
            None => drop(spec.labels.remove(HEAL_DISK.key)),
        }
        healing.write_all(vec![Write::NodeSpec(NODE, spec)]);
    };
    let availability = |healing: &Healing| healing.state.node(NODE).unwrap().spec.availability;
    label(&mut healing, None, Some("90%"));
    assert_eq!(healing.run(minute, 0.95, |_| 0.0), [" accepts no new tasks: its disk is 95% full"]);
    assert_eq!(availability(&healing), Availability::Pause);
    assert!(
        healing.run(minute, 0.87, |_| 0.0).is_empty(),
        "expected no action while disk usage is within the hysteresis range"
    );
    assert_eq!(healing.run(minute, 0.8, |_| 0.0).len(), 1);
    assert_eq!(availability(&healing), Availability::Active);
    healing.run(minute, 0.95, |_| 0.0);
    label(&mut healing, Some(Availability::Active), Some("90%"));
    assert!(
        healing.run(minute, 0.99, |_| 0.0).is_empty(),
        "expected a node that a user reactivated not to be paused again"
    );
    label(&mut healing, Some(Availability::Drain), None);
    assert_eq!(healing.run(minute, 0.99, |_| 0.0).len(), 1);
    assert_eq!(availability(&healing), Availability::Drain);
    assert!(healing.run(minute, 0.99, |_| 0.0).is_empty());
}

#[test]
fn invalid_heal_labels_are_rejected() {
    let rejected = |label: &str, text: &str, change: fn(&mut ServiceSpec)| {
        let mut spec = spec(&[(label, text)], "web");
        change(&mut spec);
        ServiceSettings::parse(&spec).unwrap_err().to_string()
    };
    let same: fn(&mut ServiceSpec) = |_| ();
    let unlimited: fn(&mut ServiceSpec) = |spec| spec.task = Arc::default();
    let unpublished: fn(&mut ServiceSpec) = |spec| spec.endpoint = EndpointSpec::default();
    for (label, text, change, log_message) in [
        ("shoal.heal.memory", "5%", same, "50% to 99%"),
        ("shoal.heal.memory", "95%", unlimited, "--limit-memory"),
        ("shoal.heal.errors", "1x", same, "1.5x to 100x"),
        ("shoal.heal.errors", "2x", unpublished, "ingress mode"),
        ("shoal.heal.webhook", "ftp://x", same, "http://"),
        ("shoal.heal.disk", "90%", same, "only supported on nodes"),
        ("shoal.heal.cpu", "90%", same, "shoal.heal.errors, shoal.heal.webhook"),
    ] {
        let error = rejected(label, text, change);
        assert!(error.starts_with(label) && error.contains(log_message), "{error}");
    }
}

#[test]
fn errors_during_maintenance_trigger_no_rollback() {
    let labels = [("shoal.heal.errors", "2x")];
    let mut healing = Healing::new(&labels);
    healing.deploy_revision(&labels, "web:2");
    let window = shoal_model::Maintenance { started_at: healing.now, until: healing.now.plus(HOUR) };

    for (window, rollbacks) in [(Some(window), 0), (None, 1)] {
        healing.write_all(vec![Write::NodeMaintenance(NODE, window)]);

        assert_eq!(healing.compare((1e5, 0.0), (1e5, 1e4)).len(), rollbacks);
    }
}
