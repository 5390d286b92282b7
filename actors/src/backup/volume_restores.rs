//! Brings the backups of volumes to a node, for a restore, a drill or a user's command.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use shoal_control::volume_protection::{
    BackupRun, RestorePart, RestorePlan, Snapshot, Swap, check_unchanged, plan_restore_preflight,
};
use shoal_model::{DrillId, NodeId};
use shoal_state::protection::Restore;
use shoal_state::storage::{CopyCause, DataWriter, ScratchVolume, VolumeError};
use shoal_wire::v1::{VolumeCall, VolumeOutcome};

use super::offsite::OffsiteBackups;
use crate::clock::Clock;

fn conflict(error: impl ToString) -> VolumeError {
    VolumeError::Conflict(error.to_string())
}

impl OffsiteBackups {
    /// Copies the data of a restore to new volumes, while the tasks run. Returns the swap that remains if it
    /// replaces volumes.
    pub(crate) async fn download_restore(
        &self,
        restore: &Restore,
        clock: &Clock,
        bytes: &Arc<AtomicU64>,
    ) -> Result<Option<Swap>, VolumeError> {
        let node = restore.request.node;
        let inventory = self.repository()?.inventory().await?;
        let plan = RestorePlan::new(&self.caller.raft.state(), &inventory, &restore.request, clock())
            .map_err(conflict)?;

        if restore.request.new_name.is_some() {
            for RestorePart { snapshot, volume } in plan.parts {
                self.restore_volume(&snapshot, node, volume, bytes).await?;
            }
            return Ok(None);
        }

        self.check_node(restore, &plan, clock).await?;

        let mut sources = BTreeMap::new();
        for RestorePart { snapshot, volume } in &plan.parts {
            let name = CopyCause::Restored.name(volume, clock());
            self.restore_volume(snapshot, node, name.clone(), bytes).await?;
            sources.insert(volume.clone(), name);
        }

        // The download can have taken hours.
        self.check_node(restore, &plan, clock).await?;
        Ok(Some(Swap { node, sources, data_at: plan.parts.first().map(|part| part.snapshot.at) }))
    }

    /// Checks everything that can be checked while the tasks still run.
    async fn check_node(
        &self,
        restore: &Restore,
        plan: &RestorePlan,
        clock: &Clock,
    ) -> Result<(), VolumeError> {
        let state = self.caller.raft.state();
        check_unchanged(&state, restore, &plan.volumes()).map_err(conflict)?;
        let checks = plan_restore_preflight(&state, plan.volumes(), restore.request.node, clock())
            .map_err(conflict)?;
        drop(state);

        self.caller.preflight(checks).await
    }

    /// Loads `snapshots` into the scratch volumes of a drill, which are numbered in the same order.
    pub(crate) async fn import_scratch(
        &self,
        snapshots: &[Snapshot],
        node: NodeId,
        drill: DrillId,
        bytes: &Arc<AtomicU64>,
    ) -> Result<(), VolumeError> {
        for (number, snapshot) in snapshots.iter().enumerate() {
            let call = VolumeCall::ImportScratch(ScratchVolume { drill, number });
            self.load_into(snapshot, None, node, call, bytes).await?;
        }
        Ok(())
    }

    /// Runs a command on scratch copies of backups, and returns its exit code. The node removes the copies
    /// by itself, even if this future is dropped.
    pub(crate) async fn run_on_backup(
        &self,
        BackupRun { node, snapshots, command }: BackupRun,
        bytes: &Arc<AtomicU64>,
        output: &mut dyn DataWriter,
    ) -> Result<i64, VolumeError> {
        self.import_scratch(&snapshots, node, command.id, bytes).await?;

        match self.caller.call_with_output(node, VolumeCall::RunInDrill(Box::new(command)), output).await? {
            VolumeOutcome::Exited(code) => Ok(code),
            _ => Err(VolumeError::Invalid("the node sent an invalid result of a command".into())),
        }
    }
}
