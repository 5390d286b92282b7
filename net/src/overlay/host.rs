//! Installs overlay rules, routes and proxy neighbor entries in the kernel and restores them if
//! they are removed.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use shoal_model::BRIDGE_PREFIX;

use super::drop_counters::RefusedPacketCounts;
use super::generation;
use super::nft_rules::{RULES, Rules, TABLE};
use crate::host::rtnetlink::{FAMILIES, Route, Rtnetlink, Target};
use crate::host::tools::run;

/// How long conntrack keeps an idle half-closed TCP connection, in seconds. The file exists once a
/// rule uses conntrack.
const CLOSE_WAIT_PATH: &str = "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait";
/// The value that kube-proxy sets for the same reason.
const CLOSE_WAIT_SECONDS: u64 = 3600;

/// Tracks the kernel state that this process has installed.
#[derive(Debug, Default)]
pub(super) struct Kernel {
    refused: Arc<RefusedPacketCounts>,
    /// The installed rules, or `None` if unknown.
    rules: Option<Rules>,
    /// Generation ID of the host's ruleset when Shoal's table was last written or verified.
    generation: Option<u32>,
    /// Cached `nft list` output of the table as written, used to detect changes by other programs.
    shown: Option<String>,
    routes: BTreeSet<Route>,
    neighbours: BTreeSet<(String, IpAddr)>,
    /// Whether the kernel is known to hold no Shoal state. Starts as `false` because a previous run
    /// may have left some.
    is_clean: bool,
}

impl Kernel {
    /// Creates a tracker with nothing installed. `refused` accumulates the rules' drop counters.
    pub(super) fn new(refused: Arc<RefusedPacketCounts>) -> Self {
        Self { refused, ..Self::default() }
    }

    pub(super) const fn has_rules(&self) -> bool {
        self.rules.is_some()
    }

    /// Applies `rules` and `routes`. If `recheck` is set, first verifies that the installed state is
    /// still present.
    pub(super) fn put(
        &mut self,
        rules: Rules,
        routes: &BTreeSet<Route>,
        recheck: bool,
    ) -> Result<(), String> {
        self.is_clean = false;
        if recheck && self.rules.is_some() && !self.rules_unchanged() {
            self.rules = None;
        }
        if self.rules.as_ref() != Some(&rules) {
            let change = self.rules.take().and_then(|known| rules.change(&known));
            // An incremental update fails if another program removed part of the table. Rewrite the
            // whole table in that case.
            if change.is_none_or(|change| run("nft", &["-f", "-"], &change).is_err()) {
                self.refused.across(|| run("nft", &["-f", "-"], &rules.whole()))?;
            }
            self.rules = Some(rules);
            (self.generation, self.shown) = (generation(), None);
        }
        self.set_routes(routes, recheck)
    }

    /// Returns whether Shoal's table is unchanged since it was written. Listing the table is slow
    /// with many services. The table is therefore listed only to record a baseline for later
    /// comparisons, and when the host-wide generation ID has changed or is unavailable.
    fn rules_unchanged(&mut self) -> bool {
        let now = generation();
        let is_same = now == self.generation;
        match &self.shown {
            Some(shown) if !is_same || now.is_none() => {
                if show().as_ref() != Some(shown) {
                    return false;
                }
                self.generation = now;
            }
            Some(_) => {}
            None if !is_same => return false,
            None => {
                let Some(shown) = show() else { return false };
                self.shown = Some(shown).filter(|_| generation() == now);
            }
        }
        true
    }

    /// Sets the proxy NDP entries to exactly the `wanted` bridge and address pairs.
    pub(super) fn set_neighbours(
        &mut self,
        wanted: &BTreeSet<(String, IpAddr)>,
        recheck: bool,
    ) -> Result<(), String> {
        if wanted.is_empty() && self.neighbours.is_empty() {
            return Ok(());
        }
        let kernel = Rtnetlink::open().map_err(reason("rtnetlink"))?;
        if recheck {
            let proxied = kernel.proxied().map_err(reason("neighbours"))?;
            self.neighbours =
                proxied.into_iter().filter(|(device, _)| device.starts_with(BRIDGE_PREFIX)).collect();
        }
        for (bridge, address) in self.neighbours.difference(wanted) {
            // Ignore errors: the entry may have been removed with its bridge.
            let _ = kernel.delete_proxied(bridge, *address);
        }
        for (bridge, address) in wanted.difference(&self.neighbours) {
            kernel
                .add_proxied(bridge, *address)
                .map_err(|error| format!("failed to add proxy neighbor {address} on {bridge}: {error}"))?;
        }
        self.neighbours.clone_from(wanted);
        Ok(())
    }

