//! Which nodes a global service runs on: every one that is ready, active and meets its placement.

use std::collections::BTreeMap;

use super::reason::{NodeReason, StopReason};
use crate::model::{Availability, Node, NodeState, Service, Slot};
use crate::store::State;

use super::node_impact::unmet_placement;
use super::reconcile::DesiredSlot;
use super::slot::SlotTasks;

/// What shall become of the slots, and those to be filled anew.
pub(super) fn divide(
    state: &State,
    service: &Service,
    slots: &BTreeMap<Slot, SlotTasks<'_>>,
) -> (BTreeMap<Slot, DesiredSlot>, Vec<Slot>) {
    let mut desired = BTreeMap::new();
    let mut fill = Vec::new();
    for slot in slots.keys() {
        let slot_state = match slot {
            // The service was a replicated one: its mode cannot change, but its tasks would be strays.
            Slot::Replica(_) => DesiredSlot::Remove,
            Slot::Node(id) => match state.node(*id) {
                None => DesiredSlot::Remove,
                Some(node) => match unwanted(service, node) {
                    Some(why) => DesiredSlot::Stop(why),
                    None if node.status.state == NodeState::Down => DesiredSlot::Suspend,
                    None => DesiredSlot::Keep,
                },
            },
        };
        desired.insert(*slot, slot_state);
    }
    for node in state.nodes().filter(|node| node.is_schedulable()) {
        let slot = Slot::Node(node.id);
        if !slots.get(&slot).is_some_and(SlotTasks::is_held) && unwanted(service, node).is_none() {
            fill.push(slot);
        }
    }
    (desired, fill)
}

/// Why the node shall not have a task of the service, if so. A paused or unreachable node keeps the one it has.
pub(super) fn unwanted(service: &Service, node: &Node) -> Option<StopReason> {
    let because = |reason| StopReason::Node(node.name().to_owned(), reason);
    if node.spec.availability == Availability::Drain {
        return Some(because(NodeReason::Drained));
    }
    unmet_placement(node, &service.spec.task.placement).map(|unmet| because(NodeReason::Unmet(unmet)))
}
