//! The example `postgres-ha` of the documentation: Patroni with the built-in key-value store.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{self, DOCKER_TIMEOUT, Lab};
use shoal_tests::markdown::repository;
use shoal_tests::postgres::{self, DEBIAN_IMAGE, Writers};
use shoal_tests::runner::Scenario;
use shoal_tests::{engine, sh};

use super::{ensure_contains, eventually, ours};

const NODES: [usize; 3] = [1, 2, 3];
/// The clients' host, which is outside the cluster.
const CLIENT: usize = 4;
const PASSWORD: &str = "example-password";

pub(crate) const SCENARIOS: &[Scenario] =
    &[ours("patroni_example_loses_no_row_when_primary_is_cut_off", run).long()];

fn run(lab: &mut Lab, peer: Peer) -> Result<()> {
    postgres::import_debian_image(lab, 1)?;
    // Discard the lab afterwards, because the images stay behind.
    lab.discard_after_use();
    let cluster = Cluster::form(lab, peer, 3, 0)?;
    deploy(&cluster)?;
    fail_over(&cluster).with_context(|| {
        let logs = cluster.try_shoal(1, &["stack", "logs", "--tail", "40", "pg"]);
        format!("{}\n{}", cluster.why("pg_db"), logs.map(|it| it.text()).unwrap_or_default())
    })
}

/// Follows the steps of the example's guide.
fn deploy(cluster: &Cluster<'_>) -> Result<()> {
    let example = repository().join("docs/examples/postgres-ha");
    let mut build = lab::docker(&cluster.lab.host(1).engine_socket());
    build.args(["build", "--build-arg", &format!("BASE={DEBIAN_IMAGE}"), "--tag", "postgres-ha"]);
    sh::run_checked(build.arg(&example), DOCKER_TIMEOUT)?;
    let password = cluster.lab.dir().join("password");
    std::fs::write(&password, PASSWORD)?;
    eventually("the cluster update", || cluster.shoal(1, &["swarm", "update", "--consul-api"]))?;
    cluster.shoal(1, &["secret", "create", "pg-password", &password.to_string_lossy()])?;
    let file = example.join("compose.yaml");
    cluster.shoal(1, &["stack", "deploy", "--detach", "-c", &file.to_string_lossy(), "pg"]).map(drop)
}

fn fail_over(cluster: &Cluster<'_>) -> Result<()> {
    cluster.await_tasks("pg_db", 3)?;
    let old = await_members(cluster)?;
    let query = format!("PGPASSWORD={PASSWORD} psql -h proxy -U postgres -tAc 'SELECT pg_is_in_recovery()'");
    eventually("the primary behind the proxy", || ensure_contains(&exec(cluster, 1, &query)?, "f\n"))?;
    // The test's client cannot authenticate.
    let rules = "[host all all all trust, host replication replicator all scram-sha-256, local all all peer]";
    exec(cluster, 1, &format!("patronictl edit-config --force --set 'postgresql.pg_hba={rules}'"))?;

    let servers = NODES.into_iter().map(server).collect::<Result<Vec<_>>>()?;
    let writers = Writers::start(cluster.lab.host(CLIENT).inside(), &servers)?;
    eventually("writes through every node", || writers.ensure_reached(30))?;

    // The clients still reach the old primary, so it could acknowledge rows that no replica has.
    let others: Vec<_> = NODES.into_iter().filter(|host| *host != old).collect();
    cluster.lab.split(&[&[old], &others])?;
    let new = eventually("a new primary", || {
        primary(cluster, others[0]).and_then(|new| (new != old).then_some(new).context("it is the old one"))
    })?;
    let first_id = writers.next_id();
    eventually("writes to the new primary", || {
        writers.acknowledged().range(first_id..).next().map(drop).context("no row was acknowledged")
    })?;

    cluster.lab.heal_all()?;
    ensure!(await_members(cluster)? == new, "expected the primary to stay on h{new}");
    let first_id = writers.next_id();
    eventually("writes through every node", || writers.ensure_reached(first_id))?;
    let acknowledged = writers.acknowledged();
    // Ask the primary itself. A proxy can still route to the old one, which has yet to catch up.
    let stored = exec(cluster, new, "psql -h /data -tAc 'SELECT id FROM writes'")?;
    let stored = stored.lines().map(str::parse).collect::<Result<_, _>>()?;
    let missing: Vec<_> = acknowledged.difference(&stored).collect();
    ensure!(missing.is_empty(), "acknowledged rows are missing: {missing:?}");
    println!("primary moved from h{old} to h{new}; {} acknowledged rows, none missing", acknowledged.len());

    let count = format!("psql -h /data -tAc 'SELECT count(*) FROM writes WHERE id >= {first_id}'");
    eventually("the old primary to replicate new rows", || {
        ensure!(exec(cluster, old, &count)?.trim() != "0", "it has none");
        Ok(())
    })
}

fn server(host: usize) -> Result<SocketAddr> {
    Ok(SocketAddr::new(lab::address(host).parse()?, 5432))
}

/// Runs a script in the database container on `host` and returns its stdout.
fn exec(cluster: &Cluster<'_>, host: usize, script: &str) -> Result<String> {
    let containers = engine::running(&cluster.lab.host(host).engine())?;
    let member = containers.iter().find(|it| it.service == "pg_db").context("no member is running")?;
    let mut docker = lab::docker(&cluster.lab.host(host).engine_socket());
    sh::run_checked(docker.args(["exec", &member.id, "sh", "-c", script]), DOCKER_TIMEOUT)
}

/// Returns the host of the only healthy instance with the tag `primary`, according to manager `at`.
fn primary(cluster: &Cluster<'_>, at: usize) -> Result<usize> {
    let entries = cluster.api(at).get("/shoal/v1/consul/v1/health/service/pg?passing&tag=primary")?;
    let is_only = |host: &usize| entries[0]["Node"]["Node"] == format!("h{host}") && entries[1].is_null();
    NODES.into_iter().find(is_only).with_context(|| format!("expected one primary: {entries}"))
}

/// Waits for a primary, a synchronous standby and a replica, all healthy in the catalog. Returns
/// the primary's host.
fn await_members(cluster: &Cluster<'_>) -> Result<usize> {
    eventually("three healthy members", || {
        let passing = cluster.api(1).get("/shoal/v1/consul/v1/health/service/pg?passing")?;
        ensure!(passing.as_array().is_some_and(|all| all.len() == 3), "passing instances: {passing}");
        let members: Vec<Value> = serde_json::from_str(&exec(cluster, 1, "patronictl list --format json")?)?;
        let mut roles: Vec<_> = members.iter().filter_map(|member| member["Role"].as_str()).collect();
        roles.sort_unstable();
        ensure!(roles == ["Leader", "Replica", "Sync Standby"], "members: {members:?}");
        primary(cluster, 1)
    })
}
