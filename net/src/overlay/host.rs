//! Configures the overlay namespace. All functions must be called inside it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use netlink_packet_route::AddressFamily;
use shoal_model::{NodeId, TUNNEL_DEVICE};

use super::device;
use super::drop_counters::RefusedPacketCounts;
use super::nft_rules::Rules;
use crate::host::addresses::networks_of;
use crate::host::links;
use crate::host::namespace::set_sysctl;
use crate::host::rtnetlink::{FAMILIES, LOCAL_TABLE, MAIN_TABLE, Route, Rtnetlink, TRANSPARENT_MARK, Target};
use crate::host::tools::run;

/// Settings of a new namespace, which would otherwise inherit some from the host. Those of IPv6 are
/// missing if the kernel has it disabled.
const SETTINGS: [(&str, &str); 12] = [
    // Forwarding starts with the rules that isolate the networks.
    ("ipv4/ip_forward", "0"),
    // A redirect would reveal the backend behind a virtual IP.
    ("ipv4/conf/all/send_redirects", "0"),
    ("ipv4/conf/default/send_redirects", "0"),
    // The gateways answer for all addresses that are routed into the tunnel.
    ("ipv4/conf/default/proxy_arp", "1"),
    ("ipv6/conf/default/proxy_ndp", "1"),
    ("ipv6/conf/default/accept_dad", "0"),
    ("ipv6/conf/default/accept_ra", "0"),
    // All proxied connections to a node have the same addresses and destination port.
    ("ipv4/ip_local_port_range", "10000 65535"),
    ("ipv4/tcp_tw_reuse", "1"),
    // TCP Fast Open for clients and all listeners. It needs no cookies, because the tunnel
    // authenticates the source.
    ("ipv4/tcp_fastopen", "1543"),
    // They resume soon after a daemon restart, instead of backing off exponentially.
    ("ipv4/tcp_thin_linear_timeouts", "1"),
    ("ipv4/tcp_slow_start_after_idle", "0"),
];

/// Settings that apply once the rules exist.
const FORWARDING: [(&str, &str); 4] = [
    ("ipv4/ip_forward", "1"),
    ("ipv6/conf/all/forwarding", "1"),
    // After the default of 60 s, a late response on a half-closed connection would no longer be
    // translated back to the virtual IP. kube-proxy sets the same value.
    ("netfilter/nf_conntrack_tcp_timeout_close_wait", "3600"),
    // A segment outside the TCP window would otherwise bypass NAT. The client does not know the
    // backend's address, and its reset would end the connection.
    ("netfilter/nf_conntrack_tcp_be_liberal", "1"),
];

fn set_all(settings: &[(&str, &str)]) -> io::Result<()> {
    settings.iter().try_for_each(|(name, value)| match set_sysctl(name, value) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    })
}

/// Prepares a new overlay namespace.
pub(crate) fn prepare() -> io::Result<()> {
    set_all(&SETTINGS)?;
    let kernel = Rtnetlink::open()?;
    kernel.set_up("lo")?;
    // Only IPv6 replies to the proxy return through the overlay. The kernel may lack IPv6.
    let _ = kernel.deliver_marked(AddressFamily::Inet6, TRANSPARENT_MARK);
    Ok(())
}

/// Creates the tunnel device if necessary, and gives it the address of `node`.
pub(crate) fn prepare_tunnel(node: NodeId) -> io::Result<()> {
    // The daemon may be creating the device too, because it has the namespace from an earlier proxy.
    let is_missing = || links::index(TUNNEL_DEVICE).is_none();
    if is_missing()
        && let Err(error) = device::attach()
        && is_missing()
    {
        return Err(error);
    }

    let kernel = Rtnetlink::open()?;
    let own = IpNet::new(node.tunnel_address().into(), NodeId::TUNNEL_RANGE.1).map_err(io::Error::other)?;
    for former in networks_of(TUNNEL_DEVICE)?.into_iter().filter(|address| *address != own) {
        kernel.delete_address(TUNNEL_DEVICE, former)?;
    }
    kernel.add_address(TUNNEL_DEVICE, own)
}

/// Tracks the rules and routes that this process has installed. Other programs do not change them,
/// because the namespace is private.
#[derive(Debug, Default)]
pub(super) struct Kernel {
    refused: Arc<RefusedPacketCounts>,
    /// `None` if unknown.
    rules: Option<Rules>,
    routes: Option<BTreeSet<Route>>,
    /// Whether the namespace has ever had routes to gateway tasks.
    has_had_gateways: Option<bool>,
}

