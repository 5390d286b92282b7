//! `shoal run`: runs a command in a new container that has the settings of a service.

use std::io::{IsTerminal as _, stdin, stdout};
use std::time::Duration;

use hyper::Method;
use serde_json::Value;
use shoal_api_types::v1::operations::{CreateRun, WaitForRun};
use shoal_api_types::v1::{Run, RunRequest};
use shoal_model::Backoff;
use shoal_model::one_off::RUN_LINGER;
use tokio::time::{Instant, sleep, timeout};

use crate::args::OneOffArgs;
use crate::attach::{End, Streams, Upgraded};
use crate::client::{Client, encode};
use crate::error::{CliError, ClientError, Outcome};
use crate::output::print;
use crate::platform::{self, Signal, Signals};
use crate::spec::environment;

const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the command and propagates its exit code.
pub(crate) async fn run(client: &Client, mut flags: OneOffArgs) -> Outcome {
    if let Some(backup) = flags.backup.take() {
        return Box::pin(super::run_on_backup::run(client, backup, flags)).await;
    }

    let (streams, is_detached) = (streams(&flags)?, flags.detach);
    let created = client.call(creation(flags, streams)?).await?;
    let job = Job { client, name: created.name.clone(), streams };
    if is_detached {
        print(&format!("{}\n", job.name));
        return Ok(());
    }

    let result = tokio::select! {
        biased;
        error = interruption() => Err(error),
        result = job.attend(created) => result,
    };

    // If this fails, the cluster removes the job after a minute.
    let _ = timeout(REMOVAL_TIMEOUT, client.delete(&format!("/services/{}", encode(&job.name)))).await;
    result
}

fn streams(flags: &OneOffArgs) -> Outcome<Streams> {
    let is_on_terminal = stdin().is_terminal() && stdout().is_terminal();
    let has_terminal =
        flags.tty || is_on_terminal && !flags.no_tty && !flags.detach && flags.interactive != Some(false);

    Streams::new(
        flags.interactive.unwrap_or_else(|| has_terminal || platform::has_redirected_input()),
        has_terminal,
    )
}

fn creation(flags: OneOffArgs, streams: Streams) -> Outcome<CreateRun> {
    let env = environment(&[], &flags.env, &|name: &str| std::env::var(name).ok())?;

    let request = RunRequest {
        command: Some(flags.command),
        entrypoint: flags.entrypoint.map(|program| vec![program]),
        env: Some(env),
        user: flags.user,
        dir: flags.workdir,
        tty: Some(streams.has_terminal),
        stdin: Some(streams.has_input),
        detach: Some(flags.detach),
    };
    Ok(CreateRun { name: flags.service, request })
}

async fn interruption() -> CliError {
    let Ok(mut signals) = Signals::new() else { return std::future::pending().await };
    CliError::Exited(signals.next().await.exit_code())
}

/// The report of a start can arrive after the command's first output, which a notice would interrupt.
fn has_reason_to_wait(run: &Run) -> bool {
    !matches!(run.message.as_str(), "" | "starting")
}

struct Job<'a> {
    client: &'a Client,
    name: String,
    streams: Streams,
}

