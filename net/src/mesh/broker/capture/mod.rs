//! Sends the host's traffic for published ports to the proxy, without a socket for each port.
//!
//! As in Swarm, IPv4 clients are translated to an address on the engine's gateway bridge, so they pass
//! the `FORWARD` and `DOCKER-USER` chains. That address belongs to the ingress namespace. Programs on
//! the host and IPv6 clients are delivered locally instead, because forwarding them would need
//! `route_localnet`, and IPv6 forwarding, which makes a host ignore router advertisements.
//!
//! A thread keeps the rules in place. They outlive the proxy's connections to the daemon.

mod conflicts;
mod engine;
mod ingress;
mod iptables;
mod reservations;
mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use netlink_packet_route::AddressFamily;
use parking_lot::{Condvar, Mutex};
use shoal_model::{GATEWAY_BRIDGE, Protocol};

use super::client_addresses::ClientAddresses;
use crate::host::addresses::all_addresses;
use crate::host::conntrack;
use crate::host::generation::current_generation;
use crate::host::links;
use crate::host::namespace::Namespace;
use crate::host::rtnetlink::{FAMILIES, Rtnetlink, TRANSPARENT_MARK};
use crate::host::tools::run;
use crate::mesh::table::BindAddress;
use conflicts::Conflict;
use engine::Engine;
use iptables::{Accepted, Firewall};
use reservations::Reservations;
use rules::{Ipv4Clients, Rules, TABLE};

pub(super) use ingress::INGRESS_LISTENER;
pub(crate) use ingress::prepare_ingress;

/// Interval for the cheap checks: whether any rule or the gateway bridge has changed.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval for the full check, which also covers the legacy backend of iptables and policy rules.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const IPV6_REFUSED: &str = "IPv6 clients cannot reach published ports, because DOCKER-USER rules cannot \
    restrict them: add rules without `-o` and `--ctstate DNAT` to the DOCKER-USER chain of ip6tables, \
    which `ip6tables -N DOCKER-USER` creates";
const SWARM_RULE: &str = "a firewall rule for a published port has no effect, because it names the address of \
    Swarm's ingress namespace in docker_gwbridge: match only the port, for example with \
    `ufw route allow proto tcp to any port PORT`";
const FLUSHED: &str = "new clients are refused, because a firewall reload has removed the rules in \
    DOCKER-USER: restore them, or restart the Docker Engine to serve the port without them";

/// The ports of the loopback sockets that receive local clients of one IP version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LocalPorts {
    pub(super) tcp: u16,
    pub(super) udp: u16,
}

/// The result of the last check.
#[derive(Debug, Default)]
pub(super) struct Status {
    /// An error that affects all ports.
    error: Option<String>,
    conflicts: BTreeMap<BindAddress, Conflict>,
    pub(super) warning: Option<&'static str>,
}

