//! Keeps the node's copies of project files.
//!
//! The copies of one project path form a *series*, with a volume for each upload. The engine fills
//! them, so that a daemon without access to their directories can still mount project files.
//!
//! A copy has nothing that the upload lacks, or only what may be discarded. The exception is one that
//! version 0.4 has let an application write to. The cluster knows that as a volume with the name of the
//! mount's source, which it becomes at the next deployment.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bollard::models::{ContainerCreateBody, ContainerSummary, MountPoint, MountVolumeOptions, Volume};
use bollard::query_parameters::{
    InspectContainerOptions, ListVolumesOptionsBuilder, RemoveContainerOptionsBuilder,
};
use shoal_model::labels::{STACK_LABEL, VOLUME_DISPOSABLE, VOLUME_FILES};
use shoal_model::{DrillId, Mount, NodeId, ProjectFiles, Task};
use shoal_state::storage::VolumeError;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::Instant;

use super::checkout::{self, unconverted};
use super::files_source::{FilesSource, owner_labels};
use super::index::fingerprint;
use super::root::Root;
use super::walk::walk;
use super::writers::is_running;
use super::{Labels, VolumeData, blocking, engine_error, single_file};
use crate::call::{CHANGE_TIMEOUT, INSPECT_TIMEOUT, within};
use crate::id_map::IdMap;
use crate::{labels, mounts};

/// Prefix of the copies' volumes.
const FILES_PREFIX: &str = "shoal-files-";
/// Suffix of an empty volume that exists for as long as a copy is incomplete.
const FILLING_SUFFIX: &str = "-filling";
/// Time for which an unused copy stays if a container or a confirmed removal may be about to need it.
const UNUSED_GRACE: Duration = Duration::from_secs(120);
/// The same for the source of a volume's update, which has to outlast the migrations of its release.
const SOURCE_GRACE: Duration = Duration::from_secs(1800);
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// Number of entries above which the whole file system is flushed.
const FLUSHED_MAX: usize = 64;

/// Whether a sweep leaves unused copies for a while.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Grace {
    Applies,
    Skipped,
}

/// Serializes the work on each series.
#[derive(Default)]
pub(super) struct SeriesLocks {
    locks: BTreeMap<String, Arc<Mutex<()>>>,
    /// When a sweep first found each copy without a container.
    unused_since: BTreeMap<String, Instant>,
    /// The copies that were provided for a container that has not started yet.
    awaited: BTreeSet<String>,
    /// Whether each copy of version 0.4 has data, unless a running container can still change that.
    has_data: BTreeMap<String, bool>,
    /// Whether the last sweep has found any copy, or one has been made since.
    has_copies: bool,
    swept_at: Option<Instant>,
}

impl SeriesLocks {
    /// Records whether a copy is in use, and returns whether its grace period is over.
    fn has_expired(&mut self, copy: &str, is_used: bool, grace: Duration, now: Instant) -> bool {
        if is_used {
            self.unused_since.remove(copy);
            return false;
        }
        now >= *self.unused_since.entry(copy.to_owned()).or_insert(now) + grace
    }
}

/// One mount of a copy.
pub(crate) struct FilesRequest {
    pub(crate) mount: Mount,
    pub(crate) files: ProjectFiles,
    pub(crate) image: Box<dyn FilesSource>,
    /// A drill has copies of its own, which are discarded.
    pub(crate) drill: Option<DrillId>,
}

/// Returns the labels of a copy that belongs to a mount.
fn mount_labels(mount: &Mount) -> Labels {
    let mut labels = Labels::from([(VOLUME_FILES.key.to_owned(), mount.source.clone())]);
    labels.extend(mount.volume_labels.get(STACK_LABEL).map(|it| (STACK_LABEL.to_owned(), it.clone())));
    labels
}

fn disposable_labels() -> Labels {
    Labels::from([(VOLUME_DISPOSABLE.key.to_owned(), "*".to_owned())])
}

/// A volume named `shoal-files-SERIES-NUMBER-UPLOAD`.
#[derive(Clone)]
pub(super) struct FilesCopy {
    pub(super) name: String,
    number: u64,
    upload: String,
    pub(super) root: Root,
    is_disposable: bool,
    /// The labels that name its tenant. An administrator's copy has none.
    pub(super) owner: Labels,
}

