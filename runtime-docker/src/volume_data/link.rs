//! The record on a node that locates the data of an implicit volume.
//!
//! Links are in `shoal-links` in the engine's data directory, where no prune finds them. Like a
//! volume, each is a directory, so stamps and spools stay out of the user's directories.
//!
//! A link also records where the path of a host directory led when it was chosen. A container that
//! can write to one of its parents could otherwise redirect the daemon to any other directory.

#![allow(clippy::disallowed_methods, reason = "only the daemon writes these records")]

use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, symlink};
use std::path::{Path, PathBuf};

use super::host_path::{DataDirectories, Resolved, UntrustedLink, resolve};
use super::received;
use super::root::Root;
use crate::durable::sync_path;

const LINKS: &str = "shoal-links";
/// The symbolic link to a host directory that has the volume's data.
const DATA: &str = "_data";
/// The same, after the data has moved or while it is replaced.
const RETIRED: &str = "retired";
/// A symbolic link whose text is the path of the host directory, with all links resolved.
const REAL: &str = "real";
/// A symbolic link whose text is the name of an anonymous volume.
const ANONYMOUS: &str = "anonymous";

/// The place of one volume's link, which need not exist. Changes are atomic and durable.
#[derive(Clone)]
pub(super) struct Link {
    engine: PathBuf,
    home: PathBuf,
}

impl Link {
    /// `volume` must be a valid name.
    pub(super) fn new(engine: &Path, volume: &str) -> Self {
        Self { engine: engine.to_owned(), home: engine.join(LINKS).join(volume) }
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
        fs::read_link(self.home.join(ANONYMOUS)).ok()?.into_os_string().into_string().ok()
    }

    /// Returns the host directory that has the data.
    pub(super) fn directory(&self) -> Option<PathBuf> {
        fs::read_link(self.home.join(DATA)).ok()
    }

    /// Returns the host directory that has or had the data.
    pub(super) fn last_directory(&self) -> Option<PathBuf> {
        self.directory().or_else(|| fs::read_link(self.home.join(RETIRED)).ok())
    }

    /// Returns where [`Self::last_directory`] led when it was chosen.
    pub(super) fn real_directory(&self) -> Option<PathBuf> {
        let path = self.last_directory()?;
        if let Ok(real) = fs::read_link(self.home.join(REAL)) {
            return Some(real);
        }

        // Version 0.4 did not record it.
        let real = resolve(&path, &received::directories(&self.engine).ok()?).ok()?.real;
        let _ = symlink(&real, self.home.join(REAL));
        Some(real)
    }

    /// Returns where `path` leads, if this is the volume's host directory and has not been
    /// redirected.
    pub(super) fn recognize(&self, path: &Path) -> Option<Resolved> {
        let real = self.real_directory().filter(|_| self.last_directory().as_deref() == Some(path))?;
        resolve(path, &DataDirectories::default()).ok().filter(|found| found.real == real)
    }

    /// Like [`resolve`], but accepts the links through which this volume has always been reached.
    pub(super) fn resolve(&self, path: &Path, data: &DataDirectories) -> io::Result<Resolved> {
        match resolve(path, data) {
            Err(error) if UntrustedLink::is_cause_of(&error) => self.recognize(path).ok_or(error),
            result => result,
        }
    }

    /// Returns the volume's data, unless its host directory is missing or has been redirected.
    pub(super) fn data(&self) -> Option<Root> {
        let found = self.recognize(&self.directory()?)?;
        Some(self.root(found.real)).filter(|root| root.open().is_ok())
    }

    /// Returns a host directory as this volume's data. Its path must have no links.
    pub(super) fn root(&self, real: PathBuf) -> Root {
        Root::host(real, self.home.clone(), self.engine.clone())
    }

    pub(super) fn set_anonymous(&self, volume: &str) -> io::Result<()> {
        self.set(ANONYMOUS, Path::new(volume))
    }

    /// Points to a host directory, which counts as the volume only after [`Self::activate`].
    /// `real` is where its path leads.
    pub(super) fn set_retired(&self, directory: &Path, real: &Path) -> io::Result<()> {
        self.retire()?;
        self.set_real(real)?;
        self.set(RETIRED, directory)
    }

    /// Records that the host directory is now at `real`.
    pub(super) fn set_real(&self, real: &Path) -> io::Result<()> {
        self.set(REAL, real)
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
        ignore_absent(fs::remove_dir_all(&self.home))
    }

    fn set(&self, name: &str, target: &Path) -> io::Result<()> {
        const NEW: &str = "new";

        DirBuilder::new().recursive(true).mode(0o700).create(&self.home)?;
        ignore_absent(fs::remove_file(self.home.join(NEW)))?;
        symlink(target, self.home.join(NEW))?;
        self.rename(NEW, name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.home.join(from), self.home.join(to))?;
        self.home.ancestors().take(3).try_for_each(sync_path)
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
    fn link_of_version_0_4_is_followed_only_to_where_it_first_leads() {
        let (engine, host) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let [path, disk, other] = ["data", "disk", "other"].map(|name| host.path().join(name));
        [&disk, &other].into_iter().for_each(|directory| fs::create_dir(directory).unwrap());
        symlink(&disk, &path).unwrap();

        let link = Link::new(engine.path(), "bind-data");
        link.set(DATA, &path).unwrap();
        assert!(link.data().is_some());

        fs::remove_file(&path).unwrap();
        symlink(&other, &path).unwrap();
        assert!(link.data().is_none());
    }

    #[test]
    fn stamping_and_removing_a_link_leaves_the_files_of_the_host_unchanged() {
        let (engine, host) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let directory = host.path().canonicalize().unwrap().join("data");
        fs::create_dir(&directory).unwrap();
        fs::write(directory.join("rows"), "1").unwrap();

        let link = Link::new(engine.path(), "bind-data");
        let written = VolumeStamp::new(VolumeId::from_u128(1));
        link.set_retired(&directory, &directory).unwrap();
        stamp::write(&link.root(directory.clone()), written).unwrap();
        assert_eq!(link.directory(), None);

        link.activate().unwrap();
        assert_eq!(stamp::read(&link.data().unwrap()), Some(written));
        assert!(link.data().unwrap().rename_to(&Root::private(engine.path().join("other"))).is_err());

        link.remove().unwrap();
        assert!(Link::names(engine.path()).unwrap().is_empty());
        assert_eq!([host.path(), &directory].map(|it| fs::read_dir(it).unwrap().count()), [1, 1]);
    }
}
