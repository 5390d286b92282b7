//! `shoal import-swarm` between a real Docker Swarm and a Shoal cluster on the same hosts.

mod lifecycle;

use std::process::Stdio;
use std::thread;

use anyhow::{Context as _, Result, anyhow, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::engine;
use shoal_tests::lab::{Lab, address};
use shoal_tests::migration::{self, migrate, swarm, try_migrate};
use shoal_tests::runner::Scenario;

use super::{ensure_contains, eventually, ours};

const PASSWORD: &str = "correct-horse-battery";
const PASSWORD_BASE64: &str = "Y29ycmVjdC1ob3JzZS1iYXR0ZXJ5";
const SETTINGS: &str = "verbose";
/// Creates a job in the stack `shop` that leaves a file for each of its runs.
const JOB: &str = "service create --detach --no-resolve-image --name shop_init --mode replicated-job \
                   --label com.docker.stack.namespace=shop --network public --constraint node.hostname==h2 \
                   --mount source=runs,target=/runs busybox:latest mktemp -p /runs";
const EDGE: &str = r#"
version: "3.8"
services:
  proxy:
    image: busybox:latest
    command: sleep 1d
    stop_signal: SIGKILL
    networks: [public]
    deploy: {mode: global}
networks: {public: {external: true}}
"#;

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("migrated_postgres_loses_no_row_through_move_restore_and_upgrade", lifecycle::run).long(),
    ours("interrupted_migration_resumes_and_reverses_with_one_writer", there_and_back).core(),
];

fn there_and_back(lab: &mut Lab, _: Peer) -> Result<()> {
    let cluster = migration::form(lab, 1)?;
    let lab = &*cluster.lab;
    migration::file(lab, "password", PASSWORD)?;
    migration::file(lab, "settings", SETTINGS)?;
    swarm(lab, "node update --label-add disk=ssd h2")?;
    swarm(lab, "network create --driver overlay --subnet 10.90.0.0/24 public")?;
    swarm(lab, "service create --detach --no-resolve-image --name solo --replicas 0 busybox:latest")?;
    migration::deploy(lab, "shop", include_str!("shop.yml"))?;
    migration::deploy(lab, "edge", EDGE)?;
    swarm(lab, JOB)?;
    await_swarm(lab, "shop_init=0/1 (1/1 completed)")?;
    conflicts_are_rejected(&cluster)?;

    kill_while_stopping(lab)?;
    println!("{}", migrate(lab, "shop edge").with_context(|| cluster.why("shop_db"))?);
    ensure_contains(&cluster.shoal(1, &["network", "ls"])?, "10.90.0.0/24")?;
    ensure_contains(&cluster.shoal(1, &["volume", "ls"])?, "pinned")?;
    let services = cluster.shoal(1, &["service", "ls"])?;
    ensure!(!services.contains("solo"), "a service that was not named has moved:\n{services}");
    eventually("the published port and the shared network to work", || {
        let inputs = format!("{PASSWORD}{SETTINGS}");
        ensure_contains(&lab.host(1).http(&format!("{}:8080", address(1)), "/inputs")?.text(), &inputs)?;
        let proxies = engine::running(&lab.host(1).engine())?;
        let proxy = proxies.iter().find(|it| it.service == "edge_proxy").context("h1 has no proxy")?;
        ensure_contains(
            &swarm(lab, &format!("exec {} timeout 2 wget -qO- http://shop_db/inputs", proxy.id))?,
            &inputs,
        )
    })?;
    ensure_contains(&migrate(lab, "shop edge")?, "Nothing is left to move")?;

    // At most one of two concurrent runs starts a service. A later run finishes whatever they left.
    let outputs = thread::scope(|scope| {
        let runs = [(); 2].map(|()| scope.spawn(|| try_migrate(lab, "--yes --back")));
        runs.map(|run| run.join().map_err(|_| anyhow!("a thread panicked"))?)
    });
    for output in outputs {
        println!("concurrent run: {}", output?.text());
    }
    migrate(lab, "--back")?;
    await_swarm(lab, "shop_init=")?;
    let inspected: serde_json::Value = serde_json::from_str(&swarm(lab, "service inspect shop_init")?)?;
    let job = inspected[0]["Spec"].to_string();
    ensure!(!job.contains("shoal.migrate") && job.contains("Networks"), "the job is in standby: {job}");
    let runs = std::fs::read_dir(lab.host(2).volume_dir("runs"))?.count();
    ensure!(runs == 1, "the job has run {runs} times");
    ensure_contains(&swarm(lab, "service inspect shop_db")?, "node.hostname==h2")?;
    let tasks = cluster.running_tasks("shop_db")?;
    ensure!(tasks.is_empty(), "Shoal still runs the database: {tasks:?}");

    ensure!(!lab.host(2).volume_dir("shop_data").join("overlap").exists(), "two writers used the volume");
    ensure!(!lab.host(1).volume_dir("shop_data").exists(), "the database started on another host");
    ensure_no_traces(&cluster)?;
    leaving_keeps_networks(&cluster)
}

