//! Scheduled jobs, job deadlines and service priorities.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::Lab;
use shoal_tests::runner::Scenario;
use shoal_tests::wait;

use super::{START_MAX, ensure_contains, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("scheduled_job_runs_once_per_tick_across_failover", schedule_across_failover),
    ours("unschedulable_job_fails_at_deadline_with_reason", deadline).light().long(),
    ours("higher_priority_service_preempts_a_task", priority).light(),
];

const EVERY: Duration = Duration::from_millis(100);
/// Interval between scheduled runs in seconds.
const PERIOD: u64 = 3;

/// Returns the start time of each run, as the number of `PERIOD`s since midnight. Uses a run's
/// earliest task, because a task on a lost node is replaced within the same run.
fn run_periods(cluster: &Cluster<'_>, at: usize) -> Result<Vec<u64>> {
    let mut runs: BTreeMap<u64, u64> = BTreeMap::new();
    for task in cluster.tasks(at, "tick")? {
        let run = task["JobIteration"]["Index"].as_u64().context("a task has no job iteration")?;
        let created = task["CreatedAt"].as_str().context("a task has no creation time")?;
        let clock = created
            .get("2026-01-31T".len().."2026-01-31T12:00:00".len())
            .context("a task's creation timestamp has no time of day")?;
        let parts = clock.split(':').map(str::parse).collect::<Result<Vec<u64>, _>>()?;
        let period = parts.iter().fold(0, |sum, part| sum * 60 + part) / PERIOD;
        runs.entry(run).and_modify(|first| *first = period.min(*first)).or_insert(period);
    }
    Ok(runs.into_values().collect())
}

fn schedule(cluster: &Cluster<'_>, at: usize) -> Result<Value> {
    let list = cluster.api(at).get("/shoal/v1/schedules?service=tick")?;
    list.get(0).cloned().context("the service has no schedule")
}

fn schedule_across_failover(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::form(lab, peer, 3, 0)?;
    cluster.docker(1, &["swarm", "update", "--task-history-limit", "100"])?;
    let label = format!("shoal.schedule=*/{PERIOD} * * * * *");
    let job = ["service", "create", "--mode", "replicated-job", "--name", "tick"];
    let rejected = cluster.docker_fails(
        1,
        &[&job[..], &["--label", "shoal.schedule=soon", "busybox:latest", "true"]].concat(),
    )?;
    ensure_contains(&rejected, "shoal.schedule")?;
    let labels = ["--label", &label, "--label", "shoal.failure.delay=0s"];
    cluster.docker(1, &[&job[..], &labels, &["--detach", "busybox:latest", "true"]].concat())?;
    let runs = |cluster: &Cluster<'_>, at: usize, count: usize| {
        wait::until("more scheduled runs", START_MAX, EVERY, || {
            let runs = run_periods(cluster, at)?;
            ensure!(runs.len() >= count, "expected at least {count} runs: {runs:?}");
            Ok(runs)
        })
    };
    runs(&cluster, 1, 2)?;
    let leader = cluster.leader(1)?;
    cluster.kill(leader)?;
    let other = leader % 3 + 1;
    let before = run_periods(&cluster, other)?.len();
    let (runs, _) = runs(&cluster, other, before + 3)?;
    let distinct: BTreeSet<u64> = runs.iter().copied().collect();
    ensure!(distinct.len() == runs.len(), "the job ran twice for one scheduled time: {runs:?}");
    // Every scheduled run that did not start must be reported as skipped.
    let status = schedule(&cluster, other)?;
    let skipped = status["Skipped"]
        .as_array()
        .context("expected a list of skipped runs")?
        .iter()
        .filter_map(|skip| skip["Count"].as_u64());
    let (first, last) =
        (distinct.first().context("the job never ran")?, distinct.last().context("the job never ran")?);
    let (due, accounted) = (last - first + 1, distinct.len() as u64 + skipped.sum::<u64>());
    ensure!(
        due <= accounted,
        "only {accounted} of {due} due runs started or were reported as skipped: {runs:?}, {status}"
    );
    ensure_contains(&cluster.shoal(other, &["service", "schedules"])?, "*/3 * * * * * UTC")?;
    Ok(())
}

fn deadline(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 0)?;
    cluster.docker(
        1,
        &[
            "service",
            "create",
            "--detach",
            "--mode",
            "replicated-job",
            "--name",
            "late",
            "--label",
            "shoal.job.deadline=2s",
            "--constraint",
            "node.labels.gpu==yes",
            "busybox:latest",
            "true",
        ],
    )?;
    wait::until("the job's task to be rejected at its deadline", START_MAX, EVERY, || {
        let output = cluster.docker(1, &["service", "ps", "--no-trunc", "late"])?;
        ensure_contains(&output, "Rejected")?;
        ensure_contains(
            &output,
            "its slot exceeded the deadline of 2 s: no suitable node (scheduling constraints",
        )
    })?;
    Ok(())
}

fn priority(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 0)?;
    let nodes = cluster.api(1).get("/nodes")?;
    let cpus =
        nodes[0]["Description"]["Resources"]["NanoCPUs"].as_u64().context("the node reports no CPU count")?
            / 1_000_000_000;
    cluster.create(1, "batch", usize::try_from(cpus)?, &["--reserve-cpu", "1"])?;
    cluster.await_running("batch", usize::try_from(cpus)?, &[], START_MAX)?;
    cluster.create(1, "shop", 1, &["--reserve-cpu", "1", "--label", "shoal.priority=10"])?;
    cluster.await_running("shop", 1, &[], START_MAX)?;
    wait::until("one pending task of batch", START_MAX, EVERY, || {
        let output = cluster.docker(1, &["service", "ps", "--no-trunc", "batch"])?;
        ensure_contains(&output, "insufficient resources")
    })?;
    ensure!(
        cluster.running("batch")?.values().sum::<usize>() + 1 == usize::try_from(cpus)?,
        "expected exactly one task of batch to be preempted"
    );
    Ok(())
}
