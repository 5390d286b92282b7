//! Data outside of named volumes.

use anyhow::{Result, ensure};
use serde_json::Value;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::ingress::shoal;
use shoal_tests::lab::Lab;
use shoal_tests::protection::{await_replica, bash};
use shoal_tests::requirements;

use super::ensure_fails;
use crate::{ensure_contains, eventually};

const KEPT: &str = "db.1.kept";

/// Runs a script in the only container of a host, once there is one.
fn in_task(cluster: &Cluster<'_>, host: usize, script: &str) -> Result<String> {
    eventually("the task", || {
        let id = cluster.lab.docker(host, &["ps", "--quiet", "--filter", "name=db.1"])?.text();
        let output = cluster.lab.docker(host, &["exec", id.trim(), "sh", "-ec", script])?;
        ensure!(output.ok(), "{script}: {}", output.text());
        Ok(output.text())
    })
}

pub(super) fn restore_and_move(lab: &mut Lab, peer: Peer) -> Result<()> {
    requirements::command("restic", "restic")?;
    lab.discard_after_use();
    let dir = lab.dir().display().to_string();
    // Each host has its own files under this path, which is also a mount point.
    for host in [1, 2] {
        let script = format!("cd {dir}; mkdir -p bound bound{host}; mount --bind bound{host} bound");
        lab.host(host).inside().script(&script)?;
    }

    let cluster = Cluster::form(lab, peer, 1, 1)?;
    shoal(&cluster, "backup key")?;
    shoal(&cluster, &format!("backup destination set {dir}/repository"))?;
    let bind = format!("--mount=type=bind,source={dir}/bound,target=/bound");
    cluster
        .place_on(2, &["db"], || cluster.create(1, "db", 1, &[&bind, "--mount=target=/kept"]).map(drop))?;
    in_task(&cluster, 2, "echo old | tee /bound/rows /kept/rows")?;
    ensure_contains(&shoal(&cluster, "plan node lost h2")?, "the anonymous volume at /kept")?;

    let labels = "--label-add shoal.volume.backup=daily --label-add shoal.volume.pause=10s";
    shoal(&cluster, &format!("service update --detach {labels} db"))?;
    eventually("a backup", || shoal(&cluster, &format!("volume backup {KEPT}")))?;
    in_task(&cluster, 2, "echo new | tee /bound/rows /kept/rows")?;

    let has_old_rows = "grep old /bound/rows; grep old /kept/rows";
    shoal(&cluster, &format!("volume restore {KEPT} --replace --yes"))?;
    in_task(&cluster, 2, has_old_rows)?;
    let replaced = bash(&cluster.lab.host(2).dir().join("engine/volumes"), "cat *.replaced-*/_data/rows")?;
    ensure!(replaced.matches("new").count() == 2, "the replaced data is {replaced:?}");

    bash(cluster.lab.dir(), "touch bound1/other")?;
    ensure_fails(&cluster, "volume move db h1", "has other files")?;
    bash(cluster.lab.dir(), "rm bound1/other")?;
    eventually("the move", || shoal(&cluster, "volume move db h1"))?;
    in_task(&cluster, 1, has_old_rows)?;
    bash(cluster.lab.dir(), "grep old bound1/rows; grep old bound2/rows")?;

    in_task(&cluster, 1, "echo last >/bound/rows")?;
    shoal(&cluster, "service update --detach --label-add shoal.volume.replicas=1 db")?;
    await_replica(&cluster, KEPT, &Value::Null)?;
    shoal(&cluster, &format!("volume promote {KEPT} --force --yes"))?;
    in_task(&cluster, 2, "grep last /bound/rows").map(drop)
}
