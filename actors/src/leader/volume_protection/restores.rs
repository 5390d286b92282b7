//! The job that restores the backup of a volume.

use shoal_control::volume_protection::{Swap, check_unchanged, fail_restore};
use shoal_model::{AuditRecord, ObjectId, RestoreId, VolumeId, sanitize_text};
use shoal_state::plan::Step;
use shoal_state::protection::{Restore, RestoreResult, RestoreWrite};
use shoal_state::storage::VolumeError;
use shoal_state::store::{Expect, Write};

use super::jobs::{Attempt, JobResult, changed};

/// Maximum number of attempts to commit a takeover, which can conflict with a concurrent placement.
const COMMIT_ATTEMPTS: usize = 3;

impl Attempt<'_> {
    /// Only a node or a destination that does not respond leaves the restore to another attempt.
    pub(super) async fn restore(&self, id: RestoreId) -> JobResult {
        let restore = self.state().protection().restores.get(&id).cloned().ok_or_else(changed)?;

        match Box::pin(self.complete(&restore)).await {
            Ok(()) => Ok(Vec::new()),
            Err(error @ VolumeError::Unavailable(_)) => Err(error),
            Err(error) => Ok(vec![fail_restore(id, sanitize_text(&error.to_string()))]),
        }
    }

    async fn complete(&self, restore: &Restore) -> Result<(), VolumeError> {
        let swap =
            Box::pin(self.offsite()?.download_restore(restore, &self.protector.clock, &self.bytes)).await?;

        for _ in 0..COMMIT_ATTEMPTS {
            let step = self.last_step(restore, swap.as_ref())?;
            if self.protector.commit(self.term.number, step).await {
                return Ok(());
            }
        }
        Err(changed())
    }

    /// The end of the restore is in the same command as its takeover, so a canceled one replaces nothing.
    fn last_step(&self, restore: &Restore, swap: Option<&Swap>) -> Result<Step, VolumeError> {
        let (state, now) = (self.state(), self.now());
        let mut step = Step::default();

        if let Some(swap) = swap {
            let new_id = VolumeId::from_u128(self.protector.caller.random());
            step = check_unchanged(&state, restore, &swap.volumes())
                .and_then(|()| swap.step(&state, new_id, now))
                .map_err(|error| VolumeError::Conflict(error.to_string()))?;
        }

        // A lost node that returns before the commit has newer data.
        if let Some(node) = restore.lost_node.and_then(|(id, _)| state.node(id)) {
            step.expects.push(Expect::Revision(ObjectId::Node(node.id), node.meta.revision));
        }

        let text = format!("restored a backup of volume {}", restore.request.volume);
        step.writes.push(RestoreWrite::End(restore.id, RestoreResult::Succeeded(now)).into());
        step.writes.push(Write::audit(ObjectId::Cluster, AuditRecord::by_cluster(text)));
        Ok(step)
    }
}
