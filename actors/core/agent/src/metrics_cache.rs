//! A manager's cache of the latest metrics and problems of each node, and the aggregation of the
//! metrics per service.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_faults::{Bug, is_injected};
use shoal_model::fields::InfoSince;
use shoal_model::labels::SILENCE;
use shoal_model::problems::Problem;
use shoal_model::{
    AlertKind, Metric, NodeId, NodeState, Role, ServiceId, Task, TaskId, TaskState, Timestamp,
};
use shoal_state::store::State;

use crate::alerts::{Alert, AlertId};
use crate::metrics::{SAMPLE_INTERVAL, Sample, Subject};
use crate::port_errors::{INGRESS_NAME, PortError, PortProblem};
use crate::problems::ProblemReport;
use crate::public_names::PublicNames;
use crate::traffic::RouteReport;

/// Maximum number of entries in each list of a report: tasks, service traffic and alerts.
pub const REPORT_ITEMS_MAX: usize = 2_000;
/// Time for which an OOM kill is a problem.
pub const OOM_KILL_RELEVANCE: Duration = Duration::from_mins(10);
/// Age at which a node's report expires. Its metrics are then missing rather than zero.
const REPORT_TTL: Duration = SAMPLE_INTERVAL.saturating_mul(3);
/// Upper bound for plausible metric values.
const VALUE_MAX: f32 = 1e18;

const LOG_ERROR_CHARS_MAX: usize = 256;
/// Traffic metrics of published ports that are aggregated by summing.
const TRAFFIC: [Metric; 7] = [
    Metric::Connections,
    Metric::Requests,
    Metric::Refused,
    Metric::Received,
    Metric::Sent,
    Metric::Responses,
    Metric::Errors,
];

/// One metrics report from a node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct NodeMetrics {
    pub node: Sample,
    pub tasks: Vec<(TaskId, Sample)>,
    /// Traffic that entered through this node, by service name. Any node can forge these values for
    /// any service, so managers take a service's traffic from `tasks` instead.
    pub traffic: Vec<(String, Sample)>,
    /// Alerts that the node derived from its metrics history.
    pub alerts: Vec<Alert>,
    /// The published ports that this node cannot serve.
    pub port_errors: Vec<PortError>,
    /// Why this node fails to store or to forward logs. Empty if it does not.
    pub log_error: String,
    /// `None` if the node does not observe the HTTP routes.
    #[serde(with = "InfoSince::<4>")]
    pub routes: Option<RouteReport>,
    /// The running tasks that have lost a process to the OOM killer within [`OOM_KILL_RELEVANCE`],
    /// with the number of kills since their start.
    #[serde(default, with = "InfoSince::<4>")]
    pub oom_kills: Vec<(TaskId, u64)>,
}

impl NodeMetrics {
    /// Returns the node's metrics, including the total traffic that entered through it.
    #[must_use]
    pub fn node_with_traffic(&self) -> Sample {
        let mut sums = Sums { sample: self.node, ..Sums::default() };
        TRAFFIC.into_iter().for_each(|metric| sums.add(metric, Some(0.0)));
        self.traffic.iter().for_each(|(_, sample)| sums.add_traffic(sample));
        sums.sample()
    }
}

/// Cache of the latest metrics report from each node. Clones share the reports.
#[derive(Debug, Clone, Default)]
pub struct MetricsCache {
    nodes: BTreeMap<NodeId, (Timestamp, Arc<NodeMetrics>)>,
    /// The nodes whose latest report [`Self::record_services`] has not used yet.
    unrecorded: BTreeSet<NodeId>,
    /// Each node's last report that was replaced while it was unrecorded.
    replaced: BTreeMap<NodeId, (Timestamp, Arc<NodeMetrics>)>,
    problems: BTreeMap<NodeId, NodeProblems>,
    public_names: Arc<PublicNames>,
}

/// The problems in a node's latest report.
#[derive(Debug, Clone)]
struct NodeProblems {
    received_at: Timestamp,
    problems: Arc<[Problem]>,
}

/// Accumulates metrics across nodes and tasks.
#[derive(Debug, Clone, Copy, Default)]
struct Sums {
    sample: Sample,
    /// Total request rate with a known latency, and the rate-weighted sum of latencies.
    responses: (f32, f32),
}

