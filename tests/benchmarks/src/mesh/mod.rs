//! Benchmarks published ports against HAProxy and nginx, using the same hosts and task.
//!
//! Run `bench mesh` as root, with wrk, haproxy, nginx (with its stream module) and openssl
//! installed.
//!
//! The task runs on h2. In the *local* case, the client and the proxy also run on h2. In the
//! *remote* case, a client on h3 uses a proxy on h1, and the comparison is a pair of HAProxy
//! instances on h1 and h2 connected by mutual TLS. *Bare splice* only lets the kernel copy bytes,
//! with two threads per connection, and is the upper bound for local throughput. All hosts share
//! this machine's CPUs, so compare results only within one run.
//!
//! `--only` selects the measurements whose case and name contain the given text, for example
//! `--only "local new"`.
//!
//! `--soak` instead counts lost requests during `UPDATES` rolling updates, a drain and a
//! scale-down. It sends 2,000 requests per second, half of them over keep-alive connections, plus
//! some that take 30 seconds.
//!
//! `--idle` opens `CONNECTIONS` connections to a task on another node, leaves them idle, reports
//! the memory per connection on both nodes and then uses each again. Neither `--soak` nor `--idle`
//! needs the external programs.

mod idle;

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{Lab, address};
use shoal_tests::load_generator::LoadGenerator;
use shoal_tests::{requirements, sh, traffic, web};

use crate::options::within;
use crate::results::{Better, Results, SHOAL};

const PUBLISHED: u16 = 8080;
const HAPROXY: u16 = 9080;
const NGINX: u16 = 9081;
const BARE: u16 = 9082;
const MTLS: u16 = 9443;
/// The client's connections must fit into its host's range of ephemeral ports.
const IDLE_MAX: usize = 25_000;
const START_MAX: Duration = Duration::from_secs(30);

/// Measurements as (name, URL path, wrk flags). Entries without flags measure throughput with
/// [`bulk`] instead of wrk.
const BENCHMARKS: [(&str, &str, &[&str]); 3] = [
    ("requests/s, 32 keep-alive connections", "", &["-c", "32"]),
    ("new connections/s, 32 concurrent", "", &["-c", "32", "-H", "Connection: close"]),
    ("Gbit/s, 8 connections", "big/8388608", &[]),
];

#[derive(Clone, clap::Args)]
pub(crate) struct Options {
    /// Number of rounds.
    #[arg(long, default_value_t = 5, value_parser = within::<usize>(1..=100))]
    rounds: usize,
    /// Duration of each measurement.
    #[arg(long, default_value_t = 3, value_parser = within::<u64>(1..=600))]
    seconds: u64,
    /// Run only the cases whose names contain this text.
    #[arg(long, default_value = "")]
    only: String,
    /// Instead, count the requests that are lost in this many updates.
    #[arg(long, value_name = "UPDATES", value_parser = within::<u32>(1..=1_000))]
    soak: Option<u32>,
    /// Instead, measure the cost of this many idle connections.
    #[arg(long, value_name = "CONNECTIONS", value_parser = within::<usize>(1..=IDLE_MAX as u64))]
    idle: Option<usize>,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    if let Some(updates) = options.soak {
        return soak(updates);
    }
    if let Some(connections) = options.idle {
        return idle::run(connections);
    }

    let Options { rounds, seconds, only, .. } = options.clone();
    for program in ["wrk", "haproxy", "nginx", "openssl"] {
        ensure!(requirements::find(program).is_some(), "this benchmark needs {program}");
    }
    let mut lab = Lab::up(3)?;
    let cluster = Cluster::form(&mut lab, Peer::Shoal, 1, 2)?;
    let task = start_task(&cluster)?;
    let peers = Peers::start(&cluster, &task)?;
    let local = [
        ("Direct", format!("{task}:80")),
        (SHOAL, format!("{}:{PUBLISHED}", address(2))),
        ("HAProxy", format!("{}:{HAPROXY}", address(2))),
        ("nginx", format!("{}:{NGINX}", address(2))),
        ("Bare splice", format!("{}:{BARE}", address(2))),
    ];
    let remote =
        [(SHOAL, format!("{}:{PUBLISHED}", address(1))), ("HAProxy", format!("{}:{HAPROXY}", address(1)))];
    // The container's IP address is reachable only from h2, so the "local" clients run there.
    let mut results = Results::default();
    for round in 1..=rounds {
        for (location, from, ways) in [("Local", 2, &local[..]), ("Remote", 3, &remote[..])] {
            for (metric, path, flags) in BENCHMARKS {
                let metric = format!("{location} {metric}");
                if !metric.to_lowercase().contains(&only.to_lowercase()) {
                    continue;
                }
                for (who, at) in ways {
                    let url = format!("http://{at}/{path}");
                    let value = match flags {
                        [] => bulk(&cluster, from, &url, seconds)?,
                        flags => request(&cluster, from, &url, flags, seconds)?,
                    };
                    results.record(&metric, Better::Higher, who, value);
                }
            }
        }
        eprintln!("completed round {round} of {rounds}");
    }
    drop(peers);
    results.print()
}

