//! The task runner actor: gets each task's next step from `shoal_agent`, runs it and records the
//! outcome.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use actix::{
    Actor, ActorFutureExt, AsyncContext, Context, ContextFutureSpawner, Handler, MessageResult,
    ResponseActFuture, SpawnHandle, WrapFuture,
};
use shoal_agent::task::{
    Action, Container, Controller, ControllerError, Local, Next, Outcome, interrupts, step,
};
use shoal_agent::traffic::PUBLISHED_CHECKS_MAX;
use shoal_faults::{Bug, is_injected};
use shoal_model::{Protocol, Task, TaskId, TaskState, TaskStatus, Timestamp};
use shoal_state::store::needs_of;

use super::guards::Guards;
use super::handle::Shared;
use super::messages::{
    ChangeAssignments, Leave, Running, RunningTask, SetComplete, Shutdown, StepDone, StepProgress,
    StopWithHost, StoppedTasks, Wake,
};
use super::records::Records;
use super::steps::{Gates, Step, UNHEALTHY_DRAIN_TIMEOUT};
use super::sweep::{Sweep, stop_leased};
use super::volumes::TaskVolumes;
use super::{Clock, Limits, StoredTask, TaskStore};

pub(super) struct Entry {
    pub(super) task: Arc<Task>,
    pub(super) local: Local,
    pub(super) step: Option<Step>,
    timer: Option<SpawnHandle>,
    /// Whether the task was restored from disk and has not completed a step since.
    restored: bool,
    /// Whether the task was restored from disk and no manager has sent the task since the restore.
    pub(super) is_unconfirmed: bool,
    /// The runner's uptime when the entry was created.
    pub(super) known_since: Duration,
    pub(super) lease_timer: Option<SpawnHandle>,
}

impl Entry {
    fn new(task: Arc<Task>, local: Local, restored: bool, known_since: Duration) -> Self {
        let is_unconfirmed = restored;
        Self {
            task,
            local,
            step: None,
            timer: None,
            restored,
            is_unconfirmed,
            known_since,
            lease_timer: None,
        }
    }
}

/// Runs this node's tasks. [`TaskRunnerHandle`](super::TaskRunnerHandle) starts and controls it.
pub struct TaskRunnerActor {
    pub(super) tasks: BTreeMap<TaskId, Entry>,
    pub(super) controller: Arc<dyn Controller>,
    pub(super) records: Records,
    pub(super) sweep: Sweep,
    pub(super) gates: Gates,
    pub(super) guards: Guards,
    pub(super) limits: Limits,
    pub(super) shared: Arc<Shared>,
    clock: Clock,
    steps: u64,
    /// Whether the node is leaving the cluster. Further assignments are then ignored.
    leaving: bool,
    is_host_stopping: bool,
}

impl TaskRunnerActor {
    pub(super) fn new(
        controller: Arc<dyn Controller>,
        store: Arc<dyn TaskStore>,
        clock: Clock,
        limits: Limits,
        shared: Arc<Shared>,
    ) -> Self {
        Self {
            tasks: BTreeMap::new(),
            controller,
            records: Records::new(store),
            sweep: Sweep::default(),
            gates: Gates::new(&limits),
            guards: Guards::default(),
            limits,
            shared,
            clock,
            steps: 0,
            leaving: false,
            is_host_stopping: false,
        }
    }

    pub(super) fn now(&self) -> Timestamp {
        (self.clock)()
    }

    /// Resumes the stored tasks. Reports every status again, because acknowledgements are not
    /// persisted.
    fn restore(&mut self, stored: Vec<StoredTask>, ctx: &mut Context<Self>) {
        let ids: Vec<TaskId> = stored.iter().map(|stored| stored.task.id).collect();
        for StoredTask { task, status } in stored {
            if status.state.is_terminal() {
                self.controller.remove_files(task.id);
            }
            self.shared.outbox.put(task.id, status.clone());
            self.track(None, Some(status.state));
            let local = Local { drains: self.controller.drains(), ..Local::restored(status) };
            self.tasks.insert(task.id, Entry::new(task, local, true, self.shared.uptime()));
        }
        self.drive_all(&ids, ctx);
    }

