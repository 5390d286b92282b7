//! All services that scale by their load, as the leader judges them.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Decision, SCALE_LABEL, ScaleOptions, Scaler, ServiceLoad, TaskLoad};
use crate::figures::{Board, Figure, Sample};
use crate::model::{Note, ScaleStatus, Service, ServiceId, ServiceMode, TaskId, Timestamp};
use crate::plan::{Action, Step};
use crate::store::{Expect, ObjectId, State, Write};

/// Figures that are known of a service as a whole: each of its tasks has an equal part.
const SHARED: [Figure; 2] = [Figure::Connections, Figure::Requests];

/// Remembers what services needed lately. It begins with a leader's term.
#[derive(Debug, Default)]
pub struct Autoscaler {
    scalers: BTreeMap<ServiceId, Scaler>,
}

/// Do what was decided. None if the replicas stay.
fn scale(state: &State, service: &Service, decision: &Decision, now: Timestamp) -> Option<Action> {
    let to = decision.replicas?;
    let status = ScaleStatus { at: now, from: decision.from, to, why: decision.reason.to_string() };
    let object = ObjectId::Service(service.id);
    let note = Note::of_cluster(format!("Replicas {decision}"));
    let note = state.notes_changes().then(|| Write::Note(object, Box::new(note)));
    let expects = vec![Expect::SpecVersion(object, service.meta.spec_version)];
    let writes = [Write::Scale(service.id, status)].into_iter().chain(note).collect();
    Some(Action { step: Step { expects, writes }, told: format!("{}: {decision}", service.spec.name) })
}

/// What becomes of a client at a published port of a service without tasks.
#[derive(Debug, Clone, PartialEq)]
pub enum Waking {
    /// No task will come because of it.
    Refused,
    /// A task is about to run, and the client may wait for it so long.
    Held(Duration),
    /// The same, once this is committed.
    Woken(Duration, Box<Action>),
}

impl Autoscaler {
    fn scaler(&mut self, state: &State, service: &Service) -> &mut Scaler {
        self.scalers
            .entry(service.id)
            .or_insert_with(|| Scaler::begun(state.scale(service.id).map(|newest| &**newest)))
    }

    /// A client waits at a published port of a service, and no task takes it.
    pub fn wake(&mut self, state: &State, service: ServiceId, now: Timestamp) -> Waking {
        let Some(service) = state.service(service) else { return Waking::Refused };
        let options = match ScaleOptions::of_labels(&service.spec.labels) {
            Ok(Some(options)) if options.min == 0 => options,
            _ => return Waking::Refused,
        };
        let scaler = self.scaler(state, service);
        if !matches!(service.spec.mode, ServiceMode::Replicated { replicas: 0 }) {
            scaler.awaited(now);
            return Waking::Held(options.hold);
        }
        let load = ServiceLoad {
            service,
            tasks: &[],
            outside: None,
            waiting: true,
            is_partial: false,
            scaled_by_hand: state.scaled_by_hand(service.id),
        };
        let decision = scaler.decide(&options, &load, now);
        match scale(state, service, &decision, now) {
            Some(action) => Waking::Woken(options.hold, Box::new(action)),
            None => Waking::Refused,
        }
    }

    /// Judge every service by the newest figures. To be called again once what it returned is committed or refused.
    /// `outside` has the numbers that are not measured here, as far as they are known.
    pub fn decide(
        &mut self,
        state: &State,
        board: &Board,
        outside: &BTreeMap<ServiceId, f64>,
        now: Timestamp,
    ) -> Vec<Action> {
        let scaled = |service: &&std::sync::Arc<Service>| service.spec.labels.contains_key(SCALE_LABEL);
        if !state.services().any(|service| scaled(&service)) {
            self.scalers.clear();
            return Vec::new();
        }
        let measured = Measured::of(state, board, now);
        self.scalers.retain(|id, _| state.service(*id).is_some());
        let mut actions = Vec::new();
        for service in state.services().filter(scaled) {
            let Ok(Some(options)) = ScaleOptions::of_labels(&service.spec.labels) else { continue };
            let tasks = measured.tasks(state, service);
            let load = measured.load(state, service, &tasks, outside);
            let decision = self.scaler(state, service).decide(&options, &load, now);
            actions.extend(scale(state, service, &decision, now));
        }
        actions
    }
}

