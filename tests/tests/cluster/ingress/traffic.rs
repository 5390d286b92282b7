//! Requests during rollouts, scaling, changes of the routes, restarts and attacks.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::ingress::{self, PYTHON, Response, SCRIPT, await_ok, create_python, curl, h2load, shoal};
use shoal_tests::lab::{self, Lab, Process};
use shoal_tests::wait;

use super::CLIENT;
use crate::mesh::TRAFFIC;
use crate::{ensure_contains, eventually};

const URL: &str = "https://app.localhost/";
const PUBLISH: [&str; 2] = ["--publish", "app.localhost:80/https"];

fn get(cluster: &Cluster<'_>, url: &str, flags: &[&str]) -> Result<Response> {
    curl(cluster.lab.host(CLIENT), 1, url, &[&["--insecure"], flags].concat())
}

/// Returns the values of a field in the responses to several requests.
fn values(cluster: &Cluster<'_>, url: &str, flags: &[&str], field: &str) -> Result<BTreeSet<String>> {
    (0..12)
        .map(|_| Ok(get(cluster, url, flags)?.json()?[field].as_str().unwrap_or_default().to_owned()))
        .collect()
}

fn await_versions(cluster: &Cluster<'_>, url: &str, expected: &[&str]) -> Result<()> {
    eventually(&format!("the versions {expected:?} at {url}"), || {
        let seen = values(cluster, url, &[], "version")?;
        wait::seen(seen.iter().eq(expected), || format!("{seen:?}"))
    })
}

pub(super) fn mesh_features(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    shoal(&cluster, "ingress enable")?;
    let flags = [
        "--replicas=2",
        "--env=VERSION=1",
        "--label=shoal.route.sticky=true",
        "--label=shoal.route.preview=next.localhost",
    ];
    create_python(&cluster, "http", "app", &[&PUBLISH[..], &flags].concat())?;
    eventually("both tasks", || wait::seen(values(&cluster, URL, &[], "task")?.len() == 2, String::new))?;
    let first = get(&cluster, URL, &[])?;
    let cookie =
        first.header("set-cookie").and_then(|it| it.split(';').next()).context("expected a cookie")?;
    let tasks = values(&cluster, URL, &["--cookie", cookie], "task")?;
    ensure!(
        tasks.iter().eq([first.json()?["task"].as_str().unwrap_or_default()]),
        "a session has reached {tasks:?}"
    );

    shoal(
        &cluster,
        "service update --detach --label-add shoal.update.strategy=blue-green --env-add VERSION=2 app",
    )?;
    await_versions(&cluster, "https://next.localhost/", &["2"])?;
    await_versions(&cluster, URL, &["1"])?;
    eventually("the promotion", || shoal(&cluster, "service promote app"))?;
    await_versions(&cluster, URL, &["2"])?;
    ensure!(
        get(&cluster, URL, &["--cookie", cookie])?.json()?["version"] == "2",
        "a session has kept the old version"
    );

    let canary = "--label-rm shoal.update.strategy --label-add shoal.update.canary=1";
    shoal(&cluster, &format!("service update --detach {canary} --env-add VERSION=3 app"))?;
    await_versions(&cluster, URL, &["2", "3"])?;

    let scaled = [
        "--publish=idle.localhost:80/https",
        "--replicas=0",
        "--label=shoal.scale=0..3",
        "--label=shoal.scale.requests=2",
    ];
    create_python(&cluster, "http", "idle", &scaled)?;
    let woken = eventually("the route", || {
        Some(get(&cluster, "https://idle.localhost/", &[])?)
            .filter(|it| it.status != 404)
            .context("unknown host")
    })?;
    ensure!(woken.status == 200, "the first request was not held: {woken:?}");
    eventually("more tasks for the requests", || {
        values(&cluster, "https://idle.localhost/", &[], "task")
            .and_then(|it| wait::seen(it.len() > 1, String::new))
    })
}