impl Sums {
    fn add(&mut self, metric: Metric, value: Option<f32>) {
        if let Some(value) = value {
            self.sample = self.sample.with(metric, self.sample.get(metric).unwrap_or_default() + value);
        }
    }

    fn add_traffic(&mut self, sample: &Sample) {
        for metric in TRAFFIC {
            self.add(metric, sample.get(metric));
        }
        if let Some(latency) = sample.get(Metric::Latency) {
            // Weight each latency by its request rate.
            let weight = sample.get(Metric::Requests).unwrap_or_default().max(f32::EPSILON);
            self.responses = (self.responses.0 + weight, self.responses.1 + weight * latency);
        }
    }

    fn sample(self) -> Sample {
        let (count, latencies) = self.responses;
        if count > 0.0 { self.sample.with(Metric::Latency, latencies / count) } else { self.sample }
    }
}

/// Returns whether a service's or node's labels silence alerts for this metric.
#[must_use]
pub fn is_silenced(labels: &BTreeMap<String, String>, metric: Metric) -> bool {
    SILENCE.items(labels).any(|kind| kind == metric.name())
}

/// Returns the alert with its subject's name taken from the state. Returns `None` if `node` may not
/// report on that subject or the alert is silenced.
fn named(state: &State, own: Option<NodeId>, node: NodeId, alert: &Alert) -> Option<Alert> {
    let (labels, name) = match alert.id.subject {
        Subject::Node(id) if id == node && alert.id.kind == AlertKind::Disk => {
            let node = state.node(id)?;
            (&node.spec.labels, node.name().to_owned())
        }
        Subject::Task(id) if alert.id.kind == AlertKind::Memory => {
            let task = state.task(id).filter(|task| task.node_id == Some(node) && task.is_live())?;
            (&state.service(task.service_id)?.spec.labels, task.slot_name())
        }
        Subject::Service(id) if own == Some(node) => {
            let service = state.service(id)?;
            (&service.spec.labels, service.spec.name.clone())
        }
        _ => return None,
    };
    (!is_silenced(labels, alert.id.kind.metric())).then(|| Alert { name, ..alert.clone() })
}

/// Fills in zero traffic, which nodes omit for tasks that have never had a client.
pub fn with_traffic(sample: &Sample) -> Sample {
    sample.or(&TRAFFIC.into_iter().fold(Sample::default(), |zeros, metric| zeros.with(metric, 0.0)))
}

fn is_sane(sample: &Sample) -> bool {
    sample.values().iter().all(|value| value.is_nan() || (0.0..VALUE_MAX).contains(value))
}

/// Returns whether a task exited on its own within the last sample period. A completed job task
/// does not count.
fn has_just_exited(task: &Task, is_job: bool, now: Timestamp) -> bool {
    let has_failed = matches!(task.status.state, TaskState::Failed | TaskState::Rejected);
    let has_ended = has_failed
        || !is_job && task.status.state == TaskState::Complete && task.desired > TaskState::Running;
    has_ended && now.since(task.meta.updated_at) < SAMPLE_INTERVAL
}

impl MetricsCache {
    /// Stores a node's report. Returns `false` and discards it if it is oversized, has implausible
    /// values or repeats an alert.
    pub fn take(&mut self, node: NodeId, mut metrics: NodeMetrics, now: Timestamp) -> bool {
        let mut samples = metrics.tasks.iter().map(|(_, sample)| sample);
        let mut traffic = metrics.traffic.iter().map(|(_, sample)| sample);
        let lengths =
            [metrics.tasks.len(), metrics.traffic.len(), metrics.alerts.len(), metrics.oom_kills.len()];
        let alerts: BTreeSet<AlertId> = metrics.alerts.iter().map(|alert| alert.id).collect();
        let is_short =
            lengths.iter().all(|length| *length <= REPORT_ITEMS_MAX) && alerts.len() == metrics.alerts.len();
        let is_taken = is_short && is_sane(&metrics.node) && samples.all(is_sane) && traffic.all(is_sane);
        if is_taken {
            metrics.port_errors = PortError::summarize(metrics.port_errors);
            metrics.routes = metrics.routes.map(RouteReport::bounded);
            metrics.log_error =
                format!("{:.LOG_ERROR_CHARS_MAX$}", shoal_model::sanitize_text(&metrics.log_error));

            let previous = self.nodes.insert(node, (now, Arc::new(metrics)));
            if !self.unrecorded.insert(node) {
                self.replaced.extend(previous.map(|previous| (node, previous)));
            }
        }
        is_taken
    }

