//! Moves, replicates, exports and imports the data of the engine's local volumes.
//!
//! The daemon accesses the volumes' directories on the host. Incoming data is written to a staging
//! volume, whose directory is renamed into the real volume once it is complete.
//!
//! The daemon is root, and others decide what is in a volume. No code here may therefore resolve a
//! path below a [`Root`]. Clippy rejects the calls that take a path, except in the modules that
//! keep the daemon's own files.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod archive;
pub mod backup;
mod capture;
mod checkout;
mod content;
#[cfg(test)]
mod cost_tests;
mod digest;
mod emptied;
mod entry;
mod extents;
#[cfg(test)]
mod failure_tests;
#[cfg(test)]
mod fake_engine;
mod files_source;
mod host_directory;
#[cfg(test)]
mod host_directory_tests;
mod host_path;
#[cfg(test)]
mod hostile_tests;
mod implicit;
mod imports;
mod index;
mod index_cache;
mod ioctl;
mod link;
mod output;
mod owners;
mod pass;
mod path_move;
mod pipe;
mod preflight;
mod project_files;
mod receive;
mod received;
mod record;
mod reflink;
#[cfg(test)]
mod release_tests;
mod replica;
mod replicas;
pub(crate) mod reserve;
mod root;
mod round;
#[cfg(test)]
mod round_tests;
mod scratch;
mod send;
mod sender;
mod sent_points;
pub(crate) mod single_file;
mod snapshot;
mod spool;
pub(crate) mod stamp;
mod subpath;
#[cfg(test)]
mod tests;
mod tree;
mod walk;
mod writers;

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use bollard::Docker;
use bollard::models::{ContainerSummary, Volume, VolumeCreateRequest};
use bollard::query_parameters::{RemoveContainerOptionsBuilder, RemoveVolumeOptions};
use shoal_model::labels::{STACK_LABEL, VOLUME_MOVE};
use shoal_model::{BoxFuture, FoundCopy, MoveId, NodeId, StampChange, Task};
use shoal_state::storage::{
    CopyOwner, CopyPass, DataReader, DataWriter, VolumeError, VolumeFuture, VolumeStore,
};
use tokio::sync::{Mutex, Notify, RwLock};

pub(crate) use self::checkout::{
    CheckedOut, CheckoutLock, Direction, Source as CheckoutSource, conflict_error,
};
pub(crate) use self::files_source::FilesSource;
use self::index::{Index, fingerprint};
use self::project_files::SeriesLocks;
pub(crate) use self::project_files::{FilesRequest, is_copy_of_owner, series_of};
use self::receive::{Received, receive_for_move};
use self::record::{Header, Record};
pub(crate) use self::replicas::Replicas;
pub(crate) use self::root::Root;
use self::send::Source;
use crate::call::{CHANGE_TIMEOUT, Failure, within};
use crate::durable::sync_path;
use crate::freezer::Freezer;
use crate::id_map::IdMap;
use crate::labels;
use crate::mounts::EngineDirectory;
use crate::socket::EngineClient;

/// Prefix of the volumes that hold incomplete data. They are not reported to the cluster.
pub(crate) const STAGING_PREFIX: &str = "shoal-staging-";
/// The option of the `local` driver with the path that a volume mounts, such as that of a bind.
const DEVICE: &str = "device";
/// Time after its last pass at which the source frees the indexes of a move that did not complete.
const INDEX_LIFETIME: Duration = Duration::from_secs(3600);

type Labels = BTreeMap<String, String>;

/// The source's indexes for its current move.
#[derive(Default)]
struct Sending {
    /// Number of passes that this node has started.
    passes: u64,
    indexes: BTreeMap<(MoveId, String), Arc<Index>>,
}

/// The target's last complete pass of each volume of its current move, and whether it was final.
type Staged = BTreeMap<(MoveId, String), (Received, bool)>;

/// A volume of the engine, or an implicit one.
struct StoredVolume {
    labels: Labels,
    root: Result<Root, VolumeError>,
}

impl StoredVolume {
    /// Returns its directory. Fails if a driver stores the data.
    fn root(&self) -> Result<Root, VolumeError> {
        self.root.clone()
    }
}