    fn set_routes(&mut self, wanted: &BTreeSet<Route>, recheck: bool) -> Result<(), String> {
        if *wanted == self.routes && (!recheck || wanted.is_empty()) {
            return Ok(());
        }
        let kernel = Rtnetlink::open().map_err(reason("rtnetlink"))?;
        for family in FAMILIES {
            let has_any = |routes: &BTreeSet<Route>| routes.iter().any(|route| route.family() == family);
            if has_any(wanted) && (recheck || !has_any(&self.routes)) {
                kernel.add_rule(family, TABLE, None).map_err(reason("failed to add routing rule"))?;
                // A previous run may have left routes behind.
                let known = kernel.routes(family, TABLE).map_err(reason("routes"))?;
                self.routes.retain(|route| route.family() != family);
                self.routes.extend(known);
            }
        }
        for route in self.routes.difference(wanted) {
            // Ignore errors: the route may have been removed with its device.
            let _ = kernel.delete_route(route, TABLE);
        }
        let known = std::mem::take(&mut self.routes);
        let mut installed = wanted.clone();
        for route in wanted.difference(&known) {
            let Err(error) = kernel.replace_route(route, TABLE) else { continue };
            // The engine may have removed the bridge during this update, which must not fail the
            // other networks. A later update reports the bridge if it is still needed.
            if !matches!(&route.target, Target::Device(name) if name.starts_with(BRIDGE_PREFIX) && !is_up(name))
            {
                return Err(format!("{route}: {error}"));
            }
            installed.remove(route);
        }
        self.routes = installed;
        Ok(())
    }

    /// Removes Shoal's rules and routes, including those from a previous run.
    pub(super) fn clear(&mut self) {
        if self.is_clean {
            return;
        }
        let _ = self.refused.across(|| run("nft", &["delete", "table", "inet", RULES], ""));
        if let Ok(kernel) = Rtnetlink::open() {
            FAMILIES.into_iter().for_each(|family| kernel.clear_table(family, TABLE));
        }
        *self = Self { is_clean: true, ..Self::new(Arc::clone(&self.refused)) };
    }

    /// Like [`Self::clear`], but does not assume that an earlier call left the kernel clean.
    pub(super) fn remove_all(&mut self) {
        self.is_clean = false;
        self.clear();
    }
}

/// Returns whether any overlay network bridge exists on this host.
pub(super) fn has_bridges() -> bool {
    let all = std::fs::read_dir("/sys/class/net").into_iter().flatten().flatten();
    let mut names = all.map(|entry| entry.file_name());
    names.any(|name| name.to_string_lossy().starts_with(BRIDGE_PREFIX))
}

fn reason(what: &str) -> impl Fn(io::Error) -> String {
    move |error| format!("{what}: {error}")
}

fn show() -> Option<String> {
    // `--stateless` omits counter values, which change with traffic.
    run("nft", &["--stateless", "list", "table", "inet", RULES], "").ok()
}

fn generation() -> Option<u32> {
    let result = generation::current_generation();
    result.inspect_err(|error| tracing::debug!(%error, "failed to read nftables ruleset generation")).ok()
}

/// Configures a bridge to proxy ARP and NDP without delay and to send no ICMP redirects.
pub(super) fn prepare_bridge(bridge: &str, hairpin: bool, ipv6: bool) -> Result<(), String> {
    let conf = format!("/proc/sys/net/ipv4/conf/{bridge}");
    write(&format!("{conf}/proxy_arp"), "1")?;
    write(&format!("{conf}/send_redirects"), "0")?;
    write(&format!("/proc/sys/net/ipv4/neigh/{bridge}/proxy_delay"), "0")?;
    if ipv6 {
        write(&format!("/proc/sys/net/ipv6/conf/{bridge}/proxy_ndp"), "1")?;
        write(&format!("/proc/sys/net/ipv6/neigh/{bridge}/proxy_delay"), "0")?;
    }
    if hairpin {
        // Hairpin mode lets a task reach itself through a virtual IP. The flag is lost on each
        // container start.
        let kernel = Rtnetlink::open().map_err(reason("rtnetlink"))?;
        for port in kernel.ports(bridge).map_err(reason("failed to list bridge ports"))? {
            // Ignore errors: the port may have been removed with its container.
            let _ = kernel.set_hairpin(port);
        }
    }
    Ok(())
}

