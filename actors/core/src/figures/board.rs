//! What all nodes measured last, as each manager is told of it, and what that makes of services.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Figure, SAMPLE_EVERY, Sample, Subject, TELL_EVERY};
use crate::mesh::OptionsError;
use crate::model::{NodeId, NodeState, PortMode, ServiceId, Task, TaskId, TaskState, Timestamp};
use crate::store::State;
use crate::trends::{Trend, TrendId, TrendKind};

/// Tasks that a node may tell of at once, and services whose traffic it may.
pub const TOLD_MAX: usize = 2_000;
/// Who has said nothing for longer has no figures: a gap is no load.
const KEPT: Duration = SAMPLE_EVERY.saturating_mul(3);
/// Clients are counted for less long: those of a node that is lost come to others at once, and would be counted twice.
const CLIENTS_KEPT: Duration = TELL_EVERY.saturating_add(Duration::from_secs(2));
/// No figure is as large as this, whatever a node says.
const VALUE_MAX: f32 = 1e18;

/// What clients do at published ports, as sums.
const TRAFFIC: [Figure; 7] = [
    Figure::Connections,
    Figure::Requests,
    Figure::Refused,
    Figure::Received,
    Figure::Sent,
    Figure::Answers,
    Figure::Errors,
];

/// What a node measured at one time.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct NodeFigures {
    pub node: Sample,
    pub tasks: Vec<(TaskId, Sample)>,
    /// Clients that came through this node, by the names of services.
    pub traffic: Vec<(String, Sample)>,
    /// What its history says of itself and its tasks.
    pub trends: Vec<Trend>,
}

impl NodeFigures {
    /// The node's own figures with what all clients did that came through it.
    #[must_use]
    pub fn node_with_traffic(&self) -> Sample {
        let mut sums = Sums { sample: self.node, ..Sums::default() };
        TRAFFIC.into_iter().for_each(|figure| sums.add(figure, Some(0.0)));
        self.traffic.iter().for_each(|(_, sample)| sums.add_traffic(sample));
        sums.sample()
    }
}

/// The newest figures of each node.
#[derive(Debug, Clone, Default)]
pub struct Board {
    nodes: BTreeMap<NodeId, (Timestamp, NodeFigures)>,
}

/// Sums over nodes and tasks.
#[derive(Debug, Clone, Copy, Default)]
struct Sums {
    sample: Sample,
    /// Answers a second whose latency is known, and the sum of their latencies.
    answers: (f32, f32),
}

impl Sums {
    fn add(&mut self, figure: Figure, value: Option<f32>) {
        if let Some(value) = value {
            self.sample = self.sample.with(figure, self.sample.get(figure).unwrap_or_default() + value);
        }
    }

    fn add_traffic(&mut self, sample: &Sample) {
        for figure in TRAFFIC {
            self.add(figure, sample.get(figure));
        }
        if let Some(latency) = sample.get(Figure::Latency) {
            // Who has many clients counts for more.
            let weight = sample.get(Figure::Requests).unwrap_or_default().max(f32::EPSILON);
            self.answers = (self.answers.0 + weight, self.answers.1 + weight * latency);
        }
    }

    fn sample(self) -> Sample {
        let (count, latencies) = self.answers;
        if count > 0.0 { self.sample.with(Figure::Latency, latencies / count) } else { self.sample }
    }
}

/// Label of a service or node: kinds of trends that nobody wants to hear of, such as `memory,restarts`.
const SILENCE_LABEL: &str = "shoal.silence";

/// Check what a service's or node's labels silence.
///
/// # Errors
/// The kind that is unknown, and those that are known.
pub fn check_silence(labels: &BTreeMap<String, String>) -> Result<(), OptionsError> {
    let known = TrendKind::ALL.map(|kind| kind.figure().name());
    let kinds = labels.get(SILENCE_LABEL).map(String::as_str).unwrap_or_default();
    let mut kinds = kinds.split(',').map(str::trim).filter(|kind| !kind.is_empty());
    kinds.find(|kind| !known.contains(kind)).map_or(Ok(()), |kind| {
        let problem = format!("{kind:?} is unknown: some of {} are wanted", known.join(", "));
        Err(OptionsError::new(SILENCE_LABEL, problem))
    })
}

