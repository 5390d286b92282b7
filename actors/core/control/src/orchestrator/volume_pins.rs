//! Pins volumes to nodes for tasks that were placed without a pin. That happens before a cluster
//! upgrade, or while a service has several replicas. See [`shoal_state::storage`] for pins.

use std::collections::BTreeMap;

use shoal_model::labels::has_one_writer;
use shoal_model::{MountKind, Service, Slot, Task, VolumeScope};
use shoal_state::storage::{pin_change, pinned_volumes};
use shoal_state::store::Write;

use super::pass::ReconcilePass;
use super::reason::StopReason;
use super::slot::SlotTasks;

/// Pins each volume to the node on which the service uses it, if there is exactly one. An existing
/// pin is never moved: a task on another node is shut down so that it is replaced on the pinned
/// node.
pub(super) fn adopt(pass: &mut ReconcilePass<'_>, service: &Service, slots: &BTreeMap<Slot, SlotTasks<'_>>) {
    let state = pass.state;
    let mut volumes = service.spec.task.container.mounts.iter().filter(|it| it.kind != MountKind::Tmpfs);
    let may_own = volumes.any(|mount| has_one_writer(&service.spec.mode) || mount.source.contains("{{"));
    if !may_own {
        return;
    }
    let mut users: BTreeMap<String, Vec<&Task>> = BTreeMap::new();
    for task in slots.values().flat_map(SlotTasks::holders).filter(|task| task.may_have_run()) {
        for volume in pinned_volumes(state, service, task) {
            users.entry(volume).or_default().push(task);
        }
    }
    for (volume, tasks) in users {
        let Some(task) = tasks.iter().max_by_key(|task| task.is_live()) else { continue };
        let Some(node) = task.node_id.filter(|node| state.node(*node).is_some()) else { continue };
        let copy = state.volume(&volume).and_then(|volume| volume.copies.get(&node));
        let is_shared = copy.is_some_and(|copy| copy.scope == VolumeScope::Shared);
        if is_shared || tasks.iter().any(|other| other.node_id != task.node_id) {
            continue;
        }
        match state.volume_pin(&volume, service.workload_name()) {
            None => {
                let change = pin_change(state, service.workload_name(), &volume, node);
                pass.write_task(task, vec![Write::VolumePin(Box::new(change))]);
            }
            Some(pin) if pin.node != node && task.is_live() => {
                pass.shut_down(task, &StopReason::VolumeOnOtherNode(volume));
            }
            Some(_) => {}
        }
    }
}
