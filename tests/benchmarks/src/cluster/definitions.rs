//! Benchmark definitions. Shoal and Swarm are measured by the same code.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::{Value, json};

use super::{failures, networks, tools};
use crate::table::{Row, ratio, spread};
use shoal_tests::cluster::{Cluster, POLL, Peer, Role};
use shoal_tests::lab::{Lab, binary};
use shoal_tests::measure::{self, Failover};
use shoal_tests::starts::Starts;
use shoal_tests::wait;

/// Timeout for each wait in a benchmark. It is sized for Swarm, the slower of the two systems.
pub(super) const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// Delay that lets a cluster settle between runs.
pub(super) const SETTLE: Duration = Duration::from_secs(2);
pub(super) const SERVICE: &str = "bench";
/// Number of failover runs between measurements of the baseline (containers started directly on the
/// engines). The baseline is repeated because the machine's speed varies over time.
const CUTS_BETWEEN_BARE: usize = 5;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Settings {
    /// Number of runs per measurement.
    pub(crate) runs: usize,
    /// Whether to measure Shoal.
    pub(crate) shoal: bool,
    /// Whether to measure Docker Swarm.
    pub(crate) swarm: bool,
}

impl Settings {
    pub(super) fn peers(self) -> impl Iterator<Item = Peer> {
        [(self.shoal, Peer::Shoal), (self.swarm, Peer::Swarm)]
            .into_iter()
            .filter(|(on, _)| *on)
            .map(|(_, peer)| peer)
    }
}

/// A named benchmark that produces one or more result rows.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Metric {
    /// Name used with `--only`.
    pub(crate) name: &'static str,
    pub(crate) take: fn(&mut Lab, Settings) -> Result<Vec<Row>>,
}

/// The measurements that `--only failures` selects.
pub(crate) const FAILURES: [&str; 5] = ["reroute", "worker-cut", "leader-cut", "engine", "engine-busy"];

pub(crate) const BENCHMARKS: [Metric; 15] = [
    Metric { name: "create", take: create },
    Metric { name: "fairness", take: fairness },
    Metric { name: "network", take: networks::start },
    Metric { name: "reroute", take: failures::reroute },
    Metric { name: "worker-cut", take: worker_cut },
    Metric { name: "leader-cut", take: leader_cut },
    Metric { name: "engine", take: failures::engine },
    Metric { name: "engine-busy", take: failures::engine_busy },
    Metric { name: "join", take: join },
    Metric { name: "memory", take: memory },
    Metric { name: "stack", take: tools::stack },
    Metric { name: "lists", take: tools::lists },
    Metric { name: "exec", take: tools::exec },
    Metric { name: "logs", take: tools::logs },
    Metric { name: "events", take: tools::events },
];

/// Runs a timing measurement for each selected orchestrator and returns its result row.
pub(super) fn times(
    lab: &mut Lab,
    settings: Settings,
    metric: &str,
    target: &str,
    mut take: impl FnMut(&mut Lab, Peer) -> Result<Vec<Duration>>,
) -> Result<Row> {
    let mut row = Row::new(metric, target);
    for peer in settings.peers() {
        let taken = take(lab, peer).with_context(|| format!("failed to measure {metric:?} on {peer:?}"))?;
        eprintln!("{metric}, {peer:?}: {}", spread(&taken));
        *row.of(peer) = Some(spread(&taken));
        lab.reset()?;
    }
    Ok(row)
}

/// Returns the spec of the benchmark service, whose tasks only sleep.
pub(super) fn spec(replicas: usize, constraint: Option<&str>) -> Value {
    let constraints: Vec<_> = constraint.into_iter().collect();
    json!({
        "Name": SERVICE,
        "TaskTemplate": {
            "ContainerSpec": {
                "Image": "busybox:latest",
                "Args": ["sleep", "1d"],
                "StopGracePeriod": 1_000_000_000_u64,
            },
            "Placement": {"Constraints": constraints},
        },
        "Mode": {"Replicated": {"Replicas": replicas}},
    })
}

/// Number of tasks and of engines for [`create`] and [`fairness`].
const BATCH: (usize, usize) = (60, 3);

/// The times until the first and the last container of a batch have started.
type Started = [Duration; 2];

