//! Published ports, virtual IPs and DNS when no leader can update the routes.

use anyhow::{Result, ensure};
use shoal_tests::cluster::Peer;
use shoal_tests::lab::Lab;
use shoal_tests::prometheus::Page;
use shoal_tests::routing::WebClient;
use shoal_tests::runner::Scenario;

use super::networks::{container, form};
use super::{eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("data_plane_works_without_quorum", without_quorum),
    ours("partial_partition_excludes_unreachable_backends", partial_partition).long(),
];

fn without_quorum(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = form(lab, peer, 3, 2)?;
    let client = WebClient::deploy(&cluster, 5)?;
    cluster.lab.split(&[&[1], &[2], &[3, 4, 5]])?;
    client.await_backends(cluster.lab, 2)?;
    eventually("the metric of unreachable peers", || {
        let metrics = Page::parse(&cluster.lab.host(5).metrics()?.text());
        let unreachable = metrics.sum("shoal_gossip_unreachable_peers");
        ensure!(unreachable == Some(2.0), "expected two unreachable peers, got {unreachable:?}");
        Ok(())
    })?;

    // Crash the last reachable manager. Its backend must become available again when it restarts.
    cluster.kill(3)?;
    client.await_backends(cluster.lab, 1)?;
    cluster.restart(3)?;
    client.await_backends(cluster.lab, 2)?;

    // The worker node that hosts the client crashes, then restarts from its locally cached state.
    cluster.kill(5)?;
    cluster.restart(5)?;
    client.await_backends(cluster.lab, 2)?;

    // A container stops on a node that stays reachable.
    cluster.lab.docker(4, &["kill", &container(&cluster, 4, "web")?])?;
    client.await_backends(cluster.lab, 1)?;

    cluster.lab.heal_all()?;
    client.await_backends(cluster.lab, 4)
}

/// Blocks traffic between the two workers. The leader still reaches both, so the routes do not
/// change and the client's node must exclude the unreachable backend itself.
fn partial_partition(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = form(lab, peer, 1, 2)?;
    let client = WebClient::deploy(&cluster, 3)?;
    cluster.lab.block(2, 3)?;
    client.await_backends(cluster.lab, 1)?;
    cluster.lab.heal_all()?;
    client.await_backends(cluster.lab, 2)
}
