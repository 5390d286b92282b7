//! The replicas of one node, and its rounds as a source.
//!
//! Replicas are stored in `shoal-replicas/NODE` in the engine's data directory. The engine does not
//! know them, so they cannot be pruned or mounted.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use shoal_model::{FoundCopy, MoveId, NodeId, VolumeClaim, VolumeStamp};
use shoal_state::protection::{RecoveryPoint, Takeover, TakeoverData};
use shoal_state::storage::{
    DataReader, DataWriter, ReplicaArchive, ReplicaFuture, ReplicaStore, ReplicaUse, Round, VolumeError,
    VolumeFuture, VolumeStore as _, dated_name,
};
use tokio::sync::{Mutex, OnceCell, OwnedMutexGuard};

use super::capture::{Captured, send_round};
use super::index::{INDEX_BYTES_MAX, Index, summarize};
use super::receive::copy_tree;
use super::record::{Header, Record};
use super::replica::{Replica, StoredPoint};
use super::round::{Receiving, receive_round};
use super::writers::Containers;
use super::{
    Labels, VolumeData, archive, blocking, check_name, directory, engine_error, io_error, labels_of, pipe,
    staging_name, without_own_labels,
};
use crate::call::{INSPECT_TIMEOUT, within};
use crate::id_map::IdMap;

/// Time after which the source frees the indexes of a replica that has had no round.
const INDEX_LIFETIME: Duration = Duration::from_secs(8 * 24 * 3600);
/// Maximum size of the indexes that a source keeps between rounds.
const ALL_INDEXES_BYTES_MAX: usize = 2 * INDEX_BYTES_MAX;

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
}

/// The source's indexes of one volume for one target, and when they were last used.
type Indexes = (Vec<Arc<Index>>, Instant);

pub(crate) struct Replicas {
    data: VolumeData,
    dir: OnceCell<PathBuf>,
    locks: parking_lot::Mutex<BTreeMap<String, Arc<Locks>>>,
    indexes: Arc<parking_lot::Mutex<BTreeMap<(String, NodeId), Indexes>>>,
}

/// A replica that is up to date with its point, and that does not change.
struct Opened {
    volume: String,
    replica: Replica,
    stored: StoredPoint,
    ids: IdMap,
    _files: OwnedMutexGuard<()>,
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
}

impl Replicas {
    pub(crate) fn new(data: VolumeData) -> Self {
        Self { data, dir: OnceCell::new(), locks: Default::default(), indexes: Arc::default() }
    }

    async fn replica(&self, volume: &str) -> Result<(Replica, Arc<Locks>), VolumeError> {
        check_name(volume)?;
        let find = async || {
            let info =
                within(INSPECT_TIMEOUT, self.data.docker.info()).await.map_err(|it| engine_error(&it))?;
            let root = info.docker_root_dir.map(PathBuf::from).filter(|root| root.join("volumes").is_dir());
            let root = root
                .ok_or_else(|| VolumeError::Disk("the daemon cannot access the engine's directory".into()))?;
            Ok::<_, VolumeError>(root.join("shoal-replicas").join(self.data.node.to_string()))
        };
        let replica = Replica::new(self.dir.get_or_try_init(find).await?, volume);
        Ok((replica, Arc::clone(self.locks.lock().entry(volume.to_owned()).or_default())))
    }

    /// Returns the replicas and the locks of their points, which keep rounds from changing them.
    async fn open_all(
        &self,
        volumes: &[String],
    ) -> Result<(Vec<Opened>, Vec<OwnedMutexGuard<u64>>), VolumeError> {
        let (mut found, mut points, mut opened, ids) =
            (Vec::new(), Vec::new(), Vec::new(), self.data.ids().await?);
        for volume in volumes {
            let (replica, locks) = self.replica(volume).await?;
            found.push((volume.clone(), replica, Arc::clone(&locks.files).lock_owned().await, locks));
        }
        for (.., locks) in &found {
            points.push(Arc::clone(&locks.point).lock_owned().await);
        }
        // The thread holds the locks, because it continues if the caller is cancelled.
        let opening = tokio::task::spawn_blocking(move || {
            for (volume, replica, _files, _) in found {
                let failed = |error| io_error("read the replica of", &volume, error);
                let missing = || VolumeError::NotFound(format!("the node has no replica of volume {volume}"));
                let stored = replica.recover().map_err(failed)?.ok_or_else(missing)?;
                replica.update(&stored, &ids).map_err(failed)?;
                opened.push(Opened { volume, replica, stored, ids: ids.clone(), _files });
            }
            Ok((opened, points))
        });
        opening.await.map_err(|error| VolumeError::Unavailable(error.to_string()))?
    }

    async fn open_one(&self, volume: &str) -> Result<(Opened, Vec<OwnedMutexGuard<u64>>), VolumeError> {
        let (mut opened, points) = self.open_all(&[volume.to_owned()]).await?;
        Ok((opened.pop().ok_or_else(|| VolumeError::NotFound(volume.to_owned()))?, points))
    }

