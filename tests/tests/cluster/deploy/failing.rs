//! Releases that fail, are refused, or find a service stopped.

use anyhow::{Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::ingress::shoal;
use shoal_tests::lab::Lab;
use shoal_tests::laptop::Checkout;

use super::ensure_tasks_stay;
use crate::{ensure_contains, eventually};

const LAPTOP: usize = 2;

/// Returns a script that deploys with one default of the Compose file replaced.
fn with_mistake(default: &str, mistake: &str, flags: &str) -> String {
    format!(
        "git checkout -q compose.yaml; sed -i 's#:-{default}}}#:-{mistake}}}#' compose.yaml; shoal deploy {flags}"
    )
}

pub(super) fn harmless(lab: &mut Lab, peer: Peer) -> Result<()> {
    lab.discard_after_use();
    let cluster = Cluster::form(lab, peer, 1, 0)?;
    shoal(&cluster, "ingress enable")?;

    let (project, host) =
        (Checkout::create(cluster.lab.host(LAPTOP), "tests/projects/failing")?, cluster.lab.host(1));
    project.log_in(&cluster, "--stack app --allow port:8080 --allow host:lab")?;
    let serves = |version: &str| {
        eventually("the page", || ensure_contains(&host.http(&host.address_with(8080), "/")?.text(), version))
    };

    let first = project.run(&format!("{} 2>&1", with_mistake("80", "81", "")))?;
    ensure_contains(&first, "nothing answers on the published port 8080")?;
    project.run("git checkout -q compose.yaml; shoal deploy; shoal exec worker touch /uploads/photo")?;

    project.run("echo 2 >version")?;
    project.fails(&with_mistake("exec sleep 1d", "exit 1", ""), "failed and was rolled back")?;
    project.run("echo 1 >version; shoal exec web test -e /uploads/photo")?;
    serves("1")?;
    ensure!(!project.run("shoal stack history app")?.contains("partly"), "a service has stayed");

    project.fails(&with_mistake("80", "81", ""), "does not listen on port 81")?;
    serves("1")?;

    ensure_tasks_stay(&cluster, &["app_web", "app_worker"], || {
        project.fails(&with_mistake("uploads", "other", ""), "--leave-data app_uploads")
    })?;

    // Without its index page, the server answers with 404.
    let visitor = format!(
        "while :; do curl -so /dev/null -H 'Host: lab' http://{}/ || true; sleep 0.2; done >/dev/null 2>&1 &
        trap \"kill $!\" EXIT; until curl -sfo /dev/null -H 'Host: lab' http://{0}/; do sleep 0.2; done",
        host.address()
    );
    project.fails(&format!("{visitor}; {}", with_mistake("/www", "/tmp", "")), "with status 404")?;
    project.run(&format!("{visitor}; {}", with_mistake("/www", "/tmp", "--accept-4xx")))?;

    project.run("git checkout -q compose.yaml; shoal deploy")?;
    for task in cluster.running_tasks("app_web")? {
        let container = task["Status"]["ContainerStatus"]["ContainerID"].as_str().unwrap_or_default();
        cluster.lab.docker(1, &["stop", container])?;
    }
    eventually("the stopped tasks", || {
        ensure!(cluster.running_tasks("app_web")?.is_empty());
        Ok(())
    })?;

    ensure!(!project.run("shoal deploy")?.contains("up to date"), "the stopped tasks were not noticed");
    serves("1")
}
