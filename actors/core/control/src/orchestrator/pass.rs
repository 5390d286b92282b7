//! One reconciliation pass over a service. Collects the writes, their reasons and the next wake-up
//! time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rand::Rng;
use shoal_faults::{Bug, is_injected};
use shoal_model::labels::stack_of;
use shoal_model::{
    ObjectId, Purpose, Service, Slot, Task, TaskId, TaskState, TaskStatus, Timestamp, has_latest_spec,
};
use shoal_state::plan::Plan;
use shoal_state::storage::Bond;
use shoal_state::store::{Expect, NewTask, SpecSource, State, Write};

use super::reason::StopReason;
use super::restart::{Attempt, describe_exit};
use super::slot::SlotTasks;
use crate::batch::{Batch, WRITES_PER_STEP};

/// Maximum number of tasks created per pass. The next pass creates the rest.
pub(super) const CREATED_PER_PASS: usize = 8192;
/// Maximum number of writes in a step that requires its tasks to be unchanged. Kept small because
/// one concurrent status report causes the whole step to be rejected.
const WRITES_PER_CONTENDED_STEP: usize = 32;
/// Maximum number of log messages (reasons) recorded per pass. Further ones would be repetitive.
const REASONS_PER_PASS: usize = 64;
/// How long a replacement waits for a stopping task, on top of that task's drain time and stop
/// grace period.
pub const STOP_LIMIT: Duration = Duration::from_secs(60);

/// Returns how long a task's connections may drain before it is stopped.
fn drain_timeout(service: &Service) -> Duration {
    let published = shoal_model::labels::is_published(&service.spec);
    let options = shoal_agent::mesh::Options::of(&service.spec);
    if published { options.drain } else { options.drain_delay }
}

/// Options for replacing a task.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ReplaceOptions {
    /// The restart delay and counters, if the old task exited on its own.
    pub(super) restart: Option<Attempt>,
    /// Whether the old task's node may still report on it, which could cause the step to be
    /// rejected.
    pub(super) contended: bool,
}

/// How long a replacement waits for an old task that may still be running.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StopWait {
    None,
    Until(Timestamp),
    /// Until the node reports that the task has stopped, with a timeout.
    Limited,
    /// Until the node reports that the task has stopped, without a timeout.
    Unlimited,
}

/// Timestamps from the leader's clock.
#[derive(Debug, Clone, Copy)]
pub(super) struct PassTimes {
    /// Start of the leader's term.
    pub(super) since: Timestamp,
    pub(super) now: Timestamp,
}

pub(super) struct ReconcilePass<'a> {
    pub(super) state: &'a State,
    pub(super) now: Timestamp,
    since: Timestamp,
    /// Tasks that no longer fit on their nodes, with the reason.
    pub(super) evicted: &'a BTreeMap<TaskId, StopReason>,
    rng: &'a mut dyn Rng,
    created: usize,
    handled: BTreeSet<TaskId>,
    source: SpecSource,
    stops: Batch,
    lost: Batch,
    fills: Batch,
    moves: Batch,
    updates: Batch,
    last: Batch,
    unconditional: Batch,
    reasons: Vec<String>,
    wake_at: Option<Timestamp>,
    /// Whether the service is waiting for a task to start running.
    pub(super) awaits_running: bool,
    /// Whether the service's tasks depend on those of other services in its stack.
    pub(super) follows_stack: bool,
    /// Why the service runs with the data of others.
    pub(super) bond: Option<Bond>,
    /// When this leader last abandoned a move of one of the service's tasks.
    pub(super) move_failed_at: Option<Timestamp>,
    /// How many more tasks may leave drained nodes in this pass. Computed on first use.
    pub(super) drain_budget: Option<u64>,
}

