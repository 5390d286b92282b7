//! Turns hosts into nodes, for `cluster create`, `node add` and `node replace`.

use futures_util::future::join_all;
use shoal_api_types::{Node, Peer, Swarm, SystemInfo};
use shoal_model::labels::SSH_LABEL;

use super::maintenance;
use super::membership::is_down;
use super::plan::{self, Checked, Goal, Membership, Setup, Step};
use super::session::{PARALLEL_HOSTS_MAX, Session, resumable, wait};
use super::source::{PackageFiles, Source};
use super::versions::Versions;
use crate::args::{HostOptions, Role};
use crate::client::{Client, encode};
use crate::commands::doctor;
use crate::error::{CliError, Outcome};
use crate::objects::{change_node, get_list};
use crate::output;
use crate::spec::json::{edit_map, put};

/// The line of a plan that announces [`spread`].
pub(super) const SPREAD: &str = "move some replicas of services without volumes to the new hosts";

pub(super) fn interface(options: &HostOptions) -> &str {
    options.advertise_interface.as_deref().unwrap_or_default()
}

pub(super) fn goal<'a>(
    options: &HostOptions,
    source: &'a Source,
    nodes: &'a [Node],
    versions: Option<Versions>,
    new_managers: usize,
) -> Goal<'a> {
    Goal {
        nodes,
        versions,
        packages: &source.packages,
        new_managers,
        may_extend: true,
        allow_swarm: options.allow_swarm,
        keep_docker_socket: options.keep_docker_socket,
        has_interface: options.advertise_interface.is_some(),
    }
}

/// Loads the packages, shows the plans followed by the lines in `more`, and asks for confirmation.
pub(super) async fn propose(
    sessions: &[Session],
    plans: &[Setup],
    source: &Source,
    more: &[String],
    yes: bool,
) -> Outcome<PackageFiles> {
    let steps: Vec<&Step> = plans.iter().flat_map(|plan| &plan.steps).collect();
    let files = source.load(&steps).await?;

    print_status!("\nPlan:");
    for (session, plan) in sessions.iter().zip(plans) {
        let steps = plan.steps.iter().map(Step::to_string).chain([plan.membership.to_string()]);
        print_status!("  {}: {}", session.host, steps.collect::<Vec<_>>().join(", "));
    }
    for line in more {
        print_status!("  {}", output::sanitize(line));
    }

    let has_changes = !steps.is_empty() || !more.is_empty();
    if has_changes && !yes {
        output::confirm("")?;
    }
    Ok(files)
}

/// Carries out the plans, and gives new nodes the `labels`. Returns the node of each host once it is
/// ready.
pub(super) async fn execute(
    client: &Client,
    sessions: &[Session],
    plans: &[Setup],
    files: &PackageFiles,
    labels: &[(String, String)],
) -> Outcome<Vec<Node>> {
    let hosts: Vec<(&Session, &Setup)> = sessions.iter().zip(plans).collect();
    prepare(&hosts, files).await.map_err(resumable)?;

    // Join one at a time, because each new manager changes the quorum.
    let mut nodes = Vec::new();
    for (session, plan) in &hosts {
        let id = join(client, session, &plan.membership).await.map_err(resumable)?;

        // Any host can claim the ID of an existing node, so such a claim records nothing.
        if !matches!(plan.membership, Membership::Keep(_)) {
            record(client, session, &id, labels).await.map_err(resumable)?;
        }
        nodes.push(finish(client, session, &id).await.map_err(resumable)?);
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

pub(super) async fn join_token(client: &Client, role: Role) -> Outcome<String> {
    let tokens = client.get_as::<Swarm>("/swarm").await?.join_tokens;
    let token = if role == Role::Manager { tokens.manager } else { tokens.worker };
    if !token.starts_with("SWMTKN-") {
        return Err(CliError::failed("failed to read the join token: connect as an administrator"));
    }
    Ok(token)
}

/// Labels a new node, and records the address at which later commands log in to its host.
async fn record(client: &Client, session: &Session, id: &str, labels: &[(String, String)]) -> Outcome {
    let mut labels = labels.to_vec();
    labels.push((SSH_LABEL.to_owned(), session.host.to_string()));

    let label = async || {
        reported_node(client, id).await?;
        let changed = change_node(client, id, |spec| edit_map(spec, "Labels", &labels, &[])).await;
        changed.map(drop).map_err(|error| error.to_string())
    };
    wait(label).await.map_err(|reason| session.failed("label the node", &reason))
}

/// Waits until a node is ready.
async fn finish(client: &Client, session: &Session, id: &str) -> Outcome<Node> {
    let node = wait(async || ready_node(client, id).await).await;
    let node = node.map_err(|reason| session.failed("become ready", &reason))?;

    let host = &session.host;
    if !node.labels().contains_key(SSH_LABEL) {
        let name = output::sanitize(node.hostname());
        print_status!(
            "{host}: if this is {name}, run `shoal node update --label-add {SSH_LABEL}={host} {id}`"
        );
    }
    print_status!("{host}: ready");
    Ok(node)
}

async fn reported_node(client: &Client, id: &str) -> Checked<Node> {
    let path = format!("/nodes/{}", encode(id));
    let node: Node = client.get_as(&path).await.map_err(|error| error.to_string())?;

    // The API also resolves hostnames and prefixes.
    if node.id() == id { Ok(node) } else { Err("the host reported an invalid node ID".to_owned()) }
}

async fn ready_node(client: &Client, id: &str) -> Checked<Node> {
    let node = reported_node(client, id).await?;
    plan::check_node(&node)?;
    Ok(node)
}

/// Runs `shoal doctor` after nodes were `added` to the `earlier` ones.
pub(super) async fn diagnose(client: &Client, added: &[Node], earlier: &[Node]) -> Outcome {
    let added: Vec<&str> = added.iter().map(Node::hostname).collect();
    let down: Vec<&str> = earlier.iter().filter(|node| is_down(node)).map(Node::hostname).collect();

    print_status!("\nRunning `shoal doctor`");
    Box::pin(doctor::check_hosts(client, &added, &down)).await.map_err(|error| match error {
        CliError::Exited(_) => {
            CliError::failed("all hosts have joined, but `shoal doctor` found the errors above")
        }
        other => CliError::Failed(format!("all hosts have joined, but `shoal doctor` failed: {other}")),
    })
}

/// Makes a node a manager, and waits until it counts for the quorum.
pub(super) async fn promote(client: &Client, node: &Node) -> Outcome<Node> {
    let name = output::sanitize(node.hostname());
    print_status!("{name}: promote to manager");
    change_node(client, node.id(), |spec| put(spec, "Role", "manager")).await?;

    let promoted = wait(async || ready_node(client, node.id()).await).await;
    promoted.map_err(|reason| CliError::Failed(format!("failed to promote {name}: {reason}")))
}

/// Spreads the replicas after hosts have joined.
pub(super) async fn spread(client: &Client) -> Outcome {
    Box::pin(maintenance::spread(client)).await.map_err(|error| {
        CliError::Failed(format!(
            "{error}\nThe new hosts have joined. To spread the replicas, fix the cause and run `shoal node \
             add` for them."
        ))
    })
}
