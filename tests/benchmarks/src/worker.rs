//! Measures the memory and CPU use of a worker with 50 tasks, idle and after a typical workload.
//! The measurements include the daemon and its proxy. For comparison, also measures how much
//! dockerd's memory grows as a Swarm worker.

use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;
use serde_json::json;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::Lab;
use shoal_tests::{traffic, web};

use crate::table::{Row, Table};

const WORKER: usize = 4;
const TASKS: usize = 50;
const START_MAX: Duration = Duration::from_secs(300);
/// Duration of the CPU usage measurement.
const WATCHED: Duration = Duration::from_secs(60);
const HERE: [&str; 2] = ["--constraint", "node.role==worker"];

pub(crate) fn run() -> Result<()> {
    measure(&mut Lab::up(WORKER)?)
}

fn measure(lab: &mut Lab) -> Result<()> {
    let megabytes = |bytes: u64| Some(format!("{:.1} MB", bytes as f64 / 1e6));
    let after = "after traffic, DNS queries, logs, an update and a leader failure";
    let mut idle_private = Row::new(&format!("private memory with {TASKS} tasks"), "≤ 15 MB");
    let mut busy_private = Row::new(&format!("private memory {after}"), "≤ 15 MB");
    let mut attached = Row::new("private memory after that, with the tasks in an overlay network", "≤ 15 MB");
    let mut idle = Row::new(&format!("resident memory with {TASKS} tasks"), "");
    let mut busy = Row::new(&format!("resident memory {after}"), "");
    let mut time = Row::new(&format!("total CPU usage with {TASKS} idle tasks"), "");
    let mut more = Row::new("CPU usage for collecting task metrics", "≤ 0.5 % of a core");

    let before = lab.host(WORKER).engine_memory()?;
    let cluster = Cluster::form(lab, Peer::Swarm, 3, 1)?;
    idle_tasks(&cluster)?;
    idle.swarm = megabytes(lab.host(WORKER).engine_memory()?.saturating_sub(before));
    idle.swarm = idle.swarm.map(|grown| format!("{grown}, including the engine's cost for the containers"));
    lab.reset()?;

    let mut cluster = Cluster::form(lab, Peer::Shoal, 3, 1)?;
    let empty = cluster.lab.host(WORKER).node_cpu_usage(WATCHED)?;
    idle_tasks(&cluster)?;
    let full = cluster.lab.host(WORKER).node_cpu_usage(WATCHED)?;
    time.shoal = Some(format!("{:.2} % of a core", full * 100.0));
    more.shoal = Some(format!("{:.2} % of a core", (full - empty) * 100.0));
    idle.shoal = megabytes(cluster.lab.host(WORKER).node_memory()?);
    idle_private.shoal = megabytes(cluster.lab.host(WORKER).node_private_memory()?);
    work(&mut cluster)?;
    busy_private.shoal = megabytes(cluster.lab.host(WORKER).node_private_memory()?);
    busy.shoal = megabytes(cluster.lab.host(WORKER).node_memory()?);
    attach_tasks(&cluster)?;
    attached.shoal = megabytes(cluster.lab.host(WORKER).node_private_memory()?);
    println!(
        "{}",
        Table { rows: vec![idle_private, busy_private, attached, idle, busy, time, more] }.markdown()
    );
    Ok(())
}

fn idle_tasks(cluster: &Cluster<'_>) -> Result<()> {
    cluster.create(1, "idle", TASKS, &[&HERE[..], &["--limit-memory", "64m"]].concat())?;
    cluster.await_running("idle", TASKS, &[], START_MAX)?;
    sleep(Duration::from_secs(5));
    Ok(())
}

/// Replaces the idle tasks with tasks in an overlay network, in each of which the proxy serves DNS.
fn attach_tasks(cluster: &Cluster<'_>) -> Result<()> {
    cluster.docker(1, &["service", "rm", "idle"])?;
    cluster.await_running("idle", 0, &[], START_MAX)?;
    cluster.create(1, "attached", TASKS - 2, &[&HERE[..], &["--network", "back"]].concat())?;
    cluster.await_running("attached", TASKS - 2, &[], START_MAX)?;
    sleep(Duration::from_secs(20));
    Ok(())
}

/// Runs a short version of a worker's typical daily activity: traffic, logs, an update and a leader
/// failure. The worker's task count is the same afterwards.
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
        web::await_response(cluster, 2, host, port)?;
        for (path, flag) in [("", "each"), ("", "keep"), ("big/300000", "keep")] {
            let url = format!("{}{path}", web::at(host, port));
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
