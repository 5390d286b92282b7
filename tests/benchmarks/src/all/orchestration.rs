//! Deploys, updates and fails over 60 tasks in Shoal, Docker Swarm and Nomad.
//!
//! Three managers and one worker all run tasks. Times end with the engines' event for the last start.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::{Value, json};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::Lab;
use shoal_tests::starts::Starts;

use super::nomad::{Job, Nomad};
use crate::results::{Better, Results, SHOAL};

const MANAGERS: usize = 3;
const WORKER: usize = 4;
const SERVICE: &str = "bench";
const TASKS: usize = 60;
/// Number of tasks that are updated at once. All three systems default to one, with which Nomad
/// would need ten minutes.
const PARALLELISM: usize = 20;
const TIMEOUT: Duration = Duration::from_secs(300);
const SETTLE: Duration = Duration::from_secs(2);

pub(crate) fn run(runs: u8) -> Result<Results> {
    let (mut lab, mut results) = (Lab::up(WORKER)?, Results::default());
    for _ in 0..runs {
        for (name, peer) in [(SHOAL, Peer::Shoal), ("Swarm", Peer::Swarm)] {
            let cluster = Cluster::form(&mut lab, peer, MANAGERS, 1)?;
            let times =
                measure(cluster.lab, |revision| deploy(&cluster, revision), || await_service(&cluster))?;
            record(&mut results, name, times);
            lab.reset()?;
        }
        let nomad = Nomad::start(&lab, MANAGERS)?;
        let job = Job { name: SERVICE, count: TASKS, parallelism: PARALLELISM };
        let times = measure(&lab, |revision| nomad.deploy(&job, revision), || nomad.await_deployment(&job))?;
        record(&mut results, "Nomad", times);
        drop(nomad);
        lab.reset()?;
    }
    Ok(results)
}

fn record(results: &mut Results, system: &str, times: [Duration; 3]) {
    let metrics =
        ["Deploy 60 tasks (s)", "Update them, 20 at a time (s)", "Replace a lost worker's tasks (s)"];
    for (metric, time) in metrics.into_iter().zip(times) {
        results.record(metric, Better::Lower, system, time.as_secs_f64());
    }
}

fn measure(
    lab: &Lab,
    deploy: impl Fn(u32) -> Result<()>,
    await_stable: impl Fn() -> Result<()>,
) -> Result<[Duration; 3]> {
    let time = |hosts: usize, count, start: &dyn Fn() -> Result<()>| -> Result<Duration> {
        sleep(SETTLE);
        let (starts, started) = (Starts::listen(&lab.hosts()[..hosts], SERVICE)?, Instant::now());
        start()?;
        Ok(starts.await_count(count, TIMEOUT)? - started)
    };
    let deployed = time(WORKER, TASKS, &|| deploy(1))?;
    await_stable()?;
    let updated = time(WORKER, TASKS, &|| deploy(2))?;
    await_stable()?;
    let lost = lab.host(WORKER).engine().get("/containers/json")?.as_array().map_or(0, Vec::len);
    anyhow::ensure!(lost > 0, "the worker has no tasks");
    Ok([deployed, updated, time(MANAGERS, lost, &|| lab.cut(WORKER))?])
}

fn deploy(cluster: &Cluster<'_>, revision: u32) -> Result<()> {
    let container = json!({
        "Image": "bb:1",
        "Args": ["sleep", "1d"],
        "Env": [format!("REVISION={revision}")],
        "Init": true,
    });
    let spec = json!({
        "Name": SERVICE,
        "TaskTemplate": {"ContainerSpec": container},
        "Mode": {"Replicated": {"Replicas": TASKS}},
        "UpdateConfig": {"Parallelism": PARALLELISM},
    });
    let (api, path) = (cluster.api(1), format!("/services/{SERVICE}"));
    let version: Option<Value> = api.get(&path).ok().map(|service| service["Version"]["Index"].clone());
    let path = version.map_or_else(|| "/services/create".into(), |it| format!("{path}/update?version={it}"));
    api.post(&path, &spec).map(drop)
}

fn await_service(cluster: &Cluster<'_>) -> Result<()> {
    cluster.await_running(SERVICE, TASKS, &[], TIMEOUT)?;
    cluster.await_tasks(SERVICE, TASKS)
}
