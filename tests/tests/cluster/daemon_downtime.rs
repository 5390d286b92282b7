//! Tests the effect of stopping and restarting the `node` daemon on traffic.

use std::io::Read as _;
use std::path::Path;
use std::process::{Child, Stdio};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use shoal_tests::cluster::{Cluster, Peer, containers};
use shoal_tests::lab::{Host, Lab, binary, docker};
use shoal_tests::runner::Scenario;
use shoal_tests::web::{self, at, lost};
use shoal_tests::{sh, wait};

use super::networks::{container, form, load, lookup, request};
use super::{START_MAX, ensure_contains, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("stopping_node_completes_in_flight_requests", restart_under_load).long(),
    ours("overlay_connections_survive_node_restart", traffic_outlives_daemon).long(),
    ours("exec_outlives_a_daemon_restart_or_fails", exec_during_restart),
];

const POLL: Duration = Duration::from_millis(100);

/// Returns whether a request failed because the connection was refused, so it never started.
fn is_connection_refused(reason: &str) -> bool {
    reason.contains("Connection refused")
}

/// A command on Docker's default socket gets all of its output, although the daemon restarts and the
/// relay stops. One that is cut must not report success, although the command itself succeeds.
fn exec_during_restart(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 0)?;
    web::run(&cluster, 1, "db", &[])?;
    cluster.lab.discard_after_use();
    let host = cluster.lab.host(1);
    let (engine, node) = (host.engine_socket(), host.node_socket());
    let helper = format!("docker-socket-helper.*{}", host.node_data().display());

    let mut relay = start_relay(host)?;
    let kept = start_exec(&engine, "kept")?;
    let cut = start_exec(&node, "cut")?;

    cluster.lab.host_mut(1).restart_node()?;
    let host = cluster.lab.host(1);
    host.inside().signal("TERM", &host.dir().join("relay.pid"))?;
    let status = sh::wait(&mut relay, START_MAX).context("the relay did not stop")?;
    ensure!(status.success(), "the relay failed: {status}");
    host.inside().run(&["pkill", "--signal", "TERM", "--full", &helper])?;

    sh::run_checked(docker(&engine).args(["exec", "db", "rm", "/kept", "/cut"]), START_MAX)?;
    let (kept, cut) = (kept()?, cut()?);
    ensure!(kept.ok() && kept.stdout == "first\nlast\n", "the default socket lost output: {kept:?}");
    ensure!(!cut.ok(), "a command that was cut reported success: {cut:?}");

    wait::until("the relay's helper to exit", START_MAX, POLL, || {
        let found = host.inside().run(&["pgrep", "--full", &helper]);
        wait::seen(found.is_err(), || format!("{found:?}"))
    })?;

    let mut relay = start_relay(host)?;
    let killed = start_exec(&engine, "killed")?;
    let mut blocked = start_blocked_exec(&engine)?;
    host.inside().run(&["pkill", "--signal", "KILL", "--full", &helper])?;

    let killed = killed()?;
    ensure!(!killed.ok(), "a command reported success although the relay was killed: {killed:?}");
    let status = sh::wait(&mut relay, START_MAX).context("the relay did not notice its helper's death")?;
    ensure!(!status.success(), "the relay reported success although its helper was killed");

    let mut relay = start_relay(host)?;
    let stdout = blocked.stdout.as_mut().context("the client has no output")?;
    let bytes = std::io::copy(stdout, &mut std::io::sink())?;

    let output = blocked.wait_with_output()?;
    ensure!(!output.status.success(), "a slow client reported success after {bytes} bytes");
    ensure_contains(&String::from_utf8_lossy(&output.stderr), "was interrupted")?;

    host.inside().signal("TERM", &host.dir().join("relay.pid"))?;
    sh::wait(&mut relay, START_MAX).context("the relay did not stop").map(drop)
}