impl Kernel {
    /// Creates a tracker that knows nothing. `refused` accumulates the rules' drop counters.
    pub(super) fn new(refused: Arc<RefusedPacketCounts>) -> Self {
        Self { refused, ..Self::default() }
    }

    pub(super) fn set_rules(&mut self, rules: Rules) -> io::Result<()> {
        if self.rules.as_ref() == Some(&rules) {
            return Ok(());
        }
        let change = self.rules.take().and_then(|known| rules.change(&known));
        if change.is_none_or(|change| run("nft", &["-f", "-"], &change).is_err()) {
            self.refused.across(|| run("nft", &["-f", "-"], &rules.whole())).map_err(io::Error::other)?;
            set_all(&FORWARDING)?;
        }
        self.rules = Some(rules);
        Ok(())
    }

    /// Sets the routes to virtual IPs and into the tunnel. Those to bridges belong to the driver.
    pub(super) fn set_routes(&mut self, wanted: BTreeSet<Route>) -> io::Result<()> {
        if self.routes.as_ref() == Some(&wanted) {
            return Ok(());
        }
        let kernel = Rtnetlink::open()?;
        let known = match self.routes.take() {
            Some(known) => known,
            None => {
                let all = FAMILIES.map(|family| kernel.routes(family, MAIN_TABLE).unwrap_or_default());
                let is_ours =
                    |route: &Route| !matches!(&route.target, Target::Device(name) if name != TUNNEL_DEVICE);
                all.into_iter().flatten().filter(is_ours).collect()
            }
        };
        for route in known.difference(&wanted) {
            // Ignore errors: the driver may have replaced the route.
            let _ = kernel.delete_route(route, MAIN_TABLE);
        }
        for route in wanted.difference(&known) {
            kernel
                .replace_route(route, MAIN_TABLE)
                .map_err(|error| io::Error::other(format!("{route}: {error}")))?;
        }
        self.routes = Some(wanted);
        Ok(())
    }

    /// Sets the routes to gateway tasks, by table. They are not cached, because they disappear with
    /// their bridge.
    pub(super) fn set_gateway_routes(&mut self, wanted: &BTreeMap<u32, Vec<Route>>) -> io::Result<()> {
        if self.has_had_gateways == Some(false) && wanted.is_empty() {
            return Ok(());
        }

        let kernel = Rtnetlink::open()?;
        let known = kernel.fallback_tables()?;
        let copies = kernel.routes(AddressFamily::Inet, LOCAL_TABLE)?;
        if self.has_had_gateways.is_none() && wanted.is_empty() && known.is_empty() && copies.is_empty() {
            self.has_had_gateways = Some(false);
            return Ok(());
        }
        self.has_had_gateways = Some(true);

        for table in known.iter().filter(|table| !wanted.contains_key(*table)) {
            kernel.clear_table(AddressFamily::Inet, *table);
        }

        for (table, routes) in wanted {
            if !known.contains(table) {
                kernel.add_fallback_table(*table)?;
            }
            fill_table(&kernel, *table, routes)?;
        }

        self.copy_virtual_ips(&kernel, &copies)
    }

    /// Repeats the routes to virtual IPs in the local table, which has `copies` so far. The first
    /// policy rule permanently separates it from the main table, and a virtual IP without backends
    /// could then no longer send the ICMP error that rejects a datagram.
    fn copy_virtual_ips(&self, kernel: &Rtnetlink, copies: &BTreeSet<Route>) -> io::Result<()> {
        let is_virtual = |route: &&Route| route.target == Target::Local && route.destination.addr().is_ipv4();
        let wanted: BTreeSet<Route> = self.routes.iter().flatten().filter(is_virtual).cloned().collect();

        copies.difference(&wanted).try_for_each(|route| kernel.delete_route(route, LOCAL_TABLE))?;
        wanted.difference(copies).try_for_each(|route| kernel.replace_route(route, LOCAL_TABLE))
    }
}

/// Makes `wanted` the only IPv4 routes in `table`. Skips bridges that are missing or not up yet.
fn fill_table(kernel: &Rtnetlink, table: u32, wanted: &[Route]) -> io::Result<()> {
    for route in wanted {
        match kernel.replace_route(route, table) {
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENODEV | libc::ENETDOWN)) => {}
            replaced => replaced?,
        }
    }

    for route in kernel.routes(AddressFamily::Inet, table)? {
        if wanted.iter().all(|it| it.destination != route.destination) {
            kernel.delete_route(&route, table)?;
        }
    }
    Ok(())
}

