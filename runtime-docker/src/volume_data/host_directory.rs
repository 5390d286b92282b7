//! Writes restored, promoted or moved data into the source of a bind mount.
//!
//! The data arrives as a volume or a replica. It is copied instead of renamed, because the directory
//! can be a mount point, or on another file system. Its path always comes from a spec.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use shoal_model::{Backing, FoundCopy, Mount, MountKind, MoveId, Timestamp, VolumeClaim, VolumeStamp};
use shoal_state::protection::Takeover;
use shoal_state::storage::{CopyCause, VolumeError, VolumeFuture};

use super::host_path::{DataDirectories, Resolved, UntrustedLink, resolve, resolve_real};
use super::index::summarize;
use super::link::Link;
use super::receive::{copy_tree, copy_tree_except};
use super::record::Header;
use super::root::Root;
use super::{
    DEVICE, IdMap, Labels, VolumeData, blocking, check_name, directory, find, in_use, received, staging_name,
    stamp,
};
use crate::mounts::{backing, is_system};

/// The replacement of a host directory's content.
pub(super) struct Refill {
    volume: String,
    link: Link,
    path: PathBuf,
    /// The relative paths of the directories in it that have their own refill. If both wrote to them,
    /// the second would save the data of the first as the present content.
    nested: Vec<PathBuf>,
    /// Whether a revert would need the present content, even if it is empty.
    is_revertible: bool,
    stamp: Option<VolumeStamp>,
    /// The volume that gets the present content.
    replaced_name: String,
}

pub(super) fn is_empty(directory: &Root) -> io::Result<bool> {
    match directory.open() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(true),
        opened => Ok(!opened?.has_entry_except(&["lost+found"])?),
    }
}

/// Requires that a directory is empty, or has had the volume's data before. The data of another
/// node must not replace the files of this host. Returns where the path leads.
fn check_path(link: &Link, path: &Path, engine: &Path, data: &DataDirectories) -> io::Result<PathBuf> {
    let Resolved { real, .. } = link.resolve(path, data)?;

    let problem = if backing(&real, engine).is_ok_and(|backing| backing != Backing::Local) {
        "is not a data directory on a local file system: choose another node"
    } else if link.recognize(path).is_none() && !is_empty(&link.root(real.clone()))? {
        "has other files: move them away, or choose another node"
    } else {
        return Ok(real);
    };
    Err(io::Error::other(VolumeError::Conflict(format!("{} {problem}", path.display()))))
}

/// Requires that the engine follows no link out of received data to reach the source of a bind
/// mount.
fn check_bind(source: &Path, engine: &Path, received: &DataDirectories) -> io::Result<()> {
    match resolve(source, received) {
        // The engine reports a missing source, and can have access where the daemon has none.
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => Ok(()),
        Err(error) if UntrustedLink::is_cause_of(&error) && received::is_kept_bind(engine, source) => Ok(()),
        result => result.map(drop),
    }
}

/// Data that has arrived as a volume of the engine stays there until a task starts. A directory from
/// an earlier stay on this node is outdated meanwhile, and must not be kept in its place.
fn directory_to_replace(link: &Link, has_arrived: bool) -> Option<PathBuf> {
    if has_arrived { link.directory() } else { link.last_directory() }
}

impl VolumeData {
    /// Like [`Self::check_binds`], for all paths of the host that the engine resolves for these
    /// mounts. Their templates must be expanded.
    pub(crate) async fn check_mounts(&self, mounts: &[Mount]) -> Result<(), VolumeError> {
        let mut sources = Vec::new();

        for mount in mounts.iter().filter(|it| it.files.is_none() && !it.source.is_empty()) {
            match mount.kind {
                MountKind::Bind => sources.push(mount.source.clone()),
                MountKind::Volume if check_name(&mount.source).is_ok() => {
                    // The engine ignores the requested options if the volume exists.
                    let found = find(&self.docker, &mount.source).await?;
                    let requested = || mount.volume_driver.as_ref()?.1.get(DEVICE).cloned();
                    let device = found.map_or_else(requested, |volume| volume.options.get(DEVICE).cloned());
                    sources.extend(device.filter(|path| path.starts_with('/')));
                }
                MountKind::Volume | MountKind::Tmpfs => {}
            }
        }
        self.check_binds(sources).await
    }