impl From<Volume> for StoredVolume {
    fn from(volume: Volume) -> Self {
        Self { root: directory(&volume), labels: volume.labels.into_iter().collect() }
    }
}

/// The local volumes of an engine.
#[derive(Clone)]
pub(crate) struct VolumeData {
    docker: Arc<EngineClient>,
    node: NodeId,
    sending: Arc<Mutex<Sending>>,
    /// Locked by the thread that writes to a staging volume, even after it has been cancelled.
    staged: Arc<Mutex<Staged>>,
    /// Shared by the renamings in progress.
    renaming: Arc<RwLock<()>>,
    /// Notified when a stamp has changed, for which the engine has no event.
    restamped: Arc<Notify>,
    freezer: Option<Arc<Freezer>>,
    engine_dir: Arc<EngineDirectory>,
    /// Held while a link is created or settled.
    linking: Arc<Mutex<()>>,
    /// Held while the content of a host directory is replaced.
    refilling: Arc<Mutex<()>>,
    series: Arc<parking_lot::Mutex<SeriesLocks>>,
    imports: Arc<imports::Imports>,
}

pub(crate) fn engine_error(failure: &Failure) -> VolumeError {
    let message = format!("the container engine failed: {}", failure.message());
    if failure.status().is_some() {
        VolumeError::Conflict(message)
    } else {
        VolumeError::Unavailable(message)
    }
}

fn io_error(action: &str, volume: &str, error: io::Error) -> VolumeError {
    let error = match error.downcast::<VolumeError>() {
        Ok(of_source) => return of_source,
        Err(error) => error,
    };
    let message = format!("failed to {action} volume {volume}: {error}");
    match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => VolumeError::Disk(format!(
            "failed to {action} volume {volume}: the disk is full; free some space and try again"
        )),
        ErrorKind::InvalidData => VolumeError::Invalid(message),
        ErrorKind::BrokenPipe | ErrorKind::UnexpectedEof => VolumeError::Unavailable(message),
        _ => VolumeError::Disk(message),
    }
}

fn staging_name(id: MoveId, volume: &str) -> String {
    format!("{STAGING_PREFIX}{id}{}", staging_suffix(volume))
}

fn staging_suffix(volume: &str) -> String {
    format!("-{:016x}", fingerprint(&[volume.as_bytes()]) as u64)
}

fn already_exists(volume: &str) -> VolumeError {
    VolumeError::Conflict(format!("volume {volume} already exists"))
}

/// Returns the directory of a volume whose data the engine stores itself.
pub(crate) fn directory(volume: &Volume) -> Result<Root, VolumeError> {
    if volume.driver == "local" && volume.options.is_empty() {
        return Ok(Root::private(&volume.mountpoint));
    }
    let name = &volume.name;
    Err(VolumeError::Conflict(format!(
        "volume {name} is not supported: expected the local driver without options"
    )))
}

/// Runs file system work for a volume on a blocking thread. `action` completes "failed to".
async fn blocking<T: Send + 'static>(
    action: &str,
    volume: &str,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, VolumeError> {
    let result = tokio::task::spawn_blocking(work).await;
    result.map_err(io::Error::other).flatten().map_err(|error| io_error(action, volume, error))
}

/// A name becomes part of URLs and paths.
fn check_name(name: &str) -> Result<(), VolumeError> {
    let is_valid = (2..=255).contains(&name.len())
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));
    if !is_valid {
        return Err(VolumeError::Invalid(format!(
            "invalid volume name {name:?}: expected 2 to 255 letters, digits, '_', '.' or '-'"
        )));
    }
    Ok(())
}

/// Returns a volume, or `None` if it does not exist. An imported volume then has its data.
pub(crate) async fn find(docker: &Docker, name: &str) -> Result<Option<Volume>, VolumeError> {
    let found = inspect_volume(docker, name).await?;

    if let Some(volume) = &found {
        Box::pin(imports::finish(docker, volume)).await?;
    }
    Ok(found)
}

async fn inspect_volume(docker: &Docker, name: &str) -> Result<Option<Volume>, VolumeError> {
    check_name(name)?;
    match within(CHANGE_TIMEOUT, docker.inspect_volume(name)).await {
        Ok(volume) => Ok(Some(volume)),
        Err(failure) if failure.status() == Some(404) => Ok(None),
        Err(failure) => Err(engine_error(&failure)),
    }
}

