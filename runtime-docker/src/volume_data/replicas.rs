//! The replicas of one node, and its rounds as a source.
//!
//! Replicas are stored in `shoal-replicas/NODE` in the engine's data directory. The engine does not
//! know them, so they cannot be pruned or mounted.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use shoal_model::version::ShoalVersion;
use shoal_model::{FoundCopy, MoveId, NodeId, VolumeClaim, VolumeStamp};
use shoal_state::protection::{RecoveryPoint, Takeover, TakeoverData};
use shoal_state::storage::{
    CopyCause, DataReader, DataWriter, PathMove, PathOutcome, PointDigest, Preflight, Replacement,
    ReplicaArchive, ReplicaFuture, ReplicaStore, ReplicaUse, Round, RoundVolume, VolumeError, VolumeFuture,
    VolumeStore as _,
};
use tokio::sync::{Mutex, OnceCell, OwnedMutexGuard};

use super::capture::{Captured, send_round};
use super::emptied::{Keeper as _, KeptVolumes};
use super::index::summarize;
use super::index_cache::IndexCache;
use super::preflight::require_host_path;
use super::receive::copy_tree;
use super::record::{Header, Record};
use super::replica::{Replica, StoredPoint};
use super::reserve::Reserve;
use super::round::{Receiving, receive_round};
use super::sent_points::SentPoints;
use super::snapshot::Subvolume;
use super::writers::Containers;
use super::{
    Labels, VolumeData, archive, backup, blocking, check_name, io_error, path_move, pipe, staging_name,
    without_own_labels,
};
use crate::id_map::IdMap;

/// The locks of one replica. To take both, lock `files` first.
#[derive(Default)]
struct Locks {
    /// Held while the files are read or changed.
    files: Arc<Mutex<()>>,
    /// Held while the point or the journals are read or changed. It has the last complete pass
    /// of a replica without a point.
    point: Arc<Mutex<u64>>,
    /// Held on the source, from the first command of a round to the last.
    commands: Arc<Mutex<()>>,
    /// Held during a takeover, before the others.
    takeover: Mutex<()>,
}

pub(crate) struct Replicas {
    data: VolumeData,
    dir: OnceCell<PathBuf>,
    locks: parking_lot::Mutex<BTreeMap<String, Arc<Locks>>>,
    indexes: Arc<parking_lot::Mutex<IndexCache>>,
    sent: Arc<parking_lot::Mutex<SentPoints>>,
    cleanup: OnceCell<()>,
}

/// A replica that is up to date with its point, and that does not change.
struct Opened {
    volume: String,
    replica: Replica,
    stored: StoredPoint,
    ids: IdMap,
    _files: OwnedMutexGuard<()>,
}

/// Open replicas, and the locks of their points, which keep rounds from changing them.
struct Locked<T> {
    opened: T,
    points: Vec<OwnedMutexGuard<u64>>,
}

/// A replica that is being opened.
struct Opening {
    volume: String,
    replica: Replica,
    files: OwnedMutexGuard<()>,
}

impl Opening {
    /// Completes an interrupted round, and applies the journals. It blocks.
    fn finish(self, ids: &IdMap) -> Result<Opened, VolumeError> {
        let Self { volume, replica, files } = self;
        let failed = |error| io_error("read the replica of", &volume, error);
        let missing = || VolumeError::NotFound(format!("the node has no replica of volume {volume}"));

        let stored = replica.recover().map_err(failed)?.ok_or_else(missing)?;
        replica.update(&stored, ids).map_err(failed)?;
        Ok(Opened { volume, replica, stored, ids: ids.clone(), _files: files })
    }
}

/// A replica that a round is updating.
struct Updating {
    volume: RoundVolume,
    replica: Replica,
    point: OwnedMutexGuard<u64>,
    locks: Arc<Locks>,
}

impl ReplicaArchive for Opened {
    fn point(&self) -> RecoveryPoint {
        self.stored.point
    }

