//! Resolves the names of implicit volumes, and mounts them in the containers of tasks.
//!
//! An anonymous volume stays where it is until another container needs it, or its own is removed.
//! It is then *settled*: its directory becomes that of an ordinary volume.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use bollard::models::{ContainerSummary, ContainerSummaryStateEnum, MountPoint};
use bollard::query_parameters::{InspectContainerOptions, ListContainersOptionsBuilder, ListVolumesOptions};
use shoal_agent::task::ControllerError;
use shoal_model::{
    FoundCopy, ImplicitSource, ListedVolume, MountKind, Task, VolumeClaim, VolumeScope, is_same_path,
};
use shoal_state::storage::VolumeError;

use super::link::Link;
use super::record::Header;
use super::writers::is_running;
use super::{
    DEVICE, Labels, Root, StoredVolume, VolumeData, blocking, check_name, directory, engine_error, find,
    io_error, received, stamp,
};
use crate::call::{CHANGE_TIMEOUT, INSPECT_TIMEOUT, within};
use crate::labels;
use crate::mounts::is_system;

impl VolumeData {
    pub(crate) async fn engine_directory(&self) -> Result<Option<&Path>, VolumeError> {
        self.engine_dir.get(&self.docker).await.map_err(|failure| engine_error(&failure))
    }

    /// Returns `None` if this node cannot have links.
    pub(super) async fn link_of(&self, name: &str) -> Result<Option<Link>, VolumeError> {
        check_name(name)?;
        Ok(self.engine_directory().await?.map(|engine| Link::new(engine, name)))
    }

    pub(super) async fn require_link(&self, name: &str) -> Result<Link, VolumeError> {
        let inaccessible = || VolumeError::Disk("the daemon cannot access the engine's directory".into());
        self.link_of(name).await?.ok_or_else(inaccessible)
    }

    pub(super) async fn links(&self) -> Result<BTreeMap<String, Link>, VolumeError> {
        let Some(engine) = self.engine_directory().await? else { return Ok(BTreeMap::new()) };
        let names = Link::names(engine).map_err(|error| io_error("list", "links", error))?;
        let valid = names.into_iter().filter(|name| check_name(name).is_ok());
        Ok(valid.map(|name| (name.clone(), Link::new(engine, &name))).collect())
    }

    /// Describes the data that a link points to as a volume. Returns `None` if there is none.
    pub(super) async fn find_linked(&self, name: &str) -> Result<Option<StoredVolume>, VolumeError> {
        let Some(link) = self.link_of(name).await? else { return Ok(None) };
        let root = match link.anonymous() {
            Some(anonymous) => {
                let root = find(&self.docker, &anonymous).await?.and_then(|it| directory(&it).ok());

                // The engine may delete an anonymous volume that has no data, so an error must not
                // pass for that.
                match root.as_ref().map(Root::open) {
                    Some(Err(error)) if error.kind() == ErrorKind::NotFound => None,
                    Some(Err(error)) => return Err(io_error("open", name, error)),
                    Some(Ok(_)) | None => root,
                }
            }
            None => link.data(),
        };
        Ok(root.map(|root| StoredVolume { labels: Labels::new(), root: Ok(root) }))
    }

    /// Lists the volumes that the engine does not know by their names.
    pub(crate) async fn list_linked(&self) -> Result<BTreeMap<String, ListedVolume>, VolumeError> {
        let mut listed = BTreeMap::new();
        for name in self.links().await?.into_keys() {
            let Some(found) = self.find_linked(&name).await? else { continue };
            let root = found.root()?;
            let stamp = blocking("list", &name, move || Ok(stamp::read(&root))).await?;
            listed.insert(name, ListedVolume { scope: VolumeScope::Local, stamp });
        }
        Ok(listed)
    }

    async fn containers(
        &self,
        filter: &str,
        value: String,
        all: bool,
    ) -> Result<Vec<ContainerSummary>, VolumeError> {
        let filters = [(filter.to_owned(), vec![value])].into();
        let options = ListContainersOptionsBuilder::default().all(all).filters(&filters).build();
        let listed = within(INSPECT_TIMEOUT, self.docker.list_containers(Some(options))).await;
        listed.map_err(|failure| engine_error(&failure))
    }

