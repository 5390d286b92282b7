//! Connection draining: connections to a stopping task continue until they end. After the
//! service's drain timeout, the task gets its stop signal and closes the remaining ones itself.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::Lab;
use shoal_tests::runner::Scenario;
use shoal_tests::wait;
use shoal_tests::web::{self, LOAD_TIMEOUT, await_response, lost};

use super::streams::{connect, echoes};
use super::{START_MAX, STOP_MAX, eventually, networks, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("upgraded_connection_lasts_until_drain_timeout", upgraded_connections).light().long(),
    ours("removed_service_completes_requests_via_port", removal_via_port).light(),
    ours("removed_service_completes_requests_via_dns_name", removal_via_dns_name).long(),
    ours("short_drain_timeout_stops_task_with_open_connections", short_drain_timeout).light().long(),
];

const POLL: Duration = Duration::from_millis(100);
/// The client's host, which is not in the cluster.
const CLIENT: usize = 3;
const PORT: u16 = 8080;

/// Forms a cluster with one `web` task each on h1 and h2, using the drain timeout `drain`.
fn form<'a>(lab: &'a mut Lab, peer: Peer, drain: &str) -> Result<Cluster<'a>> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    let label = format!("shoal.drain={drain}");
    let flags = ["--publish", "8080:80", "--replicas-max-per-node", "1", "--label", &label];
    let update = ["--update-delay", "0s", "--update-monitor", "500ms"];
    web::create(&cluster, "web", 2, &[&flags[..], &update].concat())?;
    cluster.await_running("web", 2, &[], START_MAX)?;
    for host in [1, 2] {
        await_response(&cluster, CLIENT, host, PORT)?;
        wait::until("responses from both tasks", START_MAX, POLL, || {
            let stats =
                web::load(&cluster, CLIENT, &web::at(host, PORT), &["requests=8", "clients=8", "each"])?;
            let both = stats["servers"].as_object().is_some_and(|servers| servers.len() == 2);
            wait::seen(both, || stats.to_string())
        })?;
    }
    Ok(cluster)
}

/// Opens an HTTP connection and upgrades it to the echo protocol.
fn upgrade(cluster: &Cluster<'_>, host: usize) -> Result<TcpStream> {
    let mut stream = connect(cluster, host, PORT)?;
    stream
        .write_all(b"GET /upgrade HTTP/1.1\r\nHost: web\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n")?;
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).context("failed to read the response headers")?;
        head.extend(byte);
    }
    ensure!(
        head.starts_with(b"HTTP/1.1 101 "),
        "expected status 101 for the upgrade, got: {}",
        String::from_utf8_lossy(&head)
    );
    Ok(stream)
}

/// When a connection ended, and with which error.
type End = (Instant, ErrorKind);

/// Exchanges echo messages in a background thread until the connection ends.
fn talk(stream: TcpStream) -> JoinHandle<End> {
    std::thread::spawn(move || {
        for number in 0.. {
            if let Err(error) = echoes(&stream, &number.to_string()) {
                return (Instant::now(), error.kind());
            }
            std::thread::sleep(POLL / 2);
        }
        (Instant::now(), ErrorKind::TimedOut)
    })
}

/// Opens eight active echo connections, four through each node.
fn open_echo_connections(cluster: &Cluster<'_>) -> Result<Vec<JoinHandle<End>>> {
    let hosts = [1, 1, 1, 1, 2, 2, 2, 2];
    let streams = hosts.iter().map(|host| upgrade(cluster, *host)).collect::<Result<Vec<_>>>()?;
    let open_echo_connections = streams.into_iter().map(talk).collect();
    std::thread::sleep(POLL * 5);
    Ok(open_echo_connections)
}

/// Checks that the task's exit has closed all connections. Returns their end times since
/// `started_at`, in ascending order.
fn await_ends(open_echo_connections: Vec<JoinHandle<End>>, started_at: Instant) -> Result<Vec<Duration>> {
    let mut all = Vec::new();
    for talk in open_echo_connections {
        let (at, kind) = talk.join().ok().context("a client panicked")?;
        let is_stuck = matches!(kind, ErrorKind::WouldBlock | ErrorKind::TimedOut);
        ensure!(!is_stuck, "the client timed out instead of seeing its connection end");
        all.push(at.saturating_duration_since(started_at));
    }
    all.sort();
    println!("connections ended after {all:?}");
    Ok(all)
}

/// Checks that neither node's proxy has reset a connection itself.
fn ensure_none_cut(cluster: &Cluster<'_>) -> Result<()> {
    for host in [1, 2] {
        let found = cluster.api(host).get("/shoal/v1/ports")?;
        ensure!(found["CutConnections"] == 0, "h{host} has reset connections: {found}");
    }
    Ok(())
}

