//! A machine-wide lock that lets only one process run labs at a time.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::OpenOptionsExt;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

const PATH: &str = "/var/tmp/shoal-lab.lock";
/// Timeout for acquiring the lock. It is longer than a full test run.
const LOCK_TIMEOUT: Duration = Duration::from_secs(90 * 60);
const POLL: Duration = Duration::from_millis(500);

/// Held while a process runs labs. The kernel releases it when the process exits for any reason.
#[derive(Debug)]
pub(super) struct Lock {
    _file: File,
}

impl Lock {
    /// Blocks until the lock is acquired or `LOCK_TIMEOUT` has elapsed.
    pub(super) fn take() -> Result<Self> {
        let file = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .mode(0o600)
            .open(PATH)
            .with_context(|| format!("failed to open {PATH}"))?;
        let started = Instant::now();
        let mut announced = false;
        while file.try_lock().is_err() {
            if started.elapsed() > LOCK_TIMEOUT {
                bail!("timed out after {LOCK_TIMEOUT:?} waiting for another test run to release {PATH}");
            }
            if !std::mem::replace(&mut announced, true) {
                eprintln!("waiting for another test run on this machine to release {PATH}");
            }
            thread::sleep(POLL);
        }
        Ok(Self { _file: file })
    }
}