impl FilesCopy {
    fn of(volume: &Volume) -> Option<Self> {
        let parts: Vec<&str> = volume.name.strip_prefix(FILES_PREFIX)?.split('-').collect();
        let [_, number, upload] = parts[..] else { return None };
        let label = |key: &str| volume.labels.get(key).map(|value| (key.to_owned(), value.clone()));

        Some(Self {
            name: volume.name.clone(),
            number: number.parse().ok()?,
            upload: upload.to_owned(),
            root: super::directory(volume).ok()?,
            is_disposable: volume.labels.contains_key(VOLUME_DISPOSABLE.key),
            owner: [labels::TENANT, labels::TENANT_CREATED].into_iter().filter_map(label).collect(),
        })
    }
}

/// The locked copies of one path, in order.
struct Series {
    name: String,
    copies: Vec<FilesCopy>,
    _locks: Vec<OwnedMutexGuard<()>>,
}

/// Returns the name of a copy that follows `copies`. The time keeps the name of a removed copy from being
/// used again.
fn next_name(series: &str, copies: &[FilesCopy], upload: &str) -> String {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let number = copies.last().map_or(now, |last| now.max(last.number.saturating_add(1)));
    format!("{FILES_PREFIX}{series}-{number}-{upload}")
}

/// Returns whether a volume is a copy of project files that was made for the owner of `task`.
pub(crate) fn is_copy_of_owner(volume: &Volume, task: &Task) -> bool {
    FilesCopy::of(volume).is_some_and(|copy| copy.owner == owner_labels(&task.spec))
}

/// Returns a fingerprint of `text` that is different for each owner.
fn owned_fingerprint(text: &str, owner: &Labels) -> u128 {
    let identity = owner.values().fold(text.to_owned(), |all, part| format!("{part}/{all}"));
    fingerprint(&[identity.as_bytes()])
}

/// Returns whether `owner` may get what was written to `copies`. A stack keeps its files when a
/// tenant adopts or releases it, but a tenant never gets those of another.
fn may_continue(copies: &[FilesCopy], owner: &Labels) -> bool {
    owner.is_empty() || copies.iter().all(|copy| copy.owner.is_empty() || copy.owner == *owner)
}

/// Returns the series of a volume, or `None` if it has no project files.
pub(crate) fn series_of(volume: &str) -> Option<&str> {
    // The volumes of a stack have an underscore, regardless of its name.
    let rest = volume.strip_prefix(FILES_PREFIX).filter(|rest| !rest.contains('_'))?;
    rest.split_once('-').map(|(series, _)| series).filter(|series| series.len() == 32)
}

/// Returns the name by which the cluster knows a volume, if it is one of the copies of `node`.
fn reported_name(volume: &Volume, node: NodeId) -> Option<&str> {
    series_of(&volume.name)?;
    let is_own = volume.labels.get(labels::NODE_ID) == Some(&node.to_string());
    volume.labels.get(VOLUME_FILES.key).filter(|_| is_own).map(String::as_str)
}

/// Gives the files of a new copy the current time, and makes them durable.
///
/// Uploads have no times. Browsers and compilers would take a changed file for the one that they have
/// cached.
fn finish_copy(root: &Root) -> io::Result<()> {
    let (now, mut count) = (SystemTime::now(), 0);

    walk(root, &IdMap::default(), |found| {
        if found.status.is_file() || found.status.is_dir() {
            let file = found.open()?;
            file.set_modified(now)?;

            count += 1;
            if count <= FLUSHED_MAX {
                file.sync_all()?;
            }
        }
        Ok(())
    })?;

    if count > FLUSHED_MAX { root.open()?.sync_file_system() } else { Ok(()) }
}

/// Returns whether a container can write to a copy, or to the link of its single file.
fn writes_to(container: &ContainerSummary, copy: &FilesCopy) -> bool {
    let is_own = |point: &&MountPoint| {
        point.name.as_ref() == Some(&copy.name)
            || point.source.as_ref().is_some_and(|it| Path::new(it).starts_with(copy.root.home()))
    };
    container.mounts.iter().flatten().filter(is_own).any(|point| point.rw != Some(false))
}

