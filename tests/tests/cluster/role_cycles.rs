//! Every manager feature works on a node that has become a manager for the second time without a
//! restart of its daemon.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::thread;

use anyhow::{Context as _, Result, anyhow, ensure};
use serde_json::json;
use shoal_tests::cluster::{Cluster, Peer, Role};
use shoal_tests::consul::{self, Agent};
use shoal_tests::lab::{self, DOCKER_TIMEOUT, Lab, address, binary};
use shoal_tests::runner::Scenario;
use shoal_tests::{sh, web};

use super::{START_MAX, ensure_contains, eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("manager_features_work_after_demotion_and_promotion", demote_and_promote).long().with_controllers(),
    ours("manager_features_work_after_leave_and_init", leave_and_init).with_controllers().long(),
];

/// The node that goes through the cycle. It ends up as the only manager.
const MANAGER: usize = 1;
const WORKER: usize = 2;
/// The manager of another datacenter.
const PEER: usize = 3;
const EVENTS: [&str; 5] = ["events", "--since", "5m", "--until", "0s"];

fn demote_and_promote(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = form(lab, peer, Role::Manager)?;
    let token = enable_features(&cluster)?;
    demote(&cluster, MANAGER, WORKER)?;
    eventually("the promotion", || cluster.docker(WORKER, &["node", "promote", "h1"]))?;
    eventually("h1 to become a voter", || {
        let node = cluster.node(MANAGER, MANAGER)?;
        ensure!(node.reachability.as_deref() == Some("reachable"), "{node:?}");
        Ok(())
    })?;
    demote(&cluster, WORKER, MANAGER)?;
    check_features(&mut cluster, &token)
}

fn leave_and_init(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = form(lab, peer, Role::Worker)?;
    enable_features(&cluster)?;
    cluster.docker(WORKER, &["swarm", "leave"])?;
    cluster.docker(MANAGER, &["swarm", "leave", "--force"])?;
    cluster.init(MANAGER)?;
    cluster.join(WORKER, Role::Worker, MANAGER)?;
    let events = cluster.docker(MANAGER, &EVENTS)?;
    ensure!(!events.contains("service create"), "the events of the old cluster are listed: {events}");
    let token = enable_features(&cluster)?;
    check_features(&mut cluster, &token)
}

fn form(lab: &mut Lab, peer: Peer, second: Role) -> Result<Cluster<'_>> {
    lab.host(WORKER).limit_node_data(64 << 20)?;
    let mut cluster = Cluster::new(lab, peer);
    cluster.lab.host_mut(MANAGER).start_node(&["--backup-interval", "1s"])?;
    cluster.start(WORKER)?;
    cluster.init(MANAGER)?;
    cluster.join(WORKER, second, MANAGER)?;
    Ok(cluster)
}

/// Turns on the features that are off by default, and makes the manager record events. Returns a
/// token for the Consul API.
fn enable_features(cluster: &Cluster<'_>) -> Result<String> {
    cluster.await_ready(MANAGER, 2)?;
    cluster.docker(MANAGER, &EVENTS)?;
    cluster.create(MANAGER, "idle", 0, &[])?;
    eventually("the first event", || ensure_contains(&cluster.docker(MANAGER, &EVENTS)?, "name=idle"))?;
    cluster.shoal(MANAGER, &["backup", "key"])?;
    // The command connects to the managers' addresses, which exist only inside the lab.
    let socket = format!("unix://{}", cluster.socket(MANAGER).display());
    eventually("the TLS API", || {
        let mut command = cluster.lab.host(MANAGER).inside().command([binary("shoal")?]);
        sh::run_checked(command.args(["--host", &socket, "remote", "enable"]), DOCKER_TIMEOUT)
    })?;
    consul::enable(cluster)
}

fn demote(cluster: &Cluster<'_>, host: usize, via: usize) -> Result<()> {
    eventually("the demotion", || cluster.docker(via, &["node", "demote", &format!("h{host}")]))?;
    eventually("the node to become a worker", || {
        ensure_contains(&cluster.docker_fails(host, &["node", "ls"])?, "not a swarm manager")
    })?;
    eventually("the other manager to lead", || {
        ensure!(cluster.leader(via)? == via, "h{host} is still listed as the leader");
        Ok(())
    })
}

