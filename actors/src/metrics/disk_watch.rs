//! Measures disk usage in the background, because a call to an unavailable file system may hang
//! forever.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::sampler::disk_usage;

/// Maximum age of a usable measurement.
const RETENTION: Duration = Duration::from_secs(60);

/// File in the data directory that stores the path of the engine's directory. The path is stored
/// because an engine with a full disk may be unable to start, and then cannot report the path.
const ENGINE_DIRECTORY_FILE: &str = "engine-directory";

/// Tracks disk usage. Each poll starts a new background measurement, unless the previous one is
/// still running.
pub(super) struct DiskWatch {
    data_directory: PathBuf,
    /// The engine's data directory, or `None` until the engine has reported it.
    engine_directory: Option<PathBuf>,
    is_measuring: Arc<AtomicBool>,
    newest: Arc<Mutex<Option<(Instant, f32)>>>,
}

impl DiskWatch {
    pub(super) fn new(data_directory: PathBuf) -> Self {
        Self { data_directory, engine_directory: None, is_measuring: Arc::default(), newest: Arc::default() }
    }

    pub(super) fn set_engine_directory(&mut self, directory: Option<PathBuf>) {
        self.engine_directory = directory;
    }

    /// Returns the last measured usage of the fullest disk, from 0 to 1, or `None` if there is no
    /// recent measurement.
    pub(super) fn check(&self) -> Option<f32> {
        if !self.is_measuring.swap(true, Ordering::AcqRel) {
            let (data, engine) = (self.data_directory.clone(), self.engine_directory.clone());
            let newest = Arc::clone(&self.newest);
            let is_measuring = Arc::clone(&self.is_measuring);
            // Use a detached thread, because the async runtime waits for its own threads at
            // shutdown, and a measurement may hang.
            let asking = std::thread::Builder::new().name("disks".to_owned()).spawn(move || {
                let used = disk_usage(&directories(&data, engine));
                *newest.lock() = used.map(|used| (Instant::now(), used));
                is_measuring.store(false, Ordering::Release);
            });
            if asking.is_err() {
                self.is_measuring.store(false, Ordering::Release);
            }
        }
        self.newest.lock().filter(|(at, _)| at.elapsed() < RETENTION).map(|(_, used)| used)
    }
}

/// Returns the directories to measure. Stores the engine's path if it is known, and otherwise loads
/// the path that was stored earlier.
fn directories(data: &Path, engine: Option<PathBuf>) -> Vec<PathBuf> {
    let file = data.join(ENGINE_DIRECTORY_FILE);
    let stored = std::fs::read(&file).ok().map(|bytes| PathBuf::from(OsString::from_vec(bytes)));
    if let Some(engine) = engine.as_ref().filter(|_| engine != stored)
        && let Err(error) = std::fs::write(&file, engine.as_os_str().as_bytes())
    {
        tracing::debug!(%error, "failed to store the path of the engine's directory");
    }
    std::iter::once(data.to_owned()).chain(engine.or(stored)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engine_directory_is_still_measured_if_the_engine_is_down_after_a_restart() {
        let data = tempfile::tempdir().unwrap();
        let (data, engine) = (data.path(), Path::new("/mnt/docker"));
        assert_eq!(directories(data, None), [data]);
        assert_eq!(directories(data, Some(engine.to_owned())), [data, engine]);
        assert_eq!(directories(data, None), [data, engine]);
    }

    #[test]
    fn disk_usage_is_available_on_later_poll() {
        let disks = DiskWatch::new("/".into());
        let started = Instant::now();
        while disks.check().is_none() {
            assert!(started.elapsed() < Duration::from_secs(20), "disk usage should be measured within 20 s");
            std::thread::sleep(Duration::from_millis(5));
        }
        assert!(disks.check().is_some_and(|used| used > 0.0 && used <= 1.0));
    }
}
