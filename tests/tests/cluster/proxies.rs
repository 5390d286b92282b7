//! Checks published ports while a node is unreachable. Rollouts do not wait for the unreachable
//! node, and other nodes send it no traffic. The node itself keeps routing to the tasks that it can
//! reach.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::Lab;
use shoal_tests::runner::Scenario;
use shoal_tests::wait;
use shoal_tests::web::{self, at, load, lost};

use super::mesh;
use super::networks::servers;
use super::{START_MAX, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("unreachable_proxy_does_not_block_rollout", changes_with_unreachable_proxy).long(),
    ours("isolated_node_is_removed_from_routes_but_serves_local_tasks", disconnected_node).long(),
];

/// Timeout for each change. Waiting for an unreachable node's connections would take the 60 s
/// `shoal.drain` timeout per task.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(45);

/// Makes a node unreachable (`true`) or reachable again, by freezing its process or cutting its
/// link.
type Silence = fn(&Cluster<'_>, usize, bool) -> Result<()>;
/// A change that must complete while a node is unreachable.
type Change<'a> = &'a dyn Fn() -> Result<()>;

fn frozen(cluster: &Cluster<'_>, host: usize, silent: bool) -> Result<()> {
    cluster.lab.host(host).freeze_node(silent)
}

fn cut(cluster: &Cluster<'_>, host: usize, silent: bool) -> Result<()> {
    if silent { cluster.lab.cut(host) } else { cluster.lab.heal(host) }
}

/// Opens connections through h5 to tasks on other hosts, makes h5 unreachable, then stops tasks.
fn changes_with_unreachable_proxy(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 3, 2)?;
    let flags = ["--publish", "8080:80", "--constraint", "node.hostname!=h5"];
    let time_scale = ["--update-delay", "0s", "--update-monitor", "500ms"];
    web::create(&cluster, "web", 4, &[&flags[..], &time_scale].concat())?;
    cluster.await_running("web", 4, &[], START_MAX)?;
    let update = |mark: &str| cluster.update(1, "web", &["--env-add", mark]);
    let steps: [(&str, Silence, Change<'_>); 4] = [
        ("an update, h5 frozen", frozen, &|| update("A=1")),
        ("an update, h5 isolated", cut, &|| update("A=2")),
        ("a scale-down, h5 frozen", frozen, &|| {
            cluster.docker(1, &["service", "scale", "--detach", "web=3"])?;
            cluster.await_running("web", 3, &[], CHANGE_TIMEOUT).map(drop)
        }),
        ("a node drain, h5 isolated", cut, &|| {
            let host = *cluster.running("web")?.keys().next().context("no task of web is running")?;
            cluster.docker(1, &["node", "update", "--availability", "drain", &format!("h{host}")])?;
            cluster.await_none_on("web", host, CHANGE_TIMEOUT)?;
            cluster.await_running("web", 3, &[host], CHANGE_TIMEOUT).map(drop)
        }),
    ];
    for (what, silence, change) in steps {
        web::await_response(&cluster, 1, 5, 8080)?;
        web::await_response(&cluster, 1, 4, 8080)?;
        // Open keep-alive and in-flight connections through h5. Once h5 is unreachable, the tasks
        // receive no FIN or RST for them.
        let kept = web::request(&cluster, 1, &at(5, 8080), &["clients=8", "keep", "pause=50"])?;
        let slow = format!("{}slow/10000", at(5, 8080));
        let slow = web::request(&cluster, 1, &slow, &["clients=8"])?;
        let other = web::request(&cluster, 1, &at(4, 8080), &["clients=4", "keep", "pause=20"])?;
        thread::sleep(Duration::from_secs(1));
        silence(&cluster, 5, true)?;
        let started = Instant::now();
        let changed = change();
        let took = started.elapsed();
        silence(&cluster, 5, false)?;
        changed.with_context(|| what.to_owned())?;
        println!("{what}: {took:?}");
        let stats = other.end()?;
        ensure!(lost(&stats) == 0, "{what} lost requests through h4: {stats}");
        cluster.await_ready(1, 5)?;
        // Do not wait for these clients. Their resets were lost during the outage, so they would
        // block on read.
        drop((kept, slow));
    }
    Ok(())
}

/// Returns the number of backends in a host's proxy.
fn backends(cluster: &Cluster<'_>, host: usize) -> Result<u64> {
    let found = mesh::port(cluster, host, "web")?;
    found["Backends"].as_u64().with_context(|| format!("web has no port on h{host}: {found}"))
}

/// Waits until the proxies of `hosts` have `count` backends. Returns the time that the slowest
/// took.
fn await_backends(cluster: &Cluster<'_>, hosts: &[usize], count: u64, limit: Duration) -> Result<Duration> {
    let one = |host: usize| {
        let what = format!("{count} backends for the published port on h{host}");
        let ((), took) = wait::until(&what, limit, Duration::from_millis(5), || {
            let seen = backends(cluster, host)?;
            wait::seen(seen == count, || seen.to_string())
        })?;
        Ok(took)
    };
    thread::scope(|scope| {
        let looks: Vec<_> = hosts.iter().map(|&host| scope.spawn(move || one(host))).collect();
        let took =
            looks.into_iter().map(|observer| observer.join().map_err(|_| anyhow!("a watcher panicked"))?);
        took.collect::<Result<Vec<_>>>().map(|all| all.into_iter().max().unwrap_or_default())
    })
}

/// Runs one task per host and repeatedly disconnects h5.
fn disconnected_node(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 3, 2)?;
    // The lost task cannot be replaced, so each proxy has one backend fewer until h5 returns.
    web::create(&cluster, "web", 5, &["--publish", "8080:80", "--replicas-max-per-node", "1"])?;
    for _ in 0..2 {
        cluster.await_running("web", 5, &[], START_MAX)?;
        await_backends(&cluster, &[1, 2, 3, 4, 5], 5, START_MAX)?;
        web::await_response(&cluster, 5, 5, 8080)?;
        cluster.lab.cut(5)?;
        let took = await_backends(&cluster, &[1, 2, 3, 4], 4, START_MAX)?;
        println!("the lost host's task was removed from the last proxy after {took:?}");
        // h5 can only reach its own task.
        let own = load(&cluster, 5, "http://127.0.0.1:8080/", &["requests=40", "clients=4", "each"])?;
        println!("isolated h5 has {} backends: {own}", backends(&cluster, 5)?);
        ensure!(lost(&own) == 0 && servers(&own) == 1, "isolated h5 does not route to its local task: {own}");
        let others = load(&cluster, 4, &at(4, 8080), &["requests=40", "clients=4", "each"])?;
        ensure!(
            lost(&others) == 0 && servers(&others) == 4,
            "h4 does not route to the remaining tasks: {others}"
        );
        cluster.lab.heal(5)?;
        cluster.await_ready(1, 5)?;
    }
    Ok(())
}
