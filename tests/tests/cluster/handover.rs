//! Restarts of the `node` daemon in which the next daemon takes over the open sockets.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::json;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::consul::{self, Agent};
use shoal_tests::http::Api;
use shoal_tests::lab::{Host, Lab, Systemd};
use shoal_tests::load_generator::LoadGenerator;
use shoal_tests::runner::Scenario;
use shoal_tests::web::{self, at, lost};
use shoal_tests::{traffic, wait};

use super::mesh;
use super::{PROXY_EXIT_MAX, START_MAX, networks, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("node_restart_fails_no_request", restart_under_load).long(),
    ours("only_published_ports_stay_open_if_no_daemon_takes_over", no_successor).light().long(),
    ours("systemd_restart_keeps_ports_and_stop_closes_them", with_systemd).light(),
];

const WORKER: usize = 4;
const POLL: Duration = Duration::from_millis(100);
/// Time for which clients run before and after a restart.
const LOAD: Duration = Duration::from_millis(1_500);

/// Returns the name of the service whose only task runs on `host`.
fn service(host: usize) -> String {
    format!("on{host}")
}

/// Returns the published port of [`service`].
fn port(host: usize) -> u16 {
    8080 + host as u16
}

/// Restarts a worker and then the leader, while clients that never retry use all of their sockets.
fn restart_under_load(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = networks::form(lab, peer, 3, 1)?;
    let (token, leader) = (consul::enable(&cluster)?, cluster.leader(1)?);
    cluster.docker(1, &["network", "create", "--driver", "overlay", "--attachable", "back"])?;
    for host in [WORKER, leader] {
        let (constraint, publish) = (format!("node.hostname==h{host}"), format!("{}:80", port(host)));
        let flags = ["--network", "back", "--constraint", &constraint, "--publish", &publish];
        networks::create(&cluster, &service(host), 1, &flags)?;
    }
    web::run(&cluster, WORKER, "alone", &["--network", "back"])?;
    for (host, other) in [(WORKER, leader), (leader, WORKER)] {
        wait::until("the Consul API", START_MAX, POLL, || {
            Agent::new(cluster.lab.host(host), &token).put("kv/key", &json!(host))
        })?;
        let clients = start_clients(&cluster, (host, other), &token)?;
        let (api, is_done) = (cluster.api_with_timeout(host, START_MAX), AtomicBool::new(false));
        thread::scope(|scope| {
            let calls = scope.spawn(|| call_until(&api, &is_done));
            thread::sleep(LOAD);
            let restarted = cluster.lab.host_mut(host).restart_node();
            thread::sleep(LOAD);
            is_done.store(true, Ordering::Relaxed);
            println!("restarting h{host} took {:?}", restarted?);
            calls.join().map_err(|_| anyhow!("the API client panicked"))?
        })?;
        ensure_none_lost(clients).with_context(|| format!("the restart of h{host} failed requests"))?;
        cluster.await_ready(leader % 3 + 1, 4)?;
    }
    Ok(())
}

/// Starts clients for every path that depends on the daemon of `host`.
fn start_clients(
    cluster: &Cluster<'_>,
    (host, other): (usize, usize),
    token: &str,
) -> Result<Vec<(String, LoadGenerator)>> {
    const NEW: &[&str] = &["clients=2", "pause=20"];
    const KEEP: &[&str] = &["clients=2", "pause=20", "keep"];
    let mut clients = Vec::new();
    for (entry, target) in [(host, host), (host, other), (other, host)] {
        web::await_response(cluster, other, entry, port(target))?;
        for (path, flags) in [("", NEW), ("", KEEP), ("slow/800", KEEP)] {
            let client = web::request(cluster, other, &format!("{}{path}", at(entry, port(target))), flags)?;
            clients.push((format!("/{path} {flags:?} through h{entry} to h{target}"), client));
        }
    }
    let task = |host| networks::container(cluster, host, &service(host));
    for (from, container, to) in
        [(host, task(host)?, other), (other, task(other)?, host), (WORKER, "alone".to_owned(), host)]
    {
        // Each request resolves the name again.
        let url = format!("http://{}:80/", service(to));
        networks::await_response(cluster, (from, &container), &url)?;
        let client = networks::request(cluster, (from, &container), &url, NEW)?;
        clients.push((format!("{url} from {container} on h{from}"), client));
    }
    let key = format!("http://127.0.0.1:8500/v1/kv/key?token={token}");
    for (name, url) in [
        ("metrics", format!("http://{}/metrics", cluster.lab.host(host).metrics_address())),
        ("blocking query", format!("{key}&index=1000000000&wait=1s")),
        ("key", key),
    ] {
        clients.push((name.to_owned(), web::request(cluster, host, &url, &["pause=50"])?));
    }
    Ok(clients)
}

