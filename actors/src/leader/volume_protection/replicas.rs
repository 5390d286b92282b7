//! The jobs that nodes carry out on their volumes and replicas.

use std::collections::BTreeMap;

use shoal_control::volume_protection::{Pool, Volumes, outdated_points};
use shoal_model::NodeId;
use shoal_state::protection::{Group, ProtectionChange, RecoveryPoint, Work, WorkChange, volume_labels};
use shoal_state::storage::{CopyCause, Round, VolumeError, image_of};
use shoal_wire::v1::{VolumeCall, VolumeOutcome, VolumeTicket};

use super::jobs::{Attempt, JobResult, changed, first_of, group_of};

/// A measured size is recorded if it differs by more than this fraction.
const SIZE_PRECISION: u64 = 100;

impl Attempt<'_> {
    /// Runs a round.
    pub(super) async fn replicate(&self, volumes: &Volumes, target: NodeId) -> JobResult {
        let pool = Pool::of_round(&group_of(&self.state(), volumes)?, target);
        let _slot = self.slot(pool, first_of(volumes)).await?;

        let state = self.state();
        let group = group_of(&state, volumes)?;
        if Pool::of_round(&group, target) != pool {
            return Err(changed());
        }
        let source = group.source;
        let round = Round { commands: group.commands()?, ..group.round(target).ok_or_else(changed)? };
        drop(state);

        self.run_round(source, round).await
    }

    async fn run_round(&self, source: NodeId, round: Round) -> JobResult {
        let target = round.target;
        let started_at = self.now();
        let ticket = VolumeTicket(self.protector.caller.random());
        let addr = self.protector.caller.addr_of(source)?.to_string();

        self.call(source, VolumeCall::AllowRound { round: round.clone(), ticket }).await?;
        let received = Round { commands: Default::default(), ..round.clone() };
        let outcome =
            self.call(target, VolumeCall::ReceiveRound { round: received, source, addr, ticket }).await?;

        let mut writes = Vec::new();
        match outcome {
            VolumeOutcome::PointLost if round.volumes.iter().any(|volume| volume.has_point) => {
                for volume in &round.volumes {
                    writes.push(ProtectionChange::ResetReplica(target).of(&volume.name));
                }
            }
            VolumeOutcome::Points(points) if points.len() == round.volumes.len() => {
                // The time comes from the source's clock.
                let at = points.first().map_or(started_at, |point| point.at.min(self.now()).max(started_at));
                for (volume, point) in round.volumes.iter().zip(points) {
                    let point = RecoveryPoint { at, ..point };
                    writes.push(ProtectionChange::Replicated { source, target, point }.of(&volume.name));
                }
            }
            _ => return Err(VolumeError::Invalid("the node sent an invalid result of a round".into())),
        }
        Ok(writes)
    }

    /// Sets a copy of the replicas on `node` aside, and deletes the outdated ones.
    pub(super) async fn keep_point(&self, volumes: &Volumes, node: NodeId) -> JobResult {
        let state = self.state();
        let at = group_of(&state, volumes)?.current_point_on(node).ok_or_else(changed)?.at;
        let names: BTreeMap<_, _> =
            volumes.iter().map(|it| (it.clone(), CopyCause::ImageUpdate.name(it, at))).collect();

        let mut writes = Vec::new();
        let mut outdated = Vec::new();
        for (volume, name) in &names {
            let request = state.protection().of(volume).kept_point.requested_at;
            writes.push(Work::KeptPoint(volume.clone()).write(WorkChange::Succeeded { at, request }));
            outdated.extend(outdated_points(&state, volume, node, name));
        }
        drop(state);

        self.protector.caller.call_with_retries(node, VolumeCall::KeepReplicas(names)).await?;

        for volume in outdated {
            if let Err(error) = self.call(node, VolumeCall::Delete { volume, stamp: None }).await {
                tracing::info!(%error, "failed to delete an outdated recovery point");
            }
        }
        Ok(writes)
    }

    pub(super) async fn delete_copy(&self, volume: &str, node: NodeId) -> JobResult {
        self.call(node, VolumeCall::Delete { volume: volume.to_owned(), stamp: None }).await?;

        tracing::info!(volume, %node, "deleted a redundant copy to free disk space");
        Ok(Vec::new())
    }

    pub(super) async fn take_over(&self, volume: &str, node: NodeId) -> JobResult {
        let state = self.state();
        let takeover = state.protection().takeover(volume).ok_or_else(changed)?.clone();
        let labels = volume_labels(&state, volume);

        // A failure of this job reverts the takeover.
        let call = VolumeCall::TakeOver { volume: volume.to_owned(), takeover, labels };
        self.protector.caller.call_with_retries(node, call).await?;
        Ok(Vec::new())
    }

    pub(super) async fn fetch_images(&self, volumes: &Volumes, node: NodeId) -> JobResult {
        let _slot = self.slot(Pool::Images(node), first_of(volumes)).await?;
        let state = self.state();
        let group = group_of(&state, volumes)?;
        let images: Vec<_> =
            group.tasks_on(group.source).filter(|it| it.is_live()).map(|it| image_of(it)).collect();
        for image in images {
            self.call(node, image.into()).await?;
        }

        // The job is repeated, so only the end of a failure is recorded.
        let success = WorkChange::Succeeded { at: self.now(), request: None };
        let mut writes = Vec::new();
        for volume in volumes {
            let work = Work::Images(volume.clone(), node);
            if state.protection().status(&work).is_some_and(|status| status.failure.is_some()) {
                writes.push(work.write(success.clone()));
            }
        }
        Ok(writes)
    }

    pub(super) async fn supersede(&self, volume: &str, node: NodeId) -> JobResult {
        let state = self.state();
        let current = Group::of(&state, volume).and_then(|it| it.stamp_of(volume)).ok_or_else(changed)?;
        let new_name = state.protection().of(volume).superseded.get(&node).cloned().ok_or_else(changed)?;

        self.call(node, VolumeCall::Supersede { volume: volume.to_owned(), current, new_name }).await?;
        Ok(Vec::new())
    }

    pub(super) async fn remove_replica(&self, volume: &str, node: NodeId, keeps_data: bool) -> JobResult {
        self.call(node, VolumeCall::RemoveReplica { volume: volume.to_owned(), keeps_data }).await?;
        Ok(vec![ProtectionChange::RemoveReplica(node).of(volume)])
    }

    pub(super) async fn check_replica(&self, volume: &str, node: NodeId) -> JobResult {
        let _slot = self.slot(Pool::ReplicaChecks(node), volume).await?;
        let replica = self.state().protection().replica(volume, node).cloned().ok_or_else(changed)?;
        let outcome = self.call(node, VolumeCall::CheckReplica { volume: volume.to_owned() }).await?;

        let is_found = matches!(outcome, VolumeOutcome::Done);
        let outdated = if is_found { replica.missing_point } else { replica.point };
        if outdated.is_none() {
            return Ok(Vec::new());
        }
        Ok(vec![ProtectionChange::Checked { node, is_found }.of(volume)])
    }

    pub(super) async fn measure(&self, volume: &str, node: NodeId) -> JobResult {
        let _slot = self.slot(Pool::Measurements(node), volume).await?;
        let known = self.state().protection().of(volume).bytes;
        match self.call(node, VolumeCall::Measure { volume: volume.to_owned() }).await? {
            VolumeOutcome::Size(bytes) if bytes.abs_diff(known) > known / SIZE_PRECISION => {
                Ok(vec![ProtectionChange::Measured(bytes).of(volume)])
            }
            _ => Ok(Vec::new()),
        }
    }
}
