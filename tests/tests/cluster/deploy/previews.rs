//! Previews reach nothing of production, and leave nothing behind.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::ingress::{await_ok, shoal};
use shoal_tests::lab::Lab;
use shoal_tests::laptop::Checkout;

use super::task_ids;
use crate::{START_MAX, eventually};

const PREVIEWS: [&str; 2] = ["a", "b"];

/// h1 is the manager, h2 runs all tasks, and h3 is the CI job.
pub(super) fn isolate_and_expire(lab: &mut Lab, peer: Peer) -> Result<()> {
    lab.discard_after_use();
    let mut cluster = Cluster::form(lab, peer, 1, 1)?;
    shoal(&cluster, "ingress enable")?;
    shoal(&cluster, "preview enable app --domain preview.localhost")?;

    let project = Checkout::create(cluster.lab.host(3), "tests/projects/preview")?;
    project.log_in(&cluster, "--tenant app-preview")?;
    project.run(&format!("KEY=production shoal -H unix://{} deploy", cluster.socket(1).display()))?;
    let (objects, tasks) = (inventory(&cluster)?, task_ids(&cluster, "app_web")?);

    for name in PREVIEWS {
        let output = project.run(&format!("KEY=test shoal deploy --preview {name} 2>&1"))?;
        ensure!(!output.contains("--backup"), "a preview cannot have backups: {output}");
        ensure_page(&cluster, &format!("web-{name}.preview.localhost"), name)?;

        let service = format!("app-preview-{name}_web");
        let nodes = cluster.docker(1, &["service", "ps", "--format", "{{.Node}}", &service])?;
        ensure!(nodes.lines().all(|node| node == "h2"), "expected {service} on the worker: {nodes}");
    }
    ensure_isolation(project, &cluster.virtual_address("app_web")?)?;

    project.run("shoal service scale app-preview-b_web=0")?;
    let routes = shoal(&cluster, "route ls")?;
    ensure!(!routes.contains("no tasks"), "an idle preview is not a fault: {routes}");
    project.fails("sed -i s/httpd/false/ compose.yaml; KEY=test shoal deploy --preview b", "release 2")?;

    cluster.kill(2)?;
    cluster.await_state(1, 2, "down", START_MAX)?;
    shoal(&cluster, "preview enable app --lifetime 1s")?;
    eventually("the expiration", || {
        let stacks = shoal(&cluster, "stack ls")?;
        ensure!(!stacks.contains("app-preview"), "{stacks}");
        Ok(())
    })?;

    cluster.restart(2)?;
    eventually("the removal of all that the previews have created", || {
        let found = inventory(&cluster)?;
        ensure!(found == objects, "changed: {:?}", Vec::from_iter(found.symmetric_difference(&objects)));
        ensure!(task_ids(&cluster, "app_web")? == tasks, "production's task was replaced");
        Ok(())
    })?;
    ensure_page(&cluster, "app.localhost", "production")
}

fn ensure_isolation(project: Checkout<'_>, production_address: &str) -> Result<()> {
    let exec = "shoal exec -p app-preview-a web";
    ensure!(project.run(&format!("{exec} cat /run/secrets/key"))? == "test", "expected the preview's secret");
    project.fails(&format!("{exec} timeout 3 wget -O- {production_address}"), "Connecting to")?;
    project.fails("KEY=test shoal deploy", "pass --preview")?;

    // The cluster must not rely on the renaming that `shoal deploy` does.
    for (flag, name) in [
        ("--mount-add target=/stolen,source=app_data", "app_data"),
        ("--secret-add app_key", "app_key"),
        ("--network-add app_default", "app_default"),
        ("--label-add shoal.route=app.localhost:80", "app.localhost"),
    ] {
        project.fails(&format!("shoal service update --detach {flag} app-preview-a_web"), name)?;
    }
    Ok(())
}

/// The page has one line for each task that has started on its volume.
fn ensure_page(cluster: &Cluster<'_>, host: &str, expected: &str) -> Result<()> {
    let page = await_ok(cluster.lab.host(3), 1, &format!("https://{host}/"), &["--insecure"])?.body;
    ensure!(page.trim() == expected, "{host} has {page:?}");
    Ok(())
}

/// Lists the objects of the cluster, and those in the worker's engine.
fn inventory(cluster: &Cluster<'_>) -> Result<BTreeSet<String>> {
    let mut lists = Vec::new();
    for command in ["service ls -q", "secret ls -q", "network ls -q --filter scope=swarm"] {
        lists.push(cluster.docker(1, &Vec::from_iter(command.split(' ')))?);
    }
    for command in ["ps --all --format {{.Names}}", "volume ls -q", "network ls --format {{.Name}}"] {
        let output = cluster.lab.docker(2, &Vec::from_iter(command.split(' ')))?;
        ensure!(output.ok(), "failed to run `docker {command}`: {}", output.text());
        lists.push(output.stdout);
    }

    Ok(lists.iter().flat_map(|list| list.lines()).map(str::to_owned).collect())
}
