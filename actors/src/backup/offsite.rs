//! Moves backups between the nodes and the destination. Their bytes pass through a manager.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::StreamExt as _;
use shoal_control::volume_protection::retention::Series;
use shoal_control::volume_protection::{
    Snapshot, SourceDigests, StoredBackup, Volumes, content_mark, images, is_in_future,
};
use shoal_model::labels::Labels;
use shoal_model::version::ShoalVersion;
use shoal_model::{BoxFuture, MoveId, NodeId, Timestamp};
use shoal_state::backup::{BackupKey, BackupName};
use shoal_state::protection::{Destination, LastSnapshot, RecoveryPoint};
use shoal_state::storage::{
    DataReader, PathMove, PathOutcome, PointDigest, StreamError, VolumeError, VolumePath,
};
use shoal_wire::v1::{VolumeCall, VolumeOutcome};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::FileStream;
use super::images::{ImageBackup, MissingImage, StoredImages};
use super::schedule::ManagerBackups;
use super::verification::Origin;
use crate::error::ApiError;
use crate::images::Images;
use crate::repository::{
    OpenRepository, PathRestore, PathTarget, Repository, RepositoryError, ServedReplica, StoredReplica,
    WritePermit,
};
use crate::volumes::{ArchivePart, CallData, ChannelWriter, DATA_TIMEOUT, VolumeCaller};

