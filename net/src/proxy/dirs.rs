//! The directories of proxies.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use super::Config;
use crate::host::namespace::Namespace;

/// It is not in `/run/shoal`, which containers mount for the API's sockets.
const HOST_ROOT: &str = "/run/shoal-proxy";

fn create(dir: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

/// Returns the directory for the state of this host, which is a network namespace. Needs root.
pub(super) fn host_dir() -> io::Result<PathBuf> {
    let dir = Path::new(HOST_ROOT).join(Namespace::current()?.id().to_string());
    create(&dir).map(|()| dir)
}

/// The directory in which each proxy of a node has a socket named after its process ID.
#[derive(Debug)]
pub(super) struct SocketDir(File);

impl SocketDir {
    /// A node that owns its host uses the host's directory, so that it finds its proxy even after its
    /// data directory was replaced.
    pub(super) fn of(config: &Config) -> io::Result<Self> {
        let host = config.owns_host().then(host_dir).and_then(Result::ok);
        Self::open(&host.unwrap_or_else(|| config.settings.data_dir.join("proxy")))
    }

    pub(super) fn open(dir: &Path) -> io::Result<Self> {
        create(dir)?;
        File::open(dir).map(Self)
    }

    /// Returns a path through the open directory, because a socket address is limited to 108 bytes.
    fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }

    pub(super) fn socket(&self, pid: u32) -> PathBuf {
        self.path().join(format!("{pid}.sock"))
    }

    /// Returns the process IDs of the sockets. A proxy that was killed leaves its socket behind.
    pub(super) fn list(&self) -> Vec<u32> {
        let files = fs::read_dir(self.path()).into_iter().flatten().flatten();
        files.filter_map(|file| file.file_name().to_str()?.strip_suffix(".sock")?.parse().ok()).collect()
    }

    /// Waits until no other proxy is starting or exiting. Dropping the result ends the exclusion.
    pub(super) fn lock(&self) -> io::Result<File> {
        let file = File::create(self.path().join("start.lock"))?;
        file.lock().map(|()| file)
    }

    pub(super) fn try_clone(&self) -> io::Result<Self> {
        self.0.try_clone().map(Self)
    }
}