/// Another node must not choose labels that have a meaning for Shoal.
fn without_own_labels(mut labels: Labels) -> Labels {
    labels.retain(|key, _| !key.starts_with("shoal."));
    labels
}

impl VolumeData {
    pub(crate) fn new(
        docker: Arc<EngineClient>,
        node: NodeId,
        restamped: Arc<Notify>,
        freezer: Option<Arc<Freezer>>,
    ) -> Self {
        Self {
            docker,
            node,
            sending: Arc::default(),
            staged: Arc::default(),
            renaming: Arc::default(),
            restamped,
            freezer,
            engine_dir: Arc::default(),
            linking: Arc::default(),
            refilling: Arc::default(),
            series: Arc::default(),
            imports: Arc::new(imports::Imports::new(node, std::time::SystemTime::now())),
        }
    }

    async fn ids(&self) -> Result<IdMap, VolumeError> {
        IdMap::of_engine(&self.docker).await.map_err(|failure| engine_error(&failure))
    }

    async fn find(&self, name: &str) -> Result<Option<StoredVolume>, VolumeError> {
        match Box::pin(self.find_linked(name)).await? {
            None => Ok(find(&self.docker, name).await?.map(StoredVolume::from)),
            linked => Ok(linked),
        }
    }

    /// Runs `access` on the directory of a volume. Volumes without one have no stamp.
    async fn with_directory(
        &self,
        name: &str,
        access: impl FnOnce(&Root) -> io::Result<FoundCopy> + Send + 'static,
    ) -> Result<FoundCopy, VolumeError> {
        let Some(volume) = self.find(name).await? else { return Ok(FoundCopy::Missing) };
        let Ok(data) = volume.root else { return Ok(FoundCopy::Unstamped) };
        blocking("stamp", name, move || access(&data)).await
    }

    async fn require(&self, name: &str) -> Result<StoredVolume, VolumeError> {
        self.find(name).await?.ok_or_else(|| VolumeError::NotFound(format!("volume {name} not found")))
    }

    async fn require_absent(&self, name: &str) -> Result<(), VolumeError> {
        self.find(name).await?.map_or(Ok(()), |_| Err(already_exists(name)))
    }

    /// Creates a volume unless it exists, and returns its directory.
    async fn create(&self, name: &str, labels: Labels) -> Result<Root, VolumeError> {
        let request = VolumeCreateRequest {
            name: Some(name.to_owned()),
            driver: Some("local".to_owned()),
            labels: Some(labels.into_iter().collect()),
            ..VolumeCreateRequest::default()
        };
        let created = within(CHANGE_TIMEOUT, self.docker.create_volume(request)).await;
        directory(&created.map_err(|failure| engine_error(&failure))?)
    }

    /// Removes a volume. A host directory keeps its files.
    async fn remove(&self, name: &str) -> Result<(), VolumeError> {
        Box::pin(self.unlink(name)).await?;
        self.remove_from_engine(name).await
    }

    async fn remove_from_engine(&self, name: &str) -> Result<(), VolumeError> {
        let has_access = self.has_access().await?;
        let volumes = self.engine_directory().await?.filter(|_| has_access).map(|it| it.join("volumes"));

        match within(CHANGE_TIMEOUT, self.docker.remove_volume(name, None::<RemoveVolumeOptions>)).await {
            Err(failure) if failure.status() != Some(404) => return Err(engine_error(&failure)),
            _ => {}
        }

        // The engine flushes the removal of the labels, but not that of the directory. After a power
        // loss, the volume would return without them, and nothing would know whose it is.
        blocking("remove", name, move || volumes.as_deref().map_or(Ok(()), sync_path)).await
    }

    async fn remove_staging(&self, name: &str) {
        if let Err(error) = self.remove(name).await {
            tracing::warn!(volume = name, %error, "failed to remove the data of a failed import");
        }
    }

    fn is_task(&self, container: &ContainerSummary) -> bool {
        container.labels.as_ref().is_some_and(|all| {
            all.contains_key(labels::TASK_ID) && all.get(labels::NODE_ID) == Some(&self.node.to_string())
        })
    }

