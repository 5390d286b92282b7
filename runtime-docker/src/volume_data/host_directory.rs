//! Writes restored, promoted or moved data into the source of a bind mount.
//!
//! The data arrives as a volume or a replica. It is copied instead of renamed, because the directory
//! can be a mount point, or on another file system. Its path always comes from a spec.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use shoal_model::{Backing, FoundCopy, MoveId, Timestamp, VolumeClaim, VolumeStamp};
use shoal_state::protection::Takeover;
use shoal_state::storage::{VolumeError, VolumeFuture, dated_name};

use super::link::Link;
use super::receive::{copy_tree, copy_tree_except};
use super::record::Header;
use super::{Labels, VolumeData, blocking, directory, find, in_use, staging_name, stamp};
use crate::mounts::backing;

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

pub(super) fn is_empty(path: &Path) -> io::Result<bool> {
    match fs::read_dir(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(true),
        entries => Ok(entries?.all(|entry| entry.is_ok_and(|it| it.file_name() == "lost+found"))),
    }
}

/// Requires that a directory is empty, or has had the volume's data before. The data of another
/// node must not replace the files of this host.
fn check_path(link: &Link, path: &Path, engine: &Path) -> io::Result<()> {
    let problem = if backing(path, engine).is_ok_and(|backing| backing != Backing::Local) {
        "is not a data directory on a local file system: choose another node"
    } else if link.last_directory().as_deref() != Some(path) && !is_empty(path)? {
        "has other files: move them away, or choose another node"
    } else {
        return Ok(());
    };
    Err(io::Error::other(VolumeError::Conflict(format!("{} {problem}", path.display()))))
}

/// Data that has arrived as a volume of the engine stays there until a task starts. A directory from
/// an earlier stay on this node is outdated meanwhile, and must not be kept in its place.
fn directory_to_replace(link: &Link, has_arrived: bool) -> Option<PathBuf> {
    if has_arrived { link.directory() } else { link.last_directory() }
}

impl VolumeData {
    /// Requires that the host directory `path` may receive the data of a volume.
    pub(super) async fn check_directory(&self, volume: &str, path: &Path) -> Result<(), VolumeError> {
        let link = self.require_link(volume).await?;
        let engine = self.engine_directory().await?.map(Path::to_owned).unwrap_or_default();
        let path = path.to_owned();
        blocking("check the directory of", volume, move || check_path(&link, &path, &engine)).await
    }

    /// Records that `path` may receive the data of a volume.
    pub(super) async fn reserve_directory(&self, volume: &str, path: &Path) -> Result<(), VolumeError> {
        let link = self.require_link(volume).await?;
        let _lock = self.linking.lock().await;
        if link.last_directory().is_some() {
            return Ok(());
        }

        self.check_directory(volume, path).await?;
        let path = path.to_owned();
        blocking("link", volume, move || link.set_retired(&path)).await
    }

