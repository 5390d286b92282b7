//! Benchmarks of how quickly traffic is routed away from a dead node and how quickly a failed
//! engine is reported.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use serde_json::{Value, json};

use super::definitions::{SETTLE, Settings, WAIT_TIMEOUT as TIMEOUT};
use crate::table::{Row, spread};
use shoal_tests::cluster::{Cluster, POLL, Peer};
use shoal_tests::http::Api;
use shoal_tests::lab::Lab;
use shoal_tests::routing::WebClient;
use shoal_tests::wait;

const HOSTS: usize = 5;
/// Duration of the busy-engine benchmark. It exceeds the 30 s target for reporting a hung engine.
const BUSY_FOR: Duration = Duration::from_secs(32);
const BUSY_CLIENTS: usize = 16;

pub(super) fn reroute(lab: &mut Lab, settings: Settings) -> Result<Vec<Row>> {
    let mut rows = [("worker isolated", "≤ 1 s"), ("2 of 3 managers isolated (no leader)", "≤ 3 s")].map(
        |(fault, target)| {
            ["DNS", "the virtual IP", "the published port"]
                .map(|access| Row::new(&format!("{fault} → removed from {access}"), target))
        },
    );
    for peer in settings.peers() {
        let samples = sample_rerouting(lab, peer, settings.runs)
            .with_context(|| format!("failed to measure rerouting on {peer:?}"))?;
        eprintln!("rerouting, {peer:?}: {samples:?}");
        for (rows, runs) in rows.iter_mut().zip(samples) {
            for (access, row) in rows.iter_mut().enumerate() {
                let times: Vec<_> = runs.iter().filter_map(|run| run.get(access).copied()).collect();
                *row.of(peer) = Some(if times.is_empty() { "needs IPVS".into() } else { spread(&times) });
            }
        }
        lab.reset()?;
    }
    Ok(rows.concat())
}

/// Measures the rerouting times of each run. Returns the results with a leader and without one.
fn sample_rerouting(lab: &mut Lab, peer: Peer, runs: usize) -> Result<[Vec<Vec<Duration>>; 2]> {
    let cluster = Cluster::form(lab, peer, 3, HOSTS - 3)?;
    let client = WebClient::deploy(&cluster, HOSTS)?;
    let measure = |victims: &dyn Fn(usize) -> Vec<usize>| {
        cluster.lab.heal_all()?;
        cluster.await_ready(1, HOSTS)?;
        client.await_backends(cluster.lab, HOSTS - 1)?;
        thread::sleep(SETTLE);
        let victims = victims(cluster.leader(1)?);
        let survivors: Vec<_> = (1..=HOSTS).filter(|host| !victims.contains(host)).collect();
        // Put each failed host in its own partition, because two managers that can reach each other
        // would still have a quorum.
        cluster.lab.split(&victims.chunks(1).chain([&survivors[..]]).collect::<Vec<_>>())?;
        client.reroute_times(cluster.lab, survivors.len() - 1, TIMEOUT)
    };
    let (mut with_leader, mut without_leader) = (Vec::new(), Vec::new());
    for run in 0..runs {
        with_leader.push(measure(&|_| vec![4])?);
        // Alternate between cutting off the leader and leaving it without a quorum.
        let survivor = |leader: usize| if run % 2 == 0 { leader % 3 + 1 } else { leader };
        without_leader.push(measure(&|leader| (1..=3).filter(|host| *host != survivor(leader)).collect())?);
    }
    Ok([with_leader, without_leader])
}

pub(super) fn engine(lab: &mut Lab, settings: Settings) -> Result<Vec<Row>> {
    const DEAD: usize = 2;
    const HUNG: usize = 3;
    let mut dead = Row::new("engine killed → node not ready", "≤ 5 s");
    let mut hung = Row::new("engine hung → node not ready", "≤ 30 s");
    for peer in settings.peers() {
        let cluster = Cluster::form(lab, peer, 1, 2)?;
        let (mut dead_times, mut hung_times) = (Vec::new(), Vec::new());
        for _ in 0..settings.runs {
            cluster.await_ready(1, 3)?;
            thread::sleep(SETTLE);
            // Inject both faults at once, on different workers, to keep the run short.
            let started = Instant::now();
            cluster.lab.kill_engine(DEAD)?;
            cluster.lab.host(HUNG).hang_engine(true)?;
            let mut reported = [None; 2];
            let times = wait::until("both engine failures to be reported", TIMEOUT, POLL, || {
                for (time, host) in reported.iter_mut().zip([DEAD, HUNG]) {
                    if time.is_none() && cluster.node(1, host)?.state != "ready" {
                        *time = Some(started.elapsed());
                    }
                }
                reported[0].zip(reported[1]).with_context(|| {
                    format!("{peer:?} did not report both engine failures (killed, hung): {reported:?}")
                })
            });
            cluster.lab.host(HUNG).hang_engine(false)?;
            cluster.lab.start_engine(DEAD)?;
            let ((dead_time, hung_time), _) = times?;
            dead_times.push(dead_time);
            hung_times.push(hung_time);
        }
        *dead.of(peer) = Some(spread(&dead_times));
        *hung.of(peer) = Some(spread(&hung_times));
        lab.reset()?;
    }
    Ok(vec![dead, hung])
}

/// Checks whether a busy engine is wrongly reported as failed. Runs once, regardless of `--runs`.
pub(super) fn engine_busy(lab: &mut Lab, settings: Settings) -> Result<Vec<Row>> {
    let title =
        format!("engine busy with {BUSY_CLIENTS} clients for {} s → node not ready", BUSY_FOR.as_secs());
    let mut row = Row::new(&title, "never");
    for peer in settings.peers() {
        let cluster = Cluster::form(lab, peer, 1, 1)?;
        let api = Api::new(&cluster.lab.host(2).engine_socket(), TIMEOUT);
        let end = Instant::now() + BUSY_FOR;
        let (mut polls, mut not_ready) = (0, 0);
        let containers = thread::scope(|scope| -> Result<usize> {
            let clients: Vec<_> = (0..BUSY_CLIENTS).map(|_| scope.spawn(|| churn(&api, end))).collect();
            while Instant::now() < end {
                polls += 1;
                not_ready += usize::from(cluster.node(1, 2)?.state != "ready");
                thread::sleep(POLL);
            }
            clients
                .into_iter()
                .map(|client| client.join().map_err(|_| anyhow!("a client thread panicked"))?)
                .sum()
        })?;
        *row.of(peer) = Some(format!("{not_ready} of {polls} polls ({containers} containers started)"));
        lab.reset()?;
    }
    Ok(vec![row])
}

/// Starts and removes containers until `end`. Returns the number of containers started.
fn churn(api: &Api, end: Instant) -> Result<usize> {
    let mut count = 0;
    while Instant::now() < end {
        let created = api.post("/containers/create", &json!({"Image": "bb:1", "Cmd": ["sleep", "1d"]}))?;
        let id = created["Id"].as_str().context("the container create response has no ID")?;
        api.post(&format!("/containers/{id}/start"), &Value::Null)?;
        api.delete(&format!("/containers/{id}?force=1"))?;
        count += 1;
    }
    Ok(count)
}
