//! Releases of a stack: migrations, failures, concurrent clients and rollbacks.

mod stack;

use std::net::TcpStream;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use shoal_tests::cluster::{Cluster, Peer, containers};
use shoal_tests::lab::{Lab, Process, binary};
use shoal_tests::postgres::{self, Connection};
use shoal_tests::runner::Scenario;
use shoal_tests::{requirements, sh, web};

use self::stack::{RELEASE_MAX, Stack};
use super::{START_MAX, ensure_contains, eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("release_with_failing_migration_keeps_old_version", failing_migration).core(),
    ours("release_outlives_client_and_leader_at_every_stage", kills).long(),
    ours("release_fails_when_node_of_step_is_cut_off", lost_step).long(),
    ours("release_accepted_last_wins_among_ten", concurrent).light().long(),
    ours("release_with_failing_service_returns_all_services", failing_service).light().long(),
    ours("release_is_rolled_back_by_five_without_registry", distant_rollback).light().long(),
];

/// The services of `stages.yml`, without its job.
const SERVICES: &[&str] = &["cache", "web", "worker"];
/// The stages of `stages.yml`, each with the name of its step.
const STAGES: [(&str, &str); 5] = [
    ("cache", "cache"),
    ("migrate", "migrate"),
    ("step", "web pre_start 1"),
    ("web", "web"),
    ("worker", "worker"),
];
const FAILED: &[&str] = &["failed", "rolled_back"];
const MIGRATION_ERROR: &str = r#"relation "invoices" does not exist"#;

fn failing_migration(lab: &mut Lab, peer: Peer) -> Result<()> {
    for module in ["alembic", "psycopg2"] {
        let is_installed = Path::new("/usr/lib/python3/dist-packages").join(module).exists();
        ensure!(is_installed, requirements::absent(module, &format!("python3-{module}")));
    }
    postgres::import_image(lab, &[2])?;
    let stack = Stack::new(Cluster::form(lab, peer, 1, 1)?, "shop/compose.yml")?;
    let cluster = &stack.cluster;

    stack.run("stack deploy", 1)?;
    web::await_response(cluster, 3, 1, 8080)?;
    let visitors = web::request(cluster, 3, &web::at(1, 8080), &["pause=50"])?;
    let before = containers(cluster)?;

    let failed = sh::run(&mut stack.command("stack deploy", 3)?, RELEASE_MAX)?;
    ensure!(!failed.ok(), "the deployment succeeded: {}", failed.text());
    ensure_contains(&failed.text(), MIGRATION_ERROR)?;
    ensure_contains(&cluster.try_shoal(1, &["stack", "logs", "app"])?.text(), "app_web-pre-start-")?;

    stack.run("stack deploy --detach", 3)?;
    stack.await_end(3, FAILED)?;

    let plan = stack.dir.path().join("plan").display().to_string();
    stack.run(&format!("plan --out {plan} stack deploy"), 3)?;
    let failed = cluster.try_shoal(1, &["apply", &plan])?;
    ensure!(!failed.ok(), "the plan succeeded: {}", failed.text());
    ensure_contains(&failed.text(), MIGRATION_ERROR)?;

    let requests = visitors.end()?;
    ensure!(web::lost(&requests) == 0, "requests failed: {requests}");
    ensure!(containers(cluster)? == before, "a failed release changed the running containers");

    stack.run("stack deploy", 2)?;
    stack.expect(&["web", "worker"], "echo $VERSION", 2)?;

    let sql = "SELECT version FROM attempts ORDER BY 1; SELECT version_num FROM alembic_version";
    let rows = query(cluster, sql)?;
    ensure!(rows == ["1", "2", "3", "3", "3", "version2"], "expected one attempt for each release: {rows:?}");
    Ok(())
}

/// Queries the database, which has no published port.
fn query(cluster: &Cluster<'_>, sql: &str) -> Result<Vec<String>> {
    let host = cluster.lab.host(1);
    let (shoal, socket) =
        (binary("shoal")?.display().to_string(), format!("unix://{}", cluster.socket(1).display()));
    let forward =
        Process::start(host, "forward", &[&shoal, "--host", &socket, "port-forward", "app_db", "5432"])?;
    eventually("the listener", || ensure_contains(&forward.output(), "forwarding"))?;

    let stream = host.inside().in_network(|| Ok(TcpStream::connect("127.0.0.1:5432")?))?;
    stream.set_read_timeout(Some(START_MAX))?;
    Connection::over(stream).with_context(|| forward.output())?.query(sql)
}

fn kills(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut stack = Stack::new(Cluster::form(lab, peer, 3, 1)?, "stages.yml")?;
    // A step on the leader would be lost with it, which is another scenario.
    (1..=3).try_for_each(|host| stack.cluster.set_availability(host, "drain"))?;

    for (version, (stage, step)) in (1..).zip(STAGES) {
        let hold = stack.hold(stage, version)?;
        let mut client = stack.command("stack deploy --quiet", version)?.stdout(Stdio::null()).spawn()?;
        let reached = stack.await_step(version, step);
        client.kill()?;
        client.wait()?;
        reached?;

        let leader = stack.cluster.leader(1)?;
        stack.cluster.kill(leader)?;
        std::fs::remove_file(hold)?;
        eventually("another leader", || {
            ensure!(stack.cluster.leader(leader % 3 + 1)? != leader);
            Ok(())
        })?;
        stack.cluster.restart(leader)?;

        stack.await_end(version, &["succeeded"])?;
        eventually("the new version", || stack.expect(SERVICES, "echo $VERSION", version))?;
    }
    stack.expect_migrations(STAGES.len())
}