/// Whether the labels of a service or node say that nobody wants to hear of this figure.
#[must_use]
pub fn is_silenced(labels: &BTreeMap<String, String>, figure: Figure) -> bool {
    let kinds = labels.get(SILENCE_LABEL).map(String::as_str).unwrap_or_default();
    kinds.split(',').any(|kind| kind.trim() == figure.name())
}

/// A trend by the name that the state has for its subject, if this node may speak of it and people want to hear.
fn named(state: &State, own: Option<NodeId>, node: NodeId, trend: &Trend) -> Option<Trend> {
    let (labels, name) = match trend.id.subject {
        Subject::Node(id) if id == node && trend.id.kind == TrendKind::Disk => {
            let node = state.node(id)?;
            (&node.spec.labels, node.name().to_owned())
        }
        Subject::Task(id) => {
            let task = state.task(id).filter(|task| task.node_id == Some(node) && task.is_live())?;
            (&state.service(task.service_id)?.spec.labels, task.slot_name())
        }
        Subject::Service(id) if own == Some(node) => {
            let service = state.service(id)?;
            (&service.spec.labels, service.spec.name.clone())
        }
        _ => return None,
    };
    (!is_silenced(labels, trend.id.kind.figure())).then(|| Trend { name, ..trend.clone() })
}

fn is_sane(sample: &Sample) -> bool {
    sample.values().iter().all(|value| value.is_nan() || (0.0..VALUE_MAX).contains(value))
}

/// Whether a task ended by itself within the last step. That a job is done is no restart.
fn has_ended_now(task: &Task, is_job: bool, now: Timestamp) -> bool {
    let has_failed = matches!(task.status.state, TaskState::Failed | TaskState::Rejected);
    let has_ended = has_failed
        || !is_job && task.status.state == TaskState::Complete && task.desired > TaskState::Running;
    has_ended && now.since(task.meta.updated_at) < SAMPLE_EVERY
}

impl Board {
    /// Take what a node says. Returns whether that can be.
    pub fn take(&mut self, node: NodeId, figures: NodeFigures, now: Timestamp) -> bool {
        let mut samples = figures.tasks.iter().map(|(_, sample)| sample);
        let mut traffic = figures.traffic.iter().map(|(_, sample)| sample);
        let lengths = [figures.tasks.len(), figures.traffic.len(), figures.trends.len()];
        let trends: BTreeSet<TrendId> = figures.trends.iter().map(|trend| trend.id).collect();
        let is_short =
            lengths.iter().all(|length| *length <= TOLD_MAX) && trends.len() == figures.trends.len();
        let is_taken = is_short && is_sane(&figures.node) && samples.all(is_sane) && traffic.all(is_sane);
        if is_taken {
            self.nodes.insert(node, (now, figures));
        }
        is_taken
    }

    /// Forget nodes that say nothing any more.
    pub fn forget(&mut self, now: Timestamp) {
        self.nodes.retain(|_, (at, _)| now.since(*at) < KEPT);
    }

    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&Sample> {
        self.nodes.get(&id).map(|(_, figures)| &figures.node)
    }

