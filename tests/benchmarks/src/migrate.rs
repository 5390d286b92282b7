//! Measures a stack's downtime during `shoal import-swarm`, compared with restarting it in Docker Swarm.
//!
//! The stack is a web server with a volume, a secret and an overlay network. A client requests its
//! host port every 10 ms, because Swarm's routing mesh needs IPVS, which lab hosts may lack. The
//! downtime is the longest interval between two responses.

use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use shoal_tests::lab::{Lab, address};
use shoal_tests::migration::{self, migrate, swarm};
use shoal_tests::{stats, wait};

const STACK: &str = r#"
version: "3.8"
services:
  web:
    image: busybox:latest
    command: httpd -f -h /www
    init: true
    ports: [{target: 80, published: 8080, mode: host}]
    volumes: ["data:/data"]
    secrets: [key]
    deploy:
      placement: {constraints: [node.hostname==h2]}
      update_config: {monitor: 1s}
volumes: {data: {}}
secrets: {key: {file: ./key}}
"#;
const INTERVAL: Duration = Duration::from_millis(10);
/// A dropped SYN would otherwise add the retransmission delay of up to several seconds.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(100);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Number of migrations in each direction.
    #[arg(long, default_value_t = 5)]
    runs: usize,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let runs = options.runs;
    let mut lab = Lab::up(3)?;
    migration::form(&mut lab, 2)?;
    migration::file(&lab, "key", "secret")?;
    migration::deploy(&lab, "app", STACK)?;
    let operations: [(&str, &dyn Fn() -> Result<String>); 3] = [
        ("Restart in Swarm", &|| swarm(&lab, "service update --force --no-resolve-image --quiet app_web")),
        ("Migration to Shoal", &|| migrate(&lab, "")),
        ("Migration back to Swarm", &|| migrate(&lab, "--back")),
    ];
    let mut downtimes = [const { Vec::new() }; 3];
    for _ in 0..runs {
        for ((_, operation), downtimes) in operations.iter().zip(&mut downtimes) {
            downtimes.push(downtime(&lab, *operation)?.as_secs_f64());
        }
    }
    let restart = stats::median(&downtimes[0]).context("--runs must be at least 1")?;
    println!("| Operation | Median downtime | Maximum | Beyond the restart |\n|---|---|---|---|");
    for ((name, _), downtimes) in operations.iter().zip(&downtimes) {
        let median = stats::median(downtimes).unwrap_or_default();
        let maximum = downtimes.iter().copied().fold(0.0, f64::max);
        println!("| {name} | {median:.2} s | {maximum:.2} s | {:+.2} s |", median - restart);
    }
    Ok(())
}

fn downtime(lab: &Lab, operation: &dyn Fn() -> Result<String>) -> Result<Duration> {
    let (client, server) = (lab.host(3), format!("{}:8080", address(2)));
    let socket: SocketAddr = server.parse()?;
    let request = || {
        client.inside().in_network(|| Ok(TcpStream::connect_timeout(&socket, CONNECT_TIMEOUT)?))?;
        client.http(&server, "/")
    };
    let await_response = || wait::until("a response", Duration::from_secs(60), INTERVAL, request);
    await_response()?;
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let watcher = scope.spawn(|| -> Result<Duration> {
            let (mut last, mut longest) = (Instant::now(), Duration::ZERO);
            while !is_done.load(Ordering::Relaxed) {
                thread::sleep(INTERVAL);
                await_response()?;
                longest = longest.max(last.elapsed());
                last = Instant::now();
            }
            Ok(longest)
        });
        let result = operation();
        is_done.store(true, Ordering::Relaxed);
        let longest = watcher.join().map_err(|_| anyhow!("the client panicked"))?;
        result.and(longest)
    })
}
