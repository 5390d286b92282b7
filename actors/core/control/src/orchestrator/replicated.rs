//! Slots of a replicated service.
//!
//! Scaling up first reuses slots whose at-most-one task may still be running, then takes the lowest
//! free numbers.
//!
//! Scaling down first removes slots that are not running or whose node is lost, then those on the
//! nodes with the most replicas. Volumes override this order: a service with per-slot volumes keeps
//! its lowest slots, and one with a pinned volume removes a slot on that volume's node last.

use std::collections::{BTreeMap, BTreeSet};

use shoal_model::{NodeId, Service, Slot};
use shoal_state::storage::storage_of_slot;
use shoal_state::store::State;

use super::node_loss::is_lost;
use super::pass::CREATED_PER_PASS;
use super::slot::{DesiredSlot, SlotTasks};

/// Returns the desired state of each existing slot, and the slots that need a new task.
pub(super) fn partition_slots(
    state: &State,
    service: &Service,
    replicas: u64,
    slots: &BTreeMap<Slot, SlotTasks<'_>>,
) -> (BTreeMap<Slot, DesiredSlot>, Vec<Slot>) {
    let held: Vec<&SlotTasks<'_>> = slots.values().filter(|slot| slot.is_held()).collect();
    let replicas = usize::try_from(replicas).unwrap_or(usize::MAX);
    let mut desired: BTreeMap<Slot, DesiredSlot> =
        slots.keys().map(|slot| (*slot, DesiredSlot::Remove)).collect();
    let mut fill = Vec::new();
    if held.len() >= replicas {
        for slot in slots_by_keep_priority(state, service, &held).into_iter().take(replicas) {
            desired.insert(slot, DesiredSlot::Keep);
        }
    } else {
        desired.extend(held.iter().map(|slot| (slot.slot, DesiredSlot::Keep)));
        // Reuse slots whose at-most-one task may still be running first. A new task waits only for
        // earlier tasks of its own slot, so in another slot it could overlap with that task.
        let is_leased = |slot: &&SlotTasks<'_>| {
            slot.tasks.iter().any(|task| task.occupies_node() && task.spec.lease.is_some())
        };
        let leased: BTreeSet<Slot> = slots.values().filter(is_leased).map(|slot| slot.slot).collect();
        let others = (1..).map(Slot::Replica).filter(|slot| !leased.contains(slot));
        let free = (leased.iter().copied().chain(others))
            .filter(|slot| desired.get(slot) != Some(&DesiredSlot::Keep))
            // The replica count may be huge, so list only as many slots as one pass can fill.
            .take((replicas - held.len()).min(CREATED_PER_PASS));
        fill.extend(free);
        for slot in &fill {
            if slots.contains_key(slot) {
                desired.insert(*slot, DesiredSlot::Keep);
            }
        }
    }
    (desired, fill)
}

/// Returns the slots in order of preference for keeping them when scaling down.
fn slots_by_keep_priority(state: &State, service: &Service, held: &[&SlotTasks<'_>]) -> Vec<Slot> {
    let volumes = storage_of_slot(state, service, Slot::Replica(1)).volumes;
    if volumes.iter().any(|volume| volume.is_per_slot) {
        // Applications expect the volumes of the lowest slots to remain in use.
        return held.iter().map(|slot| slot.slot).collect();
    }
    let home = volumes.iter().find_map(|volume| state.volume_pin(&volume.name, &service.spec.name));
    let is_down = |id: NodeId| state.node(id).is_none_or(|node| is_lost(node));
    let mut slots: Vec<(bool, Slot, Option<NodeId>)> = held
        .iter()
        .map(|slot| {
            let node = slot.holders().find_map(|task| task.node_id);
            (!slot.is_running() || node.is_some_and(is_down), slot.slot, node)
        })
        .collect();
    slots.sort();
    let mut copies: BTreeMap<Option<NodeId>, u64> = BTreeMap::new();
    let mut ranked: Vec<(bool, bool, u64, Slot)> = slots
        .into_iter()
        .map(|(waits, slot, node)| {
            let copy = copies.entry(node).or_default();
            *copy += 1;
            let has_original_data = *copy == 1 && home.is_some_and(|pin| Some(pin.node) == node);
            (!has_original_data, waits, *copy, slot)
        })
        .collect();
    ranked.sort();
    ranked.into_iter().map(|(.., slot)| slot).collect()
}
