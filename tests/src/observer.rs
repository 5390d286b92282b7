//! Polls all engines to detect services that run more containers than desired.

use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use crate::engine;
use crate::http::Api;
use crate::lab::Lab;

const EVERY: Duration = Duration::from_millis(200);
/// Maximum age of a host's container list. Older lists are ignored.
const SNAPSHOT_AGE_MAX: Duration = Duration::from_secs(2);

/// How long and how far a service exceeded its expected container count.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Excess {
    /// Longest continuous period with more containers than expected.
    pub longest: Duration,
    /// Highest number of excess containers at any time.
    pub most: usize,
}

/// Polls the engines in background threads until it is finished or dropped.
#[derive(Debug)]
pub struct Observer {
    shared: Arc<Mutex<Snapshot>>,
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Observer {
    /// Starts observing all engines of a lab.
    pub fn start(lab: &Lab) -> Self {
        let shared = Arc::new(Mutex::new(Snapshot::default()));
        let stop = Arc::new(AtomicBool::new(false));
        let threads = lab
            .hosts()
            .iter()
            .map(|host| {
                let (shared, stop) = (Arc::clone(&shared), Arc::clone(&stop));
                let (number, engine) = (host.number(), Api::new(&host.engine_socket(), SNAPSHOT_AGE_MAX));
                thread::spawn(move || {
                    while !stop.load(Ordering::Relaxed) {
                        let seen = engine::running(&engine).ok();
                        locked(&shared).take(number, seen, Instant::now());
                        thread::sleep(EVERY);
                    }
                })
            })
            .collect();
        Self { shared, stop, threads }
    }

    /// Sets the maximum number of containers that a service should run from now on.
    pub fn expect(&self, service: &str, count: usize) {
        locked(&self.shared).expect(service, count, Instant::now());
    }

    /// Stops counting a host's containers. Use this while the host is partitioned, because the
    /// cluster cannot stop them then.
    pub fn mute(&self, host: usize) {
        locked(&self.shared).muted.insert(host);
    }

    /// Resumes counting a host's containers after [`Self::mute`].
    pub fn unmute(&self, host: usize) {
        locked(&self.shared).muted.remove(&host);
    }

    /// Stops observing and returns the worst excess of each service.
    ///
    /// # Errors
    /// Returns an error if a service continuously exceeded its count for longer than `allowed`.
    pub fn finish(mut self, allowed: Duration) -> Result<BTreeMap<String, Excess>> {
        self.end();
        let worst = locked(&self.shared).worst.clone();
        for (service, excess) in &worst {
            if excess.longest > allowed {
                bail!(
                    "{service} exceeded its replica count by up to {} tasks for {:?} ({allowed:?} allowed)",
                    excess.most,
                    excess.longest
                );
            }
        }
        Ok(worst)
    }

    fn end(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().ok();
        }
    }
}

impl Drop for Observer {
    fn drop(&mut self) {
        self.end();
    }
}

/// The latest container counts per host, and the excess derived from them.
#[derive(Debug, Default)]
struct Snapshot {
    hosts: BTreeMap<usize, (Instant, BTreeMap<String, usize>)>,
    counts: BTreeMap<String, usize>,
    above_since: BTreeMap<String, Instant>,
    worst: BTreeMap<String, Excess>,
    muted: BTreeSet<usize>,
}

impl Snapshot {
    fn expect(&mut self, service: &str, count: usize, now: Instant) {
        self.counts.insert(service.to_owned(), count);
        // Restart the timer, so that the cluster has time to reach the new count.
        if let Some(since) = self.above_since.get_mut(service) {
            *since = now;
        }
    }

    fn take(&mut self, host: usize, seen: Option<Vec<engine::Container>>, now: Instant) {
        match seen {
            None => {
                self.hosts.remove(&host);
            }
            Some(containers) => {
                let mut counts = BTreeMap::new();
                for container in containers {
                    *counts.entry(container.service).or_insert(0) += 1;
                }
                self.hosts.insert(host, (now, counts));
            }
        }
        self.evaluate(now);
    }

    fn evaluate(&mut self, now: Instant) {
        for (service, &count) in &self.counts {
            let running: usize = self
                .hosts
                .iter()
                .filter(|(host, (at, _))| {
                    !self.muted.contains(host) && now.duration_since(*at) <= SNAPSHOT_AGE_MAX
                })
                .filter_map(|(_, (_, counts))| counts.get(service))
                .sum();
            if running <= count {
                self.above_since.remove(service);
                continue;
            }
            let since = *self.above_since.entry(service.clone()).or_insert(now);
            let worst = self.worst.entry(service.clone()).or_default();
            worst.longest = worst.longest.max(now.duration_since(since));
            worst.most = worst.most.max(running - count);
        }
    }
}

fn locked(shared: &Mutex<Snapshot>) -> MutexGuard<'_, Snapshot> {
    shared.lock()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn containers(count: usize) -> Option<Vec<engine::Container>> {
        let one = |n| engine::Container {
            id: format!("{n}"),
            service: "web".to_owned(),
            task: format!("t{n}"),
            slot: format!("web.{n}"),
        };
        Some((0..count).map(one).collect())
    }

    #[test]
    fn excess_containers_are_counted_across_all_hosts() {
        let (mut snapshot, begin) = (Snapshot::default(), Instant::now());
        let at = |seconds| begin + Duration::from_secs(seconds);
        snapshot.expect("web", 3, begin);
        snapshot.take(1, containers(2), at(0));
        snapshot.take(2, containers(2), at(1));
        assert_eq!(snapshot.worst["web"].most, 1);
        snapshot.take(1, containers(1), at(2));
        snapshot.take(2, containers(3), at(3));
        snapshot.take(1, containers(1), at(4));
        assert_eq!(snapshot.worst["web"].longest, Duration::from_secs(1));
    }

    #[test]
    fn muted_and_unresponsive_hosts_are_ignored() {
        let (mut snapshot, begin) = (Snapshot::default(), Instant::now());
        snapshot.expect("web", 3, begin);
        snapshot.muted.insert(2);
        snapshot.take(1, containers(3), begin);
        snapshot.take(2, containers(3), begin);
        snapshot.take(3, containers(1), begin);
        assert_eq!(snapshot.worst["web"].most, 1);
        snapshot.take(3, None, begin + Duration::from_secs(9));
        assert!(snapshot.above_since.is_empty());
    }
}
