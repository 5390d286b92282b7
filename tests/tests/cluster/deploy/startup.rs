//! Tasks that are slow to become ready, and images that are fetched before a task stops.

use anyhow::{Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::Lab;
use shoal_tests::laptop::Checkout;

use super::{check_out, ensure_tasks_stay};
use crate::{ensure_contains, eventually};

const LAPTOP: usize = 3;
const SERVICES: [&str; 3] = ["app_db", "app_unchecked", "app_web"];

pub(super) fn wait_and_prepare(lab: &mut Lab, peer: Peer) -> Result<()> {
    lab.discard_after_use();
    let mut cluster = Cluster::form(lab, peer, 1, 1)?;
    let project = check_out(&cluster, LAPTOP, "tests/projects/startup")?;
    project.run("shoal deploy --detach")?;

    eventually("a failed check and a crash loop", || {
        ensure!(cluster.tasks(1, "app_web")?.len() > 3, "{}", cluster.why("app_web"));
        ensure_contains(&project.run("shoal logs --stream health db 2>&1")?, "the health check exited")
    })?;

    for key in ["unchecked", "temporary"] {
        eventually("a started container", || project.run(&format!("shoal exec {key} true")))?;
        ensure!(cluster.running_tasks(&format!("app_{key}"))?.is_empty(), "{key} is ready too early");
        project.run(&format!("shoal exec {key} touch /go"))?;
    }

    for host in [1, 2] {
        cluster.kill(host)?;
        cluster.restart(host)?;
    }

    let project = Checkout::on(cluster.lab.host(LAPTOP));
    eventually("the end of the initialization", || project.run("shoal exec db touch /data/go"))?;
    project.run("shoal deploy")?;
    ensure!(project.run("shoal exec db cat /data/starts")? == "start", "{}", cluster.why("app_db"));
    ensure!(!project.run("shoal stack history app")?.contains("failed"), "the first release has failed");

    ensure_tasks_stay(&cluster, &SERVICES, || {
        let added = "services: {new: {image: '127.0.0.1:1/missing', depends_on: [web]}}";
        let script = format!("echo 2 >version; echo \"{added}\" >compose.override.yaml; shoal deploy");
        project.fails(&script, "failed to prepare app_new, so no task was stopped")
    })?;

    project.run("rm compose.override.yaml; shoal deploy")?;
    let host = cluster.lab.host(1);
    ensure_contains(&host.http(&host.address_with(8080), "/")?.text(), "2")?;

    // A task that has been healthy is still replaced.
    project.run("shoal exec db touch /broken")?;
    eventually("a new task", || {
        ensure_contains(&project.run("shoal exec db cat /data/starts")?, "start\nstart")
    })
}
