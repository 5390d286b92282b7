//! Compares the claims of pins with the copies that the nodes have reported.

use std::fmt;
use std::sync::Arc;

use shoal_faults::{Bug, is_injected};
use shoal_model::labels::Storage;
use shoal_model::units::format_duration;
use shoal_model::{
    CopyFault, FoundCopy, MovePhase, NodeId, Task, Volume, VolumeClaim, VolumeMove, VolumeStamp,
};

use super::implicit::storage_of;
use super::remedy::recovery_remedy;
use crate::store::State;

/// A volume whose node does not have the data that its tasks need. Displayed with the remedies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataFault {
    pub volume: String,
    pub node: String,
    pub fault: CopyFault,
    /// The node that has a later generation of the data.
    pub successor: Option<String>,
    /// Names the other copies, if there are any.
    pub remedy: Option<Box<str>>,
}

impl fmt::Display for DataFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { volume, node, fault, successor, remedy } = self;
        let pin = format!("shoal volume pin {volume}");
        write!(f, "volume {volume} on node {node} {fault}")?;
        if let Some(other) = successor {
            return write!(f, ", and node {other} has newer data: run `{pin} {other}`");
        }
        if let Some(remedy) = remedy {
            return write!(f, ". {remedy}. If a disk is only unmounted, bring back its data instead");
        }

        write!(f, ": bring back its data, or run `{pin} NODE` for the node that has it. ")?;
        match fault {
            CopyFault::Missing => {
                write!(f, "To start with an empty volume, run `{pin} {node} --allow-empty`")
            }
            _ => write!(f, "To use this copy and lose the newer writes, run `{pin} {node} --force`"),
        }
    }
}

/// Returns why tasks must not use the volume on `node`. A node that has not reported has no fault,
/// and neither has the source of a move while it is being sealed, or a node that is taking over.
#[must_use]
pub fn data_fault(state: &State, name: &str, node: NodeId) -> Option<DataFault> {
    let is_sealing = |it: &Arc<VolumeMove>| {
        it.phase == MovePhase::Sealing && it.source == node && it.volumes.contains(name)
    };
    let is_known = state.has_reported_volumes(node)
        && !state.volume_moves().any(is_sealing)
        && state.protection().takeover(name).is_none()
        && !is_injected(Bug::VolumeIdentityIgnored);
    let volume = state.volume(name).filter(|_| is_known)?;
    let fault = volume.fault_on(node)?;
    let successor = volume.claim_on(node).stamp.and_then(|stamp| volume.successor_of(stamp));
    let remedy = recovery_remedy(state, name, node).map(Box::from);
    let (node, successor) = (name_of(state, node), successor.map(|it| name_of(state, it)));
    Some(DataFault { volume: name.to_owned(), node, fault, successor, remedy })
}

fn name_of(state: &State, node: NodeId) -> String {
    let pins = state.volumes().flat_map(|(_, volume)| volume.pins.values());
    let removed = || pins.filter(|pin| pin.node == node).map(|pin| pin.hostname.as_str()).next();
    state.node(node).map(|it| it.name()).or_else(removed).map_or_else(|| node.to_string(), str::to_owned)
}

