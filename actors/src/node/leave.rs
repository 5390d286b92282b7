//! Leaves the cluster, on request or after removal, and deletes the node's cluster data.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use shoal_agent::task::Controller;
use shoal_model::NodeId;

use super::manager::Manager;
use super::{Member, Node};
use crate::api::{ApiError, LocalState};
use crate::files::{EXPELLED, Saved};
use crate::task_runner::{TaskRunnerHandle, TaskStore};

/// How long a leaving node waits for its tasks to stop.
const TASKS_STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// Why containers of a former member may remain on its host.
#[derive(Debug, thiserror::Error)]
enum RemovalError {
    #[error(transparent)]
    Interrupted(ApiError),
    #[error("{0} of them did not stop within {TASKS_STOP_TIMEOUT:?}")]
    TasksRemain(u64),
    #[error("failed to read their records: {0}")]
    Records(#[from] io::Error),
}

impl Node {
    pub(super) async fn leave_inner(&self, force: bool) -> Result<(), ApiError> {
        self.0.resumption.check_disk_space()?;
        let _guard = self.0.lifecycle.lock().await;
        if self.0.status.lock().0 == LocalState::Inactive {
            return Err(ApiError::NotInCluster);
        }
        if !force && self.0.locked_start.lock().is_some() {
            return Err(ApiError::Locked);
        }
        if let (Some(member), Some(manager)) = (self.member(), self.manager()) {
            member.lifecycle_inputs.set_leaving(true);
            let may = self.unless_stopping(self.check_can_leave(&manager, force)).await.flatten();
            may.inspect_err(|_| member.lifecycle_inputs.set_leaving(false))?;
        }

        match self.remove_own_tasks().await {
            Ok(()) => {}
            // The node keeps its membership and the records of its tasks.
            Err(RemovalError::Interrupted(error)) => return Err(error),
            Err(error) if force => tracing::warn!(%error, "failed to remove all tasks; leaving anyway"),
            Err(error) => return Err(self.postpone_leave(&error).await),
        }

        self.0.endpoint.set_credentials(None);
        *self.0.locked_start.lock() = None;

        // A node that has left must not join with the same ID again.
        let discarded = async {
            self.0.data.remove_candidate().await?;
            self.discard_membership().await
        };
        if let Err(error) = discarded.await {
            let why =
                format!("failed to delete the cluster's data: {error}; run `shoal cluster leave` again");
            self.set_status(LocalState::Error, &why);
            return Err(ApiError::Internal(why));
        }
        self.set_status(LocalState::Inactive, "");
        Ok(())
    }

    async fn check_can_leave(&self, manager: &Arc<Manager>, force: bool) -> Result<(), ApiError> {
        let voters = manager.raft.voters();
        if !force {
            let reason = if voters.len() <= 1 {
                "Removing the last manager erases all current state of the swarm. Use `--force` to ignore this message."
            } else {
                "You are attempting to leave the swarm on a node that is participating as a manager. Demote it first, or use `--force` to suppress this message."
            };
            return Err(ApiError::Conflict(reason.into()));
        }
        if voters.len() > 1
            && let Some(id) = self.member().map(|m| m.node_id())
            && let Err(error) = manager.raft.remove_voter(id).await
        {
            tracing::warn!(%error, "failed to remove this node from the raft voters; leaving anyway");
        }
        Ok(())
    }

    /// Removes the tasks of a leaving node, which may be a member, locked, or already expelled.
    async fn remove_own_tasks(&self) -> Result<(), RemovalError> {
        if let Some(member) = self.take_member() {
            let _ = member.runtime.runner.leave().await;
            return self.dismantle(&member).await;
        }

        let is_locked = self.0.locked_start.lock().is_some();
        let has_tasks = is_locked || self.0.data.has_marker(EXPELLED).await?;
        match self.certified_id().await.filter(|_| has_tasks) {
            Some(id) => self.end_tasks(id, self.open_tasks()?).await,
            None => Ok(()),
        }
    }

    /// Keeps the records of the remaining tasks, so that the next leave or start can remove them.
    async fn postpone_leave(&self, cause: &RemovalError) -> ApiError {
        let why = format!(
            "failed to remove this node's tasks: {cause}; check that the container engine is running and \
             run `shoal cluster leave` again, or add `--force` to keep their containers"
        );
        self.0.endpoint.set_credentials(None);
        self.set_status(LocalState::Error, &why);
        self.set_expelled(true).await;

        let saving = async {
            let saved = self.0.data.load().await?;
            self.0.data.save(&Saved { error: Some(why.clone()), ..saved }).await
        };
        if let Err(error) = saving.await {
            tracing::warn!(%error, "failed to record that this node is leaving");
        }
        ApiError::Internal(why)
    }

