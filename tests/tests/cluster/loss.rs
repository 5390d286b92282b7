//! Cluster behaviour under packet loss.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use shoal_tests::clients::Clients;
use shoal_tests::cluster::{Cluster, Peer, containers};
use shoal_tests::lab::Lab;
use shoal_tests::observer::Observer;
use shoal_tests::runner::Scenario;

use super::{START_MAX, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("moderate_packet_loss_marks_no_node_down", moderate_loss).long(),
    ours("heavy_packet_loss_loses_no_writes", heavy_loss).long(),
];

fn moderate_loss(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 3, 2)?;
    cluster.create(1, "web", 10, &[])?;
    cluster.await_running("web", 10, &[], START_MAX)?;
    let before = containers(&cluster)?;
    cluster.lab.lossy(20)?;
    let apis: Vec<_> =
        (1..=3).map(|manager| cluster.api_with_timeout(manager, Duration::from_secs(10))).collect();
    let clients = Clients::start(&apis);
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(45) {
        for node in cluster.nodes(1)? {
            ensure!(node.state != "down", "h{} was marked down after {:?}", node.host, started.elapsed());
        }
        thread::sleep(Duration::from_millis(200));
    }
    cluster.lab.heal_all()?;
    ensure!(
        containers(&cluster)? == before,
        "tasks were moved: now {:?}, previously {before:?}",
        containers(&cluster)?
    );
    println!("under 20 % loss: {:?}", clients.finish(&apis)?);
    Ok(())
}

fn heavy_loss(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 3, 2)?;
    let observer = Observer::start(cluster.lab);
    observer.expect("web", 10);
    cluster.create(1, "web", 10, &[])?;
    cluster.await_running("web", 10, &[], START_MAX)?;
    let apis: Vec<_> =
        (1..=3).map(|manager| cluster.api_with_timeout(manager, Duration::from_secs(10))).collect();
    let clients = Clients::start(&apis);
    cluster.lab.lossy(50)?;
    thread::sleep(Duration::from_secs(30));
    cluster.lab.heal_all()?;
    let started = Instant::now();
    cluster.await_ready(1, 5)?;
    cluster.await_running("web", 10, &[], START_MAX)?;
    println!("recovered {:?} after the packet loss ended", started.elapsed());
    println!("under 50 % loss: {:?}", clients.finish(&apis)?);
    // Under this much loss, stopping a task takes several retries.
    println!("maximum excess over the replica count: {:?}", observer.finish(Duration::from_secs(60))?);
    Ok(())
}
