//! Waits until a task's container is healthy, or has exited or become unhealthy.

use std::time::Duration;

use bollard::models::ContainerInspectResponse;
use shoal_agent::task::{ControllerError, ExitStatus, RunState};
use shoal_model::{Startup, Task, TaskId};

use super::DockerController;
use crate::call::Failure;
use crate::{early_checks, state, wait};

/// Exit code after SIGKILL, whether from the OOM killer or another sender.
const KILLED: i64 = 137;
/// How long to wait after a SIGKILL exit for the engine to report an OOM kill, which it may do
/// late.
const OOM_REPORT_DELAY: Duration = Duration::from_millis(250);
/// Health poll interval while a container is starting.
const HEALTH_POLL: Duration = Duration::from_millis(250);
/// Interval for checking whether a running container has become unhealthy.
const UNHEALTHY_POLL: Duration = Duration::from_secs(1);

impl DockerController {
    pub(super) async fn healthy(&self, task: &Task) -> Result<RunState, ControllerError> {
        if self.known().get(&task.id).is_some_and(|known| known.checked == Some(false)) {
            return Ok(RunState::Running { healthy: None });
        }
        let Startup::Compose { is_replacement, awaits_engine: false } = task.startup else {
            return self.healthy_for_engine(task).await;
        };

        let container = self.inspect_state(task.id).await?;
        tokio::select! {
            biased;
            state = self.healthy_for_engine(task) => state,
            true = early_checks::run(self.docker()?, &container, is_replacement, self.find_listeners) => {
                Ok(RunState::Running { healthy: Some(true) })
            }
        }
    }

    async fn healthy_for_engine(&self, task: &Task) -> Result<RunState, ControllerError> {
        let mut has_failed = false;
        loop {
            let container = self.inspect_state(task.id).await?;
            let (run, _) = state::from_inspect(&container);

            // This also records the output of the failed check, which explains the wait.
            if !has_failed && let Some(exit) = self.unhealthy_exit(&container) {
                if !task.startup.is_compose() {
                    return Ok(RunState::Exited(exit));
                }
                has_failed = true;
            }
            if run != (RunState::Running { healthy: Some(false) }) {
                return Ok(run);
            }
            tokio::time::sleep(if has_failed { UNHEALTHY_POLL } else { HEALTH_POLL }).await;
        }
    }

    fn unhealthy_exit(&self, container: &ContainerInspectResponse) -> Option<ExitStatus> {
        let exit = state::unhealthy_exit(container)?;
        self.logs.iter().for_each(|logs| logs.record_health(container));
        Some(exit)
    }

    pub(super) async fn ended(&self, of: &Task) -> Result<ExitStatus, ControllerError> {
        let task = of.id;
        let id = self.find(task).await?;
        loop {
            if self.checked(task).await? {
                tokio::select! {
                    biased;
                    ended = self.not_running(task, &id) => ended?,
                    unhealthy = self.unhealthy(of) => return unhealthy,
                }
            } else {
                self.not_running(task, &id).await?;
            }
            let container = self.inspect_state(task).await?;
            if let (RunState::Exited(exit), _) = state::from_inspect(&container) {
                self.settle_after_exit(container.mounts.as_deref().unwrap_or_default()).await;
                return if exit.code == KILLED { self.killed(task, exit).await } else { Ok(exit) };
            }
            // The container has not started yet, or was restarted externally.
            tokio::time::sleep(HEALTH_POLL).await;
        }
    }

    async fn checked(&self, task: TaskId) -> Result<bool, ControllerError> {
        let known = self.known().get(&task).and_then(|known| known.checked);
        if let Some(checked) = known {
            return Ok(checked);
        }
        self.inspect_state(task).await?;
        Ok(self.known().get(&task).and_then(|known| known.checked).unwrap_or(false))
    }

    /// Returns the exit status of a killed container. Inspects again after a delay, because the
    /// engine may report an OOM kill late.
    async fn killed(&self, task: TaskId, exit: ExitStatus) -> Result<ExitStatus, ControllerError> {
        if exit.oom_killed {
            return Ok(exit);
        }
        tokio::time::sleep(OOM_REPORT_DELAY).await;
        match self.inspect_state(task).await.map(|container| state::from_inspect(&container).0) {
            Ok(RunState::Exited(later)) => Ok(later),
            _ => Ok(exit),
        }
    }

    async fn not_running(&self, task: TaskId, id: &str) -> Result<(), ControllerError> {
        let ended = wait::not_running(&self.socket, id).await;
        self.forget_absent(task, ended.map_err(|error| Failure::Engine(error).into_inspect_error(task)))
    }

    async fn unhealthy(&self, task: &Task) -> Result<ExitStatus, ControllerError> {
        loop {
            tokio::time::sleep(UNHEALTHY_POLL).await;
            let container = self.inspect_state(task.id).await?;

            let counts =
                !task.startup.is_compose() || early_checks::has_had_retries(&container, task.status.at);
            if counts && let Some(exit) = self.unhealthy_exit(&container) {
                return Ok(exit);
            }
        }
    }
}
