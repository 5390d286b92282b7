//! Measures how quickly clients recover from the loss of a node.

use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::{Value, json};
use shoal_tests::cluster::POLL;
use shoal_tests::wait;

use super::systems::{SERVERS, System, TIMEOUT, WORKER};

/// Timeout for one write, after which the client retries. A server can hold a request for much
/// longer than an election takes.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(100);
const PAUSE: Duration = Duration::from_millis(5);
/// Time for a returned node to become a full member again.
const RECOVERY: Duration = Duration::from_secs(2);

/// Kills the leader and returns the time until a follower accepts a write. Then restarts it.
pub(crate) async fn leader_kill(system: &mut System<'_>) -> Result<Duration> {
    let leader = system.leader()?;
    let started = Instant::now();
    system.kill(leader)?;
    await_write(system, leader % SERVERS.len() + 1).await?;
    let took = started.elapsed();
    system.spawn(leader)?;
    await_write(system, leader).await?;
    tokio::time::sleep(RECOVERY).await;
    Ok(took)
}

async fn await_write(system: &System<'_>, host: usize) -> Result<()> {
    let started = Instant::now();
    loop {
        let write = async { system.connect(host, 1)?.remove(0).put("probe", "").await };
        match tokio::time::timeout(ATTEMPT_TIMEOUT, write).await.unwrap_or_else(|late| Err(late.into())) {
            Err(_) if started.elapsed() < TIMEOUT => tokio::time::sleep(PAUSE).await,
            result => return result,
        }
    }
}

/// Disconnects the worker, which has the only local instances of `web` and `api`. Returns the times
/// until `web` stops passing and until the path `failover` lists the remote instance of `api`.
pub(crate) fn worker_cut(system: &mut System<'_>, failover: &str) -> Result<(Duration, Duration)> {
    let leader = system.leader()?;
    let system = &*system;
    for service in [json!({"Name": "web"}), json!({"Name": "api", "Meta": {"failover": "dc2"}})] {
        let register = || system.agent(WORKER).put("agent/service/register", &service);
        wait::until("a registration", TIMEOUT, POLL, register)?;
    }
    let await_nodes = |path: &str, expected: &[&str]| await_nodes(system, leader, path, expected);
    let (web, worker) = ("health/service/web?passing", format!("h{WORKER}"));
    await_nodes("health/service/api?dc=dc2", &["external"])?;
    await_nodes(web, &[&worker])?;
    await_nodes(failover, &[&worker])?;
    std::thread::sleep(RECOVERY);

    let started = Instant::now();
    system.lab.cut(WORKER)?;
    let unlisted = await_nodes(web, &[]).map(|()| started.elapsed())?;
    let failed_over = await_nodes(failover, &["external"]).map(|()| started.elapsed())?;
    system.lab.heal(WORKER)?;
    Ok((unlisted, failed_over))
}

/// Disconnects the leader, and returns the time until a follower stops listing its instance.
pub(crate) fn leader_cut(system: &mut System<'_>) -> Result<Duration> {
    let leader = system.leader()?;
    let (follower, name) = (leader % SERVERS.len() + 1, format!("h{leader}"));
    let register = || system.agent(leader).put("agent/service/register", &json!({"Name": name}));
    wait::until("a registration", TIMEOUT, POLL, register)?;
    let path = format!("health/service/{name}?passing&stale");
    await_nodes(system, follower, &path, &[&name])?;
    std::thread::sleep(RECOVERY);

    let started = Instant::now();
    system.lab.cut(leader)?;
    let unlisted = await_nodes(system, follower, &path, &[]).map(|()| started.elapsed())?;
    system.lab.heal(leader)?;
    await_nodes(system, leader, &format!("health/service/{name}?passing&consistent"), &[&name])?;
    Ok(unlisted)
}

/// Waits until the server on `host` lists the instances of exactly these nodes at `path`.
fn await_nodes(system: &System<'_>, host: usize, path: &str, expected: &[&str]) -> Result<()> {
    wait::until(&format!("{expected:?} in {path}"), TIMEOUT, PAUSE, || {
        let response = system.agent(host).get(path)?;
        wait::seen(nodes(&response) == expected, || response.to_string())
    })?;
    Ok(())
}

/// Returns the node names in a response of `health/service` or of a prepared query.
fn nodes(response: &Value) -> Vec<&str> {
    let entries = response.get("Nodes").unwrap_or(response).as_array().into_iter().flatten();
    entries.filter_map(|entry| entry["Node"]["Node"].as_str()).collect()
}