impl Status {
    pub(super) fn error_of(&self, port: &BindAddress) -> Option<String> {
        self.conflicts.get(port).and_then(|conflict| conflict.error(port)).or_else(|| self.error.clone())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    Retire,
    Remove,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Ports {
    pub(super) all: BTreeSet<BindAddress>,
    /// Those that get a socket, which keeps other programs from binding them.
    pub(super) reserved: BTreeSet<BindAddress>,
}

#[derive(Default)]
struct Desired {
    /// The ports, if they have changed since the last check.
    ports: Option<Ports>,
    end: Option<End>,
}

#[derive(Default)]
struct Control {
    desired: Mutex<Desired>,
    kick: Condvar,
    status: Mutex<Arc<Status>>,
}

/// Handle to the thread that keeps the host's rules.
pub(super) struct Capture {
    control: Arc<Control>,
    thread: JoinHandle<()>,
}

impl Capture {
    /// `listeners` has the IPv4 and IPv6 sockets for local clients, and `advertised` is the node's
    /// address. The host stays unchanged until a port is published.
    pub(super) fn start(
        ingress: Namespace,
        listeners: (LocalPorts, Option<LocalPorts>),
        advertised: IpAddr,
        clients: Arc<ClientAddresses>,
    ) -> io::Result<Self> {
        // The previous proxy's rules are in place until the first check.
        clients.is_ready.store(links::index(ingress::HOST_DEVICE).is_some(), Relaxed);
        let (ports, conflicts, firewall, written) = Default::default();
        let keeper = Keeper {
            ingress,
            listeners,
            advertised,
            clients,
            ports,
            conflicts,
            reservations: Reservations::new(advertised),
            firewall,
            engine: Engine::default(),
            written,
        };
        let control = Arc::<Control>::default();
        let shared = Arc::clone(&control);
        Ok(Self {
            control,
            thread: std::thread::Builder::new().name("ports".into()).spawn(move || keeper.run(&shared))?,
        })
    }

    pub(super) fn set_ports(&self, ports: Ports) {
        self.control.desired.lock().ports = Some(ports);
        self.control.kick.notify_one();
    }

    pub(super) fn status(&self) -> Arc<Status> {
        Arc::clone(&self.control.status.lock())
    }

    /// Stops the thread and leaves the rules to the next proxy.
    pub(super) fn retire(self) {
        self.end(End::Retire);
    }

    /// Stops the thread and removes the rules.
    pub(super) fn remove(self) {
        self.end(End::Remove);
    }

    fn end(self, end: End) {
        self.control.desired.lock().end = Some(end);
        self.control.kick.notify_one();
        let _ = self.thread.join();
    }
}

struct Keeper {
    ingress: Namespace,
    listeners: (LocalPorts, Option<LocalPorts>),
    advertised: IpAddr,
    clients: Arc<ClientAddresses>,
    ports: Ports,
    reservations: Reservations,
    /// The ports that other programs had first. A port that is served is never given up.
    conflicts: BTreeMap<BindAddress, Conflict>,
    /// The installed rules, and how `nft` lists them.
    written: Option<(Rules, String)>,
    firewall: Firewall,
    engine: Engine,
}

impl Keeper {
    fn run(mut self, control: &Control) {
        let (mut checked_at, mut seen, mut is_active) = (Instant::now(), None, false);
        loop {
            let mut desired = control.desired.lock();
            match (desired.ports.is_some() || desired.end.is_some(), is_active) {
                (true, _) => {}
                (false, true) => drop(control.kick.wait_for(&mut desired, POLL_INTERVAL)),
                (false, false) => control.kick.wait(&mut desired),
            }
            let (ports, end) = (desired.ports.take(), desired.end);
            drop(desired);
            match end {
                Some(End::Retire) => return,
                Some(End::Remove) => return self.remove(),
                None => {}
            }
            // A proxy that was killed may have left rules behind.
            let is_needed =
                |ports: &Ports| !ports.all.is_empty() || links::index(ingress::HOST_DEVICE).is_some();
            is_active = is_active || ports.as_ref().is_some_and(is_needed);
            let has_changed = is_active && self.follow(ports);
            let now = (current_generation().ok(), links::index(GATEWAY_BRIDGE));
            if has_changed || is_active && (seen != Some(now) || checked_at.elapsed() >= CHECK_INTERVAL) {
                let status = self.check();
                if let Some(error) =
                    status.error.as_ref().filter(|_| status.error != control.status.lock().error)
                {
                    tracing::warn!(error, "failed to publish ports");
                }
                *control.status.lock() = Arc::new(status);
                (checked_at, seen) = (Instant::now(), Some(now));
            }
        }
    }

    /// Updates the ports and their conflicts. Returns whether anything has changed.
    fn follow(&mut self, ports: Option<Ports>) -> bool {
        let before = ports.map(|ports| std::mem::replace(&mut self.ports, ports));
        let all = &self.ports.all;
        let new = before.iter().flat_map(|before| all.difference(&before.all));
        let new = new.filter(|port| !self.reservations.inherit(port));
        let unserved: Vec<_> = self.conflicts.keys().filter(|port| all.contains(port)).chain(new).collect();
        let conflicts = conflicts::find(&unserved, self.advertised);
        let has_changed = before.is_some_and(|before| before != self.ports) || conflicts != self.conflicts;
        self.conflicts = conflicts;
        has_changed
    }

    /// Installs the missing rules. A failure of one part does not skip the others.
    fn check(&mut self) -> Status {
        let is_free = |port: &&BindAddress| !self.conflicts.contains_key(port);
        self.reservations.set(self.ports.reserved.iter().filter(is_free).collect());
        let replies = self.route_replies();
        let listing = iptables::list("iptables");
        let is_forwarded = self.follow_engine(listing.as_deref().ok());
        let address = is_forwarded.then(|| ingress::connect(&self.ingress)).transpose();
        let address = address.map_err(|error| format!("failed to connect to {GATEWAY_BRIDGE}: {error}"));
        let ipv4 = match (&address, &self.written) {
            (Ok(Some(address)), _) => Ipv4Clients::Forwarded(*address),
            (Ok(None), _) => Ipv4Clients::Local,
            // Open connections survive if the bridge returns.
            (Err(_), Some((rules, _))) if rules.ipv4 != Ipv4Clients::Local => rules.ipv4,
            (Err(_), _) => Ipv4Clients::Refused,
        };
        let accepted = self.firewall.sync(listing, ipv4.address());
        let rules = Rules {
            ports: self.ports.all.clone(),
            conflicts: self.conflicts.clone(),
            ipv4,
            bridge: links::primary_name(GATEWAY_BRIDGE),
            accepted: *accepted.as_ref().unwrap_or(&Accepted::Ipv4),
            listeners: self.listeners,
        };
        let written = self.write(rules);
        self.clients.is_ready.store(replies.is_ok() && written.is_ok(), Relaxed);
        let is_ipv6_host = || all_addresses().is_ok_and(|all| all.iter().any(is_routable_ipv6));
        let warning = (accepted == Ok(Accepted::Ipv4) && is_ipv6_host()).then_some(IPV6_REFUSED);
        let has_swarm_rule =
            self.ports.all.iter().any(|port| self.firewall.swarm_ports.contains(&port.number));
        let warning = has_swarm_rule.then_some(SWARM_RULE).or(warning);
        let flushed = (accepted == Ok(Accepted::None)).then(|| FLUSHED.to_owned());
        let error = written.and(address).and(accepted).err().or(flushed);
        Status { error, conflicts: self.conflicts.clone(), warning }
    }

    /// Returns whether IPv4 clients are forwarded. If the engine does not use iptables, they pass the
    /// host's input rules instead.
    fn follow_engine(&mut self, listing: Option<&str>) -> bool {
        if let Some(listing) = listing {
            self.engine.inspect(listing);
        }
        if self.engine.has_iptables_off {
            // This engine will never restore a DOCKER-USER chain that was flushed.
            self.firewall = Firewall::default();
            return false;
        }

        // This backend of the engine has no DOCKER-USER chain, and drops packets that others forward.
        !run("nft", &["list", "tables"], "").is_ok_and(|tables| tables.contains(" docker-bridges"))
    }

    /// Makes the replies to transparent sockets reach the proxy.
    fn route_replies(&self) -> io::Result<()> {
        let kernel = Rtnetlink::open()?;
        // The host may lack IPv6.
        let is_repaired = kernel.deliver_marked(AddressFamily::Inet6, TRANSPARENT_MARK).unwrap_or(false);
        if kernel.deliver_marked(AddressFamily::Inet, TRANSPARENT_MARK)? || is_repaired {
            self.clients.forget_failures();
        }
        Ok(())
    }

    /// Writes the table unless it is in place.
    fn write(&mut self, rules: Rules) -> Result<(), String> {
        // `--terse` omits the ports, of which there can be many thousands.
        let list = || run("nft", &["--terse", "list", "table", "inet", TABLE], "");
        if self
            .written
            .as_ref()
            .is_some_and(|(known, listed)| *known == rules && list().as_ref() == Ok(listed))
        {
            return Ok(());
        }
        self.written = None;
        run("nft", &["-f", "-"], &rules.script())?;
        self.clients.forget_failures();
        forget_flows(&rules);
        self.written = Some((rules, list()?));
        Ok(())
    }

    fn remove(self) {
        if self.written.is_none() && links::index(ingress::HOST_DEVICE).is_none() {
            return;
        }
        let _ = run("nft", &["delete", "table", "inet", TABLE], "");
        iptables::remove();
        if let Ok(kernel) = Rtnetlink::open() {
            FAMILIES.into_iter().for_each(|family| kernel.clear_table(family, TRANSPARENT_MARK));
            let _ = kernel.delete_link(ingress::HOST_DEVICE);
        }
    }
}

fn is_routable_ipv6(address: &IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if !address.is_loopback() && !address.is_unicast_link_local())
}

/// Deletes the conntrack entries of UDP flows and connection attempts that began under other rules. NAT
/// only considers a flow's first packet, so a client that keeps sending would never notice the change.
fn forget_flows(rules: &Rules) {
    let (Some(ingress), Ok(own)) = (rules.ipv4.address(), all_addresses()) else { return };
    let is_stale = |is_tcp, to: SocketAddr, translated: IpAddr| {
        let is_external = to.is_ipv4() && !to.ip().is_loopback() && own.contains(&to.ip());
        let protocol = if is_tcp { Protocol::Tcp } else { Protocol::Udp };
        is_external && rules.serves(protocol, to) != (translated == ingress)
    };
    if let Err(error) = conntrack::forget_now(is_stale) {
        tracing::debug!(%error, "failed to delete stale flows");
    }
}

impl Ipv4Clients {
    const fn address(self) -> Option<Ipv4Addr> {
        if let Self::Forwarded(address) = self { Some(address) } else { None }
    }
}
