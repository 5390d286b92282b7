//! The `shoal cluster` commands and `shoal node add`, which set up hosts over SSH.
//!
//! Each command first gathers the [`facts`] of all hosts, from which [`plan`] derives steps or
//! problems. A [`session`] changes its host only if no host has a problem. The commands keep no
//! state: after an interruption, the facts show what remains to be done.

mod facts;
pub(super) mod image;
mod maintenance;
mod plan;
#[cfg(test)]
mod release_tests;
mod session;
mod signature;
mod source;
#[cfg(test)]
mod tests;
pub(crate) mod upgrade;
mod volumes;

use std::path::PathBuf;

use futures_util::future::join_all;
use shoal_api_types::{Node, Peer, Swarm, SystemInfo};
use shoal_model::labels::SSH_LABEL;

use self::plan::{Checked, Goal, Membership, Setup, Step};
pub(super) use self::session::wait;
use self::session::{PARALLEL_HOSTS_MAX, Session, accept, inspect, resumable};
use self::source::{PackageFiles, Source};
use super::doctor;
use crate::args::{ClusterCreate, Role, SetupArgs};
use crate::client::{Client, encode};
use crate::connection::context::DockerContext;
use crate::connection::docker_config_dir;
use crate::connection::tls::TlsFiles;
use crate::error::{CliError, Outcome};
use crate::host::{SYSTEM_SOCKET, SshHost};
use crate::objects::{WithJson, find_node, get_list};
use crate::output::{self, counted};
use crate::spec::json::put;

pub(crate) async fn create(args: &ClusterCreate) -> Outcome {
    let ClusterCreate { setup, name, .. } = args;
    let managers = plan::manager_count(args.managers, setup.hosts.len()).map_err(CliError::Usage)?;
    let config_dir = check_context(name, &setup.hosts)?;
    let source = Source::open(&setup.install).await?;
    let (sessions, facts) = inspect(&setup.hosts, interface(setup)).await;
    let earlier = plan::earlier_manager(&facts);
    let client = sessions[earlier.unwrap_or(0)].client();
    let nodes: Vec<Node> = if earlier.is_some() { get_list(&client, "/nodes").await? } else { Vec::new() };
    let existing = nodes.iter().filter(|node| node.role() == "manager").count();
    let goal = Goal {
        nodes: &nodes,
        packages: &source.packages,
        new_managers: managers.saturating_sub(existing),
        may_extend: false,
        allow_swarm: setup.allow_swarm,
        keep_docker_socket: setup.keep_docker_socket,
        has_interface: setup.advertise_interface.is_some(),
    };
    let plans = accept(&sessions, plan::setup(&facts, &goal))?;
    let new_nodes = plans.iter().filter(|plan| !matches!(plan.membership, Membership::Keep(_))).count();
    if args.managers.is_some() && existing + new_nodes.min(goal.new_managers) != managers {
        return Err(CliError::Usage(format!(
            "invalid --managers \"{managers}\": the cluster already has {existing}; use `shoal node promote` \
             or `shoal node demote`"
        )));
    }
    let nodes = execute(&client, &sessions, &plans, &source, setup.install.yes).await?;

    let is_proven = |host: &SshHost, node: &Node| {
        *host == setup.hosts[earlier.unwrap_or(0)] || node.labels().get(SSH_LABEL) == Some(&host.to_string())
    };
    let managers = setup
        .hosts
        .iter()
        .zip(&nodes)
        .filter(|(host, node)| node.role() == "manager" && is_proven(host, node));
    let hosts = managers.map(|(host, _)| endpoint(host)).collect();
    let context = DockerContext { hosts, tls: TlsFiles::default() };
    let stored = context.store(name, "Shoal cluster", &config_dir);
    stored.map_err(|error| resumable(format!("failed to save the context {name}: {error}")))?;
    let diagnosis = diagnose(&client).await;
    output::print(&format!(
        "\nThe cluster has {}. To use it from this machine, run one of:\n\n  \
         export SHOAL_CONTEXT={name}\n  docker context use {name}",
        counted(nodes.len().max(goal.nodes.len()), "node"),
    ));
    diagnosis
}

/// Runs `shoal node add`.
pub(crate) async fn add(client: &Client, setup: &SetupArgs, role: Role) -> Outcome {
    join_token(client, role).await?;
    let nodes: Vec<Node> = get_list(client, "/nodes").await?;
    let source = Source::open(&setup.install).await?;
    let (sessions, facts) = inspect(&setup.hosts, interface(setup)).await;
    let goal = Goal {
        nodes: &nodes,
        packages: &source.packages,
        new_managers: if role == Role::Manager { sessions.len() } else { 0 },
        may_extend: true,
        allow_swarm: setup.allow_swarm,
        keep_docker_socket: setup.keep_docker_socket,
        has_interface: setup.advertise_interface.is_some(),
    };
    let plans = accept(&sessions, plan::setup(&facts, &goal))?;
    let added = execute(client, &sessions, &plans, &source, setup.install.yes).await?;
    let diagnosis = diagnose(client).await;
    for node in added {
        output::print(&output::sanitize(&format!("Node {} is a {}.", node.hostname(), node.role())));
    }
    diagnosis
}

