//! Detects, from outside the daemon, when a host's DNS server, proxy and virtual IP rules reflect a
//! change.

use std::io::{ErrorKind, Read as _};
use std::net::{Ipv4Addr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use shoal_tests::cluster::Cluster;
use shoal_tests::http::Api;
use socket2::{Domain, Protocol, SockAddr, Socket, Type};

const DNS_PORT: u16 = 53;
const DNS_POLL_INTERVAL: Duration = Duration::from_millis(1);
const PROXY_POLL_INTERVAL: Duration = Duration::from_millis(4);
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(10);
/// Socket read timeout, after which a lost DNS query is resent.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(200);
/// The netlink multicast group for changes of nftables' rules.
const RULES_GROUP: u32 = 7;

/// The observed components, in the order returned by [`Watch::begin`].
pub(crate) const KINDS: [&str; 3] = ["resolver", "proxy", "virtual IP"];

/// A task that is about to exit.
#[derive(Debug)]
pub(crate) struct Change {
    pub(crate) task: String,
    pub(crate) service: String,
    /// Number of running tasks of the service before the change.
    pub(crate) backends: usize,
    pub(crate) address: Ipv4Addr,
    /// The virtual IP of the task's service.
    pub(crate) behind: Ipv4Addr,
}

#[derive(Debug)]
pub(crate) struct Watch {
    names: UdpSocket,
    rules: Socket,
    api: Api,
}

/// A closure that blocks until one component has removed the task, and returns the monotonic clock
/// reading at that moment.
type Waiter<'a> = Box<dyn FnOnce() -> Result<Duration> + Send + 'a>;

impl Watch {
    pub(crate) fn start(cluster: &Cluster<'_>, host: usize) -> Result<Self> {
        let api = cluster.api(host);
        let of = cluster.lab.host(host);
        let names = of.inside().in_network(|| {
            let names = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
            names.connect((of.address(), DNS_PORT))?;
            names.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
            Ok(names)
        })?;
        let rules = of.in_overlay(rules).context("failed to subscribe to nftables changes")?;
        Ok(Self { names, rules, api })
    }

    /// Returns one [`Waiter`] for each entry of [`KINDS`]. Call this before making the change.
    pub(crate) fn begin<'a>(&'a self, change: &'a Change) -> Result<[Waiter<'a>; KINDS.len()]> {
        // Discard events from earlier changes.
        self.rules.set_nonblocking(true)?;
        while !matches!((&self.rules).read(&mut [0; 64 << 10]), Err(error) if error.kind() == ErrorKind::WouldBlock)
        {
        }
        self.rules.set_nonblocking(false)?;
        Ok([
            Box::new(|| self.await_dns(change)),
            Box::new(|| self.await_proxy(change)),
            Box::new(|| self.await_rules(change)),
        ])
    }

    fn await_dns(&self, change: &Change) -> Result<Duration> {
        let question = question(&format!("tasks.{}", change.service));
        let address = [&[0, 4], &change.address.octets()[..]].concat();
        let mut response = [0; 4096];
        let until = Instant::now() + PROPAGATION_TIMEOUT;
        while Instant::now() < until {
            self.names.send(&question)?;
            if let Ok(length) = self.names.recv(&mut response) {
                let response = &response[..length];
                let known = usize::from(u16::from_be_bytes([response[6], response[7]]));
                ensure!(known > 0, "the DNS response for tasks.{} has no records", change.service);
                if !holds(response, &address) {
                    return Ok(now());
                }
            }
            std::thread::sleep(DNS_POLL_INTERVAL);
        }
        bail!("the DNS records of {} did not change within {PROPAGATION_TIMEOUT:?}", change.service)
    }

    fn await_proxy(&self, change: &Change) -> Result<Duration> {
        let path = format!("/shoal/v1/ports?service={}", change.service);
        let until = Instant::now() + PROPAGATION_TIMEOUT;
        while Instant::now() < until {
            let found = self.api.get(&path)?;
            let count =
                found["Ports"][0]["Backends"].as_u64().context("the published port no longer exists")?;
            if count < change.backends as u64 {
                return Ok(now());
            }
            std::thread::sleep(PROXY_POLL_INTERVAL);
        }
        bail!(
            "the proxy did not remove the stopped task of {} within {PROPAGATION_TIMEOUT:?}",
            change.service
        )
    }

    fn await_rules(&self, change: &Change) -> Result<Duration> {
        let chain = format!("virtual_{}\0", change.behind.to_string().replace('.', "_"));
        let mut buffer = vec![0; 64 << 10];
        let until = Instant::now() + PROPAGATION_TIMEOUT;
        while Instant::now() < until {
            match (&self.rules).read(&mut buffer) {
                Ok(length) if holds(&buffer[..length], chain.as_bytes()) => return Ok(now()),
                Ok(_) => {}
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock) => {}
                Err(error) => return Err(error.into()),
            }
        }
        bail!("the nftables rules of {} did not change within {PROPAGATION_TIMEOUT:?}", change.service)
    }
}

/// Reads the monotonic clock, which is the same for all processes on the machine.
pub(crate) fn now() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    Duration::new(time.tv_sec.unsigned_abs(), u32::try_from(time.tv_nsec).unwrap_or_default())
}

/// Opens a netlink socket that receives an event for every nftables rule change.
fn rules() -> Result<Socket> {
    let protocol = Protocol::from(libc::NETLINK_NETFILTER);
    let socket = Socket::new(Domain::from(libc::AF_NETLINK), Type::RAW, Some(protocol))?;
    // SAFETY: the storage fits any address family, and the address is fully initialized.
    let address = unsafe {
        SockAddr::try_init(|storage, length| {
            let mut group: libc::sockaddr_nl = std::mem::zeroed();
            group.nl_family = libc::AF_NETLINK as libc::sa_family_t;
            group.nl_groups = 1 << (RULES_GROUP - 1);
            storage.cast::<libc::sockaddr_nl>().write(group);
            *length = size_of::<libc::sockaddr_nl>() as libc::socklen_t;
            Ok(())
        })
    };
    socket.bind(&address?.1)?;
    socket.set_recv_buffer_size(8 << 20)?;
    socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    Ok(socket)
}

fn holds(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

/// Builds a DNS query for the A records of `name`.
fn question(name: &str) -> Vec<u8> {
    let mut bytes = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        bytes.push(u8::try_from(label.len()).unwrap_or_default());
        bytes.extend(label.as_bytes());
    }
    bytes.extend([0, 0, 1, 0, 1]);
    bytes
}
