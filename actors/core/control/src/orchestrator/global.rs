//! Slots of a global service: one on every node that is ready, active and meets the placement
//! rules.

use std::collections::BTreeMap;

use shoal_model::{Availability, Node, NodeState, Service, Slot};
use shoal_state::store::State;
use shoal_state::tenancy::implied_constraints;

use super::placement::unmet_placement;
use super::reason::{NodeReason, StopReason, Unmet};
use super::slot::{DesiredSlot, SlotTasks};

/// Returns the desired state of each existing slot, and the slots that need a new task.
pub(super) fn partition_slots(
    state: &State,
    service: &Service,
    slots: &BTreeMap<Slot, SlotTasks<'_>>,
) -> (BTreeMap<Slot, DesiredSlot>, Vec<Slot>) {
    let mut desired = BTreeMap::new();
    let mut fill = Vec::new();
    for slot in slots.keys() {
        let slot_state = match slot {
            // A global service should have no replica slots, because its mode cannot change.
            Slot::Replica(_) => DesiredSlot::Remove,
            Slot::Node(id) => match state.node(*id) {
                None => DesiredSlot::Remove,
                Some(node) => match exclusion_reason(state, service, node) {
                    Some(why) => DesiredSlot::Stop(why),
                    None if node.status.state == NodeState::Down => DesiredSlot::Suspend,
                    None => DesiredSlot::Keep,
                },
            },
        };
        desired.insert(*slot, slot_state);
    }
    for node in state.nodes().filter(|node| node.accepts_tied_tasks()) {
        let slot = Slot::Node(node.id);
        if !slots.get(&slot).is_some_and(SlotTasks::is_held)
            && exclusion_reason(state, service, node).is_none()
        {
            fill.push(slot);
        }
    }
    (desired, fill)
}

/// Returns whether `node` is not drained, and meets the placement rules of the service.
pub(crate) fn is_eligible(state: &State, service: &Service, node: &Node) -> bool {
    exclusion_reason(state, service, node).is_none()
}

/// Returns the reason, if any, why `node` must not run a task of the service. A paused or
/// unreachable node keeps its task.
pub(super) fn exclusion_reason(state: &State, service: &Service, node: &Node) -> Option<StopReason> {
    let node_reason = |reason| StopReason::Node(node.name().to_owned(), reason);
    if node.spec.availability == Availability::Drain {
        return Some(node_reason(NodeReason::Drained));
    }

    let implied = || implied_constraints(state, service).into_iter().find(|it| !it.matches(node));
    let unmet =
        unmet_placement(node, &service.spec.task.placement).or_else(|| implied().map(Unmet::Constraint));
    unmet.map(|unmet| node_reason(NodeReason::Unmet(unmet)))
}
