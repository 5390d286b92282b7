//! Keeps the node's copies of project files.
//!
//! The copies of one project path form a *series*. Each new upload adds a volume at its end, and
//! what applications have written moves toward that end. The engine fills the volumes, so that a
//! daemon without access to their directories can still mount project files.
//!
//! The cluster knows all copies of a path as one volume, which has the name of the mount's source.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bollard::Docker;
use bollard::models::{ContainerCreateBody, MountVolumeOptions, Volume};
use bollard::query_parameters::{ListVolumesOptionsBuilder, RemoveContainerOptionsBuilder};
use shoal_model::labels::{STACK_LABEL, VOLUME_DISPOSABLE, VOLUME_FILES};
use shoal_model::{Backing, BoxFuture, DrillId, NodeId, ProjectFiles, Task};
use shoal_state::storage::VolumeError;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::Instant;

use super::carry::{Changes, CopyDirectory};
use super::index::fingerprint;
use super::root::Root;
use super::{Labels, VolumeData, blocking, engine_error, single_file};
use crate::call::{CHANGE_TIMEOUT, Failure, within};
use crate::{labels, mounts};

/// Prefix of the copies' volumes.
const FILES_PREFIX: &str = "shoal-files-";
/// Suffix of an empty volume that exists for as long as a copy is incomplete.
const FILLING_SUFFIX: &str = "-filling";
/// Time for which an unused copy stays. A container or a confirmed removal may be about to need it.
const UNUSED_GRACE: Duration = Duration::from_secs(120);
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// Whether a sweep leaves unused copies for [`UNUSED_GRACE`].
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
    swept_at: Option<Instant>,
}

impl SeriesLocks {
    /// Records whether a copy is in use, and returns whether its grace period is over.
    fn has_expired(&mut self, copy: &str, is_used: bool, now: Instant) -> bool {
        if is_used {
            self.unused_since.remove(copy);
            return false;
        }
        now >= *self.unused_since.entry(copy.to_owned()).or_insert(now) + UNUSED_GRACE
    }
}

/// An upload of project files that is in the engine.
pub(crate) trait FilesSource: Send + Sync {
    /// Returns its ID in the engine.
    fn id(&self) -> &str;

    /// Has the engine copy the files into a volume, by creating a container with the volume's name.
    fn copy_into<'a>(&'a self, docker: &'a Docker, volume: &'a str) -> BoxFuture<'a, Result<(), Failure>>;
}

/// One mount of project files.
pub(crate) struct FilesRequest {
    pub(crate) mount: shoal_model::Mount,
    pub(crate) files: ProjectFiles,
    pub(crate) image: Box<dyn FilesSource>,
    /// A drill has copies of its own, which are discarded.
    pub(crate) drill: Option<DrillId>,
}

impl FilesRequest {
    /// Returns the labels that decide who removes the copy.
    fn labels(&self) -> Labels {
        let mut labels = Labels::new();
        if self.drill.is_some() || self.files.is_disposable {
            labels.insert(VOLUME_DISPOSABLE.key.to_owned(), "*".to_owned());
        }
        if self.drill.is_none() {
            labels.insert(VOLUME_FILES.key.to_owned(), self.mount.source.clone());
            labels.extend(
                self.mount.volume_labels.get(STACK_LABEL).map(|it| (STACK_LABEL.to_owned(), it.clone())),
            );
        }
        labels
    }
}

