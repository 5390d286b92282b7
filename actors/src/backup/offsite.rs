//! Moves backups between the nodes and the destination. Their bytes pass through a manager.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::try_join_all;
use shoal_control::volume_protection::retention::Series;
use shoal_control::volume_protection::{Snapshot, StoredBackup, is_in_future};
use shoal_model::{BoxFuture, MoveId, NodeId, Timestamp};
use shoal_state::backup::{BackupKey, BackupName};
use shoal_state::protection::{Destination, LastSnapshot, RecoveryPoint};
use shoal_state::storage::{DataReader, StreamError, VolumeError};
use shoal_wire::v1::VolumeCall;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::FileStream;
use super::schedule::ManagerBackups;
use crate::error::ApiError;
use crate::repository::{OpenRepository, Repository, RepositoryError, WritePermit};
use crate::volumes::{ArchivePart, CallData, ChannelWriter, DATA_TIMEOUT, VolumeCaller};

/// Slowest rate at which a node may send archives, after [`DATA_TIMEOUT`]. It occupies a slot for
/// that long.
const BYTES_PER_SECOND_MIN: u64 = 256 << 10;

#[derive(Debug, thiserror::Error)]
pub(crate) enum OffsiteError {
    #[error("the cluster has no backup destination: run `shoal backup destination set`")]
    NoDestination,
    #[error(transparent)]
    Repository(#[from] RepositoryError),
    #[error("{0} (every manager needs access to the destination)")]
    OtherManager(VolumeError),
    #[error(transparent)]
    Export(VolumeError),
    #[error("the node sends the data too slowly")]
    SlowNode,
    #[error("the node sent too few archives")]
    TooFewArchives,
    #[error("the node sent an invalid archive")]
    InvalidArchive,
    #[error(transparent)]
    LocalBackup(#[from] ApiError),
    #[error("backup {0} has been removed")]
    LocalBackupRemoved(BackupName),
}

impl From<OffsiteError> for VolumeError {
    fn from(error: OffsiteError) -> Self {
        Self::Unavailable(error.to_string())
    }
}

/// A manager's access to the destination of backups.
pub(crate) struct OffsiteBackups {
    pub(crate) caller: Arc<VolumeCaller>,
    pub(crate) open: OpenRepository,
    pub(crate) backups: Arc<ManagerBackups>,
}

/// Reads the archives of an export, one after another.
struct Archives<'a> {
    parts: mpsc::Receiver<ArchivePart>,
    /// The start of the following archive, once the current one has ended.
    next: Option<RecoveryPoint>,
    /// Receives the result of the call, which ends the last archive.
    ended: mpsc::Receiver<Result<(), VolumeError>>,
    bytes: &'a AtomicU64,
    /// The time for which the node may still make the reader wait.
    time_left: Duration,
}

impl Archives<'_> {
    /// Returns the next bytes of the current archive, or `None` at its end.
    async fn next_bytes(&mut self) -> Result<Option<Vec<u8>>, OffsiteError> {
        let started_at = Instant::now();
        let part = timeout(self.time_left, self.parts.recv()).await;
        self.time_left = self.time_left.saturating_sub(started_at.elapsed());

        match part.map_err(|_| OffsiteError::SlowNode)? {
            Some(ArchivePart::Data(data)) => {
                self.bytes.fetch_add(data.len() as u64, Ordering::Relaxed);
                self.time_left += Duration::from_micros(data.len() as u64 * 1_000_000 / BYTES_PER_SECOND_MIN);
                Ok(Some(data))
            }
            Some(ArchivePart::Begin(point)) => {
                self.next = Some(point);
                Ok(None)
            }
            None => {
                let result = self.ended.recv().await.ok_or(OffsiteError::TooFewArchives)?;
                result.map(|()| None).map_err(OffsiteError::Export)
            }
        }
    }
}

impl DataReader for Archives<'_> {
    fn read(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, StreamError>> {
        Box::pin(async { self.next_bytes().await.map_err(|error| StreamError::Broken(error.to_string())) })
    }
}

struct FileReader(FileStream);

impl DataReader for FileReader {
    fn read(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, StreamError>> {
        Box::pin(async {
            let next = self.0.next().await.transpose();
            next.map(|bytes| bytes.map(Vec::from)).map_err(|error| StreamError::Broken(error.to_string()))
        })
    }
}

/// A backup of the cluster at the destination.
pub(crate) struct ClusterSnapshot {
    /// The start of its ID.
    pub(crate) id: String,
    pub(crate) at: Timestamp,
}

impl OffsiteBackups {
    /// Returns the repository of the configured destination.
    pub(crate) fn repository(&self) -> Result<Box<dyn Repository>, OffsiteError> {
        let state = self.caller.raft.state();
        let offsite = state.protection().offsite.as_ref().ok_or(OffsiteError::NoDestination)?;
        Ok((self.open)(&offsite.destination, &offsite.key))
    }

