//! Records the host directories into which this node has written data from another node or a backup.
//!
//! Each record is a symbolic link in `shoal-received` in the engine's data directory. It is never
//! removed, because the files stay when their volume is gone.

#![allow(clippy::disallowed_methods, reason = "only the daemon writes these records")]

use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, symlink};
use std::path::Path;

use super::host_path::DataDirectories;
use crate::durable::sync_path;

const RECORDS: &str = "shoal-received";

/// Records a directory durably. Its path must have no links.
pub(super) fn record(engine: &Path, directory: &Path) -> io::Result<()> {
    let records = engine.join(RECORDS);
    DirBuilder::new().recursive(true).mode(0o700).create(&records)?;

    let name = blake3::hash(directory.as_os_str().as_encoded_bytes()).to_string();
    match symlink(directory, records.join(name)) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => [&records, engine].into_iter().try_for_each(sync_path),
    }
}

/// Returns the recorded directories, and the engine's volumes, which also receive data.
pub(super) fn directories(engine: &Path) -> io::Result<DataDirectories> {
    let directories = match fs::read_dir(engine.join(RECORDS)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        entries => entries?.map(|entry| fs::read_link(entry?.path())).collect::<io::Result<_>>()?,
    };
    Ok(DataDirectories { directories, volumes: engine.join("volumes").canonicalize().ok() })
}
