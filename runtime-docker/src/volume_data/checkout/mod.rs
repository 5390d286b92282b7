//! Keeps the project's files in a volume that applications also write to.
//!
//! A task starts on the upload that its spec names: the node first applies the difference between that
//! upload and the volume's previous one. When the last task of an upload ends, the volume returns to the
//! upload of the tasks that still run. Releases, rollbacks and failed migrations thus need no step of
//! their own.

mod directory;
mod manifest;
mod plan;
#[cfg(test)]
mod tests;
pub(super) mod unconverted;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use bollard::models::{ContainerCreateBody, ContainerInspectResponse, MountPoint};
use bollard::query_parameters::InspectContainerOptions;
use serde::{Deserialize, Serialize};
use shoal_model::labels::STACK_LABEL;
use shoal_model::{Checkout, ConflictChoice, Mount, ProjectFiles, Task, TaskId, TaskSpec, UploadRef};
use shoal_state::storage::{PathOutcome, VolumeError};
use tokio::sync::OwnedMutexGuard;

pub(crate) use self::directory::Source;
use self::directory::{Conflicts, Directory, Shelves};
use self::manifest::{has_private, path_of, read_private, write_private};
use super::files_source::{FilesSource, owner_labels};
use super::root::Root;
use super::{Labels, VolumeData, blocking, engine_error, single_file, stamp};
use crate::call::{INSPECT_TIMEOUT, within};
use crate::labels::task_of;
use crate::mounts;

const MANIFEST_FILE: &str = "shoal-manifest.json";
const USERS_FILE: &str = "shoal-checkout-users.json";
/// Maximum number of files that an error names.
const NAMED_MAX: usize = 5;

/// The tasks that have started on a volume, in that order. The labels of their containers are not
/// trusted for this, because an image can have any label.
#[derive(Serialize, Deserialize)]
struct Users {
    /// The volume's name in the tasks' specs.
    source: String,
    tasks: Vec<User>,
}

/// A task, and the files that it needs.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct User {
    task: String,
    spec_version: u64,
    is_outdated: bool,
    pub(crate) checkout: Checkout,
}

impl User {
    pub(crate) fn task(&self) -> TaskId {
        self.task.parse().unwrap_or_default()
    }
}

/// Whether an update is known to lead to files that tasks have run on before.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Unknown,
    Back,
}

/// The right to change the project's files in a volume, which need not exist.
#[derive(Clone)]
pub(crate) struct CheckoutLock {
    data: VolumeData,
    /// The volume's name in specs.
    source: String,
    _guard: Arc<OwnedMutexGuard<()>>,
}

/// A locked volume that follows a project's path.
#[derive(Clone)]
pub(crate) struct CheckedOut {
    lock: CheckoutLock,
    /// The volume's name in the engine. It differs from that in the spec for a copy of version 0.4.
    name: String,
    root: Root,
    labels: Labels,
}

/// Returns whether a copy of project files is the source of a volume's updates.
pub(super) fn is_source(copy: &Root) -> bool {
    has_private(copy, MANIFEST_FILE)
}

/// Lists the files of a new copy, so that it can be a source.
pub(super) fn record_source(copy: &Root) -> io::Result<()> {
    write_private(copy, MANIFEST_FILE, &manifest::list(copy)?)
}

/// Returns whether a copy of version 0.4 has been updated to `upload` since.
pub(super) fn has_upload(copy: &Root, upload: UploadRef) -> bool {
    let directory = Directory::open(copy).ok().flatten();
    directory.is_some_and(|it| it.upload() == Some(&upload.id.to_string()))
}

/// Runs `restore`, which moves `path` from `backup` into a volume. The next update then replaces the
/// project files that came with it.
pub(super) fn restore_path(
    backup: &Root,
    volume: &Root,
    path: &[u8],
    restore: impl FnOnce() -> io::Result<PathOutcome>,
) -> io::Result<PathOutcome> {
    let directory = Directory::open(volume)?;
    let outdated = directory.as_ref().map(|it| it.outdated_by(backup, path)).transpose()?;

    let outcome = restore()?;
    if let Some((mut directory, outdated)) =
        directory.zip(outdated).filter(|_| outcome != PathOutcome::Exists)
    {
        directory.add_outdated(outdated)?;
    }
    Ok(outcome)
}

