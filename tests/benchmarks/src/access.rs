//! Benchmarks the time that authentication and authorization add to a request.
//!
//! The same requests are sent to a manager's socket as the local administrator, who is not checked,
//! and with the token of each role. Run `bench access` as root.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::Lab;
use shoal_tests::stats;

const ROUNDS: usize = 3_000;
/// Number of other users, among which the token must be found.
const USERS: usize = 500;
const PATHS: [&str; 3] = ["/shoal/v1/overview", "/nodes", "/services/shop_web"];

/// A keep-alive connection, with the header that it sends in each request.
struct Client {
    stream: BufReader<UnixStream>,
    header: String,
}

impl Client {
    fn time(&mut self, path: &str) -> Result<Duration> {
        let request = format!("GET {path} HTTP/1.1\r\nHost: node\r\n{}\r\n", self.header);
        let (started, mut head) = (Instant::now(), String::new());
        self.stream.get_mut().write_all(request.as_bytes())?;
        while self.stream.read_line(&mut head)? > "\r\n".len() {}
        ensure!(head.starts_with("HTTP/1.1 200"), "GET {path} failed: {head}");
        let length =
            head.lines().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
        self.stream.read_exact(&mut vec![0; length.context("the response has no length")?])?;
        Ok(started.elapsed())
    }
}

pub(crate) fn run() -> Result<()> {
    let mut lab = Lab::up(3)?;
    let cluster = Cluster::form(&mut lab, Peer::Shoal, 3, 0)?;
    cluster.create(1, "shop_web", 0, &["--label", "com.docker.stack.namespace=shop", "--env", "A=b"])?;
    let api = cluster.api(1);
    api.post("/shoal/v1/remote", &json!({}))?;
    for number in 0..USERS {
        api.post("/shoal/v1/users", &json!({"Name": format!("user{number}"), "Role": "viewer"}))?;
    }
    let connect = |header| {
        anyhow::Ok(Client { stream: BufReader::new(UnixStream::connect(cluster.socket(1))?), header })
    };
    let mut clients = vec![connect(String::new())?];
    for (role, stacks) in [("viewer", vec![]), ("deployer", vec!["shop"]), ("administrator", vec![])] {
        let user = api.post("/shoal/v1/users", &json!({"Name": role, "Role": role, "Stacks": stacks}))?;
        clients.push(connect(format!(
            "Authorization: Bearer {}\r\n",
            user["Token"].as_str().unwrap_or_default()
        ))?);
    }
    println!("| Median | Local administrator | Viewer | Deployer | Administrator |\n|---|---|---|---|---|");
    for path in PATHS {
        // Alternate the clients, so that changes in the machine's load affect all of them.
        let mut times = vec![Vec::new(); clients.len()];
        for _ in 0..ROUNDS {
            for (client, times) in clients.iter_mut().zip(&mut times) {
                times.push(client.time(path)?.as_secs_f64() * 1e3);
            }
        }
        let medians: Vec<f64> = times.iter().filter_map(|times| stats::median(times)).collect();
        let added: String =
            medians[1..].iter().map(|median| format!(" {:+.3} ms |", median - medians[0])).collect();
        println!("| `GET {path}` | {:.3} ms |{added}", medians[0]);
    }
    Ok(())
}