impl Job<'_> {
    /// Attaches to the command, starts it, and waits for its output and its result.
    async fn attend(&self, created: Run) -> Outcome {
        let ready = self.wait_while(created, Run::PENDING).await?;
        if ready.state == Run::ENDED {
            return Err(CliError::Failed(format!("failed to start the command: {}", ready.message)));
        }

        let container = format!("/containers/{}", encode(&ready.container));
        let path = format!("{container}/attach?stream=1&stdout=1&stderr=1&stdin={}", self.streams.has_input);
        let connection = self.client.upgrade(Method::POST, &path, Vec::new(), &Value::Null).await?;
        let (is_complete, (code, message)) =
            tokio::try_join!(self.relay(connection, &container), self.execute(ready, &container))?;

        if !message.is_empty() {
            print_status!("shoal: {message}");
        }
        match code {
            0 if is_complete => Ok(()),
            0 => {
                Err(CliError::failed("the command has succeeded, but the connection to its output was lost"))
            }
            code => Err(CliError::Exited(u8::try_from(code).unwrap_or(u8::MAX))),
        }
    }

    /// Copies the streams, and returns whether the output is complete. A lost connection does not
    /// stop the command, which may be a migration.
    async fn relay(&self, connection: Upgraded, container: &str) -> Outcome<bool> {
        let is_complete = match self.streams.relay(connection).await? {
            End::BrokenPipe => return Err(CliError::Exited(Signal::BrokenPipe.exit_code())),
            End::Interrupted => false,
            // A daemon that stops also closes the stream.
            End::Closed => match self.client.get(&format!("{container}/json")).await {
                Ok(inspected) => inspected["State"]["Running"] != true,
                Err(error) => error.is_not_found(),
            },
        };

        if !is_complete {
            print_status!("Lost the output of the command. Waiting for its result; press Ctrl-C to stop it.");
        }
        Ok(is_complete)
    }

    /// Starts the command, and returns its exit code with the cluster's explanation, if any.
    async fn execute(&self, ready: Run, container: &str) -> Outcome<(i64, String)> {
        let running = self.wait_while(ready, Run::READY).await?;
        let resize = format!("{container}/resize");
        let Run { exit_code, message, .. } = tokio::select! {
            biased;
            ended = self.wait_while(running, Run::RUNNING) => ended?,
            never = self.streams.forward_resizes(self.client, &resize) => match never {},
        };

        match exit_code {
            Some(code) => Ok((code, message)),
            None => Err(CliError::Failed(format!("failed to run the command: {message}"))),
        }
    }

    /// Waits until the command has left `state`, and prints the reason if that takes long.
    async fn wait_while(&self, mut run: Run, state: &str) -> Outcome<Run> {
        let mut printed = String::new();
        while run.state == state {
            run = self.wait(state).await?;
            if run.state == state && has_reason_to_wait(&run) && run.message != printed {
                print_status!("Waiting for {} to start: {}", self.name, run.message);
                printed.clone_from(&run.message);
            }
        }
        Ok(run)
    }

    /// Retries for as long as the cluster keeps the job, so that a command survives an election.
    async fn wait(&self, state: &str) -> Outcome<Run> {
        let request =
            WaitForRun { name: self.name.clone(), state: Some(state.to_owned()), start: state == Run::READY };
        let (deadline, mut backoff) = (Instant::now() + RUN_LINGER, RETRY);
        loop {
            match self.client.call(request.clone()).await {
                Err(CliError::Client(
                    ClientError::Unreachable { .. } | ClientError::Rejected { status: 500.., .. },
                )) if Instant::now() < deadline => sleep(backoff.next_delay()).await,
                result => return result,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, Command, FromArgMatches as _};

    use super::*;

    #[test]
    fn invalid_variable_is_a_usage_error() {
        let matches =
            OneOffArgs::augment_args(Command::new("run")).get_matches_from(["run", "-e", "A B=1", "web"]);
        let flags = OneOffArgs::from_arg_matches(&matches).unwrap();

        assert!(matches!(creation(flags, Streams::new(false, false).unwrap()), Err(CliError::Usage(_))));
    }

    #[test]
    fn empty_entrypoint_is_sent_as_one_empty_word() {
        let words = ["run", "--entrypoint", "", "web", "sh"];
        let matches = OneOffArgs::augment_args(Command::new("run")).try_get_matches_from(words).unwrap();
        let flags = OneOffArgs::from_arg_matches(&matches).unwrap();

        let run = creation(flags, Streams::new(false, false).unwrap()).unwrap();
        assert_eq!(run.request.entrypoint, Some(vec![String::new()]));
    }

    #[test]
    fn starting_is_not_a_reason_to_wait() {
        let is_reason =
            |message: &str| has_reason_to_wait(&Run { message: message.into(), ..Run::default() });

        assert_eq!(["", "starting", "no suitable node"].map(is_reason), [false, false, true]);
    }
}