    /// Handles this node's removal from the cluster. Stops the node's tasks, and reports an error
    /// status until the node is told to leave the cluster.
    pub(super) async fn removed(&self, member: &Member, why: &str) {
        let _guard = self.0.lifecycle.lock().await;
        // The node may have left, and even joined again, while this call waited for the lock.
        if member.is_stopped() {
            return;
        }

        tracing::error!(why, "this node is no longer a cluster member");
        // Set the status first, because stopping the tasks may take their whole grace period.
        self.set_status(LocalState::Error, why);
        if let Some(member) = self.take_member() {
            let _ = member.runtime.runner.leave().await;
            self.set_expelled(true).await;
            member.stored.remember(|saved| saved.error = Some(why.to_owned())).await;

            self.end_expulsion(self.dismantle(&member).await).await;
        }
        self.0.endpoint.set_credentials(None);
    }

    /// Records whether tasks remain that a leave, or a start with a failed membership, must remove.
    pub(super) async fn set_expelled(&self, has_tasks: bool) {
        if let Err(error) = self.0.data.set_marker(EXPELLED, has_tasks).await {
            tracing::warn!(%error, "failed to record whether this node's tasks must be removed");
        }
    }

    /// Removes the tasks that an earlier daemon has left after it lost its membership.
    pub(super) async fn resume_expulsion(&self) -> io::Result<()> {
        let is_expelled = self.0.data.has_marker(EXPELLED).await?;
        let Some(id) = self.certified_id().await.filter(|_| is_expelled) else { return Ok(()) };

        // A leave must wait, because it deletes the records of the tasks.
        let guard = Arc::clone(&self.0.lifecycle).lock_owned().await;
        let (node, tasks) = (self.clone(), self.open_tasks()?);
        self.spawn_on_actor_thread(async move {
            let _guard = guard;
            node.expel(id, tasks).await;
        });
        Ok(())
    }

    /// Removes the tasks of an expelled node. The caller holds the lifecycle lock.
    pub(super) async fn expel(&self, id: NodeId, tasks: Arc<dyn TaskStore>) {
        self.end_expulsion(self.end_tasks(id, tasks).await).await;
    }

    async fn end_expulsion(&self, removal: Result<(), RemovalError>) {
        match removal {
            Ok(()) => self.set_expelled(false).await,
            Err(error) => tracing::warn!(%error, "postponed the removal of this node's tasks"),
        }
    }

    /// Removes a former member's tasks and networks from this host, and stops the member.
    async fn dismantle(&self, member: &Member) -> Result<(), RemovalError> {
        let cleared = self.clear_engine(&member.runtime.runner, member.runtime.controller.as_ref()).await;

        if let Some(mesh) = &member.data_plane.mesh {
            mesh.leave().await;
        }
        member.stop().await;
        cleared
    }

    /// Removes the tasks of a node that will not resume its membership. Such a node has been
    /// removed, is a clone of another node, or is leaving the cluster.
    async fn end_tasks(&self, node: NodeId, store: Arc<dyn TaskStore>) -> Result<(), RemovalError> {
        let controller = (self.0.controller)(node);
        let runner = TaskRunnerHandle::start(controller.clone(), store, self.0.clock.clone(), self.0.limits);

        let _ = runner.leave().await;
        let cleared = self.clear_engine(&runner, controller.as_ref()).await;
        runner.shutdown().await;
        cleared
    }

    /// Waits until `runner` has removed its stopping tasks, and removes the cluster's networks from
    /// this host. A stop of the daemon ends the wait, because the engine may hang.
    async fn clear_engine(
        &self,
        runner: &TaskRunnerHandle,
        controller: &dyn Controller,
    ) -> Result<(), RemovalError> {
        let clear = async {
            let removal = wait_for_tasks_removed(runner).await;

            if let Err(error) = controller.leave_networks().await {
                tracing::warn!(
                    %error,
                    "failed to remove cluster networks from the container engine; they will be removed when \
                     this node next joins a cluster"
                );
            }
            removal
        };
        self.unless_stopping(clear).await.map_err(RemovalError::Interrupted)?
    }
}

/// Waits up to a minute for a runner's stopping tasks to be removed.
async fn wait_for_tasks_removed(runner: &TaskRunnerHandle) -> Result<(), RemovalError> {
    let idle = async {
        while runner.stats().tasks > 0 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };

    let waited = tokio::time::timeout(TASKS_STOP_TIMEOUT, idle).await;
    waited.map_err(|_| RemovalError::TasksRemain(runner.stats().tasks))
}