/// Measures the time from service creation to running tasks. Each round measures plain Docker
/// engines, Shoal and Swarm in turn, so that a temporary slowdown affects all of them.
fn create(lab: &mut Lab, settings: Settings) -> Result<Vec<Row>> {
    let mut bare = Vec::new();
    let mut taken: Vec<_> = settings.peers().map(|peer| (peer, Vec::new())).collect();
    for _ in 0..settings.runs {
        bare.push(start_bare(lab, BATCH.0, &[1, 2, 3])?);
        lab.reset()?;
        for (peer, taken) in &mut taken {
            taken.push(
                create_once(lab, *peer).with_context(|| format!("failed to create tasks on {peer:?}"))?,
            );
            lab.reset()?;
        }
    }
    eprintln!("first and last task: bare engines {bare:?}, {taken:?}");
    let row = |at: usize, metric: &str, target: &str| {
        let column = |runs: &[Started]| runs.iter().map(|run| run[at]).collect::<Vec<_>>();
        let mut row = Row::new(metric, target);
        row.bare = Some(spread(&column(&bare)));
        for (peer, runs) in &taken {
            let times = column(runs);
            let beside = |name: &str, others: &[Started]| {
                ratio(&times, &column(others))
                    .map_or_else(String::new, |ratio| format!(", {ratio:.2} × {name}"))
            };
            let mut text = spread(&times) + &beside("bare", &bare);
            if let (Peer::Shoal, Some((_, swarm))) =
                (peer, taken.iter().find(|(peer, _)| *peer == Peer::Swarm))
            {
                text += &beside("Swarm", swarm);
            }
            *row.of(*peer) = Some(text);
        }
        row
    };
    Ok(vec![
        row(1, "create → 60 tasks running on 3 engines", "≤ 1.05 × bare engines, < Swarm"),
        row(0, "of which: the first task", "≤ 0.5 s"),
    ])
}

fn create_once(lab: &mut Lab, peer: Peer) -> Result<Started> {
    let (tasks, engines) = BATCH;
    let cluster = Cluster::form(lab, peer, engines, 0)?;
    thread::sleep(SETTLE);
    let starts = Starts::listen(cluster.lab.hosts(), SERVICE)?;
    let started = Instant::now();
    cluster.api(1).post("/services/create", &spec(tasks, None))?;
    let took = first_and_last(&starts, tasks, started)?;
    cluster.await_running(SERVICE, tasks, &[], WAIT_TIMEOUT)?;
    Ok(took)
}

fn first_and_last(starts: &Starts, tasks: usize, since: Instant) -> Result<Started> {
    let (first, last) = (starts.await_count(1, WAIT_TIMEOUT)?, starts.await_count(tasks - 1, WAIT_TIMEOUT)?);
    Ok([first, last].map(|at| at.duration_since(since)))
}

/// Measures how long a service with one task takes to start while a large one is starting. Each round
/// measures Shoal and Swarm in turn.
fn fairness(lab: &mut Lab, settings: Settings) -> Result<Vec<Row>> {
    const SMALL: &str = "small";
    let (tasks, engines) = BATCH;
    let mut taken: Vec<_> = settings.peers().map(|peer| (peer, Vec::new(), Vec::new())).collect();
    for _ in 0..settings.runs {
        for (peer, small, large) in &mut taken {
            let cluster = Cluster::form(lab, *peer, engines, 0)?;
            thread::sleep(SETTLE);
            let listen = |service| Starts::listen(cluster.lab.hosts(), service);
            let (small_starts, large_starts) = (listen(SMALL)?, listen(SERVICE)?);
            cluster.api(1).post("/services/create", &spec(tasks, None))?;
            // Wait until the large service has filled the queues.
            large_starts.await_count(engines, WAIT_TIMEOUT)?;
            let (mut one, started) = (spec(1, None), Instant::now());
            one["Name"] = json!(SMALL);
            cluster.api(1).post("/services/create", &one)?;
            small.push(small_starts.await_count(1, WAIT_TIMEOUT)?.duration_since(started));
            large.push(large_starts.await_count(tasks - engines, WAIT_TIMEOUT)?.duration_since(started));
            lab.reset()?;
        }
    }
    let mut row = Row::new("create 1 task while 60 are starting → running", "before the 60 tasks");
    for (peer, small, large) in &taken {
        *row.of(*peer) = Some(format!("{}; the 60 tasks: {}", spread(small), spread(large)));
    }
    Ok(vec![row])
}

/// Measures starting `tasks` containers directly on the engines, with one client thread per
/// container.
fn start_bare(lab: &Lab, tasks: usize, engines: &[usize]) -> Result<Started> {
    thread::sleep(SETTLE);
    let starts = Starts::listen(engines.iter().map(|&engine| lab.host(engine)), SERVICE)?;
    let started = Instant::now();
    thread::scope(|scope| {
        let starts: Vec<_> = (0..tasks)
            .map(|task| {
                let api = lab.host(engines[task % engines.len()]).engine();
                scope.spawn(move || -> Result<()> {
                    let name = format!("{SERVICE}.{task}");
                    let labels = json!({
                        "com.docker.swarm.service.name": SERVICE,
                        "com.docker.swarm.task.name": name,
                        "com.docker.swarm.task.id": task.to_string(),
                    });
                    let body = json!({"Image": "busybox:latest", "Cmd": ["sleep", "1d"], "Labels": labels});
                    let made = api.post("/containers/create", &body)?;
                    let id =
                        made["Id"].as_str().context("the container create response has no ID")?.to_owned();
                    api.post(&format!("/containers/{id}/start"), &Value::Null).map(drop)
                })
            })
            .collect();
        starts.into_iter().try_for_each(|start| {
            start.join().map_err(|_| anyhow!("a thread that starts a container panicked"))?
        })
    })?;
    // Use the engines' start events as the end time, as the Shoal and Swarm measurements do.
    first_and_last(&starts, tasks, started)
}

