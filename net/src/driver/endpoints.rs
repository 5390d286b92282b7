//! The containers' interfaces in overlay networks.
//!
//! An endpoint is a veth pair with one end on its network's bridge in the overlay namespace. Each has a
//! file, from which a later proxy continues. The kernel deletes the pair with the container's
//! namespace, so a file without its device is obsolete.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs;
use std::io::ErrorKind::{HostUnreachable, NotFound, PermissionDenied};
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use shoal_agent::mesh::Perimeter;
use shoal_model::{BRIDGE_PREFIX, EndpointOption};
use tokio::sync::watch;

use super::firewall::{OVERLAY_GROUP, Surroundings};
use crate::dns::{DnsServer, Interception};
use crate::host::links;
use crate::host::namespace::{Namespace, set_sysctl};
use crate::host::rtnetlink::{MAIN_TABLE, Route, Rtnetlink, Target};
use crate::host::tools::run;

pub(super) const DIR: &str = "endpoints";
/// The file that is being written. Readers skip it, and the next write replaces one that a crash
/// has left.
const DRAFT: &str = ".new";
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
/// Before version 28, the engine creates a container's namespace after it has joined the networks. It
/// then configures the interfaces, which takes at least 50 ms, and only then starts the process.
const SANDBOX_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How long to poll at that interval. Later, the sweep looks for the namespace.
const SANDBOX_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Interval for looking for new addresses of the host, while it has a tenant's task.
const SURVEY_INTERVAL: Duration = Duration::from_secs(1);
/// How long the addresses of deleted endpoints are collected before they leave the neighbor caches.
const FORGET_DELAY: Duration = Duration::from_millis(500);

/// The engine's ID of an endpoint, abbreviated so that it fits into a device name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct EndpointId(String);

impl TryFrom<String> for EndpointId {
    type Error = &'static str;

    fn try_from(id: String) -> Result<Self, Self::Error> {
        let short = id.get(..11).filter(|short| short.bytes().all(|byte| byte.is_ascii_hexdigit()));
        short.map(|short| Self(short.to_owned())).ok_or("invalid endpoint ID: expected hexadecimal digits")
    }
}

impl EndpointId {
    /// Returns the name of the end that the engine moves into the container.
    pub(super) fn container_device(&self) -> String {
        format!("veth{}", self.0)
    }

    /// Returns the name that this end has until a tenant's task has its rules. The engine cannot
    /// find it meanwhile, and fails instead of starting the task.
    fn held_device(&self) -> String {
        format!("held{}", self.0)
    }

