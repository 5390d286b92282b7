//! Runs a node's drills, and cleans up after them.
//!
//! A drill exists only while the leader makes calls for it. The node cleans up by itself, so neither
//! a new leader nor the state has to know of an interrupted drill.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_agent::task::Controller;
use shoal_model::DrillId;
use shoal_state::storage::{
    DataReader, DataWriter, DrillCheck, DrillCommand, DrillRunner, ScratchVolume, VolumeError,
};
use shoal_wire::v1::VolumeOutcome;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

/// Time without a call after which a drill is abandoned.
const IDLE_MAX: Duration = Duration::from_secs(10);
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) struct NodeDrills {
    controller: Arc<dyn Controller>,
    /// When the last call of each drill ended, or `None` during a call.
    idle_since: Mutex<BTreeMap<DrillId, Option<Instant>>>,
    call_ended: Notify,
}

/// Keeps a drill from being removed.
struct Call<'a> {
    drills: &'a NodeDrills,
    id: DrillId,
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.drills.idle_since.lock().insert(self.id, Some(Instant::now()));
        self.drills.call_ended.notify_one();
    }
}

/// After a failure, the next sweep removes the drill.
async fn remove(runner: &dyn DrillRunner, id: DrillId) {
    if let Err(error) = runner.remove_drill(id).await {
        tracing::warn!(%error, "failed to remove the data of a drill; retrying");
    }
}

impl NodeDrills {
    pub(crate) fn new(controller: Arc<dyn Controller>) -> Self {
        Self { controller, idle_since: Mutex::default(), call_ended: Notify::new() }
    }

    fn runner(&self) -> Result<&dyn DrillRunner, VolumeError> {
        self.controller
            .drill_runner()
            .ok_or_else(|| VolumeError::Conflict("the node's runtime has no volumes".into()))
    }

    fn begin_call(&self, id: DrillId) -> Call<'_> {
        self.idle_since.lock().insert(id, None);
        Call { drills: self, id }
    }

    pub(super) async fn import(
        &self,
        volume: ScratchVolume,
        reader: &mut dyn DataReader,
    ) -> Result<(), VolumeError> {
        let runner = self.runner()?;
        let _call = self.begin_call(volume.drill);
        runner.import_scratch(volume, reader).await
    }

    /// Runs the checks until one fails, and removes the drill.
    pub(super) async fn check(
        &self,
        id: DrillId,
        checks: &[DrillCheck],
    ) -> Result<VolumeOutcome, VolumeError> {
        let runner = self.runner()?;
        let _call = self.begin_call(id);

        let mut result = Ok(None);
        for check in checks {
            result = runner.run_check(id, check).await;
            if result != Ok(None) {
                break;
            }
        }

        remove(runner, id).await;
        Ok(result?.map_or(VolumeOutcome::Done, VolumeOutcome::CheckFailed))
    }

    /// Runs a user's command, and removes its drill. Returns the exit code.
    pub(super) async fn run(
        &self,
        command: &DrillCommand,
        output: &mut dyn DataWriter,
    ) -> Result<i64, VolumeError> {
        let runner = self.runner()?;
        let _call = self.begin_call(command.id);

        let result = runner.run_command(command, output).await;
        remove(runner, command.id).await;
        result
    }

    /// Removes the drills of an earlier process, and then those that the leader abandons.
    pub(crate) async fn remove_abandoned(self: Arc<Self>) {
        let Ok(runner) = self.runner() else { return };
        loop {
            if self.sweep(runner).await && self.idle_since.lock().is_empty() {
                self.call_ended.notified().await;
            }
            sleep(SWEEP_INTERVAL).await;
        }
    }

    /// Returns whether all abandoned drills are gone.
    async fn sweep(&self, runner: &dyn DrillRunner) -> bool {
        self.idle_since.lock().retain(|_, since| since.is_none_or(|it| it.elapsed() < IDLE_MAX));
        let Ok(found) = runner.drills().await else { return false };

        let mut is_clean = true;
        for id in found {
            let is_abandoned = !self.idle_since.lock().contains_key(&id);
            if is_abandoned && let Err(error) = runner.remove_drill(id).await {
                tracing::debug!(%error, "failed to remove the data of a drill; retrying");
                is_clean = false;
            }
        }
        is_clean
    }
}
