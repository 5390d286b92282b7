//! Reconciles one service: determines its desired slots and the actions each slot needs.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_model::{Service, ServiceId, ServiceMode, Slot};
use shoal_state::storage::bond;

use super::pass::ReconcilePass;
use super::reason::StopReason;
use super::slot::{SlotTasks, slots_of};
use super::slot_actions::{remove_all, retain_slot, settle};
use super::{global, jobs, rebalance, replicated, rolling_update, rollout, task_reaper, volume_pins};

/// Reconciles one service, which may have been removed while its tasks remain.
pub(super) fn reconcile(pass: &mut ReconcilePass<'_>, id: ServiceId) {
    if pass.state.is_held(id) && pass.state.service(id).is_some() {
        return;
    }
    let slots = slots_of(pass.state, id);
    match pass.state.service(id) {
        None => slots.values().for_each(|slot| remove_all(pass, slot, &StopReason::ServiceRemoved)),
        Some(service) => {
            pass.relies_on(service);
            pass.bond = bond(pass.state, service).filter(|_| !service.spec.mode.is_job());
            pass.follows_stack = pass.bond.is_some();
            serve(pass, service, &slots);
            volume_pins::adopt(pass, service, &slots);
        }
    }
    task_reaper::reap(pass, pass.state.service(id).map(Arc::as_ref), &slots);
}

fn serve(pass: &mut ReconcilePass<'_>, service: &Service, slots: &BTreeMap<Slot, SlotTasks<'_>>) {
    let (desired, fill) = match service.spec.mode {
        ServiceMode::Replicated { replicas } => {
            replicated::partition_slots(pass.state, service, replicas, slots)
        }
        ServiceMode::Global => global::partition_slots(pass.state, service, slots),
        ServiceMode::ReplicatedJob { .. } | ServiceMode::GlobalJob => {
            return jobs::serve(pass, service, slots);
        }
    };
    if rollout::advance(pass, service, slots, &desired, &fill) {
        return;
    }
    let moving = rebalance::advance(pass, service, slots, &desired);
    let mut progress = Vec::new();
    for (key, slot_state) in &desired {
        let Some(slot) = slots.get(key) else { continue };
        if moving != Some(*key) && retain_slot(pass, slot, slot_state) {
            progress.extend(settle(pass, service, slot));
        }
    }
    rolling_update::advance(pass, service, &progress);
    for waiting in &progress {
        // An outdated task keeps running until the update, which may be paused, replaces it.
        if let Some(old) = waiting.outdated {
            pass.release(waiting.slot, old);
        }
    }
    for slot in fill {
        if !pass.may_create() {
            break;
        }
        pass.fill(service, slot, slots.get(&slot).map_or(&[], |slot| &slot.tasks));
    }
}
