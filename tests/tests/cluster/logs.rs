//! Retained logs.

use std::ops::Range;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use shoal_tests::cluster::{Cluster, Peer, Role};
use shoal_tests::lab::Lab;
use shoal_tests::receiver::Receiver;
use shoal_tests::runner::Scenario;

use super::{START_MAX, ensure_contains, eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("logs_outlive_tasks_and_daemons", |lab, peer| outlive(lab, peer, 20)).light().core(),
    ours("million_log_lines_are_stored_once", |lab, peer| outlive(lab, peer, 500)).long(),
];

const PUSH: &str = "/loki/api/v1/push";
const LINES_PER_STEP: usize = 1_000;

/// Returns the runs of consecutive numbers at the ends of the lines.
fn ranges(text: &str) -> Vec<Range<usize>> {
    let mut ranges: Vec<Range<usize>> = Vec::new();
    for number in text.lines().filter_map(|line| line.rsplit(' ').next()?.parse().ok()) {
        match ranges.last_mut() {
            Some(last) if last.end == number => last.end += 1,
            _ => ranges.push(number..number + 1),
        }
    }
    ranges
}

fn forwarded_lines(loki: &Receiver) -> Result<usize> {
    let mut count = 0;
    for request in loki.requests(PUSH) {
        let streams = serde_json::from_str::<Value>(&request.body)?["streams"].take();
        let values =
            streams.as_array().into_iter().flatten().filter_map(|stream| stream["values"].as_array());
        count += values.map(Vec::len).sum::<usize>();
    }
    Ok(count)
}

/// Lets the task print its second half once `line` is stored. The engine retains each half, so a slow
/// collector loses nothing to rotation.
fn continue_after_line(cluster: &Cluster<'_>, line: usize) -> Result<()> {
    eventually("the first half of the lines", || {
        let last = cluster.shoal(1, &["logs", "--raw", "--stream", "stdout", "--tail", "1", "shop_web"])?;
        ensure_contains(&last, &line.to_string())
    })?;

    let id = cluster.lab.docker(2, &["ps", "--quiet", "--filter", "name=shop_web"])?.text();
    let touched = cluster.lab.docker(2, &["exec", id.trim(), "touch", "/continue"])?;
    ensure!(touched.ok(), "failed to continue the task: {}", touched.text());
    Ok(())
}

/// Runs two tasks in turn, each of which prints `steps` thousand numbered lines while its daemon is
/// killed repeatedly.
fn outlive(lab: &mut Lab, peer: Peer, steps: usize) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 0)?;
    let loki = Receiver::start(cluster.lab.host(1))?;
    let flags = ["--loki-url", &format!("{}{PUSH}", loki.url)];
    cluster.lab.host_mut(2).start_node(&flags)?;
    cluster.join(2, Role::Worker, 1)?;
    loki.set_failing(true);
    cluster.docker(1, &["swarm", "update", "--task-history-limit", "0"])?;
    let script = format!(
        "for i in $(seq 0 {}); do seq $((FIRST + i * 1000)) $((FIRST + i * 1000 + 999)); sleep 0.1; \
         while [ $i = {} ] && [ ! -e /continue ]; do sleep 0.1; done; done; \
         echo Done $FIRST >&2; exec sleep 1d",
        steps - 1,
        steps / 2 - 1
    );
    let create = ["service", "create", "--detach", "--no-resolve-image", "--init", "--name", "shop_web"];
    let options =
        ["--constraint", "node.hostname==h2", "--container-label", "com.docker.stack.namespace=shop"];
    cluster.docker(
        1,
        &[&create[..], &options, &["--env", "FIRST=0", "busybox", "sh", "-c", &script]].concat(),
    )?;
    cluster.await_tasks("shop_web", 1)?;
    let id = cluster.running_tasks("shop_web")?[0]["Status"]["ContainerStatus"]["ContainerID"].clone();
    let container =
        cluster.lab.host(2).engine().get(&format!("/containers/{}/json", id.as_str().unwrap_or_default()))?;
    let limits = &container["HostConfig"]["LogConfig"]["Config"];
    ensure!(*limits == json!({"max-size": "10m", "max-file": "3"}), "unexpected log options: {limits}");
    let half = steps * LINES_PER_STEP;
    for first in [0, half] {
        if first > 0 {
            cluster.update(1, "shop_web", &["--env-add", &format!("FIRST={first}")])?;
        }
        for round in 0..=steps / 50 {
            if round == steps / 100 {
                continue_after_line(&cluster, first + steps / 2 * LINES_PER_STEP - 1)?;
            }
            sleep(Duration::from_millis(700 + 8 * steps as u64));
            cluster.lab.host_mut(2).kill_node()?;
            cluster.lab.host_mut(2).start_node(&flags)?;
        }
        let search = ["logs", "--raw", "--stack", "shop", "--stream", "stderr", "--grep", "done"];
        eventually("the last line", || {
            ensure_contains(&cluster.shoal(1, &search)?, &format!("Done {first}"))
        })?;
    }
    eventually("the first task to be removed", || {
        ensure!(cluster.tasks(1, "shop_web")?.len() == 1, "it still exists");
        Ok(())
    })?;
    // The running task's lines come from the engine, which may have rotated the first ones away.
    let shown = ranges(&cluster.docker(1, &["service", "logs", "shop_web"])?);
    let has_first_task = shown.first().is_some_and(|first| first.start == 0 && first.end >= half);
    let has_last_line = shown.last().is_some_and(|last| last.end == 2 * half);
    ensure!(has_first_task && has_last_line && shown.len() <= 2, "`docker service logs` has {shown:?}");
    cluster.docker(1, &["service", "rm", "shop_web"])?;
    let stored = ranges(&cluster.shoal(1, &["logs", "--stream", "stdout", "shop_web"])?);
    ensure!(matches!(&stored[..], [all] if *all == (0..2 * half)), "expected each line once, got {stored:?}");
    let last = cluster.shoal(1, &["logs", "--regex", "^1.$", "--tail", "2", "--until", "1s", "--raw"])?;
    ensure!(last.lines().eq(["18", "19"]), "unexpected lines: {last}");

    eventually("the failure of Loki to be reported", || {
        ensure_contains(&cluster.api(1).get("/shoal/v1/overview")?.to_string(), "fails to forward logs")
    })?;
    loki.set_failing(false);
    loki.await_text(PUSH, &format!("Done {half}"), START_MAX)?;
    // That line is from stderr, and can overtake the last ones from stdout.
    eventually("Loki to get each line once", || {
        let forwarded = forwarded_lines(&loki)?;
        ensure!(forwarded == 2 * half + 2, "Loki got {forwarded} lines");
        Ok(())
    })?;

    cluster.lab.cut(2)?;
    let output = cluster.try_shoal(1, &["logs", "shop_web"])?;
    ensure!(output.code == Some(1), "expected the exit code 1 for a missing node");
    ensure_contains(&output.stderr, "the logs of node h2 are incomplete")
}