/// Starts a command whose output exceeds all buffers. Its client blocks until the caller reads it.
fn start_blocked_exec(socket: &Path) -> Result<Child> {
    let mut client = docker(socket);
    client
        .args(["exec", "db", "head", "-c", "20000000", "/dev/zero"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());

    let mut client = client.spawn()?;
    client.stdout.as_mut().context("the client has no output")?.read_exact(&mut [0])?;
    Ok(client)
}

fn start_relay(host: &Host) -> Result<Child> {
    let (engine, node) = (host.engine_socket(), host.node_socket());
    let program = binary("node")?.display().to_string();
    let data = host.node_data().display().to_string();
    let [api, target] = [&node, &engine].map(|socket| format!("unix://{}", socket.display()));

    let arguments = [&program, "docker-socket", "--data-dir", &data, "--api", &api, "--engine", &target];
    let relay = host.inside().spawn(
        &arguments.map(str::to_owned),
        &host.dir().join("relay.log"),
        &host.dir().join("relay.pid"),
    )?;

    wait::until("the relay to serve the engine's socket", START_MAX, POLL, || {
        let info = ["info", "--format", "{{.Swarm.LocalNodeState}}"];
        let state = sh::run_checked(docker(&engine).args(info), START_MAX);
        wait::seen(state.as_ref().is_ok_and(|state| state.trim() == "active"), || format!("{state:?}"))
    })?;
    Ok(relay)
}

/// Starts a command that creates the file `/NAME` and runs until that is removed. Returns a function
/// that waits for the client's result.
fn start_exec(socket: &Path, name: &str) -> Result<impl FnOnce() -> Result<sh::Output> + use<>> {
    let script = format!("echo first; touch /{name}; while [ -e /{name} ]; do sleep 0.1; done; echo last");
    let mut client = docker(socket);
    let running =
        thread::spawn(move || sh::run(client.args(["exec", "db", "sh", "-c", &script]), 3 * START_MAX));

    let started = format!("until [ -e /{name} ]; do sleep 0.1; done");
    sh::run_checked(docker(socket).args(["exec", "db", "sh", "-c", &started]), START_MAX)?;
    Ok(move || running.join().ok().context("the command's thread panicked")?)
}

/// Restarts the node that clients connect through. Every accepted request must get a response.
fn restart_under_load(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::form(lab, peer, 3, 1)?;
    web::create(&cluster, "web", 4, &["--publish", "8080:80"])?;
    cluster.await_running("web", 4, &[], START_MAX)?;
    let leader = cluster.leader(1)?;
    for (round, host) in [4, leader, 4, leader % 3 + 1].into_iter().enumerate() {
        let from = (host + 1) % 3 + 1;
        web::await_response(&cluster, from, host, 8080)?;
        let asking: Vec<_> = [("slow/800", "pause=10"), ("", "pause=2"), ("big/3000000", "pause=50")]
            .into_iter()
            .map(|(path, pause)| {
                let url = format!("{}{path}", at(host, 8080));
                web::request(&cluster, from, &url, &["clients=6", pause])
            })
            .collect::<Result<_>>()?;
        thread::sleep(Duration::from_secs(2));
        let took = cluster.lab.host_mut(host).stop_node()?;
        cluster.restart(host)?;
        web::await_response(&cluster, from, host, 8080)?;
        println!("round {round}: stopping h{host} under load took {took:?}");
        for one in asking {
            let stats = one.end()?;
            println!("through h{host}: {stats}");
            let reasons =
                stats["reasons"].as_object().context("the client statistics have no `reasons` object")?;
            ensure!(
                reasons.keys().all(|reason| is_connection_refused(reason)),
                "accepted requests were lost: {stats}"
            );
            ensure!(stats["answered"].as_u64() > Some(0), "expected responses: {stats}");
        }
        cluster.await_ready(host % 3 + 1, 4)?;
    }
    println!("stopping without open connections took {:?}", cluster.lab.host_mut(4).stop_node()?);
    Ok(())
}

/// A container on h2 sends requests to a task on h3 while each of the two nodes is restarted in
/// turn.
fn traffic_outlives_daemon(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = form(lab, peer, 1, 2)?;
    cluster.docker(1, &["network", "create", "--driver", "overlay", "back"])?;
    for (name, host, publish) in
        [("asks", "h2", "8081:80"), ("near", "h2", "8082:80"), ("far", "h3", "8080:80")]
    {
        let constraint = format!("node.hostname=={host}");
        web::create(
            &cluster,
            name,
            1,
            &["--network", "back", "--constraint", &constraint, "--publish", publish],
        )?;
        cluster.await_running(name, 1, &[], START_MAX)?;
    }
    for host in [2, 3] {
        check_restart_keeps_connections(&mut cluster, host)
            .with_context(|| format!("the restart check failed for the node on h{host}"))?;
    }
    check_local_traffic_continues(&mut cluster)
}

/// Checks that restarting the node on `host` keeps the tasks and the open connections between them,
/// and restores DNS names and published ports.
fn check_restart_keeps_connections(cluster: &mut Cluster<'_>, host: usize) -> Result<()> {
    let address = cluster.virtual_address("far")?;
    let requester = container(cluster, 2, "asks")?;
    let from = (2, requester.as_str());
    wait::until("a response from the service `far`", START_MAX, POLL, || {
        let stats = load(cluster, from, "http://far:80/", &["requests=1"])?;
        wait::seen(lost(&stats) == 0, || stats.to_string())
    })?;
    let before = containers(cluster)?;
    let url = format!("http://{address}:80/");
    let slow = format!("{url}slow/4000");
    let open = [
        ("keep-alive", request(cluster, from, &url, &["clients=4", "keep", "pause=50"])?),
        ("slow", request(cluster, from, &slow, &["requests=4", "clients=4"])?),
    ];
    thread::sleep(Duration::from_millis(700));
    let took = cluster.lab.host_mut(host).stop_node()?;
    let late = request(cluster, from, &url, &["requests=4", "clients=4"])?;
    cluster.restart(host)?;
    cluster.await_ready(1, 3)?;
    thread::sleep(Duration::from_secs(4));
    ensure!(containers(cluster)? == before, "the restart replaced tasks");
    println!("stopping h{host} took {took:?}");
    for (how, asking) in open {
        let stats = asking.end()?;
        println!("{how}: {stats}");
        ensure!(lost(&stats) == 0, "{how} requests were lost: {stats}");
    }
    let late = late.end()?;
    println!("requests started during the restart: {late}");
    ensure!(lost(&late) == 0, "requests started during the restart were lost: {late}");
    wait::until("the service name to work again", START_MAX, POLL, || {
        let found = lookup(cluster, from, "far")?;
        wait::seen(found == [address.clone()], || format!("{found:?}"))
    })?;
    web::await_response(cluster, 1, host, 8080)
}

/// Checks that names, virtual IPs and published ports of local tasks work while the daemon is down.
fn check_local_traffic_continues(cluster: &mut Cluster<'_>) -> Result<()> {
    let requester = container(cluster, 2, "asks")?;
    cluster.kill(2)?;
    let ensure_served = || -> Result<()> {
        let flags = ["requests=40", "clients=4"];
        let stats = load(cluster, (2, &requester), "http://near:80/", &flags)?;
        ensure!(lost(&stats) == 0, "the service name stopped working while the daemon was down: {stats}");
        let stats = web::load(cluster, 1, &at(2, 8082), &flags)?;
        ensure!(lost(&stats) == 0, "the published port stopped working while the daemon was down: {stats}");
        Ok(())
    };
    ensure_served()?;
    // The first client waits for the daemon. The port then closes, so that clients use another node.
    wait::until("the port without local tasks to close", START_MAX, POLL, || {
        let stats = web::load(cluster, 1, &at(2, 8080), &["requests=1"])?;
        wait::seen(is_connection_refused(&stats["reasons"].to_string()), || stats.to_string())
    })?;
    ensure_served()?;
    web::await_response(cluster, 1, 3, 8080)?;
    cluster.restart(2)?;
    cluster.await_ready(1, 3)?;
    cluster.await_running("near", 1, &[], START_MAX)?;
    web::await_response(cluster, 1, 2, 8080)?;
    web::await_response(cluster, 1, 3, 8082)
}
