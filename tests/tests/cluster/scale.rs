//! Large clusters, and long runs.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{Host, Lab};
use shoal_tests::runner::Scenario;
use shoal_tests::scale::{Fleet, LOAD_WINDOW};

use super::{START_MAX, eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("large_cluster_loses_nodes_without_harming_others", large_cluster).alone().before_release(),
    ours("soak_shows_no_growth_in_resources", soak).alone().before_release(),
];

/// Time for gossip and the caches to settle after a change.
const SETTLE: Duration = Duration::from_secs(10);
/// Traffic of an idle worker in kB/s. A failure storm causes 50 times as much.
const IDLE_TRAFFIC_MAX: f64 = 5.0;

fn setting(name: &str, default: u64) -> Result<u64> {
    std::env::var(name).map_or(Ok(default), |text| Ok(text.parse()?))
}

fn large_cluster(lab: &mut Lab, _: Peer) -> Result<()> {
    let mut fleet = Fleet::start(lab, setting("SHOAL_LAB_NODES", 50)?.try_into()?)?;
    for lost in [vec![fleet.leader()?], fleet.tenth()] {
        let damage = fleet.lose(&lost)?.damage;
        ensure!(damage.is_empty(), "the loss of the hosts {lost:?} harmed others: {damage:?}");
    }
    // Unlike CPU time, traffic does not depend on the machine.
    let load = fleet.load(LOAD_WINDOW)?;
    ensure!(load.worker_traffic <= IDLE_TRAFFIC_MAX, "expected an idle cluster, got {load:?}");
    Ok(())
}

/// The resources of a host, each with the growth that counts as noise.
const RESOURCES: [(&str, u64); 5] = [
    ("private memory", 3 << 20),
    ("descriptors", 4),
    ("disk use", 1 << 20),
    ("Raft log segments", 1),
    ("kernel rules", 0),
];

fn resources(host: &Host) -> Result<[u64; 5]> {
    // The metrics history and the current log segment grow for longer than a run, up to fixed sizes.
    let in_data = |script: &str| -> Result<u64> {
        Ok(host.inside().script(&format!("cd {} && {script}", host.node_data().display()))?.trim().parse()?)
    };
    let disk = in_data("du -sB1 --exclude metrics --exclude 'log-*' . | cut -f1")?;
    let segments = in_data("find . -name 'log-*' | wc -l")?;
    let rules = "{ nft list ruleset; ip -o link; ip rule; ip route show table all; } | wc -l";
    let rules = host.inside().script(rules)?.trim().parse::<u64>()?
        + host.overlay_script(rules)?.trim().parse::<u64>()?;
    Ok([host.node_private_memory()?, host.node_descriptors()?, disk, segments, rules])
}

/// Updates a service, runs a crash loop in a new network, and injects one fault.
fn soak_round(cluster: &Cluster<'_>, round: usize) -> Result<()> {
    let (name, port) = (format!("crash{round}"), format!("{}:80", 10_000 + round));
    cluster.docker(1, &["network", "create", "--driver", "overlay", &name])?;
    let create =
        ["service", "create", "--detach", "--no-resolve-image", "--restart-delay", "1s", "--name", &name];
    cluster.docker(1, &[&create[..], &["--network", &name, "--publish", &port, "bb:1", "false"]].concat())?;
    cluster.update(1, "web", &["--env-add", &format!("ROUND={round}")])?;
    let host = round % 4 + 1;
    if round.is_multiple_of(3) {
        cluster.lab.host(host).pause(Duration::from_secs(3))?;
    } else {
        cluster.lab.cut(host)?;
        sleep(Duration::from_secs(6));
        cluster.lab.heal(host)?;
    }
    cluster.await_ready(1, 4)?;
    eventually("the service to be removed", || cluster.docker(1, &["service", "rm", &name]))?;
    eventually("the network to be removed", || cluster.docker(1, &["network", "rm", &name]))?;
    cluster.await_running("web", 4, &[], START_MAX)?;
    sleep(SETTLE);
    Ok(())
}

/// Compares the lowest use of each resource in the last quarter of the run with the highest in the
/// second. The first quarter fills the caches and histories. No daemon restarts, because that would
/// hide a leak.
fn soak(lab: &mut Lab, peer: Peer) -> Result<()> {
    let end = Instant::now() + Duration::from_mins(setting("SHOAL_LAB_SOAK_MINUTES", 5)?);
    let cluster = Cluster::form(lab, peer, 3, 1)?;
    cluster.docker(1, &["swarm", "update", "--snapshot-interval", "200"])?;
    cluster.docker(1, &["network", "create", "--driver", "overlay", "back"])?;
    cluster.create(
        1,
        "web",
        4,
        &["--network", "back", "--publish", "8080:80", "--update-parallelism", "2"],
    )?;
    let mut samples = Vec::new();
    while Instant::now() < end || samples.len() < 4 {
        soak_round(&cluster, samples.len())?;
        samples.push((1..=4).map(|host| resources(cluster.lab.host(host))).collect::<Result<Vec<_>>>()?);
    }
    let (quarter, mut grown) = (samples.len() / 4, Vec::new());
    for (host, (at, (name, noise))) in
        (0..4).flat_map(|host| RESOURCES.iter().enumerate().map(move |it| (host, it)))
    {
        let values = |from: usize| samples[from..from + quarter].iter().map(|sample| sample[host][at]);
        let early = values(quarter).max().unwrap_or_default();
        let late = values(samples.len() - quarter).min().unwrap_or_default();
        let line = format!("h{} {name}: from {early} to {late}", host + 1);
        println!("{line}");
        grown.extend((late > early + noise).then_some(line));
    }
    ensure!(grown.is_empty(), "resources grew in {} rounds: {grown:?}", samples.len());
    Ok(())
}
