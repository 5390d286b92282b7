//! Turns the volume lists that nodes report into writes.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_model::{FoundCopy, ListedVolume, NodeId, Timestamp, VolumeCopy};
use shoal_state::storage::{creators, forget};
use shoal_state::store::{State, Write};

const NAME_BYTES_MAX: usize = 255;
/// Maximum size of one node's volume list, in bytes. Each entry counts as its name's length plus
/// [`ENTRY_BYTES`], and [`STAMP_BYTES`] if it has a stamp.
const LIST_BYTES_MAX: usize = 128 << 10;
const ENTRY_BYTES: usize = 16;
const STAMP_BYTES: usize = 48;

/// Time that each write consumes from its node's rate limit budget. Every [`BYTES_PER_MS`] bytes of
/// volume names add one millisecond.
const WRITE_COST: Duration = Duration::from_millis(100);
const BYTES_PER_MS: usize = 32;
const FAILURE_COST: Duration = Duration::from_secs(2);
/// Burst allowance of the rate limiter: the write cost that a node may accumulate before its writes
/// are delayed.
const BURST: Duration = Duration::from_secs(1);

/// The named volumes of a node.
pub type VolumeList = BTreeMap<String, ListedVolume>;

/// Removes invalid names and those beyond the size limit. Returns how many were removed.
pub fn truncate_volumes(volumes: &mut VolumeList) -> usize {
    let (before, mut bytes) = (volumes.len(), 0);
    volumes.retain(|name, volume| {
        // Plugins accept more characters than the `local` driver does.
        let is_valid =
            (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_graphic());
        bytes += if is_valid { size(name, volume.stamp.is_some()) } else { 0 };
        is_valid && bytes <= LIST_BYTES_MAX
    });
    before - volumes.len()
}

fn is_full(sizes: impl Iterator<Item = usize>) -> bool {
    sizes.sum::<usize>() + NAME_BYTES_MAX + ENTRY_BYTES + STAMP_BYTES > LIST_BYTES_MAX
}

fn size(name: &str, has_stamp: bool) -> usize {
    name.len() + ENTRY_BYTES + if has_stamp { STAMP_BYTES } else { 0 }
}

#[derive(Debug, Default)]
struct Inventory {
    /// The node's latest volume list. Kept after it is written, because a write that seemed to fail
    /// may still be committed later.
    volumes: VolumeList,
    /// The pinned copies that users have removed through the node, by name.
    removed: BTreeMap<String, FoundCopy>,
    /// Rate limiter state. Each write advances this time by its cost, and writes are delayed while
    /// it is more than [`BURST`] in the future.
    paid_at: Timestamp,
}

#[derive(Debug, Default)]
pub(super) struct Inventories {
    nodes: BTreeMap<NodeId, Inventory>,
    /// The nodes whose list may differ from the state.
    dirty: BTreeSet<NodeId>,
}

impl Inventories {
    pub(super) fn report(&mut self, node: NodeId, mut volumes: VolumeList) {
        truncate_volumes(&mut volumes);
        self.nodes.entry(node).or_default().volumes = volumes;
        self.dirty.insert(node);
    }

    /// Schedules the removal of the pins to a copy that a user has removed. It is not retried, and
    /// the volume then counts as missing.
    pub(super) fn report_removal(&mut self, state: &State, node: NodeId, name: String, copy: FoundCopy) {
        if let Some(inventory) = self.nodes.get_mut(&node)
            && !forget(state, &name, node, copy).is_empty()
        {
            inventory.removed.insert(name, copy);
            self.dirty.insert(node);
        }
    }

    /// Schedules a new comparison of the node's list with the state.
    pub(super) fn recheck(&mut self, node: NodeId) {
        if self.nodes.contains_key(&node) {
            self.dirty.insert(node);
        }
    }

    /// Schedules a retry of a failed write. The retry is delayed, because the cause may persist.
    pub(super) fn retry(&mut self, node: NodeId) {
        if let Some(inventory) = self.nodes.get_mut(&node) {
            inventory.paid_at = inventory.paid_at.plus(FAILURE_COST);
            self.dirty.insert(node);
        }
    }

    pub(super) fn forget_removed(&mut self, state: &State) {
        self.nodes.retain(|node, _| state.node(*node).is_some());
    }

    /// Returns the writes that may be proposed now.
    pub(super) fn due(&mut self, state: &State, now: Timestamp) -> Vec<(NodeId, Write)> {
        let mut writes = Vec::new();
        self.dirty.retain(|&node| {
            let Some(inventory) = self.nodes.get_mut(&node).filter(|_| state.node(node).is_some()) else {
                return false;
            };
            if inventory.paid_at.since(now) > BURST {
                return true;
            }
            if let Some((write, bytes)) = difference(state, node, &inventory.volumes) {
                let cost = WRITE_COST + Duration::from_millis((bytes / BYTES_PER_MS) as u64);
                inventory.paid_at = inventory.paid_at.max(now).plus(cost);
                writes.push((node, write));
            }
            for (name, copy) in std::mem::take(&mut inventory.removed) {
                writes.extend(forget(state, &name, node, copy).into_iter().map(|write| (node, write)));
            }
            false
        });
        writes
    }
}

/// Returns the write that makes the state match a node's list, and its size in bytes.
fn difference(state: &State, node: NodeId, volumes: &VolumeList) -> Option<(Write, usize)> {
    let recorded = |name: &str| state.volume(name)?.copies.get(&node);
    let creators = LazyCell::new(|| creators(state, node));
    let added: Vec<(String, VolumeCopy)> = volumes
        .iter()
        .filter(|(name, it)| {
            recorded(name).is_none_or(|known| (known.scope, known.stamp) != (it.scope, it.stamp))
        })
        .map(|(name, &ListedVolume { scope, stamp })| {
            let known = recorded(name).filter(|known| known.scope == scope);
            let created_by = known.map_or_else(|| creators.get(name).cloned(), |it| it.created_by.clone());
            (name.clone(), VolumeCopy { scope, stamp, created_by })
        })
        .collect();
    // A full list may have been truncated, so keep pinned volumes that sort after its last name.
    let is_full = is_full(volumes.iter().map(|(name, it)| size(name, it.stamp.is_some())));
    let may_exist = |name: &str| {
        is_full
            && volumes.last_key_value().is_some_and(|(last, _)| name > last.as_str())
            && state.volume(name).is_some_and(|volume| volume.pins.values().any(|pin| pin.node == node))
    };
    let gone = state.volumes_of_node(node).filter(|name| !volumes.contains_key(*name) && !may_exist(name));
    let removed: Vec<String> = gone.map(str::to_owned).collect();
    let sizes = added.iter().map(|(name, it)| size(name, it.stamp.is_some()));
    let bytes = sizes.chain(removed.iter().map(|name| size(name, false))).sum();
    (bytes > 0 || !state.has_reported_volumes(node))
        .then_some((Write::NodeVolumes { node, added, removed }, bytes))
}
