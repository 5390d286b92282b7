//! Benchmarks the cost of the dashboard and metrics. For comparison, the `dockersamples/visualizer`
//! dashboard was reported to use 1.5 GB and one core with 5 nodes and 170 services (issue 159 in
//! its repository). Those numbers are quoted rather than measured, because its image cannot be
//! built in the lab.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::json;
use shoal_tests::browser::Browser;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::Lab;
use shoal_tests::ui_proxy::UiProxy;
use shoal_tests::{traffic, wait};

use crate::table::{Row, Table, spread};

const HOSTS: usize = 5;
/// Host number of the worker that runs the scale-from-zero measurement.
const WORKER: usize = 5;
/// Timeout for all containers to start. It is long because a small machine starts them one by one.
const START_MAX: Duration = Duration::from_secs(900);
const POLL: Duration = Duration::from_secs(1);
/// Number of dashboard pages open at the same time.
const PAGES: usize = 5;
const LOADS: usize = 30;
/// Number of tasks shown on the cluster map.
const DRAWN: usize = 1_000;
const CHANGES: usize = 20;
/// Duration of the CPU usage measurement.
const WATCHED: Duration = Duration::from_secs(60);
/// Number of services in the scale-from-zero measurement.
const WOKEN: usize = 7;
const VISUALIZER: &str = "visualizer: ";

/// Subscribes to the server-sent events of the dashboard page at path `of`. Returns a channel of
/// the received lines with their arrival times.
fn open(cluster: &Cluster<'_>, of: &str) -> Result<mpsc::Receiver<(Instant, String)>> {
    let mut stream = UnixStream::connect(cluster.socket(1))?;
    write!(stream, "GET /ui/live?of={of} HTTP/1.1\r\nHost: node\r\n\r\n")?;
    let (sender, messages) = mpsc::channel();
    thread::spawn(move || {
        for line in BufReader::new(stream).lines().map_while(Result::ok) {
            if sender.send((Instant::now(), line)).is_err() {
                return;
            }
        }
    });
    Ok(messages)
}

/// Measures the time from the browser's request until the map of 1,000 tasks is painted. `running`
/// is the number of existing tasks. The rest are created as pending tasks.
fn drawn(cluster: &Cluster<'_>, running: usize) -> Result<Vec<Duration>> {
    cluster.create(1, "many", DRAWN.saturating_sub(running), &["--constraint", "node.hostname==none"])?;
    let (ui_proxy, mut browser) = (UiProxy::open(cluster, 1)?, Browser::start(cluster.lab.host(1).inside())?);
    browser.size(1920, 1080)?;
    browser.go(&ui_proxy.link)?;
    // A timer set in an animation frame fires after that frame is painted.
    let source = "addEventListener('DOMContentLoaded', () => requestAnimationFrame(() => setTimeout(() => \
                  window.drawn = performance.now() - performance.getEntriesByType('navigation')[0].requestStart)))";
    browser.call("Page.addScriptToEvaluateOnNewDocument", json!({ "source": source }))?;
    let mut times = Vec::new();
    for _ in 0..CHANGES {
        browser.script("window.drawn = 0")?;
        browser.call("Page.navigate", json!({ "url": format!("http://{}/ui/map", ui_proxy.address()) }))?;
        // Wait before polling, because querying a loading page forces repeated layouts.
        thread::sleep(Duration::from_secs(1));
        let took = browser.wait_for(
            "all tasks",
            &format!("document.querySelectorAll('#boxes .q').length >= {DRAWN} && window.drawn"),
        )?;
        times.push(Duration::from_secs_f64(
            took.as_f64().context("the page's render time is not a number")? / 1e3,
        ));
    }
    cluster.docker(1, &["service", "rm", "many"])?;
    Ok(times)
}

/// Polls `at` from a host's network and returns the time from `started` to the first HTTP response.
fn first_response(cluster: &Cluster<'_>, host: usize, at: &str, started: Instant) -> Result<Duration> {
    cluster.lab.host(host).inside().in_network(|| {
        while started.elapsed() < Duration::from_secs(30) {
            let Ok(mut stream) = TcpStream::connect(at) else {
                thread::sleep(Duration::from_millis(2));
                continue;
            };
            write!(stream, "GET / HTTP/1.1\r\nHost: web\r\nConnection: close\r\n\r\n")?;
            let mut response = String::new();
            stream.read_to_string(&mut response)?;
            ensure!(response.starts_with("HTTP/1.1 200"), "expected HTTP 200 from {at}, got {response:?}");
            return Ok(started.elapsed());
        }
        bail!("no HTTP response from {at} within 30 s")
    })
}

/// Measures the time to the first response for containers started directly by the engine, and for
/// services that a request scales up from zero replicas.
fn from_zero(cluster: &Cluster<'_>) -> Result<(Vec<Duration>, Vec<Duration>)> {
    let program = traffic::program()?;
    let (mut own, mut woken) = (Vec::new(), Vec::new());
    for number in 0..WOKEN {
        let name = format!("own-{number}");
        let started = Instant::now();
        let id = traffic::run(cluster, &program, (WORKER, &name), &[])?;
        let address = cluster
            .lab
            .docker(WORKER, &["inspect", "--format", "{{.NetworkSettings.IPAddress}}", id.trim()])?;
        own.push(first_response(cluster, WORKER, &format!("{}:80", address.stdout.trim()), started)?);

        let (name, port) = (format!("zero-{number}"), 9_000 + number);
        let publish = format!("{port}:80");
        let labels = ["--label", "shoal.scale=0..3", "--label", "shoal.scale.requests=1000"];
        let constraint = ["--constraint", "node.hostname==h5", "--publish", &publish];
        traffic::create(cluster, &program, "serve", (&name, 0), &[&labels[..], &constraint].concat())?;
        cluster.lab.host(1).await_published(u16::try_from(port)?)?;
        woken.push(first_response(cluster, 1, &format!("127.0.0.1:{port}"), Instant::now())?);
    }
    Ok((own, woken))
}

