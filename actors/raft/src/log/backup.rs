//! Backup files, encrypted checkpoints, and the Raft directory of a restored manager.
//!
//! Both use the format of the other files (see `frame`) with one frame, and the backup key as the
//! data key. The frame repeats the file header, so that every byte is authenticated.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use shoal_core::backup::{BackupKey, Checkpoint};
use shoal_core::model::{NodeId, Timestamp};
use shoal_core::store::State;
use shoal_core::version::ShoalVersion;
use shoal_wire::codec;

use crate::disk::{Disk, offloaded};
use crate::error::{KeyError, OpenError};
use crate::log::frame::{self, FILE_HEADER, Kind, Scan, Sealer};
use crate::log::key::DataKey;
use crate::log::key_ring::KeyRing;
use crate::log::replay::{Head, is_fresh, segment_name};
use crate::log::snapshot;
use crate::types::{LogId, RaftNode, SnapshotMeta, StoredMembership, Vote};

/// The reason that a backup or checkpoint cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    #[error("invalid backup: expected a file from `shoal backup create` or the backup directory")]
    NotBackup,
    #[error(
        "failed to decrypt the backup: wrong backup key, or a damaged header; use the key that was \
         current when the backup was taken"
    )]
    WrongKey,
    #[error("the backup is damaged or incomplete: use another backup")]
    Damaged,
    #[error("the backup requires {0}, but this is {current}: upgrade this node", current = ShoalVersion::CURRENT)]
    TooNew(ShoalVersion),
}

/// The decrypted content of a backup file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backup {
    pub created_at: Timestamp,
    /// The Raft term of the manager that took the backup.
    pub term: u64,
    pub state: State,
}

#[derive(Serialize, Deserialize)]
enum StoredBackup {
    V1 { created_at: Timestamp, term: u64, image: Bytes },
}

#[derive(Serialize, Deserialize)]
enum StoredCheckpoint<T> {
    V1(T),
}

impl Backup {
    /// Returns the content of the backup file.
    ///
    /// # Errors
    /// Returns an error if the state cannot be encoded or encrypted.
    pub fn seal(self, key: &BackupKey) -> io::Result<Vec<u8>> {
        let Self { created_at, term, state } = self;
        let needs = state.needs();
        let image = snapshot::image_of(state).map_err(io::Error::other)?.into();
        seal(key, Kind::Backup, needs, &StoredBackup::V1 { created_at, term, image })
    }

    /// Decrypts, authenticates and decodes a backup file.
    ///
    /// # Errors
    /// Returns an error if the key is wrong, or if any byte of the file has changed.
    pub fn open(file: &[u8], key: &BackupKey) -> Result<Self, BackupError> {
        let StoredBackup::V1 { created_at, term, image } = open(key, Kind::Backup, file)?;
        let state = snapshot::decode(&image).map_err(|_| BackupError::Damaged)?.state;
        Ok(Self { created_at, term, state })
    }
}

/// Encrypts a checkpoint.
///
/// # Errors
/// Returns an error if it cannot be encoded or encrypted.
pub fn seal_checkpoint(checkpoint: &Checkpoint, key: &BackupKey) -> io::Result<Vec<u8>> {
    seal(key, Kind::Checkpoint, ShoalVersion::EARLIEST, &StoredCheckpoint::V1(checkpoint))
}

/// Decrypts and authenticates a checkpoint that a node has returned.
///
/// # Errors
/// Returns an error unless a manager encrypted exactly these bytes with `key`.
pub fn open_checkpoint(bytes: &[u8], key: &BackupKey) -> Result<Checkpoint, BackupError> {
    open(key, Kind::Checkpoint, bytes).map(|StoredCheckpoint::V1(checkpoint)| checkpoint)
}

fn seal(key: &BackupKey, kind: Kind, needs: ShoalVersion, value: &impl Serialize) -> io::Result<Vec<u8>> {
    let (mut file, mut sealer) = Sealer::new(&DataKey::new(key.0), 0, needs).map_err(io::Error::other)?;
    let content = [&file[..], &codec::encode(value).map_err(io::Error::other)?].concat();
    file.extend(sealer.seal(kind, 0, &content).map_err(io::Error::other)?);
    Ok(file)
}

fn open<T: DeserializeOwned>(key: &BackupKey, kind: Kind, file: &[u8]) -> Result<T, BackupError> {
    frame::encryption_key_id(file).ok_or(BackupError::NotBackup)?;
    let scan = Scan::new("backup", file, &[DataKey::new(key.0)]).map_err(|error| match error {
        OpenError::WrongKey { .. } => BackupError::WrongKey,
        OpenError::TooOld { needs, .. } => BackupError::TooNew(needs),
        _ => BackupError::Damaged,
    })?;
    let (header, rest) = file.split_at_checked(FILE_HEADER).ok_or(BackupError::NotBackup)?;
    // `Scan::next_frame` would search a damaged file for later frames, which is slow on hostile input.
    let frame = frame::open(&scan.key(), rest, 0).filter(|frame| frame.len == rest.len());
    let frame = frame.ok_or(BackupError::Damaged)?;
    if frame.kind != kind {
        return Err(BackupError::NotBackup);
    }
    let content = frame.content.strip_prefix(header).ok_or(BackupError::Damaged)?;
    codec::decode_record(content).map_err(|_| BackupError::Damaged)
}

/// Returns whether a Raft directory has a log or a snapshot.
///
/// # Errors
/// Returns an error if the directory cannot be listed.
pub async fn has_state(disk: &dyn Disk) -> io::Result<bool> {
    Ok(!is_fresh(&disk.list().await?))
}

