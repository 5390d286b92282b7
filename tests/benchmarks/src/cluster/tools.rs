//! Benchmarks of client-facing operations: stack deploys, large listings, exec, logs and events.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::definitions::{SERVICE, Settings, WAIT_TIMEOUT, times};
use crate::table::{Row, spread};
use shoal_tests::cluster::Cluster;
use shoal_tests::http;
use shoal_tests::lab::Lab;

/// Measures `docker stack deploy` for a new stack and for an unchanged redeploy.
pub(super) fn stack(lab: &mut Lab, settings: Settings) -> Result<Vec<Row>> {
    const SERVICES: usize = 20;
    let mut accepted = Row::new("docker stack deploy of 20 services → accepted", "≤ 0.5 s");
    let mut again = Row::new("redeploy of the unchanged file", "≤ 0.3 s");
    let file = lab.dir().join("twenty.yml");
    let one =
        |n: usize| format!("  s{n}: {{image: 'busybox:latest', command: sleep 1d, stop_grace_period: 1s}}\n");
    let services: String = (0..SERVICES).map(one).collect();
    std::fs::write(&file, format!("version: '3.8'\nservices:\n{services}"))?;
    let file = file.display().to_string();
    for peer in settings.peers() {
        let cluster = Cluster::form(lab, peer, 3, 0)?;
        let (mut first, mut second) = (Vec::new(), Vec::new());
        for run in 0..settings.runs {
            let stack = format!("run{run}");
            let deploy = || {
                let started = Instant::now();
                cluster.docker(1, &["stack", "deploy", "--compose-file", &file, &stack])?;
                anyhow::Ok(started.elapsed())
            };
            first.push(deploy()?);
            cluster.await_running(&format!("{stack}_s{}", SERVICES - 1), 1, &[], WAIT_TIMEOUT)?;
            second.push(deploy()?);
            // Ignore failures: Swarm cannot remove a network while its tasks are stopping.
            cluster.try_docker(1, &["stack", "rm", &stack])?;
            for service in 0..SERVICES {
                cluster.await_running(&format!("{stack}_s{service}"), 0, &[], WAIT_TIMEOUT)?;
            }
        }
        *accepted.of(peer) = Some(spread(&first));
        *again.of(peer) = Some(spread(&second));
        lab.reset()?;
    }
    Ok(vec![accepted, again])
}

/// Measures listing many services and tasks. An unsatisfiable constraint keeps the tasks pending.
pub(super) fn lists(lab: &mut Lab, settings: Settings) -> Result<Vec<Row>> {
    const SERVICES: usize = 1_000;
    const REPLICAS: usize = 10;
    let mut rows = Vec::new();
    for (metric, path) in
        [("list 1,000 services with 10,000 tasks", "/services?status=true"), ("list 10,000 tasks", "/tasks")]
    {
        rows.push(times(lab, settings, metric, "≤ 50 ms", |lab, peer| {
            let cluster = Cluster::form(lab, peer, 3, 0)?;
            let api = cluster.api(1);
            for number in 0..SERVICES {
                let task = json!({"ContainerSpec": {"Image": "busybox:latest"},
                    "Placement": {"Constraints": ["node.labels.there==no"]}});
                let mode = json!({"Replicated": {"Replicas": REPLICAS}});
                let spec = json!({"Name": format!("{SERVICE}{number}"), "TaskTemplate": task, "Mode": mode});
                api.post("/services/create", &spec)?;
            }
            let request = |_| {
                let started = Instant::now();
                api.call("GET", path, None).map(|_| started.elapsed())
            };
            (0..settings.runs).map(request).collect()
        })?);
    }
    Ok(rows)
}

/// Measures `docker exec` through the container's node and through another node. Swarm supports
/// only the former.
pub(super) fn exec(lab: &mut Lab, settings: Settings) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for (metric, asked, target) in
        [("docker exec on the container's node", 2, "–"), ("through another node", 1, "≤ 20 ms more")]
    {
        let settings = Settings { swarm: settings.swarm && asked == 2, ..settings };
        rows.push(times(lab, settings, metric, target, |lab, peer| {
            let cluster = Cluster::form(lab, peer, 2, 0)?;
            let there = format!("node.id=={}", cluster.node(1, 2)?.id);
            cluster.create(1, SERVICE, 1, &["--constraint", &there])?;
            cluster.await_running(SERVICE, 1, &[], WAIT_TIMEOUT)?;
            let container = cluster.docker(2, &["ps", "--quiet", "--no-trunc"])?;
            let container =
                container.lines().next().context("`docker ps` on h2 lists no container")?.to_owned();
            let run = |_| {
                let started = Instant::now();
                cluster.docker(asked, &["exec", &container, "true"]).map(|_| started.elapsed())
            };
            (0..settings.runs).map(run).collect()
        })?);
    }
    Ok(rows)
}