impl VolumeData {
    pub(super) async fn lock_series(&self, series: &str) -> OwnedMutexGuard<()> {
        let lock = {
            let locks = &mut self.series.lock().locks;
            locks.retain(|_, lock| Arc::strong_count(lock) > 1);
            Arc::clone(locks.entry(series.to_owned()).or_default())
        };
        lock.lock_owned().await
    }

    /// Returns whether the daemon can read and write the files in volumes.
    pub(crate) async fn has_access(&self) -> Result<bool, VolumeError> {
        Ok(rustix::process::geteuid().is_root() && self.engine_directory().await?.is_some())
    }

    /// Lists this node's volumes of the series whose names start with `series`.
    async fn files_volumes(&self, series: &str) -> Result<Vec<Volume>, VolumeError> {
        let filters = [("label".to_owned(), vec![format!("{}={}", labels::NODE_ID, self.node)])].into();
        let options = ListVolumesOptionsBuilder::default().filters(&filters).build();
        let listed = within(CHANGE_TIMEOUT, self.docker.list_volumes(Some(options))).await;

        let mut volumes = listed.map_err(|failure| engine_error(&failure))?.volumes.unwrap_or_default();
        volumes.retain(|volume| series_of(&volume.name).is_some_and(|it| it.starts_with(series)));
        Ok(volumes)
    }

    /// Returns the copies of a locked series in order, and removes those that were never completed.
    async fn copies(&self, series: &str) -> Result<Vec<FilesCopy>, VolumeError> {
        let volumes = self.files_volumes(series).await?;
        let mut copies: Vec<_> = volumes.iter().filter_map(FilesCopy::of).collect();
        copies.sort_by_key(|copy| copy.number);

        for marker in &volumes {
            let Some(name) = marker.name.strip_suffix(FILLING_SUFFIX) else { continue };
            copies.retain(|copy| copy.name != name);
            self.remove_filler(name).await?;
            self.remove_from_engine(name).await?;
            self.remove_from_engine(&marker.name).await?;
        }
        Ok(copies)
    }

    /// Locks the series of a mount.
    async fn series(
        &self,
        mount: &Mount,
        is_file: bool,
        drill: Option<DrillId>,
        owner: &Labels,
    ) -> Result<Series, VolumeError> {
        let drill = drill.map(|id| id.to_string()).unwrap_or_default();
        let identity = format!("{}/{drill}/{is_file}/{}", self.node, mount.source);
        let first = format!("{:032x}", fingerprint(&[identity.as_bytes()]));
        let own = format!("{:032x}", owned_fingerprint(&identity, owner));

        let mut locks = vec![self.lock_series(&first).await];
        if own != first {
            locks.push(self.lock_series(&own).await);
        }

        let (first_copies, own_copies) = (self.copies(&first).await?, self.copies(&own).await?);
        let continues = own_copies.is_empty() && may_continue(&first_copies, owner);
        let (name, copies) = if continues { (first, first_copies) } else { (own, own_copies) };
        Ok(Series { name, copies, _locks: locks })
    }

    /// Makes a mount in `body` use a complete copy of its project files.
    pub(crate) async fn mount_files(
        &self,
        task: &Task,
        request: FilesRequest,
        body: &mut ContainerCreateBody,
    ) -> Result<(), VolumeError> {
        let (target, is_file) = (request.mount.target.clone(), request.files.is_file);
        let owner = owner_labels(&task.spec);
        // The engine finishes its part even if the caller is cancelled, so the lock has to last.
        let data = self.clone();
        let providing = tokio::spawn(async move { data.provide_copy(&request, &owner).await });
        let (name, root) = providing.await.map_err(|error| VolumeError::Unavailable(error.to_string()))??;

        let all = body.host_config.get_or_insert_default().mounts.get_or_insert_default();
        let Some(at) = all.iter().position(|it| it.target.as_ref() == Some(&target)) else { return Ok(()) };
        // Without access to the copy, only the engine can open the file safely.
        let is_bound = is_file && self.has_access().await?;
        let subpath = (is_file && !is_bound).then(|| ProjectFiles::FILE_NAME.to_owned());
        all[at].source = Some(name);
        all[at].volume_options =
            Some(MountVolumeOptions { no_copy: Some(true), subpath, ..Default::default() });

        if is_bound {
            mounts::bind_part(all, at, &single_file::path(&root));
            all[at].read_only = Some(true);
        }
        Ok(())
    }

