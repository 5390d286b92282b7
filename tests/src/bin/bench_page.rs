//! What the page and the figures cost, beside dockersamples' visualizer, which people run for the same on 5 nodes with 170 services: it took 1.5 GB
//! and a core there (its issue 159). Its image cannot be built here, so that is quoted, not measured.
//!
//! `bench_page [--services N]` as root. Build what is shipped: `cargo build --profile dist -p shoal -p shoal-tests`.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::process::ExitCode;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::json;
use shoal_tests::bench::{Row, Table, spread};
use shoal_tests::browser::Browser;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::door::Door;
use shoal_tests::lab::Lab;
use shoal_tests::{requirements, traffic, wait};

const USAGE: &str = "bench_page [--services N]";
const HOSTS: usize = 5;
/// A host that is no manager.
const WORKER: usize = 5;
/// For all containers to start, one after the other on a small machine.
const START_MAX: Duration = Duration::from_secs(900);
const POLL: Duration = Duration::from_secs(1);
/// Pages that are open at once.
const PAGES: usize = 5;
const LOADS: usize = 30;
/// Tasks on the map.
const DRAWN: usize = 1_000;
const CHANGES: usize = 20;
/// How long processor time is counted.
const WATCHED: Duration = Duration::from_secs(60);
/// Services that are woken.
const WOKEN: usize = 7;
const VISUALIZER: &str = "visualizer: ";

fn main() -> ExitCode {
    match bench() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench_page: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn services() -> Result<usize> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    match &args[..] {
        [] => Ok(170),
        [flag, count] if flag == "--services" => count.parse().context(USAGE),
        _ => bail!(USAGE),
    }
}

/// An open page: when each message of it came.
fn open(cluster: &Cluster<'_>, of: &str) -> Result<mpsc::Receiver<(Instant, String)>> {
    let mut stream = UnixStream::connect(cluster.socket(1))?;
    write!(stream, "GET /ui/live?of={of} HTTP/1.1\r\nHost: node\r\n\r\n")?;
    let (told, messages) = mpsc::channel();
    thread::spawn(move || {
        for line in BufReader::new(stream).lines().map_while(Result::ok) {
            if told.send((Instant::now(), line)).is_err() {
                return;
            }
        }
    });
    Ok(messages)
}

/// From a browser's request for the map until it has drawn all of it, with 1,000 tasks: those beyond the `running` ones wait for a node.
fn drawn(cluster: &Cluster<'_>, running: usize) -> Result<Vec<Duration>> {
    cluster.create(1, "many", DRAWN.saturating_sub(running), &["--constraint", "node.hostname==none"])?;
    let (door, mut browser) = (Door::open(cluster, 1)?, Browser::start(cluster.lab.host(1).inside())?);
    browser.size(1920, 1080)?;
    browser.go(&door.link)?;
    // A timer that a frame sets comes once that is painted.
    let source = "addEventListener('DOMContentLoaded', () => requestAnimationFrame(() => setTimeout(() => \
                  window.drawn = performance.now() - performance.getEntriesByType('navigation')[0].requestStart)))";
    browser.call("Page.addScriptToEvaluateOnNewDocument", json!({ "source": source }))?;
    let mut times = Vec::new();
    for _ in 0..CHANGES {
        browser.script("window.drawn = 0")?;
        browser.call("Page.navigate", json!({ "url": format!("http://{}/ui/map", door.address()) }))?;
        // Whoever asks a page while it loads makes it lay itself out again and again.
        thread::sleep(Duration::from_secs(1));
        let took = browser.see(
            "all tasks",
            &format!("document.querySelectorAll('#boxes .q').length >= {DRAWN} && window.drawn"),
        )?;
        times.push(Duration::from_secs_f64(took.as_f64().context("no time")? / 1e3));
    }
    cluster.docker(1, &["service", "rm", "many"])?;
    Ok(times)
}

/// Ask from a host's network until this address answers; from `begun` on.
fn first_answer(cluster: &Cluster<'_>, host: usize, at: &str, begun: Instant) -> Result<Duration> {
    cluster.lab.host(host).inside().in_network(|| {
        while begun.elapsed() < Duration::from_secs(30) {
            let Ok(mut stream) = TcpStream::connect(at) else {
                thread::sleep(Duration::from_millis(2));
                continue;
            };
            write!(stream, "GET / HTTP/1.1\r\nHost: web\r\nConnection: close\r\n\r\n")?;
            let mut answer = String::new();
            stream.read_to_string(&mut answer)?;
            ensure!(answer.starts_with("HTTP/1.1 200"), "{at} answers {answer:?}");
            return Ok(begun.elapsed());
        }
        bail!("no answer of {at}")
    })
}

