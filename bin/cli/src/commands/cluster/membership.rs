//! Decides the roles in a growing cluster, and whether nodes may leave it. Does no I/O.

use shoal_api_types::v1::Departure;
use shoal_api_types::v1::{EvacuatedTask, Evacuation};
use shoal_api_types::{Node, Service};
use shoal_model::labels::{PAUSED, SSH_LABEL};

use super::departure::removes;
use super::plan::{Checked, check_node, default_managers};
use crate::args::Role;
use crate::output::sanitize;

/// The node label whose value `false` keeps `node add` from promoting a worker.
pub(super) const AUTO_PROMOTE_LABEL: &str = "auto-promote";

pub(super) fn is_ready(node: &Node) -> bool {
    node.state() == "ready"
}

pub(super) fn is_down(node: &Node) -> bool {
    node.state() == "down"
}

fn has_label(node: &Node, key: &str, value: &str) -> bool {
    node.labels().get(key).is_some_and(|it| it == value)
}

fn has_constraint(service: &Service, wanted: &str) -> bool {
    service.spec().constraints().iter().any(|it| it.replace(' ', "").eq_ignore_ascii_case(wanted))
}

/// The managers that `node add` adds.
#[derive(Debug, Default)]
pub(super) struct Growth<'a> {
    /// The number of new hosts that join as managers.
    pub(super) new_managers: usize,
    pub(super) promoted: Vec<&'a Node>,
    /// Whether the cluster stays below the default number of managers, for lack of candidates.
    pub(super) lacks_managers: bool,
}

/// Plans the roles for `node add`. `hosts` has the node ID of each host, which is empty for a new one.
pub(super) fn grow<'a>(
    nodes: &'a [Node],
    services: &[Service],
    hosts: &[&str],
    role: Option<Role>,
) -> Growth<'a> {
    let new = hosts.iter().filter(|id| id.is_empty()).count();
    match role {
        Some(Role::Manager) => return Growth { new_managers: new, ..Growth::default() },
        Some(Role::Worker) => return Growth::default(),
        None => {}
    }

    let wanted = default_managers(nodes.len() + new);
    let missing = wanted.saturating_sub(nodes.iter().filter(|node| node.is_manager()).count());
    let new_managers = missing.min(new);

    // In a cluster that was already large enough, the operator has chosen the workers.
    let was_small = nodes.iter().filter(|node| !hosts.contains(&node.id())).count() < wanted;
    // Hosts can be old members, or claim to be, so their IDs alone do not prove that.
    let has_one_worker = nodes.iter().filter(|node| !node.is_manager()).count() == 1;
    let candidates = nodes.iter().filter(|node| was_small && has_one_worker && may_promote(node, services));
    let promoted: Vec<&Node> = candidates.take(missing - new_managers).collect();

    // Two managers are less available than one, so add all that are missing or none.
    if new_managers + promoted.len() < missing {
        return Growth { lacks_managers: true, ..Growth::default() };
    }
    Growth { new_managers, promoted, lacks_managers: false }
}

/// A manager has all secrets, so only a node that is a worker by default may become one.
fn may_promote(node: &Node, services: &[Service]) -> bool {
    let is_default = node.labels().contains_key(SSH_LABEL) && !has_label(node, AUTO_PROMOTE_LABEL, "false");
    let is_usable = check_node(node).is_ok() && node.availability() == "active";

    // A source that builds images controls its node, and selects it by ID.
    let by_id = format!("node.id=={}", node.id());
    let is_reserved = [by_id.as_str(), "node.role==worker", "node.role!=manager"]
        .iter()
        .any(|constraint| services.iter().any(|service| has_constraint(service, constraint)));

    !node.is_manager() && is_default && is_usable && !is_reserved
}

