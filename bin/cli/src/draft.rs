//! Writes a file that gets its name only once it is complete and durable.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

use crate::platform;

/// The mode of a file that only its owner can read.
pub(crate) const PRIVATE: u32 = 0o600;

/// The next version of a file, in the same directory. Dropping it removes it.
///
/// It is locked for as long as it exists, which distinguishes it from the draft of a command that
/// was killed.
pub(crate) struct Draft {
    temporary: NamedTempFile,
    path: PathBuf,
}

impl Draft {
    /// Starts a draft of `path`, and removes abandoned ones. The umask applies to `mode`.
    pub(crate) fn create(path: &Path, mode: u32) -> io::Result<Self> {
        remove_abandoned(path);

        let temporary = tempfile::Builder::new()
            .prefix(&prefix_of(path))
            .make_in(directory_of(path), |name| platform::create_with_mode(name, mode))?;
        // On a file system without locks, no draft counts as abandoned.
        let _ = temporary.as_file().try_lock();
        Ok(Self { temporary, path: path.to_owned() })
    }

    pub(crate) fn file(&mut self) -> &mut File {
        self.temporary.as_file_mut()
    }

    /// Flushes the draft to the disk, and replaces the file with it.
    pub(crate) fn persist(self) -> io::Result<()> {
        self.temporary.as_file().sync_all()?;
        self.temporary.persist(&self.path)?;
        Ok(())
    }
}

/// Removes the drafts of `path` that killed commands have left, as far as that is possible.
pub(crate) fn remove_abandoned(path: &Path) {
    let prefix = prefix_of(path);
    for entry in fs::read_dir(directory_of(path)).into_iter().flatten().flatten() {
        let is_draft = entry.file_name().as_encoded_bytes().starts_with(prefix.as_encoded_bytes())
            && entry.file_type().is_ok_and(|kind| kind.is_file());
        // NFS grants an exclusive lock only on a file that is open for writing.
        if is_draft
            && File::options().write(true).open(entry.path()).is_ok_and(|file| file.try_lock().is_ok())
        {
            let _ = fs::remove_file(entry.path());
        }
    }
}

fn prefix_of(path: &Path) -> OsString {
    let mut prefix = path.file_name().unwrap_or_default().to_owned();
    prefix.push(".shoal-partial-");
    prefix
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."))
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn new_draft_removes_only_the_abandoned_drafts_of_its_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backup");
        let mut running = Draft::create(&path, PRIVATE).unwrap();
        let files = ["backup.shoal-partial-killed", "other.shoal-partial-killed", "backup.old"];
        for file in files {
            fs::write(dir.path().join(file), "").unwrap();
        }

        drop(Draft::create(&path, PRIVATE).unwrap());
        assert_eq!(files.map(|file| dir.path().join(file).exists()), [false, true, true]);

        running.file().write_all(b"content").unwrap();
        running.persist().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"content");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 3);
    }
}
