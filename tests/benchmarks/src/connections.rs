//! Measures the dashboard's map of connections.
//!
//! Run `bench connections` as root, with Chromium installed.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use shoal_tests::browser::Browser;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::ingress::{self, PYTHON, shoal};
use shoal_tests::lab::Lab;
use shoal_tests::ui_proxy::UiProxy;
use shoal_tests::{requirements, wait};

const SERVICES: usize = 100;
/// Each service opens this many connections to each of two others.
const CONNECTIONS: usize = 50;
const START_MAX: Duration = Duration::from_secs(900);
/// Longer than the nodes keep watching.
const IDLE: Duration = Duration::from_secs(20);
/// The kernel completes the connections in the listener's queue, so nothing has to accept them.
const PROGRAM: &str = "
import socket, sys, time
listener, held = socket.create_server(('', 80), backlog=1024), []
for name in sys.argv[2:] * int(sys.argv[1]):
    while True:
        try:
            held.append(socket.create_connection((name, 80), 5))
            break
        except OSError:
            time.sleep(3)
time.sleep(86400)";

pub(crate) fn run() -> Result<()> {
    let mut lab = Lab::up(3)?;
    let cluster = Cluster::form(&mut lab, Peer::Shoal, 1, 2)?;
    start_services(&cluster)?;

    let (proxy, mut browser) = (UiProxy::open(&cluster, 1)?, Browser::start(cluster.lab.host(1).inside())?);
    browser.go(&proxy.link)?;

    println!("| Load | Seconds until the map is shown |\n|---|---|");
    for (load, pause) in [
        ("First", IDLE),
        ("While the nodes watch", Duration::from_secs(2)),
        ("After the watch has ended", IDLE),
    ] {
        browser.go("about:blank")?;
        sleep(pause);

        let started = Instant::now();
        browser.go(&format!("http://{}/ui/connections", proxy.address()))?;
        browser
            .wait_for("the map", &format!("document.querySelectorAll('a.vertex').length === {SERVICES}"))?;
        println!("| {load} | {:.2} |", started.elapsed().as_secs_f64());
    }
    Ok(())
}

fn start_services(cluster: &Cluster<'_>) -> Result<()> {
    let python = requirements::command(PYTHON, "python3")?.canonicalize()?;
    let flags = ["--network", "all", "--env", "PYTHONHOME=/usr", "--constraint", "node.role==worker"];
    shoal(cluster, "network create all")?;

    for number in 0..SERVICES {
        let servers = [2 * number + 1, 2 * number + 2]
            .map(|it| format!("s{}", if it < SERVICES { it } else { number % 7 }));
        let args = ["-c", PROGRAM, &CONNECTIONS.to_string(), &servers[0], &servers[1]];
        ingress::create(cluster, &format!("s{number}"), &flags, &python.to_string_lossy(), &args)?;
    }

    wait::until("all connections", START_MAX, IDLE, || {
        let found = cluster.api(1).get("/shoal/v1/connections")?;
        let open: u64 =
            found["Connections"].as_array().into_iter().flatten().filter_map(|it| it["Open"].as_u64()).sum();

        ensure!(open == (SERVICES * CONNECTIONS * 2) as u64, "{open} are open: {}", found["Warnings"]);
        Ok(())
    })
    .map(drop)
}
