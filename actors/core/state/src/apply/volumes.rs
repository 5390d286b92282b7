//! Applies volume reports and pin changes.

use std::sync::Arc;

use shoal_model::{
    FoundCopy, NodeId, ObjectId, PinCause, PinChange, Task, Timestamp, Volume, VolumeClaim, VolumeCopy,
    VolumePin,
};

use super::{ApplyError, Applying};
use crate::protection::WorkStatus;
use crate::storage::{chosen_claim, is_being_renamed, lost_writes, set_claims, takeover};
use crate::store::EventKind;

/// Number of pins per volume above which redundant pins are pruned. Pins of removed services are
/// normally kept so that a redeployed stack is placed as before. Above this limit, such a pin is
/// dropped if another pin names the same node.
const PINS_KEPT: usize = 16;

impl Applying<'_> {
    /// Changes a volume, and raises the claims of its pins to the versions that their nodes have.
    pub(super) fn change_volume(&mut self, name: &str, change: impl FnOnce(&mut Volume)) {
        let mut shared = self.state.volumes.remove(name).unwrap_or_default();
        let volume = Arc::make_mut(&mut shared);
        change(volume);
        let found: Vec<_> = volume.pins.values().map(|pin| volume.found_on(pin.node)).collect();
        for (pin, found) in volume.pins.values_mut().zip(found) {
            pin.claim = pin.claim.observing(found);
            pin.is_provisional &= !volume.copies.contains_key(&pin.node);
        }
        if !volume.copies.is_empty() || !volume.pins.is_empty() {
            self.state.volumes.insert(name.to_owned(), shared);
        } else {
            self.change_protection(name, |record| record.backups = WorkStatus::default());
        }
    }

    pub(super) fn node_volumes(
        &mut self,
        node: NodeId,
        added: Vec<(String, VolumeCopy)>,
        removed: &[String],
    ) -> Result<(), ApplyError> {
        if !self.state.nodes.contains_key(&node) {
            return Err(ApplyError::NotFound(ObjectId::Node(node)));
        }
        // Nodes regularly report that a volume is still in use, which concerns nobody else.
        let is_still_in_use = |(name, copy): &(String, VolumeCopy)| {
            let known = self.state.volume(name).filter(|volume| volume.fault_on(node).is_none());
            let stamps = known.and_then(|volume| volume.found_on(node).stamp()).zip(copy.stamp);
            stamps.is_some_and(|(old, new)| {
                (old.id, old.generation) == (new.id, new.generation)
                    && old.sequence < new.sequence
                    && !new.is_sealed
            })
        };
        let is_routine =
            self.state.has_reported_volumes(node) && removed.is_empty() && added.iter().all(is_still_in_use);
        if !self.state.has_reported_volumes(node) {
            self.change_recovery(|recovery| _ = recovery.unlisted.remove(&node));
        }
        let mut names = self.state.node_volumes.get(&node).cloned().unwrap_or_default();
        for name in removed {
            names.remove(name);
            // The pins stay, because the engine's disk may be only temporarily unmounted.
            self.change_volume(name, |volume| drop(volume.copies.remove(&node)));
        }
        for (name, copy) in added {
            self.change_volume(&name, |volume| drop(volume.copies.insert(node, copy)));
            names.insert(name);
        }
        self.state.node_volumes.insert(node, names);
        if !is_routine {
            self.event(ObjectId::Node(node), EventKind::StatusChanged);
        }
        Ok(())
    }

    pub(super) fn volume_pin(&mut self, change: PinChange) -> Result<(), ApplyError> {
        let PinChange { volume: name, service, from, to, cause } = change;
        let volume = self.state.volumes.get(&name).cloned().unwrap_or_default();
        let current = volume.pins.get(&service).map(|pin| pin.node);
        let claim = |node| match cause {
            PinCause::NewVolume | PinCause::Placement => volume.claim_on(node),
            PinCause::User { .. } => chosen_claim(&volume, &service, node),
            PinCause::Removal => takeover(&volume, &service, FoundCopy::Missing),
        };
        let target = to.map(|node| (node, claim(node)));
        if target == volume.pins.get(&service).map(|pin| (pin.node, pin.claim)) {
            return Ok(());
        }
        let is_unsafe = |node| {
            is_being_renamed(self.state, &name, node)
                || cause == PinCause::User { is_forced: false }
                    && lost_writes(self.state, &name, &service, node).is_some()
        };
        if to.is_some_and(is_unsafe) || current != from && current != to {
            return Err(ApplyError::OutOfSequence(ObjectId::Cluster));
        }
        if let (Some(node), PinCause::User { is_forced: true } | PinCause::Removal) = (to, cause) {
            let stamp = volume.found_on(node).stamp().filter(|_| cause != PinCause::Removal);
            self.record_restore(&name, stamp.map_or_else(Timestamp::default, |it| it.used_at));
        }
        self.set_pin(&name, &service, target, cause == PinCause::NewVolume)
    }

    /// Sets or removes a pin. All pins to one node have the same claim.
    pub(super) fn set_pin(
        &mut self,
        name: &str,
        service: &str,
        to: Option<(NodeId, VolumeClaim)>,
        is_provisional: bool,
    ) -> Result<(), ApplyError> {
        let before = self.state.volume_pin(name, service).map(|pin| pin.node);
        match to {
            Some((node, claim)) => {
                let known = self.state.node(node).ok_or(ApplyError::NotFound(ObjectId::Node(node)))?;
                let implicit = self.state.volume_pin(name, service).and_then(|pin| pin.implicit.clone());
                let pin = VolumePin {
                    node,
                    hostname: known.hostname().to_owned(),
                    is_provisional,
                    claim,
                    implicit,
                };
                self.change_volume(name, |volume| {
                    volume.pins.values_mut().filter(|it| it.node == node).for_each(|it| it.claim = claim);
                    volume.pins.insert(service.to_owned(), pin);
                });
            }
            None => self.change_volume(name, |volume| drop(volume.pins.remove(service))),
        }
        // The pin decides which data is current, so a takeover that it no longer names must not
        // run.
        let chosen = to.map(|(node, claim)| (node, claim.stamp));
        if self.state.protection.takeover(name).is_some_and(|it| chosen != Some((it.node, Some(it.stamp)))) {
            self.change_protection(name, |record| record.takeover = None);
        }
        if let Some(node) = to.map(|(node, _)| node).or(before) {
            self.renew_claims(name, service, node);
        }
        self.protect_pins(name);
        // Emit an event so that the scheduler re-evaluates pending tasks.
        self.event(ObjectId::Cluster, EventKind::StatusChanged);
        Ok(())
    }

    /// Gives the current claims to the tasks that a changed pin concerns. They may be waiting for
    /// the data of an earlier claim, or have started before their service was pinned.
    pub(super) fn renew_claims(&mut self, volume: &str, service: &str, node: NodeId) {
        let concerned = self.state.tasks_of_node(node).filter(|task| {
            task.volumes.contains_key(volume) || task.volumes.is_empty() && *task.service_name == *service
        });
        for task in concerned.filter(|task| task.is_live()).cloned().collect::<Vec<_>>() {
            self.renew_claims_of(task);
        }
    }

    pub(super) fn renew_claims_of(&mut self, task: Arc<Task>) {
        let mut renewed = Task::clone(&task);
        set_claims(self.state, &mut renewed);
        if renewed.volumes != task.volumes {
            self.put_task(Arc::new(renewed), EventKind::SpecChanged);
        }
    }

    /// Removes the records of a removed node's volume copies. Its pins stay, so that tasks do not
    /// start elsewhere without their data.
    pub(super) fn forget_volumes_of(&mut self, node: NodeId) {
        for name in self.state.node_volumes.remove(&node).unwrap_or_default() {
            self.change_volume(&name, |volume| drop(volume.copies.remove(&node)));
        }
    }

    /// Drops a removed service's pins if they are redundant or their volume has never had data.
    pub(super) fn prune_pins_of(&mut self, service: &str) {
        let volumes = self.state.volumes.clone();
        for (name, volume) in &volumes {
            let Some(pin) = volume.pins.get(service) else { continue };
            let is_redundant = volume.pins.len() > PINS_KEPT
                && volume.pins.iter().any(|(other, it)| other != service && it.node == pin.node);
            let is_unused = pin.is_provisional
                && pin.claim.stamp.is_none()
                && !self.state.has_tasks_on(service, pin.node);
            if is_redundant || is_unused {
                self.change_volume(name, |volume| drop(volume.pins.remove(service)));
            }
        }
    }
}
