//! Benchmarks the downtime and the memory use of a volume move, compared with two runs of rsync.
//!
//! The container rewrites 1% of the files when it is stopped, so all changes fall into the final
//! copy. The downtime lasts from the exit of the old container to the start of the new one, by the
//! engines' timestamps. The peer is the manual procedure: rsync, stop, rsync, flush, start. It uses
//! the rsync daemon without encryption, and does not verify the result.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{Lab, binary};
use shoal_tests::stats::median;
use shoal_tests::{requirements, sh, wait};

use crate::options::within;

const SOURCE: usize = 2;
const TARGET: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(3600);
const POLL: Duration = Duration::from_millis(100);

#[derive(Clone, clap::Args)]
pub(crate) struct Options {
    /// The volume's size in MiB.
    #[arg(long, default_value_t = 5 << 10, value_parser = within::<u64>(1..=1 << 20))]
    size_mib: u64,
    /// Each file's size in KiB.
    #[arg(long, default_value_t = 512, value_parser = within::<u64>(1..=1 << 30))]
    file_kib: u64,
    /// Number of moves with each system.
    #[arg(long, default_value_t = 5, value_parser = within::<u64>(1..=100))]
    runs: u64,
}

struct Sample {
    downtime: f64,
    total: f64,
    /// The largest increase of one daemon's private memory, in MB.
    memory: Option<f64>,
}

fn bash(dir: &Path, script: &str) -> Result<String> {
    sh::run_checked(sh::command("bash").args(["-ec", script]).current_dir(dir), TIMEOUT)
}

fn docker(lab: &Lab, host: usize, args: &[&str]) -> Result<String> {
    let output = lab.docker(host, args)?;
    ensure!(output.ok(), "docker {args:?} failed on h{host}: {}", output.text());
    Ok(output.text().trim().to_owned())
}

pub(crate) fn run(options: &Options) -> Result<()> {
    requirements::command("rsync", "rsync")?;
    let Options { size_mib, file_kib, runs } = *options;
    let application = format!(
        "change() {{ for file in /data/*00; do head -c {} /dev/urandom >$file; done; exit; }}
        trap change TERM; sleep 1d & wait",
        file_kib << 10
    );
    let (mut shoal, mut rsync) = (Vec::new(), Vec::new());
    for run in 0..2 * runs {
        // Each run has new daemons, because their allocator keeps the memory of an earlier one.
        let mut lab = Lab::up(TARGET)?;
        docker(&lab, SOURCE, &["volume", "create", "data"])?;
        let fill = format!("head -c {size_mib}M /dev/urandom | split -d -a 8 -b {file_kib}K; sync -f .");
        bash(&lab.host(SOURCE).volume_dir("data"), &fill)?;
        let (samples, sample) = match run % 2 {
            0 => (&mut shoal, with_shoal(&mut lab, &application)?),
            _ => (&mut rsync, with_rsync(&lab, &application)?),
        };
        eprintln!("run {}: {:.2} s of downtime, {:.1} s in total", run + 1, sample.downtime, sample.total);
        samples.push(sample);
    }
    let files = (size_mib << 10).div_ceil(file_kib);
    println!(
        "| {size_mib} MiB in {files} files, 1% changed | Downtime | Total | Added memory |\n|---|---|---|---|"
    );
    for (name, samples) in [("Shoal", shoal), ("rsync", rsync)] {
        let of = |value: fn(&Sample) -> Option<f64>, unit: &str| {
            let values: Vec<f64> = samples.iter().filter_map(value).collect();
            median(&values).map_or_else(|| "not measured".to_owned(), |value| format!("{value:.2} {unit}"))
        };
        let times = [of(|it| Some(it.downtime), "s"), of(|it| Some(it.total), "s")].join(" | ");
        println!("| {name} | {times} | {} |", of(|it| it.memory, "MB"));
    }
    Ok(())
}

