//! Checks that tasks are placed and kept on the node that has their local volumes.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use shoal_tests::cluster::{Cluster, Peer, containers};
use shoal_tests::lab::Lab;
use shoal_tests::runner::Scenario;

use super::placement::waits;
use super::{START_MAX, ensure_contains, eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("existing_volumes_decide_placement_unless_ambiguous", existing_volumes).light().long(),
    ours("task_waits_for_missing_recreated_or_older_volume", wrong_data).light().core(),
    ours("task_returns_to_its_volume_after_scaling_and_redeploy", scaling_and_redeploy).light().long(),
    ours("task_stays_on_node_of_its_volume_until_volume_is_repinned", pinned_task).light(),
];

const DATA: [&str; 2] = ["--mount", "source=data,target=/data"];

/// Returns the hosts that have the volume. Checks the filesystem directly, so it also works while
/// an engine is down.
pub(super) fn hosts_with_volume(lab: &Lab, name: &str) -> BTreeSet<usize> {
    let hosts = lab.hosts().iter().filter(|host| host.volume_dir(name).exists());
    hosts.map(|host| host.number()).collect()
}

/// Runs the service `ballast` on a host, so that the scheduler prefers other hosts.
fn make_busiest(cluster: &Cluster<'_>, host: usize) -> Result<()> {
    let constraint = format!("node.hostname==h{host}");
    cluster.create(1, "ballast", 1, &["--constraint", &constraint, "--restart-delay", "0s"])?;
    cluster.await_running("ballast", 1, &[], START_MAX).map(drop)
}

fn await_only_on(cluster: &Cluster<'_>, service: &str, host: usize, count: usize) -> Result<()> {
    cluster.await_running(service, count, &[], START_MAX)?;
    let running = cluster.running(service)?;
    ensure!(
        running == BTreeMap::from([(host, count)]),
        "{service} runs on {running:?}, expected {count} tasks on h{host}"
    );
    Ok(())
}

fn await_output(cluster: &Cluster<'_>, args: &[&str], expected: &[&str]) -> Result<()> {
    eventually(&format!("the output of shoal {}", args.join(" ")), || {
        let output = cluster.shoal(1, args)?;
        expected.iter().try_for_each(|text| ensure_contains(&output, text))
    })
}

fn existing_volumes(lab: &mut Lab, peer: Peer) -> Result<()> {
    for (host, name) in [(3, "data"), (2, "copied"), (3, "copied")] {
        ensure!(lab.docker(host, &["volume", "create", name])?.ok(), "failed to create volume {name}");
    }
    let cluster = Cluster::form(lab, peer, 1, 2)?;
    make_busiest(&cluster, 3)?;
    cluster.create(1, "db", 1, &DATA)?;
    await_only_on(&cluster, "db", 3, 1)?;
    await_output(&cluster, &["volume", "ls"], &["data", "copied", "h2", "h3"])?;
    await_output(&cluster, &["volume", "inspect", "data"], &["h3", "db"])?;

    cluster.create(1, "undecided", 1, &["--mount", "source=copied,target=/data"])?;
    waits(&cluster, "undecided", "shoal volume pin copied NODE")?;
    cluster.shoal(1, &["volume", "pin", "copied", "h3"])?;
    await_only_on(&cluster, "undecided", 3, 1)?;
    let hosts = ["data", "copied"].map(|name| Vec::from_iter(hosts_with_volume(cluster.lab, name)));
    ensure!(
        hosts == [vec![3], vec![2, 3]],
        "expected `data` on h3 and `copied` on h2 and h3, found {hosts:?}"
    );
    Ok(())
}

fn wrong_data(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    cluster.set_availability(1, "pause")?;
    let (host, dir) = (cluster.lab.host(2), cluster.lab.dir().display().to_string());
    let data = host.volume_dir("data").display().to_string();
    let put = |copy: &str| host.inside().script(&format!("rm -rf {data}; cp -a {dir}/{copy} {data}"));
    let deploy = || cluster.create(1, "db", 1, &DATA);
    let remove = || {
        cluster.docker(1, &["service", "rm", "db"])?;
        eventually("the container's removal", || {
            let left = cluster.lab.docker(2, &["ps", "--all", "--quiet"])?.text();
            ensure!(left.trim().is_empty(), "found {left}");
            Ok(())
        })
    };
    for copy in ["older", "current"] {
        deploy()?;
        await_only_on(&cluster, "db", 2, 1)?;
        remove()?;
        host.inside()
            .script(&format!("touch {data}/{copy}; rm -rf {dir}/{copy}; cp -a {data} {dir}/{copy}"))?;
    }

    // The engine has no event for this, so only the node can notice it in time.
    put("older")?;
    deploy()?;
    let reports = |text| await_output(&cluster, &["service", "ps", "--no-trunc", "db"], &[text]);
    reports("is older")?;
    ensure!(cluster.lab.docker(2, &["volume", "rm", "data"])?.ok(), "failed to remove the volume");
    await_output(&cluster, &["top", "--once"], &["is missing"])?;
    ensure!(hosts_with_volume(cluster.lab, "data").is_empty(), "the engine has created a new volume");
    ensure!(cluster.lab.docker(2, &["volume", "create", "data"])?.ok(), "failed to create the volume");
    await_output(&cluster, &["volume", "ls"], &["outdated"])?;
    ensure_contains(&cluster.try_shoal(1, &["volume", "pin", "data", "h2"])?.text(), "--force")?;
    ensure!(cluster.running("db")?.is_empty(), "the task has started on the wrong data");
    put("current")?;
    await_only_on(&cluster, "db", 2, 1)?;

    remove()?;
    cluster.docker(2, &["volume", "rm", "data"])?;
    deploy()?;
    await_only_on(&cluster, "db", 2, 1)
}

