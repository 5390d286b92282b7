//! Deletes a volume on all of its nodes.
//!
//! The copies go first, because an engine can refuse that, and the replicas must then stay. The pins
//! go last, so that no task starts on the remains of an interrupted removal. It can be repeated.

use std::time::Duration;

use shoal_model::labels::files_volumes;
use shoal_model::{Backoff, NodeId};
use shoal_state::protection::ProtectionChange;
use shoal_state::storage::{CopyOwner, RemovalError, VolumeError, VolumeRemoval, mounts, plan_removal};
use shoal_state::store::{Command, State, Write};
use shoal_wire::v1::{VolumeCall, VolumeOutcome};
use tokio::time::{sleep, timeout};

use super::{CallData, DATA_TIMEOUT, VolumeCaller, unavailable};
use crate::clock::Clock;

/// Time for the tasks of a removed service to stop, and for nodes to report a deletion.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// A node can still be removing the container of a task that has stopped.
const RETRIES: usize = 3;
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(2));

impl VolumeCaller {
    /// Returns the disk space of a node's copy in bytes, or `None` if it is not known in time.
    pub(crate) async fn measure(&self, node: NodeId, volume: String) -> Option<u64> {
        let measuring = self.call(node, VolumeCall::Measure { volume }, CallData::default());
        match timeout(QUERY_TIMEOUT, measuring).await {
            Ok(Ok(VolumeOutcome::Size(bytes))) => Some(bytes),
            _ => None,
        }
    }

    /// Asks a node whether its copy belongs to `stack`.
    pub(crate) async fn owner(
        &self,
        node: NodeId,
        volume: &str,
        stack: &str,
    ) -> Result<CopyOwner, VolumeError> {
        let call = VolumeCall::Owner { volume: volume.to_owned(), stack: stack.to_owned() };
        let response = timeout(QUERY_TIMEOUT, self.call(node, call, CallData::default())).await;
        match response.map_err(|_| unavailable("timed out waiting for a node"))?? {
            VolumeOutcome::Owner(owner) => Ok(owner),
            _ => Err(unavailable("invalid response of a node: expected the owner of a volume")),
        }
    }

    pub(crate) async fn remove(&self, confirmed: &VolumeRemoval, clock: &Clock) -> Result<(), VolumeError> {
        let removal = self.check_removal(confirmed).await?;
        let volume = &removal.volume;

        for (&node, &stamp) in &removal.copies {
            self.delete(node, VolumeCall::Delete { volume: volume.clone(), stamp }).await?;
        }
        for &node in &removal.replicas {
            // No promotion may rely on files that are being deleted.
            self.commit(vec![ProtectionChange::ResetReplica(node).of(volume)], clock).await?;
            self.delete(node, VolumeCall::RemoveReplica { volume: volume.clone(), keeps_data: false })
                .await?;
            self.commit(vec![ProtectionChange::RemoveReplica(node).of(volume)], clock).await?;
        }

        // Otherwise the scheduler could pin a new service to data that no longer exists.
        let is_reported = |state: &State| {
            state
                .volume(volume)
                .is_none_or(|it| removal.copies.keys().all(|node| !it.copies.contains_key(node)))
        };
        self.await_state("the nodes to report the deletion", is_reported).await?;
        self.commit(removal.final_writes(&self.raft.state()), clock).await
    }

    /// Waits for tasks that are stopping. Returns the current plan, if it has the confirmed copies.
    async fn check_removal(&self, confirmed: &VolumeRemoval) -> Result<VolumeRemoval, VolumeError> {
        let volume = &confirmed.volume;

        let has_stopped = |state: &State| {
            let mut tasks = confirmed.copies.keys().flat_map(|node| state.tasks_of_node(*node));
            !tasks.any(|task| {
                task.occupies_node()
                    && (mounts(state, task, volume) || files_volumes(task).any(|it| it == volume.as_str()))
            })
        };
        self.await_state("the volume's tasks to stop", has_stopped).await?;

        self.raft.read_index().await.map_err(unavailable)?;
        let conflict = |error: RemovalError| VolumeError::Conflict(error.to_string());
        let current = plan_removal(&self.raft.state(), volume, confirmed.node).map_err(conflict)?;
        if current.confirmation() != confirmed.confirmation() {
            return Err(conflict(RemovalError::Changed(volume.clone())));
        }
        Ok(current)
    }

    async fn delete(&self, node: NodeId, call: VolumeCall) -> Result<(), VolumeError> {
        let deleting = async {
            let mut backoff = RETRY;
            for _ in 0..RETRIES {
                if self.call(node, call.clone(), CallData::default()).await.is_ok() {
                    return Ok(());
                }
                sleep(backoff.next_delay()).await;
            }
            self.call(node, call, CallData::default()).await.map(drop)
        };
        timeout(DATA_TIMEOUT, deleting).await.map_err(|_| unavailable("timed out waiting for a node"))?
    }

    async fn await_state(&self, goal: &str, is_reached: impl Fn(&State) -> bool) -> Result<(), VolumeError> {
        let waiting = async {
            while !is_reached(&self.raft.state()) {
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(SETTLE_TIMEOUT, waiting)
            .await
            .map_err(|_| unavailable(format!("timed out waiting for {goal}")))
    }

    async fn commit(&self, writes: Vec<Write>, clock: &Clock) -> Result<(), VolumeError> {
        if writes.is_empty() {
            return Ok(());
        }
        let command = Command { at: clock(), writes, ..Command::default() };
        self.raft.propose(command).await.map(drop).map_err(unavailable)
    }
}
