//! Decides whether hosts can reboot, and what that interrupts. Does no I/O.

use std::collections::BTreeSet;

use shoal_api_types::Node;
use shoal_api_types::v1::{EvacuatedTask, Evacuation};

use crate::commands::cluster::facts::Facts;
use crate::commands::cluster::plan::{Checked, Degraded, rank};
use crate::output::{counted, sanitize};

/// The smallest number of managers that keeps its quorum without one of them.
const MANAGERS_MIN: usize = 3;

/// The plan for one host.
pub(super) struct Reboot<'a> {
    pub(super) node: &'a Node,
    /// The boot that must end. `None` if an interrupted command has already rebooted the host.
    pub(super) boot: Option<String>,
}

impl<'a> Reboot<'a> {
    pub(super) fn new(node: &'a Node, facts: Facts) -> Checked<Self> {
        if facts.node_id != node.id() {
            let name = sanitize(node.hostname());
            return Err(format!("it does not run node {name}: correct that node's label ssh-address"));
        }
        if !facts.starts_at_boot {
            return Err("Shoal would not start after the reboot: run `systemctl enable shoal-node`".into());
        }
        if facts.is_command_running {
            return Err("the command of another `shoal cluster reboot` is running: wait for its end".into());
        }
        if facts.boot.is_empty() {
            return Err("it reports no boot ID: check that /proc is mounted".into());
        }

        let is_done = !facts.recorded_boot.is_empty() && facts.recorded_boot != facts.boot;
        Ok(Self { node, boot: (!is_done).then_some(facts.boot) })
    }
}

pub(super) fn has_window(node: &Node) -> bool {
    node.maintenance_until().is_some()
}

/// Returns the nodes with these IDs, or else all, in the order in which they reboot. A node that
/// an interrupted command has left in maintenance is the first, because it blocks the others.
pub(super) fn select<'a>(nodes: &'a [Node], ids: &[String]) -> Checked<Vec<&'a Node>> {
    let (mut selected, others): (Vec<&Node>, Vec<&Node>) =
        nodes.iter().partition(|node| ids.is_empty() || ids.iter().any(|id| id == node.id()));

    if let Some(node) = others.into_iter().find(|node| has_window(node)) {
        let name = sanitize(node.hostname());
        return Err(format!("node {name} is in maintenance; include it, or wait until its window ends"));
    }

    selected.sort_by_key(|node| (!has_window(node), rank(node), node.hostname().to_owned()));
    Ok(selected)
}

/// Describes the loss of the quorum that rebooting the `selected` nodes causes, if any.
pub(super) fn quorum_loss(nodes: &[Node], selected: &[&Node]) -> Option<String> {
    let managers = nodes.iter().filter(|node| node.is_manager()).count();
    let manager = selected.iter().find(|node| node.is_manager())?;

    (managers < MANAGERS_MIN).then(|| {
        format!(
            "the cluster has only {}, so it would lose its quorum while {} reboots",
            counted(managers, "manager"),
            sanitize(manager.hostname())
        )
    })
}

/// Checks that the other managers are a quorum, by the roles that the `nodes` have now.
pub(super) fn check_quorum_without(nodes: &[Node], id: &str) -> Checked<()> {
    let managers = || nodes.iter().filter(|node| node.is_manager());
    let total = managers().count();
    let remaining = managers().filter(|node| node.id() != id && node.reachability() == "reachable").count();
    if remaining > total / 2 {
        return Ok(());
    }

    Err(format!(
        "the cluster would lose its quorum, with {remaining} of {} left; add or repair managers, or pass \
         --force",
        counted(total, "manager")
    ))
}

/// Describes each interrupted service, except the `switched` ones, which move with their volumes.
pub(super) fn interruptions(evacuation: &Evacuation, switched: &[String]) -> BTreeSet<String> {
    let is_interrupted = |task: &&EvacuatedTask| task.interrupts && !switched.contains(&task.service);

    let moving = evacuation.moving.iter().filter(is_interrupted).map(|task| (task, "while it moves"));
    let staying = evacuation.staying.iter().filter(is_interrupted).map(|task| (task, "during the reboot"));
    moving
        .chain(staying)
        .map(|(task, time)| format!("{} is down {time}: {}", task.service, task.reason))
        .collect()
}

/// Checks that no service has fewer members in the catalog than `floors` accepts.
pub(super) fn check_members(evacuation: &Evacuation, floors: &Degraded) -> Checked<()> {
    let mut unready = evacuation.unready.iter();
    let worse = unready.find(|it| floors.get(&it.name).is_none_or(|floor| it.ready_tasks < *floor));

    worse.map_or(Ok(()), |service| {
        Err(format!("not all tasks of service {} are healthy in the catalog", sanitize(&service.name)))
    })
}

/// Checks that none of the `awaited` work is still in progress.
pub(super) fn check_ended(evacuation: &Evacuation, awaited: &[String]) -> Checked<()> {
    let work = awaited.iter().find(|work| evacuation.unfinished.contains(work));
    work.map_or(Ok(()), |work| Err(format!("{} is in progress", sanitize(work))))
}