fn call_until(api: &Api, is_done: &AtomicBool) -> Result<()> {
    while !is_done.load(Ordering::Relaxed) {
        api.get("/version").context("an API request failed during the restart")?;
        thread::sleep(POLL / 5);
    }
    Ok(())
}

fn ensure_none_lost(clients: Vec<(String, LoadGenerator)>) -> Result<()> {
    let mut failed = Vec::new();
    for (name, client) in clients {
        let stats = client.end()?;
        println!("{name}: {stats}");
        if lost(&stats) > 0 || stats["answered"] == 0 {
            failed.push(format!("{name}: {stats}"));
        }
    }
    ensure!(failed.is_empty(), "{}", failed.join("\n"));
    Ok(())
}

fn connect(host: &Host, to: &str) -> Result<std::io::Result<TcpStream>> {
    host.inside().in_network(|| Ok(TcpStream::connect(to)))
}

fn ensure_refused(host: &Host, to: &str) -> Result<()> {
    let connected = connect(host, to)?;
    let is_refused = connected.as_ref().is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused);
    ensure!(is_refused, "expected {to} to refuse connections, got {connected:?}");
    Ok(())
}

/// Checks that a client waiting for the daemon is reset when the new one fails to start, while the
/// proxy keeps serving local tasks. Only a deliberate stop closes their ports.
fn no_successor(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 0)?;
    web::create(&cluster, "web", 1, &["--publish", "8080:80"])?;
    web::await_response(&cluster, 1, 1, 8080)?;
    let host = cluster.lab.host_mut(1);
    let (published, metrics) = (host.address_with(8080), host.metrics_address());
    host.stop_node_with("TERM")?;
    let mut client =
        connect(host, &metrics)?.context("the port closed before the next daemon could start")?;
    ensure!(host.start_node(&["--no-such-flag"]).is_err(), "the node started with an invalid flag");
    client.set_read_timeout(Some(START_MAX))?;
    let response = client.write_all(b"GET / HTTP/1.0\r\n\r\n").and_then(|()| client.read(&mut [0]));
    let is_reset = response.as_ref().is_err_and(|error| error.kind() == ErrorKind::ConnectionReset);
    ensure!(is_reset, "expected the waiting client to be reset, got {response:?}");
    wait::until("the metrics port to close", START_MAX, POLL, || ensure_refused(host, &metrics))?;
    let status = host.http(&published, "/").context("the published port closed without a daemon")?.status;
    ensure!(status == 200, "the published port returned status {status}");
    host.start_node(&[])?;
    // The proxy responds in any case, but only the daemon's list shows that it has a session.
    wait::until("the daemon to connect to its proxy", START_MAX, POLL, || {
        let port = mesh::port(&cluster, 1, "web")?;
        wait::seen(port["Backends"] == 1, || port.to_string())
    })?;
    cluster.lab.host_mut(1).stop_node()?;
    let host = cluster.lab.host(1);
    wait::until("the proxy to close the port and exit", PROXY_EXIT_MAX, POLL, || {
        ensure_refused(host, &published)?;
        let proxies = host.proxies()?;
        wait::seen(proxies.is_empty(), || format!("the proxies {proxies:?} are running"))
    })
    .map(drop)
}

fn with_systemd(lab: &mut Lab, _: Peer) -> Result<()> {
    let host = lab.host(1);
    let systemd = Systemd::start(host)?;
    wait::until("the metrics port", START_MAX, POLL, || host.metrics())?;
    let (before, url) = (systemd.node()?, format!("http://{}/metrics", host.metrics_address()));
    let client = LoadGenerator::start(host.inside().command([
        &traffic::program()?,
        "load",
        &url,
        "until=eof",
        "pause=5",
    ]))?;
    thread::sleep(POLL * 3);
    systemd.run(&["systemctl", "restart", "shoal-node"])?;
    host.metrics()?;
    ensure_none_lost(vec![(url, client)])?;
    ensure!(systemd.node()? != before, "the node was not restarted");
    systemd.run(&["systemctl", "stop", "shoal-node"])?;
    ensure_refused(host, &host.metrics_address())
}