/// Returns the keys of the entries that a container mounts, or at which it mounts something else.
fn mount_points(container: &ContainerInspectResponse, volume: &Root) -> Vec<String> {
    let points = || container.mounts.iter().flatten();
    let requested = || container.host_config.iter().flat_map(|it| it.mounts.iter().flatten());

    let mut paths = Vec::new();
    for point in points() {
        let Some((source, target)) = point.source.as_deref().zip(point.destination.as_deref()) else {
            continue;
        };
        let Some(bound) = volume.private_path().and_then(|it| Path::new(source).strip_prefix(it).ok()) else {
            continue;
        };

        // The engine reports the source of a volume's mount without its subpath.
        let options = requested().find(|it| it.target.as_deref() == Some(target));
        let subpath = options.and_then(|it| it.volume_options.as_ref()?.subpath.as_deref());
        let shown = subpath.map_or(bound, Path::new);

        let targets = points().filter_map(|it| it.destination.as_deref());
        let inner = targets.filter_map(|it| Path::new(it).strip_prefix(target).ok());
        paths.extend(inner.map(|rest| PathBuf::from_iter(shown.components().chain(rest.components()))));
    }

    let keys = paths.iter().map(|path| manifest::key(path.as_os_str().as_encoded_bytes()));
    keys.filter(|key| !key.is_empty()).collect()
}

fn stack_labels(mount: &Mount) -> Labels {
    mount
        .volume_labels
        .get_key_value(STACK_LABEL)
        .map(|(key, it)| (key.clone(), it.clone()))
        .into_iter()
        .collect()
}

/// Returns the paths of conflicting entries, as the project has them.
fn conflict_paths(checkout: &Checkout, Conflicts(keys): &Conflicts) -> Vec<String> {
    let shown = |key: &String| match checkout.path.as_str() {
        path if checkout.is_file => path.to_owned(),
        "." => String::from_utf8_lossy(&path_of(key)).into_owned(),
        path => format!("{path}/{}", String::from_utf8_lossy(&path_of(key))),
    };
    keys.iter().map(shown).collect()
}

/// Returns the error for paths that need the user's choice.
pub(crate) fn conflict_error(paths: &[String]) -> VolumeError {
    let mut names = Vec::from_iter(paths.iter().take(NAMED_MAX).map(|path| format!("{path:?}"))).join(", ");
    if paths.len() > NAMED_MAX {
        names += &format!(" and {} more", paths.len() - NAMED_MAX);
    }

    VolumeError::Conflict(format!(
        "both the project and the application have changed {names}: pass `--conflicts keep` to keep the \
         application's version, or `--conflicts replace` to move it to another volume"
    ))
}

impl VolumeData {
    /// Waits until nothing else changes the project's files in the volume `source`.
    pub(crate) async fn lock_checkout(&self, source: &str) -> CheckoutLock {
        let guard = self.lock_series(&self.series_of_sources(source)).await;
        CheckoutLock { data: self.clone(), source: source.to_owned(), _guard: Arc::new(guard) }
    }

    /// Locks the volume of a container's mount, if tasks have checked out files in it.
    pub(crate) async fn lock_mounted(&self, point: &MountPoint) -> Result<Option<CheckedOut>, VolumeError> {
        let (Some(name), Some("local")) = (point.name.clone(), point.driver.as_deref()) else {
            return Ok(None);
        };
        if !self.has_access().await? {
            return Ok(None);
        }
        let Some(volume) = super::inspect_volume(&self.docker, &name).await? else { return Ok(None) };
        let Ok(root) = super::directory(&volume) else { return Ok(None) };

        let home = root.clone();
        let users = blocking("examine", &name, move || read_private::<Users>(&home, USERS_FILE)).await?;
        let Some(users) = users else { return Ok(None) };

        let lock = self.lock_checkout(&users.source).await;
        let labels = volume.labels.into_iter().filter(|(key, _)| key == STACK_LABEL).collect();
        Ok(Some(CheckedOut { lock, name, root, labels }))
    }
}

impl CheckoutLock {
    /// Runs file system work to its end, even if the caller is cancelled.
    async fn run<T: Send + 'static>(
        &self,
        action: &str,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, VolumeError> {
        let lock = self.clone();
        blocking(action, &self.source, move || {
            let _lock = lock;
            work()
        })
        .await
    }

    fn volume(&self, mount: &Mount, name: &str, root: Root) -> CheckedOut {
        CheckedOut { lock: self.clone(), name: name.to_owned(), root, labels: stack_labels(mount) }
    }

