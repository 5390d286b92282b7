//! Measures the memory cost of idle connections on the ingress node and the task's node, and checks
//! that the connections still work afterwards.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{Lab, address};
use shoal_tests::{traffic, wait};

use super::{PUBLISHED, START_MAX};

/// How long the connections stay idle. It is long enough that an inactive connection between nodes
/// would time out.
const IDLE_TIME: Duration = Duration::from_secs(30);
/// Timeout for connecting and for each response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// Number of connections opened before the baseline memory reading.
const WARM_UP: usize = 200;

/// Opens `count` connections from h3 through h1 to a task on h2, leaves them idle, then uses each
/// again.
pub(super) fn run(count: usize) -> Result<()> {
    let mut lab = Lab::up(3)?;
    let cluster = Cluster::form(&mut lab, Peer::Shoal, 1, 1)?;
    let publish = format!("{PUBLISHED}:80");
    let flags = ["--publish", &publish, "--constraint", "node.hostname==h2"];
    traffic::create(&cluster, &traffic::program()?, "hold", ("web", 1), &flags)?;
    cluster.await_running("web", 1, &[], START_MAX)?;
    wait::until("the echo service to respond", START_MAX, Duration::from_millis(100), || {
        open(&cluster, 1).map(drop)
    })?;
    let warm = open(&cluster, WARM_UP)?;
    let before = memory(&cluster)?;
    let started = Instant::now();
    let streams = open(&cluster, count)?;
    println!("{count} connections were opened and served within {:.1} s", started.elapsed().as_secs_f64());
    std::thread::sleep(IDLE_TIME);
    let after = memory(&cluster)?;
    for (position, role) in ["h1 (ingress node)", "h2 (task's node)"].into_iter().enumerate() {
        let grown = after[position].saturating_sub(before[position]);
        println!(
            "{role}: {:.1} MiB before, {:.1} MiB more, {:.2} KiB per connection",
            mib(before[position]),
            mib(grown),
            grown as f64 / 1024.0 / count as f64
        );
    }
    let started = Instant::now();
    for (number, stream) in warm.iter().chain(&streams).enumerate() {
        echoes(stream, number as u64)
            .with_context(|| format!("connection {number} failed after the idle period"))?;
    }
    println!(
        "all {} connections were served after {} s of idle time, within {:.1} s",
        warm.len() + streams.len(),
        IDLE_TIME.as_secs(),
        started.elapsed().as_secs_f64()
    );
    Ok(())
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / (1 << 20) as f64
}

fn memory(cluster: &Cluster<'_>) -> Result<[u64; 2]> {
    Ok([cluster.lab.host(1).node_memory()?, cluster.lab.host(2).node_memory()?])
}

/// Opens `count` connections and checks one echo on each.
fn open(cluster: &Cluster<'_>, count: usize) -> Result<Vec<TcpStream>> {
    let at = format!("{}:{PUBLISHED}", address(1)).parse()?;
    cluster.lab.host(3).inside().in_network(|| {
        (0..count)
            .map(|number| {
                let stream = TcpStream::connect_timeout(&at, RESPONSE_TIMEOUT)
                    .context("failed to connect (try raising `ulimit -n`)")?;
                stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
                stream.set_nodelay(true)?;
                echoes(&stream, number as u64)
                    .with_context(|| format!("echo failed on new connection {number}"))?;
                Ok(stream)
            })
            .collect()
    })
}

/// Sends a number and checks that it is echoed back.
fn echoes(mut stream: &TcpStream, number: u64) -> Result<()> {
    let (sent, mut received) = (number.to_be_bytes(), [0; 8]);
    stream.write_all(&sent)?;
    stream.read_exact(&mut received)?;
    ensure!(received == sent, "sent {sent:?} but received {received:?}");
    Ok(())
}