/// Describes the writes that `service` would lose if a user pinned its volume to `node`. Returns
/// `None` if that node has all of them.
#[must_use]
pub fn lost_writes(state: &State, name: &str, service: &str, node: NodeId) -> Option<String> {
    let volume = state.volume(name)?;
    let pin = volume.pins.get(service);
    if pin.is_some_and(|pin| pin.node == node) && volume.fault_on(node).is_none() {
        return None;
    }
    let (found, here) = (volume.found_on(node), name_of(state, node));
    let own = found.stamp();
    let same_data = |other: &VolumeStamp| own.filter(|own| own.id == other.id);
    let is_newer = |other: &VolumeStamp| match same_data(other) {
        Some(own) => other.version() > own.version(),
        // Any worker can report another identity, so it counts only if no claim says which one is
        // right.
        None => {
            pin.is_none_or(|it| it.claim.stamp.is_none()) && own.is_none_or(|own| other.used_at > own.used_at)
        }
    };
    let pinned = pin.and_then(|pin| Some((pin.node, pin.claim.last_used()?)));
    let pinned = pinned.filter(|(_, stamp)| same_data(stamp).is_none() || is_newer(stamp));
    let rival = || volume.unpinned_copies().filter(|(_, it)| is_newer(it)).max_by_key(|(_, it)| it.used_at);
    if let Some((home, newer)) = pinned.or_else(rival) {
        let home = name_of(state, home);
        return Some(match same_data(&newer) {
            Some(own) => format!(
                "node {here} has an older copy of volume {name}, which lacks the writes on node {home} \
                 during at least {}",
                format_duration(newer.used_at.since(own.used_at))
            ),
            None if here == home => format!("node {here} no longer has the data of volume {name}"),
            None => format!("node {here} does not have the data that volume {name} last had on node {home}"),
        });
    }
    let Some(pin) = pin.filter(|pin| pin.node != node) else {
        return own.filter(|own| own.is_sealed).map(|_| sealed_message(name, &here));
    };
    // A node reports the use of a volume only after the task has started, if it can.
    let mut tasks = state.tasks_of_node(pin.node).filter(|task| task.may_have_run());
    let user = tasks.find(|task| {
        let version = |stamp: Option<VolumeStamp>| stamp.map(|it| it.version());
        let may_run = task.occupies_node() && state.node(pin.node).is_some();
        match task.volumes.get(name) {
            Some(claim) => may_run || version(claim.stamp) >= version(own),
            None => (may_run || own.is_none()) && mounts(state, task, name),
        }
    });
    if let Some(task) = user {
        return Some(format!(
            "node {here} has at most an older copy of volume {name}, which lacks the writes of task {} \
             on node {}",
            task.slot_name(),
            name_of(state, pin.node)
        ));
    }
    // The source of a move is current as long as the target has not taken over.
    own.filter(|own| own.is_sealed && pin.claim.origin.is_none()).map(|_| sealed_message(name, &here))
}

fn sealed_message(volume: &str, node: &str) -> String {
    format!(
        "node {node} has an older copy of volume {volume}, which lacks the writes since it was moved away"
    )
}

/// Returns the claim with which a service continues on the copy that a user has chosen.
pub(crate) fn chosen_claim(volume: &Volume, service: &str, node: NodeId) -> VolumeClaim {
    if volume.pins.values().any(|pin| pin.node == node) && volume.fault_on(node).is_none() {
        return volume.claim_on(node);
    }
    takeover(volume, service, volume.found_on(node))
}

/// Returns the claim with which `found` becomes the next generation of a service's data.
pub(crate) fn takeover(volume: &Volume, service: &str, found: FoundCopy) -> VolumeClaim {
    let pinned = volume.pins.get(service).and_then(|pin| pin.claim.stamp);
    let Some(known) = pinned.or_else(|| found.stamp()) else { return VolumeClaim::to(found) };
    let copies = volume.copies.values().filter_map(|copy| copy.stamp).filter(|it| it.id == known.id);
    let latest = copies.fold(known, |latest, it| std::cmp::max_by_key(latest, it, VolumeStamp::version));
    VolumeClaim { stamp: Some(latest.next_generation()), origin: Some(found) }
}

/// Returns whether a task mounts the named volume.
pub fn mounts(state: &State, task: &Task, name: &str) -> bool {
    let storage = match state.service(task.service_id) {
        Some(service) => storage_of(state, service, task),
        None if task.implicit_volumes.contains_key(name) => return true,
        None => Storage::of(task, &Default::default()),
    };
    storage.volumes.iter().any(|mount| mount.name == name)
}