/// Measures the log throughput of a service with tasks on every node, in MB/s.
pub(super) fn logs(lab: &mut Lab, settings: Settings) -> Result<Vec<Row>> {
    const TASKS: usize = 100;
    const WRITE: &str =
        "yes 0123456789012345678901234567890123456789012345678901234567890123 | head -n 6000; sleep 1d";
    let mut row = Row::new("logs of 100 tasks, 6,000 lines each", "≥ 50 MB/s");
    for peer in settings.peers() {
        let cluster = Cluster::form(lab, peer, 3, 0)?;
        let api = cluster.api_with_timeout(1, WAIT_TIMEOUT);
        let container = json!({"Image": "busybox:latest", "Args": ["sh", "-c", WRITE], "StopGracePeriod": 1_000_000_000_u64});
        let mode = json!({"Replicated": {"Replicas": TASKS}});
        api.post(
            "/services/create",
            &json!({"Name": SERVICE, "TaskTemplate": {"ContainerSpec": container}, "Mode": mode}),
        )?;
        cluster.await_running(SERVICE, TASKS, &[], WAIT_TIMEOUT)?;
        std::thread::sleep(Duration::from_secs(5));
        if row.bare.is_none() {
            let best = (0..settings.runs).map(|_| read_bare(cluster.lab, 3)).collect::<Result<Vec<_>>>()?;
            row.bare = Some(format!("{:.0} MB/s", best.into_iter().fold(0.0, f64::max)));
        }
        let mut best = 0.0_f64;
        for _ in 0..settings.runs {
            let started = Instant::now();
            match api.call("GET", &format!("/services/{SERVICE}/logs?stdout=1"), None) {
                Ok(response) => {
                    best = best.max(response.body.len() as f64 / 1e6 / started.elapsed().as_secs_f64());
                }
                // Swarm may never finish sending the logs. If no run succeeds, the row
                // reports a timeout.
                Err(error) => {
                    eprintln!("failed to read the service logs from {peer:?}: {error:#}");
                    break;
                }
            }
        }
        *row.of(peer) =
            Some(if best > 0.0 { format!("{best:.0} MB/s") } else { "timed out after 120 s".into() });
        lab.reset()?;
    }
    Ok(vec![row])
}

/// Reads all container logs directly from the engines, with one client per container. Returns MB/s.
fn read_bare(lab: &Lab, hosts: usize) -> Result<f64> {
    let mut logs = Vec::new();
    for host in 1..=hosts {
        let containers = lab.host(host).engine().get("/containers/json")?;
        let ids = containers.as_array().into_iter().flatten().filter_map(|one| one["Id"].as_str());
        logs.extend(ids.map(|id| (host, format!("/containers/{id}/logs?stdout=1"))));
    }
    let started = Instant::now();
    let bytes = std::thread::scope(|scope| {
        let read = |(host, path): (usize, String)| {
            scope.spawn(move || anyhow::Ok(lab.host(host).engine().call("GET", &path, None)?.body.len()))
        };
        let reading: Vec<_> = logs.into_iter().map(read).collect();
        let read = reading
            .into_iter()
            .map(|one| one.join().map_err(|_| anyhow::anyhow!("a log reader thread panicked"))?);
        read.sum::<Result<usize>>()
    })?;
    Ok(bytes as f64 / 1e6 / started.elapsed().as_secs_f64())
}

/// Measures the latency from a request on one manager to its event on another.
pub(super) fn events(lab: &mut Lab, settings: Settings) -> Result<Vec<Row>> {
    const EVENTS: usize = 200;
    let metric = "config created on one manager → event on another";
    let row = times(lab, settings, metric, "p99 ≤ 50 ms", |lab, peer| {
        let cluster = Cluster::form(lab, peer, 3, 0)?;
        let api = cluster.api(1);
        let mut stream = UnixStream::connect(cluster.socket(3))?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        let filters = http::encode(&json!({"type": ["config"]}).to_string());
        write!(stream, "GET /events?filters={filters} HTTP/1.1\r\nHost: lab\r\n\r\n")?;
        let mut lines = BufReader::new(stream);
        let mut until = |wanted: &str| -> Result<()> {
            let mut line = String::new();
            while !line.contains(wanted) {
                line.clear();
                ensure!(lines.read_line(&mut line)? > 0, "the event stream ended before {wanted:?} arrived");
            }
            Ok(())
        };
        until("200 OK")?;
        let made = |number: usize| {
            let started = Instant::now();
            api.post("/configs/create", &json!({"Name": format!("config-{number}"), "Data": "eA=="}))?;
            until("\"Action\":\"create\"").map(|()| started.elapsed())
        };
        (0..EVENTS).map(made).collect()
    })?;
    Ok(vec![row])
}