    /// Requires that no source of a bind mount is reached through a link that another node or a
    /// backup can have supplied.
    pub(super) async fn check_binds(&self, sources: Vec<String>) -> Result<(), VolumeError> {
        if sources.is_empty() {
            return Ok(());
        }
        let Some(engine) = self.engine_directory().await?.map(Path::to_owned) else { return Ok(()) };

        let checking = tokio::task::spawn_blocking(move || {
            let received = match received::directories(&engine) {
                // A daemon without access to the engine's files has never written any data.
                Err(error) if error.kind() == ErrorKind::PermissionDenied => return Ok(()),
                received => {
                    received.map_err(|error| format!("failed to list received directories: {error}"))?
                }
            };
            sources.iter().try_for_each(|source| {
                let checked = check_bind(Path::new(source), &engine, &received);
                checked.map_err(|error| format!("failed to mount {source}: {error}"))
            })
        });
        checking
            .await
            .map_err(|error| VolumeError::Unavailable(error.to_string()))?
            .map_err(VolumeError::Invalid)
    }

    /// Requires that the host directory `path` may receive the data of a volume. Returns where the
    /// path leads.
    pub(super) async fn check_directory(&self, volume: &str, path: &Path) -> Result<PathBuf, VolumeError> {
        let link = self.require_link(volume).await?;
        let engine = self.engine_directory().await?.map(Path::to_owned).unwrap_or_default();
        let (links, mounted) = (self.links().await?, self.mounted_paths(true).await?);

        let path = path.to_owned();
        let checking = move || {
            // A container that mounts a system directory controls the host anyway.
            let mounted = mounted.iter().filter_map(|it| resolve(it, &DataDirectories::default()).ok());
            let mounted = mounted.map(|found| found.real).filter(|real| !is_system(real, &engine));

            let mut data = received::directories(&engine)?;
            data.directories.extend(links.values().filter_map(Link::real_directory).chain(mounted));
            check_path(&link, &path, &engine, &data)
        };
        let real = blocking("check the directory of", volume, checking).await?;

        self.keep_binds(volume, real.clone()).await?;
        Ok(real)
    }

    /// Lets the containers of this node keep their mounts when the directory at `real` is filled.
    pub(super) async fn keep_binds(&self, volume: &str, real: PathBuf) -> Result<(), VolumeError> {
        let Some(engine) = self.engine_directory().await?.map(Path::to_owned) else { return Ok(()) };
        let sources = self.mounted_paths(false).await?;
        blocking("check the directory of", volume, move || received::keep_binds(&engine, &real, &sources))
            .await
    }

    /// Records that these volumes are about to get their data from one source, each at its path.
    pub(super) async fn reserve_directories(&self, directories: &[(&str, &Path)]) -> Result<(), VolumeError> {
        // One directory can be in another, which is no longer empty once the first has its data.
        let mut group = Vec::new();
        for (volume, path) in directories {
            self.reserve_directory(volume, path).await?;
            group.extend(self.require_link(volume).await?.recognize(path).map(|found| found.real));
        }

        let Some((volume, _)) = directories.first() else { return Ok(()) };
        let engine = self.engine_directory().await?.map(Path::to_owned).unwrap_or_default();
        blocking("link", volume, move || received::record_group(&engine, &group)).await
    }

    async fn reserve_directory(&self, volume: &str, path: &Path) -> Result<(), VolumeError> {
        let link = self.require_link(volume).await?;
        let _lock = self.linking.lock().await;
        if link.last_directory().is_some() {
            return Ok(());
        }

        let real = self.check_directory(volume, path).await?;
        let path = path.to_owned();
        blocking("link", volume, move || link.set_retired(&path, &real)).await
    }

    /// Moves the claimed data to `path`, if it has arrived as a volume of the engine.
    pub(super) async fn install(
        &self,
        volume: &str,
        link: Link,
        path: &Path,
        claim: VolumeClaim,
    ) -> Result<(), VolumeError> {
        let arrived = find(&self.docker, volume).await?.filter(|_| link.data().is_none());
        let Some(arrived) = arrived else { return Ok(()) };
        let stamp = stamp::read(&directory(&arrived)?);
        claim
            .check(FoundCopy::existing(stamp))
            .map_err(|fault| VolumeError::Conflict(format!("volume {volume} {fault}")))?;

        let now = Timestamp::default().plus(UNIX_EPOCH.elapsed().unwrap_or_default());
        let replaced_name = CopyCause::Replaced.name(volume, now);
        let refill = Refill {
            volume: volume.to_owned(),
            link,
            path: path.to_owned(),
            nested: Vec::new(),
            is_revertible: false,
            stamp,
            replaced_name,
        };
        self.refill_from_volume(refill, volume).await
    }