    /// Replaces a node's problems with the part of `report` that it may send.
    pub fn take_problems(&mut self, node: NodeId, report: ProblemReport, now: Timestamp) {
        self.problems
            .insert(node, NodeProblems { received_at: now, problems: report.into_problems().into() });
    }

    /// Returns the problems that a node has found in itself, or `None` if it has no current report.
    #[must_use]
    pub fn problems(&self, node: NodeId) -> Option<&[Problem]> {
        self.problems.get(&node).map(|report| &*report.problems)
    }

    /// Returns the results of this manager's own checks.
    #[must_use]
    pub fn public_names(&self) -> &PublicNames {
        &self.public_names
    }

    pub fn public_names_mut(&mut self) -> &mut PublicNames {
        Arc::make_mut(&mut self.public_names)
    }

    /// Removes expired reports.
    pub fn forget(&mut self, now: Timestamp) {
        self.nodes.retain(|_, (at, _)| now.since(*at) < REPORT_TTL);
        self.unrecorded.retain(|node| self.nodes.contains_key(node));
        self.replaced.retain(|_, (at, _)| now.since(*at) < REPORT_TTL);
        self.problems.retain(|_, report| now.since(report.received_at) < REPORT_TTL);
    }

    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&Sample> {
        self.nodes.get(&id).map(|(_, metrics)| &metrics.node)
    }

