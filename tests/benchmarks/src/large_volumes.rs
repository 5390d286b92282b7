//! Benchmarks the replica and the backup of a large database, and of a volume with many files.
//!
//! Run `bench large-volumes` as root. It needs about four times the database's size on the lab's
//! disk. The volume's host has run `shoal volume store`. The peer is plain restic on that host,
//! which reads the live files and uploads them to the same S3 server.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::ingress::{self, shoal};
use shoal_tests::lab::{Host, Lab, binary};
use shoal_tests::protection::*;
use shoal_tests::{postgres, wait};

const MANAGER: usize = 1;
const SOURCE: usize = 2;
const BUCKET: usize = 3;
const VOLUME: &str = "pg";
const PAUSES: usize = 4;
const TIMEOUT: Duration = Duration::from_secs(3600);
const POLL: Duration = Duration::from_millis(500);
/// The scale of `pgbench` that gives 1 GB, and the number of accounts in one page of its table.
const SCALE_PER_GB: u32 = 67;
const ACCOUNTS_PER_PAGE: u32 = 61;
const FILES_PER_DIRECTORY: u32 = 1000;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The cases to run.
    #[arg(value_parser = CASES, default_values = CASES)]
    cases: Vec<String>,
    /// The size of the database.
    #[arg(long, default_value_t = 10)]
    gigabytes: u32,
    /// The number of files, each of 4 KiB.
    #[arg(long, default_value_t = 500_000)]
    files: u32,
}

const CASES: [&str; 2] = ["database", "files"];

pub(crate) fn run(options: &Options) -> Result<()> {
    for case in &options.cases {
        let mut lab = Lab::up(BUCKET)?;
        match case.as_str() {
            "database" => database(&mut lab, options.gigabytes)?,
            _ => files(&mut lab, options.files)?,
        }
    }
    Ok(())
}

fn database(lab: &mut Lab, gigabytes: u32) -> Result<()> {
    postgres::import_image(lab, &[MANAGER, SOURCE])?;
    let site = Site::start(lab, gigabytes * 3 / 2 + 4)?;
    let cluster = &site.cluster;
    let host = cluster.lab.host(SOURCE);

    let scale = gigabytes * SCALE_PER_GB;
    cluster.place_on(SOURCE, &["db"], || create_postgres(cluster, ""))?;
    wait::until("the database", TIMEOUT, POLL, || psql(host, "SELECT 1"))?;
    // Rows from the client are stored frozen, so that no vacuum rewrites them later.
    script(host, &format!("pgbench -h {} -U postgres -qi -I dtgvp -s {scale} postgres", host.address()))?;
    psql(host, "CHECKPOINT")?;

    println!("PostgreSQL of {gigabytes} GB");
    site.measure_copies("PG_VERSION", || {
        let accounts = format!("generate_series(1, {scale} * 100000, {ACCOUNTS_PER_PAGE} * 100)");
        psql(
            host,
            &format!("SELECT 1 FROM pgbench_accounts WHERE aid = ANY(ARRAY(SELECT {accounts})) FOR UPDATE"),
        )?;
        psql(host, "CHECKPOINT")
    })?;

    let load = start_pgbench(host, TIMEOUT)?;
    site.measure_pauses()?;
    ensure!(!load.output().contains("abort"), "a query failed: {}", load.output());
    Ok(())
}

fn files(lab: &mut Lab, count: u32) -> Result<()> {
    let site = Site::start(lab, count / 100_000 + 2)?;
    let cluster = &site.cluster;

    let mount = format!("--mount=source={VOLUME},target=/data");
    let writer = "while :; do date >>/data/log; sleep 0.1; done";
    let create = ["service", "create", "--detach", "--name=db", &mount, "busybox:latest", "sh", "-c", writer];
    cluster.place_on(SOURCE, &["db"], || cluster.shoal(MANAGER, &create))?;
    site.in_volume(&format!(
        "for d in $(seq {}); do mkdir $d; head -c {}K /dev/urandom | split -b 4K -d -a 3 - $d/; done",
        count / FILES_PER_DIRECTORY,
        FILES_PER_DIRECTORY * 4
    ))?;

    println!("{count} files");
    site.measure_copies("1/001", || site.in_volume("for file in */?00; do echo changed 1<>$file; done"))?;
    site.measure_pauses()
}

fn script(host: &Host, script: &str) -> Result<String> {
    ingress::run(host, &["bash", "-ec", script], TIMEOUT)
}

fn megabytes(bytes: u64) -> f64 {
    bytes as f64 / 1e6
}

