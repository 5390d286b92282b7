//! The way to a node's task runner, from any thread.

use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

use actix::{Actor, Addr};
use shoal_core::model::{Task, TaskId};
use shoal_core::task::{Controller, Outage};
use tokio::sync::watch;
use tokio::time::Instant;

use super::actor::TaskRunner;
use super::guards::LeaseGranted;
use super::messages::{ChangeAssignments, Leave, Running, RunningTask, SetComplete, Shutdown, StoppedTasks};
use super::outage::EngineUnavailable;
use super::outbox::Outbox;
use super::{Clock, Limits, Reports, Stats, TaskStore};

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the task runner has stopped")]
pub struct RunnerStopped;

/// Shared by the runner and its handles.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) outbox: Arc<Outbox>,
    stats: Mutex<Stats>,
    pub(super) needs_lease: watch::Sender<bool>,
    started: Instant,
}

impl Shared {
    /// The monotonic clock of leases.
    pub(super) fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    pub(super) fn count(&self, change: impl FnOnce(&mut Stats)) {
        change(&mut self.stats.lock());
    }
}

/// Speaks to a node's task runner. Cheap to clone.
#[derive(Clone)]
pub struct TaskRunnerHandle {
    addr: Addr<TaskRunner>,
    shared: Arc<Shared>,
}

impl TaskRunnerHandle {
    /// Start the runner on the current actix system. It loads its records before it handles any message, and goes on
    /// with the tasks found there.
    #[must_use]
    pub fn start(
        controller: Arc<dyn Controller>,
        store: Arc<dyn TaskStore>,
        clock: Clock,
        limits: Limits,
    ) -> Self {
        let shared = Arc::new(Shared {
            outbox: Arc::default(),
            stats: Mutex::default(),
            needs_lease: watch::Sender::new(false),
            started: Instant::now(),
        });
        let addr = TaskRunner::new(controller, store, clock, limits, shared.clone()).start();
        Self { addr, shared }
    }

    /// All tasks of this node, as a manager knows them. What is not among them is stopped and removed, and from the
    /// first such message on containers that belong to no task are removed too.
    ///
    /// # Errors
    /// If the runner has stopped.
    pub async fn set_complete(&self, tasks: Vec<Arc<Task>>) -> Result<(), RunnerStopped> {
        self.addr.send(SetComplete(tasks)).await.map_err(|_| RunnerStopped)
    }

    /// The node leaves its cluster: all tasks are stopped and removed, and none is taken any more.
    ///
    /// # Errors
    /// If the runner has stopped.
    pub async fn leave(&self) -> Result<(), RunnerStopped> {
        self.addr.send(Leave).await.map_err(|_| RunnerStopped)
    }

    /// New and changed tasks, and tasks to stop and remove.
    ///
    /// # Errors
    /// If the runner has stopped.
    pub async fn change(&self, changed: Vec<Arc<Task>>, removed: Vec<TaskId>) -> Result<(), RunnerStopped> {
        self.addr.send(ChangeAssignments { changed, removed }).await.map_err(|_| RunnerStopped)
    }

    /// The tasks whose containers run.
    ///
    /// # Errors
    /// If the runner has stopped.
    pub async fn running(&self) -> Result<Vec<RunningTask>, RunnerStopped> {
        self.addr.send(Running).await.map_err(|_| RunnerStopped)
    }

    /// Ends the tasks that have exited or cannot start during an engine outage.
    ///
    /// # Errors
    /// If the runner has stopped.
    pub async fn engine_unavailable(&self, outage: Outage) -> Result<(), RunnerStopped> {
        self.addr.send(EngineUnavailable(outage)).await.map_err(|_| RunnerStopped)
    }

    /// Waits until a task needs the lease, and returns the number of a request that is sent next.
    /// The number is the current time, from which a granted lease counts.
    pub async fn lease_request(&self) -> u64 {
        // `self` keeps the sender alive.
        let _ = self.shared.needs_lease.subscribe().wait_for(|is_needed| *is_needed).await;
        u64::try_from(self.shared.uptime().as_millis()).unwrap_or(u64::MAX)
    }

    /// Renews the lease: the leader has granted the request with this number.
    ///
    /// # Errors
    /// If the runner has stopped.
    pub async fn lease_granted(&self, number: u64) -> Result<(), RunnerStopped> {
        self.addr.send(LeaseGranted(Duration::from_millis(number))).await.map_err(|_| RunnerStopped)
    }

    /// The tasks that have stopped or are unhealthy, most recent first.
    pub(crate) async fn stopped(&self) -> Result<Vec<TaskId>, RunnerStopped> {
        self.addr.send(StoppedTasks).await.map_err(|_| RunnerStopped)
    }

    /// Statuses for a new session: begins with all that were never acknowledged.
    #[must_use]
    pub fn reports(&self) -> Reports {
        Reports::new(self.shared.outbox.clone())
    }

    /// The batch with this mark, and those before it, are committed.
    pub fn ack(&self, mark: u64) {
        self.shared.outbox.ack(mark);
    }

    /// Write the records and stop. Containers go on running.
    pub async fn shutdown(&self) {
        // A runner that has stopped already is what was asked for.
        let _ = self.addr.send(Shutdown).await;
    }

    #[must_use]
    pub fn stats(&self) -> Stats {
        let mut stats = *self.shared.stats.lock();
        stats.reports_pending = self.shared.outbox.len() as u64;
        stats
    }
}