    /// Moves the claimed data to `path`, if it has arrived as a volume of the engine.
    pub(super) async fn install(
        &self,
        volume: &str,
        link: Link,
        path: &Path,
        claim: VolumeClaim,
    ) -> Result<(), VolumeError> {
        let arrived = find(&self.docker, volume).await?.filter(|_| !link.data().is_dir());
        let Some(arrived) = arrived else { return Ok(()) };
        let stamp = stamp::read(&directory(&arrived)?);
        claim
            .check(FoundCopy::existing(stamp))
            .map_err(|fault| VolumeError::Conflict(format!("volume {volume} {fault}")))?;

        let now = Timestamp::default().plus(UNIX_EPOCH.elapsed().unwrap_or_default());
        let replaced_name = dated_name(volume, "replaced", now);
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
        // One directory can be in another, which is no longer empty once the first has its data.
        for (name, path) in &takeover.directories {
            self.reserve_directory(name, Path::new(path)).await?;
        }

        let Some(link) = self.link_of(volume).await? else { return Ok(None) };
        let has_arrived = find(&self.docker, volume).await?.is_some();
        let Some(path) = directory_to_replace(&link, has_arrived) else { return Ok(None) };

        let inside = takeover.directories.values().filter_map(|it| Path::new(it).strip_prefix(&path).ok());
        let nested = inside.filter(|it| !it.as_os_str().is_empty()).map(Path::to_owned).collect();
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
            let is_done = self.link.directory().is_some() && stamp::read(&self.link.data()) == self.stamp;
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

    /// Gives the directory the content of `source`. After a failure, it has its earlier content.
    pub(super) async fn copy(&self, data: &VolumeData, source: PathBuf) -> Result<(), VolumeError> {
        let Self { volume, link, path, replaced_name, .. } = self;
        data.check_directory(volume, path).await?;
        if let Some(writer) = data.directory_writers(volume, path, false).await?.first() {
            return Err(in_use(volume, writer));
        }

        let saved = self.save(data).await?;
        let was_active = link.directory().is_some();
        if let Err(error) = self.write(source, self.stamp, true).await {
            self.write(saved, None, was_active).await?;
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
    async fn save(&self, data: &VolumeData) -> Result<PathBuf, VolumeError> {
        // After an interrupted attempt, only that volume has the content.
        if let Some(found) = data.find(&self.replaced_name).await? {
            let saved = directory(&found)?;
            if self.link.directory().is_none() && !is_empty(&saved).is_ok_and(|is_empty| is_empty) {
                return Ok(saved);
            }
        }

        let staging = self.staging();
        let copy = data.create(&staging, Labels::new()).await?;
        let (from, to) = (self.path.clone(), copy.clone());
        let saving = move || fs::create_dir_all(&from).and_then(|()| copy_tree(&from, &to, || Ok(())));
        if let Err(error) = blocking("keep the present data of", &self.volume, saving).await {
            data.remove_staging(&staging).await;
            return Err(error);
        }

        data.rename(Some(&staging), copy, &self.replaced_name, Header::default(), ()).await?;
        directory(&data.require(&self.replaced_name).await?)
    }

    /// Copies `from` into the directory. The link is retired meanwhile, so that no task starts on
    /// a part of the data, even after a crash. Without `stamp`, the directory keeps its own.
    async fn write(
        &self,
        from: PathBuf,
        stamp: Option<VolumeStamp>,
        activates: bool,
    ) -> Result<(), VolumeError> {
        let (link, path, nested) = (self.link.clone(), self.path.clone(), self.nested.clone());
        let writing = move || {
            link.set_retired(&path)?;
            copy_tree_except(&from, &path, &nested, || Ok(()))?;
            if let Some(stamp) = stamp {
                stamp::write(&link.retired_data(), stamp)?;
            }
            if activates { link.activate() } else { Ok(()) }
        };
        blocking("write the directory of", &self.volume, writing).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outdated_directory_does_not_stand_for_data_that_has_returned() {
        let engine = tempfile::tempdir().unwrap();
        let link = Link::new(engine.path(), "bind-data");
        let path = Path::new("/srv/data");

        link.set_retired(path).unwrap();
        assert_eq!(directory_to_replace(&link, true), None);
        assert_eq!(directory_to_replace(&link, false).as_deref(), Some(path));

        link.activate().unwrap();
        assert_eq!(directory_to_replace(&link, true).as_deref(), Some(path));
    }

    #[test]
    fn data_replaces_only_an_empty_directory_or_its_own_earlier_copy() {
        let (engine, host) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let link = Link::new(engine.path(), "bind-data");
        let is_accepted = |path: &Path| check_path(&link, path, engine.path()).is_ok();
        let path = host.path().join("data");
        assert!(is_accepted(&path));

        fs::create_dir_all(path.join("lost+found")).unwrap();
        assert!(is_accepted(&path));

        fs::write(path.join("rows"), "1").unwrap();
        assert!(!is_accepted(&path));

        link.set_retired(&path).unwrap();
        assert!(is_accepted(&path));

        link.set_retired(Path::new("/etc")).unwrap();
        assert!(!is_accepted(Path::new("/etc")));
    }
}
