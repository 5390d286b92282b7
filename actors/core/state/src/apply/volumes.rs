//! Applies volume reports and pin changes.

use std::sync::Arc;

use shoal_model::{NodeId, ObjectId, PinChange, Volume, VolumeCopy, VolumePin};

use super::{ApplyError, Applying};
use crate::storage::is_being_renamed;
use crate::store::EventKind;

/// Number of pins per volume above which redundant pins are pruned. Pins of removed services are
/// normally kept so that a redeployed stack is placed as before. Above this limit, such a pin is
/// dropped if another pin names the same node.
const PINS_KEPT: usize = 16;

impl Applying<'_> {
    fn change_volume(&mut self, name: &str, change: impl FnOnce(&mut Volume)) {
        let mut volume = self.state.volumes.remove(name).unwrap_or_default();
        change(Arc::make_mut(&mut volume));
        if !volume.copies.is_empty() || !volume.pins.is_empty() {
            self.state.volumes.insert(name.to_owned(), volume);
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
        let services = self.state.services_by_name.clone();
        let mut names = self.state.node_volumes.get(&node).cloned().unwrap_or_default();
        for name in removed {
            names.remove(name);
            self.change_volume(name, |volume| {
                volume.copies.remove(&node);
                // An existing service keeps its pin, because the engine's disk may be only
                // temporarily unmounted.
                volume.pins.retain(|service, pin| pin.node != node || services.contains_key(service));
                volume.pins.values_mut().filter(|pin| pin.node == node).for_each(|pin| pin.is_deleted = true);
            });
        }
        for (name, copy) in added {
            self.change_volume(&name, |volume| {
                volume.copies.insert(node, copy);
                let pins = volume.pins.values_mut().filter(|pin| pin.node == node);
                pins.for_each(|pin| (pin.is_provisional, pin.is_deleted) = (false, false));
            });
            names.insert(name);
        }
        self.state.node_volumes.insert(node, names);
        self.event(ObjectId::Node(node), EventKind::StatusChanged);
        Ok(())
    }

    pub(super) fn volume_pin(&mut self, change: PinChange) -> Result<(), ApplyError> {
        let PinChange { volume: name, service, from, to, is_new_volume } = change;
        let current = self.state.volume(&name).and_then(|volume| volume.pins.get(&service));
        let is_deleted = current.is_some_and(|pin| pin.is_deleted);
        let current = current.map(|pin| pin.node);
        if current == to && !is_deleted {
            return Ok(());
        }
        let is_outdated = to.is_some_and(|node| is_being_renamed(self.state, &name, node));
        if is_outdated || current != from && current != to {
            return Err(ApplyError::OutOfSequence(ObjectId::Cluster));
        }
        let target =
            to.map(|id| self.state.node(id).cloned().ok_or(ApplyError::NotFound(ObjectId::Node(id))));
        let target = target.transpose()?;
        self.change_volume(&name, |volume| match target {
            Some(node) => {
                let is_provisional = is_new_volume && !volume.copies.contains_key(&node.id);
                let pin = VolumePin {
                    node: node.id,
                    hostname: node.hostname().to_owned(),
                    is_provisional,
                    is_deleted: false,
                };
                volume.pins.insert(service, pin);
            }
            None => drop(volume.pins.remove(&service)),
        });
        self.protect_pins(&name);
        // Emit an event so that the scheduler re-evaluates pending tasks.
        self.event(ObjectId::Cluster, EventKind::StatusChanged);
        Ok(())
    }

    /// Removes the records of a removed node's volume copies. Its pins stay, so that tasks do not
    /// start elsewhere without their data.
    pub(super) fn forget_volumes_of(&mut self, node: NodeId) {
        for name in self.state.node_volumes.remove(&node).unwrap_or_default() {
            self.change_volume(&name, |volume| drop(volume.copies.remove(&node)));
        }
    }

    /// Drops a removed service's pins if they are redundant or their node does not have the
    /// volume's data.
    pub(super) fn prune_pins_of(&mut self, service: &str) {
        let volumes = self.state.volumes.clone();
        for (name, volume) in &volumes {
            let Some(pin) = volume.pins.get(service) else { continue };
            let is_redundant = volume.pins.len() > PINS_KEPT
                && volume.pins.iter().any(|(other, it)| other != service && it.node == pin.node);
            let is_deleted = !pin.is_provisional
                && self.state.has_reported_volumes(pin.node)
                && !volume.copies.contains_key(&pin.node);
            let is_unused = pin.is_provisional && !self.state.has_tasks_on(service, pin.node);
            if is_redundant || is_deleted || is_unused {
                self.change_volume(name, |volume| drop(volume.pins.remove(service)));
            }
        }
    }
}
