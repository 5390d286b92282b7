//! `shoal exec`: runs a command in a task's container on any node.

use std::time::Duration;

use hyper::Method;
use serde_json::{Value, json};
use shoal_api_types::{ExecCreate, ExecCreated, ExecInspect, ExecStart};

use crate::args::ExecArgs;
use crate::attach::{End, Streams};
use crate::client::{Client, encode};
use crate::error::{CliError, ClientError, Outcome};
use crate::names;
use crate::objects::decode;
use crate::spec::environment;

/// The engine can record an exit code after it has closed the stream. The delays add up to 5 seconds.
const EXIT_CODE_RETRIES: u32 = 9;
const EXIT_CODE_FIRST_DELAY: Duration = Duration::from_millis(10);

/// Runs the command and propagates its exit code.
pub(crate) async fn run(client: &Client, flags: &ExecArgs) -> Outcome {
    let streams = Streams::new(has_input(flags), flags.tty)?;
    let wanted = request(flags)?;
    let created = create(client, &flags.task, &wanted).await?;
    let id = encode(decode::<ExecCreated>(&created)?.id());
    let start = format!("/exec/{id}/start");
    let options = json!(ExecStart { detach: Some(flags.detach), tty: Some(flags.tty) });
    if flags.detach {
        client.post(&start, &options).await?;
        return Ok(());
    }

    let headers = vec![("content-type", "application/json".to_owned())];
    let connection = client.upgrade(Method::POST, &start, headers, &options).await?;
    let resize = format!("/exec/{id}/resize");
    tokio::select! {
        biased;
        end = streams.relay(connection) => if end? == End::Interrupted {
            return Err(client.interrupted("exec stream").await);
        },
        never = streams.forward_resizes(client, &resize) => match never {},
    }

    outcome(exit_code(client, &format!("/exec/{id}/json")).await?)
}

/// Compose forwards stdin by default, so `exec -T db psql <dump.sql` must not ignore the dump.
fn has_input(flags: &ExecArgs) -> bool {
    flags.interactive || flags.no_tty && !flags.detach
}

async fn exit_code(client: &Client, path: &str) -> Outcome<Option<u64>> {
    let mut retries = 0;
    loop {
        let exec: ExecInspect = client.get_as(path).await?;
        if exec.exit_code().is_some() || retries == EXIT_CODE_RETRIES {
            return Ok(exec.exit_code());
        }

        tokio::time::sleep(EXIT_CODE_FIRST_DELAY * 2_u32.pow(retries)).await;
        retries += 1;
    }
}

fn outcome(code: Option<u64>) -> Outcome {
    match code {
        Some(0) => Ok(()),
        Some(code) => Err(CliError::Exited(u8::try_from(code).unwrap_or(u8::MAX))),
        None => Err(CliError::failed("failed to get the exit code: the command may still be running")),
    }
}

fn request(flags: &ExecArgs) -> Outcome<Value> {
    let env = environment(&[], &flags.env, &|name: &str| std::env::var(name).ok())?;

    Ok(json!(ExecCreate {
        attach_stdin: Some(has_input(flags)),
        attach_stdout: Some(true),
        attach_stderr: Some(true),
        tty: Some(flags.tty),
        cmd: Some(flags.command.clone()),
        env: Some(env),
        user: Some(flags.user.clone().unwrap_or_default()),
        working_dir: Some(flags.workdir.clone().unwrap_or_default()),
        privileged: Some(flags.privileged),
    }))
}

/// Creates an exec instance in a service, task or container. The service is looked up first, because
/// a deployer's request for an unknown container is audited as a denial.
async fn create(client: &Client, name: &str, exec: &Value) -> Outcome<Value> {
    let create_in = async |name: &str| client.post(&format!("/containers/{}/exec", encode(name)), exec).await;

    match names::service(client, name).await {
        Ok(service) => Ok(create_in(&names::healthy_task(client, &service).await?).await?),
        // A worker rejects the lookup, but can run commands in its own containers.
        Err(CliError::Client(lookup @ ClientError::Rejected { .. })) => match create_in(name).await {
            // The name of a task has a dot, and that of a service has none.
            Err(error) if error.is_not_found() && lookup.is_not_found() && !name.contains('.') => {
                Err(lookup.into())
            }
            created => Ok(created?),
        },
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_exit_code_is_a_failure() {
        let codes = [Some(0), Some(7), None].map(|code| outcome(code).map_err(|error| error.code()));

        assert_eq!(codes, [Ok(()), Err(7), Err(1)]);
    }

    #[test]
    fn variable_without_a_value_gets_the_local_one() {
        let flags = ExecArgs {
            project: Default::default(),
            interactive: false,
            tty: false,
            no_tty: false,
            detach: false,
            env: vec!["A=1".into(), "PATH".into(), "NOT_SET_LOCALLY".into()],
            user: None,
            workdir: None,
            privileged: false,
            task: "web".into(),
            command: vec!["env".into()],
        };
        let path = format!("PATH={}", std::env::var("PATH").unwrap());

        assert_eq!(request(&flags).unwrap()["Env"], json!(["A=1", path]));
    }
}
