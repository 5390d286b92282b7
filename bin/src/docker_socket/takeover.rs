//! Exchanges the engine's socket file with the relay's.
//!
//! A listener is bound to its file and not to the path, so neither the engine nor systemd notices.
//! The engine therefore needs no new configuration and no restart.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags, XattrFlags, getxattr, removexattr, renameat_with, setxattr};
use rustix::io::Errno;
use shoal_model::labels::MOVED_ENGINE_EXTENSION;
use shoal_runtime_docker::socket::{RELAY_EXTENSION, file_id};
use tokio::net::UnixListener;

const ACL: &str = "system.posix_acl_access";
const SELINUX_LABEL: &str = "security.selinux";
/// The kernel's limit for the value of an extended attribute.
const ATTRIBUTE_BYTES_MAX: usize = 65_536;

/// Keeps the relay's socket at the engine's path until it is dropped.
pub(super) struct Takeover {
    /// The path to which clients connect.
    public: PathBuf,
    /// The path of the engine's socket in the meantime.
    engine: PathBuf,
    /// A second link to the relay's socket. It outlives the engine's removal of `public`, and tells
    /// the socket of a killed relay from the engine's.
    own: PathBuf,
    /// The device and the inode of the relay's socket, once it is bound.
    own_file: Option<(u64, u64)>,
    /// The change time of the engine's new socket at the previous check.
    changed_at: Option<(i64, i64)>,
}

impl Takeover {
    /// Replaces the socket at `path`. If there is none yet, [`Self::check`] does that later.
    pub(super) fn start(path: &Path) -> io::Result<(Self, UnixListener)> {
        let public = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let own = public.with_added_extension(RELAY_EXTENSION);
        if std::os::unix::net::UnixStream::connect(&own).is_ok() {
            return Err(io::Error::new(io::ErrorKind::AddrInUse, "Shoal already serves it"));
        }

        let engine = public.with_added_extension(MOVED_ENGINE_EXTENSION);
        let mut takeover = Self { public, engine, own, own_file: None, changed_at: None };
        takeover.restore()?;

        let listener = UnixListener::bind(&takeover.own)?;
        takeover.own_file = file_id(&takeover.own);

        if takeover.new_socket().is_some() {
            takeover.exchange()?;
        } else {
            tracing::info!(path = %path.display(), "waiting for the engine to create its socket");
        }
        Ok((takeover, listener))
    }

    pub(super) const fn own_file(&self) -> Option<(u64, u64)> {
        self.own_file
    }

    /// Replaces a new socket of the engine once it is unchanged since the previous call, because
    /// the engine sets the permissions after creating it.
    pub(super) fn check(&mut self) -> io::Result<()> {
        let changed_at = self.new_socket().map(|file| (file.ctime(), file.ctime_nsec()));
        let previous = std::mem::replace(&mut self.changed_at, changed_at);

        if changed_at.is_some() && changed_at == previous { ignore_missing(self.exchange()) } else { Ok(()) }
    }

    /// Moves the engine's socket back, unless the engine has removed or replaced the relay's.
    pub(super) fn restore(&self) -> io::Result<()> {
        // The files may belong to the next relay by now.
        if self.own_file.is_some() && self.own_file != file_id(&self.own) {
            return Ok(());
        }

        if self.is_in_place() {
            ignore_missing(copy_permissions(&self.own, &self.engine))?;
            ignore_missing(fs::rename(&self.engine, &self.public))?;
        }
        ignore_missing(fs::remove_file(&self.engine))?;
        ignore_missing(fs::remove_file(&self.own))
    }

    fn is_in_place(&self) -> bool {
        file_id(&self.own).is_some_and(|own| file_id(&self.public) == Some(own))
    }

    fn new_socket(&self) -> Option<Metadata> {
        fs::metadata(&self.public).ok().filter(|file| file.file_type().is_socket() && !self.is_in_place())
    }

    fn exchange(&self) -> io::Result<()> {
        copy_permissions(&self.public, &self.own)?;
        ignore_missing(fs::remove_file(&self.engine))?;
        fs::hard_link(&self.own, &self.engine)?;

        if let Err(error) = renameat_with(CWD, &self.engine, CWD, &self.public, RenameFlags::EXCHANGE) {
            // Otherwise the relay would forward connections to itself.
            fs::remove_file(&self.engine)?;
            return Err(error.into());
        }
        tracing::info!(path = %self.public.display(), "serving the engine's socket");
        Ok(())
    }
}

impl Drop for Takeover {
    fn drop(&mut self) {
        if let Err(error) = self.restore() {
            tracing::error!(%error, "failed to restore the engine's socket; restart the engine");
        }
    }
}

fn copy_permissions(from: &Path, to: &Path) -> io::Result<()> {
    let file = fs::metadata(from)?;
    std::os::unix::fs::chown(to, Some(file.uid()), Some(file.gid()))?;

    for name in [ACL, SELINUX_LABEL] {
        let mut value = vec![0_u8; ATTRIBUTE_BYTES_MAX];
        let copied = match getxattr(from, name, &mut value[..]) {
            Ok(length) => setxattr(to, name, &value[..length], XattrFlags::empty()),
            Err(Errno::NODATA) if name == ACL => removexattr(to, name),
            Err(error) => Err(error),
        };
        if !matches!(copied, Err(Errno::NODATA | Errno::NOTSUP)) {
            copied?;
        }
    }
    fs::set_permissions(to, file.permissions())
}

fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}