/// Returns the time of the latest event of this kind on a host's engine, in seconds.
fn event_time(lab: &Lab, host: usize, event: &str) -> Result<f64> {
    let filter = format!("event={event}");
    let query = ["events", "--since", "1", "--until", "0s", "--filter", &filter, "--format", "{{.TimeNano}}"];
    let nanos: f64 = docker(lab, host, &query)?.lines().last().context("no such event")?.parse()?;
    Ok(nanos / 1e9)
}

/// Checks the copy against the volume `original` of the source, and returns the downtime.
fn downtime(lab: &Lab, original: &str) -> Result<f64> {
    let original = lab.host(SOURCE).volume_dir(original);
    bash(&lab.host(TARGET).volume_dir("data"), &format!("diff -r . {}", original.display()))?;
    Ok(event_time(lab, TARGET, "start")? - event_time(lab, SOURCE, "die")?)
}

fn with_shoal(lab: &mut Lab, application: &str) -> Result<Sample> {
    let cluster = Cluster::form(lab, Peer::Shoal, 1, 2)?;
    let create = ["service", "create", "--no-resolve-image", "--name", "db", "--stop-grace-period", "5m"];
    let rest = ["--detach", "--mount", "source=data,target=/data", "busybox:latest", "sh", "-c", application];
    wait::until("the volume report", Duration::from_secs(60), POLL, || {
        cluster.shoal(1, &["volume", "inspect", "data"])
    })?;
    cluster.docker(1, &[&create[..], &rest].concat())?;
    cluster.await_tasks("db", 1)?;
    let lab = &*cluster.lab;
    let memory = || lab.hosts().iter().map(|host| host.node_private_memory()).collect::<Result<Vec<u64>>>();
    let (idle, mut added, started_at) = (memory()?, 0, Instant::now());
    let mut command = sh::command(binary("shoal")?);
    command.args(["--host", &format!("unix://{}", cluster.socket(1).display())]);
    command.args(["volume", "move", "--quiet", "data", &format!("h{TARGET}")]);
    std::thread::scope(|scope| {
        let moving = scope.spawn(|| sh::run_checked(&mut command, TIMEOUT));
        while !moving.is_finished() {
            added = memory()?
                .iter()
                .zip(&idle)
                .map(|(now, idle)| now.saturating_sub(*idle))
                .fold(added, u64::max);
            std::thread::sleep(POLL);
        }
        moving.join().ok().context("the command panicked")?
    })?;
    let total = started_at.elapsed().as_secs_f64();
    let retired = docker(lab, SOURCE, &["volume", "ls", "--quiet"])?;
    Ok(Sample { downtime: downtime(lab, &retired)?, total, memory: Some(added as f64 / 1e6) })
}

fn with_rsync(lab: &Lab, application: &str) -> Result<Sample> {
    let run =
        ["run", "--detach", "--name", "db", "-v", "data:/data", "busybox:latest", "sh", "-c", application];
    docker(lab, SOURCE, &run)?;
    docker(lab, TARGET, &["volume", "create", "data"])?;
    let (source, target) = (lab.host(SOURCE), lab.host(TARGET));
    let config = source.dir().join("rsyncd.conf");
    std::fs::write(
        &config,
        format!("[data]\npath = {}\nuid = 0\ngid = 0\n", source.volume_dir("data").display()),
    )?;
    source
        .inside()
        .script(&format!("rsync --daemon --config {} </dev/null >/dev/null 2>&1", config.display()))?;
    let (url, dir) = (format!("rsync://{}/data/", source.address()), target.volume_dir("data"));
    wait::until("the rsync daemon", Duration::from_secs(10), POLL, || {
        target.inside().run(&["rsync", "-q", &url])
    })?;
    let script = format!("rsync -aHXS --numeric-ids --delete {url} {0}; sync -f {0}", dir.display());
    let copy = || sh::run_checked(&mut target.inside().command(["sh", "-ec", &script]), TIMEOUT);
    let started_at = Instant::now();
    copy()?;
    docker(lab, SOURCE, &["stop", "-t", "300", "db"])?;
    copy()?;
    docker(lab, TARGET, &run)?;
    let total = started_at.elapsed().as_secs_f64();
    Ok(Sample { downtime: downtime(lab, "data")?, total, memory: None })
}
