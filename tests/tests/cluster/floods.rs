//! Floods from unauthenticated clients. Raft and legitimate users must keep working.

use anyhow::{Result, ensure};
use shoal_tests::cluster::{Cluster, Peer, Role};
use shoal_tests::lab::{Lab, address};
use shoal_tests::runner::Scenario;
use shoal_tests::web::{create_of, lost, send_datagrams};

use super::{START_MAX, eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("udp_flood_does_not_exhaust_file_descriptors", udp_flood),
    ours("invalid_token_flood_does_not_block_joins", invalid_token_flood),
];

/// Python script that sends one datagram from each source port, to make the node open a socket for
/// each.
const FLOOD: &str = r"
import socket, sys
for port in range(2000, 64000):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        try:
            client.bind(('', port))
            client.sendto(b'x', (sys.argv[1], 5353))
        except OSError:
            pass
";

fn udp_flood(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 3, 0)?;
    create_of(
        &cluster,
        "echo",
        1,
        &["--publish", "5353:80/udp", "--constraint", "node.hostname==h1"],
        "echo",
    )?;
    cluster.await_running("echo", 1, &[], START_MAX)?;
    let at = address(1);
    // The flood is CPU-bound, so it can exceed the usual command timeout on a busy machine.
    let mut flood = cluster.lab.host(4).inside().command(["python3", "-c", FLOOD, &at]);
    let flooded = shoal_tests::sh::run_checked(&mut flood, START_MAX * 3)?;
    println!("flooded {at} {flooded}");
    // These writes need free file descriptors for the Raft log, RPCs and API connections.
    for number in 0..5 {
        let name = format!("after-{number}");
        cluster.docker(1, &["network", "create", "--driver", "overlay", &name])?;
        cluster.docker(1, &["network", "rm", &name])?;
    }
    cluster.await_ready(2, 3)?;
    // On a busy machine, the proxy or the task may still be working through the flood.
    eventually("the first response after the flood", || {
        let stats = send_datagrams(&cluster, 5, &format!("{at}:5353"), "1")?;
        ensure!(lost(&stats) == 0, "{stats}");
        Ok(())
    })?;
    // The flood's flows are inactive, so a real client can still open new ones.
    let stats = send_datagrams(&cluster, 5, &format!("{at}:5353"), "20")?;
    ensure!(lost(&stats) == 0, "a legitimate client lost datagrams after the flood: {stats}");
    Ok(())
}

fn invalid_token_flood(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::form(lab, peer, 1, 0)?;
    let token = cluster.token(1, Role::Worker)?;
    let wrong = format!("{}{}", &token[..token.len() - 2], if token.ends_with("00") { "11" } else { "00" });
    let via = format!("{}:2377", address(1));
    for host in [2, 3] {
        cluster.start(host)?;
    }
    let here = address(2);
    let join = ["swarm", "join", "--token", &wrong, "--advertise-addr", &here, &via];
    for _ in 0..60 {
        let rejected = cluster.try_docker(2, &join)?;
        ensure!(!rejected.ok(), "a wrong token was accepted: {}", rejected.text());
    }

    // A join that is rate-limited fails.
    println!("another host joined in {:?}", cluster.join(3, Role::Worker, 1)?);
    Ok(())
}
