//! In-memory container runtime that records its calls and can inject failures and delays.

use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_agent::task::{
    Action, Controller, ControllerError, ExitStatus, LocalContainer, Progress, RunState,
};
use shoal_model::{BoxFuture, ContainerStatus, NodeDescription, Task, TaskId};
use tokio::sync::Notify;

#[derive(Default)]
pub(super) struct World {
    pub(super) containers: BTreeMap<TaskId, RunState>,
    /// Every call, in order.
    pub(super) calls: Vec<(Action, TaskId)>,
    /// Total number of containers created for each task.
    pub(super) made: BTreeMap<TaskId, u32>,
    /// Whether the runtime is unavailable.
    pub(super) down: bool,
    /// Whether stops hang forever.
    pub(super) hang_stops: bool,
    /// Whether tasks assigned from now on hang forever while draining.
    pub(super) hang_drains: bool,
    pub(super) fail_removals: bool,
    /// The mounts that an inspection finds.
    pub(super) mounts: Vec<shoal_model::WritableMount>,
    /// Initial health of a started container.
    pub(super) health: Option<bool>,
    /// If set, `prepare` fails with this message.
    pub(super) reject: Option<String>,
    /// Task whose image pull is slow and reports progress once per second.
    pub(super) slow_pull: Option<TaskId>,
    busy: BTreeMap<Action, usize>,
    pub(super) busy_max: BTreeMap<Action, usize>,
}

#[derive(Clone, Default)]
pub(crate) struct Fake {
    world: Arc<Mutex<World>>,
    changed: Arc<Notify>,
}

impl Fake {
    pub(super) fn world(&self) -> MutexGuard<'_, World> {
        self.world.lock()
    }

    pub(super) fn alter(&self, change: impl FnOnce(&mut World)) {
        change(&mut self.world());
        self.changed.notify_waiters();
    }

    pub(super) fn exit(&self, task: TaskId, code: i64) {
        self.alter(|world| {
            let exit = ExitStatus { code, ..ExitStatus::default() };
            world.containers.insert(task, RunState::Exited(exit));
        });
    }

    pub(super) fn state(&self, task: TaskId) -> Option<RunState> {
        self.world().containers.get(&task).cloned()
    }

    pub(super) fn calls_of(&self, task: TaskId) -> Vec<Action> {
        self.world().calls.iter().filter(|(_, id)| *id == task).map(|(action, _)| *action).collect()
    }

    /// Simulates a call that takes `time` and fails if the runtime is down at that point.
    async fn call<T>(
        &self,
        action: Action,
        task: TaskId,
        time: Duration,
        work: impl FnOnce(&mut World) -> Result<T, ControllerError>,
    ) -> Result<T, ControllerError> {
        struct Busy<'a>(&'a Fake, Action);
        impl Drop for Busy<'_> {
            fn drop(&mut self) {
                *self.0.world().busy.get_mut(&self.1).unwrap() -= 1;
            }
        }
        {
            let mut world = self.world();
            world.calls.push((action, task));
            let busy = world.busy.entry(action).or_default();
            *busy += 1;
            let now = *busy;
            let max = world.busy_max.entry(action).or_default();
            *max = now.max(*max);
        }
        let _busy = Busy(self, action);
        tokio::time::sleep(time).await;
        let mut world = self.world();
        if world.down {
            return Err(ControllerError::Unavailable("connection refused".into()));
        }
        let result = work(&mut world);
        drop(world);
        self.changed.notify_waiters();
        result
    }

    /// Waits until `inspect` returns a value for the container's state. Fails if the runtime goes
    /// down.
    async fn watch<T>(
        &self,
        task: TaskId,
        inspect: impl Fn(&RunState) -> Option<T>,
    ) -> Result<T, ControllerError> {
        loop {
            let changed = self.changed.notified();
            {
                let world = self.world();
                if world.down {
                    return Err(ControllerError::Unavailable("connection reset".into()));
                }
                let state = world.containers.get(&task).ok_or(ControllerError::NotFound(task))?;
                if let Some(found) = inspect(state) {
                    return Ok(found);
                }
            }
            changed.await;
        }
    }
}

fn ids(task: TaskId) -> ContainerStatus {
    ContainerStatus { container_id: format!("c{task}"), ..ContainerStatus::default() }
}

