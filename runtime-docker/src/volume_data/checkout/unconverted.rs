//! Reads the copies of project files that version 0.4 has let applications write to.
//!
//! That version made a copy for each release, and hard-linked the application's files into the next
//! one. Only the latest copy is still written to. It becomes a volume at the next deployment.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::time::SystemTime;

use serde::Deserialize;

use super::manifest::{Content, Manifest, RECORD_FILE, Version, has_private, key, read_private};
use crate::id_map::IdMap;
use crate::volume_data::root::Root;
use crate::volume_data::walk::{Found, walk};

const LEGACY_RECORD_FILE: &str = "shoal-project-files.json";
/// Python rebuilds this directory, and writes it into every project.
const CACHE: &[u8] = b"__pycache__";

/// The history of a copy, by [`key`].
#[derive(Deserialize)]
struct Record {
    /// The entries that came from the project.
    original: BTreeMap<String, Content>,
    /// The modification time of the original files.
    filled_at: SystemTime,
    /// The application's entries that a later copy has received.
    carried: BTreeMap<String, Inode>,
}

/// Identifies a file. File systems reuse the number alone.
#[derive(PartialEq, Eq, Deserialize)]
struct Inode {
    number: u64,
    created: Option<SystemTime>,
}

/// Returns the entries that the project has given a copy, or `None` for any other directory.
pub(super) fn original_files(root: &Root) -> io::Result<Option<Manifest>> {
    let version = |(key, content)| (key, Version { content, permissions: None });

    let record = read_private::<Record>(root, LEGACY_RECORD_FILE)?;
    Ok(record.map(|record| record.original.into_iter().map(version).collect()))
}

/// Returns whether a copy may have the only version of something that an application has written.
/// Directories and empty files do not count, because the engine creates them as mount points.
pub(in crate::volume_data) fn has_data(root: &Root) -> bool {
    match find_data(root) {
        Ok(has_data) => has_data,
        // Its directory has become a volume.
        Err(error) if error.kind() == ErrorKind::NotFound => root.open().is_ok(),
        Err(_) => true,
    }
}

fn find_data(root: &Root) -> io::Result<bool> {
    let Some(record) = read_private::<Record>(root, LEGACY_RECORD_FILE)? else { return root.has_entries() };

    let mut has_data = false;
    walk(root, &IdMap::default(), |found| {
        has_data = has_data || record.is_only_here(found)?;
        Ok(())
    })?;
    Ok(has_data)
}

/// Removes the records of a copy whose directory has been renamed.
pub(super) fn forget(root: &Root) -> io::Result<()> {
    let home = Root::private(root.home()).open()?;
    [LEGACY_RECORD_FILE, RECORD_FILE].iter().try_for_each(|name| home.remove(name.as_bytes()))
}

/// Returns whether a copy may have another upload than the one in its name.
pub(in crate::volume_data) fn is_updated_in_place(root: &Root) -> bool {
    has_private(root, RECORD_FILE)
}

impl Record {
    fn is_only_here(&self, found: &Found<'_>) -> io::Result<bool> {
        let (path, status) = (&found.entry.path, &found.status);
        let is_cache = path.split(|byte| *byte == b'/').any(|name| name == CACHE);
        if !(status.is_file() || status.is_symlink()) || status.len() == 0 || is_cache {
            return Ok(false);
        }

        let (key, inode) = (key(path), Inode { number: status.ino(), created: status.created().ok() });
        if self.carried.get(&key) == Some(&inode) {
            return Ok(false);
        }

        Ok(match self.original.get(&key) {
            None => true,
            Some(Content::File { size, .. })
                if *size == status.len() && status.modified()? == self.filled_at =>
            {
                false
            }
            Some(original) => *original != Content::of(found.handle, original.size())?,
        })
    }
}