    /// Fails if a running container mounts the volume, except for tasks if `allows_tasks` is set.
    async fn require_unused(&self, volume: &str, allows_tasks: bool) -> Result<(), VolumeError> {
        let users = self.users(volume, false).await?;
        users
            .iter()
            .find(|it| !(allows_tasks && self.is_task(it)))
            .map_or(Ok(()), |it| Err(in_use(volume, it)))
    }

    /// Removes the exited task containers that mount a volume. Fails if any other container does.
    async fn remove_exited_users(&self, volume: &str) -> Result<(), VolumeError> {
        self.require_unused(volume, false).await?;
        let users = self.users(volume, true).await?;
        if let Some(other) = users.iter().find(|container| !self.is_task(container)) {
            return Err(in_use(volume, other));
        }
        for id in users.iter().filter_map(|container| container.id.as_deref()) {
            // Its other anonymous volumes stay, because they may have data that no backup has.
            let emptied = self.release(id).await?;
            let options = RemoveContainerOptionsBuilder::default().v(false).build();
            match within(CHANGE_TIMEOUT, self.docker.remove_container(id, Some(options))).await {
                // A conflict means that the task runner is already removing the container.
                Err(failure) if failure.status() != Some(404) => {
                    return Err(VolumeError::Unavailable(failure.message()));
                }
                _ => {}
            }

            for name in emptied {
                if let Err(error) = self.remove_from_engine(&name).await {
                    tracing::warn!(volume = name, %error, "failed to remove an emptied anonymous volume");
                }
            }
        }
        Ok(())
    }

    async fn require_exportable(&self, volume: &str, is_live: bool) -> Result<(), VolumeError> {
        if !is_live && let Some(user) = self.users(volume, false).await?.first() {
            let problem = in_use(volume, user);
            return Err(VolumeError::Conflict(format!(
                "{problem}: stop it, or pass --live to accept an inconsistent archive"
            )));
        }
        Ok(())
    }

    /// Gives the directory `data` to the volume `to`, and removes the volume `from` that had it.
    /// The stamp is replaced by that of `header`. It runs to completion even if the caller is
    /// cancelled, and holds `lock` until then.
    async fn rename(
        &self,
        from: Option<&str>,
        data: Root,
        to: &str,
        header: Header,
        lock: impl Send + 'static,
    ) -> Result<(), VolumeError> {
        let (this, from, to) = (self.clone(), from.map(str::to_owned), to.to_owned());
        let shared = Arc::clone(&self.renaming).read_owned().await;
        let renaming = tokio::spawn(async move {
            let _locks = (lock, shared);
            let target = this.create(&to, header.labels).await?;
            let renaming = move || {
                let Some(new) = header.stamp else {
                    return data.rename_to(&target).map(|()| stamp::remove(&target));
                };
                // A crash must not leave the data under its new name without the stamp.
                stamp::write(&data, new)?;
                data.rename_to(&target).and_then(|()| stamp::write(&target, new))
            };
            blocking("create", &to, renaming).await?;
            this.restamped.notify_one();
            match from {
                Some(from) => this.remove_from_engine(&from).await,
                None => Ok(()),
            }
        });
        renaming.await.map_err(|error| VolumeError::Unavailable(error.to_string()))?
    }

    /// Frees the name of a volume. It gets `new_name`, unless it is empty and has never been used.
    async fn make_room(&self, volume: &str, new_name: &str) -> Result<(), VolumeError> {
        let Some(found) = self.find(volume).await? else { return Ok(()) };
        let is_empty = found.root()?.has_entries().is_ok_and(|has_entries| !has_entries);
        if is_empty && self.inspect(volume).await?.stamp().is_none() && self.remove(volume).await.is_ok() {
            return Ok(());
        }
        self.retire(volume, new_name).await
    }