    /// Turns a replica into a new volume.
    async fn publish(
        &self,
        (opened, point): (Opened, Vec<OwnedMutexGuard<u64>>),
        name: &str,
        header: Header,
    ) -> Result<(), VolumeError> {
        let (data, name) = (self.data.clone(), name.to_owned());
        let publishing = tokio::spawn(async move {
            let (Opened { volume, replica, _files, .. }, _point) = (opened, point);
            let staging = staging_name(MoveId::default(), &volume);
            let (from, to) = (replica.data(), data.create(&staging, Labels::new()).await?);
            if is_same_mount(&from, &to) {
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
        let (replica, locks) = self.replica(volume).await?;
        let point = Arc::clone(&locks.point).lock_owned().await;
        let recovering = move || {
            let _point = point;
            Ok(replica.recover()?.map(|stored| stored.point.stamp))
        };
        blocking("read the replica of", volume, recovering).await
    }

    async fn capture(
        &self,
        round: &Round,
        reader: &mut dyn DataReader,
        writer: &mut dyn DataWriter,
    ) -> Result<(), VolumeError> {
        let (mut volumes, ids) = (Vec::new(), self.data.ids().await?);
        for volume in round.volumes.iter().cloned() {
            let found = self.data.require(&volume.name).await?;
            volumes.push(Captured {
                root: directory(&found)?,
                labels: labels_of(&found),
                indexes: Vec::new(),
                volume,
            });
        }
        let (indexes, target) = (Arc::clone(&self.indexes), round.target);
        let runtime = tokio::runtime::Handle::current();
        let first = round.volumes.first().map(|it| it.name.clone()).unwrap_or_default();
        let turns = Arc::clone(&self.locks.lock().entry(first).or_default().commands);
        let mut containers =
            Containers { data: self.data.clone(), round: round.clone(), runtime, turns, turn: None };
        let sent = pipe::run(Some(reader), Some(writer), move |pipe| {
            for it in &mut volumes {
                it.indexes = indexes
                    .lock()
                    .remove(&(it.volume.name.clone(), target))
                    .map(|it| it.0)
                    .unwrap_or_default();
            }
            let sent = send_round(&mut volumes, &ids, &mut containers, pipe);
            let mut indexes = indexes.lock();
            indexes.extend(
                volumes.into_iter().map(|it| ((it.volume.name, target), (it.indexes, Instant::now()))),
            );
            evict(&mut indexes);
            sent
        });
        sent.await.map_err(|error| io_error("read", &name_of(round), error))
    }
}

/// Frees old indexes, and then the largest until all fit into the limit. Without an index, a round
/// compares the files with a listing from the target.
fn evict(indexes: &mut BTreeMap<(String, NodeId), Indexes>) {
    indexes.retain(|_, (_, used_at)| used_at.elapsed() < INDEX_LIFETIME);
    let bytes = |(key, it): (&(String, NodeId), &Indexes)| {
        (it.0.iter().map(|it| it.bytes()).sum::<usize>(), key.clone())
    };
    let (mut sizes, mut total) = (Vec::from_iter(indexes.iter().map(bytes)), 0);
    sizes.sort();
    for (bytes, key) in sizes {
        total += bytes;
        if total > ALL_INDEXES_BYTES_MAX {
            indexes.remove(&key);
        }
    }
}

fn name_of(round: &Round) -> String {
    Vec::from_iter(round.volumes.iter().map(|volume| volume.name.as_str())).join(", ")
}

/// Returns whether the directory `from` can be renamed to `to`. The kernel compares their mounts
/// before it looks up the name.
fn is_same_mount(from: &Path, to: &Path) -> bool {
    let probe = std::fs::rename(from.with_file_name("absent"), to.with_file_name("absent"));
    probe.is_err_and(|error| error.kind() != ErrorKind::CrossesDevices)
}

impl ReplicaStore for Replicas {
    fn measure<'a>(&'a self, volume: &'a str) -> ReplicaFuture<'a, u64> {
        Box::pin(async move {
            let root = directory(&self.data.require(volume).await?)?;
            blocking("measure", volume, move || Ok(summarize(&root, &IdMap::default())?.bytes)).await
        })
    }

    fn has_point<'a>(&'a self, volume: &'a str) -> ReplicaFuture<'a, bool> {
        Box::pin(async move { Ok(self.stored_stamp(volume).await?.is_some()) })
    }

    fn send_round<'a>(
        &'a self,
        round: &'a Round,
        reader: &'a mut dyn DataReader,
        writer: &'a mut dyn DataWriter,
    ) -> VolumeFuture<'a> {
        Box::pin(async move {
            // The leader takes a full disk for that of the target.
            let result = self.capture(round, reader, writer).await.map_err(|error| match error {
                VolumeError::Disk(message) => VolumeError::Conflict(message),
                other => other,
            });
            let record = Record::Result(result.clone()).encode();
            let record = record.map_err(|error| io_error("send", &name_of(round), error))?;
            result.and(writer.write(record).await.map_err(VolumeError::Unavailable))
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
                let (own, mut point) =
                    (self.data.inspect(&volume.name).await?, self.stored_stamp(&volume.name).await?);
                if volume.check_target(own, point)? == ReplicaUse::SetAside {
                    self.remove(&volume.name, true).await?;
                    point = None;
                }
                if volume.has_point && point.is_none() {
                    return Ok(None);
                }
            }
            let (mut held, ids) = (Vec::new(), self.data.ids().await?);
            for volume in round.volumes.iter().cloned() {
                let (replica, locks) = self.replica(&volume.name).await?;
                held.push((volume, replica, Arc::clone(&locks.point).lock_owned().await, locks));
            }
            let received = pipe::run(Some(reader), Some(writer), move |pipe| {
                let volumes = held.iter_mut().map(|(volume, replica, base, locks)| {
                    Receiving::new(volume, replica.clone(), base, &locks.files)
                });
                receive_round(&mut volumes.collect::<io::Result<Vec<_>>>()?, &ids, pipe)
            });
            received.await.map(Some).map_err(|error| io_error("copy", &name_of(round), error))
        })
    }

