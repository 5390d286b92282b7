//! Clients of a name that has several addresses.

use std::net::TcpStream;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;

use crate::lab::{Host, address};
use crate::postgres::Connection;
use crate::{http, wait};

/// The delay after which browsers try the next address (RFC 8305).
const CONNECT_TIMEOUT: Duration = Duration::from_millis(250);
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(50);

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
            Self::Get => {
                let arm = |stream: &TcpStream, left: Duration| stream.set_read_timeout(Some(left));
                let response = http::exchange(stream, arm, wait::TIMEOUT_MIN, "GET", "/hostname", None)?;
                ensure!(response.status == 200, "status {}: {}", response.status, response.text());
            }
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

/// A finished request.
#[derive(Debug, Clone)]
pub struct Attempt {
    /// The number of earlier requests of the same client.
    pub id: usize,
    pub ended_at: Instant,
    pub error: Option<String>,
}

#[derive(Debug)]
struct Shared {
    hosts: Mutex<Vec<usize>>,
    attempts: Mutex<Vec<Attempt>>,
}

/// Sends requests to each host in turn until it is dropped. It tries the next host if it cannot
/// connect, but never repeats a request.
#[derive(Debug)]
pub struct Client(Arc<Shared>);

impl Client {
    /// Starts the client on `from`, and waits for its first success.
    pub fn start(from: &Host, hosts: &[usize], port: u16, request: Request) -> Result<Self> {
        let client = Self(Arc::new(Shared { hosts: Mutex::new(hosts.to_vec()), attempts: Mutex::default() }));
        let weak = Arc::downgrade(&client.0);
        let run = move || {
            while let Some(shared) = weak.upgrade() {
                shared.attempt(port, request);
                thread::sleep(PAUSE);
            }
        };

        // The thread inherits the network namespace.
        from.inside().in_network(|| Ok(thread::spawn(run)))?;
        client.await_success()?;
        Ok(client)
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
    fn attempt(&self, port: u16, request: Request) {
        let id = self.attempts.lock().len();
        let result = self
            .connect(id, port)
            .and_then(|(host, stream)| request.send(stream, id).with_context(|| format!("h{host}:{port}")));

        let error = result.err().map(|error| format!("{error:#}"));
        self.attempts.lock().push(Attempt { id, ended_at: Instant::now(), error });
    }

    fn connect(&self, id: usize, port: u16) -> Result<(usize, TcpStream)> {
        let hosts = self.hosts.lock().clone();
        let mut in_turn = hosts.iter().cycle().skip(id).take(hosts.len());

        let connected = in_turn.find_map(|&host| {
            let server = format!("{}:{port}", address(host)).parse().ok()?;
            Some((host, TcpStream::connect_timeout(&server, CONNECT_TIMEOUT).ok()?))
        });
        connected.with_context(|| format!("no host accepts connections on port {port}"))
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
