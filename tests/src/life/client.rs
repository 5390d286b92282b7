//! Clients behind a load balancer with the settings of `docs/operations/failover.md`.

use std::collections::BTreeMap;
use std::net::TcpStream;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;

use super::site::SERVERS;
use crate::lab::{Host, address};
use crate::postgres::Connection;
use crate::{http, wait};

/// HAProxy's `timeout connect`.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// HAProxy's `inter`.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// HAProxy's `fall`.
const FAILED_CHECKS_MAX: u32 = 2;
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(50);

/// How the load balancer decides whether a host gets requests.
#[derive(Debug, Clone, Copy)]
pub enum HealthCheck {
    /// Requests the health path of the ingress.
    Ingress,
    /// Connects to the service's port.
    Connection,
}

impl HealthCheck {
    fn run(self, host: usize, port: u16) -> Result<()> {
        match self {
            Self::Ingress => get(connect(host, 80)?, "/.well-known/shoal/health"),
            Self::Connection => connect(host, port).map(drop),
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub enum Request {
    /// An HTTP request that must get the status 200.
    Get,
    /// Inserts the request's ID into a PostgreSQL table.
    Insert,
}

impl Request {
    fn send(self, stream: TcpStream, id: usize) -> Result<()> {
        match self {
            Self::Get => get(stream, "/hostname")?,
            Self::Insert => {
                stream.set_read_timeout(Some(WRITE_TIMEOUT))?;
                Connection::over(stream)?.query(&format!(
                    "CREATE TABLE IF NOT EXISTS writes (id bigint); INSERT INTO writes VALUES ({id})"
                ))?;
            }
        }
        Ok(())
    }
}

fn connect(host: usize, port: u16) -> Result<TcpStream> {
    Ok(TcpStream::connect_timeout(&format!("{}:{port}", address(host)).parse()?, CONNECT_TIMEOUT)?)
}

fn get(stream: TcpStream, path: &str) -> Result<()> {
    let arm = |stream: &TcpStream, left: Duration| stream.set_read_timeout(Some(left));
    let response = http::exchange(stream, arm, wait::TIMEOUT_MIN, "GET", path, None)?;

    ensure!(response.status == 200, "status {}: {}", response.status, response.text());
    Ok(())
}

/// A finished request.
#[derive(Debug, Clone)]
pub struct Attempt {
    /// The number of earlier requests of the same client.
    pub id: usize,
    pub ended_at: Instant,
    pub error: Option<String>,
}

#[derive(Debug, Default)]
struct Shared {
    hosts: Mutex<Vec<usize>>,
    /// The number of checks in a row that each host has failed.
    failed_checks: Mutex<BTreeMap<usize, u32>>,
    attempts: Mutex<Vec<Attempt>>,
}

/// Sends requests to each healthy host in turn until it is dropped. Like `option redispatch`, it tries
/// the next host if it cannot connect, but never repeats a request.
#[derive(Debug)]
pub struct Client(Arc<Shared>);

impl Client {
    /// Starts the client on `from`, and waits for its first success.
    pub fn start(
        from: &Host,
        hosts: &[usize],
        port: u16,
        request: Request,
        check: HealthCheck,
    ) -> Result<Self> {
        let client = Self(Arc::default());
        client.set_hosts(hosts);

        for host in SERVERS {
            client.repeat(from, CHECK_INTERVAL, move |shared| shared.check(host, port, check))?;
        }
        client.repeat(from, PAUSE, move |shared| shared.attempt(port, request))?;

        client.await_success()?;
        Ok(client)
    }

    /// Repeats a step on another thread until the client is dropped.
    fn repeat(&self, from: &Host, pause: Duration, step: impl Fn(&Shared) + Send + 'static) -> Result<()> {
        let weak = Arc::downgrade(&self.0);
        let run = move || {
            while let Some(shared) = weak.upgrade() {
                step(&shared);
                drop(shared);
                thread::sleep(pause);
            }
        };

        // The thread inherits the network namespace.
        from.inside().in_network(|| Ok(thread::spawn(run))).map(drop)
    }

    pub fn set_hosts(&self, hosts: &[usize]) {
        *self.0.hosts.lock() = hosts.to_vec();
    }

    /// Returns the ID of the first request that has not finished.
    pub fn next_id(&self) -> usize {
        self.0.attempts.lock().len()
    }

    /// Returns the finished requests, starting with this ID.
    pub fn since(&self, id: usize) -> Vec<Attempt> {
        self.0.attempts.lock().iter().skip(id).cloned().collect()
    }

    /// Waits until as many new requests in a row have succeeded as there are hosts. Returns the ID
    /// of the last one.
    pub fn await_success(&self) -> Result<usize> {
        let first = self.next_id() + 1;
        let count = self.0.hosts.lock().len();

        let (id, _) = wait::until("successful requests", wait::START_MAX, PAUSE, || {
            let attempts = self.since(first);
            let latest = attempts.rchunks_exact(count).next().context("too few requests have finished")?;
            ensure!(latest.iter().all(|attempt| attempt.error.is_none()), "{latest:?}");
            Ok(first + attempts.len() - 1)
        })?;
        Ok(id)
    }
}

impl Shared {
    fn check(&self, host: usize, port: u16, check: HealthCheck) {
        let is_listed = self.hosts.lock().contains(&host);
        let has_failed = is_listed && check.run(host, port).is_err();

        let mut failed_checks = self.failed_checks.lock();
        let count = failed_checks.entry(host).or_default();
        *count = if has_failed { *count + 1 } else { 0 };
    }

    fn attempt(&self, port: u16, request: Request) {
        let id = self.attempts.lock().len();
        let result = self
            .connect(id, port)
            .and_then(|(host, stream)| request.send(stream, id).with_context(|| format!("h{host}:{port}")));

        let error = result.err().map(|error| format!("{error:#}"));
        self.attempts.lock().push(Attempt { id, ended_at: Instant::now(), error });
    }

    fn connect(&self, id: usize, port: u16) -> Result<(usize, TcpStream)> {
        let mut hosts = self.hosts.lock().clone();
        hosts.retain(|host| {
            self.failed_checks.lock().get(host).is_none_or(|count| *count < FAILED_CHECKS_MAX)
        });
        let mut in_turn = hosts.iter().cycle().skip(id).take(hosts.len());

        let connected = in_turn.find_map(|&host| Some((host, connect(host, port).ok()?)));
        connected.with_context(|| format!("no healthy host accepts connections on port {port}"))
    }
}

/// Returns the errors of the requests that failed.
pub fn errors(attempts: &[Attempt]) -> Vec<&str> {
    attempts.iter().filter_map(|attempt| attempt.error.as_deref()).collect()
}

/// Returns the times between two successes that exceed a second.
pub fn interruptions(attempts: &[Attempt]) -> Vec<Duration> {
    let successes: Vec<_> = attempts.iter().filter(|attempt| attempt.error.is_none()).collect();
    let gaps = successes.windows(2).map(|pair| pair[1].ended_at - pair[0].ended_at);
    gaps.filter(|gap| *gap > Duration::from_secs(1)).collect()
}
