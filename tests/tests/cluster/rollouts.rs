//! Canary and blue-green rollouts.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::Lab;
use shoal_tests::runner::Scenario;
use shoal_tests::wait;
use shoal_tests::web::{at, await_response, create, load, lost, request};

use super::{START_MAX, ensure_contains, eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("canaries_get_traffic_and_wait_for_promotion", canaries),
    ours("blue_green_switches_all_traffic_and_rolls_back", blue_green),
];

const POLL: Duration = Duration::from_millis(100);
const UPDATE: [&str; 3] = ["service", "update", "--no-resolve-image"];

/// Deploys the first revision: three tasks that respond with the hostname `blue`.
fn deploy_first_revision(cluster: &Cluster<'_>, labels: &[&str]) -> Result<()> {
    let mut flags = vec!["--publish", "8080:80", "--hostname", "blue", "--update-monitor", "1s"];
    labels.iter().for_each(|label| flags.extend(["--label", label]));
    create(cluster, "web", 3, &flags)?;
    cluster.await_running("web", 3, &[], START_MAX)?;
    (1..=2).try_for_each(|host| await_response(cluster, 2, host, 8080))
}

/// Returns the names of the revisions that respond through any host.
fn responding_revisions(cluster: &Cluster<'_>) -> Result<Vec<String>> {
    let mut all = Vec::new();
    for host in 1..=2 {
        let stats = load(cluster, 2, &at(host, 8080), &["requests=30", "clients=3", "each"])?;
        ensure!(lost(&stats) == 0, "requests through h{host} were lost: {stats}");
        // Each response starts with the task's hostname.
        let servers =
            stats["servers"].as_object().context("the client statistics have no `servers` object")?;
        all.extend(servers.keys().filter_map(|server| server.split(' ').next()).map(str::to_owned));
    }
    all.sort_unstable();
    all.dedup();
    Ok(all)
}

/// Waits until only `revision` responds, then checks that no other revision responds again.
fn await_only(cluster: &Cluster<'_>, revision: &str) -> Result<()> {
    wait::until(&format!("responses only from {revision}"), START_MAX, POLL, || {
        let found = responding_revisions(cluster)?;
        wait::seen(found == [revision], || format!("{found:?}"))
    })?;
    for _ in 0..3 {
        let found = responding_revisions(cluster)?;
        ensure!(found == [revision], "expected responses only from {revision}: {found:?}");
    }
    Ok(())
}

fn status(cluster: &Cluster<'_>) -> Result<Value> {
    Ok(cluster.api(1).get("/services/web")?["UpdateStatus"].clone())
}

fn await_status(cluster: &Cluster<'_>, is_expected: impl Fn(&Value) -> bool) -> Result<()> {
    wait::until("the update's next state", START_MAX, POLL, || {
        let status = status(cluster)?;
        wait::seen(is_expected(&status), || status.to_string())
    })
    .map(drop)
}

fn awaits_promotion(status: &Value) -> bool {
    status["Awaits"] == "promotion"
}

fn is_completed(status: &Value) -> bool {
    status["State"] == "completed" && !awaits_promotion(status)
}

fn canaries(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    deploy_first_revision(&cluster, &["shoal.update.canary=1,50%"])?;
    let asking = request(&cluster, 2, &at(1, 8080), &["clients=4", "pause=20", "each"])?;
    // The Docker CLI must return successfully while the rollout waits for promotion.
    cluster.docker(1, &[&UPDATE[..], &["--hostname", "green", "web"]].concat())?;
    await_status(&cluster, awaits_promotion)?;
    eventually("responses from both the stable tasks and the canary", || {
        let found = responding_revisions(&cluster)?;
        wait::seen(found == ["blue", "green"], || format!("{found:?}"))
    })?;
    cluster.await_running("web", 4, &[], START_MAX)?;
    let shown = cluster.docker(1, &["service", "inspect", "--pretty", "web"])?;
    ensure_contains(&shown, "canaries of step 1 of 2 are running")?;
    let listed = cluster.shoal(1, &["service", "ps", "web"])?;
    ensure!(
        listed.matches("canary").count() == 1 && listed.matches("stable").count() == 3,
        "expected one canary and three stable tasks: {listed}"
    );

    let promote = ["--label-add", "shoal.update.promote=next", "web"];
    cluster.docker(1, &[&UPDATE[..], &promote].concat())?;
    cluster.await_running("web", 5, &[], START_MAX)?;
    await_status(&cluster, awaits_promotion)?;
    // A rollback stops only the canaries.
    cluster.docker(1, &["service", "rollback", "web"])?;
    await_only(&cluster, "blue")?;
    cluster.await_running("web", 3, &[], START_MAX)?;
    ensure_contains(
        &cluster.docker_fails(1, &[&UPDATE[..], &promote].concat())?,
        "service web has no update awaiting promotion",
    )?;

    cluster.docker(1, &[&UPDATE[..], &["--hostname", "green", "web"]].concat())?;
    await_status(&cluster, awaits_promotion)?;
    cluster.shoal(1, &["service", "promote", "--all", "web"])?;
    await_status(&cluster, is_completed)?;
    await_only(&cluster, "green")?;
    cluster.await_running("web", 3, &[], START_MAX)?;
    let stats = asking.end()?;
    println!("during the canary update: {stats}");
    ensure!(lost(&stats) == 0, "requests were lost: {stats}");
    Ok(())
}

fn blue_green(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    deploy_first_revision(&cluster, &["shoal.update.strategy=blue-green", "shoal.update.keep=600s"])?;
    let kept = request(&cluster, 2, &at(1, 8080), &["clients=4", "pause=20", "each", "keep"])?;
    let new = request(&cluster, 1, &at(2, 8080), &["clients=4", "pause=20", "each"])?;
    cluster.docker(1, &[&UPDATE[..], &["--hostname", "green", "web"]].concat())?;
    await_status(&cluster, awaits_promotion)?;
    cluster.await_running("web", 6, &[], START_MAX)?;
    let found = responding_revisions(&cluster)?;
    ensure!(found == ["blue"], "expected only the old (blue) tasks to receive traffic: {found:?}");
    let listed = cluster.shoal(1, &["service", "ps", "web"])?;
    ensure!(
        listed.matches("green").count() == 3 && listed.matches("blue").count() == 3,
        "expected three green and three blue tasks: {listed}"
    );

    cluster.shoal(1, &["service", "promote", "--detach", "web"])?;
    await_only(&cluster, "green")?;
    cluster.await_running("web", 6, &[], START_MAX)?;
    cluster.shoal(1, &["service", "rollback", "--detach", "web"])?;
    await_only(&cluster, "blue")?;
    cluster.await_running("web", 3, &[], START_MAX)?;
    for asking in [kept, new] {
        let stats = asking.end()?;
        println!("during both changes: {stats}");
        ensure!(lost(&stats) == 0, "requests were lost: {stats}");
        let responded = |revision: &str| {
            stats["servers"].as_object().is_some_and(|all| all.keys().any(|it| it.starts_with(revision)))
        };
        ensure!(responded("blue") && responded("green"), "expected responses from both revisions: {stats}");
    }
    Ok(())
}
