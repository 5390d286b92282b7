//! Finds container processes without the engine, by the container ID in their cgroup paths.
//!
//! Finding no process proves nothing if the engine runs in a VM, in another PID namespace or
//! without cgroups. Missing processes are therefore reported only after the process of a running
//! container has been found in `/proc` at least once.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io};

/// The errno returned when a process exits while its `/proc` file is being read.
const ESRCH: i32 = 3;

#[derive(Default)]
pub(crate) struct Processes {
    are_visible: AtomicBool,
    /// Path and content of the file that preserves `are_visible` across restarts.
    marker: Option<(PathBuf, String)>,
}

impl Processes {
    pub(crate) fn with_marker(path: PathBuf, socket: &str) -> Self {
        // Ignore the marker if it was written for another engine, or if this node has since moved
        // into a container, which changes the name of PID 1.
        let setup = format!("{socket}\n{}", fs::read_to_string("/proc/1/comm").unwrap_or_default());
        let are_visible = fs::read_to_string(&path).is_ok_and(|stored| stored == setup);
        Self { are_visible: are_visible.into(), marker: Some((path, setup)) }
    }

    /// Sets `are_visible` and writes the marker file if the running container's process is found in
    /// `/proc`.
    pub(crate) fn observe(&self, container: &str, pid: u32) {
        if self.are_visible.load(Ordering::Relaxed)
            || container.is_empty()
            || !fs::read_to_string(format!("/proc/{pid}/cgroup")).is_ok_and(|paths| paths.contains(container))
        {
            return;
        }
        self.are_visible.store(true, Ordering::Relaxed);
        let Some((path, setup)) = self.marker.clone() else { return };
        tokio::task::spawn_blocking(move || {
            if let Err(error) = write_private(&path, &setup) {
                tracing::warn!(%error, path = %path.display(), "failed to record that container processes are visible to this node");
            }
        });
    }

    pub(crate) async fn without_process(&self, containers: BTreeSet<String>) -> BTreeSet<String> {
        if containers.is_empty() || !self.are_visible.load(Ordering::Relaxed) {
            return BTreeSet::new();
        }
        let scanned = tokio::task::spawn_blocking(|| scan(Path::new("/proc"), containers)).await;
        scanned.ok().and_then(Result::ok).unwrap_or_default()
    }
}

fn write_private(path: &Path, content: &str) -> io::Result<()> {
    use std::io::Write as _;
    use std::os::unix::fs::OpenOptionsExt as _;
    fs::File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path)?
        .write_all(content.as_bytes())
}

fn scan(proc: &Path, mut containers: BTreeSet<String>) -> io::Result<BTreeSet<String>> {
    for entry in fs::read_dir(proc)? {
        let entry = entry?;
        if !entry.file_name().as_encoded_bytes().iter().all(u8::is_ascii_digit) {
            continue;
        }
        match fs::read(entry.path().join("cgroup")) {
            Ok(paths) => {
                let paths = String::from_utf8_lossy(&paths);
                containers.retain(|id| !paths.contains(id));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(ESRCH) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(containers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn missing_processes_are_reported_only_after_a_container_process_was_found() {
        let own = fs::read_to_string("/proc/self/cgroup").unwrap();
        let containers = BTreeSet::from([own.clone(), "no-such-container".to_owned()]);
        let processes = Processes::default();
        processes.observe("container-in-a-vm", std::process::id());
        assert!(processes.without_process(containers.clone()).await.is_empty());
        processes.observe(&own, std::process::id());
        assert_eq!(processes.without_process(containers).await, ["no-such-container".to_owned()].into());
    }
}