    /// Returns the name and the directory of the copy for a new container.
    async fn provide_copy(
        &self,
        request: &FilesRequest,
        owner: &Labels,
    ) -> Result<(String, Root), VolumeError> {
        let FilesRequest { mount, files, image, drill } = request;
        let series = self.series(mount, files.is_file, *drill, owner).await?;
        // A new owner or setting needs a new copy, because the labels of a volume cannot change.
        let upload = format!(
            "{:016x}",
            owned_fingerprint(&format!("{}/{}", image.id(), files.is_disposable), owner) as u64
        );

        // The services that version 0.4 has deployed share the copy that one of them writes to.
        let (copies, wanted, id) = (series.copies.clone(), upload.clone(), files.upload);
        let (may_share, user) = (!files.is_disposable, owner.clone());
        let finding = move || {
            let is_usable = |copy: &FilesCopy| match copy.is_disposable {
                true => copy.upload == wanted,
                false if !may_share || copy.owner != user => false,
                // Its directory has become a volume.
                false if copy.root.has_entries().is_ok_and(|has_entries| !has_entries) => false,
                false if unconverted::is_updated_in_place(&copy.root) => checkout::has_upload(&copy.root, id),
                false => copy.upload == wanted,
            };
            Ok(copies.into_iter().filter(is_usable).max_by_key(|copy| (!copy.is_disposable, copy.number)))
        };

        let (name, root) = match blocking("examine", &mount.source, finding).await? {
            Some(copy) => (copy.name, copy.root),
            None => {
                let keeps_writes = mount.has_unconverted_files() && drill.is_none();
                let mut labels = if keeps_writes { Labels::new() } else { disposable_labels() };
                labels.extend(owner.clone());
                labels.extend(drill.map_or_else(|| mount_labels(mount), |_| Labels::new()));

                let name = next_name(&series.name, &series.copies, &upload);
                let root =
                    Box::pin(self.fill_copy(&name, labels, &**image, files.is_file, finish_copy)).await?;
                (name, root)
            }
        };

        self.series.lock().unused_since.remove(&name);
        self.series.lock().awaited.insert(name.clone());
        if files.is_file && self.has_access().await? {
            let root = root.clone();
            blocking("mount", &mount.source, move || single_file::expose(&root)).await?;
        }
        Ok((name, root))
    }

    /// Returns the series with the sources of a volume's updates.
    pub(super) fn series_of_sources(&self, volume: &str) -> String {
        format!("{:032x}", fingerprint(&[format!("{}/sources/{volume}", self.node).as_bytes()]))
    }

    /// Returns a copy that no container mounts. The caller has locked [`Self::series_of_sources`].
    pub(super) async fn provide_source(
        &self,
        volume: &str,
        image: Box<dyn FilesSource>,
        is_file: bool,
    ) -> Result<Root, VolumeError> {
        let series = self.series_of_sources(volume);
        let upload = format!("{:016x}", fingerprint(&[image.id().as_bytes()]) as u64);

        let copies = self.copies(&series).await?;
        if let Some(copy) = copies.iter().find(|copy| copy.upload == upload) {
            self.series.lock().unused_since.remove(&copy.name);
            return Ok(copy.root.clone());
        }

        // A rollback needs the latest of the others.
        for copy in copies.iter().rev().skip(1) {
            self.remove_from_engine(&copy.name).await?;
        }

        let finish = |root: &Root| finish_copy(root).and_then(|()| checkout::record_source(root));
        let name = next_name(&series, &copies, &upload);
        Box::pin(self.fill_copy(&name, disposable_labels(), &*image, is_file, finish)).await
    }

