//! Replicated and global jobs.

use anyhow::{Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::Lab;
use shoal_tests::runner::Scenario;

use super::{START_MAX, both, ensure_contains, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    both("job_runs_each_slot_once", run_to_completion).core(),
    ours("redeployed_job_runs_once_more", redeploy).long(),
    ours("completed_job_is_not_rerun_after_failover", failover_after_completion).long(),
];

/// Returns the number of known tasks of a service and how many of them completed.
fn task_counts(cluster: &Cluster<'_>, host: usize, service: &str) -> Result<(usize, usize)> {
    let tasks = cluster.tasks(host, service)?;
    let done = tasks.iter().filter(|task| task["Status"]["State"] == "complete").count();
    Ok((tasks.len(), done))
}

const JOB: [&str; 8] =
    ["service", "create", "--mode", "replicated-job", "--replicas", "5", "--max-concurrent", "2"];

fn run_to_completion(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    // The CLI blocks until the job completes.
    let output =
        cluster.docker(1, &[&JOB[..], &["--name", "job", "busybox:latest", "sleep", "1"]].concat())?;
    ensure_contains(&output, "job complete")?;
    ensure!(
        task_counts(&cluster, 1, "job")? == (5, 5),
        "expected five tasks, all complete, got (total, complete) = {:?}",
        task_counts(&cluster, 1, "job")?
    );
    ensure_contains(&cluster.docker(1, &["service", "ls"])?, "0/2 (5/5 completed)")?;
    let output = cluster.docker(
        1,
        &["service", "create", "--mode", "global-job", "--name", "all", "busybox:latest", "true"],
    )?;
    ensure_contains(&output, "job complete")?;
    ensure_contains(&cluster.docker(1, &["service", "ls"])?, "0/0 (2/2 completed)")?;
    ensure_contains(&cluster.docker(1, &["service", "ps", "job"])?, "Complete")?;
    cluster.docker(1, &["service", "update", "--force", "job"])?;
    ensure!(
        task_counts(&cluster, 1, "job")?.1 == 5,
        "expected five complete tasks after the rerun, got (total, complete) = {:?}",
        task_counts(&cluster, 1, "job")?
    );
    Ok(())
}

/// Each deployment must wait for its own run, although the previous run has the same spec.
fn redeploy(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 0)?;
    let (file, runs) = (cluster.lab.dir().join("job.yml"), cluster.lab.dir().join("job-runs"));
    std::fs::write(&runs, "")?;
    for (rerun, expected) in [("always", 1), ("always", 2), ("on-change", 2), ("on-change", 2)] {
        let job = serde_json::json!({
            "image": "busybox:latest",
            "command": ["sh", "-c", "sleep 1; echo >>/runs"],
            "volumes": [format!("{}:/runs", runs.display())],
            "deploy": {"mode": "replicated-job", "labels": {"shoal.job.rerun": rerun}},
        });
        std::fs::write(&file, serde_json::json!({"services": {"job": job}}).to_string())?;
        let output = cluster.shoal(1, &["stack", "deploy", "-c", &file.to_string_lossy(), "app"])?;
        let count = std::fs::read_to_string(&runs)?.lines().count();
        ensure!(count == expected, "expected {expected} runs with {rerun}, got {count}: {output}");
    }
    Ok(())
}

fn failover_after_completion(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::form(lab, peer, 3, 0)?;
    let output = cluster.shoal(
        1,
        &[&JOB[..], &["--job-rerun", "on-change", "--name", "job", "busybox:latest", "sleep", "1"]].concat(),
    )?;
    ensure!(
        task_counts(&cluster, 1, "job")? == (5, 5),
        "the CLI returned without exactly five completed tasks: {output}"
    );
    // With `on-change`, a label change must not rerun the job.
    cluster.docker(1, &["service", "update", "--detach", "--label-add", "a=b", "job"])?;
    let leader = cluster.leader(2)?;
    cluster.kill(leader)?;
    let other = leader % 3 + 1;
    cluster.create(other, "web", 2, &[])?;
    cluster.await_running("web", 2, &[], START_MAX)?;
    ensure!(
        task_counts(&cluster, other, "job")? == (5, 5),
        "expected five tasks, all complete, got (total, complete) = {:?}",
        task_counts(&cluster, other, "job")?
    );
    let failed = cluster.try_shoal(
        other,
        &[
            "service",
            "create",
            "--mode",
            "replicated-job",
            "--name",
            "bad",
            "--restart-max-attempts",
            "1",
            "--restart-delay",
            "0s",
            "busybox:latest",
            "false",
        ],
    )?;
    ensure!(failed.code == Some(4), "expected exit code 4 for a failed job: {failed:?}");
    ensure_contains(&failed.text(), "will not be restarted")
}
