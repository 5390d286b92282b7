//! Tests the local demo cluster of `shoal up` and `shoal down`.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use shoal_tests::cluster::Peer;
use shoal_tests::lab::{Host, Lab, binary};
use shoal_tests::runner::Scenario;
use shoal_tests::{sh, wait};

use super::cleanup::{ensure_state_restored, traces};
use super::{STOP_MAX, ensure_contains, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("shoal_up_serves_demo_and_down_cleans_up", up_and_down),
    ours("shoal_down_cleans_up_after_killed_nodes", down_after_kill).long(),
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
    let run = |args: &[&str]| shoal(host, args);
    let engine = format!("unix://{}", host.engine_socket().display());
    let output = run(&["up", "--engine", &engine, "--replicas", "4"])?;
    for expected in ["The cluster is ready with 3 managers.", "4/4", " 8080->8080/tcp", "Stop "] {
        ensure_contains(&output, expected)?;
    }
    // `shoal up` must print a demo response for each address, and each address must serve one.
    for address in ADDRESSES {
        let line = output.lines().find(|line| line.contains(&format!("http://{address}:8080 ")));
        ensure!(line.is_some_and(|line| line.contains(" demo.")), "no response from {address}: {output}");
        let page = host.http(&format!("{address}:8080"), "/")?.text();
        ensure!(page.starts_with("demo."), "expected a demo task's name from {address}, got {page}");
    }
    ensure_contains(&run(&["up", "--engine", &engine])?, "A cluster is already running in")?;
    run(&["down"])?;
    wait::until("an engine without containers", STOP_MAX, Duration::from_millis(200), || {
        let left = lab.docker(1, &["ps", "--all", "--quiet"])?.text();
        wait::seen(left.trim().is_empty(), || left.clone())
    })?;
    ensure!(!dir(host).exists(), "the demo's directory was not removed");
    Ok(())
}

/// Runs `shoal down` after two of three nodes were killed, so there is no quorum.
fn down_after_kill(lab: &mut Lab, _: Peer) -> Result<()> {
    let host = lab.host(1);
    let before = traces(host)?;
    let engine = format!("unix://{}", host.engine_socket().display());
    shoal(host, &["up", "--engine", &engine, "--replicas", "4"])?;
    ensure!(
        traces(host)? != before,
        "the running cluster did not change the host, so the cleanup check is ineffective"
    );
    host.inside().script("pkill -KILL --full 'node[23]'")?;
    shoal(host, &["down"])?;
    ensure_state_restored(lab, 1, &before)?;
    ensure!(!dir(host).exists(), "the demo's directory was not removed");
    Ok(())
}