    /// Lists the containers that mount a volume: the running ones, or `all`. Their mounts of its
    /// data have its name, even if the engine uses another.
    pub(super) async fn users(&self, volume: &str, all: bool) -> Result<Vec<ContainerSummary>, VolumeError> {
        let link = self.link_of(volume).await?;
        if let Some(path) = link.as_ref().and_then(Link::directory) {
            return self.directory_writers(volume, &path, all).await;
        }

        let mut users = self.containers("volume", volume.to_owned(), all).await?;
        if let Some(anonymous) = link.and_then(|link| link.anonymous()) {
            let first = self.containers("volume", anonymous.clone(), all).await?;
            users.extend(with_name(first, volume, |mount| mount.name.as_ref() == Some(&anonymous)));
        }
        Ok(self.with_true_states(users, all).await)
    }

    /// Corrects the containers that are listed as running but have exited, and keeps those only if
    /// `with_stopped` is set. The engine's list misses an exit for good if its disk was full.
    async fn with_true_states(
        &self,
        listed: Vec<ContainerSummary>,
        with_stopped: bool,
    ) -> Vec<ContainerSummary> {
        let mut containers = Vec::new();

        for mut container in listed {
            if let Some(id) = container.id.as_deref().filter(|_| is_running(&container))
                && let inspecting = self.docker.inspect_container(id, None::<InspectContainerOptions>)
                && let Ok(inspected) = within(INSPECT_TIMEOUT, inspecting).await
                && inspected.state.is_some_and(|state| state.running == Some(false))
            {
                if !with_stopped {
                    continue;
                }
                container.state = Some(ContainerSummaryStateEnum::EXITED);
            }
            containers.push(container);
        }
        containers
    }

    /// Lists the containers that a recovery point of a volume has to pause, running or not.
    pub(super) async fn writers(&self, volume: &str) -> Result<Vec<ContainerSummary>, VolumeError> {
        let path = self.link_of(volume).await?.and_then(|link| link.directory());
        if let Some((path, engine)) = path.zip(self.engine_directory().await?) {
            return self
                .bind_writers(volume, &path, true, |source, path| reaches(source, path, engine))
                .await;
        }

        let users = self.users(volume, true).await?;
        Ok(with_name(users, volume, |it| it.rw != Some(false) && it.name.as_deref() == Some(volume)))
    }

    /// Lists the containers with a writable mount of `path`, or of something in it.
    pub(super) async fn directory_writers(
        &self,
        volume: &str,
        path: &Path,
        all: bool,
    ) -> Result<Vec<ContainerSummary>, VolumeError> {
        self.bind_writers(volume, path, all, |source, path| source.starts_with(path)).await
    }

    /// Lists the containers with a writable mount for whose source `selects(source, path)` holds.
    async fn bind_writers(
        &self,
        volume: &str,
        path: &Path,
        all: bool,
        selects: impl Fn(&Path, &Path) -> bool + Send,
    ) -> Result<Vec<ContainerSummary>, VolumeError> {
        let link = self.link_of(volume).await?.filter(|link| link.last_directory().as_deref() == Some(path));
        let resolved = link.and_then(|link| link.real_directory()).unwrap_or_else(|| path.to_owned());
        let writes = |mount: &MountPoint| {
            let source = Path::new(mount.source.as_deref().unwrap_or_default());
            mount.rw != Some(false) && (selects(source, path) || selects(source, &resolved))
        };

        let writers = with_name(self.all_containers(all).await?, volume, writes);
        Ok(self.with_true_states(writers, all).await)
    }

    /// Returns the host paths that any volume or container mounts, running or not.
    pub(crate) async fn mounted_paths(&self, writable_only: bool) -> Result<Vec<PathBuf>, VolumeError> {
        let mounts =
            self.all_containers(true).await?.into_iter().flat_map(|it| it.mounts.unwrap_or_default());
        let sources =
            mounts.filter(|mount| !writable_only || mount.rw != Some(false)).filter_map(|mount| mount.source);

        let listed = within(CHANGE_TIMEOUT, self.docker.list_volumes(None::<ListVolumesOptions>)).await;
        let volumes = listed.map_err(|failure| engine_error(&failure))?.volumes.unwrap_or_default();
        let devices = volumes.into_iter().filter_map(|mut volume| volume.options.remove(DEVICE));

        Ok(sources.chain(devices).map(PathBuf::from).filter(|source| source.is_absolute()).collect())
    }

