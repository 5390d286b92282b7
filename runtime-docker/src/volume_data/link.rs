//! The record on a node that locates the data of an implicit volume.
//!
//! Links are in `shoal-links` in the engine's data directory, where no prune finds them. Like a
//! volume, each is a directory, so stamps and spools stay out of the user's directories.

use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, symlink};
use std::path::{Path, PathBuf};

use crate::durable::sync_path;

const LINKS: &str = "shoal-links";
/// The symbolic link to a host directory that has the volume's data.
const DATA: &str = "_data";
/// The same, after the data has moved or while it is replaced.
const RETIRED: &str = "retired";
/// A symbolic link whose text is the name of an anonymous volume.
const ANONYMOUS: &str = "anonymous";

/// The place of one volume's link, which need not exist. Changes are atomic and durable.
#[derive(Clone)]
pub(super) struct Link(PathBuf);

impl Link {
    /// `volume` must be a valid name.
    pub(super) fn new(engine: &Path, volume: &str) -> Self {
        Self(engine.join(LINKS).join(volume))
    }

    /// Returns the names of the volumes that have a link.
    pub(super) fn names(engine: &Path) -> io::Result<Vec<String>> {
        match fs::read_dir(engine.join(LINKS)) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => {
                Ok(Vec::new())
            }
            entries => entries?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect(),
        }
    }

    /// Returns the name of the anonymous volume that has or had the data.
    pub(super) fn anonymous(&self) -> Option<String> {
        fs::read_link(self.0.join(ANONYMOUS)).ok()?.into_os_string().into_string().ok()
    }

    /// Returns the host directory that has the data.
    pub(super) fn directory(&self) -> Option<PathBuf> {
        fs::read_link(self.0.join(DATA)).ok()
    }

    /// Returns the host directory that has or had the data.
    pub(super) fn last_directory(&self) -> Option<PathBuf> {
        self.directory().or_else(|| fs::read_link(self.0.join(RETIRED)).ok())
    }

    /// Returns the path through which to access [`Self::directory`]. With its final slash, every
    /// system call follows the symbolic link, and none renames it.
    pub(super) fn data(&self) -> PathBuf {
        self.0.join(DATA).join("")
    }

    /// Like [`Self::data`], for a retired link.
    pub(super) fn retired_data(&self) -> PathBuf {
        self.0.join(RETIRED).join("")
    }

    pub(super) fn set_anonymous(&self, volume: &str) -> io::Result<()> {
        self.set(ANONYMOUS, Path::new(volume))
    }

    /// Points to a host directory, which counts as the volume only after [`Self::activate`].
    pub(super) fn set_retired(&self, directory: &Path) -> io::Result<()> {
        self.retire()?;
        self.set(RETIRED, directory)
    }

    pub(super) fn activate(&self) -> io::Result<()> {
        self.rename(RETIRED, DATA)
    }

    /// Frees the volume's name. The host directory keeps its files.
    pub(super) fn retire(&self) -> io::Result<()> {
        ignore_absent(self.rename(DATA, RETIRED))
    }

    /// Removes the link, but not its target.
    pub(super) fn remove(&self) -> io::Result<()> {
        ignore_absent(fs::remove_dir_all(&self.0))
    }

    fn set(&self, name: &str, target: &Path) -> io::Result<()> {
        const NEW: &str = "new";

        DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
        ignore_absent(fs::remove_file(self.0.join(NEW)))?;
        symlink(target, self.0.join(NEW))?;
        self.rename(NEW, name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.0.join(from), self.0.join(to))?;
        self.0.ancestors().take(3).try_for_each(sync_path)
    }
}

fn ignore_absent(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use shoal_model::{VolumeId, VolumeStamp};

    use super::*;
    use crate::volume_data::stamp;

    #[test]
    fn stamping_and_removing_a_link_leaves_the_files_of_the_host_unchanged() {
        let (engine, host) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let directory = host.path().join("data");
        fs::create_dir(&directory).unwrap();
        fs::write(directory.join("rows"), "1").unwrap();

        let link = Link::new(engine.path(), "bind-data");
        let written = VolumeStamp::new(VolumeId::from_u128(1));
        link.set_retired(&directory).unwrap();
        stamp::write(&link.retired_data(), written).unwrap();
        assert_eq!(link.directory(), None);

        link.activate().unwrap();
        assert_eq!(stamp::read(&link.data()), Some(written));
        assert!(fs::rename(link.data(), engine.path().join("other")).is_err());

        link.remove().unwrap();
        assert!(Link::names(engine.path()).unwrap().is_empty());
        assert_eq!([host.path(), &directory].map(|it| fs::read_dir(it).unwrap().count()), [1, 1]);
    }
}