fn gone(cluster: &Cluster<'_>) -> Result<()> {
    cluster.api(1).delete(&format!("/services/{SERVICE}"))?;
    cluster.await_running(SERVICE, 0, &[], WAIT_TIMEOUT).map(drop)
}

fn worker_cut(lab: &mut Lab, settings: Settings) -> Result<Vec<Row>> {
    const TASKS: usize = 20;
    let metric = "worker disconnected → its 20 tasks running elsewhere";
    let mut made = Row::new("of which: detection, scheduling and creating all 20 containers", "–");
    let mut running = Row::new(metric, "≤ 0.3 × Swarm");
    let mut by_peer: Vec<Vec<Duration>> = Vec::new();
    let mut bare = Vec::new();
    for peer in settings.peers() {
        let mut taken = Vec::new();
        for _ in 0..settings.runs.div_ceil(CUTS_BETWEEN_BARE) {
            // Baseline: start the same number of containers directly on the surviving engines,
            // without failure detection or scheduling.
            bare.push(start_bare(lab, TASKS, &[1, 2, 3, 5])?[1]);
            lab.reset()?;
            let runs = CUTS_BETWEEN_BARE.min(settings.runs - taken.len());
            taken.extend(
                repeat_failover(lab, peer, TASKS, runs)
                    .with_context(|| format!("failed to measure {metric:?} on {peer:?}"))?,
            );
            lab.reset()?;
        }
        eprintln!("{metric}, {peer:?}: {taken:?}");
        let times = |of: fn(&Failover) -> Duration| spread(&taken.iter().map(of).collect::<Vec<_>>());
        *made.of(peer) = Some(times(|cut| cut.made));
        *running.of(peer) = Some(times(|cut| cut.running));
        by_peer.push(taken.iter().map(|cut| cut.running).collect());
    }
    if let ([shoal, swarm], Some(text)) = (&by_peer[..], &mut running.shoal)
        && let Some(ratio) = ratio(shoal, swarm)
    {
        *text += &format!(", {ratio:.2} × Swarm");
    }
    eprintln!("{metric}, bare engines: {bare:?}");
    running.bare = Some(format!("{} (container starts only)", spread(&bare)));
    Ok(vec![running, made])
}

fn repeat_failover(lab: &mut Lab, peer: Peer, tasks: usize, runs: usize) -> Result<Vec<Failover>> {
    const VICTIM: usize = 4;
    let mut taken = Vec::new();
    let cluster = Cluster::form(lab, peer, 3, 2)?;
    for run in 0..runs {
        if run > 0 {
            cluster.lab.heal(VICTIM)?;
            cluster.await_state(1, VICTIM, "ready", WAIT_TIMEOUT)?;
            gone(&cluster)?;
        }
        home(&cluster, VICTIM, true)?;
        (1..=5).filter(|&host| host != VICTIM).try_for_each(|host| home(&cluster, host, false))?;
        cluster.api(1).post("/services/create", &spec(tasks, Some("node.labels.home==yes")))?;
        cluster.await_running(SERVICE, tasks, &[], WAIT_TIMEOUT)?;
        (1..=5).try_for_each(|host| home(&cluster, host, true))?;
        thread::sleep(SETTLE);
        taken.push(measure::worker_cut(&cluster, VICTIM, SERVICE, tasks, WAIT_TIMEOUT)?);
    }
    Ok(taken)
}

/// Sets the node label that controls whether benchmark tasks may run on `host`.
fn home(cluster: &Cluster<'_>, host: usize, yes: bool) -> Result<()> {
    let id = cluster.node(1, host)?.id;
    let node = cluster.api(1).get(&format!("/nodes/{id}"))?;
    let mut spec = node["Spec"].clone();
    spec["Labels"] = json!({"home": if yes { "yes" } else { "no" }});
    cluster.api(1).post(&format!("/nodes/{id}/update?version={}", node["Version"]["Index"]), &spec).map(drop)
}

