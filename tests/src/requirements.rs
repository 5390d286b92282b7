//! Checks that this machine has the privileges and programs that a lab needs.

use std::path::{Path, PathBuf};

/// Commands that a lab runs, each with its Debian package.
const COMMANDS: [(&str, &str); 8] = [
    ("dockerd", "docker.io"),
    ("docker", "docker.io"),
    ("containerd", "containerd"),
    ("ip", "iproute2"),
    ("nft", "nftables"),
    ("nsenter", "util-linux"),
    ("unshare", "util-linux"),
    ("bash", "bash"),
];

/// Error for a missing requirement of a single scenario. The runner reports that scenario as
/// ignored, or as failed in CI.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Missing(String);

/// Finds a command that a scenario needs. The error suggests installing the Debian `package`.
pub fn command(name: &str, package: &str) -> Result<PathBuf, Missing> {
    find(name).ok_or_else(|| absent(name, package))
}

/// Returns the error for a missing requirement that the Debian `package` provides.
#[must_use]
pub fn absent(what: &str, package: &str) -> Missing {
    Missing(format!("{what} (install {package})"))
}

/// Finds a program that `tests/get-clients` installs, by its path below `target/clients`.
pub fn client(path: &str) -> Result<PathBuf, Missing> {
    let file = crate::markdown::repository().join("target/clients").join(path);
    file.is_file().then_some(file).ok_or_else(|| Missing(format!("{path} (run tests/get-clients)")))
}

/// Path of the busybox binary from which the test image is built.
pub const BUSYBOX: &str = "/bin/busybox";

/// Returns the first missing requirement, such as `nft (install nftables)`, or `None` if a lab can
/// run.
pub fn missing() -> Option<String> {
    if !rustix::process::geteuid().is_root() {
        return Some("root privileges".to_owned());
    }
    for (command, package) in COMMANDS {
        if find(command).is_none() {
            return Some(format!("{command} (install {package})"));
        }
    }
    (!Path::new(BUSYBOX).exists()).then(|| format!("{BUSYBOX} (install busybox-static)"))
}

/// Searches for a command in `PATH`, `/usr/sbin` and `/sbin`.
pub fn find(command: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path)
        .chain(["/usr/sbin", "/sbin"].map(PathBuf::from))
        .map(|dir| dir.join(command))
        .find(|file| file.is_file())
}
