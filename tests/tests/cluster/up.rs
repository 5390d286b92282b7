//! Tests the local demo cluster of `shoal demo up` and `shoal demo down`.

use std::net::UdpSocket;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use shoal_tests::cluster::Peer;
use shoal_tests::lab::{Host, Lab, NODE_PORT, binary};
use shoal_tests::runner::Scenario;
use shoal_tests::sh;

use super::cleanup::{leftovers, traces};
use super::{ensure_contains, eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("shoal_up_serves_demo_and_down_cleans_up", up_and_down).core(),
    ours("shoal_down_cleans_up_after_killed_nodes", down_after_kill).long(),
    ours("shoal_down_cleans_up_after_nodes_that_cannot_start", down_without_nodes).long(),
];

/// Timeout for starting three nodes, building an image and deploying a service.
const UP_TIMEOUT: Duration = Duration::from_secs(180);
const ADDRESSES: [&str; 3] = ["127.0.0.1", "127.0.0.2", "127.0.0.3"];

/// Runs `shoal` on `host` with the demo cluster's directory.
fn shoal(host: &Host, args: &[&str]) -> Result<String> {
    let mut command = vec![binary("shoal")?.display().to_string()];
    command.extend(args.iter().map(|word| (*word).to_owned()));
    command.extend(["--dir".to_owned(), dir(host).display().to_string()]);
    sh::run_checked(&mut host.inside().command(&command), UP_TIMEOUT)
}

fn dir(host: &Host) -> PathBuf {
    host.dir().join("demo")
}

fn up_and_down(lab: &mut Lab, _: Peer) -> Result<()> {
    let host = lab.host(1);
    let before = traces(host)?;
    let run = |args: &[&str]| shoal(host, args);
    let engine = format!("unix://{}", host.engine_socket().display());
    let output = run(&["up", "--engine", &engine, "--replicas", "4"])?;
    for expected in ["The cluster is ready with 3 managers.", "4/4", " 8080->8080/tcp", "Stop "] {
        ensure_contains(&output, expected)?;
    }
    // `shoal demo up` must print a demo response for each address, and each address must serve one.
    for address in ADDRESSES {
        let line = output.lines().find(|line| line.contains(&format!("http://{address}:8080 ")));
        ensure!(line.is_some_and(|line| line.contains(" demo.")), "no response from {address}: {output}");
        let page = host.http(&format!("{address}:8080"), "/")?.text();
        ensure!(page.starts_with("demo."), "expected a demo task's name from {address}, got {page}");
    }
    ensure_contains(&output, "https://demo.localhost:8443")?;
    let curl = ["curl", "--silent", "--insecure", "--noproxy", "*", "https://demo.localhost:8443"];
    ensure_contains(&host.inside().run(&curl)?, "demo.")?;
    ensure_contains(&run(&["up", "--engine", &engine])?, "A cluster is already running in")?;
    down(host, &before)
}

/// Runs `shoal demo down`, and checks that the host has nothing but the traces in `before`.
fn down(host: &Host, before: &str) -> Result<()> {
    ensure!(!leftovers(host, before)?.is_empty(), "the cluster did not change the host");
    let output = shoal(host, &["down"])?;
    let left = leftovers(host, before)?;
    ensure!(left.is_empty(), "`shoal demo down` has left {left:#?}: {output}");
    ensure!(!dir(host).exists(), "the demo's directory was not removed");
    Ok(())
}

/// Starts the demo cluster with tasks in an overlay network.
fn up_with_overlay(host: &Host) -> Result<()> {
    let engine = format!("unix://{}", host.engine_socket().display());
    shoal(host, &["up", "--engine", &engine, "--replicas", "4"])?;
    let docker = format!("docker --host unix://{}/node1/shoal.sock", dir(host).display());
    host.inside().script(&format!(
        "{docker} network create --driver overlay back
         {docker} service create --detach --init --no-resolve-image --name web --mode global \
         --network back busybox:latest sleep 1d"
    ))?;
    eventually("three tasks in the network", || {
        ensure_contains(&host.inside().script(&format!("{docker} service ls --filter name=web"))?, "3/3")
    })
}

/// Kills two of three daemons, so that there is no quorum, and the proxy of one of them.
fn down_after_kill(lab: &mut Lab, _: Peer) -> Result<()> {
    let host = lab.host(1);
    let before = traces(host)?;
    up_with_overlay(host)?;
    host.inside().run(&["pkill", "-KILL", "--full", "data-dir .*/node[23]/|^node proxy.*/node[2]/"])?;
    down(host, &before)
}

/// Kills all daemons and one proxy. The daemons then fail to start, so none of them can clean up.
fn down_without_nodes(lab: &mut Lab, _: Peer) -> Result<()> {
    let host = lab.host(1);
    let before = traces(host)?;
    up_with_overlay(host)?;
    host.inside().run(&["pkill", "-KILL", "--full", "data-dir .*/node[123]/|^node proxy.*/node[1]/"])?;
    let _ports = eventually("the nodes' ports", || {
        host.inside().in_network(|| {
            Ok(ADDRESSES
                .map(|ip| UdpSocket::bind((ip, NODE_PORT)))
                .into_iter()
                .collect::<Result<Vec<_>, _>>()?)
        })
    })?;
    down(host, &before)
}
