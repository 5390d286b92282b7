//! Corrupt files in the data directory.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use shoal_tests::clients::{empty_service, services};
use shoal_tests::cluster::{Cluster, Peer, containers};
use shoal_tests::lab::{Host, Lab};
use shoal_tests::prometheus::Page;
use shoal_tests::routing::WebClient;
use shoal_tests::runner::Scenario;
use shoal_tests::wait;

use super::{START_MAX, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("corrupt_caches_are_rebuilt_without_restarting_containers", corrupt_caches).long(),
    ours("corrupt_files_are_reported_with_a_remedy", corrupt_each_file),
];

const POLL: Duration = Duration::from_millis(100);
const CACHES: [&str; 4] = ["tasks.redb", "routes.bin", "origins.bin", "metrics"];
/// Files that may be corrupt without preventing the node from starting. The caches are not listed.
const OPTIONAL: [&str; 7] = [
    "address.bin",
    "engine-directory",
    "node.lock",
    "reserve",
    "reset.key",
    "identity/node.crt",
    "raft/committed",
];

#[derive(Debug, Clone, Copy)]
enum Damage {
    Emptied,
    Truncated,
    Overwritten,
    /// Damages the file but keeps its header intact. redb panics on such a file.
    BodyOverwritten,
}

impl Damage {
    fn apply(self, host: &Host, name: &str) -> Result<()> {
        let path = host.node_data().join(name);
        let mut bytes = fs::read(&path)?;
        // Log segments are padded with zeros.
        let half = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0) / 2;
        match self {
            Self::Emptied => bytes.clear(),
            Self::Truncated => bytes.truncate(half),
            Self::Overwritten => bytes = vec![b'y'; bytes.len().max(8)],
            Self::BodyOverwritten => bytes[half.min(4096)..].fill(b'y'),
        }
        Ok(fs::write(path, bytes)?)
    }
}

fn corrupt_caches(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    let client = WebClient::deploy(&cluster, 2)?;
    let before = containers(&cluster)?;
    for damage in [Damage::Overwritten, Damage::Truncated, Damage::BodyOverwritten] {
        let host = cluster.lab.host_mut(2);
        host.stop_node()?;
        CACHES.iter().try_for_each(|name| damage.apply(host, name))?;
        let damaged = fs::read(host.node_data().join("tasks.redb"))?;
        host.start_node(&[])?;
        ensure!(
            fs::read(host.node_data().join("tasks.redb.corrupt"))? == damaged,
            "{damage:?}: the corrupt task cache was not moved aside"
        );
        wait::until("the task to be adopted", START_MAX, POLL, || {
            let page = Page::parse(&host.metrics()?.text());
            let seen = ["shoal_tasks_local", "shoal_node_corrupt_files"].map(|name| page.sum(name));
            wait::seen(seen == [Some(1.0), Some(4.0)], || {
                format!("[local tasks, corrupt files] is {seen:?}, expected [1, 4]")
            })
        })?;
        client.await_backends(cluster.lab, 1)?;
        ensure!(
            containers(&cluster)? == before,
            "{damage:?}: rebuilding the caches changed the running containers"
        );
    }
    cluster.docker(2, &["swarm", "leave"])?;
    cluster.await_none_on("client", 2, START_MAX)?;
    let left = files(cluster.lab.host(2))?;
    ensure!(!CACHES.iter().any(|name| left.contains(name)), "caches remain after leaving: {left}");
    Ok(())
}

/// Returns the paths of the files in the node's data directory, one per line.
fn files(host: &Host) -> Result<String> {
    host.inside().script(&format!("find {} -type f -printf '%P\\n'", host.node_data().display()))
}

fn corrupt_each_file(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 0)?;
    let (api, data) = (cluster.api(1), cluster.lab.host(1).node_data());
    cluster.docker(1, &["swarm", "update", "--snapshot-interval", "100"])?;
    let mut created = 0;
    wait::until("a snapshot", START_MAX, Duration::ZERO, || {
        created += 1;
        api.post("/services/create", &empty_service(&format!("s{created}")))?;
        wait::seen(data.join("raft/snapshot").exists(), || "no snapshot".into())
    })?;
    let expected = services(&api)?;
    let (host, data) = (cluster.lab.host_mut(1), data.display());
    host.stop_node()?;
    host.inside().script(&format!("rm -rf {data}.intact; cp -a {data} {data}.intact"))?;
    for name in files(host)?.lines() {
        for damage in [Damage::Emptied, Damage::Truncated, Damage::Overwritten, Damage::BodyOverwritten] {
            host.inside().script(&format!("rm -r {data}; cp -a {data}.intact {data}"))?;
            fs::write(host.node_log(), "")?;
            damage.apply(host, name)?;
            let started = host.start_node(&[]).is_ok();
            let log = fs::read_to_string(host.node_log())?;
            let case = format!("{name}, {damage:?}: {log}");
            ensure!(!log.contains("panicked"), "the node panicked: {case}");
            ensure!(
                started == (CACHES.contains(&name) || OPTIONAL.contains(&name)),
                "the node must start if and only if the corrupt file is a cache or optional: {case}"
            );
            if started {
                ensure!(
                    services(&api).with_context(|| case.clone())? == expected,
                    "the list of services changed: {case}"
                );
                host.kill_node()?;
            } else {
                ensure!(
                    log.contains(name) && log.contains("to recover, "),
                    "the log does not name the file and a remedy: {case}"
                );
            }
        }
    }
    host.inside().script(&format!("rm -r {data}.intact")).map(drop)
}