/// Slowest rate at which a node may send archives, after [`DATA_TIMEOUT`]. It occupies a slot for
/// that long.
const BYTES_PER_SECOND_MIN: u64 = 256 << 10;
/// Slowest rate at which a node may read its replica.
const READ_BYTES_PER_SECOND_MIN: u64 = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub(crate) enum OffsiteError {
    #[error("the cluster has no backup destination: run `shoal cluster backup destination set`")]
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
    #[error("the volume's node has no digest of the replica")]
    NoDigest,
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
    pub(crate) images: Arc<Images>,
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
    /// Waits for the start of the next archive.
    async fn begin(&mut self) -> Result<RecoveryPoint, OffsiteError> {
        if self.next.is_none() {
            self.next_bytes().await?;
        }
        let point = self.next.take().ok_or(OffsiteError::InvalidArchive)?;

        // The node also reads the data that it does not have to send.
        let reading = Duration::from_secs(point.bytes / READ_BYTES_PER_SECOND_MIN);
        self.time_left = self.time_left.saturating_add(reading);
        Ok(point)
    }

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
    pub(crate) missing: Option<MissingImage>,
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

        // Each check writes a lock and removes it. restic waits for a lock that disappears after it has
        // been listed, so the checks must not overlap.
        let state = self.caller.raft.state();
        for node in state.nodes() {
            if node.manager.is_some() && node.status.is_connected() && node.id != self.caller.node {
                let destination = Box::new(destination.clone());
                let call = VolumeCall::CheckDestination { destination, key: key.clone() };
                let checked = self.caller.call(node.id, call, CallData::default()).await;
                checked.map_err(OffsiteError::OtherManager)?;
            }
        }
        Ok(())
    }

    /// Asks the source what it has last sent to the replicas.
    pub(crate) async fn source_digests(
        &self,
        origin: Origin,
        volumes: &Volumes,
    ) -> Result<SourceDigests, VolumeError> {
        let mut newest = SourceDigests::new();
        if self.repository()?.files().is_ok() {
            for volume in volumes {
                let digests = origin.digests(&self.caller, volume).await?;
                newest.insert(volume.clone(), digests.last().copied());
            }
        }
        Ok(newest)
    }

    /// Stores replicas as `snapshots`, whose times are the earliest that their node may claim.
    /// Returns the backup of each volume.
    pub(crate) async fn store_volumes(
        &self,
        repository: &dyn Repository,
        permit: &WritePermit,
        origin: Origin,
        snapshots: Vec<Snapshot>,
        now: Timestamp,
        bytes: &AtomicU64,
    ) -> Result<Vec<StoredBackup>, OffsiteError> {
        let files = repository.files().ok();
        let volumes: Vec<_> = snapshots.iter().filter_map(|snapshot| snapshot.volume.clone()).collect();
        let call = match files {
            Some(_) => VolumeCall::ServeReplicas { volumes: volumes.clone() },
            None => VolumeCall::ExportReplicas { volumes: volumes.clone() },
        };

        let (data, parts) = CallData::default().with_output();
        let (data, requests) = data.with_input();
        let (end, ended) = mpsc::channel(1);
        let exporting = async {
            let _ = end.try_send(self.caller.call(origin.node, call, data).await.map(drop));
            drop(end);
            std::future::pending().await
        };

        let storing = async {
            let mut archives = Archives { parts, next: None, ended, bytes, time_left: DATA_TIMEOUT };
            let mut requests = ChannelWriter { sender: requests, wrap: std::convert::identity };
            let opened = archives.next_bytes().await.map(drop);
            let digests = match files {
                Some(_) => self.digests(origin, &volumes, opened).await?,
                None => opened.map(|()| vec![Vec::new(); volumes.len()])?,
            };

            let mut stored = Vec::new();
            for (snapshot, digests) in snapshots.into_iter().zip(digests) {
                let point = archives.begin().await?;
                let at = point.at.min(now).max(snapshot.at);
                let snapshot = Snapshot { at, ..snapshot.of_point(&point) };
                let result = if let Some(files) = files {
                    // A cluster whose minimum version is 0.3 can return to it. That version
                    // overlooks such backups, and would restore an older one.
                    let allows_files = self.caller.raft.state().needs() >= ShoalVersion::new(0, 4);
                    let replica =
                        ServedReplica { reader: &mut archives, writer: &mut requests, digests, allows_files };
                    files.store_replica(permit, &snapshot, replica).await
                } else {
                    let id = repository.store(permit, &snapshot, &mut archives).await;
                    id.map(|id| StoredReplica { id, digest: None })
                };

                if matches!(result, Err(RepositoryError::ReplicaDiffers)) {
                    origin.report_damage(&self.caller, &volumes).await;
                }
                let StoredReplica { id, digest } = result?;
                let content = content_mark(point.content, digest);
                stored.push(StoredBackup {
                    snapshot: LastSnapshot { id, content, is_empty: !point.has_files },
                    at,
                });
            }
            Ok(stored)
        };

        tokio::select! {
            biased;
            stored = Box::pin(storing) => stored,
            never = exporting => never,
        }
    }

    /// Returns the digests of each volume. `opened` is the result of opening the replicas, which
    /// must just have happened, because later rounds replace the digests.
    async fn digests(
        &self,
        origin: Origin,
        volumes: &[String],
        opened: Result<(), OffsiteError>,
    ) -> Result<Vec<Vec<PointDigest>>, OffsiteError> {
        // The node itself notices damaged metadata.
        if matches!(opened, Err(OffsiteError::Export(VolumeError::Invalid(_)))) {
            origin.report_damage(&self.caller, volumes).await;
        }
        opened?;

        let mut all = Vec::new();
        for volume in volumes {
            all.push(origin.digests(&self.caller, volume).await.map_err(OffsiteError::Export)?);
        }
        if all.iter().any(Vec::is_empty) { Err(OffsiteError::NoDigest) } else { Ok(all) }
    }

    /// Creates a volume with one path of a snapshot, and moves that into its target, if any.
    pub(crate) async fn restore_path(
        &self,
        restore: &PathRestore,
        bytes: &Arc<AtomicU64>,
    ) -> Result<PathOutcome, VolumeError> {
        let PathRestore { snapshot, path, node, name, target } = restore;

        let call = VolumeCall::Import {
            id: MoveId::from_u128(self.caller.random()),
            volume: name.clone(),
            labels: Labels::new(),
        };
        self.load_into(snapshot, Some(path), *node, call, bytes).await?;
        let Some(PathTarget { volume, replaced_name }) = target else { return Ok(PathOutcome::Created) };

        let request = PathMove {
            from: name.clone(),
            to: volume.clone(),
            path: path.clone(),
            replaced_name: replaced_name.clone(),
        };
        match self.caller.call(*node, VolumeCall::MovePath(request), CallData::default()).await {
            Ok(VolumeOutcome::Moved(outcome)) => Ok(outcome),
            Ok(_) => Err(VolumeError::Invalid("the node sent an invalid result of a restore".into())),
            Err(mut error) => {
                error.add_context(&format!("failed to move the restored data out of volume {name}"));
                Err(error)
            }
        }
    }

    /// Creates the volume `name` on `node` from a snapshot.
    pub(super) async fn restore_volume(
        &self,
        snapshot: &Snapshot,
        node: NodeId,
        name: String,
        bytes: &Arc<AtomicU64>,
    ) -> Result<(), VolumeError> {
        let call = VolumeCall::Import {
            id: MoveId::from_u128(self.caller.random()),
            volume: name,
            labels: Labels::new(),
        };
        self.load_into(snapshot, None, node, call, bytes).await
    }

    /// Makes a call whose input is the archive of a snapshot, or of one path in it.
    pub(crate) async fn load_into(
        &self,
        snapshot: &Snapshot,
        path: Option<&VolumePath>,
        node: NodeId,
        call: VolumeCall,
        bytes: &Arc<AtomicU64>,
    ) -> Result<(), VolumeError> {
        let repository = self.repository().map_err(|error| VolumeError::Conflict(error.to_string()))?;
        let (data, input) = CallData::counting(bytes).with_input();

        let loading = async {
            let mut writer = ChannelWriter { sender: input, wrap: std::convert::identity };
            let loaded = match path {
                Some(path) => {
                    async { repository.files()?.load_path(snapshot, path, &mut writer).await }.await
                }
                None => repository.load(snapshot, &mut writer).await,
            };
            match loaded {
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
    /// `not_before`. Its images are stored first, so that it can be restored once it is listed.
    pub(crate) async fn store_cluster(
        &self,
        repository: &dyn Repository,
        permit: &WritePermit,
        not_before: Option<Timestamp>,
    ) -> Result<ClusterSnapshot, OffsiteError> {
        let local = &self.backups.backups;
        let is_current = |at: Timestamp| Some(at) >= not_before && !is_in_future(at, (self.backups.clock)());
        let file = match local.last().success.filter(|file| is_current(file.name.created_at)) {
            Some(file) => file,
            None => self.backups.back_up(true).await?,
        };
        let at = file.name.created_at;

        let StoredImages { keys: images, missing } =
            Box::pin(self.store_images(repository, permit, file.name)).await;
        // The attempt is repeated for as long as an image is missing.
        let is_same = |it: &&Snapshot| it.volume.is_none() && it.at == at && it.images == images;
        if let Some(same) = permit.snapshots().iter().find(is_same).filter(|_| missing.is_some()) {
            return Ok(ClusterSnapshot { id: same.id.clone(), at, missing });
        }

        let opened = local.read(&self.caller.raft.state(), file.name).await?;
        let (bytes, content) = opened.ok_or(OffsiteError::LocalBackupRemoved(file.name))?;
        let snapshot =
            Snapshot { at, bytes, lineage: Series::of_cluster().lineage, images, ..Snapshot::default() };
        let id = repository.store(permit, &snapshot, &mut FileReader(content)).await?;
        Ok(ClusterSnapshot { id, at, missing })
    }

    async fn store_images(
        &self,
        repository: &dyn Repository,
        permit: &WritePermit,
        backup: BackupName,
    ) -> StoredImages {
        let Some(repository) = repository.images() else { return StoredImages::default() };
        let raft = &self.caller.raft;

        let decoded = self.backups.backups.decode(&raft.state(), backup).await;
        let needed = images::needed(&decoded.map_or_else(|| raft.state(), |backup| backup.state));
        ImageBackup { raft, images: &self.images, repository, permit }.store_all(needed).await
    }
}
