//! Copies a volume with each version as the leader, the source and the target.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::ingress::shoal;
use shoal_tests::lab::Lab;
use shoal_tests::protection::{S3, bash, copy_replicas};

use super::{EARLIER, LATER, program, restart_with};
use crate::{START_MAX, eventually};

const MANAGER: usize = 1;
const WORKER: usize = 2;
const CREATE: &str = "service create --detach --init --name app --mount source=data,target=/data \
    --label shoal.volume.replicas=1 --label shoal.volume.replicas.interval=3s \
    --label shoal.volume.backup=daily --label shoal.volume.backup.keep=last=20 \
    --label shoal.volume.pause=10s busybox:latest sleep 3600";
const POPULATE: &str = "mkdir dir; seq 100 | split -l 5 - dir/; ln -s dir/aa link
    head -c 1M /dev/urandom >table; truncate -s 3M table; ln table alias; chown 7:8 table";
const CHANGE: &str = "rm dir/$(ls dir | sed -n 3p); mktemp -p .
    dd if=/dev/urandom of=table bs=5000 count=1 seek=9 conv=notrunc";

struct Backup {
    id: String,
    /// A copy of the files that it must have.
    expected: PathBuf,
}

pub(super) fn upgrade(lab: &mut Lab, peer: Peer) -> Result<()> {
    let earlier = program(EARLIER)?;
    let later = program(LATER)?;
    let s3 = S3::start(lab, 3)?;
    for host in [MANAGER, WORKER] {
        lab.host_mut(host).use_node(Some(earlier.clone()));
    }

    let mut cluster = Cluster::form(lab, peer, 1, 1)?;
    shoal(&cluster, "backup key")?;
    shoal(&cluster, &format!("backup destination set {} {}", s3.url, s3.flags))?;
    cluster.place_on(WORKER, &["app"], || shoal(&cluster, CREATE))?;
    bash(&cluster.lab.host(WORKER).volume_dir("data"), POPULATE)?;
    let first = change_and_copy(&cluster, WORKER)?;

    install(&mut cluster, MANAGER, &later)?;
    let backup = change_and_copy(&cluster, WORKER)?;
    move_to(&cluster, MANAGER, &backup)?;
    let backup = change_and_copy(&cluster, MANAGER)?;
    restore(&cluster, "on-old-worker", "", &backup)?;

    install(&mut cluster, WORKER, &later)?;
    let backup = change_and_copy(&cluster, MANAGER)?;

    install(&mut cluster, MANAGER, &earlier)?;
    restore(&cluster, "after-downgrade", "", &backup)?;
    move_to(&cluster, WORKER, &backup)?;
    let backup = change_and_copy(&cluster, WORKER)?;

    install(&mut cluster, MANAGER, &later)?;
    let version = concat!(env!("CARGO_PKG_VERSION_MAJOR"), ".", env!("CARGO_PKG_VERSION_MINOR"));
    eventually("the finalization", || shoal(&cluster, &format!("swarm update --min-version {version}")))?;
    restore(&cluster, "from-old-leader", "", &backup)?;
    let backup = change_and_copy(&cluster, WORKER)?;
    restore(&cluster, "last", "", &backup)?;
    restore(&cluster, "first", &first.id, &first)
}

fn install(cluster: &mut Cluster<'_>, host: usize, program: &Path) -> Result<()> {
    println!("restarting h{host} with {}", program.display());
    restart_with(cluster, host, program)?;
    cluster.await_ready(MANAGER, 2)?;
    Ok(())
}

/// Changes the volume on `source`, waits until the replica matches it, and makes a backup.
fn change_and_copy(cluster: &Cluster<'_>, source: usize) -> Result<Backup> {
    let dir = PathBuf::from(bash(cluster.lab.dir(), "mktemp -d -p $PWD")?.trim());
    let expected = dir.join("expected");
    bash(&cluster.lab.host(source).volume_dir("data"), &format!("{CHANGE}; cp -a . {}", expected.display()))?;

    let target = if source == MANAGER { WORKER } else { MANAGER };
    eventually("the change in the replica", || {
        copy_replicas(cluster.lab, target, &["data"], &dir)?;
        ensure_same(&dir.join("data"), &expected)
    })?;

    shoal(cluster, "volume backup data")?;
    let ids = shoal(cluster, "volume backups data --quiet")?;
    Ok(Backup { id: ids.lines().next().context("no backup")?.to_owned(), expected })
}

fn move_to(cluster: &Cluster<'_>, host: usize, last: &Backup) -> Result<()> {
    shoal(cluster, &format!("volume move data h{host}"))?;
    cluster.await_running("app", 1, &[], START_MAX)?;
    ensure_same(&cluster.lab.host(host).volume_dir("data"), &last.expected)
}

/// Creates the volume `name`, and compares it with `backup`. An empty `id` selects the default.
fn restore(cluster: &Cluster<'_>, name: &str, id: &str, backup: &Backup) -> Result<()> {
    shoal(cluster, &format!("volume restore data {id} --name {name} --node h{WORKER}"))?;
    ensure_same(&cluster.lab.host(WORKER).volume_dir(name), &backup.expected)
}

fn ensure_same(found: &Path, expected: &Path) -> Result<()> {
    let script = format!(
        r"list() {{ find $1 -mindepth 1 -printf '%P %M %U:%G %n %T@ %l\n' | sort; }}
        diff -r . {0}; diff <(list .) <(list {0})",
        expected.display()
    );
    bash(found, &script).map(drop)
}