    async fn require_access(&self, checkout: &Checkout) -> Result<(), VolumeError> {
        if self.data.has_access().await? {
            return Ok(());
        }
        Err(VolumeError::Invalid(format!(
            "failed to update the writable mount of {:?}: run the daemon as root on the engine's host, or \
             mount the path with :ro",
            checkout.path
        )))
    }

    /// Returns the volume, unless it is missing, or is the empty result of an interrupted conversion.
    async fn used_volume(&self, mount: &Mount) -> Result<Option<CheckedOut>, VolumeError> {
        let Some(found) = self.data.find(&self.source).await? else { return Ok(None) };
        let root = found.root()?;

        let examined = root.clone();
        let is_used =
            self.run("examine", move || Ok(examined.has_entries()? || stamp::read(&examined).is_some()));
        Ok(is_used.await?.then(|| self.volume(mount, &self.source, root)))
    }

    /// Returns whether the volume exists, and is not one of the tenant's stack.
    async fn is_foreign(&self, spec: &TaskSpec, mount: &Mount) -> Result<bool, VolumeError> {
        let stack = mount.volume_labels.get(STACK_LABEL);
        let found = self.data.find(&self.source).await?;
        Ok(spec.confinement.is_some() && found.is_some_and(|it| it.labels.get(STACK_LABEL) != stack))
    }

    /// Returns the volume that a copy of version 0.4 has become.
    pub(crate) async fn find_converted(
        &self,
        spec: &TaskSpec,
        mount: &Mount,
    ) -> Result<Option<CheckedOut>, VolumeError> {
        if !self.data.has_access().await? || self.is_foreign(spec, mount).await? {
            return Ok(None);
        }
        self.used_volume(mount).await
    }

    /// Returns the directory that has the mount's data at present, if it belongs to the mount's stack.
    pub(crate) async fn find(
        &self,
        spec: &TaskSpec,
        mount: &Mount,
        checkout: &Checkout,
    ) -> Result<Option<CheckedOut>, VolumeError> {
        self.require_access(checkout).await?;

        if self.is_foreign(spec, mount).await? {
            return Ok(None);
        }
        if let Some(volume) = self.used_volume(mount).await? {
            return Ok(Some(volume));
        }

        let copy = self.data.written_copy(mount, checkout.is_file, &owner_labels(spec)).await?;
        Ok(copy.map(|copy| self.volume(mount, &copy.name, copy.root)))
    }

    /// Makes the volume of a mount with a checkout from a copy of version 0.4, if the node has one.
    pub(crate) async fn convert(
        &self,
        spec: &TaskSpec,
        mount: &Mount,
        checkout: &Checkout,
    ) -> Result<(), VolumeError> {
        self.require_access(checkout).await?;
        if self.used_volume(mount).await?.is_some() {
            return Ok(());
        }

        if let Some(copy) = self.data.written_copy(mount, checkout.is_file, &owner_labels(spec)).await? {
            let root = self.data.create(&self.source, mount.volume_labels.clone()).await?;
            self.hand_over(&copy.name, copy.root, root).await?;
        }
        Ok(())
    }

    /// Renames the directory of a copy, which its containers then share with those of the new volume.
    async fn hand_over(&self, copy: &str, from: Root, to: Root) -> Result<(), VolumeError> {
        self.run("convert", move || {
            if let Some(directory) = Directory::open_converting(&from)? {
                directory.save_for(&to)?;
            }
            from.rename_to(&to)?;
            unconverted::forget(&from)?;
            from.recreate()
        })
        .await?;

        self.data.forget_copy(copy);
        Ok(())
    }

    /// Returns the volume for a task's mount, and creates it if the node has none.
    pub(crate) async fn provide(
        &self,
        spec: &TaskSpec,
        mount: &Mount,
        checkout: &Checkout,
    ) -> Result<CheckedOut, VolumeError> {
        self.require_access(checkout).await?;
        if let Some(volume) = self.used_volume(mount).await? {
            return Ok(volume);
        }
        if mount.checkout.is_some() {
            let root = self.data.create(&self.source, mount.volume_labels.clone()).await?;
            return Ok(self.volume(mount, &self.source, root));
        }

        // The spec is from version 0.4, to which the node can still return.
        let owner = owner_labels(spec);
        let found = self.data.written_copy(mount, checkout.is_file, &owner).await?;
        if let Some(copy) = found.as_ref().filter(|copy| copy.owner == owner) {
            self.data.forget_copy(&copy.name);
            return Ok(self.volume(mount, &copy.name, copy.root.clone()));
        }

        // The labels that name the owner of a volume cannot change.
        let (name, root) = self.data.create_written_copy(mount, checkout.is_file, &owner).await?;
        if let Some(copy) = found {
            self.hand_over(&copy.name, copy.root, root.clone()).await?;
        }
        Ok(self.volume(mount, &name, root))
    }

