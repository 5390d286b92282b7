//! Finds the obstacles to a takeover while its tasks still run.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{Access, AtFlags, CWD, StatxAttributes, StatxFlags, access, statx};
use shoal_state::storage::{TargetDirectory, VolumeError};

use super::host_directory::is_empty;
use super::index::summarize;
use super::reflink;
use super::reserve::Reserve;
use super::{VolumeData, blocking, directory, in_use};
use crate::id_map::IdMap;

/// Returns why a volume's directory cannot be renamed. The text follows its name.
fn obstacle(data: &Path) -> Option<&'static str> {
    data.ancestors().take(2).find_map(|path| {
        let attributes = statx(CWD, path, AtFlags::empty(), StatxFlags::empty()).ok()?.stx_attributes;
        if attributes.contains(StatxAttributes::MOUNT_ROOT) {
            return Some("is a mount point");
        }
        attributes.intersects(StatxAttributes::IMMUTABLE | StatxAttributes::APPEND).then_some("is immutable")
    })
}

/// Requires that a directory can be created and written to. An empty one also needs room for `bytes`.
fn require_room(path: &Path, bytes: u64) -> io::Result<()> {
    let existing = path.ancestors().find(|it| it.is_dir()).ok_or(ErrorKind::NotFound)?;
    access(existing, Access::WRITE_OK)?;
    if is_empty(path)? { Reserve::COPY.require(&File::open(existing)?, bytes) } else { Ok(()) }
}

/// Returns the bytes that a copy of the directory `path` needs in the directory `volumes`.
fn bytes_to_keep(path: &Path, volumes: &Path) -> io::Result<u64> {
    if is_empty(path)? {
        return Ok(0);
    }

    let is_free = path.metadata()?.dev() == volumes.metadata()?.dev() && reflink::directory(path).is_some();
    if is_free { Ok(0) } else { Ok(summarize(path, &IdMap::default())?.bytes) }
}

/// Requires that the source of a bind mount exists.
pub(super) async fn require_host_path(path: &str) -> Result<(), VolumeError> {
    let owned = path.to_owned();
    match tokio::task::spawn_blocking(move || std::fs::exists(owned)).await {
        Ok(Ok(false)) => Err(VolumeError::Conflict(format!("bind source path does not exist: {path}"))),
        _ => Ok(()),
    }
}

impl VolumeData {
    /// Requires that a host directory can get the data of a volume once its tasks have stopped.
    pub(super) async fn require_refillable(
        &self,
        volume: &str,
        target: &TargetDirectory,
    ) -> Result<(), VolumeError> {
        let path = Path::new(&target.path);
        self.check_directory(volume, path).await?;

        let (owned, bytes) = (path.to_owned(), target.bytes);
        blocking("prepare the directory of", volume, move || require_room(&owned, bytes)).await?;

        if let Some(engine) = self.engine_directory().await? {
            let (owned, volumes) = (path.to_owned(), engine.join("volumes"));
            let checking =
                move || Reserve::COPY.require(&File::open(&volumes)?, bytes_to_keep(&owned, &volumes)?);
            blocking("keep the present data of", volume, checking).await?;
        }

        let writers = self.directory_writers(volume, path, false).await?;
        writers.iter().find(|it| !self.is_task(it)).map_or(Ok(()), |other| Err(in_use(volume, other)))
    }

    /// Requires that a volume, if it exists, can give up its name once its tasks have stopped.
    pub(super) async fn require_replaceable(&self, volume: &str) -> Result<(), VolumeError> {
        let Some(found) = self.find(volume).await? else { return Ok(()) };
        let data = directory(&found)?;

        // The engine does not remove a volume that a stopped container mounts.
        if let Some(other) = self.users(volume, true).await?.iter().find(|user| !self.is_task(user)) {
            return Err(VolumeError::Conflict(format!("{}: remove that container", in_use(volume, other))));
        }

        match blocking("check", volume, move || Ok(obstacle(&data))).await? {
            Some(obstacle) => Err(VolumeError::Conflict(format!(
                "the directory of volume {volume} {obstacle}, and cannot be replaced: restore under another name"
            ))),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn present_files_need_room_on_another_file_system() {
        let dir = tempfile::tempdir().unwrap();
        let other = Path::new("/proc");
        assert_eq!(bytes_to_keep(&dir.path().join("absent"), other).unwrap(), 0);

        std::fs::write(dir.path().join("rows"), "1".repeat(1 << 16)).unwrap();
        assert!(bytes_to_keep(dir.path(), other).unwrap() > 0);
    }

    #[test]
    fn new_directory_needs_room_for_the_data() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("new/data");

        require_room(&path, 1).unwrap();
        assert_eq!(require_room(&path, u64::MAX).unwrap_err().kind(), ErrorKind::StorageFull);
    }

    #[test]
    fn mount_point_cannot_be_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("_data");
        std::fs::create_dir(&data).unwrap();

        assert_eq!(obstacle(&data), None);
        assert_eq!(obstacle(Path::new("/proc")), Some("is a mount point"));
    }
}
