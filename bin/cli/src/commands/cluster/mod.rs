//! The `shoal cluster` and `shoal node` commands that manage hosts over SSH.
//!
//! Each command first gathers the [`facts`] of all hosts, from which [`plan`] derives steps or
//! problems. A [`session`] changes its host only if no host has a problem. After an interruption,
//! the facts show the remaining steps. The leader carries out and records a node's [`departure`].

pub(super) mod add;
mod departure;
mod facts;
pub(super) mod image;
mod join;
mod maintenance;
mod membership;
#[cfg(test)]
mod membership_tests;
mod plan;
pub(crate) mod reboot;
#[cfg(test)]
mod release_tests;
pub(super) mod remove;
pub(super) mod replace;
mod rolling;
mod session;
mod signature;
mod source;
#[cfg(test)]
mod tests;
pub(crate) mod upgrade;
mod versions;
mod volumes;

use std::path::PathBuf;

use shoal_api_types::Node;
use shoal_model::labels::SSH_LABEL;

use self::plan::{Goal, Membership};
pub(super) use self::session::wait;
use self::session::{accept, inspect, resumable};
use self::source::Source;
use self::versions::Versions;
use crate::args::ClusterCreate;
use crate::commands::swarm::record_name;
use crate::connection::context::DockerContext;
use crate::connection::docker_config_dir;
use crate::connection::tls::TlsFiles;
use crate::error::{CliError, Outcome};
use crate::host::{SYSTEM_SOCKET, SshHost};
use crate::objects::get_list;
use crate::output::{self, counted};

pub(crate) async fn create(args: &ClusterCreate) -> Outcome {
    let ClusterCreate { setup, name, .. } = args;
    let managers = plan::manager_count(args.managers, setup.hosts.len()).map_err(CliError::Usage)?;
    let config_dir = check_context(name, &setup.hosts)?;
    let source = Source::open(&setup.options.install).await?;
    let (sessions, facts) = inspect(&setup.hosts, join::interface(&setup.options)).await;
    let earlier = plan::earlier_manager(&facts);
    let client = sessions[earlier.unwrap_or(0)].client();
    let nodes: Vec<Node> = if earlier.is_some() { get_list(&client, "/nodes").await? } else { Vec::new() };
    let existing = nodes.iter().filter(|node| node.is_manager()).count();
    let new_managers = managers.saturating_sub(existing);
    let versions = if earlier.is_some() { Some(Versions::fetch(&client).await?) } else { None };
    let goal =
        Goal { may_extend: false, ..join::goal(&setup.options, &source, &nodes, versions, new_managers) };
    let plans = accept(&sessions, plan::setup(&facts, &goal))?;
    let new_nodes = plans.iter().filter(|plan| !matches!(plan.membership, Membership::Keep(_))).count();
    if args.managers.is_some() && existing + new_nodes.min(goal.new_managers) != managers {
        return Err(CliError::Usage(format!(
            "invalid --managers \"{managers}\": the cluster already has {existing}; use `shoal node promote` \
             or `shoal node demote`"
        )));
    }
    let files = join::propose(&sessions, &plans, &source, &[], setup.options.install.yes).await?;
    let nodes = join::execute(&client, &sessions, &plans, &files, &[]).await?;

    let is_proven = |host: &SshHost, node: &Node| {
        *host == setup.hosts[earlier.unwrap_or(0)] || node.labels().get(SSH_LABEL) == Some(&host.to_string())
    };
    let managers =
        setup.hosts.iter().zip(&nodes).filter(|(host, node)| node.is_manager() && is_proven(host, node));
    let hosts = managers.map(|(host, _)| endpoint(host)).collect();
    let context = DockerContext { hosts, tls: TlsFiles::default() };
    let stored = context.store(name, "Shoal cluster", &config_dir);
    stored.map_err(|error| resumable(format!("failed to save the context {name}: {error}")))?;

    if let Err(error) = Box::pin(record_name(&client, name)).await {
        print_status!("warning: failed to record the name for notifications: {error}. Repeat the command");
    }

    let diagnosis = join::diagnose(&client, &nodes, goal.nodes).await;
    output::print(&format!(
        "\nThe cluster has {}. To use it from this machine, run one of:\n\n  \
         export SHOAL_CONTEXT={name}\n  docker context use {name}",
        counted(nodes.len().max(goal.nodes.len()), "node"),
    ));
    diagnosis
}

/// Returns a host's address in a context. Without the socket, Docker would connect to the engine.
fn endpoint(host: &SshHost) -> String {
    format!("ssh://{host}{SYSTEM_SOCKET}")
}

/// Checks that the context is new or refers to one of the hosts. Returns Docker's directory.
fn check_context(name: &str, hosts: &[SshHost]) -> Outcome<PathBuf> {
    let dir = docker_config_dir().ok_or_else(|| {
        CliError::failed("failed to find a directory for the context: set HOME or DOCKER_CONFIG")
    })?;
    match DockerContext::load(name, Some(dir.as_path())) {
        Ok(context) if hosts.iter().any(|host| context.hosts.contains(&endpoint(host))) => Ok(dir),
        Ok(_) => Err(CliError::Usage(format!(
            "invalid --name {name:?}: expected a name that no Docker context for other hosts has"
        ))),
        // The context does not exist.
        Err(CliError::Usage(_)) => Ok(dir),
        Err(error) => Err(error),
    }
}
