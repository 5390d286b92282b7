//! Autoscaling, self-healing and metrics history.

use std::io::Read as _;
use std::net::TcpListener;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{Lab, address};
use shoal_tests::runner::Scenario;
use shoal_tests::wait;
use shoal_tests::web::{at, await_response, create, load, lost, request};

use super::mesh::port;
use super::{START_MAX, ensure_contains, eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("service_autoscales_with_load_and_honors_manual_scaling", scale_by_load),
    ours("keep_alive_load_spreads_to_new_tasks", keep_alive_rebalancing).long(),
    ours("task_leaking_memory_is_replaced_before_oom", replace_leak).light().with_controllers(),
    ours("first_request_scales_service_up_from_zero", wake_from_zero).light().long(),
    ours("rollout_with_high_error_rate_is_rolled_back", roll_back_errors).light().long(),
    ours("node_is_paused_while_its_disk_is_full", pause_on_full_disk).light().long(),
    ours("metrics_history_survives_node_loss", history_after_node_loss).with_controllers().long(),
];

/// The documented time between two samples of metrics.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(15);

const POLL: Duration = Duration::from_millis(100);
/// Timeout for a service's first metrics, which need two samples.
const METRICS_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for scaling to zero: 90 s without clients, plus time to stop the tasks.
const SCALE_TO_ZERO_TIMEOUT: Duration = Duration::from_secs(150);

fn scale_by_load(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    // The clients offer 40 requests per second, of which a quarter is enough for five tasks.
    let labels = ["--label", "shoal.scale=1..5", "--label", "shoal.scale.requests=2"];
    create(&cluster, "web", 1, &[&["--publish", "8080:80"], &labels[..]].concat())?;
    cluster.await_running("web", 1, &[], START_MAX)?;
    await_response(&cluster, 2, 1, 8080)?;
    wait::until("metrics of an idle service", METRICS_TIMEOUT, POLL, || {
        let history = cluster.shoal(1, &["history", "web"])?;
        wait::seen(history.contains("REQUESTS/S"), || history)
    })?;
    cluster.await_running("web", 1, &[], START_MAX)?;
    let asking = request(&cluster, 2, &at(1, 8080), &["clients=8", "period=200"])?;
    let took = cluster.await_running("web", 5, &[], START_MAX)?;
    eprintln!("five tasks running {took:?} after the load began");
    let web = cluster.api(1).get("/services/web")?;
    ensure_contains(&web["ScaleStatus"].to_string(), "requests are at")?;
    // A manual replica count overrides the autoscaler, regardless of load.
    cluster.docker(1, &["service", "scale", "--detach", "web=2"])?;
    cluster.await_running("web", 2, &[], START_MAX)?;
    std::thread::sleep(Duration::from_secs(8));
    let running: usize = cluster.running("web")?.values().sum();
    ensure!(running == 2, "the manual replica count was overridden: {running} tasks are running");
    let stats = asking.end()?;
    ensure!(lost(&stats) == 0, "requests were lost: {stats}");
    let beyond = cluster.try_shoal(1, &["service", "scale", "--detach", "web=9"])?;
    ensure_contains(&beyond.stderr, "so the service will run 5")?;
    Ok(())
}

/// Returns the history of the metric `metric` from manager `at`. `of` is a query such as `node=h1`.
fn history_values(cluster: &Cluster<'_>, at: usize, of: &str, metric: &str) -> Result<Vec<Value>> {
    let known = cluster.api(at).get(&format!("/shoal/v1/history?{of}&points=1000"))?;
    known["Metrics"][metric]
        .as_array()
        .cloned()
        .with_context(|| format!("the history for {of} has no {metric} metric: {known}"))
}

/// Waits until the latest value of a metric is above zero.
fn await_metric(cluster: &Cluster<'_>, of: &str, metric: &str) -> Result<()> {
    wait::until(&format!("{metric} of {of}"), METRICS_TIMEOUT, POLL, || {
        let newest = history_values(cluster, 1, of, metric)?.pop().unwrap_or_default();
        wait::seen(newest["Mean"].as_f64() > Some(0.0), || newest.to_string())
    })
    .map(drop)
}

