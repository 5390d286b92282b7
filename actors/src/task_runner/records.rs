//! Write-behind cache for task records: changes are batched for a few milliseconds and written
//! together.
//!
//! Only a terminal status must be on disk before it is reported. Without that rule, a node could
//! report that a task has ended, crash, and then resume the task. Anything else lost in a crash is
//! recovered from the containers and the managers' assignments.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use actix::{AsyncContext, Context, Handler, Message};
use shoal_model::{Backoff, TaskId, TaskStatus};

use super::actor::TaskRunnerActor;
use super::messages::Saved;
use super::{Change, StoredTask, TaskStore};

const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// Changes that are not yet on disk, at most one per task.
pub(super) struct Records {
    store: Arc<dyn TaskStore>,
    changes: BTreeMap<TaskId, Change>,
    /// Terminal statuses, which are reported once they are on disk.
    ended: BTreeMap<TaskId, TaskStatus>,
    /// Terminal statuses that are currently being written.
    ended_now: BTreeMap<TaskId, TaskStatus>,
    /// Whether a write is in progress or scheduled.
    busy: bool,
    failures: u32,
}

#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct Flush;

impl Records {
    pub(super) fn new(store: Arc<dyn TaskStore>) -> Self {
        Self {
            store,
            changes: BTreeMap::new(),
            ended: BTreeMap::new(),
            ended_now: BTreeMap::new(),
            busy: false,
            failures: 0,
        }
    }

    pub(super) fn store(&self) -> Arc<dyn TaskStore> {
        self.store.clone()
    }

    pub(super) fn take_all(&mut self) -> Vec<Change> {
        std::mem::take(&mut self.changes).into_values().collect()
    }
}

impl TaskRunnerActor {
    /// Schedules a write of the task's current state.
    pub(super) fn keep(&mut self, id: TaskId, ctx: &mut Context<Self>) {
        let Some(entry) = self.tasks.get(&id) else { return };
        let stored = StoredTask { task: entry.task.clone(), status: entry.local.status.clone() };
        self.records.changes.insert(id, Change::Put(Box::new(stored)));
        self.arm_flush(ctx);
    }

    /// Schedules a write of an ended task and reports its status after the write.
    pub(super) fn persist_and_report(&mut self, id: TaskId, status: TaskStatus, ctx: &mut Context<Self>) {
        self.records.ended.insert(id, status);
        self.keep(id, ctx);
    }

    pub(super) fn drop_record(&mut self, id: TaskId, ctx: &mut Context<Self>) {
        self.records.changes.insert(id, Change::Remove(id));
        self.arm_flush(ctx);
    }

    fn arm_flush(&mut self, ctx: &mut Context<Self>) {
        if self.records.busy || self.records.changes.is_empty() {
            return;
        }
        self.records.busy = true;
        let backoff = match self.records.failures {
            0 => Duration::ZERO,
            failures => RETRY.delay_after(failures),
        };
        ctx.notify_later(Flush, self.limits.flush_delay.max(backoff));
    }
}

impl Handler<Flush> for TaskRunnerActor {
    type Result = ();

    fn handle(&mut self, _: Flush, ctx: &mut Self::Context) {
        self.records.ended_now = std::mem::take(&mut self.records.ended);
        let (changes, store, runner) = (self.records.take_all(), self.records.store(), ctx.address());
        actix_rt::spawn(async move {
            let result = store.save(changes.clone()).await;
            runner.do_send(Saved(result.map_err(|error| (error, changes))));
        });
    }
}

impl Handler<Saved> for TaskRunnerActor {
    type Result = ();

    fn handle(&mut self, Saved(result): Saved, ctx: &mut Self::Context) {
        self.records.busy = false;
        // Report terminal statuses even if the write failed, so that a bad disk cannot hide them.
        for (id, status) in std::mem::take(&mut self.records.ended_now) {
            if self.tasks.contains_key(&id) {
                self.shared.outbox.put(id, status);
            }
        }
        match result {
            Ok(()) => self.records.failures = 0,
            Err((error, changes)) => {
                self.records.failures = self.records.failures.saturating_add(1);
                tracing::warn!(%error, failures = self.records.failures, "failed to write task records; retrying");
                self.shared.count(|stats| stats.store_failures_total += 1);
                for change in changes {
                    // Do not overwrite changes made since the failed write.
                    self.records.changes.entry(change.task_id()).or_insert(change);
                }
            }
        }
        self.arm_flush(ctx);
    }
}
