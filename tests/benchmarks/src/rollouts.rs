//! Counts the requests lost during a rolling update of a slow server, compared with the result
//! published in a Docker tutorial.
//!
//! Run `bench rollouts` as root, with ab (Debian's apache2-utils) installed.
//!
//! The tutorial runs `ab -r -c 10 -n 500` through a published port while three replicas are updated
//! one at a time. Each response takes one second, and the server aborts its requests when stopped.
//! This benchmark updates four such services concurrently, each with its own ab. Swarm's result is
//! quoted, because its routing mesh needs IPVS, which lab hosts may lack.

use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{Lab, address, docker};
use shoal_tests::{requirements, sh, traffic, web};

use crate::options::within;

/// Number of services updated concurrently.
const SERVICES: u16 = 4;
const FIRST_PORT: u16 = 8080;
const REPLICAS: usize = 3;
const REQUESTS: u64 = 500;
/// Number of lost requests that the Docker tutorial reports for Swarm.
const PUBLISHED: u64 = 8;
/// How long ab runs before the update starts.
const HEAD_START: Duration = Duration::from_secs(3);
const START_MAX: Duration = Duration::from_secs(60);
const UPDATE_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Clone, clap::Args)]
pub(crate) struct Options {
    /// Number of updates.
    #[arg(long, default_value_t = 20, value_parser = within::<usize>(1..=1_000))]
    runs: usize,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    ensure!(requirements::find("ab").is_some(), "this benchmark needs ab (Debian's apache2-utils)");
    let mut lab = Lab::up(3)?;
    let lost = measure(&Cluster::form(&mut lab, Peer::Shoal, 1, 2)?, options.runs)?;
    let whole = lost.iter().filter(|lost| **lost == 0).count();
    let (all, most) = (lost.iter().sum::<u64>(), lost.iter().max().copied().unwrap_or_default());
    println!(
        "| Cluster | Runs without loss | Total lost requests | Maximum lost per {REQUESTS} requests |\n|---|---|---|---|"
    );
    println!("| Shoal | {whole} of {} | {all} | {most} |", lost.len());
    println!("| Swarm, as published | 0 of 1 | {PUBLISHED} | {PUBLISHED} |");
    Ok(())
}

/// Returns the number of lost requests, out of 500, for each run.
fn measure(cluster: &Cluster<'_>, runs: usize) -> Result<Vec<u64>> {
    let program = traffic::program()?;
    for port in ports() {
        let publish = format!("{port}:80");
        // Stop with SIGKILL, so that the server aborts its requests as in the tutorial.
        let flags = ["--publish", &publish, "--stop-signal", "SIGKILL", "--update-monitor", "1s"];
        // Run no task on h3, where `ab` runs. Its responses would contain a different client
        // address, and `ab` counts responses of a different length as failures.
        let flags = [&flags[..], &["--constraint", "node.hostname!=h3"]].concat();
        traffic::create(cluster, &program, "serve", (&name(port), REPLICAS), &flags)?;
    }
    for port in ports() {
        cluster.await_running(&name(port), REPLICAS, &[], START_MAX)?;
        web::await_response(cluster, 3, 1, port)?;
    }
    let mut lost = Vec::new();
    while lost.len() < runs {
        let asking = ports().map(|port| request(cluster, port)).collect::<Result<Vec<_>>>()?;
        std::thread::sleep(HEAD_START);
        let number = format!("RUN={}", lost.len());
        let updates = ports().map(|port| {
            let mut update = docker(&cluster.socket(1));
            update.args([
                "service",
                "update",
                "--no-resolve-image",
                "--quiet",
                "--env-add",
                &number,
                &name(port),
            ]);
            Ok(update.stdout(Stdio::null()).spawn()?)
        });
        for mut update in updates.collect::<Result<Vec<Child>>>()? {
            let ended = sh::wait(&mut update, UPDATE_TIMEOUT).context("`docker service update` timed out")?;
            ensure!(ended.success(), "`docker service update` failed ({ended})");
        }
        for child in asking {
            let output = String::from_utf8(child.wait_with_output()?.stdout)?;
            let missed = missed(&output).with_context(|| format!("no summary in the ab output: {output}"))?;
            if missed > 0 {
                eprintln!("{output}");
            }
            lost.push(missed);
        }
        eprintln!("completed {} runs, lost requests: {lost:?}", lost.len());
    }
    Ok(lost)
}

fn ports() -> impl Iterator<Item = u16> {
    FIRST_PORT..FIRST_PORT + SERVICES
}

fn name(port: u16) -> String {
    format!("web{port}")
}

/// Starts ab on h3 against the published port on h1.
fn request(cluster: &Cluster<'_>, port: u16) -> Result<Child> {
    let (count, url) = (REQUESTS.to_string(), format!("http://{}:{port}/slow/1000", address(1)));
    let mut ab = cluster.lab.host(3).inside().command(["ab", "-q", "-r", "-c", "10", "-n", &count, &url]);
    Ok(ab.stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?)
}

/// Returns the number of incomplete, failed and non-2xx requests in ab's output, or `None` if it
/// has no summary.
fn missed(output: &str) -> Option<u64> {
    let metric = |name: &str| {
        let line = output.lines().find_map(|line| line.trim().strip_prefix(name))?;
        line.trim().parse::<u64>().ok()
    };
    let (complete, failed) = (metric("Complete requests:")?, metric("Failed requests:")?);
    Some(REQUESTS.saturating_sub(complete) + failed + metric("Non-2xx responses:").unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_failed_and_non_2xx_requests_count_as_lost() {
        let output = "Complete requests:      500\nFailed requests:        11\n   (Connect: 0, Receive: 2, Length: 8, Exceptions: 1)\n";
        assert_eq!(missed(output), Some(11));
        assert_eq!(missed("Complete requests:      497\nFailed requests:        0\n"), Some(3));
        let output = "Complete requests:      500\nFailed requests:        0\nNon-2xx responses:      4\n";
        assert_eq!(missed(output), Some(4));
        assert_eq!(missed("apr_socket_recv: Connection refused"), None);
    }
}
