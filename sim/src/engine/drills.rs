//! Runs drills on the simulated engine. The command `false` fails, and any other passes.

use std::collections::BTreeSet;

use shoal_model::{BoxFuture, DrillId};
use shoal_state::storage::{DataReader, DrillCheck, DrillRunner, ScratchVolume, VolumeError, VolumeFuture};
use tokio::time::sleep;

use super::containers::Engine;
use super::volume_store::{PASS_TIME, read_archive};

impl DrillRunner for Engine {
    fn import_scratch<'a>(
        &'a self,
        volume: ScratchVolume,
        reader: &'a mut dyn DataReader,
    ) -> VolumeFuture<'a> {
        Box::pin(async move {
            self.begin_change().await?;
            self.volumes.store.lock().scratch.insert(volume, 0);

            let row = read_archive(reader).await?;

            let mut store = self.volumes.store.lock();
            if store.is_full {
                return Err(VolumeError::Disk("the disk is full".into()));
            }
            store.scratch.insert(volume, row);
            Ok(())
        })
    }

    fn run_check<'a>(
        &'a self,
        id: DrillId,
        check: &'a DrillCheck,
    ) -> BoxFuture<'a, Result<Option<String>, VolumeError>> {
        Box::pin(async move {
            let mut mounts = check.task.spec.container.mounts.iter();
            assert!(!mounts.any(|it| self.volumes.contains(&it.source)), "a drill mounts a real volume");

            self.begin_change().await?;
            let passes = check.command != "false";
            sleep(if passes { PASS_TIME } else { check.timeout }).await;

            let mut store = self.volumes.store.lock();
            let rows: Vec<u64> =
                store.scratch.iter().filter(|(it, _)| it.drill == id).map(|(_, row)| *row).collect();
            if rows.is_empty() {
                return Err(VolumeError::NotFound("the drill has no volumes".into()));
            }
            store.drilled_rows.extend(rows);
            Ok((!passes).then(|| "the command exited with code 1".to_owned()))
        })
    }

    fn drills(&self) -> BoxFuture<'_, Result<BTreeSet<DrillId>, VolumeError>> {
        Box::pin(async { Ok(self.volumes.store.lock().scratch.keys().map(|it| it.drill).collect()) })
    }

    fn remove_drill(&self, id: DrillId) -> VolumeFuture<'_> {
        Box::pin(async move {
            self.begin_change().await?;
            self.volumes.store.lock().scratch.retain(|it, _| it.drill != id);
            Ok(())
        })
    }
}
