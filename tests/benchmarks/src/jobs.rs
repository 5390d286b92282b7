//! Benchmarks the duration of a job with many short tasks, compared with running the same
//! containers on bare engines. Also measures the start delay of scheduled runs.
//!
//! There are three hosts, each with its own engine. The baseline uses one client per concurrent
//! task, which repeatedly creates a container that sleeps for a second, starts it and waits for it
//! to exit. As with a job, containers are kept until the measurement ends.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::{Value, json};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::http::Api;
use shoal_tests::lab::Lab;
use shoal_tests::stats::percentile;
use shoal_tests::wait;

use crate::options::within;

const HOSTS: usize = 3;
/// Interval between scheduled runs in seconds.
const PERIOD: u64 = 3;
const CREATE: [&str; 6] = ["service", "create", "--detach", "--no-resolve-image", "--mode", "replicated-job"];
/// Timeout for one API call. Engines are slow under high concurrency.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout per task. The timeout of the whole job is this times the number of tasks.
const TASK_MAX: Duration = Duration::from_secs(5);

#[derive(Clone, clap::Args)]
pub(crate) struct Options {
    /// Number of tasks in the job.
    #[arg(long, default_value_t = 1_000, value_parser = within::<usize>(0..=10_000))]
    tasks: usize,
    /// Number of concurrent tasks.
    #[arg(long, default_value_t = 30, value_parser = within::<usize>(HOSTS as u64..=10_000))]
    at_once: usize,
    /// Number of scheduled runs to measure.
    #[arg(long, default_value_t = 20, value_parser = within::<usize>(1..=100))]
    runs: usize,
    /// Also run the job on Docker Swarm.
    #[arg(long)]
    swarm: bool,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let Options { tasks, at_once, runs, swarm } = *options;
    delays(runs)?;
    if tasks == 0 {
        return Ok(());
    }
    println!(
        "| {tasks} one-second tasks, {at_once} concurrent | Seconds | Relative to bare engines |\n|---|---|---|"
    );
    let alone = engines(tasks, at_once)?;
    println!("| Bare engines | {:.1} | |", alone.as_secs_f64());
    let peers = [("Shoal", Peer::Shoal), ("Swarm", Peer::Swarm)];
    for (name, peer) in peers.into_iter().take(if swarm { 2 } else { 1 }) {
        let took = job(peer, tasks, at_once)?;
        let more = (took.as_secs_f64() / alone.as_secs_f64() - 1.0) * 100.0;
        println!("| {name} | {:.1} | {more:+.0} % |", took.as_secs_f64());
    }
    Ok(())
}

/// Measures and prints the start delay of `runs` scheduled runs.
fn delays(runs: usize) -> Result<()> {
    let mut lab = Lab::up(HOSTS)?;
    let cluster = Cluster::form(&mut lab, Peer::Shoal, HOSTS, 0)?;
    cluster.docker(1, &["swarm", "update", "--task-history-limit", &runs.to_string()])?;
    let label = format!("shoal.schedule=*/{PERIOD} * * * * *");
    cluster.docker(
        1,
        &[&CREATE[..], &["--label", &label, "--name", "tick", "busybox:latest", "true"]].concat(),
    )?;
    let limit = Duration::from_secs(PERIOD * (runs as u64 + 2)) + CALL_TIMEOUT;
    let done = || {
        let tasks = cluster.tasks(1, "tick")?;
        let is_done = |task: &&Value| task["Status"]["State"] == "complete";
        let done: Vec<Value> = tasks.iter().filter(is_done).cloned().collect();
        wait::seen(done.len() >= runs, || format!("{} completed runs", done.len())).map(|()| done)
    };
    let (done, _) = wait::until("the scheduled runs to complete", limit, Duration::from_millis(500), done)?;
    let mut late = [const { Vec::new() }; 3];
    for task in &done {
        let id = task["Status"]["ContainerStatus"]["ContainerID"]
            .as_str()
            .context("a completed task has no container ID")?;
        let container = cluster.api(1).get(&format!("/containers/{id}/json"))?;
        let times = [&task["CreatedAt"], &container["Created"], &container["State"]["StartedAt"]];
        for (late, time) in late.iter_mut().zip(times) {
            late.push(since_due(time)?);
        }
    }
    println!("| {} scheduled runs: delay in milliseconds | Median | Maximum |\n|---|---|---|", done.len());
    for (what, late) in ["Committed", "Container created", "Container started"].iter().zip(&late) {
        let most = percentile(late, 100).unwrap_or_default();
        let median = percentile(late, 50).unwrap_or_default();
        println!("| {what} | {} | {} |", median.as_millis(), most.as_millis());
    }
    println!();
    Ok(())
}