/// Creates the `web` service with a published port and waits until its tasks are running.
fn create(cluster: &Cluster<'_>, replicas: usize, flags: &[&str]) -> Result<()> {
    let publish = format!("{PUBLISHED}:80");
    let flags = [&["--publish", &publish], flags].concat();
    traffic::create(cluster, &traffic::program()?, "serve", ("web", replicas), &flags)?;
    cluster.await_running("web", replicas, &[], START_MAX).map(drop)
}

/// Sends 2,000 requests per second during rolling updates, and fails if any is lost.
fn soak(updates: u32) -> Result<()> {
    let mut lab = Lab::up(3)?;
    let cluster = Cluster::form(&mut lab, Peer::Shoal, 1, 2)?;
    create(
        &cluster,
        4,
        &["--update-parallelism", "2", "--update-order", "start-first", "--update-monitor", "1s"],
    )?;
    web::await_response(&cluster, 1, 1, PUBLISHED)?;
    let url = format!("http://{}:{PUBLISHED}/", address(1));
    // Each client sends requests until its stdin closes.
    let kinds: [(&str, String, &[&str]); 3] = [
        ("keep-alive connections", url.clone(), &["clients=10", "keep", "pause=5"]),
        ("new connections", url.clone(), &["clients=10", "pause=5"]),
        ("30-second requests", format!("{url}slow/30000"), &["clients=4"]),
    ];
    let program = traffic::program()?;
    let mut asking = Vec::new();
    for (name, url, flags) in &kinds {
        let mut command = cluster.lab.host(1).inside().command([program.as_str(), "load", url, "until=eof"]);
        command.args(*flags);
        asking.push((*name, LoadGenerator::start(command)?));
    }
    let timeout = Duration::from_secs(600);
    let docker = |args: &[&str]| -> Result<()> {
        let socket = cluster.socket(1);
        sh::run_checked(shoal_tests::lab::docker(&socket).args(args), timeout).map(drop)
    };
    for number in 1..=updates {
        docker(&[
            "service",
            "update",
            "--no-resolve-image",
            "--quiet",
            "--env-add",
            &format!("A={number}"),
            "web",
        ])?;
        eprintln!("completed update {number} of {updates}");
    }
    docker(&["node", "update", "--availability", "drain", "h3"])?;
    cluster.await_running("web", 4, &[3], timeout)?;
    docker(&["service", "scale", "web=2"])?;
    std::thread::sleep(Duration::from_secs(5));
    let mut lost = 0;
    for (name, asking) in asking {
        let stats = asking.end()?;
        println!("{name}: {stats}");
        lost += stats["lost"].as_u64().context("the load generator output has no `lost` count")?;
    }
    ensure!(lost == 0, "{lost} requests were lost");
    Ok(())
}

/// Starts an HTTP server task on h2 and returns its container IP address.
fn start_task(cluster: &Cluster<'_>) -> Result<String> {
    create(cluster, 1, &["--constraint", "node.hostname==h2"])?;
    let engine = cluster.lab.host(2).engine();
    let containers = engine.get("/containers/json")?;
    let found =
        containers[0]["NetworkSettings"]["Networks"]["bridge"]["IPAddress"].as_str().map(str::to_owned);
    let found = found.filter(|ip| !ip.is_empty()).context("the task's container has no bridge IP address")?;
    for host in [1, 2] {
        web::await_response(cluster, host, host, PUBLISHED)?;
    }
    Ok(found)
}

/// The proxy processes to compare against. They are killed on drop.
struct Peers(Vec<Child>);

