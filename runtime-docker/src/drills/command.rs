//! Runs a user's command in the container of a drill.
//!
//! A database needs time to recover, so the command waits for the container's probe. Without one, it is
//! repeated while it fails without a result. That is harmless, because it reaches only scratch volumes.

use std::sync::Arc;
use std::time::Duration;

use bollard::container::LogOutput;
use bollard::exec::CreateExecOptions;
use futures_util::StreamExt as _;
use shoal_model::units::format_duration;
use shoal_state::storage::{DataWriter, DrillCheck, DrillCommand, OutputStream, VolumeError};
use tokio::time::{Instant, sleep};

use super::{DrillContainer, POLL_INTERVAL, unavailable};
use crate::exec::{self, Execution, execute_program, exit_code};
use crate::volume_data::engine_error;

const NOTICE_DELAY: Duration = Duration::from_secs(10);
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of the error messages that are held back while a command may still be repeated.
const HELD_BYTES_MAX: usize = 64 << 10;
/// The exit codes of a program that cannot be started, and will not become startable.
const NOT_EXECUTABLE: [i64; 2] = [126, 127];
const IDLE_PROGRAM: [&str; 3] = ["sh", "-c", "while :; do sleep 3600; done"];

/// The output of one run of the command.
struct Output<'a> {
    writer: &'a mut dyn DataWriter,
    /// The error messages so far. `None` once output has been sent, which rules out another run.
    held: Option<Vec<u8>>,
}

impl Output<'_> {
    async fn write(&mut self, stream: OutputStream, bytes: &[u8]) -> Result<(), VolumeError> {
        match &mut self.held {
            Some(held) if stream == OutputStream::Stderr && held.len() < HELD_BYTES_MAX => {
                held.extend_from_slice(bytes);
                Ok(())
            }
            _ => {
                self.release().await?;
                send(self.writer, stream, bytes).await
            }
        }
    }

    async fn release(&mut self) -> Result<(), VolumeError> {
        send(self.writer, OutputStream::Stderr, &self.held.take().unwrap_or_default()).await
    }
}

async fn send(writer: &mut dyn DataWriter, stream: OutputStream, bytes: &[u8]) -> Result<(), VolumeError> {
    for part in stream.parts(bytes) {
        writer.write(part).await.map_err(unavailable)?;
    }
    Ok(())
}

/// Returns the same container without the service's program.
fn idle(check: &DrillCheck) -> DrillCheck {
    let mut idle = check.clone();
    let container = &mut Arc::make_mut(&mut idle.task.spec).container;
    container.command = IDLE_PROGRAM.map(str::to_owned).to_vec();
    container.args.clear();
    idle
}

impl DrillContainer<'_> {
    /// Returns the command's exit code.
    pub(super) async fn run(
        &self,
        command: &DrillCommand,
        writer: &mut dyn DataWriter,
    ) -> Result<i64, VolumeError> {
        let id = Box::pin(self.start(&command.container)).await?;
        let deadline = Instant::now() + command.container.timeout;

        let service = &command.container.task.service_name;
        let mut notice_at = Some(Instant::now() + NOTICE_DELAY);

        let exit = loop {
            let is_last = Instant::now() >= deadline || self.is_ready(&id, command).await;
            if let Some(exit) = self.exit().await? {
                break exit;
            }

            if is_last || command.probe.is_empty() {
                let mut output = Output { writer: &mut *writer, held: Some(Vec::new()) };
                let result = self.run_once(&id, command, &mut output).await;

                let is_final = result.as_ref().is_ok_and(|code| *code == 0 || NOT_EXECUTABLE.contains(code));
                if is_last || is_final || output.held.is_none() {
                    output.release().await?;
                    return result;
                }
            } else if notice_at.take_if(|at| Instant::now() >= *at).is_some() {
                let limit = format_duration(command.container.timeout);
                let notice = format!("shoal: waiting up to {limit} for the health check of {service}\n");
                send(writer, OutputStream::Stderr, notice.as_bytes()).await?;
            }
            sleep(POLL_INTERVAL).await;
        };

        // An application often exits without its network, but its files can still be read.
        let notice =
            format!("shoal: running the command without the program of {service}, which has {exit}\n");
        send(writer, OutputStream::Stderr, notice.as_bytes()).await?;

        self.remove().await?;
        let id = Box::pin(self.start(&idle(&command.container))).await?;
        self.run_once(&id, command, &mut Output { writer, held: None }).await
    }

    async fn is_ready(&self, container: &str, command: &DrillCommand) -> bool {
        let Ok(docker) = self.controller.docker() else { return false };
        let probe: Vec<_> = command.probe.iter().map(String::as_str).collect();

        !probe.is_empty() && execute_program(docker, container, probe, PROBE_TIMEOUT).await.is_ok()
    }

    async fn run_once(
        &self,
        container: &str,
        command: &DrillCommand,
        output: &mut Output<'_>,
    ) -> Result<i64, VolumeError> {
        let docker = self.controller.docker().map_err(unavailable)?;
        let options = CreateExecOptions {
            cmd: Some(command.words.clone()),
            env: Some(command.env.iter().map(|it| String::from_utf8_lossy(&it.0).into_owned()).collect()),
            user: command.user.clone(),
            working_dir: command.dir.clone(),
            ..CreateExecOptions::default()
        };
        let started = exec::start(docker, container, options).await.map_err(|it| engine_error(&it))?;
        let Execution { id, output: mut chunks } =
            started.ok_or_else(|| unavailable("the engine did not attach to the command"))?;

        // A broken stream is an error, so that a truncated dump never counts as a success.
        while let Some(chunk) = chunks.next().await {
            match chunk.map_err(unavailable)? {
                LogOutput::StdErr { message } => output.write(OutputStream::Stderr, &message).await?,
                other => output.write(OutputStream::Stdout, &other.into_bytes()).await?,
            }
        }
        exit_code(docker, &id).await.map_err(|failure| engine_error(&failure))
    }
}