#[derive(Clone, clap::Args)]
pub(crate) struct Options {
    /// Number of services.
    #[arg(long, default_value_t = 170)]
    services: usize,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let services = options.services;
    let mut lab = Lab::up(HOSTS)?;
    let cluster = Cluster::form(&mut lab, Peer::Shoal, 3, 2)?;
    let api = cluster.api(1);
    for number in 0..services {
        let spec = json!({
            "Name": format!("s{number}"),
            "TaskTemplate": {"ContainerSpec": {"Image": "busybox:latest", "Args": ["sleep", "1d"]}},
            "Mode": {"Replicated": {"Replicas": 1}},
        });
        api.post("/services/create", &spec)?;
    }
    wait::until("all services to run", START_MAX, POLL, || {
        let tasks = api.get("/tasks")?;
        let running =
            tasks.as_array().into_iter().flatten().filter(|task| task["Status"]["State"] == "running");
        let running = running.count();
        wait::seen(running == services, || format!("{running} of {services} tasks are running"))
    })?;
    thread::sleep(Duration::from_secs(20));
    let mut table = Table::default();
    let mut row = |metric: &str, target: &str, shoal: String, peer: &str| {
        let peer = (!peer.is_empty()).then(|| format!("{VISUALIZER}{peer}"));
        table.rows.push(Row { shoal: Some(shoal), bare: peer, ..Row::new(metric, target) });
    };

    let quiet = cluster.lab.host(1).node_memory()?;
    let (mut times, mut bytes) = (Vec::new(), 0);
    for _ in 0..LOADS {
        let started = Instant::now();
        let page = api.call("GET", "/ui/", None)?;
        ensure!(page.status == 200, "GET /ui/ returned status {}", page.status);
        times.push(started.elapsed());
        bytes = page.body.len();
    }
    let of = format!("overview page, {services} services on {HOSTS} nodes");
    row(&of, "≤ 100 ms, ≤ 50 KB", format!("{}; {} KB", spread(&times), bytes / 1024), "");
    let (mut map, started) = (Vec::new(), Instant::now());
    while map.len() < LOADS && started.elapsed() < WATCHED {
        let started = Instant::now();
        ensure!(api.call("GET", "/ui/map", None)?.status == 200, "GET /ui/map did not return status 200");
        map.push(started.elapsed());
    }
    row("map of all tasks", "≤ 100 ms", spread(&map), "");

    let pages = (0..PAGES).map(|_| open(&cluster, "/ui/")).collect::<Result<Vec<_>>>()?;
    let watched = open(&cluster, "/ui/services/s0")?;
    thread::sleep(Duration::from_secs(3));
    let mut changes = Vec::new();
    for number in 0..CHANGES {
        while watched.try_recv().is_ok() {}
        let service = api.get("/services/s0")?;
        let mut spec = service["Spec"].clone();
        spec["Labels"] = json!({ "number": number.to_string() });
        // Change the replica count, which is visible on the service page.
        spec["Mode"]["Replicated"]["Replicas"] = json!(1 + number % 2);
        let started = Instant::now();
        api.post(&format!("/services/s0/update?version={}", service["Version"]["Index"]), &spec)?;
        let shown = loop {
            let (at, line) =
                watched.recv_timeout(Duration::from_secs(10)).context("no dashboard update within 10 s")?;
            if line.starts_with("event: patch") && at >= started {
                break at;
            }
        };
        changes.push(shown.duration_since(started));
        thread::sleep(Duration::from_secs(1));
    }
    row(
        "latency from an API request to an open dashboard",
        "≤ 100 ms",
        spread(&changes),
        "up to 5 s (polling)",
    );
    let busy = cluster.lab.host(1).node_cpu_usage(WATCHED)?;
    row(
        &format!("CPU usage of a node with {PAGES} open dashboards"),
        "",
        format!("{:.1} % of a core", busy * 100.0),
        "a core",
    );
    let grown = cluster.lab.host(1).node_memory()?.saturating_sub(quiet);
    row("memory used by the open dashboards", "≤ 5 MB", format!("{:.1} MB", grown as f64 / 1e6), "1.5 GB");
    drop(pages);

    row(
        "map of 1,000 tasks, from the request until Chromium has drawn it",
        "≤ 100 ms",
        spread(&drawn(&cluster, services)?),
        "",
    );
    let (own, woken) = from_zero(&cluster)?;
    row("first response from a service scaled to zero", "≤ 0.5 s above its startup time", spread(&woken), "");
    row("the same program, started directly on the engine", "", spread(&own), "");
    println!("{}", table.markdown().replace("Bare engines", "Reference (published)"));
    Ok(())
}
