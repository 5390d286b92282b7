//! Paths of a project that both releases and applications change.

use anyhow::{Context as _, Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::ingress::shoal;
use shoal_tests::lab::Lab;
use shoal_tests::laptop::Checkout;
use shoal_tests::protection::S3;

use super::{check_out, ensure_tasks_stay};
use crate::{ensure_contains, eventually};

const PROJECT: &str = "tests/projects/written";
const LAPTOP: usize = 3;
const SERVICES: [&str; 2] = ["app_app", "app_web"];

/// Waits until both services have these files, each as `NAME=CONTENT`.
fn await_files(project: Checkout<'_>, site: &str, settings: &str) -> Result<()> {
    eventually(site, || {
        for service in ["app", "web"] {
            let found = project.run(&format!("shoal exec {service} sh -c 'cd /site; grep -H . $(ls -A)'"))?;
            let found = found.replace(':', "=").replace('\n', " ");
            ensure!(found == site, "{service} has {found}");
        }

        let found = project.run("shoal exec app cat /app.ini")?;
        ensure!(found == settings, "app.ini has {found}");
        Ok(())
    })
}

fn write(project: Checkout<'_>, path: &str, text: &str) -> Result<()> {
    project.run(&format!("shoal exec app sh -c 'echo {text} >{path}'")).map(drop)
}

pub(super) fn releases(lab: &mut Lab, peer: Peer) -> Result<()> {
    lab.discard_after_use();
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    let project = check_out(&cluster, LAPTOP, PROJECT)?;
    project.run("git init --quiet; git add .; shoal deploy")?;

    write(project, "/site/upload", "mine")?;
    write(project, "/app.ini", "secret")?;
    project.run("echo 2 >site/version; rm site/obsolete; shoal deploy")?;
    await_files(project, "upload=mine version=2", "secret")?;

    ensure_tasks_stay(&cluster, &SERVICES, || {
        project.fails("echo 3 >site/version; echo 1 >site/broken; shoal deploy", "pre_start")?;
        await_files(project, "upload=mine version=2", "secret")?;

        project.fails("rm site/broken; echo 3 >app.ini; shoal deploy", "--conflicts replace")?;
        await_files(project, "upload=mine version=2", "secret")
    })?;

    project.run("shoal deploy --conflicts replace")?;
    await_files(project, "upload=mine version=3", "3")?;
    ensure_contains(&project.run("shoal volume ls")?, ".replaced-")?;

    project.run("shoal stack rollback app")?;
    await_files(project, "upload=mine version=2", "secret")?;

    // The volumes and their conflicts outlast the services.
    project.run("shoal stack rm app")?;
    project.fails("shoal deploy", "--conflicts keep")?;
    project.run("shoal deploy --conflicts keep")?;
    await_files(project, "upload=mine version=3", "secret")?;

    project
        .fails("sed -i 's/^    ports/    scale: 2\\n&/' compose.yaml; shoal deploy", "--path ./site=volume")
}

/// h4 has the bucket.
pub(super) fn moves_and_restores(lab: &mut Lab, peer: Peer) -> Result<()> {
    let s3 = S3::start(lab, 4)?;
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    shoal(&cluster, "backup key")?;
    shoal(&cluster, &format!("backup destination set {} {}", s3.url, s3.flags))?;

    let project = check_out(&cluster, LAPTOP, PROJECT)?;
    project.run("git init --quiet; git add .; shoal deploy --backup daily")?;
    write(project, "/site/upload", "first")?;
    write(project, "/app.ini", "secret")?;
    shoal(&cluster, "volume backup app_project-site")?;

    project.run("echo 2 | tee site/version site/setup; rm site/obsolete; shoal deploy")?;
    project.run("shoal exec app rm /site/setup")?;
    write(project, "/site/upload", "second")?;

    let host = *cluster.running("app_app")?.keys().next().context("the application is not running")?;
    shoal(&cluster, &format!("node drain --with-volumes h{host}"))?;
    await_files(project, "upload=second version=2", "secret")?;

    // The node has never had the backup's release.
    shoal(&cluster, "volume restore app_project-site --replace --yes")?;
    await_files(project, "setup=2 upload=first version=2", "secret")?;

    project.run("echo 3 >site/version; shoal deploy")?;
    await_files(project, "setup=2 upload=first version=3", "secret")
}