fn keep_alive_rebalancing(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    let labels = ["--label", "shoal.scale=1..4", "--label", "shoal.scale.requests=10"];
    create(&cluster, "web", 1, &[&["--publish", "8080:80"], &labels[..]].concat())?;
    await_response(&cluster, 2, 1, 8080)?;
    // The clients offer 8 and then 128 requests per second, of which a third needs four tasks.
    let clients = |count, period| request(&cluster, 2, &at(1, 8080), &[count, "keep", period]);
    let few = clients("clients=4", "period=500")?;
    await_metric(&cluster, "node=h1", "requests")?;
    cluster.await_running("web", 1, &[], START_MAX)?;
    let (many, started) = (clients("clients=12", "period=100")?, Instant::now());
    wait::until("connections to reach the new tasks", START_MAX, POLL, || {
        let web = port(&cluster, 1, "web")?;
        wait::seen(web["MovedConnections"].as_u64() > Some(0), || web.to_string())
    })?;
    eprintln!("new tasks received traffic {:?} after the load grew", started.elapsed());
    // If the first sample covered only part of the load, the autoscaler adds the last task later,
    // based on the one-minute mean.
    cluster.await_running("web", 4, &[], METRICS_TIMEOUT * 3)?;
    eprintln!("four tasks running after {:?}", started.elapsed());
    for slot in 1..=4 {
        for metric in ["requests", "latency", "connections", "received", "sent"] {
            await_metric(&cluster, &format!("task=web.{slot}"), metric)?;
        }
    }
    for stats in [few.end()?, many.end()?] {
        ensure!(lost(&stats) == 0, "requests were lost: {stats}");
    }
    Ok(())
}

fn replace_leak(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    let create = "service create --init --detach --no-resolve-image --name db --limit-memory 60m --label shoal.heal.memory=50% bb:1 sh -c";
    // Uses half of the memory limit immediately and the rest within a minute.
    let leaks =
        "exec >/dev/shm/leak; head -c 28000000 /dev/zero; while sleep 1; do head -c 500000 /dev/zero; done";
    cluster.docker(1, &create.split(' ').chain([leaks]).collect::<Vec<_>>())?;
    wait::until("a task to be stopped after its replacement started", METRICS_TIMEOUT * 2, POLL, || {
        let tasks = cluster.tasks(1, "db")?;
        let mut states: Vec<_> = tasks.iter().filter_map(|task| task["Status"]["State"].as_str()).collect();
        states.sort_unstable();
        wait::seen(states == ["running", "shutdown"], || format!("{states:?}"))
    })?;
    ensure_contains(
        &cluster.shoal(1, &["history", "db"])?,
        "db.1 is being replaced: its memory is nearly full",
    )
}

fn wake_from_zero(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    let labels = ["--label", "shoal.scale=0..3", "--label", "shoal.scale.requests=1000"];
    create(&cluster, "web", 0, &[&["--publish", "8080:80"], &labels[..]].concat())?;
    let first = || -> Result<Duration> {
        let started = Instant::now();
        // Connect through the worker, which has to request the wake-up from the manager.
        let stats = load(&cluster, 1, &at(2, 8080), &["requests=1"])?;
        ensure!(lost(&stats) == 0, "requests were lost: {stats}");
        Ok(started.elapsed())
    };
    // The port opens as soon as the worker receives the service's route.
    cluster.lab.host(2).await_published(8080)?;
    eprintln!(
        "the first response arrived {:?} after the first request, including the program's startup",
        first()?
    );
    let web = cluster.api(1).get("/services/web")?;
    ensure_contains(&web["ScaleStatus"].to_string(), "a client is waiting")?;
    cluster.await_running("web", 0, &[], SCALE_TO_ZERO_TIMEOUT)?;
    first()?;
    // Without the `shoal.scale` label, connections fail immediately instead of waiting for a task.
    let off = ["--label-rm", "shoal.scale", "--label-rm", "shoal.scale.requests", "--replicas", "0"];
    cluster.docker(1, &[&["service", "update", "--detach"], &off[..], &["web"]].concat())?;
    cluster.await_running("web", 0, &[], START_MAX)?;
    eventually("a request to fail without being held", || {
        let stats = load(&cluster, 1, &at(2, 8080), &["requests=1"])?;
        wait::seen(lost(&stats) > 0 && stats["slowest_ms"].as_u64() < Some(2_000), || stats.to_string())
    })
}

