//! Simulates a copy of the cluster in virtual time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::Rng;
use shoal_model::{
    ClusterContainer, ContainerState, NodeState, ObjectId, ServiceId, Slot, Task, TaskId, TaskState,
    TaskStatus, Timestamp,
};
use shoal_state::plan::Plan;
use shoal_state::store::{ApplyError, Command, ContainerChange, Event, EventKind, Expect, State, Write};

use super::history::{History, is_serving};
use crate::containers::ContainerReconciler;
use crate::orchestrator::Orchestrator;
use crate::releases;
use crate::scheduler::Scheduler;

/// Work limit of a simulation: the total number of tasks that the orchestrator may examine.
/// Updating thousands of tasks one at a time is expensive, because each step examines all of them.
const TASK_VISITS_MAX: usize = 150_000;
/// The simulation ends if the next timer is further away than this.
const PAUSE_MAX: Duration = Duration::from_secs(3600);

pub(super) struct World {
    state: State,
    orchestrator: Orchestrator,
    containers: ContainerReconciler,
    scheduler: Scheduler,
    started_at: Timestamp,
    now: Timestamp,
    /// When each container was last rescheduled, by name.
    rescheduled_at: BTreeMap<String, Timestamp>,
    /// Tasks whose state the simulated nodes may need to advance.
    busy: BTreeSet<TaskId>,
    /// Services that the orchestrator will reconcile next.
    dirty: BTreeSet<ServiceId>,
    pub(super) histories: BTreeMap<ServiceId, History>,
    is_untouched: bool,
}

/// Returns a task's next state on a node where everything succeeds.
fn next_state(state: &State, task: &Task) -> Option<TaskState> {
    let node = task.node_id.and_then(|id| state.node(id))?;
    if node.status.state != NodeState::Ready || !task.occupies_node() {
        return None;
    }
    let (desired, now) = (task.desired, task.status.state);
    if desired > TaskState::Running {
        return Some(TaskState::Shutdown);
    }
    let is_job = || state.service(task.service_id).is_some_and(|service| service.spec.mode.is_job());
    match now {
        now if now < desired => Some(desired),
        TaskState::Running if is_job() => Some(TaskState::Complete),
        _ => None,
    }
}

impl World {
    pub(super) fn new(state: State, now: Timestamp) -> Self {
        Self {
            orchestrator: Orchestrator::new(&state, now),
            containers: ContainerReconciler::for_dry_run(&state, now),
            scheduler: Scheduler::new(&state),
            started_at: now,
            now,
            rescheduled_at: BTreeMap::new(),
            busy: state.tasks().filter(|task| task.occupies_node()).map(|task| task.id).collect(),
            dirty: BTreeSet::new(),
            histories: BTreeMap::new(),
            is_untouched: true,
            state,
        }
    }

    pub(super) fn state(&self) -> &State {
        &self.state
    }

    /// Returns whether nothing has changed and no time has passed.
    pub(super) fn is_untouched(&self) -> bool {
        self.is_untouched && self.now == self.started_at
    }