    async fn send_pass(
        &self,
        pass: &CopyPass,
        reader: &mut dyn DataReader,
        writer: &mut dyn DataWriter,
    ) -> Result<(), VolumeError> {
        let CopyPass { id, ref volume, is_final } = *pass;
        let found = self.require(volume).await?;
        let (root, labels, ids) = (found.root()?, found.labels, self.ids().await?);
        self.require_unused(volume, !is_final).await?;
        let (mut sending, key) = (Arc::clone(&self.sending).lock_owned().await, (id, volume.clone()));
        sending.passes += 1;
        let (passes, shared) = (sending.passes, Arc::clone(&self.sending));
        let sent = pipe::run(Some(reader), Some(writer), move |pipe| {
            sending.indexes.retain(|(other, _), _| *other == id);
            let previous = sending.indexes.remove(&key);
            let header = Header { labels, stamp: stamp::read(&root) };
            let index = Source::of_move(&root, &ids).send_for_move(header, previous, is_final, pipe)?;
            sending.indexes.insert(key, Arc::new(index));
            Ok(())
        });
        let sent = sent.await;
        tokio::spawn(async move {
            tokio::time::sleep(INDEX_LIFETIME).await;
            let mut sending = shared.lock().await;
            if sending.passes == passes {
                sending.indexes.clear();
            }
        });
        sent.map_err(|error| io_error("read", volume, error))?;
        self.require_unused(volume, !is_final).await
    }
}

fn in_use(volume: &str, container: &ContainerSummary) -> VolumeError {
    let name = container.names.iter().flatten().next().map_or("", |name| name.trim_start_matches('/'));
    VolumeError::Conflict(format!("volume {volume} is in use by container {name}"))
}

impl VolumeStore for VolumeData {
    fn inspect<'a>(&'a self, volume: &'a str) -> BoxFuture<'a, Result<FoundCopy, VolumeError>> {
        Box::pin(self.with_directory(volume, |data| Ok(FoundCopy::existing(stamp::read(data)))))
    }