/// What services would be scaled to by the newest figures alone, with the reasons; those whose labels do not ask for that are left out. The leader
/// remembers the last minutes, too, and so may wait for longer.
pub fn preview<'a>(
    state: &State,
    board: &Board,
    outside: &BTreeMap<ServiceId, f64>,
    services: impl Iterator<Item = &'a Service>,
    now: Timestamp,
) -> Vec<(&'a Service, Decision)> {
    let options =
        |service: &'a Service| Some((service, ScaleOptions::of_labels(&service.spec.labels).ok()??));
    let mut scaled = services.filter_map(options).peekable();
    if scaled.peek().is_none() {
        return Vec::new();
    }
    let measured = Measured::of(state, board, now);
    let decide = |(service, options): (&'a Service, ScaleOptions)| {
        let tasks = measured.tasks(state, service);
        (service, Scaler::preview(&options, &measured.load(state, service, &tasks, outside), now))
    };
    scaled.map(decide).collect()
}

/// Where the numbers come from that services are scaled by and nobody here measures.
pub fn urls(state: &State) -> impl Iterator<Item = (ServiceId, String)> {
    state.services().filter_map(|service| {
        let options = ScaleOptions::of_labels(&service.spec.labels).ok()??;
        Some((service.id, options.outside?.url))
    })
}

/// What nodes told of everything, read once for all services.
struct Measured {
    own: BTreeMap<TaskId, (Timestamp, Sample)>,
    whole: BTreeMap<ServiceId, Sample>,
    /// Whether some node is not heard.
    is_partial: bool,
}

impl Measured {
    fn of(state: &State, board: &Board, now: Timestamp) -> Self {
        let own = board.tasks(state).map(|(task, at, sample)| (task.id, (at, *sample))).collect();
        Self { own, whole: board.services(state, now), is_partial: !board.is_whole(state, now) }
    }