    /// Returns the latest sample of each live task, with its arrival time. Samples from nodes other
    /// than the task's own are ignored.
    pub fn tasks<'a>(&'a self, state: &'a State) -> impl Iterator<Item = (&'a Task, Timestamp, &'a Sample)> {
        self.nodes.iter().flat_map(move |(node, (at, metrics))| {
            let own = move |(id, sample): &'a (TaskId, Sample)| {
                let task = state.task(*id).filter(|task| task.is_live())?;
                let is_own = task.node_id == Some(*node) || is_injected(Bug::ForeignMetricsAccepted);
                is_own.then_some((&**task, *at, sample))
            };
            metrics.tasks.iter().filter_map(own)
        })
    }

    /// Returns the live tasks with a recent OOM kill, and the number of their kills. Reports from
    /// nodes other than the task's own are ignored.
    pub fn oom_kills<'a>(&'a self, state: &'a State) -> impl Iterator<Item = (&'a Task, u64)> {
        self.nodes.iter().flat_map(move |(node, (_, metrics))| {
            metrics.oom_kills.iter().filter_map(move |(id, count)| {
                let task = state.task(*id).filter(|task| task.is_live() && task.node_id == Some(*node))?;
                Some((&**task, *count))
            })
        })
    }

    /// Returns the reported alerts, except those that are silenced or that the reporting node is
    /// not allowed to report. Service alerts are accepted only from the local node, `own`.
    #[must_use]
    pub fn alerts(&self, state: &State, own: Option<NodeId>) -> Vec<Alert> {
        let all = self
            .nodes
            .iter()
            .flat_map(|(node, (_, metrics))| metrics.alerts.iter().map(move |alert| (*node, alert)));
        all.filter_map(|(node, alert)| named(state, own, node, alert)).collect()
    }

    /// Returns the problem of each service that has a port which some node cannot serve.
    #[must_use]
    pub fn port_problems(&self, state: &State) -> BTreeMap<ServiceId, PortProblem> {
        let reports = self
            .nodes
            .iter()
            .flat_map(|(node, (_, metrics))| metrics.port_errors.iter().map(move |error| (*node, error)));
        PortProblem::collect(state, reports)
    }

    /// Returns why a node fails to store or to forward logs.
    #[must_use]
    pub fn log_error(&self, node: NodeId) -> Option<&str> {
        Some(self.nodes.get(&node)?.1.log_error.as_str()).filter(|error| !error.is_empty())
    }

    /// Returns when a node has last reported, and why it cannot serve the ports of the ingress.
    #[must_use]
    pub fn ingress_status(&self, node: NodeId) -> Option<(Timestamp, Option<&PortError>)> {
        let (at, metrics) = self.nodes.get(&node)?;
        Some((*at, metrics.port_errors.iter().find(|error| error.service == INGRESS_NAME)))
    }

    /// Returns what a node claims about the HTTP routes, including tasks and routes of other nodes.
    #[must_use]
    pub fn route_report(&self, node: NodeId) -> Option<&RouteReport> {
        self.nodes.get(&node)?.1.routes.as_ref()
    }

    /// Returns the [route report](Self::route_report) of each node that has one.
    pub fn route_reports(&self) -> impl Iterator<Item = (NodeId, &RouteReport)> {
        self.nodes.iter().filter_map(|(node, (_, metrics))| Some((*node, metrics.routes.as_ref()?)))
    }

    /// Returns the total traffic of a service's running tasks. Returns an empty sample if one of
    /// their nodes has no report, because a partial sum would look like a drop in traffic.
    fn served(&self, state: &State, service: ServiceId, sums: Sums) -> Sample {
        let running = state.tasks_of_service(service).filter(|task| task.is_live() && state.is_running(task));
        let is_complete = running.filter_map(|task| task.node_id).all(|node| self.nodes.contains_key(&node));
        if is_complete { with_traffic(&sums.sample()) } else { Sample::default() }
    }

    /// Returns the connections per second that no task accepted, by service. Only the node at which
    /// a connection entered can count it.
    ///
    /// Workers are untrusted, so a worker's count is used only if it runs the service, or if the
    /// service is known to be failing.
    fn refused(&self, state: &State, served: &BTreeMap<ServiceId, Sums>) -> BTreeMap<ServiceId, f32> {
        let mut runners: BTreeMap<ServiceId, BTreeSet<NodeId>> = BTreeMap::new();
        let mut refused = BTreeMap::new();
        for (id, (_, metrics)) in &self.nodes {
            let Some(node) = state.node(*id).filter(|node| node.status.state != NodeState::Down) else {
                continue;
            };
            for (name, sample) in &metrics.traffic {
                let rate = sample.get(Metric::Refused).filter(|rate| *rate > 0.0);
                let Some((rate, service)) = rate.zip(state.service_named(name)) else { continue };
                let runners = runners.entry(service.id).or_insert_with(|| {
                    let running = state.tasks_of_service(service.id).filter(|task| task.is_live());
                    let running = running.filter(|task| task.is_running_healthy() && state.is_running(task));
                    running.filter_map(|task| task.node_id).collect()
                });
                let by_tasks = served.get(&service.id).and_then(|sums| sums.sample.get(Metric::Refused));
                let is_failing = runners.is_empty() || by_tasks.is_some_and(|rate| rate > 0.0);
                if node.role == Role::Manager || runners.contains(id) || is_failing {
                    *refused.entry(service.id).or_default() += rate;
                }
            }
        }
        refused
    }

    /// Returns the samples to add to the services' history since the previous call, oldest first.
    ///
    /// Nodes report at the moment at which a manager records, so a late report and a punctual one
    /// can arrive between two calls. Each covers only its own interval, so both are needed.
    pub fn record_services(&mut self, state: &State, now: Timestamp) -> Vec<(ServiceId, Sample)> {
        let mut samples = Vec::new();
        if !self.replaced.is_empty() {
            let mut nodes = self.nodes.clone();
            nodes.append(&mut self.replaced);
            samples.extend(Self { nodes, ..Self::default() }.services(state, now));
        }

        self.unrecorded.clear();
        samples.extend(self.services(state, now));
        samples
    }

    /// Returns the aggregated metrics of each service, omitting services without data.
    #[must_use]
    pub fn services(&self, state: &State, now: Timestamp) -> BTreeMap<ServiceId, Sample> {
        let mut sums: BTreeMap<ServiceId, Sums> = BTreeMap::new();
        let mut served: BTreeMap<ServiceId, Sums> = BTreeMap::new();
        for (task, _, sample) in self.tasks(state) {
            let sum = sums.entry(task.service_id).or_default();
            sum.add(Metric::Cpu, sample.get(Metric::Cpu));
            sum.add(Metric::Memory, sample.get(Metric::Memory));
            // Skip the traffic of tasks on a down node: their clients have moved to other tasks and
            // would be counted twice.
            if !state.is_on_down_node(task) {
                served.entry(task.service_id).or_default().add_traffic(sample);
            }
        }
        let refused = self.refused(state, &served);
        let has_reports = !self.nodes.is_empty();
        for service in state.services() {
            if has_reports && state.is_published(&service.spec) {
                let traffic = self.served(state, service.id, served.remove(&service.id).unwrap_or_default());
                let traffic = traffic.with(Metric::Refused, refused.get(&service.id).copied().unwrap_or(0.0));
                let sum = sums.entry(service.id).or_default();
                sum.sample = sum.sample.or(&traffic);
            }
            let (tasks, is_job) = (|| state.tasks_of_service(service.id), service.spec.mode.is_job());
            let ended = tasks().filter(|task| has_just_exited(task, is_job, now)).count();
            // Report zero restarts between the exits of a crash loop, so that the pauses count
            // toward the restart rate.
            let has_ended = || has_reports && tasks().any(|task| task.status.state.is_terminal());
            if ended > 0 || sums.contains_key(&service.id) || has_ended() {
                sums.entry(service.id).or_default().add(Metric::Restarts, Some(ended as f32));
            }
        }
        sums.into_iter().map(|(id, sum)| (id, sum.sample())).collect()
    }
}

