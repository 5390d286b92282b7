//! Finds the best remaining data of a volume, so that messages name it before any remedy that loses
//! more.

use std::collections::BTreeSet;

use shoal_model::{Availability, MovePhase, NodeId, NodeState};

use super::location::node_names;
use super::set_aside::SetAside;
use crate::store::State;
use crate::tables::protection::Consistency;

/// Returns the advice for a task that waits for the node of its volume, the least harmful first.
pub(super) fn unavailable_remedy(state: &State, volume: &str, id: NodeId) -> String {
    let recovery = || {
        recovery_remedy(state, volume, id).unwrap_or_else(|| {
            format!(
                "Bring the node back. `shoal volume inspect {volume}` lists the other nodes with this volume"
            )
        })
    };
    let Some(node) = state.node(id) else {
        return recovery_remedy(state, volume, id).unwrap_or_else(|| {
            format!(
                "If another node has the data, run `shoal volume pin {volume} NODE`. To start without the \
                 data, add --allow-empty"
            )
        });
    };

    let mut sentences = Vec::new();
    if node.spec.availability != Availability::Active {
        sentences.push(format!(
            "To start tasks there again with all data, run `shoal node update --availability active {}`",
            node.name()
        ));
    }

    sentences.push(if node.status.state == NodeState::Ready {
        let others = state.nodes().filter(|it| it.id != id && it.status.state == NodeState::Ready);
        let others = BTreeSet::from_iter(
            others.filter(|it| it.spec.availability == Availability::Active).map(|it| it.id),
        );

        // Workers choose their own names, so none of several is suggested.
        let (names, advice) =
            (node_names(state, &others), "To take its data to another node, run `shoal volume move");
        match others.len() {
            0 => "No other node can take its data".to_owned(),
            1 => format!("{advice} {volume} {names}`"),
            _ => format!("{advice} {volume} NODE` with one of {names}"),
        }
    } else if node.in_maintenance() {
        "The node is in maintenance: wait for it to return".to_owned()
    } else {
        recovery()
    });
    sentences.join(". ")
}

/// Names the data that remains of a volume without its copy on `lost`, and the command that continues
/// from it. No command has `--force`, so each one still reports a loss before it accepts it.
#[must_use]
pub fn recovery_remedy(state: &State, volume: &str, lost: NodeId) -> Option<String> {
    let saved = moved_copy(state, volume, lost).or_else(|| protected_copy(state, volume, lost));

    let sentences = [other_copy(state, volume, lost), saved];
    sentences.into_iter().flatten().reduce(|first, second| format!("{first}. {second}"))
}

/// Describes the newest other volume with the same identity, which no unrelated node can claim.
fn other_copy(state: &State, name: &str, lost: NodeId) -> Option<String> {
    let volume = state.volume(name)?;
    let used = volume.claim_on(lost).last_used()?;
    let copies = volume.unpinned_copies().filter(|(node, stamp)| *node != lost && stamp.id == used.id);
    let (node, stamp) = copies.max_by_key(|(_, stamp)| stamp.version())?;

    let node = state.node(node)?.name();
    let data = if stamp.version() >= used.version() { "the data" } else { "an earlier copy" };
    Some(format!("Node {node} has {data}: to use it, run `shoal volume pin {name} {node}`"))
}

/// Describes the copy that the move of a volume to `lost` has left, if no replica or backup on another
/// node is as new.
#[must_use]
pub fn moved_copy(state: &State, volume: &str, lost: NodeId) -> Option<String> {
    let moves =
        state.volume_moves().filter(|it| it.phase == MovePhase::Completed && it.volumes.contains(volume));
    let last = moves.max_by_key(|it| it.index).filter(|it| it.target == lost)?;

    let name = last.retired_name(volume);
    let node = state.node(last.source).filter(|node| node.status.state == NodeState::Ready)?;
    let is_kept = SetAside::of(state, &name).is_some() && state.volume(&name)?.copies.contains_key(&node.id);

    let record = state.protection().of(volume);
    let replicas =
        record.replicas.iter().filter(|(id, _)| **id != lost).filter_map(|(_, it)| Some(it.point?.at));
    let saved_at = replicas.chain(record.backups.succeeded_at).max();

    (is_kept && saved_at < Some(last.created_at)).then(|| {
        let node = node.name();
        format!(
            "Node {node} has the data from the volume's last move: to continue without the later writes, run \
             `shoal volume restore {volume} {name} --replace --node {node}`"
        )
    })
}

/// Describes the newest replica, or the last backup if that is better.
fn protected_copy(state: &State, volume: &str, lost: NodeId) -> Option<String> {
    let record = state.protection().volumes.get(volume)?;
    let replicas = record.replicas.iter().filter_map(|(id, it)| Some((state.node(*id)?, it.point?)));
    let replicas = replicas.filter(|(node, _)| node.id != lost || node.status.is_connected());
    let backup_at = record.last_snapshot.as_ref().map(|_| record.backups.succeeded_at.unwrap_or_default());

    let Some((node, point)) = replicas.max_by_key(|(_, it)| it.at).filter(|(_, it)| Some(it.at) >= backup_at)
    else {
        let command = format!("shoal volume restore {volume} --replace");
        return backup_at
            .map(|_| format!("To continue from a backup, without the later writes, run `{command}`"));
    };

    let replica = if point.consistency == Consistency::Inconsistent { "an inconsistent" } else { "a" };
    Some(format!(
        "Node {} has {replica} replica: to continue without the later writes, run `shoal volume failover {volume}`",
        node.name()
    ))
}