/// Raises the conntrack timeout of half-closed connections. After the kernel's default of 60 s, a
/// late response would no longer be translated back to the virtual IP that the client connected to.
pub(super) fn extend_half_closed_timeout() {
    let current = std::fs::read_to_string(CLOSE_WAIT_PATH).ok().and_then(|it| it.trim().parse::<u64>().ok());
    if current.is_some_and(|seconds| seconds < CLOSE_WAIT_SECONDS)
        && let Err(error) = write(CLOSE_WAIT_PATH, &CLOSE_WAIT_SECONDS.to_string())
    {
        tracing::debug!(error, "failed to raise the timeout of half-closed connections");
    }
}

fn write(path: &str, value: &str) -> Result<(), String> {
    if std::fs::read_to_string(path).is_ok_and(|now| now.trim() == value) {
        return Ok(());
    }
    std::fs::write(path, value).map_err(|error| format!("{path}: {error}"))
}

/// Returns whether the network device exists on this host.
pub(super) fn exists(device: &str) -> bool {
    Path::new("/proc/sys/net/ipv4/conf").join(device).exists()
}

/// Returns whether the network device exists and accepts routes. The engine creates a bridge in the
/// down state and sets it up only after it has written its firewall rules. Until then, adding a
/// route fails with `ENETDOWN`.
pub(super) fn is_up(device: &str) -> bool {
    exists(device) && !Rtnetlink::open().and_then(|kernel| kernel.is_down(device)).unwrap_or(false)
}

/// Returns whether bridged traffic passes through netfilter (`bridge-nf-call-iptables`).
pub(super) fn bridge_filter() -> bool {
    let flag = std::fs::read_to_string("/proc/sys/net/bridge/bridge-nf-call-iptables");
    flag.is_ok_and(|flag| flag.trim() == "1")
}

#[cfg(test)]
mod tests {
    use nix::errno::Errno;
    use nix::sched::{CloneFlags, unshare};

    use super::*;

    #[test]
    fn bridge_is_up_only_once_it_accepts_routes() {
        if let Err(error) = unshare(CloneFlags::CLONE_NEWNET) {
            println!("skipped: bridge_is_up_only_once_it_accepts_routes needs root ({error})");
            return;
        }
        let route =
            Route { destination: "10.1.0.3/32".parse().unwrap(), target: Target::Device("br0".into()) };
        let add_route = || Rtnetlink::open().unwrap().replace_route(&route, TABLE);
        assert!(!is_up("br0"));
        run("ip", &["link", "add", "br0", "type", "bridge"], "").unwrap();
        assert_eq!(add_route().unwrap_err().raw_os_error(), Some(Errno::ENETDOWN as i32));
        assert!(exists("br0") && !is_up("br0"));
        // The bridge has no ports and therefore no carrier, as before its first container starts.
        run("ip", &["link", "set", "br0", "up"], "").unwrap();
        add_route().unwrap();
        assert!(is_up("br0"));
    }

    #[test]
    fn missing_bridge_does_not_block_other_routes() {
        if let Err(error) = unshare(CloneFlags::CLONE_NEWNET) {
            println!("skipped: missing_bridge_does_not_block_other_routes needs root ({error})");
            return;
        }
        let [first, second] = [1, 2].map(|number| Route {
            destination: format!("10.{number}.0.3/32").parse().unwrap(),
            target: Target::Device(format!("{BRIDGE_PREFIX}{number}")),
        });
        let (mut kernel, wanted) = (Kernel::default(), BTreeSet::from([first.clone(), second.clone()]));
        for (number, expected) in [(2, BTreeSet::from([second])), (1, wanted.clone())] {
            run("ip", &["link", "add", &format!("{BRIDGE_PREFIX}{number}"), "up", "type", "bridge"], "")
                .unwrap();
            kernel.set_routes(&wanted, false).unwrap();
            assert_eq!(Rtnetlink::open().unwrap().routes(first.family(), TABLE).unwrap(), expected);
        }
    }
}