/// A volume named `shoal-files-SERIES-NUMBER-UPLOAD`.
#[derive(Clone)]
struct FilesCopy {
    name: String,
    number: u64,
    upload: String,
    root: Root,
    is_disposable: bool,
    /// The labels that name its tenant. An administrator's copy has none.
    owner: Labels,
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

fn owner_labels(task: &Task) -> Labels {
    let Some(confinement) = &task.spec.confinement else { return Labels::new() };

    Labels::from([
        (labels::TENANT.to_owned(), confinement.tenant.clone()),
        (labels::TENANT_CREATED.to_owned(), confinement.tenant_created_at.0.to_string()),
    ])
}

/// Returns whether a volume is a copy of project files that was made for the owner of `task`.
pub(crate) fn is_copy_of_owner(volume: &Volume, task: &Task) -> bool {
    FilesCopy::of(volume).is_some_and(|copy| copy.owner == owner_labels(task))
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
pub(crate) fn reported_name(volume: &Volume, node: NodeId) -> Option<&str> {
    series_of(&volume.name)?;
    let is_own = volume.labels.get(labels::NODE_ID) == Some(&node.to_string());
    volume.labels.get(VOLUME_FILES.key).filter(|_| is_own).map(String::as_str)
}

/// Carries changes from each copy to the next. With `retries`, the last one also gets those that
/// had a conflict, which a rollback resolves.
fn carry_along(copies: &[FilesCopy], retries: bool) {
    let next = copies.iter().zip(copies.iter().skip(1));
    let earlier = copies.iter().rev().skip(2).filter(|_| retries);

    for (from, to) in next.chain(earlier.zip(copies.last().into_iter().cycle())) {
        let carry = || CopyDirectory::open(&from.root)?.carry_into(&CopyDirectory::open(&to.root)?);
        if let Err(error) = carry() {
            tracing::warn!(volume = from.name, %error, "failed to carry changed project files; keeping them");
        }
    }
}

/// A copy that cannot be examined may have anything.
fn changes_of(copy: &FilesCopy, covered: &[PathBuf]) -> Changes {
    CopyDirectory::open(&copy.root).and_then(|it| it.changes(covered)).unwrap_or(Changes::OnlyHere)
}

impl VolumeData {
    async fn lock_series(&self, series: &str) -> OwnedMutexGuard<()> {
        let lock = {
            let locks = &mut self.series.lock().locks;
            locks.retain(|_, lock| Arc::strong_count(lock) > 1);
            Arc::clone(locks.entry(series.to_owned()).or_default())
        };
        lock.lock_owned().await
    }

    /// Returns whether the daemon can read and write the files in volumes.
    pub(super) async fn has_access(&self) -> Result<bool, VolumeError> {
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

    /// Makes a mount in `body` use a complete copy of its project files.
    pub(crate) async fn mount_files(
        &self,
        task: &Task,
        request: FilesRequest,
        body: &mut ContainerCreateBody,
    ) -> Result<(), VolumeError> {
        let (target, is_file) = (request.mount.target.clone(), request.files.is_file);
        let owner = owner_labels(task);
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
        let drill = request.drill.map(|id| id.to_string()).unwrap_or_default();
        let identity = format!("{}/{drill}/{}/{}", self.node, request.files.is_file, request.mount.source);
        let first = format!("{:032x}", fingerprint(&[identity.as_bytes()]));
        let own = format!("{:032x}", owned_fingerprint(&identity, owner));
        // A new owner or setting needs a new copy, because the labels of a volume cannot change.
        let content = format!("{}/{}", request.image.id(), request.files.is_disposable);
        let upload = format!("{:016x}", owned_fingerprint(&content, owner) as u64);

        let _first_lock = self.lock_series(&first).await;
        let _own_lock = if own == first { None } else { Some(self.lock_series(&own).await) };
        let (first_copies, own_copies) = (self.copies(&first).await?, self.copies(&own).await?);
        let continues = own_copies.is_empty() && may_continue(&first_copies, owner);
        let (series, copies) = if continues { (first, first_copies) } else { (own, own_copies) };

        let (name, root) = match self.reusable(&copies, &upload).await? {
            Some(copy) => (copy.name.clone(), copy.root.clone()),
            None => {
                // The time keeps the name of a removed copy from being used again.
                let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
                let number = copies.last().map_or(now, |last| now.max(last.number.saturating_add(1)));
                let name = format!("{FILES_PREFIX}{series}-{number}-{upload}");
                let root = Box::pin(self.fill_copy(&name, request, owner)).await?;
                (name, root)
            }
        };

        self.series.lock().unused_since.remove(&name);
        if request.files.is_file && self.has_access().await? {
            let root = root.clone();
            blocking("mount", &request.mount.source, move || single_file::expose(&root)).await?;
        }
        Ok((name, root))
    }

    /// An earlier copy lacks what was written in later ones, unless its tasks have kept running.
    async fn reusable<'a>(
        &self,
        copies: &'a [FilesCopy],
        upload: &str,
    ) -> Result<Option<&'a FilesCopy>, VolumeError> {
        let Some(copy) = copies.iter().rfind(|copy| copy.upload == upload) else { return Ok(None) };
        let is_current = copies.last().is_some_and(|last| last.name == copy.name)
            || !self.users(&copy.name, false).await?.is_empty();
        Ok(is_current.then_some(copy))
    }

    async fn fill_copy(
        &self,
        name: &str,
        request: &FilesRequest,
        owner: &Labels,
    ) -> Result<Root, VolumeError> {
        let mut own = Labels::from([(labels::NODE_ID.to_owned(), self.node.to_string())]);
        own.extend(owner.clone());
        own.extend(request.labels());

        let marker = format!("{name}{FILLING_SUFFIX}");
        self.create(&marker, own.clone()).await?;
        let root = self.create(name, own).await?;

        request.image.copy_into(&self.docker, name).await.map_err(|failure| engine_error(&failure))?;
        self.remove_filler(name).await?;

        if self.has_access().await? {
            let (root, is_file) = (root.clone(), request.files.is_file);
            let recording = move || {
                if is_file {
                    single_file::expose(&root)?;
                }
                CopyDirectory::record(&root, SystemTime::now())
            };

            // A rejected copy must not become part of the series.
            if let Err(error) = blocking("fill", &request.mount.source, recording).await {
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

    /// Brings the series of a volume up to date, before a container starts or after it has stopped.
    pub(crate) async fn carry_files(&self, volume: &str) -> Result<(), VolumeError> {
        let Some(series) = series_of(volume) else { return Ok(()) };
        let lock = self.lock_series(series).await;
        let copies = self.copies(series).await?;

        // The engine replaces a volume that was pruned just before its use with an empty one.
        let Some(own) = copies.iter().find(|copy| copy.name == volume).map(|copy| copy.root.clone()) else {
            return Err(VolumeError::NotFound(format!("the project files in volume {volume} were removed")));
        };
        if !self.has_access().await? {
            return Ok(());
        }

        let is_last = copies.last().is_some_and(|last| last.name == volume);
        blocking("update", volume, move || {
            let _lock = lock;
            carry_along(&copies, is_last);
            single_file::refresh(&own)
        })
        .await
    }

    /// Returns the first copy in the series of `volume` that has an application's only copy of a
    /// file outside `covered`. Its backing is unknown if the node cannot tell.
    pub(crate) async fn modified_copy(
        &self,
        volume: &str,
        covered: Vec<PathBuf>,
    ) -> Result<Option<(String, Backing)>, VolumeError> {
        let Some(series) = series_of(volume) else { return Ok(None) };
        let mut copies: Vec<_> = self.files_volumes(series).await?.iter().filter_map(FilesCopy::of).collect();
        copies.sort_by_key(|copy| copy.number);
        copies.truncate(copies.iter().position(|copy| copy.name == volume).map_or(0, |at| at + 1));

        if !self.has_access().await? {
            return Ok(copies.into_iter().nth_back(1).map(|previous| (previous.name, Backing::Unknown)));
        }
        let find =
            move || Ok(copies.into_iter().find(|copy| changes_of(copy, &covered) == Changes::OnlyHere));
        Ok(blocking("examine", volume, find).await?.map(|copy| (copy.name, Backing::Local)))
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

    /// Deletes all copies that the cluster knows as the volume `name`, with what was written there.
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
        Ok(())
    }

    /// Removes the unused copies that are disposable or redundant. Does nothing if called too soon.
    pub(crate) async fn sweep_files(&self) -> Result<(), VolumeError> {
        {
            let mut state = self.series.lock();
            if state.swept_at.is_some_and(|at| at.elapsed() < SWEEP_INTERVAL) {
                return Ok(());
            }
            state.swept_at = Some(Instant::now());
        }
        self.sweep(Grace::Applies).await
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
        self.series.lock().unused_since.retain(|name, _| volumes.iter().any(|it| it.name == *name));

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

        // This comes first, so that nothing can write to a copy after it has been examined.
        let mut unused = Vec::new();
        for copy in &copies {
            let is_used = !self.users(&copy.name, true).await?.is_empty();
            let has_expired = self.series.lock().has_expired(&copy.name, is_used, Instant::now());
            if has_expired || !is_used && grace == Grace::Skipped {
                unused.push(copy.clone());
            }
        }
        if unused.is_empty() {
            return Ok(());
        }

        let examine = move || {
            carry_along(&copies, false);
            unused.retain(|copy| copy.is_disposable || is_redundant(copy, &copies));
            io::Result::Ok(unused)
        };
        for copy in blocking("examine", series, examine).await? {
            self.remove_from_engine(&copy.name).await?;
        }
        Ok(())
    }
}

fn is_redundant(copy: &FilesCopy, series: &[FilesCopy]) -> bool {
    match changes_of(copy, &[]) {
        Changes::None => true,
        // Someone can have removed the later copy.
        Changes::Carried => series.last().is_some_and(|last| last.name != copy.name),
        Changes::OnlyHere => false,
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
            assert_eq!(locks.has_expired("copy", is_used, start + UNUSED_GRACE * periods), expected);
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
