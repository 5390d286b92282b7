//! Services that run the `traffic` server, and requests to their published ports.

use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use serde_json::Value;

use crate::cluster::Cluster;
use crate::lab::address;
use crate::load_generator::{LoadGenerator, parse_stats};
use crate::wait::START_MAX;
use crate::{sh, traffic, wait};

/// Timeout for one run of the load generator.
pub const LOAD_TIMEOUT: Duration = Duration::from_secs(180);

/// Creates a service whose tasks serve HTTP on port 80.
pub fn create(cluster: &Cluster<'_>, name: &str, replicas: usize, flags: &[&str]) -> Result<()> {
    create_of(cluster, name, replicas, flags, "serve")
}

pub fn create_of(
    cluster: &Cluster<'_>,
    name: &str,
    replicas: usize,
    flags: &[&str],
    subcommand: &str,
) -> Result<()> {
    let flags = [&["--stop-grace-period", "1s"], flags].concat();
    traffic::create(cluster, &traffic::program()?, subcommand, (name, replicas), &flags)
}

/// Starts a standalone container that serves HTTP on port 80.
pub fn run(cluster: &Cluster<'_>, host: usize, name: &str, flags: &[&str]) -> Result<String> {
    traffic::run(cluster, &traffic::program()?, (host, name), flags)
}

fn load_command(cluster: &Cluster<'_>, from: usize, url: &str, flags: &[&str]) -> Result<Command> {
    let mut command = cluster.lab.host(from).inside().command([&traffic::program()?, "load", url]);
    command.args(flags);
    Ok(command)
}

/// Sends requests from host `from` and returns the client's statistics.
pub fn load(cluster: &Cluster<'_>, from: usize, url: &str, flags: &[&str]) -> Result<Value> {
    parse_stats(&sh::run_checked(&mut load_command(cluster, from, url, flags)?, LOAD_TIMEOUT)?)
}

/// Starts a client on host `from` that sends requests until `LoadGenerator::end` is called.
pub fn request(cluster: &Cluster<'_>, from: usize, url: &str, flags: &[&str]) -> Result<LoadGenerator> {
    LoadGenerator::start(load_command(cluster, from, url, &[&["until=eof"], flags].concat())?)
}

pub fn lost(stats: &Value) -> u64 {
    stats["lost"].as_u64().unwrap_or(u64::MAX)
}

/// Returns the URL of `port` on `host`.
pub fn at(host: usize, port: u16) -> String {
    format!("http://{}:{port}/", address(host))
}

/// Waits until a request from host `from` to `port` on `host` succeeds.
pub fn await_response(cluster: &Cluster<'_>, from: usize, host: usize, port: u16) -> Result<()> {
    let url = at(host, port);
    wait::until(&format!("a response from {url}"), START_MAX, Duration::from_millis(50), || {
        let stats = load(cluster, from, &url, &["requests=1"])?;
        wait::seen(lost(&stats) == 0, || stats.to_string())
    })
    .map(drop)
}

/// Sends `count` datagrams from host `from` to `addr`, and returns the client's statistics.
pub fn send_datagrams(cluster: &Cluster<'_>, from: usize, addr: &str, count: &str) -> Result<Value> {
    let mut command = cluster.lab.host(from).inside().command([&traffic::program()?, "shout", addr, count]);
    Ok(serde_json::from_str(&sh::run_checked(&mut command, LOAD_TIMEOUT)?)?)
}