fn ids_of(task: TaskId, state: &RunState) -> ContainerStatus {
    let (pid, exit_code) = match state {
        RunState::Created => (None, None),
        RunState::Running { .. } => (Some(1), None),
        RunState::Exited(exit) => (None, Some(exit.code)),
    };
    ContainerStatus { pid, exit_code, ..ids(task) }
}

const MS: Duration = Duration::from_millis(1);

impl Controller for Fake {
    fn describe(&self) -> BoxFuture<'_, Result<NodeDescription, ControllerError>> {
        Box::pin(async { Ok(NodeDescription::default()) })
    }

    fn prepare<'a>(
        &'a self,
        task: &'a Task,
        progress: Progress,
    ) -> BoxFuture<'a, Result<ContainerStatus, ControllerError>> {
        Box::pin(async move {
            if self.world().slow_pull == Some(task.id) {
                for second in 0..600 {
                    progress(format!("pulling: {second} s"));
                    tokio::time::sleep(1000 * MS).await;
                }
            }
            self.call(Action::Prepare, task.id, 10 * MS, |world| {
                if let Some(reason) = &world.reject {
                    return Err(ControllerError::Task(reason.clone()));
                }
                let made = &mut world.made;
                let state = world.containers.entry(task.id).or_insert_with(|| {
                    *made.entry(task.id).or_default() += 1;
                    RunState::Created
                });
                Ok(ids_of(task.id, state))
            })
            .await
        })
    }

    fn start<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Result<ContainerStatus, ControllerError>> {
        Box::pin(self.call(Action::Start, task.id, 200 * MS, |world| {
            let healthy = world.health;
            let state = world.containers.get_mut(&task.id).ok_or(ControllerError::NotFound(task.id))?;
            assert_eq!(*state, RunState::Created, "a container should be started only once");
            *state = RunState::Running { healthy };
            Ok(ids(task.id))
        }))
    }

    fn wait_healthy<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Result<RunState, ControllerError>> {
        self.world().calls.push((Action::WaitHealthy, task.id));
        Box::pin(self.watch(task.id, |state| {
            (*state != RunState::Running { healthy: Some(false) }).then(|| state.clone())
        }))
    }

    fn wait<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Result<ExitStatus, ControllerError>> {
        self.world().calls.push((Action::Wait, task.id));
        Box::pin(self.watch(task.id, |state| match state {
            RunState::Exited(exit) => Some(exit.clone()),
            _ => None,
        }))
    }

    fn drains(&self) -> bool {
        self.world().hang_drains
    }

    fn drain<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, ()> {
        self.world().calls.push((Action::Drain, task.id));
        Box::pin(std::future::pending())
    }

    fn stop<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Result<ExitStatus, ControllerError>> {
        Box::pin(async move {
            if self.world().hang_stops {
                self.world().calls.push((Action::Stop, task.id));
                std::future::pending::<()>().await;
            }
            self.call(Action::Stop, task.id, 30 * MS, |world| {
                let state = world.containers.get_mut(&task.id).ok_or(ControllerError::NotFound(task.id))?;
                let exit = ExitStatus { code: 143, ..ExitStatus::default() };
                *state = RunState::Exited(exit.clone());
                Ok(exit)
            })
            .await
        })
    }

    fn remove(&self, task: TaskId) -> BoxFuture<'_, Result<(), ControllerError>> {
        Box::pin(self.call(Action::Remove, task, 20 * MS, move |world| {
            if world.fail_removals {
                return Err(ControllerError::Unavailable("device or resource busy".into()));
            }
            world.containers.remove(&task);
            Ok(())
        }))
    }

    fn inspect(&self, task: TaskId) -> BoxFuture<'_, Result<LocalContainer, ControllerError>> {
        Box::pin(self.call(Action::Inspect, task, MS, move |world| {
            let state = world.containers.get(&task).ok_or(ControllerError::NotFound(task))?.clone();
            let status = ContainerStatus { mounts: world.mounts.clone(), ..ids(task) };
            Ok(LocalContainer { task_id: task, state, status })
        }))
    }

    fn list(&self) -> BoxFuture<'_, Result<Vec<LocalContainer>, ControllerError>> {
        Box::pin(self.call(Action::Inspect, TaskId::default(), MS, |world| {
            let all = world.containers.iter().map(|(id, state)| LocalContainer {
                task_id: *id,
                state: state.clone(),
                status: ids(*id),
            });
            Ok(all.collect())
        }))
    }
}
