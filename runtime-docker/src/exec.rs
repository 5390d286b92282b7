//! Runs commands in containers.

use std::time::Duration;

use bollard::Docker;
use bollard::container::LogOutput;
use bollard::errors::Error;
use bollard::exec::{CreateExecOptions, StartExecOptions, StartExecResults};
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use rustix::process::{Pid, Signal, kill_process_group};
use shoal_model::labels::VOLUME_COMMAND_TIMEOUT;
use shoal_state::protection::CommandExit;
use tokio::time::{sleep, timeout};

use crate::call::{Failure, INSPECT_TIMEOUT, within};
use crate::freezer::Cgroup;

/// The end of a failed command's output that is reported.
const OUTPUT_BYTES_MAX: usize = 300;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The failure of a command in a container. Each message completes "the command".
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommandError {
    #[error("cannot run while its task starts or stops")]
    NotRunning,
    #[error("failed: {}", .0.message())]
    Engine(Failure),
    #[error("has no output")]
    Detached,
    #[error("{0}")]
    Exited(CommandExit),
    #[error("did not end within {0:?}: raise {label}", label = VOLUME_COMMAND_TIMEOUT)]
    TimedOut(Duration),
}

/// A command that has started.
pub(crate) struct Execution {
    pub(crate) id: String,
    pub(crate) output: BoxStream<'static, Result<LogOutput, Error>>,
}

/// Starts a command in a container. Returns `None` if the engine does not attach to its output.
pub(crate) async fn start(
    docker: &Docker,
    container: &str,
    options: CreateExecOptions<String>,
) -> Result<Option<Execution>, Failure> {
    let options = CreateExecOptions { attach_stdout: Some(true), attach_stderr: Some(true), ..options };
    let id = within(INSPECT_TIMEOUT, docker.create_exec(container, options)).await?.id;

    // Without options, bollard would first inspect the command.
    let started = within(INSPECT_TIMEOUT, docker.start_exec(&id, Some(StartExecOptions::default()))).await?;
    Ok(match started {
        StartExecResults::Attached { output, .. } => Some(Execution { id, output }),
        StartExecResults::Detached => None,
    })
}

/// Runs a shell command in a container.
pub(crate) async fn execute(
    docker: &Docker,
    container: &str,
    command: &str,
    limit: Duration,
) -> Result<(), CommandError> {
    execute_program(docker, container, vec!["sh", "-c", command], limit).await
}

/// Runs a program in a container. `words` has its name and its arguments.
pub(crate) async fn execute_program(
    docker: &Docker,
    container: &str,
    words: Vec<&str>,
    limit: Duration,
) -> Result<(), CommandError> {
    let cmd = Some(words.into_iter().map(str::to_owned).collect());
    let started = start(docker, container, CreateExecOptions { cmd, ..CreateExecOptions::default() }).await;
    let Execution { id, output } = started.map_err(CommandError::Engine)?.ok_or(CommandError::Detached)?;

    let ending = async {
        let output = output_tail(output).await;
        exit_code(docker, &id).await.map(|code| CommandExit { code, output })
    };
    let Ok(ended) = timeout(limit, ending).await else {
        kill(docker, container, &id).await;
        return Err(CommandError::TimedOut(limit));
    };

    let exit = ended.map_err(CommandError::Engine)?;
    if exit.code == 0 { Ok(()) } else { Err(CommandError::Exited(exit)) }
}

/// Reads all output, and returns its end.
pub(crate) async fn output_tail(mut output: BoxStream<'_, Result<LogOutput, Error>>) -> String {
    let mut tail = Vec::new();
    while let Some(Ok(chunk)) = output.next().await {
        tail.extend_from_slice(&chunk.into_bytes());
        tail.drain(..tail.len().saturating_sub(OUTPUT_BYTES_MAX));
    }
    String::from_utf8_lossy(&tail).into_owned()
}

/// Waits for the end of a command, which can close its output earlier.
pub(crate) async fn exit_code(docker: &Docker, exec: &str) -> Result<i64, Failure> {
    loop {
        let status = within(INSPECT_TIMEOUT, docker.inspect_exec(exec)).await?;
        if status.running != Some(true) {
            return Ok(status.exit_code.unwrap_or(-1));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Kills a command, which the engine cannot do. Its process leads its own process group.
async fn kill(docker: &Docker, container: &str, exec: &str) {
    let status = within(INSPECT_TIMEOUT, docker.inspect_exec(exec)).await;
    if let Some(pid) = status.ok().and_then(|status| status.pid)
        && Cgroup::of(container, pid).is_ok()
        && let Some(pid) = Pid::from_raw(pid as i32)
    {
        let _ = kill_process_group(pid, Signal::KILL);
    }
}
