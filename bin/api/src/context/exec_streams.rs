//! Remembers the `exec` streams that were cut while they passed through this node.
//!
//! A hijacked connection has no end marker, so a client cannot tell a cut from the end of the output.
//! It then asks for the exit code, and Docker's CLI takes a missing one for 0. Each stream therefore has
//! a file until it has ended regularly, which also covers a crash of the daemon.

use std::collections::VecDeque;
use std::fs;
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

#[derive(Debug, Default)]
pub(crate) struct ExecStreams {
    directory: Option<PathBuf>,
    /// The IDs of the cut streams, oldest first.
    cut: Mutex<VecDeque<String>>,
}

impl ExecStreams {
    /// Takes the streams that an earlier server has left in `directory` for cut.
    pub(crate) fn open(directory: Option<PathBuf>) -> Self {
        let left = directory.as_deref().map(left_streams).unwrap_or_default();

        let streams = Self { directory, cut: Mutex::default() };
        left.into_iter().for_each(|id| streams.record_cut(id));
        streams
    }

    /// Records the start of a stream. Returns `None` for an ID that no engine generates.
    pub(crate) fn begin(self: &Arc<Self>, id: &str) -> Option<ExecStream> {
        if id.len() != ID_CHARS || !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return None;
        }

        // The engine forgets its commands in a reboot, so the file needs no sync.
        if let Some(directory) = &self.directory
            && let Err(error) = fs::create_dir_all(directory).and_then(|()| fs::write(directory.join(id), ""))
        {
            tracing::warn!(%error, "failed to record the stream of a command");
        }
        Some(ExecStream { streams: Arc::clone(self), id: id.to_owned(), is_complete: AtomicBool::new(false) })
    }

    pub(crate) fn is_cut(&self, id: &str) -> bool {
        self.cut.lock().iter().any(|cut| cut == id)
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

/// Returns the IDs in `directory`, oldest first, and removes the expired ones.
fn left_streams(directory: &Path) -> Vec<String> {
    let mut found = Vec::new();

    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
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
pub(crate) struct ExecStream {
    streams: Arc<ExecStreams>,
    id: String,
    is_complete: AtomicBool,
}

impl ExecStream {
    /// Records that the client has got all output, or has stopped reading it.
    pub(crate) fn complete(&self) {
        self.is_complete.store(true, Ordering::Relaxed);
        self.streams.remove_file(&self.id);
    }
}

impl Drop for ExecStream {
    fn drop(&mut self) {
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
        let _running = streams.begin(&ids[2]);
        assert_eq!(ids.each_ref().map(|id| streams.is_cut(id)), [false, true, false]);

        let restarted = open();
        assert_eq!(ids.each_ref().map(|id| restarted.is_cut(id)), [false, true, true]);
        assert!(restarted.begin("../node.key").is_none());
    }
}
