//! Cleans up after the nodes' proxies, which outlive a node that has not left its cluster.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::daemon;
use super::layout::{Layout, ProcessId};
use crate::error::Outcome;
use crate::local_dir::NODES;

/// The proxies of a host share the subdirectory that is named after its network namespace.
const PROXY_DIR: &str = "/run/shoal-proxy";
const PLUGIN_SOCKET: &str = "/run/docker/plugins/shoal.sock";
const GRACE: Duration = Duration::from_secs(3);
const DRIVER_TIMEOUT: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(20);

/// Stops the proxies of this cluster's nodes.
pub(super) async fn stop(layout: &Layout) {
    let own: Vec<PathBuf> =
        (0..usize::from(NODES)).filter_map(|index| layout.data(index).canonicalize().ok()).collect();
    let is_own = |pid: i32| {
        let command = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        data_dir(&command).and_then(|dir| dir.canonicalize().ok()).is_some_and(|dir| own.contains(&dir))
    };
    daemon::stop_matching(is_own, GRACE).await;
}

/// Returns the data directory in the command line of a proxy or its supervisor.
fn data_dir(command: &[u8]) -> Option<&Path> {
    let args =
        command.strip_prefix(b"node\0proxy-supervisor\0").or_else(|| command.strip_prefix(b"node\0proxy\0"));
    let args = args?.strip_suffix(b"\0")?;
    args.rsplit(|byte| *byte == 0).next().map(|dir| Path::new(OsStr::from_bytes(dir)))
}

/// Starts a network driver without a node. The engine would otherwise wait for one whenever it
/// removes an overlay network or a container in it. The process exits if the host has a proxy.
pub(super) async fn start_driver() -> Outcome<ProcessId> {
    let args = ["network-driver".to_owned()];
    let driver = daemon::spawn(&daemon::node_binary()?, &args, Path::new("/dev/null"))?;
    let started = Instant::now();
    while daemon::is_running(driver)
        && UnixStream::connect(PLUGIN_SOCKET).is_err()
        && started.elapsed() < DRIVER_TIMEOUT
    {
        sleep(POLL).await;
    }
    Ok(driver)
}

/// Removes the overlay namespace and the driver's socket, unless another proxy or a container on this
/// host uses them. A proxy does that itself only if it exits on its own.
pub(super) fn remove_namespace() {
    let Ok(host) = fs::metadata("/proc/self/ns/net") else { return };
    let dir = Path::new(PROXY_DIR).join(host.ino().to_string());
    // Every running proxy holds a shared lock.
    let Ok(users) = File::open(dir.join("users.lock")) else { return };
    let has_endpoints = || fs::read_dir(dir.join("endpoints")).is_ok_and(|mut all| all.next().is_some());
    if users.try_lock().is_err() || has_endpoints() {
        return;
    }
    if UnixStream::connect(PLUGIN_SOCKET).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused) {
        let _ = fs::remove_file(PLUGIN_SOCKET);
    }
    let namespace = dir.join("overlay.ns");
    if namespace.exists() {
        // If this fails, so does the removal.
        let _ = Command::new("umount").arg("--lazy").arg(&namespace).output();
        if let Err(error) = fs::remove_file(&namespace) {
            print_status!("failed to remove the network namespace {}: {error}", namespace.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_proxy_has_a_data_directory() {
        assert_eq!(data_dir(b"node\0proxy\0text\0info\0/a b/data\0"), Some(Path::new("/a b/data")));
        assert_eq!(data_dir(b"node\0--data-dir\0/a b/data\0"), None);
        assert_eq!(data_dir(b"node\0proxy-supervisor\0text\0info\0/data\0"), Some(Path::new("/data")));
        assert_eq!(data_dir(b""), None);
    }
}
