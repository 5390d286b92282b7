//! A manager that was started while its folder is locked: it answers its API, touches nothing, and goes on once it has the unlock key.

use std::sync::Arc;
use std::time::Duration;

use shoal_core::model::{NodeId, Role, UnlockKey};
use shoal_net::Identity;
use shoal_net::identity::Credentials;
use tokio::time::Instant;

use super::files::Saved;
use super::member::tasks_gone;
use super::{Node, internal};
use crate::api::{ApiError, LocalState};
use crate::raft::{KeyError, KeyId, KeyRing, OpenError};
use crate::task_runner::{TaskRunnerHandle, TaskStore};

/// Unlock keys that are tried within a time. Nobody guesses 256 bits, but each look costs something.
pub(super) const TRIES: (Duration, usize) = (Duration::from_secs(10), 10);

/// A start that waits for the unlock key.
#[derive(Debug, Clone)]
pub(super) struct LockedStart {
    pub(super) saved: Saved,
    pub(super) force_new_cluster: bool,
}

/// A node's identity, and what its folder is under.
pub(super) struct Opened {
    pub(super) credentials: Credentials,
    /// None on a worker.
    pub(super) keys: Option<Arc<KeyRing>>,
    /// The data key that the identity was under.
    pub(super) own_key: Option<KeyId>,
}

/// What a data folder holds of a node's identity.
pub(super) enum Found {
    /// The node is in no cluster.
    Nothing,
    /// It takes the unlock key.
    Locked,
    Opened(Box<Opened>),
}

impl Node {
    /// Read the node's identity.
    pub(super) async fn find_identity(&self, unlock_key: Option<&UnlockKey>) -> Result<Found, ApiError> {
        let Some(stored) = self.0.data.identity().await.map_err(internal)? else { return Ok(Found::Nothing) };
        let own_key = stored.under();
        let clear = if own_key.is_none() { Some(stored.open(None).map_err(internal)?) } else { None };
        if clear.as_ref().is_some_and(|credentials| credentials.identity().role == Role::Worker) {
            let credentials = clear.ok_or_else(|| internal("no identity"))?;
            return Ok(Found::Opened(Box::new(Opened { credentials, keys: None, own_key })));
        }
        let (dir, disk) = (self.0.data.raft(), self.0.storage.raft.as_ref());
        let keys = match KeyRing::of_folder(&dir, disk, unlock_key).await {
            Err(KeyError::Locked) => return Ok(Found::Locked),
            Err(KeyError::WrongUnlockKey) => return Err(ApiError::WrongUnlockKey),
            keys => keys.map(Arc::new),
        };
        let (credentials, keys) = match clear {
            // What else is wrong with the keys, consensus says.
            Some(credentials) => (credentials, keys.ok()),
            None => {
                let keys = keys.map_err(|error| internal(OpenError::from(error).with_remedy()))?;
                (stored.open(Some(&keys)).map_err(internal)?, Some(keys))
            }
        };
        Ok(Found::Opened(Box::new(Opened { credentials, keys, own_key })))
    }

    /// Wait for the unlock key.
    pub(super) fn wait_for_key(&self, start: LockedStart) {
        tracing::warn!("the data folder is locked: the node waits for \"docker swarm unlock\"");
        *self.0.locked_start.lock() = Some(start);
        self.set_status(LocalState::Locked, &ApiError::Locked.to_string());
    }

    /// Why this node has nothing to unlock.
    fn not_locked(&self) -> ApiError {
        match self.need_manager() {
            Ok(_) => ApiError::NotLocked,
            Err(error) => error,
        }
    }

    pub(super) async fn unlock_here(&self, unlock_key: UnlockKey) -> Result<(), ApiError> {
        self.0.resumption.has_room()?;
        let guard = Arc::clone(&self.0.lifecycle).lock_owned().await;
        let start = self.0.locked_start.lock().clone();
        let Some(LockedStart { saved, force_new_cluster }) = start else { return Err(self.not_locked()) };
        if !self.0.unlock_tries.lock().allows((), Instant::now()) {
            return Err(ApiError::TooManyTries);
        }
        let opened = match self.find_identity(Some(&unlock_key)).await? {
            Found::Opened(opened) => opened,
            Found::Nothing | Found::Locked => return Err(internal("the node's identity is gone")),
        };
        *self.0.locked_start.lock() = None;
        self.set_status(LocalState::Pending, "");
        tracing::info!("unlocked");
        let resumed = self.clone().resume_or_wait(guard, *opened, saved, force_new_cluster).await;
        if let Err(error) = &resumed {
            // As at a start without a lock: the process ends with the reason.
            self.0.resumption.fail(error.to_string());
        }
        resumed
    }

    /// Removes the tasks of a node that will not resume: a clone, or a locked node that leaves.
    pub(super) async fn end_tasks(&self, node: NodeId, store: Arc<dyn TaskStore>) {
        let controller = (self.0.controller)(node);
        let clock = self.0.clock.clone();
        let runner = TaskRunnerHandle::start(controller.clone(), store, clock, self.0.limits);
        let _ = runner.leave().await;
        tokio::select! {
            biased;
            () = self.to_stop() => {}
            () = tasks_gone(&runner) => {}
        }
        if let Err(error) = controller.leave_networks().await {
            tracing::warn!(%error, "networks may be left on this host's engine");
        }
        runner.shutdown().await;
    }

    /// The id in this node's certificate, which is in the clear while its key is not.
    pub(super) async fn certified_id(&self) -> Option<NodeId> {
        let certificate = self.0.data.certificate().await.ok()??;
        Some(Identity::of(&certificate.as_slice().into()).ok()?.node_id)
    }
}
