//! Writes restored, promoted or moved data into the source of a bind mount.
//!
//! The data arrives as an ordinary volume. It is copied instead of renamed, because the directory
//! can be a mount point, or on another file system. Its path always comes from a spec.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use shoal_model::{Backing, FoundCopy, MoveId, Timestamp, VolumeClaim, VolumeStamp};
use shoal_state::protection::Takeover;
use shoal_state::storage::{VolumeError, dated_name};

use super::link::Link;
use super::receive::copy_tree;
use super::record::Header;
use super::{Labels, VolumeData, blocking, directory, find, in_use, staging_name, stamp};
use crate::mounts::backing;

/// The replacement of a host directory's content.
struct Refill {
    volume: String,
    link: Link,
    path: PathBuf,
    /// The engine's volume with the new content. It is removed afterwards.
    from: String,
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

    /// Records that `path` may receive the data of a volume, if that has arrived on this node.
    pub(super) async fn reserve_directory(&self, volume: &str, path: &Path) -> Result<(), VolumeError> {
        let link = self.require_link(volume).await?;
        if link.last_directory().is_some() || find(&self.docker, volume).await?.is_none() {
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
        let (volume, path) = (volume.to_owned(), path.to_owned());
        self.refill(Refill { from: volume.clone(), volume, link, path, stamp, replaced_name }).await
    }

    /// Gives a host directory the content of the volume `from`. Returns `false` if this node knows
    /// no directory with the data of `volume`.
    pub(super) async fn replace_directory(
        &self,
        volume: &str,
        from: &str,
        takeover: &Takeover,
    ) -> Result<bool, VolumeError> {
        let Some(link) = self.link_of(volume).await? else { return Ok(false) };
        let has_arrived = find(&self.docker, volume).await?.is_some();
        let Some(path) = directory_to_replace(&link, has_arrived) else { return Ok(false) };

        let refill = Refill {
            volume: volume.to_owned(),
            link,
            path,
            from: from.to_owned(),
            stamp: Some(takeover.stamp),
            replaced_name: takeover.replaced_name.clone(),
        };
        self.refill(refill).await.map(|()| true)
    }

    /// Runs to completion even if the caller is cancelled.
    async fn refill(&self, refill: Refill) -> Result<(), VolumeError> {
        let lock = self.refilling.clone().lock_owned().await;
        let data = self.clone();
        let running = tokio::spawn(async move {
            let _lock = lock;
            let result = Box::pin(refill.run(&data)).await;
            data.restamped.notify_one();
            result
        });
        running.await.map_err(|error| VolumeError::Unavailable(error.to_string()))?
    }
}

impl Refill {
    async fn run(&self, data: &VolumeData) -> Result<(), VolumeError> {
        let Self { volume, link, path, from, replaced_name, .. } = self;
        let Some(source) = find(&data.docker, from).await? else {
            // An attempt whose caller was cancelled may have finished in the meantime.
            let is_done = link.directory().is_some() && stamp::read(&link.data()) == self.stamp;
            return is_done
                .then_some(())
                .ok_or_else(|| VolumeError::NotFound(format!("volume {from} not found")));
        };
        let source = directory(&source)?;

        data.check_directory(volume, path).await?;
        if let Some(writer) = data.directory_writers(volume, path, false).await?.first() {
            return Err(in_use(volume, writer));
        }

        let saved = self.save(data).await?;
        let was_active = link.directory().is_some();
        if let Err(error) = self.write(source.clone(), self.stamp, true).await {
            self.write(saved, None, was_active).await?;
            data.remove_from_engine(replaced_name).await?;
            return Err(error);
        }
        if from == volume && is_empty(&saved).is_ok_and(|is_empty| is_empty) {
            data.remove_from_engine(replaced_name).await?;
        }

        // A round that still reads the source must fail, instead of seeing its files disappear.
        let staging = self.staging();
        data.rename(Some(from), source, &staging, Header::default(), ()).await?;
        data.remove_from_engine(&staging).await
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
        let (link, path) = (self.link.clone(), self.path.clone());
        let writing = move || {
            link.set_retired(&path)?;
            copy_tree(&from, &path, || Ok(()))?;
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
