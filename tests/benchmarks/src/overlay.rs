//! Benchmarks traffic between containers on two hosts over an overlay network, by task address and
//! by virtual IP, compared with wireguard-go and with the direct link between the hosts.
//!
//! Run `bench overlay` as root, with iperf3, wrk, busybox, wireguard-go and wireguard-tools installed.
//!
//! Both hosts and the measuring tools share this machine's CPUs, so compare results only within one
//! run. CPU time is measured for the whole machine.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use shoal_tests::cluster::{Cluster, Peer, bare};
use shoal_tests::lab::{Host, Lab, Process, address, docker};
use shoal_tests::{requirements, sh, traffic, wait};

use crate::options::within;
use crate::results::{Better, Results};

const WIREGUARD_NETWORK: &str = "10.78.0";
const START_MAX: Duration = Duration::from_secs(30);
/// Clock ticks per second in `/proc/stat`.
const TICKS_PER_SECOND: f64 = 100.0;

#[derive(Clone, clap::Args)]
pub(crate) struct Options {
    /// Number of rounds.
    #[arg(long, default_value_t = 3, value_parser = within::<usize>(1..=100))]
    rounds: usize,
    /// Duration of each measurement.
    #[arg(long, default_value_t = 5, value_parser = within::<u64>(1..=600))]
    seconds: u64,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let Options { rounds, seconds } = *options;
    for program in ["iperf3", "wrk", "busybox", "nsenter", "wireguard-go", "wg"] {
        ensure!(requirements::find(program).is_some(), "this benchmark needs {program}");
    }
    let mut lab = Lab::up(2)?;
    let cluster = Cluster::form(&mut lab, Peer::Shoal, 1, 1)?;
    cluster.docker(1, &["network", "create", "--driver", "overlay", "back"])?;
    let program = traffic::program()?;
    for (name, host) in [("ask", 1), ("answer", 2)] {
        let constraint = format!("node.hostname==h{host}");
        let flags = ["--network", "back", "--constraint", &constraint];
        traffic::create(&cluster, &program, "serve", (name, 1), &flags)?;
        cluster.await_running(name, 1, &[], START_MAX)?;
    }
    let (client, server) = (ExecTarget::of(&cluster, 1, "ask")?, ExecTarget::of(&cluster, 2, "answer")?);
    let task = task_address(&cluster, "answer")?;
    let service = cluster.virtual_address("answer")?;
    let hosts = [1, 2].map(|number| ExecTarget { host: cluster.lab.host(number), process: None });
    let _servers = [hosts[1].serve()?, server.serve()?];
    let _wireguard = start_wireguard(cluster.lab)?;
    let ways = [
        ("Host to host", &hosts[0], address(2)),
        ("wireguard-go", &hosts[0], format!("{WIREGUARD_NETWORK}.2")),
        ("Task IP", &client, task),
        ("Virtual IP", &client, service),
    ];
    for (name, from, to) in &ways[1..] {
        wait::until(&format!("a response from the {name}"), START_MAX, Duration::from_millis(200), || {
            let output = from.run(&["busybox", "nc", "-w", "1", to, "5201"], 5);
            wait::seen(output.is_ok(), || format!("{output:?}"))
        })?;
    }
    let mut results = Results::default();
    for _ in 0..rounds {
        for (name, from, to) in &ways {
            measure(from, to, seconds, |metric, better, value| results.record(metric, better, name, value))?;
        }
    }
    results.print()
}

/// Connects both hosts with a tunnel that, like Shoal's, encrypts in user space.
fn start_wireguard(lab: &Lab) -> Result<Vec<Process<'_>>> {
    let key = |number: usize| lab.host(number).dir().join("wireguard.key").display().to_string();
    let mut processes = Vec::new();

    for number in [1, 2] {
        let (host, device) = (lab.host(number), format!("wg{number}"));
        host.inside().script(&format!("umask 077; wg genkey >{}", key(number)))?;
        processes.push(Process::start(host, "wireguard", &["wireguard-go", "--foreground", &device])?);
    }

    for (own, other) in [(1, 2), (2, 1)] {
        let script = format!(
            "wg set wg{own} listen-port 51820 private-key {} peer $(wg pubkey <{}) endpoint {}:51820 \
             allowed-ips {WIREGUARD_NETWORK}.{other}/32
             ip addr replace {WIREGUARD_NETWORK}.{own}/24 dev wg{own}; ip link set wg{own} up",
            key(own),
            key(other),
            address(other)
        );
        wait::until("wireguard-go", START_MAX, Duration::from_millis(200), || {
            lab.host(own).inside().script(&script)
        })?;
    }
    Ok(processes)
}

