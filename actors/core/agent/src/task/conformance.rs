//! Conformance suite for container runtimes. The tests of each runtime, including the simulated
//! one, call [`check`] with programs that it can run. The suite uses only the `Controller` trait,
//! so it needs no clock or threads.

use std::sync::Arc;

use shoal_model::{BoxFuture, ContainerSpec, Task, TaskId, TaskSpec};

use super::{Controller, ControllerError, Progress, RunState};

/// Sleeps briefly so that a started program can initialize. Supplied by the caller because this
/// crate has no clock.
pub type Pause = Arc<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>;

/// Test programs, in a form that the runtime under test can run.
#[derive(Clone)]
pub struct Programs {
    /// Waits until a program has installed its signal handlers.
    pub pause: Pause,
    /// A program that runs for minutes and exits immediately on the stop signal.
    pub sleeps: ContainerSpec,
    /// A program that exits with code 0.
    pub exits_0: ContainerSpec,
    /// A program that exits with code 3.
    pub exits_3: ContainerSpec,
    /// A program that ignores the stop signal. Its grace period must be one second or less.
    pub ignores_stop_signal: ContainerSpec,
    /// A spec for which `Controller::prepare` fails.
    pub fails_to_prepare: ContainerSpec,
}

/// A violation of the `Controller` contract.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Violation(String);

type Verdict = Result<(), Violation>;

/// Runs the whole suite. Each test uses a copy of `task`, with IDs counting up from its ID.
///
/// # Errors
/// Returns the first violation.
pub async fn check(controller: &dyn Controller, task: &Task, programs: &Programs) -> Verdict {
    let with = |number: u128, container: &ContainerSpec| {
        let mut task = task.clone();
        task.id = TaskId::from_u128(task.id.as_u128() + number);
        let spec = TaskSpec { container: container.clone(), ..(*task.spec).clone() };
        task.spec = Arc::new(spec);
        task
    };
    let ids_before = ids(controller).await?;
    check_missing_task(controller, &with(0, &programs.sleeps)).await?;
    check_lifecycle(controller, &with(1, &programs.sleeps)).await?;
    check_exit_code(controller, &with(2, &programs.exits_0), 0).await?;
    check_exit_code(controller, &with(3, &programs.exits_3), 3).await?;
    check_kill_after_grace(controller, &with(4, &programs.ignores_stop_signal), &programs.pause).await?;
    check_remove_kills(controller, &with(5, &programs.sleeps)).await?;
    check_prepare_failure(controller, &with(6, &programs.fails_to_prepare)).await?;
    ensure(ids(controller).await? == ids_before, "a container was left behind")
}

async fn ids(controller: &dyn Controller) -> Result<Vec<TaskId>, Violation> {
    let mut ids: Vec<TaskId> =
        expect_ok("list", controller.list().await)?.iter().map(|c| c.task_id).collect();
    ids.sort_unstable();
    Ok(ids)
}

async fn check_missing_task(controller: &dyn Controller, task: &Task) -> Verdict {
    let absent = ControllerError::NotFound(task.id);
    let inspect = controller.inspect(task.id).await.map(drop);
    let start = controller.start(task).await.map(drop);
    let stop = controller.stop(task).await.map(drop);
    let wait = controller.wait(task).await.map(drop);
    for (call, result) in [("inspect", inspect), ("start", start), ("stop", stop), ("wait", wait)] {
        ensure(result == Err(absent.clone()), &format!("{call} of an absent task: {result:?}"))?;
    }
    expect_ok("remove of an absent task", controller.remove(task.id).await)
}