    async fn all_containers(&self, with_stopped: bool) -> Result<Vec<ContainerSummary>, VolumeError> {
        let options = ListContainersOptionsBuilder::default().all(with_stopped).build();
        let listed = within(INSPECT_TIMEOUT, self.docker.list_containers(Some(options))).await;
        listed.map_err(|failure| engine_error(&failure))
    }

    /// Links the implicit volumes of a task that has a container.
    pub(super) async fn link_mounted(&self, task: &Task) -> Result<(), VolumeError> {
        for (name, mount) in &task.implicit_volumes {
            let Some(&claim) = task.volumes.get(name) else { continue };
            if let ImplicitSource::Anonymous(anonymous) = &mount.source {
                self.link_anonymous(task, name, anonymous, claim).await?;
                continue;
            }
            if self.require_link(name).await?.directory().is_some() {
                continue;
            }
            // It would be stamped and copied instead of the directory.
            if find(&self.docker, name).await?.is_some() {
                return Err(VolumeError::Conflict(format!(
                    "volume {name} is not {mount}: remove the volume"
                )));
            }

            // The spec can have templates.
            let own = self.containers("label", format!("{}={}", labels::TASK_ID, task.id), true).await?;
            let mut points =
                own.iter().filter(|it| self.is_task(it)).flat_map(|it| it.mounts.iter().flatten());
            let point =
                points.find(|it| it.destination.as_ref().is_some_and(|it| is_same_path(it, &mount.target)));
            if let Some(source) = point.and_then(|point| point.source.as_ref()) {
                self.link_directory(name, Path::new(source), claim).await?;
            }
        }
        Ok(())
    }

    /// Writes the data that a move has brought into the host directories of a task. The templates of
    /// its spec must be expanded.
    ///
    /// # Errors
    /// Unless the engine is unavailable, a failure rejects the task, which reverts the move.
    pub(crate) async fn fill_directories(&self, task: &Task) -> Result<(), ControllerError> {
        let filling = async {
            let mut arrived = Vec::new();
            for (name, path, _) in directories_of(task) {
                arrived.extend(find(&self.docker, name).await?.map(|_| (name, path)));
            }
            self.reserve_directories(&arrived).await?;

            for (name, path, claim) in directories_of(task) {
                self.install(name, self.require_link(name).await?, path, claim).await?;
            }
            Ok::<_, VolumeError>(())
        };

        Box::pin(filling).await.map_err(|error| match error {
            VolumeError::Unavailable(cause) => ControllerError::Unavailable(cause),
            error => ControllerError::Task(error.to_string()),
        })
    }

    /// Links and settles the volumes that the new container of a task will mount. It must follow
    /// [`Self::fill_directories`].
    pub(crate) async fn provide(&self, task: &Task) -> Result<(), VolumeError> {
        let spec = &task.spec.container;
        for (name, mount) in &task.implicit_volumes {
            let Some(&claim) = task.volumes.get(name) else { continue };
            if let ImplicitSource::Anonymous(anonymous) = &mount.source {
                self.link_anonymous(task, name, anonymous, claim).await?;
                self.settle(name).await?;
            }
        }
        for (name, path, claim) in directories_of(task) {
            self.link_directory(name, path, claim).await?;
        }

        // A spec can also mount an implicit volume by its name.
        let named =
            spec.mounts.iter().filter(|it| it.kind == MountKind::Volume && check_name(&it.source).is_ok());
        for name in named.map(|mount| &mount.source).collect::<Vec<_>>() {
            if self.link_of(name).await?.is_some_and(|link| link.directory().is_some()) {
                return Err(VolumeError::Invalid(format!(
                    "volume {name} is a host directory: use a bind mount"
                )));
            }
            self.settle(name).await?;
        }
        Ok(())
    }

