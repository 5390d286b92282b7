//! Resumes a node's cluster membership at startup, waiting for disk space if necessary.

use std::error::Error;
use std::sync::Arc;

use shoal_model::Role;
use shoal_raft::disk::{is_full, retry_while_disk_full};
use tokio::sync::OwnedMutexGuard;

use super::lifecycle_loop::SETTLE;
use super::locked_start::Opened;
use super::relocation::Location;
use super::{Node, internal};
use crate::api::ApiError;
use crate::files::{FORCED, Saved};
use crate::task_runner::TaskStore;

impl Node {
    /// Returns the fatal error that stopped this node, if any. A restart may fix it.
    #[must_use]
    pub fn failed(&self) -> Option<String> {
        let failed = self.0.resumption.failed.lock().clone();
        failed.or_else(|| self.raft()?.metrics().failed)
    }

    /// Resumes membership. If the disk is full, returns early and continues in the background once
    /// there is space.
    ///
    /// `guard` holds the lifecycle lock, so that a role received from the leader before Raft is
    /// open is not handled as a promotion.
    pub(super) async fn resume_or_wait(
        self,
        guard: OwnedMutexGuard<()>,
        opened: Opened,
        saved: Saved,
        force_new_cluster: bool,
    ) -> Result<(), ApiError> {
        let mut resumed = Box::pin(self.clone().resume(guard, opened, saved, force_new_cluster));
        tokio::select! {
            biased;
            resumed = &mut resumed => return resumed,
            () = self.0.resumption.waits.notified() => {}
        }
        let node = self.clone();
        self.spawn_on_actor_thread(async move {
            if let Err(error) = resumed.await
                && !*node.0.stopping.borrow()
            {
                node.0.resumption.fail(error.to_string());
            }
        });
        Ok(())
    }

    async fn resume(
        self,
        _guard: OwnedMutexGuard<()>,
        opened: Opened,
        saved: Saved,
        force_new_cluster: bool,
    ) -> Result<(), ApiError> {
        let tasks = self.retry_while_disk_full(|| std::future::ready(self.open_tasks())).await?;
        let location = self.locate(&saved, self.0.data.address().await)?;
        self.resume_at(location, opened, saved, tasks, force_new_cluster).await
    }

    /// Resumes membership at `location`. The caller must hold the lifecycle lock.
    pub(super) async fn resume_at(
        &self,
        location: Location,
        Opened { credentials, keys, own_key }: Opened,
        mut saved: Saved,
        tasks: Arc<dyn TaskStore>,
        force_new_cluster: bool,
    ) -> Result<(), ApiError> {
        let (id, credentials) = (credentials.identity().node_id, Arc::new(credentials));
        if let Some(old) = location.moved_from()
            && self.is_running_at(&credentials, old).await
        {
            return self.disable_duplicate(id, old, saved, tasks).await;
        }
        if let Some(own) = saved.managers.iter_mut().find(|manager| manager.node_id == id) {
            own.addr = location.current.advertised.to_string();
        }
        saved.incarnation = saved.incarnation.saturating_add(1);
        self.retry_while_disk_full(|| self.0.data.save(&saved)).await?;
        let member = self.start_member(location, credentials, saved, tasks).await?;
        member.stored.lock.found(keys, own_key);
        if member.is_fenced() {
            self.retry_while_disk_full(|| self.step_down(&member)).await?;
        } else if member.identity().role == Role::Manager {
            let raft = self.retry_while_disk_full(|| self.open_raft(&member, force_new_cluster)).await?;
            self.start_manager(&member, raft);
            if force_new_cluster {
                self.forget_other_managers(&member).await?;
                self.retry_while_disk_full(|| self.0.data.set_marker(FORCED, true)).await?;
            }
            self.start_lifecycle(&member, SETTLE);
            return Ok(());
        }
        if force_new_cluster {
            return Err(ApiError::Invalid(
                "--force-new-cluster requires a manager: this node is a worker and has no cluster \
                 state"
                    .into(),
            ));
        }
        // The node may have crashed after a demotion, before its log was deleted.
        member.lifecycle_inputs.set_keeps_log(true);
        self.start_lifecycle(&member, SETTLE);
        Ok(())
    }

    /// Runs `attempt`, retrying while the disk is full, until the node stops.
    async fn retry_while_disk_full<T, E: Error + 'static, F: Future<Output = Result<T, E>>>(
        &self,
        mut attempt: impl FnMut() -> F,
    ) -> Result<T, ApiError> {
        match attempt().await {
            Err(error) if is_full(&error) => {}
            done => return done.map_err(internal),
        }
        let dir = self.0.data.root();
        let report = |error: &E| {
            let why = format!(
                "{} has no space left: the node resumes when space is freed ({error})",
                dir.display()
            );
            self.0.resumption.set_full(Some(why));
        };
        let done = self.unless_stopping(retry_while_disk_full(dir, report, attempt)).await;
        self.0.resumption.set_full(None);
        done?.map_err(internal)
    }
}