    /// Creates a copy, and runs `finish` on it if the daemon has access to it.
    async fn fill_copy(
        &self,
        name: &str,
        mut labels: Labels,
        image: &dyn FilesSource,
        is_file: bool,
        finish: fn(&Root) -> io::Result<()>,
    ) -> Result<Root, VolumeError> {
        labels.insert(labels::NODE_ID.to_owned(), self.node.to_string());

        let marker = format!("{name}{FILLING_SUFFIX}");
        self.create(&marker, labels.clone()).await?;
        let root = self.create(name, labels).await?;
        self.series.lock().has_copies = true;

        image.copy_into(&self.docker, name).await.map_err(|failure| engine_error(&failure))?;
        self.remove_filler(name).await?;

        if self.has_access().await? {
            let root = root.clone();
            let finishing = move || {
                if is_file {
                    single_file::expose(&root)?;
                }
                finish(&root)
            };

            // A rejected copy must not become part of the series.
            if let Err(error) = blocking("fill", name, finishing).await {
                self.remove_from_engine(name).await?;
                self.remove_from_engine(&marker).await?;
                return Err(error);
            }
        }
        self.remove_from_engine(&marker).await?;
        Ok(root)
    }

    async fn remove_filler(&self, name: &str) -> Result<(), VolumeError> {
        let options = RemoveContainerOptionsBuilder::default().v(true).build();
        match within(CHANGE_TIMEOUT, self.docker.remove_container(name, Some(options))).await {
            Err(failure) if failure.status() != Some(404) => Err(engine_error(&failure)),
            _ => Ok(()),
        }
    }

    /// Fails if a container's copy is gone. The engine replaces a volume that was pruned just before its
    /// use with an empty one.
    pub(crate) async fn require_copy(&self, volume: &str) -> Result<(), VolumeError> {
        let Some(series) = series_of(volume) else { return Ok(()) };

        if self.files_volumes(series).await?.iter().any(|copy| copy.name == volume) {
            self.series.lock().awaited.remove(volume);
            return Ok(());
        }
        Err(VolumeError::NotFound(format!("the project files in volume {volume} were removed")))
    }

    /// Returns the copy on which the tasks of a spec from version 0.4 have last run.
    pub(super) async fn written_copy(
        &self,
        mount: &Mount,
        is_file: bool,
        owner: &Labels,
    ) -> Result<Option<FilesCopy>, VolumeError> {
        let series = self.series(mount, is_file, None, owner).await?;

        let mut ranked = Vec::new();
        for copy in series.copies.iter().filter(|copy| !copy.is_disposable) {
            let root = copy.root.clone();
            let examining =
                move || Ok((root.has_entries().unwrap_or(false), unconverted::is_updated_in_place(&root)));
            let (has_entries, is_chosen) = blocking("examine", &copy.name, examining).await?;

            ranked.push(((has_entries, is_chosen, self.last_write(copy).await?, copy.number), copy));
        }

        // An empty copy has nothing to convert.
        ranked.retain(|((has_entries, ..), _)| *has_entries || mount.checkout.is_none());
        Ok(ranked.into_iter().max_by(|(a, _), (b, _)| a.cmp(b)).map(|(_, copy)| copy.clone()))
    }

    /// Returns whether a writer of a copy runs, and when the last one has exited, in RFC 3339 format.
    async fn last_write(&self, copy: &FilesCopy) -> Result<(bool, String), VolumeError> {
        let mut last = (false, String::new());

        for container in self.users(&copy.name, true).await?.iter().filter(|it| writes_to(it, copy)) {
            let id = container.id.as_deref().unwrap_or_default();
            let inspecting = self.docker.inspect_container(id, None::<InspectContainerOptions>);
            let state = within(INSPECT_TIMEOUT, inspecting).await.ok().and_then(|it| it.state);

            last = last.max((is_running(container), state.and_then(|it| it.finished_at).unwrap_or_default()));
        }
        Ok(last)
    }

    /// Creates an empty copy for the writable mount of a spec from version 0.4.
    pub(super) async fn create_written_copy(
        &self,
        mount: &Mount,
        is_file: bool,
        owner: &Labels,
    ) -> Result<(String, Root), VolumeError> {
        let series = self.series(mount, is_file, None, owner).await?;

        let mut labels = mount_labels(mount);
        labels.extend(owner.clone());
        labels.insert(labels::NODE_ID.to_owned(), self.node.to_string());

        let name = next_name(&series.name, &series.copies, &format!("{:016x}", 0));
        let root = self.create(&name, labels).await?;
        Ok((name, root))
    }

