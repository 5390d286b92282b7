//! Benchmarks the cluster endpoint against direct requests to the same engines: running a
//! container, and listing the containers of a large cluster.
//!
//! Containers run on real engines. For the list, each real node has a fake engine with 100
//! containers, because thousands of real ones do not fit on one machine.

mod fake_engine;

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use shoal_tests::cluster::{CALL_TIMEOUT, Cluster, Peer, Role};
use shoal_tests::http::Api;
use shoal_tests::lab::Lab;
use shoal_tests::stats::percentile;

const CONTAINERS_PER_NODE: usize = 100;
const LIST: &str = "/containers/json?all=1";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Number of samples per row.
    #[arg(long, default_value_t = 100)]
    runs: usize,
    /// Number of nodes whose containers are listed.
    #[arg(long, default_value_t = 30)]
    nodes: usize,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let Options { runs, nodes } = *options;
    ensure!((1..=200).contains(&nodes), "invalid --nodes {nodes}: expected 1 to 200");
    println!("| Request | Target | p50 (ms) | p99 (ms) |\n|---|---|---|---|");
    run_containers(runs)?;
    list_containers(runs, nodes)
}

/// Measures create and start on a worker, directly and through a manager that is not the leader.
fn run_containers(runs: usize) -> Result<()> {
    let mut lab = Lab::up(4)?;
    let cluster = Cluster::form(&mut lab, Peer::Shoal, 3, 1)?;
    let follower = cluster.lab.host(cluster.leader(1)? % 3 + 1);
    let apis = [cluster.lab.host(4).engine(), Api::new(&follower.cluster_socket(), CALL_TIMEOUT)];
    let request = json!({"Image": "busybox:latest", "Cmd": ["sleep", "1d"], "Env": ["constraint:node==h4"]});
    compare("Create and start", ["Engine", "Cluster endpoint"], runs, |target| {
        let (api, started) = (&apis[target], Instant::now());
        let created = api.post("/containers/create", &request)?;
        let id = created["Id"].as_str().context("the create response has no ID")?;
        api.post(&format!("/containers/{id}/start"), &Value::Null)?;
        let took = started.elapsed();
        api.delete(&format!("/containers/{id}?force=1"))?;
        Ok(took)
    })
}

fn list_containers(runs: usize, nodes: usize) -> Result<()> {
    let mut lab = Lab::up(nodes)?;
    let mut engines = Vec::new();
    for host in 1..=nodes {
        let socket = lab.host(host).dir().join("fake.sock");
        fake_engine::start(&socket, host)?;
        lab.kill_engine(host)?;
        lab.host_mut(host).start_node(&["--engine", &format!("unix://{}", socket.display())])?;
        engines.push(Api::new(&socket, CALL_TIMEOUT));
    }
    let cluster = Cluster::new(&mut lab, Peer::Shoal);
    cluster.init(1)?;
    (2..=nodes).try_for_each(|host| cluster.join(host, Role::Worker, 1).map(drop))?;
    cluster.await_ready(1, nodes)?;
    let endpoint = Api::new(&cluster.lab.host(1).cluster_socket(), CALL_TIMEOUT);
    let total = nodes * CONTAINERS_PER_NODE;
    for _ in 0..total {
        endpoint.post("/containers/create", &json!({"Image": "busybox:latest"}))?;
    }
    let listed: Vec<Value> = serde_json::from_value(endpoint.get(LIST)?)?;
    let live = listed.iter().filter(|container| container["Status"] == "Up 2 hours").count();
    ensure!(live == total, "expected {total} containers from the engines, got {live}");

    let targets = [engines, vec![endpoint]];
    let request = format!("List {total} containers on {nodes} nodes");
    compare(&request, ["Each fake engine in turn", "Cluster endpoint"], runs, |target| {
        let started = Instant::now();
        for api in &targets[target] {
            let response = api.call("GET", LIST, None)?;
            ensure!(response.status == 200, "failed to list containers: {}", response.text());
        }
        Ok(started.elapsed())
    })
}

/// Samples two targets alternately, so that both see the same load, and prints a row for each.
fn compare(
    request: &str,
    targets: [&str; 2],
    runs: usize,
    sample: impl Fn(usize) -> Result<Duration>,
) -> Result<()> {
    let mut times = [Vec::new(), Vec::new()];
    for run in 0..=runs {
        for (target, times) in times.iter_mut().enumerate() {
            let took = sample(target)?;
            // The first run opens connections and copies the image.
            times.extend((run > 0).then_some(took));
        }
    }
    for (target, times) in targets.iter().zip(&times) {
        let [p50, p99] = [50, 99].map(|it| percentile(times, it).unwrap_or_default().as_secs_f64() * 1000.0);
        println!("| {request} | {target} | {p50:.1} | {p99:.1} |");
    }
    Ok(())
}
