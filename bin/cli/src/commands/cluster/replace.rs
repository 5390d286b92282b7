//! The `shoal node replace` command, which adds a host and then removes a node.

use std::slice;

use shoal_api_types::Node;
use shoal_api_types::v1::{Departure, DepartureRequest};
use shoal_model::labels::SSH_LABEL;

use super::membership::{self, is_down};
use super::remove::{self, Mode, Removal, interruptible, name, refused};
use super::session::{Session, accept, inspect, resumable};
use super::source::Source;
use super::versions::Versions;
use super::{departure, join, plan};
use crate::args::{NodeReplace, Role};
use crate::client::Client;
use crate::commands::ingress;
use crate::error::Outcome;
use crate::objects::{change_node, get_list};
use crate::output::{self, sanitize};
use crate::spec::json::edit_map;

pub(crate) async fn run(client: &Client, args: &NodeReplace) -> Outcome {
    client.follow_managers();

    join::join_token(client, Role::Worker).await?;
    let source = Source::open(&args.options.install).await?;
    let (sessions, facts) = inspect(slice::from_ref(&args.new), join::interface(&args.options)).await;
    let new_id = accept(&sessions, facts.clone())?.remove(0).node_id;

    let nodes: Vec<Node> = get_list(client, "/nodes").await?;
    let joined = nodes.iter().find(|node| node.id() == new_id);
    joined.map_or(Ok(()), |node| check_claim(node, args))?;

    let departures = departure::list(client).await?;
    let earlier: Vec<Node> = nodes.iter().filter(|node| node.id() != new_id).cloned().collect();
    if let Some(new) = joined
        && let Some((completed, old)) = departure::find_removed(&departures, &args.old, &earlier)
        && old.id != new_id
    {
        let keep_installed = args.force || args.removal.keep_installed;
        Box::pin(remove::resume(old, keep_installed, args.options.install.yes)).await?;
        return Box::pin(finish(client, completed, new, args)).await;
    }

    let old = membership::find_replaced(&nodes, &args.old, &new_id).map_err(refused)?;

    let leaving = slice::from_ref(old);
    let adds_manager =
        membership::needs_manager_as_replacement(old, &departures) && !joined.is_some_and(Node::is_manager);
    let managers = membership::check_quorum(&nodes, leaving, usize::from(adds_manager)).map_err(refused)?;

    // A reinstalled host can have the name and the address of the dead node.
    let others: Vec<Node> = nodes.iter().filter(|it| it.id() != old.id() || !is_down(old)).cloned().collect();
    let versions = Versions::fetch(client).await?;
    let goal = join::goal(&args.options, &source, &others, Some(versions), usize::from(adds_manager));
    let plans = accept(&sessions, plan::setup(&facts, &goal))?;
    let mode = if args.force { Mode::ReplaceByForce } else { Mode::Replace };
    let removal = Box::pin(Removal::plan(client, leaving, mode, &args.removal)).await?;
    remove::warn_of_two_managers(leaving, managers);

    let role = if adds_manager { "become a manager, " } else { "" };
    let mut more = vec![format!("{}: {role}take over the labels of {}", args.new, old.hostname())];
    more.extend(removal.lines.iter().cloned().chain([join::SPREAD.to_owned()]));
    let files = join::propose(&sessions, &plans, &source, &more, args.options.install.yes).await?;

    // Next to a dead manager, a new one would be needed for the quorum from the moment it joins.
    if old.reachability() != "reachable" {
        Box::pin(demote_early(client, old)).await.map_err(resumable)?;
    }
    let labels = membership::inherited_labels(old);
    let new = Box::pin(join::execute(client, &sessions, &plans, &files, &labels)).await?.remove(0);
    inherit(client, old, &new, adds_manager).await.map_err(resumable)?;

    let client = lasting_client(client, old, &sessions[0]).await.map_err(resumable)?;
    let retire = async {
        let completed = removal.execute(&client).await?;
        output::print(&format!("Node {} has replaced {}.", name(&new), name(old)));
        finish(&client, &completed, &new, args).await
    };
    interruptible(&args.old, Box::pin(retire)).await
}

/// Any host can claim the ID of a node, which would then get the role and the labels.
fn check_claim(node: &Node, args: &NodeReplace) -> Outcome {
    let host = args.new.to_string();
    if node.labels().get(SSH_LABEL) == Some(&host) {
        return Ok(());
    }

    Err(refused(format!(
        "{host} reports that it is already node {}: if that is the replacement, run `shoal node update \
         --label-add {SSH_LABEL}={host} {}` and repeat the command",
        name(node),
        node.id()
    )))
}

/// Demotes a node before its replacement has joined, and records its role for a repeated command.
async fn demote_early(client: &Client, old: &Node) -> Outcome {
    if old.is_manager() {
        let request = DepartureRequest {
            nodes: Some(vec![old.id().to_owned()]),
            purpose: Some(Departure::REMOVAL.to_owned()),
            awaits_successor: Some(true),
            ..DepartureRequest::default()
        };
        departure::start(client, request).await?;
    }
    remove::demote(client, old).await
}

/// Passes on the labels and the role, which a host that has joined earlier can lack.
async fn inherit(client: &Client, old: &Node, new: &Node, adds_manager: bool) -> Outcome {
    let labels = membership::inherited_labels(old);
    change_node(client, new.id(), |spec| edit_map(spec, "Labels", &labels, &[])).await?;

    if adds_manager && !new.is_manager() {
        join::promote(client, new).await?;
    }
    Ok(())
}

/// Returns a client that still works after the demotion of the old node.
async fn lasting_client(client: &Client, old: &Node, new: &Session) -> Outcome<Client> {
    let needs_old = remove::depends_on(client, slice::from_ref(old)).await?;
    Ok(if needs_old { new.client() } else { client.clone() })
}

/// Takes the steps that follow the removal.
async fn finish(client: &Client, completed: &Departure, new: &Node, args: &NodeReplace) -> Outcome {
    completed.nodes.iter().for_each(|old| report_addresses(&old.addr, new));
    ingress::print_delegation(client).await;
    remove::settle_keys(client, &args.removal).await?;
    join::spread(client).await?;

    departure::forget(client, completed).await
}

fn report_addresses(old_addr: &str, new: &Node) {
    if old_addr != new.addr() {
        let (from, to) = (sanitize(old_addr), sanitize(new.addr()));
        output::print(&format!(
            "Change the DNS records that point to {from} to {to}. Behind NAT, use the public addresses.\n\
             `shoal doctor` checks the records of all routes."
        ));
    }
}