    /// Creates the repository, and has all other ready managers check that they can use it.
    pub(crate) async fn check(&self, destination: &Destination, key: &BackupKey) -> Result<(), OffsiteError> {
        (self.open)(destination, key).initialize().await?;

        let state = self.caller.raft.state();
        let mut checks = Vec::new();
        for node in state.nodes() {
            if node.manager.is_some() && node.status.is_connected() && node.id != self.caller.node {
                let destination = Box::new(destination.clone());
                let call = VolumeCall::CheckDestination { destination, key: key.clone() };
                checks.push(self.caller.call(node.id, call, CallData::default()));
            }
        }
        try_join_all(checks).await.map(drop).map_err(OffsiteError::OtherManager)
    }

    /// Stores the replicas on `node` as `snapshots`, whose times are the earliest that it may
    /// claim. Returns the backup of each volume.
    pub(crate) async fn store_volumes(
        &self,
        permit: &WritePermit,
        node: NodeId,
        snapshots: Vec<Snapshot>,
        now: Timestamp,
        bytes: &AtomicU64,
    ) -> Result<Vec<StoredBackup>, OffsiteError> {
        let repository = self.repository()?;
        let (data, parts) = CallData::default().with_output();
        let (end, ended) = mpsc::channel(1);

        let volumes = snapshots.iter().filter_map(|snapshot| snapshot.volume.clone()).collect();
        let exporting = async {
            let result = self.caller.call(node, VolumeCall::ExportReplicas { volumes }, data).await;
            let _ = end.try_send(result.map(drop));
            drop(end);
            std::future::pending().await
        };

        let storing = async {
            let mut archives = Archives { parts, next: None, ended, bytes, time_left: DATA_TIMEOUT };
            archives.next_bytes().await?;

            let mut stored = Vec::new();
            for snapshot in snapshots {
                let point = archives.next.take().ok_or(OffsiteError::InvalidArchive)?;
                let at = point.at.min(now).max(snapshot.at);
                let id = repository
                    .store(permit, &Snapshot { at, ..snapshot.of_point(&point) }, &mut archives)
                    .await?;
                stored.push(StoredBackup { snapshot: LastSnapshot { id, content: point.content }, at });
            }
            Ok(stored)
        };

        tokio::select! {
            biased;
            stored = storing => stored,
            never = exporting => never,
        }
    }

    /// Creates the volume `name` on `node` from a snapshot.
    pub(crate) async fn restore_volume(
        &self,
        snapshot: &Snapshot,
        node: NodeId,
        name: String,
        bytes: &Arc<AtomicU64>,
    ) -> Result<(), VolumeError> {
        let call = VolumeCall::Import { id: MoveId::from_u128(self.caller.random()), volume: name };
        self.load_into(snapshot, node, call, bytes).await
    }

    /// Makes a call whose input is the archive of a snapshot.
    pub(crate) async fn load_into(
        &self,
        snapshot: &Snapshot,
        node: NodeId,
        call: VolumeCall,
        bytes: &Arc<AtomicU64>,
    ) -> Result<(), VolumeError> {
        let repository = self.repository().map_err(|error| VolumeError::Conflict(error.to_string()))?;
        let (data, input) = CallData::counting(bytes).with_input();

        let loading = async {
            let mut writer = ChannelWriter { sender: input, wrap: std::convert::identity };
            match repository.load(snapshot, &mut writer).await {
                // If the node has stopped reading, its result has the cause.
                Err(error) if !writer.sender.is_closed() => return VolumeError::from(error),
                _ => drop(writer),
            }
            std::future::pending().await
        };

        tokio::select! {
            biased;
            imported = self.caller.call(node, call, data) => imported.map(drop),
            error = loading => Err(error),
        }
    }

    /// Uploads this manager's newest backup of the cluster, or a new one if that is older than
    /// `request`.
    pub(crate) async fn store_cluster(
        &self,
        permit: &WritePermit,
        request: Option<Timestamp>,
    ) -> Result<ClusterSnapshot, OffsiteError> {
        let repository = self.repository()?;

        let local = &self.backups.backups;
        let is_current = |at: Timestamp| Some(at) >= request && !is_in_future(at, (self.backups.clock)());
        let file = match local.last().success.filter(|file| is_current(file.name.created_at)) {
            Some(file) => file,
            None => self.backups.back_up(true).await?,
        };
        let opened = local.read(&self.caller.raft.state(), file.name).await?;
        let (bytes, content) = opened.ok_or(OffsiteError::LocalBackupRemoved(file.name))?;

        let at = file.name.created_at;
        let snapshot = Snapshot { at, bytes, lineage: Series::of_cluster().lineage, ..Snapshot::default() };
        let id = repository.store(permit, &snapshot, &mut FileReader(content)).await?;
        Ok(ClusterSnapshot { id, at })
    }
}
