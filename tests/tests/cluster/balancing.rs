//! Checks that sequential requests are spread evenly over all tasks, including canaries.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::Value;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{Lab, address};
use shoal_tests::runner::Scenario;
use shoal_tests::wait;
use shoal_tests::web::{at, create, create_of, load, lost, send_datagrams};

use super::{START_MAX, networks, ours};

pub(crate) const SCENARIOS: &[Scenario] =
    &[ours("sequential_requests_are_shared_equally", even_distribution)];

/// Host that runs the client. It is not in the cluster.
const CLIENT: usize = 3;
const NEW_CONNECTIONS: [&str; 2] = ["requests=60", "each"];
const KEEP_ALIVE: [&str; 3] = ["requests=60", "each", "keep"];

/// Waits until the per-task response counts of one `run` equal `expected`, with no lost requests.
fn await_shares(what: &str, expected: &[u64], run: impl Fn() -> Result<Value>) -> Result<()> {
    wait::until(
        &format!("{what} to be distributed as {expected:?}"),
        START_MAX,
        Duration::from_millis(100),
        || {
            let result = run()?;
            let mut by_task = BTreeMap::<_, u64>::new();
            for (response, count) in result["servers"].as_object().into_iter().flatten() {
                *by_task.entry(response.split(' ').next()).or_default() += count.as_u64().unwrap_or_default();
            }
            wait::seen(lost(&result) == 0 && by_task.values().eq(expected), || result.to_string())
        },
    )
    .map(drop)
}

fn even_distribution(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    cluster.docker(1, &["network", "create", "--driver", "overlay", "back"])?;
    create(
        &cluster,
        "web",
        4,
        &["--publish", "8080:80", "--network", "back", "--label", "shoal.update.canary=1"],
    )?;
    create_of(&cluster, "echo", 2, &["--publish", "5353:80/udp"], "echo")?;
    cluster.await_running("web", 4, &[], START_MAX)?;
    let client = networks::container(&cluster, 1, "web")?;
    let by_port = |host, flags: &[&str]| load(&cluster, CLIENT, &at(host, 8080), flags);
    let by_vip = || networks::load(&cluster, (1, &client), "http://web:80/", &NEW_CONNECTIONS);
    // Use the `shoal` CLI, because Docker's would reorder the mounts, so that even a label change
    // would start a canary.
    let update = |flag, value| cluster.shoal(1, &["service", "update", "--detach", flag, value, "web"]);

    await_shares("connections", &[15; 4], || by_port(1, &NEW_CONNECTIONS))?;
    await_shares("keep-alive requests", &[60], || by_port(1, &KEEP_ALIVE))?;
    await_shares("virtual IP connections", &[15; 4], by_vip)?;
    await_shares("UDP flows", &[10; 2], || {
        send_datagrams(&cluster, 2, &format!("{}:5353", address(1)), "20")
    })?;

    update("--label-add", "shoal.balance=local")?;
    await_shares("local connections", &[30; 2], || by_port(1, &NEW_CONNECTIONS))?;

    update("--env-add", "REVISION=2")?;
    for host in 1..=2 {
        await_shares("connections with a canary", &[12; 5], || by_port(host, &NEW_CONNECTIONS))?;
        await_shares("keep-alive requests with a canary", &[12; 5], || by_port(host, &KEEP_ALIVE))?;
    }
    await_shares("virtual IP connections with a canary", &[12; 5], by_vip)?;
    // Send requests faster than keep-alive connections can be moved between tasks. No request may
    // be lost.
    let busy = by_port(1, &["requests=600", "clients=4", "each", "keep"])?;
    ensure!(
        lost(&busy) == 0 && networks::servers(&busy) == 5,
        "expected responses from all five tasks and no lost requests: {busy}"
    );
    Ok(())
}
