//! One pass over one service: gathers what is to be written, why, and when the next pass is due.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rand::RngCore;

use super::reason::StopReason;
use crate::batch::{Batch, WRITES_PER_STEP};
use crate::mesh::Options;
use crate::model::{PortMode, Service, Slot, Task, TaskId, TaskState, TaskStatus, Timestamp};
use crate::plan::Plan;
use crate::planted::{Bug, is_planted};
use crate::store::{Expect, NewTask, ObjectId, State, Write};

use super::node_loss::StopWait;
use super::outdated::has_newest_spec;
use super::restart::{Attempt, end_of};
use super::slot::SlotTasks;

/// Tasks created in one pass over a service; the next pass creates more.
pub(super) const CREATED_PER_PASS: usize = 8192;
/// Writes of a step that relies on tasks which their nodes report on: one report refuses the whole step.
const WRITES_PER_CONTENDED_STEP: usize = 32;
/// Reasons recorded in one pass over a service: the rest would be alike.
const REASONS_PER_PASS: usize = 64;
/// A task that was asked to stop holds its successor back for its drain, its grace period and this long at most.
pub const STOP_LIMIT: Duration = Duration::from_secs(60);

/// How long a task's traffic may go on before it is stopped.
fn drain_of(service: &Service) -> Duration {
    let published = service.spec.endpoint.ports_in(PortMode::Ingress).next().is_some();
    if published { Options::of(service).drain } else { Duration::ZERO }
}

/// How a task is replaced.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Successor {
    /// If the old one ended by itself: the delay after it, and the counts that the new one takes over.
    pub(super) restart: Option<Attempt>,
    /// Whether the old task is on a node that can still report on it: then a step may be refused.
    pub(super) contended: bool,
}

/// The release that new tasks are of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NewTasks {
    Newest,
    /// That of another task.
    Like(TaskId),
    /// The one that a rollback leads to.
    Former,
}

/// By the leader's clock.
#[derive(Debug, Clone, Copy)]
pub(super) struct Times {
    /// When its term began.
    pub(super) since: Timestamp,
    pub(super) now: Timestamp,
}

pub(super) struct ReconcilePass<'a> {
    pub(super) state: &'a State,
    pub(super) now: Timestamp,
    since: Timestamp,
    /// Tasks that their nodes cannot hold any more, and why.
    pub(super) evicted: &'a BTreeMap<TaskId, StopReason>,
    rng: &'a mut dyn RngCore,
    created: usize,
    handled: BTreeSet<TaskId>,
    release: NewTasks,
    stops: Batch,
    lost: Batch,
    fills: Batch,
    moves: Batch,
    updates: Batch,
    last: Batch,
    unconditional: Batch,
    reasons: Vec<String>,
    wake_at: Option<Timestamp>,
    /// The run of a scheduled job that new tasks belong to.
    pub(super) run: Option<u64>,
    /// Whether something in the service waits for a task to run.
    pub(super) awaits_running: bool,
    /// When this leader last began to move a task of the service to another node.
    pub(super) moved_at: Option<Timestamp>,
    /// How many more tasks may leave drained nodes in this pass. Computed on first use.
    pub(super) drain_budget: Option<u64>,
}

impl<'a> ReconcilePass<'a> {
    /// Begin. [`ReconcilePass::relies_on`] must follow if the service exists.
    pub(super) fn new(
        state: &'a State,
        times: Times,
        rng: &'a mut dyn RngCore,
        evicted: &'a BTreeMap<TaskId, StopReason>,
    ) -> Self {
        let batch = |most| Batch::new(Vec::new(), most);
        Self {
            state,
            now: times.now,
            since: times.since,
            evicted,
            rng,
            created: 0,
            handled: BTreeSet::new(),
            release: NewTasks::Newest,
            stops: batch(WRITES_PER_STEP),
            lost: batch(WRITES_PER_STEP),
            fills: batch(WRITES_PER_STEP),
            moves: batch(WRITES_PER_CONTENDED_STEP),
            updates: batch(WRITES_PER_STEP),
            last: batch(WRITES_PER_STEP),
            unconditional: batch(WRITES_PER_STEP),
            reasons: Vec::new(),
            wake_at: None,
            run: None,
            awaits_running: false,
            moved_at: None,
            drain_budget: None,
        }
    }

