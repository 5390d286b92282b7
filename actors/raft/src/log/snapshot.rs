//! Raft snapshots: the full state in one encrypted file that is replaced atomically.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use shoal_core::injected_bugs::{Bug, is_injected};
use shoal_core::model::{Backoff, Content};
use shoal_core::store::{Extra, State, StateV1};
use shoal_core::version::ShoalVersion;
use shoal_wire::codec;
use tokio::sync::watch;

use crate::disk::{Disk, is_full, offloaded};
use crate::error::{KeyError, OpenError};
use crate::health::Health;
use crate::log::dedup::{self, DedupTable};
use crate::log::frame::{Kind, Scan, Sealer};
use crate::log::key::{DataKey, KeyId};
use crate::log::key_ring::KeyRing;
use crate::stats::Counters;
use crate::types::{LogId, SnapshotMeta};

pub(crate) const FILE: &str = "snapshot";
/// Interval between shutdown checks while waiting for a snapshot.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Serialized form of the state, used both on disk and on the wire.
#[derive(Serialize, Deserialize)]
enum Image {
    /// Legacy format, which stores a copy of the spec in every task.
    #[serde(skip_serializing)]
    V1(StateV1, dedup::Image),
    V2(State, dedup::Image),
    /// Adds secrets and configs.
    V3(State, Vec<Arc<Content>>, dedup::Image),
    /// Adds all later object types and the minimum Shoal version that can read the snapshot.
    V4(ShoalVersion, State, Vec<Extra>, dedup::Image),
}

/// Prefix of an [`Image`], which can be decoded without the rest.
#[derive(Deserialize)]
enum ImageHeader {
    V1,
    V2,
    V3,
    V4(ShoalVersion),
}

/// Shoal version that introduced [`Image::V4`].
const V4_SINCE: ShoalVersion = ShoalVersion::new(0, 1);

/// Returns the minimum Shoal version that can read a snapshot. Only decodes the prefix of `image`.
pub(crate) fn needs(image: &[u8]) -> ShoalVersion {
    match codec::decode_prefix(image) {
        Ok(ImageHeader::V4(version)) => version,
        Ok(ImageHeader::V1 | ImageHeader::V2 | ImageHeader::V3) | Err(_) => ShoalVersion::EARLIEST,
    }
}

/// The full replicated state, including the table that deduplicates proposals.
#[derive(Debug, Clone, Default)]
pub(crate) struct Replicated {
    pub(crate) state: State,
    pub(crate) dedup: DedupTable,
}

/// The single record in the snapshot file.
#[derive(Serialize, Deserialize)]
enum Record {
    V1 {
        meta: SnapshotMeta,
        // `Bytes` is serialized in one copy, whereas `Vec<u8>` is serialized byte by byte.
        image: Bytes,
    },
}

/// Error building, saving or loading a snapshot.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SnapshotError {
    #[error("raft/{FILE}: {0}")]
    Io(#[from] io::Error),
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    Codec(#[from] codec::CodecError),
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error("raft stopped before the snapshot was saved")]
    Stopping,
}

/// Serializes the state into a snapshot image, on a separate thread if the disk supports it.
pub(crate) async fn encode(disk: &dyn Disk, replicated: Replicated) -> Result<Vec<u8>, SnapshotError> {
    Ok(offloaded(disk, move || codec::encode(&image(replicated))).await??)
}

/// Returns the content of a snapshot file that is encrypted with `key`.
fn file(key: &DataKey, record: &Record) -> Result<Vec<u8>, SnapshotError> {
    let Record::V1 { meta, image } = record;
    let (mut bytes, mut sealer) = Sealer::new(key, meta.last_log_id.map_or(0, |id| id.index), needs(image))?;
    bytes.extend(sealer.seal(Kind::Snapshot, 0, &codec::encode(record)?)?);
    Ok(bytes)
}

/// Returns the image of a state without a deduplication table.
pub(crate) fn image_of(state: State) -> Result<Vec<u8>, codec::CodecError> {
    codec::encode(&image(Replicated { state, dedup: DedupTable::default() }))
}

/// Returns the content of a snapshot file for a state without a deduplication table.
pub(crate) fn file_of(key: &DataKey, meta: SnapshotMeta, state: State) -> Result<Vec<u8>, SnapshotError> {
    file(key, &Record::V1 { meta, image: image_of(state)?.into() })
}

fn image(replicated: Replicated) -> Image {
    let dedup = match is_injected(Bug::SnapshotWithoutDedupTable) {
        true => DedupTable::default(),
        false => replicated.dedup,
    };
    let (contents, extras) = (replicated.state.snapshot_contents(), replicated.state.extras());
    let dedup = dedup.image();
    // Use the oldest format that can hold the state, so that older versions can still read it.
    let needs = replicated.state.needs();
    if needs > ShoalVersion::EARLIEST || extras.len() > contents.len() {
        Image::V4(needs.max(V4_SINCE), replicated.state, extras, dedup)
    } else if contents.is_empty() {
        Image::V2(replicated.state, dedup)
    } else {
        Image::V3(replicated.state, contents, dedup)
    }
}