    /// Discards what is known about a copy, because it is about to be used or has been emptied.
    pub(super) fn forget_copy(&self, name: &str) {
        let mut state = self.series.lock();
        state.has_data.remove(name);
        state.unused_since.remove(name);
    }

    /// Returns the names under which the cluster has to know the copies that have data.
    pub(crate) async fn unconverted_volumes(
        &self,
        volumes: &[Volume],
    ) -> Result<BTreeSet<String>, VolumeError> {
        let mut names = BTreeSet::new();

        for volume in volumes {
            let Some((name, copy)) = reported_name(volume, self.node).zip(FilesCopy::of(volume)) else {
                continue;
            };
            if !copy.is_disposable && self.has_data(copy).await? {
                names.insert(name.to_owned());
            }
        }
        Ok(names)
    }

    async fn has_data(&self, copy: FilesCopy) -> Result<bool, VolumeError> {
        let known = self.series.lock().has_data.get(&copy.name).copied();
        if let Some(has_data) = known {
            return Ok(has_data);
        }

        let may_change = self.users(&copy.name, false).await?.iter().any(|it| writes_to(it, &copy));
        let FilesCopy { name, root, .. } = copy;
        let has_data = blocking("examine", &name, move || Ok(unconverted::has_data(&root))).await?;

        if has_data || !may_change {
            self.series.lock().has_data.insert(name, has_data);
        }
        Ok(has_data)
    }

    /// Returns the copies that the cluster knows as the volume `name`, the oldest first.
    async fn reported_as(&self, name: &str) -> Result<Vec<Volume>, VolumeError> {
        let mut volumes = self.files_volumes("").await?;
        volumes.retain(|volume| reported_name(volume, self.node) == Some(name));
        // The marker of an incomplete copy follows that copy.
        volumes.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(volumes)
    }

    /// Returns the directory of the latest copy that the cluster knows as the volume `name`.
    pub(super) async fn latest_files(&self, name: &str) -> Result<Option<Root>, VolumeError> {
        let volumes = self.reported_as(name).await?;
        Ok(volumes.iter().filter_map(FilesCopy::of).max_by_key(|copy| copy.number).map(|copy| copy.root))
    }

    /// Deletes all copies that belong to the volume `name`, with what was written there.
    pub(super) async fn delete_files(&self, name: &str) -> Result<(), VolumeError> {
        let volumes = self.reported_as(name).await?;
        for volume in &volumes {
            self.require_unused(&volume.name, false).await?;
        }

        for volume in &volumes {
            let _lock = self.lock_series(series_of(&volume.name).unwrap_or_default()).await;
            self.remove_filler(&volume.name).await?;
            self.remove_exited_users(&volume.name).await?;
            self.remove_from_engine(&volume.name).await?;
        }

        self.lock_checkout(name).await.remove_sources().await
    }

    /// Removes the sources of a volume's updates. The caller has locked [`Self::series_of_sources`].
    pub(super) async fn remove_sources(&self, volume: &str) -> Result<(), VolumeError> {
        for copy in self.copies(&self.series_of_sources(volume)).await? {
            self.remove_from_engine(&copy.name).await?;
        }
        Ok(())
    }

    /// Removes the unused copies that have no data.
    pub(crate) async fn sweep_files(&self) -> Result<(), VolumeError> {
        self.sweep(Grace::Applies).await
    }

    /// Returns whether it is time for the next sweep, which then counts as begun.
    pub(crate) fn begin_sweep(&self) -> bool {
        let mut state = self.series.lock();

        let is_due = state.swept_at.is_none_or(|at| at.elapsed() >= SWEEP_INTERVAL);
        if is_due {
            state.swept_at = Some(Instant::now());
        }
        is_due
    }

    /// Makes the next sweep due at once, if the node has copies that a removed container can have used.
    pub(crate) fn release_copies(&self) {
        let mut state = self.series.lock();
        if state.has_copies {
            state.swept_at = None;
        }
    }

    /// Makes the next sweep due at once.
    pub(crate) fn request_sweep(&self) {
        self.series.lock().swept_at = None;
    }

    /// Like [`Self::sweep_files`], but at once, for a node that leaves its cluster. No other node ID
    /// would list or remove its copies.
    pub(crate) async fn sweep_files_for_good(&self) -> Result<(), VolumeError> {
        self.sweep(Grace::Skipped).await
    }