fn interface(setup: &SetupArgs) -> &str {
    setup.advertise_interface.as_deref().unwrap_or_default()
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

/// Asks for confirmation and carries out the plans. Returns the node of each host once it is ready.
async fn execute(
    client: &Client,
    sessions: &[Session],
    plans: &[Setup],
    source: &Source,
    yes: bool,
) -> Outcome<Vec<Node>> {
    let steps: Vec<&Step> = plans.iter().flat_map(|plan| &plan.steps).collect();
    let files = source.load(&steps).await?;
    let hosts: Vec<(&Session, &Setup)> = sessions.iter().zip(plans).collect();
    print_status!("\nPlan:");
    for (session, plan) in &hosts {
        let steps = plan.steps.iter().map(Step::to_string).chain([plan.membership.to_string()]);
        print_status!("  {}: {}", session.host, steps.collect::<Vec<_>>().join(", "));
    }
    if !steps.is_empty() && !yes {
        output::confirm("")?;
    }
    prepare(&hosts, &files).await.map_err(resumable)?;
    // Join one at a time, because each new manager changes the quorum.
    let mut nodes = Vec::new();
    for (session, plan) in &hosts {
        let id = join(client, session, &plan.membership).await.map_err(resumable)?;
        let is_new = !matches!(plan.membership, Membership::Keep(_));
        nodes.push(finish(client, session, &id, is_new).await.map_err(resumable)?);
    }
    Ok(nodes)
}

/// Prepares the hosts in parallel. A failure on one host does not interrupt the others.
async fn prepare(hosts: &[(&Session, &Setup)], files: &PackageFiles) -> Checked<()> {
    let mut errors: Vec<String> = Vec::new();
    for group in hosts.chunks(PARALLEL_HOSTS_MAX) {
        let results = join_all(group.iter().map(|(session, plan)| session.apply(&plan.steps, files))).await;
        errors.extend(results.into_iter().filter_map(Result::err).map(|error| error.to_string()));
    }
    if errors.is_empty() { Ok(()) } else { Err(errors.join("\n")) }
}

/// Makes the host a node, and returns its ID.
async fn join(client: &Client, session: &Session, membership: &Membership) -> Outcome<String> {
    let facts = match membership {
        Membership::Keep(id) => return Ok(id.clone()),
        Membership::Create(address) => {
            let address = address.to_string();
            session.change(membership, &["create_cluster", address.as_str()]).await?
        }
        Membership::Join(role, address) => {
            let (address, token) = (address.to_string(), join_token(client, *role).await?);
            let info: SystemInfo = client.get_as("/info").await?;
            let mut call = vec!["join_cluster", address.as_str(), token.as_str()];
            call.extend(info.managers().iter().map(Peer::addr));
            let known: Vec<Node> = get_list(client, "/nodes").await?;
            let facts = session.change(membership, &call).await?;
            if known.iter().any(|node| node.id() == facts.node_id) {
                return Err(session.failed(membership, "the host reported the ID of another node"));
            }
            facts
        }
    };
    if facts.node_id.is_empty() {
        return Err(session.failed(membership, "the daemon reported no node ID"));
    }
    Ok(facts.node_id)
}

async fn join_token(client: &Client, role: Role) -> Outcome<String> {
    let tokens = client.get_as::<Swarm>("/swarm").await?.join_tokens;
    let token = if role == Role::Manager { tokens.manager } else { tokens.worker };
    if !token.starts_with("SWMTKN-") {
        return Err(CliError::failed("failed to read the join token: connect as an administrator"));
    }
    Ok(token)
}

/// Waits until a node is ready, and records the address of a new one's host for `cluster upgrade`.
/// Any host can claim the ID of an existing node, so such a claim records nothing.
async fn finish(client: &Client, session: &Session, id: &str, is_new: bool) -> Outcome<Node> {
    let node = wait(async || ready_node(client, id).await).await;
    let node = node.map_err(|reason| session.failed("become ready", &reason))?;
    let (host, path) = (session.host.to_string(), format!("/nodes/{}", encode(id)));
    if is_new {
        let mut spec = node.spec_json().clone();
        put(&mut spec, &format!("Labels/{SSH_LABEL}"), host.clone());
        client.post(&format!("{path}/update?version={}", node.version_index()), &spec).await?;
    } else if !node.labels().contains_key(SSH_LABEL) {
        let name = output::sanitize(node.hostname());
        print_status!(
            "{host}: if this is {name}, run `shoal node update --label-add {SSH_LABEL}={host} {id}`"
        );
    }
    print_status!("{host}: ready");
    client.get_as(&path).await
}

async fn ready_node(client: &Client, id: &str) -> Checked<WithJson<Node>> {
    let node = find_node(client, id).await.map_err(|error| error.to_string())?;
    // The API also resolves `self`, hostnames and prefixes.
    if node.id() != id {
        return Err("the host reported an invalid node ID".to_owned());
    }
    plan::check_node(&node)?;
    Ok(node)
}

async fn diagnose(client: &Client) -> Outcome {
    print_status!("\nRunning `shoal doctor`");
    Box::pin(doctor::check_hosts(client)).await.map_err(|error| match error {
        CliError::Exited(_) => {
            CliError::failed("all hosts have joined, but `shoal doctor` found the errors above")
        }
        other => CliError::Failed(format!("all hosts have joined, but `shoal doctor` failed: {other}")),
    })
}
