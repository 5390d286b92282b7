//! Checks that the predictions of dry runs match the results of applying them.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::Lab;
use shoal_tests::runner::Scenario;

use super::{START_MAX, STOP_MAX, ensure_contains, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("drain_plan_matches_actual_placement", drain_plan).long(),
    ours("stack_plan_applies_atomically_or_is_rejected", stack_plan),
];

/// Applies the task moves in `prediction` to `running` and returns the predicted task count per
/// host.
fn predicted_placement(
    mut running: BTreeMap<usize, usize>,
    prediction: &Value,
    service: &str,
) -> Result<BTreeMap<usize, usize>> {
    let services = prediction["Services"].as_array().context("the plan has no list of services")?;
    let of_service = services.iter().filter(|found| found["Name"] == service);
    for task in of_service.filter_map(|found| found["Tasks"].as_array()).flatten() {
        let host = |field: &str| task[field].as_str()?.strip_prefix('h')?.parse::<usize>().ok();
        if let Some(from) = host("From") {
            *running
                .get_mut(&from)
                .with_context(|| format!("the plan moves a task from h{from}, which runs none: {task}"))? -=
                1;
        }
        if let Some(to) = host("To") {
            *running.entry(to).or_default() += 1;
        }
    }
    running.retain(|_, count| *count > 0);
    Ok(running)
}

fn drain_plan(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 3, 1)?;
    for (name, replicas) in [("web", 7), ("db", 4)] {
        cluster.create(1, name, replicas, &[])?;
        cluster.await_running(name, replicas, &[], START_MAX)?;
    }
    let before = [("web", cluster.running("web")?), ("db", cluster.running("db")?)];
    let prediction: Value =
        serde_json::from_str(&cluster.shoal(1, &["plan", "--format", "json", "node", "drain", "h4"])?)?;
    ensure!(cluster.node(1, 4)?.availability == "active", "the dry run drained h4");
    ensure_contains(&cluster.shoal(2, &["plan", "node", "drain", "h4"])?, "node h4")?;
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("plan").display().to_string();
    cluster.shoal(1, &["plan", "--out", &file, "node", "drain", "h4"])?;
    cluster.shoal(1, &["apply", &file])?;
    for (name, _) in &before {
        ensure!(!cluster.running(name)?.contains_key(&4), "apply returned while {name} still runs on h4");
    }
    for (name, before) in before {
        let count = before.values().sum();
        let expected = predicted_placement(before, &prediction, name)?;
        cluster.await_running(name, count, &[4], START_MAX)?;
        cluster.await_none_on(name, 4, STOP_MAX)?;
        let running = cluster.running(name)?;
        ensure!(
            running == expected,
            "{name} runs on {running:?}, but the dry run predicted {expected:?}: {prediction}"
        );
    }
    // The node is already drained, so the plan is empty.
    let again = cluster.try_shoal(1, &["plan", "--detailed-exitcode", "node", "drain", "h4"])?;
    ensure!(again.code == Some(0), "expected exit code 0 for an empty plan: {again:?}");
    ensure_contains(&again.text(), "Nothing would change")
}

const STACK: &str = "
services:
  web: {image: \"busybox:latest\", command: sleep 1d, stop_grace_period: 1s, secrets: [key], deploy: {replicas: 3}}
  db: {image: \"busybox:latest\", command: sleep 1d, stop_grace_period: 1s}
secrets:
  key: {file: ./key}
";

fn stack_plan(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 2, 0)?;
    let dir = tempfile::tempdir()?;
    let path = |name: &str| dir.path().join(name).display().to_string();
    std::fs::write(path("compose.yaml"), STACK)?;
    std::fs::write(path("key"), "very-secret-content")?;
    let (file, kept) = (path("compose.yaml"), path("plan"));
    let plan = ["plan", "--detailed-exitcode", "--out", &kept, "stack", "deploy", "-c", &file, "shop"];
    let output = cluster.try_shoal(1, &plan)?;
    ensure!(output.code == Some(2), "expected exit code 2 for a plan with changes: {output:?}");
    for expected in ["+ secret shop_key", "+ service shop_web", "+ service shop_db", "tasks: 4 start"] {
        ensure_contains(&output.text(), expected)?;
    }
    ensure!(cluster.shoal(1, &["service", "ls", "--quiet"])?.is_empty(), "the dry run created services");
    ensure!(
        !std::fs::read_to_string(&kept)?.contains("very-secret"),
        "the plan contains the secret in plaintext"
    );
    cluster.shoal(2, &["apply", &kept])?;
    cluster.await_running("shop_web", 3, &[], START_MAX)?;
    let again = cluster.try_shoal(1, &["apply", &kept])?;
    ensure!(again.code == Some(1), "expected exit code 1 when applying a plan twice: {again:?}");
    ensure_contains(&again.text(), "already exists")?;

    // A concurrent change makes the whole plan fail, and the error names the changed service.
    std::fs::write(&file, STACK.replace("replicas: 3", "replicas: 5"))?;
    cluster.try_shoal(1, &plan)?;
    cluster.shoal(1, &["service", "scale", "--detach", "shop_web=1"])?;
    let rejected = cluster.try_shoal(1, &["apply", &kept])?;
    ensure!(rejected.code == Some(1), "expected exit code 1 for an outdated plan: {rejected:?}");
    ensure_contains(&rejected.text(), "service shop_web has changed): nothing was applied")?;
    cluster.await_running("shop_web", 1, &[], STOP_MAX).map(drop)
}