type Check = fn(&Cluster<'_>) -> Result<()>;

fn check_features(cluster: &mut Cluster<'_>, token: &str) -> Result<()> {
    cluster.start(PEER)?;
    cluster.await_ready(MANAGER, 2)?;
    key_value_store(cluster, token).context("the key-value store failed")?;
    let checks: [(&str, Check); 10] = [
        ("events and live pages", events),
        ("the autoscaler", wake_from_zero),
        ("cluster containers", containers),
        ("volume moves", volume_move),
        ("backups", backups),
        ("the TLS API", tls_api),
        ("peering", peering),
        ("the doctor", doctor),
        ("the metrics history", history),
        // The worker accepts no tasks afterwards.
        ("the healer", full_disk),
    ];
    checks.into_iter().try_for_each(|(name, check)| check(cluster).with_context(|| format!("{name} failed")))
}

/// Runs `docker` against the manager's cluster endpoint.
fn on_cluster_endpoint(cluster: &Cluster<'_>, args: &[&str]) -> Result<String> {
    sh::run_checked(lab::docker(&cluster.lab.host(MANAGER).cluster_socket()).args(args), DOCKER_TIMEOUT)
}

fn events(cluster: &Cluster<'_>) -> Result<()> {
    cluster.docker(MANAGER, &EVENTS)?;
    let mut page = UnixStream::connect(cluster.socket(MANAGER))?;
    page.set_read_timeout(Some(START_MAX))?;
    page.write_all(b"GET /ui/live?of=%2Fui%2Fservices HTTP/1.1\r\nHost: localhost\r\n\r\n")?;
    let mut lines = BufReader::new(page).lines().map_while(Result::ok).take(100);
    ensure!(lines.any(|line| line.contains("idle")), "the live page has no services");
    cluster.create(MANAGER, "second", 0, &[])?;
    ensure!(lines.any(|line| line.contains("second")), "the live page was not updated");
    eventually("the event", || {
        ensure_contains(&cluster.docker(MANAGER, &EVENTS)?, "name=second")?;
        ensure_contains(&on_cluster_endpoint(cluster, &EVENTS)?, "name=second")
    })
}

/// Sends requests through the worker, which forwards them. The leader has to end the session.
fn key_value_store(cluster: &Cluster<'_>, token: &str) -> Result<()> {
    let [manager, worker] = [MANAGER, WORKER].map(|host| Agent::new(cluster.lab.host(host), token));
    cluster.shoal(MANAGER, &["swarm", "update", "--session-ttl-min", "1s"])?;
    eventually("a write", || worker.put("kv/key", &json!(1)))?;
    let index = eventually("a read", || manager.get("kv/key"))?[0]["ModifyIndex"].clone();
    let changed = thread::scope(|scope| {
        let watch = scope.spawn(|| manager.get(&format!("kv/key?raw&index={index}")));
        worker.put("kv/key", &json!(2))?;
        watch.join().map_err(|_| anyhow!("the watch panicked"))?
    })?;
    ensure!(changed == 2, "the watch returned {changed}");
    worker.put("session/create", &json!({"TTL": "2s"}))?;
    eventually("the session to expire", || {
        let sessions = manager.get("session/list")?;
        ensure!(sessions == json!([]), "{sessions}");
        Ok(())
    })
}

fn wake_from_zero(cluster: &Cluster<'_>) -> Result<()> {
    let labels = ["--label", "shoal.scale=0..1", "--label", "shoal.scale.requests=1000"];
    web::create(cluster, "web", 0, &[&["--publish", "8080:80"], &labels[..]].concat())?;
    web::await_response(cluster, MANAGER, WORKER, 8080)
}

fn containers(cluster: &Cluster<'_>) -> Result<()> {
    cluster.docker(MANAGER, &["network", "create", "--driver", "overlay", "--attachable", "back"])?;
    let run = "run --detach --name box --network back --env constraint:node==h2 busybox:latest sleep 1d";
    on_cluster_endpoint(cluster, &run.split(' ').collect::<Vec<_>>())?;
    ensure_contains(&on_cluster_endpoint(cluster, &["exec", "box", "echo", "inside"])?, "inside")?;
    // The manager learns of this only from the worker's report.
    ensure!(cluster.lab.docker(WORKER, &["kill", "box"])?.ok(), "failed to kill the container");
    eventually("the report", || {
        let metrics = cluster.lab.host(MANAGER).metrics()?.text();
        ensure_contains(&metrics, "shoal_store_containers{state=\"exited\"} 1")
    })
}

fn volume_move(cluster: &Cluster<'_>) -> Result<()> {
    let flags = ["--mount", "source=data,target=/data"];
    ensure!(cluster.lab.docker(WORKER, &["volume", "create", "data"])?.ok(), "failed to create the volume");
    std::fs::write(cluster.lab.host(WORKER).volume_dir("data").join("file"), "content")?;
    eventually("the volume report", || ensure_contains(&cluster.shoal(MANAGER, &["volume", "ls"])?, "data"))?;
    cluster.create(MANAGER, "db", 1, &flags)?;
    cluster.await_tasks("db", 1)?;
    cluster.shoal(MANAGER, &["volume", "move", "data", "h1"])?;
    ensure_contains(
        &std::fs::read_to_string(cluster.lab.host(MANAGER).volume_dir("data").join("file"))?,
        "content",
    )
}

fn backups(cluster: &Cluster<'_>) -> Result<()> {
    let list = || cluster.shoal(MANAGER, &["backup", "ls", "--quiet"]);
    let before = list()?;
    eventually("a new automatic backup", || {
        let names = list()?;
        ensure!(names.lines().any(|name| !before.contains(name)), "found only {names}");
        Ok(())
    })?;
    cluster.shoal(MANAGER, &["backup", "create"])?;
    ensure_contains(&list()?, "-manual.backup")
}

fn tls_api(cluster: &Cluster<'_>) -> Result<()> {
    let file = cluster.lab.dir().join("role-cycle.dockercontext");
    // An earlier scenario in this lab may have left the file.
    let _ = std::fs::remove_file(&file);
    let (file, endpoint) = (file.display().to_string(), address(MANAGER));
    cluster
        .shoal(MANAGER, &["user", "add", "ci", "--role", "viewer", "--endpoint", &endpoint, "-o", &file])?;
    eventually("the user's request", || {
        let mut command = cluster.lab.host(WORKER).inside().command([binary("shoal")?]);
        ensure_contains(
            &sh::run_checked(command.args(["--context", &file, "whoami"]), DOCKER_TIMEOUT)?,
            "viewer",
        )
    })
}

fn peering(cluster: &Cluster<'_>) -> Result<()> {
    cluster.init(PEER)?;
    eventually("the peer's settings", || {
        cluster.shoal(PEER, &["swarm", "update", "--consul-api", "--datacenter", "west"])
    })?;
    cluster.shoal(MANAGER, &["swarm", "update", "--datacenter", "east"])?;
    let token = cluster.shoal(PEER, &["peer", "token", "east", "--export", "key:*:read"])?;
    cluster.shoal(MANAGER, &["peer", "add", "west", &token])?;
    eventually("connections in both directions", || {
        for host in [MANAGER, PEER] {
            let peers = cluster.api(host).get("/shoal/v1/peers")?;
            ensure!(peers[0]["State"] == "connected", "h{host}: {peers}");
        }
        Ok(())
    })
}

fn doctor(cluster: &Cluster<'_>) -> Result<()> {
    ensure_contains(&cluster.try_shoal(MANAGER, &["doctor"])?.stdout, "Checked 2 nodes")
}

fn history(cluster: &Cluster<'_>) -> Result<()> {
    eventually("the history of a new service", || {
        let known = cluster.api(MANAGER).get("/shoal/v1/history?service=web&points=1000")?;
        ensure!(known["Metrics"]["memory"][0].is_object(), "{known}");
        Ok(())
    })
}

fn full_disk(cluster: &Cluster<'_>) -> Result<()> {
    let worker = cluster.lab.host(WORKER);
    eventually("the rule", || {
        cluster.docker(MANAGER, &["node", "update", "--label-add", "shoal.heal.disk=95%", "h2"])
    })?;
    let filler = worker.node_data().join("filler").display().to_string();
    worker.inside().script(&format!("head -c 100M /dev/zero > {filler} || true"))?;
    eventually("the worker to be paused", || {
        ensure_contains(&cluster.node(MANAGER, WORKER)?.availability, "pause")
    })?;
    worker.inside().script(&format!("rm {filler}")).map(drop)
}
