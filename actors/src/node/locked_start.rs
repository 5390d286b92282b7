//! Startup of a manager whose data directory is locked. The manager serves its API but changes
//! nothing. It resumes its membership once it receives the unlock key.

use std::sync::Arc;
use std::time::Duration;

use shoal_model::{NodeId, Role, UnlockKey};
use shoal_net::Identity;
use shoal_net::pki::identity::Credentials;
use shoal_raft::{KeyError, KeyId, KeyRing, OpenError};
use tokio::time::Instant;

use super::state::LockedStart;
use super::{Node, internal};
use crate::api::{ApiError, LocalState};

/// Rate limit for unlock attempts, as (window, count). A 256-bit key cannot be guessed, so the
/// limit is not needed against guessing. It only bounds the work that the attempts cause.
pub(super) const TRIES: (Duration, usize) = (Duration::from_secs(10), 10);

/// A node's decrypted identity and data keys.
pub(super) struct Opened {
    pub(super) credentials: Credentials,
    /// The data keys. `None` on a worker.
    pub(super) keys: Option<Arc<KeyRing>>,
    /// ID of the data key that encrypted the identity, if any.
    pub(super) own_key: Option<KeyId>,
}

/// The result of loading a node's identity from its data directory.
pub(super) enum Found {
    /// The node is not in a cluster.
    Nothing,
    /// The unlock key is required.
    Locked,
    Opened(Box<Opened>),
}

impl Found {
    /// Returns the role of the key file. Only a manager can be locked.
    pub(super) fn role(&self) -> Option<Role> {
        match self {
            Self::Nothing => None,
            Self::Locked => Some(Role::Manager),
            Self::Opened(opened) => Some(opened.credentials.identity().role),
        }
    }
}

impl Node {
    /// Loads the node's identity, decrypting it with `unlock_key` if needed.
    pub(super) async fn find_identity(&self, unlock_key: Option<&UnlockKey>) -> Result<Found, ApiError> {
        let Some(stored) = self.0.data.identity().await.map_err(internal)? else { return Ok(Found::Nothing) };
        let own_key = stored.under();
        let clear = if own_key.is_none() { Some(stored.open(None).map_err(internal)?) } else { None };
        if clear.as_ref().is_some_and(|credentials| credentials.identity().role == Role::Worker) {
            let credentials = clear.ok_or_else(|| internal("the node identity is missing"))?;
            return Ok(Found::Opened(Box::new(Opened { credentials, keys: None, own_key })));
        }
        let (dir, disk) = (self.0.data.raft(), self.0.storage.raft.as_ref());
        let keys = match KeyRing::load_from_dir(&dir, disk, unlock_key).await {
            Err(KeyError::Locked) => return Ok(Found::Locked),
            Err(KeyError::WrongUnlockKey) => return Err(ApiError::WrongUnlockKey),
            keys => keys.map(Arc::new),
        };
        let (credentials, keys) = match clear {
            // Other problems with the keys are reported when Raft starts.
            Some(credentials) => (credentials, keys.ok()),
            None => {
                let keys = keys.map_err(|error| internal(OpenError::from(error).with_remedy()))?;
                (stored.open(Some(&keys)).map_err(internal)?, Some(keys))
            }
        };
        Ok(Found::Opened(Box::new(Opened { credentials, keys, own_key })))
    }

    /// Puts the node in the `Locked` state until it receives the unlock key.
    pub(super) fn wait_for_key(&self, start: LockedStart) {
        tracing::warn!("data directory is locked; waiting for \"docker swarm unlock\"");
        *self.0.locked_start.lock() = Some(start);
        self.set_status(LocalState::Locked, &ApiError::Locked.to_string());
    }

    /// Returns the error for an unlock request to a node that is not locked.
    fn not_locked(&self) -> ApiError {
        match self.require_manager() {
            Ok(_) => ApiError::NotLocked,
            Err(error) => error,
        }
    }

    pub(super) async fn unlock_inner(&self, unlock_key: UnlockKey) -> Result<(), ApiError> {
        self.0.resumption.check_disk_space()?;
        let guard = Arc::clone(&self.0.lifecycle).lock_owned().await;
        let start = self.0.locked_start.lock().clone();
        let Some(LockedStart { saved, force_new_cluster }) = start else { return Err(self.not_locked()) };
        if !self.0.unlock_attempts.lock().allows((), Instant::now()) {
            return Err(ApiError::TooManyAttempts);
        }
        let opened = match self.find_identity(Some(&unlock_key)).await? {
            Found::Opened(opened) => opened,
            Found::Nothing | Found::Locked => return Err(internal("the node identity is missing")),
        };
        *self.0.locked_start.lock() = None;
        self.set_status(LocalState::Pending, "");
        tracing::info!("data directory unlocked");
        let resumed = self.clone().resume_or_wait(guard, *opened, saved, force_new_cluster).await;
        if let Err(error) = &resumed {
            // Make the daemon exit with the error, as it does when a node without autolock fails to
            // start.
            self.0.resumption.fail(error.to_string());
        }
        resumed
    }

    /// Returns the node ID from the certificate, which is readable even while the key is encrypted.
    pub(super) async fn certified_id(&self) -> Option<NodeId> {
        let certificate = self.0.data.certificate().await.ok()??;
        Some(Identity::of(&certificate.as_slice().into()).ok()?.node_id)
    }
}