    /// Applies assignment changes. All changes are recorded before any task advances, so that the
    /// order of the changes cannot affect the volume guard.
    fn reassign(
        &mut self,
        tasks: Vec<Arc<Task>>,
        removed: Vec<TaskId>,
        complete: bool,
        ctx: &mut Context<Self>,
    ) {
        for id in &removed {
            if let Some(entry) = self.tasks.get_mut(id) {
                entry.local.removed = true;
            }
        }
        let mut ids = removed;
        for task in tasks {
            ids.push(task.id);
            self.assign(task, complete, ctx);
        }
        self.drive_all(&ids, ctx);
    }

    fn drive_all(&mut self, ids: &[TaskId], ctx: &mut Context<Self>) {
        ids.iter().for_each(|id| self.track_writer(*id, ctx));
        ids.iter().for_each(|id| self.drive(*id, ctx));
    }

    /// Adds or updates a task received from a manager.
    fn assign(&mut self, task: Arc<Task>, complete: bool, ctx: &mut Context<Self>) {
        let id = task.id;
        if self.leaving {
            return;
        }
        let Some(entry) = self.tasks.get_mut(&id) else {
            if self.tasks.len() >= self.limits.tasks {
                tracing::error!(task = %id, limit = self.limits.tasks, "task limit reached; ignoring task");
                return;
            }
            let local = Local { drains: self.controller.drains(), ..Local::assigned(&task, !complete) };
            self.track(None, Some(local.status.state));
            self.tasks.insert(id, Entry::new(task, local, false, self.shared.uptime()));
            self.keep(id, ctx);
            return;
        };
        let mut task = task;
        entry.local.removed = false;
        entry.is_unconfirmed = false;
        if task.desired < entry.task.desired {
            // A late message from an old session. The desired state must never move backwards.
            Arc::make_mut(&mut task).desired = entry.task.desired;
        }
        let (theirs, ours) = (task.status.clone(), entry.local.status.state);
        let changed = *task != *entry.task;
        if task.volumes != entry.task.volumes {
            // The wait starts again, and then stamps the volumes according to the new claims.
            entry.step.take_if(|step| step.action == Action::Wait);
        }
        if task.implicit_volumes != entry.task.implicit_volumes && ours >= TaskState::Starting {
            // Backups wait for the first stamp, and a task that has ended takes no further step.
            let volumes = TaskVolumes::new(&task, &*self.controller, &self.clock);
            actix_rt::spawn(async move { volumes.record_later_use().await });
        }
        entry.task = task;
        if theirs.state > ours {
            // The managers have a later task state: either this node reported it before a restart,
            // or the managers ended the task themselves.
            entry.local.container = Container::Unknown;
            entry.local.status = theirs;
            self.track(Some(ours), self.tasks.get(&id).map(|e| e.local.status.state));
        } else if complete && is_behind(&theirs, &entry.local.status) && !is_injected(Bug::ReportAckedEarly) {
            let status = entry.local.status.clone();
            self.shared.outbox.put(id, status);
        }
        if changed {
            self.keep(id, ctx);
        }
    }

    /// Advances a task until it has to wait.
    pub(super) fn drive(&mut self, id: TaskId, ctx: &mut Context<Self>) {
        loop {
            self.guard(id, ctx);
            let now = self.now();
            let Some(entry) = self.tasks.get_mut(&id) else { return };
            entry.local.is_host_stopping = self.is_host_stopping;
            if let Some(action) = entry.step.as_ref().map(|step| step.action) {
                if !interrupts(&entry.task, &entry.local, action) {
                    return;
                }
                entry.step = None;
                entry.local.absorb(Outcome::Dropped(action), now);
            }
            if let Some(timer) = entry.timer.take() {
                ctx.cancel_future(timer);
            }
            match step(&entry.task, &entry.local, now) {
                Next::Idle => return,
                Next::Report(status) => self.observe(id, status, ctx),
                Next::Do(action) => return self.begin(id, action, ctx),
                Next::RetryAt(at) => {
                    // Cap the delay in case the wall clock jumps.
                    let delay = at.since(now).min(shoal_agent::task::RETRY_DELAY_MAX);
                    entry.timer = Some(ctx.notify_later(Wake(id), delay.max(Duration::from_millis(1))));
                    return;
                }
                Next::Forget => return self.forget(id, ctx),
            }
        }
    }

