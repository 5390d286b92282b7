//! A web service, and a client that checks its published port, virtual IP and DNS name.

use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::cluster::{Cluster, Peer};
use crate::lab::Lab;
use crate::{engine, http, wait};

const START_MAX: Duration = Duration::from_secs(60);
/// Request timeout. It is shorter than a TCP retransmission or a proxy retry, so a request to a
/// dead backend fails.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(800);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(25);
/// Time without a failed request after which rerouting counts as complete.
const QUIET: Duration = Duration::from_secs(2);
const ENGINE_DNS: &str = "127.0.0.11:53";
/// A query for the A records of `tasks.web`.
const QUERY: &[u8] = b"\0\x01\x01\0\0\x01\0\0\0\0\0\0\x05tasks\x03web\0\0\x01\0\x01";

/// A way to reach the service.
#[derive(Debug, Clone, Copy)]
pub enum Access {
    Dns,
    VirtualIp(SocketAddr),
    PublishedPort(SocketAddr),
}

/// A client container attached to the same network as the `web` service, which runs one task on
/// each of the other hosts.
#[derive(Debug)]
pub struct WebClient {
    host: usize,
    pid: u64,
    /// The ways to reach the service. For Swarm on a kernel without IPVS, this contains only DNS.
    pub accesses: Vec<Access>,
}

impl WebClient {
    /// Deploys the client on `host`, which must be the last node, and a `web` task on each other
    /// node.
    pub fn deploy(cluster: &Cluster<'_>, host: usize) -> Result<Self> {
        let balances = cluster.peer() == Peer::Shoal || std::fs::exists("/proc/net/ip_vs")?;
        let docker = |line: &str| cluster.docker(1, &line.split_whitespace().collect::<Vec<_>>());
        let create = "service create --detach --init --no-resolve-image --mode global --network back";
        let dns_only = "--endpoint-mode dnsrr";
        let endpoint = if balances { "--publish 8080:80" } else { dns_only };
        docker("network create --driver overlay back")?;
        docker(&format!(
            "{create} --name web {endpoint} --constraint node.hostname!=h{host} bb:1 httpd -f -h /www"
        ))?;
        docker(&format!(
            "{create} --name client {dns_only} --constraint node.hostname==h{host} bb:1 sleep 1d"
        ))?;
        cluster.await_running("web", host - 1, &[], START_MAX)?;
        cluster.await_running("client", 1, &[], START_MAX)?;

        let api = cluster.lab.host(host).engine();
        let container = engine::running(&api)?.pop().context("the client container is not running")?;
        let pid = api.get(&format!("/containers/{}/json", container.id))?["State"]["Pid"].as_u64();
        let mut accesses = vec![Access::Dns];
        if balances {
            // Use the last virtual IP, because Swarm lists the one in the ingress network first.
            let service = cluster.api(1).get("/services/web")?;
            let vip =
                service["Endpoint"]["VirtualIPs"].as_array().and_then(|all| all.last()?["Addr"].as_str());
            let (vip, _) =
                vip.and_then(|vip| vip.split_once('/')).context("the web service has no virtual IP")?;
            accesses.push(Access::VirtualIp(SocketAddr::new(vip.parse()?, 80)));
            accesses.push(Access::PublishedPort(cluster.lab.host(host).address_with(8080).parse()?));
        }
        let client = Self { host, pid: pid.context("the client container has no process ID")?, accesses };
        client.await_backends(cluster.lab, host - 1)?;
        Ok(client)
    }

    /// Waits until DNS lists exactly `count` tasks and a series of requests succeeds.
    pub fn await_backends(&self, lab: &Lab, count: usize) -> Result<()> {
        wait::until(&format!("{count} working backends"), START_MAX, SAMPLE_INTERVAL * 4, || {
            // Check DNS last. A node detects a partial partition only when it sends traffic, which
            // the other checks cause.
            (0..20).try_for_each(|_| {
                self.accesses.iter().rev().try_for_each(|access| self.check(lab, *access, count))
            })
        })
        .map(drop)
    }

    /// Returns, for each of `accesses`, the time from now until only the `count` surviving backends
    /// are used.
    pub fn reroute_times(&self, lab: &Lab, count: usize, limit: Duration) -> Result<Vec<Duration>> {
        let started = Instant::now();
        let mut times = vec![Duration::ZERO; self.accesses.len()];
        let (report, failures) = std::sync::mpsc::channel();
        thread::scope(|scope| {
            while times.iter().any(|time| started.elapsed() < *time + QUIET) {
                ensure!(
                    started.elapsed() < limit,
                    "requests still fail after {limit:?}; times of the last failures: {times:?}"
                );
                for (index, access) in self.accesses.iter().enumerate() {
                    let (report, sent) = (&report, started.elapsed());
                    scope.spawn(move || {
                        if self.check(lab, *access, count).is_err() {
                            report.send((index, sent + SAMPLE_INTERVAL)).ok();
                        }
                    });
                }
                thread::sleep(SAMPLE_INTERVAL);
                for (index, time) in failures.try_iter() {
                    times[index] = time.max(times[index]);
                }
            }
            Ok(times)
        })
    }

    fn check(&self, lab: &Lab, access: Access, count: usize) -> Result<()> {
        let host = lab.host(self.host).inside();
        match access {
            Access::Dns => host.in_network_of(self.pid, || resolve(count)),
            Access::VirtualIp(addr) => host.in_network_of(self.pid, || get(addr)),
            Access::PublishedPort(addr) => host.in_network(|| get(addr)),
        }
        .with_context(|| format!("failed to reach the service through {access:?}"))
    }
}

fn resolve(expected: usize) -> Result<()> {
    let socket = UdpSocket::bind("127.0.0.1:0")?;
    socket.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    socket.send_to(QUERY, ENGINE_DNS)?;
    let mut response = [0; 512];
    socket.recv(&mut response)?;
    let records = usize::from(u16::from_be_bytes([response[6], response[7]]));
    ensure!(records == expected, "tasks.web resolved to {records} addresses, expected {expected}");
    Ok(())
}

fn get(addr: SocketAddr) -> Result<()> {
    let stream = TcpStream::connect_timeout(&addr, REQUEST_TIMEOUT)?;
    let arm = |stream: &TcpStream, left| stream.set_read_timeout(Some(left));
    let status = http::exchange(stream, arm, REQUEST_TIMEOUT, "GET", "/", None)?.status;
    ensure!(status == 200, "expected HTTP 200 from {addr}, got {status}");
    Ok(())
}
