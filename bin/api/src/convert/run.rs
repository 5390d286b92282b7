//! Converts the requests and the status of one-off commands.

use std::sync::Arc;

use shoal_api_types::ContainerSpec;
use shoal_api_types::v1::{Run, RunRequest};
use shoal_control::orchestrator::{JobOutcome, job_outcome};
use shoal_model::limits::SERVICE_BYTES_MAX;
use shoal_model::one_off::{Overrides, Purpose, derive};
use shoal_model::{LogDriver, Service, ServiceId, Slot, Task, TaskState};
use shoal_state::storage::storage_of_slot;
use shoal_state::store::State;

use super::container::container;
use super::{small, templates};
use crate::http::error::HttpError;

/// Returns the job that runs the requested command with the settings of `parent`.
pub(crate) fn job(
    state: &State,
    id: ServiceId,
    parent: &Service,
    request: RunRequest,
) -> Result<Service, HttpError> {
    let RunRequest { command: args, entrypoint: command, env, user, dir, tty, stdin, detach } = request;
    let image = Some(parent.spec.task.container.image.clone());
    let given = ContainerSpec { image, command, args, env, user, dir, ..ContainerSpec::default() };
    let given = container("Run", given, state)?;
    if given.command == [""] && given.args.is_empty() {
        return Err(HttpError::invalid("a command is required, because the entrypoint is empty"));
    }
    if given.command.is_empty() && given.args.is_empty() {
        check_default_command(state, parent)?;
    }

    let overrides = Overrides {
        command: given.args,
        env: given.env,
        user: given.user,
        dir: given.dir,
        ..Overrides::default()
    };
    let purpose = if detach == Some(true) { Purpose::Detached } else { Purpose::Attached };
    let mut job = derive(id, &parent.spec, purpose, &overrides);

    let task = Arc::make_mut(&mut job.spec.task);
    if purpose == Purpose::Attached {
        // Viewers can read logs, and the output may be a secret or the dump of a database.
        task.log_driver = Some(LogDriver { name: "none".to_owned(), ..LogDriver::default() });
    }

    let spec = &mut task.container;
    if !given.command.is_empty() {
        spec.command = given.command;
        spec.args = overrides.command;
    }
    spec.tty = tty == Some(true);
    spec.open_stdin = stdin == Some(true) && purpose == Purpose::Attached;
    // A terminal has a key for the end of input.
    spec.stdin_once = spec.open_stdin && !spec.tty;

    templates::check(&job.spec)?;
    small("Run", &job.spec, SERVICE_BYTES_MAX)?;
    Ok(job)
}

/// The service's own command could start a second database on the same files.
fn check_default_command(state: &State, parent: &Service) -> Result<(), HttpError> {
    let storage = storage_of_slot(state, parent, Slot::Replica(1));
    if !storage.is_writable && storage.volumes.is_empty() {
        return Ok(());
    }

    Err(HttpError::invalid(format!(
        "a command is required, because a second instance of {0} could damage the data in its volumes: \
         run `shoal run {0} COMMAND`",
        parent.spec.name
    )))
}

/// Returns the stored status of a command.
pub(crate) fn status(state: &State, job: &Service) -> Run {
    let run = Run { name: job.spec.name.clone(), state: Run::PENDING.to_owned(), ..Run::default() };
    let Some(task) = state.tasks_of_service(job.id).next() else { return run };
    let status = &task.status;

    let (phase, message) = match job_outcome(state, job) {
        JobOutcome::Succeeded => (Run::ENDED, String::new()),
        JobOutcome::Failed { .. } if has_only_exit_code(task) => (Run::ENDED, String::new()),
        JobOutcome::Failed { reason, .. } => (Run::ENDED, reason),
        JobOutcome::Unfinished if status.has_started() => (Run::RUNNING, String::new()),
        JobOutcome::Unfinished => {
            let phase = if status.state < TaskState::Ready { Run::PENDING } else { Run::READY };
            (phase, if status.error.is_empty() { status.message.clone() } else { status.error.clone() })
        }
    };
    Run { state: phase.to_owned(), container: task.name(), message, exit_code: exit_code(task), ..run }
}

/// A command that was stopped can exit with 0, although it has not done its work.
fn exit_code(task: &Task) -> Option<i64> {
    match task.status.state {
        TaskState::Complete => Some(0),
        TaskState::Failed => task.status.container.as_ref()?.exit_code.filter(|code| *code != 0),
        _ => None,
    }
}

/// Swarm's clients rely on this text, so it does not change.
fn has_only_exit_code(task: &Task) -> bool {
    exit_code(task).is_some_and(|code| task.status.error == format!("task: non-zero exit ({code})"))
}