const STACK: &str = "
version: '3.8'
services:
  db: {image: 'busybox:latest', init: true, command: sleep 1d, volumes: ['data:/data']}
  reader:
    {image: 'busybox:latest', init: true, command: sleep 1d, volumes: ['data:/data:ro'], deploy: {replicas: 2}}
volumes: {data: {name: data}}
";

fn scaling_and_redeploy(lab: &mut Lab, peer: Peer) -> Result<()> {
    let file = lab.dir().join("volumes.yml").display().to_string();
    std::fs::write(&file, STACK)?;
    let cluster = Cluster::form(lab, peer, 1, 2)?;
    let deploy = ["stack", "deploy", "--quiet", "--compose-file", &file, "app"];
    cluster.shoal(1, &deploy)?;
    let hosts = Vec::from_iter(hosts_with_volume(cluster.lab, "data"));
    let [home] = hosts[..] else { anyhow::bail!("the volume is on hosts {hosts:?}, expected exactly one") };
    let await_stack = || {
        await_only_on(&cluster, "app_db", home, 1)?;
        await_only_on(&cluster, "app_reader", home, 2)
    };
    await_stack()?;
    make_busiest(&cluster, home)?;

    cluster.docker(1, &["service", "scale", "--detach", "app_db=0"])?;
    eventually("the removal of all tasks", || {
        let tasks = cluster.tasks(1, "app_db")?;
        ensure!(tasks.is_empty(), "expected no tasks to remain: {tasks:?}");
        Ok(())
    })?;
    cluster.docker(1, &["service", "scale", "--detach", "app_db=1"])?;
    await_stack()?;

    cluster.shoal(1, &["stack", "rm", "--quiet", "app"])?;
    ["app_db", "app_reader"]
        .iter()
        .try_for_each(|it| cluster.await_none_on(it, home, START_MAX).map(drop))?;
    let job = ["service", "create", "--name", "backup", "--mode", "replicated-job"];
    cluster.shoal(1, &[&job[..], &DATA, &["busybox:latest", "touch", "/data/backup"]].concat())?;
    ensure!(
        cluster.lab.host(home).volume_dir("data").join("backup").exists(),
        "expected the job to write its backup on h{home}, which has the volume"
    );
    cluster.shoal(1, &deploy)?;
    await_stack()?;
    let hosts = hosts_with_volume(cluster.lab, "data");
    ensure!(hosts == BTreeSet::from([home]), "the volume is on hosts {hosts:?}, expected only h{home}");
    Ok(())
}

/// Checks that a task with a volume stays on its drained or failed node until the volume is
/// repinned. The replacement of the unpinned `cache` task shows that the cluster has acted on the
/// drain or failure.
fn pinned_task(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    let delay = ["--label", "shoal.failure.delay=1s"];
    let disposable = ["--mount", "source=cache,target=/cache", "--label", "shoal.volume.disposable=cache"];
    let create_cache = || cluster.create(1, "cache", 1, &[&delay[..], &disposable].concat());
    cluster.place_on(2, &["db"], || cluster.create(1, "db", 1, &[&delay[..], &DATA].concat()))?;
    let db = containers(&cluster)?[&2].clone();
    let ensure_held = |reason: &str| {
        let remedy = if reason == "drain" { "shoal volume move data" } else { "shoal volume inspect data" };
        let expected = ["volume data", "h2", reason, remedy];
        await_output(&cluster, &["service", "ps", "--no-trunc", "db"], &expected)?;
        let tasks = cluster.tasks(1, "db")?;
        ensure!(
            tasks.len() == 1 && tasks[0]["DesiredState"] == "running",
            "expected the `db` task not to be replaced: {tasks:?}"
        );
        ensure!(containers(&cluster)?[&2].contains(&db[0]), "the container of db has stopped");
        Ok(())
    };

    cluster.place_on(2, &["cache"], create_cache)?;
    cluster.set_availability(2, "drain")?;
    cluster.await_replaced("cache", 1, 2)?;
    ensure_held("drain")?;
    cluster.set_availability(2, "active")?;

    cluster.docker(1, &["service", "rm", "cache"])?;
    cluster.await_running("cache", 0, &[], START_MAX)?;
    cluster.place_on(2, &["cache"], create_cache)?;
    cluster.lab.cut(2)?;
    cluster.await_replaced("cache", 1, 2)?;
    ensure_held("down")?;

    let rejected = cluster.try_shoal(1, &["volume", "pin", "data", "h1"])?;
    ensure!(!rejected.ok(), "the volume was pinned to a node that does not have it");
    ensure_contains(&rejected.text(), "--allow-empty")?;
    ensure_contains(
        &cluster.try_shoal(1, &["volume", "pin", "--allow-empty", "data", "h1"])?.text(),
        "--force",
    )?;
    cluster.shoal(1, &["volume", "pin", "--allow-empty", "--force", "data", "h1"])?;
    cluster.await_replaced("db", 1, 2)?;
    cluster.lab.heal(2)?;
    await_only_on(&cluster, "db", 1, 1)?;
    ensure!(cluster.lab.host(2).volume_dir("data").exists(), "expected the old volume on h2 to be kept");
    Ok(())
}
