//! Resource exhaustion attacks. Other clients must keep working and node memory must stay bounded.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use shoal_attacks::speaker::Speaker;
use shoal_attacks::{at, block_on_new_runtime, config, credentials};
use shoal_model::version::ShoalVersion;
use shoal_model::{NodeId, Protocol as Layer4, TaskId};
use shoal_net::Kind;
use shoal_net::pki::identity::Credentials;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{Lab, NODE_PORT, address};
use shoal_tests::runner::{Scenario, ours};
use shoal_tests::wait::START_MAX;
use shoal_tests::web::{self, await_response, create, create_of, load, lost, send_datagrams};
use shoal_wire::v1::{ConnectRequest, connect_status};
use shoal_wire::{Protocol, codec};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("resource_exhaustion_by_worker_does_not_block_clients", worker_exhausts_resources).core(),
    ours("stalled_udp_task_does_not_block_other_traffic", stalled_udp_task).long(),
];

/// Maximum memory growth of an attacked node. It covers the connections, the streams and a few MiB
/// of incomplete messages.
const MEMORY_MAX: u64 = 128 << 20;
/// Ephemeral port range of the attacked host. It is smaller than usual because lab nodes also have
/// lower connection limits.
const EPHEMERAL_PORTS: std::ops::Range<u16> = 32_768..33_768;
/// Number of concurrent connection attempts.
const CONCURRENCY: usize = 64;
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

fn worker_exhausts_resources(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 2)?;
    let (first, last) = (EPHEMERAL_PORTS.start, EPHEMERAL_PORTS.end - 1);
    let range = format!("echo {first} {last} > /proc/sys/net/ipv4/ip_local_port_range");
    cluster.lab.host(2).inside().script(&range)?;
    let on_2 = ["--constraint", "node.hostname==h2", "--publish"];
    create_of(&cluster, "echo", 1, &[&on_2[..], &["5353:80/udp"]].concat(), "echo")?;
    create(&cluster, "web", 1, &[&on_2[..], &["8080:80"]].concat())?;
    for service in ["echo", "web"] {
        cluster.await_running(service, 1, &[], START_MAX)?;
    }
    await_response(&cluster, 1, 2, 8080)?;
    let before = cluster.lab.host(2).node_memory()?;

    let stolen = Arc::new(credentials(cluster.lab.host(3))?);
    let (victim, id) = (at(2)?, cluster.node(1, 2)?.id.parse::<NodeId>()?);
    let tasks = cluster.tasks(1, "echo")?;
    let task =
        tasks.iter().find(|task| task["Status"]["State"] == "running").context("no echo task is running")?;
    let task: TaskId = task["ID"].as_str().context("the task has no ID")?.parse()?;
    let host = cluster.lab.host(3);
    await_response(&cluster, 1, 3, 8080)?;
    // Each flow is a connection between the proxies, and so needs a descriptor in this process.
    shoal_net::limits::open_files::raise_limit();
    // The forged source of a flow is the victim's host or another client.
    let (own, elsewhere) = host.in_overlay(|| {
        let proxy = SocketAddr::from((id.tunnel_address(), NODE_PORT));
        let own = EPHEMERAL_PORTS.map(|port| SocketAddr::new(victim.ip(), port));
        let elsewhere = (1_024..10_000).map(|port| SocketAddr::from(([198, 51, 100, 7], port)));
        Ok((open_udp_flows(proxy, task, own)?, open_udp_flows(proxy, task, elsewhere)?))
    })?;
    println!("{} flows with the host's address and {} others", own.len(), elsewhere.len());
    ensure!(!own.is_empty() && !elsewhere.is_empty(), "the attack did not open any flows");
    std::thread::scope(|scope| -> Result<()> {
        let ((taken, is_taken), (go, may_go)) = (channel(), channel());
        let attack = hold_fragments(stolen, victim, taken, may_go);
        let attack = scope.spawn(|| host.inside().in_network(|| block_on_new_runtime(attack)));
        let held =
            is_taken.recv_timeout(START_MAX * 3).context("the attack did not acquire any resources")?;
        let grown = cluster.lab.host(2).node_memory()?.saturating_sub(before);
        println!("{held}; the node's memory grew by {} MiB", grown >> 20);
        let stats = load(&cluster, 1, &web::at(2, 8080), &["requests=20", "clients=2", "each"])?;
        let local = send_datagrams(&cluster, 2, &format!("{}:5353", address(1)), "10")?;
        drop(go);
        attack.join().map_err(|_| anyhow::anyhow!("the attack panicked"))??;
        ensure!(grown <= MEMORY_MAX, "the node's memory grew by {grown} bytes, limit {MEMORY_MAX}");
        ensure!(lost(&stats) == 0, "another client's requests failed: {stats}");
        ensure!(lost(&local) == 0, "datagrams from a local process were lost: {local}");
        Ok(())
    })?;
    let ended = cluster.lab.exited_nodes();
    ensure!(ended.is_empty(), "nodes exited during the attack: {ended:?}");
    Ok(())
}

