//! Shell completion of object names. Offers nothing if the node does not respond quickly.

use std::time::Duration;

use clap::Parser as _;
use clap_complete::CompletionCandidate;
use clap_complete::env::Shells;
use serde::de::DeserializeOwned;
use shoal_api_types::v1::Operation;
use shoal_api_types::v1::operations::{
    ListContainers, ListPeers, ListTenants, ListTokens, ListUsers, ListVolumes,
};
use shoal_api_types::{Network, Node, Service};

use crate::client::Client;
use crate::compose::STACK_LABEL;
use crate::connection::{ConnectionArgs, Scope, connect};
use crate::error::{CliError, Outcome};
use crate::host::Host;
use crate::objects::get_list;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Environment variable with which a shell requests completions.
const COMPLETE_VARIABLE: &str = "COMPLETE";

/// Returns the script that registers this program as the shell's completer.
pub(crate) fn script(shell: clap_complete::Shell) -> Outcome<String> {
    let shells = Shells::builtins();
    let failed = || CliError::Failed(format!("{shell} is not supported"));
    let mut script = Vec::new();
    let completer = shells.completer(&shell.to_string()).ok_or_else(failed)?;
    completer
        .write_registration(COMPLETE_VARIABLE, "shoal", "shoal", "shoal", &mut script)
        .map_err(CliError::failed)?;
    Ok(String::from_utf8_lossy(&script).into_owned())
}

pub(crate) fn services() -> Vec<CompletionCandidate> {
    named("/services", Service::name)
}

pub(crate) fn nodes() -> Vec<CompletionCandidate> {
    named("/nodes", Node::hostname)
}

pub(crate) fn networks() -> Vec<CompletionCandidate> {
    named("/networks", Network::name)
}

pub(crate) fn volumes() -> Vec<CompletionCandidate> {
    listed(ListVolumes {}, |volume| &volume.name)
}

pub(crate) fn tokens() -> Vec<CompletionCandidate> {
    listed(ListTokens {}, |token| &token.name)
}

pub(crate) fn users() -> Vec<CompletionCandidate> {
    listed(ListUsers {}, |user| &user.name)
}

pub(crate) fn tenants() -> Vec<CompletionCandidate> {
    listed(ListTenants {}, |tenant| &tenant.name)
}

pub(crate) fn peers() -> Vec<CompletionCandidate> {
    listed(ListPeers {}, |peer| &peer.name)
}

pub(crate) fn containers() -> Vec<CompletionCandidate> {
    listed(ListContainers { node: None }, |container| &container.name)
}

pub(crate) fn stacks() -> Vec<CompletionCandidate> {
    named("/services", |service: &Service| {
        service.spec().labels().get(STACK_LABEL).map_or("", String::as_str)
    })
}

fn listed<T: DeserializeOwned>(
    operation: impl Operation<Response = Vec<T>>,
    name: fn(&T) -> &str,
) -> Vec<CompletionCandidate> {
    named(&operation.encode().target, name)
}

fn named<T: DeserializeOwned>(path: &str, name: fn(&T) -> &str) -> Vec<CompletionCandidate> {
    let all = fetch(path).unwrap_or_default();
    let mut names: Vec<&str> = all.iter().map(name).collect();
    names.sort_unstable();
    names.dedup();
    names.into_iter().filter(|name| !name.is_empty()).map(CompletionCandidate::new).collect()
}

fn fetch<T: DeserializeOwned>(path: &str) -> Option<Vec<T>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
    let args = ConnectionArgs::try_parse_from(["shoal"]).ok()?;
    let fetch = async {
        // Without failover, which would print warnings. ssh could prompt for a password.
        let connection = connect(&args, Scope::Node).await.ok();
        let connection = connection.filter(|it| !matches!(it.host(), Host::Ssh(_)))?;
        get_list(&Client::from(connection), path).await.ok()
    };
    runtime.block_on(async { tokio::time::timeout(RESPONSE_TIMEOUT, fetch).await.ok()? })
}