pub(crate) fn decode(image: &[u8]) -> Result<Replicated, SnapshotError> {
    let (state, dedup) = match codec::decode_record(image)? {
        Image::V1(StateV1(state), dedup) => (state, dedup),
        Image::V2(state, dedup) => (state, dedup),
        Image::V3(state, contents, dedup) => {
            (state.with_extras(contents.into_iter().map(Extra::Content).collect()), dedup)
        }
        Image::V4(needs, state, extras, dedup) => (state.with_extras(extras).needing(needs), dedup),
    };
    Ok(Replicated { state, dedup: dedup.into() })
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
        let corrupt = |error: SnapshotError| match error {
            SnapshotError::Open(error) => error,
            SnapshotError::Io(error) => OpenError::io(FILE, error),
            other => OpenError::Corrupt { file: FILE.into(), offset: 64, reason: other.to_string() },
        };
        let found = match store.read().await.map_err(corrupt)? {
            None => None,
            Some((meta, image, under)) => {
                *store.under.lock() = Some(under);
                let replicated = decode(&image).map_err(corrupt)?;
                store.counters.snapshot_bytes.store(image.len() as u64, Relaxed);
                store.set_newest(meta.clone());
                Some((meta, replicated))
            }
        };
        Ok((store, found))
    }

    pub(crate) fn disk(&self) -> &dyn Disk {
        &*self.disk
    }

    fn set_newest(&self, meta: SnapshotMeta) {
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

    /// Reads the snapshot from disk, if there is one.
    pub(crate) async fn load(&self) -> Result<Option<(SnapshotMeta, Vec<u8>)>, SnapshotError> {
        Ok(self.read().await?.map(|(meta, image, _)| (meta, image)))
    }

    async fn read(&self) -> Result<Option<(SnapshotMeta, Vec<u8>, KeyId)>, SnapshotError> {
        let bytes = match self.disk.read(FILE).await {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        let mut scan = Scan::new(FILE, &bytes, &self.keys.all())?;
        let frame = scan.next_frame()?.filter(|frame| frame.kind == Kind::Snapshot).ok_or_else(|| {
            OpenError::Corrupt { file: FILE.into(), offset: 64, reason: "the snapshot is damaged".into() }
        })?;
        let Record::V1 { meta, image } = codec::decode_record(&frame.content)?;
        Ok(Some((meta, image.into(), scan.under)))
    }

    /// Replaces the stored snapshot unless that one is newer, and returns `image`. Retries while
    /// the disk is full.
    pub(crate) async fn save(&self, meta: SnapshotMeta, image: Vec<u8>) -> Result<Vec<u8>, SnapshotError> {
        let _one = self.saving.lock().await;
        if self.newest() > meta.last_log_id {
            return Ok(image);
        }
        let (key, size) = (self.keys.newest(), image.len() as u64);
        let record = Record::V1 { meta, image: image.into() };
        let bytes = file(&key, &record)?;
        let mut backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));
        loop {
            let write = self.disk.replace(FILE, bytes.clone());
            if is_injected(Bug::SnapshotNotAwaited) {
                tokio::spawn(write);
                break;
            }
            match write.await {
                Ok(()) => break,
                Err(error) if is_full(&error) => {
                    tracing::warn!(%error, "no disk space for a snapshot; the log will grow until space is freed");
                    if self.health.pause(backoff.next_delay()).await {
                        return Err(SnapshotError::Stopping);
                    }
                }
                Err(error) => {
                    self.health.fail(format!("raft/{FILE}: {error}"));
                    return Err(error.into());
                }
            }
        }
        let Record::V1 { meta, image } = record;
        *self.under.lock() = Some(key.id());
        self.counters.snapshot_bytes.store(size, Relaxed);
        self.set_newest(meta);
        Ok(image.into())
    }
}

#[cfg(test)]
mod tests {
    use shoal_core::model::{ContentId, ContentKind, ContentSpec, Meta, Secret, UnlockKey};
    use shoal_core::store::{Command, Write};

    use super::*;

    #[test]
    fn snapshot_round_trips_in_oldest_sufficient_format() {
        let mut state = State::default();
        state.skip(1);
        let decoded = |state: &State| {
            let replicated = Replicated { state: state.clone(), dedup: DedupTable::default() };
            let bytes = codec::encode(&image(replicated)).unwrap();
            (bytes[0], decode(&bytes).unwrap().state)
        };
        assert_eq!(decoded(&state), (1, state.clone()), "an empty state must use the V2 format");
        let spec = ContentSpec {
            kind: ContentKind::Secret,
            name: "key".into(),
            labels: Default::default(),
            is_template: false,
            data: Secret(vec![7]),
        };
        let content = Content { meta: Meta::default(), id: ContentId::from_u128(1), spec };
        let writes = vec![Write::ContentCreate(Box::new(content))];
        state.apply(2, 1, Command { writes, ..Command::default() }).unwrap();
        assert_eq!(decoded(&state), (2, state.clone()));
        let writes = vec![Write::UnlockKey(Some(UnlockKey::new([7; 32])))];
        state.apply(3, 1, Command { writes, ..Command::default() }).unwrap();
        assert_eq!(decoded(&state), (3, state.clone()), "an unlock key requires the V4 format");
        let writes = vec![Write::ContentRemove(ContentId::from_u128(1))];
        state.apply(4, 1, Command { writes, ..Command::default() }).unwrap();
        assert_eq!(decoded(&state), (3, state));
    }
}
