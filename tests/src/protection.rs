//! Applications, storage and checks for the replicas and backups of volumes.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::cluster::Cluster;
use crate::ingress::{self, PYTHON, shoal};
use crate::lab::{Host, Lab, Process, binary};
use crate::{postgres, requirements, sh, wait};

/// The application with SQLite and memory mappings. See its documentation.
const LEDGER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/ledger.py");
const TIMEOUT: Duration = Duration::from_secs(300);
const POLL: Duration = Duration::from_millis(100);
/// The differences between the sums that every `pgbench` transaction changes alike.
const PGBENCH_CHECK: &str = "SELECT 'sums ' || count(DISTINCT s) FROM (SELECT sum(abalance) s FROM pgbench_accounts \
    UNION ALL SELECT sum(tbalance) FROM pgbench_tellers UNION ALL SELECT sum(bbalance) FROM pgbench_branches \
    UNION ALL SELECT coalesce(sum(delta), 0) FROM pgbench_history) sums";

/// Runs a script outside the lab's hosts.
pub fn bash(dir: &Path, script: &str) -> Result<String> {
    sh::run_checked(sh::command("bash").args(["-eo", "pipefail", "-c", script]).current_dir(dir), TIMEOUT)
}

fn label_flags(labels: &str) -> Vec<String> {
    labels.split_whitespace().map(|label| format!("--label=shoal.{label}")).collect()
}

/// Creates the service `ledger` with the volumes `one` and `two`. `labels` omit the prefix
/// `shoal.`.
pub fn create_ledger(cluster: &Cluster<'_>, labels: &str, flags: &[&str]) -> Result<()> {
    let python = requirements::command(PYTHON, "python3")?.canonicalize()?;
    let (script, labels) =
        (format!("--mount=type=bind,source={LEDGER},target=/ledger.py,readonly"), label_flags(labels));
    let mut all = vec![
        &script,
        "--env=PYTHONHOME=/usr",
        "--mount=source=one,target=/one",
        "--mount=source=two,target=/two",
    ];
    all.extend(labels.iter().map(String::as_str).chain(flags.iter().copied()));
    ingress::create(
        cluster,
        "ledger",
        &all,
        &python.to_string_lossy(),
        &["/ledger.py", "write", "/one", "/two"],
    )
}

/// Returns the number of transfers in copies of the ledger's volumes. Fails if they are
/// inconsistent.
pub fn check_ledger(one: &Path, two: &Path) -> Result<u64> {
    Ok(sh::run_checked(sh::command(PYTHON).args([LEDGER, "check"]).args([one, two]), TIMEOUT)?
        .trim()
        .parse()?)
}

/// Creates the service `db` with the volume `pg`, on port 5432. The image must have been imported.
pub fn create_postgres(cluster: &Cluster<'_>, labels: &str) -> Result<()> {
    let flags = "--detach --name db --publish 5432:5432 --stop-signal INT --mount source=pg,target=/var/lib/postgresql/data";
    shoal(cluster, &format!("service create {flags} {} {}", label_flags(labels).join(" "), postgres::IMAGE))
        .map(drop)
}

/// Runs SQL through the published port of `host`.
pub fn psql(host: &Host, sql: &str) -> Result<String> {
    let program = ["env", "PGCONNECT_TIMEOUT=2", "psql", "-h", host.address(), "-U", "postgres", "-Atc", sql];
    Ok(ingress::run(host, &program, TIMEOUT)?.trim().to_owned())
}

/// Waits for the database, and fills it with 15 MB for each unit of `scale`.
pub fn init_pgbench(host: &Host, scale: u32) -> Result<()> {
    wait::until("the database", TIMEOUT, POLL, || psql(host, "SELECT 1"))?;
    let scale = scale.to_string();
    ingress::run(
        host,
        &["pgbench", "-h", host.address(), "-U", "postgres", "-qi", "-I", "dtGp", "-s", &scale, "postgres"],
        TIMEOUT,
    )
    .map(drop)
}

/// Starts 150 transactions per second for this time. The output reports failed ones.
pub fn start_pgbench(host: &Host, time: Duration) -> Result<Process<'_>> {
    let script = format!(
        "exec pgbench -h {} -U postgres -n -c 2 -R 150 -T {} postgres",
        host.address(),
        time.as_secs()
    );
    Process::start(host, "pgbench", &["sh", "-c", &script])
}

/// Recovers a copy of a `pgbench` database, which must be in a directory that all users can enter,
/// and compares its balances.
pub fn check_postgres(copy: &Path) -> Result<()> {
    let script = format!(
        "rm -f postmaster.pid; chown -R postgres .; home=/usr/lib/postgresql/$(cat PG_VERSION)
        echo \"{PGBENCH_CHECK}\" | runuser -u postgres -- $home/bin/postgres --single -F -c jit=off -D . postgres 2>&1"
    );
    let output = bash(copy, &script)?;
    ensure!(output.contains("\"sums 1\""), "the balances differ: {output}");
    Ok(())
}

