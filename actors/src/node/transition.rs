//! Makes the changes of a node's membership atomic: init, join, restore and leave.
//!
//! Each has one commit point, at which the node's key file is created, replaced or renamed. While
//! the other files may not match the key file, a marker exists. Whoever finds it, whether after an
//! error or at the next start, deletes the files that the key file does not cover. Without a marker,
//! a missing key file deletes nothing.
//!
//! A restore has a marker of its own, [`RESTORING`], which deletes only the Raft log. Its next attempt
//! needs the node's checkpoint and task records.

use std::io;
use std::sync::Arc;

use shoal_model::Role;
use shoal_raft::Stop;
use shoal_raft::backup::has_state;
use shoal_raft::disk::{Disk, FileDisk};

use super::config::MetricsConfig;
use super::{Node, internal};
use crate::api::{ApiError, LocalState};
use crate::files::{RESTORING, UNFINISHED};

impl Node {
    /// Begins an init or a join. Call [`Self::undo`] if a later step fails.
    pub(super) async fn begin_membership(&self, action: &str) -> Result<(), ApiError> {
        self.check_can_join()?;
        self.check_has_no_state(None, action).await?;
        self.0.data.set_marker(UNFINISHED, true).await.map_err(internal)?;

        self.set_status(LocalState::Pending, "");
        Ok(())
    }

    pub(super) fn check_can_join(&self) -> Result<(), ApiError> {
        let state = self.0.status.lock().0;
        if state == LocalState::Inactive { Ok(()) } else { Err(ApiError::AlreadyMember) }
    }

    /// Fails if there is a Raft log, which may be the last copy of a cluster whose key file is lost.
    pub(super) async fn check_has_no_state(&self, role: Option<Role>, action: &str) -> Result<(), ApiError> {
        self.finish_transition(role).await.map_err(internal)?;

        let dir = self.0.data.raft();
        let may_have_state = self.0.storage.raft.is_some() || dir.exists();
        if may_have_state && has_state(&*self.raft_disk().map_err(internal)?).await.map_err(internal)? {
            return Err(ApiError::Conflict(format!(
                "failed to {action}: {} has the data of a cluster; move that directory away first",
                dir.display()
            )));
        }
        Ok(())
    }

    pub(super) fn raft_disk(&self) -> io::Result<Arc<dyn Disk>> {
        match &self.0.storage.raft {
            Some(disk) => Ok(Arc::clone(disk)),
            None => Ok(Arc::new(FileDisk::open(&self.0.data.raft())?)),
        }
    }

    /// Rolls back a failed init or join.
    pub(super) async fn undo(&self) {
        if let Some(member) = self.take_member() {
            member.stop().await;
        }
        // During an init, Raft runs before the member has the manager role.
        let _ = self.0.consensus.send(Stop).await;
        self.0.endpoint.set_credentials(None);

        if let Err(error) = self.discard_membership().await {
            tracing::error!(%error, "failed to clean up the data directory");
        }
        self.set_status(LocalState::Inactive, "");
    }

    /// Ends the membership on disk, and deletes all cluster data. No component may be running.
    pub(super) async fn discard_membership(&self) -> io::Result<()> {
        self.0.data.revoke_membership(UNFINISHED).await?;
        self.finish_transition(None).await
    }

    /// If a marker exists, deletes the files that a node with `role` does not have, and then the
    /// marker. `role` is that of the key file, or `None` without one.
    pub(super) async fn finish_transition(&self, role: Option<Role>) -> io::Result<()> {
        for marker in [UNFINISHED, RESTORING] {
            if !self.0.data.has_marker(marker).await? {
                continue;
            }

            match role {
                None if marker == UNFINISHED => self.wipe().await?,
                None | Some(Role::Worker) => {
                    shoal_raft::forget(&self.0.data.raft(), self.0.storage.raft.as_ref()).await?
                }
                Some(Role::Manager) => {}
            }
            self.0.data.set_marker(marker, false).await?;
        }
        Ok(())
    }

    async fn wipe(&self) -> io::Result<()> {
        if let Some(disk) = &self.0.storage.raft {
            for name in disk.list().await? {
                disk.remove(&name).await?;
            }
        }
        if let Some(MetricsConfig { file, .. }) = &self.0.measures
            && let Err(error) = std::fs::remove_file(file)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(error);
        }
        self.0.data.wipe().await
    }
}
