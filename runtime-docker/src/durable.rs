//! Makes changes to files survive a power failure.

use std::fs::File;
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use serde::de::DeserializeOwned;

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

/// A value in memory with a durable copy in a JSON file.
#[derive(Default)]
pub(crate) struct Stored<T> {
    /// If `None`, the value lasts only as long as this process.
    file: Option<PathBuf>,
    value: Mutex<T>,
    /// The content of `file`. It is locked during a write, which keeps the writes in order.
    saved: tokio::sync::Mutex<T>,
}

impl<T: Default + Clone + PartialEq + Serialize + DeserializeOwned + Send + 'static> Stored<T> {
    /// Loads `file`. If it is missing or unusable, the value is the default.
    pub(crate) fn open(file: PathBuf) -> Self {
        let read = std::fs::read(&file).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        let value: T = read.unwrap_or_else(|error| {
            if error.kind() != ErrorKind::NotFound {
                tracing::warn!(%error, file = %file.display(), "failed to read a file, so it is ignored");
            }
            T::default()
        });

        Self { file: Some(file), saved: value.clone().into(), value: value.into() }
    }

    /// Returns the value. A change becomes durable with the next [`Self::save`].
    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.value.lock()
    }

    /// Returns once the present value is durable.
    pub(crate) async fn save(&self) -> io::Result<()> {
        let mut saved = self.saved.lock().await;
        let value = self.lock().clone();
        let Some(file) = self.file.clone().filter(|_| *saved != value) else { return Ok(()) };

        let write = move || replace_file(&file, &serde_json::to_vec(&value)?).map(|()| value);
        *saved = tokio::task::spawn_blocking(write).await.map_err(io::Error::other).flatten()?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_replaces_the_draft_of_a_crashed_daemon() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("images.json");
        std::fs::write(dir.path().join("images.json.new"), "an interrupted write").unwrap();

        replace_file(&file, b"{}").unwrap();
        assert_eq!(std::fs::read(&file).unwrap(), b"{}");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