fn leader_cut(lab: &mut Lab, settings: Settings) -> Result<Vec<Row>> {
    let metric = "leader disconnected → next write accepted";
    let row = times(lab, settings, metric, "≤ 0.5 s", |lab, peer| {
        let mut taken = Vec::new();
        let cluster = Cluster::form(lab, peer, 3, 0)?;
        for run in 0..settings.runs {
            thread::sleep(SETTLE);
            let (leader, took) =
                measure::leader_cut(&cluster, &[1, 2, 3], &format!("run{run}"), WAIT_TIMEOUT)?;
            taken.push(took);
            cluster.lab.heal(leader)?;
            for manager in 1..=3 {
                wait::until("all managers to converge", WAIT_TIMEOUT, POLL, || whole(&cluster, manager))?;
            }
        }
        Ok(taken)
    })?;
    Ok(vec![row])
}

/// Checks that manager `at` sees a leader and three ready, reachable managers.
fn whole(cluster: &Cluster<'_>, at: usize) -> Result<()> {
    let nodes = cluster.nodes(at)?;
    let reachable = nodes.iter().filter(|node| node.reachability.as_deref() == Some("reachable")).count();
    let ready = nodes.iter().filter(|node| node.state == "ready").count();
    wait::seen(reachable == 3 && ready == 3 && nodes.iter().any(|node| node.leader), || format!("{nodes:?}"))
}

fn join(lab: &mut Lab, settings: Settings) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for (role, target) in [(Role::Worker, "≤ 0.1 s"), (Role::Manager, "≤ 0.3 s")] {
        let metric = format!("join of a {}", role.name());
        rows.push(times(lab, settings, &metric, target, |lab, peer| {
            let mut taken = Vec::new();
            // Use a fresh cluster per run, so that no node has to leave.
            for _ in 0..settings.runs {
                let mut cluster = Cluster::form(lab, peer, 1, 0)?;
                for host in [2, 3] {
                    cluster.start(host)?;
                    thread::sleep(SETTLE / 4);
                    taken.push(cluster.join(host, role, 1)?);
                    cluster.await_ready(1, host)?;
                }
                lab.reset()?;
            }
            Ok(taken)
        })?);
    }
    Ok(rows)
}

fn memory(lab: &mut Lab, settings: Settings) -> Result<Vec<Row>> {
    const TASKS: usize = 1000;
    let mut worker = Row::new("resident memory of a worker, excluding the engine", "≤ 15 MB");
    let mut manager = Row::new(
        &format!("resident memory of a manager with {TASKS} tasks, excluding the engine"),
        "≤ 40 MB",
    );
    for peer in settings.peers() {
        // Restart the engines, because heap memory left from earlier benchmarks would hide Swarm's
        // memory usage.
        for host in 1..=4 {
            lab.kill_engine(host)?;
            lab.start_engine(host)?;
        }
        let before = [lab.host(1).engine_memory()?, lab.host(4).engine_memory()?];
        let cluster = Cluster::form(lab, peer, 3, 1)?;
        // Most tasks stay pending, because one machine cannot run 1,000 containers. A manager
        // stores pending tasks just like running ones.
        cluster.api(1).post("/services/create", &spec(40, None))?;
        cluster.await_running(SERVICE, 40, &[], WAIT_TIMEOUT)?;
        let mut waiting = spec(TASKS - 40, Some("node.labels.none==such"));
        waiting["Name"] = json!("waiting");
        cluster.api(1).post("/services/create", &waiting)?;
        wait::until("the unschedulable tasks to be pending", WAIT_TIMEOUT, POLL * 4, || {
            let tasks = cluster.tasks(1, "waiting")?;
            let pending = tasks.iter().filter(|task| task["Status"]["State"] == "pending").count();
            wait::seen(pending == TASKS - 40, || format!("{pending} tasks are pending"))
        })?;
        thread::sleep(SETTLE * 2);
        let hosts = [cluster.lab.host(1), cluster.lab.host(4)];
        let [manager_memory, worker_memory] = match peer {
            Peer::Shoal => [hosts[0].node_memory()?, hosts[1].node_memory()?],
            // Swarm runs inside the engine, so measure the engine's growth.
            Peer::Swarm => [
                hosts[0].engine_memory()?.saturating_sub(before[0]),
                hosts[1].engine_memory()?.saturating_sub(before[1]),
            ],
        };
        let inside = if peer == Peer::Swarm { " (engine memory growth)" } else { "" };
        let megabytes = |bytes: u64| Some(format!("{:.1} MB{inside}", bytes as f64 / 1e6));
        *manager.of(peer) = megabytes(manager_memory);
        *worker.of(peer) = megabytes(worker_memory);
        lab.reset()?;
    }
    Ok(vec![worker, manager])
}

impl Settings {
    /// Validates the settings.
    ///
    /// # Errors
    /// Returns an error if there is nothing to measure or the `node` binary is not built.
    pub(crate) fn validate(self) -> Result<Self> {
        ensure!(self.runs > 0, "--runs must be at least 1");
        ensure!(self.shoal || self.swarm, "neither Shoal nor Swarm is selected");
        if self.shoal {
            binary("node")?;
        }
        Ok(self)
    }
}
