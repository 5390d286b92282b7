//! Looks into a backup, restores it, and undoes a restore and a failover.

use anyhow::{Context as _, Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::ingress::shoal;
use shoal_tests::lab::Lab;
use shoal_tests::migration::file;
use shoal_tests::requirements;

use super::ensure_fails;
use crate::{ensure_contains, eventually};

/// The volume `cache` stays empty. Like a database, the program needs time before it can be queried.
const STACK: &str = "
services:
  db:
    image: busybox:latest
    init: true
    command: [sh, -c, 'sleep 2; touch /ready; sleep 1d']
    healthcheck: {test: [CMD, test, -e, /ready], interval: 1s, start_period: 1m}
    volumes: ['cache:/cache', 'data:/data']
    deploy:
      labels: {shoal.volume.backup: daily, shoal.volume.replicas: '1', shoal.volume.pause: 10s}
volumes: {cache: {}, data: {}}
";

fn execute(cluster: &Cluster<'_>, script: &str) -> Result<String> {
    cluster.shoal(1, &["exec", "shop_db", "sh", "-c", script])
}

fn ensure_rows(cluster: &Cluster<'_>, expected: &str) -> Result<()> {
    let rows = execute(cluster, "xargs </data/rows")?;
    ensure!(rows.trim() == expected, "expected the rows {expected}: {rows}");
    Ok(())
}

/// Runs a command that replaces data, and returns the command that it names to undo that.
fn replace(cluster: &Cluster<'_>, args: &str) -> Result<String> {
    let output = cluster.try_shoal(1, &Vec::from_iter(args.split_whitespace()))?;
    let text = output.text();
    ensure!(output.ok(), "shoal {args} failed: {text}");

    let undo = text.lines().find_map(|line| line.split_once(": shoal ")).context("no command undoes it")?;
    Ok(format!("{} --yes", undo.1))
}

fn look_into_backup(cluster: &Cluster<'_>) -> Result<()> {
    let run = |script| cluster.try_shoal(1, &["run", "--backup", "latest", "shop_db", "sh", "-c", script]);

    let query = run("[ -e /ready ] && [ ! -e /sys/class/net/eth0 ] && cat /data/rows && rm /data/rows")?;
    ensure!(query.ok(), "the query failed: {}", query.text());
    ensure_contains(&query.text(), "old")?;
    ensure!(!query.text().contains("new\n"), "the query has seen production: {}", query.text());

    let mistake = run("echo syntax error >&2; exit 3")?;
    ensure!(!mistake.ok() && mistake.text().matches("syntax error").count() == 1, "{}", mistake.text());
    ensure_fails(cluster, "run --backup ffffffffff shop_db true", "has no backup")
}

pub(super) fn look_restore_and_undo(lab: &mut Lab, peer: Peer) -> Result<()> {
    requirements::command("restic", "restic")?;
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    let repository = tempfile::tempdir_in(cluster.lab.dir())?;
    shoal(&cluster, "backup key")?;
    shoal(&cluster, &format!("backup destination set {}", repository.path().display()))?;
    shoal(&cluster, &format!("stack deploy -c {} shop", file(cluster.lab, "shop.yml", STACK)?))?;

    execute(&cluster, "echo old >/data/rows")?;
    eventually("a backup", || shoal(&cluster, "volume backup shop_data"))?;
    execute(&cluster, "echo new >>/data/rows")?;

    look_into_backup(&cluster)?;
    ensure_rows(&cluster, "old new")?;

    // The empty volume stands for its group.
    let undo = replace(&cluster, "volume restore shop_cache --replace --yes")?;
    ensure_rows(&cluster, "old")?;
    ensure_contains(&shoal(&cluster, "volume ls")?, "set aside")?;
    replace(&cluster, &undo)?;
    ensure_rows(&cluster, "old new")?;

    let undo = eventually("a failover", || replace(&cluster, "volume failover shop_data --force --yes"))?;
    execute(&cluster, "echo wrong >/data/rows")?;
    eventually("the return to the old node", || replace(&cluster, &undo))?;
    ensure_rows(&cluster, "old new")?;

    shoal(&cluster, "stack rm shop --volumes --yes")?;
    for host in [1, 2] {
        let left = cluster.docker(host, &["volume", "ls", "--quiet"])?;
        ensure!(!left.contains("shop_") && !left.contains("scratch"), "volumes are left: {left}");
    }
    Ok(())
}