impl<'a> ReconcilePass<'a> {
    /// Starts a pass. If the service exists, call [`ReconcilePass::relies_on`] next.
    pub(super) fn new(
        state: &'a State,
        times: PassTimes,
        rng: &'a mut dyn Rng,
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
            source: SpecSource::Service,
            stops: batch(WRITES_PER_STEP),
            lost: batch(WRITES_PER_STEP),
            fills: batch(WRITES_PER_STEP),
            moves: batch(WRITES_PER_CONTENDED_STEP),
            updates: batch(WRITES_PER_STEP),
            last: batch(WRITES_PER_STEP),
            unconditional: batch(WRITES_PER_STEP),
            reasons: Vec::new(),
            wake_at: None,
            awaits_running: false,
            follows_stack: false,
            bond: None,
            move_failed_at: None,
            drain_budget: None,
        }
    }

    /// Makes all later writes conditional on the service's current spec version, and on that of its
    /// release, which changes when the release fails.
    pub(super) fn relies_on(&mut self, service: &Service) {
        let mut base = vec![Expect::SpecVersion(ObjectId::Service(service.id), service.meta.spec_version)];
        let release = stack_of(&service.spec.labels).and_then(|stack| self.state.releases().active(stack));
        base.extend(release.map(|it| Expect::SpecVersion(ObjectId::Release(it.id), it.meta.spec_version)));

        if is_injected(Bug::PlanForOldVersion) {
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
        // Stops come first, so that the task count never exceeds the spec. Spec changes come last,
        // because the other steps depend on the current spec version.
        let (early, late) = ([self.stops, self.lost, self.unconditional], [self.updates, self.fills]);
        for batch in early.into_iter().chain(late).chain([self.moves, self.last]) {
            plan.steps.extend(batch.finish());
        }
        plan
    }

    /// Records a log message that explains a decision, unless `REASONS_PER_PASS` is reached.
    pub(super) fn log_reason(&mut self, reason: impl FnOnce() -> String) {
        if self.reasons.len() < REASONS_PER_PASS {
            self.reasons.push(reason());
        }
    }

    pub(super) fn wake(&mut self, at: Timestamp) {
        self.wake_at = Some(self.wake_at.map_or(at, |known| known.min(at)));
    }

    /// Returns whether this pass may create more tasks. If not, the next pass continues.
    pub(super) fn may_create(&self) -> bool {
        self.created < CREATED_PER_PASS
    }

    /// Selects the revision for tasks that are created from now on.
    pub(super) fn create(&mut self, source: SpecSource) {
        self.source = source;
    }

    /// Adds a write that does not depend on the service's spec version.
    pub(super) fn write_unconditionally(&mut self, write: Write) {
        self.unconditional.add(None, vec![write]);
    }

    /// Sets a task's desired state, conditional on the service's spec version.
    pub(super) fn stop(&mut self, id: TaskId, desired: TaskState) {
        self.stops.add(None, vec![Write::TaskDesired(id, desired)]);
    }

    /// Adds writes to the service itself, in a step separate from task writes.
    pub(super) fn write_service(&mut self, writes: Vec<Write>) {
        self.updates.add(None, writes);
    }

    /// Adds writes that change the service's spec. They are placed last in the plan, after all
    /// steps that depend on the current spec version.
    pub(super) fn write_spec(&mut self, writes: Vec<Write>) {
        self.last.add(None, writes);
    }

    pub(super) fn shut_down(&mut self, task: &Task, why: &StopReason) {
        self.log_reason(|| format!("{}: shutting down task {}: {why}", task.slot_name(), task.id));
        self.stops.add(None, why.stop(self.state, task.id, self.now));
    }

    /// Adds writes that apply only if the task's node and desired state are unchanged.
    pub(super) fn write_task(&mut self, task: &Task, writes: Vec<Write>) {
        self.moves.add(Some(Expect::SpecVersion(ObjectId::Task(task.id), task.meta.spec_version)), writes);
    }

    /// Returns the time from which to measure a delay that began at `at`.
    ///
    /// If `at` is before this leader's term or in the future, the delay counts from the start of
    /// the term, because another leader's timestamps are not comparable and nodes need time to find
    /// the new leader.
    pub(super) fn wait_start(&self, at: Timestamp) -> Timestamp {
        if (self.since..=self.now).contains(&at) { at } else { self.since }
    }

    /// Fails a task whose slot exceeded its deadline. An unassigned task is rejected immediately.
    pub(super) fn give_up(&mut self, task: &Task, why: &StopReason) {
        self.log_reason(|| format!("{}: abandoning task {}: {why}", task.slot_name(), task.id));
        let mut writes = vec![Write::TaskDesired(task.id, TaskState::Failed)];
        writes.push(if task.status.state < TaskState::Assigned {
            let status = &task.status;
            let waited = if status.error.is_empty() { &status.message } else { &status.error };
            let error = format!("{why}: {waited}");
            let (state, message) = (TaskState::Rejected, "abandoned".to_owned());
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

    /// Marks a task as orphaned because its node was removed or has been down for too long.
    pub(super) fn orphan(&mut self, task: &Task, why: &StopReason) {
        if self.handled.insert(task.id) {
            self.unconditional.add(None, vec![orphaned(task, self.now, why)]);
        }
    }

    /// Creates a task for an empty slot. It is held back while earlier tasks of the slot are still
    /// stopping.
    pub(super) fn fill(&mut self, service: &Service, slot: Slot, tasks: &[&Arc<Task>]) {
        // A client attaches before it starts its command, so that it misses no output.
        let held_back = service.has_purpose(Purpose::Attached)
            || tasks.iter().any(|task| self.may_run(task) || may_be_assigned(task));
        let task = self.make(service, slot, held_back);
        self.log_reason(|| {
            format!("{}: creating task {} for an empty slot", slot.of(&service.spec.name), task.id)
        });
        let create_write = vec![Write::TaskCreate(task)];
        let stopping_preconditions = stopping_preconditions(service, tasks);
        let batch = if stopping_preconditions.is_empty() { &mut self.fills } else { &mut self.moves };
        batch.add(stopping_preconditions, create_write);
    }

    /// Atomically stops `old` and creates its replacement (stop-first).
    ///
    /// The new task is held back until the restart delay has passed and the slot's earlier tasks
    /// have stopped or are considered lost.
    pub(super) fn replace(
        &mut self,
        service: &Service,
        slot: &SlotTasks<'_>,
        old: &Arc<Task>,
        how: ReplaceOptions,
        why: &StopReason,
    ) {
        let stopping = |task: &&Arc<Task>| self.may_run(task) && !is_injected(Bug::ReplacementStartsEarly);
        // The step fails if `old` is assigned in the meantime.
        let is_racing = |task: &&Arc<Task>| task.id != old.id && may_be_assigned(task);
        let held_back = slot.tasks.iter().any(|task| stopping(task) || is_racing(task));
        let mut new = self.make(service, old.slot, held_back);
        if let Some(Attempt { delay, restarts, attempts }) = how.restart {
            (new.restarts, new.attempts) = (restarts, attempts);
            if !delay.is_zero() {
                new.desired = TaskState::Ready;
                new.start_after = Some(self.now.plus(delay));
                new.message = delay_message(old, delay, restarts);
            }
        } else if has_latest_spec(service, old) {
            // The old task did not exit on its own (its node was lost or drained, for example), so
            // the restart counters do not increase.
            (new.restarts, new.attempts) = (old.restarts, old.attempts);
        }
        self.log_reason(|| format!("{}: task {} replaces {}: {why}", old.slot_name(), new.id, old.id));
        let mut writes = why.stop(self.state, old.id, self.now);
        let node = old.node_id.and_then(|id| self.state.node(id));
        if node.is_none() && old.occupies_node() && !self.may_run(old) {
            writes.push(orphaned(old, self.now, why));
        }
        self.handled.insert(old.id);
        writes.push(Write::TaskCreate(new));
        let mut expects = stopping_preconditions(service, &slot.tasks);
        if let Some(node) = node.filter(|_| old.spec.lease.is_some()) {
            // If the node reconnects before this step is committed, it gets a new lease, so the
            // step must then be rejected.
            expects.push(Expect::Revision(ObjectId::Node(node.id), node.meta.revision));
        }
        expects.push(Expect::Revision(ObjectId::Task(old.id), old.meta.revision));
        let batch = if how.contended { &mut self.moves } else { &mut self.lost };
        batch.add(expects, writes);
    }

    /// Creates a replacement while `old` keeps running (start-first). Any earlier replacement is
    /// stopped in the same step, so the slot never has three tasks.
    pub(super) fn replace_start_first(
        &mut self,
        service: &Service,
        slot: &SlotTasks<'_>,
        old: &Arc<Task>,
        why: &StopReason,
    ) {
        self.add_successor(service, slot, old, why, false);
    }

    /// Creates a replacement for `old`, which is kept in case its node returns. The service has not
    /// asked for overlapping tasks, so the new one waits for an earlier replacement that is stopping.
    pub(super) fn replace_unreachable(
        &mut self,
        service: &Service,
        slot: &SlotTasks<'_>,
        old: &Arc<Task>,
        why: &StopReason,
    ) {
        let held_back =
            slot.tasks.iter().any(|task| task.id != old.id && (self.may_run(task) || may_be_assigned(task)));
        self.add_successor(service, slot, old, why, held_back);
    }

    fn add_successor(
        &mut self,
        service: &Service,
        slot: &SlotTasks<'_>,
        old: &Arc<Task>,
        why: &StopReason,
        held_back: bool,
    ) {
        let new = self.make(service, old.slot, held_back);
        self.log_reason(|| format!("{}: task {} will replace {}: {why}", old.slot_name(), new.id, old.id));
        let expect = Expect::Revision(ObjectId::Task(old.id), old.meta.revision);
        let others = slot.holders().filter(|other| other.id != old.id);
        let mut writes: Vec<Write> =
            others.flat_map(|other| why.stop(self.state, other.id, self.now)).collect();
        writes.push(Write::TaskCreate(new));
        self.moves.add(Some(expect), writes);
    }

    /// Sets a held-back task's desired state to `Running` once its restart delay has passed and the
    /// slot's earlier tasks have stopped or the wait for them has timed out.
    pub(super) fn release(&mut self, slot: &SlotTasks<'_>, task: &Task) {
        let is_held = task.desired == TaskState::Ready && !task.status.state.is_terminal();
        if !is_held || self.handled.contains(&task.id) {
            return;
        }
        let started_at = task.meta.created_at;
        let delayed_until =
            task.start_after.and_then(|at| started_at.pending_until(at.since(started_at), self.now));
        let drain =
            self.state.service(task.service_id).map_or(Duration::ZERO, |service| drain_timeout(service));
        let mut blocked_until = None;
        for other in slot.tasks.iter().filter(|other| other.desired > TaskState::Running) {
            let at = match self.stop_wait(other) {
                StopWait::None => continue,
                StopWait::Unlimited => return,
                StopWait::Until(at) => at,
                // Use a generous timeout, because starting late is safer than running two tasks in
                // one slot.
                StopWait::Limited => self
                    .wait_start(started_at)
                    .plus(STOP_LIMIT)
                    .plus(drain)
                    .plus(other.spec.container.stop_grace()),
            };
            blocked_until = blocked_until.max(Some(at).filter(|at| *at > self.now));
        }
        match delayed_until.max(blocked_until) {
            Some(at) => self.wake(at),
            None => {
                self.log_reason(|| format!("{}: task {} may start", task.slot_name(), task.id));
                self.write_unconditionally(Write::TaskDesired(task.id, TaskState::Running));
            }
        }
    }

    fn make(&mut self, service: &Service, slot: Slot, held_back: bool) -> NewTask {
        self.created += 1;
        NewTask {
            source: self.source.clone(),
            desired: if held_back { TaskState::Ready } else { TaskState::Running },
            ..NewTask::new(TaskId::random(self.rng), service.id, slot)
        }
    }
}

/// Returns whether the scheduler can assign the task before this pass's plan stops it.
fn may_be_assigned(task: &Task) -> bool {
    task.is_live() && task.node_id.is_none()
}

/// Returns preconditions on a job slot's stopping tasks. If one completes before this plan is
/// committed, the slot is done and must not get a new task. Earlier runs do not count.
fn stopping_preconditions(service: &Service, tasks: &[&Arc<Task>]) -> Vec<Expect> {
    if !service.spec.mode.is_job() {
        return Vec::new();
    }
    let stops = |task: &&&Arc<Task>| task.desired > TaskState::Running && !task.status.state.is_terminal();
    let expect = |task: &&Arc<Task>| Expect::Revision(ObjectId::Task(task.id), task.meta.revision);
    tasks.iter().filter(|task| has_latest_spec(service, task)).filter(stops).map(expect).collect()
}

/// Returns the status message for a task that is waiting for its restart delay.
fn delay_message(old: &Task, delay: Duration, restarts: u32) -> String {
    let count = if restarts > 1 { format!(", {restarts} in a row") } else { String::new() };
    format!(
        "restarting {} s after the previous task exited{count}: {}",
        delay.as_secs_f64(),
        describe_exit(old)
    )
}

fn orphaned(task: &Task, now: Timestamp, why: &StopReason) -> Write {
    let message = format!("orphaned: {why}");
    Write::TaskStatus(
        task.id,
        TaskStatus { state: TaskState::Orphaned, at: now, message, ..TaskStatus::default() },
    )
}