async fn check_lifecycle(controller: &dyn Controller, task: &Task) -> Verdict {
    let made = expect_ok("prepare", controller.prepare(task, silent()).await)?;
    let again = expect_ok("second prepare", controller.prepare(task, silent()).await)?;
    ensure(made.container_id == again.container_id, "a second prepare created a second container")?;
    let found = expect_ok("inspect", controller.inspect(task.id).await)?;
    ensure(found.state == RunState::Created, &format!("unexpected state after prepare: {:?}", found.state))?;
    let started = expect_ok("start", controller.start(task).await)?;
    ensure(started.container_id == made.container_id, "start changed the container ID")?;
    ensure(started.pid.is_some(), "a started container has no PID")?;
    let again = expect_ok("second start", controller.start(task).await)?;
    ensure(again.pid == started.pid, "a second start started a second process")?;
    let state = expect_ok("wait_healthy", controller.wait_healthy(task).await)?;
    ensure(
        state == RunState::Running { healthy: None },
        &format!("unexpected state without a health check: {state:?}"),
    )?;
    let listed = expect_ok("list", controller.list().await)?;
    let mine: Vec<_> = listed.iter().filter(|c| c.task_id == task.id).collect();
    ensure(mine.len() == 1, &format!("the container is listed {} times, expected once", mine.len()))?;
    ensure(
        matches!(mine[0].state, RunState::Running { .. }),
        "a running container is not listed as running",
    )?;
    let again = expect_ok("prepare of a running container", controller.prepare(task, silent()).await)?;
    ensure(again.pid == started.pid, "prepare of a running container must return its PID")?;
    let found = expect_ok("inspect", controller.inspect(task.id).await)?;
    ensure(found.status.pid == started.pid, "prepare modified a running container")?;
    let stopped = expect_ok("stop", controller.stop(task).await)?;
    let found = expect_ok("inspect", controller.inspect(task.id).await)?;
    ensure(
        found.state == RunState::Exited(stopped.clone()),
        &format!("unexpected state after stop: {:?}", found.state),
    )?;
    let again = expect_ok("second stop", controller.stop(task).await)?;
    ensure(again == stopped, "a second stop returned a different exit status")?;
    let again = expect_ok("prepare of an exited container", controller.prepare(task, silent()).await)?;
    ensure(again.exit_code.is_some(), "prepare of an exited container must return its exit code")?;
    gone(controller, task).await
}

async fn check_exit_code(controller: &dyn Controller, task: &Task, code: i64) -> Verdict {
    expect_ok("prepare", controller.prepare(task, silent()).await)?;
    expect_ok("start", controller.start(task).await)?;
    let exit = expect_ok("wait", controller.wait(task).await)?;
    ensure(exit.code == code && !exit.oom_killed, &format!("expected exit code {code}, got {exit:?}"))?;
    let found = expect_ok("inspect", controller.inspect(task.id).await)?;
    ensure(
        found.state == RunState::Exited(exit),
        &format!("unexpected state after exit: {:?}", found.state),
    )?;
    ensure(found.status.exit_code == Some(code), "the exit code is missing from the status")?;
    gone(controller, task).await
}

async fn check_kill_after_grace(controller: &dyn Controller, task: &Task, pause: &Pause) -> Verdict {
    expect_ok("prepare", controller.prepare(task, silent()).await)?;
    expect_ok("start", controller.start(task).await)?;
    pause().await;
    let exit = expect_ok("stop", controller.stop(task).await)?;
    ensure(exit.code == 137, &format!("expected a kill after the grace period, got {exit:?}"))?;
    gone(controller, task).await
}

async fn check_remove_kills(controller: &dyn Controller, task: &Task) -> Verdict {
    expect_ok("prepare", controller.prepare(task, silent()).await)?;
    expect_ok("start", controller.start(task).await)?;
    gone(controller, task).await
}

async fn check_prepare_failure(controller: &dyn Controller, task: &Task) -> Verdict {
    let result = controller.prepare(task, silent()).await;
    let rejected = matches!(&result, Err(ControllerError::Task(text)) if !text.is_empty());
    ensure(rejected, &format!("an invalid task must be rejected with a message, got {result:?}"))?;
    gone(controller, task).await
}

async fn gone(controller: &dyn Controller, task: &Task) -> Verdict {
    expect_ok("remove", controller.remove(task.id).await)?;
    let result = controller.inspect(task.id).await;
    ensure(
        result == Err(ControllerError::NotFound(task.id)),
        &format!("expected NotFound after remove, got {result:?}"),
    )
}

fn silent() -> Progress {
    Arc::new(|_| {})
}

fn expect_ok<T>(call: &str, result: Result<T, ControllerError>) -> Result<T, Violation> {
    result.map_err(|error| Violation(format!("{call}: {error}")))
}

fn ensure(holds: bool, message: &str) -> Verdict {
    if holds { Ok(()) } else { Err(Violation(message.to_string())) }
}