fn upgraded_connections(lab: &mut Lab, peer: Peer) -> Result<()> {
    const DRAIN: Duration = Duration::from_secs(8);
    let cluster = form(lab, peer, "8s")?;
    let open_echo_connections = open_echo_connections(&cluster)?;
    let kept = web::request(&cluster, CLIENT, &web::at(1, PORT), &["clients=4", "keep"])?;
    let started_at = Instant::now();
    cluster.update(1, "web", &["--env-add", "A=1"])?;
    let ends = await_ends(open_echo_connections, started_at)?;
    // Tasks are updated one at a time, so the second task's connections last two drain timeouts.
    let (first, last) =
        (ends.first().context("no connection has ended")?, ends.last().context("no connection has ended")?);
    for (what, end, least) in [("first", first, DRAIN), ("second", last, DRAIN * 2)] {
        ensure!(*end >= least, "the {what} task's connections ended too early, after {end:?}");
    }
    ensure_none_cut(&cluster)?;
    let stats = kept.end()?;
    ensure!(lost(&stats) == 0, "other clients lost requests: {stats}");
    Ok(())
}

fn removal_via_port(lab: &mut Lab, peer: Peer) -> Result<()> {
    const CLIENTS: u64 = 8;
    let cluster = form(lab, peer, "60s")?;
    let request = |host| {
        let flags = ["requests=8", "clients=8"];
        web::request(&cluster, CLIENT, &format!("{}slow/15000", web::at(host, PORT)), &flags)
    };
    let asking = [request(1)?, request(2)?];
    for host in [1, 2] {
        wait::until(&format!("in-flight requests on h{host}"), LOAD_TIMEOUT, POLL, || {
            let found = cluster.api(host).get("/shoal/v1/ports")?;
            let port = &found["Ports"][0];
            let in_progress = port["OpenConnections"] == CLIENTS && port["BytesIn"].as_u64() > Some(1);
            wait::seen(in_progress, || found.to_string())
        })?;
    }
    std::thread::sleep(POLL * 5);
    cluster.docker(1, &["service", "rm", "web"])?;
    for client in asking {
        let stats = client.end()?;
        println!("during service removal: {stats}");
        ensure!(
            stats["answered"] == CLIENTS && lost(&stats) == 0,
            "expected a response for all {CLIENTS} clients and no lost requests: {stats}"
        );
    }
    cluster.await_running("web", 0, &[], STOP_MAX)?;
    for host in [1, 2] {
        let none = web::load(&cluster, CLIENT, &web::at(host, PORT), &["requests=2"])?;
        ensure!(lost(&none) == 2, "expected h{host} to stop serving the removed service: {none}");
    }
    ensure_none_cut(&cluster)
}

fn removal_via_dns_name(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = networks::form(lab, peer, 1, 2)?;
    cluster.docker(1, &["network", "create", "--driver", "overlay", "back"])?;
    networks::create(&cluster, "asks", 1, &["--network", "back", "--constraint", "node.role==manager"])?;
    networks::create(
        &cluster,
        "web",
        2,
        &["--network", "back", "--constraint", "node.role==worker", "--label", "shoal.drain=60s"],
    )?;
    let requester = networks::container(&cluster, 1, "asks")?;
    networks::await_response(&cluster, (1, &requester), "http://web:80/")?;
    let flags = ["requests=8", "clients=8"];
    let asking = networks::request(&cluster, (1, &requester), "http://web:80/slow/15000", &flags)?;
    eventually("eight established connections to port 80", || {
        let sockets = cluster.lab.docker(1, &["exec", &requester, "cat", "/proc/net/tcp"])?.text();
        wait::seen(sockets.matches(":0050 01 ").count() == 8, || sockets.clone())
    })?;
    cluster.docker(1, &["service", "rm", "web"])?;
    let stats = asking.end()?;
    println!("during service removal: {stats}");
    ensure!(stats["answered"] == 8 && lost(&stats) == 0, "requests to the service name were lost: {stats}");
    cluster.await_running("web", 0, &[], STOP_MAX).map(drop)
}

fn short_drain_timeout(lab: &mut Lab, peer: Peer) -> Result<()> {
    const DRAIN: Duration = Duration::from_secs(2);
    let cluster = form(lab, peer, "2s")?;
    for end in [&["service", "scale", "--detach", "web=0"][..], &["service", "rm", "web"]] {
        let open_echo_connections = open_echo_connections(&cluster)?;
        let slow = web::request(
            &cluster,
            CLIENT,
            &format!("{}slow/40000", web::at(1, PORT)),
            &["requests=4", "clients=4"],
        )?;
        std::thread::sleep(POLL * 5);
        let started_at = Instant::now();
        cluster.docker(1, end)?;
        let ends = await_ends(open_echo_connections, started_at)?;
        let earliest = ends.first().context("no connection has ended")?;
        ensure!(*earliest >= DRAIN, "connections ended too early, after {earliest:?}");
        let stats = slow.end()?;
        println!("slow requests that were cut off: {stats}");
        ensure!(lost(&stats) == 4, "expected the tasks to stop before they respond: {stats}");
        cluster.await_running("web", 0, &[], STOP_MAX)?;
        if end.contains(&"scale") {
            cluster.docker(1, &["service", "scale", "--detach", "web=2"])?;
            cluster.await_running("web", 2, &[], START_MAX)?;
            await_response(&cluster, CLIENT, 1, PORT)?;
            await_response(&cluster, CLIENT, 2, PORT)?;
        }
    }
    ensure_none_cut(&cluster)
}