    fn begin(&mut self, id: TaskId, action: Action, ctx: &mut Context<Self>) {
        use actix::AsyncContext as _;
        self.steps += 1;
        let Some(entry) = self.tasks.get_mut(&id) else { return };
        tracing::debug!(task = %id, ?action, "starting task step");
        let (mut task, controller) = (entry.task.clone(), self.controller.clone());
        if matches!(action, Action::Drain | Action::Wait) {
            // These depend on the task's health, which the managers may not know yet.
            Arc::make_mut(&mut task).status = entry.local.status.clone();
        }
        let drain_timeout = entry.local.status.is_unhealthy().then_some(UNHEALTHY_DRAIN_TIMEOUT);
        let volumes = TaskVolumes::new(&task, &*controller, &self.clock);
        entry.step = Some(Step::begin(
            (action, drain_timeout),
            self.steps,
            (task, volumes),
            controller,
            &mut self.gates,
            ctx.address(),
        ));
    }

    pub(super) fn observe(&mut self, id: TaskId, status: TaskStatus, ctx: &mut Context<Self>) {
        let Some(entry) = self.tasks.get_mut(&id) else { return };
        let (before, after) = (entry.local.status.state, status.state);
        assert!(after >= before, "task {id} moved back from {before:?} to {after:?}");
        entry.local.status = status.clone();
        entry.local.failure = None;
        if after.is_terminal() && after != before {
            self.persist_and_report(id, status, ctx);
        } else {
            self.shared.outbox.put(id, status);
        }
        if after == before {
            return;
        }
        self.track(Some(before), Some(after));
        if after.is_terminal() {
            self.controller.remove_files(id);
            self.bound_ended(ctx);
        } else {
            self.keep(id, ctx);
        }
    }

    fn forget(&mut self, id: TaskId, ctx: &mut Context<Self>) {
        if let Some(entry) = self.tasks.remove(&id) {
            self.track(Some(entry.local.status.state), None);
            self.controller.remove_files(id);
            self.shared.outbox.forget(id);
            self.drop_record(id, ctx);
            self.guard(id, ctx);
        }
    }

    /// Updates the metrics for a state change. `None` means that the runner does not hold the task.
    fn track(&self, before: Option<TaskState>, after: Option<TaskState>) {
        self.shared.count(|stats| {
            stats.tasks = (stats.tasks + u64::from(before.is_none())) - u64::from(after.is_none());
            let running = |state| u64::from(state == Some(TaskState::Running));
            stats.running = (stats.running + running(after)) - running(before);
            // Do not count tasks that had already ended when they were restored or assigned.
            match (before, after) {
                (Some(_), Some(TaskState::Complete)) => stats.completed_total += 1,
                (Some(_), Some(TaskState::Failed)) => stats.failed_total += 1,
                (Some(_), Some(TaskState::Rejected)) => stats.rejected_total += 1,
                _ => {}
            }
        });
    }

    /// Marks the oldest containers of ended tasks for removal if there are more than the limit.
    fn bound_ended(&mut self, ctx: &mut Context<Self>) {
        let mut ended: Vec<(Timestamp, TaskId)> = self
            .tasks
            .iter()
            .filter(|(_, entry)| {
                let kept = !matches!(entry.local.container, Container::Absent) && !entry.local.discard;
                kept && entry.local.status.state.is_terminal()
            })
            .map(|(id, entry)| (entry.local.status.at, *id))
            .collect();
        let Some(excess) = ended.len().checked_sub(self.limits.ended_containers).filter(|n| *n > 0) else {
            return;
        };
        ended.sort_unstable();
        for (_, id) in ended.into_iter().take(excess) {
            if let Some(entry) = self.tasks.get_mut(&id) {
                entry.local.discard = true;
                // Wake the task with a message instead of driving it here, because the caller is in
                // the middle of driving a task.
                ctx.notify(Wake(id));
            }
        }
    }

