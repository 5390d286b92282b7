//! Measures disk usage in the background, because a call to an unavailable file system may hang
//! forever.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::fs::statvfs;

use super::sampler::disk_usage;

/// Maximum age of a usable measurement.
const RETENTION: Duration = Duration::from_secs(60);
const START_TIMEOUT: Duration = Duration::from_millis(500);
/// A disk is full when it has less than this available, and less than 5%.
const RESERVED_BYTES: u64 = 256 << 20;
const RESERVED_INODES: u64 = 10_000;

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
    is_full: Arc<AtomicBool>,
    newest: Arc<Mutex<Option<(Instant, f32)>>>,
}

impl DiskWatch {
    pub(super) fn new(data_directory: PathBuf, is_full: Arc<AtomicBool>) -> Self {
        Self {
            data_directory,
            engine_directory: None,
            is_measuring: Arc::default(),
            is_full,
            newest: Arc::default(),
        }
    }

    pub(super) fn set_engine_directory(&mut self, directory: Option<PathBuf>) {
        self.engine_directory = directory;
    }

    /// Returns the last measured usage of the fullest disk, from 0 to 1, or `None` if there is no
    /// recent measurement.
    pub(super) fn check(&self) -> Option<f32> {
        if !self.is_measuring.swap(true, Ordering::AcqRel) {
            let (data, engine) = (self.data_directory.clone(), self.engine_directory.clone());
            let (newest, is_full) = (Arc::clone(&self.newest), Arc::clone(&self.is_full));
            let is_measuring = Arc::clone(&self.is_measuring);
            // Use a detached thread, because the async runtime waits for its own threads at
            // shutdown, and a measurement may hang.
            let asking = std::thread::Builder::new().name("disks".to_owned()).spawn(move || {
                let volumes = engine.as_ref().map(|engine| engine.join("volumes"));
                let mut directories = directories(&data, engine);
                is_full.store(any_full(&directories, is_full.load(Ordering::Relaxed)), Ordering::Relaxed);

                // The volumes can have their own file system. The engine still works if it is full.
                directories.extend(volumes);
                let used = disk_usage(&directories);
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

/// Measures the disks once, so that a node that starts on a full one does not report that it is healthy.
pub(crate) async fn starts_on_full_disk(data_directory: PathBuf) -> bool {
    let (sender, measured) = tokio::sync::oneshot::channel();
    let measure = move || sender.send(any_full(&directories(&data_directory, None), false));
    let _ = std::thread::Builder::new().name("disks".to_owned()).spawn(measure);
    matches!(tokio::time::timeout(START_TIMEOUT, measured).await, Ok(Ok(true)))
}

fn any_full(directories: &[PathBuf], was_full: bool) -> bool {
    directories.iter().filter_map(|directory| statvfs(directory).ok()).any(|disk| {
        let bytes = [disk.f_bavail, disk.f_blocks].map(|blocks| blocks.saturating_mul(disk.f_frsize));
        is_exhausted(bytes, RESERVED_BYTES, was_full)
            || is_exhausted([disk.f_favail, disk.f_files], RESERVED_INODES, was_full)
    })
}

/// Returns whether too little of a disk's bytes or inodes is available. A full disk needs twice the
/// reserve, so that the condition does not flap.
fn is_exhausted([available, total]: [u64; 2], reserved: u64, was_full: bool) -> bool {
    available < reserved.min(total / 20) * if was_full { 2 } else { 1 }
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
    fn disk_is_full_below_the_smaller_reserve_until_twice_that_is_free() {
        let is_full =
            |available, total| [false, true].map(|was_full| is_exhausted([available, total], 100, was_full));
        assert_eq!(
            [99, 100, 200].map(|available| is_full(available, 1 << 30)),
            [[true, true], [false, true], [false, false]]
        );
        assert_eq!([4, 10].map(|available| is_full(available, 100)), [[true, true], [false, false]]);
        assert_eq!(is_full(0, 0), [false, false], "some file systems do not count inodes");
    }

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
        let disks = DiskWatch::new("/".into(), Arc::default());
        let started = Instant::now();
        while disks.check().is_none() {
            assert!(started.elapsed() < Duration::from_secs(20), "disk usage should be measured within 20 s");
            std::thread::sleep(Duration::from_millis(5));
        }
        assert!(disks.check().is_some_and(|used| used > 0.0 && used <= 1.0));
    }
}