    /// Removes the unpacked uploads of a volume that gets no further update.
    pub(crate) async fn remove_sources(&self) -> Result<(), VolumeError> {
        self.data.remove_sources(&self.source).await
    }

    /// Unpacks the upload of `checkout`, unless the node still has it.
    pub(crate) async fn source(
        &self,
        checkout: &Checkout,
        image: Box<dyn FilesSource>,
    ) -> Result<Arc<Source>, VolumeError> {
        // The engine finishes its part even if the caller is cancelled, so the lock has to last.
        let (lock, is_file) = (self.clone(), checkout.is_file);
        let providing =
            tokio::spawn(async move { lock.data.provide_source(&lock.source, image, is_file).await });
        let root = providing.await.map_err(|error| VolumeError::Unavailable(error.to_string()))??;

        let upload = checkout.upload.id.to_string();
        self.run("read the files for", move || {
            let manifest = read_private(&root, MANIFEST_FILE)?.ok_or(io::ErrorKind::NotFound)?;
            Ok(Arc::new(Source { upload, root, manifest, is_file }))
        })
        .await
    }
}

impl CheckedOut {
    pub(crate) fn lock(&self) -> &CheckoutLock {
        &self.lock
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Returns whether the volume has nothing that a task could be using.
    pub(crate) async fn is_unfilled(&self, checkout: &Checkout) -> Result<bool, VolumeError> {
        let (root, is_file) = (self.root.clone(), checkout.is_file);
        let examining = move || match is_file {
            true => Ok(root.open()?.child(ProjectFiles::FILE_NAME.as_bytes())?.is_none()),
            false => Ok(!root.has_entries()?),
        };
        self.lock.run("examine", examining).await
    }

    /// Returns whether the volume has all of an upload.
    pub(crate) async fn has(&self, upload: UploadRef) -> Result<bool, VolumeError> {
        let (root, id) = (self.root.clone(), upload.id.to_string());
        let examining = move || Ok(Directory::open(&root)?.is_some_and(|it| it.upload() == Some(&id)));
        self.lock.run("examine", examining).await
    }

    /// Announces a release, without changing any file. Returns the paths that need a `choice`, if there
    /// is none.
    pub(crate) async fn check(
        &self,
        checkout: &Checkout,
        source: Arc<Source>,
        choice: Option<ConflictChoice>,
    ) -> Result<Vec<String>, VolumeError> {
        let root = self.root.clone();
        let checking = move || Directory::open_for(&root, &source)?.check(&source, choice);

        let conflicts = self.lock.run("examine", checking).await?.err();
        Ok(conflicts.map(|it| conflict_paths(checkout, &it)).unwrap_or_default())
    }

    /// Gives the volume the files of `source`.
    ///
    /// # Errors
    /// Returns [`VolumeError::Conflict`] if a file needs a choice, and then has changed nothing.
    pub(crate) async fn update(
        &self,
        checkout: &Checkout,
        source: Arc<Source>,
        direction: Direction,
    ) -> Result<(), VolumeError> {
        let (root, own) = (self.root.clone(), Arc::clone(&source));
        let preparing = move || {
            let mut directory = Directory::open_for(&root, &own)?;
            if direction == Direction::Back {
                directory.assume_earlier(&own.upload);
            }
            Ok(directory.prepare(&own)?.map(|update| (directory, update)))
        };
        let prepared = self.lock.run("examine", preparing).await?;
        let (mut directory, mut update) =
            prepared.map_err(|conflicts| conflict_error(&conflict_paths(checkout, &conflicts)))?;

        update.mount_points = self.mount_points().await?;

        let (data, mut shelves) = (&self.lock.data, Shelves::default());
        if update.replaces_anything() {
            let millis = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
            let name = format!("{}.replaced-{millis:x}", self.lock.source);
            shelves.new = Some((name.clone(), data.create(&name, self.labels.clone()).await?));
            tracing::info!(volume = name, "setting aside the files that a release replaces");
        }
        for name in update.returning.values() {
            let found = data.find(name).await?.and_then(|it| it.root.ok());
            shelves.earlier.extend(found.map(|root| (name.clone(), root)));
        }

        self.lock.run("update", move || directory.apply(&source, &update, &shelves)).await
    }

    /// Returns the keys of the entries that running containers depend on.
    async fn mount_points(&self) -> Result<BTreeSet<String>, VolumeError> {
        let (data, mut keys) = (&self.lock.data, BTreeSet::new());

        for id in data.users(&self.name, false).await?.into_iter().filter_map(|it| it.id) {
            let inspecting = data.docker.inspect_container(&id, None::<InspectContainerOptions>);
            match within(INSPECT_TIMEOUT, inspecting).await {
                Ok(container) => keys.extend(mount_points(&container, &self.root)),
                Err(failure) if failure.status() == Some(404) => {}
                Err(failure) => return Err(engine_error(&failure)),
            }
        }
        Ok(keys)
    }

    /// Makes the mount at `target` in `body` use this volume.
    pub(crate) async fn mount(
        &self,
        target: &str,
        checkout: &Checkout,
        body: &mut ContainerCreateBody,
    ) -> Result<(), VolumeError> {
        let all = body.host_config.get_or_insert_default().mounts.get_or_insert_default();
        let Some(at) = all.iter().position(|it| it.target.as_deref() == Some(target)) else { return Ok(()) };

        all[at].source = Some(self.name.clone());
        all[at].volume_options.get_or_insert_default().no_copy = Some(true);
        if checkout.is_file {
            self.expose(checkout).await?;
            mounts::bind_part(all, at, &single_file::path(&self.root));
        }
        Ok(())
    }

    /// Renews the source of the bind mounts of a single file, which a restore can have replaced.
    pub(crate) async fn expose(&self, checkout: &Checkout) -> Result<(), VolumeError> {
        let root = self.root.clone();
        let is_file = checkout.is_file;
        self.lock.run("mount", move || if is_file { single_file::expose(&root) } else { Ok(()) }).await
    }

    /// Returns the tasks that run on the volume.
    async fn running(&self) -> Result<Vec<User>, VolumeError> {
        let data = &self.lock.data;
        let containers = data.users(&self.name, false).await?;
        let is_running =
            |user: &User| containers.iter().any(|it| data.is_task(it) && task_of(it) == Some(&user.task));

        let root = self.root.clone();
        let users = self.lock.run("examine", move || read_private::<Users>(&root, USERS_FILE)).await?;
        Ok(users.into_iter().flat_map(|users| users.tasks).filter(is_running).collect())
    }

    /// Records a task that is about to start, and returns whether the volume needs its upload.
    ///
    /// An outdated task, such as one that restarts in the middle of a release, does not take their files
    /// away from others.
    pub(crate) async fn admit(
        &self,
        task: &Task,
        mount: &Mount,
        checkout: &Checkout,
    ) -> Result<bool, VolumeError> {
        let mut tasks = self.running().await?;
        let others = || tasks.iter().filter(|it| it.checkout.upload != checkout.upload);

        let is_outdated = match mount.checkout {
            Some(_) => task.has_outdated_files,
            // Managers of version 0.4 do not set that field.
            None => others().any(|it| it.spec_version > task.spec_version),
        };
        let yields = is_outdated && others().next().is_some();

        tasks.push(User {
            task: task.id.to_string(),
            spec_version: task.spec_version,
            is_outdated,
            checkout: checkout.clone(),
        });
        let (root, users) = (self.root.clone(), Users { source: self.lock.source.clone(), tasks });
        self.lock.run("update", move || write_private(&root, USERS_FILE, &users)).await?;

        Ok(!yields && !self.has(checkout.upload).await?)
    }

    /// Returns the latest of the running tasks, if the volume has the upload of none of them.
    pub(crate) async fn left_behind(&self) -> Result<Option<User>, VolumeError> {
        let running = self.running().await?;

        for upload in BTreeSet::from_iter(running.iter().map(|it| it.checkout.upload)) {
            if self.has(upload).await? {
                return Ok(None);
            }
        }
        Ok(running.into_iter().max_by_key(|user| !user.is_outdated))
    }
}