    /// Returns `None` if the takeover does not write `volume` to a host directory.
    pub(super) async fn plan_refill(
        &self,
        volume: &str,
        takeover: &Takeover,
    ) -> Result<Option<Refill>, VolumeError> {
        let directories = takeover.directories.iter().map(|(name, path)| (name.as_str(), Path::new(path)));
        self.reserve_directories(&Vec::from_iter(directories)).await?;

        let Some(link) = self.link_of(volume).await? else { return Ok(None) };
        let has_arrived = find(&self.docker, volume).await?.is_some();
        let Some(path) = directory_to_replace(&link, has_arrived) else { return Ok(None) };

        // The paths can also lead into each other through an administrator's link.
        let mut nested = Vec::new();
        for (name, other) in takeover.directories.iter().filter(|(name, _)| *name != volume) {
            let real = self.require_link(name).await?.real_directory().zip(link.real_directory());
            let inside = real.as_ref().and_then(|(inner, outer)| inner.strip_prefix(outer).ok());
            nested.extend(inside.or_else(|| Path::new(other).strip_prefix(&path).ok()).map(Path::to_owned));
        }
        nested.retain(|it| !it.as_os_str().is_empty());

        Ok(Some(Refill {
            volume: volume.to_owned(),
            link,
            path,
            nested,
            is_revertible: takeover.previous.is_some_and(|it| it.node == takeover.node),
            stamp: Some(takeover.stamp),
            replaced_name: takeover.replaced_name.clone(),
        }))
    }

    /// Gives a host directory the content of the engine's volume `from`, and removes that volume.
    pub(super) async fn refill_from_volume(&self, refill: Refill, from: &str) -> Result<(), VolumeError> {
        let (data, from) = (self.clone(), from.to_owned());
        self.run_refill(Box::pin(async move { refill.consume(&data, &from).await })).await
    }

    /// Runs one refill at a time, and to completion even if the caller is cancelled.
    pub(super) async fn run_refill(&self, work: VolumeFuture<'static>) -> Result<(), VolumeError> {
        let lock = self.refilling.clone().lock_owned().await;
        let restamped = self.restamped.clone();
        let running = tokio::spawn(async move {
            let _lock = lock;
            let result = work.await;
            restamped.notify_one();
            result
        });
        running.await.map_err(|error| VolumeError::Unavailable(error.to_string()))?
    }
}

impl Refill {
    async fn consume(&self, data: &VolumeData, from: &str) -> Result<(), VolumeError> {
        let Some(source) = find(&data.docker, from).await? else {
            // An attempt whose caller was cancelled may have finished in the meantime.
            let is_done = self.link.data().is_some_and(|data| stamp::read(&data) == self.stamp);
            return is_done
                .then_some(())
                .ok_or_else(|| VolumeError::NotFound(format!("volume {from} not found")));
        };
        let source = directory(&source)?;
        self.copy(data, source.clone()).await?;

        // A round that still reads the source must fail, instead of seeing its files disappear.
        let staging = self.staging();
        data.rename(Some(from), source, &staging, Header::default(), ()).await?;
        data.remove_from_engine(&staging).await
    }

    /// Gives the directory the content of `source`. After a failure, it has its earlier content
    /// and stamp.
    pub(super) async fn copy(&self, data: &VolumeData, source: Root) -> Result<(), VolumeError> {
        let Self { volume, link, path, replaced_name, .. } = self;
        let real = data.check_directory(volume, path).await?;
        if let Some(writer) = data.directory_writers(volume, path, false).await?.first() {
            return Err(in_use(volume, writer));
        }

        let saved = self.save(data, &real).await?;
        let was_active = link.directory().is_some();
        let earlier_stamp = link.data().and_then(|present| stamp::read(&present));

        if let Err(error) = self.write(source, &real, self.stamp, true).await {
            self.write(saved, &real, earlier_stamp, was_active).await?;
            data.remove_from_engine(replaced_name).await?;
            return Err(error);
        }
        if !was_active && !self.is_revertible && is_empty(&saved).is_ok_and(|is_empty| is_empty) {
            data.remove_from_engine(replaced_name).await?;
        }
        Ok(())
    }

