//! Visitors who write to the application through every host, also during a partition.

use std::collections::BTreeSet;
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;

use super::project::PUBLISHED_PORT;
use crate::http;
use crate::lab::{Host, address};
use crate::life::SERVERS;

/// The ports of the ingress and of the routing mesh.
pub(super) const PORTS: [u16; 2] = [80, PUBLISHED_PORT];
const HEALTH_PATH: &str = "/.well-known/shoal/health";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Longer than the pause for a copy of a volume may be.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
const PAUSE: Duration = Duration::from_millis(250);

/// A finished request.
#[derive(Debug, Clone)]
pub(super) struct Visit {
    /// The ID that it stores, or `None` if it only reads the version.
    pub(super) row: Option<u64>,
    pub(super) host: usize,
    pub(super) port: u16,
    pub(super) began: SystemTime,
    pub(super) ended: SystemTime,
    pub(super) response: Response,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Response {
    Page {
        version: String,
        secret: String,
    },
    /// The host accepted no connection, and had not passed its health check.
    Unreachable,
    Failed(String),
}

#[derive(Debug, Default)]
struct Shared {
    /// The hosts in the application's DNS records.
    hosts: Mutex<BTreeSet<usize>>,
    visits: Mutex<Vec<Visit>>,
    next_row: AtomicU64,
    has_ended: AtomicBool,
}

/// Sends requests until it is dropped.
#[derive(Debug)]
pub(super) struct Visitors(Arc<Shared>);

impl Visitors {
    pub(super) fn start(from: &Host) -> Result<Self> {
        let shared = Arc::new(Shared::default());

        for host in SERVERS {
            let shared = Arc::clone(&shared);
            let visit = move || {
                for port in
                    PORTS.into_iter().cycle().take_while(|_| !shared.has_ended.load(Ordering::Relaxed))
                {
                    if shared.hosts.lock().contains(&host) {
                        shared.visit(host, port, None);
                        shared.visit(host, port, Some(shared.next_row.fetch_add(1, Ordering::Relaxed)));
                    }
                    thread::sleep(PAUSE);
                }
            };

            // The thread inherits the network namespace.
            from.inside().in_network(|| Ok(thread::spawn(visit)))?;
        }
        Ok(Self(shared))
    }

    pub(super) fn set_hosts(&self, hosts: &BTreeSet<usize>) {
        self.0.hosts.lock().clone_from(hosts);
    }

    /// Returns the finished requests that began at or after `time`, in the order of their ends.
    pub(super) fn since(&self, time: SystemTime) -> Vec<Visit> {
        self.0.visits.lock().iter().filter(|visit| visit.began >= time).cloned().collect()
    }
}

impl Drop for Visitors {
    fn drop(&mut self) {
        self.0.has_ended.store(true, Ordering::Relaxed);
    }
}

impl Shared {
    fn visit(&self, host: usize, port: u16, row: Option<u64>) {
        let began = SystemTime::now();
        let path = row.map_or_else(|| "/version".to_owned(), |row| format!("/add/{row}"));

        // A load balancer or the entry name sends visitors to such a host, and they try no other one.
        let is_offered = connect(host, PORTS[0]).and_then(|stream| request(stream, HEALTH_PATH)).is_ok();

        let response = match connect(host, port).map(|stream| request(stream, &path)) {
            Err(error) if is_offered => Response::Failed(format!("{error:#}")),
            Err(_) => Response::Unreachable,
            Ok(Err(error)) => Response::Failed(format!("{error:#}")),
            Ok(Ok(body)) => {
                let (version, secret) = body.split_once('\n').unwrap_or((&body, ""));
                Response::Page { version: version.to_owned(), secret: secret.to_owned() }
            }
        };
        self.visits.lock().push(Visit { row, host, port, began, ended: SystemTime::now(), response });
    }
}

/// Requests a path of the application from `from`, through the published port of `host`.
pub(super) fn get(from: &Host, host: usize, path: &str) -> Result<String> {
    from.inside().in_network(|| request(connect(host, PUBLISHED_PORT)?, path))
}

fn connect(host: usize, port: u16) -> Result<TcpStream> {
    let server = format!("{}:{port}", address(host)).parse()?;
    TcpStream::connect_timeout(&server, CONNECT_TIMEOUT)
        .with_context(|| format!("failed to connect to {server}"))
}

fn request(stream: TcpStream, path: &str) -> Result<String> {
    let arm = |stream: &TcpStream, left| stream.set_read_timeout(Some(left));
    let response = http::exchange(stream, arm, REQUEST_TIMEOUT, "GET", path, None)?;

    ensure!(response.status == 200, "status {}: {:.200}", response.status, response.text());
    Ok(response.text())
}