    fn port(&self) -> String {
        format!("port{}", self.0)
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Endpoint {
    option: EndpointOption,
    addresses: Vec<IpNet>,
    /// The path of the container's namespace, while the endpoint is joined.
    sandbox: Option<PathBuf>,
}

impl Endpoint {
    fn routes(&self) -> impl Iterator<Item = Route> {
        let route = |address: &IpNet| Route {
            destination: address.addr().into(),
            target: Target::Device(self.option.network.bridge()),
        };
        self.addresses.iter().map(route)
    }
}

/// Replaces an endpoint's file atomically. It is not flushed, because no endpoint survives a
/// reboot.
fn write_file(dir: &Path, id: &EndpointId, content: &[u8]) -> io::Result<()> {
    let mut draft =
        tempfile::Builder::new().prefix(DRAFT).rand_bytes(0).make_in(dir, |path| fs::File::create(path))?;
    draft.write_all(content)?;
    draft.persist(dir.join(&id.0))?;
    Ok(())
}

pub(super) struct Endpoints {
    dir: PathBuf,
    overlay: Namespace,
    names: Arc<DnsServer>,
    all: BTreeMap<EndpointId, Endpoint>,
    interceptions: BTreeMap<PathBuf, Interception>,
    /// Sandboxes that could not be configured yet, with the time of the first attempt.
    pending: BTreeMap<PathBuf, Instant>,
    swept_at: Option<Instant>,
    perimeter: watch::Receiver<Option<Arc<Perimeter>>>,
    /// `None` until the perimeter is known. Running tasks keep their rules meanwhile.
    surroundings: Option<Surroundings>,
    surveyed_at: Instant,
    /// The sandboxes whose rules are from earlier surroundings.
    outdated: VecDeque<PathBuf>,
    /// The addresses of recently deleted endpoints, and the time of the first deletion.
    departed: Option<(BTreeSet<IpAddr>, Instant)>,
}

impl Endpoints {
    /// Reads the endpoints that earlier proxies have created.
    pub(super) fn load(
        dir: &Path,
        overlay: Namespace,
        names: Arc<DnsServer>,
        perimeter: watch::Receiver<Option<Arc<Perimeter>>>,
    ) -> io::Result<Self> {
        let dir = dir.join(DIR);
        fs::create_dir_all(&dir)?;
        let read = |file: fs::DirEntry| {
            let id =
                file.file_name().into_string().ok().filter(|name| !name.contains('.'))?.try_into().ok()?;
            Some((id, serde_json::from_slice::<Endpoint>(&fs::read(file.path()).ok()?).ok()?))
        };
        let all: BTreeMap<_, _> = fs::read_dir(&dir)?.flatten().filter_map(read).collect();
        let pending = all.values().filter_map(|it| Some((it.sandbox.clone()?, Instant::now()))).collect();
        Ok(Self {
            dir,
            overlay,
            names,
            all,
            interceptions: BTreeMap::new(),
            pending,
            swept_at: None,
            perimeter,
            surroundings: None,
            surveyed_at: Instant::now(),
            outdated: VecDeque::new(),
            departed: None,
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    fn store(&mut self, id: EndpointId, endpoint: Endpoint) -> io::Result<()> {
        write_file(&self.dir, &id, &serde_json::to_vec(&endpoint)?)?;
        self.all.insert(id, endpoint);
        Ok(())
    }

    /// Creates an endpoint's devices and routes, and its network's bridge if necessary.
    pub(super) fn create(
        &mut self,
        id: EndpointId,
        option: EndpointOption,
        addresses: Vec<IpNet>,
    ) -> io::Result<()> {
        // The engine has reassigned the address, so it has lost track of such an endpoint in a crash.
        let has_address =
            |other: &Endpoint| other.addresses.iter().any(|address| addresses.contains(address));
        let stale: Vec<_> =
            self.all.iter().filter(|(_, it)| has_address(it)).map(|(id, _)| id.clone()).collect();
        stale.iter().try_for_each(|id| self.delete(id))?;

        let endpoint = Endpoint { option, addresses, sandbox: None };
        self.store(id.clone(), endpoint.clone())?;
        let (host, bridge, port) = (Namespace::current()?, endpoint.option.network.bridge(), id.port());
        let device = if endpoint.option.tenant.is_some() { id.held_device() } else { id.container_device() };
        let created = self.overlay.enter(|| {
            let kernel = Rtnetlink::open()?;
            ensure_bridge(&kernel, &bridge, &endpoint.option.gateways)?;
            kernel.add_veth(&port, &device, &host, endpoint.option.mtu.into())?;
            // The port needs no address, and would otherwise announce one.
            let _ = set_sysctl(&format!("ipv6/conf/{port}/disable_ipv6"), "1");
            kernel.plug(&port, &bridge)?;
            // A task can reach itself through a virtual IP.
            kernel.set_hairpin(&port)?;
            endpoint.routes().try_for_each(|route| kernel.replace_route(&route, MAIN_TABLE))
        });
        created.inspect_err(|_| drop(self.delete(&id)))
    }

    /// Records an endpoint's container.
    pub(super) fn join(&mut self, id: &EndpointId, sandbox: PathBuf) -> io::Result<()> {
        let mut endpoint = self.all.get(id).cloned().ok_or_else(|| io::Error::other("unknown endpoint"))?;
        if endpoint.option.tenant.is_some() {
            self.survey()?;
        }
        endpoint.sandbox = Some(sandbox.clone());
        self.store(id.clone(), endpoint)?;
        match self.configure(&sandbox) {
            // The rules of the container's previous endpoint may still be going away.
            Err(error) if matches!(error.kind(), NotFound | HostUnreachable | PermissionDenied) => {
                self.pending.insert(sandbox, Instant::now());
            }
            configured => configured?,
        }
        Ok(())
    }

    pub(super) fn leave(&mut self, id: &EndpointId) -> io::Result<()> {
        let Some(sandbox) = self.all.get_mut(id).and_then(|endpoint| endpoint.sandbox.take()) else {
            return Ok(());
        };
        if self.of(&sandbox).next().is_none() {
            self.release(&sandbox);
        } else if let Some(interception) = self.interceptions.get(&sandbox) {
            interception.set_endpoints(self.addresses_of(&sandbox));
            // The IPv6 route may lead through this endpoint.
            self.pending.insert(sandbox, Instant::now());
        }
        self.all.get(id).cloned().map_or(Ok(()), |endpoint| self.store(id.clone(), endpoint))
    }

    pub(super) fn delete(&mut self, id: &EndpointId) -> io::Result<()> {
        // A file that cannot be updated is about to be removed.
        let _ = self.leave(id);
        let Some(endpoint) = self.all.remove(id) else { return Ok(()) };
        let _ = fs::remove_file(self.dir.join(&id.0));
        let (departed, _) = self.departed.get_or_insert_with(|| (BTreeSet::new(), Instant::now()));
        departed.extend(endpoint.addresses.iter().map(IpNet::addr));
        let kernel = self.overlay.enter(|| {
            let kernel = Rtnetlink::open()?;
            // The routes are missing if the endpoint's creation has failed.
            endpoint.routes().for_each(|route| drop(kernel.delete_route(&route, MAIN_TABLE)));
            Ok(kernel)
        })?;
        let port = id.port();
        tokio::task::spawn_blocking(move || kernel.delete_link(&port));
        Ok(())
    }

    fn of(&self, sandbox: &Path) -> impl Iterator<Item = &Endpoint> {
        self.all.values().filter(move |endpoint| endpoint.sandbox.as_deref() == Some(sandbox))
    }

    fn addresses_of(&self, sandbox: &Path) -> Vec<(shoal_model::NetworkId, IpAddr)> {
        let addresses =
            |it: &Endpoint| Vec::from_iter(it.addresses.iter().map(|net| (it.option.network, net.addr())));
        self.of(sandbox).flat_map(addresses).collect()
    }

    /// Returns the owner of a tenant's task, or `None` for another container.
    fn tenant(&self, sandbox: &Path) -> Option<&str> {
        self.of(sandbox).find_map(|endpoint| endpoint.option.tenant.as_deref())
    }

    fn confined(&self) -> impl Iterator<Item = &PathBuf> {
        self.all.values().filter(|it| it.option.tenant.is_some()).filter_map(|it| it.sandbox.as_ref())
    }

    /// Reads the surroundings, and queues all tasks of tenants for new rules if they have changed.
    fn survey(&mut self) -> io::Result<()> {
        self.surveyed_at = Instant::now();
        let perimeter = self.perimeter.borrow_and_update().clone();
        let surroundings = perimeter.map(Surroundings::read).transpose()?;
        if surroundings != self.surroundings {
            // Those that already wait stay in front, so that frequent changes cannot starve them.
            let mut others = BTreeSet::from_iter(self.confined().cloned());
            self.outdated.retain(|sandbox| others.remove(sandbox));
            self.outdated.extend(others);
            self.surroundings = surroundings;
        }
        Ok(())
    }

    /// Installs the rules of a tenant's task, and only then lets the engine have its interfaces.
    fn confine(&self, sandbox: &Path, namespace: &Namespace) -> io::Result<()> {
        let Some((surroundings, tenant)) = self.surroundings.as_ref().zip(self.tenant(sandbox)) else {
            return Ok(());
        };
        namespace
            .enter(|| run("nft", &["-f", "-"], &surroundings.rules(tenant)).map_err(io::Error::other))?;
        let kernel = Rtnetlink::open()?;
        let mut joined = self.all.iter().filter(|(_, it)| it.sandbox.as_deref() == Some(sandbox));
        joined.try_for_each(|(id, _)| kernel.rename(&id.held_device(), &id.container_device(), OVERLAY_GROUP))
    }

    /// Sets up a tenant's rules, DNS and routes in a container. Fails with `NotFound` if it has no
    /// namespace yet, and with `HostUnreachable` if it has no interface yet.
    fn configure(&mut self, sandbox: &Path) -> io::Result<()> {
        let (namespace, addresses) = (Namespace::open(sandbox)?, self.addresses_of(sandbox));
        self.confine(sandbox, &namespace)?;
        match self.interceptions.get(sandbox).filter(|it| *it.namespace() == namespace) {
            Some(interception) => interception.set_endpoints(addresses),
            None => {
                let interception = self.names.intercept(namespace.clone(), addresses)?;
                self.interceptions.insert(sandbox.to_owned(), interception);
            }
        }
        // A container without an IPv6 gateway needs this to respond to clients of published ports.
        let external = self.of(sandbox).map(|endpoint| &endpoint.option).filter(|it| !it.is_internal);
        let router = external.flat_map(|option| &option.gateways).find(|gateway| gateway.is_ipv6());
        router.map_or(Ok(()), |router| namespace.enter(|| Rtnetlink::open()?.add_fallback_route(*router)))
    }

    /// Closes everything that would keep a container's namespace alive.
    fn release(&mut self, sandbox: &Path) {
        self.pending.remove(sandbox);
        if let Some(interception) = self.interceptions.remove(sandbox) {
            tokio::task::spawn_blocking(move || drop(interception));
        }
    }

    /// Makes the next task with outdated rules pending. Returns the time until the next call.
    fn follow_surroundings(&mut self) -> Duration {
        if self.confined().next().is_none() {
            return SWEEP_INTERVAL;
        }
        let is_due =
            self.surveyed_at.elapsed() >= SURVEY_INTERVAL || self.perimeter.has_changed().unwrap_or(false);
        if is_due && let Err(error) = self.survey() {
            tracing::warn!(%error, "failed to list the host's addresses");
        }
        // One at a time, because a starting container cannot wait for all of them.
        let Some(sandbox) = self.outdated.pop_front() else { return SURVEY_INTERVAL };
        if self.tenant(&sandbox).is_some() {
            self.pending.entry(sandbox).or_insert_with(Instant::now);
        }
        Duration::ZERO
    }

    /// Removes the addresses of deleted endpoints from the containers' neighbor caches, because an
    /// address that moves to another host has the bridge's MAC address. Returns the time until the
    /// next call.
    fn forget_departed(&mut self) -> Duration {
        let Some((addresses, _)) = self.departed.take_if(|(_, since)| since.elapsed() >= FORGET_DELAY) else {
            return if self.departed.is_some() { FORGET_DELAY } else { SWEEP_INTERVAL };
        };

        let is_neighbor = |net: &IpNet| addresses.range(net.network()..=net.broadcast()).next().is_some();
        let neighbors = self.all.values().filter(|it| it.addresses.iter().any(is_neighbor));
        let sandboxes: BTreeSet<PathBuf> = neighbors.filter_map(|it| it.sandbox.clone()).collect();
        tokio::task::spawn_blocking(move || {
            for sandbox in sandboxes {
                let kernel = Namespace::open(&sandbox).and_then(|it| it.enter(Rtnetlink::open));
                if let Err(error) = kernel.and_then(|kernel| kernel.forget_neighbours(&addresses)) {
                    tracing::debug!(%error, "failed to update the neighbor cache of a container");
                }
            }
        });
        SWEEP_INTERVAL
    }

    /// Configures new containers, and cleans up if that is due. Returns the time until the next call.
    pub(super) fn maintain(&mut self) -> Duration {
        let is_due = self.swept_at.is_none_or(|at| at.elapsed() >= SWEEP_INTERVAL);
        let mut pause = self.follow_surroundings().min(self.forget_departed());
        for (sandbox, since) in std::mem::take(&mut self.pending) {
            let Err(error) = self.configure(&sandbox) else { continue };
            // The container has disabled IPv6.
            if error.kind() == HostUnreachable && since.elapsed() >= SWEEP_INTERVAL {
                continue;
            }
            let is_missing = error.kind() == NotFound;
            if is_due && since.elapsed() >= if is_missing { SANDBOX_TIMEOUT } else { SWEEP_INTERVAL } {
                tracing::warn!(%error, sandbox = %sandbox.display(), "failed to set up the rules and DNS of a container");
            }
            if since.elapsed() < SANDBOX_TIMEOUT {
                pause = pause.min(if is_missing { SANDBOX_POLL_INTERVAL } else { RETRY_INTERVAL });
            }
            self.pending.insert(sandbox, since);
        }
        if is_due {
            self.swept_at = Some(Instant::now());
            if let Err(error) = self.sweep() {
                tracing::warn!(%error, "failed to clean up overlay endpoints");
            }
        }
        pause
    }

    /// Removes the endpoints and DNS sockets that the engine has abandoned, and unused bridges.
    fn sweep(&mut self) -> io::Result<()> {
        let has_ended = |sandbox: &&PathBuf| Namespace::open(sandbox).is_err_and(|it| it.kind() == NotFound);
        for sandbox in Vec::from_iter(self.interceptions.keys().filter(has_ended).cloned()) {
            self.release(&sandbox);
        }
        let devices = BTreeSet::from_iter(self.overlay.enter(links::names)?);
        for id in Vec::from_iter(self.all.keys().filter(|id| !devices.contains(&id.port())).cloned()) {
            self.delete(&id)?;
        }
        let used: BTreeSet<String> =
            self.all.values().map(|endpoint| endpoint.option.network.bridge()).collect();
        // Deleting is slow, and must not delay the configuration of a starting container.
        let unused = devices.difference(&used).find(|name| name.starts_with(BRIDGE_PREFIX));
        let unused = unused.filter(|_| self.pending.is_empty());
        unused.map_or(Ok(()), |bridge| self.overlay.enter(|| Rtnetlink::open()?.delete_link(bridge)))
    }
}

/// Creates a network's bridge. It has no route to the subnet, most of which is on other hosts.
fn ensure_bridge(kernel: &Rtnetlink, bridge: &str, gateways: &[IpAddr]) -> io::Result<()> {
    if let (None, Some(gateway)) = (links::index(bridge), gateways.first()) {
        kernel.add_bridge(bridge, links::mac_address(*gateway))?;
    }
    // The default delay of up to 0.8 s would apply to each first packet to another host.
    set_sysctl(&format!("ipv4/neigh/{bridge}/proxy_delay"), "0")?;
    if gateways.iter().any(IpAddr::is_ipv6) {
        set_sysctl(&format!("ipv6/neigh/{bridge}/proxy_delay"), "0")?;
    }
    kernel.set_up(bridge)?;
    gateways.iter().try_for_each(|gateway| kernel.add_address(bridge, (*gateway).into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_replaces_the_draft_of_a_crashed_proxy() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(DRAFT), "an interrupted write").unwrap();

        let id = EndpointId::try_from("0123456789abcdef".to_owned()).unwrap();
        write_file(dir.path(), &id, b"{}").unwrap();
        assert_eq!(fs::read(dir.path().join(&id.0)).unwrap(), b"{}");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn endpoint_id_cannot_name_another_file_or_device() {
        let id = EndpointId::try_from("0123456789abcdef".to_owned()).unwrap();
        assert_eq!((id.port().as_str(), id.container_device().len()), ("port0123456789a", 15));
        for invalid in ["", "0123", "../../../../etc/passwd", "é123456789abc"] {
            assert!(EndpointId::try_from(invalid.to_owned()).is_err(), "{invalid}");
        }
    }
}
