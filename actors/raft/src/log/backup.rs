//! Backup files, encrypted checkpoints, and the Raft directory of a restored manager.
//!
//! A backup is encrypted with the backup key, and has the format of a snapshot (see `sealed` and
//! `image`). A checkpoint has one frame, which repeats the file header so that every byte is
//! authenticated. Its key is derived from that of the root CA. Every backup that the nodes accept
//! has that key, so a restore can read the checkpoints even if the backup key has changed since.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use ring::hmac;
use serde::{Deserialize, Serialize};
use shoal_model::version::ShoalVersion;
use shoal_model::{NodeId, RootCa, Timestamp};
use shoal_state::backup::{BackupKey, Checkpoint};
use shoal_state::store::{State, needs_of};
use shoal_wire::codec;

use crate::disk::{Disk, FileStream};
use crate::error::{KeyError, OpenError};
use crate::log::frame::{self, FILE_HEADER, Kind, Scan, Sealer};
use crate::log::image::{self, Decoder, Replicated};
use crate::log::key::DataKey;
use crate::log::key_ring::KeyRing;
use crate::log::replay::{Head, is_fresh, segment_name};
use crate::log::sealed::{Header, Reader};
use crate::log::snapshot;
use crate::types::{LogId, RaftNode, SnapshotMeta, StoredMembership, Vote};

/// The reason that a backup or checkpoint cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    #[error("invalid backup: expected a file from `shoal cluster backup create` or the backup directory")]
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
    #[error(
        "the backup was written by Shoal 0.1 or 0.2, which this version cannot read: restore it with \
         the version that wrote it, or create a new cluster"
    )]
    Unsupported,
    #[error("failed to read the backup: {0}")]
    Io(String),
}

impl From<OpenError> for BackupError {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::Io { source, .. } => Self::Io(source.to_string()),
            OpenError::Corrupt { offset: 0, .. } => Self::NotBackup,
            OpenError::WrongKey { .. } => Self::WrongKey,
            OpenError::TooOld { needs, .. } => Self::TooNew(needs),
            OpenError::Unsupported { .. } => Self::Unsupported,
            _ => Self::Damaged,
        }
    }
}

/// The decrypted content of a backup file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backup {
    pub created_at: Timestamp,
    /// The Raft term of the manager that took the backup.
    pub term: u64,
    pub state: State,
}

/// The head of a backup file.
#[derive(Serialize, Deserialize)]
enum BackupHead {
    V1 { created_at: Timestamp, term: u64 },
}

#[derive(Serialize, Deserialize)]
enum StoredCheckpoint<T> {
    V1(T),
}

impl Backup {
    /// Writes the file `name` atomically and durably, and returns its size in bytes. The file gets
    /// its name only after it has been read back and decoded.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written or fails the verification.
    pub async fn write(&self, disk: &dyn Disk, name: &str, key: &BackupKey) -> io::Result<u64> {
        let (key, needs) = (DataKey::new(key.0), self.state.needs());
        let header = Header { key: &key, kind: Kind::Backup, number: 0, needs };
        let head = BackupHead::V1 { created_at: self.created_at, term: self.term };
        let replicated = Box::new(Replicated { state: self.state.clone(), ..Replicated::default() });
        Ok(image::save(disk, name, &header, &head, &replicated).await?)
    }

    /// Decrypts, authenticates and decodes a backup file. To save memory, the result shares its
    /// unchanged objects with `known`.
    ///
    /// # Errors
    /// Returns an error if the key is wrong, or if any byte of the file has changed.
    pub async fn read(file: FileStream, key: &BackupKey, known: State) -> Result<Self, BackupError> {
        let (BackupHead::V1 { created_at, term }, mut reader) =
            Reader::open("backup", file, &[DataKey::new(key.0)], Kind::Backup).await?;
        let state = Box::pin(Decoder::sharing(known, reader.needs).read(&mut reader)).await?.state;
        Ok(Self { created_at, term, state })
    }
}

fn checkpoint_key(root: &RootCa) -> DataKey {
    let key = hmac::Key::new(hmac::HMAC_SHA256, &root.key_der.0);
    DataKey::new(hmac::sign(&key, b"shoal checkpoint").as_ref().first_chunk().copied().unwrap_or_default())
}

/// Encrypts a checkpoint.
///
/// # Errors
/// Returns an error if it cannot be encoded or encrypted.
pub fn seal_checkpoint(checkpoint: &Checkpoint, root: &RootCa) -> io::Result<Vec<u8>> {
    let needs = needs_of(checkpoint).required();
    let sealer = Sealer::new(&checkpoint_key(root), 0, needs);
    let (mut file, mut sealer) = sealer.map_err(io::Error::other)?;
    let encoded = codec::encode_record(&StoredCheckpoint::V1(checkpoint), needs).map_err(io::Error::other)?;
    let content = [&file[..], &encoded].concat();
    file.extend(sealer.seal(Kind::Checkpoint, 0, &content).map_err(io::Error::other)?);
    Ok(file)
}

