//! Handling of corrupt files in the data directory. Caches are renamed and rebuilt, while other
//! files must be repaired by an operator.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::Disk;

/// Extension appended to the name of a corrupt cache. Only the latest copy of each cache is kept.
const EXTENSION: &str = "corrupt";

/// Remedy for a corrupt file that holds the node's identity or membership.
pub const IDENTITY_REMEDY: &str = "to recover, restore the file from a backup of this node, or move \
    the data directory aside and join the cluster again (see docs/operations/troubleshooting.md)";

/// Remedy for a corrupt Raft file. Restoring just that file is unsafe, because the manager would
/// forget votes and entries that it has acknowledged.
pub const RAFT_REMEDY: &str = "to recover, move the data directory aside and join the cluster again; \
    if no other manager is left, move raft and identity out of the data directory and run \
    `shoal cluster backup restore` (see docs/operations/troubleshooting.md)";

/// Renames a corrupt cache so that a new one can be created.
///
/// # Errors
/// Returns an error if the file can be neither renamed nor removed.
pub fn quarantine(path: &Path, cause: &str) -> io::Result<()> {
    log(path, cause);
    // A full disk may have no space for the new name.
    fs::rename(path, path.with_added_extension(EXTENSION)).or_else(|_| fs::remove_file(path))
}

/// Like [`quarantine`], for a file on a [`Disk`].
pub async fn quarantine_on(disk: &dyn Disk, name: &str, content: Vec<u8>, cause: &str) -> io::Result<()> {
    log(Path::new(name), cause);
    disk.replace(&format!("{name}.{EXTENSION}"), content).await?;
    disk.remove(name).await
}

fn log(path: &Path, cause: &str) {
    tracing::warn!(file = %path.display(), cause, "cache is corrupt; renaming it to *.{EXTENSION} and rebuilding it");
}

/// Returns the corrupt caches in `dir` that [`quarantine`] has renamed.
pub fn list(dir: &Path) -> impl Iterator<Item = PathBuf> {
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.filter(|path| path.extension().is_some_and(|extension| extension == EXTENSION))
}