    /// Returns the paths at which this node's containers of a task's service have its kept volumes.
    pub(crate) async fn kept_paths(&self, task: &Task) -> Result<Vec<String>, VolumeError> {
        let mut paths = Vec::new();
        for name in task.implicit_volumes.keys() {
            let users = self.users(name, true).await?;
            let own = users.into_iter().filter(|user| self.is_of_same_service(user, task));
            let points = own.flat_map(|user| user.mounts.unwrap_or_default());
            paths.extend(points.filter(|it| it.name.as_ref() == Some(name)).filter_map(|it| it.destination));
        }
        Ok(paths)
    }

    fn is_of_same_service(&self, container: &ContainerSummary, task: &Task) -> bool {
        let service = container.labels.as_ref().and_then(labels::workload_name);
        self.is_task(container) && service == Some(&*task.service_name)
    }

    async fn link_anonymous(
        &self,
        task: &Task,
        name: &str,
        anonymous: &str,
        claim: VolumeClaim,
    ) -> Result<(), VolumeError> {
        let _lock = self.linking.lock().await;
        if claim != VolumeClaim::to(FoundCopy::Missing) || self.find(name).await?.is_some() {
            return Ok(());
        }

        // Another node may have reported the name, so it must be that of this service's volume.
        let is_own = |user: &ContainerSummary| self.is_of_same_service(user, task);
        if !self.containers("volume", anonymous.to_owned(), true).await?.iter().any(is_own) {
            return Ok(());
        }

        let (link, anonymous) = (self.require_link(name).await?, anonymous.to_owned());
        blocking("link", name, move || link.set_anonymous(&anonymous)).await
    }

    /// Links a host directory as it is, if the claim expects no earlier data on this node.
    async fn link_directory(&self, name: &str, path: &Path, claim: VolumeClaim) -> Result<(), VolumeError> {
        let _lock = self.linking.lock().await;
        let (link, path) = (self.require_link(name).await?, path.to_owned());
        let is_new = claim.origin == Some(FoundCopy::Missing);
        let engine = self.engine_directory().await?.map(Path::to_owned).unwrap_or_default();

        let linking = move || {
            let is_linked = link.directory().is_some_and(|linked| linked == path);
            let is_current = is_linked && link.recognize(&path).is_some();
            if is_current || link.directory().is_none() && !is_new {
                return Ok(());
            }

            let received = received::directories(&engine)?;
            let real = match link.resolve(&path, &received) {
                // The target of a link is missing, so the task does not find its data.
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
                found => found?.real,
            };
            // A copy of received data on another disk has the same links.
            if is_linked && link.real_directory().is_some_and(|old| received.directories.contains(&old)) {
                received::record(&engine, &real)?;
            }

            let root = link.root(real.clone());
            let has_data =
                || stamp::read_attribute(&root).is_some_and(|it| claim.check(FoundCopy::Stamped(it)).is_ok());

            // The path leads elsewhere now. Only the stamp shows that an administrator has moved
            // the data.
            if is_linked && !is_new {
                return if has_data() { link.set_real(&real) } else { Ok(()) };
            }

            link.remove()?;
            link.set_retired(&path, &real)?;
            // A user has chosen this directory, and may have copied an older stamp with its files.
            if is_new && !has_data() {
                stamp::remove(&root);
            }
            link.activate()
        };
        blocking("link", name, linking).await
    }

    /// Turns a linked anonymous volume into an ordinary one. A container that is running keeps
    /// the directory, so the link stays to find that container.
    pub(super) async fn settle(&self, name: &str) -> Result<(), VolumeError> {
        if self.link_of(name).await?.and_then(|link| link.anonymous()).is_none() {
            return Ok(());
        }

        let lock = self.linking.clone().lock_owned().await;
        let Some(found) = self.find_linked(name).await? else { return Ok(()) };
        let data = found.root()?;
        let header = Header { stamp: stamp::read(&data), ..Header::default() };
        self.rename(None, data, name, header, lock).await
    }

