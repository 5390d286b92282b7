//! Requests during rollouts, scaling, renewals, restarts and upgrades.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use anyhow::{Context as _, Result, anyhow, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::ingress::{self, Response, await_ok, create_python, curl, h2load, shoal};
use shoal_tests::lab::{self, Host, Lab};
use shoal_tests::{traffic, wait};

use super::CLIENT;
use crate::eventually;

const URL: &str = "https://app.localhost/";
const PUBLISH: [&str; 2] = ["--publish", "app.localhost:80/https"];

fn get(cluster: &Cluster<'_>, url: &str) -> Result<Response> {
    curl(cluster.lab.host(CLIENT), 1, url, &["--insecure"])
}

/// Returns the values of a field in the responses to several requests.
fn values(cluster: &Cluster<'_>, url: &str, field: &str) -> Result<BTreeSet<String>> {
    (0..12).map(|_| Ok(get(cluster, url)?.json()?[field].as_str().unwrap_or_default().to_owned())).collect()
}

fn await_versions(cluster: &Cluster<'_>, url: &str, expected: &[&str]) -> Result<()> {
    eventually(&format!("the versions {expected:?} at {url}"), || {
        let seen = values(cluster, url, "version")?;
        wait::seen(seen.iter().eq(expected), || format!("{seen:?}"))
    })
}

pub(super) fn mesh_features(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    shoal(&cluster, "ingress enable")?;
    let flags = ["--replicas=2", "--env=VERSION=1", "--label=shoal.route.preview=next.localhost"];
    create_python(&cluster, "http", "app", &[&PUBLISH[..], &flags].concat())?;
    eventually("both tasks", || wait::seen(values(&cluster, URL, "task")?.len() == 2, String::new))?;

    shoal(
        &cluster,
        "service update --detach --label-add shoal.update.strategy=blue-green --env-add VERSION=2 app",
    )?;
    await_versions(&cluster, "https://next.localhost/", &["2"])?;
    await_versions(&cluster, URL, &["1"])?;
    eventually("the promotion", || shoal(&cluster, "service promote app"))?;
    await_versions(&cluster, URL, &["2"])?;

    let canary = "--label-rm shoal.update.strategy --label-add shoal.update.canary=1";
    shoal(&cluster, &format!("service update --detach {canary} --env-add VERSION=3 app"))?;
    await_versions(&cluster, URL, &["2", "3"])?;

    let scaled = [
        "--publish=idle.localhost:80/https",
        "--replicas=0",
        "--label=shoal.scale=0..3",
        "--label=shoal.scale.requests=1",
    ];
    create_python(&cluster, "http", "idle", &scaled)?;
    let woken = eventually("the route", || {
        Some(get(&cluster, "https://idle.localhost/")?).filter(|it| it.status != 404).context("unknown host")
    })?;
    ensure!(woken.status == 200, "the first request was not held: {woken:?}");
    eventually("more tasks for the requests", || {
        values(&cluster, "https://idle.localhost/", "task")
            .and_then(|it| wait::seen(it.len() > 1, String::new))
    })
}

/// Restarts the daemon from another file, and waits until a new proxy has started.
fn upgrade(host: &mut Host, program: Option<PathBuf>) -> Result<()> {
    let before = host.proxies()?;
    host.use_node(program);
    host.restart_node()?;

    eventually("a new proxy", || {
        let all = host.proxies()?;
        wait::seen(all.iter().any(|pid| !before.contains(pid)), || format!("{all:?}"))
    })
}

pub(super) fn million_requests(lab: &mut Lab, peer: Peer) -> Result<()> {
    const REQUESTS: u64 = 1_000_000;
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    shoal(&cluster, "ingress enable")?;
    let flags = [&PUBLISH[..], &["--replicas=4", "--update-parallelism=2"]].concat();
    ingress::create(&cluster, "app", &flags, &traffic::program()?, &["serve", "80"])?;
    await_ok(cluster.lab.host(CLIENT), 1, URL, &["--insecure"])?;

    let (original, copy) = (lab::binary("node")?, cluster.lab.dir().join("upgraded-node"));
    cluster.lab.host(1).inside().script(&format!("cp {} {}", original.display(), copy.display()))?;

    let (done, failed, mut rounds) = (&AtomicU64::new(0), &AtomicU64::new(0), 0);
    let client = cluster.lab.host(CLIENT).inside().pid();
    // The load lasts until the end of a round, so that no upgrade happens without it.
    let is_changing = &AtomicBool::new(true);
    let send = |flags: &'static str| {
        while is_changing.load(Ordering::Relaxed) {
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
                for host in [1, 2] {
                    upgrade(cluster.lab.host_mut(host), (rounds % 2 == 1).then(|| copy.clone()))?;
                    cluster.await_ready(1, 2)?;
                }
                cluster.lab.host_mut(rounds % 2 + 1).restart_node()?;
                cluster.await_ready(1, 2)?;
            }
            anyhow::Ok(())
        };
        let changed = change();
        is_changing.store(false, Ordering::Relaxed);
        changed?;
        clients
            .into_iter()
            .try_for_each(|client| client.join().map_err(|_| anyhow!("a client has panicked"))?)
    })?;
    println!("{failed:?} of {done:?} requests failed in {rounds} updates, renewals, upgrades and restarts");
    ensure!(failed.load(Ordering::Relaxed) == 0, "{failed:?} requests failed");
    Ok(())
}