/// Returns the API's view of a volume.
pub fn volume(cluster: &Cluster<'_>, name: &str) -> Result<Value> {
    cluster.api(1).get(&format!("/shoal/v1/volumes/{name}"))
}

/// Waits for a replica on another node whose recovery point is later than `after`, and returns it.
pub fn await_replica(cluster: &Cluster<'_>, name: &str, after: &Value) -> Result<Value> {
    let time = |replica: &Value| replica["Status"]["SucceededAt"].as_str().map(str::to_owned);
    let find = || {
        let volume = volume(cluster, name)?;
        let mut replicas = volume["Replicas"].as_array().into_iter().flatten();
        let found = replicas.find(|replica| replica["IsLocal"] == false && time(replica) > time(after));
        found.cloned().with_context(|| format!("no newer replica: {volume}"))
    };
    Ok(wait::until(&format!("a replica of {name}"), TIMEOUT / 3, POLL, find)?.0)
}

/// Returns the number of the host with this name, such as 2 for `h2`.
pub(crate) fn host_number(name: &str) -> Option<usize> {
    name.strip_prefix('h')?.parse().ok()
}

/// Returns the number of the host in a `Node` field.
pub fn host_of(object: &Value) -> Result<usize> {
    object["Node"].as_str().and_then(host_number).with_context(|| format!("no host in {object}"))
}

/// Copies the replicas of `volumes` on `host` into `to`, and returns the content of their `point`
/// files. Fails if a round interferes.
pub fn copy_replicas(lab: &Lab, host: usize, volumes: &[&str], to: &Path) -> Result<String> {
    // Only the copying must fit between two rounds, so the earlier copy is removed first.
    let script = format!(
        "for v in {0}; do rm -rf {1}/$v; done
        cd */volumes; points() {{ for v in {0}; do cat $v/point; done; }}; before=$(points)
        for v in {0}; do test -z \"$(find $v -maxdepth 1 -name 'journal-*' -o -name next)\"; done
        for v in {0}; do cp -a $v/data {1}/$v; done
        test \"$before\" = \"$(points)\"; echo $before",
        volumes.join(" "),
        to.display()
    );
    bash(&lab.host(host).replica_dir(), &script)
}

/// Mounts a new XFS file system of this size on `dir` of a host. Returns the path of its image.
pub fn mount_xfs(host: &Host, dir: &Path, size: &str) -> Result<String> {
    requirements::command("mkfs.xfs", "xfsprogs")?;
    let (image, dir) = (host.dir().join("xfs.img").display().to_string(), dir.display());
    host.inside().script(&format!(
        "truncate -s {size} {image}; mkfs.xfs -q {image}; mkdir -p {dir}; mount -o loop {image} {dir}"
    ))?;
    Ok(image)
}

/// Runs `shoal volume store` on a host, without changing the machine's `/etc/fstab`.
pub fn create_store(lab: &mut Lab, number: usize, size: &str) -> Result<()> {
    requirements::command("mkfs.btrfs", "btrfs-progs")?;
    lab.discard_after_use();
    lab.host_mut(number).stop_engine()?;

    let host = lab.host(number);
    host.inside().script(&format!(
        "cd {}; touch fstab; mount --bind fstab /etc/fstab; {} volume store --data-root engine --size {size} --yes",
        host.dir().display(),
        binary("shoal")?.display()
    ))?;
    lab.start_engine(number)
}

/// An S3 server, which runs until its host's processes are killed.
pub struct S3 {
    pub url: String,
    /// The flags with the credentials.
    pub flags: String,
    /// The same as variables for restic.
    pub variables: String,
}

impl S3 {
    pub fn start(lab: &mut Lab, host: usize) -> Result<Self> {
        requirements::command("restic", "restic")?;
        let program = requirements::client("minio/bin/minio")?;
        lab.discard_after_use();
        let (host, secret) = (lab.host(host), "minio-secret");
        let dir = host.dir().display();
        host.inside().script(&format!(
            "echo {secret} >{dir}/s3-secret; export MINIO_ROOT_USER=minio MINIO_ROOT_PASSWORD={secret} MINIO_BROWSER=off MINIO_UPDATE=off
            setsid {} server --config-dir {dir}/minio-config {dir}/minio </dev/null >{dir}/minio.log 2>&1 &",
            program.display()
        ))?;
        let server = host.address_with(9000);
        let is_ready = || wait::seen(host.http(&server, "/minio/health/cluster")?.status == 200, String::new);
        wait::until("the S3 server", TIMEOUT / 5, POLL, is_ready)?;
        Ok(Self {
            url: format!("s3:http://{server}/backups/production"),
            flags: format!("--access-key-id minio --secret-key-file {dir}/s3-secret"),
            variables: format!("AWS_ACCESS_KEY_ID=minio AWS_SECRET_ACCESS_KEY={secret}"),
        })
    }
}
