//! Projects outlive the hosts that built and received them.

use std::fs;

use anyhow::{Result, ensure};
use shoal_tests::cluster::{Cluster, Peer, Role};
use shoal_tests::ingress::shoal;
use shoal_tests::lab::Lab;
use shoal_tests::laptop::Checkout;
use shoal_tests::migration::file;
use shoal_tests::protection::{S3, bash};

use super::{DEPLOYER, SITE, await_site, check_out, prune, release};
use crate::{START_MAX, eventually};

/// Only h3 receives and runs the two releases, so no other host gets them for a task.
pub(super) fn lost_manager(lab: &mut Lab, peer: Peer) -> Result<()> {
    lab.discard_after_use();
    let cluster = Cluster::form(lab, peer, 3, 0)?;
    let project = Checkout::create(cluster.lab.host(4), SITE)?;
    project.log_in(&cluster, &format!("{DEPLOYER} --endpoint {}", cluster.lab.host(3).address()))?;
    cluster.place_on(3, &["app_web"], || (1..=2).try_for_each(|version| release(project, version)))?;

    prune(&cluster, &[1, 2, 3])?;
    cluster.lab.power_off(&[3, 4]);
    cluster.await_state(1, 3, "down", START_MAX)?;

    shoal(&cluster, "service scale app_web=4")?;
    await_site(cluster.lab.host(1), 2)?;

    shoal(&cluster, "stack rollback --to 1 app")?;
    await_site(cluster.lab.host(1), 1)
}

/// The cluster h1 and the laptop h2 are destroyed, and h3 and h4 replace them. h5 has the bucket.
pub(super) fn total_loss(lab: &mut Lab, peer: Peer) -> Result<()> {
    let s3 = S3::start(lab, 5)?;
    let mut cluster = Cluster::form(lab, peer, 1, 0)?;
    let key = file(cluster.lab, "backup.key", &shoal(&cluster, "backup key")?)?;
    shoal(&cluster, &format!("backup destination set {} {}", s3.url, s3.flags))?;

    let project = check_out(&cluster, 2, SITE)?;
    project.run(
        "echo MEGABYTES=30 >.env; sed -i 's|volumes: .|&data:/data, |; $a volumes: {data: }' compose.yaml",
    )?;
    project.run("shoal deploy --backup daily; shoal exec web touch /data/order")?;
    shoal(&cluster, "volume backup app_data")?;
    release(project, 2)?;
    shoal(&cluster, "volume backup app_data")?;

    let megabytes: u64 = bash(cluster.lab.host(5).dir(), "du -sm minio/backups | cut -f1")?.trim().parse()?;
    ensure!(
        (28..45).contains(&megabytes),
        "expected one copy of the layer, but the bucket has {megabytes} MB"
    );

    cluster.lab.power_off(&[1, 2]);
    fs::remove_dir_all(cluster.lab.host(1).node_data())?;
    [3, 4].into_iter().try_for_each(|host| cluster.start(host))?;

    let on_new = |args: &str| cluster.shoal(3, &Vec::from_iter(args.split_whitespace()));
    let backup = cluster.lab.dir().join("cluster.backup").display().to_string();
    let manager = cluster.lab.host(3);
    on_new(&format!("backup download --from {} {} --key-file {key} --output {backup}", s3.url, s3.flags))?;
    on_new(&format!("backup restore {backup} --key-file {key} --advertise-addr {}", manager.address()))?;
    cluster.join(4, Role::Worker, 3)?;
    on_new("node rm --force h1")?;
    on_new("volume restore app_data --replace --node h4 --yes")?;

    await_site(manager, 2)?;
    eventually("the data", || on_new("exec app_web cat /data/order")).map(drop)
}