fn roll_back_errors(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    let webhook_listener =
        cluster.lab.host(2).inside().in_network(|| Ok(TcpListener::bind("0.0.0.0:9000")?))?;
    let call = format!("shoal.heal.webhook=http://{}:9000/told", address(2));
    let labels = ["--label", "shoal.heal.errors=2x", "--label", &call];
    create(&cluster, "web", 2, &[&["--publish", "8080:80"], &labels[..]].concat())?;
    cluster.await_running("web", 2, &[], START_MAX)?;
    await_response(&cluster, 2, 1, 8080)?;
    let asking = request(&cluster, 2, &at(1, 8080), &["clients=2", "each", "pause=5"])?;
    let history = || cluster.shoal(1, &["history", "web", "--points", "1000", "--format", "json"]);
    wait::until("responses in the metrics history", METRICS_TIMEOUT * 2, POLL, || {
        let known: Value = serde_json::from_str(&history()?)?;
        // The rule needs 200 responses before the update, and ignores the last sample.
        let earlier = known["Metrics"]["responses"].as_array().into_iter().flatten().rev().skip(1);
        let rates: f64 = earlier.filter_map(|point| point["Mean"].as_f64()).sum();
        wait::seen(rates * SAMPLE_INTERVAL.as_secs_f64() > 200.0, || known.to_string())
    })?;
    cluster.docker(1, &["service", "update", "--detach", "--env-add", "STATUS=500 Oops", "web"])?;
    let started = Instant::now();
    wait::until("the update to be rolled back", METRICS_TIMEOUT * 3, POLL, || {
        let web = cluster.api(1).get("/services/web")?;
        let state = web["UpdateStatus"]["State"].as_str().unwrap_or_default();
        wait::seen(state == "rollback_completed", || web["UpdateStatus"].to_string())
    })?;
    eprintln!("the update was rolled back {:?} after it started", started.elapsed());
    ensure_contains(
        &cluster.api(1).get("/shoal/v1/overview")?["Problems"].to_string(),
        "the update was rolled back",
    )?;
    let history = history()?;
    ensure_contains(&history, "% of responses were errors")?;
    ensure_contains(&history, "Shoal, by shoal.heal.errors")?;
    let (mut message, mut text) = (webhook_listener.accept()?.0, [0; 4096]);
    let read = message.read(&mut text)?;
    ensure_contains(&String::from_utf8_lossy(&text[..read]), "POST /told HTTP/1.1")?;
    asking.end().map(drop)
}

fn pause_on_full_disk(lab: &mut Lab, peer: Peer) -> Result<()> {
    lab.host(2).limit_node_data(64 << 20)?;
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    cluster.docker(1, &["node", "update", "--label-add", "shoal.heal.disk=95%", "h2"])?;
    let data = cluster.lab.host(2).node_data().display().to_string();
    let is = |wanted: &str| {
        wait::until(&format!("h2 to become {wanted}"), METRICS_TIMEOUT, POLL, || {
            let availability = cluster.node(1, 2)?.availability;
            wait::seen(availability == wanted, || availability)
        })
    };
    cluster.lab.host(2).inside().script(&format!("head -c 100M /dev/zero > {data}/filler || true"))?;
    is("pause")?;
    ensure_contains(&cluster.shoal(1, &["top", "--once"])?, "accepts no new tasks: its disk is")?;
    ensure_contains(&cluster.shoal(1, &["history", "--node", "h2"])?, "accepts no new tasks: its disk is")?;
    cluster.lab.host(2).inside().script(&format!("rm {data}/filler"))?;
    is("active").map(drop)
}

fn history_after_node_loss(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::form(lab, peer, 3, 1)?;
    create(&cluster, "web", 2, &["--constraint", "node.hostname==h4"])?;
    cluster.await_running("web", 2, &[], START_MAX)?;
    // Returns the timestamps of the samples in the history served by host `at`.
    let times = |cluster: &Cluster<'_>, at: usize, of: &[&str]| -> Result<Vec<String>> {
        let known =
            cluster.shoal(at, &[&["history"], of, &["--points", "1000", "--format", "json"]].concat())?;
        let known: Value = serde_json::from_str(&known)?;
        let samples = known["Metrics"]["memory"].as_array().into_iter().flatten();
        Ok(samples.filter_map(|sample| sample["Time"].as_str().map(str::to_owned)).collect())
    };
    let (service, node) = (["web"], ["--node", "h4"]);
    // Managers get the first report at different times, so only one of them may have the first
    // sample.
    let before = wait::until("metrics of the service and its node", METRICS_TIMEOUT, POLL, || {
        let second = |of| times(&cluster, 2, of)?.into_iter().nth(1).context("there is no second sample");
        Ok((second(&service)?, second(&node)?))
    })?
    .0;
    let has = |cluster: &Cluster<'_>, at: usize, of: &[&str], time: &String| {
        let known = times(cluster, at, of)?;
        wait::seen(known.contains(time), || format!("got {known:?}, expected {time}"))
    };
    cluster.kill(4)?;
    cluster.kill(1)?;
    // Every manager stores the service history. A node's own history is available again once that
    // node is back up.
    wait::until("the service's history on another manager", START_MAX, POLL, || {
        has(&cluster, 3, &service, &before.0)
    })?;
    cluster.restart(4)?;
    wait::until("the history of the lost node", START_MAX, POLL, || has(&cluster, 3, &node, &before.1))?;
    // h4 was a worker when the samples were taken, so after its promotion it must get the service
    // history from other managers.
    cluster.docker(3, &["node", "promote", "h4"])?;
    wait::until("the service's history on a new manager", START_MAX, POLL, || {
        has(&cluster, 4, &service, &before.0)
    })
    .map(drop)
}