    fn restamp<'a>(
        &'a self,
        volume: &'a str,
        change: StampChange,
    ) -> BoxFuture<'a, Result<FoundCopy, VolumeError>> {
        let restamped = Arc::clone(&self.restamped);
        Box::pin(self.with_directory(volume, move |data| {
            stamp::change(data, change).inspect(|_| restamped.notify_one())
        }))
    }

    fn link<'a>(&'a self, task: &'a Task) -> VolumeFuture<'a> {
        Box::pin(self.link_mounted(task))
    }

    fn send<'a>(
        &'a self,
        pass: &'a CopyPass,
        reader: &'a mut dyn DataReader,
        writer: &'a mut dyn DataWriter,
    ) -> VolumeFuture<'a> {
        Box::pin(async move {
            let result = self.send_pass(pass, reader, writer).await;
            let record = Record::Result(result.clone()).encode();
            let record = record.map_err(|error| io_error("send", &pass.volume, error))?;
            let written = writer.write(record).await;
            let written = written.map_err(|error| VolumeError::Unavailable(error.to_string()));
            result.and(written)
        })
    }

    fn receive<'a>(
        &'a self,
        pass: &'a CopyPass,
        reader: &'a mut dyn DataReader,
        writer: &'a mut dyn DataWriter,
    ) -> VolumeFuture<'a> {
        Box::pin(async move {
            let CopyPass { id, ref volume, is_final } = *pass;
            let (mut staged, key) = (Arc::clone(&self.staged).lock_owned().await, (id, volume.clone()));
            self.require_absent(volume).await?;
            let root = self.create(&staging_name(id, volume), Labels::new()).await?;
            let ids = self.ids().await?;
            let received = pipe::run(Some(reader), Some(writer), move |pipe| {
                staged.retain(|(other, _), _| *other == id);
                let base = staged.remove(&key).map_or(0, |(received, _)| received.summary.pass);
                let received = receive_for_move(&root, &ids, base, is_final, pipe)?;
                staged.insert(key, (received, is_final));
                Ok(())
            });
            received.await.map_err(|error| io_error("receive", volume, error))
        })
    }

    fn publish<'a>(&'a self, id: MoveId, volume: &'a str) -> VolumeFuture<'a> {
        Box::pin(async move {
            let mut staged = Arc::clone(&self.staged).lock_owned().await;
            let Some((Received { mut header, .. }, true)) = staged.remove(&(id, volume.to_owned())) else {
                return Err(VolumeError::Conflict(format!("the copy of volume {volume} is not verified")));
            };
            header.labels = without_own_labels(header.labels);
            header.labels.insert(VOLUME_MOVE.key.to_owned(), id.to_string());
            let staging = staging_name(id, volume);
            let data = self.require(&staging).await?.root()?;
            self.require_absent(volume).await?;
            // The lock keeps `discard` from deleting files while they become the volume.
            self.rename(Some(&staging), data, volume, header, staged).await
        })
    }

    fn discard<'a>(&'a self, id: MoveId, volume: &'a str) -> VolumeFuture<'a> {
        Box::pin(async move {
            let mut staged = self.staged.lock().await;
            staged.remove(&(id, volume.to_owned()));
            self.remove(&staging_name(id, volume)).await?;
            let is_published = |it: &StoredVolume| it.labels.get(VOLUME_MOVE.key) == Some(&id.to_string());
            if !self.find(volume).await?.as_ref().is_some_and(is_published) {
                return Ok(());
            }
            // Keep the data, because the source may be lost, or a task may have written to this copy.
            let new_name = format!("{volume}.failed-{:.8}", id.to_string());
            self.retire(volume, &new_name).await?;
            Err(VolumeError::Conflict(format!(
                "volume {volume} was renamed to {new_name}: remove it once the service runs with all its data"
            )))
        })
    }

    fn retire<'a>(&'a self, volume: &'a str, new_name: &'a str) -> VolumeFuture<'a> {
        Box::pin(async move {
            if let Ok(mut sending) = self.sending.try_lock() {
                sending.indexes.retain(|(_, name), _| name != volume);
            }
            self.require_unused(volume, false).await?;

            // After a move, the removal of the volume no longer reaches this node.
            if let Err(error) = Box::pin(self.lock_checkout(volume).await.remove_sources()).await {
                tracing::info!(volume, %error, "postponed the removal of unused project files");
            }

            self.unlink(volume).await?;
            let Some(found) = self.find(volume).await? else { return Ok(()) };
            self.remove_exited_users(volume).await?;
            let data = found.root()?;
            // An earlier attempt may have been interrupted after it had renamed the directory.
            let is_gone = data.open().is_err_and(|error| error.kind() == ErrorKind::NotFound);
            if is_gone && self.find(new_name).await?.is_some() {
                return self.remove(volume).await;
            }
            self.rename(Some(volume), data, new_name, Header::default(), ()).await
        })
    }

    fn owner<'a>(&'a self, volume: &'a str, stack: &'a str) -> BoxFuture<'a, Result<CopyOwner, VolumeError>> {
        Box::pin(async move {
            Ok(match find(&self.docker, volume).await? {
                None => CopyOwner::Absent,
                Some(found) if found.labels.get(STACK_LABEL).is_some_and(|it| it == stack) => {
                    CopyOwner::Stack
                }
                Some(_) => CopyOwner::Other,
            })
        })
    }

    fn delete<'a>(&'a self, volume: &'a str) -> VolumeFuture<'a> {
        Box::pin(async move {
            Box::pin(self.delete_files(volume)).await?;
            let Some(found) = self.find(volume).await? else { return Ok(()) };
            // A plugin could delete data that other hosts use.
            found.root()?;

            // The managers recognize a host directory only while it is pinned.
            if self.link_of(volume).await?.is_some_and(|link| link.directory().is_some()) {
                return Err(VolumeError::Conflict(format!(
                    "volume {volume} is a host directory, and Shoal never deletes such data"
                )));
            }

            self.remove_exited_users(volume).await?;
            self.remove(volume).await
        })
    }

    fn export<'a>(
        &'a self,
        volume: &'a str,
        is_live: bool,
        writer: &'a mut dyn DataWriter,
    ) -> VolumeFuture<'a> {
        Box::pin(async move {
            let (root, ids) = (self.require(volume).await?.root()?, self.ids().await?);
            self.require_exportable(volume, is_live).await?;
            let exported =
                pipe::run(None, Some(writer), move |pipe| archive::export(&root, &ids, pipe)).await;
            exported.map_err(|error| io_error("export", volume, error))?;
            // A container may have started in the meantime.
            self.require_exportable(volume, is_live).await
        })
    }

    fn import<'a>(
        &'a self,
        id: MoveId,
        volume: &'a str,
        labels: Labels,
        reader: &'a mut dyn DataReader,
    ) -> VolumeFuture<'a> {
        Box::pin(self.import_archive(id, volume, labels, reader))
    }
}