    fn export<'a>(self: Box<Self>, writer: &'a mut dyn DataWriter) -> VolumeFuture<'a> {
        Box::pin(async move {
            let volume = self.volume.clone();
            let exported = pipe::run(None, Some(writer), move |pipe| {
                let opened = *self;
                archive::export(&opened.replica.data(), &opened.ids, pipe)
            });
            exported.await.map_err(|error| io_error("read the replica of", &volume, error))
        })
    }

    fn serve<'a>(
        self: Box<Self>,
        reader: &'a mut dyn DataReader,
        writer: &'a mut dyn DataWriter,
    ) -> VolumeFuture<'a> {
        Box::pin(async move {
            let volume = self.volume.clone();
            let served = backup::serve(self.replica.data(), self.ids.clone(), self, reader, writer).await;
            served.map_err(|error| io_error("read the replica of", &volume, error))
        })
    }
}

impl Replicas {
    pub(crate) fn new(data: VolumeData) -> Self {
        Self {
            data,
            dir: OnceCell::new(),
            locks: Default::default(),
            indexes: Arc::default(),
            sent: Arc::default(),
            cleanup: OnceCell::new(),
        }
    }

    /// Returns the directory of this node's replicas.
    async fn find_dir(&self) -> Result<PathBuf, VolumeError> {
        let root = self.data.engine_directory().await?;
        let root =
            root.ok_or_else(|| VolumeError::Disk("the daemon cannot access the engine's directory".into()))?;
        Ok(root.join("shoal-replicas").join(self.data.node.to_string()))
    }

    async fn replica(&self, volume: &str) -> Result<Replica, VolumeError> {
        check_name(volume)?;
        let dir = self.dir.get_or_try_init(|| self.find_dir()).await?;
        Ok(Replica::new(dir, volume))
    }

    fn locks_of(&self, volume: &str) -> Arc<Locks> {
        Arc::clone(self.locks.lock().entry(volume.to_owned()).or_default())
    }

    async fn lock_files(&self, volume: &str) -> OwnedMutexGuard<()> {
        Arc::clone(&self.locks_of(volume).files).lock_owned().await
    }

    async fn lock_point(&self, volume: &str) -> OwnedMutexGuard<u64> {
        Arc::clone(&self.locks_of(volume).point).lock_owned().await
    }

    async fn open_all(&self, volumes: &[String]) -> Result<Locked<Vec<Opened>>, VolumeError> {
        let ids = self.data.ids().await?;

        let mut replicas = Vec::new();
        for volume in volumes {
            let replica = self.replica(volume).await?;
            replicas.push(Opening { volume: volume.clone(), replica, files: self.lock_files(volume).await });
        }
        let mut points = Vec::new();
        for volume in volumes {
            points.push(self.lock_point(volume).await);
        }

        // The thread holds the locks, because it continues if the caller is cancelled.
        let opening = tokio::task::spawn_blocking(move || {
            let mut opened = Vec::new();
            for replica in replicas {
                opened.push(replica.finish(&ids)?);
            }
            Ok(Locked { opened, points })
        });
        opening.await.map_err(|error| VolumeError::Unavailable(error.to_string()))?
    }

    async fn open_one(&self, volume: &str) -> Result<Locked<Opened>, VolumeError> {
        let Locked { mut opened, points } = self.open_all(&[volume.to_owned()]).await?;
        let opened = opened.pop().ok_or_else(|| VolumeError::NotFound(volume.to_owned()))?;
        Ok(Locked { opened, points })
    }