/// Checks that Shoal's containers keep their networks when the engine leaves the Swarm.
fn leaving_keeps_networks(cluster: &Cluster<'_>) -> Result<()> {
    cluster.docker(1, &["network", "create", "--driver", "overlay", "fresh"])?;
    cluster.create(1, "stays", 1, &["--network", "fresh", "--constraint", "node.hostname==h1"])?;
    cluster.await_tasks("stays", 1)?;
    migration::leave_swarm(cluster.lab, &[1])?;
    ensure_contains(&swarm(cluster.lab, "ps --filter name=stays --format {{.Networks}}")?, "fresh")
}

/// Waits until the Swarm runs both stacks, and its service list contains `job`.
fn await_swarm(lab: &Lab, job: &str) -> Result<()> {
    eventually("the stacks to run in Swarm", || {
        let services = swarm(lab, "service ls --format {{.Name}}={{.Replicas}}")?;
        ["shop_db=1/1", "edge_proxy=2/2", job].iter().try_for_each(|it| ensure_contains(&services, it))
    })
}

/// Checks that Shoal rejects or holds whatever would conflict with the running Swarm.
fn conflicts_are_rejected(cluster: &Cluster<'_>) -> Result<()> {
    let lab = &*cluster.lab;
    let create = "service create --detach --no-resolve-image";
    for (command, expected) in [
        (format!("{create} --name shop_db busybox"), "already runs in the Docker Swarm"),
        (format!("{create} --publish 8080:80 busybox"), "published by service shop_db of the Docker Swarm"),
        (format!("{create} --network public busybox"), "belongs to the Docker Swarm"),
        ("network create --driver overlay shop_default".into(), "belongs to the Docker Swarm"),
        ("network create --driver overlay --subnet 10.90.0.0/16 other".into(), "overlaps 10.90.0.0/24"),
    ] {
        let args: Vec<&str> = command.split_whitespace().collect();
        let message = cluster.docker_fails(1, &args)?;
        ensure_contains(&message, expected).with_context(|| command.clone())?;
    }

    eventually("Shoal to list the volume", || cluster.shoal(1, &["volume", "inspect", "shop_data"]))?;
    cluster.create(1, "second", 1, &["--mount", "type=volume,source=shop_data,target=/data"])?;
    eventually("the second writer to wait", || {
        let tasks = serde_json::to_string(&cluster.tasks(1, "second")?)?;
        ensure_contains(&tasks, "is writing to volume shop_data")
    })?;
    let plan = try_migrate(lab, "--yes shop")?;
    ensure!(plan.code == Some(1), "a plan with incompatibilities was accepted: {}", plan.text());
    ensure_contains(&plan.text(), "name all of them (edge shop)")?;
    ensure_contains(&plan.text(), "already used by service second")?;
    cluster.shoal(1, &["service", "rm", "second"])?;

    ensure_contains(&migrate(lab, "--dry-run")?, "shop_data on h2")?;
    ensure_contains(&try_migrate(lab, "")?.text(), "confirmation is required")?;
    let secrets = cluster.docker(1, &["secret", "ls", "--quiet"])?;
    ensure!(secrets.is_empty(), "secrets were copied without confirmation");
    Ok(())
}

/// Kills a migration as soon as it has stopped the database in the Swarm.
fn kill_while_stopping(lab: &Lab) -> Result<()> {
    let mut run = migration::command(lab, "--yes shop edge")?.stdin(Stdio::null()).spawn()?;
    let stopped = eventually("the migration to stop the database", || {
        ensure_contains(&swarm(lab, "service inspect --pretty shop_db")?, "node.id==migrated")
    });
    run.kill()?;
    run.wait()?;
    stopped
}

/// Checks that the temporary services and images are gone, and that no log has the secret.
fn ensure_no_traces(cluster: &Cluster<'_>) -> Result<()> {
    let lab = &*cluster.lab;
    for list in [swarm(lab, "service ls")?, swarm(lab, "image ls")?, cluster.shoal(1, &["service", "ls"])?] {
        ensure!(!list.contains("shoal-migrate"), "a temporary object was left behind:\n{list}");
    }
    // Only h2 runs the database, which copies the secret to its volume.
    let host = lab.host(1);
    let (dir, node) = (host.dir().display(), host.node_data());
    let places = format!("{} {dir}/engine/containers {dir}/engine/swarm {dir}/*.log", node.display());
    let found = host.inside().script(&format!(
        "ls -d {places} >/dev/null && (grep -rlsF -e {PASSWORD} -e {PASSWORD_BASE64} {places} || true)"
    ))?;
    ensure!(found.trim().is_empty(), "the secret is on disk: {found}");
    Ok(())
}
