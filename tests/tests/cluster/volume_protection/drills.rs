//! Drills, and the removal of a protected stack.

use anyhow::{Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::ingress::shoal;
use shoal_tests::lab::Lab;
use shoal_tests::migration::file;
use shoal_tests::requirements;

use super::ensure_fails;
use crate::{ensure_contains, eventually};

/// Each start adds a line to the volume.
const STACK: &str = "
services:
  db:
    image: busybox:latest
    init: true
    command: [sh, -c, 'cat /run/secrets/word >>/data/starts; sleep 1d']
    secrets: [word]
    volumes: ['data:/data']
    deploy:
      placement: {constraints: [node.role == worker]}
      labels: {shoal.volume.backup: daily, shoal.volume.pause: 10s}
secrets: {word: {file: ./word}}
volumes: {data: {}}
";
const CHECK: &str = "[ $(grep -c hello /data/starts) = 2 ] && [ ! -e /sys/class/net/eth0 ]";

pub(super) fn drill_and_removal(lab: &mut Lab, peer: Peer) -> Result<()> {
    requirements::command("restic", "restic")?;
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    let repository = tempfile::tempdir_in(cluster.lab.dir())?;
    shoal(&cluster, "backup key")?;
    shoal(&cluster, &format!("backup destination set {}", repository.path().display()))?;

    file(cluster.lab, "word", "hello\n")?;
    let deploy = format!("stack deploy -c {} shop", file(cluster.lab, "drill.yml", STACK)?);
    let has_started_once = || {
        let starts = std::fs::read_to_string(cluster.lab.host(2).volume_dir("shop_data").join("starts"))?;
        ensure!(starts == "hello\n", "unexpected data: {starts}");
        Ok(())
    };
    shoal(&cluster, &deploy)?;
    eventually("the data", has_started_once)?;
    eventually("a backup", || shoal(&cluster, "volume backup shop_data"))?;

    cluster.shoal(1, &["volume", "drill", "shop_data", "--command", CHECK])?;
    ensure_fails(
        &cluster,
        "volume drill shop_data --command false --check-timeout 1s",
        "has failed the drill",
    )?;
    ensure_contains(&shoal(&cluster, "volume inspect shop_data")?, "the drill of volume shop_data")?;

    ensure_fails(&cluster, "volume rm shop_data --yes", "in use by service shop_db")?;
    ensure_fails(&cluster, "stack rm shop --volumes", "--yes")?;
    has_started_once()?;

    ensure_contains(&shoal(&cluster, "stack rm shop --volumes --yes")?, "replica")?;
    let left = cluster.docker(2, &["volume", "ls", "--quiet"])?;
    ensure!(!left.contains("shop_") && !left.contains("scratch"), "volumes are left: {left}");
    shoal(&cluster, &deploy)?;
    eventually("an empty start", has_started_once)?;

    eventually("the volume's report", || shoal(&cluster, "volume backup shop_data"))?;
    shoal(&cluster, "stack rm shop")?;
    ensure_contains(&shoal(&cluster, "stack rm shop --volumes --yes")?, "removed volume shop_data")?;
    ensure_fails(&cluster, "stack rm shop --volumes --yes", "nothing found")
}