    fn count_outcome(&self, outcome: &Outcome, adopted: bool) {
        self.shared.count(|stats| match outcome {
            Outcome::Prepared(Ok(_)) => stats.prepared_total += 1,
            Outcome::Started(Ok(_)) => stats.started_total += 1,
            Outcome::Stopped(Ok(_)) => stats.stopped_total += 1,
            Outcome::Removed(Ok(())) => stats.removed_total += 1,
            Outcome::Inspected(Ok(_)) if adopted => stats.adopted_total += 1,
            Outcome::Inspected(Err(ControllerError::Unavailable(_)))
            | Outcome::Prepared(Err(ControllerError::Unavailable(_)))
            | Outcome::Started(Err(ControllerError::Unavailable(_)))
            | Outcome::Healthy(Err(ControllerError::Unavailable(_)))
            | Outcome::Ended(Err(ControllerError::Unavailable(_)))
            | Outcome::Stopped(Err(ControllerError::Unavailable(_)))
            | Outcome::Removed(Err(ControllerError::Unavailable(_))) => stats.runtime_unavailable_total += 1,
            _ => {}
        });
    }
}

impl Actor for TaskRunnerActor {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        let store = self.records.store();
        // `wait` blocks the mailbox until the records are loaded.
        async move { store.load().await }
            .into_actor(self)
            .map(|result, runner, ctx| {
                match result {
                    Ok(stored) => runner.restore(stored, ctx),
                    // Running containers are left alone until a manager sends this node's tasks.
                    Err(error) => {
                        tracing::error!(%error, "failed to read task records; continuing without them")
                    }
                }
                actix_rt::spawn(stop_leased(
                    runner.controller.clone(),
                    runner.tasks.keys().copied().collect(),
                ));
            })
            .wait(ctx);
        self.arm_sweep(ctx);
    }
}

impl Handler<SetComplete> for TaskRunnerActor {
    type Result = ();

    fn handle(&mut self, SetComplete(tasks): SetComplete, ctx: &mut Self::Context) {
        let wanted: std::collections::BTreeSet<TaskId> = tasks.iter().map(|task| task.id).collect();
        let surplus =
            self.tasks.keys().filter(|id| !wanted.contains(id) && !is_injected(Bug::StaleTasksKept));
        let surplus = surplus.copied().collect();
        self.allow_sweep(ctx);
        self.reassign(tasks, surplus, true, ctx);
    }
}

impl Handler<Leave> for TaskRunnerActor {
    type Result = ();

    fn handle(&mut self, _: Leave, ctx: &mut Self::Context) {
        self.leaving = true;
        self.reassign(Vec::new(), self.tasks.keys().copied().collect(), true, ctx);
        self.allow_sweep(ctx);
    }
}

impl Handler<StopWithHost> for TaskRunnerActor {
    type Result = bool;

    fn handle(&mut self, _: StopWithHost, ctx: &mut Self::Context) -> bool {
        if !std::mem::replace(&mut self.is_host_stopping, true) {
            let ids: Vec<TaskId> = self.tasks.keys().copied().collect();
            self.drive_all(&ids, ctx);
        }

        let is_stopping =
            |entry: &Entry| entry.step.is_some() || matches!(entry.local.container, Container::Running(_));
        !self.tasks.values().any(is_stopping)
    }
}

impl Handler<ChangeAssignments> for TaskRunnerActor {
    type Result = ();

    fn handle(&mut self, message: ChangeAssignments, ctx: &mut Self::Context) {
        self.reassign(message.changed, message.removed, false, ctx);
    }
}

impl Handler<StepDone> for TaskRunnerActor {
    type Result = ();