/// How long a program takes to answer that its engine starts, and one that a request wakes.
fn from_zero(cluster: &Cluster<'_>) -> Result<(Vec<Duration>, Vec<Duration>)> {
    let program = traffic::program()?;
    let (mut own, mut woken) = (Vec::new(), Vec::new());
    for number in 0..WOKEN {
        let name = format!("own-{number}");
        let begun = Instant::now();
        let id = traffic::run(cluster, &program, (WORKER, &name), &[])?;
        let address = cluster
            .lab
            .docker(WORKER, &["inspect", "--format", "{{.NetworkSettings.IPAddress}}", id.trim()])?;
        own.push(first_answer(cluster, WORKER, &format!("{}:80", address.stdout.trim()), begun)?);

        let (name, port) = (format!("zero-{number}"), 9_000 + number);
        let publish = format!("{port}:80");
        let labels = ["--label", "shoal.scale=0..3", "--label", "shoal.scale.requests=1000"];
        let place = ["--constraint", "node.hostname==h5", "--publish", &publish];
        traffic::create(cluster, &program, "serve", (&name, 0), &[&labels[..], &place].concat())?;
        wait::until("an open port", START_MAX, Duration::from_millis(50), || {
            let port = cluster.api(1).get(&format!("/shoal/v1/ports?service={name}"))?;
            wait::seen(port["Ports"][0]["Error"] == "", || port.to_string())
        })?;
        woken.push(first_answer(cluster, 1, &format!("127.0.0.1:{port}"), Instant::now())?);
    }
    Ok((own, woken))
}

fn bench() -> Result<()> {
    let services = services()?;
    if let Some(missing) = requirements::missing() {
        bail!("this needs {missing}");
    }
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
    wait::until("a task of each service", START_MAX, POLL, || {
        let tasks = api.get("/tasks")?;
        let running =
            tasks.as_array().into_iter().flatten().filter(|task| task["Status"]["State"] == "running");
        let running = running.count();
        wait::seen(running == services, || format!("{running} of {services} run"))
    })?;
    thread::sleep(Duration::from_secs(20));
    let mut table = Table::default();
    let mut row = |figure: &str, target: &str, shoal: String, peer: &str| {
        let peer = (!peer.is_empty()).then(|| format!("{VISUALIZER}{peer}"));
        table.rows.push(Row { shoal: Some(shoal), bare: peer, ..Row::new(figure, target) });
    };

    let quiet = cluster.lab.host(1).node_memory()?;
    let (mut times, mut bytes) = (Vec::new(), 0);
    for _ in 0..LOADS {
        let begun = Instant::now();
        let page = api.call("GET", "/ui/", None)?;
        ensure!(page.status == 200, "the page answers {}", page.status);
        times.push(begun.elapsed());
        bytes = page.body.len();
    }
    let of = format!("first page, {services} services on {HOSTS} nodes");
    row(&of, "≤ 100 ms, ≤ 50 KB", format!("{}; {} KB", spread(&times), bytes / 1024), "");
    let (mut map, begun) = (Vec::new(), Instant::now());
    while map.len() < LOADS && begun.elapsed() < WATCHED {
        let begun = Instant::now();
        ensure!(api.call("GET", "/ui/map", None)?.status == 200, "no map");
        map.push(begun.elapsed());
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
        // What is shown of a service: its update's first line.
        spec["Mode"]["Replicated"]["Replicas"] = json!(1 + number % 2);
        let begun = Instant::now();
        api.post(&format!("/services/s0/update?version={}", service["Version"]["Index"]), &spec)?;
        let shown = loop {
            let (at, line) =
                watched.recv_timeout(Duration::from_secs(10)).context("the page says nothing")?;
            if line.starts_with("event: patch") && at >= begun {
                break at;
            }
        };
        changes.push(shown.duration_since(begun));
        thread::sleep(Duration::from_secs(1));
    }
    row("from a request to its change on an open page", "≤ 100 ms", spread(&changes), "up to 5 s (it polls)");
    let busy = cluster.lab.host(1).node_processors(WATCHED)?;
    row(
        &format!("processor time of the node that shows {PAGES} open pages"),
        "",
        format!("{:.1} % of a core", busy * 100.0),
        "a core",
    );
    let grown = cluster.lab.host(1).node_memory()?.saturating_sub(quiet);
    row("memory that the pages take", "≤ 5 MB", format!("{:.1} MB", grown as f64 / 1e6), "1.5 GB");
    drop(pages);

    row(
        "map of 1,000 tasks, from the request until Chromium has drawn it",
        "≤ 100 ms",
        spread(&drawn(&cluster, services)?),
        "",
    );
    let (own, woken) = from_zero(&cluster)?;
    row("first answer of a service that slept", "≤ 0.5 s over its own start", spread(&woken), "");
    row("the same program, started by the engine alone", "", spread(&own), "");
    println!("{}", table.markdown().replace("Bare engines", "Peer, quoted"));
    Ok(())
}