    /// All that is written from now on holds only for this version of the service's specification.
    pub(super) fn relies_on(&mut self, service: &Service) {
        let mut base = vec![Expect::SpecVersion(ObjectId::Service(service.id), service.meta.spec_version)];
        if is_planted(Bug::PlanForOldVersion) {
            base.clear();
        }
        let batch = |most| Batch::new(base.clone(), most);
        self.stops = batch(WRITES_PER_STEP);
        self.lost = batch(WRITES_PER_STEP);
        self.fills = batch(WRITES_PER_STEP);
        self.moves = batch(WRITES_PER_CONTENDED_STEP);
        self.updates = batch(WRITES_PER_STEP);
        self.last = batch(WRITES_PER_STEP);
    }

    pub(super) fn finish(self) -> Plan {
        let mut plan = Plan { reasons: self.reasons, wake_at: self.wake_at, ..Plan::default() };
        // What goes comes first, so that at no time there is more than asked for; a change of the
        // specification comes last, as the other steps rely on the present one.
        let (early, late) = ([self.stops, self.lost, self.unconditional], [self.updates, self.fills]);
        for batch in early.into_iter().chain(late).chain([self.moves, self.last]) {
            plan.steps.extend(batch.finish());
        }
        plan
    }

    /// Record a reason for the plan.
    pub(super) fn because(&mut self, reason: impl FnOnce() -> String) {
        if self.reasons.len() < REASONS_PER_PASS {
            self.reasons.push(reason());
        }
    }

    pub(super) fn wake(&mut self, at: Timestamp) {
        self.wake_at = Some(self.wake_at.map_or(at, |known| known.min(at)));
    }

    /// Whether this pass may create more tasks. The next pass goes on.
    pub(super) fn may_create(&self) -> bool {
        self.created < CREATED_PER_PASS
    }

    /// From now on create tasks of this release.
    pub(super) fn create(&mut self, release: NewTasks) {
        self.release = release;
    }

    /// A write that is right whatever the service has become.
    pub(super) fn always(&mut self, write: Write) {
        self.unconditional.add(None, vec![write]);
    }

    /// A task goes, as this specification of the service wants it.
    pub(super) fn stop(&mut self, id: TaskId, desired: TaskState) {
        self.stops.add(None, vec![Write::TaskDesired(id, desired)]);
    }

    /// Writes on the service itself, in a step of their own.
    pub(super) fn on_service(&mut self, writes: Vec<Write>) {
        self.updates.add(None, writes);
    }

    /// Writes that change the service's specification, after all that relies on the present one.
    pub(super) fn on_specification(&mut self, writes: Vec<Write>) {
        self.last.add(None, writes);
    }

    pub(super) fn shut_down(&mut self, task: &Task, why: &StopReason) {
        self.because(|| format!("{}: task {} shuts down: {why}", task.slot_name(), task.id));
        self.stops.add(None, why.stop(self.state, task.id, self.now));
    }

    /// Writes that hold only while the task keeps its node and its desired state.
    pub(super) fn on_task(&mut self, task: &Task, writes: Vec<Write>) {
        self.moves.add(Some(Expect::SpecVersion(ObjectId::Task(task.id), task.meta.spec_version)), writes);
    }

    /// The start of a wait that began at `at`. Times by another leader's clock cannot be compared, and
    /// nodes need time to find a new leader, so the wait begins with this term at the earliest.
    pub(super) fn in_term(&self, at: Timestamp) -> Timestamp {
        if (self.since..=self.now).contains(&at) { at } else { self.since }
    }