impl Peers {
    fn start(cluster: &Cluster<'_>, task: &str) -> Result<Self> {
        let dir = cluster.lab.dir().join("peers");
        std::fs::create_dir_all(&dir)?;
        certificates(&dir)?;
        let common = "global\n  nbthread 2\n  maxconn 4000\ndefaults\n  mode tcp\n  option splice-auto\n  timeout connect 5s\n  timeout client 1h\n  timeout server 1h\n";
        let pem = dir.join("node.pem").display().to_string();
        let ca = dir.join("ca.pem").display().to_string();
        let on_task = format!(
            "{common}listen plain\n  bind :{HAPROXY}\n  server task {task}:80\nlisten secure\n  bind :{MTLS} ssl crt {pem} ca-file {ca} verify required\n  server task {task}:80\n"
        );
        let away = format!(
            "{common}listen plain\n  bind :{HAPROXY}\n  server far {}:{MTLS} ssl crt {pem} ca-file {ca} verify required\n",
            address(2)
        );
        let nginx = format!(
            "load_module /usr/lib/nginx/modules/ngx_stream_module.so;\nworker_processes 2;\ndaemon off;\npid {0}/nginx.pid;\nerror_log {0}/nginx.log;\nevents {{ worker_connections 4000; }}\nstream {{ server {{ listen {NGINX}; proxy_pass {task}:80; }} }}\n",
            dir.display()
        );
        let mut peers = Self(Vec::new());
        for (host, name, text) in [(2, "haproxy-h2.cfg", on_task), (1, "haproxy-h1.cfg", away)] {
            peers.run(cluster, host, &["haproxy", "-f", &write(&dir, name, &text)?])?;
        }
        peers.run(cluster, 2, &["nginx", "-c", &write(&dir, "nginx.conf", &nginx)?])?;
        peers.run(cluster, 2, &[&traffic::program()?, "relay", &BARE.to_string(), &format!("{task}:80")])?;
        for (host, port) in [(2, HAPROXY), (1, HAPROXY), (2, NGINX), (2, BARE)] {
            web::await_response(cluster, host, host, port)?;
        }
        Ok(peers)
    }

    fn run(&mut self, cluster: &Cluster<'_>, host: usize, program: &[&str]) -> Result<()> {
        let mut command = cluster.lab.host(host).inside().command(program);
        self.0.push(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?);
        Ok(())
    }
}

impl Drop for Peers {
    fn drop(&mut self) {
        for child in &mut self.0 {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

fn write(dir: &Path, name: &str, text: &str) -> Result<String> {
    let file = dir.join(name);
    std::fs::write(&file, text)?;
    Ok(file.display().to_string())
}

/// Generates a CA and one certificate for the mutual TLS between the two HAProxy instances.
fn certificates(dir: &Path) -> Result<()> {
    let script = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout ca.key -out ca.pem -days 2 -subj /CN=bench-ca && \
                  openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout node.key -out node.csr -subj /CN=bench-node && \
                  openssl x509 -req -in node.csr -CA ca.pem -CAkey ca.key -CAcreateserial -days 2 -out node.crt && cat node.crt node.key > node.pem";
    sh::run_checked(Command::new("sh").args(["-c", script]).current_dir(dir), Duration::from_secs(30))
        .map(drop)
}

/// Measures throughput in Gbit/s. Does not use wrk, whose small reads would be the bottleneck.
fn bulk(cluster: &Cluster<'_>, from: usize, url: &str, seconds: u64) -> Result<f64> {
    let (program, duration) = (traffic::program()?, format!("seconds={seconds}"));
    let mut command =
        cluster.lab.host(from).inside().command([&program, "load", url, "clients=8", "keep", &duration]);
    let output = sh::run_checked(&mut command, Duration::from_secs(seconds + 30))?;
    let stats: serde_json::Value = serde_json::from_str(&output)?;
    ensure!(stats["lost"] == 0, "requests were lost while measuring throughput: {output}");
    let size: f64 = url.rsplit('/').next().unwrap_or_default().parse()?;
    Ok(stats["per_second"].as_f64().context("the load generator output has no request rate")? * size * 8.0
        / 1e9)
}

/// Measures requests per second with wrk.
fn request(cluster: &Cluster<'_>, from: usize, url: &str, flags: &[&str], seconds: u64) -> Result<f64> {
    let duration = format!("{seconds}s");
    let mut command = cluster.lab.host(from).inside().command(["wrk", "-t", "1", "-d", &duration]);
    command.args(flags).arg(url);
    let output = sh::run_checked(&mut command, Duration::from_secs(seconds + 30))?;
    // Parse the text report, because wrk has no JSON output.
    let line = output.lines().find_map(|line| line.trim().strip_prefix("Requests/sec:"));
    Ok(line.with_context(|| format!("no request rate in the wrk output: {output}"))?.trim().parse()?)
}