/// Checks that the cluster keeps its quorum without the `leaving` nodes, after `new_managers` have
/// joined. Returns the number of managers that it then has.
pub(super) fn check_quorum(nodes: &[Node], leaving: &[Node], new_managers: usize) -> Checked<usize> {
    if !nodes.iter().any(Node::is_leader) {
        return Err("the cluster has no leader: start or reconnect its managers. Only if most of them are \
                    lost for good, recover the quorum with `shoal cluster init --force-new-cluster`"
            .into());
    }

    let stays = |node: &&Node| node.is_manager() && leaving.iter().all(|it| it.id() != node.id());
    let staying = nodes.iter().filter(stays);
    let managers = staying.clone().count() + new_managers;
    let reachable = staying.filter(|node| node.reachability() == "reachable").count() + new_managers;

    if managers == 0 {
        return Err(
            "the cluster would lose its last manager: run `shoal node promote` for another node first, \
                    or use `shoal node replace`"
                .into(),
        );
    }
    if leaving.iter().any(Node::is_manager) && reachable <= managers / 2 {
        return Err(format!(
            "the cluster would lose its quorum, with {reachable} of {managers} managers reachable: start, \
             replace or remove the unreachable managers first"
        ));
    }
    Ok(managers)
}

/// Puts unreachable managers first, because the quorum needs the others until those are gone. The
/// leader goes last, which causes only one election.
pub(super) fn sort_for_demotion(leaving: &mut [Node]) {
    leaving.sort_by_key(|node| (node.reachability() == "reachable", node.is_leader()));
}

/// Checks that a node is clearly live or dead. Recovering the volumes of one that is about to return
/// would discard writes. A ready node can have the window of an interrupted removal.
pub(super) fn check_settled(node: &Node) -> Checked<()> {
    let state = match node.maintenance_until() {
        _ if is_ready(node) => return Ok(()),
        Some(_) => "in maintenance",
        None if is_down(node) => return Ok(()),
        None => node.state(),
    };
    Err(sanitize(&format!("node {} is {state}: wait until that has ended, or pass --force", node.hostname())))
}

/// Returns the services whose constraints name a node, and which therefore cannot run without it.
pub(super) fn tied_services<'a>(node: &Node, services: &'a [Service]) -> Vec<&'a str> {
    let constraints = [format!("node.id=={}", node.id()), format!("node.hostname=={}", node.hostname())];
    let is_tied = |service: &&Service| constraints.iter().any(|it| has_constraint(service, it));
    services.iter().filter(is_tied).map(Service::name).collect()
}

/// Describes the tasks that get no replacement if their node is removed.
pub(super) fn stranded_tasks(evacuation: &Evacuation) -> Vec<String> {
    let describe = |task: &EvacuatedTask| {
        let effect = if task.interrupts { "down" } else { "degraded" };
        format!("stop {}, which leaves {} {effect}: {}", task.task, task.service, task.reason)
    };
    evacuation.staying.iter().filter(|task| task.stranded).map(describe).collect()
}

pub(super) fn is_named(node: &Node, name: &str) -> bool {
    // A name such as `db` must not select another node by its ID once the named node is gone.
    const ID_PREFIX_MIN: usize = 12;

    node.hostname() == name || node.id() == name || name.len() >= ID_PREFIX_MIN && node.id().starts_with(name)
}

/// Finds the node to replace. The node of the new host is skipped, because it can have the same name.
pub(super) fn find_replaced<'a>(nodes: &'a [Node], name: &str, new_id: &str) -> Checked<&'a Node> {
    let mut found = nodes.iter().filter(|node| node.id() != new_id && is_named(node, name));

    match (found.next(), found.next()) {
        (_, Some(_)) => Err(format!("invalid node {name:?}: several nodes match, so specify an ID")),
        (None, _) if nodes.iter().all(|node| node.id() != new_id) => {
            Err(format!("invalid node {name:?}: expected a hostname or an ID from `shoal node ls`"))
        }
        (None, _) => Err(format!(
            "invalid node {name:?}: expected another node from `shoal node ls`. If an interrupted command \
             has already removed it, run `shoal node add` for the new host to spread the replicas"
        )),
        (Some(node), _) => Ok(node),
    }
}

/// An earlier command can have demoted the node.
pub(super) fn needs_manager_as_replacement(old: &Node, departures: &[Departure]) -> bool {
    let mut earlier = departures.iter().filter(|it| removes(it)).flat_map(|it| &it.nodes);
    old.is_manager() || earlier.any(|node| node.id == old.id() && node.was_manager)
}

/// Returns the labels that a replacement takes over.
pub(super) fn inherited_labels(old: &Node) -> Vec<(String, String)> {
    let own = [SSH_LABEL, PAUSED.key];
    old.labels().clone().into_iter().filter(|(key, _)| !own.contains(&key.as_str())).collect()
}