/// Writes the files with which Raft starts from `state` in `term`, with `node` as its only voter.
/// The directory must be empty. If the state has an unlock key, the files are locked with it.
///
/// # Errors
/// Returns an error if a write fails. It does not wait for disk space, and may leave some files.
pub async fn install(
    disk: Arc<dyn Disk>,
    node: NodeId,
    addr: String,
    state: State,
    term: u64,
) -> io::Result<KeyRing> {
    let failed = |error| match error {
        KeyError::Io(error) => error,
        other => io::Error::other(other),
    };
    let keys = KeyRing::open(Arc::clone(&disk), None, true).await.map_err(failed)?;
    if let Some(unlock_key) = state.unlock_key() {
        keys.lock(Some(unlock_key.clone())).await.map_err(failed)?;
        keys.drop_old_keys().await.map_err(failed)?;
    }
    let (key, vote) = (keys.newest(), Vote::new(term, node));
    let last = Some(LogId::new(vote.leader_id, state.applied()));
    let head = codec::encode(&Head::V1 { node, vote: Some(vote), purged: last, last });
    let (mut segment, mut sealer) = Sealer::new(&key, 1, state.needs()).map_err(failed)?;
    segment.extend(sealer.seal(Kind::Head, 0, &head.map_err(io::Error::other)?).map_err(failed)?);
    disk.replace(&segment_name(1), segment).await?;

    let voters = BTreeMap::from([(node, RaftNode { addr })]);
    let membership = openraft::Membership::new(vec![BTreeSet::from([node])], voters);
    let meta = SnapshotMeta {
        last_log_id: last,
        last_membership: StoredMembership::new(last, membership),
        snapshot_id: format!("restored-{}", state.applied()),
    };
    let file = offloaded(&*disk, move || snapshot::file_of(&key, meta, state).map_err(io::Error::other));
    let file = file.await??;
    disk.replace(snapshot::FILE, file).await?;
    Ok(keys)
}

#[cfg(test)]
mod tests {
    use shoal_core::backup::BackupWrite;
    use shoal_core::model::{Node, UnlockKey};
    use shoal_core::store::{Command, Write};

    use super::*;
    use crate::disk::FileDisk;
    use crate::{MemoryNetwork, RaftConfig, RaftHandle};

    const KEY: BackupKey = BackupKey([7; 32]);
    const NODE: NodeId = NodeId::from_u128(1);

    fn backup(index: u64) -> Backup {
        let mut state = State::default();
        let writes = vec![
            Write::Backup(Box::new(BackupWrite::Key { key: KEY, replaces: false })),
            Write::UnlockKey(Some(UnlockKey::new([9; 32]))),
            Write::NodeCreate(Box::new(Node { id: NODE, ..Node::default() })),
        ];
        state.apply(index, 1, Command { writes, ..Command::default() }).unwrap();
        Backup { created_at: Timestamp(5), term: 3, state }
    }

    #[test]
    fn backup_round_trips_and_hides_its_content() {
        let file = backup(1).seal(&KEY).unwrap();
        assert_eq!(Backup::open(&file, &KEY), Ok(backup(1)));
        assert_eq!(Backup::open(&file, &BackupKey([8; 32])), Err(BackupError::WrongKey));
        assert!(!file.windows(32).any(|bytes| bytes == [7; 32] || bytes == [9; 32]));
    }

    #[test]
    fn any_change_to_a_backup_is_detected() {
        let file = backup(1).seal(&KEY).unwrap();
        for offset in 0..file.len() {
            let mut flipped = file.clone();
            flipped[offset] ^= 1;
            assert!(Backup::open(&flipped, &KEY).is_err(), "byte {offset}");
            assert!(Backup::open(&file[..offset], &KEY).is_err(), "length {offset}");
        }
        assert_eq!(Backup::open(&[&file[..], &[0]].concat(), &KEY), Err(BackupError::Damaged));
    }

    #[test]
    fn checkpoint_and_backup_are_not_interchangeable() {
        let checkpoint = Checkpoint::of(&backup(1).state, NODE).unwrap();
        let sealed = seal_checkpoint(&checkpoint, &KEY).unwrap();
        assert_eq!(open_checkpoint(&sealed, &KEY), Ok(checkpoint));
        assert_eq!(Backup::open(&sealed, &KEY), Err(BackupError::NotBackup));
        assert_eq!(open_checkpoint(&backup(1).seal(&KEY).unwrap(), &KEY), Err(BackupError::NotBackup));
    }

    #[tokio::test]
    async fn installed_state_is_locked_and_continues_above_its_index_and_term() {
        let (dir, index, term) = (tempfile::tempdir().unwrap(), 1 << 50, 1 << 40);
        let disk = Arc::new(FileDisk::open(dir.path()).unwrap());
        install(disk, NODE, "10.0.0.1:2377".into(), backup(index).state, term).await.unwrap();
        let transport = MemoryNetwork::default().transport(NODE);
        let mut config = RaftConfig::new(NODE, "10.0.0.1:2377".into(), dir.path().into(), transport);
        assert!(RaftHandle::start(config.clone()).await.is_err(), "the unlock key should be required");
        config.unlock_key = Some(UnlockKey::new([9; 32]));
        let raft = RaftHandle::start(config).await.unwrap();
        assert!(raft.propose(Command::default()).await.unwrap() > index);
        assert!(raft.metrics().term > term && raft.state().backup_key() == Some(&KEY));
        raft.shutdown().await;
    }
}