    /// The task had its time: its slot is given up. One that has no node yet ends here.
    pub(super) fn give_up(&mut self, task: &Task, why: &StopReason) {
        self.because(|| format!("{}: task {} is given up: {why}", task.slot_name(), task.id));
        let mut writes = vec![Write::TaskDesired(task.id, TaskState::Failed)];
        writes.push(if task.status.state < TaskState::Assigned {
            let status = &task.status;
            let waited = if status.error.is_empty() { &status.message } else { &status.error };
            let error = format!("{why}: {waited}");
            let (state, message) = (TaskState::Rejected, "given up".to_owned());
            Write::TaskStatus(
                task.id,
                TaskStatus { state, at: self.now, message, error, ..TaskStatus::default() },
            )
        } else {
            Write::TaskStatus(task.id, TaskStatus { error: why.to_string(), ..task.status.clone() })
        });
        self.handled.insert(task.id);
        let expect = Expect::Revision(ObjectId::Task(task.id), task.meta.revision);
        self.moves.add(Some(expect), writes);
    }

    /// The task's node is gone, and the task with it.
    pub(super) fn orphan(&mut self, task: &Task, why: &StopReason) {
        if self.handled.insert(task.id) {
            self.unconditional.add(None, vec![orphaned(task, self.now, why)]);
        }
    }

    /// A task for a slot that nothing holds. It waits for those in the slot that still stop.
    pub(super) fn fill(&mut self, service: &Service, slot: Slot, tasks: &[&Arc<Task>]) {
        let held_back = tasks.iter().any(|task| self.may_run(task));
        let task = self.make(service, slot, held_back);
        self.because(|| format!("{}: a task is missing, {} is made", slot.of(&service.spec.name), task.id));
        let creation = vec![self.creation(task)];
        let undecided = undecided(service, tasks);
        let batch = if undecided.is_empty() { &mut self.fills } else { &mut self.moves };
        batch.add(undecided, creation);
    }

    /// Put a new task in the old one's place: both or none. It is held back until the delay is over and the
    /// old one has stopped, unless that one cannot be waited for.
    pub(super) fn replace(
        &mut self,
        service: &Service,
        slot: &SlotTasks<'_>,
        old: &Arc<Task>,
        how: Successor,
        why: &StopReason,
    ) {
        let stopping = |task: &&Arc<Task>| self.may_run(task) && !is_planted(Bug::SuccessorNotHeldBack);
        let held_back = slot.tasks.iter().any(stopping);
        let mut new = self.make(service, old.slot, held_back);
        if let Some(Attempt { delay, restarts, attempts }) = how.restart {
            (new.restarts, new.attempts) = (restarts, attempts);
            if !delay.is_zero() {
                new.desired = TaskState::Ready;
                new.start_after = Some(self.now.plus(delay));
                new.message = delay_message(old, delay, restarts);
            }
        } else if has_newest_spec(service, old) {
            // A lost or drained node is no failure of the service.
            (new.restarts, new.attempts) = (old.restarts, old.attempts);
        }
        self.because(|| format!("{}: task {} replaces {}: {why}", old.slot_name(), new.id, old.id));
        let mut writes = why.stop(self.state, old.id, self.now);
        let node = old.node_id.and_then(|id| self.state.node(id));
        if node.is_none() && old.occupies_node() && !self.may_run(old) {
            writes.push(orphaned(old, self.now, why));
        }
        self.handled.insert(old.id);
        writes.push(self.creation(new));
        let mut expects = undecided(service, &slot.tasks);
        if let Some(node) = node.filter(|_| old.spec.container.options.lease.is_some()) {
            // A node that reconnects first gets a new lease.
            expects.push(Expect::Revision(ObjectId::Node(node.id), node.meta.revision));
        }
        expects.push(Expect::Revision(ObjectId::Task(old.id), old.meta.revision));
        let batch = if how.contended { &mut self.moves } else { &mut self.lost };
        batch.add(expects, writes);
    }

