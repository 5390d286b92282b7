//! Applies changes of the replicas and backups of volumes.

use std::sync::Arc;

use shoal_model::{NodeId, ObjectId, Timestamp, VolumeClaim, VolumeStamp};

use super::{ApplyError, Applying};
use crate::protection::{
    Drills, Lineage, Offsite, ProtectionChange, ProtectionWrite, RecoveryPoint, Takeover, TakeoverData,
    VolumeProtection, Work, WorkChange, WorkStatus,
};
use crate::store::EventKind;
use crate::tables::restores::{Restore, RestoreWrite};

const CONFLICT: ApplyError = ApplyError::OutOfSequence(ObjectId::Cluster);

impl Applying<'_> {
    pub(super) fn protection(&mut self, write: ProtectionWrite) -> Result<(), ApplyError> {
        match write {
            ProtectionWrite::Volume(name, change) => return self.volume_protection(&name, change),
            ProtectionWrite::Work(work, change) => self.work(&work, change),
            ProtectionWrite::Restore(write) => return self.change_restores(write),
            ProtectionWrite::SetDestination { destination, key, verify_interval } => {
                let old = self.state.protection.offsite.as_deref();
                let old = old.filter(|old| old.destination.url == destination.url).cloned();
                let old = old.unwrap_or_else(|| {
                    self.forget_backups();
                    Offsite::default()
                });

                let offsite = Offsite { destination, key, verify_interval, changed_at: self.at, ..old };
                self.state.protection.offsite = Some(Arc::new(offsite));
                self.work(&Work::Upload, WorkChange::Requested);
            }
            ProtectionWrite::RemoveDestination => {
                self.state.protection.offsite = None;
                self.forget_backups();
            }
            ProtectionWrite::KeyAdded(key) => {
                Arc::make_mut(self.state.protection.offsite.as_mut().ok_or(CONFLICT)?).key = key;
            }
            ProtectionWrite::ReadOnly(is_read_only) => self.set_read_only(is_read_only),
            ProtectionWrite::Forked => {
                self.state.protection.forked_at = Some(self.at);
                self.state.protection.disown_uploads(self.at);
                self.set_read_only(true);
            }
        }
        Ok(())
    }

    fn change_restores(&mut self, write: RestoreWrite) -> Result<(), ApplyError> {
        let protection = &mut self.state.protection;

        match write {
            RestoreWrite::Start(mut restore) => {
                let is_taken = protection.restores.contains_key(&restore.id)
                    || restore.volumes.keys().any(|volume| protection.restore_of(volume).is_some());
                if is_taken || protection.unfinished_restores().count() >= Restore::COUNT_MAX {
                    return Err(CONFLICT);
                }

                let finished = protection.restores.values().filter(|it| it.result.is_some());
                let mut finished: Vec<_> = finished.map(|it| (it.status.requested_at, it.id)).collect();
                finished.sort_unstable();
                for (_, id) in finished.iter().rev().skip(Restore::COUNT_MAX) {
                    protection.restores.remove(id);
                }

                restore.status.requested_at = Some(self.at);
                protection.restores.insert(restore.id, Arc::from(restore));
            }
            RestoreWrite::End(id, result) => {
                let restore = protection.restores.get_mut(&id).filter(|it| it.result.is_none());
                Arc::make_mut(restore.ok_or(CONFLICT)?).result = Some(result);
            }
        }
        Ok(())
    }

    fn set_read_only(&mut self, is_read_only: bool) {
        if let Some(offsite) = &mut self.state.protection.offsite {
            Arc::make_mut(offsite).is_read_only = is_read_only;
        }
    }

    /// Changes the record of a volume. It is kept for as long as the volume or a replica exists.
    pub(super) fn change_protection(&mut self, name: &str, change: impl FnOnce(&mut VolumeProtection)) {
        let mut shared = self.state.protection.volumes.remove(name).unwrap_or_default();
        let record = Arc::make_mut(&mut shared);
        change(record);

        let is_needed = self.state.volumes.contains_key(name) || !record.replicas.is_empty();
        if is_needed && *record != VolumeProtection::default() {
            self.state.protection.volumes.insert(name.to_owned(), shared);
        }
    }

    fn change_all_protection(&mut self, change: impl Fn(&mut VolumeProtection)) {
        let names: Vec<String> = self.state.protection.volumes.keys().cloned().collect();
        for name in &names {
            self.change_protection(name, &change);
        }
    }

    fn forget_backups(&mut self) {
        self.change_all_protection(|record| {
            record.backups = WorkStatus::default();
            record.last_snapshot = None;
            record.drills = Drills::default();
        });
    }

    pub(super) fn forget_replicas_of(&mut self, node: NodeId) {
        self.change_all_protection(|record| {
            record.replicas.remove(&node);
            record.superseded.remove(&node);
            record.takeover.take_if(|(takeover, _)| takeover.node == node);
        });
    }

    /// Records that the generation of `new` has all the data of `old`.
    pub(super) fn continue_lineage(&mut self, name: &str, old: VolumeStamp, new: VolumeStamp) {
        self.change_protection(name, |record| {
            if let Some(lineage) = record.lineage.as_mut().filter(|it| it.contains(old)) {
                lineage.last = lineage.last.max(new.generation);
            }
        });
    }

    fn volume_protection(&mut self, name: &str, change: ProtectionChange) -> Result<(), ApplyError> {
        let at = self.at;
        match change {
            ProtectionChange::Measured(bytes) => self.change_protection(name, |it| it.bytes = bytes),
            ProtectionChange::ResetReplica(node) => {
                self.state.node(node).ok_or(ApplyError::NotFound(ObjectId::Node(node)))?;
                self.change_protection(name, |record| {
                    let replica = record.replicas.entry(node).or_default();
                    replica.point = None;
                    replica.missing_point = None;
                    replica.updates = WorkStatus { requested_at: Some(at), ..WorkStatus::default() };
                });
            }
            ProtectionChange::RemoveReplica(node) => {
                self.change_protection(name, |record| _ = record.replicas.remove(&node));
            }
            ProtectionChange::Replicated { source, target, point } => {
                return self.replicated(name, source, target, point);
            }
            ProtectionChange::BackedUp(snapshot) => {
                self.change_protection(name, |record| record.last_snapshot = Some(snapshot));
            }
            ProtectionChange::TakeOver { takeover, continues } => {
                return self.take_over(name, takeover, continues);
            }
            ProtectionChange::TakenOver(stamp) => {
                self.change_protection(name, |it| _ = it.takeover.take_if(|(own, _)| own.stamp == stamp));
                // Emit an event so that the scheduler re-evaluates pending tasks.
                self.event(ObjectId::Cluster, EventKind::StatusChanged);
            }
            ProtectionChange::Checked { node, is_found } => self.change_protection(name, |record| {
                let Some(replica) = record.replicas.get_mut(&node) else { return };
                let point = replica.point.or(replica.missing_point);
                replica.point = point.filter(|_| is_found);
                replica.missing_point = point.filter(|_| !is_found);
                replica.updates.succeeded_at = replica.point.map(|point| point.at);
            }),
            ProtectionChange::DrillRequested(request) => self.change_protection(name, |record| {
                record.drills.request = Some(request);
                record.drills.status.copied_bytes = 0;
                update(&mut record.drills.status, &WorkChange::Requested, at);
            }),
            ProtectionChange::Drilled(result) => self.change_protection(name, |record| {
                let Drills { status, request, last } = &mut record.drills;
                update(status, &WorkChange::Succeeded { at, request: result.requested_at }, at);
                request.take_if(|_| status.requested_at.is_none());
                *last = Some(result);
            }),
            ProtectionChange::Superseded(node) => {
                self.change_protection(name, |record| _ = record.superseded.remove(&node));
            }
        }
        Ok(())
    }

    fn replicated(
        &mut self,
        name: &str,
        source: NodeId,
        target: NodeId,
        point: RecoveryPoint,
    ) -> Result<(), ApplyError> {
        let volume = self.state.volume(name).filter(|it| it.pins.values().any(|pin| pin.node == source));
        let current =
            volume.filter(|it| it.fault_on(source).is_none()).and_then(|it| it.found_on(source).stamp());
        let is_current =
            current.is_some_and(|it| (it.id, it.generation) == (point.stamp.id, point.stamp.generation));
        if !is_current || self.state.protection.replica(name, target).is_none() {
            return Err(CONFLICT);
        }

        self.change_protection(name, |record| {
            record.lineage = Some(record.lineage_of(point.stamp));
            record.bytes = point.bytes;

            let replica = record.replicas.entry(target).or_default();
            replica.point = Some(point);
            replica.missing_point = None;
            replica.updates = WorkStatus { succeeded_at: Some(point.at), ..WorkStatus::default() };
        });
        Ok(())
    }

    fn take_over(&mut self, name: &str, takeover: Takeover, continues: bool) -> Result<(), ApplyError> {
        let Takeover { node, stamp, .. } = takeover;
        let pins = self.state.volume(name).map(|volume| volume.pins.clone()).unwrap_or_default();
        let is_newer = |old: VolumeStamp| old.id == stamp.id && old.generation < stamp.generation;
        let is_moving =
            self.state.volume_moves().any(|it| it.phase.is_undecided() && it.volumes.contains(name));
        if pins.is_empty() || is_moving || !pins.values().all(|pin| pin.claim.stamp.is_none_or(is_newer)) {
            return Err(CONFLICT);
        }

        // Once a takeover has ended, tasks may have written to its data.
        let returns_to = takeover.reverts.as_ref().and(takeover.previous);
        if returns_to.is_some()
            && self.state.protection.takeover(name).and_then(|it| it.previous) != returns_to
        {
            return Err(CONFLICT);
        }

        // The client of a restore knows the time of its backup, and reports it.
        let replica = self.state.protection.replica(name, node).and_then(|replica| replica.point);
        if let (TakeoverData::Replica(_), Some(point)) = (&takeover.data, replica) {
            self.record_restore(name, point.at);
        }

        let claim = VolumeClaim { stamp: Some(stamp), origin: None };
        for service in pins.keys() {
            self.set_pin(name, service, Some((node, claim)), false)?;
        }

        let sources = pins.values().map(|pin| pin.node).filter(|it| self.state.nodes.contains_key(it));
        let superseded: Vec<_> = sources.map(|source| (source, takeover.replaced_name.clone())).collect();
        let status = WorkStatus { requested_at: Some(self.at), ..WorkStatus::default() };
        self.change_protection(name, |record| {
            let first = record.lineage.filter(|_| continues).map_or(stamp.generation, |it| it.first);
            let first = returns_to.map_or(first, |previous| previous.first_generation);
            record.reverted.clone_from(&takeover.reverts);
            record.lineage = Some(Lineage { id: stamp.id, first, last: stamp.generation });
            record.superseded.extend(superseded);
            record.superseded.remove(&node);
            record.takeover = Some((takeover, status));
        });
        Ok(())
    }

    fn work(&mut self, work: &Work, change: WorkChange) {
        let at = self.at;
        let apply = |status: Option<&mut WorkStatus>| {
            if let Some(status) = status {
                update(status, &change, at);
            }
        };

        let offsite = self.state.protection.offsite.as_mut();
        match work {
            Work::Upload => apply(offsite.map(|it| &mut Arc::make_mut(it).uploads)),
            Work::Verification => apply(offsite.map(|it| &mut Arc::make_mut(it).verification)),
            Work::Retention => apply(offsite.map(|it| &mut Arc::make_mut(it).retention)),
            Work::Backup(name) => self.change_protection(name, |it| apply(Some(&mut it.backups))),
            Work::Drill(name) => self.change_protection(name, |it| apply(Some(&mut it.drills.status))),
            Work::KeptPoint(name) => self.change_protection(name, |it| apply(Some(&mut it.kept_point))),
            Work::Restore(id) => {
                if let Some(restore) = self.state.protection.restores.get_mut(id).map(Arc::make_mut) {
                    restore.failed_attempts += u32::from(matches!(change, WorkChange::Failed(_)));
                    apply(Some(&mut restore.status));
                }
            }
            Work::Takeover(name) => {
                self.change_protection(name, |it| apply(it.takeover.as_mut().map(|(_, status)| status)));
            }
            Work::Replica(name, node) => {
                self.change_protection(name, |it| apply(it.replicas.get_mut(node).map(|it| &mut it.updates)));
            }
            Work::Images(name, node) => {
                self.change_protection(name, |it| apply(it.replicas.get_mut(node).map(|it| &mut it.images)));
            }
        }
    }
}

fn update(status: &mut WorkStatus, change: &WorkChange, now: Timestamp) {
    match change {
        WorkChange::Requested => {
            status.requested_at = Some(now);
            status.failure = None;
        }
        WorkChange::Copied(bytes) => status.copied_bytes = *bytes,
        WorkChange::Waits(wait) => status.waits_for = *wait,
        WorkChange::Failed(failure) => {
            status.failure = Some(failure.clone());
            status.copied_bytes = 0;
            status.waits_for = None;
        }
        WorkChange::Succeeded { at, request } => {
            let requested_at = status.requested_at.filter(|_| status.requested_at != *request);
            *status = WorkStatus { requested_at, succeeded_at: Some(*at), ..WorkStatus::default() };
        }
    }
}
