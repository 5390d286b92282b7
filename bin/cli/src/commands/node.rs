//! The `shoal node` commands.

use serde_json::Value;
use shoal_api_types::v1::MoveRequest;
use shoal_api_types::{Node, NodeCondition, SystemInfo};

use super::{cluster, container, volume_move};
use crate::args::{Availability, ListArgs, NodeCommand, NodeUpdate, PsArgs};
use crate::client::{Client, filters};
use crate::commands::drain;
use crate::error::{CliError, Outcome};
use crate::objects::{WithJson, change_node, find_node, get_list, without_json};
use crate::output::{self, Format};
use crate::spec::json::{edit_map, put};
use crate::tasks;

pub(crate) async fn run(client: &Client, subcommand: NodeCommand) -> Outcome {
    match subcommand {
        NodeCommand::Ls { list } => ls(client, list).await,
        NodeCommand::Ps { nodes, ps } => list_tasks(client, nodes, &ps).await,
        NodeCommand::Inspect { nodes, pretty, .. } => inspect(client, &nodes, pretty).await,
        NodeCommand::Add { setup, role } => Box::pin(cluster::add::run(client, &setup, role)).await,
        NodeCommand::Update(flags) => update(client, &flags).await,
        NodeCommand::Drain { node, with_volumes, converge } => {
            let id = find_node(client, &node).await?.id().to_owned();
            // Move first, because a drained node could not restart the tasks of a failed move.
            if with_volumes {
                let request = MoveRequest { from: Some(id.clone()), ..MoveRequest::default() };
                volume_move::run(client, &request, &converge).await?;
            }
            change_node(client, &id, |spec| put(spec, "Availability", Availability::Drain.to_string()))
                .await?;
            output::print(&node);
            drain::watch(client, &id, &node, &converge).await
        }
        NodeCommand::Promote { nodes } => promote(client, &nodes).await,
        NodeCommand::Demote { nodes } => set_role(client, &nodes, "worker").await,
        NodeCommand::Rm(flags) => Box::pin(cluster::remove::run(client, &flags)).await,
        NodeCommand::Replace(flags) => Box::pin(cluster::replace::run(client, &flags)).await,
    }
}

async fn ls(client: &Client, list: ListArgs) -> Outcome {
    let nodes: Vec<WithJson<Node>> = get_list(client, "/nodes").await?;
    if list.quiet {
        nodes.iter().for_each(|node| output::print(node.id()));
        return Ok(());
    }
    if list.format == Format::Json {
        output::print(&output::json(&nodes));
        return Ok(());
    }
    let info: SystemInfo = client.get_as("/info").await?;
    output::print(&table(&without_json(nodes), info.node_id()));
    info.warnings().iter().for_each(|warning| print_status!("warning: {warning}"));
    Ok(())
}

/// Formats the table of `node ls`. `own` is the ID of the node that served the request.
pub(crate) fn table(nodes: &[Node], own: &str) -> String {
    let row = |node: &Node| {
        let id = node.id();
        let manager = if node.is_leader() { "leader" } else { node.reachability() };
        vec![
            format!("{}{}", id.chars().take(12).collect::<String>(), if id == own { " *" } else { "" }),
            node.hostname().to_owned(),
            status(node),
            node.availability().to_owned(),
            manager.to_owned(),
            node.addr().to_owned(),
            node.engine_version().to_owned(),
        ]
    };
    let rows: Vec<_> = nodes.iter().map(row).collect();
    output::table(&["ID", "HOSTNAME", "STATUS", "AVAILABILITY", "MANAGER", "ADDRESS", "ENGINE"], &rows)
}

/// Formats a node's state, followed by its conditions if there are any.
fn status(node: &Node) -> String {
    let maintenance = node.maintenance_until().map(|_| "maintenance");
    let names: Vec<_> = node.conditions().iter().map(NodeCondition::kind).chain(maintenance).collect();
    let state = node.state();
    if names.is_empty() { state.to_owned() } else { format!("{state} ({})", names.join(", ")) }
}