    async fn sweep(&self, grace: Grace) -> Result<(), VolumeError> {
        if !self.has_access().await? {
            return Ok(());
        }

        let volumes = self.files_volumes("").await?;
        self.series.lock().has_copies = !volumes.is_empty();

        let exists = |name: &String| volumes.iter().any(|it| it.name == *name);
        self.series.lock().unused_since.retain(|name, _| exists(name));
        self.series.lock().has_data.retain(|name, _| exists(name));

        let mut all: Vec<_> = volumes.iter().filter_map(|volume| series_of(&volume.name)).collect();
        all.sort_unstable();
        all.dedup();

        let mut result = Ok(());
        for series in all {
            result = result.and(self.sweep_series(series, grace).await);
        }
        result
    }

    async fn sweep_series(&self, series: &str, grace: Grace) -> Result<(), VolumeError> {
        let _lock = self.lock_series(series).await;
        let copies = self.copies(series).await?;

        for copy in copies {
            // This comes first, so that nothing can write to a copy after it has been examined.
            let is_used = !self.users(&copy.name, true).await?.is_empty();

            let period = if checkout::is_source(&copy.root) {
                SOURCE_GRACE
            } else if copy.is_disposable && !self.series.lock().awaited.contains(&copy.name) {
                Duration::ZERO
            } else {
                UNUSED_GRACE
            };
            let has_expired = self.series.lock().has_expired(&copy.name, is_used, period, Instant::now());
            if is_used || !has_expired && grace == Grace::Applies {
                continue;
            }

            let FilesCopy { name, root, is_disposable, .. } = copy;
            if is_disposable || !blocking("examine", &name, move || Ok(unconverted::has_data(&root))).await? {
                self.remove_from_engine(&name).await?;
                self.series.lock().awaited.remove(&name);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenant_continues_the_copies_of_administrators_but_not_of_other_tenants() {
        let tenant = |name: &str| Labels::from([(labels::TENANT.to_owned(), name.to_owned())]);
        let copies = [Labels::new(), tenant("a")].map(|owner| FilesCopy {
            name: String::new(),
            number: 0,
            upload: String::new(),
            root: Root::private(""),
            is_disposable: false,
            owner,
        });

        assert!(may_continue(&copies[..1], &tenant("b")));
        assert!(may_continue(&copies, &tenant("a")));
        assert!(may_continue(&copies, &Labels::new()));
        assert!(!may_continue(&copies, &tenant("b")));
        assert_ne!(owned_fingerprint("path", &tenant("a")), owned_fingerprint("path", &tenant("b")));
    }

    #[test]
    fn copy_is_reported_by_its_own_node_under_the_source_of_its_mount() {
        let node = NodeId::from_u128(1);
        let own = [
            (labels::NODE_ID.to_owned(), node.to_string()),
            (VOLUME_FILES.key.to_owned(), "shop_files-www".to_owned()),
        ];
        let copy =
            Volume { name: format!("{FILES_PREFIX}{:032}-1-b", 0), labels: own.into(), ..Volume::default() };

        assert_eq!(reported_name(&copy, node), Some("shop_files-www"));
        assert_eq!(reported_name(&copy, NodeId::from_u128(2)), None);
        assert_eq!(reported_name(&Volume { name: "blog_data".into(), ..copy }, node), None);
    }

    #[test]
    fn grace_period_starts_after_the_last_use() {
        let mut locks = SeriesLocks::default();
        let start = Instant::now();

        for (periods, is_used, expected) in
            [(0u32, false, false), (1, true, false), (2, false, false), (3, false, true)]
        {
            assert_eq!(
                locks.has_expired("copy", is_used, UNUSED_GRACE, start + UNUSED_GRACE * periods),
                expected
            );
        }
    }

    #[test]
    fn volumes_of_a_stack_never_belong_to_a_series() {
        let series = "a".repeat(32);

        assert_eq!(series_of(&format!("shoal-files-{series}-1-b")), Some(series.as_str()));
        assert_eq!(series_of(&format!("shoal-files-{series}-1-b_data")), None);
        assert_eq!(series_of("shoal-files-of-mine"), None);
    }
}
