//! Benchmark of the time to start a task in an overlay network.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde_json::json;

use super::definitions::{SERVICE, SETTLE, Settings, WAIT_TIMEOUT, spec};
use crate::table::{Row, spread};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::Lab;
use shoal_tests::starts::Starts;

/// Number of tasks per round that start after the first one.
const FURTHER: usize = 5;

/// Measures the time from the creation of a service to the start of its only task. Each round measures
/// Shoal and Swarm in turn.
pub(super) fn start(lab: &mut Lab, settings: Settings) -> Result<Vec<Row>> {
    let mut taken: Vec<_> = settings.peers().map(|peer| (peer, Vec::new(), Vec::new())).collect();
    for _ in 0..settings.runs {
        for (peer, first, further) in &mut taken {
            let times =
                start_tasks(lab, *peer).with_context(|| format!("failed to start tasks on {peer:?}"))?;
            first.extend(&times[..1]);
            further.extend(&times[1..]);
            lab.reset()?;
        }
    }
    let mut rows = ["the first on its node", "a further one"]
        .map(|which| Row::new(&format!("create → a task with a network running, {which}"), "≤ Swarm"));
    for (peer, first, further) in &taken {
        *rows[0].of(*peer) = Some(spread(first));
        *rows[1].of(*peer) = Some(spread(further));
    }
    Ok(rows.into())
}

fn start_tasks(lab: &mut Lab, peer: Peer) -> Result<Vec<Duration>> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    cluster.api(1).post("/networks/create", &json!({"Name": "back", "Driver": "overlay"}))?;
    let start = |number: usize| {
        let name = format!("{SERVICE}{number}");
        let mut spec = spec(1, Some("node.role==worker"));
        spec["Name"] = json!(name);
        spec["TaskTemplate"]["Networks"] = json!([{"Target": "back"}]);
        // Swarm needs IPVS for a virtual IP, which not every kernel has.
        spec["EndpointSpec"] = json!({"Mode": "dnsrr"});
        thread::sleep(SETTLE);
        let starts = Starts::listen([cluster.lab.host(2)], &name)?;
        let started = Instant::now();
        cluster.api(1).post("/services/create", &spec)?;
        Ok(starts.await_count(1, WAIT_TIMEOUT)?.duration_since(started))
    };
    (0..=FURTHER).map(start).collect()
}
