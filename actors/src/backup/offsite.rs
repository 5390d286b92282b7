//! Moves backups between the nodes and the destination. Their bytes pass through a manager.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::try_join_all;
use shoal_control::volume_protection::retention::cluster_retention;
use shoal_model::labels::Retention;
use shoal_model::{BoxFuture, MoveId, NodeId, Timestamp};
use shoal_state::backup::BackupKey;
use shoal_state::protection::{Destination, LastSnapshot, RecoveryPoint};
use shoal_state::storage::{DataReader, VolumeError};
use shoal_wire::v1::VolumeCall;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::FileStream;
use super::schedule::ManagerBackups;
use crate::repository::{OpenRepository, Repository, Snapshot};
use crate::volumes::{ArchivePart, CallData, ChannelWriter, DATA_TIMEOUT, VolumeCaller};

/// Slowest rate at which a node may send archives, after [`DATA_TIMEOUT`]. Other backups wait for
/// it.
const BYTES_PER_SECOND_MIN: u64 = 256 << 10;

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
    ended: mpsc::Receiver<Result<(), String>>,
    bytes: &'a AtomicU64,
    /// The time for which the node may still make the reader wait.
    patience: Duration,
}

impl DataReader for Archives<'_> {
    fn read(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, String>> {
        Box::pin(async {
            let started_at = Instant::now();
            let part = timeout(self.patience, self.parts.recv()).await;
            self.patience = self.patience.saturating_sub(started_at.elapsed());
            match part.map_err(|_| "the node sends the data too slowly".to_owned())? {
                Some(ArchivePart::Data(data)) => {
                    self.bytes.fetch_add(data.len() as u64, Ordering::Relaxed);
                    self.patience +=
                        Duration::from_micros(data.len() as u64 * 1_000_000 / BYTES_PER_SECOND_MIN);
                    return Ok(Some(data));
                }
                Some(ArchivePart::Begin(point)) => self.next = Some(point),
                None => self.ended.recv().await.ok_or("the node sent too few archives")??,
            }
            Ok(None)
        })
    }
}

struct FileReader(FileStream);

impl DataReader for FileReader {
    fn read(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, String>> {
        Box::pin(async {
            self.0.next().await.transpose().map(|it| it.map(Vec::from)).map_err(|it| it.to_string())
        })
    }
}

impl OffsiteBackups {
    /// Returns the repository of the configured destination.
    pub(crate) fn repository(&self) -> Result<Box<dyn Repository>, String> {
        let state = self.caller.raft.state();
        let offsite = state.protection().offsite.as_ref();
        let offsite =
            offsite.ok_or("the cluster has no backup destination: run `shoal backup destination set`")?;
        Ok((self.open)(&offsite.destination, &offsite.key))
    }

    /// Creates the repository, and has all other ready managers check that they can use it.
    pub(crate) async fn check(&self, destination: &Destination, key: &BackupKey) -> Result<(), String> {
        (self.open)(destination, key).initialize().await?;
        let state = self.caller.raft.state();
        let others = state.nodes().filter(|it| it.manager.is_some() && it.status.is_connected());
        let check = |node| {
            let call =
                VolumeCall::CheckDestination { destination: Box::new(destination.clone()), key: key.clone() };
            self.caller.call(node, call, CallData::default())
        };
        let checks = others.map(|it| it.id).filter(|node| *node != self.caller.node).map(check);
        let checked = try_join_all(Vec::from_iter(checks)).await;
        checked.map(drop).map_err(|error| format!("{error} (every manager needs access to the destination)"))
    }

    /// Stores the replicas on `node` as `snapshots`, whose times are the earliest that it may
    /// claim. Returns each volume's snapshot and the time of its data.
    pub(crate) async fn store_volumes(
        &self,
        node: NodeId,
        snapshots: Vec<Snapshot>,
        now: Timestamp,
        bytes: &AtomicU64,
    ) -> Result<Vec<(LastSnapshot, Timestamp)>, String> {
        let (repository, (data, parts)) = (self.repository()?, CallData::default().with_output());
        let (end, ended) = mpsc::channel(1);
        let volumes = snapshots.iter().filter_map(|snapshot| snapshot.volume.clone()).collect();
        let exporting = async {
            let result = self.caller.call(node, VolumeCall::ExportReplicas { volumes }, data).await;
            let _ = end.try_send(result.map(drop).map_err(|error| error.to_string()));
            drop(end);
            std::future::pending().await
        };
        let storing = async {
            let mut archives = Archives { parts, next: None, ended, bytes, patience: DATA_TIMEOUT };
            let mut stored = Vec::new();
            archives.read().await?;
            for snapshot in snapshots {
                let point = archives.next.take().ok_or("the node sent an invalid archive")?;
                let snapshot =
                    Snapshot { at: point.at.min(now).max(snapshot.at), bytes: point.bytes, ..snapshot };
                let id = repository.store(&snapshot, &mut archives).await?;
                stored.push((LastSnapshot { id, content: point.content }, snapshot.at));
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
        let repository = self.repository().map_err(VolumeError::Conflict)?;
        let (data, input) = CallData::counting(bytes).with_input();
        let call = VolumeCall::Import { id: MoveId::from_u128(self.caller.random()), volume: name };
        let loading = async {
            let mut writer = ChannelWriter(input, std::convert::identity);
            match repository.load(snapshot, &mut writer).await {
                // If the node has stopped reading, its result has the cause.
                Err(error) if !writer.0.is_closed() => return VolumeError::Unavailable(error),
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
    /// `request`. Returns its time.
    pub(crate) async fn store_cluster(&self, request: Option<Timestamp>) -> Result<Timestamp, String> {
        let (repository, local) = (self.repository()?, &self.backups.backups);
        repository.check_access().await?;
        let file = match local.last().success.filter(|file| Some(file.name.created_at) >= request) {
            Some(file) => file,
            None => self.backups.back_up(true).await.map_err(|error| error.to_string())?,
        };
        let opened =
            local.read(&self.caller.raft.state(), file.name).await.map_err(|error| error.to_string())?;
        let (bytes, content) = opened.ok_or_else(|| format!("backup {} has been removed", file.name))?;
        let snapshot =
            Snapshot { at: file.name.created_at, bytes, lineage: "cluster".into(), ..Snapshot::default() };
        repository.store(&snapshot, &mut FileReader(content)).await?;
        expire(&*repository, None, &cluster_retention()).await;
        Ok(snapshot.at)
    }
}

/// Applies a retention policy. A failure does not affect the new backup, and the next one tries
/// again.
pub(crate) async fn expire(repository: &dyn Repository, volume: Option<&str>, retention: &Retention) {
    if let Err(error) = repository.expire(volume, retention).await {
        tracing::warn!(volume, error, "failed to remove expired backups from the destination");
    }
}
