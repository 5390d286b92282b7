//! Parallel creates through three managers, while the leader is killed.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use anyhow::{Result, anyhow, ensure};
use serde_json::json;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::Lab;

use super::{Client, await_empty, eventually, host_memory, hosts_of, placed};

const CREATES: usize = 100;
/// Each name is requested twice, through different managers.
const NAMES: usize = CREATES / 2;
const CLIENTS: usize = 10;
/// Number of containers that fit into a node's memory. The cluster has capacity for fewer than
/// `NAMES` containers, so some creates must fail.
const PER_NODE: usize = 8;

pub(super) fn run(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::form(lab, peer, 3, 0)?;
    let created = create_during_leader_change(&mut cluster)?;
    let (client, lab) = (Client::on(&cluster, 1), &*cluster.lab);
    let unique: BTreeSet<_> = created.iter().collect();
    ensure!(unique.len() == created.len(), "expected each name to be created once: {created:?}");

    // A create whose response was lost may have succeeded. Otherwise, its reservation must expire.
    let containers = eventually("the cluster and the engines to list the same containers", || {
        let (listed, containers) = (client.names()?, placed(lab, "")?);
        let mut existing: Vec<_> = containers.iter().map(|(_, name)| name.clone()).collect();
        existing.sort();
        ensure!(listed == existing, "the cluster lists {listed:?}, the engines {containers:?}");
        client.prints("docker ps -aq --filter status=created | wc -l", &listed.len().to_string())?;
        Ok(containers)
    })?;
    let is_kept = |name: &String| containers.iter().any(|(_, existing)| existing == name);
    ensure!(created.iter().all(is_kept), "expected all of {created:?} among {containers:?}");
    let hosts = hosts_of(lab, "")?;
    let fits = hosts.chunk_by(|one, other| one == other).all(|node| node.len() <= PER_NODE);
    ensure!(fits, "expected at most {PER_NODE} containers per node: {containers:?}");
    let mut ports = BTreeSet::new();
    for (host, name) in &containers {
        let container = lab.host(*host).engine().get(&format!("/containers/{name}/json"))?;
        let port = container["HostConfig"]["PortBindings"]["80/tcp"][0]["HostPort"].to_string();
        ensure!(ports.insert(port.clone()), "expected unique ports, but {name} also has {port}");
    }

    eventually("the containers' removal", || client.run("docker ps -aq | xargs -r docker rm -f"))?;
    await_empty(client, lab)?;
    // Check that no reservation has leaked, by creating containers that each need a whole node.
    // Retry, because an obsolete copy keeps its reservation until its node confirms the removal.
    let create = format!("docker create -m {} busybox true", host_memory(lab)?);
    (0..3).try_for_each(|_| eventually("a node without reservations", || client.run(&create)).map(drop))
}

/// Returns the container name from each create request that succeeded.
fn create_during_leader_change(cluster: &mut Cluster) -> Result<Vec<String>> {
    let leader = cluster.leader(1)?;
    let apis = [1, 2, 3].map(|host| Client::on(cluster, host).api());
    let request = json!({
        "Image": "busybox:latest",
        "Cmd": ["true"],
        "ExposedPorts": {"80/tcp": {}},
        "HostConfig": {
            "Memory": host_memory(cluster.lab)? / PER_NODE as u64,
            "PortBindings": {"80/tcp": [{"HostPort": ""}]},
        },
    });
    let (next, succeeded) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let create = |number: usize| {
        let name = format!("c{}", number * NAMES / CREATES);
        apis[number % 3].post(&format!("/containers/create?name={name}"), &request).ok()?;
        succeeded.fetch_add(1, Ordering::Relaxed);
        Some(name)
    };
    let work = || -> Vec<String> {
        let numbers = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        numbers.take_while(|&number| number < CREATES).filter_map(create).collect()
    };
    let created = thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS).map(|_| scope.spawn(work)).collect();
        eventually("the first create", || {
            ensure!(succeeded.load(Ordering::Relaxed) > 0, "no create has succeeded");
            Ok(())
        })?;
        cluster.kill(leader)?;
        let results = clients.into_iter().map(|it| it.join().map_err(|_| anyhow!("a client panicked")));
        results.collect::<Result<Vec<_>>>()
    })?;
    cluster.restart(leader)?;
    cluster.await_ready(leader, 3)?;
    Ok(created.concat())
}
