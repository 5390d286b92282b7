//! Raft snapshots: the full state in one encrypted file that is replaced atomically.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use shoal_faults::{Bug, is_injected};
use shoal_model::Backoff;
use shoal_state::store::State;
use tokio::sync::watch;

use crate::disk::{Disk, is_full};
use crate::error::OpenError;
use crate::health::Health;
use crate::log::frame::Kind;
use crate::log::image::{self, Decoder, Replicated, SaveError};
use crate::log::key::{DataKey, KeyId};
use crate::log::key_ring::KeyRing;
use crate::log::sealed::{Header, Reader};
use crate::stats::Counters;
use crate::types::{LogId, SnapshotMeta};

pub(crate) const FILE: &str = "snapshot";
/// Interval between shutdown checks while waiting for a snapshot.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Pause after a snapshot has failed its verification.
const UNREADABLE_PAUSE: Duration = Duration::from_secs(10);

/// The head of the snapshot file.
#[derive(Serialize, Deserialize)]
enum Head {
    V1(SnapshotMeta),
}

/// The content of a snapshot, as openraft passes it between the state machine and the network.
pub(crate) enum SnapshotData {
    /// An open file. It stays readable if a newer snapshot replaces it.
    Stored(Box<Reader>),
    Decoded(Box<Replicated>),
}

impl SnapshotData {
    /// Returns the content. It shares unchanged objects with `known`.
    pub(crate) async fn decode(self, known: State) -> Result<Replicated, OpenError> {
        match self {
            Self::Stored(mut reader) => {
                Box::pin(Decoder::sharing(known, reader.needs).read(&mut reader)).await
            }
            Self::Decoded(replicated) => Ok(*replicated),
        }
    }
}

/// Error saving or loading a snapshot.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SnapshotError {
    #[error("raft/{FILE}: {0}")]
    Save(#[from] SaveError),
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error("raft stopped before the snapshot was saved")]
    Stopping,
}

/// Creates or replaces the snapshot file, and returns its size in bytes.
pub(crate) async fn write(
    disk: Arc<dyn Disk>,
    key: DataKey,
    meta: SnapshotMeta,
    replicated: Replicated,
) -> Result<u64, SaveError> {
    let number = meta.last_log_id.map_or(0, |last| last.index);
    let header = Header { key: &key, kind: Kind::Snapshot, number, needs: replicated.state.needs() };
    image::save(&*disk, FILE, &header, &Head::V1(meta), &replicated).await
}

async fn read(disk: &dyn Disk, keys: &KeyRing) -> Result<Option<(SnapshotMeta, Reader)>, OpenError> {
    // A rotation may drop the file's key as soon as the file has been replaced.
    let before = keys.all();
    let stream = match disk.stream(FILE).await {
        Ok(stream) => stream,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(OpenError::io(FILE, error)),
    };
    let keys = [&before[..], &keys.all()[..]].concat();
    let (Head::V1(meta), reader) = Reader::open(FILE, stream, &keys, Kind::Snapshot).await?;
    Ok(Some((meta, reader)))
}

/// Returns the ID of the last log entry in the snapshot on disk, without loading the state.
pub(crate) async fn last_included(disk: &dyn Disk, keys: &KeyRing) -> Result<Option<LogId>, OpenError> {
    Ok(read(disk, keys).await?.and_then(|(meta, _)| meta.last_log_id))
}

/// Stores the latest snapshot on disk.
pub(crate) struct SnapshotStore {
    disk: Arc<dyn Disk>,
    keys: Arc<KeyRing>,
    /// ID of the data key that encrypts the file, or `None` if there is no file.
    under: Mutex<Option<KeyId>>,
    health: Arc<Health>,
    counters: Arc<Counters>,
    newest: watch::Sender<Option<SnapshotMeta>>,
    /// Serializes saves so that an older snapshot never replaces a newer one.
    saving: tokio::sync::Mutex<()>,
}

impl SnapshotStore {
    /// Opens the store and returns it with the snapshot on disk, if any.
    pub(crate) async fn open(
        disk: Arc<dyn Disk>,
        keys: Arc<KeyRing>,
        health: Arc<Health>,
        counters: Arc<Counters>,
    ) -> Result<(Self, Option<(SnapshotMeta, Replicated)>), OpenError> {
        let store = Self {
            disk,
            keys,
            under: Mutex::default(),
            health,
            counters,
            newest: watch::Sender::default(),
            saving: tokio::sync::Mutex::default(),
        };
        let Some((meta, mut reader)) = store.read().await? else { return Ok((store, None)) };
        let replicated = Box::pin(Decoder::sharing(State::default(), reader.needs).read(&mut reader)).await?;
        store.set_newest(meta.clone(), reader.under, reader.offset());
        Ok((store, Some((meta, replicated))))
    }

