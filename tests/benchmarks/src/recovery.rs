//! Benchmarks the restore of three managers, and the cost of the volume identity check.
//!
//! Run `bench recovery` as root. The restore executes the disaster recovery guide. The start lasts
//! from the creation of a task until the engine has started its container. A disposable volume is
//! not checked, and neither is any volume in Docker Swarm.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::Lab;
use shoal_tests::wait;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::table::spread;

const RESTORES: usize = 3;
const STARTS: usize = 40;
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(100);

pub(crate) fn run() -> Result<()> {
    let restores = (0..RESTORES).map(|_| restore()).collect::<Result<Vec<_>>>()?;
    println!("| Measurement | Time |\n|---|---|");
    println!("| Restore of three managers, until all services run | {} |", spread(&restores));
    for peer in [Peer::Shoal, Peer::Swarm] {
        for (name, times) in starts(peer)? {
            println!("| Start with a {name} volume, {peer:?} | {} |", spread(&times));
        }
    }
    Ok(())
}

fn restore() -> Result<Duration> {
    let mut lab = Lab::up(3)?;
    let mut cluster = Cluster::form(&mut lab, Peer::Shoal, 3, 0)?;
    cluster.create(1, "db", 1, &["--mount", "source=data,target=/data"])?;
    cluster.create(1, "web", 6, &[])?;
    cluster.await_tasks("db", 1)?;
    cluster.await_tasks("web", 6)?;
    let containers = |lab: &Lab| {
        (1..=3).map(|host| Ok(lab.docker(host, &["ps", "--quiet"])?.text())).collect::<Result<Vec<_>>>()
    };
    let before = containers(cluster.lab)?;
    let (_, took) = cluster.recover_from_disaster()?;
    ensure!(containers(cluster.lab)? == before, "the restore has replaced containers");
    Ok(took)
}

/// Restarts two services in turn, so that both see the same load.
fn starts(peer: Peer) -> Result<[(&'static str, Vec<Duration>); 2]> {
    let mut lab = Lab::up(1)?;
    let cluster = Cluster::form(&mut lab, peer, 1, 0)?;
    let mut results = [("pinned", Vec::new()), ("disposable", Vec::new())];
    cluster.create(1, "pinned", 1, &["--mount", "source=one,target=/data"])?;
    cluster.create(
        1,
        "disposable",
        1,
        &["--mount", "source=two,target=/data", "--label", "shoal.volume.disposable=*"],
    )?;
    for _ in 0..STARTS {
        for (service, times) in &mut results {
            cluster.await_tasks(service, 1)?;
            cluster.docker(1, &["service", "scale", "--detach", &format!("{service}=0")])?;
            wait::until("the task's removal", TIMEOUT, POLL, || {
                let left = cluster
                    .lab
                    .docker(1, &["ps", "--all", "--quiet", "--filter", &format!("name={service}")])?
                    .text();
                wait::seen(left.trim().is_empty(), || left.clone())
            })?;
            cluster.docker(1, &["service", "scale", "--detach", &format!("{service}=1")])?;
            cluster.await_tasks(service, 1)?;
            let task = cluster.running_tasks(service)?.pop().context("no task is running")?;
            let id = task["Status"]["ContainerStatus"]["ContainerID"]
                .as_str()
                .context("the task has no container")?;
            let container = cluster.lab.host(1).engine().get(&format!("/containers/{id}/json"))?;
            times.push((time(&container["State"]["StartedAt"])? - time(&task["CreatedAt"])?).try_into()?);
        }
    }
    Ok(results)
}

fn time(text: &Value) -> Result<OffsetDateTime> {
    Ok(OffsetDateTime::parse(text.as_str().context("expected a time")?, &Rfc3339)?)
}