    /// Figures of tasks, by what their own nodes say, with the time at which they came.
    pub fn tasks<'a>(&'a self, state: &'a State) -> impl Iterator<Item = (&'a Task, Timestamp, &'a Sample)> {
        self.nodes.iter().flat_map(move |(node, (at, figures))| {
            let own = move |(id, sample): &'a (TaskId, Sample)| {
                let task = state.task(*id).filter(|task| task.node_id == Some(*node))?;
                Some((&**task, *at, sample))
            };
            figures.tasks.iter().filter_map(own)
        })
    }

    /// What goes on in the cluster that people should know, unless they do not want to. `own` is the node that may speak for services.
    #[must_use]
    pub fn trends(&self, state: &State, own: Option<NodeId>) -> Vec<Trend> {
        let all = self
            .nodes
            .iter()
            .flat_map(|(node, (_, figures))| figures.trends.iter().map(move |trend| (*node, trend)));
        all.filter_map(|(node, trend)| named(state, own, node, trend)).collect()
    }

    /// Whether every node that is there tells what it does. If not, there may be more clients than are counted.
    #[must_use]
    pub fn is_whole(&self, state: &State, now: Timestamp) -> bool {
        let mut there = state.nodes().filter(|node| node.status.is_connected());
        there.all(|node| self.nodes.get(&node.id).is_some_and(|(at, _)| now.since(*at) < CLIENTS_KEPT))
    }

    /// What each service uses and does in all. Those of which nothing is known are left out.
    #[must_use]
    pub fn services(&self, state: &State, now: Timestamp) -> BTreeMap<ServiceId, Sample> {
        let mut sums: BTreeMap<ServiceId, Sums> = BTreeMap::new();
        for (task, _, sample) in self.tasks(state) {
            let sum = sums.entry(task.service_id).or_default();
            sum.add(Figure::Cpu, sample.get(Figure::Cpu));
            sum.add(Figure::Memory, sample.get(Figure::Memory));
        }
        let is_there = |id: &NodeId| state.node(*id).is_none_or(|node| node.status.state != NodeState::Down);
        let there = self.nodes.iter().filter(|(id, (at, _))| is_there(id) && now.since(*at) < CLIENTS_KEPT);
        for (name, sample) in there.flat_map(|(_, (_, figures))| &figures.traffic) {
            if let Some(service) = state.service_named(name) {
                sums.entry(service.id).or_default().add_traffic(sample);
            }
        }
        let is_anybody_there = !self.nodes.is_empty();
        for service in state.services() {
            if is_anybody_there && service.spec.endpoint.ports_in(PortMode::Ingress).next().is_some() {
                // Nodes tell of ports with clients alone.
                let sum = sums.entry(service.id).or_default();
                TRAFFIC.into_iter().for_each(|figure| sum.add(figure, Some(0.0)));
            }
            let (tasks, is_job) = (|| state.tasks_of_service(service.id), service.spec.mode.is_job());
            let ended = tasks().filter(|task| has_ended_now(task, is_job, now)).count();
            // The pauses of a program that dies at once belong to how often it does.
            let has_ended = || is_anybody_there && tasks().any(|task| task.status.state.is_terminal());
            if ended > 0 || sums.contains_key(&service.id) || has_ended() {
                sums.entry(service.id).or_default().add(Figure::Restarts, Some(ended as f32));
            }
        }
        sums.into_iter().map(|(id, sum)| (id, sum.sample())).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::model::{Node, Service, ServiceMode, ServiceSpec, Slot, TaskSpec, TaskStatus};
    use crate::store::{Command, Write};

    const WEB: ServiceId = ServiceId::from_u128(9);

    fn node(number: u128) -> NodeId {
        NodeId::from_u128(number)
    }

    /// Two nodes with a task of the service each.
    fn state() -> State {
        let spec = ServiceSpec {
            name: "web".into(),
            labels: BTreeMap::new(),
            mode: ServiceMode::Replicated { replicas: 2 },
            task: Arc::new(TaskSpec::default()),
            update: None,
            rollback: None,
            endpoint: Default::default(),
        };
        let mut writes = vec![Write::ServiceCreate(Box::new(Service::new(WEB, spec)))];
        for number in 1..=2 {
            writes.push(Write::NodeCreate(Box::new(Node { id: node(number), ..Node::default() })));
            let slot = Slot::Replica(number as u64);
            let task = Task::new(TaskId::from_u128(number), WEB, "web", slot, Arc::new(TaskSpec::default()));
            let status = TaskStatus { state: TaskState::Running, ..TaskStatus::default() };
            writes.push(Write::TaskCreate(Arc::new(Task { node_id: Some(node(number)), status, ..task })));
        }
        let mut state = State::default();
        state.apply(1, 1, Command { at: Timestamp(0), writes, ..Command::default() }).unwrap();
        state
    }

    fn figures(task: u128, cpu: f32, rate: f32, latency: f32) -> NodeFigures {
        let traffic = Sample::default().with(Figure::Requests, rate).with(Figure::Latency, latency);
        NodeFigures {
            tasks: vec![(TaskId::from_u128(task), Sample::default().with(Figure::Cpu, cpu))],
            traffic: vec![("web".into(), traffic), ("gone".into(), traffic)],
            ..NodeFigures::default()
        }
    }

    #[test]
    fn a_service_uses_what_its_tasks_do_and_answers_as_its_clients_see_it() {
        let (state, mut board, now) = (state(), Board::default(), Timestamp(60_000));
        assert!(board.take(node(1), figures(1, 0.5, 30.0, 0.1), now));
        assert!(board.take(node(2), figures(2, 1.0, 10.0, 0.5), now));
        let web = board.services(&state, now)[&WEB];
        assert_eq!((web.get(Figure::Cpu), web.get(Figure::Requests)), (Some(1.5), Some(40.0)));
        assert!((web.get(Figure::Latency).unwrap() - 0.2).abs() < 1e-6, "{web:?}");
        assert_eq!((web.get(Figure::Memory), web.get(Figure::Restarts)), (None, Some(0.0)));
    }

    #[test]
    fn a_pause_between_restarts_is_measured_and_a_job_that_is_done_has_not_restarted() {
        let (mut state, mut board, task) = (state(), Board::default(), TaskId::from_u128(1));
        let done = TaskStatus { state: TaskState::Complete, ..TaskStatus::default() };
        let writes = vec![Write::TaskStatus(task, done), Write::TaskDesired(task, TaskState::Shutdown)];
        state.apply(2, 1, Command { writes, ..Command::default() }).unwrap();
        board.take(node(1), NodeFigures::default(), Timestamp(0));
        let restarts = |at| board.services(&state, Timestamp(at))[&WEB].get(Figure::Restarts);
        assert_eq!([restarts(1_000), restarts(16_000)], [Some(1.0), Some(0.0)]);
        assert!(!has_ended_now(state.task(task).unwrap(), true, Timestamp(1_000)));
    }

    #[test]
    fn nobody_speaks_for_the_tasks_of_others_nor_says_what_cannot_be() {
        let (state, mut board, now) = (state(), Board::default(), Timestamp(60_000));
        assert!(board.take(node(1), figures(2, 64.0, 0.0, 0.0), now));
        assert_eq!(board.services(&state, now)[&WEB].get(Figure::Cpu), None);
        for value in [-1.0, f32::INFINITY, 1e30] {
            assert!(!board.take(node(1), figures(1, value, 0.0, 0.0), now), "{value}");
        }
        let many = vec![(TaskId::from_u128(1), Sample::default()); TOLD_MAX + 1];
        assert!(!board.take(node(1), NodeFigures { tasks: many, ..NodeFigures::default() }, now));
    }

    #[test]
    fn a_figure_that_some_samples_lack_is_the_mean_of_the_others() {
        let some = |cpu| Sample::default().with(Figure::Cpu, cpu).with(Figure::Restarts, cpu);
        let mean = Sample::mean(&[some(1.0), Sample::default(), some(2.0)]);
        assert_eq!((mean.get(Figure::Cpu), mean.get(Figure::Restarts)), (Some(1.5), Some(2.0)));
        assert_eq!((mean.get(Figure::Memory), Sample::mean(&[]).get(Figure::Cpu)), (None, None));
    }

    #[test]
    fn nodes_speak_of_their_own_and_people_can_silence_that() {
        let (mut state, mut board, now) = (state(), Board::default(), Timestamp(60_000));
        let trend = |subject| Trend {
            id: TrendId {
                subject,
                kind: if matches!(subject, Subject::Node(_)) { TrendKind::Disk } else { TrendKind::Memory },
            },
            name: "x".into(),
            since: now,
            judged_at: now,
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
        let trends = subjects.map(trend).to_vec();
        assert!(board.take(node(1), NodeFigures { trends, ..NodeFigures::default() }, now));
        assert_eq!((board.trends(&state, None).len(), board.trends(&state, Some(node(1))).len()), (2, 3));
        let mut spec = state.service(WEB).unwrap().spec.clone();
        spec.labels.insert(SILENCE_LABEL.into(), "restarts, memory".into());
        let writes = vec![Write::ServiceSpec(WEB, spec)];
        state.apply(2, 1, Command { writes, ..Command::default() }).unwrap();
        assert_eq!(board.trends(&state, Some(node(1))).len(), 1, "the node's");
    }

    #[test]
    fn who_has_fallen_silent_is_a_gap() {
        let (state, mut board) = (state(), Board::default());
        board.take(node(1), figures(1, 0.5, 1.0, 0.1), Timestamp(60_000));
        board.forget(Timestamp(90_000));
        assert!(board.node(node(1)).is_some());
        board.forget(Timestamp(120_000));
        assert!(board.services(&state, Timestamp(120_000)).is_empty());
    }

    #[test]
    fn clients_who_left_a_silent_node_are_not_counted_twice() {
        let (state, mut board, now) = (state(), Board::default(), Timestamp(0).plus(TELL_EVERY * 2));
        board.take(node(1), figures(1, 0.5, 20.0, 0.1), Timestamp(0));
        board.take(node(2), figures(2, 1.0, 40.0, 0.1), now);
        assert_eq!(board.services(&state, now)[&WEB].get(Figure::Requests), Some(40.0));
    }
}
