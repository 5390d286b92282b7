//! Benchmarks how fast a change reaches every proxy, DNS server and virtual IP, in a small and a
//! large cluster.
//!
//! With `--only backup`, it measures a backup and a restore of the large cluster instead.
//!
//! A manager runs on h1 and a worker on h2, both the real `node` binary with its full data plane.
//! Ten thousand containers do not fit on one machine, so tasks run on *fake workers* on h3. These
//! are full nodes inside this program, except that they carry no traffic and their fake containers
//! start instantly and exit on request. The public API offers no such engine, so this program uses
//! internal types. It is in this package because it needs the lab.
//!
//! Each change is a container exit. Both hosts are observed from outside: their DNS server is
//! queried every millisecond, the kernel reports changes to the virtual IP's rules, and the API is
//! polled every few milliseconds for the proxy's backend count. The result is the time from the
//! exit until the last host reflects it. All processes share this machine's CPUs and clock.

mod backup;
pub(crate) mod fake_workers;
mod watch;

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{IpAddr, Ipv4Addr};
use std::process::{Child, ChildStdin, ChildStdout, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use shoal_tests::cluster::{Cluster, Peer, Role, bare};
use shoal_tests::lab::{Lab, NODE_PORT, address};
use shoal_tests::stats::percentile;
use shoal_tests::wait;
use watch::{Change, KINDS, Watch};

use crate::options::within;

/// Number of services in the small cluster.
const FEW: usize = 10;
const TASKS: usize = 10;
/// Hosts on which the propagation delay is measured.
const WATCHED: [usize; 2] = [1, 2];
const FAKE_WORKERS_HOST: usize = 3;
const WORKERS: usize = 10;
const NETWORK: &str = "back";
const SUBNET: &str = "10.200.0.0/16";
const FIRST_PORT: usize = 10_000;
const START_MAX: Duration = Duration::from_secs(600);
/// Time for background work, such as persistence, to finish after all services are created.
const SETTLE: Duration = Duration::from_secs(8);
/// Upper bound in milliseconds of the varying pause between changes.
const PAUSE_MAX_MS: u64 = 250;

#[derive(Clone, clap::Args)]
pub(crate) struct Options {
    /// Number of services in the large cluster.
    #[arg(long, default_value_t = 1_000, value_parser = within::<usize>(FEW as u64 + 1..=5_000))]
    services: usize,
    /// Number of changes to measure.
    #[arg(long, default_value_t = 200, value_parser = within::<usize>(1..=1_000))]
    changes: usize,
    /// Instead, measure a backup and a restore.
    #[arg(long, value_parser = ["backup"])]
    only: Option<String>,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let Options { services: many, changes, .. } = *options;
    let is_backup = options.only.is_some();

    // The fake workers inherit the limit.
    shoal_net::limits::open_files::raise_limit();
    let mut lab = Lab::up(3)?;
    for host in WATCHED {
        // Expose the DNS server to programs outside the cluster.
        lab.host_mut(host).start_node(&["--names-address", &address(host)])?;
    }
    let mut cluster = Cluster::new(&mut lab, Peer::Shoal);
    cluster.init(1)?;
    cluster.join(2, Role::Worker, 1)?;
    cluster.docker(1, &["network", "create", "--driver", "overlay", "--subnet", SUBNET, NETWORK])?;
    let mut fake_workers = FakeWorkers::start(&cluster)?;
    cluster.await_ready(1, 2 + WORKERS)?;
    if is_backup {
        create(&cluster, 0..many)?;
        await_all(&cluster, many)?;
        return backup::measure(&mut cluster);
    }
    for host in WATCHED {
        // Virtual IP rules exist only on hosts that have a container on the network.
        let (name, constraint) = (format!("on-h{host}"), format!("node.hostname==h{host}"));
        cluster.create(1, &name, 1, &["--network", NETWORK, "--constraint", &constraint])?;
        cluster.await_running(&name, 1, &[], Duration::from_secs(60))?;
    }
    let watches = WATCHED.map(|host| Watch::start(&cluster, host));
    let watches = watches.into_iter().collect::<Result<Vec<_>>>()?;
    println!("| Services x tasks | Changes | Component | p50 (ms) | p99 (ms) | Maximum (ms) |");
    println!("|---|---|---|---|---|---|");
    for services in [0..FEW, FEW..many] {
        let total = services.end;
        let started = Instant::now();
        create(&cluster, services.clone())?;
        eprintln!("{total} services created after {:?}", started.elapsed());
        await_all(&cluster, total)?;
        eprintln!("all tasks running and known to all hosts after {:?}", started.elapsed());
        std::thread::sleep(SETTLE);
        // Limit the number of stopped tasks, so that each service keeps at least one running task.
        let changes = changes.min(services.len() * (TASKS - 1));
        let mut times = vec![Vec::new(); KINDS.len()];
        for number in 0..changes {
            let service = name(services.start + number % services.len());
            let change = one_of(&cluster, &service, number / services.len())?;
            let took = fake_workers.change(&change, &watches)?;
            times.iter_mut().zip(took).for_each(|(times, took)| times.push(took));
            std::thread::sleep(Duration::from_millis(number as u64 * 37 % PAUSE_MAX_MS));
        }
        for (kind, times) in KINDS.iter().zip(&times) {
            let cells = [50, 99, 100].map(|percent| milliseconds(percentile(times, percent)));
            println!("| {total} x {TASKS} | {changes} | {kind} | {} |", cells.join(" | "));
        }
    }
    Ok(())
}

fn milliseconds(time: Option<Duration>) -> String {
    time.map_or_else(|| "–".to_owned(), |time| format!("{:.1}", time.as_secs_f64() * 1000.0))
}

fn name(service: usize) -> String {
    format!("s{service:04}")
}

/// Creates services with one published port and virtual IP each. Tasks are not restarted, so an
/// exit causes exactly one change.
fn create(cluster: &Cluster<'_>, services: std::ops::Range<usize>) -> Result<()> {
    let api = cluster.api(1);
    for service in services {
        api.post("/services/create", &json!({
            "Name": name(service),
            "TaskTemplate": {
                "ContainerSpec": {"Image": "busybox:latest"},
                "Networks": [{"Target": NETWORK}],
                "RestartPolicy": {"Condition": "none"},
                "Placement": {"Constraints": [format!("engine.labels.{}==yes", fake_workers::SUBCOMMAND)]},
            },
            "Mode": {"Replicated": {"Replicas": TASKS}},
            "EndpointSpec": {"Ports": [
                {"Protocol": "tcp", "TargetPort": 80, "PublishedPort": FIRST_PORT + service, "PublishMode": "ingress"},
            ]},
        }))?;
    }
    Ok(())
}

/// Waits until the proxies of the observed hosts have the expected backends for all services.
fn await_all(cluster: &Cluster<'_>, total: usize) -> Result<()> {
    for host in WATCHED {
        wait::until(&format!("all backends on h{host}"), START_MAX, Duration::from_millis(250), || {
            let found = cluster.api(host).get("/shoal/v1/ports")?;
            let ports = found["Ports"].as_array().context("the response has no `Ports` list")?;
            // The first services lost some tasks during the small-cluster measurement.
            let full = |port: &&Value| {
                let few = port["Service"].as_str().is_some_and(|service| service < name(FEW).as_str());
                let least = if few && total > FEW { 1 } else { TASKS as u64 };
                port["Backends"].as_u64().is_some_and(|count| count >= least) && port["Error"] == ""
            };
            let ready = ports.iter().filter(full).count();
            wait::seen(ready == total, || format!("{ready} of {total} services have all their backends"))
        })?;
    }
    Ok(())
}

/// Selects the service's task at index `position` in slot order, and returns the details needed to
/// observe its removal.
fn one_of(cluster: &Cluster<'_>, service: &str, position: usize) -> Result<Change> {
    let mut tasks = cluster.tasks(1, service)?;
    tasks.sort_by_key(|task| task["Slot"].as_u64());
    let backends = tasks.iter().filter(|task| task["Status"]["State"] == "running").count();
    let task = tasks.get(position).context("the service has too few tasks")?;
    let address = match bare(&task["NetworksAttachments"][0]["Addresses"][0])?.parse()? {
        IpAddr::V4(address) => address,
        IpAddr::V6(address) => bail!("expected an IPv4 task address, got {address}"),
    };
    Ok(Change {
        task: task["ID"].as_str().context("a task has no ID")?.to_owned(),
        service: service.to_owned(),
        backends,
        address,
        behind: cluster.virtual_address(service)?.parse::<Ipv4Addr>()?,
    })
}

/// The child process that runs the fake workers. It is killed on drop.
struct FakeWorkers {
    process: Child,
    commands: ChildStdin,
    responses: BufReader<ChildStdout>,
}

impl FakeWorkers {
    fn start(cluster: &Cluster<'_>) -> Result<Self> {
        let program = std::env::current_exe()?.display().to_string();
        let dir = cluster.lab.dir().join(fake_workers::SUBCOMMAND).display().to_string();
        let manager = cluster.lab.host(1).address_with(NODE_PORT);
        let token = cluster.token(1, Role::Worker)?;
        let at = address(FAKE_WORKERS_HOST);
        let args = [&program, fake_workers::SUBCOMMAND, &dir, &at, &WORKERS.to_string(), &manager, &token];
        let mut command = cluster.lab.host(FAKE_WORKERS_HOST).inside().command(args);
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let commands = process.stdin.take().context("the fake workers' stdin is not piped")?;
        let responses =
            BufReader::new(process.stdout.take().context("the fake workers' stdout is not piped")?);
        let mut started = Self { process, commands, responses };
        ensure!(started.response()? == "ready", "the fake workers failed to start");
        Ok(started)
    }

    fn response(&mut self) -> Result<String> {
        let mut line = String::new();
        self.responses.read_line(&mut line)?;
        Ok(line.trim().to_owned())
    }

    /// Stops a task's container. Returns, for each component in `KINDS`, the time until all
    /// observed hosts had removed the task.
    fn change(&mut self, change: &Change, watches: &[Watch]) -> Result<[Duration; KINDS.len()]> {
        std::thread::scope(|scope| {
            let started = watches.iter().map(|watch| watch.begin(change)).collect::<Result<Vec<_>>>()?;
            let seen: Vec<_> =
                started.into_iter().map(|looks| looks.map(|observer| scope.spawn(observer))).collect();
            writeln!(self.commands, "{}", change.task)?;
            let ended = Duration::from_nanos(
                self.response()?
                    .parse()
                    .context("the fake workers did not report the container's exit time")?,
            );
            let mut took = [Duration::ZERO; KINDS.len()];
            for host in seen {
                for (observer, took) in host.into_iter().zip(&mut took) {
                    let at = observer.join().map_err(|_| anyhow::anyhow!("a watcher thread panicked"))??;
                    *took = (*took).max(at.saturating_sub(ended));
                }
            }
            Ok(took)
        })
    }
}

impl Drop for FakeWorkers {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