    fn open<'a>(&'a self, volumes: &'a [String]) -> ReplicaFuture<'a, Vec<Box<dyn ReplicaArchive>>> {
        Box::pin(async move {
            let (opened, _) = self.open_all(volumes).await?;
            Ok(opened.into_iter().map(|it| Box::new(it) as Box<dyn ReplicaArchive>).collect())
        })
    }

    fn seed<'a>(&'a self, id: MoveId, volume: &'a str) -> VolumeFuture<'a> {
        Box::pin(async move {
            let (staged, staging) =
                (Arc::clone(&self.data.staged).lock_owned().await, staging_name(id, volume));
            if self.data.find(&staging).await?.is_some() {
                return Ok(());
            }
            let (opened, _) = self.open_one(volume).await?;
            let root = self.data.create(&staging, Labels::new()).await?;
            let copied = pipe::run(None, None, move |pipe| {
                let (opened, _staged) = (opened, staged);
                copy_tree(&opened.replica.data(), &root, || pipe.check())
            });
            copied.await.map_err(|error| io_error("copy the replica of", volume, error))
        })
    }

    fn take_over<'a>(&'a self, volume: &'a str, takeover: &'a Takeover, labels: Labels) -> VolumeFuture<'a> {
        Box::pin(async move {
            let Takeover { data, stamp, replaced_name, .. } = takeover;
            let is_done = |found| VolumeClaim::to(FoundCopy::Stamped(*stamp)).current(found).is_some();
            if is_done(self.data.inspect(volume).await?) {
                return Ok(());
            }
            match data {
                TakeoverData::Replica(expected) => {
                    let opened = self.open_one(volume).await?;
                    let StoredPoint { point, labels: own, .. } = &opened.0.stored;
                    if point.stamp.id != expected.id || point.stamp.version() < expected.version() {
                        return Err(VolumeError::Conflict(format!(
                            "the replica of volume {volume} has other data"
                        )));
                    }
                    let labels = without_own_labels(own.clone()).into_iter().chain(labels).collect();
                    self.data.make_room(volume, replaced_name).await?;
                    self.publish(opened, volume, Header { labels, stamp: Some(*stamp) }).await
                }
                TakeoverData::Restored(from) => {
                    // The renaming of a cancelled attempt may still be in progress.
                    let lock = Arc::clone(&self.replica(volume).await?.1.point).lock_owned().await;
                    let restored = directory(&self.data.require(from).await?)?;
                    let own = self.data.find(volume).await?.as_ref().map(labels_of).unwrap_or_default();
                    let labels = without_own_labels(own).into_iter().chain(labels).collect();
                    self.data.require_unused(from, false).await?;
                    self.data.make_room(volume, replaced_name).await?;
                    self.data
                        .rename(Some(from), restored, volume, Header { labels, stamp: Some(*stamp) }, lock)
                        .await
                }
            }
        })
    }

    fn remove<'a>(&'a self, volume: &'a str, keeps_data: bool) -> VolumeFuture<'a> {
        Box::pin(async move {
            if keeps_data && self.stored_stamp(volume).await?.is_some() {
                let opened = self.open_one(volume).await?;
                let name = dated_name(volume, "replica", opened.0.stored.point.at);
                tracing::warn!(
                    volume,
                    name,
                    "keeping a replica as a volume, because its source has other data"
                );
                return self.publish(opened, &name, Header::default()).await;
            }
            let (replica, locks) = self.replica(volume).await?;
            let (files, point) =
                (Arc::clone(&locks.files).lock_owned().await, Arc::clone(&locks.point).lock_owned().await);
            let removing = move || {
                let (_files, mut base) = (files, point);
                *base = 0;
                replica.remove()
            };
            blocking("remove the replica of", volume, removing).await
        })
    }
}
