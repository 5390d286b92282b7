//! What a worker costs that has 50 tasks and has done what workers do, beside what the engine grows by as a worker of its own swarm.
//!
//! `bench_worker` as root. Build what is shipped: `cargo build --profile dist -p shoal -p shoal-tests`.
//!
//! `bench_worker --node PROGRAM` lets another program be the worker, and measures nothing: `packaging/order-code` learns so which code a worker runs.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, bail};
use serde_json::json;
use shoal_tests::bench::{Row, Table};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{Lab, address};
use shoal_tests::{requirements, traffic};

const WORKER: usize = 4;
const TASKS: usize = 50;
const START_MAX: Duration = Duration::from_secs(300);
/// How long processor time is counted.
const WATCHED: Duration = Duration::from_secs(60);
const HERE: [&str; 2] = ["--constraint", "node.role==worker"];

fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let other = match &args[..] {
        [] => None,
        [flag, program] if flag == "--node" => Some(program),
        _ => bail!("bench_worker [--node PROGRAM]"),
    };
    if let Some(missing) = requirements::missing() {
        bail!("this needs {missing}");
    }
    let mut lab = Lab::up(WORKER)?;
    let Some(program) = other else { return measure(&mut lab) };
    lab.host_mut(WORKER).use_node(Some(program.into()));
    let mut cluster = Cluster::form(&mut lab, Peer::Shoal, 3, 1)?;
    idle_tasks(&cluster)?;
    work(&mut cluster)?;
    // Most workers did not join in their present life.
    cluster.lab.host_mut(WORKER).stop_node()?;
    cluster.restart(WORKER)?;
    sleep(WATCHED / 2);
    cluster.lab.host_mut(WORKER).stop_node().map(drop)
}

fn measure(lab: &mut Lab) -> Result<()> {
    let megabytes = |bytes: u64| Some(format!("{:.1} MB", bytes as f64 / 1e6));
    let mut idle = Row::new(&format!("resident memory with {TASKS} tasks and their history"), "≤ 15 MB");
    let mut busy = Row::new("the same after traffic, names, logs, a release and a lost leader", "≤ 15 MB");
    let mut time = Row::new(&format!("processor time with {TASKS} idle tasks, in all"), "");
    let mut more = Row::new("of that, more than without tasks: measuring them", "≤ 0.5 % of a core");

    let before = lab.host(WORKER).engine_memory()?;
    let cluster = Cluster::form(lab, Peer::Swarm, 3, 1)?;
    idle_tasks(&cluster)?;
    idle.swarm = megabytes(lab.host(WORKER).engine_memory()?.saturating_sub(before));
    idle.swarm = idle.swarm.map(|grown| format!("{grown}, with the engine's own for the containers"));
    lab.reset()?;

    let mut cluster = Cluster::form(lab, Peer::Shoal, 3, 1)?;
    let empty = cluster.lab.host(WORKER).node_processors(WATCHED)?;
    idle_tasks(&cluster)?;
    let full = cluster.lab.host(WORKER).node_processors(WATCHED)?;
    time.shoal = Some(format!("{:.2} % of a core", full * 100.0));
    more.shoal = Some(format!("{:.2} % of a core", (full - empty) * 100.0));
    idle.shoal = megabytes(cluster.lab.host(WORKER).node_memory()?);
    work(&mut cluster)?;
    busy.shoal = megabytes(cluster.lab.host(WORKER).node_memory()?);
    println!("{}", Table { rows: vec![idle, busy, time, more] }.markdown());
    Ok(())
}

fn idle_tasks(cluster: &Cluster<'_>) -> Result<()> {
    cluster.create(1, "idle", TASKS, &[&HERE[..], &["--limit-memory", "64m"]].concat())?;
    cluster.await_running("idle", TASKS, &[], START_MAX)?;
    sleep(Duration::from_secs(5));
    Ok(())
}

/// A day of a worker, in short. It has as many tasks afterwards.
fn work(cluster: &mut Cluster<'_>) -> Result<()> {
    let program = traffic::program()?;
    let docker = |line: &str| cluster.docker(1, &line.split(' ').collect::<Vec<_>>());
    let create = |name, flags: &str| {
        traffic::create(cluster, &program, "serve", (name, 2), &flags.split(' ').collect::<Vec<_>>())?;
        cluster.await_running(name, 2, &[], START_MAX)
    };
    docker(&format!("service scale --detach idle={}", TASKS - 2))?;
    docker("network create --driver overlay back")?;
    cluster.api(1).post("/secrets/create", &json!({"Name": "key", "Data": "a2V5"}))?;
    create("far", "--network back --publish 8081:80 --constraint node.role==manager")?;
    create(
        "near",
        "--network back --publish 8080:80 --constraint node.role==worker --secret key --env SLOT={{.Task.Slot}} \
         --health-cmd true --health-interval 2s --mount source=data,destination=/data",
    )?;
    for (host, port) in [(WORKER, 8080), (WORKER, 8081), (1, 8080)] {
        let at = format!("{}:{port}", address(host));
        traffic::await_answer(cluster, &program, 2, &at, START_MAX)?;
        for (path, flag) in [("", "each"), ("", "keep"), ("big/300000", "keep")] {
            let url = format!("http://{at}/{path}");
            cluster.lab.host(2).inside().run(&[
                &program,
                "load",
                &url,
                "clients=2",
                "pause=20",
                "seconds=2",
                flag,
            ])?;
        }
    }
    let near = cluster
        .lab
        .docker(WORKER, &["ps", "--quiet", "--no-trunc", "--latest", "--filter", "name=near"])?
        .stdout;
    docker(&format!("exec {} /traffic ask http://far:80/", near.trim()))?;
    docker("service logs near")?;
    cluster.lab.docker(WORKER, &["kill", near.trim()])?;
    docker("service update --quiet --force near")?;
    cluster.shoal(1, &["history", "--node", &format!("h{WORKER}")])?;
    cluster.docker(WORKER, &["info"])?;
    cluster.docker(WORKER, &["ps"])?;
    let metrics = format!("http://{}/metrics", cluster.lab.host(WORKER).metrics_address());
    cluster.lab.host(1).inside().run(&[&program, "ask", &metrics])?;
    docker("service rm far")?;
    let leader = cluster.leader(1)?;
    cluster.kill(leader)?;
    sleep(Duration::from_secs(5));
    cluster.restart(leader)?;
    sleep(Duration::from_secs(20));
    Ok(())
}
