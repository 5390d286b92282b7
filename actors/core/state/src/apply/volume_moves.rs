//! Applies the transitions of volume moves.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_model::{MoveId, MovePhase, MoveWrite, NodeId, ObjectId, VolumeClaim, VolumeMove, VolumeStamp};

use super::{ApplyError, Applying};
use crate::storage::{MOVES_MAX, is_pinned_to, overlaps, pinned_services, tasks_on};
use crate::store::{EventKind, State};

const CONFLICT: ApplyError = ApplyError::OutOfSequence(ObjectId::Cluster);

impl Applying<'_> {
    pub(super) fn volume_move(&mut self, write: MoveWrite) -> Result<(), ApplyError> {
        match write {
            MoveWrite::Start(new) => self.start_move(new),
            MoveWrite::Advance { id, from, to, message } => self.advance_move(id, from, to, &message),
            MoveWrite::Copied { id, bytes } => {
                if let Some(moving) = self.state.volume_moves.get_mut(&id).map(Arc::make_mut) {
                    moving.copied_bytes = moving.copied_bytes.saturating_add(bytes);
                }
                Ok(())
            }
        }
    }

    fn start_move(&mut self, new: VolumeMove) -> Result<(), ApplyError> {
        let (mut finished, active): (Vec<_>, Vec<_>) =
            self.state.volume_moves().cloned().partition(|it| it.phase.is_finished());
        let is_taken =
            self.state.volume_moves.contains_key(&new.id) || active.iter().any(|it| overlaps(it, &new));
        if is_taken || active.len() >= MOVES_MAX {
            return Err(CONFLICT);
        }
        finished.sort_by_key(|it| std::cmp::Reverse(it.index));
        for old in finished.iter().skip(MOVES_MAX) {
            self.state.volume_moves.remove(&old.id);
        }
        let new = VolumeMove { phase: MovePhase::Copying, index: self.index, ..new };
        self.state.volume_moves.insert(new.id, Arc::new(new));
        Ok(())
    }

    fn advance_move(
        &mut self,
        id: MoveId,
        from: MovePhase,
        to: MovePhase,
        message: &str,
    ) -> Result<(), ApplyError> {
        let current = self.state.volume_move(id).filter(|it| it.phase == from && from.may_become(to));
        let mut moving = VolumeMove::clone(current.ok_or(CONFLICT)?);
        match to {
            MovePhase::Sealing if tasks_on(self.state, &moving, moving.source).next().is_some() => {
                return Err(CONFLICT);
            }
            MovePhase::Starting => {
                moving.source_stamps = source_stamps(self.state, &moving);
                self.repin(&moving, moving.target, VolumeClaim::after_move)?;
            }
            MovePhase::Aborting if from == MovePhase::Sealing && self.state.node(moving.source).is_some() => {
                self.repin(&moving, moving.source, VolumeClaim::after_failed_move)?;
            }
            MovePhase::Retiring if is_pinned_to(self.state, &moving, moving.source) => return Err(CONFLICT),
            MovePhase::Aborting
                if from == MovePhase::Starting && is_pinned_to(self.state, &moving, moving.target) =>
            {
                return Err(CONFLICT);
            }
            _ => {}
        }
        moving.phase = to;
        if !moving.message.is_empty() && !message.is_empty() {
            moving.message.push_str("; ");
        }
        moving.message.push_str(message);
        self.state.volume_moves.insert(id, Arc::new(moving));
        // Emit an event so that the scheduler re-evaluates pending tasks.
        self.event(ObjectId::Cluster, EventKind::StatusChanged);
        Ok(())
    }

    /// Gives the pins of the source to `node`, with a changed claim.
    fn repin(
        &mut self,
        moving: &VolumeMove,
        node: NodeId,
        claim: fn(VolumeClaim) -> VolumeClaim,
    ) -> Result<(), ApplyError> {
        for volume in &moving.volumes {
            let services: Vec<_> =
                pinned_services(self.state, volume, moving.source).map(str::to_owned).collect();
            let pin = services.first().and_then(|it| self.state.volume_pin(volume, it)).ok_or(CONFLICT)?;
            let (old, new) = (pin.claim, claim(pin.claim));
            if let Some((old, new)) = old.stamp.zip(new.stamp) {
                self.continue_lineage(volume, old, new);
            }
            let to = Some((node, new));
            services.iter().try_for_each(|service| self.set_pin(volume, service, to, false))?;
        }
        Ok(())
    }
}

/// Returns the stamps of the data that a move is about to hand over.
fn source_stamps(state: &State, moving: &VolumeMove) -> BTreeMap<String, VolumeStamp> {
    if state.needs() < VolumeMove::STAMPS_SINCE {
        return BTreeMap::new();
    }

    let stamp_of = |volume: &String| {
        let service = pinned_services(state, volume, moving.source).next()?;
        let claim = state.volume_pin(volume, service)?.claim;
        Some((volume.clone(), claim.stamp.filter(|_| claim.origin.is_none())?))
    };
    moving.volumes.iter().filter_map(stamp_of).collect()
}