pub(super) fn long_connections(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    let (client, address) = (cluster.lab.host(CLIENT), lab::address(1));
    shoal(&cluster, "ingress enable")?;
    create_python(&cluster, "http", "app", &[&PUBLISH[..], &["--constraint=node.role==worker"]].concat())?;
    await_ok(client, 1, URL, &["--insecure"])?;
    let end = client.dir().join("end-of-socket");
    let until = format!("UNTIL={}", end.display());
    let socket = Process::start(
        client,
        "socket",
        &["env", &until, PYTHON, SCRIPT, "websocket", &address, "app.localhost"],
    )?;
    let upload =
        Process::start(client, "upload", &[PYTHON, SCRIPT, "upload", &address, "app.localhost", "300"])?;
    eventually("the WebSocket", || ensure_contains(&socket.output(), "open"))?;
    for number in 0..100 {
        shoal(
            &cluster,
            &format!(
                "service update --detach --label-add shoal.route=app.localhost:80,{number}.localhost:80 app"
            ),
        )?;
    }
    await_ok(client, 1, "https://99.localhost/", &["--insecure"])?;
    std::thread::scope(|scope| {
        let command = [PYTHON, SCRIPT, "attack", &address, "app.localhost"];
        let attacker = cluster.lab.host(4);
        let attack = scope.spawn(move || ingress::run(attacker, &command, Duration::from_secs(180)));
        while !attack.is_finished() {
            ensure!(get(&cluster, URL, &[])?.status == 200, "a request has failed during the attack");
        }
        attack.join().map_err(|_| anyhow!("the attack has panicked"))?
    })?;
    let has_ended = || Some(upload.output()).filter(|output| !output.is_empty()).context("in progress");
    ensure_contains(
        &wait::until("the upload", Duration::from_secs(400), Duration::from_secs(1), has_ended)?.0,
        "complete",
    )?;
    std::fs::write(&end, "")?;
    eventually("the end of the WebSocket", || ensure_contains(&socket.output(), "complete"))?;
    Ok(std::fs::remove_file(end)?)
}

pub(super) fn million_requests(lab: &mut Lab, peer: Peer) -> Result<()> {
    const REQUESTS: u64 = 1_000_000;
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    shoal(&cluster, "ingress enable")?;
    let flags = [&PUBLISH[..], &["--replicas=4", "--update-parallelism=2"]].concat();
    ingress::create(&cluster, "app", &flags, TRAFFIC, &["serve", "80"])?;
    await_ok(cluster.lab.host(CLIENT), 1, URL, &["--insecure"])?;
    let (done, failed, mut rounds) = (&AtomicU64::new(0), &AtomicU64::new(0), 0);
    let client = cluster.lab.host(CLIENT).inside().pid();
    let send = |flags: &'static str| {
        while done.load(Ordering::Relaxed) < REQUESTS {
            let load = h2load(client, &format!("{}:443", lab::address(1)), URL, flags);
            let load = load.inspect_err(|_| done.store(REQUESTS, Ordering::Relaxed))?;
            done.fetch_add(load.succeeded + load.failed, Ordering::Relaxed);
            failed.fetch_add(load.failed, Ordering::Relaxed);
            println!("h2load {flags}: {load:?}");
        }
        anyhow::Ok(())
    };
    std::thread::scope(|scope| {
        let clients =
            ["-n 20000 -c 8 --h1", "-n 20000 -c 2 -m 8"].map(|flags| scope.spawn(move || send(flags)));
        let mut change = || {
            while done.load(Ordering::Relaxed) < REQUESTS {
                cluster.update(1, "app", &["--force"])?;
                shoal(&cluster, "certificate renew app.localhost")?;
                rounds += 1;
                cluster.lab.host_mut(rounds % 2 + 1).restart_node()?;
                cluster.await_ready(1, 2)?;
            }
            anyhow::Ok(())
        };
        change().inspect_err(|_| done.store(REQUESTS, Ordering::Relaxed))?;
        clients
            .into_iter()
            .try_for_each(|client| client.join().map_err(|_| anyhow!("a client has panicked"))?)
    })?;
    println!("{failed:?} of {done:?} requests failed in {rounds} updates, renewals and daemon restarts");
    ensure!(failed.load(Ordering::Relaxed) == 0, "{failed:?} requests failed");
    Ok(())
}
