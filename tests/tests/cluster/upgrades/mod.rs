//! Upgrades nodes one by one under load. `SHOAL_EARLIER` and `SHOAL_LATER` are the paths of the two
//! versions' `node` binaries, which `tests/upgrade-test` builds. Without them, the scenarios are
//! omitted.

mod volumes;

use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use shoal_tests::clients::Clients;
use shoal_tests::cluster::{Cluster, Peer, containers};
use shoal_tests::lab::Lab;
use shoal_tests::runner::Scenario;
use shoal_tests::web::{at, await_response, create, lost, request};

use super::releases::release_on_workers;
use super::{START_MAX, ours};

const EARLIER: &str = "SHOAL_EARLIER";
const LATER: &str = "SHOAL_LATER";

pub(crate) fn scenarios() -> Vec<Scenario> {
    if std::env::var_os(EARLIER).is_none() {
        return Vec::new();
    }
    vec![
        ours("upgrade_of_every_node_keeps_traffic_and_containers", upgrade).alone().core(),
        ours("upgrade_of_every_node_keeps_replicas_and_backups", volumes::upgrade).alone().before_release(),
    ]
}

fn program(variable: &str) -> Result<PathBuf> {
    std::env::var_os(variable).map(PathBuf::from).with_context(|| format!("{variable} is not set"))
}

fn restart_with(cluster: &mut Cluster<'_>, host: usize, program: &Path) -> Result<()> {
    cluster.lab.host_mut(host).stop_node_with("TERM")?;
    cluster.lab.host_mut(host).use_node(Some(program.to_owned()));
    cluster.restart(host)
}

fn upgrade(lab: &mut Lab, peer: Peer) -> Result<()> {
    const PORT: u16 = 8080;
    let earlier = program(EARLIER)?;
    let later = program(LATER)?;
    for host in 1..=5 {
        lab.host_mut(host).use_node(Some(earlier.clone()));
    }
    let mut cluster = Cluster::form(lab, peer, 3, 2)?;
    create(&cluster, "web", 5, &["--publish", &format!("{PORT}:80"), "--replicas-max-per-node", "1"])?;
    cluster.await_running("web", 5, &[], START_MAX)?;
    for host in 1..=5 {
        await_response(&cluster, host, host, PORT)?;
    }
    let before = containers(&cluster)?;
    let apis: Vec<_> =
        (1..=3).map(|manager| cluster.api_with_timeout(manager, Duration::from_secs(6))).collect();
    let clients = Clients::start(&apis);
    let mut responded = 0;
    for host in 1..=5 {
        let asking = (1..=5)
            .map(|other| request(&cluster, other, &at(other, PORT), &["pause=10"]))
            .collect::<Result<Vec<_>>>()?;
        thread::sleep(Duration::from_millis(500));
        restart_with(&mut cluster, host, &later)?;
        cluster.await_ready(host % 3 + 1, 5)?;
        thread::sleep(Duration::from_secs(2));
        for client in asking {
            let stats = client.end()?;
            ensure!(lost(&stats) == 0, "requests were lost while h{host} was upgraded: {stats}");
            responded += stats["answered"].as_u64().unwrap_or_default();
        }

        // Workers of the earlier version must be able to run a release of the later one.
        if host == 3 {
            clients.pause_for(|| release_on_workers(cluster.lab, peer))?;
        }
    }
    println!("{responded} requests, none lost; changes: {:?}", clients.finish(&apis)?);
    let after = containers(&cluster)?;
    ensure!(after == before, "containers were replaced: {after:?}, before {before:?}");
    Ok(())
}
