//! Saves the summary of a search, and runs labs in parallel.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::{fs, thread};

use anyhow::{Context as _, Result, anyhow};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use shoal_tests::lab::{Cgroups, Lab, Machine};

/// A summary that is saved after each change.
pub(crate) struct Saved<T> {
    path: PathBuf,
    value: Mutex<T>,
}

impl<T: Default + Serialize + DeserializeOwned> Saved<T> {
    pub(crate) fn open(path: PathBuf) -> Result<Self> {
        let context = || format!("failed to read {}", path.display());
        let invalid = || format!("invalid summary {}: delete its directory to start again", path.display());
        let value = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => T::default(),
            bytes => serde_json::from_slice(&bytes.with_context(context)?).with_context(invalid)?,
        };

        path.parent().map(fs::create_dir_all).transpose()?;
        Ok(Self { path, value: Mutex::new(value) })
    }

    pub(crate) fn update<R>(&self, change: impl FnOnce(&mut T) -> R) -> Result<R> {
        let mut value = self.value.lock();
        let result = change(&mut value);

        let next = self.path.with_extension("next");
        fs::write(&next, serde_json::to_vec_pretty(&*value)?)?;
        fs::rename(next, &self.path)?;
        Ok(result)
    }

    pub(crate) fn into_inner(self) -> T {
        self.value.into_inner()
    }
}

/// Runs `work` on each of `jobs` new labs with this many hosts, at the same time.
pub(crate) fn on_labs(jobs: usize, hosts: usize, work: impl Fn(&mut Lab) -> Result<()> + Sync) -> Result<()> {
    let machine = Machine::take()?;
    // The numbers only have to differ from those of other labs.
    let first = std::process::id() as usize * 100;
    let job = |number| work(&mut machine.lab(first + number, hosts, Cgroups::V2)?);

    thread::scope(|scope| {
        let jobs: Vec<_> = (0..jobs).map(|number| scope.spawn(move || job(number))).collect();
        jobs.into_iter().try_for_each(|job| job.join().map_err(|_| anyhow!("a job panicked"))?)
    })
}