#[cfg(test)]
mod tests {
    use shoal_model::Service;
    use shoal_model::labels::SILENCE;
    use shoal_model::{
        EndpointSpec, Node, NodeStatus, PortConfig, ServiceMode, ServiceSpec, Slot, TaskSpec, TaskStatus,
    };
    use shoal_state::store::{Command, Write};

    use super::*;
    use crate::metrics::REPORT_INTERVAL;

    const WEB: ServiceId = ServiceId::from_u128(9);

    fn node(number: u128) -> NodeId {
        NodeId::from_u128(number)
    }

    /// Builds a state with three workers. Nodes 1 and 2 each run a task of the service.
    fn state() -> State {
        let spec = ServiceSpec {
            name: "web".into(),
            labels: BTreeMap::new(),
            mode: ServiceMode::Replicated { replicas: 2 },
            task: Arc::new(TaskSpec::default()),
            update: None,
            rollback: None,
            endpoint: EndpointSpec { ports: vec![PortConfig::default()], ..EndpointSpec::default() },
        };
        let mut writes = vec![Write::ServiceCreate(Box::new(Service::new(WEB, spec)))];
        writes.push(Write::NodeCreate(Box::new(Node { id: node(3), ..Node::default() })));
        for number in 1..=2 {
            writes.push(Write::NodeCreate(Box::new(Node { id: node(number), ..Node::default() })));
            let slot = Slot::Replica(number as u64);
            let task = Task::new(TaskId::from_u128(number), WEB, "web", slot, Arc::new(TaskSpec::default()));
            let status = TaskStatus { state: TaskState::Running, ..TaskStatus::default() };
            writes.push(Write::TaskCreate(Task { node_id: Some(node(number)), status, ..task }.into()));
        }
        let mut state = State::default();
        state.apply(1, 1, Command { at: Timestamp(0), writes, ..Command::default() }).unwrap();
        state
    }

    fn metrics(task: u128, cpu: f32, rate: f32, latency: f32) -> NodeMetrics {
        let traffic = Sample::default().with(Metric::Requests, rate).with(Metric::Latency, latency);
        NodeMetrics {
            tasks: vec![(TaskId::from_u128(task), traffic.with(Metric::Cpu, cpu))],
            traffic: vec![("web".into(), traffic), ("gone".into(), traffic)],
            ..NodeMetrics::default()
        }
    }