    /// Put a new task beside the old one, which stays until the new one runs. A successor that was made before goes in the same step, so
    /// that there are never three.
    pub(super) fn precede(
        &mut self,
        service: &Service,
        slot: &SlotTasks<'_>,
        old: &Arc<Task>,
        why: &StopReason,
    ) {
        let new = self.make(service, old.slot, false);
        self.because(|| format!("{}: task {} will replace {}: {why}", old.slot_name(), new.id, old.id));
        let expect = Expect::Revision(ObjectId::Task(old.id), old.meta.revision);
        let others = slot.holders().filter(|other| other.id != old.id);
        let mut writes: Vec<Write> =
            others.flat_map(|other| why.stop(self.state, other.id, self.now)).collect();
        writes.push(self.creation(new));
        self.moves.add(Some(expect), writes);
    }

    /// Let a task that is held back start, once its delay is over and its predecessors have stopped.
    pub(super) fn release(&mut self, slot: &SlotTasks<'_>, task: &Task) {
        let is_held = task.desired == TaskState::Ready && !task.status.state.is_terminal();
        if !is_held || self.handled.contains(&task.id) {
            return;
        }
        let began = task.meta.created_at;
        let delayed_to = task.start_after.and_then(|at| began.waits(at.since(began), self.now));
        let drain = self.state.service(task.service_id).map_or(Duration::ZERO, |service| drain_of(service));
        let mut blocked_to = None;
        for other in slot.tasks.iter().filter(|other| other.desired > TaskState::Running) {
            let at = match self.stop_wait(other) {
                StopWait::None => continue,
                StopWait::Unlimited => return,
                StopWait::Until(at) => at,
                // One that waits too long does no harm, and two that run do.
                StopWait::Limited => {
                    self.in_term(began).plus(STOP_LIMIT).plus(drain).plus(other.spec.container.stop_grace())
                }
            };
            blocked_to = blocked_to.max(Some(at).filter(|at| *at > self.now));
        }
        match delayed_to.max(blocked_to) {
            Some(at) => self.wake(at),
            None => {
                self.because(|| format!("{}: task {} may start", task.slot_name(), task.id));
                self.always(Write::TaskDesired(task.id, TaskState::Running));
            }
        }
    }

    fn creation(&self, task: NewTask) -> Write {
        match (self.release, self.run) {
            (NewTasks::Like(other), _) => Write::TaskLike(other, task),
            (NewTasks::Former, _) => Write::TaskOfFormer(task),
            (NewTasks::Newest, None) => Write::TaskOfService(task),
            (NewTasks::Newest, Some(run)) => Write::TaskOfRun(task, run),
        }
    }

    fn make(&mut self, service: &Service, slot: Slot, held_back: bool) -> NewTask {
        self.created += 1;
        NewTask {
            id: TaskId::random(self.rng),
            service: service.id,
            slot,
            desired: if held_back { TaskState::Ready } else { TaskState::Running },
            start_after: None,
            restarts: 0,
            attempts: 0,
            message: "pending task scheduling".into(),
        }
    }
}

/// Tasks of a job's slot that were asked to stop may end well before what is decided now is committed, and then the slot is done: nothing may
/// be made for it.
fn undecided(service: &Service, tasks: &[&Arc<Task>]) -> Vec<Expect> {
    if !service.spec.mode.is_job() {
        return Vec::new();
    }
    let stops = |task: &&&Arc<Task>| task.desired > TaskState::Running && !task.status.state.is_terminal();
    let expect = |task: &&Arc<Task>| Expect::Revision(ObjectId::Task(task.id), task.meta.revision);
    tasks.iter().filter(stops).map(expect).collect()
}

/// The message of a task that waits for the restart delay.
fn delay_message(old: &Task, delay: Duration, restarts: u32) -> String {
    let count = if restarts > 1 { format!(", {restarts} in a row") } else { String::new() };
    format!("starts again {} s after the last task's end{count}: {}", delay.as_secs_f64(), end_of(old))
}

fn orphaned(task: &Task, now: Timestamp, why: &StopReason) -> Write {
    let message = format!("orphaned: {why}");
    Write::TaskStatus(
        task.id,
        TaskStatus { state: TaskState::Orphaned, at: now, message, ..TaskStatus::default() },
    )
}
