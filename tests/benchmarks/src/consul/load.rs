//! Measures throughput and the latency of watches.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use tokio::task::JoinSet;

use super::client::Client;
use super::systems::{System, TIMEOUT};

const CLIENTS: usize = 64;
const KEYS_PER_CLIENT: usize = 16;
const WATCHERS: usize = 1_000;
const ROUNDS: usize = 10;
/// Time for the server to receive all blocking queries.
const WATCH_SETUP: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy)]
pub(crate) enum Operation {
    Write,
    /// Reads the keys that `Write` has created, with this query string.
    Read(&'static str),
}

/// Runs the clients, spread over `hosts`. Returns the requests per second. Any failed request is an
/// error.
pub(crate) async fn throughput(
    system: &System<'_>,
    hosts: &[usize],
    operation: Operation,
    duration: Duration,
) -> Result<f64> {
    let mut clients = Vec::new();
    for &host in hosts {
        clients.extend(system.connect(host, CLIENTS.div_ceil(hosts.len()))?);
    }
    let started = Instant::now();
    let runs = clients.into_iter().take(CLIENTS).enumerate();
    let runs: JoinSet<_> = runs.map(|(at, it)| repeat(it, at, operation, started + duration)).collect();
    let results = tokio::time::timeout(duration + TIMEOUT, runs.join_all()).await?;
    Ok(results.into_iter().sum::<Result<usize>>()? as f64 / started.elapsed().as_secs_f64())
}

async fn repeat(mut client: Client, number: usize, operation: Operation, end: Instant) -> Result<usize> {
    let mut count = 0;
    while Instant::now() < end || count < KEYS_PER_CLIENT {
        let key = format!("bench/{number}/{}", count % KEYS_PER_CLIENT);
        match operation {
            // The value changes, because an identical write has no effect.
            Operation::Write => client.put(&key, &format!("{count:064}")).await?,
            Operation::Read(query) => client.get(&key, query).await?,
        }
        count += 1;
    }
    Ok(count)
}

/// Returns the times from sending a write until each watcher of the key has the new value.
pub(crate) async fn watches(system: &System<'_>, host: usize) -> Result<Vec<Duration>> {
    let mut watchers = system.connect(host, WATCHERS + 1)?;
    let mut writer = watchers.pop().context("no connection")?;
    writer.put("watched", "initial").await?;
    let mut latencies = Vec::new();
    for round in 0..ROUNDS {
        writer.get("watched", "").await?;
        let index = writer.index;
        let watch = |mut watcher: Client| async move {
            watcher.get("watched", &format!("?index={index}&wait=30s")).await?;
            ensure!(watcher.index > index, "a watch ended without a change");
            Ok((watcher, Instant::now()))
        };
        let waiting: JoinSet<_> = watchers.drain(..).map(watch).collect();
        tokio::time::sleep(WATCH_SETUP).await;
        let started = Instant::now();
        writer.put("watched", &round.to_string()).await?;
        for result in waiting.join_all().await {
            let (watcher, notified) = result?;
            latencies.push(notified - started);
            watchers.push(watcher);
        }
    }
    Ok(latencies)
}
