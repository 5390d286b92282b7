//! Rolling update settings: failure actions, delays, and changes that restart no tasks.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::engine;
use shoal_tests::lab::Lab;
use shoal_tests::runner::Scenario;
use shoal_tests::{sh, wait};

use super::{START_MAX, STOP_MAX, both, ensure_contains, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("failed_rollout_rolls_back_automatically", automatic_rollback).light(),
    both("failed_rollout_pauses_until_spec_is_fixed", pause_on_failure).light().long(),
    ours("rollout_honors_update_delay", update_delay).light().long(),
    ours("updates_that_keep_the_container_spec_restart_no_tasks", changes_without_restart).light().long(),
];

const POLL: Duration = Duration::from_millis(100);
const UPDATE: [&str; 3] = ["service", "update", "--no-resolve-image"];

/// Creates `web` with three tasks that are updated one at a time and monitored long enough to
/// detect a failure.
fn create(cluster: &Cluster<'_>, more: &[&str]) -> Result<()> {
    let flags = ["--update-delay", "0s", "--update-monitor", "2s", "--restart-delay", "200ms"];
    cluster.create(1, "web", 3, &[&flags[..], more].concat())?;
    cluster.await_running("web", 3, &[], START_MAX).map(drop)
}

fn inspect(cluster: &Cluster<'_>) -> Result<Value> {
    cluster.api(1).get("/services/web")
}

/// Returns the IDs of the running `web` containers on all hosts.
fn containers(cluster: &Cluster<'_>) -> Result<BTreeSet<String>> {
    let mut all = BTreeSet::new();
    for host in cluster.lab.hosts().iter().filter(|host| host.has_engine()) {
        let running = engine::running(&host.engine())?;
        all.extend(running.into_iter().filter(|one| one.service == "web").map(|one| one.id));
    }
    Ok(all)
}

/// Waits until the update of `web` is in `state` and returns its message.
fn await_update(cluster: &Cluster<'_>, state: &str) -> Result<String> {
    let (message, _) = wait::until(&format!("the update to be {state}"), START_MAX, POLL, || {
        let status = inspect(cluster)?["UpdateStatus"].clone();
        wait::seen(status["State"] == state, || status.to_string())?;
        Ok(status["Message"].as_str().unwrap_or_default().to_owned())
    })?;
    Ok(message)
}

/// `service update` flags for three bad revisions: two cannot start, and one exits immediately.
const BAD: [&[&str]; 3] =
    [&["--image", "no-such-image:1"], &["--args", "/no/such/program"], &["--args", "sh -c 'exit 3'"]];

fn automatic_rollback(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    create(&cluster, &["--update-failure-action", "rollback", "--update-max-failure-ratio", "0.3"])?;
    let good = inspect(&cluster)?["Spec"]["TaskTemplate"]["ContainerSpec"].clone();
    for bad in BAD {
        let output = cluster.try_docker(1, &[&UPDATE[..], bad, &["web"]].concat())?;
        println!("{bad:?}: {:?} {}", output.code, output.text());
        // Both the command's output and the API must report why the update failed.
        ensure_contains(&output.text(), "rollback: ")?;
        ensure_contains(&output.text(), "due to failure or early termination of task")?;
        let message = await_update(&cluster, "rollback_completed")?;
        ensure_contains(
            &message,
            "rollback completed, triggered due to failure or early termination of task",
        )?;
        let now = inspect(&cluster)?["Spec"]["TaskTemplate"]["ContainerSpec"].clone();
        ensure!(now == good, "after {bad:?} the service is {now}, expected {good}");
        let again = cluster.try_docker(1, &["service", "rollback", "--detach", "web"])?;
        ensure_contains(&again.text(), "does not have a previous spec")?;
        cluster.await_running("web", 3, &[], START_MAX)?;
    }
    // A healthy update completes, and a manual rollback is reported too.
    cluster.docker(1, &[&UPDATE[..], &["--env-add", "A=1", "web"]].concat())?;
    await_update(&cluster, "completed")?;
    let output = cluster.docker(1, &["service", "rollback", "web"])?;
    ensure_contains(&output, "rollback")?;
    ensure_contains(&output, "converged")?;
    await_update(&cluster, "rollback_completed").map(drop)
}

fn pause_on_failure(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    create(&cluster, &["--update-failure-action", "pause"])?;
    let before = containers(&cluster)?;
    for bad in BAD {
        let output = cluster.try_docker(1, &[&UPDATE[..], bad, &["web"]].concat())?;
        println!("{bad:?}: {:?} {}", output.code, output.text());
        ensure_contains(&output.text(), "update paused due to failure or early termination of task")?;
        await_update(&cluster, "paused")?;
        // Only the first task may have been replaced.
        let kept = containers(&cluster)?.intersection(&before).count();
        ensure!(kept >= 2, "only {kept} old tasks remain, expected at least 2");
    }
    let fix = ["--image", "bb:1", "--args", "sleep 1d", "web"];
    ensure_contains(&cluster.docker(1, &[&UPDATE[..], &fix].concat())?, "converged")?;
    await_update(&cluster, "completed")?;
    cluster.await_running("web", 3, &[], START_MAX)?;
    let kept = containers(&cluster)?.intersection(&before).count();
    ensure!(kept == 0, "{kept} old tasks remain after the update completed");
    Ok(())
}