    fn staging(&self) -> String {
        staging_name(MoveId::default(), &self.replaced_name)
    }

    /// Copies the present content to its new volume, and returns that volume's directory.
    async fn save(&self, data: &VolumeData, real: &Path) -> Result<Root, VolumeError> {
        let staging = self.staging();
        data.remove_from_engine(&staging).await?;

        // An interrupted attempt may have saved the content, and begun to overwrite the directory.
        if let Some(found) = data.find(&self.replaced_name).await? {
            let saved = found.root()?;
            let has_files = !is_empty(&saved).is_ok_and(|is_empty| is_empty);
            if has_files && (self.link.directory().is_none() || self.has_files_of(&saved, real).await?) {
                return Ok(saved);
            }
        }

        let copy = data.create(&staging, Labels::new()).await?;
        let (real, from, to) = (real.to_owned(), self.link.root(real.to_owned()), copy.clone());
        let saving = move || resolve_real(&real)?.create().and_then(|()| copy_tree(&from, &to, || Ok(())));
        if let Err(error) = blocking("keep the present data of", &self.volume, saving).await {
            data.remove_staging(&staging).await;
            return Err(error);
        }

        data.rename(Some(&staging), copy, &self.replaced_name, Header::default(), ()).await?;
        data.require(&self.replaced_name).await?.root()
    }

    /// Returns whether the directory and `other` have the same entries. Only metadata is compared.
    async fn has_files_of(&self, other: &Root, real: &Path) -> Result<bool, VolumeError> {
        let (own, other) = (self.link.root(real.to_owned()), other.clone());
        let listing = |root: &Root| summarize(root, &IdMap::default()).map(|summary| summary.listing);

        blocking("compare", &self.volume, move || Ok(listing(&own)? == listing(&other)?)).await
    }

    /// Copies `from` into the directory, whose path leads to `real`. The link is retired meanwhile,
    /// so that no task starts on a part of the data, even after a crash. It also has no stamp
    /// meanwhile, so a stamp never describes other content than that with which it was written.
    async fn write(
        &self,
        from: Root,
        real: &Path,
        stamp: Option<VolumeStamp>,
        activates: bool,
    ) -> Result<(), VolumeError> {
        let (link, path, nested) = (self.link.clone(), self.path.clone(), self.nested.clone());
        let (real, to) = (real.to_owned(), link.root(real.to_owned()));
        let writing = move || {
            link.set_retired(&path, &real)?;
            stamp::clear(&to)?;

            copy_tree_except(&from, &to, &nested, || Ok(()))?;
            if let Some(stamp) = stamp {
                stamp::write(&to, stamp)?;
            }
            if activates { link.activate() } else { Ok(()) }
        };
        blocking("write the directory of", &self.volume, writing).await
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn outdated_directory_does_not_stand_for_data_that_has_returned() {
        let engine = tempfile::tempdir().unwrap();
        let link = Link::new(engine.path(), "bind-data");
        let path = Path::new("/srv/data");

        link.set_retired(path, path).unwrap();
        assert_eq!(directory_to_replace(&link, true), None);
        assert_eq!(directory_to_replace(&link, false).as_deref(), Some(path));

        link.activate().unwrap();
        assert_eq!(directory_to_replace(&link, true).as_deref(), Some(path));
    }

    #[test]
    fn data_replaces_only_an_empty_directory_or_its_own_earlier_copy() {
        let (engine, host) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let link = Link::new(engine.path(), "bind-data");
        let is_accepted =
            |path: &Path| check_path(&link, path, engine.path(), &DataDirectories::default()).is_ok();
        let path = host.path().canonicalize().unwrap().join("data");
        assert!(is_accepted(&path));

        fs::create_dir_all(path.join("lost+found")).unwrap();
        assert!(is_accepted(&path));

        fs::write(path.join("rows"), "1").unwrap();
        assert!(!is_accepted(&path));

        link.set_retired(&path, &path).unwrap();
        assert!(is_accepted(&path));

        link.set_retired(Path::new("/etc"), Path::new("/etc")).unwrap();
        assert!(!is_accepted(Path::new("/etc")));
    }
}