/// Returns how late the timestamp is relative to its scheduled time, the preceding multiple of
/// `PERIOD`.
fn since_due(time: &Value) -> Result<Duration> {
    let text = time.as_str().context("expected a timestamp string")?;
    let seconds = text.get("2026-01-31T12:00:".len()..).and_then(|rest| rest.strip_suffix('Z'));
    let seconds: f64 = seconds.with_context(|| format!("invalid timestamp {text}"))?.parse()?;
    Ok(Duration::try_from_secs_f64(seconds % PERIOD as f64)?)
}

/// Measures the baseline: the job's containers run directly on the engines.
fn engines(tasks: usize, at_once: usize) -> Result<Duration> {
    let lab = Lab::up(HOSTS)?;
    let given = AtomicUsize::new(0);
    let started = Instant::now();
    std::thread::scope(|scope| {
        let clients: Vec<_> = (0..at_once)
            .map(|client| {
                let socket = lab.host(1 + client % HOSTS).engine_socket();
                let given = &given;
                scope.spawn(move || -> Result<()> {
                    let engine = Api::new(&socket, CALL_TIMEOUT);
                    while given.fetch_add(1, Ordering::Relaxed) < tasks {
                        let wanted = json!({"Image": "busybox:latest", "Cmd": ["sleep", "1"]});
                        let made = engine.post("/containers/create", &wanted)?;
                        let id = made["Id"].as_str().context("the container create response has no ID")?;
                        engine.post(&format!("/containers/{id}/start"), &json!(null))?;
                        let ended = engine.post(&format!("/containers/{id}/wait"), &json!(null))?;
                        ensure!(ended["StatusCode"] == 0, "a baseline container failed: {ended}");
                    }
                    Ok(())
                })
            })
            .collect();
        clients
            .into_iter()
            .try_for_each(|client| client.join().map_err(|_| anyhow!("a client thread panicked"))?)
    })?;
    Ok(started.elapsed())
}

/// Measures the time from creating a job until all its tasks have completed.
fn job(peer: Peer, tasks: usize, at_once: usize) -> Result<Duration> {
    let mut lab = Lab::up(HOSTS)?;
    let cluster = Cluster::form(&mut lab, peer, HOSTS, 0)?;
    let (count, most) = (tasks.to_string(), at_once.to_string());
    let started = Instant::now();
    let size =
        ["--replicas", &count, "--max-concurrent", &most, "--name", "job", "busybox:latest", "sleep", "1"];
    cluster.docker(1, &[&CREATE[..], &size[..]].concat())?;
    let api = cluster.api_with_timeout(1, CALL_TIMEOUT);
    let all_done = || {
        let services = api.get("/services?status=true")?;
        let done = services[0]["ServiceStatus"]["CompletedTasks"].as_u64().unwrap_or_default();
        wait::seen(done == tasks as u64, || format!("{done} completed tasks"))
    };
    let limit = TASK_MAX * u32::try_from(tasks)?;
    wait::until(&format!("{tasks} completed tasks"), limit, Duration::from_millis(200), all_done)?;
    Ok(started.elapsed())
}