/// Where a command runs: on a host, or in the network namespace of one of its processes.
struct ExecTarget<'a> {
    host: &'a Host,
    process: Option<String>,
}

impl<'a> ExecTarget<'a> {
    /// Returns a target in the network namespace of the service's only container on host `number`.
    fn of(cluster: &'a Cluster<'_>, number: usize, service: &str) -> Result<Self> {
        let host = cluster.lab.host(number);
        let mut list = docker(&host.engine_socket());
        list.args(["ps", "-q", "--filter", &format!("label=com.docker.swarm.service.name={service}")]);
        let id = sh::run_checked(&mut list, START_MAX)?;
        let mut inspect = docker(&host.engine_socket());
        inspect.args(["inspect", "--format", "{{.State.Pid}}", id.trim()]);
        Ok(Self { host, process: Some(sh::run_checked(&mut inspect, START_MAX)?.trim().to_owned()) })
    }

    fn command(&self, program: &[&str]) -> Command {
        let into = self.process.as_ref().map(|process| ["nsenter", "-t", process, "-n"]);
        self.host.inside().command(into.iter().flatten().chain(program))
    }

    fn run(&self, program: &[&str], seconds: u64) -> Result<String> {
        sh::run_checked(&mut self.command(program), Duration::from_secs(seconds + 30))
    }

    fn serve(&self) -> Result<Server> {
        let mut command = self.command(&["iperf3", "-s"]);
        Ok(Server(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?))
    }
}

/// A child process that is killed on drop.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn task_address(cluster: &Cluster<'_>, service: &str) -> Result<String> {
    let tasks = cluster.tasks(1, service)?;
    let running = tasks
        .iter()
        .find(|task| task["Status"]["State"] == "running")
        .context("the service has no running task")?;
    Ok(bare(&running["NetworksAttachments"][0]["Addresses"][0])?.to_owned())
}

/// Measures one network path once.
fn measure(
    from: &ExecTarget<'_>,
    to: &str,
    seconds: u64,
    mut record: impl FnMut(&str, Better, f64),
) -> Result<()> {
    record("Gbit/s, 1 flow", Better::Higher, rate(from, to, 1, seconds)?);
    let before = busy()?;
    let rate = rate(from, to, 4, seconds)?;
    record("Gbit/s, 4 flows", Better::Higher, rate);
    record("CPU seconds per Gbit, 4 flows", Better::Lower, (busy()? - before) / (rate * seconds as f64));
    let output = from.run(&["busybox", "ping", "-q", "-c", "40", "-i", "0.05", to], seconds)?;
    let least = output.split("= ").nth(1).and_then(|times| times.split('/').next());
    let least = least.with_context(|| format!("no round-trip time in the ping output: {output}"))?;
    record("Minimum RTT (ms)", Better::Lower, least.parse()?);
    // Ignore a wrk failure, because the hosts themselves have no HTTP server.
    let url = format!("http://{to}:80/");
    let output = from.run(&["wrk", "-t", "1", "-c", "32", "-d", &format!("{seconds}s"), &url], seconds);
    if let Some(rate) = output.unwrap_or_default().lines().find_map(|line| line.strip_prefix("Requests/sec:"))
    {
        record("Requests/s, 32 keep-alive connections", Better::Higher, rate.trim().parse()?);
    }
    Ok(())
}

/// Measures throughput in Gbit/s with iperf3.
fn rate(from: &ExecTarget<'_>, to: &str, flows: usize, seconds: u64) -> Result<f64> {
    let (flows, duration) = (flows.to_string(), seconds.to_string());
    let output = from.run(&["iperf3", "-J", "-c", to, "-P", &flows, "-t", &duration], seconds)?;
    let output: Value = serde_json::from_str(&output)?;
    let bits = output["end"]["sum_received"]["bits_per_second"].as_f64();
    Ok(bits.with_context(|| format!("iperf3 reported no throughput: {}", output["error"]))? / 1e9)
}

/// Returns the machine's total busy CPU time in seconds.
fn busy() -> Result<f64> {
    let text = std::fs::read_to_string("/proc/stat")?;
    let line = text.lines().next().context("/proc/stat is empty")?;
    let ticks: Vec<f64> = line.split_whitespace().skip(1).filter_map(|field| field.parse().ok()).collect();
    // Skip idle and iowait. Guest time is already included in user time.
    let counted = [0, 1, 2, 5, 6, 7].into_iter().filter_map(|at| ticks.get(at));
    Ok(counted.sum::<f64>() / TICKS_PER_SECOND)
}
