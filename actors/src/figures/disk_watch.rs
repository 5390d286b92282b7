//! How full disks are, asked where nobody waits for the answer: a file system that is not there any more may never give one.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::sampler::disk_usage;

/// An older answer says nothing of now.
const KEPT: Duration = Duration::from_secs(60);

/// Asks anew with each look, unless the last question is still open.
pub(super) struct DiskWatch {
    folders: Vec<PathBuf>,
    is_asking: Arc<AtomicBool>,
    newest: Arc<Mutex<Option<(Instant, f32)>>>,
}

impl DiskWatch {
    pub(super) fn new(folders: Vec<PathBuf>) -> Self {
        Self { folders, is_asking: Arc::default(), newest: Arc::default() }
    }

    pub(super) fn add(&mut self, folder: PathBuf) {
        self.folders.push(folder);
    }

    /// The used part of the fullest disk, as it was told last. None if nothing was told lately.
    pub(super) fn look(&self) -> Option<f32> {
        if !self.is_asking.swap(true, Ordering::AcqRel) {
            let (folders, newest) = (self.folders.clone(), Arc::clone(&self.newest));
            let is_asking = Arc::clone(&self.is_asking);
            // No thread of the runtime's: the end of the program would wait for it.
            let asking = std::thread::Builder::new().name("disks".to_owned()).spawn(move || {
                *newest.lock() = disk_usage(&folders).map(|used| (Instant::now(), used));
                is_asking.store(false, Ordering::Release);
            });
            if asking.is_err() {
                self.is_asking.store(false, Ordering::Release);
            }
        }
        self.newest.lock().filter(|(at, _)| at.elapsed() < KEPT).map(|(_, used)| used)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_answer_is_there_with_a_later_look() {
        let disks = DiskWatch::new(vec!["/".into()]);
        let begun = Instant::now();
        while disks.look().is_none() {
            assert!(begun.elapsed() < Duration::from_secs(20), "no answer");
            std::thread::sleep(Duration::from_millis(5));
        }
        assert!(disks.look().is_some_and(|used| used > 0.0 && used <= 1.0));
    }
}
