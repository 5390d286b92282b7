//! User mistakes, oversized services and tasks that exit early. The cluster reports them and keeps
//! working.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use shoal_tests::cluster::{Cluster, Peer, Role};
use shoal_tests::lab::Lab;
use shoal_tests::runner::Scenario;
use shoal_tests::wait;

use super::{START_MAX, ensure_contains, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("out_of_range_values_are_rejected_without_memory_growth", absurd_values),
    ours("many_tasks_with_large_env_run_and_fail_over", large_environment).long(),
    ours("cli_gives_up_waiting_when_task_keeps_restarting", restart_loop).light().long(),
];

/// Allowed memory growth of the leader. Actually creating the tasks for an absurd replica count
/// would take gigabytes.
const GROWTH_MAX: u64 = 64 << 20;
const POLL: Duration = Duration::from_millis(200);

fn absurd_values(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 3, 0)?;
    cluster.create(1, "web", 1, &[])?;
    cluster.await_running("web", 1, &[], START_MAX)?;
    let before = cluster.lab.host(1).node_memory()?;
    let create = ["service", "create", "--init", "--detach", "--no-resolve-image", "--name", "slip"];
    for (flags, expected) in [
        (["--replicas", "100000000000"], "Spec.Mode.Replicated.Replicas"),
        (["--restart-delay", "2000000h"], "Delay"),
        (["--stop-grace-period", "2000000h"], "StopGracePeriod"),
    ] {
        let output = cluster.docker_fails(1, &[&create[..], &flags, &["busybox:latest", "true"]].concat())?;
        ensure_contains(&output, expected)?;
    }
    let output = cluster.docker_fails(2, &["service", "scale", "--detach", "web=100000000000"])?;
    ensure_contains(&output, "Spec.Mode.Replicated.Replicas")?;
    cluster.docker(3, &["service", "scale", "--detach", "web=3"])?;
    cluster.await_running("web", 3, &[], START_MAX)?;
    let after = cluster.lab.host(1).node_memory()?;
    ensure!(
        after < before + GROWTH_MAX,
        "expected the leader's memory to stay bounded, but it grew from {before} to {after} bytes"
    );
    Ok(())
}

/// Runs hundreds of tasks with a large environment variable, then disconnects a worker. Uses the
/// process runtime, so that the tasks can start at once.
fn large_environment(lab: &mut Lab, peer: Peer) -> Result<()> {
    const TASKS: usize = 300;
    let cluster = Cluster::new(lab, peer);
    for host in 1..=4 {
        cluster.lab.host_mut(host).start_node(&["--engine", "process"])?;
    }
    cluster.init(1)?;
    for (host, role) in [(2, Role::Manager), (3, Role::Manager), (4, Role::Worker)] {
        cluster.join(host, role, 1)?;
    }
    cluster.await_ready(1, 4)?;
    let text = format!("TEXT={}", "x".repeat(5_000));
    let replicas = TASKS.to_string();
    let create = ["service", "create", "--init", "--detach", "--no-resolve-image", "--name", "large"];
    let task = ["--env", &text, "--replicas", &replicas, "plain", "sleep", "1d"];
    cluster.docker(1, &[&create[..], &task].concat())?;
    await_all_running(&cluster, TASKS, 0, None)?;
    let lost = cluster.node(1, 4)?.id;
    cluster.lab.cut(4)?;
    cluster.await_state(1, 4, "down", START_MAX)?;
    await_all_running(&cluster, TASKS, TASKS / 8, Some(&lost))
}

/// Waits until `count` tasks are running, none of them on the node `lost`, and at least `gone`
/// further tasks are listed.
fn await_all_running(cluster: &Cluster<'_>, count: usize, gone: usize, lost: Option<&str>) -> Result<()> {
    let ((), took) = wait::until("all tasks running", START_MAX * 2, POLL, || {
        let all = cluster.tasks(1, "large")?;
        let total = all.len();
        let runs = |task: &Value| task["Status"]["State"] == "running" && task["DesiredState"] == "running";
        let running: Vec<Value> = all.into_iter().filter(runs).collect();
        let status = format!("{} of {total} are running", running.len());
        let is_moved = running.iter().all(|task| task["NodeID"].as_str() != lost);
        (running.len() == count && total >= count + gone && is_moved).then_some(()).context(status)
    })?;
    println!("{count} tasks running after {took:?}");
    Ok(())
}

fn restart_loop(lab: &mut Lab, peer: Peer) -> Result<()> {
    const GAVE_UP: i32 = 4;
    let cluster = Cluster::form(lab, peer, 1, 0)?;
    let create =
        ["service", "create", "--init", "--name", "loop", "--restart-delay", "0s", "busybox:latest", "true"];
    let output = cluster.try_shoal(1, &create)?;
    ensure!(
        output.code == Some(GAVE_UP),
        "expected exit code {GAVE_UP}, got {:?}: {}",
        output.code,
        output.text()
    );
    for expected in ["loop.1", "gave up waiting", "ended 3 times"] {
        ensure_contains(&output.text(), expected)?;
    }
    // Restarts back off, and the waiting task's message reports the number of consecutive exits.
    wait::until("a message with the number of exits", START_MAX, POLL, || {
        let tasks = cluster.tasks(1, "loop")?;
        let messages = tasks.iter().map(|task| task["Status"]["Message"].as_str().unwrap_or_default());
        let messages: Vec<&str> = messages.collect();
        wait::seen(messages.iter().any(|message| message.contains("in a row")), || format!("{messages:?}"))
    })
    .map(drop)
}
