//! Makes changes to files survive a power failure.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;

/// Writes the content of a file, or the entries of a directory, to the disk.
pub(crate) fn sync_path(path: impl AsRef<Path>) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Replaces `file` atomically and durably. The draft always has the same name, so that the next
/// write replaces one that a crash has left. Writes of one file must not overlap.
pub(crate) fn replace_file(file: &Path, content: &[u8]) -> io::Result<()> {
    let name = file.file_name().unwrap_or_default();
    let dir = file.parent().unwrap_or(file);
    let mut draft = tempfile::Builder::new()
        .prefix(name)
        .suffix(".new")
        .rand_bytes(0)
        .make_in(dir, |path| File::create(path))?;

    draft.write_all(content)?;
    draft.as_file().sync_all()?;
    draft.persist(file)?;
    sync_path(dir)
}
