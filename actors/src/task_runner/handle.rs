//! Thread-safe handle to a node's task runner.

use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

use actix::{Actor, Addr};
use shoal_agent::task::{Controller, Outage};
use shoal_model::{Task, TaskId};
use tokio::sync::watch;
use tokio::time::Instant;

use super::actor::TaskRunnerActor;
use super::guards::LeaseGranted;
use super::messages::{
    ChangeAssignments, Leave, Running, RunningTask, SetComplete, Shutdown, StopWithHost, StoppedTasks,
};
use super::outage::EngineUnavailable;
use super::outbox::Outbox;
use super::{Clock, Limits, Reports, Stats, TaskStore};

const STOP_POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the task runner has stopped")]
pub struct RunnerStopped;

/// State shared by the runner and its handles.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) outbox: Arc<Outbox>,
    stats: Mutex<Stats>,
    pub(super) needs_lease: watch::Sender<bool>,
    started: Instant,
}

impl Shared {
    /// Returns the time since the runner started, which is the monotonic clock for leases.
    pub(super) fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    pub(super) fn count(&self, change: impl FnOnce(&mut Stats)) {
        change(&mut self.stats.lock());
    }
}

/// Handle to a node's task runner. Cheap to clone.
#[derive(Clone)]
pub struct TaskRunnerHandle {
    addr: Addr<TaskRunnerActor>,
    shared: Arc<Shared>,
}

impl TaskRunnerHandle {
    /// Starts the runner on the current actix system. It loads and resumes the stored tasks before
    /// it handles any message.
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
        let addr = TaskRunnerActor::new(controller, store, clock, limits, shared.clone()).start();
        Self { addr, shared }
    }

    /// Sets the complete list of this node's tasks. All other tasks are stopped and removed. The
    /// first call also enables the removal of orphaned containers.
    ///
    /// # Errors
    /// Returns an error if the runner has stopped.
    pub async fn set_complete(&self, tasks: Vec<Arc<Task>>) -> Result<(), RunnerStopped> {
        self.addr.send(SetComplete(tasks)).await.map_err(|_| RunnerStopped)
    }

    /// Stops and removes all tasks and ignores further assignments, because the node is leaving the
    /// cluster.
    ///
    /// # Errors
    /// Returns an error if the runner has stopped.
    pub async fn leave(&self) -> Result<(), RunnerStopped> {
        self.addr.send(Leave).await.map_err(|_| RunnerStopped)
    }

    /// Drains and stops all containers, because the host is shutting down. Tasks that have not
    /// started wait for the next runner. Does not return while the engine hangs.
    pub(crate) async fn stop_with_host(&self) {
        while matches!(self.addr.send(StopWithHost).await, Ok(false)) {
            tokio::time::sleep(STOP_POLL_INTERVAL).await;
        }
    }

    /// Adds or updates the tasks in `changed`, and stops and removes the tasks in `removed`.
    ///
    /// # Errors
    /// Returns an error if the runner has stopped.
    pub async fn change(&self, changed: Vec<Arc<Task>>, removed: Vec<TaskId>) -> Result<(), RunnerStopped> {
        self.addr.send(ChangeAssignments { changed, removed }).await.map_err(|_| RunnerStopped)
    }

    /// Returns the tasks whose containers are running.
    ///
    /// # Errors
    /// Returns an error if the runner has stopped.
    pub async fn running(&self) -> Result<Vec<RunningTask>, RunnerStopped> {
        self.addr.send(Running).await.map_err(|_| RunnerStopped)
    }

    /// Ends the tasks that have exited or cannot start during an engine outage.
    ///
    /// # Errors
    /// Returns an error if the runner has stopped.
    pub async fn engine_unavailable(&self, outage: Outage) -> Result<(), RunnerStopped> {
        self.addr.send(EngineUnavailable(outage)).await.map_err(|_| RunnerStopped)
    }

    /// Waits until a task needs the lease and returns the number for the next lease request. The
    /// number is the runner's uptime in milliseconds. A granted lease starts at that time.
    pub async fn lease_request(&self) -> u64 {
        // The wait cannot fail, because `self` keeps the sender alive.
        let _ = self.shared.needs_lease.subscribe().wait_for(|is_needed| *is_needed).await;
        u64::try_from(self.shared.uptime().as_millis()).unwrap_or(u64::MAX)
    }

    /// Renews the lease after the leader has granted request `number`.
    ///
    /// # Errors
    /// Returns an error if the runner has stopped.
    pub async fn lease_granted(&self, number: u64) -> Result<(), RunnerStopped> {
        self.addr.send(LeaseGranted(Duration::from_millis(number))).await.map_err(|_| RunnerStopped)
    }

    /// Returns the tasks that have stopped or are unhealthy, most recent first.
    pub(crate) async fn stopped(&self) -> Result<Vec<TaskId>, RunnerStopped> {
        self.addr.send(StoppedTasks).await.map_err(|_| RunnerStopped)
    }

    /// Returns a status reader for a new session. It starts with all unacknowledged statuses.
    #[must_use]
    pub fn reports(&self) -> Reports {
        Reports::new(self.shared.outbox.clone())
    }

    /// Acknowledges that the status batch numbered `mark` and all earlier batches are committed.
    pub fn ack(&self, mark: u64) {
        self.shared.outbox.ack(mark);
    }

    /// Flushes the task records and stops the runner. Containers keep running.
    pub async fn shutdown(&self) {
        // An error means that the runner has already stopped.
        let _ = self.addr.send(Shutdown).await;
    }

    #[must_use]
    pub fn stats(&self) -> Stats {
        let mut stats = *self.shared.stats.lock();
        stats.reports_pending = self.shared.outbox.len() as u64;
        stats
    }
}
