//! Failover measurements shared by the scenarios and the benchmarks.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};

use crate::clients::empty_service;
use crate::cluster::Cluster;
use crate::starts::Starts;

/// Timeout for one write attempt, after which the client retries.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(10);

/// Returns the time until any of `managers` acknowledges a write. One client per manager retries
/// continuously.
///
/// # Errors
/// Returns the last error if no write succeeds within `limit`.
pub fn next_write(cluster: &Cluster<'_>, managers: &[usize], tag: &str, limit: Duration) -> Result<Duration> {
    let started = Instant::now();
    let done = AtomicBool::new(false);
    let (report, reports) = mpsc::channel();
    let mut last = anyhow!("no request was sent");
    thread::scope(|scope| {
        for &manager in managers {
            let (api, report, done) =
                (cluster.api_with_timeout(manager, ATTEMPT_TIMEOUT), report.clone(), &done);
            scope.spawn(move || {
                for attempt in 0.. {
                    if done.load(Ordering::Relaxed) || started.elapsed() > limit {
                        return;
                    }
                    let name = format!("{tag}-{manager}-{attempt}");
                    let response =
                        api.post("/services/create", &empty_service(&name)).map(|_| started.elapsed());
                    if report.send(response).is_err() {
                        return;
                    }
                    thread::sleep(PAUSE);
                }
            });
        }
        drop(report);
        for response in &reports {
            match response {
                Ok(took) => {
                    done.store(true, Ordering::Relaxed);
                    return Ok(took);
                }
                Err(error) => last = error,
            }
        }
        Err(last.context(format!("no write was accepted within {limit:?}")))
    })
}

/// Disconnects the leader and leaves it disconnected. Returns its host number and the time until
/// another manager accepts a write.
///
/// # Errors
/// Returns an error if there is no leader or no write succeeds within `limit`.
pub fn leader_cut(
    cluster: &Cluster<'_>,
    managers: &[usize],
    tag: &str,
    limit: Duration,
) -> Result<(usize, Duration)> {
    let at = managers.first().copied().unwrap_or(1);
    let leader = cluster.leader(at)?;
    let others: Vec<_> = managers.iter().copied().filter(|&host| host != leader).collect();
    cluster.lab.cut(leader)?;
    Ok((leader, next_write(cluster, &others, tag, limit)?))
}

/// Failover times, measured from the moment a worker was disconnected.
#[derive(Debug, Clone, Copy)]
pub struct Failover {
    /// Time until all replacement containers were created. This covers failure detection,
    /// scheduling and dispatch.
    pub made: Duration,
    /// Time until all replacement containers were running.
    pub running: Duration,
}

/// Disconnects a worker and leaves it disconnected. Measures how long it takes to replace the
/// service's `count` tasks on other hosts.
///
/// # Errors
/// Returns an error if they are not running within `limit`.
pub fn worker_cut(
    cluster: &Cluster<'_>,
    worker: usize,
    service: &str,
    count: usize,
    limit: Duration,
) -> Result<Failover> {
    let others = cluster.lab.hosts().iter().filter(|host| host.number() != worker && host.has_engine());
    let starts = Starts::listen(others, service)?;
    cluster.lab.cut(worker)?;
    let started = Instant::now();
    let (made, running) = (starts.await_created(count, limit)?, starts.await_count(count, limit)?);
    // Start events also count containers that failed right away, so confirm that all are running.
    cluster.await_running(service, count, &[worker], limit)?;
    Ok(Failover { made: made.duration_since(started), running: running.duration_since(started) })
}
