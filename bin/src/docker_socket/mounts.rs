//! Finds the containers that mount the socket of a stopped relay.
//!
//! A mount refers to the file and not to its path, and no other listener can be bound to that file.
//! The relay's helper therefore keeps listening until the last such container has ended.

use std::fs;
use std::path::Path;
use std::time::Duration;

use shoal_runtime_docker::socket::file_id;

const SCAN_INTERVAL: Duration = Duration::from_secs(30);

/// Waits until no process mounts `file`, which must already have been unlinked.
pub(super) async fn unmounted(file: Option<(u64, u64)>) {
    let Some(file) = file else { return };
    let scan = || tokio::task::spawn_blocking(move || is_mounted(Path::new("/proc"), file));

    while matches!(scan().await, Ok(true)) {
        tokio::time::sleep(SCAN_INTERVAL).await;
    }
}

pub(super) fn is_mounted(proc: &Path, file: (u64, u64)) -> bool {
    fs::read_dir(proc).into_iter().flatten().flatten().any(|process| {
        let root = process.path().join("root");
        let mounts = fs::read(process.path().join("mountinfo")).unwrap_or_default();
        let mounts = String::from_utf8_lossy(&mounts);

        mounts.lines().filter_map(unlinked_mount).any(|target| file_id(&root.join(target)) == Some(file))
    })
}

/// Returns the relative mount point in a line of `mountinfo` if its source has been unlinked. Other
/// mounts are not examined, because a network file system can hang.
fn unlinked_mount(line: &str) -> Option<&str> {
    let mut fields = line.split(' ').skip(3);
    let (source, target) = (fields.next()?, fields.next()?);

    target.strip_prefix('/').filter(|_| source.ends_with("//deleted"))
}