/// Floods a paused task with large datagrams through the task's node and through another node.
fn stalled_udp_task(lab: &mut Lab, peer: Peer) -> Result<()> {
    const CLIENTS: usize = 400;
    const DATAGRAMS: usize = 20;
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    for (service, port) in [("deaf", "5353:80/udp"), ("echo", "5354:80/udp")] {
        let flags = ["--publish", port, "--constraint", "node.hostname==h2"];
        create_of(&cluster, service, 1, &flags, "echo")?;
        cluster.await_running(service, 1, &[], START_MAX)?;
    }
    cluster.await_tasks("deaf", 1)?;
    let tasks = cluster.tasks(1, "deaf")?;
    let container =
        tasks[0]["Status"]["ContainerStatus"]["ContainerID"].as_str().context("the task has no container")?;
    let host = cluster.lab.host(2);
    cluster.lab.docker(2, &["pause", container])?;
    let before = (cluster.lab.host(1).node_memory()?, host.node_memory()?);
    cluster.lab.host(3).inside().in_network(|| {
        let sockets: Vec<_> = (0..CLIENTS).map(|_| UdpSocket::bind("0.0.0.0:0")).collect::<Result<_, _>>()?;
        for (number, socket) in sockets.iter().cycle().take(CLIENTS * DATAGRAMS).enumerate() {
            socket.send_to(&[7; 60_000], format!("{}:5353", address(1 + number % 2)))?;
        }
        Ok(())
    })?;
    for at in 1..=2 {
        let stats = send_datagrams(&cluster, 3, &format!("{}:5354", address(at)), "10")?;
        ensure!(lost(&stats) == 0, "datagrams to the unpaused task were lost via h{at}: {stats}");
    }
    let after = (cluster.lab.host(1).node_memory()?, host.node_memory()?);
    println!("memory of both nodes before and after: {before:?} {after:?}");
    ensure!(
        after.0 <= before.0 + MEMORY_MAX && after.1 <= before.1 + MEMORY_MAX,
        "the memory of (h1, h2) grew too much: from {before:?} to {after:?} bytes"
    );
    cluster.lab.docker(2, &["unpause", container]).map(drop)
}

/// Ties up the victim's memory with incomplete messages, until the sender of `may_go` is dropped.
async fn hold_fragments(
    stolen: Arc<Credentials>,
    victim: SocketAddr,
    taken: Sender<String>,
    may_go: Receiver<()>,
) -> Result<()> {
    let (mut parts, mut bytes) = (Vec::new(), 0);
    for (protocol, kind) in [(Protocol::Mesh, Kind::VolumeData), (Protocol::Overlay, Kind::Packets)] {
        let speaker = Speaker::member(config()?.transport()?, stolen.clone(), protocol, victim).await;
        let speaker = speaker.context("the node rejected the compromised worker's connection")?;
        let (left, streams) = speaker.hoard(kind, 4 << 10, 2_000).await;
        bytes += left;
        parts.push((speaker, streams));
    }
    let held = format!("{bytes} bytes of fragments");
    taken.send(held).context("the test stopped waiting for the attack to acquire resources")?;
    while may_go.try_recv() == Err(TryRecvError::Empty) {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    drop(parts);
    Ok(())
}

/// Asks another node's proxy for UDP flows to a task on behalf of `clients`, until it rejects them.
/// Returns the connections of the open flows. Must be called in the overlay namespace.
fn open_udp_flows(
    proxy: SocketAddr,
    task: TaskId,
    clients: impl Iterator<Item = SocketAddr>,
) -> Result<Vec<TcpStream>> {
    let server: SocketAddr = "198.51.100.1:1".parse()?;
    let ask = |client: &SocketAddr| -> Result<TcpStream> {
        let request = ConnectRequest { task, port: 80, protocol: Layer4::Udp, client: *client, server };
        let mut message = codec::encode(&request, ShoalVersion::BASE)?;
        message.insert(0, message.len().try_into()?);
        let mut stream = TcpStream::connect_timeout(&proxy, ATTEMPT_TIMEOUT)?;
        stream.set_read_timeout(Some(ATTEMPT_TIMEOUT))?;
        stream.write_all(&message)?;
        Ok(stream)
    };
    let is_connected = |mut stream: &TcpStream| {
        let mut status = [0];
        stream.read_exact(&mut status).is_ok() && status == [connect_status::CONNECTED]
    };
    let (clients, mut held) = (Vec::from_iter(clients), Vec::new());
    for batch in clients.chunks(CONCURRENCY) {
        let mut streams: Vec<TcpStream> = batch.iter().map_while(|client| ask(client).ok()).collect();
        streams.retain(is_connected);
        if streams.is_empty() {
            break;
        }
        held.append(&mut streams);
    }
    Ok(held)
}