/// Sets the proxy NDP entries to the `wanted` bridge and address pairs. Skips missing bridges, which
/// come and go with their containers.
pub(super) fn set_neighbours(wanted: &BTreeSet<(String, IpAddr)>) -> io::Result<()> {
    let kernel = Rtnetlink::open()?;
    let known = kernel.proxied()?;
    for (bridge, address) in known.difference(wanted) {
        let _ = kernel.delete_proxied(bridge, *address);
    }
    wanted.difference(&known).try_for_each(|(bridge, address)| match kernel.add_proxied(bridge, *address) {
        Err(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(()),
        added => added,
    })
}

/// Returns whether bridged traffic passes through netfilter (`bridge-nf-call-iptables`).
pub(super) fn bridge_filter() -> bool {
    let flag = std::fs::read_to_string("/proc/sys/net/bridge/bridge-nf-call-iptables");
    flag.is_ok_and(|flag| flag.trim() == "1")
}

#[cfg(test)]
mod tests {
    use shoal_agent::overlay::OverlayTable;

    use super::super::nft_rules::{LocalNetworks, rules};
    use super::*;
    use crate::host::namespace::Namespace;

    #[test]
    #[ignore = "needs root"]
    fn stale_routes_are_removed_and_those_of_the_driver_are_kept() {
        let namespace = Namespace::create().expect("creating a network namespace needs root");
        let route = |to: &str, target| Route { destination: to.parse().unwrap(), target };
        let [first, second] = ["10.1.0.2/32", "10.1.0.9/32"].map(|to| route(to, Target::Local));
        let container = route("10.1.0.3/32", Target::Device("br0".into()));
        let test = || {
            prepare()?;
            let netlink = Rtnetlink::open()?;
            netlink.add_bridge("br0", [2, 0, 0, 0, 0, 1])?;
            netlink.set_up("br0")?;
            netlink.replace_route(&container, MAIN_TABLE)?;
            // The second tracker belongs to a restarted daemon.
            let mut daemons = [Kernel::default(), Kernel::default()];
            for (daemon, wanted) in [(0, &first), (1, &second), (1, &first)] {
                daemons[daemon].set_routes(BTreeSet::from([wanted.clone()]))?;
                let expected = BTreeSet::from([wanted.clone(), container.clone()]);
                assert_eq!(netlink.routes(AddressFamily::Inet, MAIN_TABLE)?, expected);
            }
            Ok(())
        };
        namespace.enter(test).unwrap();
    }

    #[test]
    #[ignore = "needs root"]
    fn tunnel_is_prepared_while_the_daemon_opens_its_device() {
        for _ in 0..100 {
            let namespace = Namespace::create().expect("creating a network namespace needs root");
            let start = std::sync::Barrier::new(2);

            std::thread::scope(|scope| {
                let daemon =
                    scope.spawn(|| namespace.enter(|| Ok(start.wait()).and_then(|_| device::attach())));
                namespace
                    .enter(|| Ok(start.wait()).and_then(|_| prepare_tunnel(NodeId::from_u128(1))))
                    .unwrap();
                drop(daemon.join());
            });
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn conntrack_accepts_segments_outside_the_window() {
        let namespace = Namespace::create().expect("creating a network namespace needs root");
        let test = || {
            Kernel::default().set_rules(rules(&LocalNetworks::default(), &OverlayTable::default()))?;
            std::fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_tcp_be_liberal")
        };

        assert_eq!(namespace.enter(test).unwrap().trim(), "1");
    }

    #[test]
    #[ignore = "needs root"]
    fn local_table_follows_virtual_ips_once_a_gateway_has_existed() {
        let namespace = Namespace::create().expect("creating a network namespace needs root");
        let (none, one) = (BTreeMap::new(), BTreeMap::from([(0x0a01_0001, Vec::new())]));

        let test = || {
            prepare()?;
            let netlink = Rtnetlink::open()?;

            for (vip, gateways, is_copied) in
                [("10.1.0.2/32", &none, false), ("10.1.0.3/32", &one, true), ("10.1.0.4/32", &none, true)]
            {
                let routes =
                    BTreeSet::from([Route { destination: vip.parse().unwrap(), target: Target::Local }]);
                let mut restarted = Kernel::default();
                restarted.set_routes(routes.clone())?;
                restarted.set_gateway_routes(gateways)?;

                assert_eq!(netlink.fallback_tables()?.len(), gateways.len());
                assert_eq!(netlink.routes(AddressFamily::Inet, LOCAL_TABLE)? == routes, is_copied, "{vip}");
            }
            Ok(())
        };
        namespace.enter(test).unwrap();
    }
}