/// Prints the duration of `work`, and the bytes that `sender` has sent in that time.
fn report(name: &str, sender: &Host, work: impl FnOnce() -> Result<String>) -> Result<()> {
    let started_at = Instant::now();
    let before = sender.sent_bytes()?;
    work()?;

    let sent = megabytes(sender.sent_bytes()? - before);
    println!("  {name}: {:.1} s, {sent:.1} MB", started_at.elapsed().as_secs_f64());
    Ok(())
}

/// A cluster with a backup destination, whose worker has a store.
struct Site<'lab> {
    cluster: Cluster<'lab>,
    s3: S3,
}

impl<'lab> Site<'lab> {
    fn start(lab: &'lab mut Lab, store_gigabytes: u32) -> Result<Self> {
        create_store(lab, SOURCE, &format!("{store_gigabytes}G"))?;
        let s3 = S3::start(lab, BUCKET)?;

        let cluster = Cluster::form(lab, Peer::Shoal, 1, 1)?;
        shoal(&cluster, "backup key")?;
        shoal(&cluster, &format!("backup destination set {} {}", s3.url, s3.flags))?;
        Ok(Self { cluster, s3 })
    }

    fn in_volume(&self, commands: &str) -> Result<String> {
        let host = self.cluster.lab.host(SOURCE);
        script(host, &format!("cd {}; {commands}", host.volume_dir(VOLUME).display()))
    }

    /// Runs a command of the CLI that can take long.
    fn shoal(&self, args: &str) -> Result<String> {
        let host = self.cluster.lab.host(MANAGER);
        let program = binary("shoal")?;
        script(host, &format!("{} --host unix://{} {args}", program.display(), host.node_socket().display()))
    }

    fn restic(&self, args: &str) -> Result<String> {
        let S3 { url, variables, .. } = &self.s3;
        let cache = self.cluster.lab.dir().join("restic-cache");
        self.in_volume(&format!(
            "{variables} RESTIC_PASSWORD=plain restic -q --cache-dir {} -r {url}-plain {args}",
            cache.display()
        ))
    }

    /// Sets a label, whose prefix `shoal.volume.` is omitted.
    fn label(&self, label: &str) -> Result<String> {
        self.shoal(&format!("service update --detach db --label-add shoal.volume.{label}"))
    }

    /// Sets a label, and waits for the next success of the work whose status is at `pointer`.
    fn run_work(&self, label: &str, pointer: &str) -> Result<String> {
        let status = || -> Result<Value> {
            Ok(volume(&self.cluster, VOLUME)?.pointer(pointer).cloned().unwrap_or_default())
        };
        let before = status()?;

        let output = self.label(label)?;
        wait::until(label, TIMEOUT, POLL, || {
            let now = status()?;
            wait::seen(now["SucceededAt"] != before["SucceededAt"], || now.to_string())
        })?;
        Ok(output)
    }

    /// Runs one round, which `label` makes due.
    fn round(&self, label: &str) -> Result<String> {
        self.run_work(label, "/Replicas/0/Status")?;
        self.label("replicas.interval=24h")
    }

    /// `change` modifies 1% of the data.
    fn measure_copies(&self, small_file: &str, change: impl Fn() -> Result<String>) -> Result<()> {
        let [manager, source, bucket] = [MANAGER, SOURCE, BUCKET].map(|number| self.cluster.lab.host(number));

        report("first round", source, || self.round("replicas=1"))?;
        let size = volume(&self.cluster, VOLUME)?["Size"].as_u64().context("the volume has no size")?;
        println!("  volume: {:.0} MB", megabytes(size));

        self.restic("init")?;
        report("first backup", manager, || self.run_work("backup=daily", "/Backups"))?;
        report("first backup, plain restic", source, || self.restic("backup ."))?;

        change()?;
        let before = source.node_read_bytes()?;
        report("round after a change of 1%", source, || self.round("replicas.interval=5s"))?;
        println!("  read in that round: {:.1} MB", megabytes(source.node_read_bytes()? - before));

        report("second backup", manager, || self.shoal(&format!("volume backup {VOLUME}")))?;
        report("second backup, plain restic", source, || self.restic("backup ."))?;

        let restore = format!("volume restore {VOLUME} --path {small_file} --name one-file");
        report("restoring one file", bucket, || self.shoal(&restore))?;
        report("restoring one file, plain restic", bucket, || {
            self.restic(&format!("dump latest /{small_file} | wc"))
        })
    }

    fn measure_pauses(&self) -> Result<()> {
        self.shoal("service update --detach db --label-rm shoal.volume.backup")?;

        let mut pauses = Vec::new();
        for _ in 0..PAUSES {
            self.round("replicas.interval=15s")?;
            pauses.extend(volume(&self.cluster, VOLUME)?["Replicas"][0]["PauseSeconds"].as_f64());
        }
        println!("  pauses under load: {pauses:.3?} s");
        Ok(())
    }
}