    /// Turns a replica into a new volume.
    async fn publish(&self, locked: Locked<Opened>, name: &str, header: Header) -> Result<(), VolumeError> {
        let data = self.data.clone();
        let name = name.to_owned();
        let publishing = tokio::spawn(async move {
            // The task holds the locks, because it continues if the caller is cancelled.
            let Locked { opened, points: _points } = locked;
            let Opened { volume, replica, _files, .. } = opened;

            let staging = staging_name(MoveId::default(), &volume);
            let from = replica.data();
            let to = data.create(&staging, Labels::new()).await?;
            if from.can_rename_to(&to) {
                data.rename(None, from, &name, header, ()).await?;
                data.remove(&staging).await?;
            } else {
                let copy = to.clone();
                blocking("promote", &volume, move || copy_tree(&from, &copy, || Ok(()))).await?;
                data.rename(Some(&staging), to, &name, header, ()).await?;
            }

            blocking("remove the replica of", &volume, move || replica.remove()).await
        });
        publishing.await.map_err(|error| VolumeError::Unavailable(error.to_string()))?
    }

    /// Returns the stamp of a replica's point, after any round in progress.
    async fn stored_stamp(&self, volume: &str) -> Result<Option<VolumeStamp>, VolumeError> {
        Ok(self.stored_point(volume).await?.map(|point| point.stamp))
    }

    async fn stored_point(&self, volume: &str) -> Result<Option<RecoveryPoint>, VolumeError> {
        let replica = self.replica(volume).await?;
        let point = self.lock_point(volume).await;

        let recovering = move || {
            let _point = point;
            Ok(replica.recover()?.map(|stored| stored.point))
        };
        blocking("read the replica of", volume, recovering).await
    }

    /// Frees the disk space that earlier rounds hold, and keeps doing so. Only the first successful
    /// call has an effect.
    async fn start_cleanup(&self) -> Result<(), VolumeError> {
        let starting = || async {
            let dir = self.dir.get_or_try_init(|| self.find_dir()).await?;
            let volumes = dir.parent().unwrap_or(dir).with_file_name("volumes");
            let deleting = move || Subvolume::open(&volumes).inspect(Subvolume::delete_leftovers);
            let _ = tokio::task::spawn_blocking(deleting).await;

            tokio::spawn(IndexCache::watch_space(Arc::downgrade(&self.indexes)));
            Ok(())
        };
        self.cleanup.get_or_try_init(starting).await.copied()
    }

    async fn capture(
        &self,
        round: &Round,
        receiver: ShoalVersion,
        reader: &mut dyn DataReader,
        writer: &mut dyn DataWriter,
    ) -> Result<(), VolumeError> {
        self.start_cleanup().await?;
        let ids = self.data.ids().await?;
        let mut volumes = Vec::new();
        for volume in round.volumes.iter().cloned() {
            let found = self.data.require(&volume.name).await?;
            let root = found.root()?;
            volumes.push(Captured { volume, root, labels: found.labels, indexes: Vec::new() });
        }

        let first = round.volumes.first().map_or("", |volume| volume.name.as_str());
        let mut containers = Containers {
            data: self.data.clone(),
            round: round.clone(),
            runtime: tokio::runtime::Handle::current(),
            turns: Arc::clone(&self.locks_of(first).commands),
            turn: None,
        };

        let cache = Arc::clone(&self.indexes);
        let points = Arc::clone(&self.sent);
        let target = round.target;
        let format = round.format(receiver);
        let sent = pipe::run(Some(reader), Some(writer), move |pipe| {
            // An earlier round may still have the indexes. The target starts only after its end.
            pipe.await_input()?;
            for captured in &mut volumes {
                captured.indexes = cache.lock().take(&captured.volume.name, target);
                if points.lock().take_damage(&captured.volume.name, target) {
                    captured.indexes.clear();
                }
            }

            let sent = send_round(&mut volumes, &ids, format, &mut containers, pipe);

            let mut cache = cache.lock();
            for captured in volumes {
                if sent.is_ok() {
                    let digest = captured.indexes.last().and_then(|index| index.summary.digest);
                    points.lock().record(&captured.volume.name, target, digest);
                }
                cache.insert(captured.volume.name, target, captured.root, captured.indexes);
            }
            cache.evict();
            sent
        });
        sent.await.map_err(|error| io_error("read", &name_of(round), error))
    }

