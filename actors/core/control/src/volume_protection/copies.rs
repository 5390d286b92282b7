//! Limits the disk space of set-aside copies.
//!
//! Only the copy that a move has left can be shown to have no writes of its own, so no other one is
//! deleted. The rest is reported.

use std::collections::BTreeMap;

use shoal_model::disk_limits::copies_bytes;
use shoal_model::{FoundCopy, MovePhase, NodeId, VolumeStamp};
use shoal_state::protection::{Group, has_inconsistent_replica};
use shoal_state::storage::{SetAside, plan_removal};
use shoal_state::store::State;

use super::{Job, Planner, is_ready};

/// The set-aside copies on one node.
#[derive(Debug, Default)]
pub(crate) struct NodeCopies<'a> {
    /// Each copy with its last measured size, largest first.
    pub(crate) copies: Vec<(SetAside<'a>, u64)>,
    /// The size of the node's disk, or 0 if it is unknown.
    pub(crate) disk_bytes: u64,
}

impl<'a> NodeCopies<'a> {
    pub(crate) fn by_node(state: &'a State) -> BTreeMap<NodeId, Self> {
        let mut nodes: BTreeMap<NodeId, Self> = BTreeMap::new();
        for (name, volume) in state.volumes() {
            let Some(copy) = SetAside::of(state, name) else { continue };

            let bytes = state.protection().of(name).bytes;
            for node in volume.copies.keys() {
                nodes.entry(*node).or_default().copies.push((copy, bytes));
            }
        }

        for (id, found) in &mut nodes {
            let description = state.node(*id).and_then(|node| node.description.as_ref());
            found.disk_bytes = description.map_or(0, |it| it.engine.volume_disk_bytes);
            found.copies.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
        }
        nodes
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.copies.iter().map(|(_, bytes)| *bytes).fold(0, u64::saturating_add)
    }

    pub(crate) fn exceed_limit(&self) -> bool {
        self.disk_bytes > 0 && self.bytes() > copies_bytes(self.disk_bytes)
    }

    /// Returns the largest copy that Shoal may delete.
    pub(crate) fn redundant(&self, state: &State, node: NodeId) -> Option<&'a str> {
        self.copies.iter().find(|(copy, _)| is_redundant(state, copy, node)).map(|(copy, _)| copy.name)
    }
}

/// Returns whether a move has left `copy` on `node`, and both the volume and a recovery point of it
/// have continued that data.
pub(crate) fn is_redundant(state: &State, copy: &SetAside<'_>, node: NodeId) -> bool {
    let volume = copy.volume;
    let completed = || state.volume_moves().filter(|it| it.phase == MovePhase::Completed);

    let own = completed().find(|it| it.source == node && it.retired_name(volume) == copy.name);
    let Some(&left) = own.and_then(|it| it.source_stamps.get(volume)) else { return false };

    // A restore, a failover and a pin also start a generation, but can lack earlier writes.
    let was_moved = |generation| {
        let mut stamps = completed().filter_map(|it| it.source_stamps.get(volume));
        stamps.any(|it| it.id == left.id && it.generation == generation)
    };
    let continues = |later: VolumeStamp| {
        later.id == left.id
            && later.generation > left.generation
            && (left.generation..later.generation).all(was_moved)
    };

    let Some(group) = Group::of(state, volume) else { return false };
    let is_current = group.stamp_of(volume).is_some_and(continues);

    let is_protected = state.protection().of(volume).replicas.iter().any(|(&holder, replica)| {
        replica.point.is_some_and(|it| continues(it.stamp) && it.has_files && it.kept_at.is_none())
            && is_ready(state, holder)
            && !has_inconsistent_replica(state, &group, holder)
    });

    // A service that has mounted the copy has also stamped it.
    let is_unused = state.volume(copy.name).is_some_and(|it| it.found_on(node) == FoundCopy::Unstamped)
        && plan_removal(state, copy.name, Some(node)).is_ok();

    is_current && is_protected && is_unused
}

impl Planner<'_> {
    /// Measures the set-aside copies, and deletes one on each node where they exceed their limit.
    pub(super) fn limit_copies(&mut self) {
        let state = self.state;

        for (node, found) in NodeCopies::by_node(state) {
            if found.disk_bytes == 0 || !self.is_ready(node) {
                continue;
            }

            // A copy does not change, so one result is enough.
            for (copy, _) in found.copies.iter().filter(|(_, bytes)| *bytes == 0) {
                self.run_now(Job::Measure { volume: copy.name.to_owned(), node });
            }

            if found.exceed_limit()
                && let Some(name) = found.redundant(state, node)
            {
                self.run_now(Job::DeleteCopy { volume: name.to_owned(), node });
            }
        }
    }
}