    #[test]
    fn service_cpu_is_summed_and_latency_is_weighted_by_requests() {
        let (state, mut cache, now) = (state(), MetricsCache::default(), Timestamp(60_000));
        assert!(cache.take(node(1), metrics(1, 0.5, 30.0, 0.1), now));
        assert!(cache.take(node(2), metrics(2, 1.0, 10.0, 0.5), now));
        let web = cache.services(&state, now)[&WEB];
        assert_eq!((web.get(Metric::Cpu), web.get(Metric::Requests)), (Some(1.5), Some(40.0)));
        assert!((web.get(Metric::Latency).unwrap() - 0.2).abs() < 1e-6, "{web:?}");
        assert_eq!((web.get(Metric::Memory), web.get(Metric::Restarts)), (None, Some(0.0)));
    }

    #[test]
    fn report_that_is_replaced_early_is_recorded_once() {
        let (state, mut cache, now) = (state(), MetricsCache::default(), Timestamp(60_000));
        cache.take(node(2), metrics(2, 0.0, 1.0, 0.0), now);
        let mut record = |rates: &[f32]| -> Vec<_> {
            for rate in rates {
                cache.take(node(1), metrics(1, 0.0, *rate, 0.0), now);
            }
            cache.record_services(&state, now).iter().map(|(_, web)| web.get(Metric::Requests)).collect()
        };

        assert_eq!(record(&[30.0, 0.0]), [Some(31.0), Some(1.0)]);
        assert_eq!(record(&[5.0]), [Some(6.0)]);
    }

    #[test]
    fn restart_metric_counts_only_recent_exits_and_ignores_finished_jobs() {
        let (mut state, mut cache, task) = (state(), MetricsCache::default(), TaskId::from_u128(1));
        let done = TaskStatus { state: TaskState::Complete, ..TaskStatus::default() };
        let writes = vec![Write::TaskStatus(task, done), Write::TaskDesired(task, TaskState::Shutdown)];
        state.apply(2, 1, Command { writes, ..Command::default() }).unwrap();
        cache.take(node(1), NodeMetrics::default(), Timestamp(0));
        let restarts = |at| cache.services(&state, Timestamp(at))[&WEB].get(Metric::Restarts);
        assert_eq!([restarts(1_000), restarts(16_000)], [Some(1.0), Some(0.0)]);
        assert!(!has_just_exited(state.task(task).unwrap(), true, Timestamp(1_000)));
    }

    #[test]
    fn invalid_metrics_and_metrics_for_tasks_of_other_nodes_are_discarded() {
        let (state, mut cache, now) = (state(), MetricsCache::default(), Timestamp(60_000));
        assert!(cache.take(node(1), metrics(2, 64.0, 0.0, 0.0), now));
        assert_eq!(cache.services(&state, now)[&WEB].get(Metric::Cpu), None);
        for value in [-1.0, f32::INFINITY, 1e30] {
            assert!(!cache.take(node(1), metrics(1, value, 0.0, 0.0), now), "{value}");
        }
        let many = vec![(TaskId::from_u128(1), Sample::default()); REPORT_ITEMS_MAX + 1];
        assert!(!cache.take(node(1), NodeMetrics { tasks: many, ..NodeMetrics::default() }, now));
    }

    #[test]
    fn mean_of_metric_samples_ignores_missing_values() {
        let some = |cpu| Sample::default().with(Metric::Cpu, cpu).with(Metric::Restarts, cpu);
        let mean = Sample::mean(&[some(1.0), Sample::default(), some(2.0)]);
        assert_eq!((mean.get(Metric::Cpu), mean.get(Metric::Restarts)), (Some(1.5), Some(2.0)));
        assert_eq!((mean.get(Metric::Memory), Sample::mean(&[]).get(Metric::Cpu)), (None, None));
    }

