//! Remembers the `exec` streams that were cut while they passed through this node.
//!
//! A hijacked connection has no end marker, so a client cannot tell a cut from the end of the output.
//! It then asks for the exit code, and Docker's CLI takes a missing one for 0. Each stream therefore has
//! a file until it has ended regularly. The process that carries the stream locks the file, so an unlocked
//! file shows that the process has crashed.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

/// Maximum number of cut streams that are remembered.
const CUT_MAX: usize = 4_096;
/// Age at which a new server discards the file of a stream. No client asks for its exit code anymore.
const FILE_AGE_MAX: Duration = Duration::from_hours(30 * 24);
const ID_CHARS: usize = 64;

/// The streams of one process, and of earlier ones that have used the same directory.
#[derive(Debug, Default)]
pub struct ExecStreams {
    directory: Option<PathBuf>,
    /// The IDs of the cut streams, oldest first.
    cut: Mutex<VecDeque<String>>,
}

impl ExecStreams {
    /// The error for a client that asks for the exit code of a cut stream.
    pub const CUT_MESSAGE: &str = "the connection to the command was interrupted, so its input or output may be incomplete: run it again";

    /// Loads the streams that an earlier process abandoned in `directory`, and marks them as cut.
    #[must_use]
    pub fn open(directory: Option<PathBuf>) -> Self {
        let left = directory.as_deref().map(left_streams).unwrap_or_default();

        let streams = Self { directory, cut: Mutex::default() };
        left.into_iter().for_each(|id| streams.record_cut(id));
        streams
    }

    /// Records the start of a stream. Returns `None` for an ID that no engine generates.
    pub fn begin(self: &Arc<Self>, id: &str) -> Option<ExecStream> {
        if !is_valid(id) {
            return None;
        }

        let created = self.directory.as_deref().map(|directory| create_locked(directory, id)).transpose();
        let file = created.unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to record the stream of a command");
            None
        });
        Some(ExecStream {
            streams: Arc::clone(self),
            id: id.to_owned(),
            file,
            is_complete: AtomicBool::new(false),
        })
    }

    /// Returns whether the stream of this exec instance has ended before its output did.
    pub fn is_cut(&self, id: &str) -> bool {
        let has_abandoned_file = || self.directory.as_deref().is_some_and(|it| is_abandoned(&it.join(id)));

        is_valid(id) && (self.cut.lock().iter().any(|cut| cut == id) || has_abandoned_file())
    }

    fn record_cut(&self, id: String) {
        let mut cut = self.cut.lock();
        cut.push_back(id);

        if cut.len() > CUT_MAX
            && let Some(oldest) = cut.pop_front()
        {
            self.remove_file(&oldest);
        }
    }

    fn remove_file(&self, id: &str) {
        if let Some(directory) = &self.directory {
            let _ = fs::remove_file(directory.join(id));
        }
    }
}

fn is_valid(id: &str) -> bool {
    id.len() == ID_CHARS && id.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// The engine forgets its commands in a reboot, so the file needs no sync.
fn create_locked(directory: &Path, id: &str) -> io::Result<File> {
    fs::create_dir_all(directory)?;
    let file = File::create_new(directory.join(id))?;

    // Set the length after locking, so that readers do not treat a new file as abandoned.
    file.lock()?;
    file.set_len(1)?;
    Ok(file)
}

fn is_abandoned(path: &Path) -> bool {
    let Ok(file) = File::open(path) else { return false };

    // A stream that completes removes its file before it releases the lock.
    file.try_lock_shared().is_ok() && file.metadata().is_ok_and(|it| it.len() > 0 && it.nlink() > 0)
}

/// Returns the IDs of the abandoned files in `directory`, oldest first, and removes the expired ones.
fn left_streams(directory: &Path) -> Vec<String> {
    let mut found = Vec::new();

    for entry in fs::read_dir(directory).into_iter().flatten().flatten().filter(|it| is_abandoned(&it.path()))
    {
        let Ok(created) = entry.metadata().and_then(|it| it.modified()) else { continue };
        if created.elapsed().is_ok_and(|age| age > FILE_AGE_MAX) {
            let _ = fs::remove_file(entry.path());
        } else {
            found.push((created, entry.file_name().to_string_lossy().into_owned()));
        }
    }

    found.sort_unstable();
    found.into_iter().map(|(_, id)| id).collect()
}

/// A stream in progress. It counts as cut if it is dropped before [`Self::complete`].
#[derive(Debug)]
pub struct ExecStream {
    streams: Arc<ExecStreams>,
    id: String,
    /// Holds the lock. `None` if the file could not be created, or belongs to another request.
    file: Option<File>,
    is_complete: AtomicBool,
}

impl ExecStream {
    /// Records that the client has got all output, or has stopped reading it.
    pub fn complete(&self) {
        self.is_complete.store(true, Ordering::Relaxed);

        if self.file.is_some() {
            self.streams.remove_file(&self.id);
        }
    }
}

impl Drop for ExecStream {
    fn drop(&mut self) {
        // Closing is not enough while a new child process still has a copy of the descriptor.
        if let Some(file) = &self.file {
            let _ = file.unlock();
        }

        if !*self.is_complete.get_mut() {
            self.streams.record_cut(std::mem::take(&mut self.id));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_incomplete_streams_are_cut_also_after_a_crash() {
        let directory = tempfile::tempdir().unwrap();
        let open = || Arc::new(ExecStreams::open(Some(directory.path().join("execs"))));
        let ids = ["a", "b", "c"].map(|digit| digit.repeat(ID_CHARS));

        let streams = open();
        streams.begin(&ids[0]).unwrap().complete();
        drop(streams.begin(&ids[1]));
        let running = streams.begin(&ids[2]).unwrap();
        assert_eq!(ids.each_ref().map(|id| streams.is_cut(id)), [false, true, false]);

        crash(&running);
        let restarted = open();
        assert_eq!(ids.each_ref().map(|id| restarted.is_cut(id)), [false, true, true]);
        assert!(restarted.begin("../node.key").is_none());
    }

    #[test]
    fn stream_of_another_process_is_cut_only_when_that_has_crashed() {
        let directory = tempfile::tempdir().unwrap();
        let open = || Arc::new(ExecStreams::open(Some(directory.path().to_owned())));
        let id = "a".repeat(ID_CHARS);

        let running = open().begin(&id).unwrap();
        let successor = open();
        successor.begin(&id).unwrap().complete();
        assert!(!successor.is_cut(&id));

        crash(&running);
        assert!(successor.is_cut(&id));
    }

    fn crash(stream: &ExecStream) {
        stream.file.as_ref().unwrap().unlock().unwrap();
    }
}