/// Decrypts and authenticates a checkpoint that a node has returned.
///
/// # Errors
/// Returns an error unless a manager encrypted exactly these bytes for `root`.
pub fn open_checkpoint(file: &[u8], root: &RootCa) -> Result<Checkpoint, BackupError> {
    let scan = Scan::new("checkpoint", file, &[checkpoint_key(root)])?;
    let (header, rest) = file.split_at_checked(FILE_HEADER).ok_or(BackupError::NotBackup)?;
    if frame::peek(rest).is_some_and(|(kind, _)| kind != Kind::Checkpoint) {
        return Err(BackupError::NotBackup);
    }
    // `Scan::next_frame` would search a damaged file for later frames, which is slow on hostile input.
    let frame = frame::open(&scan.key(), rest, 0).filter(|frame| frame.len == rest.len());
    let frame = frame.ok_or(BackupError::Damaged)?;
    let content = frame.content.strip_prefix(header).ok_or(BackupError::Damaged)?;
    let StoredCheckpoint::V1(checkpoint) =
        codec::decode_record(content, scan.needs).map_err(|_| BackupError::Damaged)?;
    Ok(checkpoint)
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
    let head = codec::encode(&Head::V1 { node, vote: Some(vote), purged: last, last }, ShoalVersion::BASE);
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
    Box::pin(snapshot::write(disk, key, meta, Replicated { state, ..Replicated::default() })).await?;
    Ok(keys)
}

#[cfg(test)]
mod tests {
    use shoal_model::{Node, UnlockKey};
    use shoal_state::backup::BackupWrite;
    use shoal_state::store::{Command, Write};

    use super::*;
    use crate::disk::{FileDisk, stream_of};
    use crate::released::released;
    use crate::tests::disks::MemDisk;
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

    async fn sealed() -> Vec<u8> {
        let disk = MemDisk::default();
        let size = backup(1).write(&disk, "file", &KEY).await.unwrap();
        assert_eq!(
            (disk.list().await.unwrap(), disk.size("file").await.unwrap()),
            (vec!["file".to_owned()], size)
        );
        disk.read("file").await.unwrap()
    }

    async fn open(file: &[u8], key: &BackupKey) -> Result<Backup, BackupError> {
        Backup::read(stream_of(file.to_vec()), key, State::default()).await
    }

    #[tokio::test]
    async fn endless_input_is_rejected() {
        let start = [stream_of(Vec::new()), stream_of(sealed().await)];
        for (start, error) in start.into_iter().zip([BackupError::NotBackup, BackupError::Damaged]) {
            let zeros = futures_util::stream::repeat_with(|| Ok(bytes::Bytes::from_static(&[0; 100])));
            let file = Box::pin(futures_util::StreamExt::chain(start, zeros));
            assert_eq!(Backup::read(file, &KEY, State::default()).await, Err(error));
        }
    }

    #[tokio::test]
    async fn backup_that_cannot_be_read_back_leaves_no_file() {
        let disk = MemDisk::default();
        disk.corrupts.store(true, std::sync::atomic::Ordering::SeqCst);
        let error = backup(1).write(&disk, "file", &KEY).await.unwrap_err();
        assert!(error.to_string().starts_with("verification failed"), "{error}");
        assert!(disk.list().await.unwrap().is_empty());
    }

    #[tokio::test]
    async fn backup_round_trips_and_hides_its_content() {
        let file = sealed().await;
        assert_eq!(open(&file, &KEY).await, Ok(backup(1)));
        assert_eq!(open(&file, &BackupKey([8; 32])).await, Err(BackupError::WrongKey));
        assert!(!file.windows(32).any(|bytes| bytes == [7; 32] || bytes == [9; 32]));
    }

    #[tokio::test]
    async fn any_change_to_a_backup_is_detected() {
        let file = sealed().await;
        for offset in 0..file.len() {
            let mut flipped = file.clone();
            flipped[offset] ^= 1;
            assert!(open(&flipped, &KEY).await.is_err(), "byte {offset}");
            assert!(open(&file[..offset], &KEY).await.is_err(), "length {offset}");
        }
        assert_eq!(open(&[&file[..], &[0]].concat(), &KEY).await, Err(BackupError::Damaged));
    }

    #[tokio::test]
    async fn checkpoint_and_backup_are_not_interchangeable() {
        let checkpoint = Checkpoint::of(&backup(1).state, NODE).unwrap();
        let root = |key| RootCa { key_der: shoal_model::Secret(vec![key]), ..RootCa::default() };
        let file = seal_checkpoint(&checkpoint, &root(1)).unwrap();
        assert_eq!(open_checkpoint(&file, &root(1)), Ok(checkpoint));
        assert_eq!(open_checkpoint(&file, &root(2)), Err(BackupError::WrongKey));
        assert!(open(&file, &KEY).await.is_err() && open_checkpoint(&sealed().await, &root(1)).is_err());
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

    #[tokio::test]
    async fn released_backup_is_read() {
        for file in released("records/backup", &sealed().await) {
            assert_eq!(open(&file, &KEY).await, Ok(backup(1)));
        }
    }

    #[test]
    fn released_checkpoint_is_read() {
        let root = RootCa { key_der: shoal_model::Secret(vec![1]), ..RootCa::default() };
        let current = seal_checkpoint(&Checkpoint::of(&backup(4).state, NODE).unwrap(), &root).unwrap();
        for file in released("records/checkpoint", &current) {
            let checkpoint = open_checkpoint(&file, &root).unwrap();
            assert_eq!((checkpoint.node, checkpoint.index), (NODE, 4));
            assert!(!checkpoint.records.is_empty());
        }
    }

    #[tokio::test]
    async fn backup_of_a_newer_version_is_rejected_with_that_version() {
        let (header, _) = Sealer::new(&DataKey::new(KEY.0), 0, ShoalVersion::NEXT).unwrap();
        let file = [&header[..], &sealed().await[FILE_HEADER..]].concat();

        assert_eq!(open(&file, &KEY).await, Err(BackupError::TooNew(ShoalVersion::NEXT)));
    }
}
