//! Runs one step of a task on the container runtime, with a concurrency limit, a timeout and
//! progress reports.

use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

use actix::Addr;
use shoal_agent::task::{Action, Controller, ControllerError, Outcome, Progress};
use shoal_model::Task;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::Limits;
use super::actor::TaskRunnerActor;
use super::lanes::{Lane, Lanes, TenantShares};
use super::messages::{StepDone, StepProgress};
use super::volumes::TaskVolumes;

/// Minimum interval between progress reports of an image pull.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for draining the connections of an unhealthy task, because those connections may never
/// close.
pub(super) const UNHEALTHY_DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for starting a container. Like the two timeouts below, it is a fallback for a runtime
/// that fails to time out its own calls.
const START_TIMEOUT: Duration = Duration::from_secs(300);
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const INSPECT_TIMEOUT: Duration = Duration::from_secs(120);

/// Semaphores that limit the concurrency of expensive runtime calls.
pub(super) struct Gates {
    prepares: Arc<Semaphore>,
    starts: Arc<Semaphore>,
    stops: Arc<Semaphore>,
    starts_max: usize,
    lanes: Lanes,
    tenants: TenantShares,
}

impl Gates {
    pub(super) fn new(limits: &Limits) -> Self {
        let gate = |permits: usize| Arc::new(Semaphore::new(permits.max(1)));
        Self {
            prepares: gate(limits.prepares),
            starts: gate(limits.starts),
            stops: gate(limits.stops),
            starts_max: limits.starts,
            lanes: Lanes::default(),
            tenants: TenantShares::default(),
        }
    }

    /// Returns the semaphore for stops, which also limits the removal of orphaned containers.
    pub(super) fn stops(&self) -> Arc<Semaphore> {
        self.stops.clone()
    }

    fn lane(&mut self, action: Action, task: &Task) -> Option<Arc<Lane>> {
        matches!(action, Action::Prepare | Action::Start).then(|| self.lanes.of(task.service_id))
    }

    fn tenant_share(&mut self, action: Action, task: &Task) -> Option<Arc<Semaphore>> {
        let confinement = task.spec.confinement.as_ref().filter(|_| action == Action::Start)?;
        Some(self.tenants.of(&confinement.tenant, self.starts_max))
    }

    fn of(&self, action: Action, task: &Task) -> Option<Arc<Semaphore>> {
        match action {
            Action::Prepare => Some(self.prepares.clone()),
            Action::Start => Some(self.starts.clone()),
            // At-most-one tasks bypass the concurrency limit, because they must stop before the
            // leader considers their lease expired.
            Action::Stop | Action::Remove | Action::Inspect => {
                task.spec.lease.is_none().then(|| self.stops.clone())
            }
            Action::Wait | Action::WaitHealthy | Action::Drain => None,
        }
    }
}

/// A running step. Dropping it cancels the step.
pub(super) struct Step {
    pub(super) action: Action,
    pub(super) number: u64,
    work: JoinHandle<()>,
}

impl Drop for Step {
    fn drop(&mut self) {
        self.work.abort();
    }
}

impl Step {
    /// Spawns a step. Its outcome is sent to `runner` in a message that carries `number`.
    pub(super) fn begin(
        (action, drain_timeout): (Action, Option<Duration>),
        number: u64,
        (task, volumes): (Arc<Task>, TaskVolumes),
        controller: Arc<dyn Controller>,
        gates: &mut Gates,
        runner: Addr<TaskRunnerActor>,
    ) -> Self {
        let (gate, lane, starts_max) = (gates.of(action, &task), gates.lane(action, &task), gates.starts_max);
        let share = gates.tenant_share(action, &task);
        let work = actix_rt::spawn(async move {
            let [_share, turn] = match (gate, &lane) {
                (Some(gate), Some(lane)) if action == Action::Prepare => {
                    [None, lane.prepare(gate, starts_max).await]
                }
                (Some(gate), Some(lane)) => lane.start(share, gate).await,
                (Some(gate), None) => [None, gate.acquire_owned().await.ok()],
                (None, _) => [None, None],
            };
            let outcome = match action {
                Action::Prepare => {
                    let progress = progress(&task, number, turn, runner.clone());
                    Outcome::Prepared(controller.prepare(&task, progress).await)
                }
                _ => perform((action, drain_timeout), &task, &volumes, &*controller, turn).await,
            };
            if let Some(lane) = lane.filter(|_| action == Action::Start) {
                lane.start_ended();
            }
            runner.do_send(StepDone { task_id: task.id, number, outcome });
        });
        Self { action, number, work }
    }
}

async fn perform(
    (action, drain_timeout): (Action, Option<Duration>),
    task: &Task,
    volumes: &TaskVolumes,
    controller: &dyn Controller,
    _permit: Option<OwnedSemaphorePermit>,
) -> Outcome {
    let stop_timeout = task.spec.container.stop_grace().saturating_add(STOP_TIMEOUT);
    match action {
        Action::Inspect => Outcome::Inspected(bounded(INSPECT_TIMEOUT, controller.inspect(task.id)).await),
        Action::Prepare => Outcome::Prepared(controller.prepare(task, Arc::new(|_| {})).await),
        Action::Start => {
            let start = async {
                volumes.record_use().await?;
                controller.start(task).await
            };
            Outcome::Started(bounded(START_TIMEOUT, start).await)
        }
        Action::WaitHealthy => Outcome::Healthy(volumes.while_running(controller.wait_healthy(task)).await),
        Action::Wait => {
            Outcome::Ended(volumes.after(volumes.while_running(controller.wait(task)).await).await)
        }
        Action::Drain => {
            let drained = controller.drain(task);
            match drain_timeout {
                Some(most) => drop(tokio::time::timeout(most, drained).await),
                None => drained.await,
            }
            Outcome::Drained
        }
        Action::Stop => {
            Outcome::Stopped(volumes.after(bounded(stop_timeout, controller.stop(task)).await).await)
        }
        Action::Remove => Outcome::Removed(bounded(INSPECT_TIMEOUT, controller.remove(task.id)).await),
    }
}

async fn bounded<T>(
    time: Duration,
    call: impl Future<Output = Result<T, ControllerError>>,
) -> Result<T, ControllerError> {
    tokio::time::timeout(time, call).await.unwrap_or_else(|_| {
        Err(ControllerError::Unavailable(format!("no response within {} s", time.as_secs())))
    })
}

/// Returns the progress callback for a prepare step. The first report releases the step's permit,
/// so that a slow registry does not block other tasks.
fn progress(
    task: &Task,
    number: u64,
    turn: Option<OwnedSemaphorePermit>,
    runner: Addr<TaskRunnerActor>,
) -> Progress {
    let task_id = task.id;
    let state = Mutex::new((turn, None::<Instant>));
    Arc::new(move |line| {
        let mut state = state.lock();
        state.0 = None;
        let now = Instant::now();
        if state.1.is_none_or(|last| now.duration_since(last) >= PROGRESS_INTERVAL) {
            state.1 = Some(now);
            runner.do_send(StepProgress { task_id, number, line });
        }
    })
}
