//! Completion of names that a node knows, for shells. A node that does not answer at once completes nothing.

use std::time::Duration;

use clap_complete::CompletionCandidate;
use clap_complete::env::Shells;
use serde_json::Value;

use super::client::Client;
use super::error::{CliError, Outcome};
use super::host::{HOST_DEFAULT, Host};
use super::output::{items, text};

const ANSWER_MAX: Duration = Duration::from_secs(1);
/// The variable by which a shell asks this program.
const ASKED_BY: &str = "COMPLETE";

/// What a shell has to read once, so that it asks this program from then on.
pub(crate) fn script(shell: clap_complete::Shell) -> Outcome<String> {
    let shells = Shells::builtins();
    let failed = || CliError::Failed(format!("{shell} is not supported"));
    let mut script = Vec::new();
    let completer = shells.completer(&shell.to_string()).ok_or_else(failed)?;
    completer
        .write_registration(ASKED_BY, "shoal", "shoal", "shoal", &mut script)
        .map_err(CliError::failed)?;
    Ok(String::from_utf8_lossy(&script).into_owned())
}

pub(crate) fn services() -> Vec<CompletionCandidate> {
    named("/services", "/Spec/Name")
}

pub(crate) fn nodes() -> Vec<CompletionCandidate> {
    named("/nodes", "/Description/Hostname")
}

pub(crate) fn networks() -> Vec<CompletionCandidate> {
    named("/networks", "/Name")
}

pub(crate) fn volumes() -> Vec<CompletionCandidate> {
    named("/shoal/v1/volumes", "/Name")
}

pub(crate) fn stacks() -> Vec<CompletionCandidate> {
    named("/services", "/Spec/Labels/com.docker.stack.namespace")
}

fn named(path: &str, name: &str) -> Vec<CompletionCandidate> {
    let all = ask(path).unwrap_or_default();
    let mut names: Vec<&str> = items(&all).iter().map(|one| text(one, name)).collect();
    names.sort_unstable();
    names.dedup();
    names.into_iter().filter(|name| !name.is_empty()).map(CompletionCandidate::new).collect()
}

fn ask(path: &str) -> Option<Value> {
    let host = std::env::var("SHOAL_HOST").unwrap_or_else(|_| HOST_DEFAULT.to_owned());
    let host: Host = host.parse().ok()?;
    if matches!(host, Host::Tls(_)) {
        return None;
    }
    let client = Client::new(host, None).patience(ANSWER_MAX);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
    runtime.block_on(client.get(path)).ok()
}