    /// Returns the time from the start to the last change of these services' tasks and of these
    /// containers. Others may change later for unrelated reasons.
    pub(super) fn duration_of<'a>(
        &self,
        services: impl Iterator<Item = ServiceId>,
        containers: impl Iterator<Item = &'a String>,
    ) -> Duration {
        let tasks = services.filter_map(|id| self.histories.get(&id)?.changed_at);
        let containers = containers.filter_map(|name| self.rescheduled_at.get(name).copied());
        tasks.chain(containers).max().map_or(Duration::ZERO, |at| self.since_start(at))
    }

    pub(super) fn since_start(&self, at: Timestamp) -> Duration {
        at.since(self.started_at)
    }

    /// Commits the user's change. Returns the affected objects.
    pub(super) fn change(&mut self, writes: Vec<Write>) -> Result<BTreeSet<ObjectId>, ApplyError> {
        let events = self.commit(Vec::new(), writes)?;
        // The change may allow a container to leave a node that was already down.
        self.containers = ContainerReconciler::for_dry_run(&self.state, self.now);
        Ok(events.into_iter().map(|event| event.object).collect())
    }

    /// Runs the reconcilers, scheduler and nodes until the cluster settles. Returns `false` if it
    /// hits the work limit first.
    pub(super) fn run(&mut self, rng: &mut dyn Rng) -> bool {
        let mut looks = 0;
        while looks < TASK_VISITS_MAX {
            let tasks = |id: &ServiceId| self.state.count_tasks_of_service(*id);
            looks += 1 + self.dirty.iter().map(tasks).sum::<usize>();
            self.dirty.clear();
            let plan = self.orchestrator.decide(&self.state, self.now, rng);
            let mut moves = self.orchestrate(plan);
            // A release never times out here, so that the result shows the tasks that it waits for.
            let plan = releases::decide(&self.state, None, self.now.plus(PAUSE_MAX), self.now);
            let releases_at = plan.wake_at;
            moves |= self.orchestrate(plan);
            let plan = self.containers.decide(&self.state, self.now);
            let containers_at = plan.wake_at;
            moves |= self.orchestrate(plan);
            let plan = self.scheduler.decide(&self.state, self.now);
            let reasons_at = plan.wake_at;
            moves |= self.place(plan);
            moves |= self.run_nodes();
            moves |= self.run_engines();
            if moves {
                continue;
            }
            // Ignore the timers of scheduled jobs. They are unrelated to the change and may fire
            // every minute.
            let counts = |id| !self.state.service(id).is_some_and(|service| service.spec.is_scheduled());
            let wake_at = [self.orchestrator.next_wake(counts), reasons_at, containers_at, releases_at]
                .into_iter()
                .flatten()
                .min();
            let Some(next) = wake_at.filter(|at| at.since(self.now) <= PAUSE_MAX) else { return true };
            self.now = next.max(Timestamp(self.now.0 + 1));
            self.dirty.extend(self.histories.keys());
        }
        false
    }

    /// Commits a reconciler's plan. Rejected steps are planned again when their objects are next
    /// reconciled.
    fn orchestrate(&mut self, plan: Plan) -> bool {
        let mut made: BTreeMap<ServiceId, Vec<Slot>> = BTreeMap::new();
        let moves = !plan.is_empty();
        for step in plan.steps {
            for event in self.commit(step.expects, step.writes).unwrap_or_default() {
                if let (ObjectId::Task(id), EventKind::Created) = (event.object, event.kind)
                    && let Some(task) = self.state.task(id)
                {
                    made.entry(task.service_id).or_default().push(task.slot);
                }
            }
        }
        for (service, slots) in made {
            if let Some(history) = self.histories.get_mut(&service) {
                history.waves.push((self.now, slots));
            }
        }
        moves
    }

    fn place(&mut self, plan: Plan) -> bool {
        let moves = !plan.is_empty();
        for step in plan.steps {
            if self.commit(step.expects, step.writes).is_err() {
                self.scheduler = Scheduler::new(&self.state);
            }
        }
        moves
    }

    /// Advances the tasks on all nodes. Containers start instantly and never fail.
    fn run_nodes(&mut self) -> bool {
        let busy = std::mem::take(&mut self.busy);
        let report = |id: TaskId| {
            let state = next_state(&self.state, self.state.task(id)?)?;
            let message = state.as_str().to_owned();
            Some(Write::TaskStatus(id, TaskStatus { state, at: self.now, message, ..TaskStatus::default() }))
        };
        let reports: Vec<Write> = busy.into_iter().filter_map(report).collect();
        !reports.is_empty() && self.commit(Vec::new(), reports).is_ok()
    }

    /// Creates the assigned containers and removes the obsolete copies on all ready nodes.
    fn run_engines(&mut self) -> bool {
        let is_on_ready_node = |container: &ClusterContainer| {
            let node = container.node.and_then(|id| self.state.node(id));
            node.is_some_and(|node| node.status.state == NodeState::Ready)
        };
        let assigned = self.state.unfinished_containers().filter(|it| it.state == ContainerState::Creating);
        // Engine IDs must differ in their first digits.
        let created = assigned.filter(|it| is_on_ready_node(it)).map(|it| {
            ContainerChange::Created(format!("{0:032x}{0:032x}", it.id.as_u128().reverse_bits())).to(it)
        });
        let obsolete = self.state.obsolete_containers().filter(|it| is_on_ready_node(it));
        let writes: Vec<Write> = created.chain(obsolete.map(|it| ContainerChange::Cleared.to(it))).collect();
        !writes.is_empty() && self.commit(Vec::new(), writes).is_ok()
    }

    fn commit(&mut self, expects: Vec<Expect>, writes: Vec<Write>) -> Result<Vec<Event>, ApplyError> {
        let before = self.state.clone();
        let command = Command { term: None, at: self.now, expects, writes };
        let events = self.state.apply(before.applied() + 1, 0, command)?.events;
        self.is_untouched &= events.is_empty();
        for event in &events {
            self.orchestrator.observe(&self.state, event);
            self.containers.observe(&self.state, event);
            self.scheduler.observe(&self.state, event);
        }
        self.record(&before, &events);
        Ok(events)
    }

    fn record(&mut self, before: &State, events: &[Event]) {
        let mut tasks = Vec::with_capacity(events.len());
        for event in events {
            match event.object {
                ObjectId::Task(id) => tasks.push(id),
                ObjectId::Service(id) => drop(self.dirty.insert(id)),
                // A node's status affects whether its tasks can advance and count as running, but
                // causes no task events.
                ObjectId::Node(id) => tasks.extend(before.tasks_of_node(id).map(|task| task.id)),
                ObjectId::Container(id) if event.kind == EventKind::SpecChanged => {
                    let rescheduled = self.state.container(id).filter(|it| it.generation > 0);
                    self.rescheduled_at.extend(rescheduled.map(|it| (it.name.clone(), self.now)));
                }
                _ => {}
            }
        }
        // Count each task once, even if it was written several times.
        tasks.sort_unstable();
        tasks.dedup();
        let mut counts: BTreeMap<ServiceId, (u32, u32)> = BTreeMap::new();
        for id in tasks {
            let (was, is) = (before.task(id), self.state.task(id));
            let Some(task) = is.or(was) else { continue };
            let (ended, started) = counts.entry(task.service_id).or_default();
            match (
                was.is_some_and(|task| is_serving(before, task)),
                is.is_some_and(|task| is_serving(&self.state, task)),
            ) {
                (true, false) => *ended += 1,
                (false, true) => *started += 1,
                _ => {}
            }
            if is.is_some() {
                self.busy.insert(id);
            }
        }
        for (service, (ended, started)) in counts {
            self.dirty.insert(service);
            let by_schedule = self.state.service(service).is_some_and(|service| service.spec.is_scheduled());
            let history = self.histories.entry(service).or_insert_with(|| History::new(before, service));
            history.count(ended, started);
            if ended + started > 0 && !by_schedule {
                history.changed_at = Some(self.now);
            }
        }
    }
}