    fn load<'a>(
        &self,
        state: &State,
        service: &'a Service,
        tasks: &'a [TaskLoad],
        outside: &BTreeMap<ServiceId, f64>,
    ) -> ServiceLoad<'a> {
        ServiceLoad {
            service,
            tasks,
            outside: outside.get(&service.id).copied(),
            waiting: false,
            is_partial: self.is_partial,
            scaled_by_hand: state.scaled_by_hand(service.id),
        }
    }

    /// The tasks that run and shall go on, with what each of them does.
    fn tasks(&self, state: &State, service: &Service) -> Vec<TaskLoad> {
        let whole = self.whole.get(&service.id);
        let live = state.tasks_of_service(service.id).filter(|task| task.is_live());
        let running: Vec<_> = live.filter(|task| task.runs_well() && state.is_running(task)).collect();
        let count = running.len() as f32;
        let load = |task: &&std::sync::Arc<crate::model::Task>| {
            let newest = self.own.get(&task.id).map(|(at, sample)| {
                let shared = SHARED.iter().filter_map(|figure| Some((*figure, whole?.get(*figure)? / count)));
                let latency =
                    whole.and_then(|whole| whole.get(Figure::Latency)).map(|all| (Figure::Latency, all));
                let all =
                    shared.chain(latency).fold(*sample, |sample, (figure, value)| sample.with(figure, value));
                (*at, all)
            });
            TaskLoad { runs_since: task.meta.updated_at, newest }
        };
        running.iter().map(load).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::*;
    use crate::figures::NodeFigures;
    use crate::model::{
        Author, Node, NodeId, ServiceMode, ServiceSpec, Slot, Task, TaskSpec, TaskState, TaskStatus,
    };
    use crate::store::Command;

    const WEB: ServiceId = ServiceId::from_u128(9);
    const NODE: NodeId = NodeId::from_u128(1);
    const STEP: Duration = Duration::from_secs(15);

    /// A cluster whose tasks share what comes.
    struct Cluster {
        state: State,
        autoscaler: Autoscaler,
        now: Timestamp,
        told: Vec<String>,
    }

    impl Cluster {
        fn new(labels: &[(&str, &str)], replicas: u64) -> Self {
            let labels = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
            let mode = ServiceMode::Replicated { replicas };
            let spec = ServiceSpec {
                name: "web".into(),
                labels,
                mode,
                task: Arc::new(TaskSpec::default()),
                update: None,
                rollback: None,
                endpoint: Default::default(),
            };
            let writes = vec![
                Write::NodeCreate(Box::new(Node { id: NODE, ..Node::default() })),
                Write::ServiceCreate(Box::new(Service::new(WEB, spec))),
            ];
            let mut cluster = Self {
                state: State::default(),
                autoscaler: Autoscaler::default(),
                now: Timestamp(1_000_000),
                told: Vec::new(),
            };
            cluster.write(writes);
            cluster
        }

        fn write(&mut self, writes: Vec<Write>) {
            let index = self.state.applied() + 1;
            self.state.apply(index, 1, Command { at: self.now, writes, ..Command::default() }).unwrap();
        }

        /// A person changes the service, a while later.
        fn change(&mut self, change: impl FnOnce(&mut ServiceSpec)) {
            let mut spec = self.state.service(WEB).unwrap().spec.clone();
            change(&mut spec);
            self.now = self.now.plus(STEP);
            let note =
                Note { by: Author::Client { name: "eva".into(), node: "h1".into() }, what: "changed".into() };
            self.write(vec![
                Write::ServiceSpec(WEB, spec),
                Write::Note(ObjectId::Service(WEB), Box::new(note)),
            ]);
        }

        fn replicas(&self) -> u64 {
            match self.state.service(WEB).unwrap().spec.mode {
                ServiceMode::Replicated { replicas } => replicas,
                _ => 0,
            }
        }

        /// Let as many tasks run as there should be.
        fn run_tasks(&mut self) {
            let wanted = self.replicas() as u128;
            let writes = (1..=30u128).filter_map(|number| {
                let id = TaskId::from_u128(number);
                match (self.state.task(id).is_some(), number <= wanted) {
                    (true, false) => Some(Write::TaskRemove(id)),
                    (false, true) => {
                        let slot = Slot::Replica(number as u64);
                        let task = Task::new(id, WEB, "web", slot, Arc::new(TaskSpec::default()));
                        let status = TaskStatus { state: TaskState::Running, ..TaskStatus::default() };
                        Some(Write::TaskCreate(Arc::new(Task { node_id: Some(NODE), status, ..task })))
                    }
                    _ => None,
                }
            });
            let writes: Vec<Write> = writes.collect();
            self.write(writes);
        }

        /// So many clients a second come for so many steps.
        fn serve(&mut self, clients: f32, steps: usize) {
            for _ in 0..steps {
                self.run_tasks();
                self.now = self.now.plus(STEP);
                let mut board = Board::default();
                let tasks = self.state.tasks().map(|task| (task.id, Sample::default())).collect();
                let traffic =
                    Sample::default().with(Figure::Requests, clients).with(Figure::Connections, 1.0);
                let figures =
                    NodeFigures { tasks, traffic: vec![("web".into(), traffic)], ..NodeFigures::default() };
                assert!(board.take(NODE, figures, self.now));
                for scaling in self.autoscaler.decide(&self.state, &board, &BTreeMap::new(), self.now) {
                    self.told.push(scaling.told);
                    self.write(scaling.step.writes);
                }
            }
        }
    }

    #[test]
    fn four_times_the_load_has_its_tasks_within_two_samples_and_they_go_again() {
        let mut cluster = Cluster::new(&[("shoal.scale", "2..10"), ("shoal.scale.requests", "100")], 2);
        cluster.serve(200.0, 40);
        assert_eq!((cluster.replicas(), cluster.told.len()), (2, 0), "{:?}", cluster.told);
        cluster.serve(800.0, 2);
        assert_eq!(cluster.replicas(), 8, "{:?}", cluster.told);
        cluster.serve(200.0, 60);
        assert_eq!(cluster.replicas(), 2, "{:?}", cluster.told);
        assert!(cluster.told[0].starts_with("web: 2 -> "), "{:?}", cluster.told);
    }

    #[test]
    fn the_first_client_wakes_a_service_that_sleeps() {
        let labels = [("shoal.scale", "0..3"), ("shoal.scale.requests", "100"), ("shoal.scale.hold", "20s")];
        let mut cluster = Cluster::new(&labels, 0);
        let hold = Duration::from_secs(20);
        let wake = |cluster: &mut Cluster| cluster.autoscaler.wake(&cluster.state, WEB, cluster.now);
        let Waking::Woken(held, scaling) = wake(&mut cluster) else { panic!("nobody wakes it") };
        assert_eq!((held, scaling.told.as_str()), (hold, "web: 0 -> 1: a client waits"));
        cluster.write(scaling.step.writes);
        assert_eq!((cluster.replicas(), wake(&mut cluster)), (1, Waking::Held(hold)), "a task is on its way");
        // Nobody comes, and after a while somebody does again.
        cluster.serve(0.0, 20);
        cluster.write(vec![Write::TaskRemove(TaskId::from_u128(1))]);
        assert_eq!(cluster.replicas(), 1, "one connection is open");
        // A person puts it to sleep.
        cluster.change(|spec| spec.mode = ServiceMode::Replicated { replicas: 0 });
        assert!(matches!(wake(&mut cluster), Waking::Woken(..)));
    }

    #[test]
    fn a_woken_service_that_fails_again_and_again_sleeps_once_nobody_waits() {
        let mut cluster = Cluster::new(&[("shoal.scale", "0..3"), ("shoal.scale.requests", "100")], 0);
        let Waking::Woken(_, action) = cluster.autoscaler.wake(&cluster.state, WEB, cluster.now) else {
            panic!("nobody wakes it")
        };
        cluster.write(action.step.writes);
        let mut replicas = Vec::new();
        for step in 0..12 {
            cluster.now = cluster.now.plus(STEP);
            let (state, now) = (cluster.state.clone(), cluster.now);
            if step < 4 {
                assert!(matches!(cluster.autoscaler.wake(&state, WEB, now), Waking::Held(_)));
            }
            for action in cluster.autoscaler.decide(&state, &Board::default(), &BTreeMap::new(), now) {
                cluster.write(action.step.writes);
            }
            replicas.push(cluster.replicas());
        }
        // 90 s after the last client, 60 s from the beginning.
        assert_eq!(replicas, [1, 1, 1, 1, 1, 1, 1, 1, 1, 0, 0, 0]);
    }

    #[test]
    fn the_next_leader_keeps_to_a_persons_number() {
        let mut cluster = Cluster::new(&[("shoal.scale", "2..10"), ("shoal.scale.requests", "100")], 2);
        cluster.change(|spec| spec.mode = ServiceMode::Replicated { replicas: 3 });
        cluster.autoscaler = Autoscaler::default();
        cluster.serve(2000.0, 15);
        assert_eq!(cluster.replicas(), 3, "{:?}", cluster.told);
        cluster.serve(2000.0, 10);
        assert!(cluster.replicas() > 3);
    }

    #[test]
    fn services_that_never_sleep_hold_no_client() {
        for labels in [&[][..], &[("shoal.scale", "1..3"), ("shoal.scale.requests", "100")]] {
            let mut cluster = Cluster::new(labels, 0);
            let (state, now) = (&cluster.state, cluster.now);
            assert_eq!(cluster.autoscaler.wake(state, WEB, now), Waking::Refused);
            assert_eq!(cluster.autoscaler.wake(state, ServiceId::from_u128(1), now), Waking::Refused);
        }
    }

    #[test]
    fn services_without_the_label_are_left_alone() {
        let mut cluster = Cluster::new(&[], 3);
        cluster.serve(1e6, 20);
        assert_eq!((cluster.replicas(), cluster.told.len()), (3, 0));
    }

    #[test]
    fn a_rollback_keeps_the_replicas_that_the_load_asked_for() {
        let mut cluster = Cluster::new(&[("shoal.scale", "2..10"), ("shoal.scale.requests", "100")], 2);
        let former = cluster.state.service(WEB).unwrap().spec.clone();
        let mut next = former.clone();
        Arc::make_mut(&mut next.task).container.image = "b".into();
        cluster.write(vec![Write::ServiceSpec(WEB, next)]);
        cluster.serve(800.0, 4);
        let web = cluster.state.service(WEB).unwrap();
        let previous = web.previous_spec.as_ref().unwrap();
        assert_eq!(
            (&previous.task, &previous.mode),
            (&former.task, &ServiceMode::Replicated { replicas: 8 })
        );
    }

    #[test]
    fn who_switches_it_on_chooses_no_number() {
        let mut cluster = Cluster::new(&[("shoal.scale.requests", "100")], 2);
        cluster.change(|spec| drop(spec.labels.insert(SCALE_LABEL.into(), "2..10".into())));
        cluster.serve(800.0, 2);
        assert_eq!(cluster.replicas(), 8, "{:?}", cluster.told);
    }

    #[test]
    fn a_preview_says_where_a_load_leads_and_knows_of_a_person() {
        let labels = [("shoal.scale", "1..9"), ("shoal.scale.url", "http://q"), ("shoal.scale.value", "10")];
        let mut cluster = Cluster::new(&labels, 4);
        cluster.run_tasks();
        let would = |cluster: &Cluster, value| {
            let services = cluster.state.services().map(|service| &**service);
            preview(&cluster.state, &Board::default(), &[(WEB, value)].into(), services, cluster.now)[0]
                .1
                .to_string()
        };
        assert_eq!(would(&cluster, 60.0), "4 -> 6: value is at 150 % of its target");
        assert_eq!(would(&cluster, 15.0), "4 -> 2: once its load has been as low for some minutes");
        cluster.change(|spec| spec.mode = ServiceMode::Replicated { replicas: 3 });
        assert_eq!(would(&cluster, 60.0), "stays at 3: a person scaled it less than 5 min ago");
    }
}