/// Returns the sorted start times of the running `web` containers, in Unix milliseconds.
fn start_times(cluster: &Cluster<'_>) -> Result<Vec<i64>> {
    let mut all = Vec::new();
    for host in cluster.lab.hosts().iter().filter(|host| host.has_engine()) {
        for one in engine::running(&host.engine())?.iter().filter(|one| one.service == "web") {
            let seen = host.engine().get(&format!("/containers/{}/json", one.id))?;
            let at = seen["State"]["StartedAt"].as_str().context("the container has no start time")?;
            let at = sh::run_checked(Command::new("date").args(["-d", at, "+%s%3N"]), STOP_MAX)?;
            let at = at.trim().parse().with_context(|| format!("invalid timestamp: {at}"))?;
            all.push(at);
        }
    }
    all.sort_unstable();
    Ok(all)
}

fn update_delay(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    let flags = "--update-delay 3s --update-monitor 1500ms --update-parallelism 1 --update-order start-first \
                 --update-max-failure-ratio 0.25 --rollback-delay 2s --rollback-monitor 1s --rollback-parallelism 2";
    let flags: Vec<&str> = flags.split_whitespace().collect();
    cluster.create(1, "web", 3, &flags)?;
    cluster.await_running("web", 3, &[], START_MAX)?;
    let kept = |spec: &Value| {
        let (update, rollback) = (&spec["Spec"]["UpdateConfig"], &spec["Spec"]["RollbackConfig"]);
        let nanos = |value: &Value| value.as_u64().unwrap_or_default();
        (nanos(&update["Delay"]), nanos(&update["Monitor"]), nanos(&rollback["Delay"]))
            == (3_000_000_000, 1_500_000_000, 2_000_000_000)
            && update["Order"] == "start-first"
            && update["MaxFailureRatio"] == 0.25
            && rollback["Parallelism"] == 2
    };
    let spec = inspect(&cluster)?;
    ensure!(kept(&spec), "the update settings were not stored: {}", spec["Spec"]);
    cluster.docker(1, &[&UPDATE[..], &["--env-add", "A=1", "web"]].concat())?;
    // With start-first, the last old task can outlive the command.
    cluster.await_running("web", 3, &[], STOP_MAX)?;
    let at = start_times(&cluster)?;
    println!("started at {at:?}");
    ensure!(
        at.len() == 3 && at.windows(2).all(|two| two[1] - two[0] >= 3_000),
        "expected three starts at least 3 s apart: {at:?}"
    );
    // Changing one update setting keeps the others and restarts no task.
    cluster.docker(1, &[&UPDATE[..], &["--update-parallelism", "2", "web"]].concat())?;
    let spec = inspect(&cluster)?;
    ensure!(
        kept(&spec) && spec["Spec"]["UpdateConfig"]["Parallelism"] == 2,
        "the update settings were not stored: {}",
        spec["Spec"]
    );
    ensure!(start_times(&cluster)? == at, "changing the update settings restarted tasks");
    Ok(())
}

fn changes_without_restart(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    for host in ["h1", "h2"] {
        cluster.docker(1, &["node", "update", "--label-add", "zone=a", host])?;
    }
    create(&cluster, &["--publish", "8080:80", "--label", "tier=front"])?;
    let before = containers(&cluster)?;
    let changes: [&[&str]; 8] = [
        &["--label-add", "tier=back"],
        &["--label-rm", "tier"],
        &["--label-add", "shoal.drain=5s"],
        &["--constraint-add", "node.labels.zone==a"],
        &["--constraint-add", "node.hostname!=h9"],
        &["--constraint-rm", "node.hostname!=h9"],
        &["--publish-add", "8081:81"],
        &["--update-order", "start-first"],
    ];
    for change in changes {
        cluster.docker(1, &[&UPDATE[..], change, &["web"]].concat())?;
        std::thread::sleep(POLL * 10);
        let now = containers(&cluster)?;
        ensure!(now == before, "{change:?} changed the tasks from {before:?} to {now:?}");
    }
    // When one host no longer satisfies a constraint, only its tasks move.
    let on_first = engine::running(&cluster.lab.host(1).engine())?;
    let on_first: BTreeSet<String> = on_first.into_iter().map(|one| one.id).collect();
    cluster.docker(1, &["node", "update", "--label-add", "zone=b", "h2"])?;
    cluster.await_running("web", 3, &[2], START_MAX)?;
    let now = containers(&cluster)?;
    ensure!(
        on_first.is_subset(&now),
        "tasks that satisfy the constraint were replaced: {now:?}, previously {on_first:?}"
    );
    Ok(())
}