/// Releases, updates and rolls back a stack on the workers of a cluster with three managers, and
/// removes it. The upgrade scenario calls this while its workers run the earlier version.
pub(super) fn release_on_workers(lab: &mut Lab, peer: Peer) -> Result<()> {
    let stack = Stack::new(Cluster::new(lab, peer), "stages.yml")?;
    let cluster = &stack.cluster;
    let before = containers(cluster)?;
    (1..=3).try_for_each(|host| cluster.set_availability(host, "pause"))?;

    for version in 1..=2 {
        stack.run("stack deploy", version)?;
        stack.expect(SERVICES, "echo $VERSION", version)?;
    }

    cluster.shoal(1, &["stack", "rollback", "app"])?;
    stack.expect(SERVICES, "echo $VERSION", 1)?;
    stack.expect_migrations(2)?;

    let config = cluster.shoal(1, &["run", "app_web", "cat", "/version"])?;
    ensure!(config == "1", "the one-off command printed {config}");

    cluster.docker(1, &["stack", "rm", "app"])?;
    eventually("the removal of the stack", || {
        let after = containers(cluster)?;
        ensure!(after == before, "expected the containers {before:?}, found {after:?}");
        Ok(())
    })?;
    (1..=3).try_for_each(|host| cluster.set_availability(host, "active"))
}

fn lost_step(lab: &mut Lab, peer: Peer) -> Result<()> {
    let stack = Stack::new(Cluster::form(lab, peer, 1, 1)?, "stages.yml")?;
    let cluster = &stack.cluster;

    cluster.set_availability(1, "pause")?;
    let hold = stack.hold("step", 1)?;
    stack.run("stack deploy --detach", 1)?;
    stack.await_step(1, "web pre_start 1")?;
    stack.expect_migrations(1)?;

    // A second copy could now start on h1, and would succeed.
    cluster.set_availability(1, "active")?;
    cluster.lab.cut(2)?;
    std::fs::remove_file(hold)?;
    stack.await_end(1, FAILED)?;

    cluster.lab.heal(2)?;
    cluster.await_ready(1, 2)?;
    stack.expect_migrations(1)?;
    ensure_contains(&cluster.docker_fails(1, &["service", "inspect", "app_web"])?, "no such service")
}

fn concurrent(lab: &mut Lab, peer: Peer) -> Result<()> {
    let stack = Stack::new(Cluster::form(lab, peer, 1, 0)?, "stages.yml")?;
    let commands = (1..=10).map(|version| stack.command("stack deploy --detach", version));
    let submit = |mut command| std::thread::spawn(move || sh::run_checked(&mut command, RELEASE_MAX));
    let clients: Vec<_> = commands.map(|command| command.map(submit)).collect::<Result<_>>()?;

    let mut last = None;
    for (version, client) in (1..).zip(clients) {
        if client.join().ok().context("a client panicked")??.to_lowercase().contains("release 10") {
            last = Some(version);
        }
    }
    let last: usize = last.context("no client got release 10")?;

    stack.await_end(10, &["succeeded"])?;
    stack.expect(SERVICES, "echo $VERSION", last)?;
    stack.expect(&["web"], "cat /version", last)
}

fn failing_service(lab: &mut Lab, peer: Peer) -> Result<()> {
    let stack = Stack::new(Cluster::form(lab, peer, 1, 0)?, "stages.yml")?;
    stack.run("stack deploy", 1)?;

    let failed = sh::run(stack.command("stack deploy", 2)?.env("WORKER", "sh -c false"), RELEASE_MAX)?;
    ensure!(!failed.ok(), "the deployment succeeded: {}", failed.text());

    stack.await_end(2, &["rolled_back"])?;
    stack.expect(SERVICES, "echo $VERSION", 1)?;
    stack.expect_migrations(2)
}

fn distant_rollback(lab: &mut Lab, peer: Peer) -> Result<()> {
    const IMAGE: &str = "127.0.0.1:5000/app:latest";

    let program = requirements::command("docker-registry", "docker-registry")?.display().to_string();
    lab.discard_after_use();
    let stack = Stack::new(Cluster::form(lab, peer, 1, 0)?, "stages.yml")?;
    let cluster = &stack.cluster;

    let dir = stack.dir.path().display();
    let config = format!("{dir}/registry.yml");
    let storage = format!("storage: {{filesystem: {{rootdirectory: {dir}/images}}}}");
    std::fs::write(&config, format!("version: 0.1\nhttp: {{addr: '127.0.0.1:5000'}}\n{storage}"))?;
    let registry = Process::start(cluster.lab.host(1), "registry", &[&program, "serve", &config])?;

    // Each version replaces the tag, so only a digest leads to an earlier image.
    cluster.docker(1, &["create", "--name", "base", "busybox:latest", "true"])?;
    for version in 1..=6 {
        cluster.docker(1, &["commit", "--change", &format!("ENV BUILD={version}"), "base", IMAGE])?;
        eventually("the push", || cluster.docker(1, &["push", IMAGE]))?;
        sh::run_checked(stack.command("stack deploy", version)?.env("IMAGE", IMAGE), RELEASE_MAX)?;
    }
    stack.expect(SERVICES, "echo $VERSION $BUILD", "6 6")?;

    drop(registry);
    cluster.shoal(1, &["stack", "rollback", "--to", "1", "app"])?;

    stack.expect(SERVICES, "echo $VERSION $BUILD", "1 1")?;
    stack.expect(&["web"], "cat /version", 1)?;
    stack.expect_migrations(6)
}