    fn handle(&mut self, done: StepDone, ctx: &mut Self::Context) {
        let now = self.now();
        let Some(entry) = self.tasks.get_mut(&done.task_id) else { return };
        if entry.step.as_ref().map(|step| step.number) != Some(done.number) {
            return;
        }
        entry.step = None;
        let had_started = entry.local.status.has_started();
        let had_mounts = !entry.local.status.mounts().is_empty();
        entry.local.absorb(done.outcome.clone(), now);

        // No other report follows while the task waits for its health check, or was running before.
        let status = &entry.local.status;
        let has_new_mounts = !had_mounts && !status.mounts().is_empty();
        if status.has_started() && (!had_started || has_new_mounts) {
            self.shared.outbox.put(done.task_id, status.clone());
        }

        let runs = matches!(entry.local.container, Container::Running(_));
        let adopted = std::mem::take(&mut entry.restored) && runs;
        self.count_outcome(&done.outcome, adopted);
        self.drive(done.task_id, ctx);
    }
}

impl Handler<StepProgress> for TaskRunnerActor {
    type Result = ();

    fn handle(&mut self, progress: StepProgress, ctx: &mut Self::Context) {
        let now = self.now();
        let Some(entry) = self.tasks.get_mut(&progress.task_id) else { return };
        if entry.step.as_ref().map(|step| step.number) != Some(progress.number) {
            return;
        }
        entry.local.progress_message = progress.line;
        if let Some(status) = shoal_agent::task::with_updated_message(&entry.local, now) {
            self.observe(progress.task_id, status, ctx);
        }
    }
}

impl Handler<Wake> for TaskRunnerActor {
    type Result = ();

    fn handle(&mut self, Wake(id): Wake, ctx: &mut Self::Context) {
        self.drive(id, ctx);
    }
}

impl Handler<Running> for TaskRunnerActor {
    type Result = MessageResult<Running>;

    fn handle(&mut self, _: Running, _: &mut Self::Context) -> Self::Result {
        let running = |entry: &Entry| {
            let tcp_ports = entry.task.ports.iter().filter(|port| port.protocol == Protocol::Tcp);
            Some(RunningTask {
                id: entry.task.id,
                pid: entry.local.status.container.as_ref()?.pid?,
                name: entry.task.slot_name(),
                memory_max: entry.task.spec.resources.limits.memory_bytes,
                host_ports: tcp_ports.map(|port| port.target_port).take(PUBLISHED_CHECKS_MAX).collect(),
            })
        };
        MessageResult(self.tasks.values().filter_map(running).collect())
    }
}

impl Handler<StoppedTasks> for TaskRunnerActor {
    type Result = MessageResult<StoppedTasks>;

    fn handle(&mut self, _: StoppedTasks, _: &mut Self::Context) -> Self::Result {
        let statuses = self.tasks.iter().map(|(id, entry)| (*id, &entry.local.status));
        let mut stopped: Vec<_> =
            statuses.filter(|(_, status)| status.state.is_terminal() || status.is_unhealthy()).collect();
        stopped.sort_by_key(|(_, status)| std::cmp::Reverse(status.at));
        MessageResult(stopped.into_iter().map(|(id, _)| id).collect())
    }
}

impl Handler<Shutdown> for TaskRunnerActor {
    type Result = ResponseActFuture<Self, ()>;

    fn handle(&mut self, _: Shutdown, _: &mut Self::Context) -> Self::Result {
        // Cancel all steps. Containers keep running, and the records store each task's progress.
        for entry in self.tasks.values_mut() {
            entry.step = None;
        }
        self.sweep.give_up();
        let last = self.records.take_all();
        let store = self.records.store();
        let write = async move {
            if !last.is_empty()
                && let Err(error) = store.save(last).await
            {
                tracing::error!(%error, "failed to write task records during shutdown");
            }
        };
        Box::pin(write.into_actor(self).map(|(), _, ctx: &mut Context<Self>| {
            use actix::ActorContext;
            ctx.stop();
        }))
    }
}

/// Returns whether the managers' status of a task lacks a state or a field that this node has
/// reported. They discard the fields that are newer than the cluster's minimum version.
fn is_behind(theirs: &TaskStatus, ours: &TaskStatus) -> bool {
    theirs.state < ours.state
        || (theirs.state == ours.state && ours.has_started() && !theirs.has_started())
        || needs_of(theirs).complete < needs_of(ours).complete
}