    #[test]
    fn alerts_about_other_nodes_and_silenced_alerts_are_dropped() {
        let (mut state, mut cache, now) = (state(), MetricsCache::default(), Timestamp(60_000));
        let alert = |subject| Alert {
            id: AlertId {
                subject,
                kind: if matches!(subject, Subject::Node(_)) { AlertKind::Disk } else { AlertKind::Memory },
            },
            name: "x".into(),
            since: now,
            evaluated_at: now,
            limit_at: None,
            per_second: 1.0,
        };
        let subjects = [
            Subject::Node(node(1)),
            Subject::Node(node(2)),
            Subject::Task(TaskId::from_u128(1)),
            Subject::Task(TaskId::from_u128(2)),
            Subject::Service(WEB),
        ];
        let alerts = subjects.map(alert).to_vec();
        assert!(cache.take(node(1), NodeMetrics { alerts, ..NodeMetrics::default() }, now));
        assert_eq!((cache.alerts(&state, None).len(), cache.alerts(&state, Some(node(1))).len()), (2, 3));
        let mut spec = state.service(WEB).unwrap().spec.clone();
        spec.labels.insert(SILENCE.key.into(), "restarts, memory".into());
        let writes = vec![Write::ServiceSpec(WEB, spec)];
        state.apply(2, 1, Command { writes, ..Command::default() }).unwrap();
        assert_eq!(
            cache.alerts(&state, Some(node(1))).len(),
            1,
            "expected only the node's own alert to remain"
        );
    }

    #[test]
    fn stale_node_metrics_expire() {
        let (state, mut cache) = (state(), MetricsCache::default());
        cache.take(node(1), metrics(1, 0.5, 1.0, 0.1), Timestamp(60_000));
        cache.forget(Timestamp(90_000));
        assert!(cache.node(node(1)).is_some());
        cache.forget(Timestamp(120_000));
        assert!(cache.services(&state, Timestamp(120_000)).is_empty());
    }

    #[test]
    fn missing_node_report_does_not_lower_service_request_rate() {
        let (mut state, mut cache, now) =
            (state(), MetricsCache::default(), Timestamp(0).plus(REPORT_INTERVAL * 3));
        let requests =
            |cache: &MetricsCache, state: &State| cache.services(state, now)[&WEB].get(Metric::Requests);
        cache.take(node(2), metrics(2, 1.0, 40.0, 0.1), now);
        assert_eq!(
            requests(&cache, &state),
            None,
            "expected no request rate while a node's report is missing"
        );
        cache.take(node(1), metrics(1, 0.5, 20.0, 0.1), Timestamp(0));
        assert_eq!(
            requests(&cache, &state),
            Some(60.0),
            "expected the request rate to use the node's previous report"
        );
        let down = NodeStatus { state: NodeState::Down, ..NodeStatus::default() };
        let writes = vec![Write::NodeStatus(node(1), down)];
        state.apply(2, 1, Command { writes, ..Command::default() }).unwrap();
        assert_eq!(
            requests(&cache, &state),
            Some(40.0),
            "expected the request rate to exclude the down node"
        );
    }

    #[test]
    fn worker_without_a_live_task_cannot_change_service_metrics() {
        let (mut state, mut cache, now) = (state(), MetricsCache::default(), Timestamp(60_000));
        let forged = Sample::from_values([1e3; Metric::ALL.len()]);
        let forged = NodeMetrics {
            tasks: [1, 2].map(|task| (TaskId::from_u128(task), forged)).to_vec(),
            traffic: vec![("web".into(), forged)],
            ..NodeMetrics::default()
        };
        let writes = vec![Write::TaskDesired(TaskId::from_u128(2), TaskState::Shutdown)];
        state.apply(2, 1, Command { writes, ..Command::default() }).unwrap();
        cache.take(node(1), metrics(1, 0.5, 20.0, 0.1), now);
        let honest = cache.services(&state, now);
        for malicious in [2, 3] {
            assert!(cache.take(node(malicious), forged.clone(), now));
            assert_eq!(cache.services(&state, now), honest);
        }
    }

    #[test]
    fn refused_connections_count_only_if_a_node_running_the_service_reports_them() {
        let (state, mut cache, now) = (state(), MetricsCache::default(), Timestamp(60_000));
        let refused = Sample::default().with(Metric::Refused, 5.0);
        let entry = NodeMetrics { traffic: vec![("web".into(), refused)], ..NodeMetrics::default() };
        cache.take(node(3), entry, now);
        assert_eq!(cache.services(&state, now)[&WEB].get(Metric::Refused), Some(0.0));
        let task = NodeMetrics { tasks: vec![(TaskId::from_u128(1), refused)], ..NodeMetrics::default() };
        cache.take(node(1), task, now);
        assert_eq!(cache.services(&state, now)[&WEB].get(Metric::Refused), Some(5.0));
    }
}
