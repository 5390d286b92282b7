//! Benchmarks the replica of a PostgreSQL database under load, and its automatic promotion.
//!
//! Run `bench replicas` as root. `ext4` uses the file system of the lab's directory.
//!
//! The database has 1 GB and 150 transactions per second, and the interval is 10 s. The peer is the
//! manual procedure: `docker pause`, `cp -a --reflink=auto`, `docker unpause`.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use serde_json::Value;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::ingress::shoal;
use shoal_tests::lab::Lab;
use shoal_tests::protection::*;
use shoal_tests::stats::median;
use shoal_tests::{postgres, wait};

const SOURCE: usize = 2;
const SCALE: u32 = 68;
const ROUNDS: usize = 8;
const TIMEOUT: Duration = Duration::from_secs(1800);
const POLL: Duration = Duration::from_millis(100);
const REPLICATE: &str = "service update --detach db --label-add shoal.volume.replicas=1 \
                         --label-add shoal.volume.replicas.interval=10s";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The cases to run.
    #[arg(value_parser = CASES, default_values = CASES)]
    cases: Vec<String>,
}

const CASES: [&str; 3] = ["ext4", "xfs", "idle"];

pub(crate) fn run(options: &Options) -> Result<()> {
    for case in &options.cases {
        match case.as_str() {
            "idle" => idle()?,
            file_system => database(file_system)?,
        }
    }
    Ok(())
}

fn database(file_system: &str) -> Result<()> {
    let mut lab = Lab::up(SOURCE)?;
    let volumes = lab.host(SOURCE).dir().join("engine/volumes");
    if file_system == "xfs" {
        mount_xfs(lab.host(SOURCE), &volumes, "8G")?;
    }
    postgres::import_image(&lab, &[1, SOURCE])?;
    let cluster = Cluster::form(&mut lab, Peer::Shoal, 1, 1)?;
    cluster.place_on(SOURCE, &["db"], || create_postgres(&cluster, "failure.at-most-one=true"))?;
    let (client, source) = (cluster.lab.host(1), cluster.lab.host(SOURCE));
    init_pgbench(client, SCALE)?;
    let memory = || Ok::<_, anyhow::Error>([client.node_private_memory()?, source.node_private_memory()?]);
    let (idle_memory, load) = (memory()?, start_pgbench(client, TIMEOUT)?);

    let container = cluster.lab.docker(SOURCE, &["ps", "--quiet"])?.text();
    let (docker, started_at) =
        (format!("docker -H unix://{}", source.engine_socket().display()), Instant::now());
    let (id, dir) = (container.trim(), volumes.display());
    source.inside().script(&format!(
        "{docker} pause {id}; cp -a --reflink=auto {dir}/pg {dir}/copy; {docker} unpause {id}"
    ))?;
    let manual = started_at.elapsed().as_secs_f64();
    source.inside().script(&format!("rm -r {dir}/copy"))?;

    shoal(&cluster, &format!("{REPLICATE} --label-add shoal.volume.replicas.promote-max-age=2m"))?;
    let (mut pauses, mut last, mut failures, mut added) = (Vec::new(), Value::Null, 0, 0);
    let mut was_failing = false;
    wait::until("the rounds", TIMEOUT, POLL, || {
        let replica = volume(&cluster, "pg")?["Replicas"][0].clone();
        let is_failing = replica["Status"]["Error"].as_str().is_some_and(|error| !error.is_empty());
        failures += usize::from(is_failing && !was_failing);
        was_failing = is_failing;
        if std::mem::replace(&mut last, replica["Status"]["SucceededAt"].clone()) != last {
            pauses.extend(replica["PauseSeconds"].as_f64());
        }
        added = memory()?
            .into_iter()
            .zip(idle_memory)
            .map(|(now, before)| now.saturating_sub(before))
            .fold(added, u64::max);
        wait::seen(pauses.len() >= ROUNDS, || replica.to_string())
    })?;
    let (has_failed_query, bytes) =
        (load.output().contains("abort"), volume(&cluster, "pg")?["Size"].as_f64());
    // The worst moment is just before a round ends.
    sleep(Duration::from_secs(7));
    let newest = "SELECT extract(epoch FROM max(mtime)) FROM pgbench_history";
    let written_until: f64 = psql(client, newest)?.parse()?;
    drop(load);

    cluster.lab.power_off(&[SOURCE]);
    let client = cluster.lab.host(1);
    let (_, recovery) = wait::until("a write", TIMEOUT, POLL, || psql(client, "CREATE TABLE promoted ()"))?;
    let lost = written_until - psql(client, newest)?.parse::<f64>()?;
    println!("{file_system}, volume of {:.2} GB, {ROUNDS} rounds", bytes.unwrap_or_default() / 1e9);
    let (typical, longest) =
        (median(&pauses).context("no rounds")?, pauses.iter().copied().fold(0.0, f64::max));
    println!("  pause: median {typical:.3} s, longest {longest:.3} s; manual copy {manual:.3} s");
    println!("  periods of abandoned rounds: {failures}; failed queries: {has_failed_query}");
    println!("  added memory: {:.1} MB", added as f64 / 1e6);
    println!("  promotion: writes after {:.1} s, {lost:.1} s of writes lost", recovery.as_secs_f64());
    Ok(())
}

fn idle() -> Result<()> {
    let mut lab = Lab::up(SOURCE)?;
    let cluster = Cluster::form(&mut lab, Peer::Shoal, 1, 1)?;
    let create = "service create --detach --name db --mount source=data,target=/data busybox:latest sleep 1d";
    cluster.place_on(SOURCE, &["db"], || shoal(&cluster, create))?;
    let source = cluster.lab.host(SOURCE);
    bash(&source.volume_dir("data"), "head -c 10G /dev/zero | split -b 10M; sleep 2")?;
    shoal(&cluster, REPLICATE)?;
    let (mut replica, _) =
        wait::until("the first copy", TIMEOUT, POLL, || await_replica(&cluster, "data", &Value::Null))?;
    replica = await_replica(&cluster, "data", &replica)?;
    let (before, mut pause) = (source.node_read_bytes()?, 0.0);
    for _ in 0..3 {
        replica = await_replica(&cluster, "data", &replica)?;
        pause += replica["PauseSeconds"].as_f64().context("no pause")?;
    }
    println!(
        "idle volume of 10 GiB, 3 rounds\n  pause: {pause} s; the daemon read {} kB in total",
        (source.node_read_bytes()? - before) / 1000
    );
    Ok(())
}
