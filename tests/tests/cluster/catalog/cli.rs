//! The commands `kv`, `catalog` and `watch` of the `consul` program.

use std::fmt::Debug;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use shoal_tests::cluster::Cluster;
use shoal_tests::consul::{self, Agent};
use shoal_tests::lab::{Host, Process};

use super::{await_equal, ensure_contains};

fn prints(agent: Agent<'_>, command: &str, expected: &str) -> Result<()> {
    let output = run(agent, command)?;
    ensure!(output == expected, "expected `consul {command}` to print {expected:?}, got {output:?}");
    Ok(())
}

fn fails(agent: Agent<'_>, command: &str, reason: &str) -> Result<()> {
    let error = run(agent, command).err().with_context(|| format!("expected `consul {command}` to fail"))?;
    ensure_contains(&format!("{error:#}"), reason)
}

fn run(agent: Agent<'_>, command: &str) -> Result<String> {
    agent.cli(&command.split(' ').collect::<Vec<_>>())
}

pub(super) fn manages_keys(cluster: &Cluster<'_>, agent: Agent<'_>) -> Result<()> {
    run(agent, "kv put -flags=42 app/color blue")?;
    cluster.shoal(1, &["kv", "put", "app/db/port", "5432"])?;
    prints(agent, "kv get -recurse app/", "app/color:blue\napp/db/port:5432")?;
    prints(agent, "kv get -keys app/", "app/color\napp/db/")?;

    let index = agent.get("kv/app/color")?[0]["ModifyIndex"].take();
    run(agent, &format!("kv put -cas -modify-index={index} -flags=42 app/color red"))?;
    fails(agent, &format!("kv put -cas -modify-index={index} app/color green"), "CAS failed")?;
    ensure!(cluster.shoal(1, &["kv", "get", "app/color"])? == "red", "expected `shoal kv` to read the write");

    let export = run(agent, "kv export app/")?;
    run(agent, "kv delete -recurse app/")?;
    fails(agent, "kv get app/color", "No key exists")?;
    agent.cli(&["kv", "import", &export])?;
    let entry = agent.get("kv/app/color")?[0].take();
    ensure!(entry["Flags"] == 42 && entry["Value"] == "cmVk", "expected the imported key, got {entry}");
    fails(agent, "kv get -token=unknown app/color", "403")
}

pub(super) fn lists_catalog(agent: Agent<'_>) -> Result<()> {
    prints(agent, "catalog datacenters", "dc1")?;
    ensure_contains(&run(agent, "catalog services -tags")?, "public,traefik.enable=true")?;
    ensure_contains(&run(agent, "catalog services -node=h1")?, "web")?;
    for command in ["catalog nodes", "catalog nodes -service=web"] {
        let table = run(agent, command)?;
        let nodes: Vec<_> = table.lines().filter_map(|line| line.split(' ').next()).collect();
        ensure!(nodes == ["Node", "h1", "h2"], "expected both nodes from `consul {command}`: {table}");
    }
    Ok(())
}

pub(super) fn watches_key(host: &Host, token: &str) -> Result<()> {
    let leader = Agent::new(host, "").get("status/leader")?;
    ensure!(leader != "", "expected the leader's address without a token");
    let watch = watch(host, token, &["-type=key", "-key=app/size"])?;
    let value = |entry: &Value| entry["Value"].clone();
    await_last_result(&watch, &Value::Null, value)?;
    Agent::new(host, token).put("kv/app/size", &json!(7))?;
    await_last_result(&watch, &json!("Nw=="), value)?;
    Agent::new(host, token).cli(&["kv", "delete", "app/size"])?;
    await_last_result(&watch, &Value::Null, value)
}

/// Starts `consul watch` with a handler that prints each result on one line.
pub(super) fn watch<'lab>(host: &'lab Host, token: &str, flags: &[&str]) -> Result<Process<'lab>> {
    let (program, token) = (consul::program()?, format!("-token={token}"));
    Process::start(host, "watch", &[&[&program.to_string_lossy(), "watch", &token], flags, &["cat"]].concat())
}

/// Waits until `select` returns `expected` for the latest result of a watch.
pub(super) fn await_last_result<T: PartialEq + Debug>(
    watch: &Process<'_>,
    expected: &T,
    select: impl Fn(&Value) -> T,
) -> Result<()> {
    await_equal("the handler of `consul watch`", expected, || {
        let output = watch.output();
        let result = serde_json::from_str(output.lines().last().unwrap_or_default());
        Ok(select(&result.with_context(|| format!("expected JSON, got {output:?}"))?))
    })
}
