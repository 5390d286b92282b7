//! The job that tests a backup. It only reads from the destination.

use std::time::Duration;

use shoal_control::volume_protection::{
    Pool, Snapshot, Volumes, Wanted, plan_check, scratch_names, select_backup,
};
use shoal_model::{DrillId, NodeId, sanitize_text};
use shoal_state::protection::{
    DrillError, DrillResult, Drills, Failure, ProtectionChange, drill_checks, drills_of,
};
use shoal_state::storage::{DrillCheck, VolumeError};
use shoal_wire::v1::{VolumeCall, VolumeOutcome};
use tokio::time::timeout;

use super::jobs::{Attempt, JobResult, changed, group_of};
use crate::volumes::unavailable;

/// Time for fetching the image of one check, and for starting and removing its container.
const SETUP_TIMEOUT: Duration = Duration::from_secs(1800);

impl Attempt<'_> {
    pub(super) async fn drill(&self, volumes: &Volumes, node: Option<NodeId>) -> JobResult {
        let volume = volumes.first().ok_or_else(changed)?;
        let node = node.ok_or_else(|| unavailable(DrillError::NoNode(volume.clone())))?;
        let _slot = self.slot(Pool::Drills(node), volume).await?;

        let inventory = self.offsite()?.repository()?.inventory().await?;
        let state = self.state();
        let wanted = Wanted { volume, id: None, whole_group: true };
        let snapshots = select_backup(&inventory, &state, wanted, self.now()).map_err(unavailable)?;
        let drills = drills_of(&state, &group_of(&state, volumes)?);
        drop(state);

        let drill = DrillId::from_u128(self.protector.caller.random());
        let checks = self.plan_checks(volumes, node, drill, &drills, &snapshots)?;
        self.offsite()?.import_scratch(&snapshots, node, drill, &self.bytes).await?;
        let failure = self.run_checks(node, drill, checks).await?;

        let record = |snapshot: Snapshot| {
            let result = DrillResult {
                requested_at: drills.status.requested_at,
                backup: snapshot.id,
                backup_at: snapshot.at,
                failure: failure.clone(),
            };
            Some(ProtectionChange::Drilled(result).of(volumes.get(&snapshot.volume?)?))
        };
        Ok(snapshots.into_iter().filter_map(record).collect())
    }

    fn plan_checks(
        &self,
        volumes: &Volumes,
        node: NodeId,
        drill: DrillId,
        drills: &Drills,
        snapshots: &[Snapshot],
    ) -> Result<Vec<DrillCheck>, VolumeError> {
        let scratch = scratch_names(snapshots, drill, node);

        let state = self.state();
        let group = group_of(&state, volumes)?;
        let node = state.node(node).ok_or_else(changed)?;
        let checks = drill_checks(&group, drills.request.as_ref());
        if checks.is_empty() {
            return Err(unavailable(DrillError::NoCommand(group.name())));
        }
        checks
            .into_iter()
            .map(|check| plan_check(&state, &group, node, &scratch, check).map_err(unavailable))
            .collect()
    }

    /// Returns why a check has failed, or `None` if all have passed.
    async fn run_checks(
        &self,
        node: NodeId,
        id: DrillId,
        checks: Vec<DrillCheck>,
    ) -> Result<Option<Failure>, VolumeError> {
        let limit = checks.iter().map(|check| check.timeout + SETUP_TIMEOUT).sum();
        let outcome = timeout(limit, self.call(node, VolumeCall::Drill { id, checks })).await;

        match outcome.map_err(|_| unavailable("the node did not finish the drill in time"))?? {
            VolumeOutcome::Done => Ok(None),
            VolumeOutcome::CheckFailed(cause) => {
                Ok(Some(Failure { message: sanitize_text(&cause), is_disk_fault: false }))
            }
            _ => Err(VolumeError::Invalid("the node sent an invalid result of a drill".into())),
        }
    }
}