    fn set_newest(&self, meta: SnapshotMeta, under: KeyId, size: u64) {
        *self.under.lock() = Some(under);
        self.counters.snapshot_bytes.store(size, Relaxed);
        self.newest.send_replace(Some(meta));
    }

    /// Returns the ID of the last log entry included in the latest snapshot.
    pub(crate) fn newest(&self) -> Option<LogId> {
        self.newest.borrow().as_ref().and_then(|meta| meta.last_log_id)
    }

    /// Waits until a snapshot that includes entry `last` is on disk.
    pub(crate) async fn holds(&self, last: LogId) -> Result<(), SnapshotError> {
        let mut newest = self.newest.subscribe();
        let holds =
            |meta: &Option<SnapshotMeta>| meta.as_ref().and_then(|meta| meta.last_log_id) >= Some(last);
        loop {
            if let Ok(Ok(_)) = tokio::time::timeout(POLL_INTERVAL, newest.wait_for(holds)).await {
                return Ok(());
            }
            // The task that saves the snapshot may have given up.
            if self.health.is_stopping() || self.health.failed().is_some() {
                return Err(SnapshotError::Stopping);
            }
        }
    }

    /// Returns whether the file is encrypted with `key`. Returns `true` if there is no file.
    pub(crate) fn is_encrypted_with(&self, key: KeyId) -> bool {
        self.under.lock().is_none_or(|under| under == key)
    }

    /// Opens the snapshot on disk, if there is one.
    pub(crate) async fn read(&self) -> Result<Option<(SnapshotMeta, Reader)>, OpenError> {
        read(&*self.disk, &self.keys).await
    }

    /// Saves a snapshot of this manager's own state, and returns the description of the one that is
    /// then on disk. That is the previous one if the new one could not be read back: the log still
    /// has the changes, and all managers would stop together if the state itself is the cause.
    pub(crate) async fn build(
        &self,
        meta: SnapshotMeta,
        replicated: &Replicated,
    ) -> Result<SnapshotMeta, SnapshotError> {
        match self.save(&meta, replicated).await {
            Err(SnapshotError::Save(error @ SaveError::Unreadable(_))) => {
                tracing::error!(%error, "failed to write a snapshot; keeping the previous one and the log");
                self.health.pause(UNREADABLE_PAUSE).await;
                Ok(self.newest.borrow().clone().unwrap_or_default())
            }
            saved => {
                saved?;
                Counters::add(&self.counters.snapshots_built, 1);
                Ok(meta)
            }
        }
    }

    /// Saves a snapshot from the leader. Raft cannot continue if this fails.
    pub(crate) async fn install(
        &self,
        meta: &SnapshotMeta,
        replicated: &Replicated,
    ) -> Result<(), SnapshotError> {
        let saved = self.save(meta, replicated).await;
        if let Err(error @ SnapshotError::Save(SaveError::Unreadable(_))) = &saved {
            self.health.fail(error.to_string());
        }
        saved
    }

    /// Replaces the stored snapshot unless that one is newer. Retries while the disk is full.
    async fn save(&self, meta: &SnapshotMeta, replicated: &Replicated) -> Result<(), SnapshotError> {
        let _one = self.saving.lock().await;
        if self.newest() > meta.last_log_id {
            return Ok(());
        }
        let key = self.keys.newest();
        let mut backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));
        let size = loop {
            let write =
                Box::pin(write(Arc::clone(&self.disk), key.clone(), meta.clone(), replicated.clone()));
            if is_injected(Bug::SnapshotNotAwaited) {
                tokio::spawn(write);
                break 0;
            }
            match write.await {
                Ok(size) => break size,
                Err(SaveError::Io(error)) if is_full(&error) => {
                    tracing::warn!(%error, "no disk space for a snapshot; the log will grow until space is freed");
                    if self.health.pause(backoff.next_delay()).await {
                        return Err(SnapshotError::Stopping);
                    }
                }
                Err(SaveError::Io(_)) if self.health.is_stopping() => return Err(SnapshotError::Stopping),
                Err(SaveError::Io(error)) => {
                    self.health.fail(format!("raft/{FILE}: {error}"));
                    return Err(SaveError::Io(error).into());
                }
                Err(error) => return Err(error.into()),
            }
        };
        self.set_newest(meta.clone(), key.id(), size);
        Ok(())
    }
}