    /// Requires that the replicas among `replacements` are intact, and have room to become volumes.
    async fn require_promotable(&self, replacements: &[Replacement]) -> Result<(), VolumeError> {
        let mut bytes = 0u64;
        for replacement in replacements.iter().filter(|it| it.replica.is_some()) {
            let volume = &replacement.volume;
            let point = self.stored_point(volume).await?;
            replacement.check_replica(point)?;

            // Opening checks the files. A backup that is reading them has already done so.
            let is_idle = self.locks_of(volume).files.try_lock().is_ok();
            if is_idle {
                self.open_one(volume).await?;
            }

            bytes = bytes.saturating_add(point.map_or(0, |point| point.bytes));
            let from = self.replica(volume).await?.data();
            let staging = staging_name(MoveId::default(), &format!("{volume}/preflight"));
            let to = self.data.create(&staging, Labels::new()).await?;
            let fits = blocking("promote", volume, move || {
                if from.can_rename_to(&to) { Ok(()) } else { Reserve::COPY.require(&to.open()?.0, bytes) }
            });
            fits.await.and(self.data.remove(&staging).await)?;
        }
        Ok(())
    }

    /// Makes the replica the volume, if it has at least the version `expected`.
    async fn promote(
        &self,
        volume: &str,
        expected: VolumeStamp,
        takeover: &Takeover,
        labels: Labels,
    ) -> Result<(), VolumeError> {
        let locked = self.open_one(volume).await?;
        let StoredPoint { point, labels: own, .. } = &locked.opened.stored;
        if point.stamp.id != expected.id || point.stamp.version() < expected.version() {
            return Err(VolumeError::Conflict(format!("the replica of volume {volume} has other data")));
        }

        if let Some(refill) = self.data.plan_refill(volume, takeover).await? {
            let data = self.data.clone();
            let refilling = async move {
                let Locked { opened, points: _points } = locked;
                let Opened { volume, replica, _files, .. } = opened;

                // After a failure, the replica remains for another attempt.
                refill.copy(&data, replica.data()).await?;
                blocking("remove the replica of", &volume, move || replica.remove()).await
            };
            return self.data.run_refill(Box::pin(refilling)).await;
        }

        let labels = without_own_labels(own.clone()).into_iter().chain(labels).collect();
        self.data.make_room(volume, &takeover.replaced_name).await?;
        self.publish(locked, volume, Header { labels, stamp: Some(takeover.stamp) }).await
    }

    /// Gives the restored volume `from` the name `volume`.
    async fn replace(
        &self,
        volume: &str,
        from: &str,
        takeover: &Takeover,
        labels: Labels,
    ) -> Result<(), VolumeError> {
        if let Some(refill) = self.data.plan_refill(volume, takeover).await? {
            return self.data.refill_from_volume(refill, from).await;
        }

        // The renaming of a cancelled attempt may still be in progress.
        let lock = self.lock_point(volume).await;

        let restored = self.data.require(from).await?.root()?;
        let own = self.data.find(volume).await?.map(|found| found.labels).unwrap_or_default();
        let labels = without_own_labels(own).into_iter().chain(labels).collect();
        self.data.require_unused(from, false).await?;

        self.data.make_room(volume, &takeover.replaced_name).await?;
        let header = Header { labels, stamp: Some(takeover.stamp) };
        self.data.rename(Some(from), restored, volume, header, lock).await
    }
}

fn name_of(round: &Round) -> String {
    Vec::from_iter(round.volumes.iter().map(|volume| volume.name.as_str())).join(", ")
}

impl ReplicaStore for Replicas {
    fn measure<'a>(&'a self, volume: &'a str) -> ReplicaFuture<'a, u64> {
        Box::pin(async move {
            // Unlike rounds, this continues after the protection has ended.
            let _ = self.start_cleanup().await;
            let root = match self.data.require(volume).await {
                Err(error @ VolumeError::NotFound(_)) => {
                    self.data.latest_files(volume).await?.ok_or(error)?
                }
                found => found?.root()?,
            };
            blocking("measure", volume, move || Ok(summarize(&root, &IdMap::default())?.bytes)).await
        })
    }