async fn list_tasks(client: &Client, mut nodes: Vec<String>, ps: &PsArgs) -> Outcome {
    if nodes.is_empty() {
        nodes.push("self".into());
    }
    // Containers are shown only in the unfiltered table. Filters, `--quiet` and JSON output cover
    // only tasks.
    let has_containers = ps.filter.is_empty() && !ps.list.quiet && ps.list.format == Format::Table;
    let (mut found, mut containers) = (Vec::new(), Vec::new());
    for node in nodes {
        let node = find_node(client, &node).await?;
        if has_containers {
            containers.extend(without_json(container::list(client, Some(node.id())).await?));
        }
        found.extend(get_list(client, &format!("/tasks?{}", filters(&[("node", &[node.id()])]))).await?);
    }
    tasks::print(client, found, ps).await?;
    if !containers.is_empty() {
        output::print(&format!("\nContainers:\n{}", container::table(&containers, ps.no_trunc)));
    }
    Ok(())
}

async fn inspect(client: &Client, nodes: &[String], pretty: bool) -> Outcome {
    let mut found = Vec::new();
    for node in nodes {
        found.push(find_node(client, node).await?);
    }
    if pretty {
        found.iter().for_each(|node| output::print(&describe(node)));
    } else {
        output::print(&output::json(&found));
    }
    Ok(())
}

fn describe(node: &Node) -> String {
    let cpus = node.nano_cpus().unwrap_or_default() as f64 / 1e9;
    let memory = node.memory_bytes().unwrap_or_default() >> 20;
    let labels: Vec<_> = node.labels().iter().map(|(key, value)| format!("{key}={value}")).collect();
    let lines = [
        ("ID", node.id().to_owned()),
        ("Hostname", node.hostname().to_owned()),
        ("Role", node.role().to_owned()),
        ("Status", format!("{} {}", node.state(), node.message())),
        ("Availability", node.availability().to_owned()),
        ("Address", node.addr().to_owned()),
        ("Manager", node.reachability().to_owned()),
        ("Platform", format!("{}/{}", node.os(), node.architecture())),
        ("Resources", format!("{cpus} CPUs, {memory} MiB")),
        ("Engine", node.engine_version().to_owned()),
        ("Labels", labels.join(", ")),
        ("Joined", node.created_at().to_owned()),
    ];
    lines.iter().map(|(name, value)| format!("{name:<14}{}\n", value.trim())).collect()
}

async fn update(client: &Client, flags: &NodeUpdate) -> Outcome {
    let requested = flags.availability.is_some()
        || flags.drain_deadline.is_some()
        || flags.role.is_some()
        || !flags.label_add.is_empty()
        || !flags.label_rm.is_empty();
    if !requested {
        return Err(CliError::Usage(
            "nothing to change: specify --availability, --drain-deadline, --role, --label-add or \
             --label-rm"
                .into(),
        ));
    }
    change_node(client, &flags.node, |spec| apply_flags(spec, flags)).await?;
    output::print(&flags.node);
    if flags.availability == Some(Availability::Drain) && !client.is_planning() {
        return drain::watch(client, &flags.node, &flags.node, &flags.converge).await;
    }
    Ok(())
}

/// Applies the flags to a node's specification.
pub(crate) fn apply_flags(spec: &mut Value, flags: &NodeUpdate) {
    if let Some(availability) = flags.availability {
        put(spec, "Availability", availability.to_string());
    }
    if let Some(role) = flags.role {
        put(spec, "Role", role.to_string());
    }
    edit_map(spec, "Labels", &flags.label_add, &flags.label_rm);
    if let Some(deadline) = &flags.drain_deadline {
        put(spec, &format!("Labels/{}", drain::DEADLINE_LABEL), deadline.as_str());
    }
}

/// Waits for the promotions, so that the next command can rely on the larger quorum.
async fn promote(client: &Client, nodes: &[String]) -> Outcome {
    set_role(client, nodes, "manager").await?;
    for node in nodes {
        let is_manager = async || match find_node(client, node).await {
            Ok(found) if found.reachability() == "reachable" => Ok(()),
            Ok(_) => Err(format!("node {node} is not a reachable manager yet")),
            Err(error) => Err(error.to_string()),
        };
        cluster::wait(is_manager).await.map_err(|reason| {
            CliError::Failed(format!(
                "failed to wait for the promotion: {reason}. It stays requested; see `shoal node ls`"
            ))
        })?;
    }
    Ok(())
}

async fn set_role(client: &Client, nodes: &[String], role: &str) -> Outcome {
    for node in nodes {
        let changed = change_node(client, node, |spec| put(spec, "Role", role)).await?;
        let subcommand = if changed { "will be" } else { "is already" };
        output::print(&format!("Node {node} {subcommand} a {role}."));
    }
    Ok(())
}
