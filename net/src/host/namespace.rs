//! Network namespaces.
//!
//! A socket, device or child process belongs to the namespace of the thread that creates it. Shoal's
//! threads stay in the host's namespace, and enter another one only for such calls.

use std::cell::RefCell;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::statfs::{NSFS_MAGIC, fstatfs};

thread_local! {
    /// The namespace that this thread is in, once it is known.
    static CURRENT: RefCell<Option<Namespace>> = const { RefCell::new(None) };
}

/// A network namespace, which exists for at least as long as this handle.
#[derive(Debug, Clone)]
pub struct Namespace {
    file: Arc<File>,
    inode: u64,
}

impl PartialEq for Namespace {
    fn eq(&self, other: &Self) -> bool {
        self.inode == other.inode
    }
}

impl Eq for Namespace {}

impl AsFd for Namespace {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

/// Returns the thread to a namespace when it is dropped.
struct Return(Namespace);

impl Drop for Return {
    fn drop(&mut self) {
        if let Err(error) = setns(&self.0, CloneFlags::CLONE_NEWNET) {
            // The thread's later sockets would silently end up in another network.
            tracing::error!(%error, "failed to leave a network namespace; aborting");
            std::process::abort();
        }
        CURRENT.set(Some(self.0.clone()));
    }
}

impl Namespace {
    /// Opens the namespace at `path`.
    ///
    /// # Errors
    /// Fails with `NotFound` if none is mounted there.
    pub fn open(path: &Path) -> io::Result<Self> {
        Self::from_fd(File::open(path)?.into())
    }

    pub(crate) fn from_fd(fd: OwnedFd) -> io::Result<Self> {
        let file = File::from(fd);
        if fstatfs(&file)?.filesystem_type() != NSFS_MAGIC {
            return Err(io::ErrorKind::NotFound.into());
        }
        Ok(Self { inode: file.metadata()?.ino(), file: Arc::new(file) })
    }

    /// Returns the calling thread's namespace.
    ///
    /// # Errors
    /// Fails if `/proc` is not mounted.
    pub fn current() -> io::Result<Self> {
        CURRENT.with_borrow_mut(|current| match current {
            Some(current) => Ok(current.clone()),
            None => Ok(current.insert(Self::open(Path::new("/proc/thread-self/ns/net"))?).clone()),
        })
    }

    /// Creates an empty namespace without the host's ARP and reverse path filters, which it would
    /// otherwise inherit.
    pub(crate) fn create() -> io::Result<Self> {
        let create = || {
            unshare(CloneFlags::CLONE_NEWNET)?;
            for name in ["rp_filter", "arp_ignore", "arp_filter"] {
                ["all", "default", "lo"]
                    .iter()
                    .try_for_each(|device| set_sysctl(&format!("ipv4/conf/{device}/{name}"), "0"))?;
            }
            Self::current()
        };
        std::thread::Builder::new().spawn(create)?.join().map_err(|_| io::Error::other("thread panicked"))?
    }

    /// Mounts the namespace at `path`, so that it outlives all processes.
    pub(crate) fn pin(&self, path: &Path) -> io::Result<()> {
        if Self::open(path).is_ok_and(|pinned| pinned == *self) {
            return Ok(());
        }
        File::options().create(true).append(true).open(path)?;
        let source = format!("/proc/self/fd/{}", self.file.as_raw_fd());
        Ok(mount(Some(source.as_str()), path, None::<&str>, MsFlags::MS_BIND, None::<&str>)?)
    }

    /// Undoes [`Self::pin`]. Does nothing if no namespace is mounted at `path`.
    pub(crate) fn unpin(path: &Path) {
        let _ = umount2(path, MntFlags::MNT_DETACH);
        let _ = fs::remove_file(path);
    }

    /// Returns a number that no other existing namespace has.
    pub(crate) const fn id(&self) -> u64 {
        self.inode
    }

    /// Runs `work` with the calling thread in this namespace. Sockets that it creates stay there.
    ///
    /// # Errors
    /// Fails if `work` does, or without `CAP_SYS_ADMIN`.
    pub fn enter<T>(&self, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let previous = Self::current()?;
        if previous == *self {
            return work();
        }
        setns(self, CloneFlags::CLONE_NEWNET)?;
        let _return = Return(previous);
        CURRENT.set(Some(self.clone()));
        work()
    }
}

/// Runs `work` in `namespace`, or where the thread is if that is `None`.
///
/// # Errors
/// Same as [`Namespace::enter`].
pub fn inside<T>(namespace: Option<&Namespace>, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    match namespace {
        Some(namespace) => namespace.enter(work),
        None => work(),
    }
}

/// Writes a setting of the calling thread's namespace. `name` is a path below `/proc/sys/net`.
pub(crate) fn set_sysctl(name: &str, value: &str) -> io::Result<()> {
    let written = fs::write(Path::new("/proc/sys/net").join(name), value);
    written.map_err(|error| io::Error::new(error.kind(), format!("net/{name}: {error}")))
}
