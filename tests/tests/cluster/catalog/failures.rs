//! Checks, locks and DNS on three managers and a worker, while the managers fail one by one.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::consul::{self, Agent, RecordType};
use shoal_tests::lab::{Host, Lab, Process, address};

use super::{
    PORT, await_equal, await_instances, await_records, create_web, ensure_contains, eventually, web_on,
};

const WORKER: usize = 4;

pub(super) fn run(lab: &mut Lab, peer: Peer) -> Result<()> {
    consul::program()?;
    let cluster = Cluster::form(lab, peer, 3, 1)?;
    let token = consul::enable(&cluster)?;
    cluster.shoal(1, &["swarm", "update", "--session-ttl-min", "1s"])?;
    let agent = Agent::new(cluster.lab.host(WORKER), &token);
    create_web(&cluster)?;
    await_instances(agent, "web", &web_on(&[1, 2, 3, 4]))?;
    worker_runs_checks(agent)?;

    let leader = cluster.leader(1)?;
    let (follower, survivor) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    lock_survives_leader(cluster.lab, &token, leader, follower)?;

    let mut alive = [follower, survivor, WORKER];
    alive.sort_unstable();
    await_instances(agent, "web", &web_on(&alive))?;
    let critical = agent.get("health/state/critical")?;
    let is_reported = |it: &Value| it["CheckID"] == "serfHealth" && it["Node"] == format!("h{leader}");
    ensure!(critical.as_array().into_iter().flatten().any(is_reported), "expected h{leader} in {critical}");

    cluster.lab.host(follower).signal_node("KILL")?;
    for host in [survivor, WORKER] {
        serves_without_quorum(Agent::new(cluster.lab.host(host), &token), host)?;
    }
    cluster.lab.host(survivor).signal_node("KILL")?;
    eventually("the worker to lose the last manager", || fails(agent, "kv/leader/.lock?stale"))?;
    await_records(agent, "checked", &web_on(&[WORKER]))
}

/// Registers an instance with one check of each kind, which the worker has to run itself: the
/// targets are loopback addresses.
fn worker_runs_checks(agent: Agent<'_>) -> Result<()> {
    let register = |name: &str, checks: Value| {
        agent.put("agent/service/register", &json!({"Name": name, "Port": PORT, "Checks": checks}))
    };
    let http = |path: &str| json!({"HTTP": format!("http://127.0.0.1:{PORT}/{path}"), "Interval": "1s"});
    let tcp = |port: u16| json!({"TCP": format!("127.0.0.1:{port}"), "Interval": "1s"});
    register("checked", json!([http("hostname"), tcp(PORT), {"CheckID": "alive", "TTL": "1h"}]))?;
    let mut failing = json!([http("missing"), tcp(1), {"TTL": "1s"}]);
    failing.as_array_mut().into_iter().flatten().for_each(|check| check["Status"] = json!("passing"));
    register("failing", failing)?;
    await_statuses(agent, "checked", &["critical", "passing", "passing"])?;
    await_statuses(agent, "failing", &["critical"; 3])?;
    await_instances(agent, "checked", &[])?;

    agent.put("agent/check/pass/alive", &Value::Null)?;
    await_instances(agent, "checked", &web_on(&[WORKER]))?;
    agent.cli(&["maint", "-enable", "-service=checked"])?;
    await_instances(agent, "checked", &[])?;
    agent.cli(&["maint", "-disable", "-service=checked"])?;
    await_instances(agent, "checked", &web_on(&[WORKER]))
}

fn await_statuses(agent: Agent<'_>, service: &str, sorted: &[&str]) -> Result<()> {
    await_equal(&format!("the checks of {service}"), &json!(sorted), || {
        let checks = agent.get(&format!("health/checks/{service}"))?;
        let checks = checks.as_array().into_iter().flatten();
        let mut statuses: Vec<_> = checks.filter_map(|check| check["Status"].as_str()).collect();
        statuses.sort_unstable();
        Ok(json!(statuses))
    })
}

/// Kills the leader while `consul lock` holds a lock on the worker and waits for it on a follower.
fn lock_survives_leader(lab: &Lab, token: &str, leader: usize, follower: usize) -> Result<()> {
    let (agent, release) = (Agent::new(lab.host(WORKER), token), lab.dir().join("release-lock"));
    std::fs::remove_file(&release).ok();
    let wait = format!("echo locked; until [ -e {} ]; do sleep 0.1; done; echo done", release.display());
    let holder = lock(lab.host(WORKER), token, &wait)?;
    eventually("the first lock", || ensure_contains(&holder.output(), "locked"))?;
    let contender = lock(lab.host(follower), token, "echo locked")?;
    await_equal("both sessions", &Some(2), || Ok(agent.get("session/list")?.as_array().map(Vec::len)))?;
    let before = agent.get("kv/leader/.lock")?;

    lab.host(leader).signal_node("KILL")?;
    // A session that nobody renews expires only once the new leader has run its timers for a while.
    let idle = eventually("a new leader", || agent.put("session/create", &json!({"TTL": "2s"})))?;
    let idle = format!("session/info/{}", idle["ID"].as_str().context("the session has no ID")?);
    await_equal("the idle session to expire", &json!([]), || agent.get(&idle))?;
    let after = agent.get("kv/leader/.lock")?;
    ensure!(after == before, "expected the lock {before}, got {after}");
    ensure!(!contender.output().contains("locked"), "both clients have held the lock");

    std::fs::write(&release, "")?;
    eventually("the holder's command to finish", || ensure_contains(&holder.output(), "done"))?;
    eventually("the second lock", || ensure_contains(&contender.output(), "locked"))
}

fn lock<'lab>(host: &'lab Host, token: &str, script: &str) -> Result<Process<'lab>> {
    let (program, token) = (consul::program()?, format!("-token={token}"));
    // An election on a busy machine can take longer than the default of three retries.
    Process::start(
        host,
        "lock",
        &[&program.to_string_lossy(), "lock", &token, "-monitor-retry=30", "leader", script],
    )
}

fn serves_without_quorum(agent: Agent<'_>, host: usize) -> Result<()> {
    eventually("linearizable reads to fail", || fails(agent, "catalog/services"))?;
    eventually("a stale read", || agent.get("catalog/services?stale"))?;
    let found = agent.resolve(RecordType::A, "public.web.service.consul")?;
    ensure!(found.contains(&address(host)), "expected h{host} among the records of web: {found:?}");
    Ok(())
}

fn fails(agent: Agent<'_>, path: &str) -> Result<()> {
    let response = agent.call("GET", path, None)?;
    ensure!(response.status == 500, "expected status 500, got {}: {}", response.status, response.text());
    ensure_contains(&response.text(), "No cluster leader")
}