    /// Settles the anonymous volumes that the engine would remove together with a container. Returns
    /// their names in the engine, under which no data remains.
    pub(crate) async fn release(&self, container: &str) -> Result<Vec<String>, VolumeError> {
        let mut emptied = Vec::new();

        for (name, link) in self.links().await? {
            let Some(anonymous) = link.anonymous() else { continue };
            let users = self.containers("volume", anonymous.clone(), true).await?;
            if users.iter().any(|user| user.id.as_deref() == Some(container)) {
                self.settle(&name).await?;
                blocking("unlink", &name, move || link.remove()).await?;
                emptied.push(anonymous);
            }
        }
        Ok(emptied)
    }

    /// Leaves only the engine's own volume, if any, under a name. Deletes no data.
    pub(super) async fn unlink(&self, name: &str) -> Result<(), VolumeError> {
        if let Some(link) = self.link_of(name).await?.filter(|link| link.directory().is_some()) {
            blocking("unlink", name, move || link.retire()).await?;
            self.restamped.notify_one();
        }
        self.settle(name).await
    }
}

/// Returns the volume, the path and the claim of each host directory of a task.
fn directories_of(task: &Task) -> Vec<(&str, &Path, VolumeClaim)> {
    let directories = task.implicit_volumes.iter().filter(|(_, mount)| mount.directory().is_some());
    let claimed = directories.filter_map(|(name, mount)| {
        let bind = task.spec.container.mount_at(&mount.target).filter(|it| it.kind == MountKind::Bind)?;
        Some((name.as_str(), Path::new(&bind.source), *task.volumes.get(name)?))
    });
    claimed.collect()
}

/// Returns whether a mount of `source` lets an application write to `path`. A container that mounts
/// a system directory is a tool of the host, and can be this daemon.
fn reaches(source: &Path, path: &Path, engine: &Path) -> bool {
    source.starts_with(path) || path.starts_with(source) && !is_system(source, engine)
}

/// Returns the containers with a mount that `is_data` selects, and gives such mounts a name.
fn with_name(
    mut containers: Vec<ContainerSummary>,
    name: &str,
    is_data: impl Fn(&MountPoint) -> bool,
) -> Vec<ContainerSummary> {
    containers.retain(|container| container.mounts.iter().flatten().any(&is_data));

    let mounts = containers.iter_mut().flat_map(|container| container.mounts.iter_mut().flatten());
    for mount in mounts.filter(|mount| is_data(mount)) {
        mount.name = Some(name.to_owned());
    }
    containers
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::super::fake_engine;
    use super::*;

    #[tokio::test]
    async fn anonymous_volume_that_cannot_be_opened_is_not_released() {
        let dir = tempfile::tempdir().unwrap();
        let (data, engine) = (fake_engine::start(dir.path()), dir.path().join("engine"));
        fs::write(engine.join("listed.json"), r#"[{"Id": "a", "Mounts": [{"Name": "0123"}]}]"#).unwrap();

        data.create("0123", Labels::new()).await.unwrap();
        Link::new(&engine, "kept").set_anonymous("0123").unwrap();

        let (directory, hidden) = (engine.join("volumes/0123/_data"), engine.join("hidden"));
        fs::write(directory.join("rows"), "1").unwrap();
        fs::rename(&directory, &hidden).unwrap();
        std::os::unix::fs::symlink("_data", &directory).unwrap();
        data.release("a").await.unwrap_err();

        fs::remove_file(&directory).unwrap();
        fs::rename(&hidden, &directory).unwrap();
        assert_eq!(data.release("a").await.unwrap(), ["0123"]);
        assert!(engine.join("volumes/kept/_data/rows").exists());
    }

    #[test]
    fn mount_of_a_parent_is_paused_unless_it_is_a_system_directory() {
        let is_paused =
            |source: &str| reaches(Path::new(source), Path::new("/var/app/db"), Path::new("/engine"));

        assert_eq!(["/var/app", "/var/app/db", "/var/app/db/wal"].map(is_paused), [true; 3]);
        // A tmpfs has no source.
        assert_eq!(["/", "/var", "/var/app/db2", ""].map(is_paused), [false; 4]);
    }
}