    fn has_point<'a>(&'a self, volume: &'a str) -> ReplicaFuture<'a, bool> {
        Box::pin(async move { Ok(self.stored_stamp(volume).await?.is_some()) })
    }

    fn send_round<'a>(
        &'a self,
        round: &'a Round,
        receiver: ShoalVersion,
        reader: &'a mut dyn DataReader,
        writer: &'a mut dyn DataWriter,
    ) -> VolumeFuture<'a> {
        Box::pin(async move {
            // The leader takes a full disk for that of the target.
            let result = self.capture(round, receiver, reader, writer).await.map_err(|error| match error {
                VolumeError::Disk(message) => VolumeError::Conflict(message),
                other => other,
            });

            let record = Record::Result(result.clone()).encode();
            let record = record.map_err(|error| io_error("send", &name_of(round), error))?;
            let written = writer.write(record).await;
            let written = written.map_err(|error| VolumeError::Unavailable(error.to_string()));
            result.and(written)
        })
    }

    fn receive_round<'a>(
        &'a self,
        round: &'a Round,
        reader: &'a mut dyn DataReader,
        writer: &'a mut dyn DataWriter,
    ) -> ReplicaFuture<'a, Option<Vec<RecoveryPoint>>> {
        Box::pin(async move {
            for volume in &round.volumes {
                let own = self.data.inspect(&volume.name).await?;
                let mut point = self.stored_stamp(&volume.name).await?;
                if volume.check_target(own, point)? == ReplicaUse::SetAside {
                    self.remove(&volume.name, true).await?;
                    point = None;
                }
                if volume.has_point && point.is_none() {
                    return Ok(None);
                }
            }

            let ids = self.data.ids().await?;
            let mut updating = Vec::new();
            for volume in round.volumes.iter().cloned() {
                let replica = self.replica(&volume.name).await?;
                let point = self.lock_point(&volume.name).await;
                let locks = self.locks_of(&volume.name);
                updating.push(Updating { volume, replica, point, locks });
            }

            let keeper = KeptVolumes { data: self.data.clone(), runtime: tokio::runtime::Handle::current() };
            let received = pipe::run(Some(reader), Some(writer), move |pipe| {
                let volumes = updating.iter_mut().map(|Updating { volume, replica, point, locks }| {
                    Receiving::new(volume, replica.clone(), point, &locks.files)
                });
                receive_round(&mut volumes.collect::<io::Result<Vec<_>>>()?, &keeper, &ids, pipe)
            });
            received.await.map(Some).map_err(|error| io_error("copy", &name_of(round), error))
        })
    }

    fn open<'a>(&'a self, volumes: &'a [String]) -> ReplicaFuture<'a, Vec<Box<dyn ReplicaArchive>>> {
        Box::pin(async move {
            let opened = self.open_all(volumes).await?.opened;
            Ok(opened.into_iter().map(|it| Box::new(it) as Box<dyn ReplicaArchive>).collect())
        })
    }

    fn seed<'a>(&'a self, id: MoveId, volume: &'a str) -> VolumeFuture<'a> {
        Box::pin(async move {
            let staged = Arc::clone(&self.data.staged).lock_owned().await;
            let staging = staging_name(id, volume);
            if self.data.find(&staging).await?.is_some() {
                return Ok(());
            }

            let opened = self.open_one(volume).await?.opened;
            let root = self.data.create(&staging, Labels::new()).await?;
            let copied = pipe::run(None, None, move |pipe| {
                // The thread holds the locks, because it continues if the caller is cancelled.
                let opened = opened;
                let _staged = staged;
                copy_tree(&opened.replica.data(), &root, || pipe.check())
            });
            copied.await.map_err(|error| io_error("copy the replica of", volume, error))
        })
    }

    fn keep<'a>(&'a self, names: &'a BTreeMap<String, String>) -> VolumeFuture<'a> {
        Box::pin(async move {
            let volumes = Vec::from_iter(names.keys().cloned());
            let opened = self.open_all(&volumes).await?.opened;
            let keeper = KeptVolumes { data: self.data.clone(), runtime: tokio::runtime::Handle::current() };

            // The thread holds the locks, because it continues if the caller is cancelled.
            let names = names.clone();
            let copying = move || {
                for (replica, name) in opened.iter().zip(names.values()) {
                    let data = replica.replica.data();
                    Reserve::REPLICA.require(&data.open()?.0, replica.stored.point.bytes)?;
                    keeper.keep(&data, name)?;
                }
                Ok(())
            };
            blocking("keep the replica of", &volumes.join(", "), copying).await
        })
    }

    fn preflight<'a>(&'a self, preflight: &'a Preflight) -> VolumeFuture<'a> {
        Box::pin(async move {
            for path in &preflight.host_paths {
                require_host_path(path).await?;
            }
            for (volume, target) in &preflight.directories {
                self.data.require_refillable(volume, target).await?;
                self.data.require_no_outer_writer(volume, &preflight.directories).await?;
            }
            for Replacement { volume, .. } in &preflight.replacements {
                if !preflight.directories.contains_key(volume) {
                    self.data.require_replaceable(volume).await?;
                }
            }
            self.require_promotable(&preflight.replacements).await
        })
    }

    fn take_over<'a>(&'a self, volume: &'a str, takeover: &'a Takeover, labels: Labels) -> VolumeFuture<'a> {
        Box::pin(async move {
            let locks = self.locks_of(volume);
            let _takeover = locks.takeover.lock().await;
            if let Some(change) = takeover.reclaim() {
                // A cancelled attempt may still be moving the data.
                let _point = locks.point.lock().await;
                drop(self.data.refilling.lock().await);
                drop(self.data.renaming.write().await);
                self.data.restamp(volume, change).await?;
            }

            let found = self.data.inspect(volume).await?;
            if VolumeClaim::to(FoundCopy::Stamped(takeover.stamp)).current(found).is_some() {
                return Ok(());
            }

            match &takeover.data {
                TakeoverData::Replica(expected) => self.promote(volume, *expected, takeover, labels).await,
                TakeoverData::Restored(from) => self.replace(volume, from, takeover, labels).await,
            }
        })
    }

    fn remove<'a>(&'a self, volume: &'a str, keeps_data: bool) -> VolumeFuture<'a> {
        Box::pin(async move {
            if keeps_data && self.stored_stamp(volume).await?.is_some() {
                let locked = self.open_one(volume).await?;
                let name = CopyCause::Replica.name(volume, locked.opened.stored.point.at);
                tracing::warn!(
                    volume,
                    name,
                    "keeping a replica as a volume, because its source has other data"
                );
                return self.publish(locked, &name, Header::default()).await;
            }

            let replica = self.replica(volume).await?;
            let files = self.lock_files(volume).await;
            let point = self.lock_point(volume).await;
            let removing = move || {
                let _files = files;
                let mut base = point;
                *base = 0;
                replica.remove()
            };
            blocking("remove the replica of", volume, removing).await
        })
    }

    fn expect_round(&self, volume: &str, target: NodeId) {
        self.sent.lock().expect_round(volume, target);
    }

    fn sent_digests(&self, volume: &str, target: NodeId) -> Vec<PointDigest> {
        self.sent.lock().digests(volume, target)
    }

    fn distrust(&self, volume: &str, target: NodeId) {
        self.sent.lock().report_damage(volume, target);
    }

    fn move_path(&self, request: PathMove) -> ReplicaFuture<'_, PathOutcome> {
        Box::pin(async move {
            let moving = tokio::spawn(path_move::run(self.data.clone(), request));
            moving.await.map_err(|error| VolumeError::Unavailable(error.to_string()))?
        })
    }
}
