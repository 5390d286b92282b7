//! The top directory of a volume's data.
//!
//! A container, an upload or another node decides what is below it. Its type therefore offers no
//! way to extend its path: entries are reached only through a [`Handle`], which follows no links.

#![allow(clippy::disallowed_methods, reason = "only the daemon and the engine write above a root")]

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::entry::{Handle, at, invalid};
use super::host_path::resolve_real;
use super::received;
use crate::durable::sync_path;

#[derive(Clone)]
pub(crate) struct Root(Location);

#[derive(Clone)]
enum Location {
    Private(PathBuf),
    Host {
        /// The directory's path, which has no links.
        real: PathBuf,
        /// The directory with the daemon's own files for this volume.
        home: PathBuf,
        engine: PathBuf,
    },
    Open(Arc<Handle>),
}

impl Root {
    /// Refers to a directory whose ancestors only the daemon or the engine can change.
    pub(crate) fn private(path: impl Into<PathBuf>) -> Self {
        Self(Location::Private(path.into()))
    }

    /// Refers to the source of a bind mount. Its ancestors can be anyone's, so it is opened only
    /// for as long as `real` has no links.
    pub(super) fn host(real: PathBuf, home: PathBuf, engine: PathBuf) -> Self {
        Self(Location::Host { real, home, engine })
    }

    pub(super) fn of_handle(handle: Handle) -> Self {
        Self(Location::Open(Arc::new(handle)))
    }

    pub(super) fn open(&self) -> io::Result<Handle> {
        match &self.0 {
            Location::Private(path) => Handle::open_trusted(path),
            Location::Open(handle) => handle.try_clone(),
            Location::Host { real, .. } => {
                let found = resolve_real(real)?;
                let problem = match found.exists() {
                    true if found.existing.0.metadata()?.is_dir() => return Ok(found.existing),
                    true => ErrorKind::NotADirectory,
                    false => ErrorKind::NotFound,
                };
                Err(at(real.as_os_str().as_encoded_bytes(), &problem.into()))
            }
        }
    }

    /// Opens the directory to write data from elsewhere into it. From then on, no bind mount can
    /// lead out of it through a link.
    pub(super) fn open_to_fill(&self) -> io::Result<Handle> {
        if let Location::Host { real, engine, .. } = &self.0 {
            received::record(engine, real)?;
        }
        self.open()
    }

    /// Returns the path of a host directory, which has no links.
    pub(super) fn host_directory(&self) -> Option<&Path> {
        if let Location::Host { real, .. } = &self.0 { Some(real) } else { None }
    }

    pub(super) fn has_entries(&self) -> io::Result<bool> {
        self.open()?.has_entry_except(&[])
    }

    /// Returns the path of a directory that belongs to the daemon or the engine.
    pub(super) fn private_path(&self) -> Option<&Path> {
        if let Location::Private(path) = &self.0 { Some(path) } else { None }
    }

    /// Returns the directory for the daemon's own files about this data. No container can reach it.
    /// An open directory has none, and so gets a path at which nothing exists.
    pub(super) fn home(&self) -> &Path {
        match &self.0 {
            Location::Private(path) => path.parent().unwrap_or(path),
            Location::Host { home, .. } => home,
            Location::Open(_) => Path::new("/dev/null"),
        }
    }

    /// Atomically replaces the directory `to`. Fails unless it is empty, so no data is ever lost.
    pub(super) fn rename_to(&self, to: &Self) -> io::Result<()> {
        let paths = self.private_path().zip(to.private_path());
        let (from, to) = paths.ok_or_else(|| invalid("a host directory cannot be renamed"))?;

        std::fs::rename(from, to)?;
        [to.parent(), to.parent().and_then(Path::parent), from.parent()]
            .into_iter()
            .flatten()
            .try_for_each(sync_path)
    }

    /// Creates an empty directory in place of one that was renamed.
    pub(super) fn recreate(&self) -> io::Result<()> {
        std::fs::create_dir(self.private_path().ok_or_else(|| invalid("a host directory cannot be renamed"))?)
    }

    /// Returns whether both are on one mount. The kernel compares the mounts before it looks up a
    /// name.
    pub(super) fn can_rename_to(&self, to: &Self) -> bool {
        let probe = std::fs::rename(self.home().join("absent"), to.home().join("absent"));
        probe.is_err_and(|error| error.kind() != ErrorKind::CrossesDevices)
    }
}
