//! Detects two containers that run the same program at the same time.
//!
//! Reads cgroups instead of querying the engines, so it also covers hosts whose engine is dead or
//! hung.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::{Result, bail};
use parking_lot::Mutex;

use crate::lab::{ContainerProcess, Lab, container_processes};

const INTERVAL: Duration = Duration::from_millis(20);

/// Monitors all hosts of a lab for concurrent instances of a program, until it is dropped.
#[derive(Debug)]
pub struct InstanceWatcher(Arc<Mutex<Seen>>);

#[derive(Debug, Default)]
struct Seen {
    hosts: BTreeSet<usize>,
    overlap: Option<[ContainerProcess; 2]>,
}

impl InstanceWatcher {
    /// Starts monitoring the lab. `program` is the file name of the executable to look for.
    pub fn start(lab: &Lab, program: &'static str) -> Self {
        let seen = Arc::new(Mutex::new(Seen::default()));
        let (weak, cgroup) = (Arc::downgrade(&seen), lab.cgroup().to_owned());
        thread::spawn(move || {
            while let Some(seen) = weak.upgrade() {
                let mut processes = container_processes(&cgroup);
                processes.retain(|process| process.is_running(program));
                seen.lock().record(&processes, program);
                thread::sleep(INTERVAL);
            }
        });
        Self(seen)
    }

    /// Returns the hosts that have run the program so far.
    ///
    /// # Errors
    /// Returns an error if two containers ran it at the same time.
    pub fn ensure_no_overlap(&self) -> Result<BTreeSet<usize>> {
        let seen = self.0.lock();
        if let Some(processes) = &seen.overlap {
            bail!("two instances ran at the same time: {processes:?}");
        }
        Ok(seen.hosts.clone())
    }
}

impl Seen {
    fn record(&mut self, processes: &[ContainerProcess], program: &str) {
        self.hosts.extend(processes.iter().map(|process| process.host));
        let Some(first) = processes.first() else { return };
        let second = processes.iter().find(|process| process.container != first.container);
        // The scan is not atomic: the first process may have exited before the second one started.
        if let Some(second) = second.filter(|_| first.is_running(program)) {
            self.overlap.get_or_insert_with(|| [first.clone(), second.clone()]);
        }
    }
}
