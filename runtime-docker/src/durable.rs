//! Makes changes to files survive a power failure.

use std::fs::File;
use std::io;
use std::path::Path;

/// Writes the content of a file, or the entries of a directory, to the disk.
pub(crate) fn sync_path(path: impl AsRef<Path>) -> io::Result<()> {
    File::open(path)?.sync_all()
}
